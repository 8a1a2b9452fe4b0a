//! The probe schedule of a full mesh: the two servers of each pair take turns to ping each other.
//!
//! ```text
//!  ping sent                 ─▶ the peer's turn, an interval later; if it is late, this node pings
//!  ping received             ─▶ this node's turn, an interval later
//!  two received within half  ─▶ the peer may not be getting the pongs, so this node pings it at
//!  an interval                  once
//! ```
//!
//! A ping proves to its receiver that the sender is alive, and the pong proves the same in the
//! other direction. So one ping in each interval is enough for both.
//!
//! This file only computes times. `probing` sends the pings and sets the timers.

use std::time::Duration;

use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;

/// The bounds for how late a peer's ping may be before this node pings instead, without the round
/// trip.
const MARGIN_BOUNDS: (Duration, Duration) = (Duration::from_micros(1500), Duration::from_millis(10));

/// The turns of one node with all others.
#[derive(Debug, Default)]
pub(crate) struct ProbeSchedule {
    peers: SortedMap<usize, PeerProbeState>,
}

/// The turns with one peer.
#[derive(Clone, Copy, Debug, Default)]
struct PeerProbeState {
    /// When one of the two last pinged the other.
    last_ping: Time,
    /// When the newest ping of the peer arrived.
    last_received: Option<Time>,
    /// When this node sent the oldest ping that still waits for its pong or its timeout.
    oldest_unanswered: Option<Time>,
}

/// The timing of the probes between this node and one peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProbeTiming {
    /// Time between two pings, whichever of the two sends them.
    pub(crate) interval: Duration,
    /// Time between a ping and its pong.
    pub(crate) round_trip: Duration,
    /// True if this node comes before the peer in the list of servers. This breaks the tie if both
    /// ping at once: this node then sends the next ping.
    pub(crate) goes_first: bool,
}

/// The timers to set after this node has pinged a peer.
pub(crate) struct ProbeTimers {
    /// When this node pings again if the peer does not take its turn.
    pub(crate) next_ping_at: Time,
    /// False if the timeout of an earlier ping is still running.
    pub(crate) needs_timeout: bool,
}

impl ProbeTiming {
    /// Returns how late a ping of the peer may be. The two servers of a pair wait for different
    /// multiples of this margin, so that they do not keep pinging at the same moment. The next ping
    /// is due one interval after the last one, plus:
    ///
    /// ```text
    ///                        after a received ping    after its own ping
    ///  the node goes first   nothing                  2 margins
    ///  the other node        half a margin            1 margin
    /// ```
    fn margin(self) -> Duration {
        let (least, most) = MARGIN_BOUNDS;
        (self.interval / 16).clamp(least, most) + self.round_trip.min(self.interval / 4)
    }
}

impl ProbeSchedule {
    /// Records that one of the two pings the other.
    fn record_ping(&mut self, server: usize, now: Time) -> &mut PeerProbeState {
        let peer = self.peers.entry(server).or_default();
        peer.last_ping = now;
        peer
    }

    /// Records that this node pings a peer.
    pub(crate) fn on_ping_sent(&mut self, server: usize, timing: ProbeTiming, now: Time) -> ProbeTimers {
        let peer = self.record_ping(server, now);
        let needs_timeout = peer.oldest_unanswered.is_none();
        peer.oldest_unanswered.get_or_insert(now);

        let grace = if timing.goes_first { timing.margin() * 2 } else { timing.margin() };
        ProbeTimers { next_ping_at: now + timing.interval + grace, needs_timeout }
    }

    /// Takes the send time of the oldest ping that waits for its pong.
    pub(crate) fn take_oldest_unanswered(&mut self, server: usize) -> Option<Time> {
        self.peers.get_mut(&server)?.oldest_unanswered.take()
    }

    /// Records that a peer answered a ping that was sent at `sent`. Returns true if its timeout can
    /// be cancelled.
    pub(crate) fn on_pong(&mut self, server: usize, sent: Time) -> bool {
        let Some(peer) = self.peers.get_mut(&server) else { return false };
        peer.oldest_unanswered.take_if(|oldest| *oldest <= sent).is_some()
    }

