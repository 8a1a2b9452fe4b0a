//! Sweeps in which an admin edits config files.

use std::fmt::Write;

use flip_core::sim::{FileEditOutcome, TypoCount, run_file_edits_counting_typos};

use crate::attempt::catch_panic;
use crate::seeds::{Seeds, replay_report};

/// Runs a seed. A panic counts as a failure.
fn attempt(seed: u64, with_timeline: bool) -> (FileEditOutcome, TypoCount) {
    catch_panic(|| run_file_edits_counting_typos(seed, with_timeline)).unwrap_or_else(|what| {
        (FileEditOutcome { failure: Some(what), ..FileEditOutcome::default() }, TypoCount::default())
    })
}

/// Runs these seeds. Returns a report, and whether each cluster ran what was asked for.
#[must_use]
pub fn sweep_file_edits(seeds: &Seeds) -> (String, bool) {
    let outcomes = seeds.run(|seed| attempt(seed, false));
    let comparisons = outcomes.sum(|(outcome, _)| outcome.comparisons);
    let refused_typos = outcomes.sum(|(_, typos)| typos.refused);
    let typos = outcomes.sum(|(_, typos)| typos.made);
    let refused = outcomes.sum(|(outcome, _)| usize::from(outcome.refusals > 0));
    let (mut text, failed) = outcomes.list_failures(|(outcome, _)| outcome.failure.as_deref());

    let _ =
        writeln!(text, "excused in {refused} seeds: a file came again or out of order, and needed --replace");

    let verdict = if failed == 0 { "ok" } else { "FAILED" };
    let _ = write!(
        text,
        "{verdict}: {outcomes}, {comparisons} comparisons, {typos} typos ({refused_typos} refused), {failed} failed"
    );
    (text, failed == 0)
}

/// Returns the timeline of one seed, and whether its cluster ran what was asked for.
#[must_use]
pub fn replay_file_edits(seed: u64) -> (String, bool) {
    let (FileEditOutcome { timeline, failure, .. }, _) = attempt(seed, true);
    replay_report(&timeline, failure.as_deref())
}
