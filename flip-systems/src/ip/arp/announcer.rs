//! The announcer: the background task that tells the network which MAC address now has a floating
//! address, by gratuitous ARP or neighbour advertisements.
//!
//! `start_announcing` begins the schedule of an item, and sends the first frames itself. The task
//! then works in *turns* (`run_announcer_turn`), and sleeps in between. A turn does whatever is due
//! of the following:
//!
//! 1. It sends the announcements that the pacer (the module `pace`) allows.
//! 2. It chooses the neighbours that also get a unicast announcement of an address.
//! 3. It probes for hosts that use an item's virtual MAC address or its IP address.
//! 4. It reports this host's neighbour cache to the other servers, so that the next holder of an
//!    address knows whom to notify. Messages between servers go over the *bus*.
//! 5. It runs the *takeover check*: it asks another server which MAC address answers for an address
//!    that was announced here.
//! 6. It runs the *LAN watch*, which tests whether this server reaches the clients' network.
//! 7. It resolves addresses for the takeover checks and LAN watches of other servers.
//!
//! A turn holds the same lock as the hooks, so no frame can follow the `down` hook of its item.
//!
//! Besides its arrival, an address is announced after a repair, when its link gets a carrier or a
//! new MAC address, when a server or the quorum returns, when the former holder has released it,
//! and when another host answers for it. A holder stops announcing before it hands an item over.
//!
//! `item` is an index into `AddressState::items`, and `part` is the index of one of the item's
//! addresses in `AddressState::addresses`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flip_core::Time;
use flip_core::config::{AnnounceSchedule, NotifySettings};
use ipnet::IpNet;
use tokio::sync::Notify;

use super::duplicate_mac::DuplicateMacProbe;
use super::frames;
use super::lan::LanWatches;
use super::neighbour_cache::{self, ReportedNeighbours, is_unicast_host};
use super::pace::{AnnounceKind, Pacer, PacerAction, UnicastTarget};
use super::probe::AddressProber;
use super::takeover_check::{TakeoverChecks, decode_response};
use crate::ip::{AddressState, BackgroundTask, IpManager, ItemAddress};
use crate::linux::host::read_sysctl;
use crate::linux::interfaces::{KernelLink, Mac, address_of, has_subnet};
use crate::linux::netlink::NeighbourEntry;
use crate::linux::{clock, sys};
use crate::system::bus::{Bus, topic};

/// A turn that is later than this shows that the process was stopped. Announcements that became due
/// meanwhile are skipped.
const MAX_TURN_DELAY: Duration = Duration::from_millis(500);
/// How many announcements are sent in one turn; other tasks of this thread run in between.
const MAX_ANNOUNCEMENTS_PER_TURN: usize = 64;
/// How long a reading of the kernel's caches is reused, however many addresses move.
const NEIGHBOUR_CACHE_TTL: Duration = Duration::from_secs(1);
/// The longest sleep of the announcer, so that it soon notices a new member.
const MAX_TURN_INTERVAL: Duration = Duration::from_secs(10);
/// How soon the neighbours are reported after the start, or after a member has come up.
const FIRST_NEIGHBOUR_REPORT_DELAY: Duration = Duration::from_millis(500);
/// The delay before this server announces an address again that a former holder has claimed
/// (`reclaim`). The delay lets the former holder finish its burst of announcements, so that ours
/// comes last.
const RECLAIM_DELAY: Duration = Duration::from_millis(250);
/// The minimum time between two reclaims of an address. It exceeds twice `RECLAIM_DELAY`, so that
/// two servers which have declared each other down do not respond to each other forever.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(750);

