//! Handles to a running node. They send requests to its event loop, which answers between two
//! inputs.
//!
//! A `Handle` is the public end, and `LoopInbox` is the loop's end. A request is a closure in a
//! queue, and answers by a channel of its own. If the node has ended, the closure is dropped, which
//! closes that channel. Leaving and aborting bypass the queue, so they never wait.
//!
//! This file has the channels, and the methods that stop the node. The other methods of `Handle`
//! are in `commands`, `queries` and `embedding`.

mod commands;
mod embedding;
mod queries;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use flip_core::config::Config;
use flip_core::event::Event;
use flip_core::record::Record;
use flip_core::status::Status;
use flip_runtime::driver::Driver;
use tokio::sync::{broadcast, mpsc, oneshot, watch};

use super::event_loop::EventLoop;
use super::history::{self, HistoryReader, HistoryWriter};

/// How many requests may be queued for the loop; further callers wait for room.
const REQUEST_QUEUE_CAPACITY: usize = 256;
/// How many events are kept for a slow receiver, which then misses the oldest.
pub const EVENT_QUEUE_CAPACITY: usize = 1024;

/// A running node, for code that queries, controls or stops it. Clones refer to the same node;
/// dropping all of them has no effect.
#[derive(Clone, Debug)]
pub struct Handle {
    config: Arc<RwLock<Arc<Config>>>,
    requests: mpsc::Sender<LoopRequest>,
    lifecycle: watch::Sender<LifecycleRequest>,
    /// Weak, so that the channel closes when the node ends, even if handles remain.
    events: broadcast::WeakSender<NodeEvent>,
    history: HistoryReader,
    ended: watch::Receiver<()>,
    /// True once the loop has started. Until then, `script_host` fails the commands of scripts,
    /// because the start itself waits for scripts.
    pub(super) is_running: Arc<AtomicBool>,
    /// The status that scripts get until then. It is made once, because each item may ask.
    pub(super) initial_status: Arc<OnceLock<Arc<Status>>>,
}

impl Handle {
    /// Returns the config that the node runs now. Each event comes with the config to which its
    /// positions refer.
    #[must_use]
    pub fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns whether the node's event loop is responsive: true once it has handled a ping, and
    /// false if the node has ended. If the node does not run yet, this waits for it.
    #[doc(hidden)]
    pub async fn is_responsive(&self) -> bool {
        self.request(|_, _| ()).await.is_some()
    }

    /// Asks the node to leave: it hands over its items, releases them, sends a leave message and
    /// stops. Wait for that with [`Handle::ended`], or with the result of
    /// [`Flip::run`](super::Flip::run).
    pub fn leave(&self) {
        self.request_lifecycle(LifecycleRequest::Leave);
    }

    /// Stops the node at once, as if the machine had lost power: no leave message, and no `down`
    /// hooks. Its running hooks and its systems are dropped. The other servers notice and take
    /// over.
    pub fn abort(&self) {
        self.request_lifecycle(LifecycleRequest::Abort);
    }

    /// Waits until the node has ended. Its ports are free then.
    pub async fn ended(&self) {
        // Nothing is ever sent, so this returns when the sender is dropped.
        let _ = self.ended.clone().changed().await;
    }

    /// Asks the loop to leave or to abort. A request to leave never replaces one to abort.
    fn request_lifecycle(&self, request: LifecycleRequest) {
        self.lifecycle.send_if_modified(|current| {
            let is_stronger = request > *current;
            if is_stronger {
                *current = request;
            }
            is_stronger
        });
    }

    /// Lets the loop run `request`. It is dropped instead if the node has ended.
    async fn send(&self, request: impl FnOnce(&mut EventLoop, &mut Driver) + Send + Sync + 'static) {
        let _ = self.requests.send(Box::new(request)).await;
    }

    /// Lets the loop run `query`, and returns its result; `None` if the node has ended.
    pub(super) async fn request<T: Send + 'static>(
        &self,
        query: impl FnOnce(&mut EventLoop, &mut Driver) -> T + Send + Sync + 'static,
    ) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.send(move |event_loop, driver| {
            let result = query(event_loop, driver);
            // The caller may be gone.
            let _ = reply.send(result);
        })
        .await;
        response.await.ok()
    }
}

/// The sender of a request. `Script` also stands for the embedding program's own reports. Such
/// requests may get a cached status, and their commands are logged at debug level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestOrigin {
    Operator,
    Script,
}

/// A query or command, which the loop runs between two inputs.
pub(super) type LoopRequest = Box<dyn FnOnce(&mut EventLoop, &mut Driver) + Send + Sync>;

/// The requested state of the node. The order matters: each variant overrides those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LifecycleRequest {
    Run,
    Leave,
    Abort,
}

/// The loop's end of the channels.
pub(super) struct LoopInbox {
    pub(super) requests: mpsc::Receiver<LoopRequest>,
    pub(super) events: broadcast::Sender<NodeEvent>,
    pub(super) history: HistoryWriter,
    /// The requested state of the node. Handles do not wait for the loop, so only the last request
    /// counts.
    pub(super) lifecycle: watch::Receiver<LifecycleRequest>,
    is_running: Arc<AtomicBool>,
    config: Arc<RwLock<Arc<Config>>>,
}

impl LoopInbox {
    pub(super) fn set_config(&self, config: &Arc<Config>) {
        *self.config.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(config);
    }

    /// Marks the loop as running: from here on it answers.
    pub(super) fn set_running(&self) {
        self.is_running.store(true, Ordering::Release);
    }
}

/// Creates a handle, and the loop's end of its channels. The node counts as ended when the sender
/// of `ended` is dropped.
pub(super) fn channel(config: Arc<Config>, ended: watch::Receiver<()>) -> (Handle, LoopInbox) {
    let (request_sender, requests) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
    let (lifecycle_sender, lifecycle) = watch::channel(LifecycleRequest::Run);
    let (history, reader) = history::channel();

    let inbox = LoopInbox {
        requests,
        events: broadcast::Sender::new(EVENT_QUEUE_CAPACITY),
        history,
        lifecycle,
        is_running: Arc::default(),
        config: Arc::new(RwLock::new(config)),
    };

    let handle = Handle {
        config: Arc::clone(&inbox.config),
        requests: request_sender,
        lifecycle: lifecycle_sender,
        events: inbox.events.downgrade(),
        history: reader,
        ended,
        is_running: Arc::clone(&inbox.is_running),
        initial_status: Arc::default(),
    };
    (handle, inbox)
}

/// An event with the config to which its positions refer, because a running node may change its
/// config.
#[derive(Clone, Debug)]
pub struct NodeEvent {
    /// The event.
    pub event: Event,
    /// The config of that time.
    pub config: Arc<Config>,
}

impl NodeEvent {
    /// Returns the event with names of servers and items instead of positions, and with its
    /// message. Its sequence number and time are zero.
    #[must_use]
    pub fn record(&self) -> Record {
        Record::new(&self.event, &self.config, 0, 0)
    }
}

impl std::ops::Deref for NodeEvent {
    type Target = Event;

    fn deref(&self) -> &Event {
        &self.event
    }
}
