//! Sweeps that compare the causes and levels which flip reports with the truth.

use flip_core::sim::{StoryOutcome, run_story};

use crate::attempt::catch_panic;
use crate::seeds::{Seeds, replay_report};

/// Runs a seed. A panic counts as a failure.
fn attempt(seed: u64, with_timeline: bool) -> StoryOutcome {
    catch_panic(|| run_story(seed, with_timeline)).unwrap_or_else(|what| {
        let mut outcome = StoryOutcome::default();
        outcome.failure = Some(what);
        outcome
    })
}

/// Runs these seeds. Returns a report, and whether flip has always told the truth.
#[must_use]
pub fn sweep_story(seeds: &Seeds) -> (String, bool) {
    let outcomes = seeds.run(|seed| attempt(seed, false));
    let moves = outcomes.sum(|outcome| outcome.moves);
    let levels = outcomes.sum(|outcome| outcome.levels);
    let shared = outcomes.sum(|outcome| outcome.shared_faults);
    let (text, failed) = outcomes.list_failures(|outcome| outcome.failure.as_deref());

    let verdict = if failed == 0 { "ok" } else { "FAILED" };
    let judged = format!("{moves} causes, {levels} levels, {shared} items in shared faults");
    (format!("{text}{verdict}: {outcomes}, {judged}, {failed} failed"), failed == 0)
}

/// Returns the timeline of one seed, and whether flip has always told the truth.
#[must_use]
pub fn replay_story(seed: u64) -> (String, bool) {
    let StoryOutcome { timeline, failure, .. } = attempt(seed, true);
    replay_report(&timeline, failure.as_deref())
}
