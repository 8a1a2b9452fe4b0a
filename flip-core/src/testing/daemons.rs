//! Starts daemons with a config that a test has built, by way of the file that says the same.

use std::fmt::Debug;

use serde_json::{Map, Value, json};

use crate::base::time::millis;
use crate::config::{Check, CheckKind, Config, Item, System};
use crate::io::HookAction;
use crate::sim::SimProtocol;
use crate::testing;
use crate::testing::cluster::{TestCluster, host_ip, read_file};

/// Returns a config for each letter, with one item that has a check. `change` adjusts them.
fn configs(ids: &str, change: impl Fn(&mut Config)) -> impl Iterator<Item = Config> {
    ids.chars().map(move |id| {
        let mut config = testing::config(ids, &id.to_string());
        config.systems[0].items = testing::items(1);
        config.systems[0].items.edit(0).checks = vec![testing::program_check("/x")];
        change(&mut config);
        config
    })
}

/// Clusters in which nothing takes time.
impl TestCluster {
    /// Starts a daemon for each letter, with one item that has a check. `change` adjusts the
    /// configs.
    pub(crate) fn new(ids: &str, change: impl Fn(&mut Config)) -> Self {
        let mut cluster = Self::empty(0, SimProtocol::Agreement);
        for config in configs(ids, change) {
            cluster.add_daemon(file_of(&config));
        }
        cluster.settle();
        cluster
    }

    /// Starts the daemons a, b and c with these items in the system `services`.
    pub(crate) fn with_services(items: Value) -> Self {
        let server =
            |(id, at): (&str, usize)| (id.to_owned(), json!({"ip": host_ip(at), "systems": ["services"]}));
        let servers: Map<_, _> = ["a", "b", "c"].into_iter().zip(0..).map(server).collect();
        let file = |id: &String| {
            let systems =
                json!({"services": {"stop_timeout": "1s", "observe_interval": "10s", "data": items}});
            json!({"id": id, "servers": servers, "cluster": {"system": systems}}).to_string()
        };

        let mut cluster = Self::from_files(1, servers.keys().map(file).collect());
        cluster.effects.observes_services = true;
        cluster
    }

    /// Returns the servers that have called `alive` for an item, in order.
    pub(crate) fn starts_of(&self, item: &str) -> Vec<usize> {
        let starts = self
            .effects
            .hooks
            .iter()
            .filter(|(_, action, name, _)| *action == HookAction::Alive && name == item);
        starts.map(|(at, ..)| *at).collect()
    }

    /// Like [`Self::new`] without catalogs, for tests that swap configs, or build one that no file
    /// has.
    pub(crate) fn fixed_config(ids: &str, change: impl Fn(&mut Config)) -> Self {
        Self::from_configs(configs(ids, change))
    }
}

/// # Panics
/// If the config has something that this function does not write, or that no file can say.
fn file_of(config: &Config) -> String {
    let servers = config.servers.iter().map(|server| {
        let systems = Vec::from_iter(server.systems.iter().map(|at| &config.systems[*at].name));
        (server.id.clone(), json!({"ip": server.addr.ip(), "port": server.addr.port(), "systems": systems}))
    });
    let systems = config.systems.iter().map(|system| (system.name.clone(), system_entry(config, system)));
    let file = json!({
        "id": config.my().id,
        "profile": "fast",
        "mature": millis(config.timing.mature),
        "digest_interval": millis(config.timing.digest_interval),
        "hook_timeout": millis(config.timing.hook_timeout),
        "lease": millis(config.lease),
        "quorum": config.quorum,
        "spread_systems": config.rules.spread_systems,
        "drained_as_last_resort": config.rules.drained_as_last_resort,
        "servers": Map::from_iter(servers),
        "cluster": {"system": Map::from_iter(systems)},
    });

    let text = without_nulls(file).to_string();
    let mut loaded = read_file(&text).config;
    // Only the loader works this out, from settings that are compared themselves.
    loaded.systems.iter_mut().for_each(|system| system.hooks.shared_settings_hash = None);
    let [loaded, built] = [&loaded, config]
        .map(|config| format!("{:#?}", (&config.timing, &config.rules, &config.voters, &config.systems)));
    assert_eq!(loaded.lines().zip(built.lines()).find(|(loaded, built)| loaded != built), None);
    text
}

fn system_entry(config: &Config, system: &System) -> Value {
    json!({
        "type": word(system.kind),
        "alive": system.alive,
        "down": system.down,
        "config": system.config,
        "fall": system.hooks.fall,
        "cool_down": millis(system.hooks.cool_down),
        "timeout": system.hooks.timeout.map(millis),
        "observe_interval": system.hooks.observe_interval.map(millis),
        "checks": Vec::from_iter(system.checks.iter().map(check_entry)),
        "data": Vec::from_iter(system.items.iter().map(|item| item_entry(config, item))),
    })
}

fn item_entry(config: &Config, item: &Item) -> Value {
    json!({
        "name": item.name,
        "prefer": item.prefer.map(|at| &config.servers[at].id),
        "isolated": word(item.policy.isolated),
        "failback": item.policy.failback.to_string().parse::<Value>().ok(),
        "when_all_fail": word(item.policy.when_all_fail),
        "checks": Vec::from_iter(item.checks.iter().map(check_entry)),
    })
}

fn check_entry(check: &Check) -> Value {
    let mut entry = match &check.kind {
        CheckKind::Exec { command, .. } => json!({"type": "exec", "command": command}),
        CheckKind::Ping { ip } => json!({"type": "ping", "ip": ip}),
        CheckKind::Postgres { login, role, .. } => {
            json!({"type": "postgres", "user": login.user, "role": role.map(word)})
        }
        other => panic!("{other} needs `TestCluster::fixed_config`"),
    };
    entry["interval"] = millis(check.interval).into();
    entry["timeout"] = millis(check.timeout).into();
    entry["rise"] = check.rise.into();
    entry["fall"] = check.fall.into();
    entry["passes_on"] = check.passes_on.map(word).into();
    entry
}

fn word(variant: impl Debug) -> String {
    format!("{variant:?}").to_lowercase()
}

fn without_nulls(value: Value) -> Value {
    match value {
        Value::Array(values) => values.into_iter().map(without_nulls).collect(),
        Value::Object(map) => {
            let given = map.into_iter().filter(|(_, value)| !value.is_null());
            given.map(|(key, value)| (key, without_nulls(value))).collect()
        }
        other => other,
    }
}
