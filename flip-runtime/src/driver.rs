//! The event loop that drives a node.
//!
//! The [`Node`] of flip-core is a state machine without I/O. The [`Driver`] waits for sockets, timers
//! and finished tasks, passes each to the node as an [`Input`], and carries out the resulting
//! [`Output`]s. It handles one input with all its outputs before it takes the next. One pass through
//! the loop is a *turn*. Hooks, the disk and events are left to an [`Application`].

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use flip_core::id::ItemRef;
use flip_core::limits::HANDOVER_TIMEOUT;
use flip_core::wire::filter::HeaderFilter;
use flip_core::{Command, HookAction, HookCall, Input, Node, Output, Time};
use tokio::sync::{mpsc, oneshot, watch};

use crate::environment::{Environment, Sockets};
use crate::net::stream::StreamEvent;
use crate::net::udp::{RECV_BUFFER_SIZE, UdpEvent};
use crate::state::StoreCallback;

/// How many datagrams are taken in one turn, so that a flood does not delay the timers.
pub const MAX_DATAGRAMS_PER_TURN: usize = 256;
/// The time that a leaving node gets beyond its handover and hooks, before the loop gives up.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(5);

/// The channel for the result of a command.
pub type CommandReply = oneshot::Sender<Result<String, CommandError>>;

/// The reason why a command was not carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandError {
    /// The node has ended: it left, was aborted, or could not continue.
    Ended,
    /// The node rejected it. One line for the operator gives the reason and the remedy.
    Refused(String),
    /// It is in effect and on this server's disk, but did not reach the disks of a majority in
    /// time. The text says how many servers have it; replication continues.
    Late(String),
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ended => f.write_str("the daemon is shutting down"),
            Self::Refused(why) | Self::Late(why) => f.write_str(why),
        }
    }
}

impl std::error::Error for CommandError {}

/// The user of a node: the daemon's systems, or a program's handlers. The loop calls these
/// methods between two inputs, so they must not block.
pub trait Application: Send {
    /// An event that ends the loop's wait.
    type Wakeup: Send;

    /// Waits for the next event. It must be cancel safe.
    fn wait(&mut self) -> impl Future<Output = Self::Wakeup> + Send;
    /// Handles an event, usually with [`Driver::feed`].
    fn handle_wakeup(&mut self, driver: &mut Driver, wakeup: Self::Wakeup);
    /// Carries out an output that is not for the network. The node gets the result before any other
    /// input.
    fn handle_output(&mut self, node: &Node, output: Output) -> Option<Input<'static>>;
    /// Carries out an [`Output::StoreCatalog`].
    fn store_catalog(&mut self, bytes: Vec<u8>, whole: bool, done: StoreCallback);
    /// Stores the result of [`Node::poll_voter_state`].
    fn store_voter_state(&mut self, bytes: Vec<u8>, done: StoreCallback);
    /// Receives the result of [`Node::poll_question`].
    fn handle_query(&mut self, _id: u64, _text: String) {}
    /// Called at the end of each turn. Returns the latest time for the next turn, if one is needed.
    fn end_turn(&mut self, driver: &mut Driver) -> Option<Time>;
    /// Returns the time that the release of an item may take beyond the config's `hook_timeout`.
    fn grace_period(&self) -> Duration {
        Duration::ZERO
    }
    /// Notes how late a timer of the node was handled.
    fn record_lag(&mut self, _lag: Duration) {}
}

/// Why the loop has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The node has released its items, and sent its leave message.
    Left,
    /// Like `Left`, because `forget_after` has removed the node. It should be started again.
    Forgotten,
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
}

