//! Runs a case and catches its panics.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

use flip_core::Time;
use flip_core::sim::{SimCase, SimOutcome, SimProtocol, Violation, run_with};

/// The outcome of a run; `Err` has the message of a panic, and its place.
pub type Attempt = Result<SimOutcome, String>;

thread_local! {
    static SAID: RefCell<Option<String>> = const { RefCell::new(None) };
    static LISTENS: RefCell<bool> = const { RefCell::new(false) };
}

/// Runs a case. A panic of the core is a failure of the case, not of the sweep. Every hundredth
/// seed runs twice, and both runs must be the same (P12).
///
/// # Errors
/// The message of a panic, and its place.
pub fn attempt(protocol: SimProtocol, case: &SimCase, timeline: bool) -> Attempt {
    let mut outcome = once(protocol, case, timeline)?;
    if case.seed.is_multiple_of(100) && once(protocol, case, false)?.trace != outcome.trace {
        let what = "a second run of the same case was another one".to_owned();
        outcome.violations.push(Violation { promise: "P12", at: Time::ZERO, what });
    }
    Ok(outcome)
}

fn once(protocol: SimProtocol, case: &SimCase, timeline: bool) -> Attempt {
    catch_panic(|| run_with(protocol, case, timeline))
}

/// Returns the result of a run, or the message of its panic with the place.
pub(crate) fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    listen();
    LISTENS.set(true);
    let result = catch_unwind(AssertUnwindSafe(run));
    LISTENS.set(false);
    result.map_err(|_| SAID.take().unwrap_or_else(|| "a panic without words".to_owned()))
}

/// Keeps the panics of runs for the report. Others are printed as usual.
fn listen() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if LISTENS.with(|listens| *listens.borrow()) {
                SAID.set(Some(info.to_string().replace('\n', " ")));
            } else {
                before(info);
            }
        }));
    });
}
