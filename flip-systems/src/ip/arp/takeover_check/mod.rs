//! The takeover check: a server that has announced an address asks another server which MAC address
//! answers for it. Announcements are never acknowledged, so their sender cannot see by itself
//! whether a switch dropped them, or whether the former holder still answers.
//!
//! 1. Half a second after the announcement, the holder sends a request to another server
//!    (`send_takeover_check_requests`).
//! 2. That server resolves the address by ARP or NDP, and responds with the MAC addresses that
//!    replied (`handle_resolve_request`, `arp::probe`).
//! 3. The holder reports the outcome to the core, and announces the address again if another host
//!    replied (`handle_resolve_response`). Any interface of the holder counts as the holder, and an
//!    ARP proxy is ignored.
//!
//! If a server has no result, the next server is asked. After three rounds through all servers,
//! five seconds apart, the check is given up. The module `protocol` has this schedule, and
//! `message` has the format. Requests and responses go over the bus.
//!
//! `item` is an index into `AddressState::items`.

mod message;
mod protocol;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use flip_core::{AddressResponder, Time};

pub(crate) use self::message::{MAX_RESPONDERS, ResolveResult, decode_response, encode_request};
use self::protocol::TakeoverCheckOutcome;
pub(crate) use self::protocol::{TakeoverChecks, round_up_to_batch};
use super::conflicts::MacOwner;
use super::probe::{NeighbourRequest, ProbeRequester, ProbeResult};
use crate::ip::{AddressState, IpManager};
use crate::linux::clock;
use crate::linux::host::read_sysctl;
use crate::linux::interfaces::{Mac, is_link_local};
use crate::system::bus::{Bus, TakeoverCheckResult, topic};

impl IpManager {
    /// Sends the requests that are due, about addresses that are announced here.
    pub(crate) fn send_takeover_check_requests(&self, state: &mut AddressState, bus: &Bus, now: Time) {
        let members = state.witnesses();
        let requests = state.announcer.takeover_checks.poll_requests(&members, now);
        for ((member, request_id), address_indexes) in requests {
            let addresses: Vec<_> = address_indexes
                .iter()
                .map(|address_index| state.addresses[*address_index].net.addr())
                .collect();
            for message in message::encode_request(request_id, &addresses) {
                bus.send(Some(member), topic::RESOLVE, message);
            }
        }
    }

    /// Sends finished results to the servers that asked for them, in one response for each request.
    pub(crate) fn send_resolve_responses(&self, bus: &Bus, finished: Vec<ProbeResult>) {
        let mut results: BTreeMap<ProbeRequester, Vec<(IpAddr, ResolveResult)>> = BTreeMap::new();
        for (requester, ip, result) in finished {
            results.entry(requester).or_default().push((ip, result));
        }

        for (ProbeRequester { member, request_id }, results) in results {
            for message in message::encode_response(request_id, &results) {
                bus.send(Some(member), topic::RESOLVED, message);
            }
        }
    }

    /// Starts to resolve addresses on behalf of another server.
    pub(crate) fn handle_resolve_request(self: &Arc<Self>, from: usize, message: &[u8]) {
        let Some((request_id, addresses)) = message::decode_request(message) else { return };
        let requester = ProbeRequester { member: from, request_id };
        let state = &mut *self.lock();
        let now = clock::now();

        let mut finished = Vec::new();
        state.announcer.prober.adjust_pace(addresses.len());
        for ip in addresses {
            if let Some(result) = self.start_resolving(state, ip, requester, now) {
                finished.push((requester, ip, result));
            }
        }

        if let Some(bus) = &self.bus {
            self.send_resolve_responses(bus, finished);
        }
        self.announcer_wakeup.notify_one();
    }

    /// Returns the result for an address if it is known at once. Otherwise it starts a probe.
    fn start_resolving(
        self: &Arc<Self>,
        state: &mut AddressState,
        ip: IpAddr,
        requester: ProbeRequester,
        now: Time,
    ) -> Option<ResolveResult> {
        // A link-local address may be on each of several links, and the request names none.
        if is_link_local(ip) && state.conflicts.address_indexes_of(ip).nth(1).is_some() {
            return Some(ResolveResult::NotOnLink);
        }
        // This server has the address too, so it reports its own MAC address.
        if let Some(mac) =
            state.present_index_of(ip).and_then(|address_index| state.link_at(address_index)?.mac)
        {
            return Some(ResolveResult::Responders(vec![mac]));
        }

        let Some(request) = state.request_for(ip) else { return Some(ResolveResult::NotOnLink) };
        // A host does not receive its own requests, so a probe would not reveal that this host
        // answers as an ARP proxy.
        if state.answers_by_proxy(&request) {
            return Some(ResolveResult::Responders(vec![request.source_mac]));
        }
        // Without a listener no reply can be seen. `NotOnLink` makes the requester ask another
        // server.
        if !self.ensure_reply_listener(state, ip.is_ipv6()) {
            return Some(ResolveResult::NotOnLink);
        }

        // Beyond the limit of pending probes, the requester times out and tries another server.
        state.announcer.prober.start(request, requester, now);
        None
    }

