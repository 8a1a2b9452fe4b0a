//! Gives each item of the config one number, its *slot*, by which the lease tables know it. The
//! lease rules also call it the item's position.
//!
//! The config has a list of systems, each with a list of items, and an `ItemRef` indexes both
//! lists. It changes when an earlier item is removed. A slot stays for as long as the config has
//! the item, and then goes to a later item. It is never on the wire, where the `ItemId` names the
//! item.

use hashbrown::HashTable;

use crate::base::id::{ItemId, ItemRef};
use crate::config::Config;
use crate::config::index_map::IndexMap;
use crate::config::items::reserve_sparingly;

/// Numbers the items of all systems, so that per-item tables can be vectors.
#[derive(Clone, Debug, Default)]
pub struct ItemIndex {
    slots: Vec<Slot>,
    /// By system, then by item: its slot.
    by_ref: Vec<Vec<u32>>,
    /// The slots in use, by the items' ids, which are hashes already. It is never iterated.
    by_id: HashTable<u32>,
    /// The slots of items that were removed.
    free: Vec<u32>,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    id: ItemId,
    system: u32,
    item: u32,
}

impl Slot {
    const fn new(id: ItemId, at: ItemRef) -> Self {
        Self { id, system: at.system as u32, item: at.item as u32 }
    }
}

impl ItemIndex {
    /// The items of `config`, numbered in listed order.
    #[must_use]
    pub fn new(config: &Config) -> Self {
        let mut index = Self::default();
        index.apply(&IndexMap::new(&config.with_systems(Vec::new()), config), config);
        index
    }

    /// Follows a change to the config `new`. Returns the slots of the removed items with their ids.
    /// These slots may belong to added items already.
    pub(crate) fn apply(&mut self, to: &IndexMap, new: &Config) -> Vec<(usize, ItemId)> {
        let mut vacated = Vec::new();
        for removed in to.removed_items() {
            let slot = self.at(*removed);
            let id = self.id(slot);
            if let Ok(entry) = self.by_id.find_entry(id.0, |other| *other as usize == slot) {
                entry.remove();
            }
            self.free.push(slot as u32);
            vacated.push((slot, id));
        }

        let Self { slots, by_ref, by_id, free } = self;
        let added: usize = to.origins().map(|(_, changes)| changes.added().len()).sum();
        reserve_sparingly(slots, added.saturating_sub(free.len()));
        to.rows_of_items(by_ref, |at| {
            let slot = Slot::new(new.systems[at.system].items[at.item].id, at);
            let number = free.pop().unwrap_or(slots.len() as u32);
            match slots.get_mut(number as usize) {
                Some(vacant) => *vacant = slot,
                None => slots.push(slot),
            }
            by_id.insert_unique(slot.id.0, number, |other| slots[*other as usize].id.0);
            number
        });

        if !to.keeps_items() {
            for (system, row) in by_ref.iter().enumerate() {
                for (item, number) in row.iter().enumerate() {
                    let slot = &mut slots[*number as usize];
                    *slot = Slot::new(slot.id, ItemRef { system, item });
                }
            }
        }
        vacated
    }

    /// The number of items.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// True if there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// The slot of an item.
    #[must_use]
    pub fn at(&self, item: ItemRef) -> usize {
        self.by_ref[item.system][item.item] as usize
    }

    /// The item in a slot.
    #[must_use]
    pub fn item(&self, at: usize) -> ItemRef {
        let Slot { system, item, .. } = self.slots[at];
        ItemRef { system: system as usize, item: item as usize }
    }

    /// The slot of the item with this id.
    #[must_use]
    pub fn find(&self, id: ItemId) -> Option<usize> {
        self.by_id.find(id.0, |at| self.slots[*at as usize].id == id).map(|at| *at as usize)
    }

    /// The id of the item in a slot.
    #[must_use]
    pub fn id(&self, at: usize) -> ItemId {
        self.slots[at].id
    }
}
