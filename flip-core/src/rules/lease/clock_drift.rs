//! Detects clock drift beyond assumption A1 (every clock runs within 1 % of real time), on which
//! leases rely. The result is only a warning for the operator.
//!
//! No server has a reference clock. But each renewal of a lease carries the time at which its
//! holder (the *peer*) sent it, and the voter computes:
//!
//! ```text
//!  offset = local receive time - peer send time
//!  drift  = (earlier offset - later offset) / local time between the two
//! ```
//!
//! A positive drift means that the peer's clock is faster. If the drift exceeds what A1 allows, one
//! of the two clocks is wrong.
//!
//! The offset includes the network delay. So samples are grouped into windows of at least 10 s, and
//! only the lowest offset of each window counts, which is that of its fastest renewal. Each window
//! is compared with the one two before it, because the samples of adjacent windows may be only a
//! moment apart.
//!
//! A lasting change of the delay distorts two comparisons, whereas drift shows in all. So drift is
//! reported only after three in a row that have the same sign:
//!
//! ```text
//!  window          1    2    3    4    5
//!  delay           low  low  high high high
//!  compared with             1    2    3
//!  distorted                 yes  yes  no
//! ```
//!
//! A delay that keeps growing distorts more of them. But it is less than the round trip, so a
//! change of the offset counts only as far as it exceeds that.

use std::time::Duration;

use super::MAX_CLOCK_DRIFT;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;

/// Renewals are compared over at least this time.
const SAMPLE_WINDOW: Duration = Duration::from_secs(10);
/// The fewest renewals in a window.
const MIN_SAMPLES_PER_WINDOW: u32 = 16;
/// Consecutive windows that must be out of bounds: one more than a change of the network delay can
/// distort.
const MIN_DRIFTING_WINDOWS: u32 = 3;

/// How long the drift of a server is reported after its last renewal.
const RESULT_TTL: Duration = SAMPLE_WINDOW.saturating_mul(6);

/// Compares the clocks of holders with the local clock.
#[derive(Debug, Default)]
pub struct ClockDriftMonitor {
    peers: SortedMap<usize, PeerClock>,
}

#[derive(Debug)]
struct PeerClock {
    /// Identifies the peer's process. The times of different processes cannot be compared.
    session: u64,
    /// The fastest renewals of the last two windows, the older one first.
    earlier_windows: [Option<ClockSample>; 2],
    window_start: Time,
    last_sample_at: Time,
    window_samples: u32,
    /// The sample with the lowest offset in the present window.
    fastest: ClockSample,
    /// How many windows in a row were out of bounds, in the direction of `was_faster`.
    drifting_windows: u32,
    was_faster: bool,
    /// By how many parts per million the peer's clock is faster than the local one. None if that is
    /// within bounds.
    excess_drift_ppm: Option<i64>,
}

#[derive(Clone, Copy, Debug)]
struct ClockSample {
    at: Time,
    /// The offset in nanoseconds: local receive time - peer send time.
    offset_ns: i128,
    /// The round trip to the peer at that time; zero if it is unknown.
    round_trip: Duration,
}

impl ClockDriftMonitor {
    /// Records a renewal that `server` sent when its clock read `sent`. If this sample first shows
    /// more drift than A1 allows, returns by how many parts per million that server's clock is
    /// faster than the local one.
    pub fn record_sample(&mut self, server: usize, session: u64, sent: u64, now: Time) -> Option<i64> {
        self.record_delayed_sample(server, session, sent, Duration::ZERO, now)
    }

    /// Like [`Self::record_sample`], for a server whose round trip is known.
    pub(crate) fn record_delayed_sample(
        &mut self,
        server: usize,
        session: u64,
        sent: u64,
        round_trip: Duration,
        now: Time,
    ) -> Option<i64> {
        let offset_ns = i128::from(now.as_nanos()) - i128::from(sent);
        let sample = ClockSample { at: now, offset_ns, round_trip };
        let peer = self.peers.entry(server).or_insert_with(|| PeerClock::new(session, sample));
        if peer.session != session {
            *peer = PeerClock::new(session, sample);
        }

        peer.window_samples += 1;
        peer.last_sample_at = now;
        if offset_ns < peer.fastest.offset_ns {
            peer.fastest = sample;
        }
        if peer.window_samples < MIN_SAMPLES_PER_WINDOW || now.since(peer.window_start) < SAMPLE_WINDOW {
            return None;
        }

        let was_reported = peer.excess_drift_ppm.is_some();
        peer.end_window();
        peer.begin_window(sample);
        if was_reported { None } else { peer.excess_drift_ppm }
    }

    /// Returns the servers whose clocks are out of bounds, each with the parts per million by which
    /// it is fast. A server that has sent no renewal for a minute is left out: its clock may have
    /// been repaired.
    pub fn out(&self, now: Time) -> impl Iterator<Item = (usize, i64)> + '_ {
        let recent = self.peers.iter().filter(move |(_, peer)| now.since(peer.last_sample_at) < RESULT_TTL);
        recent.filter_map(|(server, peer)| Some((*server, peer.excess_drift_ppm?)))
    }

    /// Remaps positions after a config change.
    pub fn reindex(&mut self, to: &IndexMap) {
        let Self { peers } = self;
        to.map_of_servers(peers);
    }
}

