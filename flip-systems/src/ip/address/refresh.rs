//! Extends the lifetime that the addresses of items have in the kernel. The ip system's `refresh`
//! hook calls this for the items that this server still holds.
//!
//! No netlink request only changes an existing address. So a refresh that comes too late would
//! bring back an address that is gone, and that another server may have by now. Three checks
//! prevent that (rule R6 in `docs/internals/guarantees.md`):
//!
//! - An address that this daemon did not add or adopt is not refreshed.
//! - The clock is read before and after the system call, because the process can be stopped in
//!   between. `Lifetime::latest` is the last moment at which the lifetime may be given.
//! - The kernel's answer must have the known creation time (`cstamp`). Otherwise the request has
//!   created the address anew.
//!
//! If one address fails a check, all addresses of its item are removed.
//!
//! `item` is an index into `AddressState::items`.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use flip_core::Lifetime;
use rustix::io::Errno;

use super::InterfaceAddress;
use super::lifetime::{AddressOnLink, expiry_of};
use super::plan::LOOPBACK_IFINDEX;
use crate::ip::AddressState;
use crate::linux::clock;
use crate::linux::netlink::MAX_ADDRESS_BATCH;

/// The minimum time between two log lines about failed refreshes.
const REFRESH_WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// For an address behind the fence, the kernel's lifetime is extended only when less than this
/// remains.
const LIFETIME_REFRESH_MARGIN: Duration = Duration::from_secs(1);

/// An address whose lifetime has to be extended.
#[derive(Clone, Copy)]
struct DueRefresh {
    item: usize,
    address: AddressOnLink,
}

/// The problems that one round of refreshes has found.
#[derive(Default)]
struct RefreshFailures {
    /// The items whose remaining addresses have to be removed.
    lost_items: BTreeSet<usize>,
    errors: Vec<String>,
}

impl AddressState {
    /// Extends the lifetime of items that are here, and returns those that are gone. If an item has
    /// lost an address, its others are removed.
    pub(crate) fn refresh(&mut self, items: &[usize], lifetime: Lifetime) -> Vec<usize> {
        let mut failures = RefreshFailures::default();
        let due = self.due_refreshes(items, lifetime, &mut failures);
        for batch in due.chunks(MAX_ADDRESS_BATCH) {
            self.refresh_batch(batch, lifetime, &mut failures);
        }

        let (lost, kept): (Vec<_>, Vec<_>) =
            items.iter().copied().partition(|item| failures.lost_items.contains(item));
        self.update_fence(&kept, lifetime);

        let mut gone = Vec::new();
        for (item, result) in self.remove_items(&lost) {
            match result {
                Ok(()) => gone.push(item),
                Err(error) => failures.errors.push(error),
            }
        }
        self.log_refresh_errors(failures.errors);
        gone
    }

    /// Returns the addresses of these items whose lifetime has to be extended now. An item that has
    /// already lost an address is added to `failures` instead.
    fn due_refreshes(
        &self,
        items: &[usize],
        lifetime: Lifetime,
        failures: &mut RefreshFailures,
    ) -> Vec<DueRefresh> {
        let mut refreshable = Vec::new();
        for &item in items {
            let address_indexes = self.items[item].addresses.clone();
            if address_indexes.clone().all(|address_index| self.is_refreshable(address_index)) {
                refreshable.extend(address_indexes.map(|address_index| (address_index, item)));
            } else {
                failures.lost_items.insert(item);
            }
        }

        // The node asks for a lifetime of 0 seconds if the kernel's own expiry, which counts whole
        // seconds, could not end the address in time. Then the fence enforces the lease, so the
        // kernel's lifetime is extended only when it is about to end.
        let is_fenced = lifetime.seconds == 0;
        let soon = clock::now() + LIFETIME_REFRESH_MARGIN;
        let mut due = Vec::new();
        for (address_index, item) in refreshable {
            let Some(installed) = self.addresses[address_index].installed else { continue };
            let can_wait = is_fenced && installed.expires_at.is_some_and(|expiry| expiry > soon);
            // An address that another flip daemon on this host has taken over is left to that
            // daemon.
            if !installed.taken_by_sibling && !can_wait {
                let address = AddressOnLink { address_index, net: installed.net, ifindex: installed.ifindex };
                due.push(DueRefresh { item, address });
            }
        }
        due
    }

