//! The config as written. Types and ranges of single values are checked; references between them
//! are not.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use jsonc_parser::ast::Value;

use super::admin::{self, AdminConfig};
use super::bounds;
use super::constraints::{self, ParsedConstraints};
use super::federation::{self, FederationConfig};
use super::hooks::{self, ParsedHooks};
use super::pool::{self, EtcdPool};
use super::privileges::{self, ParsedPrivileges};
use super::problem::Problems;
use super::programs;
use super::raw::{self, Fields, JsonEntry, JsonNode, abbreviate};
use super::rows::GivenKeys;
use super::scripts::{self, ParsedLua};
use super::source::{LocatedValue, SourceLocation};
use super::{
    Check, ClusterRules, DEFAULT_PORT, Executable, HostName, ItemPolicy, LogLevel, Profile,
    StartStopCommands, SystemKind, Timing, checks, ip, policy,
};

/// The places of the reference that describe the top of a file.
const TOP_LEVEL_SECTIONS: &[&str] = &["cluster-wide", "timings", "local"];
pub(super) const LOG_LEVELS: [(&str, LogLevel); 5] = [
    ("debug", LogLevel::Debug),
    ("info", LogLevel::Info),
    ("warning", LogLevel::Warning),
    ("error", LogLevel::Error),
    ("fatal", LogLevel::Fatal),
];
const SYSTEM_KINDS: [(&str, SystemKind); 4] = [
    ("shard", SystemKind::Shard),
    ("sharded", SystemKind::Shard),
    ("replicate", SystemKind::Replicate),
    ("replicated", SystemKind::Replicate),
];

/// The content of a file.
#[derive(Debug)]
pub(super) struct ParsedConfig {
    pub at: SourceLocation,
    pub id: Option<LocatedValue<String>>,
    pub quorum: Option<LocatedValue<u64>>,
    /// True if the key is in the file, even if its value was refused.
    pub quorum_given: bool,
    pub voters: Option<LocatedValue<Vec<LocatedValue<String>>>>,
    pub profile: Option<LocatedValue<Profile>>,
    pub timing: Timing,
    pub rules: ClusterRules,
    pub lease: Option<LocatedValue<Duration>>,
    pub witness: Option<LocatedValue<IpAddr>>,
    pub key: Option<LocatedValue<String>>,
    /// True if the key is in the file, even if its value was refused.
    pub key_given: bool,
    pub key_file: Option<LocatedValue<String>>,
    pub cluster_id: String,
    pub log_level: LogLevel,
    pub servers_at: SourceLocation,
    pub servers: Vec<ParsedServer>,
    pub config: Vec<ParsedSetting>,
    pub script_uses: Vec<scripts::ScriptUse>,
    /// The settings in `cluster` for all systems.
    pub hooks: ParsedHooks,
    pub systems: Vec<ParsedSystem>,
    pub lua: ParsedLua,
    pub privileges: ParsedPrivileges,
    pub admin: Option<AdminConfig>,
    pub federation: Option<LocatedValue<FederationConfig>>,
}

/// Largest number of networks between the servers.
const MAX_NETWORKS: usize = 4;

/// An entry of `servers`.
#[derive(Debug)]
pub(super) struct ParsedServer {
    pub id: LocatedValue<String>,
    /// None if it was refused, or if there is a host name instead.
    pub ip: Option<LocatedValue<IpAddr>>,
    /// Its addresses in further networks.
    pub extra_ips: Vec<LocatedValue<IpAddr>>,
    pub host: Option<HostName>,
    pub port: u16,
    pub priority: u64,
    pub systems: Vec<LocatedValue<String>>,
    pub config: Vec<ParsedSetting>,
}

