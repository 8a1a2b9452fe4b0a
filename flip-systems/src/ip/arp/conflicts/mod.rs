//! Address conflict detection (RFC 5227): finds a *foreign* host, one outside of the cluster, that
//! uses one of our addresses. This file sends the probes and handles the frames. The module
//! `decision` decides on the reaction.
//!
//! - Before an address is taken, the `alive` hook calls `probe_before_taking`, which fails if a
//!   foreign host answers. A failover does not wait for probes, and sends one afterwards
//!   (`probe_after_failover`).
//! - While an address is held, a listener passes frames about it to `handle_conflict_frame`, which
//!   defends the address or gives it up.
//! - `probe_for_holder` sends the same probes for another purpose: to learn whether a member whose
//!   daemon is unreachable still answers for an address.
//!
//! In a planned move the current holder answers the probes, so the sender of each reply has to be
//! identified (`identify_mac`). The members tell each other their MAC addresses for this, and are
//! asked again about an unknown one. So a planned move may take five times as long as the setting
//! `probe`. A host that also answers for two other addresses of the network is an ARP proxy, not a
//! conflict.
//!
//! An *exclusive* item (`"isolated": "drop"`) must never be on two servers, so nobody holds it
//! during a move. To keep that gap short, it is not probed when another server hands it over
//! (`has_time_to_probe`).
//!
//! A foreign host goes unnoticed if a switch drops its frames, or if it has the MAC address of a
//! member.
//!
//! `item` is an index into `AddressState::items`, and `part` is the index of one of the item's
//! addresses in `AddressState::addresses`.

mod decision;
mod mac_exchange;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use flip_core::Time;
use flip_core::config::{
    DEFAULT_PROBE_MS, IsolationPolicy, Item, MAX_PROBE_MS, System, read_conflict, read_probe,
};
use flip_core::event::Reason;

pub(crate) use self::decision::{AcdState, MacOwner};
use self::decision::{ConflictAction, ConflictPolicy, MacQueryStatus, MemberMacs};
pub(crate) use self::mac_exchange::run_mac_exchange;
use super::frame_parser::{AddressUse, ObservedAddressUse, parse_address_use};
use super::neighbour_cache::is_host_of;
use super::probe::NeighbourRequest;
use crate::ip::{AddressState, IpManager, ItemAddress};
use crate::linux::clock;
use crate::linux::interfaces::{KernelLink, Mac};
use crate::system::{OpenError, RespondingHost, SystemReport};

/// How many probes are sent within `probe_wait`.
const PROBE_NUM: u32 = 3;

/// The most rounds of probes while an unknown host that replied may still turn out to be a member.
const MAX_PROBE_ROUNDS: u32 = 5;

/// The settings of a system for conflicts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConflictSettings {
    pub(crate) policy: ConflictPolicy,
    /// How long to wait for answers before an address is taken in a planned move; zero disables
    /// probes.
    pub(crate) probe_wait: Duration,
    /// True if the item must never be on two servers, and so needs a lease (`"isolated": "drop"`).
    /// In a planned move nobody serves the item until it is here, so there is no time for probes.
    pub(crate) is_exclusive: bool,
}

impl ConflictSettings {
    /// Reads the settings `conflict` and `probe` of an item's system.
    pub(crate) fn read(system: &System, item: &Item) -> Result<Self, OpenError> {
        let is_exclusive = item.policy.isolated == IsolationPolicy::Drop;
        // Conflict detection is off where another host may rightly answer for the address:
        //
        // - Another failover tool has the item, or shares it with flip (`trial`, `both`).
        // - Another site of a federation may have the item for a moment (`global`).
        // - A cloud provider routes the item (`via`), and clouds answer ARP for every address.
        if system.trial || item.global || system.both || system.hooks.via.is_some() {
            // In trial mode flip adds no address, so there is nothing to fence.
            let is_exclusive = is_exclusive && !system.trial;
            return Ok(Self { policy: ConflictPolicy::Ignore, probe_wait: Duration::ZERO, is_exclusive });
        }

        let gives_up = match system.config.get("conflict") {
            Some(value) => read_conflict(value)
                .ok_or_else(|| invalid_setting(system, "conflict", "\"defend\" or \"release\""))?,
            None => false,
        };
        let probe_wait = match system.config.get("probe") {
            Some(value) => read_probe(value).ok_or_else(|| {
                invalid_setting(system, "probe", &format!("milliseconds from 0 to {MAX_PROBE_MS}"))
            })?,
            None => Duration::from_millis(DEFAULT_PROBE_MS),
        };

        let policy = if gives_up { ConflictPolicy::Release } else { ConflictPolicy::Defend };
        Ok(Self { policy, probe_wait, is_exclusive })
    }
}

