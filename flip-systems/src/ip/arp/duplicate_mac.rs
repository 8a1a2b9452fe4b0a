//! Detects other hosts that use an item's virtual MAC (`"mac"`), such as VRRP routers with the same
//! router id. A switch forwards the frames for both to whichever sent last.
//!
//! The check runs before an item that nobody holds is taken, and after each broadcast announcement.
//! It searches the neighbour caches of all servers for another IP address with the item's MAC
//! address. The caches may be stale, so that IP address is then resolved by ARP or NDP, and counts
//! as a duplicate only if it replies with the item's MAC address.
//!
//! `item` is an index into `AddressState::items`, and `address_index` one into
//! `AddressState::addresses`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use flip_core::Time;
use flip_core::config::describe_mac_conflict;

use super::frame_parser::NeighbourReply;
use crate::ip::{AddressState, IpManager};
use crate::linux::clock;
use crate::linux::interfaces::{Mac, is_link_local};
use crate::system::SystemReport;

/// The minimum time between two probes for an address. Any reply has arrived by then.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// A request to a host that appears to have an item's MAC address.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DuplicateMacProbe {
    /// The virtual MAC address of the item.
    mac: Mac,
    host: IpAddr,
    sent_at: Time,
    /// True if `host` has replied from `mac`, which confirms the duplicate.
    is_confirmed: bool,
}

impl IpManager {
    /// Probes the host that appears to have the virtual MAC of this address, if there is one.
    pub(crate) fn probe_duplicate_mac(self: &Arc<Self>, state: &mut AddressState, address_index: usize) {
        let now = clock::now();
        let Some(mac) = state.addresses[address_index].macvlan.as_ref().map(|own| own.mac) else { return };
        let previous = state
            .announcer
            .duplicate_macs
            .get(&address_index)
            .copied()
            .filter(|previous| previous.mac == mac);

        let mut confirmed_duplicate = None;
        if let Some(previous) = previous {
            if now.since(previous.sent_at) < MIN_PROBE_INTERVAL {
                return;
            }
            // A confirmed duplicate is probed again. If the last probe got no reply, there is no
            // duplicate any more, and `SameMac(None)` withdraws any earlier report to the node.
            if previous.is_confirmed {
                confirmed_duplicate = Some(previous.host);
            } else {
                state.announcer.duplicate_macs.remove(&address_index);
                self.core_reports
                    .report(state.items[state.item_of(address_index)].item_ref, SystemReport::SameMac(None));
            }
        }

        let Some(host) = confirmed_duplicate.or_else(|| state.neighbour_with_mac(mac, address_index, now))
        else {
            return;
        };
        let probe = DuplicateMacProbe { mac, host, sent_at: now, is_confirmed: false };
        state.announcer.duplicate_macs.insert(address_index, probe);
        self.resolve_on_lan(state, address_index, &[host].into());
    }

    /// Records a reply that confirms a duplicate, and reports it if this host has the address.
    pub(crate) fn handle_duplicate_mac_reply(&self, state: &mut AddressState, reply: &NeighbourReply) {
        let mut confirmed = Vec::new();
        for (address_index, probe) in &mut state.announcer.duplicate_macs {
            if !probe.is_confirmed && probe.host == reply.ip && probe.mac == reply.mac {
                probe.is_confirmed = true;
                confirmed.push(*address_index);
            }
        }

        // An address that is about to be taken is not `present` yet. The code that takes it calls
        // `duplicate_mac_error` instead.
        for address_index in
            confirmed.into_iter().filter(|address_index| state.addresses[*address_index].present)
        {
            let text = describe_mac_conflict(reply.mac.0, reply.ip);
            self.core_reports.report(
                state.items[state.item_of(address_index)].item_ref,
                SystemReport::SameMac(Some(text)),
            );
        }
    }

    /// Returns the message about another host that has the MAC address of an item.
    pub(crate) fn duplicate_mac_error(&self, item: usize) -> Option<String> {
        let state = self.lock();
        let address_indexes = state.items[item].addresses.clone();
        let mut probes =
            address_indexes.filter_map(|address_index| state.announcer.duplicate_macs.get(&address_index));
        let probe = probes.find(|probe| probe.is_confirmed)?;
        Some(describe_mac_conflict(probe.mac.0, probe.host))
    }
}

impl AddressState {
    /// Returns a neighbour with this MAC address that is neither an item nor a server.
    fn neighbour_with_mac(&mut self, mac: Mac, address_index: usize, now: Time) -> Option<IpAddr> {
        let neighbours = self.cached_neighbours(now);
        let reported = self.announcer.reported_neighbours.unexpired(now);
        let all = neighbours.iter().map(|entry| (entry.ip, entry.mac)).chain(reported);
        let mut with_mac = all.filter(|(_, found)| *found == mac).map(|(ip, _)| ip);

        let is_ipv4 = self.addresses[address_index].net.addr().is_ipv4();
        with_mac.find(|&ip| {
            ip.is_ipv4() == is_ipv4
                && !is_link_local(ip)
                && !self.peer_ips.contains(&ip)
                && !self.conflicts.is_item_address(ip)
        })
    }
}
