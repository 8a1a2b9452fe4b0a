//! Tracks the pings in flight, and estimates from them the packet loss and the round-trip time to
//! each peer. `node::membership` reports each ping and each pong here.
//!
//! A case must last long enough to tell a failure from random packet loss. With a round-trip loss
//! of `p`, `m` pings in a row are lost with probability `p^m`. So a node estimates the loss to each
//! peer from its own pings, and a case sends as many as bring that probability below one in a
//! million.
//!
//! A ping counts as lost when a later one is answered, as in QUIC (RFC 9002 §6.1), and never by a
//! timeout. So a slow path does not look like a lossy one.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;

/// Weight of one sample in the running estimate of the loss.
const LOSS_EWMA_WEIGHT: f64 = 1.0 / 24.0;
/// Inverse weight of one sample in the smoothed round-trip time (RFC 6298 §2.3).
const RTT_EWMA_DIVISOR: u32 = 8;
/// Accepted probability that random loss hits all pings of a case, per voter.
const MAX_FALSE_POSITIVE_RATE: f64 = 1e-6;

/// Loss below which a case needs no additional pings.
const NEGLIGIBLE_LOSS: f64 = 0.02;
/// If more pings in a row are lost than this, that is an outage and not loss.
pub const MAX_CONSECUTIVE_LOSSES: u32 = 24;

/// The reason for a ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PingPurpose {
    /// To find a server that is not up, or to probe one that is.
    Probe,
    /// To probe the suspect member of a case.
    Case,
    /// To find out whether other servers still answer, during a case about the server at this
    /// position.
    Contact(usize),
}

/// A ping without a pong so far.
#[derive(Clone, Copy, Debug)]
pub struct PendingPing {
    /// The receiver.
    pub to: usize,
    /// When it was sent.
    pub sent: Time,
    /// The reason for it.
    pub purpose: PingPurpose,
}

impl PendingPing {
    /// Returns the ping with the positions of a new config; none if one of its servers is gone.
    fn reindexed(self, to: &IndexMap) -> Option<Self> {
        let purpose = match self.purpose {
            PingPurpose::Contact(subject) => PingPurpose::Contact(to.server(subject)?),
            purpose @ (PingPurpose::Probe | PingPurpose::Case) => purpose,
        };
        Some(Self { to: to.server(self.to)?, sent: self.sent, purpose })
    }
}

/// All pings in flight, and the state of each path.
#[derive(Debug, Default)]
pub struct PingTracker {
    /// By nonce, each with its number among the pings to its receiver.
    in_flight: SortedMap<u32, (PendingPing, u64)>,
    /// Nonces in the order in which they were sent.
    order: VecDeque<(Time, u32)>,
    /// The paths to all servers that were pinged. In a large cluster, those are few.
    paths: SortedMap<usize, PeerPingStats>,
    /// Paths whose loss is not negligible. A large cluster has few of them.
    lossy: BTreeSet<usize>,
    /// The answers of all servers together.
    overall: Option<RoundTrip>,
}

#[derive(Clone, Debug, Default)]
struct PeerPingStats {
    /// Running estimate of the round-trip loss, from 0 to 1.
    loss: f64,
    /// The number of pings that were sent.
    sent: u64,
    /// The number of the newest ping that was answered. None while the peer counts as absent,
    /// because a dead peer is not a bad path.
    last_answered: Option<u64>,
    /// When the last answer came.
    last_pong: Option<Time>,
    round_trip: Option<RoundTrip>,
    outage: LastOutage,
}

/// Tells which answers measure a path. A request from the time of an outage may have waited for its
/// end, in TCP's retransmissions or in the queue of ARP. Its answer would make the path look slow,
/// and so delay the next verdict.
#[derive(Clone, Copy, Debug, Default)]
enum LastOutage {
    #[default]
    None,
    /// The peer is down, and has not answered since.
    Lasting,
    /// It has answered again at this time, and so far only to earlier requests.
    JustEnded(Time),
    /// It has answered a later request too.
    Ended(Time),
}

impl LastOutage {
    fn begin(&mut self) {
        // A peer that is down again before any measurement may really be that slow, so its next
        // answers have to count.
        if !matches!(self, Self::JustEnded(_)) {
            *self = Self::Lasting;
        }
    }

    /// Notes an answer to a request of the time `sent`. Returns whether it measures the path.
    fn on_answer(&mut self, sent: Time, now: Time) -> bool {
        match *self {
            Self::None => true,
            Self::Lasting => {
                *self = Self::JustEnded(now);
                false
            }
            Self::JustEnded(end) | Self::Ended(end) if sent < end => false,
            Self::JustEnded(end) | Self::Ended(end) => {
                *self = Self::Ended(end);
                true
            }
        }
    }
}

