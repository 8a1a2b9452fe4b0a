//! Adds addresses, extends their lifetime and removes them.
//!
//! An address may have a lifetime, after which the kernel removes it by itself, at most 1.25 s late
//! (`check_lifetime` in net/ipv4/devinet.c, `addrconf_verify_rtnl` in net/ipv6/addrconf.c). So a
//! daemon that is killed, stopped or stuck loses the addresses that it does not refresh.
//! [`Lifetime`] gives the permitted time, and three things are checked here each time:
//!
//! - The clock, before and after the system call (rule R6 b): a process can be stopped between
//!   reading it and the request to the kernel.
//! - The time at which the kernel created the address (rule R6 a). There is no request that only
//!   changes existing addresses: a refresh that comes too late would bring back an address that is
//!   gone, and that another server may have by now. A different `cstamp` reveals this, and the
//!   address is removed again.
//! - Ownership: an address that this daemon did not add or adopt is not refreshed.
//!
//! Nothing is announced before all three were checked.
//!
//! `item` is an index into `AddressState::items`, and `part` is the index of one of the item's
//! addresses in `AddressState::addresses`. A *sibling* is another flip daemon on the same host.
//!
//! The lifetimes of a group's addresses are renewed together; if one is gone by then, the others go
//! too. After a restart, a complete group is kept and an incomplete one is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::time::Duration;

use flip_core::internal::host::MACVLAN_NAME_PREFIX;
use flip_core::{Lifetime, Time};
use ipnet::IpNet;
use netlink_packet_route::address::AddressMessage;
use rustix::io::Errno;

use super::plan::{self, LOOPBACK_IFINDEX, PlanStep};
use super::{AddressOptions, AddressOwner, InterfaceAddress};
use crate::ip::{AddressState, ItemAddress, address};
use crate::linux::clock;
use crate::linux::interfaces::{address_of, has_subnet, no_such_interface};
use crate::linux::netlink::MAX_ADDRESS_BATCH;
use crate::linux::netlink_socket::ignore;
use crate::system::capability_missing;

/// How often an operation is retried while another program keeps undoing it.
const MAX_RETRY_ROUNDS: usize = 5;

/// The minimum time between two log lines about failed refreshes.
const REFRESH_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// For an address behind the fence, the kernel's lifetime is extended only when less than this
/// remains.
const LIFETIME_REFRESH_MARGIN: Duration = Duration::from_secs(1);

/// An address that is installed on a link, and that the core knows about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InstalledAddress {
    /// With its actual prefix.
    pub(crate) net: IpNet,
    pub(crate) ifindex: u32,
    /// See [`InterfaceAddress::cstamp`].
    pub(crate) cstamp: u32,
    /// When its lifetime ends, if it does. The kernel removes it then, or a little later.
    pub(crate) expires_at: Option<Time>,
    /// True if another daemon on this host has taken it over: we must not refresh it, but it is not
    /// gone.
    pub(crate) taken_by_sibling: bool,
}

impl InstalledAddress {
    /// Returns whether this is the same address as in the kernel's list, and not a later one.
    pub(crate) fn is_same_as(&self, actual: &InterfaceAddress) -> bool {
        (self.net, self.ifindex, self.cstamp) == (actual.net, actual.ifindex, actual.cstamp)
    }

    /// Returns the whole seconds that are left of its lifetime, or [`Lifetime::FOREVER`].
    pub(crate) fn seconds_left(&self) -> u32 {
        let Some(expiry) = self.expires_at else { return Lifetime::FOREVER };
        u32::try_from(expiry.since(clock::now()).as_secs()).unwrap_or(Lifetime::FOREVER)
    }

    pub(crate) fn is_expired(&self) -> bool {
        self.expires_at.is_some_and(|expiry| expiry <= clock::now())
    }
}

impl From<&InterfaceAddress> for InstalledAddress {
    fn from(actual: &InterfaceAddress) -> Self {
        let InterfaceAddress { net, ifindex, cstamp, .. } = *actual;
        Self { net, ifindex, cstamp, expires_at: None, taken_by_sibling: false }
    }
}

/// Returns when a lifetime that starts now expires.
fn expiry_of(lifetime: Lifetime, now: Time) -> Option<Time> {
    let seconds = lifetime.kernel_seconds();
    (seconds != Lifetime::FOREVER).then(|| now + Duration::from_secs(seconds.into()))
}

