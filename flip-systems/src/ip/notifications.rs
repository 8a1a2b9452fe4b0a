//! Handles rtnetlink notifications about links, addresses, routes and rules: updates the cached
//! state, and reports to the core when an item was lost or a link changed. The module `monitor`
//! receives them.
//!
//! A datagram is handled in two passes. `apply_notification` looks at each message and notes in
//! `PendingWork` what may have changed. `handle_notifications` then does that work once. An address
//! notification is only a hint: `check_addresses` reads the kernel's list and reports the
//! differences, so flip's own changes are never mistaken for those of another program.

use std::collections::BTreeSet;
use std::sync::Arc;

use netlink_packet_route::RouteNetlinkMessage;

use super::address::{AddressOwner, InterfaceAddress};
use super::state::AddressChange;
use super::{AddressState, IpManager};
use crate::linux::interfaces::KernelLink;
use crate::linux::netlink::messages;
use crate::linux::netlink_socket::raw_messages;

/// The type of notifications about changed sysctls of an interface.
const RTM_NEWNETCONF: u16 = 80;

/// The work that a datagram of notifications has made necessary. It is done once for all of them.
#[derive(Default)]
struct PendingWork {
    /// The known addresses may differ from the kernel's.
    needs_address_check: bool,
    links_changed: bool,
    /// An address that flip did not add came or went.
    networks_changed: bool,
    /// An address of the host was added on the link of an item. It has to come before the floating
    /// addresses, because programs take the first address of a link for the host's own.
    needs_reordering: bool,
    /// The links whose neighbours may have missed announcements by ARP or NDP.
    recovered_links: Vec<u32>,
    /// The items that have lost a route or a rule.
    lost_routes: BTreeSet<usize>,
}

impl IpManager {
    /// Handles a datagram of notifications. Returns false if the addresses had to be read again and
    /// could not be.
    pub(crate) fn handle_notifications(self: &Arc<Self>, datagram: &[u8]) -> bool {
        let mut state = self.lock();
        let mut work = PendingWork::default();
        for message in messages(datagram) {
            state.apply_notification(message, &mut work);
        }

        self.report_lost_routes(&state, work.lost_routes);
        if work.needs_reordering {
            state.restore_address_order();
        }
        // udev may overwrite the sysctls of a macvlan that flip has just created.
        if raw_messages(datagram).any(|message| message.kind == RTM_NEWNETCONF) {
            state.restore_sysctls();
        }
        // The other servers learn of new MAC addresses, and the core learns which items have a
        // working link. With the interface `auto`, the host's own networks decide which link that
        // is.
        if work.links_changed || (work.networks_changed && state.has_auto_interface()) {
            self.report_macs_if_changed(&mut state);
            self.check_links(&mut state);
        }

        let mut is_in_sync = true;
        if work.needs_address_check {
            // This also updates the *prefix routes*, which flip adds for the network of a floating
            // address if the host has no address of its own there.
            is_in_sync = self.check_addresses(&mut state);
        } else if work.networks_changed {
            state.recheck_prefix_routes();
        }

        self.reannounce_on_links(&mut state, &work.recovered_links);
        is_in_sync
    }

    /// Announces the items on these links again, and restores their routes.
    fn reannounce_on_links(self: &Arc<Self>, state: &mut AddressState, recovered_links: &[u32]) {
        if recovered_links.is_empty() {
            return;
        }

        // The probes of whether hosts on these links answer begin anew.
        state.announcer.lan_watches.restart(recovered_links);
        self.wake_announcer(state, crate::linux::clock::now());

        for item in 0..state.items.len() {
            let mut links = state.addresses_of(item).iter().filter_map(|address| state.link_of(address));
            if !state.items[item].present || !links.any(|link| recovered_links.contains(&link.index)) {
                continue;
            }

            let announcing = state.is_announcing(item);
            // The routes were removed together with the link.
            if let Err(error) = state.add_routes(item) {
                tracing::warn!("{error}");
            }
            // An item that is being handed over has stopped announcing, and must not start again.
            if announcing {
                self.start_announcing(state, item);
            }
        }
    }

    /// Reads everything again, because notifications were lost. Returns false if that was not
    /// completely possible.
    pub(crate) fn resync(self: &Arc<Self>) -> bool {
        let mut state = self.lock();
        let old_links = state.links.clone();
        let loaded_links = state.load_links();
        if let Err(error) = &loaded_links {
            tracing::warn!(%error, "cannot list the interfaces");
        }

        let mut recovered_links = Vec::new();
        for (ifindex, old) in old_links {
            if let Some(link) = state.links.get(&ifindex).cloned() {
                state.on_link_change(&old, &link, &mut recovered_links);
            }
        }

        state.announcer.invalidate_networks();
        state.restore_sysctls();
        self.report_macs_if_changed(&mut state);
        self.check_links(&mut state);
        let has_read_addresses = self.check_addresses(&mut state);
        state.restore_address_order();
        let lost_routes = state.restore_all_routes();
        self.report_lost_routes(&state, lost_routes);
        self.reannounce_on_links(&mut state, &recovered_links);
        loaded_links.is_ok() && has_read_addresses
    }

