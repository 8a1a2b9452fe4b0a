//! A table with an optional entry for each item, by the item's slot.

use std::ops::{Index, IndexMut};

use crate::config::index_map::reindex_item_vec;
use crate::config::items::reserve_sparingly;

/// It grows only when it is written to, so it costs a server that does not vote nothing.
#[derive(Debug)]
pub(super) struct BySlot<T>(Vec<Option<T>>);

impl<T> Default for BySlot<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> BySlot<T> {
    /// Returns a slot from which on there are no entries.
    pub(super) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.0.iter().flatten()
    }

    pub(super) fn take(&mut self, at: usize) -> Option<T> {
        self.0.get_mut(at)?.take()
    }

    /// Replaces or drops each entry.
    pub(super) fn update(&mut self, new_entry: impl Fn(T) -> Option<T>) {
        for entry in &mut self.0 {
            *entry = entry.take().and_then(&new_entry);
        }
    }

    /// Moves each entry to a new slot below `len`, or drops it.
    pub(super) fn reindex(&mut self, len: usize, new_slot: impl Fn(usize) -> Option<usize>) {
        reindex_item_vec(&mut self.0, len, new_slot);
    }
}

impl<T> Index<usize> for BySlot<T> {
    type Output = Option<T>;

    fn index(&self, at: usize) -> &Option<T> {
        self.0.get(at).unwrap_or(&None)
    }
}

impl<T> IndexMut<usize> for BySlot<T> {
    fn index_mut(&mut self, at: usize) -> &mut Option<T> {
        if let Some(missing) = (at + 1).checked_sub(self.0.len()) {
            reserve_sparingly(&mut self.0, missing);
            self.0.resize_with(at + 1, || None);
        }
        &mut self.0[at]
    }
}
