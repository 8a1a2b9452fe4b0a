//! Decides whether an item should be on this server, and why. The answer is an `ItemDemand`. Each
//! step begins with that answer, and `next.rs` then chooses the action.
//!
//! This is the only place that ranks the reasons. The first one that applies counts:
//!
//! 1. The config has removed or redefined the item, or has removed this server. Or an operator
//!    has stopped the item, or the program that embeds flip its system.
//! 2. This node shuts down.
//! 3. A host has the item outside of flip, or this host has lost its own cluster address.
//! 4. The item's link or check fails here, and its successor has yet to take it.
//! 5. Its link is down here.
//! 6. Its health checks fail here, or have no result yet.
//! 7. It is a service that has failed here.
//! 8. Its lease has ended.
//! 9. Placement assigns it to this server, or to another one.
//!
//! While servers run different configs, placement may assign an item only to servers with another
//! config, which may never take the item. Such an item is *stranded*, and a server with this node's
//! config *inherits* it (`config_skew.rs`).

use crate::base::event::{ItemState, Reason};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::config::OnExit;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::demand::ItemDemand;
use crate::node::items::steps::next::ItemSituation;

impl Items {
    /// Returns the first demand that applies to an item here.
    pub(crate) fn demand(&self, base: &LowerLayers, at: ItemRef) -> ItemDemand {
        if let Some(reason) = self.forced_release_reason(base, at) {
            return ItemDemand::Gone(reason);
        }
        if base.members.leaving.is_some() {
            let on_exit = base.cx.config.systems[at.system].hooks.on_exit;
            // `stays` means that the item is left on the host, instead of being taken down.
            return ItemDemand::Shutdown {
                stays: on_exit == OnExit::Keep || self.stays_on_host_at_shutdown(base, at),
            };
        }

        let state = self.table.local_state(at);
        // A failed item is neither held nor being acquired, so only its link state, its checks and
        // placement matter.
        if !matches!(state, ItemState::Failing | ItemState::Unclean) {
            // An *external copy* is the same address, configured on a host by another tool.
            if self.host.knows_external_copy()
                && let Some(demand) = self.external_copy_demand(base, at)
            {
                return demand;
            }
            // Without its address, this server cannot be heard. If the others therefore take the
            // item, this server has to release it.
            if self.host.is_own_address_gone(base, base.cx.now) && self.would_peers_take_over(base, at) {
                return ItemDemand::OwnAddressLost;
            }
        }

        if self.awaits_successor(base, at) {
            return ItemDemand::AwaitsSuccessor;
        }
        if self.fitness.is_link_unusable(at) {
            return ItemDemand::NoLink {
                stays: self.fitness.has_no_better_holder(base, &self.table, &self.assignment, at),
            };
        }
        match self.fitness.check_fitness(at) {
            // In these two states, the checks have no result yet. That keeps an item from coming,
            // but does not evict one that is here.
            Fitness::Young | Fitness::Unproven if state == ItemState::Standby => return ItemDemand::Unproven,
            Fitness::Unhealthy if !self.is_kept_while_unhealthy(base, at, state) => {
                return ItemDemand::Unhealthy;
            }
            _ => {}
        }
        if matches!(state, ItemState::Standby | ItemState::Failing)
            && self.table.bans.applies(base.cx.item_id(at))
        {
            return ItemDemand::Banned;
        }
        self.placement_demand(base, at, state)
    }

    /// Returns the demand on an item by its lease and its placement.
    fn placement_demand(&self, base: &LowerLayers, at: ItemRef, state: ItemState) -> ItemDemand {
        let is_assigned_here = self.assignment.is_assigned_here(base, at);
        let is_stranded =
            !is_assigned_here && self.may_be_taken(base, at) && self.assignment.is_stranded_by_skew(base, at);

        if base.needs_lease(at) {
            let is_expired = match state {
                ItemState::Active => !base.may_hold(at, base.cx.now),
                // If an item that is being acquired is no longer wanted here, its lease does not
                // matter, and it gets `Elsewhere` below.
                ItemState::Acquiring if is_assigned_here || is_stranded => {
                    !base.leases.lease_allows_acquiring(&base.cx, &base.members, at, base.cx.now)
                }
                _ => false,
            };
            if is_expired {
                return ItemDemand::LeaseExpired;
            }
        }

        match state {
            _ if is_assigned_here => ItemDemand::Here,
            ItemState::Active if self.outlasts_verdict(base, at) => ItemDemand::Here,
            // This node has begun to take the stranded item, and goes on with that.
            ItemState::Acquiring if is_stranded => ItemDemand::Here,
            // `may_inherit` is false just after a config change with many servers or items, when
            // nearly all items look stranded.
            ItemState::Standby
                if is_stranded && self.assignment.may_inherit(base) && !self.is_held_by_another(base, at) =>
            {
                ItemDemand::Stranded
            }
            _ => ItemDemand::Elsewhere,
        }
    }

    /// Returns whether a service stays although this server was declared down, because it was back
    /// before its lease ended. A move would be a longer outage than that was. No other server gets
    /// the lease meanwhile, and placement gives the service back after the hold-down.
    fn outlasts_verdict(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let LowerLayers { cx, members, .. } = base;
        let (item, me) = (cx.config.item_at(at), cx.config.me);
        if !item.outlasts_verdict() {
            return false;
        }

        match self.reason_to_leave(base, at, cx.hash_of(me)) {
            Reason::Failover => true,
            Reason::Failback => item.stay == Some(me) && members.hold_down_end(cx, me, cx.now) > cx.now,
            _ => false,
        }
    }

    /// Returns whether an item may be taken: that needs a quorum, unless the config says otherwise.
    pub(crate) fn may_be_taken(&self, base: &LowerLayers, at: ItemRef) -> bool {
        base.members.has_quorum || self.may_take_without_quorum(base, at, base.cx.now)
    }

    /// Returns the properties of an item on this server on which its next step depends.
    pub(crate) fn situation(&self, base: &LowerLayers, at: ItemRef) -> ItemSituation {
        let item = self.table.item(at);
        let needs_lease = base.needs_lease(at);
        ItemSituation {
            state: item.state,
            stray: item.drift.stray,
            needs_lease,
            awaits_lease: needs_lease && !base.leases.lease_allows_holding(&base.cx, at, base.cx.now),
            may_be_taken: self.may_be_taken(base, at),
            retries_exhausted: self.has_stop_failed_for_good(base, at),
            // `may_return` lets an item that is being released come up again directly. That is
            // ruled out if this node gives the item up after failures, or if another server has it
            // too. It is also ruled out if the network must first be probed for a holder that has
            // taken the item unseen. Such an item is released first, and then acquired as usual.
            may_return: item.state == ItemState::Releasing
                && !item.hooks.giving_up
                && item.holding.duplicate_holder.is_none()
                && !self.needs_holder_probe(base, at),
        }
    }
}
