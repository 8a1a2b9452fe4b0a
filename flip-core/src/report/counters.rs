//! Numbers for metrics, about things that only the node itself sees: the messages inside encrypted
//! datagrams, round-trip times, and leases. The `Counters` only grow, whereas `QueueDepths` and
//! `VoterCount` are snapshots.

use std::time::Duration;

use crate::wire::message;

/// A number of messages or datagrams, and their length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficCounter {
    /// Number of messages or datagrams.
    pub count: u64,
    /// Their total length in bytes; for messages, before encryption.
    pub bytes: u64,
}

impl TrafficCounter {
    pub(crate) const fn add(&mut self, bytes: usize) {
        self.count += 1;
        self.bytes += bytes as u64;
    }
}

/// Messages by their kind on the wire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrafficByKind([TrafficCounter; message::KINDS]);

impl Default for TrafficByKind {
    fn default() -> Self {
        Self([TrafficCounter::default(); message::KINDS])
    }
}

impl TrafficByKind {
    /// Counts a message. Kinds of a newer version count as kind 0.
    pub(crate) fn add(&mut self, kind: u8, bytes: usize) {
        let at = if message::name(kind).is_some() { usize::from(kind) } else { 0 };
        if let Some(traffic) = self.0.get_mut(at) {
            traffic.add(bytes);
        }
    }

    /// Returns the traffic of every kind by its name. `other` is for kinds that this version does
    /// not know.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, TrafficCounter)> + '_ {
        let named = self.0.iter().enumerate().filter_map(|(kind, traffic)| {
            let name = message::name(u8::try_from(kind).ok()?)?;
            Some((name, *traffic))
        });
        std::iter::once(("other", self.0[0])).chain(named)
    }
}

/// Upper bounds of the buckets of round trips, in microseconds.
pub const RTT_BUCKETS_US: [u64; 15] = [
    50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000, 1_000_000,
    2_000_000,
];

/// The distribution of round trips.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RttHistogram {
    /// Number of round trips in each bucket of [`RTT_BUCKETS_US`], not cumulative. Longer ones are
    /// in no bucket.
    pub buckets: [u64; RTT_BUCKETS_US.len()],
    /// Number of all round trips.
    pub count: u64,
    /// Their sum in seconds.
    pub sum: f64,
}

impl RttHistogram {
    pub(crate) fn add(&mut self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        if let Some(at) = RTT_BUCKETS_US.iter().position(|bound| micros <= *bound) {
            self.buckets[at] += 1;
        }
        self.count += 1;
        self.sum += took.as_secs_f64();
    }
}

/// The results of lease claims.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseCounters {
    /// As a voter: claims of others that this node granted.
    pub granted: u64,
    /// As a voter: claims of others that this node refused.
    pub refused: u64,
    /// As a holder: claims of this node that voters granted.
    pub got: u64,
    /// As a holder: claims of this node that voters refused.
    pub denied: u64,
    /// As a holder: items that it had to release because their lease expired.
    pub expired: u64,
}

impl LeaseCounters {
    /// Returns each count as `(side, result, count)`. The two texts are the labels of its metric.
    #[doc(hidden)]
    #[must_use]
    pub const fn by_side_and_result(&self) -> [(&'static str, &'static str, u64); 5] {
        [
            ("voter", "granted", self.granted),
            ("voter", "refused", self.refused),
            ("holder", "granted", self.got),
            ("holder", "refused", self.denied),
            ("holder", "expired", self.expired),
        ]
    }
}

/// All counters of a node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Counters {
    /// Messages that the node sent.
    pub sent: TrafficByKind,
    /// Messages that it accepted. They came from members with a verified session.
    pub received: TrafficByKind,
    /// Datagrams that it accepted.
    pub datagrams: TrafficCounter,
    /// Round trips of its own pings.
    pub round_trips: RttHistogram,
    /// Results of claims.
    pub leases: LeaseCounters,
}

/// Current numbers of running and queued tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueDepths {
    /// Running hooks.
    pub hooks: usize,
    /// Items that wait for a hook to end.
    pub items: usize,
    /// Health checks that are due and wait for running ones.
    pub checks: usize,
}

/// The voters, as one member sees them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VoterCount {
    /// How many there are.
    pub all: usize,
    /// Those that answer.
    pub up: usize,
    /// True if a majority of the voters answers. A voter counts only if it still has the disk with
    /// which it became a voter.
    pub has_quorum: bool,
    /// True if no majority answers, although this member has had the time to hear it.
    pub is_isolated: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_a_name_and_is_counted_under_it() {
        let mut kinds = TrafficByKind::default();
        for kind in 0..=u8::MAX {
            kinds.add(kind, usize::from(kind));
        }
        let named: Vec<_> = kinds.iter().collect();
        let names: std::collections::BTreeSet<_> = named.iter().map(|(name, _)| *name).collect();
        assert_eq!(names.len(), named.len(), "no name twice");
        assert_eq!(named.iter().map(|(_, traffic)| traffic.count).sum::<u64>(), 256);
        let known = named.iter().filter(|(name, _)| *name != "other");
        assert!(known.clone().all(|(_, traffic)| traffic.count == 1), "{named:?}");
        assert_eq!(known.count(), 35);
    }

    #[test]
    fn round_trips_fall_into_buckets() {
        let mut trips = RttHistogram::default();
        for micros in [1, 50, 51, 2_000_000, 2_000_001] {
            trips.add(Duration::from_micros(micros));
        }
        assert_eq!((trips.buckets[0], trips.buckets[1], trips.buckets[14], trips.count), (2, 1, 1, 5));
        assert!((trips.sum - 4.000_103).abs() < 1e-9, "{}", trips.sum);
    }
}
