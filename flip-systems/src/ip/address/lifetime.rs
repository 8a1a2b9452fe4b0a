//! Adds the addresses of an item (`install`), extends their lifetime (`refresh`) and removes them
//! (`remove_item`). The hooks of the ip system call these through `IpManager`.
//!
//! An address may have a lifetime, after which the kernel removes it by itself, at most 1.25 s late
//! (`check_lifetime` in net/ipv4/devinet.c, `addrconf_verify_rtnl` in net/ipv6/addrconf.c). So a
//! daemon that is killed, stopped or stuck loses the addresses that it does not refresh.
//!
//! The core passes the permitted time as a [`Lifetime`]. For an item with a *lease* (a time-limited
//! grant to be the only holder), `latest` is the last moment at which the lifetime may be given.
//! `seconds == 0` means that the *fence*, an nftables table, blocks the address when the lease
//! ends, so the kernel's lifetime need not be exact.
//!
//! Three things are checked before an address is kept or announced (rule R6 in
//! `docs/internals/guarantees.md`):
//!
//! - The clock, before and after the system call (R6 b): the process can be stopped between reading
//!   the clock and sending the request.
//! - The time at which the kernel created the address (`cstamp`, R6 a). No netlink request only
//!   changes an existing address. So a refresh that comes too late would bring back an address that
//!   is gone, and that another server may have by now. A different `cstamp` reveals this, and the
//!   address is removed again.
//! - Ownership: an address that this daemon did not add or adopt is not refreshed.
//!
//! An item with several addresses is a *group*. Their lifetimes are renewed together; if one
//! address is gone by then, the others are removed too.
//!
//! `item` is an index into `AddressState::items`, and `part` is the index of one of the item's
//! addresses in `AddressState::addresses`. A *sibling* is another flip daemon on the same host.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use flip_core::internal::host::MACVLAN_NAME_PREFIX;
use flip_core::{Lifetime, Time};
use ipnet::IpNet;
use netlink_packet_route::address::AddressMessage;
use rustix::io::Errno;

use super::plan::{self, InterfaceError, LOOPBACK_IFINDEX, PlanStep};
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

/// One of the configured addresses, in the form in which it is or will be on a link.
#[derive(Clone, Copy)]
struct AddressOnLink {
    /// The index into `AddressState::addresses`.
    part: usize,
    net: IpNet,
    ifindex: u32,
}

/// An address whose lifetime has to be extended.
#[derive(Clone, Copy)]
struct DueRefresh {
    item: usize,
    address: AddressOnLink,
}

/// The problems that one round of refreshes has found.
#[derive(Default)]
struct RefreshFailures {
    /// The items that must not stay.
    lost: BTreeSet<usize>,
    errors: Vec<String>,
}

/// Returns when a lifetime that starts now expires.
fn expiry_of(lifetime: Lifetime, now: Time) -> Option<Time> {
    let seconds = lifetime.kernel_seconds();
    (seconds != Lifetime::FOREVER).then(|| now + Duration::from_secs(seconds.into()))
}

impl AddressState {
    /// Adds the addresses of an item with this lifetime, along with its macvlans, routes and rules.
    /// If the lease expires meanwhile, the addresses are removed again. After any other error,
    /// `roll_back` removes what was added.
    pub(crate) fn install(&mut self, item: usize, lifetime: Lifetime) -> Result<(), String> {
        if lifetime.is_late(clock::now()) {
            return Err(self.remove_after_lease_expiry(item));
        }

        // An address that is configured on this host outside of flip (`host_copy`) is refused, with
        // two exceptions: flip already has its own copy, so only that copy's lifetime changes; or
        // the config shares the item with another tool.
        let managed = &self.items[item];
        if !managed.present
            && !managed.shared_with_tool
            && let Some(found) = &managed.host_copy
        {
            return Err(format!(
                "{found} is configured on this host outside of flip and will not be modified"
            ));
        }

        // The fence comes first, so that a leased address is never on the host without it.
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

        // `true` skips the `cstamp` check: unlike a refresh, this call is meant to create the
        // address.
        if !lifetime.may_stay(true, clock::now()) {
            return Err(self.remove_after_lease_expiry(item));
        }
        if let Err(error) = result {
            return Err(self.roll_back(item, error));
        }

        self.items[item].present = true;
        self.sync_loopback_copy(item);
        Ok(())
    }

