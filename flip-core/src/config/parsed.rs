//! The first stage of loading: reads the JSON into a [`ParsedConfig`], which mirrors the file.
//! Types and ranges of single values are checked here; `resolve` checks the references between
//! them. `rows` explains the `settings!` macro.
//!
//! `read` is the entry. Each struct below stands for one object of the file:
//!
//! ```text
//! ParsedConfig            the top level, with ParsedTimings and LocalKeys
//!   servers.ID            ParsedServer
//!   cluster               ParsedCluster
//!     system.NAME         ParsedSystem: a list of items, and the handlers that bring them up
//!       data[N]           ParsedItem: one resource that fails over, such as a floating IP
//! ```
//!
//! A row such as `port: u16 = "port", PORT, "2201"` has the field, the key, the parser of the
//! value, and an example. Its doc comment is the key's text in the user's reference. A field
//! without a key is filled in by the functions below. An invalid value is added to `Problems` and
//! the field keeps its default, so that one run finds all errors.

use std::net::IpAddr;
use std::time::Duration;

use jsonc_parser::ast::Value;

use super::admin::{self, AdminConfig};
use super::constraints::{self, ParsedConstraints};
use super::edition::{self, EDITION, Edition, FIRST_EDITION};
use super::federation::{self, FederationConfig};
use super::forms::{
    Custom, FILE_PATH, Millis, OneOf, Optional, PORT, ReadLater, Text, WholeNumber, WithLocation,
};
use super::hooks::{self, CleanupKeys, ParsedHooks};
use super::ip::item::{IpItemKeys, ParsedAddress};
use super::join::{self, SeedAddress};
use super::pool::{self, ParsedPool};
use super::problem::Problems;
use super::programs::{self, ParsedHandler};
use super::raw::{Fields, JsonEntry, JsonNode, read_texts, read_valid};
use super::reference::name_syntax;
use super::rows::{GivenKeys, Settings, settings};
use super::scripts::{self, ParsedLua};
use super::source::{LocatedValue, SourceLocation};
use super::{
    Check, ClusterRules, DEFAULT_ORPHAN_TTL, DEFAULT_PORT, HostName, ItemPolicy, LogLevel, NamedScript,
    PrivilegeSettings, Profile, ReloadMode, SystemKind, Timing, bounds, checks, first, handlers, ip,
    named_item, policy, privileges, secrets,
};

