//! Splits a config file into two parts. The [`FileLayer`] has the settings of the whole cluster: it
//! is the base layer of the catalog, and is replicated to all servers. [`LocalSettings`] apply only
//! to the server that read the file, and never leave it.
//!
//! The catalog is the cluster's replicated config. `open` splits the file at a start, and
//! `LocalSettings::read` at a reload. The file of a server that joins lists no servers, so its file
//! layer is empty, and the server gets the layer from the cluster.
//!
//! A *global item* (`"global": true`) belongs to a federation of several clusters. It stays in the
//! text of the layer, but is no entry of the catalog until the federation assigns it to this
//! cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};

use super::bootstrap::BootstrapSettings;
use super::entry::CatalogKey;
use crate::base::hash::finalize_u64;
use crate::base::limits;
use crate::config::{
    self, ClusterKey, ConfigOverrides, ConfigProblem, ConfigSource, LOCAL_KEYS, ResolvedHosts, SeedAddress,
};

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
}

/// The content in parts, in listed order. Values are JSON texts.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct FileParts {
    pub servers: Vec<(String, Arc<str>)>,
    pub systems: Vec<FileLayerSystem>,
    /// All entries by key.
    pub by_key: BTreeMap<CatalogKey, Arc<str>>,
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

/// The settings that a config file or the command line has for its own server only.
#[derive(Clone, Debug)]
pub struct LocalSettings {
    /// Id of this server.
    pub id: String,
    /// The cluster's key. It is derived once.
    pub key: ClusterKey,
    /// True if the file is that of a server that joins.
    pub(crate) joins: bool,
    /// True if the file lists the servers, and has `"reload": "merge"`.
    pub(crate) merges: bool,
    /// The [`LOCAL_KEYS`] of the file, except for secrets and the id.
    pub(super) top_level_keys: Map<String, Value>,
    /// The `top_level_keys` with which the daemon was started; none until the first reload.
    keys_at_start: Option<Map<String, Value>>,
    /// The `interface` in this server's `config`, from its own file.
    pub(super) interface: Option<Value>,
    pub(super) scripts: Vec<ResolvedScript>,
    /// The old address of this server, which the others may still use, and the one at which it
    /// listens now; none if it has not moved.
    pub(super) address_change: Option<(SocketAddr, SocketAddr)>,
    /// Addresses at which members may be, beside those in the cluster's config.
    pub(super) seed_addresses: Vec<SocketAddr>,
    /// The seeds that the server was started with.
    pub(crate) seeds: Vec<SeedAddress>,
    /// The resolved addresses of the host names in the cluster's config.
    pub(super) resolved_hosts: ResolvedHosts,
    pub(crate) bootstrap: Option<BootstrapSettings>,
    /// None in a daemon.
    pub(crate) library: Option<LibrarySettings>,
}

/// The local settings that only the library has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LibrarySettings {
    /// How long missing voters must be absent from DNS before the others go on without them.
    pub(crate) recover_after: Option<Duration>,
    /// True if the member has no socket, so that no other one has ever known it.
    pub(crate) is_standalone: bool,
}

/// A script name and the file that was found for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedScript {
    name: String,
    found: ScriptResolution,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ScriptResolution {
    Body,
    Functions(Vec<String>),
    Missing(String),
    Invalid(String),
}

impl ResolvedScript {
    /// Copies the result of a search for a script.
    #[must_use]
    pub fn of(script: &config::NamedScript<'_>) -> Self {
        let found = match script.found {
            config::ScriptFileStatus::Body => ScriptResolution::Body,
            config::ScriptFileStatus::Functions(names) => ScriptResolution::Functions(names.to_vec()),
            config::ScriptFileStatus::Missing(place) => ScriptResolution::Missing(place.to_owned()),
            config::ScriptFileStatus::Wrong(why) => ScriptResolution::Invalid(why.to_owned()),
        };
        Self { name: script.name.to_owned(), found }
    }

    fn as_script(&self) -> config::NamedScript<'_> {
        let found = match &self.found {
            ScriptResolution::Body => config::ScriptFileStatus::Body,
            ScriptResolution::Functions(names) => config::ScriptFileStatus::Functions(names),
            ScriptResolution::Missing(place) => config::ScriptFileStatus::Missing(place),
            ScriptResolution::Invalid(why) => config::ScriptFileStatus::Wrong(why),
        };
        config::NamedScript { name: &self.name, found }
    }
}

