//! Plans the kernel changes that bring an item's addresses up or take them down, by comparing the
//! wanted state with the existing state. It makes no system call, so tests need no kernel.
//!
//! ```text
//! addresses of an item ─┐   install_steps
//! links of the host    ─┼─► macvlan_steps ─► ordered steps ─► AddressState runs them
//! addresses of the host ┘   removal_steps
//! ```
//!
//! A [`WantedAddress`] comes from the config. An [`InterfaceAddress`] is an entry in the kernel's
//! list, which is called `kernel_entries` here. An entry is *ours* if it has this daemon's *mark*,
//! the protocol number with which flip tags its addresses. A *sibling* is another flip daemon on
//! this host.

mod link_choice;
mod matching;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use flip_core::config::Interface;
use ipnet::IpNet;

pub(crate) use self::link_choice::{InterfaceError, link_by_name};
pub(crate) use self::matching::{AddressMatch, LeftoverEntry, classify_leftovers, match_addresses};
use super::macvlan::MacvlanLink;
use super::{AddressOwner, InterfaceAddress, installed_form};
use crate::linux::interfaces::KernelLink;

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
}

/// One step of a plan. `position` is the position of its address in the list of wanted ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PlanStep {
    /// Adds the address, or extends its lifetime if it exists.
    Set { position: usize, net: IpNet, ifindex: u32 },
    /// Deletes the address.
    Delete { position: usize, net: IpNet, ifindex: u32 },
    /// Deletes a macvlan that does not match the config.
    DeleteMacvlan { ifindex: u32 },
    /// Creates the address's macvlan on `parent`.
    CreateMacvlan { position: usize, parent: u32 },
}

/// Returns the steps that bring up an item: for all its addresses, or an error if one has no usable
/// link. An address that flip added with another prefix is removed. The right prefix is that of
/// `installed_form`, which is always /32 for IPv4.
///
/// `kernel_entries` only has to be complete if an interface is `auto`, or if one of the addresses
/// already exists.
pub(crate) fn install_steps(
    wanted: &[WantedAddress<'_>],
    links: &LinkTable,
    kernel_entries: &[InterfaceAddress],
) -> Result<Vec<PlanStep>, InterfaceError> {
    let chosen: Vec<_> =
        wanted.iter().map(|wanted| wanted.choose_link(links, kernel_entries)).collect::<Result<_, _>>()?;

    let mut steps = Vec::new();
    for (position, (wanted, link)) in wanted.iter().zip(&chosen).enumerate() {
        steps.push(PlanStep::Set { position, net: installed_form(wanted.net), ifindex: link.index });
    }

    for (position, (wanted, link)) in wanted.iter().zip(&chosen).enumerate() {
        for entry in kernel_entries {
            let is_same_address = entry.ifindex == link.index && entry.net.addr() == wanted.net.addr();
            if is_same_address && entry.net != installed_form(wanted.net) && wanted.is_ours(entry) {
                steps.push(PlanStep::Delete { position, net: entry.net, ifindex: entry.ifindex });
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
    kernel_entries: &[InterfaceAddress],
) -> Result<Vec<PlanStep>, InterfaceError> {
    let mut steps = Vec::new();
    let mut planned = BTreeSet::new();
    for (position, wanted) in wanted.iter().enumerate() {
        let Some(macvlan) = wanted.macvlan else { continue };
        if !planned.insert(macvlan.name.as_str()) {
            continue;
        }

        let existing = link_by_name(&macvlan.name, links);
        // An existing link stays on its interface, even if the host's networks have changed.
        let current_parent = existing.and_then(|link| links.get(&link.parent?));
        let parent = match current_parent {
            Some(parent) if parent.up && *wanted.interface == Interface::Auto => parent,
            _ => wanted.parent_link(links, kernel_entries)?,
        };

        if let Some(link) = existing {
            let is_correct = link.mac == Some(macvlan.mac) && link.parent == Some(parent.index) && link.up;
            if is_correct {
                continue;
            }
            steps.push(PlanStep::DeleteMacvlan { ifindex: link.index });
        }
        steps.push(PlanStep::CreateMacvlan { position, parent: parent.index });
    }
    Ok(steps)
}

/// Returns the steps that remove those of these addresses that flip added. Addresses of the host
/// itself and of siblings stay.
pub(crate) fn removal_steps<'a>(
    wanted: impl Iterator<Item = (usize, WantedAddress<'a>)>,
    links: &LinkTable,
    kernel_entries: &[InterfaceAddress],
) -> Vec<PlanStep> {
    let mut wanted_by_link_and_ip: BTreeMap<(u32, IpAddr), Vec<(usize, WantedAddress<'a>)>> = BTreeMap::new();
    for (position, wanted) in wanted {
        if let Some(ifindex) = wanted.current_ifindex(links, kernel_entries) {
            // `lo` is searched too, because flip's copy is there while another tool has the
            // address. The set avoids a duplicate if the address belongs on `lo` anyway.
            for ifindex in BTreeSet::from([ifindex, LOOPBACK_IFINDEX]) {
                wanted_by_link_and_ip
                    .entry((ifindex, wanted.net.addr()))
                    .or_default()
                    .push((position, wanted));
            }
        }
    }

    let mut steps = Vec::new();
    for entry in kernel_entries {
        let Some(candidates) = wanted_by_link_and_ip.get(&(entry.ifindex, entry.net.addr())) else {
            continue;
        };
        for (position, wanted) in candidates {
            if wanted.is_ours(entry) {
                steps.push(PlanStep::Delete { position: *position, net: entry.net, ifindex: entry.ifindex });
            }
        }
    }
    steps
}

#[cfg(test)]
mod tests;
