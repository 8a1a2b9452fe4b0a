//! Determines the necessary steps from the wanted and the existing state, without any system call.
//!
//! ```text
//! addresses of an item ─┐
//! links of the host    ─┼─► install / remove / leftovers ─► ordered steps ─► AddressState runs them
//! addresses of the host ┘
//! ```
//!
//! A [`WantedAddress`] comes from the config. An [`InterfaceAddress`] is an entry in the kernel's list,
//! which is called `actual` here. `part` is the position of an address among the wanted ones.
//!
//! It works on lists, so that tables can test it. A group goes to the kernel in one datagram, so
//! none of its addresses waits for another. A partial group is taken down, because its addresses
//! depend on each other and the missing ones may be up elsewhere.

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
    /// The address that was added or found there, and when the kernel created it.
    pub(crate) installed: Option<(IpNet, u32)>,
    /// The macvlan that is created for it on that interface.
    pub(crate) macvlan: Option<&'a MacvlanLink>,
}

impl WantedAddress<'_> {
    /// Returns whether this daemon added an address: it has our mark, or it is the very entry that
    /// was installed, and another program has changed the mark.
    fn is_ours(&self, b: &InterfaceAddress) -> bool {
        match b.owner {
            AddressOwner::ThisDaemon => true,
            AddressOwner::SiblingDaemon => false,
            AddressOwner::Host => {
                (self.ifindex, self.installed) == (Some(b.ifindex), Some((b.net, b.cstamp)))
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
            Interface::Auto => {
                let is_ours = |b: &&InterfaceAddress| b.owner == AddressOwner::ThisDaemon;
                let known = self.ifindex.filter(|at| links.contains_key(at));
                let chosen = || auto_link(self.net.addr(), links, actual).ok().map(|link| link.index);
                let found = || actual.iter().filter(is_ours).find(|b| b.net.addr() == self.net.addr());
                known.or_else(chosen).or_else(|| found().map(|b| b.ifindex))
            }
        }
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
    let places = || wanted.iter().zip(&chosen).enumerate();
    let mut steps = Vec::new();
    for (part, (wanted, link)) in places() {
        steps.push(PlanStep::Set { part, net: installed_form(wanted.net), index: link.index });
    }
    for (part, (wanted, link)) in places() {
        let there = actual.iter().filter(|b| (b.ifindex, b.net.addr()) == (link.index, wanted.net.addr()));
        let others = there.filter(|b| b.net != installed_form(wanted.net) && wanted.is_ours(b));
        steps.extend(others.map(|b| PlanStep::Delete { part, net: b.net, index: b.ifindex }));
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
    let mut made = BTreeSet::new();
    for (part, wanted) in wanted.iter().enumerate() {
        let macvlan = wanted.macvlan.filter(|macvlan| made.insert(macvlan.name.as_str()));
        let Some(macvlan) = macvlan else { continue };
        let there = link_by_name(&macvlan.name, links);
        // An existing link stays on its interface, even if the host's networks have changed.
        let kept = there.and_then(|there| links.get(&there.parent?)).filter(|parent| parent.up);
        let parent = match (wanted.interface, kept) {
            (Interface::Auto, Some(parent)) => parent,
            (Interface::Auto | Interface::Name(_), _) => wanted.parent_link(links, actual)?,
        };
        let is_right = |there: &&KernelLink| {
            (there.mac, there.parent, there.up) == (Some(macvlan.mac), Some(parent.index), true)
        };
        if there.filter(is_right).is_some() {
            continue;
        }
        steps.extend(there.map(|there| PlanStep::DeleteMacvlan { index: there.index }));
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
            for index in BTreeSet::from([index, LOOPBACK_IFINDEX]) {
                places.entry((index, wanted.net.addr())).or_default().push((part, wanted));
            }
        }
    }
    let mut steps = Vec::new();
    for b in actual {
        let parts = places.get(&(b.ifindex, b.net.addr())).into_iter().flatten();
        let ours = parts.filter(|(_, wanted)| wanted.is_ours(b));
        steps.extend(ours.map(|(part, _)| PlanStep::Delete { part: *part, net: b.net, index: b.ifindex }));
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
    let mut by_place: BTreeMap<(u32, IpAddr), Vec<&InterfaceAddress>> = BTreeMap::new();
    let mut of_host: BTreeMap<IpAddr, &InterfaceAddress> = BTreeMap::new();
    // The host does not answer for an address that failed duplicate address detection.
    for b in actual.iter().filter(|b| b.owner != AddressOwner::SiblingDaemon && !b.dad_failed) {
        by_place.entry((b.ifindex, b.net.addr())).or_default().push(b);
        if b.owner == AddressOwner::Host {
            of_host.insert(b.net.addr(), b);
        }
    }
    let find = |w: WantedAddress<'_>| {
        let on = |index: Option<u32>| {
            let there = index.and_then(|index| by_place.get(&(index, w.net.addr())));
            there.map_or(&[][..], Vec::as_slice)
        };
        let there = on(w.current_ifindex(links, actual));
        let find =
            |there: &[&InterfaceAddress], ours| there.iter().find(|b| w.is_ours(b) == ours).map(|b| **b);
        AddressMatch {
            ours: find(there, true).or_else(|| find(on(Some(LOOPBACK_IFINDEX)), true)),
            // Another tool may have an address with a virtual MAC on its own macvlan, of any name.
            host_copy: find(there, false).or_else(|| {
                w.macvlan.and_then(|_| of_host.get(&w.net.addr()).filter(|b| !w.is_ours(b)).map(|b| **b))
            }),
        }
    };
    wanted.map(find).collect()
}

/// Returns our own addresses, and whether each is kept: those of items that are completely here, as
/// configured. An incomplete item is useless, and its other addresses may be elsewhere. `items` are
/// ranges of `wanted`.
pub(crate) fn classify_leftovers<'b>(
    wanted: &[WantedAddress<'_>],
    items: impl Iterator<Item = Range<usize>>,
    links: &LinkTable,
    actual: &'b [InterfaceAddress],
) -> Vec<(&'b InterfaceAddress, bool)> {
    let places: Vec<_> = wanted.iter().map(|wanted| wanted.current_ifindex(links, actual)).collect();
    let has = |part: usize, b: &InterfaceAddress| {
        (places[part] == Some(b.ifindex) || b.ifindex == LOOPBACK_IFINDEX)
            && b.net.addr() == wanted[part].net.addr()
            && b.owner == AddressOwner::ThisDaemon
            // Earlier releases added it with its network.
            && [installed_form(wanted[part].net), wanted[part].net, IpNet::from(b.net.addr())].contains(&b.net)
    };
    let whole = items.filter(|parts| parts.clone().all(|part| actual.iter().any(|b| has(part, b))));
    let kept = whole.flatten().flat_map(|part| actual.iter().filter(move |b| has(part, b)));
    let kept: BTreeSet<_> = kept.map(|b| (b.ifindex, b.net)).collect();
    let ours = actual.iter().filter(|b| b.owner == AddressOwner::ThisDaemon);
    ours.map(|b| (b, kept.contains(&(b.ifindex, b.net)))).collect()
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
    let of_host = actual.iter().filter(|b| b.owner == AddressOwner::Host && links.contains_key(&b.ifindex));
    let networks = || of_host.clone().filter(|b| has_subnet(b.net) && b.net.addr() != address);
    let holding = || networks().filter(|b| b.net.contains(&address));
    let Some(longest) = holding().map(|b| b.net.prefix_len()).max() else {
        let of_family = networks().filter(|b| b.net.addr().is_ipv4() == address.is_ipv4());
        let named = of_family.map(|b| format!("{} on {}", b.net.trunc(), links[&b.ifindex].name));
        return Err(InterfaceError::NoNetwork { address, networks: named.collect() });
    };
    let best: BTreeSet<u32> =
        holding().filter(|b| b.net.prefix_len() == longest).map(|b| b.ifindex).collect();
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
