//! The event loop that drives a node, in the daemon and in the library alike.
//!
//! The [`Driver`] waits for sockets, timers and finished tasks, passes each to the [`Node`] as an
//! input, and carries out the resulting outputs. It handles one input with all its outputs before
//! it takes the next. One pass through the loop is a *turn*; `Driver::drive` is that loop.
//!
//! The driver itself serves the network and the state dir. Outputs of other kinds, such as hooks
//! and events, are *effects*. They go to the caller's `EffectHandler`, which is named `app` here.
//!
//! Short messages are UDP datagrams. Long ones are *frames* on a TCP *stream*, with one request and
//! one response per connection.

mod commands;
pub(crate) mod handler;
mod receive;
mod shutdown;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use flip_core::internal::{Effect, HostState, StateWrite, StopReason};
use flip_core::wire::filter::HeaderFilter;
use flip_core::{Input, Output};
use flip_core::{Node, Time};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use self::commands::Requester;
pub use self::commands::{CommandError, CommandReply};
use self::handler::EffectHandler;
pub use self::receive::MAX_DATAGRAMS_PER_TURN;
use self::shutdown::Shutdown;
use crate::environment::{Environment, Sockets};
use crate::net::stream::StreamEvent;
use crate::net::udp::RECV_BUFFER_SIZE;
use crate::state::StoreCallback;
use crate::state::store::StateStore;

/// How long a node that has ended waits for its last writes. A hung disk must not block a shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the loop has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The node has released its items, and sent its leave message.
    Left,
    /// The application has called [`Driver::abort`].
    Aborted,
    /// The node was asked to leave, and could not release all items in time.
    Late,
    /// Another node, at this address, has the same id.
    Duplicate(SocketAddr),
}

/// The result of a task or a thread that worked for the loop.
enum Completion {
    CatalogStored(u64, Result<(), String>),
    VoterStateStored(Result<(), String>),
    LookupDone(String, Result<Vec<IpAddr>, String>),
    PollDone(SocketAddr, io::Result<Vec<u8>>),
}

/// A node with its sockets and its clock.
pub struct Driver {
    /// The state machine. Give it inputs only through the driver.
    pub node: Node,
    /// Its ports.
    pub sockets: Box<dyn Sockets>,
    /// Its clock.
    pub env: Arc<dyn Environment>,
    /// The state dir. Without one, the writes go to the [`EffectHandler`].
    store: Option<StateStore>,
    /// The node's cheap test of a frame's header. The tasks that serve streams apply it before they
    /// read the rest of the frame.
    filter: watch::Sender<Arc<HeaderFilter>>,
    frame_sender: mpsc::Sender<StreamEvent>,
    frames: mpsc::Receiver<StreamEvent>,
    /// The channel for the response to the stream request that is being handled.
    stream_reply: Option<oneshot::Sender<Vec<u8>>>,
    completion_sender: mpsc::UnboundedSender<Completion>,
    completions: mpsc::UnboundedReceiver<Completion>,
    /// The results of effects that the node has not been given yet.
    immediate_results: Vec<Input<'static>>,
    /// The batches of inputs that the node gets next, from [`Driver::enqueue`].
    queued: VecDeque<Vec<Input<'static>>>,
    /// The callers that wait for the response to a command.
    pending_commands: HashMap<u64, Box<dyn Requester>>,
    /// The last id of a command or a connection.
    last_id: u64,
    /// True if the last write of the voter's state has failed.
    is_voter_state_unsaved: bool,
    /// The host names whose last lookup failed.
    unresolved_names: BTreeSet<String>,
    /// None until this node is asked to leave.
    shutdown: Option<Shutdown>,
    exit: Option<Exit>,
}

impl Driver {
    /// Creates the driver of a node, with its state dir if it has one. Must be called within the
    /// tokio runtime of the sockets.
    pub fn with_store(
        node: Node,
        store: Option<StateStore>,
        env: Arc<dyn Environment>,
        mut sockets: Box<dyn Sockets>,
    ) -> Self {
        sockets.configure(node.config());
        let (frame_sender, frames) = mpsc::channel(32);
        let (completion_sender, completions) = mpsc::unbounded_channel();

        Self {
            filter: watch::Sender::new(Arc::clone(node.filter())),
            node,
            sockets,
            env,
            store,
            frame_sender,
            frames,
            stream_reply: None,
            completion_sender,
            completions,
            immediate_results: Vec::new(),
            queued: VecDeque::new(),
            pending_commands: HashMap::new(),
            last_id: 0,
            is_voter_state_unsaved: false,
            unresolved_names: BTreeSet::new(),
            shutdown: None,
            exit: None,
        }
    }

