//! A config file as an edit: the file changes what its author has changed in
//! it, and nothing else. That is a three-way merge, as in `kubectl apply`. At a start and at a
//! reload, `node::replica::file_merge` makes a `MergePlan` and applies it to the catalog.
//!
//! A *key* is one setting of an *entry*: a server, a system, an item or the cluster's settings. The
//! new file is compared with three states, by five rules:
//!
//! | state | kept by | is |
//! | --- | --- | --- |
//! | *loaded* | each server | the file that the server loaded last (`loaded`) |
//! | *applied* | the catalog | for each key, the value that a file gave it last (`history`) |
//! | *seen* | the catalog | the hashes of all files that were loaded (`history`) |
//!
//! - F1: Only keys that differ from *loaded* count. A server without a state directory has no
//!   *loaded*, so all keys count.
//! - F2: Of these, only keys that differ from *applied* become an edit. So a change that is
//!   deployed to three hosts is made once.
//! - F3: A file that is in *seen* may be a deliberate revert, or an old copy. It is a revert if
//!   this server was up to date: *loaded* equals *applied* or the latest file. An old copy changes
//!   nothing.
//! - F4: A file that gives a key its previous value in *applied* may be a revert, or a late
//!   repetition of an earlier change. It is a revert only if the order of the values is known: this
//!   server has loaded the present value, and the server that set the present value had loaded the
//!   previous one. A repetition does not undo a command.
//! - F5: The file of a start may have been on its disk for long. If it changes a key that another
//!   file and then a command have changed since *loaded*, nobody knows which came last. The start
//!   refuses it, and leaves the choice to a reload.
//!
//! A file with a higher `version` than all before it is the latest by its author's word. Only F2
//! applies to it.
//!
//! For example, files on server A set a key to 10 and then to 20, and a command sets the key to 30.
//! Server B has loaded neither file, and now loads a new one that has 10. B has never loaded the
//! 20, so by F4 its file is no revert, and the running value stays 30.
//!
//! The catalog consists of one file, the *base*, and of records that override it. The base stays
//! the cluster's first file. Later files become records, like commands, so files and commands
//! cannot hide each other.

mod base_claims;
mod differences;
mod entries;
mod history;
mod loaded;
mod patch;
mod preview;
mod selection;
#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::fmt;

pub(super) use self::entries::hash_of_entries;
use self::entries::{Entries, EntryChange, FileEdit, KeyPath};
pub(crate) use self::loaded::LoadedFile;
pub use self::preview::MergePreview;
pub(super) use self::preview::merge_into_copy;
pub(crate) use self::preview::{describe_differences, describe_effect};
use self::selection::Selection;
use super::change::CatalogTransaction;
use super::compare::{EntryChanges, format_names};
use super::entry::{CatalogKey, LamportStamp};
use super::file::FileLayer;
use super::store::Catalog;
use crate::base::sorted_map::SortedMap;

/// The reason for a refusal by rule F5.
pub(crate) const UNKNOWN_ORDER: &str =
    "but may be outdated, because another server's file and then a command have changed that too";

/// How much of a file counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MergeScope {
    /// The keys that its author has changed.
    #[default]
    Changes,
    /// All of it: the running config becomes equal to the file (`flip reload --replace`).
    Everything,
}

/// The changes that a file is about to make in a catalog.
pub(crate) struct MergePlan<'f> {
    file: &'f FileLayer,
    /// The entries that the file may change. The three `Entries` below have only these.
    selection: Selection,
    /// The content of the file. Like `applied` and `loaded`, it lacks the network interfaces of
    /// other servers, because only a server's own file sets its interface.
    entries: Entries,
    applied: Entries,
    loaded: Option<Entries>,
    /// The changes to make in *applied*.
    applied_changes: FileEdit,
    /// The changes to make in the running config. They differ from `applied_changes` by rule F4,
    /// and with `MergeScope::Everything`.
    running_changes: FileEdit,
    /// True if the file has to be recorded as the latest one.
    becomes_latest: bool,
}

