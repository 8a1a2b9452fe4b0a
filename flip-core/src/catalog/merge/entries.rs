//! A config in a normal form for the three-way merge of config files. Each *entry* (the cluster's
//! settings, a server, a system or an item) is flattened into a map from key paths to values:
//!
//! ```text
//! server a: {"ip": "10.0.0.1", "config": {"interface": "eth0"}}
//! becomes   ["ip"] = "10.0.0.1", ["config", "interface"] = "eth0"
//! ```
//!
//! Neither the layout of a file nor the order of its entries is left, so `Entries::edit_to` finds
//! only real changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::selection::Selection;
use crate::base::hash::finalize_u64;
use crate::base::sorted_map::SortedMap;
use crate::catalog::compare::format_names;
use crate::catalog::entry::CatalogKey;
use crate::catalog::file::{FileLayer, parse_value};
use crate::catalog::migration::EDITION_KEY;
use crate::catalog::store::Catalog;
use crate::config::{DEFAULT_PORT, is_ip_in_json};

/// The names that lead to a key within its entry. It is empty for an item that is a list, which
/// counts as one key.
pub(super) type KeyPath = Vec<String>;

/// The keys of one entry.
pub(super) type Settings = SortedMap<KeyPath, Value>;

/// The changes between two configs.
pub(super) type FileEdit = SortedMap<CatalogKey, EntryChange>;

/// Stands for the global items of a federation among the cluster's settings. They are part of a
/// file, but no entries of this catalog.
pub(super) const GLOBAL_ITEMS: &str = "global items";
pub(super) const VOTERS: &str = "voters";

/// The change of one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum EntryChange {
    /// It is new, and has these keys.
    Add(BTreeSet<KeyPath>),
    /// These keys have another value, or are gone.
    Change(BTreeSet<KeyPath>),
    Remove,
}

impl EntryChange {
    /// Returns whether other entries may have dangling references afterwards.
    pub(super) fn may_leave_references(&self, key: &CatalogKey) -> bool {
        match (key, self) {
            (CatalogKey::Server(_) | CatalogKey::System(_), Self::Remove) => true,
            (CatalogKey::Server(_), Self::Change(paths)) => {
                paths.iter().any(|path| *path == ["systems"] || *path == ["system"])
            }
            (CatalogKey::Cluster, Self::Change(paths)) => paths.iter().any(|path| *path == [VOTERS]),
            _ => false,
        }
    }
}

/// The selected entries of a config, each with its keys.
#[derive(Clone, Debug, Default)]
pub(super) struct Entries(pub(super) SortedMap<CatalogKey, Settings>);

impl Entries {
    pub(super) fn of_file(file: &FileLayer, selection: &Selection) -> Self {
        let keys = file.parts.by_key.keys().filter(|key| selection.contains(key));
        let mut entries = Self::flatten(keys, |key| file.value(key));

        let global_items = file.global_items();
        if !global_items.is_empty() {
            let cluster = entries.0.entry(CatalogKey::Cluster).or_default();
            cluster.insert(vec![GLOBAL_ITEMS.to_owned()], json!(global_items));
        }
        entries
    }

    /// Returns entries of the running config: the config file with the edits made since.
    pub(super) fn running(catalog: &Catalog, selection: &Selection) -> Self {
        let edited = catalog.records().map(|(key, _)| key).filter(|key| key.as_home().is_none());
        let keys = catalog.file().parts.by_key.keys().chain(edited).filter(|key| selection.contains(key));
        Self::flatten(keys, |key| catalog.value(key))
    }

