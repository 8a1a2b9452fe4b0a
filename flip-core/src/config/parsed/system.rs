//! Reads the key `cluster` of a config file. The entry is `read_cluster`. The value has the systems
//! and their items.
//!
//! ```text
//! "cluster": {"system": {"ip": {"config": {"interface": "eth0"}, "data": ["10.0.0.100"]}}}
//!  ParsedCluster          ParsedSystem                                    ParsedItem
//! ```
//!
//! Each row of `settings!` declares one key; `config/rows.rs` explains the syntax. An invalid value
//! is added to `Problems`, and its field keeps the default.

use std::time::Duration;

use jsonc_parser::ast::Value;

use super::{ParsedSetting, owned_key, read_config};
use crate::config::constraints::{self, ParsedConstraints};
use crate::config::failed_holder::{self, OnDaemonDeath};
use crate::config::forms::{Custom, OneOf, Optional, Program, ReadLater, WithLocation};
use crate::config::hooks::{self, CleanupKeys, ParsedHooks};
use crate::config::ip::item::{IpItemKeys, ParsedAddress, UnknownKeys};
use crate::config::names::{check_item_name, check_name};
use crate::config::pool::{self, ParsedPool};
use crate::config::problem::Problems;
use crate::config::programs::{self, ParsedHandler};
use crate::config::raw::{Fields, JsonEntry, JsonNode, read_valid};
use crate::config::rows::{GivenKeys, Settings, settings};
use crate::config::source::LocatedValue;
use crate::config::{
    Check, DEFAULT_ORPHAN_TTL, EMBEDDED, ItemPolicy, RUN_UP, SystemKind, bounds, checks, ip, named_item,
};

const SYSTEM_KINDS: [(&str, SystemKind); 4] = [
    ("shard", SystemKind::Shard),
    ("sharded", SystemKind::Shard),
    ("replicate", SystemKind::Replicate),
    ("replicated", SystemKind::Replicate),
];

settings! {
    /// The value of `cluster`.
    pub(in crate::config) struct ParsedCluster {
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
    pub(in crate::config) struct ParsedSystem {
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
        /// The start handler. `ip_up` is for addresses, `services_up` for [services](services.md),
        /// `run_up` for [programs that run on one server](run.md), `native` for [a program that
        /// embeds flip](embedding.md), which needs no `down`; `memory_up` does nothing, for
        /// tests. [Programs](lua.md#programs) may have arguments: `["/etc/flip/up.sh", "fast"]`.
        alive: Option<ParsedHandler> = "alive",
            Optional(Program(Custom("`\"ip_up\"`, `\"run_up\"`, `\"native\"`, `\"memory_up\"`, the name of a \
                script, or the path of a program", programs::read_handler))),
            r#""ip_up""#, default_text "the system name followed by `_up`";
        /// The stop handler.
        down: Option<ParsedHandler> = "down",
            Optional(Program(Custom("`\"ip_down\"`, `\"run_down\"`, `\"memory_down\"`, the name of a \
                script, or the path of a program", programs::read_handler))),
            r#""ip_down""#, default_text "the system name followed by `_down`";
        /// The servers that may hold its items, unless an item has its own `servers`.
        servers: Option<Vec<LocatedValue<String>>> = "servers", Optional(constraints::ServerIds),
            r#"["web1", "web2"]"#, default_text "all servers that list the system in `systems`";
        /// More addresses, which [etcd](coming-from.md#addresses-from-etcd) or a
        /// [script](lua.md#pools) lists. They come and go with their entries there.
        pool: Option<ParsedPool> = "pool", Optional(Custom("an object", pool::read)),
            r#"{"etcd": ["http://10.0.0.5:2379"]}"#;
        /// [Health checks](#checks). A server that fails one of them holds no item of the system.
        checks: Vec<Check> = "checks",
            Custom(format_args!("an array of up to {} checks", bounds::CHECKS), checks::read_checks),
            r#"[{"type": "tcp", "port": 443}]"#, default_json [];
        /// How long the kernel keeps an address after its daemon died. An address that is `drop`
        /// expires with its lease, and one with a virtual MAC [within
        /// seconds](addresses.md#when-the-daemon-dies).
        on_daemon_death: Option<LocatedValue<OnDaemonDeath>> = "on_daemon_death",
            WithLocation(failed_holder::OnDaemonDeathForm), r#""expire:20s""#,
            default_json (format!("expire:{}", DEFAULT_ORPHAN_TTL.as_secs()));
        /// An address is not taken over while its former holder [still answers for
        /// it](network.md#daemons-that-lose-each-other-arp_witness). After this time, it is taken
        /// over anyway. An address that is `drop` does not need it.
        arp_witness: Option<LocatedValue<Duration>> = "arp_witness",
            WithLocation(failed_holder::ArpWitnessForm), r#""veto:1m""#;
        /// Another tool has the items, and flip [only reports what it would
        /// do](keepalived.md#trial): all rules apply, and no hook does anything. `flip trial end`
        /// and `flip trial begin` set it. `"both"` is for the moment in between: both tools have
        /// the items.
        trial: TrialMode = "trial", Custom("`true`, `false`, or `\"both\"`", read_trial), "true",
            default_json false, default TrialMode::Off;
        policy: ItemPolicy => flatten(ItemPolicy::default());
        hooks: ParsedHooks => flatten(ParsedHooks::defaults());
        /// True if its handler is the built-in `services_up`.
        is_services: bool;
        /// True if its `alive` was `native`.
        is_native: bool;
        given_keys: GivenKeys;
    }
}

settings! {
    /// An entry of a system's `data`.
    pub(in crate::config) struct ParsedItem {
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
        stop_timeout: Option<std::time::Duration>;
        needs_watchdog: bool;
        /// The whole object, if it has more keys than flip reads.
        hook_settings: Option<serde_json::Map<String, serde_json::Value>>;
        /// Its addresses, in an `ip` system.
        addresses: Vec<ParsedAddress>;
        /// The keys that only an item of an `ip` system has.
        ip_keys: IpItemKeys, default IpItemKeys::defaults();
    }
}

/// The tool that manages the items during a migration to flip (`trial`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::config) enum TrialMode {
    /// flip.
    Off,
    /// The other tool.
    On,
    /// Both, while one takes over from the other.
    Both,
}

