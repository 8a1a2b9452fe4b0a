//! Decides when a host resets itself for an item with `"fence": "watchdog"` (rule R17).
//!
//! The driver arms the watchdog before each `alive` hook of such an item, and fails the hook if it
//! cannot. It keeps the watchdog at [`Items::reset_deadline`], and disarms it when the item is
//! down.
//!
//! The item's promises outlast that reset. So a failed stop sets no unclean flag, which would keep
//! the successor waiting for an operator.

#[cfg(test)]
mod tests;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::demand::ItemDemand;
use crate::node::items::table::local_item::Restart;

impl Items {
    /// Returns when this host has to reset itself if the item is still here; none if the item has
    /// had no lease with a time to stop.
    pub(crate) fn reset_deadline(&self, base: &LowerLayers, at: ItemRef) -> Option<Time> {
        let by_lease = base.leases.last_term_with_stop(&base.cx, at)?.reset_deadline()?;
        let item = self.table.item(at);
        let failing_since = item.watchdog.stop_began().filter(|_| item.state == ItemState::Unclean);

        // Once the lease is lost, the stop begins anew with its own time.
        let is_planned = base.leases.lease_allows_holding(&base.cx, at, base.cx.now);
        Some(match failing_since {
            Some(began) if is_planned && self.is_moving_away(base, at) => {
                by_lease.min(began + base.cx.config.hook_timeout(at.system))
            }
            _ => by_lease,
        })
    }

    /// Returns whether an item is being stopped for another server's sake. A stop on request, a
    /// restart and an edit are no reason for a reset.
    fn is_moving_away(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let item = self.table.item(at);
        match self.demand(base, at) {
            _ if base.members.leaving.is_some() => true,
            ItemDemand::Gone(_) => false,
            _ if item.watchdog.is_restarting() => base.gossip.is_drained(&base.cx, base.cx.config.me),
            demand => demand != ItemDemand::Here || item.hooks.giving_up,
        }
    }

    /// Follows an edit that has set or removed an item's fence.
    pub(crate) fn on_fence_changed(&mut self, base: &LowerLayers, at: ItemRef) {
        let item = self.table.item_mut(at);
        item.watchdog.disarm();

        let is_up = matches!(item.state, ItemState::Acquiring | ItemState::Active);
        if is_up && base.cx.config.item_at(at).needs_watchdog {
            self.schedule_restart(at, Restart::InPlace);
        }
    }

    /// Returns whether a node that leaves may leave an item behind, because `down` keeps failing.
    /// With the watchdog it stays until the reset, since its successors would not wait for one that
    /// has left.
    pub(crate) fn has_stop_failed_for_good(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let item = self.table.item(at);
        item.hooks.failures >= base.cx.config.systems[at.system].hooks.fall && !item.watchdog.is_armed()
    }
}
