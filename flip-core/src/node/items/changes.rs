//! State transitions of an item on this node ([`Items::set_state`]), and the [`Reason`] that events
//! and hooks report for a move.
//!
//! Every change of an item's state goes through `set_state`, which also updates all that depends on
//! the state. An item's *home* is the server to which it belongs while all are up. Its *stay* is
//! another server on which the catalog says that it remains (`failback`).

use crate::base::event::{Event, ItemState, Reason};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::report::link_compat::LinkCompatState;
use crate::rules::view::Liveness;

impl Items {
    /// Returns why placement puts an item where it is. Several reasons may apply, and the first one
    /// below is reported.
    pub(crate) fn placement_reason(&self, base: &LowerLayers, at: ItemRef) -> Reason {
        let LowerLayers { cx, members, gossip, .. } = base;
        if !members.has_quorum {
            return Reason::Isolated;
        }
        let Some(home) = self.table.home(at) else {
            // A replicated item has no home but this node.
            return if gossip.is_drained(cx, cx.config.me) { Reason::Drain } else { Reason::Home };
        };
        // At the start of this node, an item that goes to its stay is not moving.
        if self.is_at_recorded_stay(base, at) && !self.table.placed {
            return Reason::Home;
        }

        // If the former holder has died, the move is a failover, even if the item now goes home.
        let slot = self.table.slot(at);
        let former = self.table.at(at).previous_owner.and_then(|id| cx.server_with(id));
        if slot.was_held && former.is_some_and(|former| members.view.get(former).life == Liveness::Down) {
            return Reason::Failover;
        }

        if gossip.is_drained(cx, home) || gossip.is_drained(cx, former.unwrap_or(cx.config.me)) {
            return Reason::Drain;
        }
        if gossip.is_inactive(members, home) {
            return Reason::Inactive;
        }
        if self.table.holders(at).contains(&home) {
            let is_returning = self.table.placed && !slot.newly_added;
            return if is_returning { Reason::Failback } else { Reason::Home };
        }

        if members.view.get(home).life == Liveness::Left {
            Reason::Leave
        } else if self.has_only_hook_failure(base, home, at) {
            Reason::HookFailed
        } else if cx.config.item_at(at).ip.is_some() && !slot.was_held {
            // No client waits for an address that no server has had, so there is time to probe for
            // another host that uses it.
            Reason::Home
        } else {
            Reason::Failover
        }
    }

    /// Returns whether an item is kept from a server by nothing but failed hooks.
    pub(crate) fn has_only_hook_failure(&self, base: &LowerLayers, server: usize, at: ItemRef) -> bool {
        base.members.view.is_up(server)
            && base.published_state(server, at) == Some(ItemState::Failing)
            && self.fitness_on(base, server, at) == Fitness::Fit
    }

    /// Changes the state of an item here, and reports and records the change.
    pub(crate) fn set_state(&mut self, base: &mut LowerLayers, at: ItemRef, to: ItemState, reason: Reason) {
        let item = self.table.at_mut(at);
        let from = item.state;
        if from == to {
            return;
        }
        debug_assert!(
            to != ItemState::Active || from == ItemState::Acquiring || reason == Reason::Adopted,
            "an item becomes active only by its `alive` hook or by adoption, not from {from:?}"
        );

        item.state = to;
        item.since = base.cx.now;
        item.decided |= reason != Reason::Adopted;
        item.holding.unwanted_since = None;
        if to == ItemState::Standby {
            item.holding.duplicate_holder = None;
            item.holding.maybe_displaced = false;
            self.table.not_in_standby.remove(&at);
        } else {
            self.table.not_in_standby.insert(at);
        }
        if to == ItemState::Active {
            let slot = self.table.slot_mut(at);
            slot.newly_added = false;
            slot.was_held = true;
        }

        if from == ItemState::Releasing && to == ItemState::Standby {
            base.members.note_release(&mut base.cx);
        }
        // Only active items share one lease deadline, so the item gets its own deadline again.
        base.leases.detach(base.cx.item_index.at(at));
        self.note_change_for_post(base, at, from);

        self.table.facts_dirty = true;
        self.table.placement_dirty |= from == ItemState::Failing || to == ItemState::Failing;
        self.table.placement_dirty |= self.outdates_placement(base.cx.config.me, at, Some(to));
        self.table.schedule(at);
        if matches!(to, ItemState::Standby | ItemState::Acquiring) {
            // In standby, the item's `notify` program is about to run, and the item must not return
            // before it exits. Once the item is being acquired, that wait is over.
            self.on_preparing(base, at, to == ItemState::Standby);
        }

        self.record_own_move(base, at, from, reason);
        base.cx.event(Event::Item { item: at, from, to, reason });
        if to == ItemState::Active {
            self.schedule_stay_check_for(base, at);
            if base.gossip.other_holder(&base.cx, &base.members, at).is_some() {
                self.note_duplicate_holder(base, base.cx.item_id(at));
            }
        }
    }

    /// Returns the state of an item here, and since when it has had that state.
    pub(crate) fn item_state(&self, at: ItemRef) -> (ItemState, Time) {
        self.table.slot(at).state()
    }

    /// Returns whether this node has not decided yet what becomes of an item after the start:
    /// either nothing was placed, or the item's checks have no result yet.
    pub(crate) fn is_undecided(&self, at: ItemRef) -> bool {
        !self.table.at(at).decided
            && (!self.table.placed || matches!(self.own_fitness(at), Fitness::Young | Fitness::Unproven))
    }

    /// Returns the state of an item here in the terms of the LINK-compatible API. It has nothing to
    /// do with the state of a network link (`link_state.rs`).
    pub(crate) fn link_state(&self, at: ItemRef) -> LinkCompatState {
        LinkCompatState::of(self.item_state(at).0, self.is_undecided(at))
    }
}
