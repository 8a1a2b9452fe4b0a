//! The cluster-wide part of a config file. This [`FileLayer`] is the base layer of the catalog, and
//! is replicated to all servers as canonical JSON. It is split into *entries*, which edits can
//! override one by one: each server, each system, each item of a system, and the remaining settings
//! of the cluster.
//!
//! A *global item* (`"global": true`) belongs to a federation of several clusters. It stays in the
//! text of the layer, but is no entry of the catalog until the federation assigns it to this
//! cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;

use super::entry::CatalogKey;
use super::local::LocalSettings;
use super::merge::hash_of_entries;
use crate::base::hash::finalize_u64;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::config;

/// The layer of entries from a config file. The layer with the higher version replaces the other
/// one as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileLayer {
    /// The key `version`.
    pub version: u64,
    /// Hash of everything that must be equal in files of one version; zero if there is no file.
    pub hash: u64,
    /// The content as one JSON text, as it is stored and sent; empty if there is no file.
    pub text: Arc<str>,
    pub(super) parts: Arc<FileParts>,
    /// The hash by which merges recognize the file. It is computed with the parts, which may happen
    /// beside the event loop.
    pub(super) entries_hash: u64,
}

/// The content in parts, in listed order. Values are JSON texts.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct FileParts {
    pub servers: Vec<(String, Arc<str>)>,
    pub systems: Vec<FileLayerSystem>,
    /// All entries by key.
    pub by_key: SortedMap<CatalogKey, Arc<str>>,
    /// True if items of scripts are left out, because their key `global` gives them to a
    /// federation.
    pub omits_global_script_items: bool,
}

/// A system of a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FileLayerSystem {
    pub name: String,
    pub value: Arc<str>,
    pub items: Vec<(String, Arc<str>)>,
}

/// The meaning of `"global": true` on an item of a script. On an address, the key always gives the
/// item to a federation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum GlobalKey {
    GivesItemToFederation,
    IsScriptSetting,
}

impl FileLayer {
    /// Returns the layer for a file without its local keys; none if the file is too long.
    #[must_use]
    pub fn new(version: u64, root: &Value) -> Option<Self> {
        Self::from_text(version, &canonical_json(root))
    }

    /// Returns the layer for a text from another server or the disk; none if the text is invalid.
    #[must_use]
    pub fn from_text(version: u64, text: &str) -> Option<Self> {
        if text.is_empty() {
            return Some(Self::default());
        }
        if text.len() > limits::MAX_CATALOG_FILE_LEN {
            return None;
        }

        let root: Value = serde_json::from_str(text).ok()?;
        if canonical_json(&root) != text {
            return None;
        }

        let parts = split_into_parts(&root, GlobalKey::GivesItemToFederation)?;
        let hash = hash_without_interfaces(version, root);
        Some(Self { version, hash, text: text.into(), ..Self::default() }.with_parts(parts))
    }

    fn with_parts(mut self, parts: FileParts) -> Self {
        self.parts = Arc::new(parts);
        self.entries_hash = hash_of_entries(&self);
        self
    }

    /// Returns the file as this server reads it. A layer is first split as if there were a
    /// federation. On a server without a federation, the key `global` on an item of a script is
    /// only a setting for that script, so those items are put back.
    pub(crate) fn localized(&self, local: &LocalSettings) -> Self {
        if self.parts.omits_global_script_items
            && !local.top_level_keys.contains_key("federation")
            && let Some(parts) = serde_json::from_str(&self.text)
                .ok()
                .and_then(|root| split_into_parts(&root, GlobalKey::IsScriptSetting))
        {
            return self.clone().with_parts(parts);
        }
        self.clone()
    }

    /// Returns the global items in the file, each with its system.
    #[must_use]
    pub fn global_items(&self) -> Vec<(String, Value)> {
        // Most files have none, and need not be parsed for that.
        if !self.text.contains("\"global\"") {
            return Vec::new();
        }

        let Ok(root) = serde_json::from_str::<Value>(&self.text) else { return Vec::new() };
        let systems = ["system", "systems"].iter().filter_map(|key| root["cluster"][key].as_object());
        let mut items = Vec::new();
        for (name, system) in systems.flatten() {
            let data = system["data"].as_array().into_iter().flatten();
            for item in data.filter(|item| is_global(item)) {
                items.push((name.clone(), item.clone()));
            }
        }
        items
    }

    /// Returns whether there is no file.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    /// Returns the value of a key in the file.
    #[doc(hidden)]
    #[must_use]
    pub fn value(&self, key: &CatalogKey) -> Option<Arc<str>> {
        self.parts.by_key.get(key).cloned()
    }

    /// Returns the keys of all entries: the cluster's settings, the servers, and each system before
    /// its items.
    pub(crate) fn keys_in_order(&self) -> impl Iterator<Item = CatalogKey> {
        let servers = self.parts.servers.iter().map(|(id, _)| CatalogKey::Server(id.clone()));
        let systems = self.parts.systems.iter().flat_map(|system| {
            let items =
                system.items.iter().map(|(item, _)| CatalogKey::Item(system.name.clone(), item.clone()));
            std::iter::once(CatalogKey::System(system.name.clone())).chain(items)
        });
        std::iter::once(CatalogKey::Cluster).chain(servers).chain(systems)
    }

