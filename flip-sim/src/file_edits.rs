//! Sweeps in which an admin edits config files.

use std::fmt::Write;
use std::ops::Range;

use flip_core::sim::{FileEditOutcome, run_file_edits};

use crate::attempt::catch_panic;
use crate::figures::side_by_side;

/// How many failed seeds are listed.
const MAX_LISTED_SEEDS: usize = 20;

/// Runs a seed. A panic counts as a failure.
fn attempt(seed: u64, with_timeline: bool) -> FileEditOutcome {
    catch_panic(|| run_file_edits(seed, with_timeline))
        .unwrap_or_else(|what| FileEditOutcome { failure: Some(what), ..FileEditOutcome::default() })
}

/// Runs these seeds. Returns a report, and whether each cluster ran what was asked for.
#[must_use]
pub fn sweep_file_edits(seeds: Range<u64>, jobs: usize) -> (String, bool) {
    let count = seeds.end - seeds.start;
    let outcomes = side_by_side(count, jobs, |n| attempt(seeds.start + n, false));
    let comparisons: usize = outcomes.iter().map(|outcome| outcome.comparisons).sum();
    let refused = outcomes.iter().filter(|outcome| outcome.refusals > 0).count();
    let failures = seeds.zip(outcomes).filter_map(|(seed, outcome)| Some((seed, outcome.failure?)));
    let failures: Vec<_> = failures.collect();

    let mut text = String::new();
    for (seed, what) in failures.iter().take(MAX_LISTED_SEEDS) {
        let _ = writeln!(text, "  --seed {seed}: {what}");
    }
    let _ =
        writeln!(text, "excused in {refused} seeds: a file came again or out of order, and needed --replace");

    let verdict = if failures.is_empty() { "ok" } else { "FAILED" };
    let _ = write!(text, "{verdict}: {count} seeds, {comparisons} comparisons, {} failed", failures.len());
    (text, failures.is_empty())
}

/// Returns the timeline of one seed, and whether its cluster ran what was asked for.
#[must_use]
pub fn replay_file_edits(seed: u64) -> (String, bool) {
    let FileEditOutcome { timeline, failure, .. } = attempt(seed, true);
    let verdict = failure.as_ref().map_or_else(|| "ok".to_owned(), |what| format!("FAILED: {what}"));
    (format!("{}\n{verdict}", timeline.join("\n")), failure.is_none())
}
