//! The event loop that drives a node.
//!
//! The [`Node`] of flip-core is a state machine without I/O. This loop waits for sockets, timers and
//! finished tasks (a [`Wakeup`]), passes each to the node as an [`Input`], and carries out the
//! resulting [`Output`]s, such as sending a datagram or starting a hook. It handles one input with
//! all its outputs before it takes the next. One pass through the loop is a *turn*.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use flip_core::config::{Config, ReleaseMechanism};
use flip_core::event::{Event, ItemState, Reason};
use flip_core::id::{ItemId, ItemRef};
use flip_core::limits::HANDOVER_TIMEOUT;
use flip_core::record::{MoveCauses, Record};
use flip_core::status::Status;
use flip_core::view::Liveness;
use flip_core::wire::filter::HeaderFilter;
use flip_core::{CheckFault, Command, HookAction, HookCall, Input, Neighbour, Node, Output, Time};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};

use super::alarm::Alarm;
use super::handle::{CommandError, LifecycleRequest, LoopInbox, LoopRequest, NodeEvent, RequestOrigin};
use super::metrics::{LoopQueueDepths, Metrics};
use super::networks::{ExtraNetworks, SocketEvent};
use super::{Error, NodeExit, Program, ProgramRequest};
use crate::check::Checks;
use crate::flip::notify::Notifier;
use crate::flip::registry::Registry;
use crate::flip::systems::Systems;
use crate::linux::clock::{self, SuspendDetector};
use crate::net::lookup::resolve_host;
use crate::net::stream::{self, StreamEvent};
use crate::net::udp::{RECV_BUFFER_SIZE, UdpEvent, UdpPort};
use crate::net::witness::Witness;
use crate::run::commands::CommandRegistry;
use crate::system::bus::{BusMessage, TakeoverCheckResult};
use crate::system::token::with_token;
use crate::system::{RespondingHost, SystemReport};

/// How many datagrams are taken in one turn, so that a flood does not delay the alarm.
const MAX_DATAGRAMS_PER_TURN: usize = 256;
/// How many hook results are handled in one turn. A turn costs system calls, and hooks often finish
/// together.
const MAX_HOOK_RESULTS_PER_TURN: usize = 64;
/// The time that a leaving node gets beyond its handover and hooks, before the loop gives up.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(5);
/// How old a status for a script may be. Many hooks may ask at once, and each new status costs the
/// loop time.
const STATUS_CACHE_TTL: Duration = Duration::from_millis(50);

/// The channel for the result of an operator's or a script's command.
type CommandReply = oneshot::Sender<Result<String, CommandError>>;

/// The result of a hook, sent from its task to the loop.
struct HookCompletion {
    hook: u64,
    result: Result<(), String>,
}

/// The event that ended a wait.
enum Wakeup {
    Lifecycle(LifecycleRequest),
    HookDone(HookCompletion),
    CheckDone(u64, Result<(), CheckFault>),
    StoreDone(u64, Result<(), String>),
    VoterStateStored(Result<(), String>),
    LookupDone(String, Result<Vec<IpAddr>, String>),
    /// An item appeared or vanished without a hook. The reference is the system's own; it is mapped
    /// to the config when it is handled, because the config may change in between.
    Drift(ItemRef, bool),
    /// The item is referenced as in `Drift`.
    Report(ItemRef, SystemReport),
    /// A `notify` program has started (true) or finished preparing this server for the item.
    Preparing(ItemId, bool),
    Frame(StreamEvent),
    Request(LoopRequest),
    Witness(u16),
    /// An event on the socket of an additional network.
    ExtraNetwork(SocketEvent),
    /// Whether the host has the address from which the node sends.
    OwnAddress(bool),
    BusMessage(BusMessage),
    Confirmation(TakeoverCheckResult),
    /// The alarm went off, or datagrams arrived: each turn checks both.
    Poll,
}

/// Everything that drives a node.
pub(super) struct EventLoopSetup {
    pub(super) node: Node,
    pub(super) config: Arc<Config>,
    pub(super) port: UdpPort,
    pub(super) listener: TcpListener,
    pub(super) registry: Registry,
    pub(super) systems: Systems,
    pub(super) witness: Option<Witness>,
    pub(super) checks: Checks,
    pub(super) program: Box<dyn Program>,
    pub(super) inbox: LoopInbox,
}

