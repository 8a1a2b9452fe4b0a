//! The state of the links that items need: whether each exists, is up and has a carrier.
//!
//! Each change is reported to the core ([`SystemReport::Usable`]), which then moves items to
//! servers where they can be reached. `check_links` runs at the start, when items are added, and
//! when a link or its network changes. This module also deletes flip's addresses from a link that
//! was renamed, and addresses that failed the kernel's duplicate address detection.

use std::collections::BTreeMap;
use std::net::IpAddr;

use flip_core::config::Interface;

use super::InterfaceAddress;
use super::plan::{self, InterfaceError, LinkTable, WantedAddress};
use crate::ip::item::ItemAddress;
use crate::ip::{AddressState, IpManager, address};
use crate::linux::interfaces::KernelLink;
use crate::system::SystemReport;

/// The state of the links that one item needs.
#[derive(Default)]
struct ItemLinkStatus {
    /// The reason why one of its addresses cannot be reached here.
    problem: Option<String>,
    /// The name of its interface, if none of its links has ARP.
    no_arp_interface: Option<String>,
}

impl IpManager {
    /// Checks the links that each item needs, and reports changes to the core.
    pub(crate) fn check_links(&self, state: &mut AddressState) {
        let statuses = state.link_status_of_items();
        self.report_interfaces_without_arp(state, &statuses);
        self.report_link_problems(state, statuses);
    }

    /// Tells the core which items are on an interface without ARP, where no neighbour hears their
    /// announcements.
    fn report_interfaces_without_arp(&self, state: &mut AddressState, statuses: &[ItemLinkStatus]) {
        for (managed, status) in state.items.iter_mut().zip(statuses) {
            if managed.no_arp_interface != status.no_arp_interface {
                self.core_reports
                    .report(managed.item_ref, SystemReport::Quiet(status.no_arp_interface.clone()));
                managed.no_arp_interface.clone_from(&status.no_arp_interface);
            }
        }
    }

    /// Reports and logs each problem that has begun or ended since the last check.
    fn report_link_problems(&self, state: &mut AddressState, statuses: Vec<ItemLinkStatus>) {
        // The number of affected items, by the text of the problem.
        let mut failed: BTreeMap<&str, usize> = BTreeMap::new();
        let mut recovered: BTreeMap<&str, usize> = BTreeMap::new();
        for (managed, status) in state.items.iter().zip(&statuses) {
            if managed.link_problem == status.problem {
                continue;
            }
            if let Some(text) = &status.problem {
                *failed.entry(text).or_default() += 1;
            } else if let Some(text) = &managed.link_problem {
                *recovered.entry(text).or_default() += 1;
            }
            self.core_reports.report(managed.item_ref, SystemReport::Usable(status.problem.clone()));
        }

        // One line for each link, regardless of the number of items on it.
        for (text, items) in failed {
            tracing::warn!(items, "{text}: the affected items move if another server can serve them");
        }
        for (text, items) in recovered {
            tracing::info!(items, "resolved: {text}");
        }

        for (managed, status) in state.items.iter_mut().zip(statuses) {
            managed.link_problem = status.problem;
        }
    }
}

impl AddressState {
    /// Returns the status of each item, in their order.
    fn link_status_of_items(&mut self) -> Vec<ItemLinkStatus> {
        self.watched_links.update(self.addresses.iter().map(|address| &address.interface), &self.links);
        // The host's addresses are needed only to find the link of an address whose interface is
        // `auto`. If they cannot be read, the previous list is used.
        let kernel_entries = if self.has_auto_interface() {
            self.load_addresses().unwrap_or_else(|_| self.kernel_addresses.clone())
        } else {
            Vec::new()
        };
        let networks = self.lan_networks();

        let statuses = self.items.iter().map(|managed| {
            // The slot of a removed item stays in the list until a new item reuses it.
            if managed.vacant {
                return ItemLinkStatus::default();
            }

            let addresses = &self.addresses[managed.addresses.clone()];
            let no_arp_interface = self.no_arp_interface(addresses, &kernel_entries);
            let problem = addresses
                .iter()
                .find_map(|address| {
                    self.watched_links.problem(&address.wanted(), &self.links, &kernel_entries)
                })
                // A link may work and still not reach the clients (the module `arp::lan`).
                .or_else(|| self.lan_problem(addresses, &networks));
            ItemLinkStatus { problem, no_arp_interface }
        });
        statuses.collect()
    }

    /// Returns the name of the first address's link, if each address has a link and none has ARP.
    fn no_arp_interface(
        &self,
        addresses: &[ItemAddress],
        kernel_entries: &[InterfaceAddress],
    ) -> Option<String> {
        let mut first = None;
        for address in addresses {
            let link = required_link(&address.wanted(), &self.links, kernel_entries).ok()?;
            if link.has_arp() {
                return None;
            }
            first.get_or_insert(link);
        }
        first.map(|link| link.name.clone())
    }

