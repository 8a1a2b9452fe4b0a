//! Decides whether this node may take or keep an item that needs a lease (`"isolated": "drop"`),
//! and starts and ends its claim. An item is given up a safety margin before its lease expires.
//!
//! The steps of the items call these functions. A *claim* is this node's request to the voters for
//! a lease. With L as the length of a lease, the margin is L/16 for an address that the kernel
//! removes, and L/3 for an item that a `down` hook has to release. The rules with an R are in
//! `docs/internals/guarantees.md`.

use std::time::Duration;

use crate::base::event::{Event, ItemState};
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::IsolationPolicy;
use crate::interface::StateWrite;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::{NodeLeases, PendingClaim};
use crate::node::membership::Membership;
use crate::report::hint::OperatorHint;
use crate::rules::lease::{Deadline, LeaseStatus};

impl NodeLeases {
    /// Returns until when this node may hold an item under its lease; none without a lease.
    pub(crate) fn lease_deadline(&self, cx: &Ctx, at: ItemRef) -> Option<Time> {
        let position = cx.item_index.at(at);
        // If the voters are an agreed set, grants count as a lease only from the confirmation of a
        // fencing token until their first gap (rule V11). Without such a set there are no tokens,
        // and the grants alone count.
        let is_held = match self.held_until(position) {
            Some(end) => cx.now < end,
            None => cx.voting.set().is_none(),
        };
        if is_held { self.holder.deadline(position) } else { None }
    }

    /// Returns how long before its deadline an item is given up. To remove an address takes one
    /// call to the kernel, but a down hook must finish before the lease expires (rule R10).
    pub(crate) fn release_margin(&self, cx: &Ctx, at: ItemRef, now: Time) -> Duration {
        let length = self.holder.length(now);
        if cx.released_by_kernel(at) { length / 16 } else { length / 3 }
    }

    /// Returns how long the down hook of a leased item may run: less than the time left when it
    /// starts.
    pub(crate) fn down_hook_timeout(&self, now: Time) -> Duration {
        self.holder.length(now) / 4
    }

    /// Returns whether an item has the lease that it needs. True if it needs none.
    pub(crate) fn is_leased(&self, cx: &Ctx, at: ItemRef, now: Time) -> bool {
        if cx.isolation_policy(at) != IsolationPolicy::Drop {
            return true;
        }
        self.lease_deadline(cx, at).is_some_and(|deadline| now + self.release_margin(cx, at, now) < deadline)
    }

    /// Returns whether an item may be brought up now. Its lease must last long enough to use it.
    pub(crate) fn may_take(&self, cx: &Ctx, members: &Membership, at: ItemRef, now: Time) -> bool {
        self.is_leased(cx, at, now) && self.hook_lifetime(cx, members, at, now).is_some()
    }

    /// Claims an item, unless it is claimed or has to wait.
    pub(crate) fn request_lease(&mut self, cx: &mut Ctx, at: ItemRef) {
        let position = cx.item_index.at(at);
        if self.holder.epoch(position).is_some() {
            return;
        }
        if let Some(claim) = self.pending_claims.get(&position).filter(|claim| claim.retry_at > cx.now) {
            return cx.timers.set_earlier(NodeTimer::Item(at), claim.retry_at);
        }

        self.holder.claim(position);
        self.shared.insert(position);
        self.pending_claims.insert(position, PendingClaim::new(cx.now));
        cx.timers.set(NodeTimer::Lease, cx.now);
    }

    /// Returns whether this node may run commands that belong to an item, whose state here is
    /// `state`.
    pub(crate) fn lease_status(&self, cx: &Ctx, at: ItemRef, state: ItemState) -> LeaseStatus {
        if cx.config.systems[at.system].trial {
            return LeaseStatus::Away;
        }

        let until = match cx.isolation_policy(at) {
            IsolationPolicy::Keep | IsolationPolicy::Take => None,
            IsolationPolicy::Drop => {
                // The config may have just changed it to "drop", so that it has no lease yet.
                let Some(until) = self.lease_deadline(cx, at) else { return LeaseStatus::Away };
                Some(until)
            }
        };

        let deadline = Deadline { until, lease: self.lease };
        match state {
            ItemState::Acquiring => LeaseStatus::Coming(deadline),
            ItemState::Active => LeaseStatus::Here(deadline),
            ItemState::Releasing => LeaseStatus::Leaving(deadline),
            _ => LeaseStatus::Away,
        }
    }