/// The sections of the reference that describe the top of a file.
const TOP_LEVEL_SECTIONS: &[&str] = &["cluster-wide", "timings", "local"];
const LOG_LEVELS: [(&str, LogLevel); 5] = [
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

/// Largest number of networks between the servers.
const MAX_NETWORKS: usize = 4;

settings! {
    /// The content of a file.
    pub(super) struct ParsedConfig {
        /// The servers by id, at most {SERVERS}. Items are assigned to them [in the order of the
        /// file](#servers).
        servers: Vec<ParsedServer> = "servers", Custom("an object", read_servers),
            r#"{"web1": {"ip": "10.0.0.1"}, "web2": {"ip": "10.0.0.2"}}"#,
            required "all servers in the cluster";
        /// The systems with their items, and settings for all systems.
        cluster: ParsedCluster = "cluster", Custom("an object", read_cluster),
            r#"{"system": {"ip": {"config": {"interface": "eth0"}, "data": ["10.0.0.100"]}}}"#,
            default_text "no systems", default ParsedCluster::defaults();
        /// The version of this file. A file with a lower version than the cluster's is refused.
        /// With `"reload": "replace"`, raise it with
        /// [each change](operating.md#a-file-that-replaces-the-config).
        version: u64 = "version", Custom("a whole number", read_version), "7", default_json 0;
        /// Selects [better defaults](#editions). Set it in each new config.
        edition: Option<u64> = "edition", Optional(WholeNumber("an edition", FIRST_EDITION..=EDITION)), "2028";
        /// The servers that [vote](failover.md#voters) on whether a silent server is down.
        voters: Option<LocatedValue<Vec<LocatedValue<String>>>> = "voters",
            WithLocation(Custom("an array of server ids", read_voters)), r#"["web1", "web2", "vote"]"#,
            default_text "all servers; {LARGE_CLUSTER_VOTERS} voters in clusters of more than \
                {MAX_ALL_VOTING_SERVERS} servers";
        /// How many voters must find a server silent before it counts as down. With a lower number
        /// than the default, both sides of a split network may hold the same items. From edition
        /// 2028 on, such a number applies only while there are two voters.
        quorum: Option<LocatedValue<u64>> = "quorum",
            Optional(Custom("1 to the number of voters", read_quorum)), "2",
            default_text "more than half of the voters";

        timings: ParsedTimings, default ParsedTimings::defaults();
        local: LocalKeys, default LocalKeys::defaults();
        // The locations of the whole file and of `servers`, for messages about no particular key.
        at: SourceLocation;
        servers_at: SourceLocation;
        /// True if the file has `quorum`, even with an invalid value.
        quorum_given: bool;
        /// True if the file has `key`, even with an invalid value.
        key_given: bool;
        script_uses: Vec<scripts::ScriptUse>;
    }
}

settings! {
    /// The top-level keys for timings.
    pub(super) struct ParsedTimings {
        /// Sets all timings at once. `turbo` is for up to {MAX_TURBO_SERVERS} servers on one LAN.
        profile: Option<LocatedValue<Profile>> = "profile", WithLocation(OneOf(&Profile::NAMES)), r#""fast""#,
            default_json "balanced";
        // These defaults, for three servers, are those that the reference shows. When a file is
        // read, `read_timings_and_local_keys` replaces them by those of its profile and number of
        // servers.
        timing: Timing => flatten(Profile::Balanced.timing(3));
        rules: ClusterRules => flatten(ClusterRules::default());
        /// How long a server may hold an item with `"isolated": "drop"` before a majority must
        /// allow it again. When the server dies, the item [waits for this
        /// long](failover.md#leases). The default is 1.6 times `ping_timeout`. Where scripts
        /// release such items, it is {DEFAULT_LEASE_TTL}, and the least is {MIN_HOOK_LEASE_MS}.
        lease: Option<LocatedValue<Duration>> = "lease", WithLocation(policy::LeaseForm), "2000",
            default_json (Profile::Balanced.timing(3).lease().as_millis() as u64);
        /// A server that has stopped or is down for this long is
        /// [removed](operating.md#servers-that-come-and-go), and a voter that stops hands its vote over.
        forget_after: Option<Duration> = "forget_after", Optional(Millis(bounds::FORGET_AFTER)), "30000",
            default_text "never";
    }
}

settings! {
    /// The top-level keys that concern one server alone.
    pub(super) struct LocalKeys {
        /// Which server this is. `--id` overrides it.
        id: Option<LocatedValue<String>> = "id",
            WithLocation(Text("the id of one of the servers", "one of the ids in `servers`")), r#""web1""#,
            default_text "the host name, with or without its domain";
        /// The file with the key that all servers share; `flip keygen --out FILE` makes it. Without
        /// a key, anybody on the network can forge messages. `flip key` [changes
        /// it](operating.md#rotate-the-key) while the cluster runs.
        key_file: Option<LocatedValue<String>> = "key_file", WithLocation(FILE_PATH), r#""/etc/flip/key""#;
        /// The key itself, instead of a file. Any other text is taken as a passphrase, which
        /// somebody who records the traffic can try to guess.
        key: Option<LocatedValue<String>> = "key", Optional(Custom("64 hexadecimal digits", read_key)),
            r#""8f3c0b6d5e1a49c7a2d4f60b9e7c1835d6a0f2b84c9e3175608bdf2a4c7e9130""#,
            default_text "`key_file`";
        /// Separates clusters that share a key. It must be the same on all servers.
        cluster_id: String = "cluster_id", Custom(name_syntax(), read_cluster_id), r#""office""#,
            default_json "flip", default "flip".into();
        /// Members of the cluster, or the [seeds](operating.md#start-from-one-file) of a new one. A host
        /// name may resolve to several. If `servers` lists only this server, set `join` too. After
        /// a loss of its state directory, the server then joins again instead of bootstrapping a
        /// second cluster.
        seeds: Vec<SeedAddress> = "join",
            Custom("`\"HOST\"` or `\"HOST:PORT\"`, or an array of such addresses", join::read_seeds),
            r#"["flip.example.net", "10.0.0.2:2201"]"#, default_text "`--join`, which overrides it";
        /// With this key, a server that `servers` does not list [joins](kubernetes.md#nodes) through those
        /// that it does, and takes part in these systems.
        join_systems: Option<Vec<LocatedValue<String>>> = "join_systems",
            Optional(Custom("an array of system names", join::read_systems)), r#"["ip"]"#,
            default_text "such a server does not start";
        /// `merge`: a reload or a start applies [what was changed in the file](operating.md#the-config-file),
        /// and keeps what commands have done. `replace`: the file with the highest `version` replaces
        /// the previous one.
        reload: ReloadMode = "reload", OneOf(&ReloadMode::NAMES), r#""merge""#;
        /// The lowest level that is logged; `fatal` logs only the error that stops the daemon.
        /// `--log-level` overrides it.
        log_level: LogLevel = "log_level", OneOf(&LOG_LEVELS), r#""debug""#, default LogLevel::Info;
        /// An address that must answer before this server may declare another one down. For
        /// clusters of [two servers](failover.md#two-servers).
        witness: Option<LocatedValue<IpAddr>> = "witness",
            Optional(Custom("an object", policy::read_witness)), r#"{"ping": "10.0.0.254"}"#;
        /// Where the [HTTP API](api.md) and its page for browsers listen by TCP.
        admin: Option<AdminConfig> = "admin", Optional(Custom("an object", admin::read)),
            r#"{"listen": "127.0.0.1:7600"}"#;
        /// The name and the address of this cluster as a site of a [federation](federation.md).
        federation: Option<LocatedValue<FederationConfig>> = "federation",
            Optional(Custom("an object", federation::read)),
            r#"{"site": "dc-1", "ip": "10.0.0.100", "key_file": "/etc/flip/federation.key"}"#;
        privileges: PrivilegeSettings => flatten(PrivilegeSettings::default());
        lua: ParsedLua => flatten(ParsedLua::defaults());
        /// The [JSON Schema](cluster.schema.json) with which an editor completes and checks this
        /// file. flip does not read it.
        schema: Option<LocatedValue<String>> = "$schema",
            WithLocation(Text("a path or a URL", "a path or a URL")), r#""cluster.schema.json""#;
    }
}

settings! {
    /// An entry of `servers`.
    pub(super) struct ParsedServer {
        id: LocatedValue<String>;
        /// The address at which the other servers reach it, or a [host name](operating.md#host-names)
        /// that resolves to it. With several addresses, one for each [network between the
        /// servers](network.md#a-second-network), one network may fail.
        address: ServerAddress = "ip",
            Custom("an IP address, a host name, or an array of up to 4 IP addresses",
                read_host_or_addresses),
            r#"["10.0.0.1", "192.168.9.1"]"#, required "the server's IP address or host name",
            help r#"add the key, for example "ip": "10.0.0.1""#;
        member: MemberKeys => flatten(MemberKeys::defaults());
        /// [Settings](#settings) for this server. They override those of `cluster` and of its
        /// systems.
        config: Vec<ParsedSetting> = "config", Custom("an object", read_config), r#"{"interface": "eth1"}"#,
            default_json {};
    }
}

/// The value of a server's `ip`.
#[derive(Default)]
pub(super) struct ServerAddress {
    /// None if it is invalid, or if there is a host name instead.
    pub ip: Option<LocatedValue<IpAddr>>,
    /// The addresses in further networks.
    pub extra_ips: Vec<LocatedValue<IpAddr>>,
    pub host: Option<HostName>,
}

impl ServerAddress {
    /// Returns the valid addresses in all networks.
    pub(super) fn ips(&self) -> impl Iterator<Item = &LocatedValue<IpAddr>> {
        self.ip.iter().chain(&self.extra_ips)
    }
}

settings! {
    /// The keys that an entry of `servers` shares with the file of a server that joins.
    pub(super) struct MemberKeys {
        /// The port of its daemon, UDP and TCP.
        port: u16 = "port", PORT, "2201", default DEFAULT_PORT;
        /// The systems whose items it may hold. A server without any only votes.
        systems: Vec<LocatedValue<String>> = "systems", Custom("an array of system names", read_system_names),
            r#"["ip"]"#, alias "system", default_json [];
        /// Servers with a lower number come first when homes are assigned, and when an item could
        /// go to several that hold equally many.
        priority: u64 = "priority",
            WholeNumber("a whole number (lower values take precedence)", bounds::PRIORITY), "1",
            default_text "after all others", default u64::MAX;
    }
}

settings! {
    /// The value of `cluster`.
    pub(super) struct ParsedCluster {
        /// The [systems](#systems) by name, at most {SYSTEMS}.
        systems: Vec<ParsedSystem> = "system", Custom("an object", read_systems),
            r#"{"ip": {"config": {"interface": "eth0"}, "data": ["10.0.0.100"]}}"#, alias "systems";
        /// [Settings](#settings) for all systems. Those of a system or a server override them.
        config: Vec<ParsedSetting> = "config", Custom("an object", read_config), r#"{"interface": "eth0"}"#,
            default_json {};
        cleanup: CleanupKeys => flatten(CleanupKeys::defaults());
    }
}

settings! {
    /// An entry of `cluster.system`.
    pub(super) struct ParsedSystem {
        name: LocatedValue<String>;
        /// Its [items](#items), at most {ITEMS}. They are assigned to the servers in this order.
        items: Vec<ParsedItem> = "data", ReadLater("an array"),
            r#"["10.0.0.100", {"ip": "10.0.0.101", "prefer": "web2"}]"#, default_json [];
        /// [Settings](#settings) for this system.
        config: Vec<ParsedSetting> = "config", Custom("an object", read_config), r#"{"interface": "eth0"}"#,
            default_json {};
        /// `shard`: each item is on one server. `replicate`: each item is on all servers of the
        /// system. `sharded` and `replicated` are other spellings.
        kind: SystemKind = "type", OneOf(&SYSTEM_KINDS), r#""replicate""#, default SystemKind::Shard;
        /// The start handler. `ip_up` is for addresses, `run_up` for [programs that run on one
        /// server](run.md); `memory_up` does nothing, for trials. [Programs](scripts.md#programs) may
        /// have arguments: `["/etc/flip/up.sh", "fast"]`.
        alive: Option<ParsedHandler> = "alive",
            Optional(Custom("`\"ip_up\"`, `\"run_up\"`, `\"memory_up\"`, the name of a script, or the path \
                of a program", programs::read_handler)),
            r#""ip_up""#, default_text "the system name followed by `_up`";
        /// The stop handler.
        down: Option<ParsedHandler> = "down",
            Optional(Custom("`\"ip_down\"`, `\"run_down\"`, `\"memory_down\"`, the name of a script, or \
                the path of a program", programs::read_handler)),
            r#""ip_down""#, default_text "the system name followed by `_down`";
        /// The servers that may hold its items, unless an item has its own `servers`.
        servers: Option<Vec<LocatedValue<String>>> = "servers", Optional(constraints::ServerIds),
            r#"["web1", "web2"]"#, default_text "all servers that list the system in `systems`";
        /// More addresses, which [etcd](coming-from.md#addresses-from-etcd) or a
        /// [script](scripts.md#pools) lists. They come and go with their entries there.
        pool: Option<ParsedPool> = "pool", Optional(Custom("an object", pool::read)),
            r#"{"etcd": ["http://10.0.0.5:2379"]}"#;
        /// [Health checks](#checks). A server that fails one of them holds no item of the system.
        checks: Vec<Check> = "checks",
            Custom(format_args!("an array of up to {} checks", bounds::CHECKS), checks::read_checks),
            r#"[{"type": "tcp", "port": 443}]"#, default_json [];
        /// How long the kernel keeps an address after its daemon died. An address that is `drop`
        /// expires with its lease, and one with a virtual MAC [within
        /// seconds](addresses.md#when-the-daemon-dies).
        on_daemon_death: Option<LocatedValue<Option<Duration>>> = "on_daemon_death",
            Optional(Custom(format_args!("`\"keep\"`, or `\"expire:SECONDS\"` with {} to {} seconds",
                bounds::ON_DAEMON_DEATH.start(), bounds::ON_DAEMON_DEATH.end()),
                policy::read_on_daemon_death)),
            r#""expire:20""#, default_json (format!("expire:{}", DEFAULT_ORPHAN_TTL.as_secs()));
        /// An address is not taken over while its former holder [still answers for
        /// it](network.md#daemons-that-lose-each-other-arp_witness). After this time, it is taken
        /// over anyway. An address that is `drop` does not need it.
        arp_witness: Option<LocatedValue<Duration>> = "arp_witness",
            Optional(Custom(format_args!("`\"veto:SECONDS\"` with {} to {} seconds",
                bounds::ARP_WITNESS.start(), bounds::ARP_WITNESS.end()), policy::read_arp_witness)),
            r#""veto:60""#;
        /// Another tool has the items, and flip [only reports what it would
        /// do](keepalived.md#trial): all rules apply, and no hook does anything. `flip trial end`
        /// and `flip trial begin` set it. `"both"` is for the moment in between: both tools have
        /// the items.
        trial: TrialMode = "trial", Custom("`true`, `false`, or `\"both\"`", read_trial), "true",
            default_json false, default TrialMode::Off;
        policy: ItemPolicy => flatten(ItemPolicy::default());
        hooks: ParsedHooks => flatten(ParsedHooks::defaults());
        given_keys: GivenKeys;
    }
}

settings! {
    /// An entry of a system's `data`.
    pub(super) struct ParsedItem {
        /// Its name in commands and `flip status`. Required in systems without addresses.
        name: LocatedValue<String> = "name",
            Custom(format_args!("1 to {} bytes", bounds::ITEM_NAME_BYTES), read_item_name), r#""shop""#,
            default_text "the first address";
        constraints: ParsedConstraints => flatten(ParsedConstraints::defaults());
        /// [Health checks](#checks) of this item, beside those of its system.
        checks: Vec<Check> = "checks",
            Custom(format_args!("an array of up to {} checks", bounds::CHECKS), checks::read_checks),
            r#"[{"type": "postgres", "role": "primary"}]"#, default_json [];
        /// Its own policy, and that of its system for the keys that it does not have.
        policy: ItemPolicy => flatten(ItemPolicy::default());

        given_keys: GivenKeys;
        /// The whole object, if it has more keys than flip reads.
        hook_settings: Option<serde_json::Map<String, serde_json::Value>>;
        /// Its addresses, in an `ip` system.
        addresses: Vec<ParsedAddress>;
        /// The keys that only an item of an `ip` system has.
        ip_keys: IpItemKeys, default IpItemKeys::defaults();
    }
}

impl ParsedSystem {
    /// Returns whether its own `config` has a key.
    pub(super) fn has_setting(&self, key: &str) -> bool {
        self.config.iter().any(|setting| setting.key.value == key)
    }
}

impl ParsedItem {
    /// Returns an item with a name and the policy of its system.
    pub(super) fn plain(name: LocatedValue<String>, policy: ItemPolicy) -> Self {
        Self { name, policy, ..Self::defaults() }
    }

    /// Reads the keys that any item may have. `policy` is that of its system.
    pub(super) fn read(fields: &Fields, policy: ItemPolicy, problems: &mut Problems) -> Self {
        let mut item = Self { policy, ..Self::defaults() };
        item.given_keys = item.update(fields, problems);
        item
    }
}

/// A key of a `config` object, with its value.
#[derive(Debug)]
pub(super) struct ParsedSetting {
    pub key: LocatedValue<String>,
    pub value: LocatedValue<serde_json::Value>,
}

/// Reads a file's root value. Invalid values are reported and left out. Sets the defaults that
/// depend on other keys.
pub(super) fn read(
    root: &JsonNode,
    scripts: &[NamedScript],
    problems: &mut Problems,
) -> Option<ParsedConfig> {
    problems.edition = Edition::of(root);
    problems.text.redact(secrets::spans(root.value));

    let fields = root.fields("an object with the key `servers`", TOP_LEVEL_SECTIONS, problems)?;
    let (mut parsed, _) = ParsedConfig::parse(&fields, problems);
    parsed.read_timings_and_local_keys(root, &fields, problems);

    // The defaults of `isolated` come first, because those of the edition depend on them.
    handlers::apply_default_isolation(&mut parsed, scripts);
    first::apply_default_isolation(&mut parsed);
    edition::apply(root, &mut parsed, scripts, &mut problems.edition);
    Some(parsed)
}

impl ParsedConfig {
    pub(super) fn server_ids(&self) -> impl Iterator<Item = &str> + Clone {
        self.servers.iter().map(|server| server.id.value.as_str())
    }

    /// Returns the items of all systems.
    pub(super) fn items(&self) -> impl Iterator<Item = &ParsedItem> {
        self.cluster.systems.iter().flat_map(|system| &system.items)
    }

    /// Reads the rest of the top level, once `servers` is set.
    pub(super) fn read_timings_and_local_keys(
        &mut self,
        root: &JsonNode,
        fields: &Fields,
        problems: &mut Problems,
    ) {
        // The profile provides the defaults of the other timings. Its row reports an invalid one.
        self.timings.timing = named_profile(fields).unwrap_or(Profile::Balanced).timing(self.servers.len());
        self.timings.update(fields, problems);

        let given = self.local.update(fields, problems);
        privileges::check(&self.local.privileges, &given, problems);

        self.at = root.at.clone();
        self.servers_at = fields.get("servers").unwrap_or(root).at.clone();
        self.quorum_given = fields.get("quorum").is_some();
        self.key_given = fields.get("key").is_some();
        self.script_uses = scripts::find_uses(root);
    }
}

/// Returns the profile that the top level names, if it is valid.
fn named_profile(fields: &Fields) -> Option<Profile> {
    let name = fields.get("profile")?.value.as_string_lit()?;
    Profile::NAMES.into_iter().find(|(known, _)| name.value == *known).map(|(_, profile)| profile)
}

/// Checks a name that is used on the wire, in paths and on command lines.
pub(super) fn check_name(name: &LocatedValue<String>, what: &str, problems: &mut Problems) -> bool {
    let has_valid_length = (1..=bounds::NAME_LENGTH).contains(&name.value.chars().count());
    let has_valid_characters = name.value.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    if has_valid_length && has_valid_characters {
        return true;
    }

    problems.plain_error(&name.at, format!("found \"{name}\", expected {what}: {}", name_syntax()));
    false
}

/// Only checks the version: the catalog interprets it.
fn read_version(node: &JsonNode, problems: &mut Problems) -> Option<u64> {
    node.integer("the version of this file", bounds::VERSION, problems)
}

fn read_voters(node: &JsonNode, problems: &mut Problems) -> Option<Vec<LocatedValue<String>>> {
    let ids = node.elements("an array of server ids", problems)?;
    Some(read_texts(&ids, "a server id", problems))
}

/// Reads any whole number, because the valid range depends on the voters, which are not known here.
fn read_quorum(node: &JsonNode, problems: &mut Problems) -> Option<LocatedValue<u64>> {
    if let Value::NumberLit(number) = node.value
        && let Ok(value) = number.value.parse()
    {
        return Some(node.spanned(value));
    }

    // The value is no whole number, so this call only produces the error message.
    let quorum = node.integer("a number of voters", 1..=bounds::SERVERS as u64, problems)?;
    Some(node.spanned(quorum))
}

/// Like [`JsonNode::text`], but a message about the key does not repeat it.
fn read_key(node: &JsonNode, problems: &mut Problems) -> Option<LocatedValue<String>> {
    let Value::StringLit(text) = node.value else {
        let help = "generate a key with `flip keygen` and enclose it in double quotes";
        problems.error(&node.at, "expected a string of 64 hexadecimal digits", help);
        return None;
    };

    if text.value.len() > bounds::PASSPHRASE {
        let message =
            format!("the key has {} bytes, expected at most {}", text.value.len(), bounds::PASSPHRASE);
        problems.error(&node.at, message, "generate a key of 64 hexadecimal digits with `flip keygen`");
        return None;
    }
    Some(node.spanned(text.value.clone().into_owned()))
}

fn read_cluster_id(node: &JsonNode, problems: &mut Problems) -> Option<String> {
    let id = node.text("a name for the cluster", problems)?;
    check_name(&id, "a name for the cluster", problems).then_some(id.value)
}

fn read_servers(node: &JsonNode, problems: &mut Problems) -> Option<Vec<ParsedServer>> {
    let entries = node.entries("an object with one entry for each server", problems)?;
    if entries.is_empty() {
        let help = r#"for example: "servers": {"web1": {"ip": "10.0.0.1"}}"#;
        problems.error(&node.at, "no servers are defined; at least one is required", help);
    }
    node.at_most(entries.len(), bounds::SERVERS, "servers", problems)?;

    let mut servers = Vec::with_capacity(entries.len());
    for entry in &entries {
        servers.push(read_server(entry, problems));
    }
    Some(servers)
}

fn read_server(entry: &JsonEntry, problems: &mut Problems) -> ParsedServer {
    let mut server = ParsedServer { id: owned_key(entry), ..ParsedServer::defaults() };
    check_name(&server.id, "the id of a server", problems);
    if let Some(fields) = entry.node.fields("an object with the key `ip`", &["servers"], problems) {
        server.update(&fields, problems);
    }
    server
}

fn read_host_or_addresses(node: &JsonNode, problems: &mut Problems) -> Option<ServerAddress> {
    match HostName::read(node) {
        Some(host) => Some(ServerAddress { host: Some(host), ..ServerAddress::default() }),
        None => read_addresses(node, problems),
    }
}

/// Reads the address of a server, or its addresses in several networks.
pub(super) fn read_addresses(node: &JsonNode, problems: &mut Problems) -> Option<ServerAddress> {
    let elements = node.one_or_many(problems);
    if elements.is_empty() || elements.len() > MAX_NETWORKS {
        let message = format!("found {} addresses, expected 1 to {MAX_NETWORKS}", elements.len());
        problems.error(&node.at, message, "specify one address per cluster network");
        return None;
    }

    let ip = ip::read_server_address(&elements[0], problems);
    let extra_ips = read_valid(&elements[1..], problems, ip::read_server_address);
    Some(ServerAddress { ip, extra_ips, host: None })
}

fn read_system_names(node: &JsonNode, problems: &mut Problems) -> Option<Vec<LocatedValue<String>>> {
    let names = match node.value {
        Value::StringLit(_) => vec![node.clone()],
        _ => node.elements("an array of system names", problems)?,
    };
    Some(read_texts(&names, "the name of a system", problems))
}

pub(super) fn read_cluster(node: &JsonNode, problems: &mut Problems) -> Option<ParsedCluster> {
    let fields = node.fields("an object with the key `system`", &["cluster"], problems)?;
    hooks::check_spellings(&fields, problems);
    let (cluster, _) = ParsedCluster::parse(&fields, problems);
    Some(cluster)
}

fn read_systems(node: &JsonNode, problems: &mut Problems) -> Option<Vec<ParsedSystem>> {
    let entries = node.entries("an object with one entry for each system", problems)?;
    node.at_most(entries.len(), bounds::SYSTEMS, "systems", problems)?;

    let mut systems = Vec::with_capacity(entries.len());
    for entry in &entries {
        systems.push(read_system(entry, problems));
    }
    Some(systems)
}

fn read_system(entry: &JsonEntry, problems: &mut Problems) -> ParsedSystem {
    let mut system = ParsedSystem { name: owned_key(entry), ..ParsedSystem::defaults() };
    check_name(&system.name, "the name of a system", problems);
    let expected = "an object with keys such as `type` and `data`";
    let Some(fields) = entry.node.fields(expected, &["systems"], problems) else { return system };

    hooks::check_spellings(&fields, problems);
    system.given_keys = system.update(&fields, problems);

    // The items come last, because the handler determines their form and they inherit the policy.
    if let Some(data) = fields.get("data") {
        system.items = read_items(data, &system, problems);
    }
    system
}

/// The tool that manages the items during a migration to flip (`trial`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrialMode {
    /// flip.
    Off,
    /// The other tool.
    On,
    /// Both, while one takes over from the other.
    Both,
}