/// The announcements of a daemon that are still to be sent and confirmed, with the data that they
/// need. Addresses are indexes into `AddressState::addresses`.
#[derive(Default)]
pub(crate) struct AnnouncerState {
    pub(crate) pacer: Pacer<usize>,
    pub(crate) takeover_checks: TakeoverChecks<usize>,
    pub(crate) prober: AddressProber,
    pub(crate) lan_watches: LanWatches,
    /// The neighbours that other servers reported.
    pub(crate) reported_neighbours: ReportedNeighbours,
    settings: NotifySettings,
    /// The last probe for a duplicate of the virtual MAC of each address.
    pub(crate) duplicate_macs: BTreeMap<usize, DuplicateMacProbe>,
    /// Addresses with a virtual MAC that still has to be checked for duplicates.
    pending_mac_checks: BTreeSet<usize>,
    /// Addresses that were announced by broadcast, and whose unicast targets are yet to be chosen.
    pending_unicast: BTreeSet<usize>,
    /// Items whose conflict probe is waiting for the ARP budget.
    pub(crate) pending_probes: BTreeSet<usize>,
    /// Addresses that another server has confirmed, with that server.
    pub(crate) confirmed_by: BTreeMap<usize, usize>,
    /// When a former holder's frame last caused a response, by address.
    reclaimed_at: BTreeMap<usize, Time>,
    /// The networks of this host's links, each with the host's address there.
    networks: Option<Vec<(u32, IpNet)>>,
    /// This host's neighbours, with the time at which they were read.
    neighbour_cache: Option<(Time, Arc<[NeighbourEntry]>)>,
    /// When to report this server's neighbours to the others next.
    next_neighbour_report: Time,
    /// The other servers that were up in the last turn.
    pub(crate) members: Vec<usize>,
    /// The time of the announcer's next turn.
    next_turn: Option<Time>,
    /// Whether a listener for replies is running, for ARP and for NDP.
    pub(crate) has_reply_listener: [bool; 2],
}

impl AnnouncerState {
    pub(crate) fn new(settings: NotifySettings) -> Self {
        Self {
            pacer: Pacer::new(settings.rate),
            prober: AddressProber::new(settings.rate),
            settings,
            next_neighbour_report: clock::now() + FIRST_NEIGHBOUR_REPORT_DELAY,
            ..Self::default()
        }
    }

    /// Invalidates the cached networks if an address with a prefix was added or deleted.
    pub(crate) fn on_address_change(&mut self, net: IpNet) {
        if has_subnet(net) {
            self.networks = None;
        }
    }

    pub(crate) fn is_announcing(&self, part: usize) -> bool {
        self.pacer.is_announcing(part)
    }

    /// Skips the overdue announcements if the announcer has missed its turn by more than
    /// `MAX_TURN_DELAY`. This process was stopped then, and another server may have taken the
    /// addresses. Announcements that start after this call are not affected.
    pub(crate) fn skip_if_stalled(&mut self, now: Time) {
        let Some(planned) = self.next_turn.take() else { return };
        if now.since(planned) > MAX_TURN_DELAY {
            self.pacer.skip_overdue(now);
        }
    }

    /// Applies the combined settings of all systems.
    pub(crate) fn configure(&mut self, settings: NotifySettings) {
        self.pacer.set_rate(settings.rate);
        self.prober.set_rate(settings.rate);
        self.settings = settings;
    }

    /// Stops all announcements of this address, and its pending checks.
    pub(crate) fn stop(&mut self, part: usize) {
        self.pacer.stop(part);
        self.takeover_checks.stop(part);
        self.pending_unicast.remove(&part);
        self.pending_mac_checks.remove(&part);
        self.confirmed_by.remove(&part);
        self.reclaimed_at.remove(&part);
    }
}

impl IpManager {
    /// Starts the task that announces. Needs a runtime.
    pub(crate) fn start_announcer(self: &Arc<Self>) {
        self.announcer_task.get_or_init(|| {
            let wakeup = Arc::clone(&self.announcer_wakeup);
            BackgroundTask::spawn(run_announcer(Arc::downgrade(self), wakeup))
        });
    }

