//! The address of this server if the config has a host name for it. The others find it by that
//! name, and it has to listen where they look.
//!
//! On many hosts, the own name leads to 127.0.1.1, or the resolver does not run yet. So the address
//! is, in this order: one to which the name leads and that this host has, the one that the server
//! had last, the one from which it reaches another server, or the only one of this host.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use flip_core::catalog::{LocalSettings, StartupState};
use flip_core::config::{AUTO, Config, HostName, ResolvedHosts, is_routable};
use flip_systems::lookup::resolve_host;
use flip_systems::udp::is_local_address;
use tokio::time::{sleep, timeout};

use super::startup_wait;
use crate::import::{sole_local_address, source_address};

/// How long a start may wait for one lookup.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The same if the address that this server had last is still here, and does without an answer.
const CACHED_RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two attempts.
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Finds the address at which this server has to listen, if its config has a host name for it.
/// `before` are addresses that it had earlier. Returns false if the daemon was asked to end while
/// it waited for an address.
pub fn resolve_listen_address(
    begun: &mut StartupState,
    local: &LocalSettings,
    before: [Option<SocketAddr>; 2],
    socket: &Path,
) -> anyhow::Result<bool> {
    let config = &begun.config;
    let Some(host) = config.my().host.clone() else { return Ok(true) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let at_once = runtime.block_on(own_address(&host, config, before));
    let wait = async |lack: &startup_wait::WaitReporter| loop {
        lack.report(&format!(
            "server {} waits for its address: {} leads to none of this host, which has several or none; correct the \
             name in DNS or in /etc/hosts, or write the address instead",
            config.my().id,
            host.name
        ));
        sleep(RESOLVE_RETRY_INTERVAL).await;
        if let Some(here) = own_address(&host, config, before).await {
            break here;
        }
    };
    let here = match at_once {
        Some(here) => Some(here),
        None => startup_wait::serve_while_waiting(config, socket, wait)?,
    };
    let Some(here) = here else { return Ok(false) };
    local.answers().clone().at(here).apply(&mut begun.config);
    Ok(true)
}

/// Returns the address at which the others reach this host.
async fn own_address(host: &HostName, config: &Config, before: [Option<SocketAddr>; 2]) -> Option<IpAddr> {
    let before =
        before.iter().flatten().map(SocketAddr::ip).find(|ip| is_routable(ip) && is_local_address(*ip));
    let limit = if before.is_some() { CACHED_RESOLVE_TIMEOUT } else { RESOLVE_TIMEOUT };
    let found = timeout(limit, resolve_host(&host.name)).await;
    let found = found.unwrap_or_else(|_| Err("the resolver does not answer".to_owned()));
    if let Ok(found) = &found {
        let mut own = config.clone();
        let mut answers = ResolvedHosts::default();
        answers.set(&host.name, found.iter().copied().filter(|ip| is_local_address(*ip)).collect());
        answers.apply(&mut own);
        if own.my().is_resolved() {
            return Some(own.my().addr.ip());
        }
    }
    let here = match before {
        Some(here) => here,
        None => source_address_to_peers(host, config).await.or_else(|| sole_local_address(AUTO))?,
    };
    let why = match &found {
        Ok(found) => {
            let found: Vec<_> = found.iter().map(ToString::to_string).collect();
            format!("{} leads to {}, where no other server reaches this host", host.name, found.join(", "))
        }
        Err(why) => format!("cannot find {}: {why}", host.name),
    };
    let what = format!("{why}; server {} listens at {here}", config.my().id);
    // Debian's installer lets a host's own name lead to a loopback address.
    match found.is_ok_and(|found| found.iter().all(IpAddr::is_loopback)) {
        true => tracing::info!("{what}"),
        false => tracing::warn!("{what}"),
    }
    Some(here)
}

/// Returns the address from which this host reaches another server.
async fn source_address_to_peers(own: &HostName, config: &Config) -> Option<IpAddr> {
    let others = || config.servers.iter().filter(|server| server.host.as_ref() != Some(own));
    let mut all: Vec<_> = others().filter(|other| other.is_resolved()).map(|other| other.addr.ip()).collect();
    if all.is_empty() {
        let names = others().filter_map(|other| other.host.as_ref());
        let _ = timeout(RESOLVE_TIMEOUT, async {
            for host in names {
                all.extend(resolve_host(&host.name).await.unwrap_or_default());
                if !all.is_empty() {
                    break;
                }
            }
        })
        .await;
    }
    all.into_iter().filter(is_routable).filter_map(source_address).find(is_routable)
}
