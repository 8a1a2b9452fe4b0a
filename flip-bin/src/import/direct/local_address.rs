//! Finds the address at which other servers can reach this host, for a config that does not name
//! it.

use std::net::{IpAddr, SocketAddr};

use flip_core::config::{AUTO, is_routable};
use flip_core::internal::host::Nic;

/// Returns the address from which this host reaches another one.
pub fn source_address(other: IpAddr) -> Option<IpAddr> {
    // Nothing is sent, so any port will do.
    flip_runtime::internal::source_address(SocketAddr::new(other, 1))
}

/// Returns this host's address on an interface. For `auto`, exactly one interface that has
/// neighbours must have an address; otherwise the result is `None`.
pub fn sole_local_address(interface: &str) -> Option<IpAddr> {
    let host = flip_systems::internal::host::read().ok()?;
    let nics = host.nics.iter().filter(|nic| interface == AUTO || host.nic(interface) == Some(nic));
    let mut addresses = nics.filter(|nic| nic.has_neighbours).filter_map(host_address);

    // With several networks, only the operator knows which one the servers use.
    let first = addresses.next()?;
    if addresses.next().is_some() { None } else { Some(first) }
}

/// Returns the address of the host itself on an interface, by preference one of IPv4.
fn host_address(nic: &Nic) -> Option<IpAddr> {
    nic.addresses
        .iter()
        .map(|address| address.net)
        // Skip /32 and /128 addresses, which are mostly floating addresses and not the host's own.
        .filter(|net| is_routable(&net.addr()) && net.prefix_len() < net.max_prefix_len())
        .map(|net| net.addr())
        .min_by_key(IpAddr::is_ipv6)
}
