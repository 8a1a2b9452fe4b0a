//! Finds out whether the addresses of an item could be added on this host, without adding them.
//!
//! It reports only what is certain to fail: the link that an address needs, and the gateways and
//! sources of its routes.

use std::io;
use std::net::IpAddr;

use flip_core::config::{IpItem, IpItemAddress, IpRoute};
use ipnet::IpNet;
use netlink_packet_route::route::{RouteAttribute, RouteMessage};

use super::link_state::{link_problem, required_link};
use super::plan::LinkTable;
use super::route_message::route_key;
use super::{AddressOwner, InterfaceAddress};
use crate::ip::{ItemAddress, address};
use crate::linux::interfaces::{KernelLink, has_subnet, is_link_local};
use crate::linux::netlink::Netlink;

/// The links and addresses of this host.
pub(crate) struct HostNetwork {
    netlink: Netlink,
    pub(super) links: LinkTable,
    pub(super) addresses: Vec<InterfaceAddress>,
    /// The networks that are reached without a gateway. They are read when first needed, because a
    /// router may have a million routes.
    direct_networks: Option<Vec<IpNet>>,
}

impl HostNetwork {
    pub(crate) fn read() -> io::Result<Self> {
        let mut netlink = Netlink::open()?;
        let links = netlink.links()?.into_iter().map(|link| (link.index, link)).collect();

        // Any daemon's mark will do: an address of another flip daemon is not the host's either.
        let mark = address::mark(0);
        let messages = netlink.addresses()?;
        let addresses = messages.iter().filter_map(|message| InterfaceAddress::from_message(message, mark));
        Ok(Self { netlink, links, addresses: addresses.collect(), direct_networks: None })
    }

    /// Returns why an item cannot come up here.
    pub(crate) fn obstacle(&mut self, item: &IpItem) -> Option<String> {
        item.parts.iter().find_map(|part| self.check_address(item, part).err())
    }

    /// Returns the link of the host on which an address would be.
    pub(crate) fn link_for(&self, part: &IpItemAddress) -> Option<&KernelLink> {
        required_link(&ItemAddress::new(part).wanted(), &self.links, &self.addresses).ok()
    }

    /// Returns an address of the host itself on a link, of the same family as `like`.
    pub(crate) fn own_address(&self, ifindex: u32, like: IpAddr) -> Option<IpAddr> {
        let own = self.addresses.iter().filter(|it| it.ifindex == ifindex && it.owner == AddressOwner::Host);
        own.map(|it| it.net.addr()).find(|own| own.is_ipv4() == like.is_ipv4() && !is_link_local(*own))
    }

    fn check_address(&mut self, item: &IpItem, part: &IpItemAddress) -> Result<(), String> {
        let address = ItemAddress::new(part);
        let link = required_link(&address.wanted(), &self.links, &self.addresses)
            .map_err(|error| error.to_string())?;
        if let Some(problem) = link_problem(link, part.net.addr(), &self.links) {
            return Err(problem);
        }

        let ifindex = link.index;
        for IpRoute { to, via, src, .. } in &part.routes {
            if let Some(via) = via.filter(|via| !self.reaches_gateway(item, ifindex, *via)) {
                return Err(format!("gateway {via} of the route to {to} is in no network of this host"));
            }

            let is_local =
                |src: &IpAddr| item.has(*src) || self.addresses.iter().any(|it| it.net.addr() == *src);
            if let Some(src) = src.filter(|src| !is_local(src)) {
                return Err(format!("source {src} of the route to {to} is no address of this host"));
            }
        }
        Ok(())
    }

    /// Returns whether the kernel would accept a gateway, by one of the attempts of `add_route_of`.
    fn reaches_gateway(&mut self, item: &IpItem, ifindex: u32, via: IpAddr) -> bool {
        let direct_routes =
            item.parts.iter().flat_map(|part| &part.routes).filter(|route| route.via.is_none());
        let mut own_networks =
            item.parts.iter().map(|part| part.net).chain(direct_routes.map(|route| route.to));
        if is_link_local(via) || own_networks.any(|net| net.contains(&via)) {
            return true;
        }

        let networks = self.addresses.iter().filter(|it| has_subnet(it.net) && !is_link_local(it.net.addr()));
        let mut on_link =
            networks.clone().filter(|it| it.ifindex == ifindex && it.owner == AddressOwner::Host);
        // On a link without a network, the route is added with `onlink`.
        if !on_link.any(|it| it.net.addr().is_ipv4() == via.is_ipv4())
            || networks.clone().any(|it| it.net.contains(&via))
        {
            return true;
        }

        if self.direct_networks.is_none() {
            self.direct_networks = self.netlink.routes().ok().map(|routes| direct_networks(&routes));
        }
        self.direct_networks.as_ref().is_none_or(|networks| networks.iter().any(|net| net.contains(&via)))
    }
}

fn direct_networks(routes: &[RouteMessage]) -> Vec<IpNet> {
    let has_gateway =
        |it: &RouteAttribute| matches!(it, RouteAttribute::Gateway(_) | RouteAttribute::MultiPath(_));
    let direct = routes.iter().filter(|route| !route.attributes.iter().any(has_gateway));
    direct.filter_map(route_key).map(|key| key.to).collect()
}
