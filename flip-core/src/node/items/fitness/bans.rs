//! Keeps a service from a server on which it has failed. The only way to test that server would be
//! to stop the service where it works.
//!
//! ```text
//!             given up, or its own check fails
//!  no ban ─────────────────────────────────────▶ banned ◀──────────────┐
//!     ▲                                            │ no other server   │ it fails again, or
//!     │ `flip retry`, a change of the item,        ▼ is left           │ another server is back
//!     └─ or a successful start ──────────────── waived ────────────────┘
//! ```
//!
//! A banned item is `Failing` here, which is all that the other servers need to know. The bans are
//! stored, so that they outlast a restart.

#[cfg(test)]
mod tests;

use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

impl Items {
    /// Restores the bans of an earlier generation. A damaged file bans nothing.
    pub(crate) fn restore_bans(&mut self, base: &mut LowerLayers, bytes: &[u8]) {
        self.table.bans.restore(bytes);
        self.lift_bans_of_changed_items(base);
    }

    /// Lifts the bans of the items that the config has changed or removed, and gives the others a
    /// step.
    pub(crate) fn lift_bans_of_changed_items(&mut self, base: &mut LowerLayers) {
        let before: Vec<_> = self.table.bans.items().filter_map(|item| base.cx.find_item(item)).collect();
        self.table.bans.lift_changed(&mut base.cx);

        for at in before {
            // This also gives the item a local state, without which it would take no step.
            let is_lifted = self.table.bans.error(base.cx.item_id(at)).is_none();
            self.table.item_mut(at).hooks.not_before.take_if(|_| is_lifted);
            self.table.schedule(at);
        }
    }

    pub(crate) fn ban_if_own_check_fails(&mut self, base: &mut LowerLayers, at: ItemRef) {
        if let Some(error) = self.fitness.checks.own_failure(at) {
            self.table.bans.impose(&mut base.cx, at, error);
        }
    }

    /// Waives an item's ban while no other server is left for it.
    ///
    /// The waiver has to outlast its cause, because placement assigns the item here as soon as it
    /// is no longer `Failing`. But a node that has just started may find no server only because it
    /// has not heard of the holder yet.
    pub(crate) fn update_ban_waiver(&mut self, base: &LowerLayers, at: ItemRef) {
        let LowerLayers { cx, members, gossip, .. } = base;
        let Some(was_waived) = self.table.bans.is_waived(cx.item_id(at)) else {
            return;
        };

        let mut holders = gossip.other_holders(cx, members, at).into_iter();
        let works_elsewhere =
            holders.any(|it| self.reason_to_leave(base, at, cx.hash_of(it)) == Reason::Failback);
        let is_last_server = !works_elsewhere
            && !cx.has_no_eligible_server(at)
            && self.assignment.assigned_holders(base, at).iter().all(|server| *server == cx.config.me);
        let has_no_server = self.table.local_state(at) == ItemState::Failing
            && self.assignment.placement_found_no_server(base, &self.table, at);

        self.table.bans.set_waived(cx.item_id(at), is_last_server && (was_waived || has_no_server));
    }
}
