//! Monitors the client network with ARP and NDP probes, to detect that this server is cut off from
//! it. The driver (`ip::arp::lan` in flip-systems) calls `LanWatch::work` when it is due, sends the
//! probes, and passes the answers back.
//!
//! A carrier only shows that the next switch is on. Behind it the VLAN may be missing, or a cloud
//! may drop the packets of an address that it does not know. So this server periodically asks a
//! *neighbour*, any other host on that network, for its MAC address. The probes that are sent
//! together are a *round*. The items that this server holds take turns as the source address,
//! because clients use those addresses.
//!
//! Silence alone proves nothing: all hosts may be off, or never answer, or the whole network may be
//! down. So there are two findings, each with its own proof:
//!
//! - This server is *cut off*. After three silent rounds in a row, it asks the other servers for
//!   an *indirect probe* of the silent neighbours. If one of them gets an answer, and that
//!   neighbour stays silent here for two more rounds, the fault is here. If probes were lost
//!   recently, it takes 16 rounds. Any answer ends this state.
//!
//!   Other evidence decides sooner. The link works, and only loses packets, if the other server's
//!   response itself came through this network, or if that server reaches this one's own address
//!   there. If another host uses an item of this server on the item's other link, a peer has taken
//!   over, and the three silent rounds are enough.
//! - An item is *dropped* by the network. Probes from the item's address get no answer for 15 s,
//!   although those from another address of this server do, and no other server reaches the item.
//!
//! A switch may block a port for half a minute after link-up (spanning tree). So if the first round
//! after a start or a loss of the carrier is silent, and this server holds no item, none moves here
//! until a neighbour has answered. If nobody answers any server, that wait ends after 5 s, with the
//! tenth silent round.
//!
//! A dropped item moves away, and may return only after a *backoff*. The backoff restarts whenever
//! another server is seen to serve the item (see `unanswered_item`).
//!
//! A server probes every 2 s, or every 10 s while it holds nothing in that network.

#[cfg(test)]
mod tests;
mod unanswered_item;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use self::unanswered_item::UnansweredItem;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;

/// Probe interval while the network is healthy and items are held here.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Probe interval without items. Only a takeover would need the network then.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a neighbour may take to answer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between rounds while an item gets no answers.
const UNANSWERED_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between rounds after a long silence, and between indirect probes.
const SILENT_PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// Number of unanswered rounds in a row after which indirect probes start.
const SILENT_ROUNDS: u32 = 3;
/// Number of unanswered rounds in a row beyond which a silence is a long one.
const LONG_SILENCE_ROUNDS: u32 = 3 * SILENT_ROUNDS;
/// Number of further unanswered rounds, after a successful indirect probe, until this server counts
/// as cut off.
const CUT_OFF_ROUNDS: u32 = 2;
/// The same on a link that has recently lost probes. If it loses 40 % in each direction, then
/// so long a silence of one neighbour is less likely than 1 in 1,000.
const LOSSY_CUT_OFF_ROUNDS: u32 = 16;
/// Number of answered rounds in a row after which a link no longer counts as lossy.
const LOSS_FREE_ROUNDS: u32 = 30;
/// Number of neighbours per round while none is known to answer.
const NEIGHBOURS_PER_ROUND: usize = 2;
/// The same for the rounds of a long silence. They are six times as long, so this costs no more
/// packets, and a repaired link is not found late because some neighbours are off.
const NEIGHBOURS_PER_SLOW_ROUND: usize = 8;
/// Number of neighbours in one indirect probe.
const MAX_INDIRECT_TARGETS: usize = 8;

/// The probe state of one client network.
#[derive(Debug, Default)]
pub struct LanWatch {
    /// When the current round ends, and the next one begins.
    due: Time,
    /// When the first round began, or would have.
    started_at: Option<Time>,
    /// True if this server held items in this network at the last call of `work` that was due.
    holds_items: bool,
    /// A neighbour has answered since the link got its carrier.
    answered_since_link_up: bool,
    round: Option<LanProbeRound>,
    /// The neighbour that answered last, and its MAC address.
    last_responder: Option<(IpAddr, [u8; 6])>,
    /// The number of rounds in a row without an answer.
    silent_rounds: u32,
    /// The neighbours that were probed in these rounds.
    silent_neighbours: Vec<IpAddr>,
    /// How many more rounds have to be answered until the link no longer counts as lossy.
    lossy_rounds_left: u32,
    /// The position of the next neighbour to probe.
    neighbour_cursor: usize,
    last_indirect_probe: Option<Time>,
    reached_by_peer: Option<NeighbourReachedByPeer>,
    /// Since the last answer, another host has used an item of this network on another link.
    is_replaced_elsewhere: bool,
    /// The items that have had their turn as the source address. The set is cleared when all have.
    probed_items: BTreeSet<IpAddr>,
    /// The items whose probes get no answers, although those from another address of this server
    /// do.
    unanswered_items: SortedMap<IpAddr, UnansweredItem>,
}

