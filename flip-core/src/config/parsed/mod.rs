//! The first stage of loading: reads the JSON into a [`ParsedConfig`], which mirrors the file.
//! Types and ranges of single values are checked here; `resolve` checks the references between
//! them. `rows` explains the `settings!` macro.
//!
//! `read` is the entry. Each struct here and in the submodules stands for one object of the file:
//!
//! ```text
//! ParsedConfig            the top level, with ParsedTimings and LocalKeys
//!   servers.ID            ParsedServer
//!   cluster               ParsedCluster
//!     system.NAME         ParsedSystem
//!       data[N]           ParsedItem
//! ```
//!
//! A row such as `port: u16 = "port", PORT, "2201"` has the field, the key, the parser of the
//! value, and an example. Its doc comment is the key's text in the user's reference. A field
//! without a key is filled in by the functions below. An invalid value is added to `Problems` and
//! the field keeps its default, so that one run finds all errors.

mod server;
mod system;

use std::net::IpAddr;
use std::time::Duration;

use jsonc_parser::ast::Value;

use self::server::read_servers;
pub(super) use self::server::{MemberKeys, ParsedServer, ServerAddress, read_addresses};
pub(super) use self::system::{ParsedCluster, ParsedItem, ParsedSystem, TrialMode, item_name, read_cluster};
use super::admin::{self, AdminConfig};
use super::duration::DurationForm;
use super::federation::{self, FederationConfig};
use super::forms::{Confidential, Custom, FILE_PATH, OneOf, Optional, Text, WholeNumber, WithLocation};
use super::join::{self, SeedAddress};
use super::names::{check_name, name_syntax};
use super::problem::Problems;
use super::raw::{Fields, JsonEntry, JsonNode, read_texts};
use super::rows::{Settings, settings};
use super::scripts::{self, ParsedLua};
use super::source::{LocatedValue, SourceLocation};
use super::{
    ClusterRules, LogLevel, NamedScript, PrivilegeSettings, Profile, Timing, bounds, first, handlers, policy,
    privileges, witness,
};
use crate::base::secret::Secret;

/// The sections of the reference that describe the top of a file.
const TOP_LEVEL_SECTIONS: &[&str] = &["cluster-wide", "timings", "local"];
const LOG_LEVELS: [(&str, LogLevel); 5] = [
    ("debug", LogLevel::Debug),
    ("info", LogLevel::Info),
    ("warning", LogLevel::Warning),
    ("error", LogLevel::Error),
    ("fatal", LogLevel::Fatal),
];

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
        /// A number of your choice. A file with a lower one than an earlier file is refused, and
        /// one with a higher one overrides all earlier files.
        version: u64 = "version", Custom("a whole number", read_version), "7", default_json 0;
        /// Has no effect.
        edition: Option<u64> = "edition", Optional(WholeNumber("an edition", 2027..=super::EDITION)), "2028";
        /// The servers that [vote](voters.md#who-votes) on whether a silent server is down.
        voters: Option<LocatedValue<Vec<LocatedValue<String>>>> = "voters",
            WithLocation(Custom("an array of server ids", read_voters)), r#"["web1", "web2", "vote"]"#,
            default_text "all servers; {LARGE_CLUSTER_VOTERS} voters in clusters of more than \
                {MAX_ALL_VOTING_SERVERS} servers";
        /// How many voters must find a server silent before it counts as down. With a lower number
        /// than the default, both sides of a split network may hold the same items. Such a number
        /// applies only while there are two voters.
        quorum: Option<LocatedValue<u64>> = "quorum",
            Optional(Custom("1 to the number of voters", read_quorum)), "2",
            default_text "more than half of the voters";

        timings: ParsedTimings, default ParsedTimings::defaults();
        local: LocalKeys, default LocalKeys::defaults();
        // The locations of the whole file and of `servers`, for messages about no particular key.
        at: SourceLocation;
        servers_at: SourceLocation;
        /// True if the file has `quorum`, even with an invalid value.
        has_quorum_key: bool;
        /// True if the file has `key`, even with an invalid value.
        has_inline_key: bool;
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
        rules: ClusterRules => flatten(ClusterRules::defaults());
        /// How long a server may hold an item with `"isolated": "drop"` before a majority must
        /// allow it again. When the server dies, the item [waits for this
        /// long](voters.md#leases). The default is 1.6 times `ping_timeout`. Where scripts
        /// release such items, it is {DEFAULT_LEASE_TTL}, and the least is {MIN_HOOK_LEASE_MS}.
        lease: Option<LocatedValue<Duration>> = "lease", WithLocation(policy::LeaseForm), r#""2s""#,
            default_json (Profile::Balanced.timing(3).lease().as_millis() as u64);
        /// A server that has stopped or is down for this long is
        /// [removed](voters.md#servers-that-come-and-go), and a voter that stops hands its vote over.
        forget_after: Option<Duration> = "forget_after",
            Optional(DurationForm::millis(bounds::FORGET_AFTER)), r#""30s""#, default_text "never";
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
        /// it](change-config.md#rotate-the-key) while the cluster runs.
        key_file: Option<LocatedValue<String>> = "key_file", WithLocation(FILE_PATH), r#""/etc/flip/key""#;
        /// The key itself, instead of a file. Any other text is taken as a passphrase, which
        /// somebody who records the traffic can try to guess.
        key: Option<LocatedValue<Secret<String>>> = "key",
            WithLocation(Confidential(Custom("64 hexadecimal digits", read_key))),
            r#""8f3c0b6d5e1a49c7a2d4f60b9e7c1835d6a0f2b84c9e3175608bdf2a4c7e9130""#,
            default_text "`key_file`";
        /// Separates clusters that share a key. It must be the same on all servers.
        cluster_id: String = "cluster_id", Custom(name_syntax(), read_cluster_id), r#""office""#,
            default_json "flip", default "flip".into();
        /// Servers of the cluster, or the [seeds](voters.md#start-from-one-file) of a new one. A host
        /// name may resolve to several. If `servers` lists only this server, set `join` too. After
        /// a loss of its state directory, the server then joins again instead of bootstrapping a
        /// second cluster.
        seeds: Vec<SeedAddress> = "join",
            Custom("`\"HOST\"` or `\"HOST:PORT\"`, or an array of such addresses", join::read_seeds),
            r#"["flip.example.net", "10.0.0.2:2201"]"#, default_text "`--join`, which overrides it";
        /// With this key, a server that `servers` does not list [joins](kubernetes.md#nodes) through those
        /// that it does, and takes part in these systems.
        join_systems: Option<Vec<LocatedValue<String>>> = "join_systems",
            Optional(Custom("an array of system names", join::read_join_systems)), r#"["ip"]"#,
            default_text "such a server does not start";
        /// Has no effect: a reload or a start always applies [what was changed in the
        /// file](change-config.md#edit-the-file).
        reload: Option<()> = "reload", Optional(Custom("`\"merge\"`", read_reload)), r#""merge""#;
        /// The lowest level that is logged; `fatal` logs only the error that stops the daemon.
        /// `--log-level` overrides it.
        log_level: LogLevel = "log_level", OneOf(&LOG_LEVELS), r#""debug""#, default LogLevel::Info;
        /// An address that must answer before this server may declare another one down. For
        /// clusters of [two servers](production.md#two-servers).
        witness: Option<LocatedValue<IpAddr>> = "witness",
            Optional(Custom("an object", witness::read_witness)), r#"{"ping": "10.0.0.254"}"#;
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

