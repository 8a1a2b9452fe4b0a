//! Joins the multicast groups of IPv6 addresses that are not here yet.
//!
//! A host that probes an address learns of another one that probes it too only through the
//! address's solicited-node group (RFC 4862 §5.4.2 requires joining it first). A packet socket
//! receives every frame that arrives, but a card or a switch that follows MLD (RFC 4541) only
//! forwards groups that a host has joined. So the kernel is asked to join, which announces the
//! membership on the link. For an address that is here, the kernel does so by itself.

use std::io;
use std::net::IpAddr;

use socket2::{Domain, Socket, Type};

use crate::ip::arp::frames::solicited_node;
use crate::ip::{AddressState, IpManager};
use crate::linux::netlink_socket::ignore_errors;

impl IpManager {
    /// Joins the groups of an item's IPv6 addresses. Dropping the result leaves them; `None` if
    /// there are none.
    pub(crate) fn join_solicited_node_groups(&self, item: usize) -> Option<Socket> {
        let joined = self.lock().join_solicited_node_groups(item);
        match joined {
            Ok(socket) => socket,
            // This is tolerable: conflicts of this kind are rare, and a host that has the address
            // sends its advertisement to all nodes.
            Err(error) => {
                tracing::debug!(%error, "cannot join a solicited-node group");
                None
            }
        }
    }
}

impl AddressState {
    fn join_solicited_node_groups(&self, item: usize) -> io::Result<Option<Socket>> {
        let mut socket = None;
        for address in self.addresses_of(item) {
            let IpAddr::V6(ip) = address.net.addr() else { continue };
            let Some(link) = self.arp_link_of(address).filter(|link| link.has_arp()) else { continue };

            let socket = match &mut socket {
                Some(socket) => socket,
                none => none.insert(Socket::new(Domain::IPV6, Type::DGRAM.cloexec(), None)?),
            };
            // Addresses with the same last three bytes share a group.
            socket
                .join_multicast_v6(&solicited_node(ip), link.index)
                .or_else(ignore_errors(&[libc::EADDRINUSE]))?;
        }
        Ok(socket)
    }
}
