//! Plans the kernel changes that bring an item's addresses up or take them down, by comparing the
//! wanted state with the existing state. It makes no system call.
//!
//! ```text
//! addresses of an item ─┐
//! links of the host    ─┼─► install / remove / leftovers ─► ordered steps ─► AddressState runs them
//! addresses of the host ┘
//! ```
//!
//! A [`WantedAddress`] comes from the config. An [`InterfaceAddress`] is an entry in the kernel's
//! list, which is called `actual` here. `part` is the position of an address among the wanted ones.
//!
//! An entry is *ours* if it has this daemon's *mark*, the protocol number with which flip tags its
//! addresses. A *sibling* is another flip daemon on this host, a *host copy* is an item's address
//! that was configured outside of flip, and a *leftover* is an address from this daemon's previous
//! run.
//!
//! All inputs are plain lists, so tests need no kernel. The addresses of one item go to the kernel
//! in one datagram, so none of them waits for another. An item that is only partly here is taken
//! down, because its addresses depend on each other and the missing ones may be up elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::ops::Range;

use flip_core::config::Interface;
use ipnet::IpNet;

use super::macvlan::MacvlanLink;
use super::{AddressOwner, InterfaceAddress, installed_form};
use crate::linux::interfaces::{KernelLink, has_subnet, no_such_interface};

/// The links of this host, by index.
pub(crate) type LinkTable = BTreeMap<u32, KernelLink>;

/// The index of the interface `lo`, which is the same in each network namespace. flip's copy of an
/// address is there while another tool has the address too (the module `loopback_copy`).
pub(crate) const LOOPBACK_IFINDEX: u32 = 1;

/// An address that should be here, or may be.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WantedAddress<'a> {
    pub(crate) net: IpNet,
    pub(crate) interface: &'a Interface,
    /// The index of the link on which it was added or found.
    pub(crate) ifindex: Option<u32>,
    /// The address that was added or found on that link, and its creation time in the kernel
    /// (`cstamp`).
    pub(crate) installed: Option<(IpNet, u32)>,
    /// The macvlan that is created for it on that interface.
    pub(crate) macvlan: Option<&'a MacvlanLink>,
}

impl WantedAddress<'_> {
    /// Returns whether this daemon added an address: it has our mark, or it is the very entry that
    /// was installed, and another program has changed the mark.
    fn is_ours(&self, entry: &InterfaceAddress) -> bool {
        match entry.owner {
            AddressOwner::ThisDaemon => true,
            AddressOwner::SiblingDaemon => false,
            AddressOwner::Host => {
                self.ifindex == Some(entry.ifindex) && self.installed == Some((entry.net, entry.cstamp))
            }
        }
    }

    /// Returns the link on which to put an address.
    pub(crate) fn choose_link<'l>(self, links: &'l LinkTable, actual: &[InterfaceAddress]) -> LinkChoice<'l> {
        match self.macvlan {
            Some(macvlan) => usable_link(&macvlan.name, links),
            None => self.parent_link(links, actual),
        }
    }

    /// Returns the host's interface for an address.
    fn parent_link<'l>(self, links: &'l LinkTable, actual: &[InterfaceAddress]) -> LinkChoice<'l> {
        match self.interface {
            Interface::Name(name) => usable_link(name, links),
            Interface::Auto => usable_link(&auto_link(self.net.addr(), links, actual)?.name, links),
        }
    }

    /// Returns the link on which an address is, or on which it is expected.
    pub(crate) fn current_ifindex(self, links: &LinkTable, actual: &[InterfaceAddress]) -> Option<u32> {
        if let Some(macvlan) = self.macvlan {
            return link_by_name(&macvlan.name, links).map(|link| link.index);
        }
        match self.interface {
            Interface::Name(name) => link_by_name(name, links).map(|link| link.index),
            Interface::Auto => self.current_auto_ifindex(links, actual),
        }
    }

    /// Returns the link of an address with the interface `auto`: the known one, else the one that
    /// would be chosen now, else the one on which the kernel has it with our mark.
    fn current_auto_ifindex(self, links: &LinkTable, actual: &[InterfaceAddress]) -> Option<u32> {
        if let Some(index) = self.ifindex
            && links.contains_key(&index)
        {
            return Some(index);
        }
        if let Ok(link) = auto_link(self.net.addr(), links, actual) {
            return Some(link.index);
        }

        let mut ours = actual.iter().filter(|entry| entry.owner == AddressOwner::ThisDaemon);
        ours.find(|entry| entry.net.addr() == self.net.addr()).map(|entry| entry.ifindex)
    }
}

