//! The part of a config file that applies only to the server that read it, and never leaves that
//! server: its id, the cluster's key, its scripts, and so on. The rest of the file is the
//! [`FileLayer`], which is replicated to all servers. `open` splits the file at a start, and
//! `LocalSettings::read` at a reload.
//!
//! A server that *joins* has a file that lists no servers, only seeds. Its file layer is empty, and
//! it gets the layer from the cluster.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};

use super::bootstrap::BootstrapSettings;
use super::file::FileLayer;
use crate::config::trust::TrustedPrograms;
use crate::config::{
    self, ClusterKey, ConfigOverrides, ConfigProblem, ConfigSource, LOCAL_KEYS, ResolvedHosts, SeedAddress,
};

/// The local keys that `LocalSettings::top_level_keys` leaves out: secrets, keys that have a field
/// of their own, and the hint for editors.
const DISCARDED_LOCAL_KEYS: [&str; 5] = ["id", "key", "key_file", "$schema", "reload"];

/// The settings that a config file or the command line has for its own server only.
#[derive(Clone, Debug)]
pub struct LocalSettings {
    /// Id of this server.
    pub id: String,
    /// The cluster's key. It is derived once.
    pub key: ClusterKey,
    /// True if the file is that of a server that joins.
    pub(crate) joins: bool,
    /// True if the file lists the servers. Its changes then become edits of the running config.
    pub(crate) lists_servers: bool,
    /// The [`LOCAL_KEYS`] of the file, except for secrets and the id.
    pub(super) top_level_keys: Map<String, Value>,
    /// The `top_level_keys` with which the daemon was started; none until the first reload.
    keys_at_start: Option<Map<String, Value>>,
    /// The `interface` in this server's `config`, from its own file.
    pub(super) interface: Option<Value>,
    /// The result of this server's search for each script.
    pub(super) scripts: Vec<ResolvedScript>,
    /// The old address of this server, which the others may still use, and the one at which it
    /// listens now; none if it has not moved.
    pub(super) address_change: Option<(SocketAddr, SocketAddr)>,
    /// Addresses at which members may be, beside those in the cluster's config. They are collected
    /// once, at the start, from the file, the state dir and a lookup of the seeds.
    pub(super) seed_addresses: Vec<SocketAddr>,
    /// The seeds as the file names them, before any lookup. The node takes them at its start, so a
    /// reload need not keep them.
    pub(crate) seeds: Vec<SeedAddress>,
    /// The resolved addresses of the host names in the cluster's config.
    pub(super) resolved_hosts: ResolvedHosts,
    /// The settings for a new cluster, if the file has `bootstrap_expect` and so allows the server
    /// to found one together with its seeds.
    pub(crate) bootstrap: Option<BootstrapSettings>,
    /// None unless the library has made this server's file from the settings of its builder.
    pub(crate) library: Option<LibrarySettings>,
    /// True if the server has no state dir, so that its vote ends with its process.
    #[doc(hidden)]
    pub is_stateless: bool,
    /// The priority that a program has given its server, until the catalog has it.
    #[doc(hidden)]
    pub priority: Option<u32>,
    /// The only programs that the config may name, in a cluster without a key.
    pub(super) trusted: Option<Arc<TrustedPrograms>>,
}

/// The local settings that only the library has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LibrarySettings {
    /// How long missing voters must be absent from DNS before the others go on without them.
    pub(crate) recover_after: Option<Duration>,
    /// True if the member refuses to vote.
    pub(crate) abstains: bool,
    /// True if the member has no socket, so that no other one has ever known it.
    pub(crate) is_standalone: bool,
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