    /// Runs until the node has left.
    ///
    /// Each turn handles the timers that are due, then the event that ended the wait, then one
    /// result of the disk, then a limited number of frames and of datagrams. So no flood of any
    /// kind delays the release of items.
    ///
    /// # Errors
    /// When the kernel does not let the loop wait.
    pub async fn drive(&mut self, app: &mut impl EffectHandler) -> io::Result<Exit> {
        // Dropping the set ends the task.
        let mut tcp_server = JoinSet::new();
        tcp_server.spawn(self.sockets.serve(self.filter.subscribe(), self.frame_sender.clone()));
        let mut buffer = [0; RECV_BUFFER_SIZE];

        // The event that ends a wait is kept in one of these until the timers were handled.
        let mut wakeup = None;
        let mut completion = None;
        let mut frame = None;

        // This first input also carries out the outputs that the node has had since its creation.
        self.deliver(app, Input::Timeout);
        // The time that the last turn has taken after its datagrams.
        let mut last_turn_rest = Duration::ZERO;
        loop {
            let began = self.env.now();
            self.handle_due_timers(app);
            if let Some(wakeup) = wakeup.take() {
                app.handle_wakeup(self, wakeup);
                self.deliver_queued(app);
            }
            // An abort is like a crash, so not even the rest of this turn runs.
            if self.exit == Some(Exit::Aborted) {
                return Ok(Exit::Aborted);
            }

            if let Some(completion) = completion.take().or_else(|| self.completions.try_recv().ok()) {
                self.handle_completion(app, completion);
            }
            self.receive_frames(app, frame.take());
            let other_work = last_turn_rest + self.env.now().since(began);
            let has_more_datagrams = self.receive_datagrams(app, &mut buffer, other_work);
            let received = self.env.now();

            // A datagram may make a timer due at once, which need not cost another turn.
            if self.exit.is_none() {
                self.handle_due_timers(app);
            }
            let deadline = if self.exit.is_none() { self.end_turn(app) } else { None };
            last_turn_rest = self.env.now().since(received);
            if let Some(exit) = self.exit {
                // Dropping the channels tells the waiting callers that the node has ended.
                self.pending_commands.clear();
                if exit != Exit::Aborted {
                    self.flush_store().await;
                }
                return Ok(exit);
            }

            tokio::select! {
                biased;
                next = app.wait() => wakeup = Some(next),
                next = self.completions.recv() => completion = next,
                next = self.frames.recv() => frame = next,
                result = self.sockets.wait(deadline), if !has_more_datagrams => result?,
                // Lets the other tasks of this thread run, including hooks.
                () = tokio::task::yield_now(), if has_more_datagrams => {}
            }
        }
    }

    /// Waits for the writes that are still queued, because the process may exit next.
    async fn flush_store(&mut self) {
        // Under a virtual clock, each write is done at once.
        if self.env.has_virtual_clock() {
            return;
        }

        if let Some(store) = &self.store
            && !store.flush_within(FLUSH_TIMEOUT).await
        {
            tracing::warn!(
                "the last writes to the state dir did not finish within {FLUSH_TIMEOUT:?}, and may be lost; \
                 check its disk"
            );
        }
    }

    /// Passes one input to the node, after those that are queued, and carries out all resulting
    /// outputs.
    pub fn deliver(&mut self, app: &mut impl EffectHandler, input: Input<'_>) {
        self.deliver_queued(app);
        self.report_suspend(app);
        self.node.handle(input, self.env.now());
        self.finish_input(app);
    }

    /// Like [`Self::deliver`], for inputs that have arrived together.
    pub fn deliver_batch(&mut self, app: &mut impl EffectHandler, inputs: Vec<Input<'static>>) {
        self.enqueue(inputs);
        self.deliver_queued(app);
    }

    /// Queues inputs that have arrived together. The node gets them when the running method of the
    /// `EffectHandler` has returned. A handler that gives inputs only in this way can be a part of
    /// another one, which gets the outputs.
    pub fn enqueue(&mut self, inputs: impl IntoIterator<Item = Input<'static>>) {
        let batch = Vec::from_iter(inputs);
        if !batch.is_empty() {
            self.queued.push_back(batch);
        }
    }

    /// Passes the queued inputs to the node now.
    pub fn deliver_queued(&mut self, app: &mut impl EffectHandler) {
        while let Some(batch) = self.queued.pop_front() {
            self.report_suspend(app);
            self.node.handle_batch(batch, self.env.now());
            self.finish_input(app);
        }
    }

