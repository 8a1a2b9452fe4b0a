//! The state of an item on this node (`ItemState`), and its transitions.
//!
//! Every transition goes through `Items::set_state`, which also updates all that depends on the
//! state: the item's own bookkeeping, its lease, the facts that this node publishes about its
//! items, and the placement.

use crate::base::event::{Event, ItemState, Reason};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::ItemTable;
use crate::report::link_compat::LinkCompatState;

impl Items {
    /// Changes the state of an item here, and reports and records the change.
    pub(crate) fn set_state(&mut self, base: &mut LowerLayers, at: ItemRef, to: ItemState, reason: Reason) {
        let from = self.table.item_mut(at).state;
        if from == to {
            return;
        }
        debug_assert!(
            to != ItemState::Active || from == ItemState::Acquiring || reason == Reason::Adopted,
            "an item becomes active only by its `alive` hook or by adoption, not from {from:?}"
        );

        self.table.store_state(at, to, reason, base.cx.now);
        // A server that was removed from the cluster has to report its releases separately, because
        // the others ignore its facts. On any other server, `note_release` does nothing.
        if from == ItemState::Releasing && to == ItemState::Standby {
            base.members.note_release(&mut base.cx);
        }
        if from == ItemState::Releasing {
            self.fitness.on_released(&mut self.table, at);
        }
        // The leases of active items share one deadline. An item whose state changes leaves that
        // group, and gets its own deadline again.
        base.leases.detach(base.cx.item_index.at(at));
        self.note_change_for_post(base, at, from);

        // Placement has to be computed again if the item begins or ceases to fail here. It also
        // prefers an item's present holder, so `outdates_placement` checks for a change of that.
        self.table.facts_dirty = true;
        self.table.unpublished.insert(base.cx.item_id(at));
        self.table.own_change_affects_placement |= from == ItemState::Failing || to == ItemState::Failing;
        self.table.own_change_affects_placement |= self.outdates_placement(base.cx.config.me, at, Some(to));
        self.table.schedule(at);

        // In standby, the item's `notify` program is about to run, and the item must not return
        // before it exits. Once the item is being acquired, that wait is over.
        match to {
            ItemState::Standby => self.fitness.begin_notify_wait(base, &mut self.table, at),
            ItemState::Acquiring => self.fitness.end_notify_wait(&mut self.table, at),
            _ => {}
        }

        self.record_own_move(base, at, from, reason);
        base.cx.event(Event::Item { item: at, from, to, reason });
        if Self::counts_as_arrival(base, at, to) {
            // An item that must not fail back at once is recorded as staying here (`failback.rs`).
            self.schedule_stay_check_for(base, at);
        }
        if to == ItemState::Active {
            self.note_holder(base, at, base.cx.config.me);
            if base.gossip.other_holder(&base.cx, &base.members, at).is_some() {
                self.note_duplicate_holder(base, base.cx.item_id(at));
            }
        } else if from == ItemState::Active {
            self.note_former_holder(base, at, base.cx.config.me);
        }
    }

    /// Returns whether this node has not decided yet what becomes of an item after the start:
    /// either nothing was placed, or the item's checks have no result yet.
    pub(crate) fn awaits_first_decision(&self, at: ItemRef) -> bool {
        !self.table.item(at).has_transitioned
            && (!self.table.is_startup_done
                || matches!(self.fitness.own_fitness(at), Fitness::Young | Fitness::Unproven))
    }

    /// Returns the state of an item here for the API that is compatible with the tool LINK. It has
    /// nothing to do with a network link.
    pub(crate) fn link_state(&self, at: ItemRef) -> LinkCompatState {
        LinkCompatState::of(self.table.local_state(at), self.awaits_first_decision(at))
    }
}

impl ItemTable {
    /// Writes the new state to the table, and resets the fields that applied to the old one.
    fn store_state(&mut self, at: ItemRef, to: ItemState, reason: Reason, now: Time) {
        let item = self.item_mut(at);
        item.state = to;
        item.since = now;
        // An adopted item was merely found on the host at the start, so this node has not decided
        // anything about it yet (see `awaits_first_decision`).
        item.has_transitioned |= reason != Reason::Adopted;
        item.holding.assigned_elsewhere_since = None;
        item.holding.claimed_at = None;
        if to == ItemState::Failing {
            item.failing_reason = reason;
        }

        if to == ItemState::Standby {
            item.holding.duplicate_holder = None;
            item.holding.maybe_displaced = false;
            self.not_in_standby.remove(&at);
        } else {
            self.not_in_standby.insert(at);
        }
    }

    /// Returns the state of an item here.
    pub(crate) fn local_state(&self, at: ItemRef) -> ItemState {
        let (state, _since) = self.item_state(at);
        state
    }

    /// Returns the state of an item on a server: the local state, or the one that the server
    /// published.
    pub(crate) fn state_on(&self, base: &LowerLayers, server: usize, at: ItemRef) -> ItemState {
        if server == base.cx.config.me {
            return self.local_state(at);
        }
        base.published_state(server, at).unwrap_or(ItemState::Standby)
    }

    /// Returns the state of an item here, and since when it has had that state.
    pub(crate) fn item_state(&self, at: ItemRef) -> (ItemState, Time) {
        self.slot(at).state()
    }
}
