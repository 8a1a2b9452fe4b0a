//! The hash table in which a catalog keeps its records.
//!
//! Keys are hashed into *buckets*, and each bucket has a *sum*: the wrapping sum of the hashes of
//! its records. Two servers compare their sums, and exchange only the buckets that differ. A sum
//! does not depend on the order of the records, and a record can be subtracted from it again.

use std::cmp::Reverse;

use super::entry::{CatalogKey, CatalogRecord, LamportStamp};
use crate::base::sorted_map::SortedMap;

/// Number of parts in which two catalogs are compared, so that only different parts are sent.
pub const BUCKETS: usize = 1024;

/// Returns the bucket for the hash of a key.
pub(crate) fn bucket(key_hash: u64) -> u16 {
    u16::try_from(key_hash % BUCKETS as u64).unwrap_or_default()
}

/// A hash table whose order is the same on all servers. Callers pass [`CatalogKey::hash`] with each
/// key, because it costs more than the lookup.
#[derive(Clone, Debug)]
pub(super) struct RecordTable {
    /// The buckets that are not empty, each sorted by key.
    buckets: SortedMap<u16, Vec<Slot>>,
    /// For each bucket, the sum of the hashes of its records.
    sums: Vec<u64>,
    len: usize,
}

#[derive(Clone, Debug)]
struct Slot {
    key_hash: u64,
    record_hash: u64,
    key: CatalogKey,
    record: CatalogRecord,
}

impl Slot {
    fn has_key(&self, key: &CatalogKey, key_hash: u64) -> bool {
        self.key_hash == key_hash && self.key == *key
    }

    const fn entry(&self) -> (&CatalogKey, &CatalogRecord) {
        (&self.key, &self.record)
    }
}

impl RecordTable {
    pub(super) fn new() -> Self {
        Self { buckets: SortedMap::new(), sums: vec![0; BUCKETS], len: 0 }
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn sums(&self) -> &[u64] {
        &self.sums
    }

    /// Returns the sums as they would be without some records.
    pub(super) fn sums_without(&self, is_left_out: impl Fn(&CatalogRecord) -> bool) -> Vec<u64> {
        let mut sums = self.sums.clone();
        for slot in self.buckets.values().flatten().filter(|slot| is_left_out(&slot.record)) {
            let sum = &mut sums[usize::from(bucket(slot.key_hash))];
            *sum = sum.wrapping_sub(slot.record_hash);
        }
        sums
    }

    pub(super) fn get(&self, key: &CatalogKey, key_hash: u64) -> Option<&CatalogRecord> {
        let slots = self.buckets.get(&bucket(key_hash))?;
        Some(&slots.iter().find(|slot| slot.has_key(key, key_hash))?.record)
    }

    /// Returns all records, sorted by bucket and then by key.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&CatalogKey, &CatalogRecord)> {
        self.buckets.values().flatten().map(Slot::entry)
    }

    /// Returns the records of one bucket after the key `after`.
    pub(super) fn bucket_from<'t>(
        &'t self,
        bucket: u16,
        after: Option<&CatalogKey>,
    ) -> impl Iterator<Item = (&'t CatalogKey, &'t CatalogRecord)> + use<'t> {
        let slots = self.buckets.get(&bucket).map_or(&[][..], Vec::as_slice);
        let first = after.map_or(0, |after| slots.partition_point(|slot| slot.key <= *after));
        slots[first..].iter().map(Slot::entry)
    }

    /// Returns the oldest stamp in a bucket that another server needs, whose sum of that bucket is
    /// `their_sum`. If subtracting the newest records here gives that sum, the other server lacks
    /// only those records. Otherwise it needs all records, and the result is the lowest stamp.
    pub(super) fn oldest_needed(&self, bucket: u16, their_sum: u64) -> LamportStamp {
        let slots = self.buckets.get(&bucket).into_iter().flatten();
        let mut newest_first: Vec<_> = slots.map(|slot| (slot.record.stamp, slot.record_hash)).collect();
        newest_first.sort_unstable_by_key(|(stamp, _)| Reverse(*stamp));

        let mut sum = self.sums[usize::from(bucket)];
        for (stamp, hash) in newest_first {
            sum = sum.wrapping_sub(hash);
            if sum == their_sum {
                return stamp;
            }
        }
        LamportStamp::default()
    }

    /// Returns the previous record of the key.
    pub(super) fn insert(
        &mut self,
        key: CatalogKey,
        key_hash: u64,
        record: CatalogRecord,
    ) -> Option<CatalogRecord> {
        let new = Slot { key_hash, record_hash: record.hash(key_hash), key, record };
        let sum = &mut self.sums[usize::from(bucket(key_hash))];
        *sum = sum.wrapping_add(new.record_hash);

        let slots = self.buckets.entry(bucket(key_hash)).or_default();
        if let Some(slot) = slots.iter_mut().find(|slot| slot.has_key(&new.key, key_hash)) {
            let old = std::mem::replace(slot, new);
            *sum = sum.wrapping_sub(old.record_hash);
            return Some(old.record);
        }

        // Buckets are short and many, so spare capacity would be much of a member's memory.
        slots.reserve_exact(1);
        slots.insert(slots.partition_point(|slot| slot.key < new.key), new);
        self.len += 1;
        None
    }

    pub(super) fn remove(&mut self, key: &CatalogKey, key_hash: u64) -> Option<CatalogRecord> {
        let bucket = bucket(key_hash);
        let slots = self.buckets.get_mut(&bucket)?;
        let old = slots.remove(slots.iter().position(|slot| slot.has_key(key, key_hash))?);
        if slots.is_empty() {
            self.buckets.remove(&bucket);
        }

        let sum = &mut self.sums[usize::from(bucket)];
        *sum = sum.wrapping_sub(old.record_hash);
        self.len -= 1;
        Some(old.record)
    }
}

#[cfg(any(test, feature = "sweeps"))]
impl RecordTable {
    /// Asserts what the fields promise.
    pub(super) fn validate(&self) {
        let mut sums = vec![0u64; BUCKETS];
        for (number, slots) in &self.buckets {
            assert!(!slots.is_empty() && slots.is_sorted_by(|a, b| a.key < b.key));
            for slot in slots {
                assert_eq!((slot.key_hash, bucket(slot.key_hash)), (slot.key.hash(), *number));
                sums[usize::from(*number)] = sums[usize::from(*number)].wrapping_add(slot.record_hash);
            }
        }
        assert!(self.sums == sums && self.len == self.buckets.values().map(Vec::len).sum::<usize>());
    }
}
