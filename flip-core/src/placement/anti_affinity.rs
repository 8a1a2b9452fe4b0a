//! Anti-affinity: the key `apart` of an item names other items of its system that must never be on
//! the same server. It is enough if one of two items names the other. Items and servers are given
//! by their positions in the config.

use super::HolderList;
use crate::base::id::ItemId;
use crate::base::sorted_map::SortedMap;
use crate::config::{ItemList, ItemProperty};

/// Returns the positions of the items that are never on one server with this one.
pub(crate) fn conflicts_of(items: &ItemList, item: usize) -> Vec<usize> {
    AntiAffinity::new(items).conflicts_of(item).to_vec()
}

/// For each item of a system, the items that must not be on the same server (`apart`).
pub(super) struct AntiAffinity(SortedMap<usize, Vec<usize>>);

impl AntiAffinity {
    pub(super) fn new(items: &ItemList) -> Self {
        let mut conflicts: SortedMap<usize, Vec<usize>> = SortedMap::new();
        let constrained = items.with(ItemProperty::Constrained);
        if constrained.flat_map(|(_, item)| &item.placing).all(|placing| placing.apart.is_empty()) {
            return Self(conflicts);
        }

        let by_id: SortedMap<ItemId, usize> =
            items.iter().enumerate().map(|(at, item)| (item.id, at)).collect();
        for (at, item) in items.iter().enumerate() {
            let apart = item.placing.iter().flat_map(|placing| &placing.apart);
            for other in apart.filter_map(|id| by_id.get(id)).filter(|other| **other != at) {
                conflicts.entry(at).or_default().push(*other);
                conflicts.entry(*other).or_default().push(at);
            }
        }
        Self(conflicts)
    }

    /// Returns the items that are never on one server with this one.
    pub(super) fn conflicts_of(&self, item: usize) -> &[usize] {
        self.0.get(&item).map_or(&[], Vec::as_slice)
    }

    /// Returns whether no item that conflicts with this one is placed on the server. `placed` has
    /// the holders of each item so far.
    pub(super) fn allows(&self, placed: &[HolderList], item: usize, server: usize) -> bool {
        self.conflicts_of(item).iter().all(|other| placed.get(*other).is_none_or(|it| !it.contains(&server)))
    }
}
