//! Lets a script's hook tell the event loop when it wants its next call, as after `flip.later`.
//!
//! The result of a hook has no room for that, so the delay travels in a task-local variable. The
//! loop runs each hook inside `collect`, and the hook calls `request`.

use std::cell::Cell;
use std::time::Duration;

tokio::task_local!(static DELAY: Cell<Option<Duration>>);

/// Sets the delay of the running hook. Returns false if no event loop has started that hook, so
/// that nobody would act on the delay.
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