    /// Flattens the cluster's settings, and those of `keys` for which `text_of` has a text.
    fn flatten<'k>(
        keys: impl Iterator<Item = &'k CatalogKey>,
        text_of: impl Fn(&CatalogKey) -> Option<Arc<str>>,
    ) -> Self {
        let cluster = parse_value(&text_of(&CatalogKey::Cluster).unwrap_or_default());
        let mut entries =
            SortedMap::from([(CatalogKey::Cluster, settings_of(&CatalogKey::Cluster, cluster))]);
        // For each system, whether it is one of addresses; none if it was removed.
        let mut kinds: SortedMap<&str, Option<bool>> = SortedMap::new();

        for key in keys {
            let Some(text) = text_of(key) else { continue };
            let mut value = parse_value(&text);
            if let CatalogKey::Item(system, _) = key {
                let kind = kinds.entry(system).or_insert_with(|| {
                    let text = text_of(&CatalogKey::System(system.clone()))?;
                    Some(is_ip_in_json(system, &parse_value(&text)))
                });
                let Some(is_ip) = *kind else { continue };
                value = expand_short_item(value, is_ip);
            }
            entries.insert(key.clone(), settings_of(key, value));
        }
        Self(entries)
    }

    /// Leaves out what the file of the server `me` does not set: the interfaces of other servers,
    /// and `edition`, which belongs to `catalog::migration`.
    pub(super) fn set_by(mut self, me: &str) -> Self {
        let own = CatalogKey::Server(me.to_owned());
        for (key, settings) in self.0.iter_mut().filter(|(key, _)| **key != own) {
            let is_edition = |path: &KeyPath| *key == CatalogKey::Cluster && *path == [EDITION_KEY];
            settings.retain(|path, _| !is_interface(key, path) && !is_edition(path));
        }
        self
    }

    pub(super) fn value(&self, key: &CatalogKey, path: &KeyPath) -> Option<&Value> {
        self.0.get(key)?.get(path)
    }

    /// Returns a hash that is equal for all servers' copies of one file.
    pub(super) fn hash(&self) -> u64 {
        let mut hasher = blake3::Hasher::new_derive_key("flip merged file v1");
        for (key, settings) in &self.0 {
            let shared: Vec<_> = settings.iter().filter(|(path, _)| !is_interface(key, path)).collect();
            hasher.update(&key.hash().to_be_bytes());
            hasher.update(json!(shared).to_string().as_bytes());
        }
        finalize_u64(&hasher)
    }

    /// Returns the changes that lead from these entries to `new`.
    pub(super) fn edit_to(&self, new: &Self) -> FileEdit {
        let mut edit = FileEdit::new();
        for key in self.0.keys().filter(|key| !new.0.contains_key(key)) {
            edit.insert(key.clone(), EntryChange::Remove);
        }

        for (key, after) in &new.0 {
            match self.0.get(key) {
                Some(before) if before == after => {}
                Some(before) => {
                    let paths = before.keys().chain(after.keys());
                    let changed = paths.filter(|path| before.get(*path) != after.get(*path));
                    edit.insert(key.clone(), EntryChange::Change(changed.cloned().collect()));
                }
                None => {
                    edit.insert(key.clone(), EntryChange::Add(after.keys().cloned().collect()));
                }
            }
        }
        edit
    }
}

/// Returns the hash by which merges recognize a file, whatever its layout.
pub(in crate::catalog) fn hash_of_entries(file: &FileLayer) -> u64 {
    Entries::of_file(file, &Selection::All).hash()
}

pub(super) fn is_interface(key: &CatalogKey, path: &KeyPath) -> bool {
    matches!(key, CatalogKey::Server(_)) && *path == ["config", "interface"]
}

/// Returns an item that is only a text as the object that means the same.
pub(super) fn expand_short_item(item: Value, is_ip: bool) -> Value {
    match item {
        Value::String(text) if is_ip => json!({ "ip": text }),
        Value::String(text) => json!({ "name": text }),
        other => other,
    }
}

/// Splits an entry into its keys.
pub(super) fn settings_of(key: &CatalogKey, value: Value) -> Settings {
    let mut settings = Settings::new();
    match value {
        Value::Object(object) => add_settings(&mut settings, &[], object),
        list => {
            settings.insert(KeyPath::new(), list);
        }
    }

    // The default port counts as no key. flip writes the port along with a new address, which must
    // not look like a difference from a file that omits the port.
    if matches!(key, CatalogKey::Server(_)) {
        settings.retain(|path, value| *path != ["port"] || *value != DEFAULT_PORT);
    }
    settings
}

/// Returns whether an empty object of this name means the same as no object. That is not true for
/// all objects: an empty `pool`, say, is an error.
pub(super) fn is_omitted_if_empty(name: &str) -> bool {
    name == "config" || name == "cluster"
}

fn add_settings(settings: &mut Settings, above: &[String], object: Map<String, Value>) {
    for (name, value) in object {
        let is_omitted_if_empty = is_omitted_if_empty(&name);
        let path = [above, &[name]].concat();
        match value {
            Value::Null => {}
            Value::Object(inner) if is_omitted_if_empty || !inner.is_empty() => {
                add_settings(settings, &path, inner)
            }
            value => {
                settings.insert(path, value);
            }
        }
    }
}

/// Returns an entry with some of its keys, as in `system ip (checks, config.interface)`.
pub(super) fn name_with_keys<'p>(key: &CatalogKey, paths: impl IntoIterator<Item = &'p KeyPath>) -> String {
    let paths = paths.into_iter().filter(|path| !path.is_empty());
    let names: Vec<_> =
        paths.map(|path| crate::config::key_path::KeyPath::of_keys(path).to_string()).collect();
    if names.is_empty() { key.to_string() } else { format!("{key} ({})", format_names(&names)) }
}