/// The measured round-trip time of a path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoundTrip {
    smoothed: Duration,
    latest: Duration,
}

impl RoundTrip {
    fn update(estimate: &mut Option<Self>, latest: Duration) {
        let before = estimate.map_or(latest, |it| it.smoothed);
        *estimate =
            Some(Self { smoothed: (before * (RTT_EWMA_DIVISOR - 1) + latest) / RTT_EWMA_DIVISOR, latest });
    }

    /// Returns how long the next answer may take. This follows a rise at once.
    pub(crate) fn expected(self) -> Duration {
        self.smoothed.max(self.latest)
    }

    /// Returns how long answers take for sure. One late answer does not raise it.
    pub(crate) fn lasting(self) -> Duration {
        self.smoothed.min(self.latest)
    }
}

impl PingTracker {
    /// Notes that a ping is sent.
    pub fn sent(&mut self, nonce: u32, ping: PendingPing) {
        let path = self.paths.entry(ping.to).or_default();
        path.sent += 1;
        self.in_flight.insert(nonce, (ping, path.sent));
        self.order.push_back((ping.sent, nonce));
    }

    /// Processes a pong. Returns the ping that it answers, if this node sent that one to the same
    /// server.
    pub fn answered(&mut self, nonce: u32, from: usize, now: Time) -> Option<PendingPing> {
        let (ping, number) = *self.in_flight.get(&nonce).filter(|(ping, _)| ping.to == from)?;
        self.in_flight.remove(&nonce);
        self.note_answer(from, ping.sent, now);

        let path = self.paths.entry(from).or_default();
        let skipped = path.last_answered.map_or(0, |last| number.saturating_sub(last + 1));
        update_loss(&mut path.loss, u32::try_from(skipped).unwrap_or(u32::MAX));
        path.last_answered = path.last_answered.max(Some(number));

        if path.loss < NEGLIGIBLE_LOSS {
            self.lossy.remove(&from);
        } else {
            self.lossy.insert(from);
        }
        Some(ping)
    }

    /// Notes that a server has answered a ping or another request, which was sent at `sent`.
    pub(crate) fn note_answer(&mut self, from: usize, sent: Time, now: Time) {
        let path = self.paths.entry(from).or_default();
        path.last_pong = Some(now);
        if path.outage.on_answer(sent, now) {
            RoundTrip::update(&mut path.round_trip, now.since(sent));
            RoundTrip::update(&mut self.overall, now.since(sent));
        }
    }

    /// Forgets pings older than `timeout`.
    pub fn give_up(&mut self, timeout: Duration, now: Time) {
        while let Some((sent, nonce)) = self.order.front().copied()
            && now.since(sent) > timeout
        {
            self.order.pop_front();
            self.in_flight.remove(&nonce);
        }
    }

    /// Returns the running estimate of the round trip to a server; none before its first answer.
    #[must_use]
    pub fn round_trip(&self, server: usize) -> Option<Duration> {
        Some(self.measured(server)?.smoothed)
    }

    pub(crate) fn measured(&self, server: usize) -> Option<RoundTrip> {
        self.paths.get(&server)?.round_trip
    }

    /// Returns the round trip by the answers of all servers.
    pub(crate) const fn overall(&self) -> Option<RoundTrip> {
        self.overall
    }

    /// Notes that a member is down or has left. The silence until its next pong counts neither as
    /// loss nor as a round trip.
    pub fn gone(&mut self, server: usize) {
        if let Some(path) = self.paths.get_mut(&server) {
            path.outage.begin();
            path.last_answered = None;
            path.last_pong = None;
        }
    }

    /// Remaps the indices for a new config. Pings to servers that are gone, or because of them, are
    /// forgotten.
    pub fn reindex(&mut self, to: &IndexMap) {
        let Self { in_flight, order: _, paths, lossy, overall: _ } = self;
        let pings = std::mem::take(in_flight).into_iter();
        *in_flight = pings
            .filter_map(|(nonce, (ping, number))| Some((nonce, (ping.reindexed(to)?, number))))
            .collect();
        to.map_of_servers(paths);
        to.set_of_servers(lossy);
    }

    /// Returns the number of pings in flight.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns when the last pong of a server came.
    #[must_use]
    pub fn last_pong(&self, server: usize) -> Option<Time> {
        self.paths.get(&server)?.last_pong
    }

    /// Returns the estimated round-trip loss to a server, from 0 to 1.
    #[must_use]
    pub fn loss(&self, server: usize) -> f64 {
        self.paths.get(&server).map_or(0.0, |path| path.loss)
    }