impl LocalSettings {
    /// Returns the settings of a server without a config file. It knows only its id and the
    /// cluster's key.
    #[must_use]
    pub fn alone(id: &str, key: ClusterKey) -> Self {
        Self {
            id: id.to_owned(),
            key,
            joins: false,
            merges: false,
            top_level_keys: Map::new(),
            keys_at_start: None,
            interface: None,
            scripts: Vec::new(),
            address_change: None,
            seed_addresses: Vec::new(),
            seeds: Vec::new(),
            resolved_hosts: ResolvedHosts::default(),
            bootstrap: None,
            library: None,
        }
    }

    /// Returns the settings for a new cluster, if the file has `bootstrap_expect`.
    #[must_use]
    pub const fn bootstrap(&self) -> Option<&BootstrapSettings> {
        self.bootstrap.as_ref()
    }

    /// Returns whether this server's file is an edit of the running config (`"reload": "merge"`).
    #[doc(hidden)]
    #[must_use]
    pub const fn merges_file(&self) -> bool {
        self.merges
    }

    /// Adds the scripts that this server found.
    #[must_use]
    pub fn with_scripts(mut self, scripts: Vec<ResolvedScript>) -> Self {
        self.scripts = scripts;
        self
    }

    /// Returns whether the others may look for this server at another address than it has.
    pub(crate) const fn has_moved(&self) -> bool {
        self.address_change.is_some()
    }

    /// Returns addresses at which members may be, beside those in the cluster's config.
    pub(crate) fn seed_addresses(&self) -> &[SocketAddr] {
        &self.seed_addresses
    }

    /// Adds addresses at which members may be, beside those in the cluster's config.
    #[must_use]
    pub fn with_members(mut self, members: Vec<SocketAddr>) -> Self {
        self.seed_addresses = members;
        self
    }

    /// Returns the resolved addresses of the host names in the cluster's config.
    #[must_use]
    pub const fn answers(&self) -> &ResolvedHosts {
        &self.resolved_hosts
    }

    /// Sets the resolved addresses of the host names in the cluster's config.
    #[must_use]
    pub fn with_answers(mut self, answers: ResolvedHosts) -> Self {
        self.resolved_hosts = answers;
        self
    }

    pub(crate) fn set_resolved_hosts(&mut self, answers: &ResolvedHosts) {
        self.resolved_hosts.clone_from(answers);
    }

    /// Returns the scripts that this server found.
    #[must_use]
    pub fn resolved_scripts(&self) -> &[ResolvedScript] {
        &self.scripts
    }

    /// Returns the keys that have changed since the daemon started. They take effect at its next
    /// start.
    pub(crate) fn pending_restart(&self) -> Vec<&'static str> {
        let Some(at_start) = &self.keys_at_start else { return Vec::new() };
        LOCAL_KEYS
            .iter()
            .copied()
            .filter(|name| self.top_level_keys.get(*name) != at_start.get(*name))
            .collect()
    }

    /// Returns the end of an answer that names those keys; empty if there are none.
    #[doc(hidden)]
    #[must_use]
    pub fn restart_note(&self) -> String {
        match self.pending_restart().as_slice() {
            [] => String::new(),
            keys => format!("; restart the daemon to apply: {}", keys.join(", ")),
        }
    }

    pub(super) fn scripts(&self) -> Vec<config::NamedScript<'_>> {
        self.scripts.iter().map(ResolvedScript::as_script).collect()
    }

    /// Splits a config file, which must be valid for this server. The file of a server that joined
    /// has no settings for the cluster.
    ///
    /// # Errors
    /// All problems of the file.
    pub fn read(&self, source: &ConfigSource<'_>) -> Result<(FileLayer, Self), Vec<ConfigProblem>> {
        let scripts = self.scripts();
        let overrides =
            ConfigOverrides { id: Some(&self.id), scripts: &scripts, ..ConfigOverrides::default() };
        if config::is_join_config(source.text) {
            config::load_join_config_with_key(source, &overrides, &self.key)?;
        } else {
            config::load_with_key(source, &overrides, &self.key)?;
        }

        let (file, mut local) = split(source.text, &self.id, self.key.clone(), self.scripts.clone());
        // These settings describe the running process and not its file, so they outlast a reload.
        local.keys_at_start = Some(self.keys_at_start.as_ref().unwrap_or(&self.top_level_keys).clone());
        local.address_change = self.address_change;
        local.seed_addresses.clone_from(&self.seed_addresses);
        local.resolved_hosts.clone_from(&self.resolved_hosts);
        Ok((file, local))
    }
}