/// A node with its sockets and its clock.
pub struct Driver {
    /// The state machine. Give it inputs only by [`Driver::feed`].
    pub node: Node,
    /// Its ports.
    pub sockets: Box<dyn Sockets>,
    /// Its clock.
    pub env: Arc<dyn Environment>,
    /// The node's filter, shared with the tasks that serve streams.
    filter: watch::Sender<Arc<HeaderFilter>>,
    frames: (mpsc::Sender<StreamEvent>, mpsc::Receiver<StreamEvent>),
    /// The channel for the response to the stream request that is being handled.
    stream_reply: Option<oneshot::Sender<Vec<u8>>>,
    completions: (mpsc::UnboundedSender<Completion>, mpsc::UnboundedReceiver<Completion>),
    /// The results of [`Application::handle_output`] that the node has not been given yet.
    results: VecDeque<Input<'static>>,
    /// The callers that wait for `Output::Done` or `Output::Late`.
    pending_commands: HashMap<u64, CommandReply>,
    /// The last id of a command or a connection.
    last_id: u64,
    /// True if the last write of the voter's state has failed.
    is_voter_state_unsaved: bool,
    /// The host names whose last lookup failed.
    unresolved_names: BTreeSet<String>,
    /// When this node was asked to leave.
    leaving_since: Option<Time>,
    /// The items whose `down` hook has begun since then.
    releases: BTreeSet<ItemRef>,
    /// When the last of those hooks times out.
    release_deadline: Time,
    exit: Option<Exit>,
}

impl Driver {
    /// Must be called within the tokio runtime of the sockets.
    pub fn new(node: Node, env: Arc<dyn Environment>, mut sockets: Box<dyn Sockets>) -> Self {
        sockets.configure(node.config());
        Self {
            filter: watch::Sender::new(Arc::clone(node.filter())),
            node,
            sockets,
            env,
            frames: mpsc::channel(32),
            stream_reply: None,
            completions: mpsc::unbounded_channel(),
            results: VecDeque::new(),
            pending_commands: HashMap::new(),
            last_id: 0,
            is_voter_state_unsaved: false,
            unresolved_names: BTreeSet::new(),
            leaving_since: None,
            releases: BTreeSet::new(),
            release_deadline: Time::ZERO,
            exit: None,
        }
    }

    /// Runs until the node has left.
    ///
    /// Each turn handles the timers that are due, then the event that ended the wait, then one frame
    /// and one result of the disk, then a limited number of datagrams. So no flood of any kind delays
    /// the release of items.
    ///
    /// # Errors
    /// When the kernel does not let the loop wait.
    pub async fn run(&mut self, app: &mut impl Application) -> io::Result<Exit> {
        // Dropping the set ends the task.
        let _server = tokio::task::JoinSet::from_iter([self
            .sockets
            .serve(self.filter.subscribe(), self.frames.0.clone())]);
        let mut buffer = [0; RECV_BUFFER_SIZE];
        let (mut wakeup, mut completion, mut frame) = (None, None, None);
        self.feed(app, Input::Timeout);
        loop {
            self.handle_due_timers(app);
            if let Some(wakeup) = wakeup.take() {
                app.handle_wakeup(self, wakeup);
            }
            if self.exit == Some(Exit::Aborted) {
                return Ok(Exit::Aborted);
            }
            if let Some(completion) = completion.take().or_else(|| self.completions.1.try_recv().ok()) {
                self.handle_completion(app, completion);
            }
            if let Some(frame) = frame.take().or_else(|| self.frames.1.try_recv().ok()) {
                self.handle_frame(app, frame);
            }
            let has_more_datagrams = self.receive_datagrams(app, &mut buffer);
            let deadline = if self.exit.is_none() { self.end_turn(app) } else { None };
            if let Some(exit) = self.exit {
                self.pending_commands.clear();
                return Ok(exit);
            }
            tokio::select! {
                biased;
                next = app.wait() => wakeup = Some(next),
                next = self.completions.1.recv() => completion = next,
                next = self.frames.1.recv() => frame = next,
                result = self.sockets.wait(deadline), if !has_more_datagrams => result?,
                // Lets the other tasks of this thread run, including hooks.
                () = tokio::task::yield_now(), if has_more_datagrams => {}
            }
        }
    }

    /// Passes one input to the node, and carries out all resulting outputs.
    pub fn feed(&mut self, app: &mut impl Application, input: Input<'_>) {
        self.update(app, |node, now| node.handle(input, now));
    }

