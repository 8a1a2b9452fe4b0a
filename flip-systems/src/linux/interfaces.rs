//! The interfaces of this machine, on which addresses can be put.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::NetlinkPayload;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{
    InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType, LinkMessage, Prop,
};
use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;

pub use crate::linux::mac::Mac;
use crate::linux::netlink::{MAX_DATAGRAM_LEN, Netlink, messages};

/// The size of the kernel's buffer for notices, in bytes: enough for several thousand changes while
/// this process is busy.
pub(crate) const NOTIFICATION_BUFFER_SIZE: usize = 1024 * 1024;

/// An interface as `flip check` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterfaceInfo {
    /// Its name.
    pub name: String,
    /// Whether it is administratively up.
    pub up: bool,
    /// Whether neighbours on it are found by ARP and NDP, so that addresses must be announced.
    pub has_arp: bool,
    /// Its hardware address; `None` if it has none of six bytes.
    pub mac: Option<Mac>,
    /// Its addresses, in the kernel's order.
    pub addresses: Vec<IpNet>,
}

/// Lists the interfaces of the calling thread's network namespace, by index. Needs no privilege.
///
/// # Errors
/// When the kernel refuses a netlink socket or does not answer.
pub fn interfaces() -> io::Result<Vec<InterfaceInfo>> {
    let mut netlink = Netlink::open()?;
    let links: Vec<KernelLink> = netlink.links()?.iter().filter_map(KernelLink::from_message).collect();
    let addresses = netlink.addresses()?;
    Ok(links
        .into_iter()
        .map(|link| InterfaceInfo {
            up: link.up,
            has_arp: link.has_arp(),
            mac: link.mac,
            addresses: addresses
                .iter()
                .filter(|a| a.header.index == link.index)
                .filter_map(address_of)
                .collect(),
            name: link.name,
        })
        .collect())
}

/// Returns all addresses of the calling thread's network namespace. Needs no privilege.
///
/// # Errors
/// When the kernel refuses a netlink socket or does not answer.
pub fn addresses() -> io::Result<BTreeSet<IpAddr>> {
    Ok(Netlink::open()?.addresses()?.iter().filter_map(address_of).map(|net| net.addr()).collect())
}

/// The addresses of a network namespace, kept up to date by the kernel's notices. Needs no
/// privilege.
pub struct AddressWatch {
    socket: TokioSocket,
    buffer: Vec<u8>,
    /// Each address with its interface and prefix length, because it may be there several times.
    present: BTreeSet<(IpAddr, u32, u8)>,
}

impl AddressWatch {
    /// Subscribes and reads the list, in the namespace of the calling thread. Needs a tokio
    /// runtime.
    ///
    /// # Errors
    /// When the kernel refuses a netlink socket or does not answer.
    pub fn open() -> io::Result<Self> {
        let mut socket = TokioSocket::new(NETLINK_ROUTE)?;
        // A smaller buffer only makes it more likely that notices are lost.
        let _ = set_socket_recv_buffer_size_force(socket.socket_ref(), NOTIFICATION_BUFFER_SIZE);
        let groups = (libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR).cast_unsigned();
        socket.socket_mut().bind(&SocketAddr::new(0, groups))?;
        let present = Netlink::open()?.addresses()?.iter().filter_map(Self::entry).collect();
        Ok(Self { socket, buffer: Vec::with_capacity(MAX_DATAGRAM_LEN), present })
    }

    /// Returns whether some interface has this address.
    #[must_use]
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.present.range((ip, 0, 0)..=(ip, u32::MAX, u8::MAX)).next().is_some()
    }

    /// Waits until addresses were added or deleted, and returns them. Cancel safe.
    ///
    /// # Errors
    /// When notices were lost. The list is outdated then: open another watch.
    pub async fn changed(&mut self) -> io::Result<Vec<IpAddr>> {
        let mut changed = Vec::new();
        while changed.is_empty() {
            self.buffer.clear();
            self.socket.recv(&mut self.buffer).await?;
            for message in messages(&self.buffer) {
                let NetlinkPayload::InnerMessage(message) = message.payload else { continue };
                let entry = match &message {
                    RouteNetlinkMessage::NewAddress(new) => {
                        Self::entry(new).filter(|new| self.present.insert(*new))
                    }
                    RouteNetlinkMessage::DelAddress(old) => {
                        Self::entry(old).filter(|old| self.present.remove(old))
                    }
                    _ => None,
                };
                changed.extend(entry.map(|(ip, ..)| ip));
            }
        }
        Ok(changed)
    }

    fn entry(message: &AddressMessage) -> Option<(IpAddr, u32, u8)> {
        address_of(message).map(|net| (net.addr(), message.header.index, net.prefix_len()))
    }
}

