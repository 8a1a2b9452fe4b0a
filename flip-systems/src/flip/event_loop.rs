//! The loop that drives a node. It handles one input with all its outputs before it takes the next.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use flip_core::config::Config;
use flip_core::event::{Event, ItemState, Reason};
use flip_core::id::{ItemId, ItemRef};
use flip_core::limits::HANDOVER_TIMEOUT;
use flip_core::record::{MoveCauses, Record};
use flip_core::status::Status;
use flip_core::view::Liveness;
use flip_core::wire::filter::HeaderFilter;
use flip_core::{CheckFault, Command, HookAction, Input, Neighbour, Node, Output, Time};
use tokio::net::TcpListener;
use tokio::sync::{broadcast, mpsc, oneshot, watch};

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
use crate::net::udp::RECV_BUFFER_SIZE;
use crate::net::udp::UdpEvent;
use crate::net::udp::UdpPort;
use crate::net::witness::Witness;
use crate::run::commands::CommandRegistry;
use crate::system::RespondingHost;
use crate::system::SystemReport;
use crate::system::bus::{BusMessage, TakeoverCheckResult};

/// How many datagrams are taken in one turn, so that a flood does not delay the alarm.
const MAX_DATAGRAMS_PER_TURN: usize = 256;
/// How many results of hooks are handed in in one turn. A turn costs system calls, and hooks often
/// end together.
const MAX_HOOK_RESULTS_PER_TURN: usize = 64;
/// How long a node that leaves may take beyond its hooks before the loop ends anyway.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(5);
/// How old a status for a script may be. Many hooks may ask at once, and each new status costs the
/// loop time.
const STATUS_CACHE_TTL: Duration = Duration::from_millis(50);

/// The result of a hook, sent from its task to the loop.
struct HookCompletion {
    hook: u64,
    result: Result<(), String>,
}

struct StoreCompletion {
    id: u64,
    result: Result<(), String>,
}

struct CheckCompletion {
    id: u64,
    result: Result<(), CheckFault>,
}

struct LookupCompletion {
    name: String,
    result: Result<Vec<IpAddr>, String>,
}

/// The event that ended a wait.
enum Wakeup {
    Lifecycle(LifecycleRequest),
    HookDone(HookCompletion),
    CheckDone(CheckCompletion),
    StoreDone(StoreCompletion),
    LookupDone(LookupCompletion),
    /// The item is numbered by its system, because the config may change before this is handed in.
    Drift(ItemRef, bool),
    /// Numbered like `Drift`.
    Report(ItemRef, SystemReport),
    /// A program under `notify` gets this server ready for the item, or has ended.
    Preparing(ItemId, bool),
    Frame(StreamEvent),
    Request(LoopRequest),
    Witness(u16),
    /// In a further network.
    ExtraNetwork(SocketEvent),
    /// Whether the host has the address from which the node sends.
    OwnAddress(bool),
    BusMessage(BusMessage),
    Confirmation(TakeoverCheckResult),
    /// The alarm went off, or datagrams arrived: each turn looks at both.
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
    /// The sockets in further networks.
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
    check_results: (mpsc::UnboundedSender<CheckCompletion>, mpsc::UnboundedReceiver<CheckCompletion>),
    suspend_detector: SuspendDetector,
    alarm: Alarm,
    hook_results: (mpsc::UnboundedSender<HookCompletion>, mpsc::UnboundedReceiver<HookCompletion>),
    /// The running hooks, to cancel them.
    running_hooks: HashMap<u64, oneshot::Sender<()>>,
    frames: (mpsc::Sender<StreamEvent>, mpsc::Receiver<StreamEvent>),
    stream_replies: HashMap<u64, oneshot::Sender<Vec<u8>>>,
    last_connection_id: u64,
    /// The callers that wait for `Output::Done` or `Output::Late`.
    pending_commands: HashMap<u64, oneshot::Sender<Result<String, CommandError>>>,
    last_command_id: u64,
    /// The last status that was made for a script.
    cached_status: Option<(Time, Arc<Status>)>,
    /// Refreshes that were carried out but not reported yet.
    refresh_results: VecDeque<(u64, Vec<usize>)>,
    /// The results of writing the catalog.
    store_results: (mpsc::UnboundedSender<StoreCompletion>, mpsc::UnboundedReceiver<StoreCompletion>),
    /// The results of looking up host names.
    lookup_results: (mpsc::UnboundedSender<LookupCompletion>, mpsc::UnboundedReceiver<LookupCompletion>),
    /// The host names whose last lookup failed.
    unresolved_names: BTreeSet<String>,
    /// The commands that run only while their item is here.
    commands: CommandRegistry,
    /// True if the program knows that commands run under leases.
    leased_commands_reported: bool,
    /// When this node was asked to leave.
    leaving_since: Option<Time>,
    has_left: bool,
    /// The address of another node with this one's id.
    duplicate_node: Option<SocketAddr>,
}

