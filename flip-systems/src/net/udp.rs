//! Binds a node's datagram socket, after a check that its address is on an interface.

use std::io;
use std::net::{IpAddr, SocketAddr};

pub use flip_runtime::net::udp::*;

/// Returns whether this host has `ip` and can listen on it. Only the bind error `AddrNotAvailable`
/// counts against the address, because other errors say nothing about it.
#[must_use]
pub fn is_local_address(ip: IpAddr) -> bool {
    let bound = std::net::UdpSocket::bind((ip, 0));
    let is_absent = bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable);
    !is_absent && is_on_interface(ip)
}

/// Returns the first of a server's addresses that this host has. If the host has none of them,
/// returns the server's first address.
pub(crate) fn first_local_address(server: &flip_core::config::Server) -> IpAddr {
    let first = server.addr.ip();
    // `more` has the server's addresses in further networks. Without any, there is no choice.
    if server.more.is_empty() {
        return first;
    }
    server.ips().find(|ip| is_local_address(*ip)).unwrap_or(first)
}

/// Returns whether an address is on an interface. A successful bind does not prove it: with
/// `ip_nonlocal_bind`, which flip switches on itself, a bind succeeds for every address. If the
/// addresses cannot be listed, the result is true.
#[cfg(feature = "ip")]
fn is_on_interface(ip: IpAddr) -> bool {
    ip.is_loopback()
        || ip.is_unspecified()
        || crate::linux::interfaces::addresses().map_or(true, |here| here.contains(&ip))
}

#[cfg(not(feature = "ip"))]
const fn is_on_interface(_ip: IpAddr) -> bool {
    true
}

/// Like [`UdpPort::bind`], but refuses an address that is on no interface, and explains one that
/// cannot be used.
pub(crate) fn bind_local(addr: SocketAddr) -> Result<UdpPort, BindError> {
    let absent = BindError { addr, source: io::ErrorKind::AddrNotAvailable.into() };
    let bound = if is_on_interface(addr.ip()) { UdpPort::bind(addr) } else { Err(absent) };

    #[cfg(feature = "ip")]
    if bound.as_ref().is_err_and(|error| error.source.kind() == io::ErrorKind::AddrNotAvailable)
        && let Some(why) = crate::linux::host::describe_dad_problem(addr.ip())
    {
        return Err(BindError { addr, source: io::Error::new(io::ErrorKind::AddrNotAvailable, why) });
    }
    bound
}
