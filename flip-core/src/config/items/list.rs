//! The items of a system, as a persistent vector: a clone costs nothing, and a change copies only
//! the chunk that it touches. Each change also updates a summary, so that questions about all items
//! need no pass over them.

use std::fmt;
use std::ops::{Deref, DerefMut, Index};
use std::sync::Arc;

use super::id_index::IdIndex;
use super::{Item, ItemProperty};
use crate::base::hash::mix_u64;
use crate::base::id::ItemId;
use crate::config::IsolationPolicy;

/// A longer chunk makes a change copy more items, and a shorter one more pointers.
pub(super) const CHUNK_LEN: usize = 32;

/// The items of a [`System`](crate::config::System), in listed order.
#[derive(Clone, Default)]
pub struct ItemList(Arc<Chunks>);

#[derive(Clone, Default)]
struct Chunks {
    /// All but the last one are full, and none is empty.
    chunks: Vec<Arc<Vec<Item>>>,
    len: usize,
    by_id: Arc<IdIndex>,
    summary: Summary,
}

/// Sums over all items. An item can be taken out of each of them again.
#[derive(Clone, Debug, Default)]
struct Summary {
    /// By [`ItemProperty`], the number of items that have it.
    counts: [usize; ItemProperty::ALL.len()],
    /// By server, the number of items whose stored home it is. It may lack the last servers.
    home_loads: Vec<usize>,
    digest: u64,
}

impl Summary {
    fn add(&mut self, at: usize, item: &Item) {
        for property in ItemProperty::ALL {
            self.counts[property as usize] += usize::from(item.has(property));
        }
        if let Some(home) = item.home {
            self.home_loads.resize(self.home_loads.len().max(home + 1), 0);
            self.home_loads[home] += 1;
        }
        self.digest = self.digest.wrapping_add(digest_share(at, item));
    }

    fn remove(&mut self, at: usize, item: &Item) {
        for property in ItemProperty::ALL {
            self.counts[property as usize] -= usize::from(item.has(property));
        }
        if let Some(home) = item.home {
            self.home_loads[home] -= 1;
        }
        self.digest = self.digest.wrapping_sub(digest_share(at, item));
    }
}

/// Returns an item's share of [`ItemList::digest`]. Servers compare that, so it must never change.
fn digest_share(at: usize, item: &Item) -> u64 {
    let home = item.home.map_or(0, |home| home as u64 + 1);
    let isolated = item.policy.isolated.digest_value();
    [at as u64, home, isolated].into_iter().fold(item.id.0, |share, part| mix_u64(share ^ part))
}

