//! Sweeps of clusters whose members come and go.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use flip_core::sim::planted::ChurnBug;
use flip_core::sim::{ChurnCase, ChurnOutcome};

use crate::attempt::catch_panic;
use crate::excuses::Excuses;

/// How many seeds are listed for each broken promise.
const MAX_LISTED_SEEDS: usize = 12;

/// The results of a sweep.
#[derive(Debug, Default)]
pub struct ChurnSummary {
    seeds: u64,
    sets: usize,
    lost_disks: usize,
    longest_gap: Duration,
    excuses: Excuses,
    /// By promise, the seeds that broke it and what was seen.
    failures: BTreeMap<&'static str, BTreeMap<u64, String>>,
}

impl ChurnSummary {
    /// Returns the number of seeds that failed.
    #[must_use]
    pub fn failed(&self) -> usize {
        self.failures.values().map(BTreeMap::len).sum()
    }

    /// Returns the failures, and a last line with the totals.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = String::new();
        for (promise, seeds) in &self.failures {
            let _ = writeln!(text, "FAILED {promise} in {} seeds", seeds.len());
            for (seed, what) in seeds.iter().take(MAX_LISTED_SEEDS) {
                let _ = writeln!(text, "  --seed {seed}: {what}");
            }
        }
        let Self { seeds, sets, lost_disks, excuses, .. } = self;
        let (failed, gap) = (self.failed(), self.longest_gap.as_millis());
        let verdict = if failed == 0 { "ok" } else { "FAILED" };
        format!(
            "{text}{excuses}{verdict}: {seeds} seeds, {failed} failed, {sets} voter sets, {lost_disks} lost disks, longest \
             gap of a replacement {gap} ms"
        )
    }
}

fn draw(seed: u64, legacy: bool) -> ChurnCase {
    let case = ChurnCase::draw(seed);
    if legacy { case.under_legacy_rule() } else { case }
}

/// Runs a case. Returns its outcome, and the first promise that it broke. A panic counts as one.
fn attempt(case: &ChurnCase, with_timeline: bool) -> (ChurnOutcome, Option<(&'static str, String)>) {
    match catch_panic(|| case.run(with_timeline)) {
        Ok(outcome) => {
            let broken = outcome.violations.first().map(|broken| (broken.promise, broken.what.clone()));
            (outcome, broken)
        }
        Err(panic) => (ChurnOutcome::default(), Some(("panic", panic))),
    }
}

/// Runs the cases of these seeds; with `legacy`, under rule R9.
pub fn sweep_churn(seeds: Range<u64>, jobs: usize, legacy: bool) -> ChurnSummary {
    let (next, all) = (AtomicU64::new(seeds.start), Mutex::new(ChurnSummary::default()));
    let work = || {
        let next_seed = || Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| seeds.contains(seed));
        while let Some(seed) = next_seed() {
            let (outcome, broken) = attempt(&draw(seed, legacy), false);
            let mut all = all.lock().unwrap_or_else(PoisonError::into_inner);
            all.seeds += 1;
            all.sets += outcome.sets;
            all.lost_disks += outcome.lost_disks;
            all.longest_gap = all.longest_gap.max(outcome.longest_gap);
            outcome.excuses.iter().for_each(|by| all.excuses.add(by, Duration::ZERO));
            if let Some((promise, what)) = broken {
                all.failures.entry(promise).or_default().insert(seed, what);
            }
        }
    };
    std::thread::scope(|scope| (0..jobs.max(1)).for_each(|_| drop(scope.spawn(work))));
    all.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the timeline of one seed, with the steps that its failure needs, and whether all
/// promises held.
#[must_use]
pub fn replay_churn(seed: u64, legacy: bool) -> (String, bool) {
    let mut case = draw(seed, legacy);
    if let (_, Some((promise, _))) = attempt(&case, false) {
        case = case.shrink(|shorter| attempt(shorter, false).1.is_some_and(|(broken, _)| broken == promise));
    }
    let (outcome, broken) = attempt(&case, true);
    (format!("{case:?}\n{}", outcome.timeline.join("\n")), broken.is_none())
}

/// How often the hunt runs each directed case.
const DIRECTED_SEEDS: u64 = 3;

/// Looks for each planted bug with the directed cases and up to `seeds` seeds. Returns a table, and
/// whether all were caught.
#[must_use]
pub fn hunt_churn(seeds: u64) -> (String, bool) {
    let mut table = String::from("| bug | what is wrong | caught by | after |\n| --- | --- | --- | ---: |\n");
    let mut all_caught = true;
    for bug in ChurnBug::ALL {
        let fails_by_bug = |(case, after): (ChurnCase, String)| {
            let (promise, _) = bug.with(|| attempt(&case, false)).1?;
            attempt(&case, false).1.is_none().then(|| format!("{promise} | {after}"))
        };
        let directed = (1..=DIRECTED_SEEDS).flat_map(ChurnCase::directed);
        let directed = directed.map(|case| (case, "a directed case".to_owned()));
        let drawn = (1..=seeds).map(|seed| (ChurnCase::draw(seed), format!("{seed} seeds")));
        let caught = directed.chain(drawn).find_map(fails_by_bug);
        all_caught &= caught.is_some();
        let caught = caught.unwrap_or_else(|| "**nothing** | escaped".to_owned());
        let _ = writeln!(table, "| {bug:?} | {} | {caught} |", bug.what());
    }
    (table, all_caught)
}