    /// Tells the node the present state of something around it. That causes no output.
    pub fn report(&mut self, state: HostState<'_>) {
        self.node.handle(Input::Host(state), self.env.now());
    }

    /// Ends the loop at once, as a crash would.
    pub const fn abort(&mut self) {
        self.exit = Some(Exit::Aborted);
    }

    /// Returns the state dir, if the node has one.
    #[must_use]
    pub fn store(&self) -> Option<&StateStore> {
        self.store.as_ref()
    }

    /// Tells the node if the machine was suspended. That comes before any other input: the kernel's
    /// timers stood still meanwhile, so addresses may have outlived their leases.
    fn report_suspend(&mut self, app: &mut impl EffectHandler) {
        if let Some(by) = self.sockets.suspended() {
            self.node.handle(Input::Suspended { by }, self.env.now());
            self.finish_input(app);
        }
    }

    /// Does the work that follows the inputs of a turn. Returns when the next turn is due.
    fn end_turn(&mut self, app: &mut impl EffectHandler) -> Option<Time> {
        self.publish_filter();
        let write_retry = self.end_turn_of_store();
        let mut app_deadline = app.end_turn(self);
        while !self.queued.is_empty() {
            self.deliver_queued(app);
            app_deadline = app.end_turn(self);
        }

        let deadlines = [write_retry, app_deadline, self.node.poll_timeout(), self.shutdown_deadline(app)];
        deadlines.into_iter().flatten().min()
    }

    /// Gives the tasks that serve streams the node's filter, if it has a new one.
    fn publish_filter(&self) {
        self.filter.send_if_modified(|published| {
            let is_new = !Arc::ptr_eq(published, self.node.filter());
            *published = Arc::clone(self.node.filter());
            is_new
        });
    }

    /// Does the writes to the state dir that are due, and tells the node whether the length of its
    /// leases is stored. (The next start needs that length, to wait until the leases that this run
    /// has granted are over.) Returns when failed writes are to be repeated.
    fn end_turn_of_store(&mut self) -> Option<Time> {
        let store = self.store.as_mut()?;
        let retry_at = store.end_turn(&self.node, self.env.now());
        let is_lease_stored = store.is_lease_stored();

        self.report(HostState::LeaseStored(is_lease_stored));
        retry_at
    }

    /// Handles the timers that are due, before any event that arrived meanwhile.
    fn handle_due_timers(&mut self, app: &mut impl EffectHandler) {
        let now = self.env.now();
        if let Some(due) = self.node.poll_timeout().filter(|due| *due <= now) {
            app.record_lag(now.since(due));
            self.deliver(app, Input::Timeout);
        }

        if self.shutdown_deadline(app).is_some_and(|deadline| deadline <= now) {
            self.exit.get_or_insert(Exit::Late);
        }
    }

    fn handle_completion(&mut self, app: &mut impl EffectHandler, completion: Completion) {
        match completion {
            Completion::CatalogStored(id, result) => self.deliver(app, Input::CatalogStored { id, result }),
            Completion::VoterStateStored(result) => {
                self.log_voter_state_write(&result);
                self.deliver(app, Input::VoterStateStored { succeeded: result.is_ok() });
            }
            Completion::LookupDone(name, result) => {
                self.log_lookup(&name, &result);
                self.deliver(app, Input::LookedUp { name, result });
            }
            Completion::PollDone(_, Ok(data)) => self.deliver(app, Input::StreamReply { data: &data }),
            Completion::PollDone(addr, Err(error)) => {
                if error.kind() == io::ErrorKind::ConnectionRefused {
                    self.deliver(app, Input::PortClosed { addr });
                }
            }
        }
    }

    /// Logs the first of a series of failed writes.
    fn log_voter_state_write(&mut self, result: &Result<(), String>) {
        if let Err(error) = result
            && !self.is_voter_state_unsaved
        {
            tracing::error!(
                "cannot write {error}; until it can, this server may grant no new leases, and takes no part \
                 in voter changes; check the free space and permissions of the state dir"
            );
        }
        self.is_voter_state_unsaved = result.is_err();
    }

    /// Logs when a name ceases to resolve, and when it resolves again.
    fn log_lookup(&mut self, name: &str, result: &Result<Vec<IpAddr>, String>) {
        if let Err(why) = result {
            let is_first_failure = self.unresolved_names.insert(name.to_owned());
            if is_first_failure {
                tracing::warn!("cannot resolve {name}: {why}; retrying");
            }
        } else {
            let had_failed = self.unresolved_names.remove(name);
            if had_failed {
                tracing::info!("resolved {name}");
            }
        }
    }

