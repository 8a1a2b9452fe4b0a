//! Looks up the route to another host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Returns the address from which this host would send to `to`; `None` if it has no route.
///
/// Nothing is sent: connecting a UDP socket only makes the kernel choose the route.
#[must_use]
pub fn source_address(to: SocketAddr) -> Option<IpAddr> {
    let unspecified = match to {
        SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };

    let socket = UdpSocket::bind((unspecified, 0)).ok()?;
    socket.connect(to).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