/// Separates the local settings of a well-formed file from its file layer. The layer is empty if
/// the server joins.
fn split(text: &str, id: &str, key: ClusterKey, scripts: Vec<ResolvedScript>) -> (FileLayer, LocalSettings) {
    let mut local = LocalSettings::alone(id, key).with_scripts(scripts);
    let Some(Value::Object(mut root)) = config::to_json(text) else { return (FileLayer::default(), local) };

    let version = root.remove("version").and_then(|version| version.as_u64()).unwrap_or_default();
    for name in LOCAL_KEYS.iter().copied() {
        if let Some(value) = root.remove(name)
            && !DISCARDED_LOCAL_KEYS.contains(&name)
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

    local.lists_servers = true;
    let own = root.get("servers").and_then(|servers| servers.get(id));
    local.interface = own.and_then(|own| own.get("config")?.get("interface")).cloned();
    let file = FileLayer::new(version, &Value::Object(root)).unwrap_or_default();
    // The meaning of an item's key `global` depends on whether this server has the local key
    // `federation`. `localized` reads the layer accordingly.
    (file.localized(&local), local)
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
            lists_servers: false,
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
            is_stateless: false,
            priority: None,
            trusted: None,
        }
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
        let config = if config::is_join_config(source.text) {
            config::load_join_config_with_key(source, &overrides, &self.key)?.config
        } else {
            config::load_with_key(source, &overrides, &self.key)?.config
        };

        let (file, mut local) = split(source.text, &self.id, self.key.clone(), self.scripts.clone());
        local.trusted = self.trusted.as_ref().map(|_| Arc::new(TrustedPrograms::of(&config)));
        Ok((file, self.succeeded_by(local)))
    }

    /// Like [`LocalSettings::read`], but also accepts a file that is merged, and valid only
    /// together with the cluster's config. The merge then has to check it.
    #[doc(hidden)]
    #[must_use]
    pub fn read_for_merge(&self, source: &ConfigSource<'_>) -> Option<(FileLayer, Self)> {
        match self.read(source) {
            Ok(read) => Some(read),
            Err(problems) if ConfigProblem::are_all_mismatches(&problems) => {
                let (file, local) = split(source.text, &self.id, self.key.clone(), self.scripts.clone());
                (!file.is_empty()).then(|| (file, self.succeeded_by(local)))
            }
            Err(_) => None,
        }
    }

    /// Returns the settings of a reloaded file, with those of these settings that describe the
    /// running process and not its file.
    pub(crate) fn succeeded_by(&self, reloaded: Self) -> Self {
        let of_file = reloaded.trusted.clone().unwrap_or_default();
        Self {
            trusted: self.trusted.as_ref().map(|trusted| Arc::new(trusted.union(&of_file))),
            keys_at_start: Some(self.keys_at_start.as_ref().unwrap_or(&self.top_level_keys).clone()),
            is_stateless: self.is_stateless,
            priority: self.priority,
            address_change: self.address_change,
            seed_addresses: self.seed_addresses.clone(),
            resolved_hosts: self.resolved_hosts.clone(),
            ..reloaded
        }
    }

    /// Refuses each config with other programs than these and those of later files.
    #[doc(hidden)]
    pub fn trust_only(&mut self, programs: TrustedPrograms) {
        self.trusted = Some(Arc::new(programs));
    }

    /// Returns the only programs that the config may name; none if it may name any.
    #[doc(hidden)]
    #[must_use]
    pub fn trusted_programs(&self) -> Option<&TrustedPrograms> {
        self.trusted.as_deref()
    }

    /// Returns the settings for a new cluster, if the file has `bootstrap_expect`.
    #[must_use]
    pub const fn bootstrap(&self) -> Option<&BootstrapSettings> {
        self.bootstrap.as_ref()
    }

    /// Returns whether an operator writes this server's file. The library and a federation make
    /// theirs.
    pub(crate) const fn has_operator_file(&self) -> bool {
        (self.joins || self.lists_servers) && self.library.is_none()
    }

    /// Adds the scripts that this server found.
    #[must_use]
    pub fn with_scripts(mut self, scripts: Vec<ResolvedScript>) -> Self {
        self.scripts = scripts;
        self
    }

    /// Returns whether other settings leave this server's items as they are.
    pub(crate) fn is_same_for_items(&self, other: &Self) -> bool {
        self.interface == other.interface && self.scripts == other.scripts
    }

    /// Returns whether other settings give the same config from any catalog.
    pub(crate) fn is_same_for_config(&self, other: &Self) -> bool {
        let Self {
            id,
            key,
            top_level_keys,
            address_change,
            resolved_hosts,
            trusted,
            interface: _,
            scripts: _,
            // `compose` reads none of these.
            joins: _,
            lists_servers: _,
            keys_at_start: _,
            seed_addresses: _,
            seeds: _,
            bootstrap: _,
            library: _,
            is_stateless: _,
            priority: _,
        } = other;

        self.is_same_for_items(other)
            && (&self.id, &self.key, &self.top_level_keys) == (id, key, top_level_keys)
            && (&self.address_change, &self.resolved_hosts) == (address_change, resolved_hosts)
            && self.trusted == *trusted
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
            // Only a first witness may need a privilege that the daemon has dropped.
            .filter(|name| *name != "witness" || at_start.get(*name).is_none())
            .collect()
    }

    /// Returns the text that the answer to a reload ends with if some keys need a restart (see
    /// `pending_restart`); empty if none do.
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
}

/// A script name and the file that was found for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedScript {
    name: String,
    found: ScriptResolution,
}

/// An owned copy of [`config::ScriptFileStatus`].
#[derive(Clone, Debug, PartialEq, Eq)]
enum ScriptResolution {
    /// The script is the body of one hook, or of a plugin.
    Body,
    /// The script returns functions with these names.
    Functions(Vec<String>),
    /// There is no file at this path.
    Missing(String),
    /// The script has this error.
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
