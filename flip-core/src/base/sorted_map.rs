//! The ordered map of this crate.
//!
//! The core has some 200 types of maps. The compiler copies all of `BTreeMap` for each, which would
//! be a third of the code that every user of flip has to compile. This map has the same methods and
//! the same order, in far less code. Types that programs see keep `BTreeMap`.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::ops::{Bound, Index, RangeBounds};
use std::{fmt, iter, mem, slice, vec};

/// The most entries that an insertion has to shift.
const MAX_CHUNK_LEN: usize = 64;

/// A sorted vector, cut into chunks so that insertions stay cheap with 100,000 entries.
#[derive(Clone)]
pub struct SortedMap<K, V> {
    /// None is empty.
    chunks: Vec<Vec<(K, V)>>,
    len: usize,
}

/// The place of an entry, or that at which it would be inserted.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Slot {
    chunk: usize,
    offset: usize,
}

impl<K, V> SortedMap<K, V> {
    pub const fn new() -> Self {
        Self { chunks: Vec::new(), len: 0 }
    }

    pub const fn len(&self) -> usize {
        self.len
    }

    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn clear(&mut self) {
        *self = Self::new();
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter { front: [].iter(), middle: self.chunks.iter(), back: [].iter() }
    }

    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        self.chunks.iter_mut().flatten().map(|(key, value)| (&*key, value))
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }

    pub fn into_keys(self) -> impl Iterator<Item = K> {
        self.into_iter().map(|(key, _)| key)
    }

    pub fn into_values(self) -> impl Iterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        (!self.is_empty()).then(|| self.remove_at(Slot::default()))
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.retain_dyn(&mut keep);
    }

    /// With `dyn`, this is compiled once for all closures.
    fn retain_dyn(&mut self, keep: &mut dyn FnMut(&K, &mut V) -> bool) {
        self.len = 0;
        self.chunks.retain_mut(|chunk| {
            chunk.retain_mut(|(key, value)| keep(key, value));
            self.len += chunk.len();
            !chunk.is_empty()
        });
    }

    /// Returns the chunk with the first key for which `is_before` is false, or else the last one.
    fn chunk_of(&self, is_before: impl Fn(&K) -> bool) -> usize {
        let all_but_last = &self.chunks[..self.chunks.len().saturating_sub(1)];
        all_but_last.partition_point(|chunk| is_before(&chunk[chunk.len() - 1].0))
    }

    /// Returns the slot of the first key for which `is_before` is false, or else the end.
    fn partition_point(&self, is_before: impl Fn(&K) -> bool) -> Slot {
        let chunk = self.chunk_of(&is_before);
        let offset =
            self.chunks.get(chunk).map_or(0, |entries| entries.partition_point(|(key, _)| is_before(key)));
        Slot { chunk, offset }
    }

    fn value_at(&mut self, slot: Slot) -> &mut V {
        &mut self.chunks[slot.chunk][slot.offset].1
    }

    fn insert_at(&mut self, mut slot: Slot, key: K, value: V) -> &mut V {
        if self.chunks.is_empty() {
            self.chunks = vec![Vec::new()];
        }

        if self.chunks[slot.chunk].len() == MAX_CHUNK_LEN {
            // Keys that come in order leave full chunks behind.
            let kept = if slot.offset == MAX_CHUNK_LEN { MAX_CHUNK_LEN } else { MAX_CHUNK_LEN / 2 };
            let rest = self.chunks[slot.chunk].split_off(kept);
            self.chunks.insert(slot.chunk + 1, rest);
            if slot.offset >= kept {
                slot = Slot { chunk: slot.chunk + 1, offset: slot.offset - kept };
            }
        }

        self.len += 1;
        self.chunks[slot.chunk].insert(slot.offset, (key, value));
        self.value_at(slot)
    }

    fn remove_at(&mut self, slot: Slot) -> (K, V) {
        self.len -= 1;
        let entry = self.chunks[slot.chunk].remove(slot.offset);
        if self.chunks[slot.chunk].is_empty() {
            self.chunks.remove(slot.chunk);
        }
        entry
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    /// Returns the slot that has a key, or as an error that at which it belongs.
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Slot, Slot>
    where
        K: Borrow<Q>,
    {
        let chunk = self.chunk_of(|other| other.borrow() < key);
        let entries = self.chunks.get(chunk).map_or(&[][..], Vec::as_slice);

        // Most maps have a few entries, so it pays to stop at a match. `binary_search` does not.
        let (mut low, mut high) = (0, entries.len());
        while low < high {
            let offset = (low + high) / 2;
            match entries[offset].0.borrow().cmp(key) {
                Ordering::Less => low = offset + 1,
                Ordering::Equal => return Ok(Slot { chunk, offset }),
                Ordering::Greater => high = offset,
            }
        }
        Err(Slot { chunk, offset: low })
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.find(key).is_ok()
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let slot = self.find(key).ok()?;
        Some(&self.chunks[slot.chunk][slot.offset].1)
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let slot = self.find(key).ok()?;
        Some(self.value_at(slot))
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let slot = self.find(key).ok()?;
        Some(self.remove_at(slot).1)
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.find(&key) {
            Ok(slot) => Some(mem::replace(self.value_at(slot), value)),
            Err(slot) => {
                self.insert_at(slot, key, value);
                None
            }
        }
    }

    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        Entry { slot: self.find(&key), map: self, key }
    }

    /// Changes the keys, and drops the entries that get none.
    pub fn rekey(&mut self, new_key: impl Fn(K) -> Option<K>) {
        *self = mem::take(self).into_iter().filter_map(|(key, value)| Some((new_key(key)?, value))).collect();
    }

    pub fn range(&self, range: impl RangeBounds<K>) -> Iter<'_, K, V> {
        let start = self.partition_point(|key| match range.start_bound() {
            Bound::Included(start) => key < start,
            Bound::Excluded(start) => key <= start,
            Bound::Unbounded => false,
        });
        let end = self.partition_point(|key| (Bound::Unbounded, range.end_bound()).contains(key));

        let (front, middle, back): (&[_], &[_], &[_]) = if start >= end {
            (&[], &[], &[])
        } else if start.chunk == end.chunk {
            (&self.chunks[start.chunk][start.offset..end.offset], &[], &[])
        } else {
            let middle = &self.chunks[start.chunk + 1..end.chunk];
            (&self.chunks[start.chunk][start.offset..], middle, &self.chunks[end.chunk][..end.offset])
        };
        Iter { front: front.iter(), middle: middle.iter(), back: back.iter() }
    }
}