fn invalid_setting(system: &System, key: &'static str, expected: &str) -> OpenError {
    let what = format!("expected {expected}, found {}", system.config[key]);
    OpenError::Setting { system: system.name.clone(), key, what }
}

/// The state of conflict detection for all addresses of this server.
#[derive(Default)]
pub(crate) struct ConflictDetector {
    pub(crate) member_macs: MemberMacs,
    /// For each IP address, the indexes of its entries in `AddressState::addresses`.
    indexes_by_ip: BTreeMap<IpAddr, Vec<usize>>,
    /// Items that were taken although an unknown host answered, which may have been a member.
    inconclusive: BTreeSet<usize>,
    /// Items whose current holder is being probed for, each with the host that has replied.
    holder_probes: BTreeMap<usize, Option<RespondingHost>>,
    /// The last report of our MAC addresses to all members.
    last_mac_report: Vec<u8>,
    /// The members that were up at the last check.
    members_up: Vec<usize>,
}

impl ConflictDetector {
    pub(crate) fn new(now: Time) -> Self {
        Self { member_macs: MemberMacs::new([], now), ..Self::default() }
    }

    /// Adds the entries of `addresses` that have the indexes `parts`.
    pub(crate) fn insert_addresses(&mut self, parts: Range<usize>, addresses: &[ItemAddress]) {
        for part in parts {
            self.indexes_by_ip.entry(addresses[part].net.addr()).or_default().push(part);
        }
    }

    /// Removes an item. `parts` are the indexes of its entries in `addresses`.
    pub(crate) fn remove_item(&mut self, item: usize, parts: Range<usize>, addresses: &[ItemAddress]) {
        self.inconclusive.remove(&item);
        self.holder_probes.remove(&item);
        for part in parts {
            let address = &addresses[part].net.addr();
            let Some(indexes) = self.indexes_by_ip.get_mut(address) else { continue };
            indexes.retain(|known| *known != part);
            if indexes.is_empty() {
                self.indexes_by_ip.remove(address);
            }
        }
    }

    /// Returns the indexes in `AddressState::addresses` that have this IP address.
    pub(crate) fn indexes_of(&self, address: IpAddr) -> impl Iterator<Item = usize> {
        self.indexes_by_ip.get(&address).into_iter().flatten().copied()
    }

    pub(crate) fn is_item_address(&self, address: IpAddr) -> bool {
        self.indexes_by_ip.contains_key(&address)
    }

    /// Returns all addresses, each once.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.indexes_by_ip.keys().copied()
    }
}

/// Returns whether there is time for probes before an address is taken for this reason. There is if
/// nobody had the address, or if its current holder keeps it until it is here. There is none in a
/// failover, or when an address must be restored.
const fn has_time_to_probe(reason: Reason, is_exclusive: bool) -> bool {
    match reason {
        Reason::Home | Reason::Confirmed | Reason::Conflict | Reason::HookFailed => true,
        Reason::Leave | Reason::Failback | Reason::Drain | Reason::Inactive => !is_exclusive,
        _ => false,
    }
}

