//! Carries the time after which a hook wants its next call from the hook to the event loop.

use std::cell::Cell;
use std::time::Duration;

tokio::task_local!(static DELAY: Cell<Option<Duration>>);

/// Passes a delay to the event loop. Returns false if the calling hook was not started by one.
#[cfg(feature = "lua")]
pub(crate) fn request(delay: Option<Duration>) -> bool {
    DELAY.try_with(|requested| requested.set(delay)).is_ok()
}

/// Runs a hook. Returns its result, and the delay that it has requested.
pub(crate) async fn collect<F: Future>(hook: F) -> (F::Output, Option<Duration>) {
    let with_delay = async {
        let result = hook.await;
        (result, DELAY.with(Cell::get))
    };
    DELAY.scope(Cell::default(), with_delay).await
}
