//! Sweeps of workloads under an orchestrator.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use flip_core::Time;
use flip_core::sim::{Disruption, OrchestratorCase, OrchestratorOutcome, Violation};

use crate::attempt::catch_panic;
use crate::excuses::Excuses;
use crate::seeds::Seeds;

/// How many seeds are listed for each combination of broken promises.
const MAX_LISTED_SEEDS: usize = 12;

/// Runs a case. A panic counts as a broken promise.
fn attempt(case: &OrchestratorCase, with_timeline: bool) -> OrchestratorOutcome {
    catch_panic(|| case.run(with_timeline)).unwrap_or_else(|what| {
        let mut outcome = OrchestratorOutcome::default();
        outcome.violations.push(Violation { promise: "panic", at: Time::ZERO, what });
        outcome
    })
}

fn broken_promises(outcome: &OrchestratorOutcome) -> Vec<&'static str> {
    let mut promises: Vec<_> = outcome.violations.iter().map(|broken| broken.promise).collect();
    promises.sort_unstable();
    promises
}

/// Runs the cases of these seeds. Returns a report, and whether all promises held.
#[must_use]
pub fn sweep_orchestrator(seeds: &Seeds, left_out: &[Disruption]) -> (String, bool) {
    let outcomes = seeds.run(|seed| attempt(&OrchestratorCase::draw(seed, left_out), false));

    let mut excuses = Excuses::default();
    let mut failures: BTreeMap<Vec<&str>, Vec<(u64, &str)>> = BTreeMap::new();
    for (&seed, outcome) in &outcomes.by_seed {
        outcome.excuses.iter().for_each(|by| excuses.add(by, Duration::ZERO));
        if let Some(first) = outcome.violations.first() {
            failures.entry(broken_promises(outcome)).or_default().push((seed, &first.what));
        }
    }

    let mut text = String::new();
    for (promises, seeds) in &failures {
        let _ = writeln!(text, "FAILED {} in {} seeds", promises.join(", "), seeds.len());
        for (seed, what) in seeds.iter().take(MAX_LISTED_SEEDS) {
            let _ = writeln!(text, "  --seed {seed}: {what}");
        }
    }
    if !left_out.is_empty() {
        let _ = writeln!(text, "left out: {left_out:?}");
    }

    // A sweep of no seeds proves nothing.
    let failed: usize = failures.values().map(Vec::len).sum();
    let fine = !outcomes.by_seed.is_empty() && failed == 0;
    let verdict = if fine { "ok" } else { "FAILED" };
    (format!("{text}{excuses}{verdict}: {outcomes}, {failed} failed"), fine)
}

/// Returns the timeline of one seed, with the steps that its failure needs, and whether all
/// promises held.
#[must_use]
pub fn replay_orchestrator(seed: u64, left_out: &[Disruption]) -> (String, bool) {
    let mut case = OrchestratorCase::draw(seed, left_out);
    let broken = broken_promises(&attempt(&case, false));
    if !broken.is_empty() {
        case = case.shrink(|shorter| broken_promises(&attempt(shorter, false)) == broken);
    }

    let outcome = attempt(&case, true);
    let mut text = format!("{case:?}\n{}", outcome.timeline.join("\n"));
    for Violation { promise, what, .. } in &outcome.violations {
        let _ = write!(text, "\nFAILED {promise}: {what}");
    }
    (text, broken.is_empty())
}