/// An entry of `cluster.system`.
#[derive(Debug)]
pub(super) struct ParsedSystem {
    pub name: LocatedValue<String>,
    pub alive: Option<LocatedValue<String>>,
    pub down: Option<LocatedValue<String>>,
    /// The first arguments of these two, if they are programs.
    pub args: [Vec<String>; 2],
    pub notify: Option<Arc<Executable>>,
    pub pool: Option<LocatedValue<Arc<EtcdPool>>>,
    pub kind: SystemKind,
    /// Ids of the servers that may hold its items.
    pub servers: Option<Vec<LocatedValue<String>>>,
    pub policy: ItemPolicy,
    /// The places of the keys of its policy.
    pub given_keys: GivenKeys,
    /// The inner `None` means for ever.
    pub on_daemon_death: Option<LocatedValue<Option<Duration>>>,
    pub arp_witness: Option<LocatedValue<Duration>>,
    pub checks: Vec<Check>,
    pub hooks: ParsedHooks,
    pub config: Vec<ParsedSetting>,
    pub items: Vec<ParsedItem>,
    pub trial: TrialMode,
}

/// An entry of a system's `data`.
#[derive(Debug)]
pub(super) struct ParsedItem {
    pub name: LocatedValue<String>,
    pub constraints: ParsedConstraints,
    /// Its own rules, and those of its system where it has none.
    pub policy: ItemPolicy,
    /// The places of its own rules.
    pub given_keys: GivenKeys,
    pub checks: Vec<Check>,
    pub notify: Option<Arc<Executable>>,
    /// True if it came from the pool of its system.
    pub from_pool: bool,
    pub global: bool,
    /// The whole object, if it has more keys than flip reads.
    pub hook_settings: Option<serde_json::Map<String, serde_json::Value>>,
    /// Its addresses, in an `ip` system.
    pub addresses: Vec<ip::item::ParsedAddress>,
    pub first: Option<LocatedValue<Arc<[StartStopCommands]>>>,
    /// The hardware address of its own link.
    pub mac: Option<LocatedValue<ip::mac::ParsedMac>>,
}

impl ParsedItem {
    /// Returns an item with a name and the rules of its system.
    pub(super) fn plain(
        name: LocatedValue<String>,
        parts: Vec<ip::item::ParsedAddress>,
        policy: ItemPolicy,
    ) -> Self {
        Self {
            name,
            constraints: ParsedConstraints::default(),
            policy,
            given_keys: GivenKeys::default(),
            checks: Vec::new(),
            notify: None,
            from_pool: false,
            global: false,
            hook_settings: None,
            addresses: parts,
            first: None,
            mac: None,
        }
    }
}

/// An entry of a `config`.
#[derive(Debug)]
pub(super) struct ParsedSetting {
    pub key: LocatedValue<String>,
    pub value: LocatedValue<serde_json::Value>,
}

/// Reads a file's root value. Values that are refused are reported and left out.
pub(super) fn read(root: &JsonNode, problems: &mut Problems) -> Option<ParsedConfig> {
    problems.text.redact(raw::secret_spans(root.value));
    let fields = root.fields("an object with the key `servers`", TOP_LEVEL_SECTIONS, problems)?;
    let servers = read_servers(root, fields.get("servers"), problems);
    Some(read_with_servers(root, &fields, servers, problems))
}

/// Reads everything but the servers.
pub(super) fn read_with_servers(
    root: &JsonNode,
    fields: &Fields,
    servers: Vec<ParsedServer>,
    problems: &mut Problems,
) -> ParsedConfig {
    let servers_at = fields.get("servers").map_or_else(|| root.at.clone(), |node| node.at.clone());
    let quorum = fields.get("quorum");
    let voters = fields.get("voters").and_then(|node| {
        let names = node.elements("an array of server ids", problems)?;
        let names = names.iter().filter_map(|name| name.text("a server id", problems)).collect();
        Some(node.spanned(names))
    });
    if let Some(node) = fields.get("version") {
        // The catalog interprets it.
        node.integer("the version of this file", bounds::VERSION, problems);
    }
    let lua = scripts::read(fields, problems);
    let privileges = privileges::read(fields, problems);
    let admin = admin::read(fields, problems);
    let federation = federation::read(fields, problems);
    let (config, hooks, systems) =
        fields.get("cluster").map(|n| read_cluster(n, problems)).unwrap_or_default();
    let profile = fields.get("profile").and_then(|node| node.one_of(&Profile::NAMES, problems));
    let mut timing = profile.as_ref().map_or(Profile::Balanced, |given| given.value).timing(servers.len());
    timing.read(fields, problems);
    let mut rules = ClusterRules::default();
    rules.read(fields, problems);
    ParsedConfig {
        at: root.at.clone(),
        id: fields.get("id").and_then(|node| node.text("the id of one of the servers", problems)),
        quorum: quorum.and_then(|node| read_quorum(node, problems)),
        quorum_given: quorum.is_some(),
        voters,
        profile,
        timing,
        rules,
        lease: fields.get("lease").and_then(|node| policy::read_lease(node, problems)),
        witness: fields.get("witness").and_then(|node| policy::read_witness(node, problems)),
        key: fields.get("key").and_then(|node| read_key(node, problems)),
        key_given: fields.get("key").is_some(),
        key_file: fields.get("key_file").and_then(|node| node.text("the path of a file", problems)),
        cluster_id: fields
            .get("cluster_id")
            .and_then(|node| read_cluster_id(node, problems))
            .unwrap_or_else(|| "flip".into()),
        log_level: fields
            .get("log_level")
            .and_then(|node| node.one_of(&LOG_LEVELS, problems))
            .map_or(LogLevel::Info, |level| level.value),
        servers_at,
        servers,
        config,
        hooks,
        script_uses: scripts::find_uses(root),
        systems,
        lua,
        privileges,
        admin,
        federation,
    }
}