/// A key of a `config` object, with its value.
pub(super) struct ParsedSetting {
    pub key: LocatedValue<String>,
    pub value: Secret<serde_json::Value>,
}

/// Reads a file's root value. Invalid values are reported and left out. Sets the defaults that
/// depend on other keys.
pub(super) fn read(
    root: &JsonNode,
    scripts: &[NamedScript],
    problems: &mut Problems,
) -> Option<ParsedConfig> {
    let fields = root.fields("an object with the key `servers`", TOP_LEVEL_SECTIONS, problems)?;
    let (mut parsed, _) = ParsedConfig::parse(&fields, problems);
    parsed.read_timings_and_local_keys(root, &fields, problems);

    handlers::resolve_native(&mut parsed, scripts, problems);
    // The defaults of `isolated` come first, because those of `defaults` depend on them.
    handlers::apply_default_isolation(&mut parsed, scripts);
    first::apply_default_isolation(&mut parsed);
    super::services::apply(root, &mut parsed, scripts, problems);
    super::stop_timeout::apply(root, &mut parsed, scripts, problems);
    super::defaults::apply(&mut parsed, scripts);
    Some(parsed)
}

impl ParsedConfig {
    pub(super) fn server_ids(&self) -> impl Iterator<Item = &str> + Clone {
        self.servers.iter().map(|server| server.id.value.as_str())
    }

    pub(super) fn server_position(&self, id: &str) -> Option<usize> {
        self.server_ids().position(|known| known == id)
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
        privileges::reject_user_with_keep(&self.local.privileges, &given, problems);

        self.at = root.at.clone();
        self.servers_at = fields.get("servers").unwrap_or(root).at.clone();
        self.has_quorum_key = fields.get("quorum").is_some();
        self.has_inline_key = fields.get("key").is_some();
        self.script_uses = scripts::find_uses(root);
    }
}

/// Returns the profile that the top level names, if it is valid.
fn named_profile(fields: &Fields) -> Option<Profile> {
    let name = fields.get("profile")?.value.as_string_lit()?;
    Profile::NAMES.into_iter().find(|(known, _)| name.value == *known).map(|(_, profile)| profile)
}

fn read_reload(node: &JsonNode, problems: &mut Problems) -> Option<()> {
    const MERGE: &str = "\"merge\"";

    if node.text(MERGE, problems)?.value == "merge" {
        return Some(());
    }
    let help = "remove `reload`: a file now changes only what was edited in it, and needs no `version`";
    node.invalid_with_help(MERGE, help, problems)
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
        return Some(node.located(value));
    }

    // The value is no whole number, so this call only produces the error message.
    let quorum = node.integer("a number of voters", 1..=bounds::SERVERS as u64, problems)?;
    Some(node.located(quorum))
}

fn read_key(node: &JsonNode, problems: &mut Problems) -> Option<String> {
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
    Some(text.value.clone().into_owned())
}

fn read_cluster_id(node: &JsonNode, problems: &mut Problems) -> Option<String> {
    let id = node.text("a name for the cluster", problems)?;
    check_name(&id, "a name for the cluster", problems).then_some(id.value)
}

fn read_config(node: &JsonNode, problems: &mut Problems) -> Option<Vec<ParsedSetting>> {
    let mut settings = Vec::new();
    for entry in node.entries("an object of settings", problems)? {
        if let Some(value) = entry.node.json(problems) {
            settings.push(ParsedSetting { key: owned_key(&entry), value: Secret::new(value) });
        }
    }
    Some(settings)
}

fn owned_key(entry: &JsonEntry) -> LocatedValue<String> {
    LocatedValue { value: entry.key.value.to_owned(), at: entry.key.at.clone() }
}
