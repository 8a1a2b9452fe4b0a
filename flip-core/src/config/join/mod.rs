//! Loads the config file of a server that joins a running cluster. Such a file has `bind` instead
//! of `servers`:
//!
//! ```text
//! {"id": "web3", "bind": "10.0.0.3", "join": ["10.0.0.1"], "systems": ["ip"], "key_file": "key"}
//! ```
//!
//! It has the server's id, the address at which the others reach it, and its local settings. The
//! key `join` lists the seeds. The cluster provides everything else. With `bootstrap_expect`, that
//! many seeds bootstrap a new cluster if they find none, so the file may also have the systems and
//! timings of that cluster.
//!
//! The entry is `load_join_config`. It treats the file as the config of a cluster of one server, so
//! that the usual checks of `resolve` apply. `rows.rs` explains the syntax of `settings!`.

mod seed;
mod unlisted;

use serde_json::{Map, Value, json};

pub use self::seed::SeedAddress;
pub(super) use self::seed::read_seeds;
pub use self::unlisted::join_config_of_unlisted;
use super::forms::{Custom, Optional, Text, TrueOrFalse, WholeNumber};
use super::names::check_name;
use super::parsed::{self, MemberKeys, ParsedCluster, ParsedConfig, ParsedServer, ServerAddress};
use super::problem::{ConfigProblem, Problems};
use super::raw::{self, Fields, JsonNode};
use super::read::{ConfigOverrides, FileKind, read_file};
use super::resolve::{self, ClusterKeyOrigin};
use super::rows::{Settings, settings};
use super::source::{ConfigSource, LocatedValue};
use super::{ClusterKey, Config, VOTES, bounds, first, handlers, key};
use crate::base::secret::Secret;

/// The address at which the others reach the server. A file with this key is a file for joining.
pub const BIND: &str = "bind";
pub(crate) const BOOTSTRAP_EXPECT: &str = "bootstrap_expect";

settings! {
    /// The keys of a file for joining, beside those for one server alone.
    pub(super) struct JoinKeys {
        /// The address at which the other servers reach this one.
        address: ServerAddress = "bind", Custom("an IP address", parsed::read_addresses), r#""10.0.0.4""#,
            required "the address that other servers use to reach this server";
        member: MemberKeys => flatten(MemberKeys::defaults());
        /// This server's interface for addresses that specify none.
        interface: Option<String> = "interface",
            Optional(Text("the name of an interface", "the name of an interface")), r#""eth1""#,
            default_text "the system's `interface`";
        /// Whether it [votes](voters.md#who-votes).
        votes: Option<bool> = "votes", Optional(TrueOrFalse), "true",
            default_text "`true` if the cluster has fewer than three voters";
    }
}

settings! {
    /// The keys of a file for joining whose seeds may bootstrap the cluster, beside the timings.
    pub(super) struct BootstrapKeys {
        /// How many seeds bootstrap the cluster and become its initial voters. `join` must have at
        /// least as many addresses.
        expect: usize = "bootstrap_expect", WholeNumber("a number of seeds", bounds::BOOTSTRAP_EXPECT), "3",
            default_text "none: the server only joins";
        /// The [systems](#cluster) of the new cluster.
        cluster: ParsedCluster = "cluster", Custom("an object", parsed::read_cluster),
            r#"{"system": {"ip": {"config": {"interface": "eth0"}, "data": ["10.0.0.100"]}}}"#,
            default_text "no systems", default ParsedCluster::defaults();
    }
}

/// A valid file for joining.
#[derive(Clone, Debug)]
pub struct JoinConfig {
    /// A cluster of this server alone; without systems, unless the file has `bootstrap_expect`. Its
    /// settings for this server are final.
    pub config: Config,
    /// The server's entry for the cluster's `servers`.
    pub entry: Map<String, Value>,
    /// Members of the cluster, any of which can let the server in.
    pub members: Vec<SeedAddress>,
    /// Warnings, in the order of the file.
    pub warnings: Vec<ConfigProblem>,
}

/// Reads a file for joining.
///
/// # Errors
/// As [`super::load`].
pub fn load_join_config(
    source: &ConfigSource,
    overrides: &ConfigOverrides,
) -> Result<JoinConfig, Vec<ConfigProblem>> {
    load(source, overrides, ClusterKeyOrigin::Derive(key::derive))
}

/// Like [`load_join_config`], for a server whose key is known.
pub(crate) fn load_join_config_with_key(
    source: &ConfigSource,
    overrides: &ConfigOverrides,
    key: &ClusterKey,
) -> Result<JoinConfig, Vec<ConfigProblem>> {
    load(source, overrides, ClusterKeyOrigin::Known(key))
}

