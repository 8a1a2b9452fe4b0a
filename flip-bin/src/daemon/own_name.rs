//! Chooses this server's listen address at startup, if the config has a host name for the server.
//! Peers resolve that name, so the server must listen where they will send.
//!
//! On many hosts, the host's own name resolves to 127.0.1.1, or the resolver is not running yet. So
//! the address is the first of these that exists:
//!
//! 1. A usable address of this host to which the name resolves.
//! 2. An earlier address of this server, if the host still has it.
//! 3. The source address of the route to another server.
//! 4. The only address of this host.
//!
//! If there is none, the daemon waits and tries again.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use flip_core::catalog::{LocalSettings, StartupState};
use flip_core::config::{AUTO, Config, HostName, ResolvedHosts, is_routable};
use flip_core::internal::own_address;
use flip_systems::internal::lookup::resolve_host;
use flip_systems::internal::udp::is_local_address;
use tokio::time::{sleep, timeout};

use super::startup_wait::{self, WaitOutcome};
use crate::import::{sole_local_address, source_address};

/// How long startup waits for one lookup.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout if the previous address is still local, and can serve as a fallback.
const CACHED_RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Sets this server's address in `startup`, if its config has a host name for it. `previous` are
/// addresses that it had before.
pub fn resolve_listen_address(
    startup: &mut StartupState,
    local: &LocalSettings,
    previous: [Option<SocketAddr>; 2],
    socket: &Path,
) -> anyhow::Result<WaitOutcome> {
    let config = &startup.config;
    let Some(host) = config.my().host.clone() else { return Ok(WaitOutcome::Ready) };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let address = match runtime.block_on(choose_listen_address(&host, config, previous)) {
        Some(address) => Some(address),
        None => startup_wait::serve_while_waiting(config, socket, async |reporter| {
            wait_for_listen_address(&host, config, previous, reporter).await
        })?,
    };
    let Some(address) = address else { return Ok(WaitOutcome::StoppedBySignal) };

    // `answers` has the known addresses of the host names in the config. They are written into the
    // config together with this server's own address.
    let resolved_hosts = local.answers().clone();
    resolved_hosts.at(address).apply(&mut startup.config);
    Ok(WaitOutcome::Ready)
}

/// Retries [`choose_listen_address`] until it succeeds.
async fn wait_for_listen_address(
    host: &HostName,
    config: &Config,
    previous: [Option<SocketAddr>; 2],
    reporter: &startup_wait::WaitReporter,
) -> IpAddr {
    loop {
        reporter.report(&format!(
            "server {} is waiting for its address: {} does not resolve to a local address, and none can be \
             selected automatically; correct the name in DNS or in /etc/hosts, or configure an IP address \
             instead",
            config.my().id,
            host.name
        ));
        sleep(RESOLVE_RETRY_INTERVAL).await;
        if let Some(address) = choose_listen_address(host, config, previous).await {
            return address;
        }
    }
}

/// Returns the address at which the others reach this host.
async fn choose_listen_address(
    host: &HostName,
    config: &Config,
    previous: [Option<SocketAddr>; 2],
) -> Option<IpAddr> {
    let previous =
        previous.iter().flatten().map(SocketAddr::ip).find(|ip| is_routable(ip) && is_local_address(*ip));
    let limit = if previous.is_some() { CACHED_RESOLVE_TIMEOUT } else { RESOLVE_TIMEOUT };
    let lookup = timeout(limit, resolve_host(&host.name)).await;
    let lookup = lookup.unwrap_or_else(|_| Err("the resolver does not answer".to_owned()));

    if let Ok(ips) = &lookup
        && let Some(address) = usable_local_address(host, ips, config)
    {
        return Some(address);
    }

    let address = match previous {
        Some(address) => address,
        None => source_address_to_peers(host, config).await.or_else(|| sole_local_address(AUTO))?,
    };

    log_fallback(host, &lookup, config, address);
    Some(address)
}

/// Returns the address among `ips` that this host has and that the config accepts for the server.
fn usable_local_address(host: &HostName, ips: &[IpAddr], config: &Config) -> Option<IpAddr> {
    let mut resolved = ResolvedHosts::default();
    resolved.set(&host.name, ips.iter().copied().filter(|ip| is_local_address(*ip)).collect());

    let mut copy = config.clone();
    resolved.apply(&mut copy);
    let me = copy.my();
    me.is_resolved().then(|| me.addr.ip())
}

/// Logs why the server listens on `address`, although its name does not resolve to that.
fn log_fallback(host: &HostName, lookup: &Result<Vec<IpAddr>, String>, config: &Config, address: IpAddr) {
    let why = match lookup {
        Ok(ips) => {
            let ips: Vec<_> = ips.iter().map(ToString::to_string).collect();
            let name = &host.name;
            let found = ips.join(", ");
            format!("{name} resolves to {found}, which no other server can use to reach this host")
        }
        Err(why) => format!("cannot resolve {}: {why}", host.name),
    };

    let message = format!("{why}; server {} listens on {address}", config.my().id);
    // Debian maps a host's own name to a loopback address, so that is normal.
    if lookup.as_ref().is_ok_and(|ips| ips.iter().all(IpAddr::is_loopback)) {
        tracing::info!("{message}");
    } else {
        tracing::warn!("{message}");
    }
}

/// Returns the address from which this host reaches another server.
async fn source_address_to_peers(own: &HostName, config: &Config) -> Option<IpAddr> {
    let others = || config.servers.iter().filter(|server| server.host.as_ref() != Some(own));
    let mut all: Vec<_> = others().filter(|other| other.is_resolved()).map(|other| other.addr.ip()).collect();
    if all.is_empty() {
        let names = others().filter_map(|other| other.host.as_ref());
        let lookups = async {
            for host in names {
                all.extend(resolve_host(&host.name).await.unwrap_or_default());
                if all.iter().any(is_routable) {
                    break;
                }
            }
        };
        let _ = timeout(RESOLVE_TIMEOUT, lookups).await;
    }
    own_address(all.into_iter().map(source_address)).filter(is_routable)
}
