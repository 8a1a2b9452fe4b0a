//! Finds other hosts with the hardware address that an item brings with it (`"mac"`), such as
//! routers of somebody else with the same number. A switch sends frames for both to the one that
//! spoke last.
//!
//! The neighbours that servers know show such a host. They may be out of date, so it counts only if
//! it answers.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use flip_core::Time;
use flip_core::config::describe_mac_conflict;

use super::announcer::is_link_local;
use super::frame_parser::NeighbourReply;
use crate::ip::{AddressState, IpManager};
use crate::linux::clock;
use crate::linux::interfaces::Mac;
use crate::system::SystemReport;

/// The shortest time between two questions about an address. A host has answered by then.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// A request to a host that appears to have an item's MAC address.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DuplicateMacProbe {
    mac: Mac,
    host: IpAddr,
    sent_at: Time,
    answered: bool,
}

impl IpManager {
    /// Asks the host that seems to have the hardware address of this part, if there is one.
    pub(crate) fn probe_duplicate_mac(self: &Arc<Self>, state: &mut AddressState, part: usize) {
        let now = clock::now();
        let Some(mac) = state.addresses[part].macvlan.as_ref().map(|own| own.mac) else { return };
        let before = state.announcer.duplicate_macs.get(&part).copied().filter(|before| before.mac == mac);
        if before.is_some_and(|before| now.since(before.sent_at) < MIN_PROBE_INTERVAL) {
            return;
        }
        if before.is_some_and(|before| !before.answered) {
            state.announcer.duplicate_macs.remove(&part);
            self.drift.report(state.items[state.item_of(part)].item_ref, SystemReport::SameMac(None));
        }
        let known = before.filter(|before| before.answered).map(|before| before.host);
        let Some(host) = known.or_else(|| state.neighbour_with_mac(mac, part, now)) else { return };
        let probe = DuplicateMacProbe { mac, host, sent_at: now, answered: false };
        state.announcer.duplicate_macs.insert(part, probe);
        self.resolve_on_lan(state, part, &[host].into());
    }

    /// Records a reply that confirms a duplicate, and reports it if the item is present.
    pub(crate) fn handle_duplicate_mac_reply(&self, state: &mut AddressState, reply: &NeighbourReply) {
        let mut confirmed = Vec::new();
        for (part, probe) in &mut state.announcer.duplicate_macs {
            if !probe.answered && probe.host == reply.ip && probe.mac == reply.mac {
                probe.answered = true;
                confirmed.push(*part);
            }
        }
        // For an item that is about to be taken, the hook calls `duplicate_mac_error` instead.
        for part in confirmed.into_iter().filter(|part| state.addresses[*part].present) {
            let text = describe_mac_conflict(reply.mac.0, reply.ip);
            self.drift.report(state.items[state.item_of(part)].item_ref, SystemReport::SameMac(Some(text)));
        }
    }

    /// Returns the message about another host that has the hardware address of an item.
    pub(crate) fn duplicate_mac_error(&self, item: usize) -> Option<String> {
        let state = self.lock();
        let parts = state.items[item].addresses.clone();
        let probe = parts
            .filter_map(|part| state.announcer.duplicate_macs.get(&part))
            .find(|probe| probe.answered)?;
        Some(describe_mac_conflict(probe.mac.0, probe.host))
    }
}

impl AddressState {
    /// Returns a neighbour with this hardware address that is neither an item nor a server.
    fn neighbour_with_mac(&mut self, mac: Mac, part: usize, now: Time) -> Option<IpAddr> {
        let near = self.cached_neighbours(now);
        let all =
            near.iter().map(|one| (one.ip, one.mac)).chain(self.announcer.reported_neighbours.unexpired(now));
        let is_other = |ip: &IpAddr| {
            ip.is_ipv4() == self.addresses[part].net.addr().is_ipv4()
                && !is_link_local(*ip)
                && !self.peer_ips.contains(ip)
                && !self.conflicts.is_item_address(*ip)
        };
        all.filter(|(_, at)| *at == mac).map(|(ip, _)| ip).find(is_other)
    }
}