    /// Returns the servers to which the loss is not negligible, with the estimate.
    pub fn losses(&self) -> impl Iterator<Item = (usize, f64)> {
        self.lossy.iter().map(|server| (*server, self.loss(*server)))
    }

    /// Forgets pings in flight and old pongs, because after a stall they prove nothing.
    pub fn forget(&mut self) {
        self.in_flight.clear();
        self.order.clear();
        for path in self.paths.values_mut() {
            path.last_answered = None;
            path.last_pong = None;
        }
    }
}

/// Updates a loss estimate for a response that followed `lost` unanswered probes. A longer series
/// than [`MAX_CONSECUTIVE_LOSSES`] was an outage, and does not count as loss.
pub(crate) fn update_loss(loss: &mut f64, lost: u32) {
    let lost = if lost <= MAX_CONSECUTIVE_LOSSES { lost } else { 0 };
    for sample in std::iter::repeat_n(1.0, lost as usize).chain([0.0]) {
        *loss += (sample - *loss) * LOSS_EWMA_WEIGHT;
    }
}

/// Returns how many pings in a row must be lost to rule out random loss: the smallest `m` with `p^m
/// <= MAX_FALSE_POSITIVE_RATE`, where `p` is the round-trip `loss` with a margin. The result is
/// between `at_least` and `MAX_CASE_PINGS`.
#[must_use]
pub fn pings_needed(loss: f64, at_least: u32) -> u32 {
    if loss < NEGLIGIBLE_LOSS {
        return at_least;
    }
    reached!("case: window stretched by loss");

    // The estimate lags behind a growing loss, so it gets a margin.
    let assumed = (loss * 1.1 + 0.03).min(0.9);
    let needed = (MAX_FALSE_POSITIVE_RATE.ln() / assumed.ln()).ceil();
    (needed as u32).clamp(at_least, limits::MAX_CASE_PINGS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_stretches_with_the_loss() {
        assert_eq!(pings_needed(0.0, 8), 8);
        let table: Vec<_> =
            [0.05, 0.19, 0.36, 0.51, 0.64, 0.75, 1.0].map(|loss| pings_needed(loss, 8)).into();
        assert_eq!(table, [8, 10, 17, 27, 45, 89, 96]);
    }

    #[test]
    fn requests_that_have_waited_for_the_end_of_a_cut_measure_no_round_trip() {
        let mut pings = PingTracker::default();
        let answer = |pings: &mut PingTracker, sent, now| {
            pings.note_answer(0, Time::from_millis(sent), Time::from_millis(now));
            pings.measured(0).unwrap().expected().as_millis()
        };
        assert_eq!(answer(&mut pings, 0, 1), 1);

        pings.gone(0);
        assert_eq!(answer(&mut pings, 1_000, 4_000), 1);
        assert_eq!(answer(&mut pings, 4_000, 4_001), 1);
        assert_eq!(answer(&mut pings, 2_000, 4_500), 1, "TCP has repeated it even later");

        // A path that has become so slow that its server is declared down again and again.
        pings.gone(0);
        assert_eq!(answer(&mut pings, 10_000, 12_000), 1);
        pings.gone(0);
        assert_eq!(answer(&mut pings, 12_000, 14_000), 2_000);
    }

    #[test]
    fn a_dead_peer_is_not_a_bad_path() {
        let mut pings = PingTracker::default();
        let at = Time::from_millis;
        let mut now = 0;
        let mut nonce = 0;
        let mut ping = |pings: &mut PingTracker, answer: bool| {
            now += 10;
            nonce += 1;
            pings.sent(nonce, PendingPing { to: 0, sent: at(now), purpose: PingPurpose::Probe });
            if answer {
                assert!(pings.answered(nonce, 0, at(now + 1)).is_some());
            }
            pings.give_up(Duration::from_millis(15), at(now));
        };
        // Silence before the first pong, a long one, and one after a verdict are no loss.
        for silence in [20, 100, 20] {
            for _ in 0..silence {
                ping(&mut pings, false);
            }
            ping(&mut pings, true);
            assert!(pings.loss(0) < 0.01, "{silence}: {}", pings.loss(0));
            pings.gone(0);
        }
        ping(&mut pings, true);
        for n in 0..200 {
            ping(&mut pings, n % 2 == 0);
        }
        assert!((0.35..0.65).contains(&pings.loss(0)), "{}", pings.loss(0));
        assert!(pings.answered(nonce, 0, at(now)).is_some(), "late is better than never");
        assert!(pings.answered(nonce, 0, at(now)).is_none(), "but it counts once");
    }
}