/// Returns the interfaces among which `auto` has to choose for an address: those with an address of
/// their own in a network that contains it, with the longest prefix. One name is a clear choice;
/// with several names or none the hook fails. Addresses that flip added cannot be distinguished
/// here and count as well.
#[must_use]
pub fn with_network_of(interfaces: &[InterfaceInfo], address: IpAddr) -> Vec<&str> {
    let holding = || {
        interfaces
            .iter()
            .flat_map(|interface| interface.addresses.iter().map(move |net| (interface, net)))
            .filter(|(_, net)| {
                net.contains(&address) && net.addr() != address && net.prefix_len() < net.max_prefix_len()
            })
    };
    let Some(longest) = holding().map(|(_, net)| net.prefix_len()).max() else { return Vec::new() };
    let mut names: Vec<_> = holding()
        .filter(|(_, net)| net.prefix_len() == longest)
        .map(|(interface, _)| interface.name.as_str())
        .collect();
    names.dedup();
    names
}

/// The properties of a link that this crate uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KernelLink {
    pub(crate) index: u32,
    pub(crate) name: String,
    /// IFLA_PROP_LIST: other names of the same link (`ip link property add dev eth0 altname …`).
    pub(crate) altnames: Vec<String>,
    /// IFF_UP: it is switched on.
    pub(crate) up: bool,
    /// IFF_LOWER_UP: it has a carrier.
    pub(crate) carrier: bool,
    pub(crate) mac: Option<Mac>,
    /// IFLA_IFALIAS: a free text on the link.
    pub(crate) alias: Option<String>,
    /// IFLA_LINK: the link on top of which it was created.
    pub(crate) parent: Option<u32>,
    /// IFLA_MASTER: the bridge, bond or VRF to which it belongs.
    pub(crate) master: Option<u32>,
    /// It is a VRF, whose links have addresses of their own.
    pub(crate) vrf: bool,
    ethernet: bool,
    no_arp: bool,
}

impl KernelLink {
    /// Returns `None` for messages about something other than the link itself, such as a bridge's
    /// message about one of its ports.
    pub(crate) fn from_message(message: &LinkMessage) -> Option<Self> {
        if u8::from(message.header.interface_family) != 0 {
            return None;
        }
        let flags = message.header.flags;
        let name = message
            .attributes
            .iter()
            .find_map(|a| if let LinkAttribute::IfName(n) = a { Some(n.clone()) } else { None })?;
        let properties = message.attributes.iter().filter_map(|a| match a {
            LinkAttribute::PropList(properties) => Some(properties),
            _ => None,
        });
        let altname = |property: &Prop| match property {
            Prop::AltIfName(name) => Some(name.clone()),
            _ => None,
        };
        let altnames = properties.flatten().filter_map(altname).collect();
        let mac = message
            .attributes
            .iter()
            .find_map(|a| if let LinkAttribute::Address(m) = a { Some(m) } else { None })
            .and_then(|m| <[u8; 6]>::try_from(m.as_slice()).ok())
            .map(Mac);
        let alias = message.attributes.iter().find_map(|a| match a {
            LinkAttribute::IfAlias(alias) => Some(alias.clone()),
            _ => None,
        });
        let parent = message.attributes.iter().find_map(|a| match a {
            LinkAttribute::Link(parent) => Some(*parent),
            _ => None,
        });
        let master = message.attributes.iter().find_map(|a| match a {
            LinkAttribute::Controller(master) => Some(*master),
            _ => None,
        });
        let vrf = message.attributes.iter().any(
            |a| matches!(a, LinkAttribute::LinkInfo(info) if info.contains(&LinkInfo::Kind(InfoKind::Vrf))),
        );
        Some(Self {
            index: message.header.index,
            name,
            altnames,
            alias,
            parent,
            master,
            vrf,
            up: flags.contains(LinkFlags::Up),
            carrier: flags.contains(LinkFlags::LowerUp),
            mac,
            ethernet: message.header.link_layer_type == LinkLayerType::Ether,
            no_arp: flags.intersects(LinkFlags::Loopback | LinkFlags::Noarp),
        })
    }