impl AddressState {
    /// Adds the addresses of an item with this lifetime. If the lease expires meanwhile, they are
    /// removed again. After any other error, the item is rolled back, unless it is a single address
    /// without a macvlan, routes or rules.
    pub(crate) fn install(&mut self, item: usize, lifetime: Lifetime) -> Result<(), String> {
        if lifetime.is_late(clock::now()) {
            return Err(self.remove_after_lease_expiry(item));
        }
        // If flip already has the address beside the host's copy, only the lifetime of flip's
        // changes.
        let managed = &self.items[item];
        if !managed.present
            && !managed.shared_with_tool
            && let Some(found) = &managed.host_copy
        {
            let why = format!("{found} is configured on this host outside of flip and will not be modified");
            return Err(why);
        }
        self.update_fence(&[item], lifetime);
        let mut result = self.try_install(item, lifetime);
        // Another program may be deleting the addresses, routes and rules of the link one after the
        // other, and what is added here may need one that has just gone.
        for _ in 0..MAX_RETRY_ROUNDS {
            if result.is_ok() || !self.reload_and_detect_change(item) {
                break;
            }
            result = self.try_install(item, lifetime);
        }
        if !lifetime.may_stay(true, clock::now()) {
            return Err(self.remove_after_lease_expiry(item));
        }
        let Err(error) = result else {
            self.items[item].present = true;
            self.sync_loopback_copy(item);
            return Ok(());
        };
        let parts = self.items[item].addresses.clone();
        if parts.len() < 2 && self.addresses[parts.start].is_plain() {
            self.items[item].present = self.has_all_addresses(item);
            return Err(error);
        }
        let was_partly_present = parts.len() > 1 && self.addresses[parts].iter().any(|part| part.present);
        match self.remove_item(item) {
            Ok(()) if was_partly_present => {
                Err(format!("{error}; the other addresses of the group were removed too"))
            }
            Ok(()) => Err(error),
            Err(more) => Err(format!("{error}; rollback also failed: {more}")),
        }
    }

    /// Reads the addresses of this host again. Returns whether they differ from the last reading,
    /// or one that was just added for this item is gone.
    fn reload_and_detect_change(&mut self, item: usize) -> bool {
        let before = self.kernel_addresses.clone();
        let Ok(entries) = self.load_addresses() else { return false };
        let is_gone = |part: &ItemAddress| {
            part.installed.is_some_and(|installed| !entries.iter().any(|actual| installed.is_same_as(actual)))
        };
        entries != before || self.addresses_of(item).iter().any(is_gone)
    }

    /// Makes the fence block the addresses of these items when their lease expires.
    fn update_fence(&mut self, items: &[usize], lifetime: Lifetime) {
        let Some(expiry) = lifetime.deadline() else { return self.fence.unprotect(items) };
        let covered = items.iter().map(|item| (*item, self.link_addresses_of(*item))).collect();
        self.fence.protect(covered, expiry);
    }

    fn try_install(&mut self, item: usize, lifetime: Lifetime) -> Result<(), String> {
        self.create_macvlans(item)?;
        let mut steps = self.plan_install(item)?;
        self.redirect_to_loopback(item, &mut steps);
        self.apply_plan(item, &steps, lifetime)?;
        self.add_routes(item)
    }

    /// Returns the steps that bring an item up, without changing anything. If planning fails with
    /// the cached links and addresses, it is repeated with fresh ones.
    fn plan_install(&mut self, item: usize) -> Result<Vec<PlanStep>, String> {
        let range = self.items[item].addresses.clone();
        let plan = |state: &Self| {
            let wanted: Vec<_> = state.addresses[range.clone()].iter().map(ItemAddress::wanted).collect();
            plan::install_steps(&wanted, &state.links, &state.kernel_addresses)
        };
        plan(self).or_else(|_| {
            self.reload()?;
            plan(self).map_err(|error| error.to_string())
        })
    }

    fn apply_plan(&mut self, item: usize, steps: &[PlanStep], lifetime: Lifetime) -> Result<(), String> {
        let first = self.items[item].addresses.start;
        // A link has each IPv6 address only once. An entry with another prefix must be deleted
        // first, or the addition would update it and the deletion would then remove it.
        self.apply_deletions(first, steps, true)?;
        self.apply_additions(first, steps, lifetime)?;
        self.apply_deletions(first, steps, false)
    }