    /// Handles another server's result for one address.
    pub(crate) fn handle_resolve_response(
        self: &Arc<Self>,
        state: &mut AddressState,
        from: usize,
        request_id: u32,
        ip: IpAddr,
        result: &ResolveResult,
        now: Time,
    ) {
        let announced: Vec<_> = state
            .conflicts
            .address_indexes_of(ip)
            .filter(|address_index| state.announcer.is_announcing(*address_index))
            .collect();
        for address_index in announced {
            let Some(own_mac) = state.link_at(address_index).and_then(|link| link.mac) else { continue };
            let Some(result) = self.normalize_responders(state, address_index, result, own_mac, now) else {
                // A responder may turn out to be an ARP proxy.
                state.announcer.takeover_checks.retry_later(address_index, from, request_id, now);
                continue;
            };
            let checks = &mut state.announcer.takeover_checks;
            let outcome = checks.handle_response(address_index, from, request_id, &result, own_mac, now);
            let Some(outcome) = outcome else { continue };

            self.apply_takeover_outcome(state, address_index, ip, from, outcome, now);
        }
    }

    /// Reports what the server `from` has found for an address, and announces the address again if
    /// the outcome asks for that.
    fn apply_takeover_outcome(
        self: &Arc<Self>,
        state: &mut AddressState,
        address_index: usize,
        ip: IpAddr,
        from: usize,
        outcome: TakeoverCheckOutcome,
        now: Time,
    ) {
        let item = state.item_of(address_index);
        match outcome {
            TakeoverCheckOutcome::Confirmed => {
                state.announcer.confirmed_by.insert(address_index, from);
                state.announcer.lan_watches.on_takeover_confirmed(ip);
                if state.is_takeover_confirmed(item) {
                    self.report_takeover_check(state, item, from, AddressResponder::Here);
                }
            }
            TakeoverCheckOutcome::WrongMac { mac: Mac(mac), announce_again } => {
                state.announcer.confirmed_by.remove(&address_index);
                self.report_takeover_check(state, item, from, AddressResponder::Other(mac));
                if announce_again {
                    state.announcer.pacer.start(address_index, state.items[item].announce.clone(), now);
                    self.send_due_announcements(state, now);
                    self.wake_announcer(state, now);
                }
            }
        }
    }

    fn report_takeover_check(
        &self,
        state: &AddressState,
        item: usize,
        by: usize,
        answered: AddressResponder,
    ) {
        if let Some(bus) = &self.bus {
            bus.confirm(TakeoverCheckResult { item: state.items[item].item_ref, by, answered });
        }
    }

    /// Normalizes a result: any other network card of this host counts as `own_mac`, and ARP
    /// proxies are left out. `None` while a responder is still being identified.
    fn normalize_responders(
        self: &Arc<Self>,
        state: &mut AddressState,
        address_index: usize,
        result: &ResolveResult,
        own_mac: Mac,
        now: Time,
    ) -> Option<ResolveResult> {
        let ResolveResult::Responders(responders) = result else { return Some(result.clone()) };
        let mut hosts = Vec::new();
        for &mac in responders {
            match self.identify_mac(state, mac, address_index) {
                MacOwner::ThisHost => hosts.push(own_mac),
                MacOwner::ArpProxy => {}
                MacOwner::Unknown if state.conflicts.member_macs.has_pending_query(now) => return None,
                MacOwner::Member | MacOwner::Foreign | MacOwner::Unknown => hosts.push(mac),
            }
        }
        Some(ResolveResult::Responders(hosts))
    }
}

impl AddressState {
    /// Returns the other servers that are up and may be asked, in order of preference.
    pub(crate) fn witnesses(&self) -> Vec<usize> {
        let peers = self.peers.iter().map(|(peer, _)| *peer);
        peers.filter(|peer| self.announcer.members_up.contains(peer)).collect()
    }

    /// Returns whether other servers have confirmed all announced addresses of an item. Addresses
    /// on links without neighbours cannot be confirmed, and need not be.
    fn is_takeover_confirmed(&self, item: usize) -> bool {
        let address_indexes = self.items[item].addresses.clone();
        let mut announced =
            address_indexes.filter(|address_index| self.announcer.is_announcing(*address_index));
        announced.all(|address_index| self.announcer.confirmed_by.contains_key(&address_index))
    }

    /// Returns whether this host would answer such a request of a neighbour itself, because it is
    /// an ARP proxy within that link (RFC 3069).
    fn answers_by_proxy(&self, request: &NeighbourRequest) -> bool {
        let Some(link) = self.links.get(&request.ifindex) else { return false };
        request.target.is_ipv4()
            && is_sysctl_on(&link.name, "forwarding")
            && (is_sysctl_on(&link.name, "proxy_arp_pvlan") || is_sysctl_on("all", "proxy_arp_pvlan"))
    }

    /// Returns a request for `ip` from this host's own address in the most specific network that
    /// contains it.
    fn request_for(&mut self, ip: IpAddr) -> Option<NeighbourRequest> {
        let mut all: Vec<_> = self.connected_networks().to_vec();
        all.retain(|(_, net)| net.contains(&ip) && !is_link_local(net.addr()));
        all.sort_by_key(|(_, net)| Reverse(net.prefix_len()));
        all.into_iter().find_map(|(ifindex, net)| {
            let link = self.links.get(&ifindex).filter(|link| link.is_operational() && link.has_arp())?;
            Some(NeighbourRequest::new(ifindex, link.mac?, net.addr(), ip))
        })
    }
}

fn is_sysctl_on(interface: &str, key: &str) -> bool {
    read_sysctl("ipv4", interface, key).is_some_and(|value: i64| value != 0)
}
