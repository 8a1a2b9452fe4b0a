//! Sends the announcements of floating addresses: gratuitous ARP for IPv4, and neighbour
//! advertisements for IPv6.
//!
//! `start_announcing` begins the schedule of an item. `send_due_announcements` sends the frames
//! that the *pacer* allows, which has the schedules and the rate limit (the module `pace`).
//! `defend` sends one announcement outside of the schedule, because another host claims the
//! address.
//!
//! Announcements are not acknowledged. So the first broadcast also starts the takeover check.
//!
//! `item` is an index into `AddressState::items`. An address is *expired* when the lifetime has
//! ended with which it was added to the kernel.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flip_core::Time;
use flip_core::config::AnnounceSchedule;

use super::MAX_TURN_DELAY;
use crate::ip::arp::frames;
use crate::ip::arp::pace::{AnnounceKind, PacerAction};
use crate::ip::{AddressState, IpManager, ItemAddress};
use crate::linux::host::read_sysctl;
use crate::linux::interfaces::KernelLink;
use crate::linux::{clock, sys};

/// How many announcements are sent in one turn; other tasks of this thread run in between.
const MAX_ANNOUNCEMENTS_PER_TURN: usize = 64;
/// The delay before this server announces an address again that a former holder has claimed
/// (`defend_after_delay`). The delay lets the former holder finish its burst of announcements, so
/// that ours comes last.
const DEFENCE_DELAY: Duration = Duration::from_millis(250);
/// The minimum time between two such defences of an address. It exceeds twice `DEFENCE_DELAY`, so
/// that two servers which have declared each other down do not respond to each other forever.
const DELAYED_DEFENCE_INTERVAL: Duration = Duration::from_millis(750);

impl IpManager {
    /// Announces an item from the beginning of its schedule: at once, as far as the daemon's pace
    /// allows, and then for as long as it is here. Another server is asked to check who answers.
    /// Addresses are not announced if their links have no neighbours, or if their lifetime has
    /// ended.
    pub(crate) fn start_announcing(self: &Arc<Self>, state: &mut AddressState, item: usize) {
        self.start_announcer();
        state.stop_announcing(item);

        let address_indexes = state.items[item].addresses.clone();
        // A process that was stopped may first notice here that the lifetime of an address has
        // ended.
        if state.addresses[address_indexes.clone()].iter().any(ItemAddress::is_expired) {
            return;
        }

        let now = clock::now();
        for address_index in address_indexes {
            if state.link_at(address_index).is_some_and(KernelLink::has_arp) {
                state.announcer.pacer.start(address_index, state.items[item].announce.clone(), now);
            }
        }

        // An address has arrived, so test soon whether this server reaches the hosts on its
        // networks.
        state.announcer.lan_watches.probe_soon(now);
        self.send_due_announcements(state, now);
        self.wake_announcer(state, now);
    }

    /// Sends the announcements that are due. Returns the time at which to call this again; `None`
    /// if no announcement is left.
    pub(crate) fn send_due_announcements(&self, state: &mut AddressState, now: Time) -> Option<Time> {
        // If this process was stopped for a while, another server may have taken the addresses, so
        // the overdue announcements are dropped.
        state.announcer.skip_if_stalled(now);

        let mut is_router_by_link = BTreeMap::new();
        for _ in 0..MAX_ANNOUNCEMENTS_PER_TURN {
            let now = clock::now();
            let (address_index, kind) = match state.announcer.pacer.poll(now) {
                PacerAction::Send(address_index, kind) => (address_index, kind),
                PacerAction::WaitUntil(at) => return Some(at),
                PacerAction::Idle => return None,
            };
            if state.addresses[address_index].is_expired() {
                state.announcer.stop(address_index);
                continue;
            }

            let frames_sent = self.send_announcement(state, address_index, kind, &mut is_router_by_link);
            state.announcer.pacer.record_sent(address_index, kind, frames_sent, now);
            if state.addresses[address_index].net.addr().is_ipv4() {
                state.announcer.pacer.record_arp_sent(frames_sent, now);
            }

            // An address on a macvlan has a virtual MAC address. Queue a check that no other host
            // uses that MAC address too.
            if matches!(kind, AnnounceKind::Broadcast(_)) && state.addresses[address_index].macvlan.is_some()
            {
                state.announcer.pending_mac_checks.insert(address_index);
            }
            // The first broadcast of an address starts the unicasts and the takeover check. The
            // manager of the addresses that Lua scripts add has no bus, and does neither.
            if kind == AnnounceKind::Broadcast(0) && self.bus.is_some() {
                state.announcer.pending_unicast.insert(address_index);
                self.start_takeover_check(state, address_index, now);
            }
        }
        Some(now)
    }