    /// Announces an item from the beginning of its schedule: at once, as far as the daemon's pace
    /// allows, and then for as long as it is here. Another server is asked to check who answers.
    /// Addresses are not announced if their links have no neighbours, or if their lifetime has
    /// ended.
    pub(crate) fn start_announcing(self: &Arc<Self>, state: &mut AddressState, item: usize) {
        self.start_announcer();
        state.stop_announcing(item);

        let parts = state.items[item].addresses.clone();
        // A process that was stopped may first notice here that the lifetime of an address has
        // ended.
        if state.addresses[parts.clone()].iter().any(ItemAddress::is_expired) {
            return;
        }

        let now = clock::now();
        for part in parts {
            if state.link_at(part).is_some_and(KernelLink::has_arp) {
                state.announcer.pacer.start(part, state.items[item].announce.clone(), now);
            }
        }

        state.announcer.lan_watches.expedite(now);
        self.send_due_announcements(state, now);
        self.wake_announcer(state, now);
    }

    /// Wakes the announcer because it has new work.
    pub(crate) fn wake_announcer(&self, state: &mut AddressState, now: Time) {
        state.announcer.next_turn = Some(now);
        self.announcer_wakeup.notify_one();
    }

    /// Sends the announcements that are due. Returns the time at which to call this again; `None`
    /// if no announcement is left.
    pub(crate) fn send_due_announcements(&self, state: &mut AddressState, now: Time) -> Option<Time> {
        state.announcer.skip_if_stalled(now);

        let mut routers = BTreeMap::new();
        for _ in 0..MAX_ANNOUNCEMENTS_PER_TURN {
            let now = clock::now();
            let (part, kind) = match state.announcer.pacer.poll(now) {
                PacerAction::Send(part, kind) => (part, kind),
                PacerAction::WaitUntil(at) => return Some(at),
                PacerAction::Idle => return None,
            };
            if state.addresses[part].is_expired() {
                state.announcer.stop(part);
                continue;
            }

            let sent = self.send_announcement(state, part, kind, &mut routers);
            state.announcer.pacer.record_sent(part, kind, sent, now);
            if state.addresses[part].net.addr().is_ipv4() {
                state.announcer.pacer.record_arp_sent(sent, now);
            }

            if matches!(kind, AnnounceKind::Broadcast(_)) && state.addresses[part].macvlan.is_some() {
                state.announcer.pending_mac_checks.insert(part);
            }
            // The first broadcast of an address starts the unicasts and the takeover check. The
            // addresses of scripts have no bus, and get neither.
            if kind == AnnounceKind::Broadcast(0) && self.bus.is_some() {
                state.announcer.pending_unicast.insert(part);
                self.start_takeover_check(state, part, now);
            }
        }
        Some(now)
    }

    /// Broadcasts one announcement of an address, regardless of its schedule, because another host
    /// claims it. Another server is asked who answers now.
    pub(crate) fn defend(&self, state: &mut AddressState, part: usize) {
        self.send_announcement(state, part, AnnounceKind::Broadcast(0), &mut BTreeMap::new());
        let now = clock::now();
        self.start_takeover_check(state, part, now);
        self.wake_announcer(state, now);
    }

