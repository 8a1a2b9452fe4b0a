//! Merges concurrent changes of different keys of one catalog entry.
//!
//! An entry (a server, a system, an item or the cluster's settings) is one record, and the last
//! writer wins. If server A changes an item's `prefer` while server B changes its `failback`, one
//! of the two changes would be lost. So a JSON merge patch also writes the entry's *patch log*,
//! which lists the latest change of each key since the entry was last replaced. The log is a note
//! (a record that is no part of the config) with the same stamp as the entry.
//!
//! 1. The editing server writes the entry and its log (`set_patched`).
//! 2. A server that receives a second log of the entry adds the changes of the losing log to the
//!    winning log, and applies the result to the entry (`merge_all`).
//!
//! Older releases store and replicate the entry and the log as ordinary records. These rules keep
//! the merge safe:
//!
//! - A merged record gets the *successor* of the winner's stamp, the next value in the order of
//!   stamps. Whatever beats the winner beats the merged record too. So a merge undoes no removal,
//!   replacement or edit of an older release, whenever that arrives.
//! - A log applies only to the record that was written with it, and expires with the same config
//!   file as that record.
//! - Each merge adds a change to the winning log, so merging ends. Equal inputs give equal records
//!   on all servers.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::change::{CatalogTransaction, apply_merge_patch, item_key};
use super::entry::{CatalogEntry, CatalogKey, CatalogRecord, EntryName, HomeKey, LamportStamp};
use super::file::{canonical_json, parse_value};
use super::store::Catalog;
use crate::base::limits::MAX_CATALOG_ENTRY_LEN;

const NOTE_PREFIX: &str = "patches of ";

/// A [`LamportStamp`] in JSON, with the same order.
type Stamp = (u64, u16);

const fn pair(stamp: LamportStamp) -> Stamp {
    (stamp.count, stamp.writer)
}

/// Returns the next stamp in their order.
const fn successor(stamp: LamportStamp) -> LamportStamp {
    let (writer, carry) = stamp.writer.overflowing_add(1);
    LamportStamp { count: stamp.count + carry as u64, writer }
}

/// The latest change of each key of one entry.
#[derive(Clone, Deserialize, Serialize)]
struct PatchLog {
    entry: EntryName,
    /// The stamp of the last replacement of the whole entry, which ends all earlier changes.
    base: Stamp,
    /// The oldest first.
    changes: Vec<KeyChange>,
}

/// One leaf of a merge patch.
#[derive(Clone, PartialEq, Deserialize, Serialize)]
struct KeyChange {
    stamp: Stamp,
    path: Vec<String>,
    value: Value,
}

impl KeyChange {
    /// Returns whether this change is later than `other` and overwrites it, at the same path or at
    /// a path above.
    fn supersedes(&self, other: &Self) -> bool {
        // In a merge patch, an empty object keeps what is below it.
        let replaces = !self.value.is_object() || (self.path == other.path && other.value.is_object());
        self.stamp > other.stamp && other.path.starts_with(&self.path) && replaces
    }

    /// Returns the merge patch that makes only this change.
    fn to_patch(&self) -> Value {
        let mut patch = self.value.clone();
        for name in self.path.iter().rev() {
            patch = Value::Object(Map::from_iter([(name.clone(), patch)]));
        }
        patch
    }
}

impl PatchLog {
    /// Reads a record; none if it is not a patch log.
    fn parse(key: &CatalogKey, record: &CatalogRecord) -> Option<Self> {
        if !key.is_patch_log() {
            return None;
        }

        let log: Self = serde_json::from_str(record.value.as_ref()?).ok()?;
        let belongs_to_key = log.entry().patch_log().as_ref() == Some(key);
        belongs_to_key.then_some(log)
    }

    fn entry(&self) -> CatalogKey {
        self.entry.clone().into()
    }

    fn add_patch(&mut self, path: &[String], patch: &Map<String, Value>, stamp: Stamp) {
        for (name, value) in patch {
            let path = [path, std::slice::from_ref(name)].concat();
            match value {
                Value::Object(inner) if !inner.is_empty() => self.add_patch(&path, inner, stamp),
                _ => {
                    self.add(KeyChange { stamp, path, value: value.clone() });
                }
            }
        }
    }

    /// Adds a change. Returns false if it is known or outdated.
    fn add(&mut self, new: KeyChange) -> bool {
        if new.stamp <= self.base || self.changes.iter().any(|old| *old == new || old.supersedes(&new)) {
            return false;
        }

        self.changes.retain(|old| !new.supersedes(old));
        self.changes.insert(self.changes.partition_point(|old| old.stamp <= new.stamp), new);
        true
    }

    fn last_stamp(&self) -> Option<Stamp> {
        self.changes.last().map(|change| change.stamp)
    }

    fn apply_to(&self, value: &Value) -> Value {
        let mut value = value.clone();
        for change in &self.changes {
            if let Value::Object(patch) = change.to_patch() {
                value = apply_merge_patch(value, &patch);
            }
        }
        value
    }

    /// Returns the log as JSON; none if it is too long for a record.
    fn encode(&self) -> Option<String> {
        serde_json::to_string(self).ok().filter(|text| text.len() <= MAX_CATALOG_ENTRY_LEN)
    }
}