    /// Creates a link with a carrier, for tests.
    #[cfg(test)]
    pub(crate) fn of_kind(index: u32, name: &str, up: bool, ethernet: bool, mac: Option<Mac>) -> Self {
        let (name, altnames, alias, parent) = (name.to_owned(), Vec::new(), None, None);
        let (master, vrf, carrier, quiet) = (None, false, up, !ethernet);
        Self { index, name, altnames, up, carrier, mac, alias, parent, master, vrf, ethernet, no_arp: quiet }
    }

    /// Returns whether this is the link's name or one of its alternative names.
    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.name == name || self.altnames.iter().any(|other| other == name)
    }

    /// Returns whether neighbours on this link have a cache that must be updated when an address
    /// moves.
    pub(crate) fn has_arp(&self) -> bool {
        self.ethernet && !self.no_arp && self.mac.is_some()
    }
}

/// Returns the message for an interface that does not exist.
pub(crate) fn no_such_interface<'a>(name: &str, there: impl Iterator<Item = &'a str>) -> String {
    let there: Vec<&str> = there.collect();
    format!("no interface {name}; there are: {}", there.join(", "))
}

/// Returns the address and prefix of a netlink message.
pub(crate) fn address_of(message: &AddressMessage) -> Option<IpNet> {
    // On a point-to-point link IFA_ADDRESS is the other end, and IFA_LOCAL, if present, is ours.
    let local = message.attributes.iter().find_map(|a| local_of(a, true));
    let address = local.or_else(|| message.attributes.iter().find_map(|a| local_of(a, false)))?;
    IpNet::new(address, message.header.prefix_len).ok()
}

fn local_of(attribute: &AddressAttribute, local: bool) -> Option<IpAddr> {
    match attribute {
        AddressAttribute::Local(address) if local => Some(*address),
        AddressAttribute::Address(address) if !local => Some(*address),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_has_no_arp() {
        let all = interfaces().unwrap();
        let lo = all.iter().find(|i| i.name == "lo").unwrap();
        assert!(!lo.has_arp);
    }

    #[test]
    fn a_missing_interface_names_the_others() {
        assert_eq!(
            no_such_interface("lo0", ["lo", "eth0"].into_iter()),
            "no interface lo0; there are: lo, eth0"
        );
    }

    #[test]
    fn auto_chooses_among_the_longest_networks() {
        let interface = |name: &str, addresses: &[&str]| InterfaceInfo {
            name: name.to_owned(),
            up: true,
            has_arp: true,
            mac: None,
            addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
        };
        let all = [
            interface("eth0", &["10.0.0.1/24", "10.0.0.2/24", "10.1.0.1/16", "10.3.0.9/32"]),
            interface("eth1", &["10.1.2.1/24", "10.2.0.1/24", "fd00::1/64"]),
            interface("eth2", &["10.2.0.2/24"]),
        ];
        for (address, expected) in [
            ("10.0.0.9", &["eth0"][..]),
            ("10.1.9.9", &["eth0"]),
            ("10.1.2.9", &["eth1"]),
            ("10.2.0.9", &["eth1", "eth2"]),
            ("fd00::9", &["eth1"]),
            ("10.3.0.9", &[]),
            ("192.0.2.1", &[]),
        ] {
            assert_eq!(with_network_of(&all, address.parse().unwrap()), expected, "{address}");
        }
    }

    #[test]
    fn mac_text() {
        assert_eq!(Mac([2, 0, 0x5e, 0xa, 0xb, 0xc]).to_string(), "02:00:5e:0a:0b:0c");
    }
}
