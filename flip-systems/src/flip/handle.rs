//! Handles to a running node. They send requests to its event loop, which answers between two
//! inputs.
//!
//! A `Handle` is the public end, and `LoopInbox` is the loop's end. A request is a closure in a
//! queue, and answers by a channel of its own. If the node has ended, the closure is dropped, which
//! closes that channel. Leaving and aborting bypass the queue, so they never wait.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use flip_core::Command;
use flip_core::catalog::{Catalog, Edit};
use flip_core::config::Config;
use flip_core::event::Event;
use flip_core::internal::{CommandFailure, NodeInput};
use flip_core::plan::{Plan, WhatIf};
use flip_core::record::Record;
use flip_core::status::Status;
use flip_core::why::{ItemExplanation, ItemMoveSummary};
use flip_runtime::driver::{CommandError, Driver};
use serde_json::Value;
use tokio::sync::{broadcast, mpsc, oneshot, watch};

use super::ProgramRequest;
use super::event_loop::EventLoop;
use super::history::{self, HistoryReader, HistoryWriter};
use crate::linux::clock;
use crate::run::{CommandHandle, CommandRegistration};

/// How many requests may be queued for the loop; further callers wait for room.
const REQUEST_QUEUE_CAPACITY: usize = 256;
/// How many events are kept for a slow receiver, which then misses the oldest.
pub const EVENT_QUEUE_CAPACITY: usize = 1024;

/// The sender of a request. Scripts may get a cached status, and their commands are logged at debug
/// level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestOrigin {
    Operator,
    Script,
}

/// A query or command, which the loop runs between two inputs.
pub(super) type LoopRequest = Box<dyn FnOnce(&mut EventLoop, &mut Driver) + Send + Sync>;

/// The requested state of the node. The order matters: each variant overrides those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LifecycleRequest {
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
    was_forgotten: Arc<AtomicBool>,
    config: Arc<RwLock<Arc<Config>>>,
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

impl LoopInbox {
    pub(super) fn set_config(&self, config: &Arc<Config>) {
        *self.config.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(config);
    }

    pub(super) fn set_forgotten(&self, was_forgotten: bool) {
        self.was_forgotten.store(was_forgotten, Ordering::Release);
    }

    /// Marks the loop as running: from here on it answers.
    pub(super) fn set_running(&self) {
        self.is_running.store(true, Ordering::Release);
    }
}

/// Creates a handle, and the loop's end of its channels.
pub(super) fn channel(config: Arc<Config>) -> (Handle, LoopInbox) {
    let (request_sender, requests) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
    let (lifecycle_sender, lifecycle) = watch::channel(LifecycleRequest::Run);
    let (history, reader) = history::channel();

    let inbox = LoopInbox {
        requests,
        events: broadcast::Sender::new(EVENT_QUEUE_CAPACITY),
        history,
        lifecycle,
        is_running: Arc::default(),
        was_forgotten: Arc::default(),
        config: Arc::new(RwLock::new(config)),
    };

    let handle = Handle {
        config: Arc::clone(&inbox.config),
        requests: request_sender,
        lifecycle: lifecycle_sender,
        events: inbox.events.downgrade(),
        history: reader,
        is_running: Arc::clone(&inbox.is_running),
        was_forgotten: Arc::clone(&inbox.was_forgotten),
    };
    (handle, inbox)
}

/// A running node, for code that queries, controls or stops it. Clones refer to the same node;
/// dropping all of them has no effect.
///
/// Scripts of an [`Engine`](crate::lua::Engine) can use one as their [`Host`](crate::lua::Host).
#[derive(Clone, Debug)]
pub struct Handle {
    config: Arc<RwLock<Arc<Config>>>,
    requests: mpsc::Sender<LoopRequest>,
    lifecycle: watch::Sender<LifecycleRequest>,
    events: broadcast::WeakSender<NodeEvent>,
    history: HistoryReader,
    pub(super) is_running: Arc<AtomicBool>,
    was_forgotten: Arc<AtomicBool>,
}

impl Handle {
    /// Returns the config that the node runs now. Each event comes with the config to which its
    /// positions refer.
    #[must_use]
    pub fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the current status; `None` if the node has ended. If the node does not run yet, this
    /// waits for it.
    pub async fn status(&self) -> Option<Arc<Status>> {
        self.status_for(RequestOrigin::Operator).await
    }

    pub(super) async fn status_for(&self, origin: RequestOrigin) -> Option<Arc<Status>> {
        self.request(move |event_loop, driver| event_loop.status(&driver.node, origin)).await
    }

    /// Carries out a command, and returns a description of the result.
    ///
    /// # Errors
    /// When the node rejects it, or the node has ended.
    pub async fn command(&self, command: Command) -> Result<String, CommandError> {
        self.command_from(RequestOrigin::Operator, command).await
    }

    pub(super) async fn command_from(
        &self,
        origin: RequestOrigin,
        command: Command,
    ) -> Result<String, CommandError> {
        let result = self.submit_from(origin, command).await.ok_or(CommandError::Ended)?;
        result.map_err(CommandError::from)
    }

