//! Adds the addresses of an item to this host, with their macvlans, routes and rules.
//!
//! `IpManager` calls `install` when this server takes an item. The module `plan` lists the steps,
//! and this file carries them out. An item with several addresses (a *group*) is installed
//! completely, or rolled back.
//!
//! This process can be stopped at any moment, so an item's lease, if it has one, is checked both
//! before and after the system calls (rule R6 b in `docs/internals/guarantees.md`).
//!
//! `item` is an index into `AddressState::items`.

use std::io;
use std::net::IpAddr;

use flip_core::internal::host::MACVLAN_NAME_PREFIX;
use flip_core::{Lifetime, Time};
use ipnet::IpNet;
use netlink_packet_route::address::AddressMessage;
use rustix::io::Errno;

use super::InterfaceAddress;
use super::lifetime::{AddressOnLink, InstalledAddress, MAX_RETRY_ROUNDS, expiry_of};
use super::plan::{self, InterfaceError, PlanStep};
use crate::ip::{AddressState, ItemAddress};
use crate::linux::clock;
use crate::linux::interfaces::no_such_interface;
use crate::system::capability_missing;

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
            && !managed.shared_with_other_tool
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

        // Unlike a refresh, this call is meant to create the kernel's entry, so a new entry is
        // fine.
        let is_expected_entry = true;
        if !lifetime.may_stay(is_expected_entry, clock::now()) {
            return Err(self.remove_after_lease_expiry(item));
        }
        if let Err(error) = result {
            return Err(self.roll_back(item, error));
        }

        self.items[item].present = true;
        self.sync_loopback_copy(item);
        Ok(())
    }

    fn try_install(&mut self, item: usize, lifetime: Lifetime) -> Result<(), String> {
        self.create_macvlans(item)?;
        let mut steps = self.plan_install(item)?;
        // An address that is shared with another failover tool may go on `lo` instead, so that the
        // two copies do not collide on one interface. `sync_loopback_copy` moves it when that
        // changes.
        self.redirect_to_loopback(item, &mut steps);
        self.apply_steps(item, &steps, lifetime)?;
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

    fn apply_steps(&mut self, item: usize, steps: &[PlanStep], lifetime: Lifetime) -> Result<(), String> {
        let first_address = self.items[item].addresses.start;
        // The deletions remove entries of the same addresses with another prefix. A link has each
        // IPv6 address only once, so the old entry must go first: otherwise the addition would
        // update that entry, and the deletion would then remove it. IPv4 entries with different
        // prefixes can coexist, so the old entry goes last and the address is never missing.
        self.apply_deletions(first_address, steps, IpAddr::is_ipv6)?;
        self.apply_additions(first_address, steps, lifetime)?;
        self.apply_deletions(first_address, steps, IpAddr::is_ipv4)
    }

    /// Carries out the deletions of a plan for one family. The steps count addresses from the start
    /// of their item, and `first_address` is the index of that start in `addresses`.
    fn apply_deletions(
        &mut self,
        first_address: usize,
        steps: &[PlanStep],
        is_of_family: fn(&IpAddr) -> bool,
    ) -> Result<(), String> {
        for step in steps {
            if let PlanStep::Delete { position, net, ifindex } = *step
                && is_of_family(&net.addr())
            {
                self.delete_entry(first_address + position, net, ifindex)?;
            }
        }
        Ok(())
    }

    /// Carries out all additions of a plan, in one exchange with the kernel.
    pub(crate) fn apply_additions(
        &mut self,
        first_address: usize,
        steps: &[PlanStep],
        lifetime: Lifetime,
    ) -> Result<(), String> {
        let mut targets = Vec::new();
        for step in steps {
            if let PlanStep::Set { position, net, ifindex } = *step {
                targets.push(AddressOnLink { address_index: first_address + position, net, ifindex });
            }
        }
        let requests = targets.iter().map(|target| self.add_request(*target, lifetime)).collect();

        // An IPv6 address may share the route to its network with the host's own address. This
        // keeps the kernel from expiring that route together with the address.
        self.detach_prefix_routes(&targets, lifetime);
        let requested_at = clock::now();
        let answers = match self.netlink.set_addresses(requests) {
            Ok(answers) => answers,
            Err(error) => {
                let Some(target) = targets.first() else { return Ok(()) };
                return Err(self.describe_add_error(target.net, target.ifindex, &error));
            }
        };

        // All answers are recorded, and the first error is reported.
        let mut result = Ok(());
        for (target, answer) in targets.into_iter().zip(answers) {
            let recorded = self.record_addition(target, answer, expiry_of(lifetime, requested_at));
            result = result.and(recorded);
        }
        result
    }

    /// Records the kernel's answer to an addition. An address that it does not confirm is removed.
    fn record_addition(
        &mut self,
        target: AddressOnLink,
        answer: io::Result<Option<AddressMessage>>,
        expires_at: Option<Time>,
    ) -> Result<(), String> {
        let AddressOnLink { address_index, net, ifindex } = target;
        let message = match answer {
            Ok(message) => message,
            Err(error) => return Err(self.describe_add_error(net, ifindex, &error)),
        };

        let Some(kernel_entry) =
            message.and_then(|message| InterfaceAddress::from_message(&message, self.mark))
        else {
            let failed = self.remove_addresses(&[address_index]).remove(&address_index);
            let suffix = failed.map(|error| format!("; {error}")).unwrap_or_default();
            let interface = self.interface_name_of(address_index);
            return Err(format!("the kernel did not confirm that {net} was added to {interface}{suffix}"));
        };

        self.addresses[address_index].present = true;
        self.addresses[address_index].installed =
            Some(InstalledAddress { expires_at, ..InstalledAddress::from(&kernel_entry) });
        Ok(())
    }

    fn describe_add_error(&mut self, net: IpNet, ifindex: u32, error: &io::Error) -> String {
        let interface = self.link_name(ifindex).to_owned();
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

    /// Reads the addresses of this host again. Returns whether they differ from the last reading,
    /// or one that was just added for this item is gone.
    fn reload_and_detect_change(&mut self, item: usize) -> bool {
        let before = self.kernel_addresses.clone();
        let Ok(entries) = self.load_addresses() else { return false };
        if entries != before {
            return true;
        }

        let mut installed = self.addresses_of(item).iter().filter_map(|address| address.installed);
        installed.any(|installed| !entries.iter().any(|kernel_entries| installed.is_same_as(kernel_entries)))
    }

    /// Removes what a failed [`Self::install`] has left of an item, and returns the error with the
    /// outcome of that.
    fn roll_back(&mut self, item: usize, error: String) -> String {
        let address_indexes = self.items[item].addresses.clone();
        // A single address without a macvlan, routes or rules cannot be half installed, so there is
        // nothing to undo.
        if address_indexes.len() < 2 && self.addresses[address_indexes.start].has_no_macvlan_or_routing() {
            self.items[item].present = self.has_all_addresses(item);
            return error;
        }

        let was_partly_present = address_indexes.len() > 1
            && self.addresses[address_indexes].iter().any(|address| address.present);
        match self.remove_item(item) {
            Ok(()) if was_partly_present => {
                format!("{error}; the other addresses of the group were removed too")
            }
            Ok(()) => error,
            Err(rollback_error) => format!("{error}; rollback also failed: {rollback_error}"),
        }
    }

    /// Removes an item whose lease has expired meanwhile, and returns the message for the operator.
    fn remove_after_lease_expiry(&mut self, item: usize) -> String {
        let removed = self.remove_item(item);

        let address_index = self.items[item].addresses.start;
        let net = self.addresses[address_index].net;
        let interface = self.interface_name_of(address_index);
        let what = format!("the lease of {net} expired before the address was added to {interface}");
        match removed {
            Ok(()) => format!("{what}: this process was paused or stalled; the address was removed"),
            Err(error) => format!("{what}, and the address may still be present: {error}"),
        }
    }
}
