//! Merges concurrent changes of different keys of one catalog entry.
//!
//! An entry (a server, a system, an item or the cluster's settings) is one record, and the record
//! with the later stamp wins. If server A changes an item's `prefer` while server B changes its
//! `failback`, one of the two changes would be lost. So a JSON merge patch also writes the entry's
//! *patch log*, which lists the latest change of each key since the entry was last replaced. The
//! log is a note with the same stamp as the entry.
//!
//! 1. The editing server writes the entry and its log (`set_patched`).
//! 2. A server that receives a second log of the entry adds the changes of the losing log to the
//!    winning log, and applies the result to the entry (`merge_all`).
//!
//! These rules keep the merge safe:
//!
//! - A merged record gets the *successor* of the winner's stamp, the next value in the order of
//!   stamps. Whatever beats the winner beats the merged record too. So a merge undoes no removal
//!   or replacement, whenever that arrives.
//! - A log applies only to the record that was written with it, and expires together with that
//!   record. A record that overrides an entry of the config file is *bound* to that version of the
//!   file, and expires when a higher version takes effect.
//! - Each merge adds a change to the winning log, so merging ends. Equal inputs give equal records
//!   on all servers.

mod log;

use serde_json::{Map, Value};

use self::log::{JsonStamp, PatchLog, json_stamp};
use super::change::CatalogTransaction;
use super::edit_checks::item_key;
use super::entry::{CatalogEntry, CatalogKey, CatalogRecord, JsonKey, LamportStamp};
use super::file::{canonical_json, parse_value};
use super::store::Catalog;
use crate::base::limits::MAX_CATALOG_ENTRY_LEN;

/// An entry whose patch logs may have to be merged.
struct MergeCandidate {
    key: CatalogKey,
    other: Option<OtherLog>,
}

/// A second patch log of an entry, which may have lost against the stored one.
struct OtherLog {
    log: PatchLog,
    /// The version of the config file with which the log expires ([`CatalogRecord::bound`]).
    bound: Option<u64>,
}

impl CatalogTransaction {
    /// Sets an entry to `text`, which is the result of `patch`, and logs the changed keys.
    pub(super) fn set_patched(
        &mut self,
        catalog: &mut Catalog,
        key: CatalogKey,
        text: String,
        patch: &Map<String, Value>,
        stamp: LamportStamp,
    ) {
        let log = catalog.log_with_patch(&key, patch, json_stamp(stamp));
        self.set(catalog, key.clone(), text.into(), stamp);
        if let Some(log) = log
            && let Some(log_key) = key.patch_log()
            && let Some(entry) = catalog.get(&key)
        {
            let note = CatalogRecord { value: Some(log.into()), stamp, born: stamp, bound: entry.bound };
            self.put(catalog, log_key, note);
        }
    }

    /// Merges records from other servers, including keys of one entry that were changed
    /// concurrently. If two such keys are each valid but make an invalid config together
    /// (`is_valid`), they are not merged, and the last writer wins.
    pub(crate) fn merge_all(
        &mut self,
        catalog: &mut Catalog,
        entries: &[CatalogEntry],
        is_valid: impl Fn(&Catalog, &Self) -> bool,
    ) {
        let candidates = self.merge_whole_records(catalog, entries);

        let start = self.len();
        for MergeCandidate { key, other } in &candidates {
            self.merge_log(catalog, key, other.as_ref());
        }
        if self.len() == start || is_valid(catalog, self) {
            return;
        }

        // Some merge makes the config invalid, so each one is tried alone. If the config is invalid
        // even without them, none is to blame.
        self.rollback_to(catalog, start);
        let was_valid = is_valid(catalog, self);
        for MergeCandidate { key, other } in &candidates {
            let start = self.len();
            self.merge_log(catalog, key, other.as_ref());
            if was_valid && self.len() > start && !is_valid(catalog, self) {
                self.rollback_to(catalog, start);
            }
        }
    }

    /// Merges the records by the usual rule, that the last writer wins. Returns the entries whose
    /// keys may have to be merged one by one afterwards.
    fn merge_whole_records(
        &mut self,
        catalog: &mut Catalog,
        entries: &[CatalogEntry],
    ) -> Vec<MergeCandidate> {
        let mut candidates = Vec::new();
        for (key, record) in entries {
            if key.is_patch_log() {
                // Either the stored log or the received log is about to lose, so both are kept.
                for note in catalog.get(key).into_iter().chain([record]) {
                    if let Some(log) = PatchLog::parse(key, note) {
                        candidates.push(MergeCandidate {
                            key: log.entry(),
                            other: Some(OtherLog { log, bound: note.bound }),
                        });
                    }
                }
            }

            // A new entry needs a look too, because its log may have come earlier, on another page
            // of the same transfer. The record of an item's home has no log.
            if self.merge(catalog, key, record) && !matches!(key, CatalogKey::Home(..)) {
                candidates.push(MergeCandidate { key: key.clone(), other: None });
            }
        }
        candidates
    }

