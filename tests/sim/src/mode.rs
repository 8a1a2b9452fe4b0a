//! The interface between a sweep and a kind of simulation, and the run and replay of one case.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::time::Duration;

use flip_core::Time;
use flip_core::sim::Violation;

/// How a case ended.
#[derive(Default)]
pub struct Report {
    /// The broken promises.
    pub violations: Vec<Violation>,
    /// The assumptions that have excused something, each with the longest overlap that it covered.
    pub excuses: BTreeMap<&'static str, Duration>,
    /// The number of events and judgements of each kind.
    pub counts: Vec<(&'static str, usize)>,
    /// One line for each notable event, if that was asked for.
    pub timeline: Vec<String>,
    /// A hash of all that happened, if the mode has one.
    pub digest: Option<u64>,
}

impl Report {
    /// Returns the promise that was broken first.
    #[must_use]
    pub fn broken_promise(&self) -> Option<&'static str> {
        self.violations.first().map(|first| first.promise)
    }
}

/// A kind of simulation.
pub trait Mode: Sync {
    /// All that a run depends on.
    type Case;

    /// Returns the case of a seed; none if the sweep skips it.
    fn draw(&self, seed: u64) -> Option<Self::Case>;

    /// Runs a case.
    fn run(&self, case: &Self::Case, with_timeline: bool) -> Report;

    /// Describes a case, above its timeline.
    fn describe(&self, _case: &Self::Case) -> String {
        String::new()
    }

    /// Returns a case without the faults that it does not need to break a promise.
    fn shrink(&self, case: Self::Case, _promise: &'static str) -> Self::Case {
        case
    }

    /// Returns whether a sweep of this mode has to reach a situation.
    fn should_reach(&self, _situation: &str) -> bool {
        false
    }

    /// Runs a case. A panic of the core is a failure of the case, not of the sweep.
    fn attempt(&self, case: &Self::Case, with_timeline: bool) -> Report {
        catch_panic(|| self.run(case, with_timeline)).unwrap_or_else(|what| Report {
            violations: vec![Violation { promise: "panic", at: Time::ZERO, what }],
            ..Report::default()
        })
    }

    /// Returns the promise that a case breaks first.
    fn broken_promise(&self, case: &Self::Case) -> Option<&'static str> {
        self.attempt(case, false).broken_promise()
    }

    /// Returns the timeline of a case with its verdict, and whether all promises held.
    fn replay(&self, case: &Self::Case) -> (String, bool) {
        let report = self.attempt(case, true);

        let mut text = self.describe(case);
        for line in &report.timeline {
            let _ = write!(text, "\n{line}");
        }
        for Violation { promise, what, .. } in &report.violations {
            let _ = write!(text, "\nFAILED {promise}: {what}");
        }
        if report.violations.is_empty() {
            text += "\nok: all promises held";
        }
        (text, report.violations.is_empty())
    }
}

thread_local! {
    static IS_CATCHING: Cell<bool> = const { Cell::new(false) };
    static LAST_PANIC: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Returns the result of a run, or the message of its panic with the place.
fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    // Only the hook learns the place. It prints other panics as usual.
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if IS_CATCHING.get() {
                LAST_PANIC.set(panic.to_string().replace('\n', " "));
            } else {
                print(panic);
            }
        }));
    });

    IS_CATCHING.set(true);
    let result = catch_unwind(AssertUnwindSafe(run));
    IS_CATCHING.set(false);
    result.map_err(|_| LAST_PANIC.take())
}
