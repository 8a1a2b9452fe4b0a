//! Merges concurrent changes of different keys of one entry.
//!
//! An entry is one record, and the last writer wins. So a merge patch also writes the entry's *patch log*:
//! a note with the same stamp, which lists the latest change of each key since the entry was last
//! replaced. A server that sees two logs of one entry adds the loser's changes to the winner, and applies
//! the result to the entry. Older releases store and replicate both as ordinary records.
//!
//! - A merged record gets the *successor* of the winner's stamp. Whatever beats the winner beats it too,
//!   so a merge undoes no removal, replacement or edit of an older release, whenever that arrives.
//! - A log applies only to the record that was written with it, and expires with the same file.
//! - Each merge adds a change to the winner, so merging ends. Equal inputs give equal records on all
//!   servers.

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
    fn supersedes(&self, other: &Self) -> bool {
        // In a merge patch, an empty object keeps what is below it.
        let replaces = !self.value.is_object() || self.path == other.path && other.value.is_object();
        self.stamp > other.stamp && other.path.starts_with(&self.path) && replaces
    }
}

impl PatchLog {
    /// Reads a record; none if it is not a patch log.
    fn parse(key: &CatalogKey, record: &CatalogRecord) -> Option<Self> {
        let text = record.value.as_ref().filter(|_| key.is_patch_log())?;
        serde_json::from_str(text).ok().filter(|log: &Self| log.entry().patch_log().as_ref() == Some(key))
    }

    fn entry(&self) -> CatalogKey {
        self.entry.clone().into()
    }