fn load(
    source: &ConfigSource,
    overrides: &ConfigOverrides,
    key_origin: ClusterKeyOrigin<'_>,
) -> Result<JoinConfig, Vec<ConfigProblem>> {
    let (mut joining, warnings) = read_file(source, FileKind::Join, |root, problems| {
        read_join_file(root, overrides, key_origin, problems)
    })?;

    joining.warnings = warnings.into_iter().filter(|warning| !concerns_other_servers(warning)).collect();
    Ok(joining)
}

/// Returns whether a warning is about the list of servers, or about a server that `cluster` may
/// name. It does not apply to a file for joining, which lacks the other servers.
fn concerns_other_servers(warning: &ConfigProblem) -> bool {
    warning.path == "servers" || (warning.is_dangling_reference && warning.path.starts_with("cluster"))
}

fn read_join_file(
    root: &JsonNode,
    overrides: &ConfigOverrides,
    key_origin: ClusterKeyOrigin<'_>,
    problems: &mut Problems,
) -> Option<JoinConfig> {
    let is_bootstrap = root.child(BOOTSTRAP_EXPECT).is_some();
    let sections: &[&str] =
        if is_bootstrap { &["joining", "local", "bootstrap", "timings"] } else { &["joining", "local"] };
    let fields = root.fields("an object with the keys `id` and `bind`", sections, problems)?;

    let id = read_own_id(root, &fields, overrides, problems)?;
    check_name(&id, "the id of a server", problems);
    let (keys, _) = JoinKeys::parse(&fields, problems);
    let entry = server_entry(&keys, &fields)?;

    let server =
        ParsedServer { id: id.clone(), address: keys.address, member: keys.member, config: Vec::new() };
    let mut parsed = ParsedConfig { servers: vec![server], ..ParsedConfig::defaults() };
    parsed.read_timings_and_local_keys(root, &fields, problems);

    if is_bootstrap {
        read_bootstrap_cluster(&mut parsed, &fields, overrides, problems)?;
        reject_non_voting_seed(keys.votes, &fields, problems);
    } else {
        // The file does not define the systems that it names, so `resolve` must not look for them.
        // `entry` still lists them, and the cluster checks whether they exist.
        parsed.servers[0].member.systems.clear();
    }

    // The only server has the id that `read_own_id` chose. If `--id` overrides the key `id`,
    // `resolve` would warn that the key names no server, so the key is cleared.
    parsed.local.id = None;
    let overrides = ConfigOverrides { id: Some(&id.value), ..*overrides };
    let config = resolve::resolve(root, &parsed, &overrides, key_origin, problems)?;
    Some(JoinConfig { config, entry, members: parsed.local.seeds, warnings: Vec::new() })
}

/// Returns this server's id: `--id`, else `id`, else the first label of the host name.
fn read_own_id(
    root: &JsonNode,
    fields: &Fields,
    overrides: &ConfigOverrides,
    problems: &mut Problems,
) -> Option<LocatedValue<String>> {
    // The key is read first, so that an invalid value is reported even with `--id`.
    let in_file = fields.get("id").and_then(|node| node.text("the id of this server", problems));
    if let Some(id) = overrides.id {
        return Some(root.located(id.to_owned()));
    }
    if in_file.is_some() {
        return in_file;
    }
    if let Some(host) = overrides.host_name {
        return Some(root.located(resolve::first_label(host).to_owned()));
    }

    let message = "cannot identify this server: neither `id` nor --id is set, and the host name is unknown";
    problems.error(&root.at, message, "add the key, for example \"id\": \"web3\"");
    None
}

/// Returns this server's entry for the cluster's `servers`; none if `bind` is missing or invalid.
fn server_entry(keys: &JoinKeys, fields: &Fields) -> Option<Map<String, Value>> {
    let JoinKeys { address, member, interface, votes } = keys;
    let first_ip = address.ip.as_ref()?.value;
    let ips: Vec<_> = address.ips().map(|ip| ip.value).collect();

    let mut entry = Map::new();
    entry.insert("ip".into(), if ips.len() == 1 { json!(first_ip) } else { json!(ips) });
    entry.insert("port".into(), json!(member.port));

    if !member.systems.is_empty() {
        let systems: Vec<_> = member.systems.iter().map(|name| &name.value).collect();
        entry.insert("systems".into(), json!(systems));
    }
    if fields.get("priority").is_some() {
        entry.insert("priority".into(), json!(member.priority));
    }
    if let Some(votes) = votes {
        entry.insert(VOTES.into(), json!(votes));
    }
    if let Some(interface) = interface {
        entry.insert("config".into(), json!({ "interface": interface }));
    }
    Some(entry)
}

