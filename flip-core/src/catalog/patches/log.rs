//! The *patch log* of an entry of the catalog. An entry is a server, a system, an item or the
//! cluster's settings. Its log has the latest change of each of its keys since the entry was last
//! replaced as a whole. Two logs of one entry can be merged key by key, so that concurrent changes
//! of different keys both take effect.
//!
//! Changes arrive as JSON merge patches (RFC 7396), in which `null` removes a key. They are ordered
//! by their stamps.
//!
//! ```text
//! patch {"prefer": "b", "config": {"x": null}} at stamp 7
//! log   (7, ["prefer"], "b"), (7, ["config", "x"], null)
//! ```
//!
//! A log is stored as JSON in a note.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::base::limits::MAX_CATALOG_ENTRY_LEN;
use crate::catalog::apply_edit::apply_merge_patch;
use crate::catalog::entry::{CatalogKey, CatalogRecord, HomeKey, JsonKey, LamportStamp};

const NOTE_PREFIX: &str = "patches of ";

/// A [`LamportStamp`] in JSON, with the same order.
pub(super) type JsonStamp = (u64, u16);

pub(super) const fn json_stamp(stamp: LamportStamp) -> JsonStamp {
    (stamp.count, stamp.writer)
}

/// The latest change of each key of one entry.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct PatchLog {
    pub(super) entry: JsonKey,
    /// The stamp of the last replacement of the whole entry, which ends all earlier changes.
    pub(super) base: JsonStamp,
    /// The oldest first.
    pub(super) changes: Vec<KeyChange>,
}

/// One leaf of a merge patch.
#[derive(Clone, PartialEq, Deserialize, Serialize)]
pub(super) struct KeyChange {
    pub(super) stamp: JsonStamp,
    path: Vec<String>,
    pub(super) value: Value,
}

impl PatchLog {
    /// Reads a record; none if it is not a patch log.
    pub(super) fn parse(key: &CatalogKey, record: &CatalogRecord) -> Option<Self> {
        if !key.is_patch_log() {
            return None;
        }

        let log: Self = serde_json::from_str(record.value.as_ref()?).ok()?;
        let belongs_to_key = log.entry().patch_log().as_ref() == Some(key);
        belongs_to_key.then_some(log)
    }

    pub(super) fn entry(&self) -> CatalogKey {
        self.entry.clone().into()
    }

    /// Adds each leaf of a JSON merge patch as a change. `path` leads to the patch within the
    /// entry.
    pub(super) fn add_patch(&mut self, path: &[String], patch: &Map<String, Value>, stamp: JsonStamp) {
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
    pub(super) fn add(&mut self, new: KeyChange) -> bool {
        if new.stamp <= self.base || self.changes.iter().any(|old| *old == new || old.supersedes(&new)) {
            return false;
        }

        self.changes.retain(|old| !new.supersedes(old));
        self.changes.insert(self.changes.partition_point(|old| old.stamp <= new.stamp), new);
        true
    }

    pub(super) fn last_stamp(&self) -> Option<JsonStamp> {
        self.changes.last().map(|change| change.stamp)
    }

    pub(super) fn apply_to(&self, value: &Value) -> Value {
        let mut value = value.clone();
        for change in &self.changes {
            if let Value::Object(patch) = change.to_patch() {
                value = apply_merge_patch(value, &patch);
            }
        }
        value
    }

    /// Returns the log as JSON; none if it is too long for a record.
    pub(super) fn encode(&self) -> Option<String> {
        serde_json::to_string(self).ok().filter(|text| text.len() <= MAX_CATALOG_ENTRY_LEN)
    }
}

impl KeyChange {
    /// Returns whether this change is later than `other` and overwrites it, at the same path or at
    /// a path above.
    pub(super) fn supersedes(&self, other: &Self) -> bool {
        // Patches are split into leaves, so the only object that a change can have is `{}`. In a
        // merge patch, `{}` keeps what is below it. So it supersedes only an earlier `{}` at the
        // same path, whereas any other value supersedes everything at or below its path.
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

impl CatalogKey {
    /// Returns the key of this entry's patch log; none if such an entry has no log.
    pub(crate) fn patch_log(&self) -> Option<Self> {
        // `Home` is the key of an item's home server, and also of special records such as notes.
        let has_log = !matches!(self, Self::Home(..));
        has_log.then(|| Self::note(&format!("{NOTE_PREFIX}{:016x}", self.hash())))
    }

    pub(crate) fn is_patch_log(&self) -> bool {
        matches!(self.as_home(), Some(HomeKey::Note(name)) if name.starts_with(NOTE_PREFIX))
    }
}
