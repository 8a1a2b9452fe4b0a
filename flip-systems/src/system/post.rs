//! `post` hooks. A system's other hooks run for each item, but its `post` hook runs once after this
//! server has acquired or released a batch of items, and gets all changes since its last run.

use std::sync::Arc;

use flip_core::PostCall;

use crate::system::HookFuture;

/// The code behind a name that a system's config key `post` can have.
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

/// The `post` hook of one system, with the config that `Post::run` gets. The registry of handlers
/// creates it when it opens the system.
pub(crate) struct SystemPostHook {
    pub(crate) system: flip_core::config::System,
    pub(crate) post: Arc<dyn Post>,
}