    /// Removes the addresses of items from a link that was renamed: items refer to it by the old
    /// name, so flip would never find them there again.
    pub(crate) fn remove_from_renamed_link(&mut self, ifindex: u32, old: &str) {
        for address_index in 0..self.addresses.len() {
            let address = &self.addresses[address_index];
            let has_old_name = matches!(&address.interface, Interface::Name(name) if name == old);
            if has_old_name
                && let Some(installed) = address.installed
                && installed.ifindex == ifindex
            {
                // The error is ignored, because the caller reads the kernel's list again after
                // this.
                let _ = self.delete_address(installed.net, ifindex);
            }
        }
    }

    /// Removes the addresses of an item that failed the kernel's duplicate address detection. They
    /// cannot be repaired, only added again.
    pub(crate) fn remove_dad_failed(&mut self, item: usize) -> Result<(), String> {
        for address_index in self.items[item].addresses.clone() {
            let address = &self.addresses[address_index];
            let Some(ifindex) = self.link_of(address).map(|link| link.index) else { continue };
            let failed = self.kernel_addresses.iter().find(|entry| {
                entry.dad_failed && entry.net.addr() == address.net.addr() && entry.ifindex == ifindex
            });
            let Some(net) = failed.map(|entry| entry.net) else { continue };

            tracing::warn!("{net} failed duplicate address detection: adding it again");
            self.netlink
                .delete_address(address::delete_request(net, ifindex))
                .map_err(|error| format!("cannot delete duplicate address {net}: {error}"))?;
            self.kernel_addresses.retain(|entry| (entry.net, entry.ifindex) != (net, ifindex));
        }
        Ok(())
    }
}

/// The interfaces that items name, with the last known index of each, to distinguish a renamed
/// interface from a missing one.
#[derive(Debug, Default)]
pub(crate) struct WatchedLinks {
    indices: BTreeMap<String, u32>,
}

impl WatchedLinks {
    /// Notes the current index of these interfaces.
    pub(crate) fn update<'a>(&mut self, interfaces: impl Iterator<Item = &'a Interface>, links: &LinkTable) {
        for interface in interfaces {
            if let Interface::Name(name) = interface
                && let Some(link) = plan::link_by_name(name, links)
                && self.indices.get(name) != Some(&link.index)
            {
                self.indices.insert(name.clone(), link.index);
            }
        }
    }

    /// Returns why an address cannot be reached on this host, as one line for the operator; `None`
    /// if it can. `kernel_entries` lists the host's addresses, which matter if an interface is
    /// `auto`.
    pub(crate) fn problem(
        &self,
        wanted: &WantedAddress<'_>,
        links: &LinkTable,
        kernel_entries: &[InterfaceAddress],
    ) -> Option<String> {
        match required_link(wanted, links, kernel_entries) {
            Ok(link) => link_problem(link, wanted.net.addr(), links),
            Err(InterfaceError::Missing { interface, .. }) => Some(self.describe_missing(&interface, links)),
            Err(InterfaceError::Down { interface }) => Some(format!("{interface} is down")),
            Err(other) => Some(other.to_string()),
        }
    }

    fn describe_missing(&self, interface: &str, links: &LinkTable) -> String {
        match self.indices.get(interface).and_then(|ifindex| links.get(ifindex)) {
            Some(link) => format!(
                "{interface} was renamed to {}: rename it back, or change \"interface\" in the config",
                link.name
            ),
            None => format!("interface {interface} does not exist"),
        }
    }
}

/// Returns why an address cannot be reached on a link that exists; `None` if it can.
pub(super) fn link_problem(link: &KernelLink, address: IpAddr, links: &LinkTable) -> Option<String> {
    let name = &link.name;
    if !link.up {
        return Some(format!("{name} is down"));
    }
    if !link.carrier {
        return Some(format!("{name} has no carrier"));
    }
    // The remaining check is for IPv6 only: the kernel answers ARP for an IPv4 address on any link
    // of the host.
    if address.is_ipv4() {
        return None;
    }

    // The kernel answers for an IPv6 address only on the link that has it, and all packets of a
    // port go to its bridge.
    let master = links.get(&link.master?)?;
    // Unlike the ports of a bridge or a bond, the links of a VRF have addresses of their own.
    if master.vrf {
        return None;
    }
    let bridge = &master.name;
    Some(format!(
        "{name} is a port of {bridge}, so {address} is unreachable on that port: use interface \
         {bridge}"
    ))
}