/// The probes that were sent together.
#[derive(Debug)]
struct LanProbeRound {
    started_at: Time,
    /// The address whose turn it is, and perhaps a second one as a control.
    sources: Vec<ProbeSource>,
    neighbours: Vec<IpAddr>,
}

/// An address of this server from which a round probes.
#[derive(Clone, Copy, Debug)]
struct ProbeSource {
    address: IpAddr,
    is_answered: bool,
}

/// A host that answers another server, but not this one.
#[derive(Debug)]
struct NeighbourReachedByPeer {
    neighbour: IpAddr,
    /// How often it has not answered this server since.
    silent_rounds: u32,
}

/// The addresses of this server on a network.
#[derive(Clone, Copy, Debug, Default)]
pub struct LanAddresses<'a> {
    /// Its own address there.
    pub own: Option<IpAddr>,
    /// The addresses of items that it holds there, in ascending order.
    pub items: &'a [IpAddr],
}

/// An ARP request or neighbour solicitation for `neighbour`, with the source address `asker`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LanProbe {
    /// The address of this server to which the answer goes.
    pub asker: IpAddr,
    /// The host that has to answer.
    pub neighbour: IpAddr,
    /// Its MAC address for a unicast probe; none to broadcast.
    pub at: Option<[u8; 6]>,
}

/// The actions that the driver has to carry out now.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LanActions {
    /// The probes to send.
    pub questions: Vec<LanProbe>,
    /// Hosts that the other servers have to probe ([`LanWatch::seen_elsewhere`]).
    pub look_for: Vec<IpAddr>,
    /// An item that another server has to probe ([`LanWatch::seen`]).
    pub confirm: Option<IpAddr>,
}

/// The problems that keep clients from the items on this server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LanProblems {
    /// No host answers this server, but one answers another server.
    pub cut_off: bool,
    /// Items that get no answers, although this server does.
    pub dropped: BTreeSet<IpAddr>,
    /// The link has just come up, and no host has answered yet. No item moves here meanwhile.
    pub new: bool,
    /// Nobody answers, neither here nor on other servers. That moves nothing.
    pub silent: bool,
}

impl LanWatch {
    /// Returns when [`LanWatch::work`] has to be called next.
    #[must_use]
    pub const fn due(&self) -> Time {
        self.due
    }

    /// Resets the state after link-up, because earlier answers prove nothing. The neighbour to ask
    /// first and the state of the unanswered items are kept.
    pub fn begin_anew(&mut self) {
        *self = Self {
            last_responder: self.last_responder,
            neighbour_cursor: self.neighbour_cursor,
            unanswered_items: std::mem::take(&mut self.unanswered_items),
            ..Self::default()
        };
    }

    /// Brings the next round forward, because this server has acquired an item.
    pub fn hurry(&mut self, now: Time) {
        self.due = self.due.min(now + PROBE_INTERVAL);
    }

    /// Returns what keeps clients from the items here; nothing without proof.
    #[must_use]
    pub fn problems(&self) -> LanProblems {
        let dropped = self.unanswered_items.iter().filter(|(_, state)| state.is_dropped);
        let cut_off = self.is_cut_off();
        let silent = self.silent_rounds > LONG_SILENCE_ROUNDS && self.reached_by_peer.is_none() && !cut_off;
        let awaits_first_answer = !self.answered_since_link_up && !self.holds_items && self.silent_rounds > 0;
        let new = awaits_first_answer && !cut_off && !silent;
        LanProblems { cut_off, dropped: dropped.map(|(item, _)| *item).collect(), new, silent }
    }