pub(super) struct EventLoop {
    node: Node,
    config: Arc<Config>,
    port: UdpPort,
    extra_networks: ExtraNetworks,
    listener: Option<TcpListener>,
    /// The address on which this node listens and from which it sends, for as long as it runs.
    own_ip: IpAddr,
    /// The node's filter, shared with the tasks that serve streams.
    filter: watch::Sender<Arc<HeaderFilter>>,
    /// The handlers for systems that are opened later.
    registry: Registry,
    systems: Systems,
    witness: Option<Witness>,
    checks: Checks,
    program: Box<dyn Program>,
    inbox: LoopInbox,
    causes: MoveCauses,
    metrics: Metrics,
    notifier: Notifier,
    /// The results of health checks. The core limits how many run at a time.
    check_results: (mpsc::UnboundedSender<Wakeup>, mpsc::UnboundedReceiver<Wakeup>),
    suspend_detector: SuspendDetector,
    alarm: Alarm,
    hook_results: (mpsc::UnboundedSender<HookCompletion>, mpsc::UnboundedReceiver<HookCompletion>),
    /// The running hooks, to cancel them.
    running_hooks: HashMap<u64, oneshot::Sender<()>>,
    frames: (mpsc::Sender<StreamEvent>, mpsc::Receiver<StreamEvent>),
    stream_replies: HashMap<u64, oneshot::Sender<Vec<u8>>>,
    last_connection_id: u64,
    /// The callers that wait for `Output::Done` or `Output::Late`.
    pending_commands: HashMap<u64, CommandReply>,
    last_command_id: u64,
    /// The last status that was made for a script.
    cached_status: Option<(Time, Arc<Status>)>,
    /// The results of refreshes that the node has not been given yet.
    refresh_results: VecDeque<(u64, Vec<usize>)>,
    /// True if the last write of the voter's state has failed.
    is_voter_state_unsaved: bool,
    /// The results of writing the catalog and the voter's state.
    store_results: (mpsc::UnboundedSender<Wakeup>, mpsc::UnboundedReceiver<Wakeup>),
    /// The results of looking up host names.
    lookup_results: (mpsc::UnboundedSender<Wakeup>, mpsc::UnboundedReceiver<Wakeup>),
    /// The host names whose last lookup failed.
    unresolved_names: BTreeSet<String>,
    /// The commands that run only while their item is here.
    commands: CommandRegistry,
    /// True once [`Program::commands_run`] has been called.
    leased_commands_reported: bool,
    /// When this node was asked to leave.
    leaving_since: Option<Time>,
    has_left: bool,
    /// The address of another node with this one's id.
    duplicate_node: Option<SocketAddr>,
}

impl EventLoop {
    pub(super) fn new(setup: EventLoopSetup) -> Result<Self, Error> {
        let EventLoopSetup { node, config, .. } = setup;
        let alarm = Alarm::new().map_err(|source| Error::Kernel { doing: "create a timer", source })?;
        let metrics = Metrics::new(&config, clock::now());
        let commands = CommandRegistry::default();
        commands.configure(&config);
        Ok(Self {
            own_ip: config.my().addr.ip(),
            extra_networks: ExtraNetworks::new(&config),
            filter: watch::Sender::new(Arc::clone(node.filter())),
            node,
            config,
            port: setup.port,
            listener: Some(setup.listener),
            registry: setup.registry,
            systems: setup.systems,
            witness: setup.witness,
            checks: setup.checks,
            program: setup.program,
            inbox: setup.inbox,
            causes: MoveCauses::default(),
            metrics,
            notifier: Notifier::default(),
            check_results: mpsc::unbounded_channel(),
            suspend_detector: SuspendDetector::default(),
            alarm,
            hook_results: mpsc::unbounded_channel(),
            running_hooks: HashMap::new(),
            frames: mpsc::channel(32),
            stream_replies: HashMap::new(),
            last_connection_id: 0,
            pending_commands: HashMap::new(),
            last_command_id: 0,
            cached_status: None,
            refresh_results: VecDeque::new(),
            is_voter_state_unsaved: false,
            store_results: mpsc::unbounded_channel(),
            lookup_results: mpsc::unbounded_channel(),
            unresolved_names: BTreeSet::new(),
            commands,
            leased_commands_reported: false,
            leaving_since: None,
            has_left: false,
            duplicate_node: None,
        })
    }

