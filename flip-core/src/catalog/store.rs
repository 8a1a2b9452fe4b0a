//! The catalog, the cluster's replicated config, as a CRDT: a last-writer-wins map of *records* on
//! top of a config file, the *file layer*. Merging is commutative, associative and idempotent, so
//! all servers that have received the same entries have the same catalog, whatever the order and
//! the number of messages. `node::replica` stores and exchanges the entries.
//!
//! An *entry* is a key with its record. Each record has a *stamp*, which consists of a Lamport
//! *counter* and the id of the writer. Of two records for one key, the later stamp wins.
//!
//! A removed key leaves a *tombstone*. Once all servers have the tombstones up to some counter, the
//! *floor* rises to that counter and they are purged. From then on, a record for an unknown key is
//! refused if its counter is at or below the floor. For example, a key is set at counter 5 and
//! removed at 7, and the floor rises to 7. A delayed message with the record of 5 would otherwise
//! bring the key back.
//!
//! A record that changes or hides an entry of the file is *bound* to the version of that file. It
//! is in effect only under that version, and becomes a tombstone when a higher version takes
//! effect.
//!
//! To find their differences, two servers compare *sums*: the keys are hashed into *buckets*, and
//! each bucket has the sum of the hashes of its records.

mod file_conflicts;
mod removals;

use std::cmp::Ordering;
use std::sync::OnceLock;

use self::file_conflicts::ConflictingFile;
use self::removals::PastRemovals;
use super::entry::{COUNT_MAX, CatalogEntry, CatalogKey, CatalogRecord, LamportStamp};
use super::file::FileLayer;
use super::merge::LoadedFile;
use super::records::{BUCKETS, RecordTable};
use crate::base::hash::finalize_u64;
use crate::base::id::ServerHash;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;

/// The whole catalog, as one server knows it.
#[derive(Clone, Debug)]
pub struct Catalog {
    file: FileLayer,
    records: RecordTable,
    /// The hash of all sums. It is cached, because every digest contains it.
    cached_records_hash: OnceLock<u64>,
    /// The garbage collection watermark: all servers have the tombstones up to this counter, so
    /// they are purged.
    floor: u64,
    /// The Lamport clock: the largest counter seen in any stamp.
    count: u64,
    /// The largest counter of a tombstone.
    max_tombstone_count: u64,
    past_removals: PastRemovals,
    /// True if no edit is missing, except for those that are being sent.
    complete: bool,
    /// Servers whose file has the same version and other content.
    file_conflicts: SortedMap<ServerHash, ConflictingFile>,
    /// True if an earlier release may have run this catalog: it was complete when it was read from
    /// the disk, or a peer runs such a release. It is not stored.
    pub(crate) is_inherited: bool,
    /// Why this server's own file was rejected, for the status. It is not stored.
    pub(crate) file_rejection: Option<String>,
    /// This server's own config files. They are not replicated.
    pub(crate) own_files: OwnFiles,
}

/// The config files of a server. A later file does not replace the file
/// layer: its changes become edits of the catalog.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnFiles {
    pub(crate) loaded: Option<LoadedFile>,
    /// The file with which the server has started, until that file is merged into the catalog.
    pub(crate) unmerged: Option<FileLayer>,
}

/// The result of merging a record.
pub(super) enum RecordMerge {
    /// The record is known or outdated.
    Refused,
    /// `previous` is the record that it has replaced; none for a new key.
    Stored { previous: Option<CatalogRecord> },
}

/// The counters of a catalog, saved before a *tentative* change: one that is made only to check its
/// result, and is then rolled back.
#[derive(Clone, Copy)]
pub(crate) struct SavedCounters {
    count: u64,
    max_tombstone_count: u64,
}

/// The result of merging a file layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileMerge {
    /// The catalog has this layer already.
    Same,
    /// The layer replaced the previous one.
    Adopted,
    /// The present layer has a higher version.
    Older,
    /// The layers have the same version and different content. Neither wins.
    Conflict,
}