impl PeerClock {
    const fn new(session: u64, first: ClockSample) -> Self {
        Self {
            session,
            earlier_windows: [None; 2],
            window_start: first.at,
            last_sample_at: first.at,
            window_samples: 0,
            fastest: first,
            drifting_windows: 0,
            was_faster: false,
            excess_drift_ppm: None,
        }
    }

    const fn begin_window(&mut self, first: ClockSample) {
        self.window_samples = 0;
        self.window_start = first.at;
        self.fastest = first;
    }

    /// Compares the window that ends with the one two before it, so that at least a whole window
    /// lies between the two samples.
    fn end_window(&mut self) {
        let [old, last] = self.earlier_windows;
        self.earlier_windows = [last, Some(self.fastest)];
        let Some(old) = old else { return };

        let elapsed = i128::from(self.fastest.at.as_nanos()) - i128::from(old.at.as_nanos());
        let ppm = (old.offset_ns - self.fastest.offset_ns) * 1_000_000 / elapsed.max(1);
        let ppm = i64::try_from(ppm).unwrap_or(i64::MAX);

        // With ρ = `MAX_CLOCK_DRIFT`, the worst allowed case is a local clock at 1 - ρ and a peer
        // at 1 + ρ. The measured drift is then 2ρ / (1 - ρ).
        let allowed = 2.0 * MAX_CLOCK_DRIFT / (1.0 - MAX_CLOCK_DRIFT);
        let by_delay = old.round_trip.max(self.fastest.round_trip).as_nanos() as f64 / elapsed.max(1) as f64;
        let limit = ((allowed + by_delay) * 1e6) as i64;

        // A delay that rises and then falls distorts four comparisons, but two in each direction.
        if std::mem::replace(&mut self.was_faster, ppm > 0) != self.was_faster {
            self.drifting_windows = 0;
        }
        self.drifting_windows = if ppm.abs() > limit { self.drifting_windows + 1 } else { 0 };
        self.excess_drift_ppm = (self.drifting_windows >= MIN_DRIFTING_WINDOWS).then_some(ppm);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds renewals twice a second for `seconds`, from a clock that is fast by `ppm`, each
    /// delayed by `delay` ms. Returns the reports: second and parts per million.
    fn watch(seconds: u64, ppm: i64, delay: impl Fn(u64) -> u64) -> Vec<(u64, i64)> {
        let mut clocks = ClockDriftMonitor::default();
        let (mut reports, mut end) = (Vec::new(), Time::ZERO);
        for n in 0..seconds * 2 {
            let now = 1_000_000 + n * 500;
            let read = 77_000_000_000 + (n * 500) as i64 * (1_000_000 + ppm);
            let now = Time::from_millis(now + delay(n));
            reports.extend(clocks.record_sample(1, 5, read as u64, now).map(|ppm| (n / 2, ppm)));
            end = now;
        }
        assert_eq!(clocks.out(end).next().is_some(), !reports.is_empty());
        assert_eq!(clocks.out(end + SAMPLE_WINDOW * 6).next(), None, "nobody knows any more");
        reports
    }

    #[test]
    fn a_clock_that_breaks_a1_is_found_within_a_minute_and_reported_once() {
        for ppm in [-100_000, -25_000, 25_000, 100_000] {
            let reports = watch(300, ppm, |n| n * 7919 % 40);
            assert_eq!(reports.len(), 1, "{ppm}: {reports:?}");
            let (after, found) = reports[0];
            assert!(after <= 60 && (found - ppm).abs() < 5_000, "{ppm}: {reports:?}");
        }
    }

    #[test]
    fn allowed_drift_and_a_changed_network_delay_are_not_reported() {
        for ppm in [-19_000, 0, 19_000, 20_100] {
            let delay = if ppm > 20_000 { 1 } else { 40 };
            assert_eq!(watch(300, ppm, |n| n * 7919 % delay), [], "{ppm}");
        }
        for longer in [300, 5_000] {
            assert_eq!(watch(300, 0, |n| if n > 100 { longer } else { 0 }), []);
            assert_eq!(watch(300, 0, |n| if n < 100 { longer } else { 0 }), []);
        }
        for end in 110..170 {
            assert_eq!(watch(300, 0, |n| if (100..end).contains(&n) { 1_000 } else { 0 }), [], "{end}");
        }
    }

    #[test]
    fn a_new_session_starts_a_new_measurement() {
        let mut clocks = ClockDriftMonitor::default();
        for n in 0..1000_u64 {
            let now = Time::from_millis(n * 500);
            // Each session begins with another reading and ends before its clock can be judged.
            let reports = clocks.record_sample(1, n / 60, now.as_nanos() * 2, now);
            assert_eq!(reports, None);
        }
    }
}
