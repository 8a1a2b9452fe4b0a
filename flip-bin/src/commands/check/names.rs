//! Resolves the host names of a config, as the daemon will, and reports the results.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use flip_core::config::{Config, HostName, ResolvedHosts, SeedAddress, Server, is_routable};
use flip_core::hint::join_names;
use flip_systems::internal::lookup::resolve_host;
use flip_systems::internal::udp::is_local_address;
use tokio::time::{Instant, timeout_at};

use super::HostProblem;

/// How long all lookups may take together.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Sets the addresses of servers with host names. Returns a line for each name that resolves, and
/// the problems of the other names and of the seed `members` of a joining server. `elsewhere` is
/// true if this host is not one of the servers.
pub(super) fn resolve_hosts(
    config: &mut Config,
    members: &[SeedAddress],
    elsewhere: bool,
) -> std::io::Result<(Vec<String>, Vec<HostProblem>)> {
    let named = members.iter().filter(|member| member.host.parse::<IpAddr>().is_err());
    let members: Vec<_> = named.map(|member| member.host.clone()).collect();
    let names: Vec<_> = config.hosts().map(|(_, host)| host.name.to_string()).collect();
    if names.is_empty() && members.is_empty() {
        return Ok(Default::default());
    }

    let Lookups { mut answers, errors } = resolve_all(names.iter().chain(&members))?;

    let mut problems = Vec::new();
    // This server's own name should lead to an address of this host, by preference one of IPv4.
    if !elsewhere && let Some(own) = &config.my().host {
        let found = answers.of(&own.name);
        let local = found.iter().copied().filter(|ip| is_routable(ip) && is_local_address(*ip));
        if let Some(address) = local.min_by_key(IpAddr::is_ipv6) {
            answers = answers.at(address);
        } else if found.iter().any(is_routable) {
            let found: Vec<_> = found.iter().map(ToString::to_string).collect();
            let message = format!("{} resolves to {}, which is not this host", own.name, join_names(&found));
            let help =
                format!("correct {} in DNS or in /etc/hosts, or add the address to this host", own.name);
            problems.push(HostProblem::warning(server_ip_key_path(config, config.me), message, help));
        }
    }

    answers.apply(config);

    let mut resolved_lines = Vec::new();
    for (server, host) in config.hosts() {
        let spec = &config.servers[server];
        let name = &host.name;
        let mut report = |message, help: String| {
            problems.push(HostProblem::warning(server_ip_key_path(config, server), message, help))
        };
        if let Some(why) = errors.get(&**name) {
            report(format!("cannot resolve {name}: {why}"), unresolved_help(name));
        } else if spec.is_resolved() {
            resolved_lines.push(describe_resolved(spec, host));
            if let Some(first) = config.servers.iter().find(|first| first.is_resolved())
                && first.addr.is_ipv4() != spec.addr.is_ipv4()
            {
                let message = format!(
                    "{name} resolves to {}, from which server {} at {} is unreachable",
                    spec.addr.ip(),
                    first.id,
                    first.addr.ip()
                );
                report(message, "all servers must use the same address family, IPv4 or IPv6".to_owned());
            }
        } else if elsewhere || server != config.me {
            // The name resolves, but to no usable address. This server's own name is exempt,
            // because many hosts resolve their name to a loopback address.
            if let Some((message, help)) = answers.problem(config, server) {
                report(message, help);
            }
        }
    }

    for name in members {
        if let Some(why) = errors.get(&name) {
            let message = format!("cannot resolve {name}: {why}");
            problems.push(HostProblem::warning(vec!["join".to_owned()], message, unresolved_help(&name)));
        }
    }
    Ok((resolved_lines, problems))
}

/// The results of looking up host names.
#[derive(Default)]
struct Lookups {
    answers: ResolvedHosts,
    /// The error for each name that does not resolve.
    errors: BTreeMap<String, String>,
}

/// Looks up the names one after the other, all within [`RESOLVE_TIMEOUT`].
fn resolve_all<'a>(names: impl Iterator<Item = &'a String>) -> std::io::Result<Lookups> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let mut lookups = Lookups::default();
    runtime.block_on(async {
        let deadline = Instant::now() + RESOLVE_TIMEOUT;
        for name in names {
            let result = timeout_at(deadline, resolve_host(name)).await;
            match result.unwrap_or_else(|_| Err("the DNS lookup timed out".to_owned())) {
                Ok(found) => {
                    lookups.answers.set(name, found);
                }
                Err(why) => {
                    lookups.errors.insert(name.clone(), why);
                }
            }
        }
    });
    Ok(lookups)
}

/// Returns the line about a server whose host name resolves.
fn describe_resolved(server: &Server, host: &HostName) -> String {
    let own_ip = server.addr.ip();
    let others: Vec<_> = host.leads_to.iter().filter(|ip| **ip != own_ip).map(ToString::to_string).collect();
    let fallbacks = if others.is_empty() { String::new() } else { format!(", then {}", join_names(&others)) };
    format!("{} resolves to server {} at {own_ip}{fallbacks}", host.name, server.id)
}

fn server_ip_key_path(config: &Config, server: usize) -> Vec<String> {
    ["servers", &config.servers[server].id, "ip"].map(str::to_owned).to_vec()
}

fn unresolved_help(name: &str) -> String {
    format!("correct the name, or add a line such as \"10.0.0.1 {name}\" to /etc/hosts on each server")
}
