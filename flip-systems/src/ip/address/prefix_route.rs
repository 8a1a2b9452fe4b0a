//! Adds a route to the network of a virtual IPv4 address, if the host has no address of its own
//! there.
//!
//! The address itself is installed as a /32 (`address::installed_form`), so that it is never the
//! primary address of its network. The kernel therefore adds no route to that network, and this
//! module adds one: the *prefix route*. If the host has an address of its own in that network, the
//! host has such a route already, and flip's route is removed. So the host always uses its own
//! address as the source, whichever address was added first.
//!
//! The route is only for clients, and must never change how this server reaches the other servers.
//! In clouds, hosts of one network often reach each other only through a gateway, and a direct
//! route would cut them off. In such a case (`would_divert_traffic`), flip adds no IPv4 route, and
//! adds an IPv6 address with `noprefixroute`, so that the kernel adds no route either.
//!
//! `item` is an index into `AddressState::items`.

use std::net::IpAddr;
use std::ops::Range;

use flip_core::config::{IpItemAddress, IpRoute};
use ipnet::IpNet;
use rustix::io::Errno;

use super::{AddressOptions, route_message};
use crate::ip::{AddressState, ItemAddress};
use crate::linux::interfaces::has_subnet;

/// The metric of such a route. It is so high that any other route of the host to that network takes
/// precedence.
const PREFIX_ROUTE_METRIC: u32 = 102_000_000;

/// Returns the route to the network that comes with an address of an item.
pub(crate) fn route_for(configured: &IpItemAddress) -> Option<IpRoute> {
    let IpNet::V4(net) = configured.net else { return None };
    if net.prefix_len() == 0 || net.prefix_len() == 32 || configured.noprefixroute {
        return None;
    }

    Some(IpRoute {
        to: configured.net.trunc(),
        via: None,
        src: Some(configured.net.addr()),
        table: None,
        metric: Some(PREFIX_ROUTE_METRIC),
    })
}

impl ItemAddress {
    /// Returns the routes that must exist while this address is here.
    pub(crate) fn all_routes(&self) -> impl Iterator<Item = &IpRoute> {
        let prefix_route = if self.has_prefix_route { self.prefix_route.as_ref() } else { None };
        self.routes.iter().chain(prefix_route)
    }
}

impl AddressState {
    /// Returns how an address is added: without the kernel's route to its network if that would
    /// change how this server reaches the others.
    pub(crate) fn effective_options(&self, address_index: usize) -> AddressOptions {
        let address = &self.addresses[address_index];
        let has_route =
            address.net.addr().is_ipv6() && has_subnet(address.net) && !address.options.noprefixroute;
        let diverts = has_route && would_divert_traffic(address.net, &self.host_addresses, &self.peer_ips);
        AddressOptions { noprefixroute: address.options.noprefixroute || diverts, ..address.options.clone() }
    }

    /// Updates the routes after an address of the host came or went.
    pub(crate) fn recheck_prefix_routes(&mut self) {
        // If the list cannot be read, the next notification or resync repeats this.
        if self.addresses.iter().any(|address| has_subnet(address.net)) && self.load_addresses().is_ok() {
            self.sync_prefix_routes(0..self.addresses.len());
        }
    }

    /// Adds or removes the routes to the networks of these addresses, as needed.
    pub(crate) fn sync_prefix_routes(&mut self, address_indexes: Range<usize>) {
        for address_index in address_indexes {
            let address = &self.addresses[address_index];
            let Some(network) = address.prefix_route.as_ref() else { continue };
            let needed = address.present
                && !is_in_host_network(address.net, &self.host_addresses)
                && !would_divert_traffic(address.net, &self.host_addresses, &self.peer_ips);
            if address.has_prefix_route == needed {
                continue;
            }

            let Some(ifindex) = self.link_of(address).map(|link| link.index) else { continue };
            let message = route_message::route_message(network, ifindex, self.mark);
            let to = network.to;
            let changed =
                if needed { self.netlink.add_route(message) } else { self.netlink.delete_route(message) };

            match changed.as_ref().map_err(Errno::from_io_error) {
                Ok(()) | Err(Some(Errno::EXIST)) => self.addresses[address_index].has_prefix_route = needed,
                // The address was removed a moment ago, and its notification is on the way.
                Err(Some(Errno::INVAL)) => {}
                Err(_) => tracing::warn!("cannot update the prefix route to {to}: {changed:?}"),
            }
        }
    }
}

/// Returns whether the address of `net` lies in the network of one of the host's own addresses.
fn is_in_host_network(net: IpNet, host_addresses: &[IpNet]) -> bool {
    host_addresses.iter().any(|own| has_subnet(*own) && own.addr() != net.addr() && own.contains(&net.addr()))
}

/// Returns whether a route to the network of an address would divert existing traffic: to another
/// server that is in none of the host's own networks, or to the neighbours of a host that has only
/// a /32 or /128 there.
fn would_divert_traffic(net: IpNet, host_addresses: &[IpNet], servers: &[IpAddr]) -> bool {
    let network = net.trunc();
    let has_single_address_there = host_addresses
        .iter()
        .any(|own| !has_subnet(*own) && own.addr() != net.addr() && network.contains(&own.addr()));
    if has_single_address_there {
        return true;
    }

    // A route of the host that is at least as specific still takes precedence.
    let has_preferred_route = |server: &IpAddr| {
        host_addresses.iter().any(|own| own.prefix_len() >= network.prefix_len() && own.contains(server))
    };
    servers.iter().any(|server| network.contains(server) && !has_preferred_route(server))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_route_never_diverts_traffic_to_servers() {
        let cases = [
            // Hosts of one network, with it.
            ("10.7.0.9/24", &["10.7.0.1/24"][..], &["10.7.0.2"][..], false),
            // Each has a single address, and reaches the others through a gateway.
            ("10.7.0.9/24", &["10.7.0.1/32"], &["10.7.0.2"], true),
            ("10.7.0.9/24", &["10.7.0.1/32"], &["10.8.0.2"], true),
            ("fd00::9/64", &["fd00::1/128", "fe80::1/64"], &["fd00::2"], true),
            ("fd00::9/64", &["fd00::1/64"], &["fd00::2"], false),
            // The clients have a network of their own.
            ("10.8.0.9/24", &["10.7.0.1/24"], &["10.7.0.2"], false),
            // Servers of two networks, and an item with a prefix that holds both.
            ("10.0.0.9/8", &["10.7.0.1/24"], &["10.7.0.2"], false),
            ("10.0.0.9/8", &["10.7.0.1/24"], &["10.7.0.2", "10.8.0.2"], true),
            // The other server is where only clients should be.
            ("10.8.0.9/24", &["10.7.0.1/24"], &["10.8.0.2"], true),
        ];
        for (net, own, servers, diverts) in cases {
            let own: Vec<IpNet> = own.iter().map(|own| own.parse().unwrap()).collect();
            let servers: Vec<IpAddr> = servers.iter().map(|server| server.parse().unwrap()).collect();
            assert_eq!(would_divert_traffic(net.parse().unwrap(), &own, &servers), diverts, "{net} {own:?}");
        }
    }
}