impl EventLoop {
    pub(super) fn new(parts: EventLoopSetup) -> Result<Self, Error> {
        let EventLoopSetup {
            node,
            config,
            port,
            listener,
            registry,
            systems,
            witness,
            checks,
            program,
            inbox,
        } = parts;
        let alarm = Alarm::new().map_err(|source| Error::Kernel { doing: "make a timer", source })?;
        let metrics = Metrics::new(&config, clock::now());
        let commands = CommandRegistry::default();
        commands.configure(&config);
        Ok(Self {
            own_ip: config.my().addr.ip(),
            extra_networks: ExtraNetworks::new(&config),
            filter: watch::Sender::new(Arc::clone(node.filter())),
            node,
            config,
            port,
            listener: Some(listener),
            registry,
            systems,
            witness,
            checks,
            program,
            inbox,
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
            let (filter, frames) = (self.filter.subscribe(), self.frames.0.clone());
            tokio::spawn(async move {
                tokio::select! {
                    () = stream::serve(listener, filter, frames.clone()) => {}
                    // The loop has ended, so this frees its port.
                    () = frames.closed() => {}
                }
            });
        }
        let present = self.systems.observe().await.map_err(Error::Observe)?;
        let leftovers: Vec<_> =
            present.into_iter().filter(|(_, present)| *present).map(|(item, _)| item).collect();
        self.node.leftovers(&leftovers, clock::now());

        // This comes before any item is placed.
        while let Some((item, word)) = self.systems.try_next_report() {
            self.handle_report(item, word);
        }
        let (changes, mut own_address) = mpsc::unbounded_channel();
        #[cfg(feature = "ip")]
        tokio::spawn(crate::linux::own_address::watch(self.own_ip, changes));
        #[cfg(not(feature = "ip"))]
        drop::<mpsc::UnboundedSender<bool>>(changes);
        self.node.set_fenced(self.systems.is_fenced());
        self.inbox.set_running();
        let mut buffer = [0; RECV_BUFFER_SIZE];
        let mut wake = Wakeup::Poll;
        self.feed(Input::Timeout);
        loop {
            self.handle_due_timers()?;
            match wake {
                Wakeup::Lifecycle(LifecycleRequest::Abort) => return Ok(NodeExit::Aborted),
                wake => self.handle_wakeup(wake),
            }
            self.poll_store_and_stream();
            let more = self.receive_datagrams(&mut buffer);
            if let Some(other) = self.duplicate_node {
                return Err(Error::Refused { id: self.config.my().id.clone(), other });
            }
            if self.has_left {
                self.notifier.finish().await;
                // Plugins of the program may ask the node until they have ended. Nobody answers them
                // any more, so their questions are dropped, which tells them that it has ended.
                self.pending_commands.clear();
                let asks = &mut self.inbox.requests;
                let refused = async {
                    while asks.recv().await.is_some() {}
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    () = self.program.left() => {}
                    () = refused => {}
                }
                return Ok(NodeExit::Left);
            }
            self.filter.send_if_modified(|filter| {
                let old = std::mem::replace(filter, Arc::clone(self.node.filter()));
                !Arc::ptr_eq(filter, &old)
            });
            if self.notifier.needs_catch_up() && self.node.summary(clock::now()).ready {
                self.notifier.catch_up(&self.config, |item| self.node.item_state(item));
            }
            if self.commands.update(|item| self.node.lease_status(item))
                && !std::mem::replace(&mut self.leased_commands_reported, true)
            {
                self.program.commands_run();
            }
            for (item, trouble) in self.commands.take_problem_changes(|item| self.node.lease_status(item)) {
                self.feed(Input::Usable { item, trouble });
            }
            self.node.set_commands(self.commands.running_counts());
            if let Some(older) = self.systems.draining_connections() {
                self.node.set_draining_connections(&older);
            }
            self.program.turn(&self.node, clock::now());
            self.node.set_remembered(self.program.remembers_leases());
            self.node.set_fenced(self.systems.is_fenced());
            self.alarm.set(self.next_timeout()).map_err(wait_error)?;
            wake = tokio::select! {
                biased;
                wish = self.inbox.lifecycle.next() => Wakeup::Lifecycle(wish),
                Some(end) = self.hook_results.1.recv() => Wakeup::HookDone(end),
                // Handled before drift: a link that vanished took its addresses along, and nobody
                // can put them back.
                (item, word) = self.systems.reports().next_report() => Wakeup::Report(item, word),
                (item, present) = self.systems.reports().next_change() => Wakeup::Drift(item, present),
                (item, runs) = self.notifier.next_preparation() => Wakeup::Preparing(item, runs),
                Some(present) = own_address.recv() => Wakeup::OwnAddress(present),
                nonce = next_witness_reply(self.witness.as_ref()) => Wakeup::Witness(nonce.map_err(wait_error)?),
                Some(end) = self.check_results.1.recv() => Wakeup::CheckDone(end),
                Some(end) = self.store_results.1.recv() => Wakeup::StoreDone(end),
                Some(end) = self.lookup_results.1.recv() => Wakeup::LookupDone(end),
                Some(frame) = self.frames.1.recv() => Wakeup::Frame(frame),
                Some(ask) = self.inbox.requests.recv() => Wakeup::Request(ask),
                said = self.systems.next_message() => Wakeup::BusMessage(said),
                confirmed = self.systems.confirmed() => Wakeup::Confirmation(confirmed),
                result = self.alarm.wait() => {
                    result.map_err(wait_error)?;
                    Wakeup::Poll
                }
                Some(arrival) = self.extra_networks.recv() => Wakeup::ExtraNetwork(arrival),
                readable = self.port.readable(), if !more => {
                    readable.map_err(wait_error)?;
                    Wakeup::Poll
                }
                // The other tasks of this thread get their turn, hooks among them.
                () = tokio::task::yield_now(), if more => Wakeup::Poll,
            };
        }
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

    /// Returns when the next timer is due.
    fn next_timeout(&self) -> Option<Time> {
        [self.node.poll_timeout(), self.shutdown_deadline(), self.program.due()].into_iter().flatten().min()
    }

    /// Returns when a node that leaves has taken too long.
    fn shutdown_deadline(&self) -> Option<Time> {
        let hooks = || self.config.timing.hook_timeout + self.commands.max_grace_period();
        self.leaving_since.map(|asked| asked + HANDOVER_TIMEOUT + hooks() + SHUTDOWN_MARGIN)
    }

    fn handle_wakeup(&mut self, wake: Wakeup) {
        match wake {
            Wakeup::Poll | Wakeup::Lifecycle(LifecycleRequest::Run | LifecycleRequest::Abort) => {}
            Wakeup::Lifecycle(LifecycleRequest::Leave) => {
                self.systems.announce_shutdown();
                // The others have to know this before they take anything.
                self.flush_bus();
                self.leaving_since.get_or_insert(clock::now());
                self.feed(Input::Leave);
            }
            Wakeup::HookDone(end) => {
                self.handle_hook_result(end);
                for _ in 1..MAX_HOOK_RESULTS_PER_TURN {
                    let Ok(end) = self.hook_results.1.try_recv() else { break };
                    self.handle_hook_result(end);
                }
            }
            Wakeup::CheckDone(CheckCompletion { id, result }) => self.feed(Input::Checked { id, result }),
            Wakeup::StoreDone(StoreCompletion { id, result }) => self.feed(Input::Stored { id, result }),
            Wakeup::LookupDone(LookupCompletion { name, result }) => {
                match &result {
                    Err(why) if self.unresolved_names.insert(name.clone()) => {
                        tracing::warn!("cannot find the address of {name}: {why}; trying again");
                    }
                    Ok(_) if self.unresolved_names.remove(&name) => {
                        tracing::info!("found the address of {name}")
                    }
                    _ => {}
                }
                self.feed(Input::LookedUp { name, result });
            }
            Wakeup::Drift(item, present) => {
                if let Some(item) = self.systems.locate(item) {
                    self.feed(Input::Observed { item, present });
                }
            }
            Wakeup::Report(item, word) => {
                if let Some(item) = self.systems.locate(item) {
                    self.handle_report(item, word);
                }
            }
            Wakeup::Preparing(item, runs) => self.feed(Input::Preparing { item, runs }),
            Wakeup::BusMessage(said) => self.forward_bus_messages(Some(said), None),
            Wakeup::Confirmation(confirmed) => self.forward_bus_messages(None, Some(confirmed)),
            Wakeup::ExtraNetwork(SocketEvent::Datagram { from, data }) => {
                self.feed(Input::Datagram { from, data: &data });
            }
            Wakeup::ExtraNetwork(SocketEvent::Unreachable { addr }) => self.feed(Input::Unreachable { addr }),
            Wakeup::Witness(nonce) => self.feed(Input::WitnessAnswered { nonce }),
            Wakeup::OwnAddress(present) => self.feed(Input::OwnAddress { present }),
            Wakeup::Frame(frame) => self.handle_frame(frame),
            Wakeup::Request(ask) => self.handle_request(ask),
        }
    }

    /// Takes one frame and one result of the disk. Hooks of many items may end without a pause, and
    /// these must not wait for the last.
    fn poll_store_and_stream(&mut self) {
        if let Ok(end) = self.store_results.1.try_recv() {
            self.handle_wakeup(Wakeup::StoreDone(end));
        }
        if let Ok(frame) = self.frames.1.try_recv() {
            self.handle_wakeup(Wakeup::Frame(frame));
        }
    }

    fn handle_hook_result(&mut self, HookCompletion { hook, result }: HookCompletion) {
        self.running_hooks.remove(&hook);
        // What the hook said comes before its result: after that, this node may end.
        self.flush_bus();
        self.metrics.hook_ended(hook, result.is_ok(), clock::now());
        self.feed(Input::HookDone { hook, result });
    }

    fn handle_report(&mut self, item: ItemRef, word: SystemReport) {
        self.feed(match word {
            SystemReport::Usable(trouble) => {
                Input::Usable { item, trouble: self.commands.merge_link_problem(item, trouble) }
            }
            SystemReport::Quiet(on) => Input::Quiet { item, on },
            SystemReport::SameMac(with) => Input::SameMac { item, with },
            SystemReport::HostHas(found) => Input::HostHas { item, found },
            SystemReport::Conflict { with, give_up } => Input::Conflict { item, with, give_up },
            SystemReport::Looked(found) => {
                let neighbour = |found: RespondingHost| Neighbour {
                    server: found.server.and_then(|number| self.systems.position_of(number)),
                    mac: found.mac,
                };
                Input::Looked { item, answered: found.map(neighbour) }
            }
        });
    }

    /// Hands in messages and confirmations of systems, including those that wait. Many addresses
    /// may be reported at once, and each turn of the loop has a cost.
    fn forward_bus_messages(&mut self, said: Option<BusMessage>, confirmed: Option<TakeoverCheckResult>) {
        let mut next = (said, confirmed);
        for left in (0..MAX_DATAGRAMS_PER_TURN).rev() {
            let (said, confirmed) = next;
            if said.is_none() && confirmed.is_none() {
                return;
            }
            if let Some(BusMessage { to, topic, data }) = said {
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
        let (said, confirmed) = self.systems.waiting();
        self.forward_bus_messages(said, confirmed);
    }

    fn handle_request(&mut self, ask: LoopRequest) {
        match ask {
            LoopRequest::Status(asker, reply) => {
                // The caller may be gone.
                let _ = reply.send(self.status(asker));
            }
            LoopRequest::ProgramResponse(id, text) => self.feed(Input::Answered { id, text }),
            LoopRequest::Ping(reply) => {
                let _ = reply.send(());
            }
            LoopRequest::Command(asker, command, reply) => self.handle_command(asker, command, reply),
            LoopRequest::Report(mut record) => {
                record.seq = self.inbox.history.next_seq();
                record.wall_ms = clock::wall_millis();
                self.program.told(&record, clock::now());
                self.inbox.history.push(*record);
            }
            LoopRequest::Why(item, reply) => drop(reply.send(self.node.explain(&item, clock::now()))),
            LoopRequest::RegisterCommand(item, start, reply) => {
                let seat = self.node.find(&item).and_then(|id| match start.first {
                    Some(_) if !self.commands.has_first(id) => Err(format!(
                        "{item} has no `first`: name a command, as in `flip run {item} -- COMMAND`"
                    )),
                    Some(_) if !start.runs && self.commands.has_first_runner(id) => {
                        Err(format!("another `flip run {item}` runs on this server"))
                    }
                    _ => Ok(self.commands.register(id, start)),
                });
                let _ = reply.send(seat);
            }
            LoopRequest::Plan(what_if, reply) => drop(reply.send(self.node.plan(&what_if, clock::now()))),
            LoopRequest::Catalog(reply) => drop(reply.send(self.node.catalog().cloned())),
            LoopRequest::Moves(reply) => drop(reply.send(self.node.moves(clock::now()))),
            LoopRequest::ResetDraining(server, reply) => {
                let found = self.config.servers.iter().position(|one| one.id == server);
                found.into_iter().for_each(|server| self.systems.reset_draining(server));
                let _ = reply.send(());
            }
            LoopRequest::Metrics(reply) => {
                let waiting = LoopQueueDepths {
                    requests: self.inbox.requests.len(),
                    completions: self.hook_results.1.len() + self.check_results.1.len(),
                };
                let _ = reply.send(self.metrics.encode(&self.node, waiting, clock::now()));
            }
            #[cfg(test)]
            LoopRequest::ApplyConfig(config, reply) => {
                self.node.adopt(config, clock::now());
                self.drain_outputs();
                let _ = reply.send(());
            }
        }
    }

    fn status(&mut self, asker: RequestOrigin) -> Arc<Status> {
        let now = clock::now();
        match &self.cached_status {
            Some((at, status)) if asker == RequestOrigin::Script && now.since(*at) < STATUS_CACHE_TTL => {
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

    fn handle_command(
        &mut self,
        asker: RequestOrigin,
        command: Command,
        reply: oneshot::Sender<Result<String, CommandError>>,
    ) {
        match asker {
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

    /// Hands in one input, and carries out everything that follows from it.
    fn feed(&mut self, input: Input<'_>) {
        if let Some(by) = self.suspend_detector.noticed() {
            self.handle_input(Input::Suspended { by });
        }
        self.handle_input(input);
    }

    fn handle_input(&mut self, input: Input<'_>) {
        self.node.handle(input, clock::now());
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
        while let Some((id, text)) = self.node.poll_question() {
            self.program.asked(ProgramRequest { id, text });
        }
        while let Some(name) = self.node.poll_lookup() {
            let ends = self.lookup_results.0.clone();
            tokio::spawn(async move {
                let result = resolve_host(&name).await;
                // The loop may end meanwhile.
                let _ = ends.send(LookupCompletion { name, result });
            });
        }
    }

    fn handle_output(&mut self, output: Output) {
        match output {
            Output::Datagram { to, data } => {
                self.extra_networks.port_for(to).unwrap_or(&self.port).send_to(&data, to)
            }
            Output::Hook(call) => {
                let hook = call.id;
                let system = &self.config.systems[call.item.system].name;
                self.metrics.hook_started(hook, system, Some(call.action), clock::now());
                let (cancel, cancelled) = oneshot::channel::<()>();
                self.running_hooks.insert(hook, cancel);
                let spec = &self.config.systems[call.item.system].items[call.item.item];
                let ends = (call.action == HookAction::Down).then(|| self.commands.stop_commands(spec.id));
                let at_once = call.reason == Reason::LeaseLost;
                let (first, stop) = (
                    self.commands.before_hook(spec.id, &call),
                    self.commands.stop_after_hook(spec.id, &call),
                );
                let run = self.systems.run_after(call, first);
                let run = async move {
                    match stop {
                        Some(stop) => stop.after(run).await,
                        None => run.await,
                    }
                };
                let run = async move {
                    match ends {
                        // Nothing may delay the release, and the commands end with their lease.
                        Some(ends) if at_once => tokio::join!(ends, run).1,
                        Some(ends) => {
                            ends.await;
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
                        _ = cancelled => Err("ended: the lease to hold the item ends".to_owned()),
                    }
                });
            }
            Output::Hush { item } => self.systems.stop_announcing(item),
            Output::Look { item } => self.systems.probe(item),
            Output::StoreLease(lease) => self.program.store_lease(lease),
            Output::StoreMarks(marks) => self.program.store_marks(&marks),
            Output::Post(call) => {
                let system = &self.config.systems[call.system].name;
                self.metrics.hook_started(call.id, system, None, clock::now());
                self.spawn_hook(call.id, self.systems.post(call));
            }
            Output::Cancel { hook } => {
                if let Some(cancel) = self.running_hooks.remove(&hook) {
                    // The hook may have ended just now.
                    let _ = cancel.send(());
                }
            }
            Output::Event(event) => self.emit_event(event),
            Output::StoreGeneration(generation) => self.program.store_generation(generation),
            Output::StoreKeys(keys) => self.program.store_keys(&keys),
            Output::Config(config) => self.apply_config(config),
            Output::StoreCatalog { id, bytes, whole } => {
                let ends = self.store_results.0.clone();
                // The loop may end meanwhile.
                let done = Box::new(move |result| drop(ends.send(StoreCompletion { id, result })));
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
                let ends = self.check_results.0.clone();
                tokio::spawn(async move {
                    tokio::select! {
                        // The loop may end meanwhile.
                        result = run => drop(ends.send(CheckCompletion { id: call.id, result })),
                        () = ends.closed() => {}
                    }
                });
            }
            Output::Done { asker, result } => {
                self.complete_command(asker, result.map_err(CommandError::Refused))
            }
            Output::Late { asker, how_far } => self.complete_command(asker, Err(CommandError::Late(how_far))),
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

    fn complete_command(&mut self, asker: u64, result: Result<String, CommandError>) {
        if let Some(reply) = self.pending_commands.remove(&asker) {
            // The client may be gone.
            let _ = reply.send(result);
        }
    }

    /// Switches everything that uses positions to another config, before the next output.
    fn apply_config(&mut self, config: Arc<Config>) {
        for (system, error) in self.systems.adopt(&self.registry, &config) {
            tracing::error!(system, %error, "cannot serve all of its items");
        }
        self.checks.adopt(&config);
        if config.witness != self.config.witness {
            self.witness = match config.witness.map(Witness::open).transpose() {
                Ok(witness) => witness,
                Err(error) => {
                    tracing::error!(%error, "cannot ask the new witness: no ballot of this node counts until it can");
                    None
                }
            };
        }
        if config.my().addr != self.config.my().addr {
            let (old, new) = (self.config.my().addr, config.my().addr);
            tracing::warn!(%old, %new, "this server has another address: start it again, it listens at the old one");
        }
        self.inbox.set_config(&config);
        self.commands.configure(&config);
        self.extra_networks.configure(&config);
        self.notifier.config_changed();
        self.cached_status = None;
        self.config = config;
        self.sync_members();
    }

    /// Tells the systems which servers are up.
    fn sync_members(&self) {
        let up = self.node.view().iter().enumerate().filter(|(_, record)| record.life == Liveness::Up);
        let others = up.map(|(server, _)| server).filter(|server| *server != self.config.me);
        self.systems.set_members(others.collect());
    }

    /// Runs a hook in its own task, for at most as long as the loop runs.
    fn spawn_hook(&self, hook: u64, run: impl Future<Output = Result<(), String>> + Send + 'static) {
        let ends = self.hook_results.0.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                // Without the loop, nobody would release an item that is brought up from here on.
                () = ends.closed() => {}
                result = run => drop(ends.send(HookCompletion { hook, result })),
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
        // Placement only knows that the item cannot be at home.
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
        let events: &broadcast::Sender<NodeEvent> = &self.inbox.events;
        if events.receiver_count() > 0 {
            // The last receiver may have gone just now.
            let _ = events.send(NodeEvent { event, config: Arc::clone(&self.config) });
        }
    }
}

/// Returns the error for a loop that the kernel or the runtime does not let continue.
fn wait_error(source: std::io::Error) -> Error {
    Error::Kernel { doing: "wait for what happens", source }
}

/// Waits for the witness's next answer; forever without a witness.
async fn next_witness_reply(witness: Option<&Witness>) -> std::io::Result<u16> {
    match witness {
        Some(witness) => witness.answered().await,
        None => std::future::pending().await,
    }
}
