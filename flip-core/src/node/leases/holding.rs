//! Decides whether this node may acquire or keep an item that needs a lease (`"isolated": "drop"`),
//! and starts and ends its claim. The item loop calls these functions.
//!
//! An item is given up a safety margin before its lease expires. With L as the length of a lease,
//! the margin is L/16 for an address that the kernel removes, and L/3 for an item that a `down`
//! hook has to release, unless it has a `stop_timeout` (`stops.rs`).
//!
//! The node has both roles: `self.holder` has its own claims and the grants for them, and
//! `self.voter` has the grants that it gives as a voter. An item is claimed exactly if it has an
//! epoch.
//!
//! A `position` is an item's index in `ItemIndex`.

use std::time::Duration;

use crate::base::event::{Event, ItemState};
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::IsolationPolicy;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::gossip::Gossip;
use crate::node::leases::{NodeLeases, PendingClaim};
use crate::node::membership::Membership;
use crate::rules::lease::{
    Deadline, LeaseStatus, LeaseTerm, down_budget, hook_release_margin, max_requested_lease,
    timed_stop_margin,
};

impl NodeLeases {
    /// Returns until when this node may hold an item under its lease; none without a lease.
    pub(crate) fn lease_deadline(&self, cx: &Ctx, at: ItemRef) -> Option<Time> {
        let position = cx.item_index.at(at);
        // Normally the voters have agreed on a voter set, and each lease has a fencing token, which
        // they confirm. Grants then count only from that confirmation until they first lapse, which
        // is the time that `held_until` returns. Without a catalog there is no such set and no
        // token, and the grants alone count.
        let grants_count = match self.held_until(position) {
            Some(end) => cx.now < end,
            None => cx.voting.set().is_none(),
        };
        let shared = self.shared.is_attached(position).then(|| self.shared.until());
        if grants_count { self.holder.deadline(position).max(shared) } else { None }
    }

    /// Returns how long before its deadline an item is given up. To remove an address takes one
    /// call to the kernel, but a down hook must finish before the lease expires.
    pub(crate) fn release_margin(&self, cx: &Ctx, at: ItemRef, now: Time) -> Duration {
        match self.last_term_with_stop(cx, at) {
            Some(term) => timed_stop_margin(term.length),
            None => self.margin(!cx.released_by_kernel(at), now),
        }
    }

    pub(super) fn margin(&self, is_released_by_hook: bool, now: Time) -> Duration {
        let length = self.holder.length(now);
        if is_released_by_hook { hook_release_margin(length) } else { length / 16 }
    }

    /// Returns how long a `down` hook may run that begins without a safe lease.
    pub(crate) fn down_hook_timeout(&self, now: Time) -> Duration {
        down_budget(self.holder.length(now))
    }

    /// Returns the end and the length of an item's lease; none without a lease.
    pub(crate) fn lease_term(&self, cx: &Ctx, at: ItemRef) -> Option<LeaseTerm> {
        let until = self.lease_deadline(cx, at)?;
        let stop = self.stops.of_lease(cx.item_index.at(at), until);
        Some(LeaseTerm { until, length: self.holder.length(cx.now), stop })
    }

    /// Returns whether an item has the lease that it needs. True if it needs none.
    pub(crate) fn lease_allows_holding(&self, cx: &Ctx, at: ItemRef, now: Time) -> bool {
        if cx.isolation_policy(at) != IsolationPolicy::Drop {
            return true;
        }

        // The shared deadline is a lower bound that is quicker to get.
        let needed_until = now + self.release_margin(cx, at, now);
        (needed_until < self.shared.until() && self.shared.is_attached(cx.item_index.at(at)))
            || self.lease_deadline(cx, at).is_some_and(|deadline| needed_until < deadline)
    }

    /// Returns whether an item may be brought up now. An address is added with a lifetime, after
    /// which the kernel removes it, so its lease must also be long enough for such a lifetime.
    pub(crate) fn lease_allows_acquiring(
        &self,
        cx: &Ctx,
        members: &Membership,
        at: ItemRef,
        now: Time,
    ) -> bool {
        self.lease_allows_holding(cx, at, now) && self.hook_lifetime(cx, members, at, now).is_some()
    }

    /// Returns whether an item may still be here without a lease, because the config has just
    /// changed it to `"isolated": "drop"`.
    pub(crate) fn awaits_first_lease(
        &self,
        cx: &Ctx,
        members: &Membership,
        gossip: &Gossip,
        at: ItemRef,
        now: Time,
    ) -> bool {
        self.first_lease_deadlines.get(&cx.item_index.at(at)).is_some_and(|until| now < *until)
            && members.has_quorum
            && gossip.other_holder(cx, members, at).is_none()
    }

