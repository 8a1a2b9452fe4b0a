//! Remembers what the merged config files have changed, so that the next file
//! can be compared with that. The cluster's config is kept in the catalog, and both files and an
//! operator's commands change it. The *base* is the file on which the catalog is built. *Applied*
//! is the base with the changes of all later files, but without those of commands.
//!
//! An *entry* is a server, a system, an item or the cluster's settings. A `CatalogKey` names an
//! entry, and a `KeyPath` names one *key* within it, such as a server's `ip`.
//!
//! This history is kept in notes.
//!
//! | note | holds |
//! | --- | --- |
//! | `applied HASH` | an entry or a key that a file has changed since the base |
//! | `seen HASH` | nothing: a file with this hash was loaded |
//! | `latest file` | the hash of the file that was merged last, and its `version` or a higher one |
//! | `version N` | N: a file with this `version` was merged; only the highest is kept |
//!
//! Each key has a note of its own, so that concurrent changes of one entry do not overwrite each
//! other. All of them expire if a server of 0.1.5 replaces the base by a higher version, as do the
//! edits that they describe.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::entries::{Entries, EntryChange, GLOBAL_ITEMS, KeyPath, VOTERS};
use super::selection::Selection;
use super::{FileRefusal, MergePlan};
use crate::base::hash::finalize_u64;
use crate::base::limits::MAX_CATALOG_ENTRY_LEN;
use crate::catalog::change::CatalogTransaction;
use crate::catalog::entry::{CatalogKey, CatalogRecord, HomeKey, JsonKey, LamportStamp};
use crate::catalog::store::Catalog;

const APPLIED_PREFIX: &str = "applied ";
const SEEN_PREFIX: &str = "seen ";
const VERSION_PREFIX: &str = "version ";
const LATEST_FILE: &str = "latest file";

/// How many files are remembered. An older one is no longer recognized as an old copy.
const MAX_SEEN_FILES: usize = 1000;
/// The longest previous value that a note keeps, in bytes of JSON.
const MAX_PREVIOUS_VALUE_LEN: usize = MAX_CATALOG_ENTRY_LEN / 8;

/// The text of a note `applied HASH`.
#[derive(Deserialize, Serialize)]
struct AppliedNote {
    #[serde(flatten)]
    change: Applied,
    /// The value that files gave the key before. With it, `drop_repeated_changes` recognizes a file
    /// that only repeats an earlier change, and would undo a command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    previous: Option<Value>,
    /// True if the key had no value before. It is set only for a late repetition: otherwise a file
    /// that removes the key is not taken for a repetition.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    was_absent: bool,
    /// True if the server that made the change had never loaded a file with `previous`. The order
    /// of the two files is then unknown: the one that was merged later may be the older one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    concurrent: bool,
}

/// The value that a key had in *applied* before its last change.
pub(super) struct PreviousValue {
    pub(super) value: Option<Value>,
    /// True if it was replaced by a server that had not loaded it.
    pub(super) is_concurrent: bool,
}

/// The value that a file gave an entry or a key last.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Applied {
    /// An entry was added with these keys, or removed. That ends the earlier notes of its keys.
    Entry(JsonKey, Option<Vec<(KeyPath, Value)>>),
    /// A key was set or removed.
    Key(JsonKey, KeyPath, Option<Value>),
}

/// The state of one of the cluster's settings in *applied*.
enum AppliedSetting {
    AsInBase,
    Set(Value),
    Removed,
}

/// The text of the note `latest file`.
#[derive(Deserialize, Serialize)]
struct LatestFile {
    hash: u64,
    version: u64,
}

/// Returns the key of the note about an entry, or about one of its keys.
fn applied_note_key(key: &CatalogKey, path: Option<&KeyPath>) -> CatalogKey {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&key.hash().to_be_bytes()).update(json!(path).to_string().as_bytes());
    CatalogKey::note(&format!("{APPLIED_PREFIX}{:016x}", finalize_u64(&hasher)))
}

fn seen_note_key(hash: u64) -> CatalogKey {
    CatalogKey::note(&format!("{SEEN_PREFIX}{hash:016x}"))
}

impl Catalog {
    pub(super) fn read_note<T: DeserializeOwned>(&self, key: &CatalogKey) -> Option<T> {
        serde_json::from_str(&self.value(key)?).ok()
    }

    fn read_applied(&self, note: &CatalogKey) -> Option<Applied> {
        self.read_note(note).map(|note: AppliedNote| note.change)
    }

    /// Returns the value that a key had in *applied* before its last change.
    pub(super) fn previous_value(&self, key: &CatalogKey, path: &KeyPath) -> Option<PreviousValue> {
        let note: AppliedNote = self.read_note(&applied_note_key(key, Some(path)))?;
        let is_known = note.previous.is_some() || note.was_absent;
        is_known.then_some(PreviousValue { value: note.previous, is_concurrent: note.concurrent })
    }