fn read_trial(node: &JsonNode, problems: &mut Problems) -> Option<TrialMode> {
    if matches!(&node.value, Value::StringLit(text) if text.value == "both") {
        return Some(TrialMode::Both);
    }
    Some(if node.boolean(problems)? { TrialMode::On } else { TrialMode::Off })
}

fn read_items(node: &JsonNode, system: &ParsedSystem, problems: &mut Problems) -> Vec<ParsedItem> {
    let elements = node.elements("an array with one entry for each item", problems).unwrap_or_default();
    if elements.len() > bounds::ITEMS {
        let message = format!("found {} items, expected at most {}", elements.len(), bounds::ITEMS);
        problems.error(&node.at, message, "split the items across several systems");
        return Vec::new();
    }

    if ip::is_ip(system) {
        let has_script = system.has_address_script();
        read_valid(&elements, problems, |node, problems| {
            ip::item::read(node, system.policy, has_script, problems)
        })
    } else {
        read_valid(&elements, problems, |node, problems| named_item::read(node, system.policy, problems))
    }
}

/// Returns the name of an entry of `data`.
pub(super) fn item_name(node: &JsonNode, is_ip: bool, problems: &mut Problems) -> Option<String> {
    // Only the name is wanted, so `true` (the system has a script) lets unknown keys pass.
    let item = if is_ip {
        ip::item::read(node, ItemPolicy::default(), true, problems)?
    } else {
        named_item::read(node, ItemPolicy::default(), problems)?
    };
    Some(item.name.value)
}

fn read_item_name(node: &JsonNode, problems: &mut Problems) -> Option<LocatedValue<String>> {
    let name = node.text("a name for the item", problems)?;
    named_item::check_name(node, &name.value, problems).then_some(name)
}

fn read_config(node: &JsonNode, problems: &mut Problems) -> Option<Vec<ParsedSetting>> {
    let mut settings = Vec::new();
    for entry in node.entries("an object of settings", problems)? {
        if let Some(value) = entry.node.json(problems) {
            settings.push(ParsedSetting { key: owned_key(&entry), value: entry.node.spanned(value) });
        }
    }
    Some(settings)
}

fn owned_key(entry: &JsonEntry) -> LocatedValue<String> {
    LocatedValue { value: entry.key.value.to_owned(), at: entry.key.at.clone() }
}
