//! Gives each item of the config one number, its *position*, by which the lease tables know it.
//!
//! The config has a list of systems, each with a list of items, and an `ItemRef` indexes both
//! lists. An `ItemId` is the item's name on the wire. Unlike the id, a position changes with the
//! config.

use hashbrown::HashTable;

use crate::base::id::{ItemId, ItemRef};
use crate::config::Config;

/// Numbers the items of all systems consecutively, so that per-item tables can be vectors.
#[derive(Clone, Debug)]
pub struct ItemIndex {
    ids: Vec<ItemId>,
    /// For each system, the position of its first item.
    system_starts: Vec<usize>,
    /// The positions, by the items' ids, which are hashes already. It is never iterated.
    by_id: HashTable<u32>,
}

impl ItemIndex {
    /// The items of `config`, in listed order.
    #[must_use]
    pub fn new(config: &Config) -> Self {
        let mut ids = Vec::with_capacity(config.item_count());
        let mut system_starts = Vec::new();
        for system in &config.systems {
            system_starts.push(ids.len());
            ids.extend(system.items.iter().map(|item| item.id));
        }

        let mut by_id = HashTable::with_capacity(ids.len());
        for (at, id) in (0..).zip(&ids) {
            by_id.insert_unique(id.0, at, |at| ids[*at as usize].0);
        }
        Self { ids, system_starts, by_id }
    }

    /// The number of items.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ids.len()
    }

    /// True if there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Position of an item.
    #[must_use]
    pub fn at(&self, item: ItemRef) -> usize {
        self.system_starts[item.system] + item.item
    }

    /// The item at a position.
    #[must_use]
    pub fn item(&self, at: usize) -> ItemRef {
        let system = self.system_starts.partition_point(|start| *start <= at) - 1;
        ItemRef { system, item: at - self.system_starts[system] }
    }

    /// Position of the item with this id.
    #[must_use]
    pub fn find(&self, id: ItemId) -> Option<usize> {
        self.by_id.find(id.0, |at| self.ids[*at as usize] == id).map(|at| *at as usize)
    }

    /// The id of the item at a position.
    #[must_use]
    pub fn id(&self, at: usize) -> ItemId {
        self.ids[at]
    }
}