/// Returns the link of the host that an address needs.
pub(super) fn required_link<'l>(
    wanted: &WantedAddress<'_>,
    links: &'l LinkTable,
    kernel_entries: &[InterfaceAddress],
) -> Result<&'l KernelLink, InterfaceError> {
    // A macvlan exists only while its item is here, so the check looks at the host's interface on
    // which the macvlan is created.
    let ifindex = if wanted.macvlan.is_some() { None } else { wanted.ifindex };
    let on_host = WantedAddress { macvlan: None, ifindex, ..*wanted };

    // The current interface of the address counts, not the one that would be chosen now.
    if *on_host.interface == Interface::Auto
        && let Some(link) =
            on_host.current_ifindex(links, kernel_entries).and_then(|ifindex| links.get(&ifindex))
    {
        return Ok(link);
    }
    on_host.choose_link(links, kernel_entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linux::interfaces::Mac;

    fn link(index: u32, name: &str, up: bool, carrier: bool) -> KernelLink {
        let mut link = KernelLink::of_kind(index, name, up, true, Some(Mac([2, 0, 0, 0, 0, 1])));
        link.carrier = carrier;
        link
    }

    fn map(links: &[KernelLink]) -> LinkTable {
        links.iter().map(|link| (link.index, link.clone())).collect()
    }

    #[test]
    fn every_state_of_a_link() {
        let renamed = "eth0 was renamed to lan0: rename it back, or change \"interface\" in the config";
        // Columns: the links before, the links now, the reported reason.
        let there = || link(2, "eth0", true, true);
        let table = [
            (vec![there()], vec![there()], None),
            (vec![there()], vec![link(2, "eth0", true, false)], Some("eth0 has no carrier")),
            (vec![there()], vec![link(2, "eth0", false, true)], Some("eth0 is down")),
            (vec![there()], vec![link(2, "eth0", false, false)], Some("eth0 is down")),
            (vec![there()], vec![], Some("interface eth0 does not exist")),
            (vec![], vec![link(3, "eth1", true, true)], Some("interface eth0 does not exist")),
            (vec![there()], vec![link(2, "lan0", true, true)], Some(renamed)),
            // Another card got the name.
            (vec![there()], vec![link(2, "lan0", true, true), link(3, "eth0", true, true)], None),
            // This interface never had the index.
            (vec![], vec![link(2, "lan0", true, true)], Some("interface eth0 does not exist")),
        ];
        let interface = Interface::Name("eth0".to_owned());
        for (before, after, expected) in table {
            let mut watched = WatchedLinks::default();
            watched.update([&interface].into_iter(), &map(&before));
            watched.update([&interface].into_iter(), &map(&after));
            let wanted = WantedAddress {
                net: "192.0.2.7/32".parse().unwrap(),
                interface: &interface,
                macvlan: None,
                ifindex: None,
                installed: None,
            };
            let found = watched.problem(&wanted, &map(&after), &[]);
            assert_eq!(found.as_deref(), expected, "{before:?} {after:?}");
        }
    }

    #[test]
    fn an_ipv6_address_on_a_bridge_port_is_unreachable() {
        let mut port = link(2, "eth0", true, true);
        port.master = Some(3);
        let interface = Interface::Name("eth0".to_owned());
        let problem = |net: &str, vrf| {
            let mut above = link(3, "br0", true, true);
            above.vrf = vrf;
            let links = map(&[port.clone(), above]);
            let net = net.parse().unwrap();
            let wanted =
                WantedAddress { net, interface: &interface, macvlan: None, ifindex: None, installed: None };
            WatchedLinks::default().problem(&wanted, &links, &[])
        };
        assert!(problem("fd00::9/128", false).unwrap().contains("eth0 is a port of br0"));
        assert_eq!(problem("fd00::9/128", true), None, "a VRF");
        assert_eq!(problem("192.0.2.9/32", false), None, "the host answers for it on br0");
    }

    #[test]
    fn an_interface_that_is_chosen_needs_a_network_or_the_address() {
        let wanted = |at| WantedAddress {
            net: "192.0.2.7/32".parse().unwrap(),
            interface: &Interface::Auto,
            macvlan: None,
            ifindex: at,
            installed: None,
        };
        let watched = WatchedLinks::default();
        let links = map(&[link(2, "eth0", true, true), link(3, "eth1", true, false)]);
        assert!(watched.problem(&wanted(None), &links, &[]).unwrap().contains("auto"));
        assert_eq!(watched.problem(&wanted(Some(2)), &links, &[]), None, "it is there");
        assert_eq!(watched.problem(&wanted(Some(3)), &links, &[]).unwrap(), "eth1 has no carrier");
    }
}
