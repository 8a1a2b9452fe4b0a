//! Items that must be released because the config changed. A retired item stays listed until
//! nothing refers to it. An *outdated* item was redefined, and its old form must be released first.
//!
//! Each pass of an item's state machine asks `Items::forced_release_reason` before anything else.
//! The code that adopts a new config uses the other functions to find out when it may drop the old
//! entries.

use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

impl Items {
    /// Returns the items of the present config that have to go from here.
    pub(crate) fn obsolete_items(&self, base: &LowerLayers) -> Vec<ItemRef> {
        let retired = base.cx.config.systems.iter().enumerate().flat_map(|(system, spec)| {
            // Retired items are at the end of their system's list.
            let retired = spec.items.iter().rev().take_while(|item| item.retired).count();
            (spec.items.len() - retired..spec.items.len()).map(move |item| ItemRef { system, item })
        });
        let outdated = self.table.outdated.iter().filter_map(|id| base.cx.find_item(*id));
        retired.chain(outdated).collect()
    }

    /// Returns whether an item is here, on its way, or claimed.
    pub(crate) fn is_in_use_here(&self, base: &LowerLayers, at: ItemRef) -> bool {
        !self.table.is_idle_in_standby(at) || base.leases.is_claimed(base.cx.item_index.at(at))
    }

    /// Returns whether another server may have an item, this node has promised the item's lease to
    /// a server, or a `post` hook still has to report the item.
    pub(crate) fn is_still_referenced(&self, base: &LowerLayers, at: ItemRef, now: Time) -> bool {
        self.table.post_hooks.has_pending_change(at)
            || base.leases.is_promised(base.cx.item_index.at(at), now)
            || base.other_reporters(at).any(|server| {
                let state = base.published_state(server, at);
                base.members.view.is_up(server)
                    && !matches!(state, None | Some(ItemState::Standby | ItemState::Failing))
            })
    }

    /// Returns why an item has to go from here whatever placement says; none if it does not.
    pub(crate) fn forced_release_reason(&self, base: &LowerLayers, at: ItemRef) -> Option<Reason> {
        if base.members.is_removed() {
            return Some(Reason::Removed);
        }
        // The flag is set while retired or outdated items remain from an earlier config.
        if !self.table.has_config_leftovers {
            return None;
        }

        let item = base.cx.config.item_at(at);
        if item.retired {
            return Some(Reason::Removed);
        }
        self.table.outdated.contains(&item.id).then_some(Reason::Redefined)
    }
}
