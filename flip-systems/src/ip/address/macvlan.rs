//! Virtual MACs: an item with `"mac"` gets a macvlan, whose MAC address moves with the item.
//!
//! ```text
//!   neighbours ── eth0 (host's MAC, host's address)
//!                   └── flip1a2b3c4d-0 (item's MAC, item's addresses)
//! ```
//!
//! When the item moves, the neighbours' caches stay valid: only a switch has to learn the port, and
//! the first announcement takes care of that. The host's interface below the macvlan is its
//! *parent*. The module `macvlan_sysctls` makes each of the two links answer only for its own
//! addresses.
//!
//! The macvlan has an alias with the daemon's *mark* (a number that differs between the flip
//! daemons of one host), by which the daemon recognises it after a restart. The macvlan is in
//! bridge mode, so that macvlans of containers on the same parent can reach the item.

use std::collections::{BTreeMap, BTreeSet};

use flip_core::id::ItemId;
use flip_core::internal::host::MACVLAN_NAME_PREFIX;

use super::PROTOCOL;
use super::macvlan_sysctls::{set_arp_sysctls, set_macvlan_sysctls};
use super::plan::{self, PlanStep};
use crate::ip::{AddressState, ItemAddress};
use crate::linux::interfaces::{KernelLink, Mac};
use crate::linux::netlink::Netlink;

/// A macvlan that is created for an item on the server that has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MacvlanLink {
    pub(crate) name: String,
    pub(crate) mac: Mac,
}

impl MacvlanLink {
    /// Returns the link of an item on its `nth` interface, for the daemon with this mark. The name
    /// has 14 or 15 bytes, the most that the kernel accepts.
    pub(crate) fn new(item: ItemId, nth: usize, mark: u8, mac: [u8; 6]) -> Self {
        let ItemId(id) = item;
        // Daemons on the same host may have the same item, so the mark is mixed into the name. The
        // factor is the usual constant of multiplicative hashing. The first daemon adds zero.
        let id = (id as u32).wrapping_add(u32::from(mark - PROTOCOL).wrapping_mul(0x9e37_79b9));
        Self { name: format!("{MACVLAN_NAME_PREFIX}{id:08x}-{nth}"), mac: Mac(mac) }
    }
}

/// Returns the alias of links of the daemon with this mark, without the item's name at the end.
fn alias_prefix(mark: u8) -> String {
    format!("{MACVLAN_NAME_PREFIX} {mark:02x} ")
}

/// Returns whether the daemon with this mark created a link.
pub(crate) fn is_created_by(link: &KernelLink, mark: u8) -> bool {
    link.alias.as_ref().is_some_and(|alias| alias.starts_with(&alias_prefix(mark)))
}

fn describe_create_error(macvlan: &MacvlanLink, parent: &str, error: &std::io::Error) -> String {
    format!("cannot create macvlan {} with {} on {parent}: {error}", macvlan.name, macvlan.mac)
}

impl AddressState {
    /// Creates the macvlans that an item needs. Existing ones stay if they are correct.
    pub(crate) fn create_macvlans(&mut self, item: usize) -> Result<(), String> {
        let first = self.items[item].addresses.start;
        if self.addresses_of(item).iter().all(|address| address.macvlan.is_none()) {
            return Ok(());
        }

        // Notifications about changed links may still be queued.
        let kernel_entries = self.reload()?;
        let wanted: Vec<_> = self.addresses_of(item).iter().map(ItemAddress::wanted).collect();
        let steps =
            plan::macvlan_steps(&wanted, &self.links, &kernel_entries).map_err(|error| error.to_string())?;

        // An existing macvlan may have gained an IPv6 address.
        self.sync_disable_ipv6(item);
        for step in &steps {
            match *step {
                PlanStep::DeleteMacvlan { ifindex } => {
                    self.delete_link(ifindex).map_err(|error| format!("cannot delete a link: {error}"))?;
                }
                PlanStep::CreateMacvlan { position, parent } => {
                    self.create_macvlan(item, first + position, parent)?
                }
                // Steps of other plans.
                PlanStep::Set { .. } | PlanStep::Delete { .. } => {}
            }
        }

        if steps.is_empty() {
            return Ok(());
        }
        self.load_links().map_err(|error| format!("cannot list the interfaces: {error}"))
    }