/// Checks a name that is used on the wire, in paths and on command lines.
pub(super) fn check_name(name: &LocatedValue<String>, what: &str, problems: &mut Problems) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if (1..=bounds::NAME_LENGTH).contains(&name.value.chars().count()) && name.value.chars().all(allowed) {
        return true;
    }
    let message = format!(
        "found \"{}\", expected {what}: 1 to {} of the characters A-Z a-z 0-9 . _ -",
        abbreviate(&name.value),
        bounds::NAME_LENGTH,
    );
    problems.error(&name.at, message);
    false
}

/// Reads any whole number, because the valid range depends on the voters, which are not known here.
fn read_quorum(node: &JsonNode, problems: &mut Problems) -> Option<LocatedValue<u64>> {
    if let Value::NumberLit(number) = node.value
        && let Ok(value) = number.value.parse()
    {
        return Some(node.spanned(value));
    }
    node.integer("a number of voters", 1..=bounds::SERVERS as u64, problems)
}

/// Like [`JsonNode::text`], but a message about the key does not repeat it.
fn read_key(node: &JsonNode, problems: &mut Problems) -> Option<LocatedValue<String>> {
    let Value::StringLit(text) = node.value else {
        let help = "`flip keygen` prints a key; put it into double quotes";
        problems.error_with_help(&node.at, "expected a string of 64 hexadecimal digits", help);
        return None;
    };
    if text.value.len() > bounds::PASSPHRASE {
        let message =
            format!("the key has {} bytes, expected at most {}", text.value.len(), bounds::PASSPHRASE);
        problems.error_with_help(
            &node.at,
            message,
            "use 64 hexadecimal digits, as `flip keygen` prints them",
        );
        return None;
    }
    Some(node.spanned(text.value.clone().into_owned()))
}

fn read_cluster_id(node: &JsonNode, problems: &mut Problems) -> Option<String> {
    let id = node.text("a name for the cluster", problems)?;
    check_name(&id, "a name for the cluster", problems).then_some(id.value)
}

fn read_servers(root: &JsonNode, node: Option<&JsonNode>, problems: &mut Problems) -> Vec<ParsedServer> {
    const EXAMPLE: &str = "for instance \"servers\": {\"web1\": {\"ip\": \"10.0.0.1\"}}";
    let Some(node) = node else {
        problems.error_with_help(
            &root.at,
            "found no key `servers`, expected all servers of the cluster",
            EXAMPLE,
        );
        return Vec::new();
    };
    let Some(entries) = node.entries("an object with one entry for each server", problems) else {
        return Vec::new();
    };
    if entries.is_empty() {
        problems.error_with_help(&node.at, "found no server, expected at least one", EXAMPLE);
    }
    if entries.len() > bounds::SERVERS {
        let message = format!("found {} servers, expected at most {}", entries.len(), bounds::SERVERS);
        problems.error(&node.at, message);
        return Vec::new();
    }
    entries.iter().map(|entry| read_server(entry, problems)).collect()
}