impl IpManager {
    /// Probes whether a foreign host has one of an item's addresses, before the item is taken.
    ///
    /// # Errors
    /// If one has, a message that names the host.
    pub(crate) async fn probe_before_taking(
        self: &Arc<Self>,
        item: usize,
        reason: Reason,
    ) -> Result<(), String> {
        let is_exclusive = self.lock().items[item].conflict.is_exclusive;
        if !has_time_to_probe(reason, is_exclusive) {
            return Ok(());
        }
        let Some(wait) = self.start_probing(item) else { return Ok(()) };

        // These four reasons are planned moves, in which another server still holds the item. A
        // duplicate of the virtual MAC address does not block such a move, because it affects the
        // current holder as well.
        let is_unheld =
            !matches!(reason, Reason::Leave | Reason::Failback | Reason::Drain | Reason::Inactive);
        if is_unheld {
            let mut state = self.lock();
            for part in state.items[item].addresses.clone() {
                self.probe_duplicate_mac(&mut state, part);
            }
        }

        // Another host may probe for the same IPv6 address at the same time. Its probes arrive only
        // while this host is in the address's multicast group.
        let _groups = self.join_solicited_node_groups(item);

        // A round is inconclusive if an unidentified host replied, which may be a member. It is
        // then repeated while the members report their MAC addresses. An exclusive item gets fewer
        // rounds, because its lease is running.
        let rounds = if is_exclusive { 2 } else { MAX_PROBE_ROUNDS };
        let deadline = clock::now() + 2 * decision::MAC_QUERY_TIMEOUT;
        for round in 1.. {
            self.run_probe_round(item, wait, is_unheld).await?;

            // If no server holds the item, wait longer for a member on a busy host.
            let waits_for_member =
                is_unheld && !is_exclusive && clock::now() < deadline && self.awaits_mac_report();
            let has_rounds_left = round < rounds || waits_for_member;
            if !self.is_probe_inconclusive(item) || !has_rounds_left {
                break;
            }
            self.request_missing_macs();
            self.start_probing(item);
        }

        let inconclusive = self.is_probe_inconclusive(item);
        let mut state = self.lock();
        // The item is taken although the host is still unidentified. `reprobe_inconclusive` probes
        // again once all members have reported.
        if inconclusive {
            state.conflicts.inconclusive.insert(item);
        }
        for part in state.items[item].addresses.clone() {
            state.addresses[part].acd.finish_probe();
        }
        Ok(())
    }