/// A key, which a map may or may not have.
pub struct Entry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    slot: Result<Slot, Slot>,
    key: K,
}

impl<'a, K, V> Entry<'a, K, V> {
    pub fn or_insert_with(self, value: impl FnOnce() -> V) -> &'a mut V {
        match self.slot {
            Ok(slot) => self.map.value_at(slot),
            Err(slot) => self.map.insert_at(slot, self.key, value()),
        }
    }

    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }
}

/// Entries in the order of their keys.
pub struct Iter<'a, K, V> {
    front: slice::Iter<'a, (K, V)>,
    middle: slice::Iter<'a, Vec<(K, V)>>,
    back: slice::Iter<'a, (K, V)>,
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self { front: self.front.clone(), middle: self.middle.clone(), back: self.back.clone() }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.front.len() == 0 {
            self.front = self.middle.next().map_or_else(|| mem::take(&mut self.back), |chunk| chunk.iter());
        }
        self.front.next().map(|(key, value)| (key, value))
    }
}

impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.back.len() == 0 {
            self.back =
                self.middle.next_back().map_or_else(|| mem::take(&mut self.front), |chunk| chunk.iter());
        }
        self.back.next_back().map(|(key, value)| (key, value))
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = iter::Flatten<vec::IntoIter<Vec<(K, V)>>>;

    fn into_iter(self) -> Self::IntoIter {
        self.chunks.into_iter().flatten()
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SortedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map has this key")
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

// Equal maps may be cut into chunks differently, so these cannot be derived.
impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other)
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: Hash, V: Hash> Hash for SortedMap<K, V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len.hash(state);
        self.iter().for_each(|entry| entry.hash(state));
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// The maps grow to several chunks, and shrink to nothing, in turn.
    #[test]
    fn it_does_what_a_btree_map_does() {
        let mut rng = StdRng::seed_from_u64(1);
        let (mut map, mut model) = (SortedMap::new(), BTreeMap::new());
        let mut most_chunks = 0;

        for step in 0..8_000_u32 {
            let is_growing = step % 2_000 < 1_000;
            let key = if step < 200 { step } else { rng.random_range(0..600) };
            match rng.random_range(0..100) {
                0..40 if is_growing => assert_eq!(map.insert(key, step), model.insert(key, step)),
                40..80 if is_growing => {
                    assert_eq!(map.entry(key).or_insert(step), model.entry(key).or_insert(step))
                }
                0..30 => assert_eq!(map.pop_first(), model.pop_first()),
                99 if !is_growing => {
                    let keep = |other: &u32, _: &mut u32| other.abs_diff(key) > 50;
                    map.retain(keep);
                    model.retain(keep);
                }
                _ => assert_eq!(map.remove(&key), model.remove(&key)),
            }
            assert_eq!((map.len(), map.get(&(key + 1))), (model.len(), model.get(&(key + 1))));
            most_chunks = most_chunks.max(map.chunks.len());

            let end = key + rng.random_range(1..300);
            let mut bound =
                |key| [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][rng.random_range(0..3)];
            let range = (bound(key), bound(end));
            let (mut ours, mut theirs) = (map.range(range), model.range(range));
            assert_eq!((ours.next(), ours.next_back()), (theirs.next(), theirs.next_back()));
            assert!(ours.clone().rev().eq(theirs.clone().rev()) && ours.eq(theirs), "{range:?}");
        }

        assert!(most_chunks > 4 && map.chunks.iter().all(|chunk| !chunk.is_empty()));
    }

    #[test]
    fn the_order_of_insertion_does_not_matter() {
        let entries = (0..200).map(|key| (key, ()));
        let (rising, falling): (SortedMap<_, _>, SortedMap<_, _>) =
            (entries.clone().collect(), entries.rev().collect());

        assert_ne!(rising.chunks, falling.chunks);
        assert_eq!(rising, falling);
    }
}