fn read_server(entry: &JsonEntry, problems: &mut Problems) -> ParsedServer {
    let mut server = ParsedServer::new(owned_key(entry), problems);
    let Some(fields) = entry.node.fields("an object with the key `ip`", &["servers"], problems) else {
        return server;
    };
    match fields.get("ip") {
        Some(node) => match HostName::read(node) {
            Some(name) => server.host = Some(name),
            None => server.read_addresses(node, problems),
        },
        None => problems.error_with_help(
            &entry.key.at,
            format!(
                "server `{}` has no `ip`, expected the address of its daemon",
                abbreviate(entry.key.value)
            ),
            "add for instance \"ip\": \"10.0.0.1\"",
        ),
    }
    server.read_common(&fields, problems);
    server.config = read_config(fields.get("config"), problems);
    server
}

impl ParsedServer {
    /// Returns a server with an id and no settings.
    pub(super) fn new(id: LocatedValue<String>, problems: &mut Problems) -> Self {
        check_name(&id, "the id of a server", problems);
        let (systems, config) = (Vec::new(), Vec::new());
        Self {
            id,
            ip: None,
            host: None,
            extra_ips: Vec::new(),
            port: DEFAULT_PORT,
            priority: u64::MAX,
            systems,
            config,
        }
    }

    /// Reads its address, or its addresses in several networks.
    pub(super) fn read_addresses(&mut self, node: &JsonNode, problems: &mut Problems) {
        let Value::Array(_) = node.value else {
            self.ip = ip::read_server_address(node, problems);
            return;
        };
        let all = node.elements("the addresses of a server", problems).unwrap_or_default();
        if all.is_empty() || all.len() > MAX_NETWORKS {
            let message = format!("found {} addresses, expected 1 to {MAX_NETWORKS}", all.len());
            problems.error_with_help(
                &node.at,
                message,
                "name one address for each network between the servers",
            );
            return;
        }
        let mut read = all.iter().map(|node| ip::read_server_address(node, problems));
        self.ip = read.next().flatten();
        self.extra_ips = read.flatten().collect();
    }

    /// Reads its port, priority and systems.
    pub(super) fn read_common(&mut self, fields: &Fields, problems: &mut Problems) {
        let port = fields.get("port").and_then(|node| node.integer("a port", bounds::PORT, problems));
        self.port = port.and_then(|port| u16::try_from(port.value).ok()).unwrap_or(self.port);
        let priority = fields
            .get("priority")
            .and_then(|node| node.integer("a whole number (lower is first)", bounds::PRIORITY, problems));
        self.priority = priority.map_or(self.priority, |priority| priority.value);
        if let Some(node) = fields.get_with_alias("systems", "system", problems) {
            let names = match node.value {
                Value::StringLit(_) => vec![node.clone()],
                _ => node.elements("an array of system names", problems).unwrap_or_default(),
            };
            self.systems =
                names.iter().filter_map(|name| name.text("the name of a system", problems)).collect();
        }
    }
}

fn read_cluster(
    node: &JsonNode,
    problems: &mut Problems,
) -> (Vec<ParsedSetting>, ParsedHooks, Vec<ParsedSystem>) {
    let Some(fields) = node.fields("an object with the key `system`", &["cluster"], problems) else {
        return Default::default();
    };
    let config = read_config(fields.get("config"), problems);
    let hooks = hooks::read_cluster_defaults(&fields, problems);
    let entries = fields
        .get_with_alias("system", "systems", problems)
        .map(|node| (node, node.entries("an object with one entry for each system", problems)));
    let Some((node, Some(entries))) = entries else {
        return (config, hooks, Vec::new());
    };
    if entries.len() > bounds::SYSTEMS {
        let message = format!("found {} systems, expected at most {}", entries.len(), bounds::SYSTEMS);
        problems.error(&node.at, message);
        return (config, hooks, Vec::new());
    }
    (config, hooks, entries.iter().map(|entry| read_system(entry, problems)).collect())
}

