//! Warnings about valid settings of the whole cluster that may behave unexpectedly.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use super::Profile;
use super::federation;
use super::ip::takes_part;
use super::parsed::{ParsedConfig, ParsedServer};
use super::policy::{self, TakeCoverage};
use super::problem::Problems;
use super::raw::abbreviate;
use super::source::SourceLocation;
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
            "profile turbo is meant for up to {MAX_TURBO_SERVERS} servers on one LAN, here are {count}"
        );
        problems.warning(
            &profile.at,
            message,
            "use \"fast\": here every server pings every other one, which is too much for so many",
        );
    }
}

fn warn_quorum(parsed: &ParsedConfig, voters: usize, quorum: usize, problems: &mut Problems) {
    let servers = parsed.servers.len();
    let in_servers = SourceLocation { span: parsed.servers_at.span, path: "servers".into() };
    let named = parsed.quorum.as_ref().map(|given| &given.at);
    let named = named.or(parsed.voters.as_ref().map(|voters| &voters.at));
    let at = named.unwrap_or(&in_servers);
    let add_arbiter = "add an arbiter: a third server, which may be without `systems`";
    let witness = "a `witness`, for instance {\"ping\": the address of the gateway}";
    let dropped = policy::first_drop_location(parsed);
    let taken = policy::take_coverage(parsed);
    let but = if taken == TakeCoverage::Some { " but items that are \"take\"" } else { "" };
    if servers == 1 {
        let message = "a single server: nobody takes over when it fails";
        // Servers with yaim.yml find each other in etcd.
        let help = match parsed.cluster.systems.iter().any(|system| system.pool.is_some()) {
            true => "start flip on the other hosts too, with the same file",
            false => "list all servers of the cluster, on each of them",
        };
        problems.warning(&in_servers, message, help);
    } else if quorum == voters && taken == TakeCoverage::All {
        // The remaining server takes the items alone, as the config says.
    } else if voters == 1 {
        let message = format!("there is only one voter: if it dies, nothing fails over{but}");
        problems.warning(at, message, "name at least three voters, or remove `voters`");
    } else if quorum == voters && voters == 2 {
        let who = if servers == 2 { "servers" } else { "voters" };
        let help = if servers == 2 { add_arbiter } else { "name at least three voters, or remove `voters`" };
        if let Some(dropped) = dropped {
            let message = format!(
                "two {who} with quorum 2, and {} is \"drop\": if one dies, the other one is not a majority and \
                 releases every such item",
                policy::describe_location(dropped, problems),
            );
            problems.warning(at, message, help);
        } else {
            let what = if but.is_empty() { "cannot fail over" } else { "fail over nothing" };
            let message =
                format!("two {who} with quorum 2 {what}{but}: if one dies, the other one is not a majority");
            let or_one = "or set `quorum` to 1, if both may hold the same items when the network splits";
            let with = if parsed.local.witness.is_some() {
                String::new()
            } else {
                format!("; {witness} then keeps a server that is cut off from taking over")
            };
            problems.warning(at, message, format!("{help}; {or_one}{with}"));
        }
    } else if quorum == voters {
        let then = if dropped.is_some() { ", and no server holds items that are \"drop\"" } else { "" };
        let message =
            format!("quorum {quorum} of {voters} voters: without one of them nothing fails over{but}{then}");
        problems.warning(at, message, format!("set `quorum` to {}, or remove it", majority(voters)));
    } else if quorum * 2 <= voters && dropped.is_none() {
        let sides = if parsed.local.witness.is_some() { "sides that reach the witness" } else { "sides" };
        let message = format!(
            "quorum {quorum} is not above half of {voters} voters: when the network splits, both {sides} may \
             decide and hold the same items"
        );
        let help = match voters {
            2 if parsed.local.witness.is_some() => format!("{add_arbiter}, and remove `quorum`"),
            2 => format!(
                "{add_arbiter}, and remove `quorum`; or add {witness}, so that a server that is cut off takes \
                 nothing"
            ),
            _ => format!("set `quorum` to {}, or remove it", majority(voters)),
        };
        problems.warning(at, message, help);
    }
}

