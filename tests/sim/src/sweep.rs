//! Runs the seeds of a mode on all threads, and sums up what became of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flip_core::internal::sim::reached_situations;
use flip_core::sim::planted::{Bug, plant};
use flip_core::sim::{MARKS, Violation};

use crate::mode::{Mode, Report};
use crate::progress::Progress;

/// A sweep ends after so many failures, because they most likely have few causes.
const MAX_FAILURES: usize = 20;

/// The seeds of a sweep.
pub struct Sweep {
    /// The first seed.
    pub from: u64,
    /// When the sweep ends.
    pub limit: Limit,
    /// True if it has to reach all situations of its mode, and ends as soon as it has.
    pub must_reach_all: bool,
    /// The number of threads.
    pub jobs: usize,
    /// The bug to plant.
    pub bug: Option<Bug>,
}

/// The end of a sweep.
#[derive(Clone, Copy)]
pub enum Limit {
    /// After so many seeds.
    Count(u64),
    /// No seed begins after this time.
    Time(Duration),
}

/// The results of a sweep. They are displayed as a report, whose last line is the verdict.
#[derive(Default)]
pub struct Summary {
    /// The digest of each seed, if the mode has those.
    pub digests: BTreeMap<u64, u64>,
    from: u64,
    seeds: u64,
    /// The first violation, by seed.
    failures: BTreeMap<u64, Violation>,
    excuses: BTreeMap<&'static str, ExcuseUse>,
    counts: BTreeMap<&'static str, usize>,
    unreached: BTreeSet<&'static str>,
    took: Duration,
}

#[derive(Default)]
struct ExcuseUse {
    seeds: u64,
    longest_overlap: Duration,
}

impl Sweep {
    /// Runs the seeds.
    pub fn run(&self, mode: &impl Mode) -> Summary {
        let begun = Instant::now();
        let expected = MARKS.iter().copied().filter(|name| self.must_reach_all && mode.should_reach(name));
        let summary =
            Mutex::new(Summary { from: self.from, unreached: expected.collect(), ..Summary::default() });
        let progress = Progress::new("seeds", self.count());

        self.for_each_seed(|seed| {
            let Some(case) = mode.draw(seed) else { return true };
            // Each thread has its own planted bug.
            plant(self.bug);
            let report = mode.attempt(&case, false);

            let mut summary = summary.lock().expect("no thread panics with it");
            summary.add(seed, report);
            progress.show(summary.seeds, summary.failures.len());
            summary.failures.len() < MAX_FAILURES && !(self.must_reach_all && summary.unreached.is_empty())
        });

        progress.clear();
        Summary { took: begun.elapsed(), ..summary.into_inner().expect("all threads have ended") }
    }

    /// Calls `run` for one seed after the other, on all threads, until it returns false.
    fn for_each_seed(&self, run: impl Fn(u64) -> bool + Sync) {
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

    const fn count(&self) -> Option<u64> {
        match self.limit {
            Limit::Count(count) => Some(count),
            Limit::Time(_) => None,
        }
    }
}

impl Summary {
    /// Returns whether all promises held. A sweep in which nothing was judged proves nothing.
    #[must_use]
    pub fn has_passed(&self) -> bool {
        let has_judged = self.counts.values().any(|count| *count > 0);
        has_judged && self.failures.is_empty() && self.unreached.is_empty()
    }

    /// Adds the seed that this thread has just run.
    fn add(&mut self, seed: u64, report: Report) {
        self.seeds += 1;
        self.digests.extend(report.digest.map(|digest| (seed, digest)));
        self.failures.extend(report.violations.into_iter().next().map(|first| (seed, first)));

        for (name, count) in report.counts {
            *self.counts.entry(name).or_default() += count;
        }
        for (excuse, overlap) in report.excuses {
            let used = self.excuses.entry(excuse).or_default();
            used.seeds += 1;
            used.longest_overlap = used.longest_overlap.max(overlap);
        }
        for situation in reached_situations() {
            self.unreached.remove(situation);
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (seed, Violation { promise, what, .. }) in &self.failures {
            writeln!(f, "FAILED --seed {seed}: {promise}: {what}")?;
        }
        for situation in &self.unreached {
            writeln!(f, "never reached: {situation}")?;
        }
        for (excuse, ExcuseUse { seeds, longest_overlap }) in &self.excuses {
            write!(f, "excused in {seeds} seeds: {excuse}")?;
            if !longest_overlap.is_zero() {
                write!(f, ", longest overlap {:.3} s", longest_overlap.as_secs_f64())?;
            }
            writeln!(f)?;
        }

        let verdict = if self.has_passed() { "ok" } else { "FAILED" };
        let Self { seeds, from, took, failures, .. } = self;
        write!(f, "{verdict}: {seeds} seeds from {from} in {} s, {} failed", took.as_secs(), failures.len())?;
        self.counts.iter().try_for_each(|(name, count)| write!(f, ", {count} {name}"))
    }
}