    /// Finishes the round that timed out, and begins the next one when it is time. `neighbours`
    /// returns the hosts that may be on the network.
    pub fn work(
        &mut self,
        here: LanAddresses<'_>,
        neighbours: impl FnOnce() -> Vec<IpAddr>,
        now: Time,
    ) -> LanActions {
        let mut actions = LanActions::default();
        if now < self.due {
            return actions;
        }

        self.holds_items = !here.items.is_empty();
        self.update_held_items(here.items, now);

        // If this call comes late, answers may still wait in the socket. So the round is discarded
        // instead of being counted as silent.
        let is_late = now.since(self.due) > PROBE_TIMEOUT;
        if let Some(round) = self.round.take()
            && !is_late
        {
            actions.confirm = self.finish_round(&round, now);
            if now < self.due {
                return actions;
            }
        }

        // After a start, the other servers soon report which hosts are there. So if no round can
        // begin yet, the next attempt comes early.
        let started_at = *self.started_at.get_or_insert(now);
        let is_starting = now.since(started_at) < IDLE_PROBE_INTERVAL;
        self.due = now + if is_starting { PROBE_TIMEOUT } else { IDLE_PROBE_INTERVAL };

        self.begin_round(here, neighbours, now, &mut actions);
        actions
    }

    /// Updates the per-item state for the items that are held now.
    fn update_held_items(&mut self, items: &[IpAddr], now: Time) {
        let is_here = |item: &IpAddr| items.binary_search(item).is_ok();
        self.probed_items.retain(is_here);

        self.unanswered_items.retain(|item, state| {
            if is_here(item) {
                state.note_held_here(now);
            } else {
                state.note_away(now);
            }
            !state.is_obsolete(now)
        });
    }

    /// Adds the probes of a new round to `actions`, unless this server has no address in the
    /// network, or knows no neighbour.
    fn begin_round(
        &mut self,
        here: LanAddresses<'_>,
        neighbours: impl FnOnce() -> Vec<IpAddr>,
        now: Time,
        actions: &mut LanActions,
    ) {
        let Some(source) = self.next_item(here.items).or(here.own) else { return };
        // While all is well, one unicast probe goes to the neighbour that answered last. After a
        // silent round, the probes are broadcast, and go to other neighbours too.
        let (targets, unicast_mac) = match self.last_responder {
            Some((known, mac)) if self.silent_rounds == 0 => (vec![known], Some(mac)),
            _ => (self.next_neighbours(&neighbours()), None),
        };
        if targets.is_empty() {
            return;
        }

        let addresses = std::iter::once(source).chain(self.control_source(source, here));
        let sources = addresses.map(|address| ProbeSource { address, is_answered: false }).collect();
        let round = LanProbeRound { started_at: now, sources, neighbours: targets };
        actions.questions.extend(self.probes_of(&round, unicast_mac));
        self.round = Some(round);

        // A dropped item that has left is probed too. An answer shows that another server serves
        // the item, and restarts the item's backoff here.
        if let Some(item) = self.dropped_item_to_probe() {
            actions.questions.push(LanProbe { asker: here.own.unwrap_or(source), neighbour: item, at: None });
        }

        actions.look_for = self.indirect_probe_targets(here.own, now);
        self.due = now + self.round_timeout();
    }

    /// Returns the hosts that the other servers have to probe in this round.
    fn indirect_probe_targets(&mut self, own: Option<IpAddr>, now: Time) -> Vec<IpAddr> {
        let mut targets = Vec::new();
        if self.needs_indirect_probe()
            && self.last_indirect_probe.is_none_or(|at| now.since(at) >= SILENT_PROBE_INTERVAL)
        {
            self.last_indirect_probe = Some(now);
            targets.clone_from(&self.silent_neighbours);
        }

        // The rounds that decide are too few to rule out loss that has only just begun. The others'
        // probes of this server add to them, without spending its budget of ARP packets. They can
        // only show that the link works, so they begin a round before the indirect probe.
        let is_suspect = self.silent_rounds == SILENT_ROUNDS - 1;
        let is_deciding = self.reached_by_peer.as_ref().is_some_and(|it| it.silent_rounds < CUT_OFF_ROUNDS);
        if is_suspect || is_deciding || !targets.is_empty() {
            targets.extend(own.filter(|own| !own.is_unspecified()));
        }
        targets
    }

    /// Returns the item whose turn it is to be the source address. Items with fewer unanswered
    /// rounds come first.
    fn next_item(&mut self, items: &[IpAddr]) -> Option<IpAddr> {
        if self.probed_items.len() >= items.len() {
            self.probed_items.clear();
        }

        let unprobed = items.iter().copied().filter(|item| !self.probed_items.contains(item));
        unprobed.min_by_key(|item| self.unanswered_items.get(item).map_or(0, |state| state.rounds))
    }

