//! Handles rtnetlink notifications about links, addresses, routes and rules: updates the cached state,
//! and reports to the core when an item was lost or a link changed. The module `monitor` receives them.

use std::collections::BTreeSet;
use std::sync::Arc;

use netlink_packet_route::RouteNetlinkMessage;

use super::address::{AddressOwner, InterfaceAddress};
use super::{AddressState, IpManager};
use crate::linux::interfaces::KernelLink;
use crate::linux::netlink::messages;
use crate::linux::netlink_socket::raw_messages;

/// The type of notifications about changed sysctls of an interface.
const RTM_NEWNETCONF: u16 = 80;

impl IpManager {
    /// Handles a datagram of notifications. Returns false if the addresses had to be read again and
    /// could not be.
    pub(crate) fn handle_notifications(self: &Arc<Self>, datagram: &[u8]) -> bool {
        let mut state = self.lock();
        let mark = state.mark;
        let mut needs_address_check = false;
        let mut links_changed = false;
        let mut networks_changed = false;
        let mut needs_reordering = false;
        let mut recovered_links = Vec::new();
        let mut lost_routes = BTreeSet::new();
        for message in messages(datagram) {
            match message {
                RouteNetlinkMessage::NewLink(message) => {
                    let Some(link) = KernelLink::from_message(&message) else { continue };
                    let old = state.links.insert(link.index, link.clone());
                    let has_same_names =
                        |old: &KernelLink| old.name == link.name && old.altnames == link.altnames;
                    needs_address_check |= !old.as_ref().is_some_and(has_same_names);
                    links_changed = true;
                    if old.is_some_and(|old| state.on_link_change(&old, &link)) {
                        recovered_links.push(link.index);
                    }
                }
                RouteNetlinkMessage::DelLink(message) => {
                    if let Some(link) = KernelLink::from_message(&message) {
                        state.links.remove(&link.index);
                        needs_address_check = true;
                        links_changed = true;
                    }
                }
                RouteNetlinkMessage::NewAddress(message) => {
                    let Some(actual) = InterfaceAddress::from_message(&message, mark) else { continue };
                    state.announcer.on_address_change(actual.net);
                    needs_address_check |= actual.dad_failed || state.is_unexpected_change(&actual, true);
                    networks_changed |= actual.owner == AddressOwner::Host;
                    needs_reordering |= state.shares_link_with_item(&actual);
                    state.note_sibling_takeover(&actual);
                }
                RouteNetlinkMessage::DelAddress(message) => {
                    let Some(actual) = InterfaceAddress::from_message(&message, mark) else { continue };
                    state.announcer.on_address_change(actual.net);
                    needs_address_check |= state.is_unexpected_change(&actual, false);
                    networks_changed |= actual.owner == AddressOwner::Host;
                }
                RouteNetlinkMessage::DelRoute(message) => {
                    lost_routes.extend(state.on_route_deleted(&message))
                }
                RouteNetlinkMessage::DelRule(message) => lost_routes.extend(state.on_rule_deleted(&message)),
                _ => {}
            }
        }
        self.report_lost_routes(&state, lost_routes);
        if needs_reordering {
            state.restore_address_order();
        }
        if raw_messages(datagram).any(|message| message.kind == RTM_NEWNETCONF) {
            state.restore_sysctls();
        }
        // The host's own networks decide where `auto` puts an address.
        if links_changed || (networks_changed && state.has_auto_interface()) {
            self.report_macs_if_changed(&mut state);
            self.check_links(&mut state);
        }
        let read = !needs_address_check || self.check_addresses(&mut state);
        if networks_changed && !needs_address_check {
            state.recheck_prefix_routes();
        }
        self.reannounce_on_links(&mut state, &recovered_links);
        read
    }

    /// Announces the items on these links again, and restores their routes.
    fn reannounce_on_links(self: &Arc<Self>, state: &mut AddressState, recovered_links: &[u32]) {
        if recovered_links.is_empty() {
            return;
        }
        state.announcer.lan_watches.restart(recovered_links);
        self.wake_announcer(state, crate::linux::clock::now());
        for item in 0..state.items.len() {
            let mut links = state.addresses_of(item).iter().filter_map(|part| state.link_of(part));
            if !state.items[item].present || !links.any(|link| recovered_links.contains(&link.index)) {
                continue;
            }
            let announcing = state.is_announcing(item);
            // The routes were removed together with the link.
            if let Err(error) = state.add_routes(item) {
                tracing::warn!("{error}");
            }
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
        let links =
            state.load_links().inspect_err(|error| tracing::warn!(%error, "cannot list the interfaces"));
        let mut recovered_links = Vec::new();
        for (index, old) in old_links {
            if let Some(link) = state.links.get(&index).cloned()
                && state.on_link_change(&old, &link)
            {
                recovered_links.push(index);
            }
        }
        self.report_macs_if_changed(&mut state);
        self.check_links(&mut state);
        let read = self.check_addresses(&mut state);
        state.restore_address_order();
        let lost_routes = state.restore_all_routes();
        self.report_lost_routes(&state, lost_routes);
        self.reannounce_on_links(&mut state, &recovered_links);
        links.is_ok() && read
    }

    /// Reports items that lost a route or a rule. They are repaired like those that lost an
    /// address.
    fn report_lost_routes(&self, state: &AddressState, items: BTreeSet<usize>) {
        for item in items {
            self.drift.put(state.items[item].item_ref, false);
        }
    }

    /// Compares the known state with the kernel's, and reports the differences. Returns false if
    /// the latter could not be read.
    pub(crate) fn check_addresses(&self, state: &mut AddressState) -> bool {
        let listed =
            state.load_addresses().inspect_err(|error| tracing::warn!(%error, "cannot list the addresses"));
        let Ok(actual) = listed else { return false };
        let found = state.match_addresses(&actual);
        self.check_host_items(state, &found);
        for (part, found) in found.into_iter().enumerate() {
            let part = &mut state.addresses[part];
            part.present = found.ours.is_some();
            if !part.present {
                part.installed = None;
            }
        }
        state.unfence_absent_items();
        state.sync_prefix_routes(0..state.addresses.len());
        for item in 0..state.items.len() {
            state.sync_loopback_copy(item);
            let present = state.has_all_addresses(item);
            if state.items[item].present != present {
                state.update_present(item);
                self.drift.put(state.items[item].item_ref, present);
            }
        }
        true
    }
}

impl AddressState {
    /// Handles a change of a link. Returns true if the neighbours, or the switch in between, may
    /// have missed announcements because it was down or had another MAC address.
    fn on_link_change(&mut self, old: &KernelLink, link: &KernelLink) -> bool {
        for name in old.altnames.iter().chain([&old.name]).filter(|name| !link.has_name(name)) {
            self.remove_from_renamed_link(link.index, name);
        }
        link.is_operational() && (!old.is_operational() || old.mac != link.mac)
    }
}
