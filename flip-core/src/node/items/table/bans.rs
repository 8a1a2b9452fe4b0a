//! The bans of this server, and their stored form. `fitness/bans.rs` has their rules.

use bincode::{Decode, Encode};

use crate::base::codec;
use crate::base::id::{ItemId, ItemRef};
use crate::base::sorted_map::SortedMap;
use crate::interface::StateWrite;
use crate::node::channel::ctx::Ctx;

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

    /// Returns whether an item's ban is waived; none if it has no ban.
    pub(crate) fn is_waived(&self, item: ItemId) -> Option<bool> {
        self.0.get(&item).map(|ban| ban.is_waived)
    }

    pub(crate) fn set_waived(&mut self, item: ItemId, is_waived: bool) {
        if let Some(ban) = self.0.get_mut(&item) {
            ban.is_waived = is_waived;
        }
    }

    pub(crate) fn items(&self) -> impl Iterator<Item = ItemId> {
        self.0.keys().copied()
    }

    /// Bans an item if it is a service with one holder.
    pub(crate) fn impose(&mut self, cx: &mut Ctx, at: ItemRef, error: String) {
        if !cx.config.systems[at.system].bans_failed_holders() {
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

    /// Lifts the bans of the items that the config has changed or removed.
    pub(crate) fn lift_changed(&mut self, cx: &mut Ctx) {
        let count = self.0.len();
        self.0.retain(|item, ban| {
            cx.find_item(*item).is_some_and(|at| cx.config.definition_hash(at) == ban.stored.definition)
        });
        if self.0.len() < count {
            self.store(cx);
        }
    }

    pub(crate) fn restore(&mut self, bytes: &[u8]) {
        for stored in codec::decode::<Vec<StoredBan>>(bytes).unwrap_or_default() {
            self.0.insert(ItemId(stored.item), Ban { stored, is_waived: false });
        }
    }

    fn store(&self, cx: &mut Ctx) {
        let mut bytes = Vec::new();
        codec::encode(&Vec::from_iter(self.0.values().map(|ban| ban.stored.clone())), &mut bytes);
        cx.emit(StateWrite::Bans(bytes));
    }
}