    /// Runs until the node has left.
    ///
    /// Each turn handles the timers that are due, then the event that ended the wait, then one
    /// frame and one result of the disk, then a limited number of datagrams. So no flood of any
    /// kind delays the release of items.
    pub(super) async fn run(mut self) -> Result<NodeExit, Error> {
        if let Some(listener) = self.listener.take() {
            let filter = self.filter.subscribe();
            let frames = self.frames.0.clone();
            tokio::spawn(async move {
                tokio::select! {
                    () = stream::serve(listener, filter, frames.clone()) => {}
                    // The loop has stopped, so this frees its port.
                    () = frames.closed() => {}
                }
            });
        }
        let present = self.systems.observe().await.map_err(Error::Observe)?;
        let leftovers: Vec<_> =
            present.into_iter().filter(|(_, present)| *present).map(|(item, _)| item).collect();
        self.node.leftovers(&leftovers, clock::now());

        // This comes before any item is placed.
        while let Some((item, report)) = self.systems.try_next_report() {
            self.handle_report(item, report);
        }
        let (changes, mut own_address) = mpsc::unbounded_channel();
        #[cfg(feature = "ip")]
        tokio::spawn(crate::linux::own_address::watch(self.own_ip, changes));
        #[cfg(not(feature = "ip"))]
        drop::<mpsc::UnboundedSender<bool>>(changes);
        self.node.set_fenced(self.systems.is_fenced());
        self.inbox.set_running();
        let mut buffer = [0; RECV_BUFFER_SIZE];
        let mut wakeup = Wakeup::Poll;
        self.feed(Input::Timeout);
        loop {
            self.handle_due_timers()?;
            match wakeup {
                Wakeup::Lifecycle(LifecycleRequest::Abort) => return Ok(NodeExit::Aborted),
                wakeup => self.handle_wakeup(wakeup),
            }
            self.poll_store_and_stream();
            let has_more_datagrams = self.receive_datagrams(&mut buffer);
            if let Some(other) = self.duplicate_node {
                return Err(Error::Refused { id: self.config.my().id.clone(), other });
            }
            if self.has_left {
                self.inbox.set_forgotten(self.node.is_forgotten() && self.leaving_since.is_none());
                self.finish_leaving().await;
                return Ok(NodeExit::Left);
            }
            self.end_turn();
            self.alarm.set(self.next_timeout()).map_err(wait_error)?;
            wakeup = tokio::select! {
                biased;
                request = self.inbox.lifecycle.next() => Wakeup::Lifecycle(request),
                Some(completion) = self.hook_results.1.recv() => Wakeup::HookDone(completion),
                // Handled before drift: a link that vanished took its addresses with it, and they
                // cannot be restored.
                (item, report) = self.systems.reports().next_report() => Wakeup::Report(item, report),
                (item, present) = self.systems.reports().next_change() => Wakeup::Drift(item, present),
                (item, runs) = self.notifier.next_preparation() => Wakeup::Preparing(item, runs),
                Some(present) = own_address.recv() => Wakeup::OwnAddress(present),
                nonce = next_witness_reply(self.witness.as_ref()) => Wakeup::Witness(nonce.map_err(wait_error)?),
                Some(done) = self.check_results.1.recv() => done,
                Some(done) = self.store_results.1.recv() => done,
                Some(done) = self.lookup_results.1.recv() => done,
                Some(frame) = self.frames.1.recv() => Wakeup::Frame(frame),
                Some(request) = self.inbox.requests.recv() => Wakeup::Request(request),
                message = self.systems.next_message() => Wakeup::BusMessage(message),
                confirmed = self.systems.confirmed() => Wakeup::Confirmation(confirmed),
                result = self.alarm.wait() => {
                    result.map_err(wait_error)?;
                    Wakeup::Poll
                }
                Some(event) = self.extra_networks.recv() => Wakeup::ExtraNetwork(event),
                readable = self.port.readable(), if !has_more_datagrams => {
                    readable.map_err(wait_error)?;
                    Wakeup::Poll
                }
                // Lets the other tasks of this thread run, including hooks.
                () = tokio::task::yield_now(), if has_more_datagrams => Wakeup::Poll,
            };
        }
    }

    /// Waits for the `notify` programs and for the embedding program, after the node has left.
    async fn finish_leaving(mut self) {
        self.notifier.finish().await;
        // Plugins may still send requests while they stop. Dropping the requests makes them fail
        // instead of hang.
        self.pending_commands.clear();
        let requests = &mut self.inbox.requests;
        let drop_requests = async {
            while requests.recv().await.is_some() {}
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = self.program.left() => {}
            () = drop_requests => {}
        }
    }

