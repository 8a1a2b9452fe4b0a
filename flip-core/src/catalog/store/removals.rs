//! Remembers when items and systems were removed, after their tombstones are purged. Within one
//! cluster, the floor keeps removed entries away. It says nothing about a catalog that was edited
//! apart, so `carry_over` needs the times.
//!
//! Each server has a list of its own, which no digest covers. It is stored, and sent to joining
//! servers, as tombstones below the floor.

use super::Catalog;
use crate::base::sorted_map::SortedMap;
use crate::catalog::disk::size_of_entry;
use crate::catalog::{AUTOMATIC_WRITER, CatalogEntry, CatalogKey, CatalogRecord, LamportStamp};

/// The most bytes that the list may take as entries. That is about 4,000 short names.
const MAX_LEN: usize = 256 << 10;

/// The latest removals whose tombstones are purged.
#[derive(Clone, Debug, Default)]
pub(super) struct PastRemovals {
    /// By key, the [`CatalogRecord::edit_time`] of its removal.
    times: SortedMap<CatalogKey, u64>,
    len: usize,
}

impl PastRemovals {
    pub(super) fn insert(&mut self, key: CatalogKey, time: u64) {
        if !key.is_item_or_system() || time == 0 {
            return;
        }
        if let Some(known) = self.times.get_mut(&key) {
            *known = time.max(*known);
            return;
        }

        self.len += size_of_entry(&tombstone(&key, time));
        self.times.insert(key, time);
        if self.len > MAX_LEN {
            self.drop_oldest();
        }
    }

    /// Frees an eighth of the room, so that not each removal has to sort the list.
    fn drop_oldest(&mut self) {
        let mut by_age: Vec<_> = self.times.iter().map(|(key, time)| (*time, key.clone())).collect();
        by_age.sort_unstable();

        for (time, key) in by_age {
            if self.len <= MAX_LEN - MAX_LEN / 8 {
                break;
            }
            self.len -= size_of_entry(&tombstone(&key, time));
            self.times.remove(&key);
        }
    }
}

fn tombstone(key: &CatalogKey, time: u64) -> CatalogEntry {
    let stamp = LamportStamp { count: time, writer: AUTOMATIC_WRITER };
    (key.clone(), CatalogRecord { value: None, stamp, born: stamp, bound: None })
}

impl Catalog {
    /// Returns when an item or a system was last removed, as far as this catalog knows.
    pub(crate) fn removal_time(&self, key: &CatalogKey) -> Option<u64> {
        let tombstone = self.active(key).filter(|record| record.value.is_none());
        tombstone.map(CatalogRecord::edit_time).max(self.past_removals.times.get(key).copied())
    }

    /// Returns the remembered removals of keys that have no record, as tombstones below the floor.
    pub(crate) fn purged_tombstones(&self) -> impl Iterator<Item = CatalogEntry> {
        let times = self.past_removals.times.iter();
        let purged = times.filter(|(key, time)| **time <= self.floor && self.get(key).is_none());
        purged.map(|(key, time)| tombstone(key, *time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::disk;

    fn item(number: u64) -> CatalogKey {
        CatalogKey::Item("job".into(), number.to_string())
    }

    /// Returns a catalog that has purged the removals of the items from 1 to `count`.
    fn purged(count: u64) -> Catalog {
        let mut catalog = Catalog::default();
        for number in 1..=count {
            let (key, record) = tombstone(&item(number), number);
            catalog.merge(key, record);
        }
        catalog.raise_floor(count);
        catalog
    }

    #[test]
    fn a_purged_removal_outlasts_a_restart_and_is_in_no_digest() {
        let (restarted, _) = disk::read(&disk::encode_file(&purged(3))).expect("a whole file");

        assert_eq!(restarted.removal_time(&item(2)), Some(2));
        assert!(restarted.is_empty());
        assert_eq!(restarted.digest().records, Catalog::default().digest().records);
    }

    #[test]
    fn the_oldest_removals_are_dropped() {
        let catalog = purged(20_000);

        assert!(catalog.purged_tombstones().map(|entry| size_of_entry(&entry)).sum::<usize>() <= MAX_LEN);
        assert_eq!(catalog.removal_time(&item(1)), None);
        assert!((16_001..=20_000).all(|number| catalog.removal_time(&item(number)) == Some(number)));
    }
}
