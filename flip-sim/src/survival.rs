//! Sweeps that test the claim of the level `ok`.

use flip_core::sim::{SurvivalOutcome, run_survival};

use crate::attempt::catch_panic;
use crate::seeds::{Seeds, replay_report};

/// Runs a seed. A panic counts as a failure.
fn attempt(seed: u64, with_timeline: bool) -> SurvivalOutcome {
    catch_panic(|| run_survival(seed, with_timeline))
        .unwrap_or_else(|what| SurvivalOutcome { failure: Some(what), ..SurvivalOutcome::default() })
}

/// Runs these seeds. Returns a report, and whether all claims held.
#[must_use]
pub fn sweep_survival(seeds: &Seeds) -> (String, bool) {
    let outcomes = seeds.run(|seed| attempt(seed, false));
    let claims = outcomes.sum(|outcome| outcome.claims);
    let (text, failed) = outcomes.list_failures(|outcome| outcome.failure.as_deref());

    // A sweep without claims proves nothing.
    let fine = claims > 0 && failed == 0;
    let verdict = if fine { "ok" } else { "FAILED" };
    (format!("{text}{verdict}: {outcomes}, {claims} claims, {failed} failed"), fine)
}

/// Returns the timeline of one seed, and whether all claims held.
#[must_use]
pub fn replay_survival(seed: u64) -> (String, bool) {
    let SurvivalOutcome { timeline, failure, .. } = attempt(seed, true);
    replay_report(&timeline, failure.as_deref())
}