    /// Returns the same content under version 0.
    pub(super) fn without_version(&self) -> Self {
        Self { version: 0, hash: hash_without_interfaces(0, parse_value(&self.text)), ..self.clone() }
    }

    /// Returns the rank that decides between two layers: the higher version wins, and a file wins
    /// over none.
    #[must_use]
    pub fn rank(&self) -> (u64, bool) {
        (self.version, !self.is_empty())
    }
}

/// Removes the interface of a server, which may be another one in each server's file.
pub(super) fn drop_interface(server: &mut Value) {
    if let Some(Value::Object(settings)) = server.get_mut("config") {
        settings.remove("interface");
        if settings.is_empty()
            && let Some(server) = server.as_object_mut()
        {
            server.remove("config");
        }
    }
}

/// Hashes a file without its interfaces, because each server's file has its own.
fn hash_without_interfaces(version: u64, mut root: Value) -> u64 {
    if let Some(Value::Object(servers)) = root.get_mut("servers") {
        for server in servers.values_mut() {
            drop_interface(server);
        }
    }
    let mut hasher = blake3::Hasher::new_derive_key("flip catalog file v1");
    finalize_u64(hasher.update(&version.to_be_bytes()).update(canonical_json(&root).as_bytes()))
}

/// Splits a file into its entries.
fn split_into_parts(root: &Value, global_key: GlobalKey) -> Option<FileParts> {
    let mut root = root.as_object()?.clone();
    let mut servers: Vec<(String, Arc<str>)> = Vec::new();
    if let Some(Value::Object(listed)) = root.remove("servers") {
        servers.extend(listed.into_iter().map(|(id, value)| (id, canonical_json(&value).into())));
    }

    let mut systems = Vec::new();
    let mut omits_global_script_items = false;
    if let Some(Value::Object(cluster)) = root.get_mut("cluster") {
        let listed = cluster.remove("system").or_else(|| cluster.remove("systems"));
        if let Some(Value::Object(listed)) = listed {
            for (name, value) in &listed {
                let (system, omits_items) = split_system(name, value, global_key);
                systems.push(system);
                omits_global_script_items |= omits_items;
            }
        }
    }

    // The rest of the file is the cluster's settings.
    let cluster: Arc<str> = canonical_json(&Value::Object(root)).into();
    let mut by_key = SortedMap::from([(CatalogKey::Cluster, cluster)]);
    for (id, value) in &servers {
        by_key.insert(CatalogKey::Server(id.clone()), Arc::clone(value));
    }
    for FileLayerSystem { name, value, items } in &systems {
        by_key.insert(CatalogKey::System(name.clone()), Arc::clone(value));
        for (item, value) in items {
            by_key.insert(CatalogKey::Item(name.clone(), item.clone()), Arc::clone(value));
        }
    }
    Some(FileParts { servers, systems, by_key, omits_global_script_items })
}

fn is_global(item: &Value) -> bool {
    item.get("global").is_some_and(|global| *global == true)
}

/// Splits a system into its settings and its items. Also returns whether global items of scripts
/// were left out.
fn split_system(name: &str, value: &Value, global_key: GlobalKey) -> (FileLayerSystem, bool) {
    let mut value = value.clone();
    let data = value.as_object_mut().and_then(|system| system.shift_remove("data"));
    let is_ip = config::is_ip_in_json(name, &value);

    let mut items: Vec<(String, Arc<str>)> = Vec::new();
    let mut names = BTreeSet::new();
    let mut omits_global_script_items = false;
    for item in data.as_ref().and_then(Value::as_array).into_iter().flatten() {
        // A global item gets into a cluster's catalog only when the federation assigns it there.
        if is_global(item) && (is_ip || global_key == GlobalKey::GivesItemToFederation) {
            omits_global_script_items |= !is_ip;
            continue;
        }
        // If two items have one name, the first one counts, as in the file.
        if let Some(item_name) = item_name(item, is_ip)
            && names.insert(item_name.clone())
        {
            items.push((item_name, canonical_json(item).into()));
        }
    }

    let value = canonical_json(&value).into();
    (FileLayerSystem { name: name.to_owned(), value, items }, omits_global_script_items)
}

/// Returns the name of an entry of `data`; none if the entry is invalid.
pub(super) fn item_name(value: &Value, is_ip: bool) -> Option<String> {
    config::item_name(&value.to_string(), is_ip)
}

/// Returns a JSON text that is equal for equal values: without white space, and with sorted keys,
/// except for servers and systems, whose order matters.
pub(super) fn canonical_json(value: &Value) -> String {
    let mut value = value.clone();
    sort_keys(&mut value, &[]);
    value.to_string()
}

/// Sorts the keys of all objects for [`canonical_json`]. `path` has the keys above `value`.
fn sort_keys(value: &mut Value, path: &[&str]) {
    let Value::Object(object) = value else { return value.sort_all_objects() };
    if !matches!(path, ["servers"] | ["cluster", "system" | "systems"]) {
        object.sort_keys();
    }
    for (key, value) in object {
        sort_keys(value, &[path, &[key.as_str()]].concat());
    }
}

/// Parses the value of an entry. It is valid JSON, because it was read as such before or written by
/// this program.
pub(super) fn parse_value(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}
