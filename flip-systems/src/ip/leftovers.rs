//! Deals with *leftovers* at startup: the addresses, links and routes that a previous run of this
//! daemon left in the kernel.
//!
//! An item whose addresses are all still there is *adopted*, so a restart does not interrupt its
//! clients. The other leftovers are removed, unless the config switches that off.

use std::io;

use super::address::plan::{self, LeftoverEntry};
use super::item::ItemAddress;
use super::state::AddressState;
use crate::system::Leftover;

impl AddressState {
    /// Finds the addresses that the previous run left behind. Adopts the addresses of items that
    /// are completely here, as configured, and removes the other addresses if `remove_unadopted` is
    /// true. Returns the addresses that were adopted or removed.
    pub(crate) fn reconcile_leftovers(&mut self, remove_unadopted: bool) -> io::Result<Vec<Leftover>> {
        let kernel_entries = self.load_addresses()?;
        let wanted: Vec<_> = self.addresses.iter().map(ItemAddress::wanted).collect();
        // In trial mode another tool manages the item, so flip must not adopt any of its addresses.
        let items =
            self.items.iter().filter(|managed| !managed.trial).map(|managed| managed.addresses.clone());
        let classified = plan::classify_leftovers(&wanted, items, &self.links, &kernel_entries);

        let mut leftovers = Vec::new();
        for leftover in classified {
            leftovers.extend(self.adopt_or_remove(&leftover, remove_unadopted));
        }
        self.reload_presence()?;

        // Links and routes are kept only for the items that are present now.
        if remove_unadopted {
            self.remove_leftover_macvlans();
            self.remove_leftover_routes()?;
        }
        Ok(leftovers)
    }

    /// Deals with one leftover, and logs that. Returns `None` if it was neither adopted nor
    /// removed.
    fn adopt_or_remove(&mut self, leftover: &LeftoverEntry<'_>, remove_unadopted: bool) -> Option<Leftover> {
        let &LeftoverEntry { entry, is_kept: adopted } = leftover;
        let what = format!("{} on {}", entry.net, self.link_name(entry.ifindex));
        if adopted {
            tracing::info!("adopted {what} from a previous run");
        } else if !remove_unadopted {
            tracing::info!("ignoring {what} from a previous run: not in the config, and cleanup is disabled");
            return None;
        } else if let Err(error) = self.delete_address(entry.net, entry.ifindex) {
            tracing::warn!(%error, "cannot remove {what}, left by a previous run and not in the config");
            return None;
        } else {
            tracing::info!("removed {what}, left by a previous run and not in the config");
        }
        Some(Leftover { what, adopted })
    }

    /// Reads the kernel's addresses, and records which addresses and items are on this host.
    fn reload_presence(&mut self) -> io::Result<()> {
        let kernel_entries = self.load_addresses()?;
        for (address_index, found) in self.match_addresses(&kernel_entries).into_iter().enumerate() {
            self.addresses[address_index].present = found.ours.is_some();
        }
        for item in 0..self.items.len() {
            self.items[item].present = self.has_all_addresses(item);
        }
        Ok(())
    }
}
