//! Reads the network interfaces of this host and their addresses, over netlink.
//!
//! - `interfaces` and `addresses` return a snapshot, such as `flip check` shows.
//! - `AddressWatch` follows the addresses as they come and go.
//! - `KernelLink` is the view of one interface (a *link*, in the kernel's terms) that the ip system
//!   works with.
//!
//! A *hidden address* is a copy of a floating address that flip keeps for a while after the address
//! has moved to another server, to accept packets that still arrive here. It is recognised by its
//! metric.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use netlink_packet_route::link::{
    InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType, LinkMessage, Prop,
};
use netlink_packet_route::route::{RouteAddress, RouteAttribute};
use netlink_sys::protocols::NETLINK_ROUTE;

use super::mark::MAX_MARKS;
pub use crate::linux::mac::Mac;
use crate::linux::netlink::{Netlink, messages};
use crate::linux::netlink_socket::Subscription;

/// An interface as `flip check` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterfaceInfo {
    /// Its name.
    pub name: String,
    /// Whether it is administratively up.
    pub up: bool,
    /// Whether neighbours on it are found by ARP and NDP, so that addresses must be announced.
    pub has_arp: bool,
    /// Its MAC address; `None` if it has no link-layer address of six bytes.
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
    let links = netlink.links()?;
    let addresses = netlink.addresses()?;

    let interfaces = links.into_iter().map(|link| {
        let on_link = addresses.iter().filter(|message| message.header.index == link.index);
        InterfaceInfo {
            up: link.up,
            has_arp: link.has_arp(),
            mac: link.mac,
            addresses: on_link.filter_map(address_of).collect(),
            name: link.name,
        }
    });
    Ok(interfaces.collect())
}

/// Returns all addresses of the calling thread's network namespace. Needs no privilege.
///
/// # Errors
/// When the kernel refuses a netlink socket or does not answer.
pub fn addresses() -> io::Result<BTreeSet<IpAddr>> {
    Ok(Netlink::open()?.addresses()?.iter().filter_map(address_of).map(|net| net.addr()).collect())
}

/// Returns the gateways of the main table's default routes, except for link-local ones, which cannot
/// be reached without their interface. Needs no privilege.
///
/// # Errors
/// When the kernel refuses a netlink socket or does not answer.
pub fn default_gateways() -> io::Result<Vec<IpAddr>> {
    let routes = Netlink::open()?.routes()?;
    let defaults = routes.iter().filter(|route| {
        route.header.destination_prefix_length == 0 && route.header.table == libc::RT_TABLE_MAIN
    });

    let gateways = defaults.flat_map(|route| &route.attributes).filter_map(|attribute| match attribute {
        RouteAttribute::Gateway(RouteAddress::Inet(ip)) => Some(IpAddr::from(*ip)),
        RouteAttribute::Gateway(RouteAddress::Inet6(ip)) => Some(IpAddr::from(*ip)),
        _ => None,
    });
    Ok(gateways.filter(|gateway| !is_link_local(*gateway)).collect())
}

/// The metric of hidden addresses, which only serve connections that are being drained (the module
/// `tcp::drain`). Each daemon on a host adds its own number to this base.
pub(crate) const HIDDEN_METRIC_BASE: u32 = 103_000_000;

/// For a hidden address, returns the number of the daemon on this host that added it.
pub(crate) fn hidden_address_owner(message: &AddressMessage) -> Option<u32> {
    message.attributes.iter().find_map(|attribute| match attribute {
        AddressAttribute::RoutePriority(metric) => {
            metric.checked_sub(HIDDEN_METRIC_BASE).filter(|nth| *nth < MAX_MARKS.into())
        }
        _ => None,
    })
}

/// The addresses of a network namespace, kept up to date by netlink notifications. Hidden ones are
/// left out, because no client finds them here. Needs no privilege.
pub struct AddressWatch {
    subscription: Subscription,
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
        let groups = [libc::RTNLGRP_IPV4_IFADDR, libc::RTNLGRP_IPV6_IFADDR];
        let subscription = Subscription::open(NETLINK_ROUTE, &groups, &[])?;
        let present = Netlink::open()?.addresses()?.iter().filter_map(Self::entry).collect();
        Ok(Self { subscription, present })
    }

    /// Returns whether some interface has this address.
    #[must_use]
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.present.range((ip, 0, 0)..=(ip, u32::MAX, u8::MAX)).next().is_some()
    }

    /// Waits until addresses were added or deleted, and returns them. Cancel safe.
    ///
    /// # Errors
    /// When notifications were lost. The list is outdated then: open another watch.
    pub async fn changed(&mut self) -> io::Result<Vec<IpAddr>> {
        let mut changed = Vec::new();
        while changed.is_empty() {
            for message in messages(self.subscription.receive().await?) {
                let (address, is_added) = match message {
                    RouteNetlinkMessage::NewAddress(address) => (address, true),
                    RouteNetlinkMessage::DelAddress(address) => (address, false),
                    _ => continue,
                };
                let Some(entry) = Self::entry(&address) else { continue };

                let is_change =
                    if is_added { self.present.insert(entry) } else { self.present.remove(&entry) };
                if is_change {
                    changed.push(entry.0);
                }
            }
        }
        Ok(changed)
    }

    fn entry(message: &AddressMessage) -> Option<(IpAddr, u32, u8)> {
        if hidden_address_owner(message).is_some() {
            return None;
        }
        address_of(message).map(|net| (net.addr(), message.header.index, net.prefix_len()))
    }
}

