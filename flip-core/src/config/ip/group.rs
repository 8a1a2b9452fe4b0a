//! The items of an `ip` system, as a loaded config has them. An item is a group of one or more
//! floating IPs that always move between servers together. `item.rs` parses the file's entries, and
//! `assignments.rs` turns them into these types.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;

use super::options::{IpRoute, IpRule};
use super::{is_interface_name, parse_vip};

/// The value of `interface` that lets each server choose the interface by the address's network.
pub const AUTO: &str = "auto";

/// An item of an `ip` system: a group of addresses. One server has all of them or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IpItem {
    /// Its addresses in listed order: at least one, at most `bounds::ADDRESSES_PER_ITEM`.
    pub parts: Vec<IpItemAddress>,
}

/// One address of an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IpItemAddress {
    /// The address, with the prefix that it gets on the interface.
    pub net: IpNet,
    /// The interface on this server that gets the address.
    pub interface: Interface,
    /// The MAC address of a macvlan link on that interface. All addresses of an item share it, and
    /// no two items do. None if the address is on the interface itself.
    pub mac: Option<[u8; 6]>,
    /// The scope of the address; IPv4 only.
    pub scope: Ipv4Scope,
    /// True if the kernel must not create a route to the network of the prefix.
    pub noprefixroute: bool,
    /// The label of the address; IPv4 only.
    pub label: Option<Arc<str>>,
    /// Routes that exist while the address does.
    pub routes: Vec<IpRoute>,
    /// Rules that exist while the address does.
    pub rules: Vec<IpRule>,
}

/// The scope of an IPv4 address (ip-address(8)). The kernel does not use an address as the source
/// of packets that leave its scope.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ipv4Scope {
    /// Valid everywhere.
    #[default]
    Global,
    /// Valid within the site.
    Site,
    /// Valid on the link.
    Link,
    /// Valid on this host only.
    Host,
}

impl Ipv4Scope {
    /// The values in the config.
    pub const NAMES: [(&'static str, Self); 4] =
        [("global", Self::Global), ("site", Self::Site), ("link", Self::Link), ("host", Self::Host)];
}

impl IpItemAddress {
    /// Returns an address without further settings.
    #[must_use]
    pub fn new(net: IpNet, interface: Interface) -> Self {
        Self {
            net,
            interface,
            mac: None,
            scope: Ipv4Scope::default(),
            noprefixroute: false,
            label: None,
            routes: Vec::new(),
            rules: Vec::new(),
        }
    }
}

/// The interface for an address on this server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Interface {
    /// The interface with this name.
    Name(String),
    /// The interface whose own network contains the address (`"auto"`).
    Auto,
}

impl IpItem {
    /// Parses an item of one address, as in `data`: `10.0.0.1`, `10.0.0.1/24` or
    /// `10.0.0.1/24@eth0`. An address without an interface gets `default`.
    ///
    /// # Errors
    /// Returns the expectation, as a fragment that fits after "found …, expected ".
    pub fn parse(text: &str, default: &Interface) -> Result<Self, String> {
        let (net, interface) = parse_address_and_interface(text)?;
        Ok(Self { parts: vec![IpItemAddress::new(net, interface.unwrap_or_else(|| default.clone()))] })
    }

    /// Returns whether this is one of its addresses.
    #[must_use]
    pub fn has(&self, address: IpAddr) -> bool {
        self.parts.iter().any(|part| part.net.addr().to_canonical() == address.to_canonical())
    }
}

impl Interface {
    /// Returns the interface for a name in a config. `auto` is not a name.
    #[must_use]
    pub fn of(name: &str) -> Self {
        if name == AUTO { Self::Auto } else { Self::Name(name.to_owned()) }
    }
}

impl fmt::Display for Interface {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name),
            Self::Auto => f.write_str(AUTO),
        }
    }
}

/// Parses an address and its interface, if there is one.
pub(super) fn parse_address_and_interface(text: &str) -> Result<(IpNet, Option<Interface>), String> {
    let Some((net, interface)) = text.split_once('@') else { return Ok((parse_vip(text)?, None)) };
    let net = parse_vip(net)?;
    if interface.contains('@') || !is_interface_name(interface) {
        return Err("the name of a network interface after the @, as in 10.0.0.1/24@eth0".to_owned());
    }
    Ok((net, Some(Interface::of(interface))))
}

/// Returns the addresses of an item with their prefixes. `ip` is none outside of `ip` systems.
pub(in crate::config) fn addresses(ip: Option<&IpItem>) -> Vec<String> {
    ip.iter().flat_map(|ip| &ip.parts).map(|part| part.net.to_string()).collect()
}

pub(in crate::config) fn has_address(ip: Option<&IpItem>, text: &str) -> bool {
    ip.is_some_and(|ip| super::parse_vip(text).is_ok_and(|net| ip.has(net.addr())))
}

/// Returns false if all addresses of an item are on the interface `lo`.
pub(in crate::config) fn has_neighbours(ip: Option<&IpItem>) -> bool {
    let is_on_loopback =
        |part: &IpItemAddress| matches!(&part.interface, Interface::Name(name) if name == "lo");
    ip.is_none_or(|ip| !ip.parts.iter().all(is_on_loopback))
}

pub(in crate::config) fn has_own_mac(ip: Option<&IpItem>) -> bool {
    ip.iter().flat_map(|ip| &ip.parts).any(|part| part.mac.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_an_item_of_one_address() {
        let default = Interface::Name("eth9".into());
        for (text, net, interface) in [
            ("10.0.0.1", "10.0.0.1/32", "eth9"),
            ("10.0.0.1/24", "10.0.0.1/24", "eth9"),
            ("10.0.0.1/24@eth0", "10.0.0.1/24", "eth0"),
            ("fd00::1@vlan.7", "fd00::1/128", "vlan.7"),
            ("fe80::1/64@auto", "fe80::1/64", "auto"),
        ] {
            let item = IpItem::parse(text, &default).unwrap();
            let [part] = &item.parts[..] else { panic!("{text}: {item:?}") };
            assert_eq!(
                (part.net.to_string().as_str(), part.interface.to_string().as_str()),
                (net, interface)
            );
        }
        for text in
            ["@eth0", "10.0.0.1@", "10.0.0.1@a b", "10.0.0.1@eth0@eth1", "10.0.0.1@sixteen-letters-", "x@y"]
        {
            assert!(IpItem::parse(text, &default).is_err(), "{text}");
        }
    }
}
