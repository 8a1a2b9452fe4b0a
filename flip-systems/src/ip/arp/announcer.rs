//! The announcer: the background task that tells the network which MAC address now has a floating
//! address, and runs the periodic checks that use ARP or NDP.
//!
//! The task works in *turns* (`run_announcer_turn`), and sleeps in between. A turn does the
//! following, as far as it is due:
//!
//! 1. It sends the announcements that the *pacer*, a schedule with a rate limit, allows.
//! 2. It chooses the neighbours that also get a unicast announcement of an address.
//! 3. It probes for hosts that use an item's virtual MAC address or its IP address.
//! 4. It reports this host's neighbours to the other servers, over the bus.
//! 5. It runs the takeover check for the addresses that were announced here.
//! 6. It runs the *LAN watch*, which tests whether this server reaches the clients' network.
//! 7. It resolves addresses for the takeover checks and LAN watches of other servers (`prober`).
//!
//! A turn holds the lock that is also needed to remove an address, so no frame can follow the
//! removal.

mod neighbours;
mod sending;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flip_core::Time;
use flip_core::config::NotifySettings;
use ipnet::IpNet;
use tokio::sync::Notify;

use super::duplicate_mac::DuplicateMacProbe;
use super::lan::LanWatches;
use super::neighbour_cache::ReportedNeighbours;
use super::pace::Pacer;
use super::probe::AddressProber;
use super::takeover_check::{TakeoverChecks, decode_response};
use crate::ip::{AddressState, BackgroundTask, IpManager};
use crate::linux::clock;
use crate::linux::interfaces::has_subnet;
use crate::linux::netlink::NeighbourEntry;
use crate::system::bus::{Bus, topic};

/// A turn that is later than this shows that the process was stopped. Announcements that became due
/// meanwhile are skipped.
const MAX_TURN_DELAY: Duration = Duration::from_millis(500);
/// The longest sleep of the announcer, so that it soon notices a new member.
const MAX_TURN_INTERVAL: Duration = Duration::from_secs(10);
/// How soon the neighbours are reported after the start, or after a member has come up.
const FIRST_NEIGHBOUR_REPORT_DELAY: Duration = Duration::from_millis(500);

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
    /// Items whose probe for another host with their IP address waits for the rate limit.
    pub(crate) pending_probes: BTreeSet<usize>,
    /// Addresses whose takeover check has succeeded, with the server that made the check.
    pub(crate) confirmed_by: BTreeMap<usize, usize>,
    /// When `defend_after_delay` last scheduled a *defence*, by address: a new announcement,
    /// because a member that counts as down has claimed the address.
    delayed_defences: BTreeMap<usize, Time>,
    /// A cache of the directly connected networks, each as the index of its link and this host's
    /// address there; none if it has to be read again.
    networks: Option<Vec<(u32, IpNet)>>,
    /// This host's neighbours, with the time at which they were read.
    neighbour_cache: Option<(Time, Arc<[NeighbourEntry]>)>,
    /// When to report this server's neighbours to the others next.
    next_neighbour_report: Time,
    /// The other servers that were up in the last turn.
    pub(crate) members_up: Vec<usize>,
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
            self.invalidate_networks();
        }
    }

    pub(crate) fn invalidate_networks(&mut self) {
        self.networks = None;
    }

    pub(crate) fn is_announcing(&self, address_index: usize) -> bool {
        self.pacer.is_announcing(address_index)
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
    pub(crate) fn stop(&mut self, address_index: usize) {
        self.pacer.stop(address_index);
        self.takeover_checks.stop(address_index);
        self.pending_unicast.remove(&address_index);
        self.pending_mac_checks.remove(&address_index);
        self.confirmed_by.remove(&address_index);
        self.delayed_defences.remove(&address_index);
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

impl IpManager {
    /// Starts the task that announces. Needs a runtime.
    pub(crate) fn start_announcer(self: &Arc<Self>) {
        self.announcer_task.get_or_init(|| {
            let wakeup = Arc::clone(&self.announcer_wakeup);
            BackgroundTask::spawn(run_announcer(Arc::downgrade(self), wakeup))
        });
    }

    /// Does everything that is due, and returns the time of the next turn.
    fn run_announcer_turn(self: &Arc<Self>) -> Time {
        let mut state = self.lock();
        let state = &mut *state;
        let now = clock::now();
        let mut next = now + MAX_TURN_INTERVAL;
        next = earlier(next, self.send_due_announcements(state, now));

        // One address per turn, so that broadcasts are not delayed.
        if let Some(address_index) = state.announcer.pending_unicast.pop_first() {
            let targets = state.unicast_targets(address_index, now);
            state.announcer.pacer.set_unicast_targets(address_index, targets);
            next = next.min(now);
        }

        while let Some(address_index) = state.announcer.pending_mac_checks.pop_first() {
            self.probe_duplicate_mac(state, address_index);
        }
        next = earlier(next, self.send_scheduled_probes(state, now));

        if let Some(bus) = &self.bus {
            next = next.min(self.run_peer_exchanges(state, bus, now));
        }

        state.announcer.next_turn = Some(next);
        next
    }

    /// Does the part of a turn that involves other servers, and returns the time at which more of
    /// that work is due.
    fn run_peer_exchanges(self: &Arc<Self>, state: &mut AddressState, bus: &Bus, now: Time) -> Time {
        self.report_neighbours(state, bus, now);
        self.send_takeover_check_requests(state, bus, now);
        let mut next = self.watch_lans(state, bus, now);

        let work = state.announcer.prober.poll(now);
        self.send_requests(state, &work.requests, now);
        self.send_resolve_responses(bus, work.results);

        // The setting `arp_cache` is the interval of these reports, and zero turns them off.
        let reports_neighbours = !state.announcer.settings.arp_cache.is_zero();
        if reports_neighbours {
            next = next.min(state.announcer.next_neighbour_report);
        }
        next = earlier(next, state.announcer.takeover_checks.next_deadline());
        earlier(next, state.announcer.prober.next_deadline())
    }

    /// Wakes the announcer because it has new work.
    pub(crate) fn wake_announcer(&self, state: &mut AddressState, now: Time) {
        state.announcer.next_turn = Some(now);
        self.announcer_wakeup.notify_one();
    }

    /// Handles a message from the announcer of another server.
    pub(crate) fn handle_announcer_message(self: &Arc<Self>, from: usize, message_topic: u8, message: &[u8]) {
        let mut state = self.lock();
        let now = clock::now();

        match message_topic {
            topic::NEIGHBOURS => {
                // Of the reported neighbours, only those in this host's networks are of use.
                let mut subnets: Vec<_> =
                    state.connected_networks().iter().map(|(_, net)| net.trunc()).collect();
                // This server may have no address of its own where the clients of an item are.
                subnets.extend(state.announcer.lan_watches.networks());
                let interval = state.announcer.settings.arp_cache;
                state.announcer.reported_neighbours.receive_report(message, &subnets, interval, now);
            }
            topic::RESOLVED => {
                // Another server has resolved addresses for this one. The request came from a LAN
                // watch or from a takeover check, so both get the results, and tell by the id.
                let Some((request_id, results)) = decode_response(message) else { return };
                let arrived_on = state.lan_to_peer(from);
                for (ip, result) in results {
                    state.announcer.lan_watches.handle_witness_response(request_id, ip, &result, arrived_on);
                    self.handle_resolve_response(&mut state, from, request_id, ip, &result, now);
                }
                self.announcer_wakeup.notify_one();
            }
            _ => {}
        }
    }
}

fn earlier(next: Time, other: Option<Time>) -> Time {
    other.map_or(next, |other| next.min(other))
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