    /// Reports items that lost a route or a rule as absent, so that the core repairs them like
    /// items that lost an address.
    fn report_lost_routes(&self, state: &AddressState, items: BTreeSet<usize>) {
        for item in items {
            let is_present = false;
            self.core_reports.put(state.items[item].item_ref, is_present);
        }
    }

    /// Compares the known state with the kernel's, and reports the differences. Returns false if
    /// the kernel's addresses could not be read.
    pub(crate) fn check_addresses(&self, state: &mut AddressState) -> bool {
        let kernel_entries = match state.load_addresses() {
            Ok(kernel_entries) => kernel_entries,
            Err(error) => {
                tracing::warn!(%error, "cannot list the addresses");
                return false;
            }
        };
        let found = state.match_addresses(&kernel_entries);
        // The core is told of items that another tool, such as keepalived, has on this host.
        self.check_host_items(state, &found);

        for (address, entries) in state.addresses.iter_mut().zip(found) {
            address.present = entries.ours.is_some();
            if !address.present {
                address.installed = None;
            }
        }

        // An item that is gone has to leave the fence, or its expired lease would block the other
        // items too.
        state.unfence_absent_items();
        state.sync_prefix_routes(0..state.addresses.len());

        for item in 0..state.items.len() {
            // While another tool has the same address, flip keeps its own copy on `lo`.
            state.sync_loopback_copy(item);
            let present = state.has_all_addresses(item);
            if state.items[item].present != present {
                state.update_present(item);
                self.core_reports.put(state.items[item].item_ref, present);
            }
        }
        true
    }
}

impl AddressState {
    /// Updates the cached state by one notification, and adds to `work` what has to follow.
    fn apply_notification(&mut self, message: RouteNetlinkMessage, work: &mut PendingWork) {
        match message {
            RouteNetlinkMessage::NewLink(message) => {
                let Some(link) = KernelLink::from_message(&message) else { return };
                let old = self.links.insert(link.index, link.clone());

                let has_same_names =
                    old.as_ref().is_some_and(|old| old.name == link.name && old.altnames == link.altnames);
                // The config names links, so a new or renamed link can change where an address
                // belongs.
                work.needs_address_check |= !has_same_names;
                work.links_changed = true;
                if let Some(old) = old {
                    self.on_link_change(&old, &link, &mut work.recovered_links);
                }
            }
            RouteNetlinkMessage::DelLink(message) => {
                let Some(link) = KernelLink::from_message(&message) else { return };
                self.links.remove(&link.index);
                work.needs_address_check = true;
                work.links_changed = true;
            }
            RouteNetlinkMessage::NewAddress(message) => {
                let Some(kernel_entry) = InterfaceAddress::from_message(&message, self.mark) else { return };
                self.announcer.on_address_change(kernel_entry.net);
                work.needs_address_check |=
                    kernel_entry.dad_failed || self.is_unexpected_change(&kernel_entry, AddressChange::Added);
                work.networks_changed |= kernel_entry.owner == AddressOwner::Host;
                work.needs_reordering |= self.shares_link_with_item(&kernel_entry);
                // A *sibling* is another flip daemon on this host.
                self.note_sibling_takeover(&kernel_entry);
            }
            RouteNetlinkMessage::DelAddress(message) => {
                let Some(kernel_entry) = InterfaceAddress::from_message(&message, self.mark) else { return };
                self.announcer.on_address_change(kernel_entry.net);
                work.needs_address_check |= self.is_unexpected_change(&kernel_entry, AddressChange::Deleted);
                work.networks_changed |= kernel_entry.owner == AddressOwner::Host;
            }
            RouteNetlinkMessage::DelRoute(message) => {
                work.lost_routes.extend(self.on_route_deleted(&message))
            }
            RouteNetlinkMessage::DelRule(message) => work.lost_routes.extend(self.on_rule_deleted(&message)),
            _ => {}
        }
    }

    /// Handles a change of a link. The link is added to `recovered_links` if the neighbours, or the
    /// switch in between, may have missed announcements because it was down or had another MAC
    /// address.
    fn on_link_change(&mut self, old: &KernelLink, link: &KernelLink, recovered_links: &mut Vec<u32>) {
        // Items name their link, so flip would never find their addresses again on a renamed one.
        for name in old.altnames.iter().chain([&old.name]).filter(|name| !link.has_name(name)) {
            self.remove_from_renamed_link(link.index, name);
        }
        if link.is_operational() && (!old.is_operational() || old.mac != link.mac) {
            recovered_links.push(link.index);
        }
    }
}
