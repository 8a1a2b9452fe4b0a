//! Sweeps that test the claim of the level `ok`.

use std::fmt::Write;
use std::ops::Range;

use flip_core::sim::{SurvivalOutcome, run_survival};

use crate::attempt::catch_panic;
use crate::figures::side_by_side;

/// How many failed seeds are listed.
const MAX_LISTED_SEEDS: usize = 20;

/// Runs a seed. A panic counts as a failure.
fn attempt(seed: u64, with_timeline: bool) -> SurvivalOutcome {
    catch_panic(|| run_survival(seed, with_timeline))
        .unwrap_or_else(|what| SurvivalOutcome { failure: Some(what), ..SurvivalOutcome::default() })
}

/// Runs these seeds. Returns a report, and whether all claims held.
#[must_use]
pub fn sweep_survival(seeds: Range<u64>, jobs: usize) -> (String, bool) {
    let count = seeds.end - seeds.start;
    let outcomes = side_by_side(count, jobs, |n| attempt(seeds.start + n, false));
    let claims: usize = outcomes.iter().map(|outcome| outcome.claims).sum();
    let failures = seeds.zip(outcomes).filter_map(|(seed, outcome)| Some((seed, outcome.failure?)));
    let failures: Vec<_> = failures.collect();

    let mut text = String::new();
    for (seed, what) in failures.iter().take(MAX_LISTED_SEEDS) {
        let _ = writeln!(text, "  --seed {seed}: {what}");
    }

    // A sweep without claims proves nothing.
    let fine = claims > 0 && failures.is_empty();
    let verdict = if fine { "ok" } else { "FAILED" };
    (format!("{text}{verdict}: {count} seeds, {claims} claims, {} failed", failures.len()), fine)
}

/// Returns the timeline of one seed, and whether all claims held.
#[must_use]
pub fn replay_survival(seed: u64) -> (String, bool) {
    let SurvivalOutcome { timeline, failure, .. } = attempt(seed, true);
    let verdict = failure.as_ref().map_or_else(|| "ok".to_owned(), |what| format!("FAILED: {what}"));
    (format!("{}\n{verdict}", timeline.join("\n")), failure.is_none())
}
