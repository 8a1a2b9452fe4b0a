//! Turns a merged config file's change of one entry (a server, a system, an item or the cluster's
//! settings) into an edit of the running config. `MergePlan::apply` calls `merge_entry` for each
//! changed entry.
//!
//! Commands may have changed or removed the same entry meanwhile. So only the keys that the file
//! has changed are written, as a JSON merge patch, and the other keys keep their running values.
//!
//! The running config is in the `Catalog`, where a `CatalogKey` names a whole entry. A `KeyPath`
//! names one key within an entry, such as `config.interface`.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::entries::{self, EntryChange, GLOBAL_ITEMS, KeyPath, Settings, VOTERS};
use super::{FileRefusal, MergePlan};
use crate::catalog::apply_edit::apply_merge_patch;
use crate::catalog::change::CatalogTransaction;
use crate::catalog::edit::Edit;
use crate::catalog::entry::{CatalogKey, LamportStamp};
use crate::catalog::file::parse_value;
use crate::catalog::store::Catalog;
use crate::config::is_ip_in_json;

impl CatalogTransaction {
    /// Makes a file's change of one entry. Returns what has changed in the running config, if
    /// anything.
    pub(super) fn merge_entry(
        &mut self,
        catalog: &mut Catalog,
        key: &CatalogKey,
        change: &EntryChange,
        plan: &MergePlan<'_>,
        stamp: LamportStamp,
    ) -> Result<Option<EntryChange>, FileRefusal> {
        let in_file = plan.file.value(key).map(|text| parse_value(&text)).unwrap_or_default();
        let edit = match (catalog.value(key), change) {
            (Some(_), EntryChange::Remove) => removal_edit(key),
            (None, EntryChange::Add(_)) if !is_item_without_system(catalog, key) => {
                replacement_edit(key, in_file)
            }
            (Some(running), EntryChange::Add(paths) | EntryChange::Change(paths)) => {
                let running = parse_value(&running);
                if !running.is_array() && !in_file.is_array() {
                    let file_settings = plan.entries.0.get(key).cloned().unwrap_or_default();
                    let target = PatchTarget { key, running, in_file, file_settings };
                    return self.merge_keys(catalog, target, paths, stamp);
                }

                // An entry that is a list has no keys to patch, so it is replaced as a whole.
                if running == in_file { None } else { replacement_edit(key, in_file) }
            }
            // The entry is not in the running config: a command has removed the entry or its
            // system. Only a file that adds the entry anew brings it back.
            (None, _) => None,
        };

        let Some(edit) = edit else { return Ok(None) };
        let is_replaced = catalog.value(key).is_some() && *change != EntryChange::Remove;
        // References to a removed entry stay for now. `MergePlan::apply` removes them at the end.
        self.apply_without_cleanup(catalog, &edit, stamp).map_err(FileRefusal::Conflict)?;
        // An entry that was replaced as a whole is reported as changed, without a list of keys.
        Ok(Some(if is_replaced { EntryChange::Change(BTreeSet::new()) } else { change.clone() }))
    }

    /// Gives some keys of an entry the values of the file, and leaves its other keys alone.
    fn merge_keys(
        &mut self,
        catalog: &mut Catalog,
        target: PatchTarget<'_>,
        paths: &BTreeSet<KeyPath>,
        stamp: LamportStamp,
    ) -> Result<Option<EntryChange>, FileRefusal> {
        let PatchTarget { key, running, in_file, file_settings } = target;
        let running = entries::expand_short_item(running, is_address(catalog, key));
        let running_settings = entries::settings_of(key, running.clone());

        // Keys that have the file's value already need no edit. `GLOBAL_ITEMS` is skipped too: it
        // is a made-up key under which files are compared for the items that a federation of
        // clusters shares, and those items are not stored in this catalog.
        let changed = paths.iter().filter(|path| {
            **path != [GLOBAL_ITEMS] && running_settings.get(*path) != file_settings.get(*path)
        });
        let changed: BTreeSet<_> = changed.cloned().collect();
        if *key == CatalogKey::Cluster && paths.iter().any(|path| *path == [VOTERS]) {
            // Commands give or take the vote of a single server through separate notes. A changed
            // `voters` list in the file overrules all of those.
            for id in catalog.server_ids() {
                self.remove_vote_notes(catalog, &id, stamp);
            }
        }
        if changed.is_empty() {
            return Ok(None);
        }

        let change = merge_patch(&running, &file_settings, &changed);
        let result = apply_merge_patch(running, &change);
        let edit = match key.clone() {
            // The file has the item as a plain string, and the patched object would mean the same.
            // The string is stored, because a script gets an item in the form in which it is
            // stored.
            _ if in_file.is_string() && entries::settings_of(key, result.clone()) == file_settings => {
                replacement_edit(key, in_file)
            }
            CatalogKey::Server(id) => Some(Edit::ChangeServer { id, change }),
            CatalogKey::System(name) => Some(Edit::ChangeSystem { name, change }),
            CatalogKey::Item(system, item) => Some(Edit::ChangeItem { system, item, change }),
            // No `Edit` patches these entries, so they are patched directly.
            CatalogKey::Cluster | CatalogKey::Home(..) => {
                self.patch_entry(catalog, key.clone(), &result, &change, stamp)
                    .map_err(FileRefusal::Conflict)?;
                None
            }
        };
        if let Some(edit) = edit {
            self.apply_without_cleanup(catalog, &edit, stamp).map_err(FileRefusal::Conflict)?;
        }
        Ok(Some(EntryChange::Change(changed)))
    }
}