    /// Synchronises the node with the parts around it, before the loop waits again.
    fn end_turn(&mut self) {
        self.filter.send_if_modified(|filter| {
            let old = std::mem::replace(filter, Arc::clone(self.node.filter()));
            !Arc::ptr_eq(filter, &old)
        });
        if self.notifier.needs_catch_up() && self.node.summary(clock::now()).ready {
            self.notifier.catch_up(&self.config, |item| self.node.item_state(item));
        }
        let has_leased_commands =
            self.commands.update(|item| (self.node.lease_status(item), self.node.fencing_token(item)));
        if has_leased_commands && !self.leased_commands_reported {
            self.leased_commands_reported = true;
            self.program.commands_run();
        }
        for (item, problem) in self.commands.take_problem_changes(|item| self.node.lease_status(item)) {
            self.feed(Input::Usable { item, trouble: problem });
        }
        self.node.set_commands(self.commands.running_counts());
        if let Some(connections) = self.systems.draining_connections() {
            self.node.set_draining_connections(&connections);
        }
        self.program.turn(&self.node, clock::now());
        self.node.set_remembered(self.program.remembers_leases());
        self.node.set_fenced(self.systems.is_fenced());
    }

    /// Handles the timers that are due, before any event that arrived meanwhile.
    fn handle_due_timers(&mut self) -> Result<(), Error> {
        let now = clock::now();
        if let Some(due) = self.node.poll_timeout().filter(|due| *due <= now) {
            self.metrics.record_loop_lag(now.since(due));
            self.feed(Input::Timeout);
        }
        if self.shutdown_deadline().is_some_and(|deadline| deadline <= now) && !self.has_left {
            return Err(Error::Late);
        }
        Ok(())
    }

    /// Returns the time at which the next timer is due.
    fn next_timeout(&self) -> Option<Time> {
        [self.node.poll_timeout(), self.shutdown_deadline(), self.program.due()].into_iter().flatten().min()
    }

    /// Returns the deadline for leaving; `None` if the node was not asked to leave.
    fn shutdown_deadline(&self) -> Option<Time> {
        let since = self.leaving_since?;
        let hooks = self.config.timing.hook_timeout + self.commands.max_grace_period();
        Some(since + (HANDOVER_TIMEOUT + hooks).max(self.node.vote_handover_timeout()) + SHUTDOWN_MARGIN)
    }

    fn handle_wakeup(&mut self, wakeup: Wakeup) {
        match wakeup {
            Wakeup::Poll | Wakeup::Lifecycle(LifecycleRequest::Run | LifecycleRequest::Abort) => {}
            Wakeup::Lifecycle(LifecycleRequest::Leave) => {
                self.systems.announce_shutdown();
                // The other servers must receive this before they take over any item.
                self.flush_bus();
                self.leaving_since.get_or_insert(clock::now());
                self.feed(Input::Leave);
            }
            Wakeup::HookDone(completion) => {
                self.handle_hook_result(completion);
                for _ in 1..MAX_HOOK_RESULTS_PER_TURN {
                    let Ok(completion) = self.hook_results.1.try_recv() else { break };
                    self.handle_hook_result(completion);
                }
            }
            Wakeup::CheckDone(id, result) => self.feed(Input::Checked { id, result }),
            Wakeup::StoreDone(id, result) => self.feed(Input::Stored { id, result }),
            Wakeup::VoterStateStored(result) => self.on_voter_state_stored(result),
            Wakeup::LookupDone(name, result) => {
                match &result {
                    Err(why) if self.unresolved_names.insert(name.clone()) => {
                        tracing::warn!("cannot resolve {name}: {why}; retrying");
                    }
                    Ok(_) if self.unresolved_names.remove(&name) => tracing::info!("resolved {name}"),
                    _ => {}
                }
                self.feed(Input::LookedUp { name, result });
            }
            Wakeup::Drift(item, present) => {
                if let Some(item) = self.systems.locate(item) {
                    self.feed(Input::Observed { item, present });
                }
            }
            Wakeup::Report(item, report) => {
                if let Some(item) = self.systems.locate(item) {
                    self.handle_report(item, report);
                }
            }
            Wakeup::Preparing(item, runs) => self.feed(Input::Preparing { item, runs }),
            Wakeup::BusMessage(message) => self.forward_bus_messages(Some(message), None),
            Wakeup::Confirmation(confirmed) => self.forward_bus_messages(None, Some(confirmed)),
            Wakeup::ExtraNetwork(SocketEvent::Datagram { from, data }) => {
                self.feed(Input::Datagram { from, data: &data });
            }
            Wakeup::ExtraNetwork(SocketEvent::Unreachable { addr }) => self.feed(Input::Unreachable { addr }),
            Wakeup::Witness(nonce) => self.feed(Input::WitnessAnswered { nonce }),
            Wakeup::OwnAddress(present) => self.feed(Input::OwnAddress { present }),
            Wakeup::Frame(frame) => self.handle_frame(frame),
            Wakeup::Request(request) => self.handle_request(request),
        }
    }

