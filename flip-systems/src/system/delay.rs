//! Lets a script's hook tell the event loop when it wants its next call. For example, a script that
//! waits for a cloud provider ends with `flip.later(500)`, to be called again in 500 ms.
//!
//! The result of a hook has no room for that, so the delay travels in a task-local variable. The
//! loop runs each hook inside `collect`, and the hook calls `request`.

use std::cell::Cell;
use std::time::Duration;

tokio::task_local!(static DELAY: Cell<Option<Duration>>);

/// Returns whether an event loop has started the running hook, and will act on a delay.
#[cfg(feature = "lua")]
pub(crate) fn is_collected() -> bool {
    DELAY.try_with(|_| ()).is_ok()
}

/// Sets the delay of the running hook. It has no effect outside of `collect`.
#[cfg(feature = "lua")]
pub(crate) fn request(delay: Option<Duration>) {
    let _ = DELAY.try_with(|requested| requested.set(delay));
}

/// Runs a hook. Returns its result, and the delay that it has requested.
pub(crate) async fn collect<F: Future>(hook: F) -> (F::Output, Option<Duration>) {
    let with_delay = async {
        let result = hook.await;
        (result, DELAY.with(Cell::get))
    };
    DELAY.scope(Cell::default(), with_delay).await
}
