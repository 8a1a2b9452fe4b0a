//! Removes the addresses of an item from this host, with their routes, rules and macvlans.
//!
//! `remove_item` runs when this server releases an item, and after a failed installation. Only the
//! kernel's entries that this daemon added are deleted. Entries of the host itself, and of another
//! flip daemon on this host (a *sibling*), stay.
//!
//! `item` is an index into `AddressState::items`.

use std::collections::BTreeMap;
use std::io;

use ipnet::IpNet;
use rustix::io::Errno;

use super::lifetime::MAX_RETRY_ROUNDS;
use super::plan::{self, PlanStep};
use crate::ip::{AddressState, address};
use crate::linux::netlink_socket::ignore_errors;
use crate::system::capability_missing;

impl AddressState {
    /// Removes an item. Succeeds if it is not here.
    pub(crate) fn remove_item(&mut self, item: usize) -> Result<(), String> {
        self.remove_items(&[item]).into_iter().try_for_each(|(_, result)| result)
    }

    /// Removes items. Returns for each whether it is gone, or why not.
    pub(super) fn remove_items(&mut self, items: &[usize]) -> Vec<(usize, Result<(), String>)> {
        // This comes before anything can fail: a server that was asked to release an item must stop
        // announcing it.
        for item in items {
            self.stop_announcing(*item);
        }

        let address_indexes: Vec<_> =
            items.iter().flat_map(|item| self.items[*item].addresses.clone()).collect();
        let mut errors = self.remove_addresses(&address_indexes);

        let mut results = Vec::new();
        let mut removed = Vec::new();
        for &item in items {
            self.delete_routes(item);
            self.delete_macvlans(item);
            let failed: Vec<_> = self.items[item]
                .addresses
                .clone()
                .filter_map(|address_index| errors.remove(&address_index))
                .collect();
            self.update_present(item);

            if failed.is_empty() {
                removed.push(item);
                results.push((item, Ok(())));
            } else {
                results.push((item, Err(failed.join("; "))));
            }
        }

        // An address that could not be removed stays behind the fence.
        self.fence.unprotect(&removed);
        results
    }

    /// Removes addresses that flip added. They count as gone only when the host does not answer for
    /// them any more, or when they are missing in the kernel's list. Addresses of a sibling, and
    /// those of the host itself, stay. Returns the error for each address that is still there.
    pub(super) fn remove_addresses(&mut self, address_indexes: &[usize]) -> BTreeMap<usize, String> {
        // The known entries go first, because a search needs a dump of all addresses of the host.
        let remaining = self.delete_known_entries(address_indexes);
        self.search_and_delete_entries(remaining)
    }

    /// Deletes the entries that this daemon remembers. Returns the addresses that may still exist.
    fn delete_known_entries(&mut self, address_indexes: &[usize]) -> Vec<usize> {
        let mut remaining = Vec::new();
        for &address_index in address_indexes {
            let known =
                self.addresses[address_index].installed.filter(|installed| !installed.taken_by_sibling);
            // The error is dropped, because the search repeats the deletion and reports the error.
            let deleted = known.is_some_and(|known| self.delete_address(known.net, known.ifindex).is_ok());
            let ip = self.addresses[address_index].net.addr();
            if deleted && matches!(self.netlink.is_local(ip), Ok(false)) {
                self.mark_absent(address_index);
            } else {
                remaining.push(address_index);
            }
        }
        remaining
    }

    /// Looks these addresses up in the kernel's list and deletes them, until the list lacks them.
    /// Returns the error for each address that is still there.
    fn search_and_delete_entries(&mut self, mut remaining: Vec<usize>) -> BTreeMap<usize, String> {
        let mut errors = BTreeMap::new();
        for round in 0..=MAX_RETRY_ROUNDS {
            if remaining.is_empty() {
                break;
            }
            let entries = match self.list_own_entries(&remaining) {
                Ok(entries) => entries,
                Err(error) => {
                    errors.extend(remaining.iter().map(|address_index| (*address_index, error.clone())));
                    break;
                }
            };

            for address_index in std::mem::take(&mut remaining) {
                let Some(own_entries) = entries.get(&address_index) else {
                    self.mark_absent(address_index);
                    continue;
                };
                if round == MAX_RETRY_ROUNDS {
                    let net = self.addresses[address_index].net;
                    let link = self.interface_name_of(address_index);
                    errors.insert(
                        address_index,
                        format!("{net} is still on {link}: another program keeps adding it"),
                    );
                    continue;
                }
                match own_entries
                    .iter()
                    .try_for_each(|&(net, ifindex)| self.delete_entry(address_index, net, ifindex))
                {
                    Ok(()) => remaining.push(address_index),
                    Err(error) => {
                        errors.insert(address_index, error);
                    }
                }
            }
        }
        errors
    }

    /// Returns the entries of the kernel for these addresses; addresses without any are missing in
    /// the result.
    fn list_own_entries(
        &mut self,
        address_indexes: &[usize],
    ) -> Result<BTreeMap<usize, Vec<(IpNet, u32)>>, String> {
        if address_indexes.iter().any(|address_index| self.link_at(*address_index).is_none()) {
            self.load_links().map_err(|error| format!("cannot list the interfaces: {error}"))?;
        }
        let kernel_entries =
            self.load_addresses().map_err(|error| format!("cannot list the addresses: {error}"))?;

        let wanted = address_indexes
            .iter()
            .map(|address_index| (*address_index, self.addresses[*address_index].wanted()));
        let mut entries: BTreeMap<usize, Vec<(IpNet, u32)>> = BTreeMap::new();
        // Each step has the number that `wanted` gives its address, which is the address index.
        for step in plan::removal_steps(wanted, &self.links, &kernel_entries) {
            if let PlanStep::Delete { position, net, ifindex } = step {
                entries.entry(position).or_default().push((net, ifindex));
            }
        }
        Ok(entries)
    }

    /// Deletes one of the kernel's entries for the address `address_index`. The error is for the
    /// operator.
    pub(super) fn delete_entry(
        &mut self,
        address_index: usize,
        net: IpNet,
        ifindex: u32,
    ) -> Result<(), String> {
        let Err(error) = self.delete_address(net, ifindex) else { return Ok(()) };
        let is_denied = Errno::from_io_error(&error) == Some(Errno::PERM);
        let why = if is_denied { capability_missing("CAP_NET_ADMIN") } else { error.to_string() };
        Err(format!("cannot delete {net} from {}: {why}", self.interface_name_of(address_index)))
    }

    fn mark_absent(&mut self, address_index: usize) {
        self.addresses[address_index].present = false;
        self.addresses[address_index].installed = None;
    }

    /// Deletes an address. It is no error if it does not exist.
    pub(crate) fn delete_address(&mut self, net: IpNet, ifindex: u32) -> io::Result<()> {
        let deleted = self.netlink.delete_address(address::delete_request(net, ifindex));
        deleted.or_else(ignore_errors(&[libc::EADDRNOTAVAIL, libc::ENODEV]))
    }
}
