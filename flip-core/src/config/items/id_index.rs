//! Finds the items of a list by their ids. Like the list, the index is shared between clones, and a
//! change copies only the bucket that it touches.

use std::sync::Arc;

use crate::base::id::ItemId;

/// The buckets are doubled when they have so many entries on average.
const MAX_AVERAGE_BUCKET_LEN: usize = 128;

/// A part of an item's id, which is a hash already, and the item's position.
type Entry = (u32, u32);

#[derive(Clone, Default)]
pub(super) struct IdIndex {
    /// Their number is a power of two, unless there are none. Each is sorted.
    buckets: Vec<Arc<Vec<Entry>>>,
    len: usize,
}

impl IdIndex {
    /// Returns the positions of the items that may have this id.
    pub(super) fn candidates(&self, id: ItemId) -> impl Iterator<Item = usize> {
        let tag = id.0 as u32;
        let bucket = self.buckets.get(self.bucket_of(tag)).map_or(&[][..], |bucket| bucket);

        let first = bucket.partition_point(|(other, _)| *other < tag);
        bucket[first..].iter().take_while(move |(other, _)| *other == tag).map(|(_, at)| *at as usize)
    }

    pub(super) fn insert(&mut self, id: ItemId, at: usize) {
        if self.len >= self.buckets.len() * MAX_AVERAGE_BUCKET_LEN {
            self.double();
        }

        let entry = (id.0 as u32, at as u32);
        let bucket = self.bucket_mut(entry);
        super::reserve_sparingly(bucket, 1);
        bucket.insert(bucket.partition_point(|other| *other < entry), entry);
        self.len += 1;
    }

    pub(super) fn remove(&mut self, id: ItemId, at: usize) {
        let entry = (id.0 as u32, at as u32);
        let bucket = self.bucket_mut(entry);
        if let Ok(found) = bucket.binary_search(&entry) {
            bucket.remove(found);
            self.len -= 1;
        }
    }

    const fn bucket_of(&self, tag: u32) -> usize {
        tag as usize & self.buckets.len().saturating_sub(1)
    }

    fn bucket_mut(&mut self, (tag, _): Entry) -> &mut Vec<Entry> {
        let bucket = self.bucket_of(tag);
        Arc::make_mut(&mut self.buckets[bucket])
    }

    fn double(&mut self) {
        let count = (2 * self.buckets.len()).max(1);
        let mut buckets = vec![Vec::new(); count];
        // Each new bucket gets a part of one old bucket, and so is sorted too.
        for entry in self.buckets.iter().flat_map(|bucket| bucket.iter()) {
            buckets[entry.0 as usize % count].push(*entry);
        }
        self.buckets = buckets.into_iter().map(Arc::new).collect();
    }
}