fn warn_duplicate_addresses(parsed: &ParsedConfig, problems: &mut Problems) {
    let mut seen: BTreeMap<SocketAddr, &str> = BTreeMap::new();
    for server in &parsed.servers {
        for ip in server.address.ip.iter().chain(&server.address.extra_ips) {
            let address = SocketAddr::new(ip.value.to_canonical(), server.member.port);
            if let Some(first) = seen.get(&address) {
                let id = abbreviate(&server.id.value);
                let message =
                    format!("server `{id}` has the same address {address} as `{}`", abbreviate(first));
                problems.warning(
                    &ip.at,
                    message,
                    "give each server its own `ip`, or on one host its own `port`",
                );
            } else {
                seen.insert(address, &server.id.value);
            }
        }
    }
}

/// Warns of a further network that does not connect all servers: it helps only those that have an
/// address there.
fn warn_partial_networks(parsed: &ParsedConfig, problems: &mut Problems) {
    let count = |server: &ParsedServer| 1 + server.address.extra_ips.len();
    let Some(most) = parsed.servers.iter().max_by_key(|server| count(server)) else { return };
    if let Some(server) = parsed.servers.iter().find(|server| count(server) < count(most)) {
        let message = format!(
            "server `{}` has {} of {} addresses: the others reach it over fewer networks",
            abbreviate(&server.id.value),
            count(server),
            count(most)
        );
        let help = "name the addresses of all servers, the first network first";
        problems.warning(server.address.ip.as_ref().map_or(&server.id.at, |ip| &ip.at), message, help);
    }
}

/// Warns of servers whose addresses cannot reach each other in any network.
fn warn_unreachable_servers(parsed: &ParsedConfig, problems: &mut Problems) {
    let given = || parsed.servers.iter().filter_map(|server| Some((server, server.address.ip.as_ref()?)));
    let Some((first, ip)) = given().next() else { return };
    let id = abbreviate(&first.id.value);
    let address = ip.value.to_canonical();
    let other = |apart: &dyn Fn(IpAddr) -> bool| given().find(|(_, ip)| apart(ip.value.to_canonical()));
    if let Some((server, ip)) = other(&|other| other.is_ipv4() != address.is_ipv4()) {
        let message = format!(
            "server `{}` has {}, and `{id}` has {address}: IPv4 and IPv6 do not reach each other",
            abbreviate(&server.id.value),
            ip.value
        );
        problems.warning(&ip.at, message, "give all servers an `ip` of one family; items may be of both");
    } else if let Some((server, ip)) = other(&|other| other.is_loopback() != address.is_loopback()) {
        let (here, there) =
            if address.is_loopback() { (&first.id, &server.id) } else { (&server.id, &first.id) };
        let message = format!(
            "server `{}` has a loopback address, at which `{}` does not reach it",
            abbreviate(&here.value),
            abbreviate(&there.value)
        );
        problems.warning(&ip.at, message, "give it the address that it has in the network of the others");
    }
}

fn warn_unused(parsed: &ParsedConfig, problems: &mut Problems) {
    for system in &parsed.cluster.systems {
        if !parsed.servers.iter().any(|server| takes_part(server, system)) {
            let name = abbreviate(&system.name.value);
            let message = format!("no server takes part in system `{name}`: nobody holds its items");
            let help = format!("add \"{name}\" to `systems` of the servers that may hold them");
            problems.warning(&system.name.at, message, help);
        }
    }
    for server in parsed.servers.iter().filter(|server| server.member.systems.is_empty()) {
        if let Some(setting) = server.config.first() {
            let id = abbreviate(&server.id.value);
            let message = format!("this has no effect: server `{id}` takes part in no system");
            problems.warning(&setting.key.at, message, "remove its `config`, or add `systems`");
        }
    }
}
