//! Sends the ARP or NDP probes that ask whether another host has one of an item's addresses
//! (RFC 5227). The replies arrive in the parent module, which records them in each address's `acd`
//! (address conflict detection) state. This file reads that state after each pause.
//!
//! - `probe_before_taking` runs before an address is added, and fails if a *foreign* host answers:
//!   one that is no member of the cluster.
//! - `probe_after_failover` sends one probe afterwards, because a failover does not wait.
//! - `probe_for_holder` tests whether a member whose daemon is unreachable still answers.
//!
//! An *exclusive* item (`"isolated": "drop"`) must never be on two servers, so nobody serves it
//! during a move, and its probes are cut short. The *ARP budget* is the rate limit for ARP packets
//! that are not urgent.
//!
//! `item` is an index into `AddressState::items`.

use std::sync::Arc;
use std::time::Duration;

use flip_core::Time;
use flip_core::config::DEFAULT_PROBE_MS;
use flip_core::event::Reason;

use super::decision::AcdState;
use super::member_macs::MAC_QUERY_TIMEOUT;
use crate::ip::arp::probe::NeighbourRequest;
use crate::ip::{AddressState, IpManager};
use crate::linux::clock;
use crate::linux::interfaces::KernelLink;
use crate::system::{SystemReport, is_rescue};

