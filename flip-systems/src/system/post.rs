//! `post` hooks: they run once after a whole plan is done, and get all its changes on this server.

use std::sync::Arc;

use flip_core::PostCall;

use crate::system::HookFuture;

/// The implementation of a name under `post`.
pub trait Post: Send + Sync {
    /// Runs once. The future does nothing before it is polled; `Err` carries one line for the
    /// operator.
    fn run(&self, system: &flip_core::config::System, call: &PostCall) -> HookFuture;
}

/// A function can be a `post` hook, too.
impl<F: Fn(&flip_core::config::System, &PostCall) -> HookFuture + Send + Sync> Post for F {
    fn run(&self, system: &flip_core::config::System, call: &PostCall) -> HookFuture {
        self(system, call)
    }
}

/// The `post` hook of one system.
pub(crate) struct SystemPostHook {
    pub(crate) system: flip_core::config::System,
    pub(crate) post: Arc<dyn Post>,
}
