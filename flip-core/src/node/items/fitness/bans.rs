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

use bincode::{Decode, Encode};

use crate::base::codec;
use crate::base::event::{ItemState, Reason};
use crate::base::id::{ItemId, ItemRef};
use crate::base::sorted_map::SortedMap;
use crate::config::SystemKind;
use crate::interface::StateWrite;
use crate::node::channel::ctx::Ctx;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

/// The services that have failed on this server.
#[derive(Debug, Default)]
pub(crate) struct ServiceBans(SortedMap<ItemId, Ban>);

#[derive(Debug)]
struct Ban {
    stored: StoredBan,
    is_waived: bool,
}

/// The stored format is a list of these.
#[derive(Clone, Debug, Encode, Decode)]
struct StoredBan {
    item: u64,
    /// The hash of the definition that has failed.
    definition: u64,
    error: String,
}

impl ServiceBans {
    /// Returns why an item is banned; none if it is not.
    pub(crate) fn error(&self, item: ItemId) -> Option<&str> {
        self.0.get(&item).map(|ban| ban.stored.error.as_str())
    }

    /// Returns whether a ban keeps an item away now.
    pub(crate) fn applies(&self, item: ItemId) -> bool {
        self.0.get(&item).is_some_and(|ban| !ban.is_waived)
    }

    /// Bans an item if it is a service with one holder.
    pub(super) fn impose(&mut self, cx: &mut Ctx, at: ItemRef, error: String) {
        let system = &cx.config.systems[at.system];
        if !system.hooks.runs_services || system.kind != SystemKind::Shard {
            return;
        }

        let item = cx.item_id(at);
        let stored = StoredBan { item: item.0, definition: cx.config.definition_hash(at), error };
        self.0.insert(item, Ban { stored, is_waived: false });
        self.store(cx);
    }

    pub(crate) fn lift(&mut self, cx: &mut Ctx, at: ItemRef) {
        if self.0.remove(&cx.item_id(at)).is_some() {
            self.store(cx);
        }
    }

    fn store(&self, cx: &mut Ctx) {
        let mut bytes = Vec::new();
        codec::encode(&Vec::from_iter(self.0.values().map(|ban| ban.stored.clone())), &mut bytes);
        cx.emit(StateWrite::Bans(bytes));
    }
}

impl Items {
    /// Restores the bans of an earlier generation. A damaged file bans nothing.
    pub(crate) fn restore_bans(&mut self, base: &mut LowerLayers, bytes: &[u8]) {
        for stored in codec::decode::<Vec<StoredBan>>(bytes).unwrap_or_default() {
            self.table.bans.0.insert(ItemId(stored.item), Ban { stored, is_waived: false });
        }
        self.lift_bans_of_changed_items(base);
    }

    /// Lifts the bans of the items that the config has changed or removed, and gives the others a
    /// step.
    pub(crate) fn lift_bans_of_changed_items(&mut self, base: &mut LowerLayers) {
        let bans = &mut self.table.bans;
        let before: Vec<_> = bans.0.keys().filter_map(|item| base.cx.find_item(*item)).collect();
        let count = bans.0.len();
        bans.0.retain(|item, ban| {
            base.cx
                .find_item(*item)
                .is_some_and(|at| base.cx.config.definition_hash(at) == ban.stored.definition)
        });
        if bans.0.len() < count {
            bans.store(&mut base.cx);
        }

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
        let Some(was_waived) = self.table.bans.0.get(&cx.item_id(at)).map(|ban| ban.is_waived) else {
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

        if let Some(ban) = self.table.bans.0.get_mut(&cx.item_id(at)) {
            ban.is_waived = is_last_server && (was_waived || has_no_server);
        }
    }
}