    /// Passes a command to the node, and later its result to `reply`.
    pub fn command(&mut self, app: &mut impl Application, command: Command, reply: CommandReply) {
        // Callers that are gone get no answer.
        self.pending_commands.retain(|_, reply| !reply.is_closed());
        self.last_id += 1;
        self.pending_commands.insert(self.last_id, reply);
        self.feed(app, Input::Command { asker: self.last_id, command });
    }

    /// Makes the node hand over its items and leave.
    pub fn leave(&mut self, app: &mut impl Application) {
        self.leaving_since.get_or_insert(self.env.now());
        self.feed(app, Input::Leave);
    }

    /// Ends the loop at once, as a crash would.
    pub const fn abort(&mut self) {
        self.exit = Some(Exit::Aborted);
    }

    /// Changes the node in a way that may have outputs, and carries them out.
    pub fn update(&mut self, app: &mut impl Application, change: impl FnOnce(&mut Node, Time)) {
        // The node must learn of a suspend before any other input.
        if let Some(by) = self.sockets.suspended() {
            self.node.handle(Input::Suspended { by }, self.env.now());
            self.finish_input(app);
        }
        change(&mut self.node, self.env.now());
        self.finish_input(app);
    }

    /// Returns the time at which the next turn is due.
    fn end_turn(&mut self, app: &mut impl Application) -> Option<Time> {
        self.filter.send_if_modified(|filter| {
            let old = std::mem::replace(filter, Arc::clone(self.node.filter()));
            !Arc::ptr_eq(filter, &old)
        });
        [app.end_turn(self), self.node.poll_timeout(), self.shutdown_deadline(app)]
            .into_iter()
            .flatten()
            .min()
    }

    /// Handles the timers that are due, before any event that arrived meanwhile.
    fn handle_due_timers(&mut self, app: &mut impl Application) {
        let now = self.env.now();
        if let Some(due) = self.node.poll_timeout().filter(|due| *due <= now) {
            app.record_lag(now.since(due));
            self.feed(app, Input::Timeout);
        }
        if self.shutdown_deadline(app).is_some_and(|deadline| deadline <= now) {
            self.exit.get_or_insert(Exit::Late);
        }
    }

    /// Returns the deadline for leaving; `None` if the node was not asked to leave.
    fn shutdown_deadline(&self, app: &impl Application) -> Option<Time> {
        let since = self.leaving_since?;
        let hooks = self.node.config().timing.hook_timeout + app.grace_period();
        let handover_deadline = since + (HANDOVER_TIMEOUT + hooks).max(self.node.vote_handover_timeout());
        Some(handover_deadline.max(self.release_deadline) + SHUTDOWN_MARGIN)
    }

    /// Gives the `down` hook of each item its whole timeout, also if it had to wait for others. Retries
    /// get no extra time, so that a shutdown ends.
    fn extend_shutdown_for(&mut self, call: &HookCall) {
        let is_release = self.leaving_since.is_some() && call.action == HookAction::Down;
        if is_release && self.releases.insert(call.item) {
            self.release_deadline = self.release_deadline.max(self.env.now() + call.timeout);
        }
    }

    fn handle_completion(&mut self, app: &mut impl Application, completion: Completion) {
        match completion {
            Completion::CatalogStored(id, result) => self.feed(app, Input::Stored { id, result }),
            Completion::VoterStateStored(result) => {
                let had_failed = std::mem::replace(&mut self.is_voter_state_unsaved, result.is_err());
                if !had_failed && let Err(error) = &result {
                    tracing::error!(
                        "cannot write {error}; this server cannot take part in voter changes until it can"
                    );
                }
                self.update(app, |node, now| node.voter_state_written(result.is_ok(), now));
            }
            Completion::LookupDone(name, result) => {
                match &result {
                    Err(why) if self.unresolved_names.insert(name.clone()) => {
                        tracing::warn!("cannot resolve {name}: {why}; retrying");
                    }
                    Ok(_) if self.unresolved_names.remove(&name) => tracing::info!("resolved {name}"),
                    _ => {}
                }
                self.feed(app, Input::LookedUp { name, result });
            }
        }
    }

