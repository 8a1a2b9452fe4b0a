//! Answers for an address of the interface `lo` for a moment after it has left.
//!
//! ```text
//!  the address leaves lo ─► a routing daemon withdraws its route ─► routers send packets elsewhere
//!  └──────────── this host still answers, from another interface ────────────┘
//! ```
//!
//! The kernel removes the second copy by itself, so a daemon that ends leaves nothing behind.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::address::{AddressAttribute, AddressMessage};

use super::plan::LOOPBACK_IFINDEX;
use crate::ip::address;
use crate::ip::item::ItemAddress;
use crate::ip::state::AddressState;
use crate::linux::interfaces::KernelLink;

/// How long the second copy stays. Routers need some milliseconds, and the kernel counts in
/// seconds.
const LINGER_SECONDS: u32 = 1;

impl AddressState {
    /// Puts a copy of each address of an item that is about to leave `lo` on another interface. An
    /// item that must never be on two servers gets none.
    pub(crate) fn linger_for_route_withdrawal(&mut self, item: usize) {
        if self.conflicts.is_exclusive(item) {
            return;
        }
        let other = self.links.values().find(|link| link.up && link.has_arp() && link.alias.is_none());
        let Some(other) = other else { return };
        let is_on_lo =
            |part: &ItemAddress| self.link_of(part).is_some_and(|link| link.index == LOOPBACK_IFINDEX);
        let is_routed =
            |part: &&ItemAddress| part.present && !part.net.addr().is_loopback() && is_on_lo(part);
        let parts = self.addresses[self.items[item].addresses.clone()].iter().filter(is_routed);
        let copies: Vec<_> = parts.map(|part| linger_request(part.net.addr(), other, self.mark)).collect();
        if copies.is_empty() {
            return;
        }
        let added = self.netlink.set_addresses(copies);
        if let Err(error) = added.and_then(|added| added.into_iter().try_for_each(|each| each.map(drop))) {
            tracing::debug!(%error, "cannot answer until routers know that an address has left");
        }
    }
}

/// Returns the request for a copy. FRR announces the other end of an address, if it has one, and
/// would go on to announce the address itself.
fn linger_request(ip: IpAddr, link: &KernelLink, mark: u8) -> AddressMessage {
    let end: IpAddr = if ip.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    let mut message = address::add_hidden_request(ip, (link.index, &link.name), mark, LINGER_SECONDS);
    message.attributes.retain(|attribute| !matches!(attribute, AddressAttribute::Address(_)));
    message.attributes.push(AddressAttribute::Address(end));
    message
}
