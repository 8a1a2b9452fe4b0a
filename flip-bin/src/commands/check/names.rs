//! Resolves the host names of a config for `flip check`, as the daemon will.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use flip_core::config::{Config, HostName, ResolvedHosts, Server, is_routable};
use flip_core::hint::join_names;
use flip_systems::flip::files::ConfigBundle;
use flip_systems::internal::lookup::resolve_host;
use flip_systems::internal::udp::is_local_address;
use tokio::time::{Instant, timeout_at};

use super::HostProblem;

/// How long all lookups may take together.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct NameReport {
    /// One line for each server whose name resolves.
    pub resolved_lines: Vec<String>,
    pub problems: Vec<HostProblem>,
}

/// Resolves the names of servers and of seeds, and sets the addresses of the servers in the config.
pub(super) fn resolve_hosts(bundle: &mut ConfigBundle) -> std::io::Result<NameReport> {
    // `flip check` may run on a host that is none of the config's servers. `config.me` is then the
    // first server, whose name need not resolve to this host.
    let is_server = !bundle.elsewhere;
    let config = &mut bundle.config;
    let named_seeds = bundle.members.iter().filter(|seed| seed.host.parse::<IpAddr>().is_err());
    let seed_names: Vec<_> = named_seeds.map(|seed| seed.host.clone()).collect();
    let server_names: Vec<_> = config.hosts().map(|(_, host)| host.name.to_string()).collect();
    let mut report = NameReport::default();
    if server_names.is_empty() && seed_names.is_empty() {
        return Ok(report);
    }

    let Lookups { mut resolved, errors } = resolve_all(server_names.iter().chain(&seed_names))?;
    if is_server && let Some(address) = check_own_name(config, &resolved, &mut report) {
        // `at` sets the address on which this server listens.
        resolved = resolved.at(address);
    }
    resolved.apply(config);

    for (index, host) in config.hosts() {
        let server = &config.servers[index];
        let name = &host.name;
        let problem = if let Some(why) = errors.get(&**name) {
            Some((format!("cannot resolve {name}: {why}"), unresolved_help(name)))
        } else if server.is_resolved() {
            report.resolved_lines.push(describe_resolved(server, host));
            address_family_problem(config, server, name)
        } else if is_server && index == config.me {
            // Many hosts resolve their own name to a loopback address, which is no problem.
            None
        } else {
            // The name resolves, but to no usable address.
            resolved.problem(config, index)
        };

        if let Some((message, help)) = problem {
            report.problems.push(HostProblem::warning(server_ip_key_path(config, index), message, help));
        }
    }

    for name in seed_names {
        if let Some(why) = errors.get(&name) {
            let message = format!("cannot resolve {name}: {why}");
            report.problems.push(HostProblem::warning(
                vec!["join".to_owned()],
                message,
                unresolved_help(&name),
            ));
        }
    }
    Ok(report)
}

/// Returns the address of this host to which this server's name resolves, by preference one of
/// IPv4. Reports a problem if the name resolves only to other hosts.
fn check_own_name(config: &Config, resolved: &ResolvedHosts, report: &mut NameReport) -> Option<IpAddr> {
    let name = &config.my().host.as_ref()?.name;
    let found = resolved.of(name);
    let local = found.iter().copied().filter(|ip| is_routable(ip) && is_local_address(*ip));
    let address = local.min_by_key(IpAddr::is_ipv6);

    if address.is_none() && found.iter().any(is_routable) {
        let found: Vec<_> = found.iter().map(ToString::to_string).collect();
        let message = format!("{name} resolves to {}, which is not this host", join_names(&found));
        let help = format!("correct {name} in DNS or in /etc/hosts, or add the address to this host");
        report.problems.push(HostProblem::warning(server_ip_key_path(config, config.me), message, help));
    }
    address
}

/// Returns a message and its help if `server` uses another IP version than the first server.
fn address_family_problem(config: &Config, server: &Server, name: &str) -> Option<(String, String)> {
    let first = config.servers.iter().find(|first| first.is_resolved())?;
    if first.addr.is_ipv4() == server.addr.is_ipv4() {
        return None;
    }

    let message = format!(
        "{name} resolves to {}, from which server {} at {} is unreachable",
        server.addr.ip(),
        first.id,
        first.addr.ip()
    );
    Some((message, "all servers must use the same address family, IPv4 or IPv6".to_owned()))
}

/// The results of looking up host names.
#[derive(Default)]
struct Lookups {
    resolved: ResolvedHosts,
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
                    lookups.resolved.set(name, found);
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