impl ParsedSystem {
    /// Returns the name of the script that starts and watches its items, if it has one. For
    /// addresses, that is the script under `via`.
    pub(in crate::config) fn main_script(&self) -> String {
        let via = self.hooks.via.clone().filter(|_| !self.is_services);
        via.unwrap_or_else(|| crate::config::handlers::alive_name(self))
    }

    /// Returns whether a program that embeds flip-cluster serves it.
    pub(in crate::config) fn is_embedded(&self) -> bool {
        let is_marked = self.config.iter().any(|setting| setting.key.value == EMBEDDED);
        self.is_native || (is_marked && crate::config::handlers::alive_name(self) == RUN_UP)
    }
}

impl ParsedItem {
    /// Returns an item with a name and the policy of its system.
    pub(in crate::config) fn plain(name: LocatedValue<String>, policy: ItemPolicy) -> Self {
        Self { name, policy, ..Self::defaults() }
    }

    /// Reads the keys that any item may have. `policy` is that of its system.
    pub(in crate::config) fn read(fields: &Fields, policy: ItemPolicy, problems: &mut Problems) -> Self {
        let mut item = Self { policy, ..Self::defaults() };
        item.given_keys = item.update(fields, problems);
        item
    }
}

pub(in crate::config) fn read_cluster(node: &JsonNode, problems: &mut Problems) -> Option<ParsedCluster> {
    let fields = node.fields("an object with the key `system`", &["cluster"], problems)?;
    hooks::reject_both_on_exit_spellings(&fields, problems);
    let (cluster, _) = ParsedCluster::parse(&fields, problems);
    Some(cluster)
}

fn read_systems(node: &JsonNode, problems: &mut Problems) -> Option<Vec<ParsedSystem>> {
    let entries = node.entries("an object with one entry for each system", problems)?;
    node.require_at_most(entries.len(), bounds::SYSTEMS, "systems", problems)?;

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

    hooks::reject_both_on_exit_spellings(&fields, problems);
    system.given_keys = system.update(&fields, problems);

    // The items come last, because the handler determines their form and they inherit the policy.
    if let Some(data) = fields.get("data") {
        system.items = read_items(data, &system, problems);
    }
    system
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
        let unknown_keys =
            if system.has_address_script() { UnknownKeys::PassedToScript } else { UnknownKeys::Rejected };
        read_valid(&elements, problems, |node, problems| {
            ip::item::read(node, system.policy, unknown_keys, problems)
        })
    } else {
        read_valid(&elements, problems, |node, problems| named_item::read(node, system.policy, problems))
    }
}

fn read_item_name(node: &JsonNode, problems: &mut Problems) -> Option<LocatedValue<String>> {
    let name = node.text("a name for the item", problems)?;
    check_item_name(&name, problems).then_some(name)
}

/// Returns the name of an entry of `data`.
pub(in crate::config) fn item_name(node: &JsonNode, is_ip: bool, problems: &mut Problems) -> Option<String> {
    // Only the name is wanted, so unknown keys are no error.
    let item = if is_ip {
        ip::item::read(node, ItemPolicy::default(), UnknownKeys::PassedToScript, problems)?
    } else {
        named_item::read(node, ItemPolicy::default(), problems)?
    };
    Some(item.name.value)
}