    /// Sends [`PROBE_NUM`] probes for an item within `wait`, and fails as soon as a conflict is
    /// seen. With `checks_mac`, a duplicate of its virtual MAC is one too.
    async fn run_probe_round(&self, item: usize, wait: Duration, checks_mac: bool) -> Result<(), String> {
        for nth in 0..PROBE_NUM {
            // When many items arrive at once, the ARP budget suppresses the repetitions.
            if nth == 0 || self.has_arp_budget() {
                self.send_probes(&mut self.lock(), item, clock::now());
            }
            tokio::time::sleep(wait / PROBE_NUM).await;

            if let Some(error) = self.take_conflict_error(item) {
                return Err(error);
            }
            if checks_mac && let Some(error) = self.duplicate_mac_error(item) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Probes whether an unreachable member still answers for an item that is to be taken over, and
    /// reports the result to the core (the setting `arp_witness`; rule K6 in
    /// `docs/internals/guarantees.md`).
    pub(crate) async fn probe_for_holder(self: &Arc<Self>, item: usize) {
        let wait = {
            let mut state = self.lock();
            if state.conflicts.holder_probes.contains_key(&item) {
                // The probe in progress will report the result.
                return;
            }
            state.conflicts.holder_probes.insert(item, None);
            let wait = state.items[item].conflict.probe_wait;
            if wait.is_zero() { Duration::from_millis(DEFAULT_PROBE_MS) } else { wait }
        };

        let _groups = self.join_solicited_node_groups(item);
        let mut found = None;
        for nth in 1..=2 * PROBE_NUM {
            self.send_probes(&mut self.lock(), item, clock::now());
            tokio::time::sleep(wait / PROBE_NUM).await;
            let state = self.lock();
            found = state.conflicts.holder_probes.get(&item).copied().flatten();
            // A reply may be from an ARP proxy, so continue until the host is identified.
            let is_identified = !state.conflicts.member_macs.has_pending_query(clock::now());
            if is_identified && (found.is_some() || nth >= PROBE_NUM) {
                break;
            }
        }

        let mut state = self.lock();
        // If the item was removed from the config meanwhile, its entry is gone and nothing is
        // reported.
        if state.conflicts.holder_probes.remove(&item).is_some() {
            self.drift.report(state.items[item].item_ref, SystemReport::Looked(found));
        }
    }

    /// Sends one probe for an item that is taken without waiting, as soon as the ARP budget allows.
    /// Replies are handled like any other frame about the address.
    pub(crate) fn probe_after_failover(&self, item: usize, reason: Reason) {
        let mut state = self.lock();
        if state.items[item].conflict.probe_wait > Duration::ZERO && matches!(reason, Reason::Failover) {
            self.schedule_probes(&mut state, [item]);
        }
    }

    /// Schedules one probe for each of these items.
    fn schedule_probes(&self, state: &mut AddressState, items: impl IntoIterator<Item = usize>) {
        state.announcer.pending_probes.extend(items);
        self.wake_announcer(state, clock::now());
    }

    /// Sends the scheduled probes, as far as the ARP budget allows. Returns when to continue, if
    /// some are left.
    pub(crate) fn send_scheduled_probes(&self, state: &mut AddressState, now: Time) -> Option<Time> {
        while !state.announcer.pending_probes.is_empty() {
            if let Some(until) = state.announcer.pacer.defer_until(now) {
                return Some(until);
            }
            if let Some(item) = state.announcer.pending_probes.pop_first() {
                self.send_probes(state, item, now);
            }
        }
        None
    }

    fn has_arp_budget(&self) -> bool {
        self.lock().announcer.pacer.defer_until(clock::now()).is_none()
    }

    /// Starts the probes of an item, and returns how long to wait for answers; `None` if no probe
    /// is needed.
    fn start_probing(&self, item: usize) -> Option<Duration> {
        let mut state = self.lock();
        let wait = state.items[item].conflict.probe_wait;
        let parts = state.items[item].addresses.clone();
        let has_neighbours = state
            .addresses_of(item)
            .iter()
            .any(|part| state.arp_link_of(part).is_some_and(KernelLink::has_arp));
        if wait.is_zero() || state.items[item].present || !has_neighbours {
            return None;
        }

        for part in parts {
            if !state.addresses[part].present {
                state.addresses[part].acd.start_probe();
            }
        }
        Some(wait)
    }

    fn send_probes(&self, state: &mut AddressState, item: usize, now: Time) {
        let mut requests = Vec::new();
        for part in state.addresses_of(item) {
            if let Some(link) = state.arp_link_of(part)
                && link.has_arp()
                && let Some(mac) = link.mac
            {
                requests.push(NeighbourRequest::conflict_probe(link.index, mac, part.net.addr()));
            }
        }
        self.send_requests(state, &requests, now);
    }

    /// Returns the message about a foreign host that has one of an item's addresses, and ends its
    /// probes in that case.
    fn take_conflict_error(&self, item: usize) -> Option<String> {
        let mut state = self.lock();
        let parts = state.items[item].addresses.clone();
        let (part, mac) = parts.clone().find_map(|part| {
            if let AcdState::InUse(mac) = state.addresses[part].acd { Some((part, mac)) } else { None }
        })?;

        for part in parts {
            state.addresses[part].acd.finish_probe();
        }
        let address = state.addresses[part].net.addr();
        let interface = state.interface_name_of(part);
        Some(format!(
            "{address} is in use on {interface} by {mac}, which is not in the cluster: remove the address \
             from that host or from the config"
        ))
    }

    /// Returns whether a member that is up has yet to report its MAC addresses.
    fn awaits_mac_report(&self) -> bool {
        let state = self.lock();
        let up = self.peers_up(&state);
        let members = &state.conflicts.member_macs;
        members.has_pending_query(clock::now())
            || members.unreported_members().any(|server| up.contains(&server))
    }

    fn is_probe_inconclusive(&self, item: usize) -> bool {
        self.lock().addresses_of(item).iter().any(|part| matches!(part.acd, AcdState::Probing(Some(_))))
    }

    /// Handles a frame of another host about one of our addresses, which arrived on this link.
    pub(crate) fn handle_conflict_frame(self: &Arc<Self>, index: u32, frame: &[u8]) {
        let Some(observed) = parse_address_use(frame) else { return };
        let mut state = self.lock();
        let Some(indexes) = state.conflicts.indexes_by_ip.get(&observed.address).cloned() else { return };
        for part in indexes {
            if state.arp_link_of(&state.addresses[part]).is_none_or(|link| link.index != index) {
                continue;
            }

            let owner = self.identify_mac(&mut state, observed.mac, part);
            if state.on_address_use(part, observed, owner) != ConflictAction::Nothing {
                self.handle_conflict(&mut state, part, observed.mac);
            } else if self.is_claim_of_former_holder(&state, part, observed) {
                self.reclaim(&mut state, part);
            }
        }
    }

    /// Returns whether a member that is down claims an address which only one server may hold.
    fn is_claim_of_former_holder(
        &self,
        state: &AddressState,
        part: usize,
        observed: ObservedAddressUse,
    ) -> bool {
        let item = &state.items[state.item_of(part)];
        let sender = state.conflicts.member_macs.member_with(observed.mac);
        observed.kind == AddressUse::Claim
            && item.single_holder
            && item.conflict.policy != ConflictPolicy::Ignore
            && sender.is_some_and(|member| !self.members_up().contains(&member))
    }

    /// Returns the owner of a MAC address that replies for one of our addresses, as far as it is
    /// known.
    ///
    /// For a MAC address that is new, this sends the requests that identify it. The members are
    /// asked for their MAC addresses, because one of them may have an unreported network card.
    /// Requests for the addresses of other hosts show whether it is an ARP proxy.
    pub(crate) fn identify_mac(
        self: &Arc<Self>,
        state: &mut AddressState,
        mac: Mac,
        part: usize,
    ) -> MacOwner {
        let now = clock::now();
        let owner = state.conflicts.member_macs.owner_of(mac, state.local_macs(), now);
        if !matches!(owner, MacOwner::Unknown | MacOwner::Foreign) {
            return owner;
        }

        let up = self.peers_up(state);
        let test_addresses = state.proxy_test_addresses(part, now);
        let query = state.conflicts.member_macs.query_owner(mac, &up, &test_addresses, now);
        if query == MacQueryStatus::Started {
            self.send_mac_report(None, decision::encode_mac_report(state.macs_to_report(), true));
            self.resolve_on_lan(state, part, &test_addresses);
        }

        if query != MacQueryStatus::Finished {
            return MacOwner::Unknown;
        }
        if owner == MacOwner::Foreign {
            return MacOwner::Foreign;
        }

        // Some members have not reported their MAC addresses, and `mac` may belong to one of them.
        // Such a member is ruled out if it is down and the host with `mac` did not answer for that
        // member's own IP address.
        let members = &state.conflicts.member_macs;
        let is_no_member = members.unreported_members().all(|server| {
            !up.contains(&server) && members.did_not_answer_for(mac, state.peer_addresses(server), now)
        });
        if is_no_member { MacOwner::Foreign } else { MacOwner::Unknown }
    }

    /// Returns the members that are up and report MAC addresses.
    pub(crate) fn peers_up(&self, state: &AddressState) -> Vec<usize> {
        let mut up = self.members_up();
        up.retain(|server| state.peers.iter().any(|(peer, _)| peer == server));
        up
    }

    /// Reacts to a foreign host that uses an address which is here.
    fn handle_conflict(&self, state: &mut AddressState, part: usize, mac: Mac) {
        let item = state.item_of(part);
        let give_up = state.items[item].conflict.policy == ConflictPolicy::Release;
        if !give_up {
            self.defend(state, part);
        }
        let with = format!("{} at {mac}", state.addresses[part].net.addr());
        self.drift.report(state.items[item].item_ref, SystemReport::Conflict { with, give_up });
    }

    /// Probes the items for which it was unclear whether a member answered, once all members have
    /// reported and every host can be identified.
    fn reprobe_inconclusive(&self) {
        let mut state = self.lock();
        let members = &state.conflicts.member_macs;
        if members.unreported_members().next().is_some() || members.has_pending_query(clock::now()) {
            return;
        }

        let inconclusive = std::mem::take(&mut state.conflicts.inconclusive);
        if !inconclusive.is_empty() {
            self.schedule_probes(&mut state, inconclusive);
        }
    }
}

impl AddressState {
    fn local_macs(&self) -> impl Iterator<Item = Mac> {
        self.links.values().filter_map(|link| link.mac)
    }

    /// Returns up to two addresses of different hosts on the network of the address `part`: those
    /// of other servers, and this host's own address if there are too few. Only an ARP proxy
    /// replies for both.
    fn proxy_test_addresses(&mut self, part: usize, now: Time) -> BTreeSet<IpAddr> {
        let networks = self.lan_networks();
        let Some(lan) = self.lan_of(&self.addresses[part], &networks) else { return BTreeSet::new() };
        let own = self.source_address(lan).filter(|own| own.is_ipv4() && !own.is_unspecified());
        let network = lan.net;
        let mut others: Vec<_> =
            self.peer_ips.iter().copied().filter(|ip| is_host_of(&network, *ip)).collect();

        // Members without a MAC report come first: a reply then also shows whether the host is that
        // member.
        let members = &self.conflicts.member_macs;
        let unreported: Vec<_> =
            members.unreported_members().flat_map(|server| self.peer_addresses(server)).collect();
        others.sort_by_key(|ip| !unreported.contains(&ip));

        if others.is_empty() {
            // The servers reach each other by another network, and report their addresses on this
            // one. Each may have several.
            let mut by_member = BTreeMap::new();
            for (ip, mac) in self.announcer.reported_neighbours.unexpired(now) {
                if is_host_of(&network, ip)
                    && let Some(member) = members.member_with(mac)
                {
                    by_member.insert(member, ip);
                }
            }
            others.extend(by_member.into_values());
        }

        others.into_iter().chain(own).take(2).collect()
    }

    /// Handles a frame about one of our addresses. `owner` is the owner of its sender's MAC
    /// address.
    fn on_address_use(
        &mut self,
        part: usize,
        observed: ObservedAddressUse,
        owner: MacOwner,
    ) -> ConflictAction {
        let item = self.item_of(part);
        if owner == MacOwner::Unknown && self.addresses[part].present {
            // The item is probed again once the sender can be identified.
            self.conflicts.inconclusive.insert(item);
        }

        if let Some(found) = self.conflicts.holder_probes.get_mut(&item)
            && owner != MacOwner::ThisHost
            && observed.kind == AddressUse::Claim
        {
            // This includes unknown hosts: a member that is cut off, or has not been started yet,
            // cannot report its MAC addresses.
            let server = self.conflicts.member_macs.member_with(observed.mac);
            let holder = RespondingHost { server, mac: observed.mac.0 };
            *found = (owner != MacOwner::ArpProxy).then_some(holder);
        }

        let ItemAddress { acd, present, .. } = &mut self.addresses[part];
        // `acd` learns only here whether the address is held. If the address is also configured
        // outside of flip, it does not count as held, and conflicts are left to the tool that
        // configured it.
        if *present && self.items[item].host_copy.is_none() {
            acd.hold();
        } else {
            acd.release();
        }
        acd.on_address_use(observed.kind, observed.mac, owner, self.items[item].conflict.policy, clock::now())
    }
}
