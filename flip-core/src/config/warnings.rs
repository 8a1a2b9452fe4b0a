//! Warnings about configs that are valid but probably not intended: a quorum that prevents failover or
//! allows split brain, servers that cannot reach each other, and unused systems or settings.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use super::ip::takes_part;
use super::parsed::{ParsedConfig, ParsedServer, ParsedSystem};
use super::problem::Problems;
use super::raw::abbreviate;
use super::source::SourceLocation;
use super::{EMBEDDED, NamedScript, handlers, reference};
use super::{IsolationPolicy, Profile, federation, policy};
use crate::base::quorum::majority;

/// Largest number of servers for `turbo`: up to it, all servers ping each other.
pub(super) const MAX_TURBO_SERVERS: usize = 9;

/// Reports all warnings of this module. `quorum` is none if it is invalid.
pub(super) fn warn(parsed: &ParsedConfig, voters: usize, quorum: Option<usize>, problems: &mut Problems) {
    if let Some(quorum) = quorum {
        warn_quorum(parsed, voters, quorum, problems);
    }
    warn_duplicate_addresses(parsed, problems);
    warn_unreachable_servers(parsed, problems);
    warn_partial_networks(parsed, problems);
    warn_unused(parsed, problems);
    federation::warn(parsed, problems);
    let count = parsed.servers.len();
    if let Some(profile) = parsed.timings.profile.as_ref().filter(|profile| profile.value == Profile::Turbo)
        && count > MAX_TURBO_SERVERS
    {
        let message = format!(
            "profile turbo is intended for up to {MAX_TURBO_SERVERS} servers on one LAN, but {count} are \
             configured"
        );
        problems.warning(&profile.at, message, "use the \"fast\" profile, which sends fewer pings");
    }
}

/// Warns of keys of a job that nothing reads.
pub(super) fn warn_job_settings(system: &ParsedSystem, scripts: &[NamedScript], problems: &mut Problems) {
    let is_job = handlers::is_run_handler(&handlers::alive_name(system), scripts)
        && !system.config.iter().any(|setting| setting.key.value == EMBEDDED);
    for item in system.items.iter().filter(|_| is_job) {
        let keys = item.hook_settings.iter().flat_map(|settings| settings.keys());
        for key in keys.filter(|key| !reference::keys_at(&["items"]).contains(&key.as_str())) {
            let help = "remove this key; to pause a job, stop its `flip run` on all servers";
            problems.warning(&item.name.at, format!("`{key}` has no effect on an item of `flip run`"), help);
        }
    }
}

fn warn_quorum(parsed: &ParsedConfig, voters: usize, quorum: usize, problems: &mut Problems) {
    let servers = parsed.servers.len();
    let in_servers = SourceLocation { span: parsed.servers_at.span, path: "servers".into() };
    let named = parsed.quorum.as_ref().map(|given| &given.at);
    let named = named.or(parsed.voters.as_ref().map(|voters| &voters.at));
    let at = named.unwrap_or(&in_servers);
    let add_arbiter = "add a third server as an arbiter (no `systems` required)";
    let add_witness =
        "add a `witness` such as {\"ping\": \"GATEWAY_IP\"} to prevent an isolated server from taking over";
    let has_witness = parsed.local.witness.is_some();
    let dropped = policy::first_drop_location(parsed);
    // A server takes `take` items even without a quorum.
    let has_take = parsed.items().any(|item| item.policy.isolated == IsolationPolicy::Take);
    let is_all_take = has_take && parsed.items().all(|item| item.policy.isolated == IsolationPolicy::Take);
    let except = if has_take && !is_all_take { " (except for \"take\" items)" } else { "" };
    if servers == 1 {
        let message = "the cluster has a single server, so failover is not possible";
        // Servers with yaim.yml find each other in etcd.
        let help = match parsed.cluster.systems.iter().any(|system| system.etcd_pool().is_some()) {
            true => "start flip on the other hosts with the same config file",
            false => "list all servers of the cluster in the config of every server",
        };
        problems.warning(&in_servers, message, help);
    } else if quorum == voters && is_all_take {
        // The remaining server takes the items alone, as the config says.
    } else if voters == 1 {
        let message = format!("there is only one voter: if it fails, failover is not possible{except}");
        problems.warning(at, message, "configure at least three voters, or remove `voters`");
    } else if quorum == voters && voters == 2 {
        let who = if servers == 2 { "servers" } else { "voters" };
        let help =
            if servers == 2 { add_arbiter } else { "configure at least three voters, or remove `voters`" };
        if let Some(dropped) = dropped {
            let message = format!(
                "two {who} with quorum 2, and {} is set to \"drop\": if one of the two fails, the other \
                 loses quorum and releases all \"drop\" items",
                problems.locate(dropped),
            );
            problems.warning(at, message, help);
        } else {
            let message = format!(
                "two {who} with quorum 2 cannot fail over{except}: if one fails, the other has no quorum"
            );
            let or_one = "or set `quorum` to 1 if split brain is acceptable";
            let with = if has_witness { String::new() } else { format!(", and {add_witness}") };
            problems.warning(at, message, format!("{help}; {or_one}{with}"));
        }
    } else if quorum == voters {
        let then =
            if dropped.is_some() { ", and all items with \"isolated\": \"drop\" are released" } else { "" };
        let message = format!(
            "quorum {quorum} of {voters} voters: if one voter fails, failover is not possible{except}{then}"
        );
        problems.warning(at, message, format!("set `quorum` to {}, or use the default", majority(voters)));
    } else if quorum * 2 <= voters && dropped.is_none() {
        let sides = if has_witness { "sides (if they can reach the witness)" } else { "sides" };
        let message = format!(
            "quorum {quorum} is not a majority of {voters} voters: in a network partition, both {sides} may \
             hold the same items"
        );
        let help = match voters {
            2 if has_witness => format!("{add_arbiter}, and remove `quorum`"),
            2 => format!("{add_arbiter}, and remove `quorum`; or {add_witness}"),
            _ => format!("set `quorum` to {}, or use the default", majority(voters)),
        };
        problems.warning(at, message, help);
    }
}