/// An entry that both the running config and the file have.
struct PatchTarget<'k> {
    key: &'k CatalogKey,
    running: Value,
    /// Its value in the file.
    in_file: Value,
    /// That value, flattened into key paths.
    file_settings: Settings,
}

/// Returns whether a key is that of an item whose system a command has removed.
fn is_item_without_system(catalog: &Catalog, key: &CatalogKey) -> bool {
    let CatalogKey::Item(system, _) = key else { return false };
    catalog.value(&CatalogKey::System(system.clone())).is_none()
}

fn is_address(catalog: &Catalog, key: &CatalogKey) -> bool {
    let CatalogKey::Item(system, _) = key else { return false };
    let settings = catalog.value(&CatalogKey::System(system.clone()));
    settings.is_some_and(|settings| is_ip_in_json(system, &parse_value(&settings)))
}

fn removal_edit(key: &CatalogKey) -> Option<Edit> {
    match key.clone() {
        CatalogKey::Server(id) => Some(Edit::RemoveServer { id }),
        CatalogKey::System(name) => Some(Edit::RemoveSystem { name }),
        CatalogKey::Item(system, item) => Some(Edit::RemoveItem { system, item }),
        CatalogKey::Cluster | CatalogKey::Home(..) => None,
    }
}

/// Returns the edit that adds an entry, or replaces all of its keys.
fn replacement_edit(key: &CatalogKey, value: Value) -> Option<Edit> {
    match (key.clone(), value) {
        (CatalogKey::Server(id), Value::Object(value)) => Some(Edit::SetServer { id, value, new: false }),
        (CatalogKey::System(name), Value::Object(value)) => Some(Edit::SetSystem { name, value, new: false }),
        (CatalogKey::Item(system, _), value) => Some(Edit::SetItem { system, value, new: false }),
        _ => None,
    }
}

/// Returns the merge patch (RFC 7396) that gives the `changed` keys of an entry the values that
/// they have in the file.
fn merge_patch(running: &Value, file_settings: &Settings, changed: &BTreeSet<KeyPath>) -> Map<String, Value> {
    let (set, removed): (Vec<_>, Vec<_>) = changed.iter().partition(|path| file_settings.contains_key(*path));

    // Removals come first, because an object may take the place of a plain value, or the reverse.
    let mut patch = Map::new();
    for path in &removed {
        insert_at(&mut patch, path, Value::Null);
    }
    for path in set {
        insert_at(&mut patch, path, file_settings[path].clone());
    }

    for path in removed {
        remove_emptied_parents(&mut patch, path, running, file_settings);
    }
    patch
}

/// Extends a patch that removes the key at `path`, so that it also removes the objects which that
/// leaves empty. An empty object may be an error, as an empty `pool` is.
fn remove_emptied_parents(
    patch: &mut Map<String, Value>,
    path: &[String],
    running: &Value,
    file_settings: &Settings,
) {
    for parent in (1..path.len()).rev().map(|len| &path[..len]) {
        // `config` and `cluster` may stay empty. Removing one of them would also remove a key that
        // another server adds at this moment.
        if parent.last().is_some_and(|name| entries::is_omitted_if_empty(name)) {
            break;
        }

        let patched = apply_merge_patch(running.clone(), patch);
        let patched_parent = parent.iter().fold(&patched, |value, name| &value[name]);
        if patched_parent.as_object().is_some_and(Map::is_empty) && !file_settings.contains_key(parent) {
            insert_at(patch, parent, Value::Null);
        }
    }
}

fn insert_at(patch: &mut Map<String, Value>, path: &[String], value: Value) {
    let Some((name, rest)) = path.split_first() else { return };
    if rest.is_empty() {
        patch.insert(name.clone(), value);
        return;
    }

    let mut inner = match patch.shift_remove(name) {
        Some(Value::Object(inner)) => inner,
        _ => Map::new(),
    };
    insert_at(&mut inner, rest, value);
    patch.insert(name.clone(), Value::Object(inner));
}