    /// Handles one frame and one result of a catalog write. Hook results have priority in the
    /// `select!`, and a long series of them must not starve these two.
    fn poll_store_and_stream(&mut self) {
        if let Ok(done) = self.store_results.1.try_recv() {
            self.handle_wakeup(done);
        }
        if let Ok(frame) = self.frames.1.try_recv() {
            self.handle_frame(frame);
        }
    }

    fn handle_hook_result(&mut self, HookCompletion { hook, result }: HookCompletion) {
        self.running_hooks.remove(&hook);
        // The hook's bus messages are sent before its result is handled, because the node may stop
        // after that.
        self.flush_bus();
        self.metrics.hook_ended(hook, result.is_ok(), clock::now());
        self.feed(Input::HookDone { hook, result });
    }

    fn handle_report(&mut self, item: ItemRef, report: SystemReport) {
        self.feed(match report {
            SystemReport::Usable(problem) => {
                Input::Usable { item, trouble: self.commands.merge_link_problem(item, problem) }
            }
            SystemReport::Quiet(on) => Input::Quiet { item, on },
            SystemReport::SameMac(with) => Input::SameMac { item, with },
            SystemReport::HostHas(found) => Input::HostHas { item, found },
            SystemReport::Conflict { with, give_up } => Input::Conflict { item, with, give_up },
            SystemReport::Looked(responder) => {
                let neighbour = |responder: RespondingHost| Neighbour {
                    server: responder.server.and_then(|number| self.systems.position_of(number)),
                    mac: responder.mac,
                };
                Input::Looked { item, answered: responder.map(neighbour) }
            }
        });
    }

    /// Passes bus messages and confirmations to the node, including those that are queued. Many
    /// addresses may be reported at once, and each turn of the loop has a cost.
    fn forward_bus_messages(&mut self, message: Option<BusMessage>, confirmed: Option<TakeoverCheckResult>) {
        let mut next = (message, confirmed);
        for left in (0..MAX_DATAGRAMS_PER_TURN).rev() {
            let (message, confirmed) = next;
            if message.is_none() && confirmed.is_none() {
                return;
            }
            if let Some(BusMessage { to, topic, data }) = message {
                let receiver = to.map(|number| self.systems.position_of(number));
                // A server that has left the config gets no message.
                if receiver != Some(None) {
                    self.feed(Input::Say { to: receiver.flatten(), topic, data });
                }
            }
            if let Some(TakeoverCheckResult { item, by, answered }) = confirmed
                && let (Some(item), Some(by)) = (self.systems.locate(item), self.systems.position_of(by))
            {
                self.feed(Input::Confirmed { item, by, answered });
            }
            // The rest waits for the next turn.
            next = if left > 0 { self.systems.waiting() } else { (None, None) };
        }
    }

    fn flush_bus(&mut self) {
        let (message, confirmed) = self.systems.waiting();
        self.forward_bus_messages(message, confirmed);
    }

    fn handle_request(&mut self, request: LoopRequest) {
        match request {
            LoopRequest::Status(origin, reply) => {
                // The caller may be gone.
                let _ = reply.send(self.status(origin));
            }
            LoopRequest::ProgramResponse(id, text) => self.feed(Input::Answered { id, text }),
            LoopRequest::Ping(reply) => {
                let _ = reply.send(());
            }
            LoopRequest::Command(origin, command, reply) => self.handle_command(origin, command, reply),
            LoopRequest::Report(mut record) => {
                record.seq = self.inbox.history.next_seq();
                record.wall_ms = clock::wall_millis();
                self.program.told(&record, clock::now());
                self.inbox.history.push(*record);
            }
            LoopRequest::Why(item, reply) => drop(reply.send(self.node.explain(&item, clock::now()))),
            LoopRequest::RegisterCommand(item, registration, reply) => {
                let handle = self.node.find(&item).and_then(|id| match registration.first {
                    Some(_) if !self.commands.has_first(id) => Err(format!(
                        "`first` is not set for {item}: specify a command, as in `flip run {item} -- \
                         COMMAND`"
                    )),
                    Some(_) if !registration.runs && self.commands.has_first_runner(id) => {
                        Err(format!("`flip run {item}` is already running on this server"))
                    }
                    _ => Ok(self.commands.register(id, registration)),
                });
                let _ = reply.send(handle);
            }
            LoopRequest::Plan(what_if, reply) => drop(reply.send(self.node.plan(&what_if, clock::now()))),
            LoopRequest::Catalog(reply) => drop(reply.send(self.node.catalog().cloned())),
            LoopRequest::Moves(reply) => drop(reply.send(self.node.moves(clock::now()))),
            LoopRequest::ResetDraining(server, reply) => {
                if let Some(server) = self.config.servers.iter().position(|known| known.id == server) {
                    self.systems.reset_draining(server);
                }
                let _ = reply.send(());
            }
            LoopRequest::Metrics(reply) => {
                let depths = LoopQueueDepths {
                    requests: self.inbox.requests.len(),
                    completions: self.hook_results.1.len() + self.check_results.1.len(),
                };
                let _ = reply.send(self.metrics.encode(&self.node, depths, clock::now()));
            }
            #[cfg(test)]
            LoopRequest::ApplyConfig(config, reply) => {
                self.node.adopt(config, clock::now());
                self.drain_outputs();
                let _ = reply.send(());
            }
        }
    }

