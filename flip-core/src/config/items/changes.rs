//! The list of changes between two versions of a system's items. Chunks that both versions share
//! are skipped, so finding the changes costs little more than making them.

use std::sync::Arc;

use super::list::{CHUNK_LEN, count_visits};
use super::{Item, ItemList};

/// How the items of a system have changed. An item is recognized by its id.
#[derive(Debug, Default)]
pub struct ItemChanges {
    /// So many items at the beginning keep their positions.
    stable_len: usize,
    /// The new position of each further old item; none if it was removed.
    shifted: Vec<Option<usize>>,
    /// The new positions of the items that were added, ascending.
    added: Vec<usize>,
    /// The old and the new position of each item that has other settings or another home.
    modified: Vec<(usize, usize)>,
}

impl ItemList {
    /// Returns the changes that lead from these items to `new`.
    #[must_use]
    pub fn changes_to(&self, new: &Self) -> ItemChanges {
        let mut changes = ItemChanges { stable_len: self.len().min(new.len()), ..ItemChanges::default() };
        if self.is_shared_with(new) {
            return changes;
        }

        for (at, before, after) in unshared_pairs(self, new) {
            if before.id != after.id {
                changes.stable_len = at;
                break;
            }
            if before != after {
                changes.modified.push((at, at));
            }
        }

        changes.match_shifted(self, new);
        changes
    }
}

/// Returns the positions that both lists have in different chunks, each with its two items.
fn unshared_pairs<'a>(
    old: &'a ItemList,
    new: &'a ItemList,
) -> impl Iterator<Item = (usize, &'a Item, &'a Item)> {
    let chunks = old.chunks().iter().zip(new.chunks()).enumerate();
    chunks.filter(|(_, (old, new))| !Arc::ptr_eq(old, new)).flat_map(|(chunk, (old, new))| {
        count_visits(old.len());
        (chunk * CHUNK_LEN..).zip(old.iter().zip(new.iter())).map(|(at, (old, new))| (at, old, new))
    })
}

impl ItemChanges {
    /// Finds the items after the stable ones in the new list.
    fn match_shifted(&mut self, old: &ItemList, new: &ItemList) {
        let first = self.stable_len;
        let mut is_known = vec![false; new.len() - first];
        let mut next = first;
        for (before, item) in (first..).zip(old.iter_from(first)) {
            // Most items keep their order, so each is first looked for behind the previous one.
            let is_next = new.get(next).is_some_and(|other| other.id == item.id);
            let found =
                if is_next { Some(next) } else { new.position_of(item.id).filter(|after| *after >= first) };
            self.shifted.push(found);

            let Some(after) = found else { continue };
            next = after + 1;
            is_known[after - first] = true;
            if new[after] != *item {
                self.modified.push((before, after));
            }
        }
        self.added = (first..new.len()).filter(|at| !is_known[at - first]).collect();
    }

    /// Returns the new position of an item; none if it was removed.
    #[must_use]
    pub fn new_position(&self, before: usize) -> Option<usize> {
        match before.checked_sub(self.stable_len) {
            None => Some(before),
            Some(offset) => self.shifted.get(offset).copied().flatten(),
        }
    }

    /// Returns the inverse of [`Self::new_position`].
    pub(crate) fn old_positions(&self) -> impl Fn(usize) -> Option<usize> {
        let first = self.stable_len;
        let mut shifted_from = vec![None; self.shifted.iter().flatten().count() + self.added.len()];
        for (before, after) in (first..).zip(&self.shifted) {
            if let Some(after) = after {
                shifted_from[after - first] = Some(before);
            }
        }
        move |after| after.checked_sub(first).map_or(Some(after), |offset| shifted_from[offset])
    }

    /// Returns whether each old item keeps its position. New ones may follow them.
    #[must_use]
    pub const fn keeps_positions(&self) -> bool {
        self.shifted.is_empty()
    }

    /// Returns whether the items are all as before.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.keeps_positions() && self.added.is_empty() && self.modified.is_empty()
    }

    /// Returns the new positions of the items that were added, ascending.
    #[must_use]
    pub fn added(&self) -> &[usize] {
        &self.added
    }

    /// Returns the old positions of the items that were removed, ascending.
    pub fn removed(&self) -> impl Iterator<Item = usize> {
        (self.stable_len..).zip(&self.shifted).filter(|(_, after)| after.is_none()).map(|(before, _)| before)
    }

    /// Returns the old and the new position of each item that has other settings or another home.
    pub(crate) fn modified(&self) -> &[(usize, usize)] {
        &self.modified
    }

    /// Returns the new positions of the items that were added or modified.
    pub(crate) fn touched(&self) -> impl Iterator<Item = usize> {
        self.modified.iter().map(|(_, after)| *after).chain(self.added.iter().copied())
    }

    /// Moves the entries of a vector with one for each item to their new positions. An added item
    /// gets `fresh(position)`.
    pub fn apply_to<T>(&self, column: &mut Vec<T>, mut fresh: impl FnMut(usize) -> T) {
        debug_assert_eq!(column.len(), self.stable_len + self.shifted.len(), "one entry for each old item");

        let shifted = column.split_off(self.stable_len).into_iter().zip(&self.shifted);
        let mut rest: Vec<_> = shifted.filter_map(|(entry, after)| Some(((*after)?, entry))).collect();
        rest.extend(self.added.iter().map(|at| (*at, fresh(*at))));

        // The entries are in a few sorted runs, which this sort only has to merge.
        rest.sort_by_key(|(at, _)| *at);
        reserve_sparingly(column, rest.len());
        column.extend(rest.into_iter().map(|(_, entry)| entry));
    }
}

/// Makes room for more entries in a vector that has one for each item. It grows by an eighth,
/// because doubling would waste much of a node's memory.
pub(crate) fn reserve_sparingly<T>(column: &mut Vec<T>, more: usize) {
    if column.capacity() - column.len() < more {
        column.reserve_exact(more.max(column.len() / 8));
    }
}
