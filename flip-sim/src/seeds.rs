//! The parts of a report that the modes share whose seeds end at their first failure.

use std::fmt::Write;
use std::ops::Range;

/// How many failed seeds are listed.
const MAX_LISTED_SEEDS: usize = 20;

/// Lists the first failed seeds, one on each line, and counts all of them. `failures` has one entry
/// for each seed.
pub(crate) fn list_failures(
    seeds: Range<u64>,
    failures: impl Iterator<Item = Option<String>>,
) -> (String, usize) {
    let failures: Vec<_> = seeds.zip(failures).filter_map(|(seed, what)| Some((seed, what?))).collect();

    let mut text = String::new();
    for (seed, what) in failures.iter().take(MAX_LISTED_SEEDS) {
        let _ = writeln!(text, "  --seed {seed}: {what}");
    }
    (text, failures.len())
}

/// Returns the timeline of a seed with its verdict, and whether the seed has passed.
pub(crate) fn replay_report(timeline: &[String], failure: Option<&str>) -> (String, bool) {
    let verdict = failure.map_or_else(|| "ok".to_owned(), |what| format!("FAILED: {what}"));
    (format!("{}\n{verdict}", timeline.join("\n")), failure.is_none())
}