    fn status(&mut self, origin: RequestOrigin) -> Arc<Status> {
        let now = clock::now();
        match &self.cached_status {
            Some((at, status)) if origin == RequestOrigin::Script && now.since(*at) < STATUS_CACHE_TTL => {
                Arc::clone(status)
            }
            _ => {
                let mut status = self.node.status(now);
                status.fence = self.systems.fence();
                self.program.picture(&mut status);
                let status = Arc::new(status);
                self.cached_status = Some((now, Arc::clone(&status)));
                status
            }
        }
    }

    fn handle_command(&mut self, origin: RequestOrigin, command: Command, reply: CommandReply) {
        match origin {
            RequestOrigin::Operator => tracing::info!("asked to {command}"),
            RequestOrigin::Script => tracing::debug!("a script asks to {command}"),
        }
        // The command changes the status, and the next caller must see that.
        self.cached_status = None;
        // Callers that are gone get no answer.
        self.pending_commands.retain(|_, reply| !reply.is_closed());
        self.last_command_id += 1;
        let asker = self.last_command_id;
        self.pending_commands.insert(asker, reply);
        self.feed(Input::Command { asker, command });
    }

    /// Takes at most [`MAX_DATAGRAMS_PER_TURN`] datagrams. Returns whether there may be more.
    fn receive_datagrams(&mut self, buffer: &mut [u8]) -> bool {
        for _ in 0..MAX_DATAGRAMS_PER_TURN {
            match self.port.try_recv(buffer) {
                Some(UdpEvent::Datagram { from, len }) => {
                    self.feed(Input::Datagram { from, data: &buffer[..len] });
                }
                Some(UdpEvent::Unreachable { addr }) => self.feed(Input::Unreachable { addr }),
                None => return false,
            }
        }
        true
    }

    fn handle_frame(&mut self, frame: StreamEvent) {
        match frame {
            StreamEvent::Request { data, reply } => {
                self.stream_replies.retain(|_, reply| !reply.is_closed());
                self.last_connection_id += 1;
                let conn = self.last_connection_id;
                self.stream_replies.insert(conn, reply);
                self.feed(Input::StreamRequest { conn, data: &data });
                // The node answers at once or never. Without an answer the connection is closed.
                self.stream_replies.remove(&conn);
            }
            StreamEvent::Reply(data) => self.feed(Input::StreamReply { data: &data }),
            StreamEvent::Failed { to, fault } => self.feed(Input::StreamFailed { to, fault }),
        }
    }

    fn on_voter_state_stored(&mut self, result: Result<(), String>) {
        let had_failed = std::mem::replace(&mut self.is_voter_state_unsaved, result.is_err());
        if !had_failed && let Err(error) = &result {
            tracing::error!(
                "cannot write {error}; this server cannot take part in voter changes until it can"
            );
        }
        self.report_suspend();
        self.node.voter_state_written(result.is_ok(), clock::now());
        self.finish_input();
    }

    /// Passes one input to the node, and carries out all resulting outputs.
    fn feed(&mut self, input: Input<'_>) {
        self.report_suspend();
        self.node.handle(input, clock::now());
        self.finish_input();
    }

    /// Tells the node if the machine has slept. This must come before any other input.
    fn report_suspend(&mut self) {
        if let Some(by) = self.suspend_detector.noticed() {
            self.node.handle(Input::Suspended { by }, clock::now());
            self.finish_input();
        }
    }

    /// Carries out the outputs of an input, and answers the refreshes among them.
    fn finish_input(&mut self) {
        self.drain_outputs();
        while let Some((id, gone)) = self.refresh_results.pop_front() {
            self.node.handle(Input::Refreshed { id, gone }, clock::now());
            self.drain_outputs();
        }
    }

