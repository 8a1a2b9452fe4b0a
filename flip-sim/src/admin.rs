//! Clusters that somebody mends who knows nothing but what flip says.

use std::fmt::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, PoisonError};

use flip_core::sim::planted::{Bug, plant};
use flip_core::sim::{AdminCase, AdminOutcome, AdminTally};

use crate::seeds::Seeds;

/// Runs a case. A panic is a broken promise.
pub(crate) fn attempt(case: &AdminCase) -> Result<AdminOutcome, String> {
    catch_unwind(AssertUnwindSafe(|| case.run())).map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string)).unwrap_or_default()
    })
}

/// Runs the cases of these seeds.
#[must_use]
pub fn mended(seeds: &Seeds, bug: Option<Bug>) -> AdminTally {
    let all = Mutex::new(AdminTally::default());
    seeds.run_while(|seed| {
        plant(bug);
        let outcome = attempt(&AdminCase::draw(seed));
        all.lock().unwrap_or_else(PoisonError::into_inner).add(seed, outcome);
        true
    });
    all.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Tells the story of one seed, with the accidents that its failure needs. Returns whether it kept
/// all promises.
#[must_use]
pub fn story(seed: u64) -> (String, bool) {
    let mut case = AdminCase::draw(seed);
    let mut outcome = attempt(&case);
    if let Some(first) = outcome.as_ref().ok().and_then(|outcome| outcome.violations.first()) {
        case = case.shrink(first.promise);
        outcome = attempt(&case);
    }
    match outcome {
        Ok(outcome) => {
            let mut text = outcome.story.join("\n");
            for broken in &outcome.violations {
                let _ = write!(text, "\nBROKEN {} at {}: {}", broken.promise, broken.at, broken.what);
            }
            (text + "\n", outcome.violations.is_empty())
        }
        Err(panic) => (format!("{:?}\npanic: {panic}\n", case.accidents), false),
    }
}