    /// Returns whether the address is here as far as is known, and may be refreshed.
    fn is_refreshable(&self, address_index: usize) -> bool {
        let address = &self.addresses[address_index];
        let Some(installed) = address.installed else { return false };
        let is_on_its_link = self.link_of(address).is_some_and(|link| link.index == installed.ifindex);
        // An address that is shared with another failover tool may be on `lo` on purpose.
        address.present && (is_on_its_link || installed.ifindex == LOOPBACK_IFINDEX)
    }

    /// Refreshes at most [`MAX_ADDRESS_BATCH`] addresses in one exchange with the kernel.
    fn refresh_batch(&mut self, batch: &[DueRefresh], lifetime: Lifetime, failures: &mut RefreshFailures) {
        if lifetime.is_late(clock::now()) {
            failures.lost_items.extend(batch.iter().map(|due| due.item));
            return;
        }

        let targets: Vec<_> = batch.iter().map(|due| due.address).collect();
        // An IPv6 address may share the route to its network with the host's own address. This
        // keeps the kernel from expiring that route together with the address.
        self.detach_prefix_routes(&targets, lifetime);
        let requested_at = clock::now();
        let requests = targets.iter().map(|target| self.add_request(*target, lifetime)).collect();
        let answers = self.netlink.set_addresses(requests);
        let answered_at = clock::now();

        // An exchange that failed as a whole has failed for each of its addresses.
        let answers = answers.unwrap_or_else(|error| {
            batch.iter().map(|_| Err(io::Error::new(error.kind(), error.to_string()))).collect()
        });
        for (&due, answer) in batch.iter().zip(answers) {
            match answer {
                Ok(Some(message)) => {
                    let kernel_entry = InterfaceAddress::from_message(&message, self.mark);
                    let installed = self.addresses[due.address.address_index].installed.as_mut();
                    let is_same_entry =
                        installed.as_deref().zip(kernel_entry).is_some_and(|(old, new)| old.is_same_as(&new));
                    // A new entry means that this request has brought back an address that was
                    // gone.
                    if !lifetime.may_stay(is_same_entry, answered_at) {
                        failures.lost_items.insert(due.item);
                    } else if let Some(installed) = installed {
                        installed.expires_at = expiry_of(lifetime, requested_at);
                    }
                }
                Ok(None) => {
                    let error = io::Error::other("the kernel did not confirm the address");
                    self.record_refresh_error(due, &error, lifetime, failures);
                }
                Err(error) => self.record_refresh_error(due, &error, lifetime, failures),
            }
        }
    }

    fn record_refresh_error(
        &self,
        due: DueRefresh,
        error: &io::Error,
        lifetime: Lifetime,
        failures: &mut RefreshFailures,
    ) {
        let is_gone = matches!(Errno::from_io_error(error), Some(Errno::ADDRNOTAVAIL | Errno::NODEV));
        // After any other error, the request may still have brought back an address that was gone.
        // Under a lease (`latest` is set) that could mean two holders, so the item is given up.
        // Without a lease, the error is only logged.
        if is_gone || lifetime.latest.is_some() {
            failures.lost_items.insert(due.item);
            return;
        }

        let address_index = due.address.address_index;
        let net = self.addresses[address_index].net;
        failures
            .errors
            .push(format!("cannot refresh {net} on {}: {error}", self.interface_name_of(address_index)));
    }

    /// Logs one line for all errors, and not too often: refreshes come several times a second.
    fn log_refresh_errors(&mut self, errors: Vec<String>) {
        let Some(first) = errors.first() else { return };
        let now = clock::now();
        if self.refresh_warned_at.is_some_and(|warned| now.since(warned) < REFRESH_WARNING_INTERVAL) {
            return;
        }

        self.refresh_warned_at = Some(now);
        tracing::warn!(addresses = errors.len(), "{first}");
    }
}