/// Another patch log of an entry, which may have lost against the stored one.
struct RivalLog {
    log: PatchLog,
    /// As [`CatalogRecord::bound`] of its note.
    bound: Option<u64>,
}

impl CatalogKey {
    /// Returns the key of this entry's patch log; none if such an entry has no log.
    pub(crate) fn patch_log(&self) -> Option<Self> {
        let has_log = !matches!(self, Self::Home(..));
        has_log.then(|| Self::note(&format!("{NOTE_PREFIX}{:016x}", self.hash())))
    }

    pub(crate) fn is_patch_log(&self) -> bool {
        matches!(self.as_home(), Some(HomeKey::Note(name)) if name.starts_with(NOTE_PREFIX))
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
        let belongs = (log.last_stamp()?..=pair(note.stamp)).contains(&pair(entry.stamp));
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

    /// Returns whether a pushed record that has lost against the record here keeps its effect,
    /// because its patch can be merged. `push` has all entries that came with the record, including
    /// its patch log.
    pub(crate) fn can_merge_patch(&self, (key, record): &CatalogEntry, push: &[CatalogEntry]) -> bool {
        let Some((own, _)) = self.current_log(key) else { return false };
        let log_key = key.patch_log();
        let note = push.iter().find(|(key, _)| Some(key) == log_key.as_ref());
        let Some(theirs) = note.and_then(|(key, note)| PatchLog::parse(key, note)) else { return false };
        if theirs.base != own.base || self.get(key).is_none_or(|known| known.bound != record.bound) {
            return false;
        }

        let mut patch = theirs.changes.iter().filter(|change| change.stamp == pair(record.stamp));
        let is_overwritten = patch.any(|change| {
            own.changes.iter().any(|later| later.supersedes(change) && later.value != change.value)
        });
        !is_overwritten
    }

    /// Returns the JSON of an entry's patch log with one more patch; none if the patch is empty, or
    /// too long even for a new log.
    fn log_with_patch(&self, key: &CatalogKey, patch: &Map<String, Value>, stamp: Stamp) -> Option<String> {
        if patch.is_empty() {
            return None;
        }

        // A log whose merge was rejected has changes that the entry lacks. It is not continued.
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

        let base = active.map(|record| pair(record.stamp)).unwrap_or_default();
        let mut log = PatchLog { entry: EntryName::of(key), base, changes: Vec::new() };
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
        // Unless files are merged, only the list of voters changes in the cluster's settings, and a
        // log would be of no use.
        if key == CatalogKey::Cluster && !catalog.merges_files() {
            return self.set(catalog, key, text.into(), stamp);
        }

        let log = catalog.log_with_patch(&key, patch, pair(stamp));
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
        // Each entry that may need a merge, with a log that may have lost.
        let mut candidates = Vec::new();
        for (key, record) in entries {
            if key.is_patch_log() {
                // Either the stored log or the received log is about to lose, so both are kept.
                for note in catalog.get(key).into_iter().chain([record]) {
                    if let Some(log) = PatchLog::parse(key, note) {
                        candidates.push((log.entry(), Some(RivalLog { log, bound: note.bound })));
                    }
                }
            }

            // A new entry needs a look too, because its log may have come earlier, on another page
            // of the same transfer.
            if self.merge(catalog, key, record) && !matches!(key, CatalogKey::Home(..)) {
                candidates.push((key.clone(), None));
            }
        }

        let start = self.len();
        for (key, rival) in &candidates {
            self.merge_log(catalog, key, rival.as_ref());
        }
        if self.len() == start || is_valid(catalog, self) {
            return;
        }

        // Some merge makes the config invalid, so each one is tried alone. If the config is invalid
        // even without them, none is to blame.
        self.rollback_to(catalog, start);
        let was_valid = is_valid(catalog, self);
        for (key, rival) in &candidates {
            let start = self.len();
            self.merge_log(catalog, key, rival.as_ref());
            if was_valid && self.len() > start && !is_valid(catalog, self) {
                self.rollback_to(catalog, start);
            }
        }
    }

    /// Adds the changes of another log to that of an entry, and applies the result to the entry.
    fn merge_log(&mut self, catalog: &mut Catalog, key: &CatalogKey, rival: Option<&RivalLog>) {
        let Some(log_key) = key.patch_log() else { return };
        let Some(note) = catalog.get(&log_key).cloned() else { return };
        let Some(mut log) = PatchLog::parse(&log_key, &note) else { return };
        let entry = catalog.get(key).cloned();

        if let Some(tombstone) = &entry
            && tombstone.value.is_none()
            && tombstone.stamp > note.stamp
        {
            // The entry is removed, so its log goes too. The server that removed the entry did not
            // know this log, or runs an older release.
            if note.bound.is_none() && tombstone.stamp.count > catalog.floor() {
                self.remove(catalog, log_key, tombstone.stamp);
            }
            return;
        }

        let mut has_grown = false;
        if let Some(rival) = rival
            && rival.bound == note.bound
        {
            for change in rival.log.changes.iter().filter(|change| change.stamp <= pair(note.stamp)) {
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