    /// Returns the neighbours to probe if nobody has answered. The first is the neighbour that
    /// answers another server, or else the one that answered here last. The others take turns.
    fn next_neighbours(&mut self, all: &[IpAddr]) -> Vec<IpAddr> {
        let seen = self.reached_by_peer.as_ref().map(|reached| reached.neighbour);
        let first = seen.or(self.last_responder.map(|(known, _)| known));
        let mut chosen: Vec<_> = first.into_iter().collect();

        let wanted = if self.has_slow_rounds() { NEIGHBOURS_PER_SLOW_ROUND } else { NEIGHBOURS_PER_ROUND };
        for _ in 0..all.len() {
            if chosen.len() >= wanted {
                break;
            }
            let neighbour = all[self.neighbour_cursor % all.len()];
            self.neighbour_cursor = (self.neighbour_cursor + 1) % all.len();
            if !chosen.contains(&neighbour) {
                chosen.push(neighbour);
            }
        }
        chosen
    }

    /// Returns a second source address if `source` may get no answer. An answer to the second
    /// address shows that only `source` is affected.
    fn control_source(&self, source: IpAddr, here: LanAddresses<'_>) -> Option<IpAddr> {
        let is_healthy = self.silent_rounds == 0 && !self.unanswered_items.contains_key(&source);
        if is_healthy {
            return None;
        }
        here.own.iter().chain(here.items).copied().find(|other| *other != source)
    }

    /// Pairs the sources of a round with its neighbours. Not each source probes each neighbour,
    /// because the probes share a budget of ARP packets with the announcements, and delay them.
    fn probes_of(
        &self,
        round: &LanProbeRound,
        unicast_mac: Option<[u8; 6]>,
    ) -> impl Iterator<Item = LanProbe> {
        let count = round.sources.len().max(round.neighbours.len());
        // From round to round, the two sources take turns in probing the first neighbour.
        let sources = round.sources.iter().cycle().skip(self.silent_rounds as usize % 2);
        let pairs = sources.zip(round.neighbours.iter().cycle()).take(count);
        pairs.map(move |(source, &neighbour)| LanProbe { asker: source.address, neighbour, at: unicast_mac })
    }

    /// Returns the dropped item whose backoff has been running for the longest time.
    fn dropped_item_to_probe(&self) -> Option<IpAddr> {
        let away = self
            .unanswered_items
            .iter()
            .filter(|(_, state)| state.is_dropped && state.backoff_start.is_some());
        away.min_by_key(|(_, state)| state.backoff_start).map(|(item, _)| *item)
    }

    /// Returns how long a round waits for answers.
    fn round_timeout(&self) -> Duration {
        if self.has_slow_rounds() { SILENT_PROBE_INTERVAL } else { PROBE_TIMEOUT }
    }

    /// The rounds slow down after a long silence, unless they are about to show whether this server
    /// is cut off.
    fn has_slow_rounds(&self) -> bool {
        let is_testing_cut_off = self.reached_by_peer.is_some() && !self.is_cut_off();
        self.silent_rounds > LONG_SILENCE_ROUNDS && !is_testing_cut_off
    }

    /// Records a neighbour's reply to a probe from the source address `source`.
    pub fn answered(&mut self, source: IpAddr, neighbour: IpAddr, mac: [u8; 6], now: Time) {
        // The reply may come from a dropped item that has left (see `begin_round`).
        if let Some(state) = self.unanswered_items.get_mut(&neighbour) {
            state.note_answered_elsewhere(now);
        }

        let Some(round) = self.round.as_mut().filter(|round| round.neighbours.contains(&neighbour)) else {
            return;
        };
        let Some(probed) = round.sources.iter_mut().find(|probed| probed.address == source) else { return };
        probed.is_answered = true;
        self.last_responder = Some((neighbour, mac));

        if round.sources.iter().all(|source| source.is_answered)
            && let Some(round) = self.round.take()
        {
            self.finish_round(&round, now);
        }
    }

    /// Records that an indirect probe succeeded: another server reaches this neighbour.
    pub fn seen_elsewhere(&mut self, neighbour: IpAddr) {
        if self.needs_indirect_probe() && self.silent_neighbours.contains(&neighbour) {
            self.reached_by_peer = Some(NeighbourReachedByPeer { neighbour, silent_rounds: 0 });
        }
    }

    /// Records that an indirect probe succeeded, and that the response came through this network.
    /// So the link works, and the silence is packet loss.
    #[doc(hidden)]
    pub fn seen_by_peer_on_link(&mut self, neighbour: IpAddr) {
        if self.silent_neighbours.contains(&neighbour) {
            self.reached_on_link();
        }
    }