    fn drain_outputs(&mut self) {
        while let Some(output) = self.node.poll_output() {
            self.handle_output(output);
        }
        if let Some(bytes) = self.node.poll_voter_state() {
            let results = self.store_results.0.clone();
            // The loop may have stopped meanwhile.
            let done = Box::new(move |result| drop(results.send(Wakeup::VoterStateStored(result))));
            self.program.store_voter_state(bytes, done);
        }
        while let Some((id, text)) = self.node.poll_question() {
            self.program.asked(ProgramRequest { id, text });
        }
        while let Some(name) = self.node.poll_lookup() {
            let results = self.lookup_results.0.clone();
            tokio::spawn(async move {
                let result = resolve_host(&name).await;
                // The loop may have stopped meanwhile.
                let _ = results.send(Wakeup::LookupDone(name, result));
            });
        }
    }

    fn handle_output(&mut self, output: Output) {
        match output {
            Output::Datagram { to, data } => {
                self.extra_networks.port_for(to).unwrap_or(&self.port).send_to(&data, to)
            }
            Output::Hook(call) => self.start_hook(call),
            Output::Hush { item } => self.systems.stop_announcing(item),
            Output::Look { item } => self.systems.probe(item),
            Output::StoreLease(lease) => self.program.store_lease(lease),
            Output::StoreMarks(flags) => self.program.store_marks(&flags),
            Output::Post(call) => {
                let system = &self.config.systems[call.system].name;
                self.metrics.hook_started(call.id, system, None, clock::now());
                self.spawn_hook(call.id, self.systems.post(call));
            }
            Output::Cancel { hook } => {
                if let Some(cancel) = self.running_hooks.remove(&hook) {
                    // The hook may have finished just now.
                    let _ = cancel.send(());
                }
            }
            Output::Event(event) => self.emit_event(event),
            Output::StoreGeneration(generation) => self.program.store_generation(generation),
            Output::StoreKeys(keys) => self.program.store_keys(&keys),
            Output::Config(config) => self.apply_config(config),
            Output::StoreCatalog { id, bytes, whole } => {
                let results = self.store_results.0.clone();
                // The loop may have stopped meanwhile.
                let done = Box::new(move |result| drop(results.send(Wakeup::StoreDone(id, result))));
                self.program.store_catalog(bytes, whole, done);
            }
            Output::Stream { to, data } => {
                tokio::spawn(stream::ask(self.own_ip, to, data, self.frames.0.clone()));
            }
            Output::StreamReply { conn, data } => {
                if let Some(reply) = self.stream_replies.remove(&conn) {
                    // The peer may be gone.
                    let _ = reply.send(data);
                }
            }
            Output::Check(call) => {
                let run = self.checks.probe(call);
                let results = self.check_results.0.clone();
                tokio::spawn(async move {
                    tokio::select! {
                        // The loop may have stopped meanwhile.
                        result = run => drop(results.send(Wakeup::CheckDone(call.id, result))),
                        () = results.closed() => {}
                    }
                });
            }
            Output::Done { asker, result } => self.complete(asker, result.map_err(CommandError::Refused)),
            Output::Late { asker, how_far } => self.complete(asker, Err(CommandError::Late(how_far))),
            Output::Left => self.has_left = true,
            Output::Refresh(call) => {
                let gone = self.systems.refresh(&call);
                self.refresh_results.push_back((call.id, gone));
            }
            Output::PingWitness { nonce } => {
                if let Some(witness) = &self.witness {
                    witness.ping(nonce);
                }
            }
            Output::Heard { from, topic, data } => self.systems.heard(from, topic, &data),
            Output::Refused { other } => self.duplicate_node = Some(other),
        }
    }

    /// Starts a hook, together with the steps that the item's commands need before and after it.
    fn start_hook(&mut self, call: HookCall) {
        let hook = call.id;
        let system = &self.config.systems[call.item.system];
        let item = system.items[call.item.item].id;
        self.metrics.hook_started(hook, &system.name, Some(call.action), clock::now());
        let (cancel, cancelled) = oneshot::channel::<()>();
        self.running_hooks.insert(hook, cancel);
        let is_lease_lost = call.reason == Reason::LeaseLost;
        let commands_stopped = (call.action == HookAction::Down).then(|| self.commands.stop_commands(item));
        let start_first = self.commands.before_hook(item, &call);
        let stop_first = self.commands.stop_after_hook(item, &call);
        // The built-in hooks use no token, so a command may still keep its own.
        let token = self.node.fencing_token(item).filter(|_| system.release == ReleaseMechanism::Hook);
        let token = token.map(|token| self.commands.issue_token(item, token, None));
        let run = with_token(token, self.systems.run_after(call, start_first));
        let run = async move {
            match stop_first {
                Some(stop) => stop.after(run).await,
                None => run.await,
            }
        };
        let run = async move {
            match commands_stopped {
                // Nothing may delay the release. The commands are killed when their lease expires.
                Some(stopped) if is_lease_lost => tokio::join!(stopped, run).1,
                Some(stopped) => {
                    stopped.await;
                    run.await
                }
                None => run.await,
            }
        };
        self.spawn_hook(hook, async move {
            tokio::select! {
                biased;
                result = run => result,
                // Dropping the hook's future cancels it.
                _ = cancelled => Err("hook cancelled: the item's lease is expiring".to_owned()),
            }
        });
    }

