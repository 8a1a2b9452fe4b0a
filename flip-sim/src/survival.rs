//! Sweeps that test the claim of the level `ok`.

use std::ops::Range;

use flip_core::sim::{SurvivalOutcome, run_survival};

use crate::attempt::catch_panic;
use crate::figures::side_by_side;
use crate::seeds::{list_failures, replay_report};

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
    let (text, failed) = list_failures(seeds, outcomes.into_iter().map(|outcome| outcome.failure));

    // A sweep without claims proves nothing.
    let fine = claims > 0 && failed == 0;
    let verdict = if fine { "ok" } else { "FAILED" };
    (format!("{text}{verdict}: {count} seeds, {claims} claims, {failed} failed"), fine)
}

/// Returns the timeline of one seed, and whether all claims held.
#[must_use]
pub fn replay_survival(seed: u64) -> (String, bool) {
    let SurvivalOutcome { timeline, failure, .. } = attempt(seed, true);
    replay_report(&timeline, failure.as_deref())
}
