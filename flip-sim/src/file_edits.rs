//! Sweeps in which an admin edits config files.

use std::fmt::Write;
use std::ops::Range;

use flip_core::sim::{FileEditOutcome, TypoCount, run_file_edits_counting_typos};

use crate::attempt::catch_panic;
use crate::figures::side_by_side;
use crate::seeds::{list_failures, replay_report};

/// Runs a seed. A panic counts as a failure.
fn attempt(seed: u64, with_timeline: bool) -> (FileEditOutcome, TypoCount) {
    catch_panic(|| run_file_edits_counting_typos(seed, with_timeline)).unwrap_or_else(|what| {
        (FileEditOutcome { failure: Some(what), ..FileEditOutcome::default() }, TypoCount::default())
    })
}

/// Runs these seeds. Returns a report, and whether each cluster ran what was asked for.
#[must_use]
pub fn sweep_file_edits(seeds: Range<u64>, jobs: usize) -> (String, bool) {
    let count = seeds.end - seeds.start;
    let (outcomes, typos): (Vec<_>, Vec<_>) =
        side_by_side(count, jobs, |n| attempt(seeds.start + n, false)).into_iter().unzip();
    let comparisons: usize = outcomes.iter().map(|outcome| outcome.comparisons).sum();
    let refused_typos: usize = typos.iter().map(|typos| typos.refused).sum();
    let typos: usize = typos.iter().map(|typos| typos.made).sum();
    let refused = outcomes.iter().filter(|outcome| outcome.refusals > 0).count();
    let (mut text, failed) = list_failures(seeds, outcomes.into_iter().map(|outcome| outcome.failure));

    let _ =
        writeln!(text, "excused in {refused} seeds: a file came again or out of order, and needed --replace");

    let verdict = if failed == 0 { "ok" } else { "FAILED" };
    let _ = write!(
        text,
        "{verdict}: {count} seeds, {comparisons} comparisons, {typos} typos ({refused_typos} refused), {failed} failed"
    );
    (text, failed == 0)
}

/// Returns the timeline of one seed, and whether its cluster ran what was asked for.
#[must_use]
pub fn replay_file_edits(seed: u64) -> (String, bool) {
    let (FileEditOutcome { timeline, failure, .. }, _) = attempt(seed, true);
    replay_report(&timeline, failure.as_deref())
}
