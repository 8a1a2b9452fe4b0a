//! Binds the ports of a member, and finds the address at which the others reach it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use flip_core::config::{DEFAULT_PORT, SeedAddress};
use flip_core::internal::own_address;
use flip_runtime::environment::{Endpoint, Host, HostSockets};
use flip_runtime::internal::source_address;
use flip_runtime::join::resolve;
use flip_runtime::net::udp::UdpPort;
use tokio::net::TcpListener;

use super::{Settings, standalone};
use crate::error::{Error, ErrorKind, ErrorSource};

/// How often a port that is in use is tried. Its previous user may just be stopping. And with port
/// 0, the number that the kernel chose for TCP may be taken for UDP.
const BIND_ATTEMPTS: u32 = 20;
const BIND_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Documentation addresses (RFC 5737, RFC 3849) have no route of their own, so a lookup of one
/// finds the default route.
const DEFAULT_ROUTE_TARGETS: [SocketAddr; 2] = [
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9),
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)), 9),
];

/// Returns the ports that the settings ask for: none for a cluster of this process alone, those of
/// a test's virtual network, or those of this host.
pub(super) async fn bind(settings: &Settings) -> Result<Endpoint, Error> {
    if settings.is_standalone {
        return Ok(standalone::endpoint());
    }

    let bind = parse_address("bind", settings.bind.as_deref().unwrap_or("0.0.0.0"), DEFAULT_PORT)?;
    if let Some(network) = &settings.network {
        return network.bind(bind);
    }

    let (port, listener) = bind_with_retries(bind).await.map_err(|error| {
        let text = format!("cannot listen on {bind}: {error}; give `bind` another address");
        Error::new(ErrorKind::Io, text).caused_by(Some(ErrorSource::new(error)))
    })?;
    let bound = port.local_addr().map_err(Error::io)?;
    let env = Arc::new(Host { source: Some(bind.ip()) });

    let addr = match &settings.advertise {
        Some(text) => parse_address("advertise", text, bound.port())?,
        None if bind.ip().is_unspecified() => {
            SocketAddr::new(find_own_address(&env, bind.ip(), &settings.parse_seeds()?).await?, bound.port())
        }
        None => bound,
    };

    let sockets = HostSockets::new(port, listener).map_err(Error::io)?;
    Ok(Endpoint { env, sockets: Box::new(sockets), addr })
}

/// Parses an IP address with or without a port. `setting` names it in the error.
pub(super) fn parse_address(setting: &str, text: &str, default_port: u16) -> Result<SocketAddr, Error> {
    if let Ok(addr) = text.parse() {
        return Ok(addr);
    }
    if let Ok(ip) = text.parse() {
        return Ok(SocketAddr::new(ip, default_port));
    }
    Err(Error::invalid(format!("{setting}: {text:?} is not an IP address such as 10.0.0.4:2200")))
}

async fn bind_with_retries(addr: SocketAddr) -> io::Result<(UdpPort, TcpListener)> {
    for _ in 1..BIND_ATTEMPTS {
        match bind_tcp_and_udp(addr).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            result => return result,
        }
        tokio::time::sleep(BIND_RETRY_DELAY).await;
    }
    bind_tcp_and_udp(addr).await
}

/// Binds the same port for both protocols, also if the kernel chooses it.
async fn bind_tcp_and_udp(addr: SocketAddr) -> io::Result<(UdpPort, TcpListener)> {
    let listener = TcpListener::bind(addr).await?;
    let port = UdpPort::bind(listener.local_addr()?).map_err(|error| error.source)?;
    Ok((port, listener))
}

/// Returns the source address of the route to a seed, or else of the default route, in the address
/// family of `bind`.
async fn find_own_address(host: &Host, bind: IpAddr, seeds: &[SeedAddress]) -> Result<IpAddr, Error> {
    let is_in_family = |target: &SocketAddr| target.is_ipv4() == bind.is_ipv4();

    let mut sources = Vec::new();
    for seed in seeds {
        let mut targets = resolve(host, std::slice::from_ref(seed)).await.unwrap_or_default();
        targets.retain(is_in_family);
        // A seed that does not resolve yet may be on another host.
        if targets.is_empty() {
            sources.push(None);
        }
        sources.extend(targets.into_iter().map(source_address));
    }

    let by_default_route = || DEFAULT_ROUTE_TARGETS.into_iter().filter(is_in_family).find_map(source_address);
    let found = own_address(sources).or_else(by_default_route);
    found.ok_or_else(|| {
        Error::invalid(
            "cannot find this host's address, because it has no route to a seed; set `advertise` or `bind`",
        )
    })
}