    /// Ends the claim on an item that is down or was never taken (rule R8: first the item goes,
    /// then the claim). While commands of an earlier generation may run, the claim stays, because
    /// its release would free the item for other servers; the item's step tries again.
    pub(crate) fn release_lease(&mut self, cx: &mut Ctx, at: ItemRef) {
        let position = cx.item_index.at(at);
        self.kernel_lifetimes.remove(&position);
        if !self.has_claim_to_end(position) {
            return;
        }

        if cx.now < self.commands_until && self.holder.epoch(position).is_some() {
            return cx.timers.set_earlier(NodeTimer::Item(at), self.commands_until);
        }
        self.end_claim(cx, position);
    }

    /// Returns whether an item is claimed, or is about to be.
    pub(crate) fn has_claim_to_end(&self, position: usize) -> bool {
        self.is_claimed(position)
            || self.pending_claims.contains_key(&position)
            || self.first_lease_deadlines.contains_key(&position)
    }

    /// Ends the claim on an item, and queues its release.
    pub(crate) fn end_claim(&mut self, cx: &mut Ctx, position: usize) {
        let id = cx.item_index.id(position);
        self.pending_claims.remove(&position);
        self.first_lease_deadlines.remove(&position);
        self.note_held(cx, position, false);
        self.tokens.0.remove(&position);
        self.shared.remove(position);

        let Some(epoch) = self.holder.give_up(position, id) else { return };
        self.voter.release((position, id), cx.config.me, epoch);
        self.queue_release(cx, id, epoch.counter);
    }

    /// Returns a hint for each server whose clock differs by more than leases allow.
    pub(crate) fn clock_hints(&self, cx: &Ctx, now: Time) -> impl Iterator<Item = OperatorHint> {
        self.clock_drift.out(now).map(|(server, ppm)| {
            OperatorHint::new(format!(
                "the clock of {} runs {}: leases tolerate only 1 % drift, so a \"drop\" item could be \
                 active on two servers",
                cx.config.servers[server].id,
                crate::report::record::describe_clock_drift(ppm),
            ))
            .act("fix the faulty clock")
        })
    }

    /// Compares a holder's clock, which read `sent` when it sent a renewal, with the clock of this
    /// node.
    pub(crate) fn compare_clocks(&mut self, cx: &mut Ctx, server: usize, session: u64, sent: u64) {
        if let Some(ppm) = self.clock_drift.record_sample(server, session, sent, cx.now) {
            cx.event(Event::ClockDiffers { server, ppm });
        }
    }

    /// Stores the longest lease that promises of this node may be valid for. Must be called before
    /// a promise for `lease`, because the next generation must know how long its quarantine must
    /// be.
    pub(crate) fn store_lease(&mut self, cx: &mut Ctx, lease: Duration) {
        if let Some(longest) = self.longest_promise.promise(lease, cx.now) {
            cx.emit(StateWrite::LongestLease(longest));
        }
    }

    /// Records whether an item has its lease, and reports a change.
    pub(crate) fn note_held(&mut self, cx: &mut Ctx, position: usize, held: bool) {
        let changed = if held { self.held.insert(position) } else { self.held.remove(&position) };
        if changed {
            cx.event(Event::Lease { item: cx.item_index.item(position), held });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ReleaseMechanism;
    use crate::io::{Command, Input};
    use crate::testing;
    use crate::testing::cluster::{MS, TestCluster};

    /// A new generation may take an item and release it at once. Without this rule, its release
    /// would free the item for others while a command of the earlier generation still runs.
    #[test]
    fn no_lease_is_released_while_commands_of_an_earlier_generation_may_run() {
        let moved_after = |left: bool| {
            let mut cluster = TestCluster::new("abc", |config| {
                config.lease = Duration::from_secs(4);
                config.systems[0].items = testing::items(1);
                config.systems[0].items[0].policy.isolated = IsolationPolicy::Drop;
                config.systems[0].release = ReleaseMechanism::Kernel;
            });
            cluster.run(Duration::from_secs(15));
            assert_eq!(cluster.holders(), [0]);
            if left {
                cluster.nodes[0].set_commands_left();
            }
            let since = cluster.now;
            cluster.feed(0, Input::Command { asker: 1, command: Command::Drain { server: "a".to_owned() } });
            while cluster.holders().iter().all(|holder| *holder == 0) {
                cluster.run(MS(10));
                assert!(cluster.now.since(since) < Duration::from_secs(20), "it stays nowhere");
            }
            cluster.now.since(since)
        };
        assert!(moved_after(false) < Duration::from_secs(1));
        let waited = moved_after(true);
        assert!((MS(3_900)..MS(5_000)).contains(&waited), "{waited:?}");
    }
}