/// A summary of a catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct CatalogDigest {
    /// Version of the file layer.
    pub version: u64,
    /// Hash of the file layer; zero if there is none.
    pub file: u64,
    /// Hash of all records.
    pub records: u64,
    /// As [`Catalog::floor`].
    pub floor: u64,
    /// As [`Catalog::is_complete`].
    pub complete: bool,
}

impl Default for Catalog {
    fn default() -> Self {
        Self::new(FileLayer::default())
    }
}

impl Catalog {
    /// Returns a catalog with this file and no edits.
    #[must_use]
    pub fn new(file: FileLayer) -> Self {
        Self {
            file,
            records: RecordTable::new(),
            cached_records_hash: OnceLock::new(),
            floor: 0,
            count: 0,
            max_tombstone_count: 0,
            past_removals: PastRemovals::default(),
            complete: false,
            file_conflicts: SortedMap::new(),
            is_inherited: false,
            file_rejection: None,
            own_files: OwnFiles::default(),
        }
    }

    /// Returns the file layer.
    #[must_use]
    pub const fn file(&self) -> &FileLayer {
        &self.file
    }

    /// Returns the counter up to which tombstones are purged.
    #[must_use]
    pub const fn floor(&self) -> u64 {
        self.floor
    }

    /// Returns whether the catalog has everything that the others have, or had at the last contact
    /// with them. An entry from before the floor that is missing in a complete catalog was removed.
    /// A server that starts without a catalog is complete only after a comparison.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.complete
    }

    /// Marks the catalog as complete after it was found equal to another one, or as incomplete if
    /// it proved to be.
    pub fn set_complete(&mut self, complete: bool) {
        self.complete = complete;
    }

    /// Returns the number of records, including those of removed keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns whether there are no records.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.len() == 0
    }

    /// Returns the counter up to which tombstones can be purged once every server has them; none if
    /// there are no such tombstones.
    #[must_use]
    pub fn purgeable_up_to(&self) -> Option<u64> {
        (self.max_tombstone_count > self.floor).then_some(self.max_tombstone_count)
    }

    /// Returns the number of tombstones: records of removed keys, and those of an earlier file
    /// version.
    #[must_use]
    pub fn tombstones(&self) -> usize {
        self.records().filter(|(_, record)| self.is_tombstone(record)).count()
    }

    /// Returns the stamp for this server's next edit.
    #[must_use]
    pub const fn next_stamp(&self, writer: u16) -> LamportStamp {
        debug_assert!(self.floor <= self.count, "a new stamp must be above the floor");
        LamportStamp { count: self.count + 1, writer }
    }

    /// Returns the largest counter seen.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.count
    }

    /// Returns the record of a key, even if it is not in effect.
    #[must_use]
    pub fn get(&self, key: &CatalogKey) -> Option<&CatalogRecord> {
        self.records.get(key, key.hash())
    }

    /// Returns the record of a key if it is in effect. A record that is bound to another version of
    /// the file is not.
    #[must_use]
    pub fn active(&self, key: &CatalogKey) -> Option<&CatalogRecord> {
        self.get(key).filter(|record| self.is_in_effect(record))
    }

    pub(super) fn is_in_effect(&self, record: &CatalogRecord) -> bool {
        record.bound.is_none_or(|version| version == self.file.version)
    }

    /// Returns all records, sorted by bucket.
    pub fn records(&self) -> impl Iterator<Item = (&CatalogKey, &CatalogRecord)> {
        self.records.iter()
    }

    /// Returns the records of one bucket after the key `after`. It leaves out those that another
    /// catalog is known to have, given that its sum of this bucket is `their_sum`.
    pub(crate) fn bucket_from<'c>(
        &'c self,
        bucket: u16,
        their_sum: u64,
        after: Option<&CatalogKey>,
    ) -> impl Iterator<Item = (&'c CatalogKey, &'c CatalogRecord)> + use<'c> {
        let oldest = self.records.oldest_needed(bucket, their_sum);
        self.records.bucket_from(bucket, after).filter(move |(_, record)| record.stamp >= oldest)
    }

    /// Returns the sums by which two catalogs are compared.
    #[must_use]
    pub fn sums(&self) -> &[u64] {
        self.records.sums()
    }

    /// Returns a summary of the catalog.
    #[must_use]
    pub fn digest(&self) -> CatalogDigest {
        let records = *self.cached_records_hash.get_or_init(|| hash_sums(self.sums()));
        let FileLayer { version, hash, .. } = self.file;
        CatalogDigest { version, file: hash, records, floor: self.floor, complete: self.complete }
    }

    /// Returns the hash that the records would have if the floor rose to this counter.
    pub(crate) fn records_hash_at(&self, floor: u64) -> u64 {
        let sums =
            self.records.sums_without(|record| record.stamp.count <= floor && self.is_tombstone(record));
        hash_sums(&sums)
    }

    /// Returns a tombstone that makes another catalog remove an entry whose removal it has missed;
    /// none if it has missed no removal, or can take the ordinary tombstone.
    ///
    /// `theirs` is that catalog's record, and `floor` is its floor. A catalog refuses tombstones at
    /// or below its floor, so it would keep such an entry for ever. The result is therefore a copy
    /// of this catalog's tombstone with the lowest stamp above that floor. The other catalog
    /// accepts the copy, and every later edit still beats it.
    pub(crate) fn restamped_tombstone(
        &self,
        (key, theirs): &CatalogEntry,
        floor: u64,
    ) -> Option<CatalogEntry> {
        if floor == 0 || self.max_tombstone_count == 0 {
            return None;
        }

        let own = self.get(key).filter(|own| own.stamp.count <= floor && self.is_tombstone(own))?;
        let is_missed = !self.is_tombstone(theirs) && own.beats(theirs, key.hash());
        if !is_missed {
            return None;
        }

        let stamp = LamportStamp { count: floor.saturating_add(1), writer: 0 };
        let entry = (key.clone(), CatalogRecord { stamp, ..own.clone() });
        Self::is_sound(&entry).then_some(entry)
    }

    /// Returns whether a record is plausible: small enough, and with a counter that leaves room for
    /// more.
    #[must_use]
    pub fn is_sound((key, record): &CatalogEntry) -> bool {
        // `born` is the stamp with which the key was added, so it cannot be the later one.
        record.stamp.count > 0
            && record.stamp.count < COUNT_MAX
            && record.born.count <= record.stamp.count
            && key.len() <= limits::MAX_CATALOG_NAME_LEN
            && record.value.as_ref().is_none_or(|value| value.len() <= limits::MAX_CATALOG_ENTRY_LEN)
    }

    /// Returns whether merging a record would change anything.
    #[must_use]
    pub fn wants(&self, key: &CatalogKey, record: &CatalogRecord) -> bool {
        self.wants_hashed(key, key.hash(), record)
    }

    fn wants_hashed(&self, key: &CatalogKey, key_hash: u64, record: &CatalogRecord) -> bool {
        if self.is_purgeable(record) {
            return false;
        }
        match self.records.get(key, key_hash) {
            // A record up to the floor may come from an old message and belong to a key whose
            // tombstone is purged.
            None => record.stamp.count > self.floor,
            Some(known) => record.beats(known, key_hash),
        }
    }

    /// Returns whether a record can have no effect again: its key was removed, or a higher version
    /// of the file replaced the one that it is bound to. It is still kept for the servers that do
    /// not know that.
    fn is_tombstone(&self, record: &CatalogRecord) -> bool {
        match record.bound {
            // A record that hides an entry of the file expires only with that file.
            Some(version) => version < self.file.version,
            None => record.value.is_none(),
        }
    }

    fn is_purgeable(&self, record: &CatalogRecord) -> bool {
        record.stamp.count <= self.floor && self.is_tombstone(record)
    }

    /// Merges a record that this or another server made. Returns false if the present record wins.
    pub fn merge(&mut self, key: CatalogKey, record: CatalogRecord) -> bool {
        matches!(self.try_merge(key, record), RecordMerge::Stored { .. })
    }

    /// Like [`Self::merge`], but also returns the record that was replaced.
    pub(super) fn try_merge(&mut self, key: CatalogKey, record: CatalogRecord) -> RecordMerge {
        // Even a refused record advances the Lamport clock.
        self.advance_clock(record.stamp);

        let key_hash = key.hash();
        if !self.wants_hashed(&key, key_hash, &record) {
            return RecordMerge::Refused;
        }
        RecordMerge::Stored { previous: self.put_hashed(key, key_hash, Some(record)) }
    }

    /// Makes the next stamp later than this one.
    pub(super) fn advance_clock(&mut self, stamp: LamportStamp) {
        self.advance_clock_to(stamp.count);
    }

    /// Makes the next stamp later than this counter.
    pub(crate) fn advance_clock_to(&mut self, count: u64) {
        self.count = self.count.max(count);
    }

    /// Merges a record that comes from the same disk or server as the present floor. Such a record
    /// cannot belong to a key whose removal was purged, so an unknown key is accepted even at or
    /// below the floor.
    pub(crate) fn merge_from_snapshot(&mut self, key: CatalogKey, record: CatalogRecord) {
        self.advance_clock(record.stamp);

        if self.is_purgeable(&record) {
            return self.remember_removal(key, &record);
        }

        let key_hash = key.hash();
        if self.records.get(&key, key_hash).is_none_or(|known| record.beats(known, key_hash)) {
            self.put_hashed(key, key_hash, Some(record));
        }
    }

    /// Stores a record, whatever is there, or removes it if `record` is none. Returns the previous
    /// one.
    pub(super) fn put(&mut self, key: CatalogKey, record: Option<CatalogRecord>) -> Option<CatalogRecord> {
        let key_hash = key.hash();
        self.put_hashed(key, key_hash, record)
    }

    fn put_hashed(
        &mut self,
        key: CatalogKey,
        key_hash: u64,
        record: Option<CatalogRecord>,
    ) -> Option<CatalogRecord> {
        self.cached_records_hash = OnceLock::new();
        let Some(record) = record else { return self.records.remove(&key, key_hash) };

        if self.is_tombstone(&record) {
            self.max_tombstone_count = self.max_tombstone_count.max(record.stamp.count);
        }
        self.records.insert(key, key_hash, record)
    }

    /// Drops the record of a key that was removed at some time up to another catalog's `floor`.
    pub(crate) fn purge(&mut self, key: &CatalogKey, floor: u64) {
        let Some(record) = self.put(key.clone(), None) else { return };
        if self.is_tombstone(&record) {
            self.remember_removal(key.clone(), &record);
        } else {
            self.past_removals.insert(key.clone(), floor);
        }
    }

    fn remember_removal(&mut self, key: CatalogKey, tombstone: &CatalogRecord) {
        // A record that has expired with its file has removed nothing.
        if tombstone.bound.is_none() {
            self.past_removals.insert(key, tombstone.edit_time());
        }
    }

    /// Returns whether the catalog has a record from before this floor, or has purged one. If not,
    /// it was created later and lacks that history.
    pub(crate) fn has_history_up_to(&self, floor: u64) -> bool {
        self.floor > 0 || self.records().any(|(_, record)| record.stamp.count <= floor)
    }

    pub(crate) const fn save_counters(&self) -> SavedCounters {
        SavedCounters { count: self.count, max_tombstone_count: self.max_tombstone_count }
    }

    /// Restores the counters after a tentative change, so that a record which no server has does
    /// not count as known to all.
    pub(crate) fn restore_counters(&mut self, saved: SavedCounters) {
        self.count = saved.count.max(self.floor);
        self.max_tombstone_count = saved.max_tombstone_count;
    }

    /// Merges the file layer of another server, or of this server's own file.
    pub fn merge_file(&mut self, file: &FileLayer) -> FileMerge {
        // The higher version ranks higher. At equal versions, a file ranks above an empty layer.
        match file.rank().cmp(&self.file.rank()) {
            Ordering::Less => FileMerge::Older,
            Ordering::Equal if file.hash == self.file.hash => FileMerge::Same,
            Ordering::Equal => FileMerge::Conflict,
            Ordering::Greater => {
                self.set_file(file.clone());
                FileMerge::Adopted
            }
        }
    }

    /// Replaces the file layer by that of this server's own file. If the versions are equal, the
    /// operator's own file wins here.
    pub fn set_file(&mut self, file: FileLayer) {
        debug_assert_eq!(
            self.sums().iter().copied().fold(0, u64::wrapping_add),
            self.records().map(|(key, record)| record.hash(key.hash())).fold(0, u64::wrapping_add),
            "the bucket sums must match the records"
        );

        self.file = file;
        self.file_rejection = None;
        self.file_conflicts.clear();

        // The records that were bound to a lower version are tombstones now.
        let tombstones = self.records().filter(|(_, record)| self.is_tombstone(record));
        let counts = tombstones.map(|(_, record)| record.stamp.count);
        self.max_tombstone_count = counts.fold(self.max_tombstone_count, Ord::max);
        self.purge_tombstones();
    }

    /// Replaces the file layer for a tentative change. No tombstone is purged.
    pub(crate) fn set_file_tentatively(&mut self, file: FileLayer) {
        self.file = file;
    }

    /// Returns the keys whose records a file layer of this version would expire: changes of entries
    /// in the present file. Notes are left out: servers leave them for each other, and they are no
    /// part of the config.
    #[must_use]
    pub fn ended_by(&self, version: u64) -> Vec<CatalogKey> {
        let current = self.file.version;
        let ended = self.records().filter(|(_, record)| current < version && record.bound == Some(current));
        ended.map(|(key, _)| key).filter(|key| !key.is_note()).cloned().collect()
    }

    fn purge_tombstones(&mut self) {
        let purgeable = self.records().filter(|(_, record)| self.is_purgeable(record));
        for key in purgeable.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.purge(&key, self.floor);
        }
    }

    /// Purges the tombstones up to this counter, because every server has them. The floor never
    /// goes down. Returns whether it has risen.
    pub fn raise_floor(&mut self, floor: u64) -> bool {
        if floor <= self.floor || floor >= COUNT_MAX {
            return false;
        }

        self.floor = floor;
        self.count = self.count.max(floor);
        self.purge_tombstones();
        true
    }
}

fn hash_sums(sums: &[u64]) -> u64 {
    // All sums are hashed in one call, which is many times faster than a call for each.
    let mut input = [[0; 8]; BUCKETS];
    for (bytes, sum) in input.iter_mut().zip(sums) {
        *bytes = sum.to_be_bytes();
    }
    finalize_u64(blake3::Hasher::new_derive_key("flip catalog brief v1").update(input.as_flattened()))
}

#[cfg(any(test, feature = "sweeps"))]
impl Catalog {
    /// Asserts what the fields promise.
    pub(crate) fn validate(&self) {
        self.records.validate();
        assert!(self.cached_records_hash.get().is_none_or(|hash| *hash == hash_sums(self.sums())));
        assert!(self.floor <= self.count, "the next stamp must be above the floor");

        for (key, record) in self.records() {
            assert!(record.stamp.count <= self.count, "the next stamp must win over that of {key}");
            assert!(
                !self.is_tombstone(record) || record.stamp.count <= self.max_tombstone_count,
                "{key} would never be purged"
            );
        }
    }
}