    /// Returns whether a file gives a key its previous value back, on a server that has loaded no
    /// file since the key's last change. The key may have come back to the value that this server
    /// has loaded, so the values alone do not show that it has missed two changes.
    fn is_late_repetition(&self, note: &CatalogKey, value: Option<&Value>) -> bool {
        let Some(loaded) = self.loaded_file() else { return false };
        let stamp_of = |note: &CatalogKey| self.active(note).map(|record| record.stamp);

        self.read_note(note).is_some_and(|last: AppliedNote| last.previous.as_ref() == value)
            && stamp_of(&seen_note_key(loaded.file.entries_hash)) < stamp_of(note)
    }

    /// Returns the notes of one kind that are in effect, the oldest first.
    pub(super) fn notes_with_prefix(&self, prefix: &str) -> Vec<&CatalogKey> {
        let mut notes: Vec<_> = self
            .records()
            .filter(|(key, record)| {
                let has_prefix =
                    matches!(key.as_home(), Some(HomeKey::Note(name)) if name.starts_with(prefix));
                has_prefix && record.value.is_some() && self.is_in_effect(record)
            })
            .collect();
        notes.sort_by_key(|(_, record)| record.stamp);
        notes.into_iter().map(|(key, _)| key).collect()
    }

    /// Returns the base with all changes that files have made to it.
    pub(super) fn applied_entries(&self, selection: &Selection) -> Entries {
        let mut entries = Entries::of_file(self.file(), selection);
        for note in self.notes_with_prefix(APPLIED_PREFIX) {
            match self.read_applied(note) {
                Some(Applied::Entry(name, Some(settings))) => {
                    let key = name.into();
                    if selection.contains(&key) {
                        entries.0.insert(key, settings.into_iter().collect());
                    }
                }
                Some(Applied::Entry(name, None)) => {
                    entries.0.remove(&name.into());
                }
                Some(Applied::Key(name, path, value)) => {
                    let Some(settings) = entries.0.get_mut(&name.into()) else { continue };
                    match value {
                        Some(value) => settings.insert(path, value),
                        None => settings.remove(&path),
                    };
                }
                None => {}
            }
        }
        entries
    }

    /// Returns how the files after the base have left one of the cluster's settings.
    fn applied_setting(&self, name: &str) -> AppliedSetting {
        match self.read_applied(&applied_note_key(&CatalogKey::Cluster, Some(&vec![name.to_owned()]))) {
            Some(Applied::Key(_, _, Some(value))) => AppliedSetting::Set(value),
            Some(Applied::Key(_, _, None)) => AppliedSetting::Removed,
            Some(Applied::Entry(..)) | None => AppliedSetting::AsInBase,
        }
    }

    /// Returns whether the config file names the voters.
    pub(crate) fn file_lists_voters(&self) -> bool {
        match self.applied_setting(VOTERS) {
            AppliedSetting::Set(_) => true,
            AppliedSetting::Removed => false,
            AppliedSetting::AsInBase => self.file().lists_voters(),
        }
    }

    /// Returns whether the config file names a server.
    pub(crate) fn file_lists_server(&self, id: &str) -> bool {
        let key = CatalogKey::Server(id.to_owned());
        match self.read_applied(&applied_note_key(&key, None)) {
            Some(Applied::Entry(_, settings)) => settings.is_some(),
            Some(Applied::Key(..)) | None => self.file().value(&key).is_some(),
        }
    }

    /// Returns the items that the config file gives to a federation of clusters, each with its
    /// system.
    #[doc(hidden)]
    #[must_use]
    pub fn global_items(&self) -> Vec<(String, Value)> {
        match self.applied_setting(GLOBAL_ITEMS) {
            AppliedSetting::Set(items) => serde_json::from_value(items).unwrap_or_default(),
            AppliedSetting::Removed => Vec::new(),
            AppliedSetting::AsInBase => self.file().global_items(),
        }
    }

    /// Returns whether the file with this hash is the base, or was loaded since.
    pub(super) fn has_seen(&self, hash: u64) -> bool {
        self.value(&seen_note_key(hash)).is_some() || self.file().entries_hash == hash
    }

    fn latest_file(&self) -> Option<LatestFile> {
        self.read_note(&CatalogKey::note(LATEST_FILE))
    }

    pub(super) fn latest_file_hash(&self) -> Option<u64> {
        self.latest_file().map(|latest| latest.hash)
    }

