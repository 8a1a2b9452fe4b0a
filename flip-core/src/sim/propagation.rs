//! Checks that agreements take effect: a verdict reaches every server in reach, and an item has a
//! holder while a quorum could serve it.

use std::time::Duration;

use super::config_change::sees;
use super::world::{SimWorld, WorldItem};
use super::world_event::WorldEvent;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::{IsolationPolicy, ReleaseMechanism};
use crate::rules::lease::{promise_duration, quarantine_duration, wait_after_renewal};
use crate::rules::view::Liveness;

/// A verdict in flight to a server.
#[derive(Clone, Copy, Debug)]
pub(super) struct InFlightVerdict {
    /// The server that reached it first.
    by: usize,
    to: usize,
    about: usize,
    generation: u64,
    since: Time,
}

/// How long a verdict may take to reach a server to which nothing is lost.
const VERDICT_PROPAGATION_TIMEOUT: Duration = Duration::from_millis(500);

impl SimWorld {
    /// Expects that a verdict reaches all others: the server that reached it first sends it at
    /// once, without waiting for a digest. The subject gets it when it speaks next.
    pub(super) fn expect_verdict_propagation(&mut self, by: usize, about: usize, generation: u64) {
        if !self.checker.all_probe() || generation == 0 {
            return;
        }
        let since = self.now;
        let probes = self.hosts[by].config.timing.probe_interval * 2;
        for to in (0..self.hosts.len()).filter(|to| *to != by) {
            // A server that comes back a moment later gets it with the next digest.
            let in_sight = self.hosts[by].node.as_ref().is_some_and(|node| sees(node, to));
            if to != about && !in_sight || !self.same_voter_set(by, to) {
                continue;
            }
            let mut at = since + VERDICT_PROPAGATION_TIMEOUT + self.checker.slowest * 2;
            if to == about {
                at += probes + limits::MAX_GREETING_BACKOFF * 2;
            }
            self.queue.push(at, WorldEvent::Told(InFlightVerdict { by, to, about, generation, since }));
        }
    }

    /// P6: by now the receiver knows the verdict, if nothing was in the way.
    pub(super) fn judge_verdict_propagation(&mut self, word: &InFlightVerdict) {
        let InFlightVerdict { by, to, about, generation, since } = *word;
        let well = |host: usize| {
            let (there, since) = (&self.hosts[host], self.undisputed_since(host, since));
            there.healthy_since.is_some_and(|at| at < since)
                && self
                    .checker
                    .runs_since(host)
                    .is_some_and(|at| since.since(at) > limits::MAX_GREETING_BACKOFF)
                && !there.leaving
        };
        let met = self.undisputed_since(by, self.undisputed_since(to, since - self.checker.patience()));
        if !well(by) || !well(to) || !self.network.was_good(by, to, met) || !self.network.is_lossless(by, to)
        {
            return;
        }
        let (Some(teller), Some(node)) = (self.hosts[by].node.as_ref(), self.hosts[to].node.as_ref()) else {
            return;
        };
        let knows = if to == about {
            node.generation() > generation
        } else {
            // A server that is in no config is gone for good.
            let named = about < node.config().servers.len();
            let record = node.view().get(if named { about } else { to });
            !named || record.generation > generation || record.life != Liveness::Up
        };
        // If one of the two does not see the other, it has no reason to talk to it.
        let in_sight = to == about || sees(teller, to) && sees(node, by);
        if in_sight && !knows && self.same_voter_set(by, to) {
            let what =
                format!("n{by} took n{about}@{generation} for down at {since}, and n{to} has not heard it");
            self.broken("P6", what);
        }
    }

    /// Returns whether two servers have the same voters. A server that does not know of a change of
    /// the voters cannot know that those who agreed are a quorum.
    fn same_voter_set(&self, one: usize, other: usize) -> bool {
        let voter_set = |host: usize| self.hosts[host].node.as_ref().map(|node| node.config().voters_hash());
        voter_set(one) == voter_set(other)
    }

    /// Expects that an item that needs a quorum soon has a holder again.
    pub(super) fn expect_a_holder(&mut self, item: usize, since: Time) {
        let at = self.now + self.held_again_within(item);
        self.queue.push(at, WorldEvent::Missing { item, since });
    }

    /// How long an item may be without a holder while a quorum is well. Silence becomes a verdict.
    /// Under a lease, earlier promises run out, or voters that have just started stay silent. Then
    /// the item is claimed.
    fn held_again_within(&self, item: usize) -> Duration {
        let WorldItem { policy, stop_period, .. } = self.things[item];
        let quarantine_margin = quarantine_duration(self.lease) - promise_duration(self.lease);
        let lease = match policy {
            IsolationPolicy::Drop => {
                wait_after_renewal(self.lease, stop_period) + quarantine_margin + self.lease / 16
            }
            IsolationPolicy::Keep | IsolationPolicy::Take => Duration::ZERO,
        };
        lease + self.checker.patience() + Duration::from_secs(2)
    }

