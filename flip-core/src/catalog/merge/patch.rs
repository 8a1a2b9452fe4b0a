//! Turns a merged config file's change of one entry (a server, a system, an item or the cluster's
//! settings) into an edit of the running config. `MergePlan::apply` calls `merge_entry` for each
//! changed entry.
//!
//! Commands may have changed or removed the same entry meanwhile. So only the keys that the file
//! has changed are written, as a JSON merge patch, and the other keys keep their running values.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::entries::{self, EntryChange, GLOBAL_ITEMS, KeyPath, Settings, VOTERS};
use super::{FileRefusal, MergePlan};
use crate::catalog::change::{CatalogTransaction, apply_merge_patch};
use crate::catalog::edit::Edit;
use crate::catalog::entry::{CatalogKey, LamportStamp};
use crate::catalog::file::{self, parse_value};
use crate::catalog::store::Catalog;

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
        let written = plan.file.value(key).map(|text| parse_value(&text)).unwrap_or_default();
        let edit = match (catalog.value(key), change) {
            (Some(_), EntryChange::Remove) => removal(key),
            (None, EntryChange::Add(_)) if has_owner(catalog, key) => replacement(key, written),
            (Some(running), EntryChange::Add(paths) | EntryChange::Change(paths)) => {
                let running = parse_value(&running);
                if !running.is_array() && !written.is_array() {
                    let wanted = plan.entries.0.get(key).cloned().unwrap_or_default();
                    let target = PatchTarget { key, running, written, wanted };
                    return self.merge_keys(catalog, target, paths, stamp);
                }

                // A list counts as one key, so it is replaced as a whole.
                if running == written { None } else { replacement(key, written) }
            }
            // The entry is not in the running config: a command has removed the entry or its
            // system. Only a file that adds the entry anew brings it back.
            (None, _) => None,
        };

        let Some(edit) = edit else { return Ok(None) };
        let is_replaced = catalog.value(key).is_some() && *change != EntryChange::Remove;
        self.apply_edit(catalog, &edit, stamp).map_err(FileRefusal::Conflict)?;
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
        let PatchTarget { key, running, written, wanted } = target;
        let running = entries::long_form(running, is_address(catalog, key));
        let present = entries::settings_of(key, running.clone());

        let changed =
            paths.iter().filter(|path| **path != [GLOBAL_ITEMS] && present.get(*path) != wanted.get(*path));
        let changed: BTreeSet<_> = changed.cloned().collect();
        if *key == CatalogKey::Cluster && paths.iter().any(|path| *path == [VOTERS]) {
            // A list in the file overrules what commands have said about single votes.
            for id in catalog.server_ids() {
                self.remove_promised_vote(catalog, &id, stamp);
            }
        }
        if changed.is_empty() {
            return Ok(None);
        }

        let change = merge_patch(&running, &wanted, &changed);
        let result = apply_merge_patch(running, &change);
        let edit = match key.clone() {
            // A script gets an item in the form in which it is written.
            _ if written.is_string() && entries::settings_of(key, result.clone()) == wanted => {
                replacement(key, written)
            }
            CatalogKey::Server(id) => Some(Edit::ChangeServer { id, change }),
            CatalogKey::System(name) => Some(Edit::ChangeSystem { name, change }),
            CatalogKey::Item(system, item) => Some(Edit::ChangeItem { system, item, change }),
            CatalogKey::Cluster | CatalogKey::Home(..) => {
                self.patch_entry(catalog, key.clone(), &result, &change, stamp)
                    .map_err(FileRefusal::Conflict)?;
                None
            }
        };
        if let Some(edit) = edit {
            self.apply_edit(catalog, &edit, stamp).map_err(FileRefusal::Conflict)?;
        }
        Ok(Some(EntryChange::Change(changed)))
    }
}

/// An entry that both the running config and the file have.
struct PatchTarget<'k> {
    key: &'k CatalogKey,
    running: Value,
    /// Its value in the file.
    written: Value,
    /// The keys of that value.
    wanted: Settings,
}

/// Returns false for an item whose system a command has removed.
fn has_owner(catalog: &Catalog, key: &CatalogKey) -> bool {
    let CatalogKey::Item(system, _) = key else { return true };
    catalog.value(&CatalogKey::System(system.clone())).is_some()
}

fn is_address(catalog: &Catalog, key: &CatalogKey) -> bool {
    let CatalogKey::Item(system, _) = key else { return false };
    let settings = catalog.value(&CatalogKey::System(system.clone()));
    settings.is_some_and(|settings| file::is_ip(system, &parse_value(&settings)))
}

fn removal(key: &CatalogKey) -> Option<Edit> {
    match key.clone() {
        CatalogKey::Server(id) => Some(Edit::RemoveServer { id }),
        CatalogKey::System(name) => Some(Edit::RemoveSystem { name }),
        CatalogKey::Item(system, item) => Some(Edit::RemoveItem { system, item }),
        CatalogKey::Cluster | CatalogKey::Home(..) => None,
    }
}

/// Returns the edit that adds an entry, or replaces all of its keys.
fn replacement(key: &CatalogKey, value: Value) -> Option<Edit> {
    match (key.clone(), value) {
        (CatalogKey::Server(id), Value::Object(value)) => Some(Edit::SetServer { id, value, new: false }),
        (CatalogKey::System(name), Value::Object(value)) => Some(Edit::SetSystem { name, value, new: false }),
        (CatalogKey::Item(system, _), value) => Some(Edit::SetItem { system, value, new: false }),
        _ => None,
    }
}

/// Returns the merge patch (RFC 7396) that gives the `changed` keys of an entry their `wanted`
/// values.
fn merge_patch(running: &Value, wanted: &Settings, changed: &BTreeSet<KeyPath>) -> Map<String, Value> {
    let (set, removed): (Vec<_>, Vec<_>) = changed.iter().partition(|path| wanted.contains_key(*path));

    // Removals come first, because an object may take the place of a plain value, or the reverse.
    let mut patch = Map::new();
    for path in &removed {
        insert_at(&mut patch, path, Value::Null);
    }
    for path in set {
        insert_at(&mut patch, path, wanted[path].clone());
    }

    // An object is removed along with its last key, because an empty object may be an error, as an
    // empty `pool` is.
    for path in removed {
        for parent in (1..path.len()).rev().map(|len| &path[..len]) {
            // `config` and `cluster` may stay empty. Removing one of them would also remove a key
            // that another server adds at this moment.
            if parent.last().is_some_and(|name| entries::is_container(name)) {
                break;
            }

            let result = apply_merge_patch(running.clone(), &patch);
            let left = parent.iter().fold(&result, |value, name| &value[name]);
            if left.as_object().is_some_and(Map::is_empty) && !wanted.contains_key(parent) {
                insert_at(&mut patch, parent, Value::Null);
            }
        }
    }
    patch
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
