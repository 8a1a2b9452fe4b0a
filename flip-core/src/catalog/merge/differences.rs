//! Compares the running config with a file. A file changes only
//! what its author has edited, so differences may remain. `edit_to_equal` removes them for `flip
//! reload --replace`, and `differences_from` tells the operator where each comes from.
//!
//! Each server has its own config file, and commands edit the running config too. To tell these
//! origins apart, this module uses *applied*: the config that the files of all servers would give
//! without any command (see `history`). Where the running config differs from this file:
//!
//! - If *applied* agrees with this file, a command has made the difference.
//! - Otherwise another server's file has made it.

use std::cell::LazyCell;

use super::entries::{self, Entries, EntryChange, FileEdit, GLOBAL_ITEMS, Settings, VOTERS};
use super::selection::Selection;
use crate::catalog::entry::CatalogKey;
use crate::catalog::file::FileLayer;
use crate::catalog::store::Catalog;

const BY_FILE: &str = "by another server's file";
const BY_COMMAND: &str = "by a command";

impl Catalog {
    /// Returns the edit that makes the running config equal to the file of the server `me`. It
    /// leaves alone what flip maintains by itself: its copy of the voters, and the items that come
    /// from a pool or from a federation.
    pub(super) fn edit_to_equal(&self, file: &Entries, selection: &Selection, me: &str) -> FileEdit {
        // A server's interface is set only by that server's own file, so the interfaces of the
        // others are not compared.
        let mut running = Entries::running(self, selection).set_by(me);
        running.0.retain(|key, settings| file.0.contains_key(key) || !is_managed_item(key, settings));

        let mut edit = running.edit_to(file);
        if let Some(EntryChange::Change(paths)) = edit.get_mut(&CatalogKey::Cluster) {
            // A changed key is given by its path in the entry's JSON. This path has one element.
            let voters = vec![VOTERS.to_owned()];
            let present = sorted_names(running.value(&CatalogKey::Cluster, &voters));
            let listed = sorted_names(file.value(&CatalogKey::Cluster, &voters));
            // The order of the voters means nothing. And if no file lists voters, the list in the
            // running config is flip's own copy.
            if present == listed || (listed.is_none() && !self.file_lists_voters()) {
                paths.remove(&voters);
            }

            // A federation's items are part of the file, but no entries of this catalog, so they
            // would always show as a difference.
            paths.remove(&vec![GLOBAL_ITEMS.to_owned()]);
            if paths.is_empty() {
                edit.remove(&CatalogKey::Cluster);
            }
        }
        edit
    }

    /// Returns a line for each entry in which the running config differs from the file of the
    /// server `me`.
    pub(crate) fn differences_from(&self, file: &FileLayer, me: &str) -> Vec<String> {
        let selection = Selection::between_running(self, file);
        let file = Entries::of_file(file, &selection).set_by(me);
        let applied = LazyCell::new(|| self.applied_entries(&selection));

        let mut lines = Vec::new();
        for (key, change) in self.edit_to_equal(&file, &selection, me) {
            let is_applied = applied.0.contains_key(&key);
            // `change` leads from the running config to the file. So `Add` is an entry that only
            // the file has, which was removed from the running config, and `Remove` is the reverse.
            match change {
                EntryChange::Add(_) if is_applied => lines.push(format!("{key} was removed {BY_COMMAND}")),
                EntryChange::Add(_) => lines.push(format!("{key} was removed {BY_FILE}")),
                EntryChange::Remove if is_applied => lines.push(format!("{key} was added {BY_FILE}")),
                EntryChange::Remove if matches!(key, CatalogKey::Server(_)) => {
                    lines.push(format!("{key} has joined, or was added {BY_COMMAND}"));
                }
                EntryChange::Remove => lines.push(format!("{key} was added {BY_COMMAND}")),
                EntryChange::Change(paths) => {
                    // If *applied* has the same value for a key as this file, only a command can
                    // have changed the key.
                    let (by_command, by_file): (Vec<_>, Vec<_>) =
                        paths.iter().partition(|path| applied.value(&key, path) == file.value(&key, path));
                    for (paths, origin) in [(by_command, BY_COMMAND), (by_file, BY_FILE)] {
                        if !paths.is_empty() {
                            let name = entries::name_with_keys(&key, paths);
                            lines.push(format!("{name} was changed {origin}"));
                        }
                    }
                }
            }
        }
        lines
    }
}

/// Returns whether an entry is an item that a pool or a federation has added.
fn is_managed_item(key: &CatalogKey, settings: &Settings) -> bool {
    let has_flag = |name: &str| settings.get(&vec![name.to_owned()]).is_some_and(|value| *value == true);
    matches!(key, CatalogKey::Item(..)) && (has_flag("pool") || has_flag("global"))
}

/// Returns the names in a list of voters, whose order means nothing.
fn sorted_names(list: Option<&serde_json::Value>) -> Option<Vec<&str>> {
    let mut names: Vec<_> = list?.as_array()?.iter().filter_map(|name| name.as_str()).collect();
    names.sort_unstable();
    Some(names)
}