    /// P4: an item that needs a quorum has a holder soon after a quorum could serve it.
    pub(super) fn judge_with_quorum(&mut self, item: usize, since: Time) {
        let bound = self.held_again_within(item);
        // A server in a partial cut says so after a lease, and digests pass that on.
        let timing = &self.hosts[0].config.timing;
        let relayed_bound = bound + self.lease * 2 + timing.digest_interval * 3;

        let with_others_gone = self.serving_quorum(item, self.now - bound, false);
        let quorum = with_others_gone.or_else(|| {
            let is_overdue = self.now.since(since) >= relayed_bound;
            self.serving_quorum(item, self.now - relayed_bound, true).filter(|_| is_overdue)
        });

        if let Some(hosts) = quorum {
            if self.may_await_seats(item, &hosts, bound) {
                self.note_excuse("A7 (most voters have lost their state, and are seated one by one)");
            } else if hosts.len() < self.hosts.len() && self.may_await_former_lease(item, &hosts) {
                self.note_excuse("R13 (a server that has just started waits for a dead one's lease)");
            } else {
                self.note_why(item);
                let what = format!("item {item} has no holder since {since}, and n{hosts:?} could serve it");
                return self.broken("P4", what);
            }
        }
        self.queue.push(self.now + bound / 16, WorldEvent::Missing { item, since });
    }

    /// Returns a quorum that could have served an item ever since a time: its hosts were well and
    /// reached each other. Each other host was dead or cut off from all of them. With
    /// `allows_partial_cuts`, it may also have been well, behind links that worked or were cut.
    fn serving_quorum(&self, item: usize, since: Time, allows_partial_cuts: bool) -> Option<Vec<usize>> {
        if !self.checker.all_probe() || !self.checker.hook_patience.is_zero() || self.edited.is_some() {
            return None;
        }

        let all = 0..self.hosts.len();
        let is_well = |index: usize| {
            let (host, since) = (&self.hosts[index], self.undisputed_since(index, since));
            host.healthy_since.is_some_and(|at| at <= since)
                && self.checker.runs_since(index).is_some_and(|at| at <= since)
                && !host.leaving
                && self.may_step_in(index, item)
                && self.names(index, item)
        };
        let reach = |a: usize, b: usize| {
            let since = self.undisputed_since(a, self.undisputed_since(b, since));
            a == b || self.network.was_good(a, b, since) && self.network.is_lossless(a, b)
        };
        let is_cut = |a: usize, b: usize| self.network.was_cut(a, b, since);

        let is_settled_outside = |outsider: usize, group: &[usize]| {
            let is_dead = self.checker.gone_since(outsider).is_some_and(|at| at <= since);
            let is_steady = allows_partial_cuts
                && is_well(outsider)
                && all.clone().all(|other| reach(outsider, other) || is_cut(outsider, other));
            // A second daemon in its place gets its items, and no kernel of this world shows them.
            (is_dead || is_steady || group.iter().all(|member| is_cut(*member, outsider)))
                && !self.was_replaced(outsider, since)
        };
        let can_serve = |group: &Vec<usize>| {
            let (voters, quorum) = self.voter_set(group[0]);
            voters.iter().filter(|voter| group.contains(voter)).count() >= quorum
                && !self.lacks_granters(item, group)
                && group.iter().any(|index| self.things[item].members[*index])
                && all.clone().all(|other| group.contains(&other) || is_settled_outside(other, group))
        };

        let well: Vec<_> = all.clone().filter(|index| is_well(*index)).collect();
        let group_around = |first: &usize| {
            let mut group = vec![*first];
            for next in well.iter().filter(|next| *next != first) {
                if group.iter().all(|member| reach(*member, *next)) {
                    group.push(*next);
                }
            }
            group
        };
        well.iter().map(group_around).find(can_serve)
    }

    /// Returns whether a lease may still wait because most voters have lost their state (A7 is
    /// broken). Each new disk may need a voter set of its own, and each set takes up to `bound` to
    /// outlast the promises of the one before (V6).
    fn may_await_seats(&self, item: usize, hosts: &[usize], bound: Duration) -> bool {
        let (voters, quorum) = self.voter_set(hosts[0]);
        let since = self.now - bound * quorum as u32;
        let has_lost_state = |voter: &&usize| self.hosts[**voter].voter_state_lost_at >= Some(since);
        self.things[item].policy == IsolationPolicy::Drop
            && voters.iter().filter(has_lost_state).count() >= quorum
    }

    /// Returns whether one of these servers has started too recently to take a `keep` address. A
    /// server that is gone may have had that address under a lease, by a config that the new one
    /// never saw (R13).
    fn may_await_former_lease(&self, item: usize, hosts: &[usize]) -> bool {
        let thing = &self.things[item];
        let is_leased = |other: &WorldItem| other.policy == IsolationPolicy::Drop;
        if is_leased(thing) || thing.release == ReleaseMechanism::Hook || !self.things.iter().any(is_leased) {
            return false;
        }

        let wait = quarantine_duration(self.lease) + Duration::from_secs(1);
        let mut starts = hosts.iter().filter_map(|host| self.checker.runs_since(*host));
        starts.any(|start| self.now.since(start) < wait)
    }

    /// Adds to the timeline what `flip why` says about an item on each server.
    pub(super) fn note_why(&mut self, item: usize) {
        for index in 0..self.hosts.len() {
            let host = &self.hosts[index];
            let (Some(node), Some(at)) = (&host.node, self.place_at(index, item)) else { continue };

            let name = &host.config.systems[at.system].items[at.item].name;
            let why = node.explain(name, host.clock.local(self.now));
            self.note(Some(index), || format!("{why:?}"));
        }
    }
}