    /// Announces an address again, because a member that counts as down has claimed it. If that
    /// member's link can still send but not receive, its announcements attract clients whose
    /// requests never reach it.
    pub(crate) fn reclaim(self: &Arc<Self>, state: &mut AddressState, part: usize) {
        let now = clock::now();
        let is_too_soon =
            state.announcer.reclaimed_at.get(&part).is_some_and(|at| now.since(*at) < RECLAIM_INTERVAL);
        if !state.announcer.is_announcing(part) || is_too_soon {
            return;
        }
        state.announcer.reclaimed_at.insert(part, now);

        let manager = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(RECLAIM_DELAY).await;
            let Some(manager) = manager.upgrade() else { return };
            let mut state = manager.lock();

            // The address may have left meanwhile, or this process may have been stopped.
            let is_current = state.announcer.reclaimed_at.get(&part) == Some(&now)
                && clock::now().since(now) <= RECLAIM_DELAY + MAX_TURN_DELAY;
            if is_current && !state.addresses[part].is_expired() {
                manager.defend(&mut state, part);
            }
        });
    }

    /// Starts the takeover check for an address that was announced, unless one is pending.
    fn start_takeover_check(&self, state: &mut AddressState, part: usize, now: Time) {
        let is_checkable = self.bus.is_some() && state.items[state.item_of(part)].single_holder;
        if is_checkable && !state.announcer.takeover_checks.is_pending(part) {
            state.announcer.takeover_checks.start(part, now);
        }
    }

    /// Sends the frames of one announcement, and returns their number. `routers` caches for each
    /// link whether this host forwards IPv6 there.
    fn send_announcement(
        &self,
        state: &AddressState,
        part: usize,
        kind: AnnounceKind,
        routers: &mut BTreeMap<u32, bool>,
    ) -> u32 {
        let item = state.item_of(part);
        let part = &state.addresses[part];
        let Some(link) = state.link_of(part).filter(|link| link.has_arp()) else { return 0 };
        let Some(mac) = link.mac else { return 0 };
        let address = part.net.addr();
        let router =
            address.is_ipv6() && *routers.entry(link.index).or_insert_with(|| forwards_ipv6(&link.name));

        let frames = match kind {
            AnnounceKind::Broadcast(round) => {
                let mut frames = frames::announcement(address, mac, router);
                // For IPv4, `frames` has an ARP request and an ARP reply. The default schedule
                // sends only one of them in each round, in turns. A schedule from the config sends
                // both.
                if state.items[item].announce == AnnounceSchedule::default() {
                    frames = vec![frames.swap_remove(round as usize % frames.len())];
                }
                frames
            }
            AnnounceKind::SlowRepeat => vec![frames::announcement(address, mac, router).swap_remove(0)],
            AnnounceKind::Unicast(target) => match target.mac {
                Some(at) => frames::unicast_announcement(address, mac, router, target.ip, at),
                None => frames::resolve_request(target.ip, address, mac).into_iter().collect(),
            },
        };

        for frame in &frames {
            if let Err(error) = sys::send_frame(&self.packet_socket, link.index, frame) {
                tracing::warn!(%address, interface = link.name, %error, "cannot send announcement");
            }
        }
        u32::try_from(frames.len()).unwrap_or(u32::MAX)
    }

    /// Does everything that is due, and returns the time of the next turn.
    fn run_announcer_turn(self: &Arc<Self>) -> Time {
        let mut state = self.lock();
        let state = &mut *state;
        let now = clock::now();
        let mut next = now + MAX_TURN_INTERVAL;
        next = earlier(next, self.send_due_announcements(state, now));

        // One address per turn, so that broadcasts are not delayed.
        if let Some(part) = state.announcer.pending_unicast.pop_first() {
            let targets = state.unicast_targets(part, now);
            state.announcer.pacer.set_unicast_targets(part, targets);
            next = next.min(now);
        }

        while let Some(part) = state.announcer.pending_mac_checks.pop_first() {
            self.probe_duplicate_mac(state, part);
        }
        next = earlier(next, self.send_scheduled_probes(state, now));

        if let Some(bus) = &self.bus {
            next = next.min(self.run_exchanges(state, bus, now));
        }

        state.announcer.next_turn = Some(next);
        next
    }

    /// Does the part of a turn that involves other servers, and returns the time at which more of
    /// that work is due.
    fn run_exchanges(self: &Arc<Self>, state: &mut AddressState, bus: &Bus, now: Time) -> Time {
        self.report_neighbours(state, bus, now);
        self.send_takeover_check_requests(state, bus, now);
        let mut next = self.watch_lans(state, bus, now);

        let work = state.announcer.prober.poll(now);
        self.send_requests(state, &work.requests, now);
        self.send_resolve_responses(bus, work.results);

        if !state.announcer.settings.arp_cache.is_zero() {
            next = next.min(state.announcer.next_neighbour_report);
        }
        next = earlier(next, state.announcer.takeover_checks.next_deadline());
        earlier(next, state.announcer.prober.next_deadline())
    }

    /// Reports this server's neighbours to the others, when it is time.
    fn report_neighbours(&self, state: &mut AddressState, bus: &Bus, now: Time) {
        let interval = state.announcer.settings.arp_cache;
        let members = bus.members();
        if members.iter().any(|member| !state.announcer.members.contains(member)) {
            state.announcer.next_neighbour_report =
                state.announcer.next_neighbour_report.min(now + FIRST_NEIGHBOUR_REPORT_DELAY);
        }
        state.announcer.members = members;

        if interval.is_zero() || now < state.announcer.next_neighbour_report {
            return;
        }
        state.announcer.next_neighbour_report = now + interval;

        let neighbours = state.neighbours_to_report(now);
        for message in neighbour_cache::encode(neighbours.into_iter()) {
            bus.send(None, topic::NEIGHBOURS, message);
        }
    }

    /// Handles a message from the announcer of another server.
    pub(crate) fn handle_announcer_message(self: &Arc<Self>, from: usize, message_topic: u8, message: &[u8]) {
        let mut state = self.lock();
        let now = clock::now();

        match message_topic {
            topic::NEIGHBOURS => {
                let mut subnets: Vec<_> =
                    state.connected_networks().iter().map(|(_, net)| net.trunc()).collect();
                // This server may have no address of its own where the clients of an item are.
                subnets.extend(state.announcer.lan_watches.networks());
                let interval = state.announcer.settings.arp_cache;
                state.announcer.reported_neighbours.receive_report(message, &subnets, interval, now);
            }
            topic::RESOLVED => {
                let Some((request_id, results)) = decode_response(message) else { return };
                for (ip, result) in results {
                    state.announcer.lan_watches.handle_witness_response(request_id, ip, &result);
                    self.handle_resolve_response(&mut state, from, request_id, ip, &result, now);
                }
                self.announcer_wakeup.notify_one();
            }
            _ => {}
        }
    }
}

