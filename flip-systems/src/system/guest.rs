//! Runs the systems and `post` hooks that a program has registered, as *guests* of the node.
//!
//! Their hooks are tasks of the program's runtime, so a hook that blocks costs no lease. A panic is
//! a failure of that one call.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use flip_core::config::{Item, System as Spec};
use flip_core::internal::text::one_line;
use flip_core::{Lifetime, PostCall};
use flip_runtime::internal::{catch_async_panic, catch_panic};
use flip_runtime::os::lock;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::post::Post;
use super::token::{fencing_token, with_token};
use super::{Context, HookFuture, ObserveFuture, System, SystemAssignment};

/// Returns the error of a call that has panicked with this message.
pub(crate) fn panic_error(message: &str) -> String {
    format!("panicked: {}", one_line(message))
}

/// Runs `work` as a task of the program's runtime. Dropping the future aborts the task.
async fn run_on<T: Send + 'static>(
    runtime: Handle,
    work: impl Future<Output = Result<T, String>> + Send + 'static,
) -> Result<T, String> {
    let mut task = JoinSet::new();
    task.spawn_on(with_token(fencing_token(), catch_async_panic(work)), &runtime);

    match task.join_next().await {
        Some(Ok(result)) => result.map_err(|message| panic_error(&message))?,
        _ => Err("the program's runtime has shut down".to_owned()),
    }
}

pub(crate) struct GuestSystem {
    /// None once it is dropped.
    system: Option<Arc<dyn System>>,
    runtime: Handle,
    /// A lock for each item, which its running hook has. An aborted task ends only at its next
    /// `await`, and the next hook must not begin before that.
    turns: Mutex<BTreeMap<usize, Arc<tokio::sync::Mutex<()>>>>,
}

type Hook = fn(&dyn System, usize, &Context) -> HookFuture;

impl GuestSystem {
    pub(crate) fn new(system: Arc<dyn System>, runtime: Handle) -> Self {
        Self { system: Some(system), runtime, turns: Mutex::default() }
    }

    fn system(&self) -> Arc<dyn System> {
        self.system.clone().expect("only `drop` takes it")
    }

    fn run_hook(&self, hook: Hook, item: usize, context: Context) -> HookFuture {
        let (system, turn) = (self.system(), Arc::clone(lock(&self.turns).entry(item).or_default()));
        Box::pin(run_on(self.runtime.clone(), async move {
            let _turn = turn.lock().await;
            hook(&*system, item, &context).await
        }))
    }

    /// Calls a method for which the node waits. Returns none if it has panicked.
    fn call<T>(&self, method: &str, call: impl FnOnce(&dyn System) -> T) -> Option<T> {
        let _runtime = self.runtime.enter();
        let result = catch_panic(|| call(&*self.system()));
        result.inspect_err(|message| tracing::error!("`{method}` of a system {}", panic_error(message))).ok()
    }
}

impl System for GuestSystem {
    fn alive(&self, item: usize, context: &Context) -> HookFuture {
        self.run_hook(|system, item, context| system.alive(item, context), item, *context)
    }

    fn down(&self, item: usize, context: &Context) -> HookFuture {
        self.run_hook(|system, item, context| system.down(item, context), item, *context)
    }

    fn announce(&self, item: usize, context: &Context) -> HookFuture {
        self.run_hook(|system, item, context| system.announce(item, context), item, *context)
    }

    fn observe(&self) -> ObserveFuture {
        let system = self.system();
        Box::pin(run_on(self.runtime.clone(), async move { system.observe().await }))
    }

    fn refresh(&self, items: &[usize], lifetime: Lifetime) -> Vec<usize> {
        // After a panic, no lifetime counts as extended.
        self.call("refresh", |system| system.refresh(items, lifetime)).unwrap_or_else(|| items.to_vec())
    }

    fn hush(&self, item: usize) {
        self.call("hush", |system| system.hush(item));
    }

    fn look(&self, item: usize) {
        self.call("look", |system| system.look(item));
    }

    fn forget(&self, item: usize) {
        lock(&self.turns).remove(&item);
        self.call("forget", |system| system.forget(item));
    }

    fn configure(&self, assigned: &SystemAssignment<'_>, items: &[(usize, &Item)]) {
        self.call("configure", |system| system.configure(assigned, items));
    }

    fn heard(&self, from: usize, topic: u8, data: &[u8]) {
        self.call("heard", |system| system.heard(from, topic, data));
    }
}

impl Drop for GuestSystem {
    fn drop(&mut self) {
        let _runtime = self.runtime.enter();
        if let Err(message) = catch_panic(|| drop(self.system.take())) {
            tracing::error!("`drop` of a system {}", panic_error(&message));
        }
    }
}

pub(crate) struct GuestPost {
    pub(crate) post: Arc<dyn Post>,
    pub(crate) runtime: Handle,
}

impl Post for GuestPost {
    fn run(&self, system: &Spec, call: &PostCall) -> HookFuture {
        let (post, system, call) = (Arc::clone(&self.post), system.clone(), call.clone());
        Box::pin(run_on(self.runtime.clone(), async move { post.run(&system, &call).await }))
    }
}
