//! Keeps accepting packets for a routed address for a moment after it was removed from `lo`.
//!
//! A *routed* address is configured on `lo`, and a routing daemon such as FRR advertises it. The
//! routers need a moment to learn that the route was withdrawn. So just before the address leaves
//! `lo`, flip puts a short-lived second copy on another interface, in a form that FRR does not
//! advertise.
//!
//! ```text
//!  the address leaves lo ─► a routing daemon withdraws its route ─► routers send packets elsewhere
//!  └──────────── this host still answers, from another interface ────────────┘
//! ```
//!
//! The kernel removes the second copy by itself, so a daemon that exits leaves nothing behind.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::address::{AddressAttribute, AddressMessage};

use super::plan::LOOPBACK_IFINDEX;
use crate::ip::{AddressState, address};
use crate::linux::interfaces::KernelLink;

/// How long the second copy stays. Routers need some milliseconds, and the kernel counts in
/// seconds.
const LINGER_SECONDS: u32 = 1;

impl AddressState {
    /// Puts a copy of each address of an item that is about to leave `lo` on another interface. An
    /// item that must never be on two servers gets none.
    pub(crate) fn linger_for_route_withdrawal(&mut self, item: usize) {
        if self.items[item].conflict.is_exclusive {
            return;
        }
        // Any Ethernet link that is up will do. Links with an alias are skipped; these include
        // flip's own macvlans, which come and go with their items.
        let other = self.links.values().find(|link| link.up && link.has_arp() && link.alias.is_none());
        let Some(other) = other else { return };

        let mut copies = Vec::new();
        for address in self.addresses_of(item) {
            let is_on_lo = self.link_of(address).is_some_and(|link| link.index == LOOPBACK_IFINDEX);
            if address.present && is_on_lo && !address.net.addr().is_loopback() {
                copies.push(linger_request(address.net.addr(), other, self.mark));
            }
        }
        if copies.is_empty() {
            return;
        }

        let first_error = match self.netlink.set_addresses(copies) {
            Ok(answers) => answers.into_iter().find_map(Result::err),
            Err(error) => Some(error),
        };
        if let Some(error) = first_error {
            tracing::debug!(%error, "cannot keep the address during route withdrawal");
        }
    }
}

/// Returns the request for a copy. It gets localhost as its peer address, because FRR advertises
/// the peer of an address that has one. Otherwise FRR would continue to advertise the address
/// itself.
fn linger_request(ip: IpAddr, link: &KernelLink, mark: u8) -> AddressMessage {
    let peer: IpAddr = if ip.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    let mut message = address::hidden_request(ip, link.index, &link.name, mark, LINGER_SECONDS);
    message.attributes.retain(|attribute| !matches!(attribute, AddressAttribute::Address(_)));
    message.attributes.push(AddressAttribute::Address(peer));
    message
}
