//! Tasks as items: each is a future that runs on the server where its item is placed. A program
//! gets such a system from `Registry::register_tasks`.
//!
//! The hook `alive` spawns the future. The hook `down` drops it, and so does the end of the node.
//! If the future returns or panics, it starts again after a pause. The node is told of each panic,
//! and gives the item to another server after `fall` of them.

use std::collections::BTreeMap;
use std::future::ready;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::config::ItemList;
use flip_core::id::ItemRef;
use flip_runtime::internal::catch_async_panic;
use flip_runtime::os::lock;
use serde_json::{Map, Value};
use tokio::task::{AbortHandle, JoinHandle};

use crate::system::guest::panic_error;
use crate::system::token::{fencing_token, with_token};
use crate::system::{Context, Drift, HookFuture, ObserveFuture, System, SystemAssignment, SystemReport};

/// The pause before a task that ended by itself is started again.
pub const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The item for which a task runs. [`fencing_token`] returns the token of its lease.
#[derive(Clone, Debug)]
pub struct Task {
    /// Name of the item, as in the config's `data`.
    pub item: String,
    /// Position of the item in that list. An item that is added later gets the next unused one.
    pub position: usize,
    /// The whole entry, if it is an object with more than a name.
    pub own: Option<Map<String, Value>>,
    /// Settings of the system: `config` of the cluster, then of the system, then of this server.
    pub config: Arc<Map<String, Value>>,
}

type TaskFuture = Pin<Box<dyn Future<Output = ()> + Send>>;
type TaskFactory = dyn Fn(Task) -> TaskFuture + Send + Sync;

/// Returns the function that opens each system of
/// [`Registry::register_tasks`](crate::flip::registry::Registry::register_tasks).
pub(crate) fn system_factory<F: Future<Output = ()> + Send + 'static>(
    make: impl Fn(Task) -> F + Send + Sync + 'static,
) -> impl Fn(&SystemAssignment<'_>, &Arc<Drift>) -> TaskSystem + Send + Sync + 'static {
    let factory: Arc<TaskFactory> = Arc::new(move |task| Box::pin(make(task)));
    move |assigned, drift| TaskSystem {
        position: assigned.position,
        items: assigned.system.items.clone(),
        config: Arc::new(assigned.system.config.clone()),
        factory: Arc::clone(&factory),
        drift: Arc::clone(drift),
        running: Arc::default(),
    }
}

pub(crate) struct TaskSystem {
    /// The number by which this system identifies itself in `drift`.
    position: usize,
    items: ItemList,
    config: Arc<Map<String, Value>>,
    factory: Arc<TaskFactory>,
    /// The queue for reporting to the node that a task has panicked.
    drift: Arc<Drift>,
    running: Arc<RunningTasks>,
}

impl System for TaskSystem {
    fn alive(&self, item: usize, _: &Context) -> HookFuture {
        let Some(entry) = self.items.get(item) else {
            return Box::pin(ready(Err(format!("no item {item}"))));
        };
        let config = Arc::clone(&self.config);
        let task = Task { item: entry.name.clone(), position: item, own: entry.own.clone(), config };

        let factory = Arc::clone(&self.factory);
        let running = Arc::clone(&self.running);
        let drift = Arc::clone(&self.drift);
        let at = ItemRef { system: self.position, item };

        Box::pin(async move { running.start(factory, task, drift, at) })
    }

    fn down(&self, item: usize, _: &Context) -> HookFuture {
        let running = Arc::clone(&self.running);
        Box::pin(async move {
            running.stop(item).await;
            Ok(())
        })
    }

    fn observe(&self) -> ObserveFuture {
        let running = lock(&self.running.0);
        let here = running.iter().filter(|(_, task)| !task.abort.is_finished()).map(|(item, _)| *item);
        Box::pin(ready(Ok(here.collect())))
    }
}

/// The running tasks, by position of their items. Dropping this aborts them.
#[derive(Default)]
struct RunningTasks(Mutex<BTreeMap<usize, RunningTask>>);

struct RunningTask {
    abort: AbortHandle,
    /// True once the task was aborted.
    is_stopping: bool,
    /// Held by the call that waits for the task's end. If that call is cancelled, the next one
    /// waits instead.
    join_handle: Arc<tokio::sync::Mutex<Option<JoinHandle<()>>>>,
}

impl RunningTasks {
    /// Spawns the task of the item `at`, unless it is running.
    fn start(
        &self,
        factory: Arc<TaskFactory>,
        task: Task,
        drift: Arc<Drift>,
        at: ItemRef,
    ) -> Result<(), String> {
        let mut tasks = lock(&self.0);
        // `alive` is idempotent, so a task that runs is a success. But a task that was aborted
        // is about to end, and no second one may start before it has.
        if let Some(previous) = tasks.get(&at.item)
            && !previous.abort.is_finished()
        {
            if previous.is_stopping {
                return Err("the previous task is still stopping".to_owned());
            }
            return Ok(());
        }

        let supervised = supervise_task(factory, task, drift, at);
        let handle = tokio::spawn(with_token(fencing_token(), supervised));
        let abort = handle.abort_handle();
        let join_handle = Arc::new(tokio::sync::Mutex::new(Some(handle)));
        tasks.insert(at.item, RunningTask { abort, is_stopping: false, join_handle });
        Ok(())
    }

    /// Aborts the task of an item, and waits until its future is dropped.
    async fn stop(&self, item: usize) {
        let join_handle = {
            let mut tasks = lock(&self.0);
            let Some(task) = tasks.get_mut(&item) else { return };
            task.is_stopping = true;
            task.abort.abort();
            Arc::clone(&task.join_handle)
        };

        let mut join_handle = join_handle.lock().await;
        if let Some(handle) = join_handle.as_mut() {
            // The task was aborted, or finished by itself just before.
            let _ = handle.await;
            *join_handle = None;
        }
        lock(&self.0).remove(&item);
    }
}

impl Drop for RunningTasks {
    fn drop(&mut self) {
        for task in lock(&self.0).values() {
            task.abort.abort();
        }
    }
}

/// Runs a task again and again, until it is aborted.
async fn supervise_task(factory: Arc<TaskFactory>, task: Task, drift: Arc<Drift>, at: ItemRef) {
    loop {
        // The factory may panic too.
        match catch_async_panic(async { factory(task.clone()).await }).await {
            Ok(()) => tracing::warn!(item = task.item, "the task exited: restarting it"),
            Err(message) => {
                let why = format!("the task {}", panic_error(&message));
                tracing::error!(item = task.item, "{why}");
                drift.report(at, SystemReport::TaskFailed(why));
            }
        }
        tokio::time::sleep(RESTART_DELAY).await;
    }
}