/// Splits the text of a config file that was loaded without an error.
#[must_use]
pub fn open(
    text: &str,
    loaded: &config::Config,
    scripts: &[config::NamedScript<'_>],
) -> (FileLayer, LocalSettings) {
    let scripts = scripts.iter().map(ResolvedScript::of).collect();
    split(text, &loaded.my().id, loaded.key.clone(), scripts)
}

fn split(text: &str, id: &str, key: ClusterKey, scripts: Vec<ResolvedScript>) -> (FileLayer, LocalSettings) {
    let mut local = LocalSettings::alone(id, key).with_scripts(scripts);
    let Some(Value::Object(mut root)) = config::to_json(text) else { return (FileLayer::default(), local) };

    local.merges = config::ReloadMode::of(&root) == config::ReloadMode::Merge;
    let version = root.remove("version").and_then(|version| version.as_u64()).unwrap_or_default();
    for name in LOCAL_KEYS.iter().copied() {
        if let Some(value) = root.remove(name)
            && !["id", "key", "key_file", "$schema", "reload"].contains(&name)
        {
            local.top_level_keys.insert(name.to_owned(), value);
        }
    }

    // The key `bind` is valid only in the file of a server that joins.
    if root.contains_key(config::BIND) {
        local.joins = true;
        local.interface = root.remove("interface");
        local.bootstrap = BootstrapSettings::of(root);
        return (FileLayer::default(), local);
    }

    let own = root.get("servers").and_then(|servers| servers.get(id));
    local.interface = own.and_then(|own| own.get("config")?.get("interface")).cloned();
    let file = FileLayer::new(version, &Value::Object(root)).unwrap_or_default();
    (file.localized(&local), local)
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

        let parts = split_into_parts(&root, true)?;
        let hash = hash_without_interfaces(version, root);
        Some(Self { version, hash, text: text.into(), parts: Arc::new(parts) })
    }

    /// Returns the file as this server reads it. A layer is first split as if there were a
    /// federation. On a server without a federation, the key `global` on an item of a script is
    /// only a setting for that script, so those items are put back.
    pub(crate) fn localized(&self, local: &LocalSettings) -> Self {
        let mut file = self.clone();
        if self.parts.omits_global_script_items
            && !local.top_level_keys.contains_key("federation")
            && let Some(parts) =
                serde_json::from_str(&self.text).ok().and_then(|root| split_into_parts(&root, false))
        {
            file.parts = Arc::new(parts);
        }
        file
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
    pub(crate) fn value(&self, key: &CatalogKey) -> Option<Arc<str>> {
        self.parts.by_key.get(key).cloned()
    }

    /// Returns the keys of all entries: the cluster's settings, the servers, and each system before
    /// its items.
    pub(super) fn keys_in_order(&self) -> impl Iterator<Item = CatalogKey> {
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

/// Splits a file. `federated` is true if global items of scripts belong to a federation.
fn split_into_parts(root: &Value, federated: bool) -> Option<FileParts> {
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
                let (system, omits_items) = split_system(name, value, federated);
                systems.push(system);
                omits_global_script_items |= omits_items;
            }
        }
    }

    // The rest of the file is the cluster's settings.
    let cluster: Arc<str> = canonical_json(&Value::Object(root)).into();
    let mut by_key = BTreeMap::from([(CatalogKey::Cluster, cluster)]);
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
fn split_system(name: &str, value: &Value, federated: bool) -> (FileLayerSystem, bool) {
    let mut value = value.clone();
    let data = value.as_object_mut().and_then(|system| system.shift_remove("data"));
    let is_ip = is_ip(name, &value);

    let mut items: Vec<(String, Arc<str>)> = Vec::new();
    let mut names = BTreeSet::new();
    let mut omits_global_script_items = false;
    for item in data.as_ref().and_then(Value::as_array).into_iter().flatten() {
        // A global item gets into a cluster's catalog only when the federation assigns it there.
        if is_global(item) && (is_ip || federated) {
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

/// Returns the handler of a system with this name and these settings.
pub(super) fn alive_handler(name: &str, system: &Value) -> String {
    // An array has a program and its arguments.
    let alive = system.get("alive").map(|alive| alive.get(0).unwrap_or(alive));
    config::alive_name_or_default(name, alive.and_then(Value::as_str))
}

/// Returns whether the items of a system with this name and these settings are addresses.
pub(super) fn is_ip(name: &str, system: &Value) -> bool {
    alive_handler(name, system) == config::HANDLERS[0].0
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
