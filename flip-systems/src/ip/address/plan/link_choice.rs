//! Chooses the link of this host on which a configured address belongs. It makes no system call.
//!
//! The config names an interface, or says `auto`: the interface whose own network contains the
//! address. An address with a virtual MAC address goes on a macvlan on top of that interface.
//! `kernel_entries` is the kernel's list of this host's addresses.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use flip_core::config::Interface;

use super::{LinkTable, WantedAddress};
use crate::ip::address::{AddressOwner, InterfaceAddress};
use crate::linux::interfaces::{KernelLink, has_subnet, no_such_interface};

/// The link for an address, or why it has none.
pub(crate) type LinkChoice<'l> = Result<&'l KernelLink, InterfaceError>;

impl WantedAddress<'_> {
    /// Returns the link on which to put an address.
    pub(crate) fn choose_link<'l>(
        self,
        links: &'l LinkTable,
        kernel_entries: &[InterfaceAddress],
    ) -> LinkChoice<'l> {
        match self.macvlan {
            Some(macvlan) => usable_link(&macvlan.name, links),
            None => self.parent_link(links, kernel_entries),
        }
    }

    /// Returns the host's interface for an address.
    pub(super) fn parent_link<'l>(
        self,
        links: &'l LinkTable,
        kernel_entries: &[InterfaceAddress],
    ) -> LinkChoice<'l> {
        match self.interface {
            Interface::Name(name) => usable_link(name, links),
            Interface::Auto => usable_link(&auto_link(self.net.addr(), links, kernel_entries)?.name, links),
        }
    }

    /// Returns the link on which an address is, or on which it is expected.
    pub(crate) fn current_ifindex(
        self,
        links: &LinkTable,
        kernel_entries: &[InterfaceAddress],
    ) -> Option<u32> {
        if let Some(macvlan) = self.macvlan {
            return link_by_name(&macvlan.name, links).map(|link| link.index);
        }
        match self.interface {
            Interface::Name(name) => link_by_name(name, links).map(|link| link.index),
            Interface::Auto => self.current_auto_ifindex(links, kernel_entries),
        }
    }

    /// Returns the link of an address with the interface `auto`: the one on which it was added or
    /// found, else the one that would be chosen now, else the one on which the kernel lists it as
    /// this daemon's.
    fn current_auto_ifindex(self, links: &LinkTable, kernel_entries: &[InterfaceAddress]) -> Option<u32> {
        if let Some(ifindex) = self.ifindex
            && links.contains_key(&ifindex)
        {
            return Some(ifindex);
        }
        if let Ok(link) = auto_link(self.net.addr(), links, kernel_entries) {
            return Some(link.index);
        }

        let mut ours = kernel_entries.iter().filter(|entry| entry.owner == AddressOwner::ThisDaemon);
        ours.find(|entry| entry.net.addr() == self.net.addr()).map(|entry| entry.ifindex)
    }
}

fn usable_link<'l>(name: &str, links: &'l LinkTable) -> LinkChoice<'l> {
    let Some(link) = link_by_name(name, links) else {
        let available = links.values().map(|link| link.name.clone()).collect();
        return Err(InterfaceError::Missing { interface: name.to_owned(), available });
    };
    if link.up { Ok(link) } else { Err(InterfaceError::Down { interface: link.name.clone() }) }
}

/// Returns the link with this name. The kernel guarantees that names are unique.
pub(crate) fn link_by_name<'l>(name: &str, links: &'l LinkTable) -> Option<&'l KernelLink> {
    links.values().find(|link| link.has_name(name))
}

/// Returns the link whose own network contains the address, with the longest prefix, as the host's
/// routes would choose. Addresses that flip added do not count, because they move.
pub(super) fn auto_link<'l>(
    address: IpAddr,
    links: &'l LinkTable,
    kernel_entries: &[InterfaceAddress],
) -> LinkChoice<'l> {
    let subnets = kernel_entries.iter().filter(|entry| {
        entry.owner == AddressOwner::Host
            && links.contains_key(&entry.ifindex)
            && has_subnet(entry.net)
            && entry.net.addr() != address
    });
    let containing = subnets.clone().filter(|entry| entry.net.contains(&address));

    let Some(longest) = containing.clone().map(|entry| entry.net.prefix_len()).max() else {
        let of_family = subnets.filter(|entry| entry.net.addr().is_ipv4() == address.is_ipv4());
        let named = of_family.map(|entry| format!("{} on {}", entry.net.trunc(), links[&entry.ifindex].name));
        return Err(InterfaceError::NoNetwork { address, networks: named.collect() });
    };

    let best: BTreeSet<u32> =
        containing.filter(|entry| entry.net.prefix_len() == longest).map(|entry| entry.ifindex).collect();
    match best.first() {
        Some(ifindex) if best.len() == 1 => Ok(&links[ifindex]),
        Some(_) | None => {
            let interfaces = best.iter().map(|ifindex| links[ifindex].name.clone()).collect();
            Err(InterfaceError::Ambiguous { address, interfaces })
        }
    }
}

/// The reason why an item cannot be brought up: the interface of one of its addresses is unusable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum InterfaceError {
    /// No link has this name.
    Missing { interface: String, available: Vec<String> },
    /// The link is administratively down.
    Down { interface: String },
    /// The interface is `auto`, and no link has a network that contains the address.
    NoNetwork { address: IpAddr, networks: Vec<String> },
    /// The interface is `auto`, and several links have the same network that contains the address.
    Ambiguous { address: IpAddr, interfaces: Vec<String> },
}

impl fmt::Display for InterfaceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (address, why) = match self {
            Self::Missing { interface, available } => {
                return f.write_str(&no_such_interface(interface, available.iter().map(String::as_str)));
            }
            Self::Down { interface } => return write!(f, "interface {interface} is down: bring it up"),
            Self::NoNetwork { address, networks } if networks.is_empty() => {
                (address, "no interface has a subnet".to_owned())
            }
            Self::NoNetwork { address, networks } => {
                (address, format!("the address is not in any local subnet ({})", networks.join(", ")))
            }
            Self::Ambiguous { address, interfaces } => {
                (address, format!("interfaces {} are on the same subnet", interfaces.join(" and ")))
            }
        };
        write!(f, "cannot auto-detect the interface for {address}: {why}; set `interface`")
    }
}
