//! The second stage of loading: turns a [`ParsedConfig`] into a [`Config`]. It resolves names to
//! positions, runs the checks that involve several keys, fills in defaults and merges settings.
//!
//! `resolve` is the entry. It first runs the checks, and continues after an error, so that one run
//! reports many problems. Only then does it derive the cluster's key, which is slow, and build the
//! `Config`. The result is the view of one server, `me`: it has that server's settings and
//! interfaces.
//!
//! A name that refers to nothing, such as that of a removed server, is ignored with a warning
//! (`warn_dangling`), so that the config stays usable.

mod items;
mod own_server;
mod voters;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Map;

use self::items::resolve_items;
use self::own_server::find_own_server;
pub(super) use self::own_server::first_label;
use self::voters::{find_quorum, find_voters};
use super::failed_holder::OnDaemonDeath;
use super::hosts::UNRESOLVED_IP;
use super::key::{self, ClusterSecret};
use super::nearest::suggest;
use super::parsed::{ParsedConfig, ParsedServer, ParsedSetting, ParsedSystem, TrialMode};
use super::problem::Problems;
use super::raw::JsonNode;
use super::source::LocatedValue;
use super::{
    ClusterKey, Config, ConfigOverrides, DEFAULT_LEASE_TTL, DEFAULT_ORPHAN_TTL, Item, LuaConfig, NamedScript,
    RUN_UP, ReleaseMechanism, Server, System, Timing, checks, handlers, hooks, ip, policy, pool, scripts,
    warnings,
};
use crate::base::id::ShortId;
use crate::base::sorted_map::SortedMap;

/// Turns a secret and the cluster id into a key. It is a parameter because the real function
/// (Argon2) is slow on purpose.
pub(super) type DeriveKeyFn = fn(ClusterSecret, &str) -> Result<ClusterKey, argon2::Error>;

/// The source of the key.
#[derive(Clone, Copy)]
pub(super) enum ClusterKeyOrigin<'a> {
    /// The file has the secret.
    Derive(DeriveKeyFn),
    /// The key is known, and the file's secret does not count.
    Known(&'a ClusterKey),
}