fn warn_duplicate_addresses(parsed: &ParsedConfig, problems: &mut Problems) {
    let mut seen: BTreeMap<SocketAddr, &str> = BTreeMap::new();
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
    let count = |server: &ParsedServer| 1 + server.address.extra_ips.len();
    let Some(most) = parsed.servers.iter().max_by_key(|server| count(server)) else { return };
    if let Some(server) = parsed.servers.iter().find(|server| count(server) < count(most)) {
        let lack = format!("server `{}` has only {} of {} addresses", server.id, count(server), count(most));
        let message = format!("{lack}: it is unreachable on at least one cluster network");
        let help = "list one address per network, with the networks in the same order for every server";
        problems.warning(server.address.ip.as_ref().map_or(&server.id.at, |ip| &ip.at), message, help);
    }
}

/// Warns of servers whose addresses cannot reach each other in any network.
fn warn_unreachable_servers(parsed: &ParsedConfig, problems: &mut Problems) {
    let given = || parsed.servers.iter().filter_map(|server| Some((server, server.address.ip.as_ref()?)));
    let Some((first, ip)) = given().next() else { return };
    let id = &first.id;
    let address = ip.value.to_canonical();
    let other = |apart: &dyn Fn(IpAddr) -> bool| given().find(|(_, ip)| apart(ip.value.to_canonical()));
    if let Some((server, ip)) = other(&|other| other.is_ipv4() != address.is_ipv4()) {
        let message = format!(
            "server `{}` has address {}, but `{id}` has {address}: IPv4 and IPv6 servers cannot communicate",
            server.id, ip.value
        );
        let help = "use the same address family for all servers; items can use either";
        problems.warning(&ip.at, message, help);
    } else if let Some((server, ip)) = other(&|other| other.is_loopback() != address.is_loopback()) {
        let (here, there) =
            if address.is_loopback() { (&first.id, &server.id) } else { (&server.id, &first.id) };
        let message = format!("server `{here}` has a loopback address, which `{there}` cannot reach");
        problems.warning(&ip.at, message, "set `ip` to an address that the other servers can reach");
    }
}

fn warn_unused(parsed: &ParsedConfig, problems: &mut Problems) {
    for system in &parsed.cluster.systems {
        if !parsed.servers.iter().any(|server| takes_part(server, system)) {
            let name = &system.name;
            let message = format!("no server is a member of system `{name}`, so its items are not assigned");
            let help = format!("add \"{name}\" to `systems` on at least one server");
            problems.warning(&system.name.at, message, help);
        }
    }
    for server in parsed.servers.iter().filter(|server| server.member.systems.is_empty()) {
        if let Some(setting) = server.config.first() {
            let id = &server.id;
            let message = format!("`config` has no effect: server `{id}` is not a member of any system");
            let help = "remove the `config` key, or set `systems` for this server";
            problems.warning(&setting.key.at, message, help);
        }
    }
}