impl<'f> MergePlan<'f> {
    /// Plans the merge of a file that the server `me` loads.
    ///
    /// # Errors
    /// If the file is an old copy, or has an old version.
    pub(crate) fn new(
        catalog: &Catalog,
        file: &'f FileLayer,
        me: &str,
        scope: MergeScope,
    ) -> Result<Self, FileRefusal> {
        let cluster_version = catalog.highest_version();
        let has_highest_version = file.version > cluster_version;
        let loaded_file = catalog.loaded_file().filter(|_| !has_highest_version).map(|loaded| &loaded.file);
        let loaded_file = loaded_file.or(catalog.was_ignored(file).then_some(file));
        let selection = match (scope, loaded_file) {
            (MergeScope::Changes, Some(loaded)) => Selection::between(loaded, file),
            _ => Selection::All,
        };
        let entries_of = |file| Entries::of_file(file, &selection).set_by(me);
        let (entries, loaded) = (entries_of(file), loaded_file.map(entries_of));
        let applied = catalog.applied_entries(&selection).set_by(me);
        let is_seen = catalog.has_seen(file.entries_hash);

        let mut applied_changes = applied.edit_to(&entries);
        let running_changes = match scope {
            MergeScope::Everything => catalog.edit_to_equal(&entries, &selection, me),
            MergeScope::Changes => {
                if let Some(loaded) = &loaded {
                    applied_changes = common_changes(&loaded.edit_to(&entries), applied_changes);
                }

                let counts_again = |loaded| is_latest_or_revert(catalog, file, loaded);
                let is_old_copy = is_seen
                    && !has_highest_version
                    && changes_shared_keys(&applied_changes)
                    && !loaded_file.is_some_and(counts_again);
                if is_old_copy {
                    return Err(FileRefusal::OldCopy(describe(&applied_changes)));
                }

                let mut running_changes = applied_changes.clone();
                if let Some(loaded) = &loaded {
                    drop_repeated_changes(
                        &mut running_changes,
                        catalog,
                        &selection,
                        &entries,
                        loaded,
                        &applied,
                    );
                }
                running_changes
            }
        };

        // Version 0 stands for a file without `version`, which is never too old.
        if (1..cluster_version).contains(&file.version) && !running_changes.is_empty() {
            return Err(FileRefusal::OlderVersion { file: file.version, cluster: cluster_version });
        }

        let raises_version = has_highest_version && catalog.loaded_file().is_some();
        // A known file is recorded again if it changes *applied*, as a revert does, or if the
        // catalog has to remember its higher `version`.
        let becomes_latest = !is_seen || !applied_changes.is_empty() || raises_version;
        Ok(Self {
            file,
            selection,
            entries,
            applied,
            loaded,
            applied_changes,
            running_changes,
            becomes_latest,
        })
    }

    /// Returns whether the catalog stays as it is.
    pub(crate) fn is_empty(&self) -> bool {
        !self.becomes_latest && self.running_changes.is_empty()
    }

    /// Checks that a start may merge the file (F5).
    ///
    /// # Errors
    /// If the file would undo a command, and may be older than it.
    pub(crate) fn check_order_at_start(&self, catalog: &Catalog) -> Result<(), FileRefusal> {
        // Flattening the running config is slow, and few keys have a value that was not loaded.
        let running = LazyCell::new(|| Entries::running(catalog, &self.selection));
        let undoes_command = |key: &CatalogKey, path: &KeyPath| {
            let value = running.value(key, path);
            let is_by_command = running.0.contains_key(key) && value != self.applied.value(key, path);
            is_by_command && value != self.entries.value(key, path)
        };

        let mut contested = Vec::new();
        for (key, change) in &self.running_changes {
            let EntryChange::Change(paths) = change else { continue };
            let paths: Vec<_> = paths
                .iter()
                .filter(|path| self.has_unloaded_value(key, path) && undoes_command(key, path))
                .collect();
            if !paths.is_empty() {
                contested.push(entries::name_with_keys(key, paths));
            }
        }

        if contested.is_empty() {
            return Ok(());
        }
        Err(FileRefusal::Conflict(format!("it changes {}, {UNKNOWN_ORDER}", format_names(&contested))))
    }

    /// Returns whether another file has given a key a value that this server has not loaded.
    fn has_unloaded_value(&self, key: &CatalogKey, path: &KeyPath) -> bool {
        self.loaded.as_ref().is_some_and(|loaded| loaded.value(key, path) != self.applied.value(key, path))
    }

    /// Returns the names of the changed entries, in the order in which to apply them. The entries
    /// of the file come first and in its order, so that new entries keep that order. The removed
    /// entries come last, so that a new server finds the voters as they were.
    fn changed_keys(&self) -> Vec<CatalogKey> {
        let changed: BTreeSet<_> = self.applied_changes.keys().chain(self.running_changes.keys()).collect();
        let removed = changed.iter().rev().filter(|key| !self.entries.0.contains_key(key));

        let mut keys: Vec<_> = self.file.keys_in_order().filter(|key| changed.contains(key)).collect();
        keys.extend(removed.map(|key| (*key).clone()));
        keys
    }

    /// Makes the changes, and returns what has changed in the running config. The stamps of the
    /// records count up from `first`.
    ///
    /// # Errors
    /// If an entry cannot be stored. The resulting config is not checked here.
    pub(crate) fn apply(
        &self,
        catalog: &mut Catalog,
        changes: &mut CatalogTransaction,
        first: LamportStamp,
    ) -> Result<EntryChanges, FileRefusal> {
        let servers_before = catalog.server_ids();
        let mut stamp = first;
        let mut made_changes = SortedMap::new();

        for key in &self.changed_keys() {
            stamp.count += 1;
            // The change of an entry in *applied* and its change in the running config share one
            // stamp. So of two concurrent changes, the same change wins in both.
            if let Some(change) = self.applied_changes.get(key) {
                changes.record_applied(catalog, key, change, self, stamp)?;
            }
            if let Some(change) = self.running_changes.get(key)
                && let Some(made) = changes.merge_entry(catalog, key, change, self, stamp)?
            {
                made_changes.insert(key.clone(), made);
            }
        }

        stamp.count += 1;
        if self.becomes_latest {
            changes.record_seen(catalog, self.file.entries_hash, self.file.version, stamp);
        }
        if made_changes.iter().any(|(key, change)| change.may_leave_references(key)) {
            changes.remove_dangling_references(catalog, &servers_before, changes.len(), stamp);
        }
        Ok(describe(&made_changes))
    }
}

