//! The guard of a daemon: it runs `down` for the leased items of scripts when the daemon has died,
//! and kills a daemon that hangs until one of their leases is at risk.

use std::time::Duration;

use super::fault::DiskAfterCrash;
use super::world::SimWorld;
use super::world_event::WorldEvent;
use crate::base::time::Time;
use crate::config::{IsolationPolicy, ReleaseMechanism};

/// The time from the daemon's death until the guard's `down` has ended.
pub(super) const RELEASE_DELAY: Duration = Duration::from_millis(5);

impl SimWorld {
    /// Returns the items that a host's guard has a record of.
    fn guarded_items(&self, index: usize) -> Vec<usize> {
        let host = &self.hosts[index];
        let is_guarded = |item: &usize| {
            let thing = &self.things[*item];
            let may_be_up = host.addresses[*item].is_some() || host.hooks[*item].is_some();
            may_be_up && thing.release == ReleaseMechanism::Hook && thing.policy == IsolationPolicy::Drop
        };
        (0..self.things.len()).filter(is_guarded).collect()
    }

    /// Lets the guard wait for the next heartbeat of a daemon that is frozen until `thaw_at`.
    pub(super) fn guard_frozen_daemon(&mut self, index: usize, thaw_at: Time) {
        let now = self.local(index);
        for item in self.guarded_items(index) {
            let host = &self.hosts[index];
            let term = self.place_at(index, item).and_then(|at| host.node.as_ref()?.lease_term(at));
            let deadline = term.map(|term| term.guard_deadline(now));

            // X6: the daemon hangs when its lease is as good as over, so no `down` is in time.
            if term.is_none_or(|term| deadline >= Some(term.down_deadline())) {
                self.hosts[index].unanswered[item] = true;
            }
            if let Some((deadline, token)) = deadline.zip(self.hosts[index].frozen) {
                let at = self.hosts[index].clock.world(deadline).max(self.now);
                self.queue.push(at, WorldEvent::GuardKills { host: index, token, thaw_at });
            }
        }
    }

    /// Kills a daemon that still hangs. It is started again when its fault would have ended.
    pub(super) fn guard_kills(&mut self, index: usize, token: u64, thaw_at: Time) {
        if self.hosts[index].frozen != Some(token) {
            return;
        }
        if self.hosts[index].asleep.is_some() {
            return self.excuse_guarded_items(index);
        }

        super::reached!("world: the guard killed a daemon that hung");
        self.kill(index, DiskAfterCrash::Kept);
        self.keep_down(index, thaw_at.since(self.now));
    }

    /// Lets the guard begin its `down` hooks, because the daemon has ended.
    pub(super) fn guard_ended_daemon(&mut self, index: usize) {
        if !self.guarded_items(index).is_empty() {
            let run_id = self.hosts[index].run_id;
            self.queue.push(self.now + RELEASE_DELAY, WorldEvent::GuardReleases { host: index, run_id });
        }
    }

    pub(super) fn guard_releases(&mut self, index: usize, run_id: u64) {
        let host = &self.hosts[index];
        // A daemon that has started since takes the leftovers down by itself.
        if host.run_id != run_id {
            return;
        }
        // X6: the guard's `down` fails like any other, or it cannot run.
        if host.hook_trouble.is_some() || host.asleep.is_some() {
            return self.excuse_guarded_items(index);
        }

        for item in self.guarded_items(index) {
            super::reached!("world: the guard took an item down");
            self.remove(index, item);
        }
    }

    pub(super) fn excuse_guarded_items(&mut self, index: usize) {
        for item in self.guarded_items(index) {
            self.hosts[index].unanswered[item] = true;
        }
    }
}