    /// Takes at most [`MAX_DATAGRAMS_PER_TURN`] datagrams. Returns whether there may be more.
    fn receive_datagrams(&mut self, app: &mut impl Application, buffer: &mut [u8]) -> bool {
        for _ in 0..MAX_DATAGRAMS_PER_TURN {
            match self.sockets.try_recv(buffer) {
                Some(UdpEvent::Datagram { from, len }) => {
                    self.feed(app, Input::Datagram { from, data: &buffer[..len] });
                }
                Some(UdpEvent::Unreachable { addr }) => self.feed(app, Input::Unreachable { addr }),
                None => return false,
            }
        }
        true
    }

    fn handle_frame(&mut self, app: &mut impl Application, frame: StreamEvent) {
        match frame {
            StreamEvent::Request { data, reply } => {
                self.last_id += 1;
                self.stream_reply = Some(reply);
                self.feed(app, Input::StreamRequest { conn: self.last_id, data: &data });
                // The node answers at once or never. Without an answer the connection is closed.
                self.stream_reply = None;
            }
            StreamEvent::Reply(data) => self.feed(app, Input::StreamReply { data: &data }),
            StreamEvent::Failed { to, fault } => self.feed(app, Input::StreamFailed { to, fault }),
        }
    }

    /// Carries out the outputs of an input, and passes their immediate results to the node.
    fn finish_input(&mut self, app: &mut impl Application) {
        self.drain_outputs(app);
        while let Some(result) = self.results.pop_front() {
            self.node.handle(result, self.env.now());
            self.drain_outputs(app);
        }
    }

    fn drain_outputs(&mut self, app: &mut impl Application) {
        while let Some(output) = self.node.poll_output() {
            self.handle_output(app, output);
        }
        if let Some(bytes) = self.node.poll_voter_state() {
            app.store_voter_state(bytes, self.store_callback(Completion::VoterStateStored));
        }
        while let Some((id, text)) = self.node.poll_question() {
            app.handle_query(id, text);
        }
        while let Some(name) = self.node.poll_lookup() {
            let (env, completions) = (Arc::clone(&self.env), self.completions.0.clone());
            tokio::spawn(async move {
                let result = env.resolve(&name).await;
                // The loop may have stopped meanwhile.
                let _ = completions.send(Completion::LookupDone(name, result));
            });
        }
    }

    fn store_callback(
        &self,
        completion: impl FnOnce(Result<(), String>) -> Completion + Send + 'static,
    ) -> StoreCallback {
        let completions = self.completions.0.clone();
        // The loop may have stopped meanwhile.
        Box::new(move |result| drop(completions.send(completion(result))))
    }

    fn handle_output(&mut self, app: &mut impl Application, output: Output) {
        match &output {
            Output::Config(config) => self.sockets.configure(config),
            Output::Hook(call) => self.extend_shutdown_for(call),
            _ => {}
        }
        match output {
            Output::Datagram { to, data } => self.sockets.send_to(&data, to),
            Output::Stream { to, data } => {
                drop(tokio::spawn(self.sockets.ask(to, data, self.frames.0.clone())))
            }
            // The peer may be gone.
            Output::StreamReply { data, .. } => drop(self.stream_reply.take().map(|reply| reply.send(data))),
            Output::StoreCatalog { id, bytes, whole } => {
                let done = self.store_callback(move |result| Completion::CatalogStored(id, result));
                app.store_catalog(bytes, whole, done);
            }
            Output::Done { asker, result } => self.complete(asker, result.map_err(CommandError::Refused)),
            Output::Late { asker, how_far } => self.complete(asker, Err(CommandError::Late(how_far))),
            Output::Left if self.node.is_forgotten() && self.leaving_since.is_none() => {
                self.exit.get_or_insert(Exit::Forgotten);
            }
            Output::Left => self.exit = self.exit.or(Some(Exit::Left)),
            Output::Refused { other } => self.exit = Some(Exit::Duplicate(other)),
            output => self.results.extend(app.handle_output(&self.node, output)),
        }
    }

    fn complete(&mut self, asker: u64, result: Result<String, CommandError>) {
        // The caller may be gone.
        let _ = self.pending_commands.remove(&asker).map(|reply| reply.send(result));
    }
}