/// Returns the config that a file describes, unless an error was reported.
pub(super) fn resolve(
    root: &JsonNode,
    parsed: &ParsedConfig,
    overrides: &ConfigOverrides,
    key_origin: ClusterKeyOrigin<'_>,
    problems: &mut Problems,
) -> Option<Config> {
    // The parser has reported that `servers` is missing, invalid or empty.
    if parsed.servers.is_empty() {
        return None;
    }

    // First the checks. Each of them adds its errors to `problems`.
    let me = find_own_server(parsed, overrides, problems);
    problems.finds_mismatches = true;
    let shorts = ShortId::of_all(parsed.server_ids());
    let memberships = find_memberships(parsed, problems);
    let voters = find_voters(parsed, &shorts, problems);
    let quorum = find_quorum(parsed, voters.len(), problems);

    check_systems(root, parsed, overrides.scripts, problems);
    let items = resolve_items(parsed, me, &memberships, problems);
    let secret = match key_origin {
        ClusterKeyOrigin::Derive(_) => key::select_secret(parsed, overrides.key_file, problems),
        ClusterKeyOrigin::Known(_) => ClusterSecret::None,
    };

    policy::check(parsed, voters.len(), quorum, overrides.scripts, problems);
    checks::cross_check(parsed, problems);
    scripts::check_lua(&parsed.local.lua, overrides.scripts, problems);
    scripts::check_uses(&parsed.script_uses, overrides.scripts, problems);
    warnings::warn(parsed, voters.len(), quorum, problems);
    // A file for joining does not tell in which systems the other servers take part.
    if root.child("servers").is_some() {
        warnings::warn_unused_systems(parsed, problems);
    }

    if problems.has_errors() {
        return None;
    }
    let me = me?;
    let quorum = quorum?;

    // The file is valid so far, so the parts of the config are built.
    let mut servers = Vec::with_capacity(parsed.servers.len());
    for ((server, systems), short) in parsed.servers.iter().zip(memberships).zip(shorts) {
        servers.push(resolve_server(server, short, systems)?);
    }

    let key = match key_origin {
        ClusterKeyOrigin::Derive(derive) => derive_key(derive, secret, parsed, problems)?,
        ClusterKeyOrigin::Known(key) => key.clone(),
    };

    let mut systems = Vec::with_capacity(items.len());
    for (parsed_system, items) in parsed.cluster.systems.iter().zip(items) {
        let system = resolve_system(parsed_system, items, parsed, me, overrides.scripts);
        // This check needs the merged settings, so it cannot run with the others.
        hooks::reject_shared_token(parsed_system, &system, problems);
        systems.push(system);
    }
    if problems.has_errors() {
        return None;
    }

    let timing = parsed.timings.timing.clone();
    let lease = parsed.timings.lease.as_ref();
    let pools = parsed.cluster.systems.iter().filter_map(ParsedSystem::etcd_pool);
    Some(Config {
        me,
        servers: servers.into(),
        quorum,
        voters,
        key,
        accepted_key: None,
        cluster_id: parsed.local.cluster_id.clone(),
        log_level: parsed.local.log_level,
        lease: lease.map_or_else(|| default_lease(&systems, &timing), |given| given.value),
        lease_is_given: lease.is_some(),
        forget_after: parsed.timings.forget_after,
        witness: parsed.local.witness.as_ref().map(|given| given.value.to_canonical()),
        lua: LuaConfig {
            missing: handlers::missing_scripts(&parsed.cluster.systems, overrides.scripts),
            ..parsed.local.lua.resolve()
        },
        privileges: parsed.local.privileges.clone(),
        admin: parsed.local.admin.clone(),
        frozen: None,
        checks_pause: false,
        rules: parsed.timings.rules.clone(),
        federation: parsed.local.federation.as_ref().map(|given| given.value.clone()),
        pools: pools.map(Arc::new).collect(),
        systems,
        timing,
    })
}

/// Returns for each server the positions of the systems in which it takes part, ascending.
fn find_memberships(parsed: &ParsedConfig, problems: &mut Problems) -> Vec<Vec<usize>> {
    let names = parsed.cluster.systems.iter().map(|system| system.name.value.as_str());
    let positions: SortedMap<&str, usize> = names.zip(0..).collect();

    let mut memberships = Vec::with_capacity(parsed.servers.len());
    for server in &parsed.servers {
        let mut systems = Vec::new();
        for name in &server.member.systems {
            let Some(index) = positions.get(name.value.as_str()) else {
                report_unknown_system(parsed, name, problems);
                continue;
            };
            if systems.contains(index) {
                let message = format!("system `{name}` is listed twice");
                problems.warning(&name.at, message, "remove the duplicate");
            } else {
                systems.push(*index);
            }
        }
        systems.sort_unstable();
        memberships.push(systems);
    }
    memberships
}

fn report_unknown_system(parsed: &ParsedConfig, name: &LocatedValue<String>, problems: &mut Problems) {
    let systems = &parsed.cluster.systems;
    let help = if systems.is_empty() {
        "no systems are defined; add one under `cluster.system`".into()
    } else {
        suggest(&name.value, "systems", systems.iter().map(|system| system.name.value.as_str()))
    };
    let message = format!("found \"{name}\", expected the name of a system");
    problems.warn_dangling(&name.at, message, help);
}

/// Checks the handlers and settings of all systems, and the names in `join_systems`.
fn check_systems(root: &JsonNode, parsed: &ParsedConfig, scripts: &[NamedScript], problems: &mut Problems) {
    for system in &parsed.cluster.systems {
        handlers::check(system, scripts, problems);
        hooks::check_cleanup_of_drop_items(system, parsed, problems);
        hooks::reject_services_under_via(system, scripts, problems);
        warnings::warn_job_settings(system, scripts, problems);
        scripts::warn_unused_observe_interval(system, scripts, problems);
    }

    for name in parsed.local.join_systems.iter().flatten() {
        if parsed.cluster.systems.iter().all(|system| system.name.value != name.value) {
            report_unknown_system(parsed, name, problems);
        }
    }

    ip::check_settings(root, parsed, problems);
    pool::reject_outside_ip_systems(parsed, problems);
}