impl ItemList {
    /// Returns the number of items.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len
    }

    /// Returns whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the item at a position.
    #[must_use]
    pub fn get(&self, at: usize) -> Option<&Item> {
        count_visits(1);
        self.0.chunks.get(at / CHUNK_LEN)?.get(at % CHUNK_LEN)
    }

    pub(crate) fn last(&self) -> Option<&Item> {
        self.0.chunks.last()?.last()
    }

    /// Returns all items, in listed order.
    #[must_use]
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Item> + ExactSizeIterator + Clone {
        self.iter_from(0)
    }

    /// Returns the items from a position on.
    pub(crate) fn iter_from(
        &self,
        first: usize,
    ) -> impl DoubleEndedIterator<Item = &Item> + ExactSizeIterator + Clone {
        (first..self.len()).map(|at| &self[at])
    }

    /// Returns the position of the item with this id.
    #[must_use]
    pub fn position_of(&self, id: ItemId) -> Option<usize> {
        self.0.by_id.candidates(id).find(|at| self[*at].id == id)
    }

    /// Returns the number of items that the config names. Retired ones follow them.
    #[must_use]
    pub fn named_len(&self) -> usize {
        self.len() - self.count_with(ItemProperty::Retired)
    }

    pub(crate) fn count_with(&self, property: ItemProperty) -> usize {
        self.0.summary.counts[property as usize]
    }

    pub(crate) fn has_any(&self, property: ItemProperty) -> bool {
        self.count_with(property) > 0
    }

    /// Returns the items that have a property, with their positions.
    pub(crate) fn with(&self, property: ItemProperty) -> impl Iterator<Item = (usize, &Item)> {
        let matching = self.iter().enumerate().filter(move |(_, item)| item.has(property));
        matching.take(self.count_with(property))
    }

    /// Returns the named items without a stored home, in listed order. They are looked for from the
    /// end, where new items are.
    pub(crate) fn without_home(&self) -> Vec<usize> {
        let count = self.named_len().saturating_sub(self.count_with(ItemProperty::Homed));
        let last_first = (0..self.named_len()).rev().filter(|item| self[*item].home.is_none());

        let mut items: Vec<_> = last_first.take(count).collect();
        items.reverse();
        items
    }

    /// Returns the number of items whose stored home is a server.
    pub(crate) fn stored_load(&self, server: usize) -> usize {
        self.0.summary.home_loads.get(server).copied().unwrap_or_default()
    }

    /// Returns a digest of the items' ids, order, stored homes and `isolated`.
    pub(crate) fn digest(&self) -> u64 {
        self.0.summary.digest
    }

    /// Returns whether this list is an unchanged clone of another.
    #[must_use]
    pub fn is_shared_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(super) fn chunks(&self) -> &[Arc<Vec<Item>>] {
        &self.0.chunks
    }

    /// Adds an item at the end.
    pub fn push(&mut self, mut item: Item) {
        if let Some(last) = self.last().filter(|last| last.spec == item.spec) {
            item.spec = Arc::clone(&last.spec);
        }

        let Chunks { chunks, len, by_id, summary } = Arc::make_mut(&mut self.0);
        summary.add(*len, &item);
        Arc::make_mut(by_id).insert(item.id, *len);
        if *len % CHUNK_LEN == 0 {
            chunks.push(Arc::new(Vec::with_capacity(CHUNK_LEN)));
        }
        unshare(&mut chunks[*len / CHUNK_LEN]).push(item);
        *len += 1;
    }

    /// Gives the item at a position another definition. If that is equal, the list stays shared.
    pub(crate) fn set(&mut self, at: usize, item: Item) {
        debug_assert_eq!(self[at].id, item.id, "the index has the item's id");
        if self[at] == item {
            return;
        }

        let Chunks { chunks, summary, .. } = Arc::make_mut(&mut self.0);
        let slot = &mut unshare(&mut chunks[at / CHUNK_LEN])[at % CHUNK_LEN];
        summary.remove(at, slot);
        summary.add(at, &item);
        *slot = item;
    }

    /// Returns the item at a position, to change it. Its id must stay.
    pub fn edit(&mut self, at: usize) -> impl DerefMut<Target = Item> {
        EditedItem { item: self[at].clone(), list: self, at }
    }

    /// Changes each item.
    pub fn update_all(&mut self, change: impl FnMut(&mut Item)) {
        self.rewrite(|items| items.iter_mut().for_each(change));
    }

    /// Changes the list as a whole. It then shares nothing with other lists.
    pub fn rewrite<R>(&mut self, change: impl FnOnce(&mut Vec<Item>) -> R) -> R {
        let mut items = self.iter().cloned().collect();
        let result = change(&mut items);
        *self = items.into_iter().collect();
        result
    }

    /// Returns whether an item has this policy.
    pub(crate) fn has_policy(&self, isolated: IsolationPolicy) -> bool {
        let leased = self.count_with(ItemProperty::Leased);
        let taken = self.count_with(ItemProperty::TakenWithoutQuorum);
        match isolated {
            IsolationPolicy::Drop => leased > 0,
            IsolationPolicy::Take => taken > 0,
            IsolationPolicy::Keep => leased + taken < self.len(),
        }
    }

    /// Sets the stored home and the stay of the item at a position.
    pub(crate) fn set_home(&mut self, at: usize, home: Option<usize>, stay: Option<usize>) {
        let item = &self[at];
        if (item.home, item.stay) != (home, stay) {
            self.set(at, Item { home, stay, ..item.clone() });
        }
    }

    /// Removes and returns the items from a position on.
    pub(crate) fn split_off(&mut self, first: usize) -> Vec<Item> {
        let removed: Vec<_> = self.iter_from(first).cloned().collect();
        if removed.is_empty() {
            return removed;
        }

        let Chunks { chunks, len, by_id, summary } = Arc::make_mut(&mut self.0);
        for (at, item) in (first..).zip(&removed) {
            summary.remove(at, item);
            Arc::make_mut(by_id).remove(item.id, at);
        }
        chunks.truncate(first.div_ceil(CHUNK_LEN));
        if let Some(partial) = chunks.get_mut(first / CHUNK_LEN) {
            unshare(partial).truncate(first % CHUNK_LEN);
        }
        *len = first;
        removed
    }
}

/// Returns a chunk for changes, after copying it if another list has it too.
fn unshare(chunk: &mut Arc<Vec<Item>>) -> &mut Vec<Item> {
    let items = Arc::make_mut(chunk);
    items.reserve_exact(CHUNK_LEN - items.len());
    items
}

impl Index<usize> for ItemList {
    type Output = Item;

    fn index(&self, at: usize) -> &Item {
        count_visits(1);
        &self.0.chunks[at / CHUNK_LEN][at % CHUNK_LEN]
    }
}

/// A copy of an item, which replaces the original when it is dropped. So the list's sums follow.
struct EditedItem<'a> {
    list: &'a mut ItemList,
    at: usize,
    item: Item,
}

impl Deref for EditedItem<'_> {
    type Target = Item;

    fn deref(&self) -> &Item {
        &self.item
    }
}

impl DerefMut for EditedItem<'_> {
    fn deref_mut(&mut self) -> &mut Item {
        &mut self.item
    }
}

impl Drop for EditedItem<'_> {
    fn drop(&mut self) {
        self.list.set(self.at, self.item.clone());
    }
}

impl<'a> IntoIterator for &'a ItemList {
    type Item = &'a Item;
    type IntoIter = Box<dyn Iterator<Item = &'a Item> + Send + 'a>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.iter())
    }
}

impl Extend<Item> for ItemList {
    fn extend<I: IntoIterator<Item = Item>>(&mut self, items: I) {
        for item in items {
            self.push(item);
        }
    }
}

impl FromIterator<Item> for ItemList {
    fn from_iter<I: IntoIterator<Item = Item>>(items: I) -> Self {
        let mut list = Self::default();
        list.extend(items);
        list
    }
}

impl fmt::Debug for ItemList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

thread_local! {
    static VISITS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Returns how often this thread has looked at an item of any list, for tests of cost. Only a build
/// with debug assertions counts.
#[must_use]
pub fn item_visits() -> u64 {
    VISITS.get()
}

pub(super) fn count_visits(items: usize) {
    if cfg!(debug_assertions) {
        VISITS.set(VISITS.get() + items as u64);
    }
}