    /// Records that another server has reached this one through this network.
    #[doc(hidden)]
    pub fn reached_on_link(&mut self) {
        if self.silent_rounds > 0 {
            self.end_silence();
            self.lossy_rounds_left = LOSS_FREE_ROUNDS;
        }
    }

    /// Records that another host uses, on another link, an item that is held in this network too.
    #[doc(hidden)]
    pub const fn item_claimed_on_other_link(&mut self) {
        self.is_replaced_elsewhere = true;
    }

    /// Records that another server reaches an item held here, so the network does not drop it.
    pub fn seen(&mut self, item: IpAddr) {
        if let Some(state) = self.unanswered_items.get_mut(&item) {
            state.note_reached_by_peer();
        }
    }

    /// Evaluates a round, and sets the time of the next one. Returns an item that another server
    /// has to probe.
    fn finish_round(&mut self, round: &LanProbeRound, now: Time) -> Option<IpAddr> {
        if !round.sources.iter().any(|source| source.is_answered) {
            self.count_silent_round(round);
            return None;
        }

        // The first address is the one whose turn it is; the second is only a control.
        let ProbeSource { address: item, is_answered } = *round.sources.first()?;
        // The first round of a dropped item has no control, so it is silent on a good link too.
        let explained_rounds = u32::from(!is_answered && !self.unanswered_items.contains_key(&item));
        self.track_loss(explained_rounds);
        self.end_silence();
        self.due = round.started_at + if self.holds_items { PROBE_INTERVAL } else { IDLE_PROBE_INTERVAL };

        if is_answered {
            self.probed_items.insert(item);
            self.unanswered_items.remove(&item);
            return None;
        }

        // Only the control got an answer, so the network may be dropping this item.
        let state = self.unanswered_items.entry(item).or_insert(UnansweredItem::new(now));
        state.count_unanswered_round(self.lossy_rounds_left > 0, now);

        // The item's turn lasts until it is known whether it is dropped, with faster rounds.
        if state.is_decided() {
            self.probed_items.insert(item);
        } else {
            self.due = round.started_at + UNANSWERED_PROBE_INTERVAL;
        }
        // Another server is asked once, after the first unanswered round.
        (state.rounds == 1).then_some(item)
    }

    fn end_silence(&mut self) {
        self.answered_since_link_up = true;
        self.silent_rounds = 0;
        self.last_indirect_probe = None;
        self.reached_by_peer = None;
        self.is_replaced_elsewhere = false;
        self.silent_neighbours.clear();
    }

    /// Notes whether an answered round follows lost probes. The silence of a link that has just
    /// come up is no loss, and neither is that of a server that was cut off.
    fn track_loss(&mut self, explained_rounds: u32) {
        let has_lost_probes =
            self.silent_rounds > explained_rounds && self.answered_since_link_up && !self.is_cut_off();
        if has_lost_probes {
            self.lossy_rounds_left = LOSS_FREE_ROUNDS;
        } else {
            self.lossy_rounds_left = self.lossy_rounds_left.saturating_sub(1);
        }
    }

    /// Records that no neighbour of a round has answered.
    fn count_silent_round(&mut self, round: &LanProbeRound) {
        self.silent_rounds = self.silent_rounds.saturating_add(1);
        for neighbour in &round.neighbours {
            if self.silent_neighbours.len() < MAX_INDIRECT_TARGETS
                && !self.silent_neighbours.contains(neighbour)
            {
                self.silent_neighbours.push(*neighbour);
            }
        }

        if let Some(reached) = &mut self.reached_by_peer
            && round.neighbours.contains(&reached.neighbour)
        {
            reached.silent_rounds = reached.silent_rounds.saturating_add(1);
        }
    }

    /// Returns whether a neighbour that answers another server has been silent here for longer than
    /// packet loss explains, or a peer has taken over during the silence.
    fn is_cut_off(&self) -> bool {
        if self.is_replaced_elsewhere && self.silent_rounds >= SILENT_ROUNDS {
            return true;
        }

        let needed = if self.lossy_rounds_left > 0 { LOSSY_CUT_OFF_ROUNDS } else { CUT_OFF_ROUNDS };
        self.reached_by_peer.as_ref().is_some_and(|reached| reached.silent_rounds >= needed)
    }

    const fn needs_indirect_probe(&self) -> bool {
        self.silent_rounds >= SILENT_ROUNDS && self.reached_by_peer.is_none()
    }
}