    /// Removes what a failed [`Self::install`] has left of an item, and returns the error with the
    /// outcome of that.
    fn roll_back(&mut self, item: usize, error: String) -> String {
        let parts = self.items[item].addresses.clone();
        // A single address without a macvlan, routes or rules cannot be half installed, so there is
        // nothing to undo.
        if parts.len() < 2 && self.addresses[parts.start].is_plain() {
            self.items[item].present = self.has_all_addresses(item);
            return error;
        }

        let was_partly_present = parts.len() > 1 && self.addresses[parts].iter().any(|part| part.present);
        match self.remove_item(item) {
            Ok(()) if was_partly_present => {
                format!("{error}; the other addresses of the group were removed too")
            }
            Ok(()) => error,
            Err(more) => format!("{error}; rollback also failed: {more}"),
        }
    }

    /// Reads the addresses of this host again. Returns whether they differ from the last reading,
    /// or one that was just added for this item is gone.
    fn reload_and_detect_change(&mut self, item: usize) -> bool {
        let before = self.kernel_addresses.clone();
        let Ok(entries) = self.load_addresses() else { return false };
        if entries != before {
            return true;
        }

        let mut installed = self.addresses_of(item).iter().filter_map(|part| part.installed);
        installed.any(|installed| !entries.iter().any(|actual| installed.is_same_as(actual)))
    }

    /// Makes the fence block the addresses of these items when their lease expires. If the lifetime
    /// has no lease, takes the items out of the fence instead.
    fn update_fence(&mut self, items: &[usize], lifetime: Lifetime) {
        let Some(expiry) = lifetime.deadline() else {
            self.fence.unprotect(items);
            return;
        };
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
        if let Ok(steps) = self.install_steps(item) {
            return Ok(steps);
        }

        self.reload()?;
        self.install_steps(item).map_err(|error| error.to_string())
    }

    fn install_steps(&self, item: usize) -> Result<Vec<PlanStep>, InterfaceError> {
        let wanted: Vec<_> = self.addresses_of(item).iter().map(ItemAddress::wanted).collect();
        plan::install_steps(&wanted, &self.links, &self.kernel_addresses)
    }

    fn apply_plan(&mut self, item: usize, steps: &[PlanStep], lifetime: Lifetime) -> Result<(), String> {
        let first = self.items[item].addresses.start;
        // The deletions remove entries of the same addresses with another prefix. A link has each
        // IPv6 address only once, so the old entry must go first: otherwise the addition would
        // update that entry, and the deletion would then remove it. IPv4 entries with different
        // prefixes can coexist, so the old entry goes last and the address is never missing.
        self.apply_deletions(first, steps, IpAddr::is_ipv6)?;
        self.apply_additions(first, steps, lifetime)?;
        self.apply_deletions(first, steps, IpAddr::is_ipv4)
    }

    /// Carries out the deletions of a plan for one family. The steps count addresses from the start
    /// of their item, and `first` is the index of that start in `addresses`.
    fn apply_deletions(
        &mut self,
        first: usize,
        steps: &[PlanStep],
        is_of_family: fn(&IpAddr) -> bool,
    ) -> Result<(), String> {
        for step in steps {
            if let PlanStep::Delete { part, net, index } = *step
                && is_of_family(&net.addr())
            {
                self.delete_entry(first + part, net, index)?;
            }
        }
        Ok(())
    }

    /// Prepares addresses for a limited lifetime. A permanent IPv6 address with a prefix shares the
    /// route of its network with the host's own address, and the kernel would expire that route
    /// together with the address (`modify_prefix_route` in net/ipv6/addrconf.c). So this function
    /// first updates the address with `noprefixroute`, which detaches it from the route. The
    /// caller's next request sets the address without that flag again.
    fn detach_prefix_routes(&mut self, places: &[AddressOnLink], lifetime: Lifetime) {
        if lifetime.seconds == Lifetime::FOREVER {
            return;
        }

        let mut requests = Vec::new();
        for &AddressOnLink { part: at, net, ifindex } in places {
            let part = &self.addresses[at];
            let shares_route = net.addr().is_ipv6() && has_subnet(net) && !part.options.noprefixroute;
            let is_permanent =
                part.present && part.installed.is_none_or(|installed| installed.expires_at.is_none());
            if shares_route && is_permanent && !self.effective_options(at).noprefixroute {
                let options = AddressOptions { noprefixroute: true, ..part.options };
                let seconds = lifetime.kernel_seconds();
                requests.push(address::add_request(net, ifindex, "", self.mark, seconds, options));
            }
        }

        if !requests.is_empty() {
            // If this fails, the next request fails as well.
            let _ = self.netlink.set_addresses(requests);
        }
    }

