//! Sweeps that compare the causes and levels which flip reports with the truth.

use std::ops::Range;

use flip_core::sim::{StoryOutcome, run_story};

use crate::attempt::catch_panic;
use crate::figures::side_by_side;
use crate::seeds::{list_failures, replay_report};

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
pub fn sweep_story(seeds: Range<u64>, jobs: usize) -> (String, bool) {
    let count = seeds.end - seeds.start;
    let outcomes = side_by_side(count, jobs, |n| attempt(seeds.start + n, false));
    let sum = |of: fn(&StoryOutcome) -> usize| outcomes.iter().map(of).sum::<usize>();
    let (moves, levels, shared) = (sum(|it| it.moves), sum(|it| it.levels), sum(|it| it.shared_faults));
    let (text, failed) = list_failures(seeds, outcomes.into_iter().map(|outcome| outcome.failure));

    let verdict = if failed == 0 { "ok" } else { "FAILED" };
    let judged = format!("{moves} causes, {levels} levels, {shared} items in shared faults");
    (format!("{text}{verdict}: {count} seeds, {judged}, {failed} failed"), failed == 0)
}

/// Returns the timeline of one seed, and whether flip has always told the truth.
#[must_use]
pub fn replay_story(seed: u64) -> (String, bool) {
    let StoryOutcome { timeline, failure, .. } = attempt(seed, true);
    replay_report(&timeline, failure.as_deref())
}