/// How many probes are sent within `probe_wait`.
const PROBE_NUM: u32 = 3;
/// The most rounds of probes while an unknown host that replied may still turn out to be a member.
const MAX_PROBE_ROUNDS: u32 = 5;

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

        // The hook keeps its slot until its turn, so only a few hooks queue for one.
        let delay = self.lock().announcer.pacer.reserve_probe(clock::now());
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        self.core_reports.report_probe(self.lock().items[item].item_ref);

        // These four reasons are planned moves, in which another server still holds the item. A
        // duplicate of the virtual MAC address does not block such a move, because it affects the
        // current holder as well.
        let has_no_holder =
            !matches!(reason, Reason::Leave | Reason::Failback | Reason::Drain | Reason::Inactive);
        if has_no_holder {
            let mut state = self.lock();
            for address_index in state.items[item].addresses.clone() {
                self.probe_duplicate_mac(&mut state, address_index);
            }
        }

        // Another host may probe for the same IPv6 address at the same time. Its probes arrive only
        // while this host is in the address's multicast group.
        let _groups = self.join_solicited_node_groups(item);

        self.run_probe_rounds(item, wait, has_no_holder, is_exclusive).await?;
        self.finish_probing(item);
        Ok(())
    }

    /// Starts the probes of an item, and returns how long to wait for answers; `None` if no probe
    /// is needed.
    fn start_probing(&self, item: usize) -> Option<Duration> {
        let mut state = self.lock();
        let wait = state.items[item].conflict.probe_wait;
        let address_indexes = state.items[item].addresses.clone();
        let has_neighbours = state
            .addresses_of(item)
            .iter()
            .any(|address| state.arp_link_of(address).is_some_and(KernelLink::has_arp));
        if wait.is_zero() || state.items[item].present || !has_neighbours {
            return None;
        }

        for address_index in address_indexes {
            if !state.addresses[address_index].present {
                state.addresses[address_index].acd.start_probe();
            }
        }
        Some(wait)
    }

    /// Probes until a round is conclusive, or no round is left. A round is *inconclusive* if an
    /// unidentified host replied. That host may be a member, so the members are asked for their MAC
    /// addresses before the next round.
    async fn run_probe_rounds(
        &self,
        item: usize,
        wait: Duration,
        has_no_holder: bool,
        is_exclusive: bool,
    ) -> Result<(), String> {
        // An exclusive item gets fewer rounds, because its lease is running.
        let rounds = if is_exclusive { 2 } else { MAX_PROBE_ROUNDS };
        let deadline = clock::now() + 2 * MAC_QUERY_TIMEOUT;
        for round in 1.. {
            self.run_probe_round(item, wait, has_no_holder).await?;

            // If no server holds the item, wait longer for a member on a busy host.
            let waits_for_member =
                has_no_holder && !is_exclusive && clock::now() < deadline && self.awaits_mac_report();
            let has_rounds_left = round < rounds || waits_for_member;
            if !self.is_probe_inconclusive(item) || !has_rounds_left {
                break;
            }
            self.request_missing_macs();
            self.start_probing(item);
        }
        Ok(())
    }

    /// Sends [`PROBE_NUM`] probes for an item within `wait`, and fails as soon as a conflict is
    /// seen. With `checks_virtual_mac`, a duplicate of its virtual MAC is one too.
    async fn run_probe_round(
        &self,
        item: usize,
        wait: Duration,
        checks_virtual_mac: bool,
    ) -> Result<(), String> {
        for nth in 0..PROBE_NUM {
            // When many items arrive at once, the ARP budget suppresses the repetitions.
            if nth == 0 || self.has_arp_budget() {
                self.send_probes(&mut self.lock(), item, clock::now());
            }
            tokio::time::sleep(wait / PROBE_NUM).await;

            if let Some(error) = self.take_conflict_error(item) {
                return Err(error);
            }
            if checks_virtual_mac && let Some(error) = self.duplicate_mac_error(item) {
                return Err(error);
            }
        }
        Ok(())
    }

    fn has_arp_budget(&self) -> bool {
        self.lock().announcer.pacer.defer_until(clock::now()).is_none()
    }

    fn send_probes(&self, state: &mut AddressState, item: usize, now: Time) {
        let mut requests = Vec::new();
        for address in state.addresses_of(item) {
            if let Some(link) = state.arp_link_of(address)
                && link.has_arp()
                && let Some(mac) = link.mac
            {
                requests.push(NeighbourRequest::conflict_probe(link.index, mac, address.net.addr()));
            }
        }
        self.send_requests(state, &requests, now);
    }

    /// Returns the message about a foreign host that has one of an item's addresses, and ends its
    /// probes in that case.
    fn take_conflict_error(&self, item: usize) -> Option<String> {
        let mut state = self.lock();
        let address_indexes = state.items[item].addresses.clone();
        let (address_index, mac) = address_indexes.clone().find_map(|address_index| {
            if let AcdState::InUse(mac) = state.addresses[address_index].acd {
                Some((address_index, mac))
            } else {
                None
            }
        })?;

        for address_index in address_indexes {
            state.addresses[address_index].acd.finish_probe();
        }
        let address = state.addresses[address_index].net.addr();
        let interface = state.interface_name_of(address_index);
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
        self.lock().addresses_of(item).iter().any(|address| matches!(address.acd, AcdState::Probing(Some(_))))
    }

    /// Ends the probes of an item that may be taken.
    fn finish_probing(&self, item: usize) {
        let is_inconclusive = self.is_probe_inconclusive(item);
        let mut state = self.lock();
        // The item is taken although the host is still unidentified. `reprobe_inconclusive` probes
        // again once all members have reported.
        if is_inconclusive {
            state.conflicts.inconclusive_items.insert(item);
        }
        for address_index in state.items[item].addresses.clone() {
            state.addresses[address_index].acd.finish_probe();
        }
    }

    /// Sends one probe for an item that is taken without waiting, as soon as the ARP budget allows.
    /// Replies are handled like any other frame about the address.
    pub(crate) fn probe_after_failover(&self, item: usize, reason: Reason) {
        let mut state = self.lock();
        if state.items[item].conflict.probe_wait > Duration::ZERO && is_rescue(reason) {
            self.schedule_probes(&mut state, [item]);
        }
    }

    /// Probes the items for which it was unclear whether a member answered, once all members have
    /// reported and every host can be identified.
    pub(super) fn reprobe_inconclusive(&self) {
        let mut state = self.lock();
        let members = &state.conflicts.member_macs;
        if members.unreported_members().next().is_some() || members.has_pending_query(clock::now()) {
            return;
        }

        let inconclusive_items = std::mem::take(&mut state.conflicts.inconclusive_items);
        if !inconclusive_items.is_empty() {
            self.schedule_probes(&mut state, inconclusive_items);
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
            self.core_reports.report(state.items[item].item_ref, SystemReport::Looked(found));
        }
    }
}

/// Returns whether there is time for probes before an address is taken for this reason. There is if
/// nobody had the address, or if its current holder keeps it until it is here. There is none in a
/// failover, or when an address must be restored.
const fn has_time_to_probe(reason: Reason, is_exclusive: bool) -> bool {
    match reason {
        // No server holds the item.
        Reason::Home | Reason::Confirmed | Reason::Conflict | Reason::HookFailed => true,
        // Another server hands the item over, and serves it meanwhile unless it is exclusive.
        Reason::Leave | Reason::Failback | Reason::Drain | Reason::Inactive => !is_exclusive,
        _ => false,
    }
}
