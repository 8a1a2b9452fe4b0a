//! Counts what became of many clusters.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::AdminOutcome;

/// The number of kinds of failures that are described.
const MAX_FAILURE_KINDS: usize = 12;

/// The results of many cases.
#[derive(Debug, Default)]
pub struct AdminTally {
    /// The number of cases.
    pub seeds: u64,
    /// How many cases needed how many steps.
    steps: BTreeMap<usize, u64>,
    /// Cases that lost something, and those in which a hint had warned of it.
    lost: (u64, u64),
    failures: BTreeMap<String, FailureKind>,
}

/// Failures that differ only in names.
#[derive(Debug)]
struct FailureKind {
    count: u64,
    seed: u64,
    /// What happened with that seed.
    story: Vec<String>,
}

/// Returns a failure without the names in it, which differ from case to case.
fn kind(promise: &str, what: &str) -> String {
    let word = |word: &str| {
        let name = word.trim_matches(|letter: char| !letter.is_alphanumeric());
        let is_name = name.len() == 1 || name.chars().any(|letter| letter.is_ascii_digit());
        if is_name { word.replace(name, "_") } else { word.to_owned() }
    };
    let words: Vec<_> = what.split(' ').map(word).collect();
    format!("{promise}: {}", words.join(" "))
}

impl AdminTally {
    /// Adds the outcome of a seed, or the text of a panic.
    pub fn add(&mut self, seed: u64, outcome: Result<AdminOutcome, String>) {
        self.seeds += 1;
        let failure = match outcome {
            Ok(outcome) => {
                *self.steps.entry(outcome.steps).or_default() += 1;
                self.lost.0 += u64::from(!outcome.lost.is_empty());
                self.lost.1 += u64::from(!outcome.lost.is_empty() && outcome.said);
                outcome.violations.first().map(|first| (kind(first.promise, &first.what), outcome.story))
            }
            Err(panic) => Some((kind("panic", &panic), Vec::new())),
        };
        if let Some((kind, story)) = failure {
            self.failures.entry(kind).or_insert(FailureKind { count: 0, seed, story }).count += 1;
        }
    }

    /// Returns the number of cases that broke a promise.
    #[must_use]
    pub fn failed(&self) -> u64 {
        self.failures.values().map(|kind| kind.count).sum()
    }

    /// Describes the results.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = String::new();
        let mut kinds: Vec<_> = self.failures.iter().collect();
        kinds.sort_by_key(|(_, failures)| std::cmp::Reverse(failures.count));
        // Writing to a string does not fail.
        for (kind, FailureKind { count, seed, story }) in kinds.iter().take(MAX_FAILURE_KINDS) {
            let _ = writeln!(text, "{count:>5} times, as with seed {seed}: {kind}");
            for line in story {
                let _ = writeln!(text, "            {line}");
            }
        }
        if kinds.len() > MAX_FAILURE_KINDS {
            let _ = writeln!(text, "      and {} more kinds", kinds.len() - MAX_FAILURE_KINDS);
        }
        // Clusters that were well by themselves needed no admin.
        let needed: Vec<_> = self.steps.iter().filter(|(steps, _)| **steps > 0).collect();
        let all: u64 = needed.iter().map(|(_, count)| **count).sum();
        let mut before = 0;
        let median = needed.iter().find(|(_, count)| {
            before += **count;
            before * 2 >= all
        });
        let most = needed.last().map_or(0, |(steps, _)| **steps);
        let _ = writeln!(
            text,
            "{} clusters: {all} needed an admin, with {} steps in the median and {most} at most; \
             {} lost something, and a hint had said so in {}; {} dead ends and other broken promises",
            self.seeds,
            median.map_or(0, |(steps, _)| **steps),
            self.lost.0,
            self.lost.1,
            self.failed(),
        );
        text
    }
}
