//! Warnings about configs that are valid but probably not intended: servers that cannot reach each
//! other, and unused systems or settings. The submodule `quorum` has the warnings about the voters.
//! `resolve` calls `warn` while a config is loaded, and a warning never prevents loading.

mod quorum;

use std::net::SocketAddr;

use super::ip::takes_part;
use super::parsed::{ParsedConfig, ParsedServer, ParsedSystem};
use super::problem::Problems;
use super::raw::abbreviate;
use super::{NamedScript, Profile, federation, handlers, reference};
use crate::base::sorted_map::SortedMap;

/// Largest number of servers for `turbo`: up to it, all servers ping each other.
pub(super) const MAX_TURBO_SERVERS: usize = 9;

/// Reports the warnings about the cluster as a whole. `quorum` is none if it is invalid.
pub(super) fn warn(parsed: &ParsedConfig, voters: usize, quorum: Option<usize>, problems: &mut Problems) {
    if let Some(quorum) = quorum {
        quorum::warn(parsed, voters, quorum, problems);
    }
    warn_duplicate_addresses(parsed, problems);
    warn_unreachable_servers(parsed, problems);
    warn_partial_networks(parsed, problems);
    warn_unused_settings(parsed, problems);
    federation::warn_if_no_item_has_site_address(parsed, problems);
    warn_large_turbo(parsed, problems);
}

fn warn_large_turbo(parsed: &ParsedConfig, problems: &mut Problems) {
    let count = parsed.servers.len();
    if let Some(profile) = &parsed.timings.profile
        && profile.value == Profile::Turbo
        && count > MAX_TURBO_SERVERS
    {
        let message = format!(
            "profile turbo is intended for up to {MAX_TURBO_SERVERS} servers on one LAN, but {count} are \
             configured"
        );
        problems.warning(&profile.at, message, "use the \"fast\" profile, which sends fewer pings");
    }
}

/// Warns of unknown keys on the items of a `flip run` system (jobs). In other systems such keys are
/// settings for scripts, but a job has no script that would read them.
pub(super) fn warn_job_settings(system: &ParsedSystem, scripts: &[NamedScript], problems: &mut Problems) {
    let is_job = handlers::has_run_handler(system, scripts) && !system.is_embedded();
    if !is_job {
        return;
    }

    let known = reference::keys_at(&["items"]);
    for item in &system.items {
        let Some(settings) = &item.hook_settings else { continue };
        for key in settings.keys().filter(|key| !known.contains(&key.as_str())) {
            let help = "remove this key; to pause a job, stop its `flip run` on all servers";
            problems.warning(&item.name.at, format!("`{key}` has no effect on an item of `flip run`"), help);
        }
    }
}

fn warn_duplicate_addresses(parsed: &ParsedConfig, problems: &mut Problems) {
    let mut seen: SortedMap<SocketAddr, &str> = SortedMap::new();
    for server in &parsed.servers {
        for ip in server.address.ips() {
            let address = SocketAddr::new(ip.value.to_canonical(), server.member.port);
            if let Some(first) = seen.get(&address) {
                let id = &server.id;
                let message =
                    format!("server `{id}` has the same address {address} as `{}`", abbreviate(first));
                problems.warning(&ip.at, message, "give each server a unique combination of `ip` and `port`");
            } else {
                seen.insert(address, &server.id.value);
            }
        }
    }
}

/// Warns of an additional network in which some servers have no address.
fn warn_partial_networks(parsed: &ParsedConfig, problems: &mut Problems) {
    let Some(networks) = parsed.servers.iter().map(network_count).max() else { return };
    let Some(server) = parsed.servers.iter().find(|server| network_count(server) < networks) else { return };

    let message = format!(
        "server `{}` has only {} of {networks} addresses: it is unreachable on at least one cluster network",
        server.id,
        network_count(server)
    );
    let help = "list one address per network, with the networks in the same order for every server";
    problems.warning(server.address.ip.as_ref().map_or(&server.id.at, |ip| &ip.at), message, help);
}

fn network_count(server: &ParsedServer) -> usize {
    1 + server.address.extra_ips.len()
}

/// Warns of servers that cannot reach each other by their first addresses, because these mix IPv4
/// with IPv6, or loopback with other addresses. Each server is compared with the first one.
fn warn_unreachable_servers(parsed: &ParsedConfig, problems: &mut Problems) {
    let mut with_ip = parsed.servers.iter().filter_map(|server| Some((server, server.address.ip.as_ref()?)));
    let Some((first, first_ip)) = with_ip.next() else { return };
    let address = first_ip.value.to_canonical();

    let other_family = with_ip.clone().find(|(_, ip)| ip.value.to_canonical().is_ipv4() != address.is_ipv4());
    if let Some((server, ip)) = other_family {
        let message = format!(
            "server `{}` has address {}, but `{}` has {address}: IPv4 and IPv6 servers cannot communicate",
            server.id, ip.value, first.id
        );
        let help = "use the same address family for all servers; items can use either";
        problems.warning(&ip.at, message, help);
        return;
    }

    let other_scope = with_ip.find(|(_, ip)| ip.value.to_canonical().is_loopback() != address.is_loopback());
    if let Some((server, ip)) = other_scope {
        let (local, remote) = if address.is_loopback() { (first, server) } else { (server, first) };
        let message =
            format!("server `{}` has a loopback address, which `{}` cannot reach", local.id, remote.id);
        problems.warning(&ip.at, message, "set `ip` to an address that the other servers can reach");
    }
}

pub(super) fn warn_unused_systems(parsed: &ParsedConfig, problems: &mut Problems) {
    for system in &parsed.cluster.systems {
        if !parsed.servers.iter().any(|server| takes_part(server, system)) {
            let name = &system.name;
            let message = format!("no server takes part in system `{name}`, so its items are not assigned");
            let help = format!("add \"{name}\" to `systems` on at least one server");
            problems.warning(&system.name.at, message, help);
        }
    }
}

fn warn_unused_settings(parsed: &ParsedConfig, problems: &mut Problems) {
    for server in parsed.servers.iter().filter(|server| server.member.systems.is_empty()) {
        if let Some(setting) = server.config.first() {
            let id = &server.id;
            let message = format!("`config` has no effect: server `{id}` takes part in no system");
            let help = "remove the `config` key, or set `systems` for this server";
            problems.warning(&setting.key.at, message, help);
        }
    }
}