impl AddressState {
    /// Returns the item to which an address belongs.
    pub(crate) fn item_of(&self, part: usize) -> usize {
        // The ranges are in ascending order, also after a slot was reused.
        self.items.partition_point(|managed| managed.addresses.end <= part)
    }

    /// Returns this host's own addresses and its neighbours on the links of items, as many as fit
    /// into a report.
    fn neighbours_to_report(&mut self, now: Time) -> Vec<(IpAddr, Mac)> {
        let links: BTreeSet<u32> =
            self.addresses.iter().filter_map(|part| Some(self.link_of(part)?.index)).collect();
        let cached = self.cached_neighbours(now);
        let networks = self.connected_networks().to_vec();

        let own = networks
            .into_iter()
            .filter(|(ifindex, net)| links.contains(ifindex) && !self.conflicts.is_item_address(net.addr()))
            .filter_map(|(ifindex, net)| Some((net.addr(), self.links.get(&ifindex)?.mac?)));
        let neighbours =
            cached.iter().filter(|entry| links.contains(&entry.ifindex)).map(|entry| (entry.ip, entry.mac));

        // This host's own addresses come first, so that the limit never cuts them off: another
        // server may know no other host on that network.
        let all = own.chain(neighbours).filter(|(ip, _)| !is_link_local(*ip));
        all.take(neighbour_cache::MAX_NEIGHBOURS_PER_REPORT).collect()
    }

    /// Returns the subnet of an address on a link: that of its prefix, or else the longest
    /// connected network that contains it.
    fn subnet_of(&mut self, address: IpNet, ifindex: u32) -> Option<IpNet> {
        if has_subnet(address) {
            return Some(address.trunc());
        }

        let networks = self.connected_networks().iter();
        let containing = networks.filter(|(at, net)| *at == ifindex && net.contains(&address.addr()));
        containing.map(|(_, net)| net.trunc()).max_by_key(IpNet::prefix_len)
    }