    fn complete(&mut self, asker: u64, result: Result<String, CommandError>) {
        if let Some(reply) = self.pending_commands.remove(&asker) {
            // The client may be gone.
            let _ = reply.send(result);
        }
    }

    /// Switches everything that uses positions to another config, before the next output.
    fn apply_config(&mut self, config: Arc<Config>) {
        for (system, error) in self.systems.adopt(&self.registry, &config) {
            tracing::error!(system, %error, "cannot initialize the newly added items of this system");
        }
        self.checks.adopt(&config);
        if config.witness != self.config.witness {
            self.witness = config.witness.map(Witness::open).transpose().unwrap_or_else(|error| {
                tracing::error!(%error, "cannot ping the newly configured witness: this server's votes are \
                    ignored until the error is resolved");
                None
            });
        }
        if config.my().addr != self.config.my().addr {
            let (old, new) = (self.config.my().addr, config.my().addr);
            tracing::warn!(%old, %new, "this server's address has changed: restart the daemon to use the \
                 new address");
        }
        self.inbox.set_config(&config);
        self.commands.configure(&config);
        self.extra_networks.configure(&config);
        self.notifier.config_changed();
        self.cached_status = None;
        self.config = config;
        self.sync_members();
    }

    /// Passes the list of servers that are up to the systems.
    fn sync_members(&self) {
        let up = self.node.view().iter().enumerate().filter(|(_, record)| record.life == Liveness::Up);
        let others = up.map(|(server, _)| server).filter(|server| *server != self.config.me);
        self.systems.set_members(others.collect());
    }

    /// Runs a hook in its own task, for at most as long as the loop runs.
    fn spawn_hook(&self, hook: u64, run: impl Future<Output = Result<(), String>> + Send + 'static) {
        let results = self.hook_results.0.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                // Without the loop, nobody would release an item that is brought up from here on.
                () = results.closed() => {}
                result = run => drop(results.send(HookCompletion { hook, result })),
            }
        });
    }

    fn emit_event(&mut self, event: Event) {
        if matches!(event, Event::MemberUp { .. } | Event::MemberDown { .. } | Event::MemberLeft { .. }) {
            self.sync_members();
        }
        let now = clock::now();
        let history = &self.inbox.history;
        let mut record = Record::new(&event, &self.config, history.next_seq(), clock::wall_millis());
        let cause = self.causes.add(&mut record, &event, &self.config);
        // Placement reports a plain failover. If the home server is up but unfit, the node knows
        // the real cause.
        if let Event::Item { item, to: ItemState::Acquiring, reason: Reason::Failover, .. } = &event
            && let Some(cause) = self.node.unfit_home(*item)
        {
            self.causes.correct(self.config.systems[item.system].items[item.item].id, cause);
        }
        let outage = self.metrics.record_event(&event, &record, &self.node, now);
        if let Some(outage) = outage {
            record.after_ms = Some((outage.as_secs_f64() * 1000.0).round());
        }
        self.notifier.handle_event(&event, cause, outage, &self.config);
        self.program.event(&event, &self.config, now);
        self.program.record(&event, &record, now);
        history.push(record);
        let events = &self.inbox.events;
        if events.receiver_count() > 0 {
            // The last receiver may have gone just now.
            let _ = events.send(NodeEvent { event, config: Arc::clone(&self.config) });
        }
    }
}

/// Wraps an error from waiting for events, after which the loop cannot continue.
fn wait_error(source: std::io::Error) -> Error {
    Error::Kernel { doing: "wait for events", source }
}

/// Waits for the witness's next answer; forever without a witness.
async fn next_witness_reply(witness: Option<&Witness>) -> std::io::Result<u16> {
    match witness {
        Some(witness) => witness.answered().await,
        None => std::future::pending().await,
    }
}
