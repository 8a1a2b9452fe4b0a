//! Looks up the host names of a config, as the daemon will do, and says where they lead.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use flip_core::config::{Config, ResolvedHosts, SeedAddress, is_routable};
use flip_core::hint::join_names;
use flip_systems::lookup::resolve_host as find;
use flip_systems::udp::is_local_address;
use tokio::time::{Instant, timeout_at};

/// How long all lookups may take together.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Something that is wrong with a name.
pub struct HostNameProblem {
    /// The key that has the name.
    pub key_path: Vec<String>,
    pub message: String,
    pub help: String,
}

/// Sets the addresses of servers with host names. Returns a line for each name that leads
/// somewhere, and what is wrong with the others and with the `members` of a server that joins.
/// `elsewhere` is true if this host is not one of the servers.
pub fn resolve_hosts(
    config: &mut Config,
    members: &[SeedAddress],
    elsewhere: bool,
) -> std::io::Result<(Vec<String>, Vec<HostNameProblem>)> {
    let named = members.iter().filter(|member| member.host.parse::<IpAddr>().is_err());
    let members: Vec<_> = named.map(|member| member.host.clone()).collect();
    let names: Vec<_> = config.hosts().map(|(_, host)| host.name.to_string()).collect();
    if names.is_empty() && members.is_empty() {
        return Ok(Default::default());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let (mut answers, mut faults) = (ResolvedHosts::default(), BTreeMap::new());
    runtime.block_on(async {
        let end = Instant::now() + RESOLVE_TIMEOUT;
        for name in names.iter().chain(&members) {
            match timeout_at(end, find(name)).await {
                Ok(Ok(found)) => drop(answers.set(name, found)),
                Ok(Err(why)) => drop(faults.insert(name.clone(), why)),
                Err(_) => drop(faults.insert(name.clone(), "the resolver does not answer".to_owned())),
            }
        }
    });
    let own = (!elsewhere).then(|| config.my().host.clone()).flatten();
    let mut troubles = Vec::new();
    if let Some(own) = own {
        let found = answers.of(&own.name);
        let here: Vec<_> =
            found.iter().copied().filter(|ip| is_routable(ip) && is_local_address(*ip)).collect();
        let leads_away = found.iter().any(is_routable);
        if let Some(here) = here.iter().min_by_key(|ip| ip.is_ipv6()) {
            answers = answers.at(*here);
        } else if leads_away {
            let found: Vec<_> = found.iter().map(ToString::to_string).collect();
            troubles.push(HostNameProblem {
                key_path: server_ip_key_path(config, config.me),
                message: format!("{} leads to {}, which is not this host", own.name, join_names(&found)),
                help: format!("correct {} in DNS or in /etc/hosts, or give this host the address", own.name),
            });
        }
    }
    answers.apply(config);
    let mut places = Vec::new();
    for (server, host) in config.hosts() {
        let (spec, name) = (&config.servers[server], &host.name);
        let mut trouble = |message, help| {
            troubles.push(HostNameProblem { key_path: server_ip_key_path(config, server), message, help })
        };
        if let Some(why) = faults.get(&**name) {
            trouble(format!("cannot find {name}: {why}"), unresolved_help(name));
        } else if spec.is_resolved() {
            let others: Vec<_> = host.leads_to.iter().filter(|ip| **ip != spec.addr.ip()).collect();
            let others: Vec<_> = others.into_iter().map(ToString::to_string).collect();
            let then =
                if others.is_empty() { String::new() } else { format!(", then {}", join_names(&others)) };
            places.push(format!("{name} leads to server {} at {}{then}", spec.id, spec.addr.ip()));
            let first = config.servers.iter().find(|first| first.is_resolved());
            if let Some(first) = first.filter(|first| first.addr.is_ipv4() != spec.addr.is_ipv4()) {
                let (id, ip) = (&first.id, first.addr.ip());
                trouble(
                    format!(
                        "{name} leads to {}, and server {id} has {ip}: these do not reach each other",
                        spec.addr.ip()
                    ),
                    "give all servers an address of one family, IPv4 or IPv6".to_owned(),
                );
            }
        } else if elsewhere || server != config.me {
            // Many hosts know themselves by an address that only they can reach, and that is fine.
            if let Some((message, help)) = answers.problem(config, server) {
                trouble(message, help);
            }
        }
    }
    for name in members {
        if let Some(why) = faults.get(&name) {
            let message = format!("cannot find {name}: {why}");
            troubles.push(HostNameProblem {
                key_path: vec!["join".to_owned()],
                message,
                help: unresolved_help(&name),
            });
        }
    }
    Ok((places, troubles))
}

fn server_ip_key_path(config: &Config, server: usize) -> Vec<String> {
    ["servers", &config.servers[server].id, "ip"].map(str::to_owned).to_vec()
}

fn unresolved_help(name: &str) -> String {
    format!("correct the name, or add a line such as \"10.0.0.1 {name}\" to /etc/hosts on each server")
}