    fn create_macvlan(&mut self, item: usize, address_index: usize, parent: u32) -> Result<(), String> {
        let Some(macvlan) = self.addresses[address_index].macvlan.clone() else { return Ok(()) };
        let parent_name = self.link_name(parent).to_owned();

        let mut alias = format!("{}{}", alias_prefix(self.mark), self.items[item].name);
        // The limit is IFALIASZ; the text is cut between two characters.
        alias.truncate((0..=255).rev().find(|at| alias.is_char_boundary(*at)).unwrap_or(0));

        set_arp_sysctls(&parent_name);
        self.netlink
            .add_macvlan(&macvlan.name, parent, macvlan.mac, &alias)
            .map_err(|error| describe_create_error(&macvlan, &parent_name, &error))?;
        set_macvlan_sysctls(&macvlan.name);
        self.sync_disable_ipv6(item);

        if let Err(error) = self.netlink.set_up(&macvlan.name) {
            // The new link can be deleted only once it is in the table.
            let _ = self.load_links();
            self.delete_macvlans(item);
            return Err(describe_create_error(&macvlan, &parent_name, &error));
        }
        Ok(())
    }

    /// Deletes the macvlans of an item, with the addresses on them. This takes the kernel some 20
    /// ms, so another thread does it; [`crate::ip::IpManager::wait_for_macvlan_deletion`] waits for
    /// it.
    pub(crate) fn delete_macvlans(&mut self, item: usize) {
        let addresses = self.addresses_of(item);
        let links = addresses
            .iter()
            .filter_map(|address| plan::link_by_name(&address.macvlan.as_ref()?.name, &self.links));
        let macvlans: BTreeMap<_, _> = links.map(|link| (link.index, link.name.clone())).collect();
        if macvlans.is_empty() {
            return;
        }

        self.links.retain(|ifindex, _| !macvlans.contains_key(ifindex));
        let deletion = tokio::task::spawn_blocking(move || {
            for (ifindex, name) in macvlans {
                let deleted = Netlink::open().and_then(|mut netlink| netlink.delete_link(ifindex));
                if let Err(error) = deleted {
                    tracing::warn!(%error, "cannot delete the link {name}");
                }
            }
        });
        self.macvlan_deletions.insert(item, deletion);
    }

    /// Deletes macvlans of the previous run, unless they belong to items whose addresses were kept.
    pub(crate) fn remove_leftover_macvlans(&mut self) {
        let present = self.items.iter().filter(|managed| managed.present);
        let addresses = present.flat_map(|managed| &self.addresses[managed.addresses.clone()]);
        let kept: BTreeSet<_> =
            addresses.filter_map(|address| Some(&address.macvlan.as_ref()?.name)).collect();
        let ours = self.links.values().filter(|link| is_created_by(link, self.mark));
        let leftovers: Vec<_> = ours.filter(|link| !kept.contains(&link.name)).cloned().collect();

        for KernelLink { index: ifindex, name, .. } in leftovers {
            match self.delete_link(ifindex) {
                Ok(()) => tracing::info!("removed link {name} left by a previous run"),
                Err(error) => tracing::warn!(%error, "cannot remove link {name} left by a previous run"),
            }
        }
    }

    fn delete_link(&mut self, ifindex: u32) -> std::io::Result<()> {
        self.netlink.delete_link(ifindex)?;
        self.links.remove(&ifindex);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_and_differ() {
        let mac = [0, 0, 0x5e, 0, 1, 7];
        let name = |id, nth, mark| MacvlanLink::new(ItemId(id), nth, mark, mac).name;
        assert_eq!(name(0x1234_5678_9abc_def0, 0, PROTOCOL), "flip9abcdef0-0");
        assert_ne!(name(1, 0, PROTOCOL), name(1, 0, PROTOCOL + 1));
        assert_ne!(name(1, 0, PROTOCOL), name(2, 0, PROTOCOL));
        assert!(name(u64::MAX, 63, PROTOCOL + 15).len() <= 15);
    }
}
