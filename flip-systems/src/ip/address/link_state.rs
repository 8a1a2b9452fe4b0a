//! The state of the links that items need: whether one is there, switched on and has a carrier.
//!
//! Each change is reported to the core ([`Word::Usable`]), which then moves items to servers where
//! they can be reached. This module also deletes addresses that a renamed link had, and those that
//! failed the kernel's duplicate address detection.

use std::collections::BTreeMap;

use flip_core::config::Interface;

use super::Bound;
use super::plan::{self, Links, PlanRefusal, WantedAddress};
use crate::ip::address;
use crate::ip::item::{HeldItem, Part};
use crate::ip::{AddressState, World};
use crate::linux::interfaces::Link;
use crate::system::Word;

/// The interfaces that items name, with the last known index of each, to distinguish a renamed
/// interface from a missing one.
#[derive(Debug, Default)]
pub(crate) struct Ground {
    indices: BTreeMap<String, u32>,
}

impl Ground {
    /// Notes the current index of these interfaces.
    pub(crate) fn look<'a>(&mut self, interfaces: impl Iterator<Item = &'a Interface>, links: &Links) {
        for interface in interfaces {
            if let Interface::Name(name) = interface
                && let Some(link) = plan::named(name, links)
                && self.indices.get(name) != Some(&link.index)
            {
                self.indices.insert(name.clone(), link.index);
            }
        }
    }

    /// Returns why an address cannot be reached on this host, as one line for the operator; `None`
    /// if it can. `bound` lists the host's addresses, which matter if an interface is `auto`.
    pub(crate) fn trouble(
        &self,
        wanted: &WantedAddress<'_>,
        links: &Links,
        bound: &[Bound],
    ) -> Option<String> {
        let refusal = match link_of(wanted, links, bound) {
            Ok(link) if !link.up => return Some(format!("{} is down", link.name)),
            Ok(link) if !link.carrier => return Some(format!("{} has no carrier", link.name)),
            // The kernel answers for an IPv6 address only on the link that has it, and all packets of a
            // port go to its bridge.
            Ok(link) if wanted.net.addr().is_ipv6() => {
                let bridge =
                    link.master.and_then(|master| links.get(&master)).filter(|master| !master.vrf)?;
                return Some(format!(
                    "{} belongs to {}, so nobody finds {} there: name {1} as its interface",
                    link.name,
                    bridge.name,
                    wanted.net.addr()
                ));
            }
            Ok(_) => return None,
            Err(refusal) => refusal,
        };
        Some(match refusal {
            PlanRefusal::Missing { interface, .. } => {
                match self.indices.get(&interface).and_then(|index| links.get(index)) {
                    Some(link) => format!(
                        "{interface} was renamed to {}: rename it back, or change \"interface\" in the config",
                        link.name
                    ),
                    None => format!("there is no interface {interface}"),
                }
            }
            PlanRefusal::Down { interface } => format!("{interface} is down"),
            other @ (PlanRefusal::NoNetwork { .. } | PlanRefusal::Ambiguous { .. }) => other.to_string(),
        })
    }
}

/// Returns the link of the host that an address needs.
fn link_of<'l>(
    wanted: &WantedAddress<'_>,
    links: &'l Links,
    bound: &[Bound],
) -> Result<&'l Link, PlanRefusal> {
    // An item's own link is created on an interface of the host.
    let at = wanted.at.filter(|_| wanted.own.is_none());
    let wanted = &WantedAddress { own: None, at, ..*wanted };
    // The present interface of the address counts, not the one that would be chosen now.
    let there = match wanted.interface {
        Interface::Name(_) => None,
        Interface::Auto => plan::place(wanted, links, bound).and_then(|index| links.get(&index)),
    };
    there.map_or_else(|| plan::choose(wanted, links, bound), Ok)
}

impl World {
    /// Checks the links that each item needs, and reports changes.
    pub(crate) fn look_at_ground(&self, state: &mut AddressState) {
        let (troubles, quiet): (Vec<_>, Vec<_>) = state.ground_of_items().into_iter().unzip();
        for (held, quiet) in state.items.iter_mut().zip(quiet) {
            if held.quiet != quiet {
                self.drift.say(held.at, Word::Quiet(quiet.clone()));
                held.quiet = quiet;
            }
        }
        let mut lost: BTreeMap<&str, usize> = BTreeMap::new();
        let mut well: BTreeMap<&str, usize> = BTreeMap::new();
        for (held, trouble) in state.items.iter().zip(&troubles) {
            match (&held.trouble, trouble) {
                (before, Some(text)) if before.as_ref() != Some(text) => {
                    *lost.entry(text.as_str()).or_default() += 1
                }
                (Some(text), None) => *well.entry(text.as_str()).or_default() += 1,
                (Some(_) | None, Some(_)) | (None, None) => continue,
            }
            self.drift.say(held.at, Word::Usable(trouble.clone()));
        }
        // One line for each link, regardless of the number of items on it.
        for (text, items) in lost {
            tracing::warn!(items, "{text}: items that need it go elsewhere");
        }
        for (text, items) in well {
            tracing::info!(items, "over: {text}");
        }
        for (held, trouble) in state.items.iter_mut().zip(troubles) {
            held.trouble = trouble;
        }
    }
}

