//! Probes whether a host already has an address that a change of the config would add (RFC 5227).
//!
//! No server holds such an address, so every answer is a conflict, unless it comes from an ARP
//! proxy. A proxy gives itself away by also answering for this host's own address.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use flip_core::config::Config;
use flip_core::id::ItemRef;
use flip_core::internal::HostProblem;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

use super::conflicts::ConflictSettings;
use super::frame_parser::{AddressUse, parse_address_use};
use super::listener::FrameListener;
use super::probe::NeighbourRequest;
use crate::ip::{HostNetwork, open_packet_socket};
use crate::linux::interfaces::Mac;
use crate::linux::sys;

/// The most probes for one change. A switch may shut down a port that sends 15 ARP packets in a
/// second. Further addresses are only probed when a server takes them.
const MAX_PROBES: usize = 10;
/// How often an address is probed if the limit allows, because a frame may be lost.
const PROBES_PER_ADDRESS: usize = 2;

/// An address to probe.
struct Target {
    item: ItemRef,
    request: NeighbourRequest,
    interface: String,
    own_address: Option<IpAddr>,
    wait: Duration,
}

/// A host that has answered on a link for an address.
type Claim = (u32, IpAddr, Mac);

/// Returns a problem for each address that another host has. If this host cannot probe, nothing is
/// known against them.
pub(crate) async fn find_addresses_in_use(
    config: Arc<Config>,
    addresses: Vec<(ItemRef, IpAddr)>,
) -> Vec<HostProblem> {
    if addresses.is_empty() {
        return Vec::new();
    }

    let targets = spawn_blocking(move || targets(&config, &addresses)).await.unwrap_or_default();
    find_conflicts(&targets).await.unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot probe the new addresses");
        Vec::new()
    })
}

/// Returns the first addresses that can be probed, as far as their systems want probes.
fn targets(config: &Config, addresses: &[(ItemRef, IpAddr)]) -> Vec<Target> {
    let Ok(network) = HostNetwork::read() else { return Vec::new() };
    let target = |&(item, address): &(ItemRef, IpAddr)| {
        let system = &config.systems[item.system];
        let spec = &system.items[item.item];
        let wait = ConflictSettings::read(system, spec).ok()?.probe_wait;

        let part = spec.ip.as_ref()?.parts.iter().find(|part| part.net.addr() == address)?;
        let link = network.link_for(part).filter(|link| link.has_arp() && !wait.is_zero())?;
        let request = NeighbourRequest::conflict_probe(link.index, link.mac?, address);
        let own_address = network.own_address(link.index, address);
        Some(Target { item, request, interface: link.name.clone(), own_address, wait })
    };
    addresses.iter().filter_map(target).take(MAX_PROBES).collect()
}

async fn find_conflicts(targets: &[Target]) -> io::Result<Vec<HostProblem>> {
    let Some(wait) = targets.iter().map(|target| target.wait).max() else { return Ok(Vec::new()) };
    let claims = probe(&Vec::from_iter(targets.iter().map(|target| target.request)), wait).await?;
    let answered = targets.iter().filter_map(|target| {
        let NeighbourRequest { ifindex, target: address, .. } = target.request;
        let (.., mac) = claims.iter().find(|claim| (claim.0, claim.1) == (ifindex, address))?;
        Some((target, *mac))
    });

    let mut proxy_tests = Vec::new();
    for (target, _) in answered.clone() {
        let test = target.own_address.map(|own| NeighbourRequest { target: own, ..target.request });
        proxy_tests.extend(test.filter(|test| !proxy_tests.contains(test)));
    }
    let proxies = probe(&proxy_tests, wait).await?;

    let conflicts = answered.filter(|(_, mac)| proxies.iter().all(|(.., proxy)| proxy != mac));
    let problems = conflicts.map(|(Target { item, request, interface, .. }, mac)| HostProblem {
        item: *item,
        reason: format!("{} is in use on {interface} by {mac}", request.target),
        is_fatal: true,
    });
    Ok(problems.collect())
}

/// Sends probes, and returns the claims of their addresses that arrive within `wait`.
async fn probe(requests: &[NeighbourRequest], wait: Duration) -> io::Result<BTreeSet<Claim>> {
    let listeners = FrameListener::for_conflicts(requests.iter().map(|request| request.target))?;
    let socket = open_packet_socket().map_err(io::Error::other)?;
    let count = MAX_PROBES.min(requests.len() * PROBES_PER_ADDRESS);
    for request in requests.iter().cycle().take(count) {
        if let Some(frame) = request.frame() {
            sys::send_frame(&socket, request.ifindex, &frame)?;
        }
    }

    // Each family has its own socket, in which the answers wait.
    let mut claims = BTreeSet::new();
    let mut buffer = [0; 256];
    for listener in &listeners {
        let deadline = Instant::now() + wait;
        while Instant::now() < deadline
            && let Ok(received) = timeout_at(deadline, listener.receive(&mut buffer)).await
        {
            let Some((ifindex, length)) = received? else { continue };
            let claim = parse_address_use(&buffer[..length]).filter(|it| it.kind == AddressUse::Claim);
            claims.extend(claim.map(|it| (ifindex, it.address, it.mac)));
        }
    }
    Ok(claims)
}
