//! Finds the `Reason` that events and hooks report when placement moves an item: a failover, a
//! failback, a drain, and so on.
//!
//! After a failover, an item may be set to remain on the server that took it over. The config then
//! records that server as the item's stay (`failback.rs`). A server's own scripts can declare it
//! *inactive*, which moves all items off it, like a drain.
//!
//! The reason `Home` also stands for an item's first placement, even if the holder is not its home.

use crate::base::event::{ItemState, Reason};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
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
            // An item without a home is *replicated*: each server holds a copy of its own.
            return if gossip.is_drained(cx, cx.config.me) { Reason::Drain } else { Reason::Home };
        };
        // At the start of this node, an item that goes to its stay is not moving.
        if self.is_at_recorded_stay(base, at) && !self.table.is_startup_done {
            return Reason::Home;
        }

        // If the previous holder has died, the move is a failover, even if the item now goes home.
        let slot = self.table.slot(at);
        let previous = self.table.item(at).previously_assigned_to.and_then(|id| cx.server_with(id));
        if slot.was_held && previous.is_some_and(|previous| members.view.get(previous).life == Liveness::Down)
        {
            return Reason::Failover;
        }

        if gossip.is_drained(cx, home) || gossip.is_drained(cx, previous.unwrap_or(cx.config.me)) {
            return Reason::Drain;
        }
        if gossip.is_inactive(members, home) {
            return Reason::Inactive;
        }
        if self.table.holders(at).contains(&home) {
            // An item that is placed for the first time since this node's start, or since it was
            // added to the config, does not come back from anywhere.
            let is_returning = self.table.is_startup_done && !slot.newly_added;
            return if is_returning { Reason::Failback } else { Reason::Home };
        }

        // From here on, the item is placed away from its home, and the reason says why.
        if members.view.get(home).life == Liveness::Left {
            Reason::Leave
        } else if self.has_only_hook_failure(base, home, at) {
            Reason::HookFailed
        } else if cx.config.item_at(at).ip.is_some() && !slot.was_held {
            // No client waits for an address that no server has had. Unlike `Failover`, the reason
            // `Home` lets the address's handler first probe for another host that uses it.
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
}