    fn add_patch(&mut self, path: &[String], patch: &Map<String, Value>, stamp: Stamp) {
        for (name, value) in patch {
            let path = [path, std::slice::from_ref(name)].concat();
            match value {
                Value::Object(inner) if !inner.is_empty() => self.add_patch(&path, inner, stamp),
                _ => drop(self.add(KeyChange { stamp, path, value: value.clone() })),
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
        self.changes.iter().fold(value.clone(), |value, change| {
            let nest = |inner, name: &String| Value::Object(Map::from_iter([(name.clone(), inner)]));
            match change.path.iter().rev().fold(change.value.clone(), nest) {
                Value::Object(patch) => apply_merge_patch(value, &patch),
                _ => value,
            }
        })
    }

    /// Returns the log as JSON; none if it is too long for a record.
    fn encode(&self) -> Option<String> {
        serde_json::to_string(self).ok().filter(|text| text.len() <= MAX_CATALOG_ENTRY_LEN)
    }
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
        let (entry, log_key) = (self.get(key)?, key.patch_log()?);
        let note = self.get(&log_key).filter(|note| note.bound == entry.bound)?;
        let log = PatchLog::parse(&log_key, note)?;
        let belongs = (log.last_stamp()?..=pair(note.stamp)).contains(&pair(entry.stamp));
        belongs.then_some((log, parse_value(entry.value.as_ref()?)))
    }

    /// Returns the short id of the server that made the last edit of an entry.
    pub(super) fn last_writer(&self, key: &CatalogKey, record: &CatalogRecord) -> u16 {
        let last = self.current_log(key).and_then(|(log, _)| log.last_stamp());
        last.map_or(record.stamp.writer, |(_, writer)| writer)
    }

    /// Returns whether the patch that made an entry of a push survives its merge into the record here.
    pub(crate) fn can_merge_patch(&self, (key, record): &CatalogEntry, push: &[CatalogEntry]) -> bool {
        let Some((own, _)) = self.current_log(key) else { return false };
        let log_key = key.patch_log();
        let note = push.iter().find(|(key, _)| Some(key) == log_key.as_ref());
        let Some(theirs) = note.and_then(|(key, note)| PatchLog::parse(key, note)) else { return false };
        let is_overwritten = |change: &KeyChange| {
            own.changes.iter().any(|later| later.supersedes(change) && later.value != change.value)
        };
        theirs.base == own.base
            && self.get(key).is_some_and(|known| known.bound == record.bound)
            && !theirs.changes.iter().filter(|change| change.stamp == pair(record.stamp)).any(is_overwritten)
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
        // Otherwise only the list of voters changes in the cluster's settings, and a log would be of no use.
        if key == CatalogKey::Cluster && !catalog.merges_files() {
            return self.set(catalog, key, text.into(), stamp);
        }

        let entry = EntryName::of(&key);
        let active = catalog.active(&key).filter(|record| record.value.is_some());
        let base = active.map(|record| pair(record.stamp)).unwrap_or_default();
        // A log whose merge was rejected has changes that the entry lacks. It is not continued.
        let current = active.and_then(|_| catalog.current_log(&key));
        let current = current.filter(|(log, value)| log.apply_to(value) == *value).map(|(log, _)| log);
        let mut logs = current.into_iter().chain([PatchLog { entry, base, changes: Vec::new() }]);
        let log = logs.find_map(|mut log| {
            log.add_patch(&[], patch, pair(stamp));
            log.encode().filter(|_| !patch.is_empty())
        });
        self.set(catalog, key.clone(), text.into(), stamp);
        if let (Some(log), Some(log_key), Some(entry)) = (log, key.patch_log(), catalog.get(&key)) {
            let note = CatalogRecord { value: Some(log.into()), stamp, born: stamp, bound: entry.bound };
            self.put(catalog, log_key, note);
        }
    }

    /// Merges the records of other servers, and the keys that they changed concurrently. Keys that are
    /// valid only one at a time are not merged, so the last writer wins.
    pub(crate) fn merge_all(
        &mut self,
        catalog: &mut Catalog,
        entries: &[CatalogEntry],
        is_valid: impl Fn(&Catalog, &Self) -> bool,
    ) {
        // Each entry that may need a merge, with a log that may have lost.
        let mut candidates = Vec::new();
        for (key, record) in entries {
            let known = key.is_patch_log().then(|| catalog.get(key).cloned()).flatten();
            for note in known.iter().chain([record]) {
                candidates
                    .extend(PatchLog::parse(key, note).map(|log| (log.entry(), Some((log, note.bound)))));
            }
            // The log may have come on an earlier page of a pull.
            if self.merge(catalog, key, record) && !matches!(key, CatalogKey::Home(..)) {
                candidates.push((key.clone(), None));
            }
        }
        let start = self.len();
        for (key, other) in &candidates {
            self.merge_log(catalog, key, other.as_ref());
        }
        if self.len() == start || is_valid(catalog, self) {
            return;
        }
        self.rollback_to(catalog, start);
        let was_valid = is_valid(catalog, self);
        for (key, other) in &candidates {
            let start = self.len();
            self.merge_log(catalog, key, other.as_ref());
            if was_valid && self.len() > start && !is_valid(catalog, self) {
                self.rollback_to(catalog, start);
            }
        }
    }

    /// Adds the changes of another log to that of an entry, and applies the result to the entry.
    fn merge_log(
        &mut self,
        catalog: &mut Catalog,
        key: &CatalogKey,
        other: Option<&(PatchLog, Option<u64>)>,
    ) -> Option<()> {
        let log_key = key.patch_log()?;
        let note = catalog.get(&log_key)?.clone();
        let (mut log, entry) = (PatchLog::parse(&log_key, &note)?, catalog.get(key).cloned());
        if let Some(later) = entry.as_ref().filter(|entry| entry.stamp > note.stamp && entry.value.is_none())
        {
            // The server that removed the entry did not know this log, or runs an older release.
            if note.bound.is_none() && later.stamp.count > catalog.floor() {
                self.remove(catalog, log_key, later.stamp);
            }
            return None;
        }
        let mut has_grown = false;
        if let Some((other, _)) = other.filter(|(_, bound)| *bound == note.bound) {
            for change in other.changes.iter().filter(|change| change.stamp <= pair(note.stamp)) {
                has_grown |= log.add(change.clone());
            }
        }
        let merged = catalog.current_log(key).and_then(|(_, value)| {
            let merged = Some(log.apply_to(&value)).filter(|merged| *merged != value)?;
            let is_renamed = matches!(key, CatalogKey::Item(system, _)
                if item_key(catalog, system, &merged).is_ok_and(|new| new != *key));
            Some(canonical_json(&merged)).filter(|text| !is_renamed && text.len() <= MAX_CATALOG_ENTRY_LEN)
        });
        let is_expired = note.bound.is_some_and(|version| version < catalog.file().version);
        if is_expired || !has_grown && merged.is_none() {
            return None;
        }
        let stamp = successor(note.stamp);
        self.put(catalog, log_key, CatalogRecord { value: Some(log.encode()?.into()), stamp, ..note });
        self.put(catalog, key.clone(), CatalogRecord { value: Some(merged?.into()), stamp, ..entry? });
        Some(())
    }
}