    /// Returns the neighbours that get unicast announcements of an address.
    fn unicast_targets(&mut self, part: usize, now: Time) -> Vec<UnicastTarget> {
        let address = self.addresses[part].net;
        let Some(index) = self.link_at(part).map(|link| link.index) else { return Vec::new() };
        let notify = Arc::clone(&self.items[self.item_of(part)].notify);
        if !notify.known && notify.nets.is_empty() {
            return Vec::new();
        }
        let Some(subnet) = self.subnet_of(address, index) else { return Vec::new() };

        let own: Vec<_> = self.connected_networks().iter().map(|(_, net)| net.addr()).collect();
        let neighbours = if notify.known { self.cached_neighbours(now) } else { Arc::default() };
        let none = ReportedNeighbours::default();
        let reported = if notify.known { &self.announcer.reported_neighbours } else { &none };
        let seen =
            neighbours.iter().filter(|entry| entry.ifindex == index).map(|entry| (entry.ip, entry.mac));

        let mut targets = neighbour_cache::unicast_targets(
            address.addr(),
            subnet,
            seen,
            reported,
            &notify.nets,
            |ip| own.contains(&ip) || self.conflicts.is_item_address(ip),
            now,
        );
        // Targets with a known MAC address come first. Within each of the two groups, clients come
        // before the other servers.
        targets.sort_by_key(|target| (target.mac.is_none(), self.peer_ips.contains(&target.ip)));
        targets
    }

    /// Returns the directly connected networks: each address of this host that has a prefix, with
    /// the index of its link.
    pub(crate) fn connected_networks(&mut self) -> &[(u32, IpNet)] {
        if self.announcer.networks.is_none() {
            match self.netlink.addresses() {
                Ok(all) => {
                    let nets =
                        all.iter().filter_map(|message| Some((message.header.index, address_of(message)?)));
                    self.announcer.networks = Some(nets.filter(|(_, net)| has_subnet(*net)).collect());
                }
                Err(error) => tracing::warn!(%error, "cannot list the addresses"),
            }
        }
        self.announcer.networks.as_deref().unwrap_or_default()
    }

    /// Returns this host's neighbours, from a recent reading.
    pub(crate) fn cached_neighbours(&mut self, now: Time) -> Arc<[NeighbourEntry]> {
        if let Some((read, neighbours)) = &self.announcer.neighbour_cache
            && now.since(*read) < NEIGHBOUR_CACHE_TTL
        {
            return Arc::clone(neighbours);
        }

        let neighbours: Arc<[_]> = match self.netlink.neighbours() {
            Ok(all) => all.into_iter().filter(|entry| is_unicast_host(entry.ip, entry.mac)).collect(),
            Err(error) => {
                tracing::warn!(%error, "cannot read the neighbour cache");
                Arc::default()
            }
        };
        self.announcer.neighbour_cache = Some((now, Arc::clone(&neighbours)));
        neighbours
    }
}

fn earlier(next: Time, other: Option<Time>) -> Time {
    other.map_or(next, |other| next.min(other))
}

pub(crate) fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

/// Runs the announcer until the manager is dropped. May be aborted at any time.
async fn run_announcer(manager: Weak<IpManager>, wakeup: Arc<Notify>) {
    loop {
        // The manager is not kept alive during the pause.
        let next = match manager.upgrade() {
            Some(manager) => manager.run_announcer_turn(),
            None => return,
        };

        let pause = next.since(clock::now());
        if pause.is_zero() {
            tokio::task::yield_now().await;
        } else {
            // A wakeup ends the pause early.
            let _ = tokio::time::timeout(pause, wakeup.notified()).await;
        }
    }
}

/// Returns whether this host is a router on `interface`, which its advertisements must state.
fn forwards_ipv6(interface: &str) -> bool {
    read_sysctl("ipv6", interface, "forwarding").is_some_and(|value: i64| value != 0)
}

#[cfg(test)]
mod tests {
    use super::super::probe::{NeighbourRequest, ProbeRequester};
    use super::*;
    use crate::linux::interfaces::Mac;

    #[test]
    fn a_reloaded_rate_limits_the_probes_for_other_servers() {
        let mut announcer = AnnouncerState::new(NotifySettings::default());
        announcer.configure(NotifySettings { rate: 2, ..NotifySettings::default() });
        let now = Time::from_millis(1000);
        announcer.prober.adjust_pace(10);
        for last in 0..10 {
            let request = NeighbourRequest::conflict_probe(1, Mac([2; 6]), [192, 0, 2, last].into());
            announcer.prober.start(request, ProbeRequester { member: 1, request_id: 1 }, now);
        }
        assert_eq!(announcer.prober.poll(now + Duration::from_millis(999)).requests.len(), 2);
    }
}