    /// Carries out the outputs of an input, and passes their immediate results to the node.
    fn finish_input(&mut self, app: &mut impl EffectHandler) {
        self.drain_outputs(app);
        while !self.immediate_results.is_empty() {
            self.node.handle_batch(std::mem::take(&mut self.immediate_results), self.env.now());
            self.drain_outputs(app);
        }
    }

    fn drain_outputs(&mut self, app: &mut impl EffectHandler) {
        while let Some(output) = self.node.poll_output() {
            match output {
                Output::Datagram { to, data } => self.sockets.send_to(&data, to),
                Output::Stream { to, data } => {
                    tokio::spawn(self.sockets.ask(to, data, self.frame_sender.clone()));
                }
                Output::Poll { to, data } => self.start_poll(to, data),
                Output::StreamReply { data, .. } => {
                    if let Some(reply) = self.stream_reply.take() {
                        // The peer may be gone.
                        let _ = reply.send(data);
                    }
                }
                Output::Lookup { name } => self.start_lookup(name),
                Output::Store(write) => self.pass_write_to_store(app, write),
                Output::Hook(call) => {
                    self.extend_shutdown_for(&call);
                    self.immediate_results.extend(app.start_hook(&self.node, call));
                }
                Output::Effect(effect) => self.apply_effect(app, effect),
                Output::Response { request, result } => {
                    if let Some(requester) = self.pending_commands.remove(&request) {
                        requester.respond(result);
                    }
                }
                Output::Alert(alert) => tracing::error!("{alert}"),
                Output::Stopped(reason) => self.on_stopped(reason),
            }
        }
    }

    fn start_poll(&self, to: SocketAddr, data: Vec<u8>) {
        let exchange = self.env.exchange(to, data);
        let completions = self.completion_sender.clone();
        tokio::spawn(async move {
            // The loop may have stopped meanwhile.
            let _ = completions.send(Completion::PollDone(to, exchange.await));
        });
    }

    fn start_lookup(&self, name: String) {
        let env = Arc::clone(&self.env);
        let completions = self.completion_sender.clone();
        tokio::spawn(async move {
            let result = env.resolve(&name).await;
            // The loop may have stopped meanwhile.
            let _ = completions.send(Completion::LookupDone(name, result));
        });
    }

    /// Passes a write to the state dir, or to `app` if there is none.
    fn pass_write_to_store(&mut self, app: &mut impl EffectHandler, write: StateWrite) {
        let done = match write {
            StateWrite::Catalog { id, .. } => {
                self.store_callback(move |result| Completion::CatalogStored(id, result))
            }
            StateWrite::VoterState(_) => self.store_callback(Completion::VoterStateStored),
            // The node does not wait for these.
            StateWrite::Generation(_)
            | StateWrite::LongestLease(_)
            | StateWrite::Keys(_)
            | StateWrite::Flags(_)
            | StateWrite::LongestStop(_)
            | StateWrite::Bans(_)
            | StateWrite::Definitions(_)
            | StateWrite::LoadedFile(_) => Box::new(drop),
        };

        let Some(store) = &mut self.store else { return app.store(&self.node, write, done) };
        store.write(write, done);

        // A test's virtual clock jumps ahead while the writer's thread works, so a write could seem
        // to take minutes. Blocking here keeps that clock still.
        if self.env.has_virtual_clock() {
            store.flush();
        }
    }

    fn store_callback(
        &self,
        completion: impl FnOnce(Result<(), String>) -> Completion + Send + 'static,
    ) -> StoreCallback {
        let completions = self.completion_sender.clone();
        Box::new(move |result| {
            // The loop may have stopped meanwhile.
            let _ = completions.send(completion(result));
        })
    }

    fn apply_effect(&mut self, app: &mut impl EffectHandler, effect: Effect) {
        match &effect {
            Effect::Config(config) => self.sockets.configure(config),
            Effect::Event(event) => {
                if let Some(store) = &mut self.store {
                    store.note_event(event);
                }
            }
            _ => {}
        }

        if let Some(result) = app.handle_effect(&self.node, effect) {
            self.immediate_results.push(result);
        }
    }

    /// Records why the node has stopped. An exit that is set already stays, unless the reason is a
    /// duplicate id.
    fn on_stopped(&mut self, reason: StopReason) {
        self.exit = match reason {
            StopReason::Left | StopReason::Removed => self.exit.or(Some(Exit::Left)),
            StopReason::Duplicate(other) => Some(Exit::Duplicate(other)),
        };
    }
}