    /// Like [`Handle::command`], with the kind of a failure; `None` if the node has ended.
    #[doc(hidden)]
    pub async fn submit(&self, command: Command) -> Option<Result<String, CommandFailure>> {
        self.submit_from(RequestOrigin::Operator, command).await
    }

    /// Like [`Handle::command`], for a command that carries a config file. The running config is
    /// made equal to that file.
    #[doc(hidden)]
    pub async fn replace_config(&self, command: Command) -> Result<String, CommandError> {
        let (reply, response) = oneshot::channel();
        self.send(move |event_loop, driver| event_loop.replace_config(driver, command, reply)).await;
        response.await.map_err(|_| CommandError::Ended)?
    }

    async fn submit_from(
        &self,
        origin: RequestOrigin,
        command: Command,
    ) -> Option<Result<String, CommandFailure>> {
        let (reply, response) = oneshot::channel();
        self.send(move |event_loop, driver| event_loop.command(driver, origin, command, reply)).await;
        response.await.ok()
    }

    /// Answers a request that [`Program::asked`](super::Program::asked) received.
    pub async fn answer(&self, request: &ProgramRequest, text: String) {
        let id = request.id;
        // Without a node, nobody waits for the answer.
        self.send(move |event_loop, driver| {
            driver.deliver(event_loop, NodeInput::QueryAnswered { id, text })
        })
        .await;
    }

    /// Moves all items away from a server, in planned moves, until [`Handle::undrain`].
    ///
    /// # Errors
    /// As [`Handle::command`].
    pub async fn drain(&self, server: &str) -> Result<String, CommandError> {
        self.command(Command::Drain { server: server.to_owned() }).await
    }

    /// Allows a server to have items again.
    ///
    /// # Errors
    /// As [`Handle::command`].
    pub async fn undrain(&self, server: &str) -> Result<String, CommandError> {
        self.command(Command::Undrain { server: server.to_owned() }).await
    }

    /// Retries an item's failed hooks on this node at once, because the cause is fixed.
    ///
    /// # Errors
    /// As [`Handle::command`].
    pub async fn retry(&self, item: &str) -> Result<String, CommandError> {
        self.command(Command::Retry { item: item.to_owned() }).await
    }

    /// Emits the event that scripts were reloaded, with the result, and returns that result.
    ///
    /// # Errors
    /// The result's own error, or that the node has ended.
    pub async fn reloaded(&self, result: Result<String, String>) -> Result<String, CommandError> {
        self.command_from(RequestOrigin::Script, Command::Reloaded { result }).await
    }

    /// Emits an audit event: who asked the embedding program for which change, from where, and with
    /// what result.
    pub async fn asked(&self, by: String, from: String, what: String, result: Result<String, String>) {
        // A node that has ended reports nothing.
        let _ = self.command_from(RequestOrigin::Script, Command::Asked { by, from, what, result }).await;
    }

    /// Adds an event of the embedding program to the node's history, with the next sequence number.
    pub async fn report(&self, record: Record) {
        // A node that has ended reports nothing.
        self.send(move |event_loop, _| event_loop.report(record)).await;
    }

    /// Pings the event loop. Returns true when it answers, and false if the node has ended. If the
    /// node does not run yet, this waits for it.
    pub async fn answers(&self) -> bool {
        self.request(|_, _| ()).await.is_some()
    }

    /// Adds an item to a system of the running cluster. `item` is what `data` in the config would
    /// have: a name, an address, or an object. All nodes must have been built with
    /// [`Builder::editable`] or [`Builder::catalog`].
    ///
    /// [`Builder::editable`]: super::Builder::editable
    /// [`Builder::catalog`]: super::Builder::catalog
    ///
    /// # Errors
    /// As [`Handle::command`]; for instance if the item exists already.
    pub async fn add_item(&self, system: &str, item: impl Into<Value>) -> Result<String, CommandError> {
        let edit = Edit::SetItem { system: system.to_owned(), value: item.into(), new: true };
        self.command(Command::from_edits(vec![edit], false)).await
    }

    /// Removes an item from the running cluster, as [`Handle::add_item`] adds one.
    ///
    /// # Errors
    /// As [`Handle::command`]; for instance if there is no such item.
    pub async fn remove_item(&self, system: &str, item: &str) -> Result<String, CommandError> {
        let edit = Edit::RemoveItem { system: system.to_owned(), item: item.to_owned() };
        self.command(Command::from_edits(vec![edit], false)).await
    }

    /// Announces an item that is here to the neighbours again, or all of them.
    ///
    /// # Errors
    /// As [`Handle::command`].
    pub async fn announce(&self, item: Option<&str>) -> Result<String, CommandError> {
        self.command(Command::Announce { item: item.map(str::to_owned) }).await
    }

