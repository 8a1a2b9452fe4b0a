//! Checks a takeover: the server that announced an address asks another one which hardware address
//! answers for it.
//!
//! This module handles the sockets for both sides. The module `protocol` decides which server is
//! asked and when, and `look` finds the answer.

mod protocol;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use flip_core::{AddressResponder, Time};

use self::protocol::TakeoverCheckOutcome;
pub(crate) use self::protocol::{
    MAX_RESPONDERS, ResolveResult, TakeoverChecks, decode_address, decode_request, decode_response,
    encode_address, encode_request, pack_messages, round_up_to_batch,
};
use super::announcer::is_link_local;
use super::conflicts::MacOwner;
use super::probe::{NeighbourRequest, ProbeRequester};
use crate::ip::{AddressState, IpManager};
use crate::linux::interfaces::Mac;
use crate::system::bus::{Bus, TakeoverCheckResult, topic};

impl IpManager {
    /// Sends the questions that are due, about addresses that are announced here.
    pub(crate) fn send_takeover_check_requests(&self, state: &mut AddressState, bus: &Bus, now: Time) {
        let members = self.witnesses(state);
        let questions = state.announcer.takeover_checks.poll_requests(&members, now);
        for ((member, number), parts) in questions {
            let addresses: Vec<_> = parts.iter().map(|part| state.addresses[*part].net.addr()).collect();
            for message in protocol::encode_request(number, &addresses) {
                bus.send(Some(member), topic::RESOLVE, message);
            }
        }
    }

    /// Returns the other servers that are up and may be asked, in order of preference.
    pub(crate) fn witnesses(&self, state: &AddressState) -> Vec<usize> {
        self.announcer_handle
            .peer_numbers()
            .into_iter()
            .filter(|peer| state.announcer.members.contains(peer))
            .collect()
    }

    pub(crate) fn send_resolve_responses(
        &self,
        bus: &Bus,
        found: Vec<(ProbeRequester, IpAddr, ResolveResult)>,
    ) {
        let mut answers: BTreeMap<ProbeRequester, Vec<(IpAddr, ResolveResult)>> = BTreeMap::new();
        for (asker, ip, answer) in found {
            answers.entry(asker).or_default().push((ip, answer));
        }
        for (ProbeRequester { member, request_id }, answers) in answers {
            for message in protocol::encode_response(request_id, &answers) {
                bus.send(Some(member), topic::RESOLVED, message);
            }
        }
    }

    /// Starts to look for addresses, because another server wants to know who answers for them.
    pub(crate) fn handle_resolve_request(
        self: &Arc<Self>,
        state: &mut AddressState,
        asker: ProbeRequester,
        addresses: &[IpAddr],
        now: Time,
    ) {
        let mut found = Vec::new();
        state.announcer.prober.adjust_pace(addresses.len());
        for &ip in addresses {
            // A link-local address may be on each of several links, and the question names none.
            if is_link_local(ip) && state.conflicts.indexes_of(ip).nth(1).is_some() {
                found.push((asker, ip, ResolveResult::NotOnLink));
                continue;
            }
            let here =
                state.conflicts.indexes_of(ip).map(|part| &state.addresses[part]).find(|part| part.present);
            if let Some(mac) = here.and_then(|part| state.link_of(part)?.mac) {
                found.push((asker, ip, ResolveResult::Responders(vec![mac])));
                continue;
            }
            if let Some(request) = state.request_for(ip)
                && self.ensure_reply_listener(state, ip.is_ipv6())
            {
                // Beyond the limit of pending probes, the requester times out and tries another server.
                state.announcer.prober.start(request, asker, now);
            } else {
                found.push((asker, ip, ResolveResult::NotOnLink));
            }
        }
        if let Some(bus) = &self.announcer_handle.bus {
            self.send_resolve_responses(bus, found);
        }
        self.announcer_handle.wakeup.notify_one();
    }

