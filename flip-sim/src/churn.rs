//! Sweeps of clusters whose members come and go.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use flip_core::sim::planted::ChurnBug;
use flip_core::sim::{ChurnCase, ChurnOutcome};

use crate::attempt::catch_panic;
use crate::excuses::Excuses;
use crate::seeds::Seeds;

/// How many seeds are listed for each broken promise.
const MAX_LISTED_SEEDS: usize = 12;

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

/// Runs the cases of these seeds; with `legacy`, under rule R9. Returns a report, and whether all
/// promises held.
#[must_use]
pub fn sweep_churn(seeds: &Seeds, legacy: bool) -> (String, bool) {
    let outcomes = seeds.run(|seed| attempt(&draw(seed, legacy), false));

    let mut excuses = Excuses::default();
    let mut longest_gap = Duration::ZERO;
    let mut failures: BTreeMap<&str, Vec<(u64, &str)>> = BTreeMap::new();
    for (&seed, (outcome, broken)) in &outcomes.by_seed {
        outcome.excuses.iter().for_each(|by| excuses.add(by, Duration::ZERO));
        longest_gap = longest_gap.max(outcome.longest_gap);
        if let Some((promise, what)) = broken {
            failures.entry(promise).or_default().push((seed, what));
        }
    }

    let mut text = String::new();
    for (promise, seeds) in &failures {
        let _ = writeln!(text, "FAILED {promise} in {} seeds", seeds.len());
        for (seed, what) in seeds.iter().take(MAX_LISTED_SEEDS) {
            let _ = writeln!(text, "  --seed {seed}: {what}");
        }
    }

    // A sweep of no seeds proves nothing.
    let failed: usize = failures.values().map(Vec::len).sum();
    let fine = !outcomes.by_seed.is_empty() && failed == 0;
    let verdict = if fine { "ok" } else { "FAILED" };
    let sets = outcomes.sum(|(outcome, _)| outcome.sets);
    let lost_disks = outcomes.sum(|(outcome, _)| outcome.lost_disks);
    let _ = write!(
        text,
        "{excuses}{verdict}: {outcomes}, {failed} failed, {sets} voter sets, {lost_disks} lost disks, longest gap of a \
         replacement {} ms",
        longest_gap.as_millis()
    );
    (text, fine)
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