fn read_system(entry: &JsonEntry, problems: &mut Problems) -> ParsedSystem {
    let mut system = ParsedSystem {
        name: owned_key(entry),
        alive: None,
        down: None,
        args: Default::default(),
        notify: None,
        pool: None,
        kind: SystemKind::Shard,
        servers: None,
        policy: ItemPolicy::default(),
        given_keys: GivenKeys::default(),
        on_daemon_death: None,
        arp_witness: None,
        checks: Vec::new(),
        hooks: ParsedHooks::default(),
        config: Vec::new(),
        items: Vec::new(),
        trial: TrialMode::Off,
    };
    check_name(&system.name, "the name of a system", problems);
    let expected = "an object with keys like `type` and `data`";
    let Some(fields) = entry.node.fields(expected, &["systems"], problems) else {
        return system;
    };
    (system.alive, system.args[0]) = programs::read_handler(fields.get("alive"), problems);
    (system.down, system.args[1]) = programs::read_handler(fields.get("down"), problems);
    system.notify =
        fields.get("notify").and_then(|node| programs::read_executable(node, problems)).map(Arc::new);
    system.pool = fields.get("pool").and_then(|node| {
        let pool = pool::read(&system.name.value, node, problems)?;
        Some(node.spanned(Arc::new(pool)))
    });
    let kind = fields.get("type").and_then(|node| node.one_of(&SYSTEM_KINDS, problems));
    system.kind = kind.map_or(SystemKind::Shard, |kind| kind.value);
    system.servers =
        fields.get("servers").map(|node| constraints::read_names(node, "the id of a server", problems));
    system.given_keys = system.policy.read(&fields, problems);
    system.on_daemon_death =
        fields.get("on_daemon_death").and_then(|node| policy::read_on_daemon_death(node, problems));
    system.arp_witness = fields.get("arp_witness").and_then(|node| policy::read_arp_witness(node, problems));
    system.checks = fields.get("checks").map(|node| checks::read_checks(node, problems)).unwrap_or_default();
    system.hooks = hooks::read(&fields, problems);
    system.trial = fields.get("trial").map_or(TrialMode::Off, |node| read_trial(node, problems));
    system.config = read_config(fields.get("config"), problems);
    system.items = fields.get("data").map(|node| read_items(node, &system, problems)).unwrap_or_default();
    system
}

/// Which of two tools has the items (`trial`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrialMode {
    /// flip.
    Off,
    /// The other tool.
    On,
    /// Both, while one takes over from the other.
    Both,
}

fn read_trial(node: &JsonNode, problems: &mut Problems) -> TrialMode {
    if matches!(&node.value, Value::StringLit(text) if text.value == "both") {
        return TrialMode::Both;
    }
    match node.boolean(problems) {
        Some(given) if given.value => TrialMode::On,
        Some(_) | None => TrialMode::Off,
    }
}

fn read_items(node: &JsonNode, system: &ParsedSystem, problems: &mut Problems) -> Vec<ParsedItem> {
    let elements = node.elements("an array with one entry for each item", problems).unwrap_or_default();
    if elements.len() > bounds::ITEMS {
        let message = format!("found {} items, expected at most {}", elements.len(), bounds::ITEMS);
        problems.error_with_help(&node.at, message, "deal them to several systems");
        return Vec::new();
    }
    let read = if ip::is_ip(system) { ip::item::read } else { policy::read_named_item };
    elements.iter().filter_map(|element| read(element, system.policy, problems)).collect()
}

/// Returns the name of an entry of `data`.
pub(super) fn item_name(node: &JsonNode, is_ip: bool, problems: &mut Problems) -> Option<String> {
    let read = if is_ip { ip::item::read } else { policy::read_named_item };
    Some(read(node, ItemPolicy::default(), problems)?.name.value)
}

fn read_config(node: Option<&JsonNode>, problems: &mut Problems) -> Vec<ParsedSetting> {
    let entries = node.and_then(|node| node.entries("an object of settings", problems)).unwrap_or_default();
    let setting = |entry: &JsonEntry| {
        let value = entry.node.json(problems)?;
        Some(ParsedSetting { key: owned_key(entry), value: entry.node.spanned(value) })
    };
    entries.iter().filter_map(setting).collect()
}

fn owned_key(entry: &JsonEntry) -> LocatedValue<String> {
    LocatedValue { value: entry.key.value.to_owned(), at: entry.key.at.clone() }
}