/// Returns whether the prefix of an address covers more than the address itself.
pub(crate) fn has_subnet(net: IpNet) -> bool {
    net.prefix_len() < net.max_prefix_len()
}

/// Returns the interfaces among which `"interface": "auto"` has to choose for an address: those
/// with an address of their own in a network that contains it, with the longest prefix. One name is
/// a clear choice; with several names or none the hook fails. Addresses that flip added cannot be
/// distinguished here and count as well.
#[must_use]
pub fn with_network_of(interfaces: &[InterfaceInfo], address: IpAddr) -> Vec<&str> {
    let Some(longest) = interfaces.iter().filter_map(|nic| longest_prefix_for(nic, address)).max() else {
        return Vec::new();
    };

    let best = interfaces.iter().filter(|nic| longest_prefix_for(nic, address) == Some(longest));
    let mut names: Vec<_> = best.map(|nic| nic.name.as_str()).collect();
    names.dedup();
    names
}

/// Returns the longest prefix among the other addresses of an interface whose subnet has `address`.
fn longest_prefix_for(nic: &InterfaceInfo, address: IpAddr) -> Option<u8> {
    let subnets = nic
        .addresses
        .iter()
        .filter(|net| net.contains(&address) && net.addr() != address && has_subnet(**net));
    subnets.map(IpNet::prefix_len).max()
}

/// The properties of a link that this crate uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KernelLink {
    pub(crate) index: u32,
    pub(crate) name: String,
    /// IFLA_PROP_LIST: other names of the same link (`ip link property add dev eth0 altname …`).
    pub(crate) altnames: Vec<String>,
    /// IFF_UP: it is administratively up.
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
        let name = message.attributes.iter().find_map(|attribute| {
            if let LinkAttribute::IfName(name) = attribute { Some(name.clone()) } else { None }
        })?;
        let mut link = Self {
            index: message.header.index,
            name,
            up: flags.contains(LinkFlags::Up),
            carrier: flags.contains(LinkFlags::LowerUp),
            ethernet: message.header.link_layer_type == LinkLayerType::Ether,
            no_arp: flags.intersects(LinkFlags::Loopback | LinkFlags::Noarp),
            ..Self::default()
        };

        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::PropList(properties) => {
                    for property in properties {
                        if let Prop::AltIfName(name) = property {
                            link.altnames.push(name.clone());
                        }
                    }
                }
                LinkAttribute::Address(mac) => link.mac = mac.as_slice().try_into().ok().map(Mac),
                LinkAttribute::IfAlias(alias) => link.alias = Some(alias.clone()),
                LinkAttribute::Link(parent) => link.parent = Some(*parent),
                LinkAttribute::Controller(master) => link.master = Some(*master),
                LinkAttribute::LinkInfo(info) => link.vrf = info.contains(&LinkInfo::Kind(InfoKind::Vrf)),
                _ => {}
            }
        }
        Some(link)
    }

    /// Returns whether this is the link's name or one of its alternative names.
    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.name == name || self.altnames.iter().any(|other| other == name)
    }

    /// Returns whether the link is up and has a carrier.
    pub(crate) fn is_operational(&self) -> bool {
        self.up && self.carrier
    }

    /// Returns whether neighbours on this link have a cache that must be updated when an address
    /// moves.
    pub(crate) fn has_arp(&self) -> bool {
        self.ethernet && !self.no_arp && self.mac.is_some()
    }
}

/// Returns the message for an interface that does not exist.
pub(crate) fn no_such_interface<'a>(name: &str, existing: impl Iterator<Item = &'a str>) -> String {
    let existing: Vec<&str> = existing.collect();
    format!("no interface {name}; available: {}", existing.join(", "))
}

/// Returns the address and prefix of a netlink message.
pub(crate) fn address_of(message: &AddressMessage) -> Option<IpNet> {
    // On a point-to-point link IFA_ADDRESS is the other end, and IFA_LOCAL, if present, is ours.
    let mut attributes = message.attributes.iter();
    let local = attributes.clone().find(|attribute| matches!(attribute, AddressAttribute::Local(_)));
    let found = local.or_else(|| attributes.find(|found| matches!(found, AddressAttribute::Address(_))))?;
    let (AddressAttribute::Local(address) | AddressAttribute::Address(address)) = *found else { return None };
    IpNet::new(address, message.header.prefix_len).ok()
}

/// Returns whether the kernel has set a flag (`IFA_F_*`) of an address.
pub(crate) fn has_flag(message: &AddressMessage, flag: AddressFlags) -> bool {
    message.attributes.iter().any(|a| matches!(a, AddressAttribute::Flags(flags) if flags.contains(flag)))
}

pub(crate) fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

pub(crate) fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl KernelLink {
        /// Creates a link with a carrier, for tests.
        pub(crate) fn of_kind(index: u32, name: &str, up: bool, ethernet: bool, mac: Option<Mac>) -> Self {
            let name = name.to_owned();
            Self { index, name, up, carrier: up, mac, ethernet, no_arp: !ethernet, ..Self::default() }
        }
    }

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
            "no interface lo0; available: lo, eth0"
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