    /// Adds the changes of another log to that of an entry, and applies the result to the entry.
    fn merge_log(&mut self, catalog: &mut Catalog, key: &CatalogKey, other: Option<&OtherLog>) {
        let Some(log_key) = key.patch_log() else { return };
        let Some(note) = catalog.get(&log_key).cloned() else { return };
        let Some(mut log) = PatchLog::parse(&log_key, &note) else { return };
        let entry = catalog.get(key).cloned();

        if let Some(tombstone) = &entry
            && tombstone.value.is_none()
            && tombstone.stamp > note.stamp
        {
            // The entry is removed, so its log goes too. The server that removed the entry did not
            // know this log. A bound log expires with its file instead.
            // And the log's tombstone must lie above the floor.
            if note.bound.is_none() && tombstone.stamp.count > catalog.floor() {
                self.remove(catalog, log_key, tombstone.stamp);
            }
            return;
        }

        // The merged record gets the successor of the stored log's stamp, so it may take only
        // changes up to that stamp, and only from a log for the same version of the file.
        let mut has_grown = false;
        if let Some(other) = other
            && other.bound == note.bound
        {
            for change in other.log.changes.iter().filter(|change| change.stamp <= json_stamp(note.stamp)) {
                has_grown |= log.add(change.clone());
            }
        }
        let merged = catalog.merged_value(key, &log);
        let is_expired = note.bound.is_some_and(|version| version < catalog.file().version);
        if is_expired || (!has_grown && merged.is_none()) {
            return;
        }

        let Some(log_text) = log.encode() else { return };
        let stamp = successor(note.stamp);
        self.put(catalog, log_key, CatalogRecord { value: Some(log_text.into()), stamp, ..note });
        if let Some(merged) = merged
            && let Some(entry) = entry
        {
            self.put(catalog, key.clone(), CatalogRecord { value: Some(merged.into()), stamp, ..entry });
        }
    }
}

impl Catalog {
    /// Returns the log that belongs to the present record of an entry, and the entry's value.
    fn current_log(&self, key: &CatalogKey) -> Option<(PatchLog, Value)> {
        let entry = self.get(key)?;
        let log_key = key.patch_log()?;
        let note = self.get(&log_key).filter(|note| note.bound == entry.bound)?;
        let log = PatchLog::parse(&log_key, note)?;

        // A merge may give the log a later stamp and leave the entry as it is. So the entry's stamp
        // may be anywhere from the log's last change to the log's own stamp. Outside of that range,
        // the entry was written without this log.
        let belongs = (log.last_stamp()?..=json_stamp(note.stamp)).contains(&json_stamp(entry.stamp));
        if !belongs {
            return None;
        }
        Some((log, parse_value(entry.value.as_ref()?)))
    }

    /// Returns the short id of the server that made the last edit of an entry.
    pub(super) fn last_writer(&self, key: &CatalogKey, record: &CatalogRecord) -> u16 {
        let last = self.current_log(key).and_then(|(log, _)| log.last_stamp());
        last.map_or(record.stamp.writer, |(_, writer)| writer)
    }

    /// Returns whether an edit that another server has sent still takes effect, although its record
    /// has lost against the record here. It does if the two logs can be merged, and no later change
    /// here gives one of its keys another value. `push` has all entries that came with the record,
    /// including its patch log.
    pub(crate) fn can_merge_patch(&self, (key, record): &CatalogEntry, push: &[CatalogEntry]) -> bool {
        let Some((own, _)) = self.current_log(key) else { return false };
        let log_key = key.patch_log();
        let note = push.iter().find(|(key, _)| Some(key) == log_key.as_ref());
        let Some(theirs) = note.and_then(|(key, note)| PatchLog::parse(key, note)) else { return false };
        // `base` is the stamp at which the entry was last replaced as a whole. Logs with different
        // bases describe changes to different values.
        if theirs.base != own.base || self.get(key).is_none_or(|known| known.bound != record.bound) {
            return false;
        }

        let mut patch = theirs.changes.iter().filter(|change| change.stamp == json_stamp(record.stamp));
        let is_overwritten = patch.any(|change| {
            own.changes.iter().any(|later| later.supersedes(change) && later.value != change.value)
        });
        !is_overwritten
    }

    /// Returns the JSON of an entry's patch log with one more patch; none if the patch is empty, or
    /// too long even for a new log.
    fn log_with_patch(
        &self,
        key: &CatalogKey,
        patch: &Map<String, Value>,
        stamp: JsonStamp,
    ) -> Option<String> {
        if patch.is_empty() {
            return None;
        }

        // The present log is continued only if applying it changes nothing. Otherwise `merge_all`
        // has rejected its merge, so it has changes that the entry lacks, and a new log begins.
        let active = self.active(key).filter(|record| record.value.is_some());
        if active.is_some()
            && let Some((mut log, value)) = self.current_log(key)
            && log.apply_to(&value) == value
        {
            log.add_patch(&[], patch, stamp);
            if let Some(text) = log.encode() {
                return Some(text);
            }
        }

        let base = active.map(|record| json_stamp(record.stamp)).unwrap_or_default();
        let mut log = PatchLog { entry: JsonKey::of(key), base, changes: Vec::new() };
        log.add_patch(&[], patch, stamp);
        log.encode()
    }

    /// Returns the JSON of an entry after the changes of a log; none if the entry stays as it is,
    /// would get another name, or would be too long.
    fn merged_value(&self, key: &CatalogKey, log: &PatchLog) -> Option<String> {
        let (_, value) = self.current_log(key)?;
        let merged = log.apply_to(&value);
        if merged == value {
            return None;
        }
        if let CatalogKey::Item(system, _) = key
            && item_key(self, system, &merged).is_ok_and(|new| new != *key)
        {
            return None;
        }

        let text = canonical_json(&merged);
        (text.len() <= MAX_CATALOG_ENTRY_LEN).then_some(text)
    }
}

/// Returns the next stamp in their order.
const fn successor(stamp: LamportStamp) -> LamportStamp {
    let (writer, carry) = stamp.writer.overflowing_add(1);
    LamportStamp { count: stamp.count + carry as u64, writer }
}