impl AddressState {
    /// Returns for each item why one of its addresses cannot be reached here, and the interface if
    /// none of them can be announced.
    fn ground_of_items(&mut self) -> Vec<(Option<String>, Option<String>)> {
        self.ground.look(self.parts.iter().map(|part| &part.interface), &self.links);
        let any_auto = self.parts.iter().any(|part| part.interface == Interface::Auto);
        // If the list cannot be read, the previous one is used.
        let bound = if any_auto { self.bound().unwrap_or_else(|_| self.there.clone()) } else { Vec::new() };
        let networks = self.lan_networks();
        let trouble = |part| self.ground.trouble(&part, &self.links, &bound);
        let of = |held: &HeldItem| {
            let parts = &self.parts[held.parts.clone()];
            let broken = || parts.iter().map(Part::wanted).find_map(trouble);
            if held.vacant {
                return (None, None);
            }
            let links = parts.iter().map(|part| link_of(&part.wanted(), &self.links, &bound).ok());
            let quiet: Option<Vec<_>> = links.map(|link| link.filter(|link| !link.announces())).collect();
            let quiet = quiet.and_then(|links| links.first().map(|link| link.name.clone()));
            (broken().or_else(|| self.unreachable(parts, &networks)), quiet)
        };
        self.items.iter().map(of).collect()
    }

    /// Removes the addresses of items from a link that was renamed: items refer to it by the old
    /// name, so nobody would find them there.
    pub(crate) fn leave_renamed(&mut self, index: u32, old: &str) {
        for part in 0..self.parts.len() {
            let part = &self.parts[part];
            let named = matches!(&part.interface, Interface::Name(name) if name == old);
            if let Some(installed) = part.installed.filter(|installed| named && installed.index() == index) {
                // The kernel's list is read again after this.
                drop(self.delete(installed.net(), index));
            }
        }
    }

    /// Removes the addresses of an item that failed the kernel's duplicate address detection. They
    /// cannot be repaired, only added again.
    pub(crate) fn clear_failed(&mut self, item: usize) -> Result<(), String> {
        for part in self.items[item].parts.clone() {
            let part = &self.parts[part];
            let place = (part.net.addr(), self.link_of(part).map(|link| link.index));
            let failed = |b: &&Bound| b.failed && (b.net.addr(), Some(b.index)) == place;
            let Some(Bound { net, index, .. }) = self.there.iter().find(failed).copied() else { continue };
            tracing::warn!("{net} failed duplicate address detection: adding it again");
            self.netlink
                .delete_address(address::delete(net, index))
                .map_err(|error| format!("cannot delete {net}, which is a duplicate: {error}"))?;
            self.there.retain(|b| (b.net, b.index) != (net, index));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linux::interfaces::Mac;

    fn link(index: u32, name: &str, up: bool, carrier: bool) -> Link {
        let mut link = Link::of_kind(index, name, up, true, Some(Mac([2, 0, 0, 0, 0, 1])));
        link.carrier = carrier;
        link
    }

    fn map(links: &[Link]) -> Links {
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
            (vec![there()], vec![], Some("there is no interface eth0")),
            (vec![], vec![link(3, "eth1", true, true)], Some("there is no interface eth0")),
            (vec![there()], vec![link(2, "lan0", true, true)], Some(renamed)),
            // Another card got the name.
            (vec![there()], vec![link(2, "lan0", true, true), link(3, "eth0", true, true)], None),
            // This interface never had the index.
            (vec![], vec![link(2, "lan0", true, true)], Some("there is no interface eth0")),
        ];
        let interface = Interface::Name("eth0".to_owned());
        for (before, after, expected) in table {
            let mut ground = Ground::default();
            ground.look([&interface].into_iter(), &map(&before));
            ground.look([&interface].into_iter(), &map(&after));
            let wanted = WantedAddress {
                net: "192.0.2.7/32".parse().unwrap(),
                interface: &interface,
                own: None,
                at: None,
                known: None,
            };
            let found = ground.trouble(&wanted, &map(&after), &[]);
            assert_eq!(found.as_deref(), expected, "{before:?} {after:?}");
        }
    }

    #[test]
    fn an_ipv6_address_on_the_port_of_a_bridge_is_found_by_nobody() {
        let mut port = link(2, "eth0", true, true);
        port.master = Some(3);
        let interface = Interface::Name("eth0".to_owned());
        let trouble = |net: &str, vrf| {
            let mut above = link(3, "br0", true, true);
            above.vrf = vrf;
            let links = map(&[port.clone(), above]);
            let net = net.parse().unwrap();
            let wanted = WantedAddress { net, interface: &interface, own: None, at: None, known: None };
            Ground::default().trouble(&wanted, &links, &[])
        };
        assert!(trouble("fd00::9/128", false).unwrap().contains("eth0 belongs to br0"));
        assert_eq!(trouble("fd00::9/128", true), None, "a VRF");
        assert_eq!(trouble("192.0.2.9/32", false), None, "the host answers for it on br0");
    }

    #[test]
    fn an_interface_that_is_chosen_needs_a_network_or_the_address() {
        let wanted = |at| WantedAddress {
            net: "192.0.2.7/32".parse().unwrap(),
            interface: &Interface::Auto,
            own: None,
            at,
            known: None,
        };
        let ground = Ground::default();
        let links = map(&[link(2, "eth0", true, true), link(3, "eth1", true, false)]);
        assert!(ground.trouble(&wanted(None), &links, &[]).unwrap().contains("auto"));
        assert_eq!(ground.trouble(&wanted(Some(2)), &links, &[]), None, "it is there");
        assert_eq!(ground.trouble(&wanted(Some(3)), &links, &[]).unwrap(), "eth1 has no carrier");
    }
}