    /// Carries out the deletions of a plan for one family.
    fn apply_deletions(&mut self, first: usize, steps: &[PlanStep], v6: bool) -> Result<(), String> {
        for step in steps {
            if let PlanStep::Delete { part, net, index } = *step
                && net.addr().is_ipv6() == v6
            {
                self.delete_entry(first + part, net, index)?;
            }
        }
        Ok(())
    }

    /// Prepares addresses for a limited lifetime. A permanent IPv6 address with a prefix shares the
    /// route of its network with the host's own address, and the kernel would expire that route
    /// together with the address (`modify_prefix_route` in net/ipv6/addrconf.c). So the address
    /// gives up the route first, and gets it again with the next request.
    fn detach_prefix_routes(&mut self, places: &[(usize, IpNet, u32)], lifetime: Lifetime) {
        if lifetime.seconds == Lifetime::FOREVER {
            return;
        }
        let mut requests = Vec::new();
        for &(at, net, index) in places {
            let part = &self.addresses[at];
            let shares_route = net.addr().is_ipv6() && has_subnet(net) && !part.options.noprefixroute;
            let is_permanent =
                part.present && part.installed.is_none_or(|installed| installed.expires_at.is_none());
            if shares_route && is_permanent && !self.effective_options(at).noprefixroute {
                let options = AddressOptions { noprefixroute: true, ..part.options };
                let seconds = lifetime.kernel_seconds();
                requests.push(address::add_request(net, index, "", self.mark, seconds, options));
            }
        }
        if !requests.is_empty() {
            // If this fails, the next request fails as well.
            drop(self.netlink.set_addresses(requests));
        }
    }

    /// Carries out all additions of a plan, in one exchange with the kernel.
    pub(crate) fn apply_additions(
        &mut self,
        first: usize,
        steps: &[PlanStep],
        lifetime: Lifetime,
    ) -> Result<(), String> {
        let mut sets = Vec::new();
        for step in steps {
            if let PlanStep::Set { part, net, index } = *step {
                sets.push((first + part, net, index));
            }
        }
        let requests =
            sets.iter().map(|&(part, net, index)| self.add_request(part, net, index, lifetime)).collect();
        self.detach_prefix_routes(&sets, lifetime);
        let requested_at = clock::now();
        let answers = match (self.netlink.set_addresses(requests), sets.first()) {
            (Ok(answers), _) => answers,
            (Err(error), Some(&(_, net, index))) => return Err(self.explain_add(net, index, &error)),
            (Err(_), None) => return Ok(()),
        };
        let mut result = Ok(());
        for ((part, net, index), answer) in sets.into_iter().zip(answers) {
            let answer = answer.map(|message| InterfaceAddress::from_message(&message?, self.mark));
            let error = match answer {
                Ok(Some(actual)) => {
                    let expires_at = expiry_of(lifetime, requested_at);
                    self.addresses[part].present = true;
                    self.addresses[part].installed =
                        Some(InstalledAddress { expires_at, ..InstalledAddress::from(&actual) });
                    continue;
                }
                Ok(None) => {
                    let failed = self.remove_addresses(&[part]).remove(&part);
                    let suffix = failed.map(|error| format!("; {error}")).unwrap_or_default();
                    let interface = self.interface_name_of(part);
                    format!("the kernel did not confirm that {net} was added to {interface}{suffix}")
                }
                Err(error) => self.explain_add(net, index, &error),
            };
            // The first error is reported.
            result = result.and(Err(error));
        }
        result
    }

    /// Removes an item whose lease has expired meanwhile, and returns the message for the operator.
    fn remove_after_lease_expiry(&mut self, item: usize) -> String {
        let removed = self.remove_item(item);
        let part = self.items[item].addresses.start;
        let net = self.addresses[part].net;
        let interface = self.interface_name_of(part);
        let what = format!("the lease of {net} expired before the address was added to {interface}");
        match removed {
            Ok(()) => format!("{what}: this process was paused or stalled; the address was removed"),
            Err(error) => format!("{what}, and the address may still be present: {error}"),
        }
    }