/// One step of a plan. `part` is the position of its address in the list of wanted ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlanStep {
    /// Adds the address, or extends its lifetime if it exists.
    Set { part: usize, net: IpNet, index: u32 },
    /// Deletes the address.
    Delete { part: usize, net: IpNet, index: u32 },
    /// Deletes a macvlan that does not match the config.
    DeleteMacvlan { index: u32 },
    /// Creates the address's macvlan on `parent`.
    CreateMacvlan { part: usize, parent: u32 },
}

/// The reason why an item cannot be brought up: the interface of one of its addresses is unusable.
/// In this case there are no steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum InterfaceError {
    /// No link has this name.
    Missing { interface: String, there: Vec<String> },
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
            Self::Missing { interface, there } => {
                return f.write_str(&no_such_interface(interface, there.iter().map(String::as_str)));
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

/// The link for an address, or why it has none.
pub(crate) type LinkChoice<'l> = Result<&'l KernelLink, InterfaceError>;

/// Returns the steps that bring up an item: for all its addresses, or an error if one has no usable
/// link. An address that flip added with another prefix is removed.
///
/// `actual` only has to be complete if an interface is `auto`, or if one of the addresses already
/// exists.
pub(crate) fn install_steps(
    wanted: &[WantedAddress<'_>],
    links: &LinkTable,
    actual: &[InterfaceAddress],
) -> Result<Vec<PlanStep>, InterfaceError> {
    let chosen: Vec<_> =
        wanted.iter().map(|wanted| wanted.choose_link(links, actual)).collect::<Result<_, _>>()?;

    let mut steps = Vec::new();
    for (part, (wanted, link)) in wanted.iter().zip(&chosen).enumerate() {
        steps.push(PlanStep::Set { part, net: installed_form(wanted.net), index: link.index });
    }

    for (part, (wanted, link)) in wanted.iter().zip(&chosen).enumerate() {
        for entry in actual {
            let is_same_address = entry.ifindex == link.index && entry.net.addr() == wanted.net.addr();
            if is_same_address && entry.net != installed_form(wanted.net) && wanted.is_ours(entry) {
                steps.push(PlanStep::Delete { part, net: entry.net, index: entry.ifindex });
            }
        }
    }
    Ok(steps)
}

/// Returns the steps that create the item's macvlans. Existing ones stay if they are correct. All
/// addresses on one link use the interface of the first.
pub(crate) fn macvlan_steps(
    wanted: &[WantedAddress<'_>],
    links: &LinkTable,
    actual: &[InterfaceAddress],
) -> Result<Vec<PlanStep>, InterfaceError> {
    let mut steps = Vec::new();
    let mut planned = BTreeSet::new();
    for (part, wanted) in wanted.iter().enumerate() {
        let Some(macvlan) = wanted.macvlan else { continue };
        if !planned.insert(macvlan.name.as_str()) {
            continue;
        }

        let existing = link_by_name(&macvlan.name, links);
        // An existing link stays on its interface, even if the host's networks have changed.
        let current_parent = existing.and_then(|link| links.get(&link.parent?));
        let parent = match current_parent {
            Some(parent) if parent.up && *wanted.interface == Interface::Auto => parent,
            _ => wanted.parent_link(links, actual)?,
        };

        if let Some(link) = existing {
            let is_correct = link.mac == Some(macvlan.mac) && link.parent == Some(parent.index) && link.up;
            if is_correct {
                continue;
            }
            steps.push(PlanStep::DeleteMacvlan { index: link.index });
        }
        steps.push(PlanStep::CreateMacvlan { part, parent: parent.index });
    }
    Ok(steps)
}

/// Returns the steps that remove those of these addresses that flip added. Addresses of the host
/// itself and of siblings stay.
pub(crate) fn removal_steps<'a>(
    wanted: impl Iterator<Item = (usize, WantedAddress<'a>)>,
    links: &LinkTable,
    actual: &[InterfaceAddress],
) -> Vec<PlanStep> {
    let mut places: BTreeMap<(u32, IpAddr), Vec<(usize, WantedAddress<'a>)>> = BTreeMap::new();
    for (part, wanted) in wanted {
        if let Some(index) = wanted.current_ifindex(links, actual) {
            // `lo` is searched too, because flip's copy is there while another tool has the
            // address. The set avoids a duplicate if the address belongs on `lo` anyway.
            for index in BTreeSet::from([index, LOOPBACK_IFINDEX]) {
                places.entry((index, wanted.net.addr())).or_default().push((part, wanted));
            }
        }
    }

    let mut steps = Vec::new();
    for entry in actual {
        let Some(parts) = places.get(&(entry.ifindex, entry.net.addr())) else { continue };
        for (part, wanted) in parts {
            if wanted.is_ours(entry) {
                steps.push(PlanStep::Delete { part: *part, net: entry.net, index: entry.ifindex });
            }
        }
    }
    steps
}

/// The existing entries for an address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AddressMatch {
    /// The one that flip added.
    pub(crate) ours: Option<InterfaceAddress>,
    /// The one that was added outside of flip.
    pub(crate) host_copy: Option<InterfaceAddress>,
}

/// Returns the existing entries for each address. The prefix does not matter, because the host
/// answers for the address in any case.
pub(crate) fn match_addresses<'a>(
    wanted: impl Iterator<Item = WantedAddress<'a>>,
    links: &LinkTable,
    actual: &[InterfaceAddress],
) -> Vec<AddressMatch> {
    let index = EntryIndex::new(actual);
    let matches = wanted.map(|wanted| {
        let ifindex = wanted.current_ifindex(links, actual);
        AddressMatch { ours: index.ours(&wanted, ifindex), host_copy: index.host_copy(&wanted, ifindex) }
    });
    matches.collect()
}

/// The kernel's entries that may be flip's or the host's, for lookups by address.
#[derive(Default)]
struct EntryIndex<'e> {
    by_place: BTreeMap<(u32, IpAddr), Vec<&'e InterfaceAddress>>,
    /// Those without flip's mark, on any link.
    of_host: BTreeMap<IpAddr, &'e InterfaceAddress>,
}

impl<'e> EntryIndex<'e> {
    fn new(actual: &'e [InterfaceAddress]) -> Self {
        let mut index = Self::default();
        for entry in actual {
            // The host does not answer for an address that failed duplicate address detection.
            if entry.owner == AddressOwner::SiblingDaemon || entry.dad_failed {
                continue;
            }
            index.by_place.entry((entry.ifindex, entry.net.addr())).or_default().push(entry);
            if entry.owner == AddressOwner::Host {
                index.of_host.insert(entry.net.addr(), entry);
            }
        }
        index
    }

    fn on_link(&self, ip: IpAddr, ifindex: Option<u32>) -> impl Iterator<Item = InterfaceAddress> {
        let entries = ifindex.and_then(|ifindex| self.by_place.get(&(ifindex, ip)));
        entries.into_iter().flatten().map(|entry| **entry)
    }

    /// Returns the entry that flip added, on the link of the address or else on `lo`.
    fn ours(&self, wanted: &WantedAddress<'_>, ifindex: Option<u32>) -> Option<InterfaceAddress> {
        let ip = wanted.net.addr();
        let mut entries =
            [ifindex, Some(LOOPBACK_IFINDEX)].into_iter().flat_map(|link| self.on_link(ip, link));
        entries.find(|entry| wanted.is_ours(entry))
    }

    /// Returns the entry that was added outside of flip.
    fn host_copy(&self, wanted: &WantedAddress<'_>, ifindex: Option<u32>) -> Option<InterfaceAddress> {
        let ip = wanted.net.addr();
        let on_link = self.on_link(ip, ifindex).find(|entry| !wanted.is_ours(entry));
        if on_link.is_some() || wanted.macvlan.is_none() {
            return on_link;
        }

        // Another tool may have an address with a virtual MAC on its own macvlan, of any name.
        let elsewhere = **self.of_host.get(&ip)?;
        if wanted.is_ours(&elsewhere) { None } else { Some(elsewhere) }
    }
}

/// Returns each of this daemon's entries in `actual`, with true if the entry is to be kept. An
/// entry is kept if all addresses of its item are here, as configured. An incomplete item is
/// useless, and its other addresses may be on another server. Each range in `items` has the
/// positions of one item's addresses in `wanted`.
pub(crate) fn classify_leftovers<'b>(
    wanted: &[WantedAddress<'_>],
    items: impl Iterator<Item = Range<usize>>,
    links: &LinkTable,
    actual: &'b [InterfaceAddress],
) -> Vec<(&'b InterfaceAddress, bool)> {
    let mut kept = BTreeSet::new();
    let places: Vec<_> = wanted.iter().map(|wanted| wanted.current_ifindex(links, actual)).collect();
    let entries_of = |part: usize| {
        let net = wanted[part].net;
        let ifindex = places[part];
        actual.iter().filter(move |entry| is_as_configured(entry, net, ifindex))
    };
    for parts in items {
        let is_complete = parts.clone().all(|part| entries_of(part).next().is_some());
        if is_complete {
            kept.extend(parts.flat_map(entries_of).map(|entry| (entry.ifindex, entry.net)));
        }
    }

    let ours = actual.iter().filter(|entry| entry.owner == AddressOwner::ThisDaemon);
    ours.map(|entry| (entry, kept.contains(&(entry.ifindex, entry.net)))).collect()
}

/// Returns whether an entry is this daemon's, for the address `net` that belongs on this link.
fn is_as_configured(entry: &InterfaceAddress, net: IpNet, ifindex: Option<u32>) -> bool {
    let is_on_its_link = ifindex == Some(entry.ifindex) || entry.ifindex == LOOPBACK_IFINDEX;
    // Three prefixes are accepted: that of the current release, the configured prefix that earlier
    // releases used for IPv4, and the host prefix of a copy on `lo`.
    let forms = [installed_form(net), net, IpNet::from(net.addr())];
    is_on_its_link
        && entry.net.addr() == net.addr()
        && entry.owner == AddressOwner::ThisDaemon
        && forms.contains(&entry.net)
}

fn usable_link<'l>(name: &str, links: &'l LinkTable) -> LinkChoice<'l> {
    let Some(link) = link_by_name(name, links) else {
        let there = links.values().map(|link| link.name.clone()).collect();
        return Err(InterfaceError::Missing { interface: name.to_owned(), there });
    };
    if link.up { Ok(link) } else { Err(InterfaceError::Down { interface: link.name.clone() }) }
}

/// Returns the link with this name. The kernel guarantees that names are unique.
pub(crate) fn link_by_name<'l>(name: &str, links: &'l LinkTable) -> Option<&'l KernelLink> {
    links.values().find(|link| link.has_name(name))
}

/// Returns the link whose own network contains the address, with the longest prefix, as the host's
/// routes would choose. Addresses that flip added do not count, because they move.
fn auto_link<'l>(address: IpAddr, links: &'l LinkTable, actual: &[InterfaceAddress]) -> LinkChoice<'l> {
    let subnets = actual.iter().filter(|entry| {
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
        Some(index) if best.len() == 1 => Ok(&links[index]),
        Some(_) | None => {
            let interfaces = best.iter().map(|index| links[index].name.clone()).collect();
            Err(InterfaceError::Ambiguous { address, interfaces })
        }
    }
}

#[cfg(test)]
mod tests;