    /// Sends the frames of one announcement, and returns their number. `is_router_by_link` caches
    /// for each link whether this host forwards IPv6 there.
    fn send_announcement(
        &self,
        state: &AddressState,
        address_index: usize,
        kind: AnnounceKind,
        is_router_by_link: &mut BTreeMap<u32, bool>,
    ) -> u32 {
        let item = state.item_of(address_index);
        let address = &state.addresses[address_index];
        let Some(link) = state.link_of(address).filter(|link| link.has_arp()) else { return 0 };
        let Some(mac) = link.mac else { return 0 };
        let ip = address.net.addr();
        let is_router =
            ip.is_ipv6() && *is_router_by_link.entry(link.index).or_insert_with(|| forwards_ipv6(&link.name));

        let frames = match kind {
            AnnounceKind::Broadcast(round) => {
                let mut frames = frames::announcement(ip, mac, is_router);
                // For IPv4, `frames` has an ARP request and an ARP reply. The default schedule
                // sends only one of them in each round, in turns. A schedule from the config sends
                // both.
                if state.items[item].announce == AnnounceSchedule::default() {
                    frames = vec![frames.swap_remove(round as usize % frames.len())];
                }
                frames
            }
            AnnounceKind::SlowRepeat => vec![frames::announcement(ip, mac, is_router).swap_remove(0)],
            AnnounceKind::Unicast(target) => match target.mac {
                Some(to_mac) => frames::unicast_announcement(ip, mac, is_router, target.ip, to_mac),
                // The neighbour's MAC address is unknown. A request for it, sent from the floating
                // address, also teaches the neighbour where that address is.
                None => frames::resolve_request(target.ip, ip, mac).into_iter().collect(),
            },
        };

        for frame in &frames {
            if let Err(error) = sys::send_frame(&self.packet_socket, link.index, frame) {
                tracing::warn!(address = %ip, interface = link.name, %error, "cannot send announcement");
            }
        }
        u32::try_from(frames.len()).unwrap_or(u32::MAX)
    }

    /// Starts the takeover check for an address that was announced, unless one is pending. The
    /// check tests that this server alone answers, so it is only for items that have a single
    /// holder.
    fn start_takeover_check(&self, state: &mut AddressState, address_index: usize, now: Time) {
        let is_checkable = self.bus.is_some() && state.items[state.item_of(address_index)].single_holder;
        if is_checkable && !state.announcer.takeover_checks.is_pending(address_index) {
            state.announcer.takeover_checks.start(address_index, now);
        }
    }

    /// Broadcasts one announcement of an address, regardless of its schedule, because another host
    /// claims it. Another server is asked who answers now.
    pub(crate) fn defend(&self, state: &mut AddressState, address_index: usize) {
        self.send_announcement(state, address_index, AnnounceKind::Broadcast(0), &mut BTreeMap::new());
        let now = clock::now();
        self.start_takeover_check(state, address_index, now);
        self.wake_announcer(state, now);
    }

    /// Announces an address again, because a member that counts as down has claimed it. If that
    /// member's link can still send but not receive, its announcements attract clients whose
    /// requests never reach it.
    pub(crate) fn defend_after_delay(self: &Arc<Self>, state: &mut AddressState, address_index: usize) {
        let now = clock::now();
        let is_too_soon = state
            .announcer
            .delayed_defences
            .get(&address_index)
            .is_some_and(|at| now.since(*at) < DELAYED_DEFENCE_INTERVAL);
        if !state.announcer.is_announcing(address_index) || is_too_soon {
            return;
        }
        state.announcer.delayed_defences.insert(address_index, now);

        let manager = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(DEFENCE_DELAY).await;
            let Some(manager) = manager.upgrade() else { return };
            let mut state = manager.lock();

            // The address may have left meanwhile, or this process may have been stopped.
            let is_current = state.announcer.delayed_defences.get(&address_index) == Some(&now)
                && clock::now().since(now) <= DEFENCE_DELAY + MAX_TURN_DELAY;
            if is_current && !state.addresses[address_index].is_expired() {
                manager.defend(&mut state, address_index);
            }
        });
    }
}

/// Returns whether this host is a router on `interface`, which its advertisements must state.
fn forwards_ipv6(interface: &str) -> bool {
    read_sysctl("ipv6", interface, "forwarding").is_some_and(|value: i64| value != 0)
}