/// Returns whether a file counts although it was seen before (F3). `loaded` is the file that
/// this server had before it.
fn is_latest_or_revert(catalog: &Catalog, file: &FileLayer, loaded: &FileLayer) -> bool {
    // The latest file is never an old copy. It may still have changes to make: the server that
    // merged it first applied only the keys that differed from that server's *loaded* (F1).
    let latest = catalog.latest_file_hash();
    if latest == Some(file.entries_hash) {
        return true;
    }

    // This server was up to date, so the earlier file is a revert.
    latest == Some(loaded.entries_hash)
        || loaded.entries_hash == catalog.applied_entries(&Selection::All).hash()
}

/// Returns the changes that are in both edits (F1 and F2). One leads from *loaded* to the file, and
/// the other from *applied* to the file.
fn common_changes(from_loaded: &FileEdit, from_applied: FileEdit) -> FileEdit {
    let mut common = FileEdit::new();
    for (key, new) in from_applied {
        let change = match (from_loaded.get(&key), new) {
            (Some(EntryChange::Remove), EntryChange::Remove) => EntryChange::Remove,
            (Some(EntryChange::Add(_)), new @ EntryChange::Add(_)) => new,
            (Some(EntryChange::Add(edited) | EntryChange::Change(edited)), EntryChange::Change(paths)) => {
                EntryChange::Change(edited & &paths)
            }
            // Among these is a change of an entry that another file has removed since.
            _ => continue,
        };

        if !matches!(&change, EntryChange::Change(paths) if paths.is_empty()) {
            common.insert(key, change);
        }
    }
    common
}

/// Takes those changes out of an edit that an earlier file has made already, and that would now
/// undo a command (F4).
fn drop_repeated_changes(
    edit: &mut FileEdit,
    catalog: &Catalog,
    selection: &Selection,
    file: &Entries,
    loaded: &Entries,
    applied: &Entries,
) {
    // Flattening the running config is slow, and is needed only for the rare repeated change.
    let running = LazyCell::new(|| Entries::running(catalog, selection));

    edit.retain(|key, change| {
        let EntryChange::Change(paths) = change else { return true };
        paths.retain(|path| {
            let Some(previous) = catalog.previous_value(key, path) else { return true };
            let is_unordered = previous.is_concurrent || loaded.value(key, path) != applied.value(key, path);
            let is_repeated = is_unordered && file.value(key, path) == previous.value.as_ref();
            // If the running value equals *applied*, there is no command to undo.
            !is_repeated || running.value(key, path) == applied.value(key, path)
        });
        !paths.is_empty()
    });
}

/// Returns whether an edit has more than this server's interface, in which the copies of one file
/// may differ.
fn changes_shared_keys(edit: &FileEdit) -> bool {
    edit.iter().any(|(key, change)| match change {
        EntryChange::Change(paths) => paths.iter().any(|path| !entries::is_interface(key, path)),
        EntryChange::Add(_) | EntryChange::Remove => true,
    })
}

/// Names the entries and keys of an edit. Values are left out, because they may be secrets.
fn describe(edit: &FileEdit) -> EntryChanges {
    let mut described = EntryChanges::default();
    for (key, change) in edit {
        match change {
            EntryChange::Add(_) => described.added.push(key.to_string()),
            EntryChange::Remove => described.removed.push(key.to_string()),
            EntryChange::Change(paths) => described.changed.push(entries::name_with_keys(key, paths)),
        }
    }
    described
}

/// Why a file changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileRefusal {
    /// It is an earlier file, which would make these changes.
    OldCopy(EntryChanges),
    /// Its `version` is below the cluster's.
    OlderVersion {
        /// The version of the file.
        file: u64,
        /// The highest version that a file has had.
        cluster: u64,
    },
    /// Its changes make no valid config with those of commands and other files.
    Conflict(String),
    /// `--replace` was asked for the file of a server that joins.
    NotMerged,
}

impl fmt::Display for FileRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OldCopy(changes) => write!(
                f,
                "the config file is an old copy, and would {changes}; install the current file, or run `flip \
                 reload --replace` to go back to this one"
            ),
            Self::OlderVersion { file, cluster } => write!(
                f,
                "the config file has version {file}, but the cluster runs version {cluster}; remove `version` \
                 from the file, or raise it"
            ),
            Self::NotMerged => f.write_str("--replace needs a file that lists the servers"),
            Self::Conflict(why) => write!(f, "the config file conflicts with the running config: {why}"),
        }
    }
}

impl std::error::Error for FileRefusal {}