/// Adds the systems of a seed's file to the config of that server alone, so that they are checked
/// before there is a cluster.
fn read_bootstrap_cluster(
    parsed: &mut ParsedConfig,
    fields: &Fields,
    overrides: &ConfigOverrides,
    problems: &mut Problems,
) -> Option<()> {
    let (keys, _) = BootstrapKeys::parse(fields, problems);
    parsed.cluster = keys.cluster;
    handlers::resolve_native(parsed, overrides.scripts, problems);
    // Two kinds of item default to `"isolated": "drop"`, because they must never be on two servers:
    // those of `flip run`, and those with the key `first`.
    handlers::apply_default_isolation(parsed, overrides.scripts);
    first::apply_default_isolation(parsed);

    if let Some(node) = fields.get("interface") {
        let key = node.located("interface".into());
        let value = Secret::new(node.json(problems)?);
        parsed.servers[0].config.push(parsed::ParsedSetting { key, value });
    }
    Some(())
}

fn reject_non_voting_seed(votes: Option<bool>, fields: &Fields, problems: &mut Problems) {
    if let Some(node) = fields.get(VOTES)
        && votes == Some(false)
    {
        let message = "a server that bootstraps the cluster always votes";
        problems.error(&node.at, message, "remove `votes`, or `bootstrap_expect`");
    }
}

/// Returns whether a text is a file for joining: it has `bind` and no `servers`.
#[must_use]
pub fn is_join_config(text: &str) -> bool {
    let Some(root) = raw::try_parse(text) else { return false };
    let root = JsonNode::root(&root);
    root.child(BIND).is_some() && root.child("servers").is_none()
}

