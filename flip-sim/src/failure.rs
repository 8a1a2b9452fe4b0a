//! Describes a failure so that a person can work on it: the promise, the command that replays it,
//! the few faults that it needs, and the events.

use std::fmt::Write;

use flip_core::sim::{SimCase, SimProtocol, shrink};

use crate::attempt::attempt;

/// The first broken promise of a case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The name of the promise, or "panic".
    pub promise: String,
    /// A description of what happened.
    pub what: String,
}

impl Failure {
    /// Runs a case and returns its failure, if there is one.
    #[must_use]
    pub fn of(protocol: SimProtocol, case: &SimCase) -> Option<Self> {
        match attempt(protocol, case, false) {
            Ok(outcome) => outcome
                .violations
                .first()
                .map(|first| Self { promise: first.promise.into(), what: first.what.clone() }),
            Err(panic) => Some(Self { promise: "panic".into(), what: panic }),
        }
    }
}

/// The maximum number of runs to shrink one case.
const BUDGET: u32 = 400;
/// The maximum number of lines that are shown of a timeline, from its end.
const LINES: usize = 120;

/// Describes a failing case in full. `replay` is the command that replays it.
#[must_use]
pub fn explain(protocol: SimProtocol, case: &SimCase, failure: &Failure, replay: &str) -> String {
    let same = |candidate: &SimCase| {
        Failure::of(protocol, candidate).is_some_and(|now| now.promise == failure.promise)
    };
    let small = shrink(case, same, BUDGET);
    let mut text = format!("FAILED {}: {}\n  replay: {replay}\n", failure.promise, failure.what);
    let _ = writeln!(
        text,
        "  shrunk from {} faults to {}: {} servers, {} items, {} s",
        case.faults.len(),
        small.faults.len(),
        small.plan.servers,
        small.plan.addresses.len() + small.plan.programs.len() + small.plan.replicated,
        small.plan.length_ms / 1000,
    );
    for timed in &small.faults {
        let _ = writeln!(text, "    {:>9.3} s  {:?}", timed.at_ms as f64 / 1000.0, timed.fault);
    }
    if let Ok(json) = serde_json::to_string(&small) {
        let _ = writeln!(text, "  for the corpus (flip-sim --case FILE replays it):\n    {json}");
    }
    if let Ok(outcome) = attempt(protocol, &small, true) {
        let skipped = outcome.timeline.len().saturating_sub(LINES);
        if skipped > 0 {
            let _ = writeln!(text, "  … {skipped} lines before …");
        }
        for line in &outcome.timeline[skipped..] {
            let _ = writeln!(text, "  {line}");
        }
    }
    text
}