/// Returns none if the server has neither an address nor a host name.
fn resolve_server(server: &ParsedServer, short: ShortId, systems: Vec<usize>) -> Option<Server> {
    let address = &server.address;
    let ip = match &address.ip {
        Some(ip) => ip.value,
        None if address.host.is_some() => UNRESOLVED_IP,
        None => return None,
    };

    let port = server.member.port;
    Some(Server {
        id: server.id.value.clone(),
        short,
        addr: SocketAddr::new(ip, port),
        host: address.host.clone(),
        more: address.extra_ips.iter().map(|ip| SocketAddr::new(ip.value, port)).collect(),
        systems,
        priority: server.member.priority,
        retired: false,
    })
}

fn derive_key(
    derive: DeriveKeyFn,
    secret: ClusterSecret,
    parsed: &ParsedConfig,
    problems: &mut Problems,
) -> Option<ClusterKey> {
    let key = derive(secret, &parsed.local.cluster_id);
    if let Err(error) = &key {
        let inline = parsed.local.key.as_ref().map(|key| &key.at);
        let at = inline.or(parsed.local.key_file.as_ref().map(|file| &file.at));
        let message = format!("cannot derive a key from the passphrase: {error}");
        let help = "make sure that 19 MiB of memory is available, or generate a key with `flip keygen`";
        problems.error(at.unwrap_or(&parsed.at), message, help);
    }
    key.ok()
}

/// Returns a system as server `me` has it.
fn resolve_system(
    system: &ParsedSystem,
    items: Vec<Item>,
    parsed: &ParsedConfig,
    me: usize,
    scripts: &[NamedScript],
) -> System {
    let alive = handlers::alive_name(system);
    let is_run = handlers::has_run_handler(system, scripts);
    let is_shadowed_by_script = alive == RUN_UP && !is_run;
    let release = if is_shadowed_by_script { ReleaseMechanism::Hook } else { ReleaseMechanism::of(&alive) };
    // The kernel releases two kinds of items: addresses, and the commands of `flip run`.
    let has_addresses = release == ReleaseMechanism::Kernel && !is_run;
    let lifetime_after_daemon_death = match system.on_daemon_death.as_ref().map(|given| given.value) {
        None => Some(DEFAULT_ORPHAN_TTL),
        Some(OnDaemonDeath::ExpireAfter(time)) => Some(time),
        Some(OnDaemonDeath::Keep) => None,
    };

    System {
        name: system.name.value.clone(),
        kind: system.kind,
        alive,
        down: handlers::down_name(system),
        config: merge_settings([&parsed.cluster.config, &system.config, &parsed.servers[me].config]),
        items: items.into_iter().collect(),
        release,
        hooks: hooks::for_system(system, parsed, scripts, release),
        orphan: if has_addresses { lifetime_after_daemon_death } else { None },
        arp_witness: system.arp_witness.as_ref().map(|given| given.value),
        checks: system.checks.clone(),
        trial: system.trial == TrialMode::On,
        both: system.trial == TrialMode::Both,
    }
}

/// Returns the default lease. Running a `down` hook or stopping a command takes part of the lease,
/// whereas removing an address is one system call, and a program drops its task.
fn default_lease(systems: &[System], timing: &Timing) -> Duration {
    if systems.iter().any(|system| !system.is_embedded() && system.has_leases_of_commands()) {
        DEFAULT_LEASE_TTL
    } else if systems.iter().any(|system| system.is_embedded() && system.has_leases()) {
        timing.lease_of_programs()
    } else {
        timing.lease()
    }
}

/// Merges settings. A later one replaces an earlier one of the same key as a whole.
fn merge_settings(levels: [&Vec<ParsedSetting>; 3]) -> Map<String, serde_json::Value> {
    let settings = levels.into_iter().flatten();
    settings.map(|setting| (setting.key.value.clone(), setting.value.expose().clone())).collect()
}