    /// Claims an item, unless it is claimed already or its next attempt is not due yet. The claim
    /// is sent when the lease timer fires, which is set to now.
    pub(crate) fn request_lease(&mut self, cx: &mut Ctx, at: ItemRef) {
        let position = cx.item_index.at(at);
        if self.holder.epoch(position).is_some() {
            return;
        }
        if let Some(claim) = self.pending_claims.get(&position).filter(|claim| claim.retry_at > cx.now) {
            return cx.timers.set_earlier(NodeTimer::Item(at), claim.retry_at);
        }

        self.holder.claim(position);
        self.stops.on_claim_begun(cx, position);
        if let Some(hash) = cx.definitions.current_hash(cx.item_index.id(position)) {
            self.definitions.named.begin(position, hash);
        }
        // The lease timer watches a claim from when it is sent. This item is here already.
        if self.first_lease_deadlines.contains_key(&position) {
            self.shared.insert(position);
        }
        self.pending_claims.insert(position, PendingClaim::new(cx.now));
        cx.timers.set(NodeTimer::Lease, cx.now);
    }

    /// Returns whether this node may run commands that belong to an item, whose state here is
    /// `state`.
    pub(crate) fn lease_status(&self, cx: &Ctx, at: ItemRef, state: ItemState) -> LeaseStatus {
        // In a trial, flip only watches another failover tool.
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

    /// Ends the claim on an item. The item must be down or never have been taken, because the end
    /// of the claim frees it for other servers. For the same reason the claim stays while commands
    /// (`flip run`) of an earlier generation may still run; a timer then makes the item loop call
    /// this again.
    pub(crate) fn release_lease(&mut self, cx: &mut Ctx, at: ItemRef) {
        let position = cx.item_index.at(at);
        self.kernel_lifetimes.remove(&position);
        if !self.has_claim_to_end(position) {
            return;
        }

        if cx.now < self.leftover_commands_until && self.holder.epoch(position).is_some() {
            return cx.timers.set_earlier(NodeTimer::Item(at), self.leftover_commands_until);
        }
        self.end_claim(cx, position);
    }

    /// Records that commands of an earlier generation (`flip run`) may still run here. That
    /// generation renewed their leases until it stopped, so they end at most one lease from now.
    pub(crate) fn set_commands_left(&mut self, cx: &Ctx) {
        self.leftover_commands_until =
            cx.now + self.longest_promise.lease().max(max_requested_lease(&cx.config));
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
        self.report_lease_held(cx, position, false);
        self.tokens.0.remove(&position);
        self.stops.on_claim_ended(position);
        self.definitions.named.end(position);
        self.shared.remove(position);

        let Some(epoch) = self.holder.give_up(position, id) else { return };
        // This node's own grant is released directly, and those of the other voters by a message.
        self.voter.release((position, id), cx.config.me, epoch);
        self.queue_release(cx, id, epoch.counter);
    }

    /// Records whether an item has its lease, and reports a change.
    pub(crate) fn report_lease_held(&mut self, cx: &mut Ctx, position: usize, held: bool) {
        let changed = if held {
            self.reported_as_held.insert(position)
        } else {
            self.reported_as_held.remove(&position)
        };
        if changed {
            cx.event(Event::Lease { item: cx.item_index.item(position), held });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ReleaseMechanism;
    use crate::io::Command;
    use crate::testing;
    use crate::testing::cluster::{MS, TestCluster};

    /// A new generation may take an item and release it at once. Without this rule, its release
    /// would free the item for others while a command of the earlier generation still runs.
    #[test]
    fn no_lease_is_released_while_commands_of_an_earlier_generation_may_run() {
        let moved_after = |left: bool| {
            let mut cluster = TestCluster::fixed_config("abc", |config| {
                config.lease = Duration::from_secs(4);
                config.systems[0].items = testing::items(1);
                config.systems[0].items.edit(0).policy.isolated = IsolationPolicy::Drop;
                config.systems[0].release = ReleaseMechanism::Kernel;
            });
            cluster.run(Duration::from_secs(15));
            assert_eq!(cluster.holders(), [0]);
            if left {
                let base = &mut cluster[0].parts.base;
                base.leases.set_commands_left(&base.cx);
            }
            let since = cluster.now;
            cluster.ask(0, Command::Drain { server: "a".to_owned() });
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