    /// Records that a peer pings this node. `answered_ping_at` is the send time of this node's
    /// newest ping that the peer has answered. Returns when this node pings next; none if the peer
    /// has never answered, which leaves the scheduled ping as it is.
    pub(crate) fn on_ping_received(
        &mut self,
        server: usize,
        timing: ProbeTiming,
        answered_ping_at: Option<Time>,
        now: Time,
    ) -> Option<Time> {
        let ProbeTiming { interval, goes_first, .. } = timing;
        let peer = self.record_ping(server, now);
        let previous_ping = peer.last_received.replace(now);
        let answered_ping_at = answered_ping_at?;

        let awaits_pong = peer.oldest_unanswered.is_some();
        let grace = if goes_first { Duration::ZERO } else { timing.margin() / 2 };
        let due = now + interval + grace - self.stagger_offset(server, interval, now);
        if awaits_pong {
            // A ping of this node is under way, so none is sent at once: two nodes that answered
            // each ping with another ping would never stop.
            return Some(due);
        }

        // A peer that pings twice within half an interval may not be getting the pongs. This node
        // checks that at once, unless the peer has answered within that time.
        let is_early = previous_ping.is_some_and(|previous| now.since(previous) < interval / 2);
        if is_early && now.since(answered_ping_at) > interval / 2 {
            return Some(now);
        }
        // A peer that pings but does not answer must still be pinged at least every two intervals.
        Some(due.min(answered_ping_at + interval * 2 + timing.margin() * 3).max(now))
    }

    /// Returns how much earlier than an interval after this ping the next one is sent. This spreads
    /// the probes of all peers over the interval, so that the first ping that a dead peer misses is
    /// sent sooner.
    fn stagger_offset(&self, server: usize, interval: Duration, now: Time) -> Duration {
        // The shortest and the longest time since a turn with another peer, within an interval.
        let mut gap_before = interval;
        let mut longest_ago = Duration::ZERO;
        for (other, peer) in &self.peers {
            let ago = now.since(peer.last_ping);
            if *other != server && ago < interval {
                gap_before = gap_before.min(ago);
                longest_ago = longest_ago.max(ago);
            }
        }

        // The peer whose turn was longest ago comes next.
        let gap_after = interval - longest_ago;
        // This turn moves earlier only if the gap before it is more than twice the gap after it,
        // and only by a small step.
        (gap_before.saturating_sub(gap_after * 2) / 4).min(interval / 16)
    }

    /// Remaps positions after a config change.
    pub(crate) fn reindex(&mut self, to: &IndexMap) {
        to.map_of_servers(&mut self.peers);
    }

    /// Forgets all outstanding pings after a stall. Returns the peers that had one.
    pub(crate) fn clear_unanswered(&mut self) -> Vec<usize> {
        let mut servers = Vec::new();
        for (server, peer) in self.peers.iter_mut() {
            if peer.oldest_unanswered.is_some() {
                peer.oldest_unanswered = None;
                servers.push(*server);
            }
        }
        servers
    }

    /// Forgets all turns.
    pub(crate) fn clear(&mut self) {
        self.peers.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const I: Duration = Duration::from_millis(200);

    const fn timing(first: bool) -> ProbeTiming {
        ProbeTiming { interval: I, round_trip: Duration::from_millis(1), goes_first: first }
    }

    fn at(millis: u64) -> Time {
        Time::from_millis(millis)
    }

    /// Simulates two servers whose datagrams take a millisecond, and lists who pings in two
    /// seconds.
    #[test]
    fn two_servers_need_one_ping_in_an_interval() {
        let mut both = [ProbeSchedule::default(), ProbeSchedule::default()];
        let mut due = [at(1000), at(1000)];
        let mut answered_ping_at = [at(900); 2];
        let mut pings = Vec::new();
        for now in (1000..3000).map(at) {
            for me in 0..2 {
                if due[me] > now {
                    continue;
                }
                pings.push(me);
                due[me] = both[me].on_ping_sent(1 - me, timing(me == 0), now).next_ping_at;
                both[me].take_oldest_unanswered(1 - me);
                answered_ping_at[me] = now;
                let (other, arrived) = (1 - me, now + Duration::from_millis(1));
                due[other] = both[other]
                    .on_ping_received(me, timing(other == 0), Some(answered_ping_at[other]), arrived)
                    .unwrap();
            }
        }
        assert!((10..=12).contains(&pings.len()), "{pings:?}");
        assert!(pings[2..].windows(2).all(|two| two[0] != two[1]), "they take turns: {pings:?}");
    }

    #[test]
    fn a_peer_that_pings_twice_in_quick_succession_is_pinged_at_once() {
        let mut turns = ProbeSchedule::default();
        let answered_ping_at = Some(at(1000));
        assert!(turns.on_ping_received(1, timing(true), answered_ping_at, at(1200)) > Some(at(1350)));
        assert_eq!(turns.on_ping_received(1, timing(true), answered_ping_at, at(1250)), Some(at(1250)));
        turns.on_ping_sent(1, timing(true), at(1250));
        let next = turns.on_ping_received(1, timing(true), answered_ping_at, at(1260));
        assert!(next > Some(at(1400)), "once: the answer is still to come");
    }

    #[test]
    fn a_peer_that_only_pings_is_pinged_after_two_intervals() {
        let mut turns = ProbeSchedule::default();
        for now in [1100, 1300, 1500] {
            let next = turns.on_ping_received(1, timing(false), Some(at(1000)), at(now)).unwrap();
            assert!(next <= at(1450).max(at(now)), "{now}: {next}");
        }
    }
}
