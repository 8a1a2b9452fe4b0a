//! Finds clocks that break assumption A1: leases count on clocks that run within 1 % of real time.
//! No server has an exact clock to compare with, but a holder's renewals carry the reading of its
//! clock, and a voter reads its own. If the two run further apart than A1 allows for both, one of
//! them is wrong.
//!
//! Each renewal is late by its time on the way, so only the fastest of many counts. If the way
//! becomes longer for good, the difference jumps once. A wrong clock changes it all the time.

use std::collections::BTreeMap;
use std::time::Duration;

use super::MAX_CLOCK_DRIFT;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;

/// Renewals are compared over at least this time.
const SAMPLE_WINDOW: Duration = Duration::from_secs(10);
/// The fewest renewals in a span.
const MIN_SAMPLES_PER_WINDOW: u32 = 16;
/// Spans in a row that must be out of bounds: one more than a longer way can spoil.
const MIN_DRIFTING_WINDOWS: u32 = 3;

/// Compares the clocks of holders with the own one.
#[derive(Debug, Default)]
pub struct ClockDriftMonitor {
    peers: BTreeMap<usize, PeerClock>,
}

#[derive(Debug)]
struct PeerClock {
    session: u64,
    /// The fastest renewals of the last two spans, the older one first.
    previous: [Option<ClockSample>; 2],
    window_start: Time,
    last_sample_at: Time,
    samples: u32,
    fastest: ClockSample,
    /// How many spans in a row were out of bounds.
    drifting_windows: u32,
    /// How fast its clock is, in parts per million. None if that is within bounds.
    ppm: Option<i64>,
}

#[derive(Clone, Copy, Debug)]
struct ClockSample {
    at: Time,
    /// How far this clock is ahead of the other one, in nanoseconds.
    ahead: i128,
}

impl ClockDriftMonitor {
    /// Handles a renewal that a server sent when its clock read `sent`. Returns how many parts per
    /// million that clock is faster than this one, if that has just been found to be more than A1
    /// allows for both.
    pub fn record_sample(&mut self, server: usize, session: u64, sent: u64, now: Time) -> Option<i64> {
        let ahead = i128::from(now.as_nanos()) - i128::from(sent);
        let sample = ClockSample { at: now, ahead };
        let new = || PeerClock {
            session,
            previous: [None; 2],
            window_start: now,
            last_sample_at: now,
            samples: 0,
            fastest: sample,
            drifting_windows: 0,
            ppm: None,
        };
        let watched = self.peers.entry(server).or_insert_with(new);
        if watched.session != session {
            *watched = new();
        }
        watched.samples += 1;
        watched.last_sample_at = now;
        if ahead < watched.fastest.ahead {
            watched.fastest = sample;
        }
        if watched.samples < MIN_SAMPLES_PER_WINDOW || now.since(watched.window_start) < SAMPLE_WINDOW {
            return None;
        }
        let known = watched.ppm.is_some();
        watched.end_window();
        (watched.samples, watched.window_start, watched.fastest) = (0, now, sample);
        watched.ppm.filter(|_| !known)
    }

    /// Servers whose clocks differ too much, and how many parts per million they are fast. A server
    /// that was not heard for long is left out: its clock may have been repaired.
    pub fn out(&self, now: Time) -> impl Iterator<Item = (usize, i64)> + '_ {
        let heard = move |watched: &PeerClock| now.since(watched.last_sample_at) < SAMPLE_WINDOW * 6;
        self.peers.iter().filter(move |(_, watched)| heard(watched)).filter_map(|(n, w)| Some((*n, w.ppm?)))
    }

    /// Goes on under another config.
    pub fn reindex(&mut self, to: &IndexMap) {
        let Self { peers: watched } = self;
        to.by_server(watched);
    }
}

impl PeerClock {
    /// Compares a span with the one before the last, so that at least a whole span lies between the
    /// two.
    fn end_window(&mut self) {
        let [old, last] = self.previous;
        self.previous = [last, Some(self.fastest)];
        let Some(old) = old else { return };
        let passed = i128::from(self.fastest.at.as_nanos()) - i128::from(old.at.as_nanos());
        let fast = (old.ahead - self.fastest.ahead) * 1_000_000 / passed.max(1);
        let fast = i64::try_from(fast).unwrap_or(i64::MAX);
        // Both clocks may be off by `MAX_CLOCK_DRIFT` in opposite directions, and the slow one measures the
        // fast.
        let most = (2.0 * MAX_CLOCK_DRIFT / (1.0 - MAX_CLOCK_DRIFT) * 1e6) as i64;
        self.drifting_windows = if fast.abs() > most { self.drifting_windows + 1 } else { 0 };
        self.ppm = (self.drifting_windows >= MIN_DRIFTING_WINDOWS).then_some(fast);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds renewals twice a second for `seconds`, from a clock that is fast by `ppm`, each `way`
    /// ms on the way. Returns the reports: second and parts per million.
    fn watch(seconds: u64, ppm: i64, way: impl Fn(u64) -> u64) -> Vec<(u64, i64)> {
        let mut clocks = ClockDriftMonitor::default();
        let (mut told, mut end) = (Vec::new(), Time::ZERO);
        for n in 0..seconds * 2 {
            let now = 1_000_000 + n * 500;
            let read = 77_000_000_000 + (n * 500) as i64 * (1_000_000 + ppm);
            let now = Time::from_millis(now + way(n));
            told.extend(clocks.record_sample(1, 5, read as u64, now).map(|ppm| (n / 2, ppm)));
            end = now;
        }
        assert_eq!(clocks.out(end).next().is_some(), !told.is_empty());
        assert_eq!(clocks.out(end + SAMPLE_WINDOW * 6).next(), None, "nobody knows any more");
        told
    }

    #[test]
    fn a_clock_that_breaks_a1_is_found_within_a_minute_and_told_once() {
        for ppm in [-100_000, -25_000, 25_000, 100_000] {
            let told = watch(300, ppm, |n| n * 7919 % 40);
            assert_eq!(told.len(), 1, "{ppm}: {told:?}");
            let (after, found) = told[0];
            assert!(after <= 60 && (found - ppm).abs() < 5_000, "{ppm}: {told:?}");
        }
    }

    #[test]
    fn what_a1_allows_and_ways_that_become_longer_are_no_alarm() {
        for ppm in [-19_000, 0, 19_000, 20_100] {
            let way = if ppm > 20_000 { 1 } else { 40 };
            assert_eq!(watch(300, ppm, |n| n * 7919 % way), [], "{ppm}");
        }
        for longer in [300, 5_000] {
            assert_eq!(watch(300, 0, |n| if n > 100 { longer } else { 0 }), []);
            assert_eq!(watch(300, 0, |n| if n < 100 { longer } else { 0 }), []);
        }
    }

    #[test]
    fn another_life_is_looked_at_anew() {
        let mut clocks = ClockDriftMonitor::default();
        for n in 0..1000_u64 {
            let now = Time::from_millis(n * 500);
            // Each life begins with another reading and ends before its clock can be judged.
            let told = clocks.record_sample(1, n / 60, now.as_nanos() * 2, now);
            assert_eq!(told, None);
        }
    }
}