    /// Carries out all additions of a plan, in one exchange with the kernel.
    pub(crate) fn apply_additions(
        &mut self,
        first: usize,
        steps: &[PlanStep],
        lifetime: Lifetime,
    ) -> Result<(), String> {
        let mut places = Vec::new();
        for step in steps {
            if let PlanStep::Set { part, net, index } = *step {
                places.push(AddressOnLink { part: first + part, net, ifindex: index });
            }
        }
        let requests = places.iter().map(|place| self.add_request(*place, lifetime)).collect();

        self.detach_prefix_routes(&places, lifetime);
        let requested_at = clock::now();
        let answers = match self.netlink.set_addresses(requests) {
            Ok(answers) => answers,
            Err(error) => {
                let Some(place) = places.first() else { return Ok(()) };
                return Err(self.explain_add(place.net, place.ifindex, &error));
            }
        };

        // All answers are recorded, and the first error is reported.
        let mut result = Ok(());
        for (place, answer) in places.into_iter().zip(answers) {
            let recorded = self.record_addition(place, answer, expiry_of(lifetime, requested_at));
            result = result.and(recorded);
        }
        result
    }

    /// Records the kernel's answer to an addition. An address that it does not confirm is removed.
    fn record_addition(
        &mut self,
        place: AddressOnLink,
        answer: io::Result<Option<AddressMessage>>,
        expires_at: Option<Time>,
    ) -> Result<(), String> {
        let AddressOnLink { part, net, ifindex } = place;
        let message = match answer {
            Ok(message) => message,
            Err(error) => return Err(self.explain_add(net, ifindex, &error)),
        };

        let Some(actual) = message.and_then(|message| InterfaceAddress::from_message(&message, self.mark))
        else {
            let failed = self.remove_addresses(&[part]).remove(&part);
            let suffix = failed.map(|error| format!("; {error}")).unwrap_or_default();
            let interface = self.interface_name_of(part);
            return Err(format!("the kernel did not confirm that {net} was added to {interface}{suffix}"));
        };

        self.addresses[part].present = true;
        self.addresses[part].installed =
            Some(InstalledAddress { expires_at, ..InstalledAddress::from(&actual) });
        Ok(())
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
        let mut failures = RefreshFailures::default();
        let mut parts = Vec::new();
        for &item in items {
            let range = self.items[item].addresses.clone();
            if range.clone().all(|part| self.is_refreshable(part)) {
                parts.extend(range.map(|part| (part, item)));
            } else {
                failures.lost.insert(item);
            }
        }

        let soon = clock::now() + LIFETIME_REFRESH_MARGIN;
        let mut due = Vec::new();
        for (part, item) in parts {
            let Some(installed) = self.addresses[part].installed else { continue };
            // With `seconds == 0` the fence enforces the lease, so the kernel's lifetime is
            // extended only when it is about to end.
            let has_time_left =
                lifetime.seconds == 0 && installed.expires_at.is_some_and(|expiry| expiry > soon);
            if !installed.taken_by_sibling && !has_time_left {
                let address = AddressOnLink { part, net: installed.net, ifindex: installed.ifindex };
                due.push(DueRefresh { item, address });
            }
        }
        for batch in due.chunks(MAX_ADDRESS_BATCH) {
            self.refresh_batch(batch, lifetime, &mut failures);
        }

        let (lost, kept): (Vec<_>, Vec<_>) =
            items.iter().copied().partition(|item| failures.lost.contains(item));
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

    /// Returns whether the address is here as far as is known, and may be refreshed.
    fn is_refreshable(&self, part: usize) -> bool {
        let part = &self.addresses[part];
        let Some(installed) = part.installed else { return false };
        let is_on_its_link = self.link_of(part).is_some_and(|link| link.index == installed.ifindex);
        part.present && (is_on_its_link || installed.ifindex == LOOPBACK_IFINDEX)
    }

    /// Refreshes at most [`MAX_ADDRESS_BATCH`] addresses in one exchange with the kernel.
    fn refresh_batch(&mut self, batch: &[DueRefresh], lifetime: Lifetime, failures: &mut RefreshFailures) {
        if lifetime.is_late(clock::now()) {
            failures.lost.extend(batch.iter().map(|due| due.item));
            return;
        }

        let places: Vec<_> = batch.iter().map(|due| due.address).collect();
        self.detach_prefix_routes(&places, lifetime);
        let requested_at = clock::now();
        let requests = places.iter().map(|place| self.add_request(*place, lifetime)).collect();
        let answers = self.netlink.set_addresses(requests);
        let answered_at = clock::now();

        // An exchange that failed as a whole has failed for each of its addresses.
        let answers = answers.unwrap_or_else(|error| {
            batch.iter().map(|_| Err(io::Error::new(error.kind(), error.to_string()))).collect()
        });
        for (&due, answer) in batch.iter().zip(answers) {
            match answer {
                Ok(Some(message)) => {
                    let actual = InterfaceAddress::from_message(&message, self.mark);
                    let installed = self.addresses[due.address.part].installed.as_mut();
                    let is_same =
                        installed.as_deref().zip(actual).is_some_and(|(old, new)| old.is_same_as(&new));
                    if !lifetime.may_stay(is_same, answered_at) {
                        failures.lost.insert(due.item);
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
            failures.lost.insert(due.item);
            return;
        }

        let part = due.address.part;
        let net = self.addresses[part].net;
        failures.errors.push(format!("cannot refresh {net} on {}: {error}", self.interface_name_of(part)));
    }

    fn add_request(&self, place: AddressOnLink, lifetime: Lifetime) -> AddressMessage {
        let name = self.links.get(&place.ifindex).map_or("", |link| link.name.as_str());
        let seconds = lifetime.kernel_seconds();
        let options = self.effective_options(place.part);
        address::add_request(place.net, place.ifindex, name, self.mark, seconds, options)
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

        let mut results = Vec::new();
        let mut removed = Vec::new();
        for &item in items {
            self.delete_routes(item);
            self.delete_macvlans(item);
            let failed: Vec<_> =
                self.items[item].addresses.clone().filter_map(|part| errors.remove(&part)).collect();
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
    fn remove_addresses(&mut self, parts: &[usize]) -> BTreeMap<usize, String> {
        let mut errors = BTreeMap::new();
        let mut left = Vec::new();

        // Fast path: delete the known entries directly. Searching for others needs a dump of all
        // addresses of the host.
        for &part in parts {
            let known = self.addresses[part].installed.filter(|installed| !installed.taken_by_sibling);
            // The error is dropped, because the slow path repeats the deletion and reports the
            // error.
            let deleted = known.is_some_and(|known| self.delete_address(known.net, known.ifindex).is_ok());
            let address = self.addresses[part].net.addr();
            if deleted && matches!(self.netlink.is_local(address), Ok(false)) {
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
                    Err(error) => {
                        errors.insert(part, error);
                    }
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
        // flip adds IPv4 addresses as /32, but an earlier release added them with their prefix.
        // Such an address may be the primary address of its network, and the kernel may delete the
        // secondary addresses with it. If `promote_secondaries` cannot prevent that, the other
        // addresses are saved here and restored afterwards.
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
        let mut all = self.netlink.addresses().unwrap_or_default();
        all.retain(|message| {
            message.header.index == index
                && address_of(message).is_some_and(|other| other != net && other.addr().is_ipv4())
        });
        all
    }

    /// Restores those of these addresses that are no longer on the link.
    fn restore_addresses(&mut self, mut addresses: Vec<AddressMessage>, index: u32) {
        let entries = self.netlink.addresses().unwrap_or_default();
        let on_link: Vec<_> =
            entries.iter().filter(|entry| entry.header.index == index).map(address_of).collect();
        addresses.retain(|message| !on_link.contains(&address_of(message)));

        for messages in addresses.chunks(MAX_ADDRESS_BATCH) {
            tracing::warn!(
                addresses = messages.len(),
                "removing an address caused the kernel to delete other addresses on this host: restoring them"
            );
            // If this fails, the next reading of the list shows it.
            let _ = self.netlink.set_addresses(messages.to_vec());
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
                let name = if interface.starts_with(MACVLAN_NAME_PREFIX) { "default" } else { &interface };
                let on = name.replace('.', "/");
                format!("IPv6 is disabled on the interface (sysctl net.ipv6.conf.{on}.disable_ipv6)")
            }
            Some(_) | None => error.to_string(),
        };
        format!("cannot add {net} to {interface}: {what}")
    }
}

/// Makes sure that deleting an address with a prefix does not delete the host's other addresses of
/// that network, as Linux does by default if it was the first of them
/// (Documentation/networking/ip-sysctl.rst, promote_secondaries). Returns false if the sysctl is
/// off and cannot be switched on.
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
