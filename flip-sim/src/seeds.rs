//! Runs the seeds of a sweep, and reports those that failed.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::progress::Progress;

/// How many failed seeds are listed.
const MAX_LISTED_SEEDS: usize = 20;

/// The seeds of a sweep.
#[derive(Clone, Copy)]
pub struct Seeds {
    /// The first seed.
    pub from: u64,
    /// When the sweep ends.
    pub limit: Limit,
    /// The number of threads.
    pub jobs: usize,
}

/// The end of a sweep.
#[derive(Clone, Copy)]
pub enum Limit {
    /// After so many seeds.
    Count(u64),
    /// No seed begins after this time.
    Time(Duration),
}

impl Seeds {
    /// Calls `run` for one seed after the other, on all threads, until it returns false.
    pub(crate) fn run_while(&self, run: impl Fn(u64) -> bool + Sync) {
        let (begun, taken) = (Instant::now(), AtomicU64::new(0));
        let next_seed = || {
            // The clock is asked first, so that the seeds that run have no gap.
            if matches!(self.limit, Limit::Time(time) if begun.elapsed() >= time) {
                return None;
            }
            let earlier = taken.fetch_add(1, Ordering::Relaxed);
            self.count().is_none_or(|count| earlier < count).then_some(self.from + earlier)
        };

        std::thread::scope(|scope| {
            for _ in 0..self.jobs.max(1) {
                scope.spawn(|| while next_seed().is_some_and(&run) {});
            }
        });
    }

    /// Runs all seeds, and returns their outcomes.
    pub(crate) fn run<T: Send>(&self, run: impl Fn(u64) -> T + Sync) -> Outcomes<T> {
        let outcomes = Mutex::new(BTreeMap::new());
        let progress = Progress::new("seeds", self.count());
        self.run_while(|seed| {
            let outcome = run(seed);
            let mut outcomes = outcomes.lock().expect("no thread panics with it");
            outcomes.insert(seed, outcome);
            progress.show(outcomes.len() as u64, 0);
            true
        });

        progress.clear();
        Outcomes { from: self.from, by_seed: outcomes.into_inner().expect("all threads have ended") }
    }

    pub(crate) const fn count(&self) -> Option<u64> {
        match self.limit {
            Limit::Count(count) => Some(count),
            Limit::Time(_) => None,
        }
    }
}

/// The outcomes of the seeds that were run. It is displayed as their range.
pub(crate) struct Outcomes<T> {
    from: u64,
    pub(crate) by_seed: BTreeMap<u64, T>,
}

impl<T> Outcomes<T> {
    pub(crate) fn sum(&self, count: impl Fn(&T) -> usize) -> usize {
        self.by_seed.values().map(count).sum()
    }

    /// Lists the first failed seeds, one on each line, and counts all of them.
    pub(crate) fn list_failures(&self, failure: impl Fn(&T) -> Option<&str>) -> (String, usize) {
        let failures = self.by_seed.iter().filter_map(|(seed, outcome)| Some((seed, failure(outcome)?)));
        let failures: Vec<_> = failures.collect();

        let mut text = String::new();
        for (seed, what) in failures.iter().take(MAX_LISTED_SEEDS) {
            let _ = writeln!(text, "  --seed {seed}: {what}");
        }
        (text, failures.len())
    }
}

impl<T> fmt::Display for Outcomes<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} seeds from {}", self.by_seed.len(), self.from)
    }
}

/// Returns the timeline of a seed with its verdict, and whether the seed has passed.
pub(crate) fn replay_report(timeline: &[String], failure: Option<&str>) -> (String, bool) {
    let verdict = failure.map_or_else(|| "ok".to_owned(), |what| format!("FAILED: {what}"));
    (format!("{}\n{verdict}", timeline.join("\n")), failure.is_none())
}