    /// Extends the lifetime of items that are here, and returns those that are gone. If an item has
    /// lost an address, its others are removed.
    pub(crate) fn refresh(&mut self, items: &[usize], lifetime: Lifetime) -> Vec<usize> {
        let mut lost = BTreeSet::new();
        let mut errors = Vec::new();
        let mut parts = Vec::new();
        for &item in items {
            let range = self.items[item].addresses.clone();
            if range.clone().all(|part| self.is_refreshable(part)) {
                parts.extend(range.map(|part| (part, item)));
            } else {
                lost.insert(item);
            }
        }
        // While the fence enforces the lease, the kernel's lifetime need not follow every renewal.
        let soon = clock::now() + LIFETIME_REFRESH_MARGIN;
        let has_time_left = |installed: InstalledAddress| {
            lifetime.seconds == 0 && installed.expires_at.is_some_and(|expiry| expiry > soon)
        };
        let is_due = |installed: InstalledAddress| !installed.taken_by_sibling && !has_time_left(installed);
        parts.retain(|(part, _)| self.addresses[*part].installed.is_some_and(is_due));
        for parts in parts.chunks(MAX_ADDRESS_BATCH) {
            self.refresh_batch(parts, lifetime, &mut lost, &mut errors);
        }
        let (lost, kept): (Vec<_>, Vec<_>) = items.iter().copied().partition(|item| lost.contains(item));
        self.update_fence(&kept, lifetime);
        let mut gone = Vec::new();
        for (item, result) in self.remove_items(&lost) {
            match result {
                Ok(()) => gone.push(item),
                Err(error) => errors.push(error),
            }
        }
        self.log_refresh_errors(errors);
        gone
    }

    /// Returns whether the address is here as far as is known, and may be refreshed.
    fn is_refreshable(&self, part: usize) -> bool {
        let part = &self.addresses[part];
        let index = self.link_of(part).map(|link| link.index);
        let is_right = |at| Some(at) == index || at == LOOPBACK_IFINDEX;
        part.present && part.installed.is_some_and(|installed| is_right(installed.ifindex))
    }

    /// Refreshes at most [`MAX_ADDRESS_BATCH`] addresses, each given with its item; all must have
    /// an `InstalledAddress`. Items that must not stay are added to `lost`.
    fn refresh_batch(
        &mut self,
        parts: &[(usize, usize)],
        lifetime: Lifetime,
        lost: &mut BTreeSet<usize>,
        errors: &mut Vec<String>,
    ) {
        if lifetime.is_late(clock::now()) {
            lost.extend(parts.iter().map(|(_, item)| *item));
            return;
        }
        let place = |part: usize| self.addresses[part].installed.map(|it| (part, it.net, it.ifindex));
        let places: Vec<_> = parts.iter().filter_map(|(part, _)| place(*part)).collect();
        self.detach_prefix_routes(&places, lifetime);
        let requested_at = clock::now();
        let requests =
            places.iter().map(|&(part, net, index)| self.add_request(part, net, index, lifetime)).collect();
        let answers = self.netlink.set_addresses(requests);
        let answered = clock::now();
        let answers = answers.unwrap_or_else(|error| {
            parts.iter().map(|_| Err(io::Error::new(error.kind(), error.to_string()))).collect()
        });
        for (&(part, item), answer) in parts.iter().zip(answers) {
            let error = match answer {
                Ok(Some(message)) => {
                    let actual = InterfaceAddress::from_message(&message, self.mark);
                    let installed = self.addresses[part].installed.as_mut();
                    let same =
                        installed.as_deref().zip(actual).is_some_and(|(old, new)| old.is_same_as(&new));
                    if !lifetime.may_stay(same, answered) {
                        lost.insert(item);
                    } else if let Some(installed) = installed {
                        installed.expires_at = expiry_of(lifetime, requested_at);
                    }
                    continue;
                }
                Ok(None) => io::Error::other("the kernel did not confirm the address"),
                Err(error) => error,
            };
            let is_gone = matches!(Errno::from_io_error(&error), Some(Errno::ADDRNOTAVAIL | Errno::NODEV));
            // Any other failed request may have brought back an address that was gone.
            if is_gone || lifetime.latest.is_some() {
                lost.insert(item);
            } else {
                let net = self.addresses[part].net;
                errors.push(format!("cannot refresh {net} on {}: {error}", self.interface_name_of(part)));
            }
        }
    }

