//! The wrapper for a system with the setting `trial`, with which an operator tries flip beside
//! another failover tool. That tool still manages the items. flip decides and reports as usual, but
//! its decisions have no effect on this host.

use std::future::ready;
use std::sync::Arc;

use crate::system::{Context, HookFuture, ObserveFuture, System, SystemAssignment};

/// A system whose hooks do nothing. It still observes this host and reports what it finds.
pub(crate) struct TrialSystem(pub(crate) Arc<dyn System>);

fn noop_hook() -> HookFuture {
    Box::pin(ready(Ok(())))
}

impl System for TrialSystem {
    fn alive(&self, _: usize, _: &Context) -> HookFuture {
        noop_hook()
    }

    fn down(&self, _: usize, _: &Context) -> HookFuture {
        noop_hook()
    }

    fn observe(&self) -> ObserveFuture {
        self.0.observe()
    }

    fn forget(&self, item: usize) {
        self.0.forget(item);
    }

    fn configure(&self, assigned: &SystemAssignment<'_>, items: &[(usize, &flip_core::config::Item)]) {
        self.0.configure(assigned, items);
    }

    fn heard(&self, from: usize, topic: u8, data: &[u8]) {
        self.0.heard(from, topic, data);
    }
}