    /// Returns all events from here on. A receiver that falls behind by more than
    /// [`EVENT_QUEUE_CAPACITY`] misses the oldest, and learns how many (`RecvError::Lagged`). After
    /// the end of the node there are no more (`RecvError::Closed`).
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<NodeEvent> {
        match self.events.upgrade() {
            Some(events) => events.subscribe(),
            None => {
                // The node has ended, so the caller gets a channel that is closed.
                let (_, closed) = broadcast::channel(1);
                closed
            }
        }
    }

    /// Explains why an item is where it is. `item` is its name, one of its addresses, or
    /// `system/name`.
    ///
    /// # Errors
    /// When there is no such item or more than one, or the node has ended.
    pub async fn why(&self, item: &str) -> Result<ItemExplanation, CommandError> {
        let item = item.to_owned();
        let response = self.request(move |_, driver| driver.node.explain(&item, clock::now())).await;
        response.ok_or(CommandError::Ended)?.map_err(CommandError::Refused)
    }

    /// Registers a command that is to run only while this server holds an item, named as in
    /// [`Handle::why`]. The returned handle reports when it may run.
    ///
    /// # Errors
    /// As [`Handle::why`].
    pub async fn seat(&self, item: &str, start: CommandRegistration) -> Result<CommandHandle, CommandError> {
        let item = item.to_owned();
        let response = self
            .request(move |event_loop, driver| event_loop.register_command(&driver.node, &item, start))
            .await;
        response.ok_or(CommandError::Ended)?.map_err(CommandError::Refused)
    }

    /// Returns the recorded moves of all items, oldest first, as far as the node remembers them;
    /// `None` if it has ended.
    pub async fn moves(&self) -> Option<Vec<ItemMoveSummary>> {
        self.request(|_, driver| driver.node.moves(clock::now())).await
    }

    /// Predicts the placement of the items if all these changes happened at once.
    ///
    /// # Errors
    /// When a server or a system is unknown, an item exists already, or the node has ended.
    pub async fn plan(&self, what_if: Vec<WhatIf>) -> Result<Plan, CommandError> {
        let response = self.request(move |_, driver| driver.node.plan(&what_if, clock::now())).await;
        response.ok_or(CommandError::Ended)?.map_err(CommandError::Refused)
    }

    /// Returns the catalog that is currently on this node's disk.
    ///
    /// # Errors
    /// When the node has none, or has ended.
    pub async fn catalog(&self) -> Result<Catalog, CommandError> {
        let response = self.request(|_, driver| driver.node.catalog().cloned()).await;
        let catalog = response.ok_or(CommandError::Ended)?;

        catalog.ok_or_else(|| {
            CommandError::Refused(
                "this server has no replicated catalog; it uses only its config file".to_owned(),
            )
        })
    }

    /// Returns events as records, from sequence number `from` on as far as they are kept, followed
    /// by new ones. Zero is the first event since the node started.
    #[must_use]
    pub fn history(&self, from: u64) -> HistoryReader {
        self.history.reader_from(from)
    }

    /// Returns the number of the newest record; zero before the first.
    #[must_use]
    pub fn newest(&self) -> u64 {
        self.history.newest()
    }

    /// Returns all metrics in the text format of Prometheus
    /// ([`CONTENT_TYPE`](super::CONTENT_TYPE)); `None` if the node has ended.
    pub async fn metrics(&self) -> Option<String> {
        self.request(|event_loop, driver| event_loop.encode_metrics(&driver.node)).await
    }

    /// Resets the connections that a server is still draining for items that have moved. Returns
    /// `None` if the node has ended.
    pub async fn end_older_connections(&self, server: &str) -> Option<()> {
        let server = server.to_owned();
        self.request(move |event_loop, _| event_loop.reset_draining(&server)).await
    }

    /// Asks the node to leave: it hands over its items, releases them, sends a leave message and
    /// stops. Wait for that with [`Handle::ended`], or with the result of
    /// [`Flip::run`](super::Flip::run).
    pub fn leave(&self) {
        self.request_lifecycle(LifecycleRequest::Leave);
    }

    /// Removes this server from the cluster. It then hands over its items and its vote, and stops
    /// as after [`Handle::leave`].
    ///
    /// # Errors
    /// As [`Handle::command`]; for instance without a quorum.
    pub async fn leave_for_good(&self) -> Result<String, CommandError> {
        let edit = Edit::RemoveServer { id: self.config().my().id.clone() };
        self.command(Command::from_edits(vec![edit], false)).await
    }

    /// Returns whether the node has stopped because the cluster removed this server while it was
    /// away (`forget_after`). The program should then start a node that joins again.
    #[must_use]
    pub fn was_forgotten(&self) -> bool {
        self.was_forgotten.load(Ordering::Acquire)
    }

    /// Stops the node at once, as if the machine had lost power: no leave message, and no `down`
    /// hooks. Its running hooks and its systems are dropped. The other servers notice and take
    /// over.
    pub fn abort(&self) {
        self.request_lifecycle(LifecycleRequest::Abort);
    }

    /// Waits until the node has ended.
    pub async fn ended(&self) {
        self.requests.closed().await;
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