pub(super) fn read_join_systems(
    node: &JsonNode,
    problems: &mut Problems,
) -> Option<Vec<LocatedValue<String>>> {
    super::constraints::read_names(node, "the name of a system", problems)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::DEFAULT_PORT;

    fn text(text: &str) -> Result<JoinConfig, Vec<ConfigProblem>> {
        load_join_config(&ConfigSource { file: "join.json", text }, &ConfigOverrides::default())
    }

    #[test]
    fn what_a_server_needs_to_join() {
        let least =
            text(r#"{"id": "c", "key": "hunter2hunter2hunter2", "bind": "10.0.0.3"}"#).expect("enough");
        assert_eq!(least.config.my().id, "c");
        assert_eq!(least.config.my().addr.to_string(), "10.0.0.3:2200");
        assert_eq!(Value::Object(least.entry), json!({ "ip": "10.0.0.3", "port": 2200 }));
        assert!(
            least.warnings.iter().all(|warning| !warning.message.contains("single")),
            "{:?}",
            least.warnings
        );
        let more = text(
            r#"{
                "id": "c", "bind": "10.0.0.3", "port": 7000, "systems": ["ip", "db"], "priority": 3,
                "interface": "eth1", "log_level": "debug", // its own
            }"#,
        )
        .expect("all of it");
        let wanted = json!({
            "ip": "10.0.0.3", "port": 7000, "systems": ["ip", "db"], "priority": 3,
            "config": { "interface": "eth1" },
        });
        assert_eq!(Value::Object(more.entry), wanted);
        assert_eq!(more.config.log_level, crate::config::LogLevel::Debug);
        assert_eq!(more.warnings.len(), 1, "no key: {:?}", more.warnings);
    }

    #[test]
    fn a_seed_that_only_votes_gets_no_warning() {
        let key = "1".repeat(64);
        let file = format!(
            r#"{{"id": "c", "key": "{key}", "bind": "10.0.0.3", "bootstrap_expect": 3, "systems": [],
                "cluster": {{"system": {{"tenants": {{"alive": "native", "data": ["north"]}}}}}}}}"#
        );
        assert_eq!(text(&file).expect("valid").warnings, []);
    }

    #[test]
    fn invalid_files_are_reported() {
        for (wrong, expected) in [
            ("", "expected an object with the key `bind`"),
            (r#"{"id": "c"}"#, "missing key `bind`"),
            (r#"{"bind": "10.0.0.3"}"#, "neither `id` nor --id is set"),
            (r#"{"id": "c d", "bind": "10.0.0.3"}"#, "expected the id of a server"),
            (r#"{"id": "c", "bind": "10.0.0.3:2200"}"#, "10.0.0.3:2200"),
            (r#"{"id": "c", "bind": "10.0.0.3", "port": 0}"#, "expected a port"),
            (r#"{"id": "c", "bind": "10.0.0.3", "cluster": {}}"#, "cluster"),
            (r#"{"id": "c", "bind": "10.0.0.3", "profile": "fast"}"#, "profile"),
            (r#"{"id": "c", "bind": "10.0.0.3", "bootstrap_expect": 0}"#, "expected a number of seeds"),
            (r#"{"id": "c", "bind": "10.0.0.3", "bootstrap_expect": 3, "votes": false}"#, "always votes"),
            (r#"{"id": "c", "bind": "10.0.0.3", "bootstrap_expect": 3, "quorum": 1}"#, "quorum"),
            (r#"{"id": "c", "bind": "10.0.0.3", "bootstrap_expect": 3, "profile": "quick"}"#, "quick"),
            (r#"{"id": "c", "bind": "10.0.0.3", "bootstrap_expect": 3, "cluster": {"system": 1}}"#, "system"),
            (r#"{"id": "c", "bind": "10.0.0.3", "version": 2}"#, "version"),
            (r#"{"id": "c", "bind": "10.0.0.3", "log_level": "loud"}"#, "loud"),
            (r#"{"id": "c", "bind": "10.0.0.3", "interface": 1}"#, "expected the name of an interface"),
        ] {
            let problems = text(wrong).expect_err(wrong);
            let messages: Vec<_> = problems.iter().map(|problem| problem.message.as_str()).collect();
            assert!(messages.iter().any(|message| message.contains(expected)), "{wrong}: {messages:?}");
        }
    }

    #[test]
    fn members_to_ask_are_named_in_the_file() {
        let joining =
            text(r#"{"id": "c", "bind": "10.0.0.3", "join": ["web1", "10.0.0.2:7000", "fd00::4"]}"#);
        let peer = |host: &str, port| SeedAddress { host: host.into(), port };
        let wanted = [peer("web1", DEFAULT_PORT), peer("10.0.0.2", 7000), peer("fd00::4", DEFAULT_PORT)];
        assert_eq!(joining.expect("members").members, wanted);
        let one = text(r#"{"id": "c", "bind": "10.0.0.3", "join": "flip.example.net:7000"}"#);
        assert_eq!(one.expect("a member").members, [peer("flip.example.net", 7000)]);
        for wrong in [r#""web1:x""#, r#"["web1:x"]"#, r#"[":1"]"#, "[1]"] {
            let file = format!(r#"{{"id": "c", "bind": "10.0.0.3", "join": {wrong}}}"#);
            assert!(text(&file).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_systems_of_a_new_cluster_are_checked_as_on_this_server() {
        let file = r#"{
            "id": "c", "key": "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
            "bind": "10.0.0.3", "join": "seeds.example.net", "bootstrap_expect": 3, "profile": "fast",
            "systems": ["ip"], "interface": "eth1",
            "cluster": {"system": {"ip": {"isolated": "drop", "data": [{"ip": "10.0.0.100", "prefer": "a"}]}}},
        }"#;
        let loaded = text(file).expect("valid");
        assert_eq!(loaded.config.systems[0].config["interface"], "eth1");
        assert!(loaded.warnings.is_empty(), "a is unknown so far: {:?}", loaded.warnings);
        let typo = text(&file.replace(r#"["ip"]"#, r#"["pi"]"#)).expect("valid");
        assert!(
            typo.warnings.iter().any(|warning| warning.message.contains("\"pi\"")),
            "{:?}",
            typo.warnings
        );
    }

    #[test]
    fn a_server_that_is_not_listed_joins_if_the_file_allows_that() {
        let file = r#"{
            "edition": 2028, "key": "hunter2hunter2hunter2", "log_level": "debug", "join_systems": ["ip"],
            "servers": {"a": {"ip": ["fd00::1", "10.0.0.1"]}, "b": {"ip": "10.0.0.2", "port": 7000}},
        }"#;
        let over_ipv4 = |seed: &SeedAddress| seed.host.starts_with("10.").then(|| [10, 0, 0, 4].into());

        let joining = text(&join_config_of_unlisted(file, "d", over_ipv4).unwrap().unwrap()).unwrap();
        assert_eq!(Value::Object(joining.entry), json!({"ip": "10.0.0.4", "port": 2200, "systems": ["ip"]}));
        assert_eq!(joining.members, ["fd00::1", "10.0.0.2:7000"].map(|seed| seed.parse().unwrap()));
        assert_eq!(joining.config.log_level, crate::config::LogLevel::Debug);

        assert_eq!(join_config_of_unlisted(file, "b", over_ipv4), Ok(None));
        assert_eq!(join_config_of_unlisted(&file.replace("join_systems", "join"), "d", over_ipv4), Ok(None));
        assert!(join_config_of_unlisted(file, "d", |_| None).unwrap_err().contains("no route"));
    }

    #[test]
    fn a_file_of_this_kind_is_known() {
        assert!(is_join_config(r#"{"bind": "10.0.0.3"}"#));
        assert!(!is_join_config(r#"{"servers": {}}"#) && !is_join_config("{") && !is_join_config(""));
    }
}