    /// Handles the answer of another server.
    pub(crate) fn handle_resolve_response(
        self: &Arc<Self>,
        state: &mut AddressState,
        from: usize,
        number: u32,
        ip: IpAddr,
        answer: &ResolveResult,
        now: Time,
    ) {
        let announced = |part: &usize| state.announcer.is_announcing(*part);
        let all: Vec<_> = state.conflicts.indexes_of(ip).filter(announced).collect();
        for part in all {
            let Some(ours) = state.link_of(&state.addresses[part]).and_then(|link| link.mac) else {
                continue;
            };
            let Some(answer) = self.normalize_responders(state, part, answer, ours, now) else {
                state.announcer.takeover_checks.retry_later(part, from, number, now);
                continue;
            };
            let Some(outcome) =
                state.announcer.takeover_checks.handle_response(part, from, number, &answer, ours, now)
            else {
                continue;
            };
            let item = state.item_of(part);
            let at = state.items[item].item_ref;
            let tell = |answered| {
                if let Some(bus) = &self.announcer_handle.bus {
                    bus.confirm(TakeoverCheckResult { item: at, by: from, answered });
                }
            };
            match outcome {
                TakeoverCheckOutcome::Confirmed => {
                    state.announcer.confirmed_by.insert(part, from);
                    state.announcer.lan_watches.on_takeover_confirmed(ip);
                    // Addresses on links without neighbours cannot be confirmed, and need not be.
                    let announcer = &state.announcer;
                    let mut announced =
                        state.items[item].addresses.clone().filter(|part| announcer.is_announcing(*part));
                    if announced.all(|part| announcer.confirmed_by.contains_key(&part)) {
                        tell(AddressResponder::Here);
                    }
                }
                TakeoverCheckOutcome::WrongMac { mac: Mac(mac), again } => {
                    state.announcer.confirmed_by.remove(&part);
                    tell(AddressResponder::Other(mac));
                    if again {
                        state.announcer.pacer.start(part, state.items[item].announce.clone(), now);
                        self.send_due_announcements(state, now);
                        self.wake_announcer(state, now);
                    }
                }
            }
        }
    }

    /// Returns an answer about an address as far as it says which host has it: another card of this
    /// host counts as `ours`, and a proxy does not count. `None` if a host is still being identified.
    fn normalize_responders(
        self: &Arc<Self>,
        state: &mut AddressState,
        part: usize,
        answer: &ResolveResult,
        ours: Mac,
        now: Time,
    ) -> Option<ResolveResult> {
        let ResolveResult::Responders(seen) = answer else { return Some(answer.clone()) };
        let up = self.peers_up();
        let mut hosts = Vec::new();
        for &mac in seen {
            let (who, controls) = state.classify_mac(mac, part, &up, now);
            if let Some(controls) = controls {
                self.identify_mac_owner(state, part, &controls);
            }
            match who {
                MacOwner::ThisHost => hosts.push(ours),
                MacOwner::ArpProxy => {}
                MacOwner::Unknown if state.conflicts.member_macs.has_pending_query(now) => return None,
                MacOwner::Member | MacOwner::Foreign | MacOwner::Unknown => hosts.push(mac),
            }
        }
        Some(ResolveResult::Responders(hosts))
    }
}

impl AddressState {
    /// Returns a request for `ip` from this host's own address in the most specific network that
    /// contains it.
    fn request_for(&mut self, ip: IpAddr) -> Option<NeighbourRequest> {
        let mut all: Vec<_> = self.connected_networks().to_vec();
        all.retain(|(_, net)| net.contains(&ip) && !is_link_local(net.addr()));
        all.sort_by_key(|(_, net)| Reverse(net.prefix_len()));
        all.into_iter().find_map(|(index, net)| {
            let link = self.links.get(&index).filter(|link| link.up && link.carrier && link.has_arp())?;
            Some(NeighbourRequest::new(index, link.mac?, net.addr(), ip))
        })
    }
}