    fn add_request(&self, part: usize, net: IpNet, index: u32, lifetime: Lifetime) -> AddressMessage {
        let name = self.links.get(&index).map_or("", |link| link.name.as_str());
        let seconds = lifetime.kernel_seconds();
        address::add_request(net, index, name, self.mark, seconds, self.effective_options(part))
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

    /// Removes an item. Succeeds if it is not here.
    pub(crate) fn remove_item(&mut self, item: usize) -> Result<(), String> {
        self.remove_items(&[item]).into_iter().try_for_each(|(_, result)| result)
    }

    /// Removes items. Returns for each whether it is gone, or why not.
    fn remove_items(&mut self, items: &[usize]) -> Vec<(usize, Result<(), String>)> {
        // This comes before anything can fail: a server that was asked to release an item must stop
        // announcing it.
        for item in items {
            self.stop_announcing(*item);
        }
        let parts: Vec<_> = items.iter().flat_map(|item| self.items[*item].addresses.clone()).collect();
        let mut errors = self.remove_addresses(&parts);
        let (mut results, mut left) = (Vec::new(), Vec::new());
        for &item in items {
            self.delete_routes(item);
            self.delete_macvlans(item);
            let failed: Vec<_> =
                self.items[item].addresses.clone().filter_map(|part| errors.remove(&part)).collect();
            self.update_present(item);
            if failed.is_empty() {
                left.push(item);
            }
            results.push((item, if failed.is_empty() { Ok(()) } else { Err(failed.join("; ")) }));
        }
        self.fence.unprotect(&left);
        results
    }

    /// Removes addresses that flip added. They count as gone only when the host does not answer for
    /// them any more, or when they are missing in the kernel's list. Addresses of a sibling, and
    /// those of the host itself, stay. Returns the error for each address that is still there.
    fn remove_addresses(&mut self, parts: &[usize]) -> BTreeMap<usize, String> {
        let mut errors = BTreeMap::new();
        let mut left = Vec::new();
        // Fast path: delete the known entries directly. Searching for others needs a dump of all
        // addresses of the host.
        for &part in parts {
            let known = self.addresses[part].installed.filter(|installed| !installed.taken_by_sibling);
            // If this fails, the same call below fails as well.
            let deleted = known.is_some_and(|known| self.delete_address(known.net, known.ifindex).is_ok());
            let address = self.addresses[part].net.addr();
            if deleted && self.netlink.is_local(address).is_ok_and(|local| !local) {
                self.mark_absent(part);
            } else {
                left.push(part);
            }
        }
        // Slow path: look each address up in the kernel's list, until it is missing there.
        for round in 0..=MAX_RETRY_ROUNDS {
            if left.is_empty() {
                break;
            }
            let entries = match self.list_own_entries(&left) {
                Ok(entries) => entries,
                Err(error) => {
                    errors.extend(left.iter().map(|part| (*part, error.clone())));
                    break;
                }
            };
            for part in std::mem::take(&mut left) {
                let Some(actual) = entries.get(&part) else {
                    self.mark_absent(part);
                    continue;
                };
                if round == MAX_RETRY_ROUNDS {
                    let net = self.addresses[part].net;
                    let link = self.interface_name_of(part);
                    errors.insert(part, format!("{net} is still on {link}: another program keeps adding it"));
                    continue;
                }
                match actual.iter().try_for_each(|&(net, index)| self.delete_entry(part, net, index)) {
                    Ok(()) => left.push(part),
                    Err(error) => drop(errors.insert(part, error)),
                }
            }
        }
        errors
    }

    /// Deletes one of the kernel's entries for the address `part`. The error is for the operator.
    fn delete_entry(&mut self, part: usize, net: IpNet, index: u32) -> Result<(), String> {
        let Err(error) = self.delete_address(net, index) else { return Ok(()) };
        let is_denied = Errno::from_io_error(&error) == Some(Errno::PERM);
        let why = if is_denied { capability_missing("CAP_NET_ADMIN") } else { error.to_string() };
        Err(format!("cannot delete {net} from {}: {why}", self.interface_name_of(part)))
    }

    fn mark_absent(&mut self, part: usize) {
        self.addresses[part].present = false;
        self.addresses[part].installed = None;
    }

    /// Returns the entries of the kernel for these addresses; addresses without any are missing in
    /// the result.
    fn list_own_entries(&mut self, parts: &[usize]) -> Result<BTreeMap<usize, Vec<(IpNet, u32)>>, String> {
        if parts.iter().any(|part| self.link_at(*part).is_none()) {
            self.load_links().map_err(|error| format!("cannot list the interfaces: {error}"))?;
        }
        let actual = self.load_addresses().map_err(|error| format!("cannot list the addresses: {error}"))?;
        let wanted = parts.iter().map(|part| (*part, self.addresses[*part].wanted()));
        let mut entries: BTreeMap<usize, Vec<(IpNet, u32)>> = BTreeMap::new();
        for step in plan::removal_steps(wanted, &self.links, &actual) {
            if let PlanStep::Delete { part, net, index } = step {
                entries.entry(part).or_default().push((net, index));
            }
        }
        Ok(entries)
    }

    /// Deletes an address. It is no error if it does not exist.
    pub(crate) fn delete_address(&mut self, net: IpNet, index: u32) -> io::Result<()> {
        // An address that an earlier release added may have a prefix. If it is the primary one, the
        // kernel may delete the secondary addresses of its network with it.
        let others = match (net, self.links.get(&index)) {
            (IpNet::V4(v4), Some(link)) if v4.prefix_len() < 32 && !promote_secondaries(&link.name) => {
                self.other_ipv4_addresses(net, index)
            }
            _ => Vec::new(),
        };
        let deleted = self.netlink.delete_address(address::delete_request(net, index));
        if !others.is_empty() {
            self.restore_addresses(others, index);
        }
        deleted.or_else(ignore(&[libc::EADDRNOTAVAIL, libc::ENODEV]))
    }

    /// Returns the other IPv4 addresses of a link, as the kernel has them.
    fn other_ipv4_addresses(&mut self, net: IpNet, index: u32) -> Vec<AddressMessage> {
        let is_other = |other: IpNet| other != net && other.addr().is_ipv4();
        let mut all = self.netlink.addresses().unwrap_or_default();
        all.retain(|message| message.header.index == index && address_of(message).is_some_and(is_other));
        all
    }

    /// Restores those of these addresses that are no longer on the link.
    fn restore_addresses(&mut self, addresses: Vec<AddressMessage>, index: u32) {
        let entries = self.netlink.addresses().unwrap_or_default();
        let is_there = |net| entries.iter().any(|m| m.header.index == index && address_of(m) == net);
        let gone = addresses.into_iter().filter(|message| !is_there(address_of(message)));
        for messages in gone.collect::<Vec<_>>().chunks(MAX_ADDRESS_BATCH) {
            tracing::warn!(
                addresses = messages.len(),
                "removing an address caused the kernel to delete other addresses on this host: restoring them"
            );
            // If this fails, the next reading of the list shows it.
            drop(self.netlink.set_addresses(messages.to_vec()));
        }
    }

    /// Notes when another daemon on this host takes over an address.
    pub(crate) fn note_sibling_takeover(&mut self, actual: &InterfaceAddress) {
        if actual.owner != AddressOwner::SiblingDaemon {
            return;
        }
        for part in self.conflicts.indexes_of(actual.net.addr()) {
            if let Some(installed) = &mut self.addresses[part].installed {
                installed.taken_by_sibling |= installed.is_same_as(actual);
            }
        }
    }

    fn explain_add(&mut self, net: IpNet, index: u32, error: &io::Error) -> String {
        let interface = self.link_name(index).to_owned();
        let what = match Errno::from_io_error(error) {
            Some(Errno::PERM) => capability_missing("CAP_NET_ADMIN"),
            Some(Errno::NODEV) => match self.load_links() {
                Ok(()) => no_such_interface(&interface, self.links.values().map(|link| link.name.as_str())),
                Err(error) => error.to_string(),
            },
            Some(Errno::ACCESS) if net.addr().is_ipv6() => {
                // Our macvlan is deleted by the time the operator reads this, and the next one
                // inherits the default.
                let on = if interface.starts_with(MACVLAN_NAME_PREFIX) { "default" } else { &interface };
                let on = on.replace('.', "/");
                format!("IPv6 is disabled on the interface (sysctl net.ipv6.conf.{on}.disable_ipv6)")
            }
            Some(_) | None => error.to_string(),
        };
        format!("cannot add {net} to {interface}: {what}")
    }
}

/// Makes sure that deleting an address with a prefix does not delete the host's other addresses of
/// that network, as Linux does by default if it was the first of them
/// (Documentation/networking/ip-sysctl.rst, promote_secondaries). Returns false if it still might.
pub(crate) fn promote_secondaries(interface: &str) -> bool {
    let path = format!("/proc/sys/net/ipv4/conf/{interface}/promote_secondaries");
    let is_off = fs::read_to_string(&path).is_ok_and(|text| text.trim() == "0");
    if !is_off {
        return true;
    }
    match fs::write(&path, "1") {
        Ok(()) => tracing::info!("changed {path} to 1 to safely remove an address added by an older release"),
        Err(error) => tracing::debug!(%error, "cannot set {path} to 1"),
    }
    fs::read_to_string(&path).is_ok_and(|text| text.trim() != "0")
}