    /// Returns the highest `version` that a file of this cluster is known to have had.
    pub(crate) fn highest_version(&self) -> u64 {
        let merged = self.latest_file().map_or(0, |latest| latest.version);
        let loaded = self.loaded_file().map_or(0, |loaded| loaded.file.version);
        let noted =
            self.notes_with_prefix(VERSION_PREFIX).into_iter().filter_map(|note| self.read_note(note));
        noted.fold(self.file().version.max(merged).max(loaded), u64::max)
    }
}

impl CatalogTransaction {
    /// Records in *applied* that a file has changed an entry. `plan` has the entries of that file,
    /// and *applied* as it was before.
    pub(super) fn record_applied(
        &mut self,
        catalog: &mut Catalog,
        key: &CatalogKey,
        change: &EntryChange,
        plan: &MergePlan<'_>,
        stamp: LamportStamp,
    ) -> Result<(), FileRefusal> {
        let MergePlan { entries: file, applied: before, .. } = plan;
        let name = JsonKey::of(key);
        let mut notes = Vec::new();
        match change {
            EntryChange::Add(_) => {
                let settings = file.0.get(key).cloned().unwrap_or_default();
                let added = Applied::Entry(name, Some(settings.into_iter().collect()));
                notes.push((applied_note_key(key, None), added));
            }
            EntryChange::Change(paths) => {
                for path in paths {
                    let changed = Applied::Key(name.clone(), path.clone(), file.value(key, path).cloned());
                    notes.push((applied_note_key(key, Some(path)), changed));
                }
            }
            EntryChange::Remove => {
                // The notes of the entry's keys go too, so that entries that come and go leave
                // nothing behind.
                for path in before.0.get(key).into_iter().flat_map(|settings| settings.keys()) {
                    self.remove_if_present(catalog, applied_note_key(key, Some(path)), stamp);
                }

                // Only an entry of the base needs a note to stay removed.
                if catalog.file().value(key).is_some() {
                    notes.push((applied_note_key(key, None), Applied::Entry(name, None)));
                } else {
                    self.remove_if_present(catalog, applied_note_key(key, None), stamp);
                }
            }
        }

        for (note, change) in notes {
            let (previous, was_absent, concurrent) = match &change {
                Applied::Key(_, path, value) => {
                    let previous = before.value(key, path).cloned();
                    let is_late = catalog.is_late_repetition(&note, value.as_ref());
                    let was_absent = is_late && previous.is_none();
                    (previous, was_absent, is_late || plan.has_unloaded_value(key, path))
                }
                Applied::Entry(..) => (None, false, false),
            };
            // A long previous value is dropped, so that the note has room for the new value.
            let previous = previous.filter(|value| value.to_string().len() <= MAX_PREVIOUS_VALUE_LEN);

            let text = json!(AppliedNote { change, previous, was_absent, concurrent }).to_string();
            if text.len() > MAX_CATALOG_ENTRY_LEN {
                let why =
                    format!("{key} is too large to change: the maximum is {MAX_CATALOG_ENTRY_LEN} bytes");
                return Err(FileRefusal::Conflict(why));
            }
            self.set_bound_note(catalog, note, &text, stamp);
        }
        Ok(())
    }

    /// Records a file as seen, and as the latest one.
    pub(super) fn record_seen(
        &mut self,
        catalog: &mut Catalog,
        hash: u64,
        version: u64,
        stamp: LamportStamp,
    ) {
        // Of two files that are merged at once, either may win the note `latest file`.
        let highest = catalog.highest_version();
        if version > highest {
            for note in catalog.notes_with_prefix(VERSION_PREFIX).into_iter().cloned().collect::<Vec<_>>() {
                self.remove(catalog, note, stamp);
            }
            let note = CatalogKey::note(&format!("{VERSION_PREFIX}{version}"));
            self.set_bound_note(catalog, note, &version.to_string(), stamp);
        }

        let latest = LatestFile { hash, version: version.max(highest) };
        self.set_bound_note(catalog, CatalogKey::note(LATEST_FILE), &json!(latest).to_string(), stamp);
        self.set_bound_note(catalog, seen_note_key(hash), "true", stamp);

        let seen = catalog.notes_with_prefix(SEEN_PREFIX);
        let excess = seen.len().saturating_sub(MAX_SEEN_FILES);
        for note in seen.into_iter().take(excess).cloned().collect::<Vec<_>>() {
            self.remove(catalog, note, stamp);
        }
    }

    /// Sets a note that expires with the base.
    fn set_bound_note(&mut self, catalog: &mut Catalog, key: CatalogKey, text: &str, stamp: LamportStamp) {
        let bound = Some(catalog.file().version);
        self.put(catalog, key, CatalogRecord { value: Some(text.into()), stamp, born: stamp, bound });
    }
}
