//! The loop that drives a node. It handles one input with all its outputs before it takes the next.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use flip_core::config::Config;
use flip_core::event::{Event, ItemState, Reason};
use flip_core::id::{ItemId, ItemRef};
use flip_core::limits::HANDOVER;
use flip_core::record::{Causes, Record};
use flip_core::status::Status;
use flip_core::view::Life;
use flip_core::wire::filter::Filter;
use flip_core::{CheckFault, Command, HookAction, Input, Neighbour, Node, Output, Time};
use tokio::net::TcpListener;
use tokio::sync::{broadcast, mpsc, oneshot, watch};

use super::alarm::Alarm;
use super::handle::{Ask, Asker, Happened, Inbox, Refusal, Wish};
use super::metrics::{Metrics, Waiting};
use super::networks::{Arrival, Networks};
use super::{End, Error, Program, Question};
use crate::check::Checks;
use crate::flip::notify::Notices;
use crate::flip::registry::Registry;
use crate::flip::systems::Systems;
use crate::linux::clock::{self, Sleep};
use crate::net::lookup::look_up;
use crate::net::stream::{self, Frame};
use crate::net::udp::BUFFER;
use crate::net::udp::Received;
use crate::net::udp::UdpPort;
use crate::net::witness::Witness;
use crate::run::commands::Commands;
use crate::system::Found;
use crate::system::Word;
use crate::system::bus::{Confirmed, Said};

/// How many datagrams are taken in one turn, so that a flood does not delay the alarm.
const BATCH: usize = 256;
/// How many results of hooks are handed in in one turn. A turn costs system calls, and hooks often
/// end together.
const ENDS: usize = 64;
/// How long a node that leaves may take beyond its hooks before the loop ends anyway.
const GOODBYE: Duration = Duration::from_secs(5);
/// How old a status for a script may be. Many hooks may ask at once, and each new status costs the
/// loop time.
const FRESH: Duration = Duration::from_millis(50);

/// The result of a hook, sent from its task to the loop.
struct HookEnd {
    hook: u64,
    result: Result<(), String>,
}

struct StoreEnd {
    id: u64,
    result: Result<(), String>,
}

struct CheckEnd {
    id: u64,
    result: Result<(), CheckFault>,
}

struct LookupEnd {
    name: String,
    result: Result<Vec<IpAddr>, String>,
}

/// The event that ended a wait.
enum Wake {
    Wish(Wish),
    HookEnd(HookEnd),
    CheckEnd(CheckEnd),
    StoreEnd(StoreEnd),
    LookupEnd(LookupEnd),
    /// The item is numbered by its system, because the config may change before this is handed in.
    Drift(ItemRef, bool),
    /// Numbered like `Drift`.
    Word(ItemRef, Word),
    /// A program under `notify` gets this server ready for the item, or has ended.
    Preparing(ItemId, bool),
    Frame(Frame),
    Ask(Ask),
    Witness(u16),
    /// In a further network.
    Arrival(Arrival),
    /// Whether the host has the address from which the node sends.
    OwnAddress(bool),
    Said(Said),
    Confirmed(Confirmed),
    /// The alarm went off, or datagrams arrived: each turn looks at both.
    Look,
}

/// Everything that drives a node.
pub(super) struct Parts {
    pub(super) node: Node,
    pub(super) config: Arc<Config>,
    pub(super) port: UdpPort,
    pub(super) listener: TcpListener,
    pub(super) registry: Registry,
    pub(super) systems: Systems,
    pub(super) witness: Option<Witness>,
    pub(super) checks: Checks,
    pub(super) program: Box<dyn Program>,
    pub(super) inbox: Inbox,
}

pub(super) struct Drive {
    node: Node,
    config: Arc<Config>,
    port: UdpPort,
    /// The sockets in further networks.
    networks: Networks,
    listener: Option<TcpListener>,
    /// The address on which this node listens and from which it sends, for as long as it runs.
    own: IpAddr,
    /// The node's filter, shared with the tasks that serve streams.
    filter: watch::Sender<Arc<Filter>>,
    /// The handlers for systems that are opened later.
    registry: Registry,
    systems: Systems,
    witness: Option<Witness>,
    checks: Checks,
    program: Box<dyn Program>,
    inbox: Inbox,
    causes: Causes,
    metrics: Metrics,
    notices: Notices,
    /// The results of health checks. The core limits how many run at a time.
    checked: (mpsc::UnboundedSender<CheckEnd>, mpsc::UnboundedReceiver<CheckEnd>),
    sleep: Sleep,
    alarm: Alarm,
    hooks: (mpsc::UnboundedSender<HookEnd>, mpsc::UnboundedReceiver<HookEnd>),
    /// The running hooks, to cancel them.
    running: HashMap<u64, oneshot::Sender<()>>,
    frames: (mpsc::Sender<Frame>, mpsc::Receiver<Frame>),
    replies: HashMap<u64, oneshot::Sender<Vec<u8>>>,
    connections: u64,
    /// The callers that wait for `Output::Done` or `Output::Late`.
    askers: HashMap<u64, oneshot::Sender<Result<String, Refusal>>>,
    asked: u64,
    /// The last status that was made for a script.
    picture: Option<(Time, Arc<Status>)>,
    /// Refreshes that were carried out but not reported yet.
    refreshed: VecDeque<(u64, Vec<usize>)>,
    /// The results of writing the catalog.
    stored: (mpsc::UnboundedSender<StoreEnd>, mpsc::UnboundedReceiver<StoreEnd>),
    /// The results of looking up host names.
    looked_up: (mpsc::UnboundedSender<LookupEnd>, mpsc::UnboundedReceiver<LookupEnd>),
    /// The host names whose last lookup failed.
    lost: BTreeSet<String>,
    /// The commands that run only while their item is here.
    commands: Commands,
    /// True if the program knows that commands run under leases.
    noted: bool,
    /// When this node was asked to leave.
    ending: Option<Time>,
    left: bool,
    /// The address of another node with this one's id.
    refused: Option<SocketAddr>,
}

impl Drive {
    pub(super) fn new(parts: Parts) -> Result<Self, Error> {
        let Parts { node, config, port, listener, registry, systems, witness, checks, program, inbox } =
            parts;
        let alarm = Alarm::new().map_err(|source| Error::Kernel { doing: "make a timer", source })?;
        let metrics = Metrics::new(&config, clock::now());
        let commands = Commands::default();
        commands.configure(&config);
        Ok(Self {
            own: config.my().addr.ip(),
            networks: Networks::new(&config),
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
            causes: Causes::default(),
            metrics,
            notices: Notices::default(),
            checked: mpsc::unbounded_channel(),
            sleep: Sleep::default(),
            alarm,
            hooks: mpsc::unbounded_channel(),
            running: HashMap::new(),
            frames: mpsc::channel(32),
            replies: HashMap::new(),
            connections: 0,
            askers: HashMap::new(),
            asked: 0,
            picture: None,
            refreshed: VecDeque::new(),
            stored: mpsc::unbounded_channel(),
            looked_up: mpsc::unbounded_channel(),
            lost: BTreeSet::new(),
            commands,
            noted: false,
            ending: None,
            left: false,
            refused: None,
        })
    }

    /// Runs until the node has left.
    ///
    /// Each turn handles the timers that are due, then the event that ended the wait, then one
    /// frame and one result of the disk, then a limited number of datagrams. So no flood of any
    /// kind delays the release of items.
    pub(super) async fn run(mut self) -> Result<End, Error> {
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
        while let Some((item, word)) = self.systems.word_now() {
            self.word(item, word);
        }
        let (changes, mut own_address) = mpsc::unbounded_channel();
        #[cfg(feature = "ip")]
        tokio::spawn(crate::linux::own_address::watch(self.own, changes));
        #[cfg(not(feature = "ip"))]
        drop::<mpsc::UnboundedSender<bool>>(changes);
        self.node.set_fenced(self.systems.is_fenced());
        self.inbox.listen();
        let mut buffer = [0; BUFFER];
        let mut wake = Wake::Look;
        self.feed(Input::Timeout);
        loop {
            self.look_at_the_clock()?;
            match wake {
                Wake::Wish(Wish::Abort) => return Ok(End::Aborted),
                wake => self.take(wake),
            }
            self.take_one_of_each();
            let more = self.receive(&mut buffer);
            if let Some(other) = self.refused {
                return Err(Error::Refused { id: self.config.my().id.clone(), other });
            }
            if self.left {
                self.notices.finish().await;
                // Plugins of the program may ask the node until they have ended. Nobody answers them
                // any more, so their questions are dropped, which tells them that it has ended.
                self.askers.clear();
                let asks = &mut self.inbox.asks;
                let refused = async {
                    while asks.recv().await.is_some() {}
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    () = self.program.left() => {}
                    () = refused => {}
                }
                return Ok(End::Left);
            }
            self.filter.send_if_modified(|filter| {
                let old = std::mem::replace(filter, Arc::clone(self.node.filter()));
                !Arc::ptr_eq(filter, &old)
            });
            if self.notices.are_behind() && self.node.seen(clock::now()).ready {
                self.notices.catch_up(&self.config, |item| self.node.item_state(item));
            }
            if self.commands.update(|item| self.node.tenure(item))
                && !std::mem::replace(&mut self.noted, true)
            {
                self.program.commands_run();
            }
            for (item, trouble) in self.commands.troubles(|item| self.node.tenure(item)) {
                self.feed(Input::Usable { item, trouble });
            }
            self.node.set_commands(self.commands.running());
            if let Some(older) = self.systems.older_connections() {
                self.node.set_older(&older);
            }
            self.program.turn(&self.node, clock::now());
            self.node.set_remembered(self.program.remembers_leases());
            self.node.set_fenced(self.systems.is_fenced());
            self.alarm.set(self.next()).map_err(stopped)?;
            wake = tokio::select! {
                biased;
                wish = self.inbox.wishes.next() => Wake::Wish(wish),
                Some(end) = self.hooks.1.recv() => Wake::HookEnd(end),
                // Handled before drift: a link that vanished took its addresses along, and nobody
                // can put them back.
                (item, word) = self.systems.reports().next_word() => Wake::Word(item, word),
                (item, present) = self.systems.reports().next() => Wake::Drift(item, present),
                (item, runs) = self.notices.preparing() => Wake::Preparing(item, runs),
                Some(present) = own_address.recv() => Wake::OwnAddress(present),
                nonce = answered(self.witness.as_ref()) => Wake::Witness(nonce.map_err(stopped)?),
                Some(end) = self.checked.1.recv() => Wake::CheckEnd(end),
                Some(end) = self.stored.1.recv() => Wake::StoreEnd(end),
                Some(end) = self.looked_up.1.recv() => Wake::LookupEnd(end),
                Some(frame) = self.frames.1.recv() => Wake::Frame(frame),
                Some(ask) = self.inbox.asks.recv() => Wake::Ask(ask),
                said = self.systems.said() => Wake::Said(said),
                confirmed = self.systems.confirmed() => Wake::Confirmed(confirmed),
                result = self.alarm.ring() => {
                    result.map_err(stopped)?;
                    Wake::Look
                }
                Some(arrival) = self.networks.next() => Wake::Arrival(arrival),
                readable = self.port.readable(), if !more => {
                    readable.map_err(stopped)?;
                    Wake::Look
                }
                // The other tasks of this thread get their turn, hooks among them.
                () = tokio::task::yield_now(), if more => Wake::Look,
            };
        }
    }

    /// Handles the timers that are due, before any event that arrived meanwhile.
    fn look_at_the_clock(&mut self) -> Result<(), Error> {
        let now = clock::now();
        if let Some(due) = self.node.poll_timeout().filter(|due| *due <= now) {
            self.metrics.was_late(now.since(due));
            self.feed(Input::Timeout);
        }
        if self.deadline().is_some_and(|deadline| deadline <= now) && !self.left {
            return Err(Error::Late);
        }
        Ok(())
    }

    /// Returns when the next timer is due.
    fn next(&self) -> Option<Time> {
        [self.node.poll_timeout(), self.deadline(), self.program.due()].into_iter().flatten().min()
    }

    /// Returns when a node that leaves has taken too long.
    fn deadline(&self) -> Option<Time> {
        let hooks = || self.config.timing.hook_timeout + self.commands.patience();
        self.ending.map(|asked| asked + HANDOVER + hooks() + GOODBYE)
    }

    fn take(&mut self, wake: Wake) {
        match wake {
            Wake::Look | Wake::Wish(Wish::Run | Wish::Abort) => {}
            Wake::Wish(Wish::Leave) => {
                self.systems.will_stop();
                // The others have to know this before they take anything.
                self.speak_now();
                self.ending.get_or_insert(clock::now());
                self.feed(Input::Leave);
            }
            Wake::HookEnd(end) => {
                self.hook_ended(end);
                for _ in 1..ENDS {
                    let Ok(end) = self.hooks.1.try_recv() else { break };
                    self.hook_ended(end);
                }
            }
            Wake::CheckEnd(CheckEnd { id, result }) => self.feed(Input::Checked { id, result }),
            Wake::StoreEnd(StoreEnd { id, result }) => self.feed(Input::Stored { id, result }),
            Wake::LookupEnd(LookupEnd { name, result }) => {
                match &result {
                    Err(why) if self.lost.insert(name.clone()) => {
                        tracing::warn!("cannot find the address of {name}: {why}; trying again");
                    }
                    Ok(_) if self.lost.remove(&name) => tracing::info!("found the address of {name}"),
                    _ => {}
                }
                self.feed(Input::LookedUp { name, result });
            }
            Wake::Drift(item, present) => {
                if let Some(item) = self.systems.locate(item) {
                    self.feed(Input::Observed { item, present });
                }
            }
            Wake::Word(item, word) => {
                if let Some(item) = self.systems.locate(item) {
                    self.word(item, word);
                }
            }
            Wake::Preparing(item, runs) => self.feed(Input::Preparing { item, runs }),
            Wake::Said(said) => self.speak(Some(said), None),
            Wake::Confirmed(confirmed) => self.speak(None, Some(confirmed)),
            Wake::Arrival(Arrival::Datagram { from, data }) => {
                self.feed(Input::Datagram { from, data: &data });
            }
            Wake::Arrival(Arrival::Unreachable { addr }) => self.feed(Input::Unreachable { addr }),
            Wake::Witness(nonce) => self.feed(Input::WitnessAnswered { nonce }),
            Wake::OwnAddress(present) => self.feed(Input::OwnAddress { present }),
            Wake::Frame(frame) => self.frame(frame),
            Wake::Ask(ask) => self.answer(ask),
        }
    }

    /// Takes one frame and one result of the disk. Hooks of many items may end without a pause, and
    /// these must not wait for the last.
    fn take_one_of_each(&mut self) {
        if let Ok(end) = self.stored.1.try_recv() {
            self.take(Wake::StoreEnd(end));
        }
        if let Ok(frame) = self.frames.1.try_recv() {
            self.take(Wake::Frame(frame));
        }
    }

    fn hook_ended(&mut self, HookEnd { hook, result }: HookEnd) {
        self.running.remove(&hook);
        // What the hook said comes before its result: after that, this node may end.
        self.speak_now();
        self.metrics.hook_ended(hook, result.is_ok(), clock::now());
        self.feed(Input::HookDone { hook, result });
    }

    fn word(&mut self, item: ItemRef, word: Word) {
        self.feed(match word {
            Word::Usable(trouble) => Input::Usable { item, trouble: self.commands.with_link(item, trouble) },
            Word::Quiet(on) => Input::Quiet { item, on },
            Word::SameMac(with) => Input::SameMac { item, with },
            Word::HostHas(found) => Input::HostHas { item, found },
            Word::Conflict { with, give_up } => Input::Conflict { item, with, give_up },
            Word::Looked(found) => {
                let neighbour = |found: Found| Neighbour {
                    server: found.server.and_then(|number| self.systems.position_of(number)),
                    mac: found.mac,
                };
                Input::Looked { item, answered: found.map(neighbour) }
            }
        });
    }

    /// Hands in messages and confirmations of systems, including those that wait. Many addresses
    /// may be reported at once, and each turn of the loop has a cost.
    fn speak(&mut self, said: Option<Said>, confirmed: Option<Confirmed>) {
        let mut next = (said, confirmed);
        for left in (0..BATCH).rev() {
            let (said, confirmed) = next;
            if said.is_none() && confirmed.is_none() {
                return;
            }
            if let Some(Said { to, topic, data }) = said {
                let receiver = to.map(|number| self.systems.position_of(number));
                // A server that has left the config gets no message.
                if receiver != Some(None) {
                    self.feed(Input::Say { to: receiver.flatten(), topic, data });
                }
            }
            if let Some(Confirmed { item, by, answered }) = confirmed
                && let (Some(item), Some(by)) = (self.systems.locate(item), self.systems.position_of(by))
            {
                self.feed(Input::Confirmed { item, by, answered });
            }
            // The rest waits for the next turn.
            next = if left > 0 { self.systems.waiting() } else { (None, None) };
        }
    }

    fn speak_now(&mut self) {
        let (said, confirmed) = self.systems.waiting();
        self.speak(said, confirmed);
    }

    fn answer(&mut self, ask: Ask) {
        match ask {
            Ask::Status(asker, reply) => {
                // The caller may be gone.
                let _ = reply.send(self.status(asker));
            }
            Ask::Answered(id, text) => self.feed(Input::Answered { id, text }),
            Ask::Answer(reply) => {
                let _ = reply.send(());
            }
            Ask::Do(asker, command, reply) => self.command(asker, command, reply),
            Ask::Tell(mut record) => {
                record.seq = self.inbox.history.next();
                record.wall_ms = clock::wall_millis();
                self.program.told(&record, clock::now());
                self.inbox.history.push(*record);
            }
            Ask::Why(item, reply) => drop(reply.send(self.node.explain(&item, clock::now()))),
            Ask::Seat(item, start, reply) => {
                let seat = self.node.find(&item).and_then(|id| match start.first {
                    Some(_) if !self.commands.has_first(id) => Err(format!(
                        "{item} has no `first`: name a command, as in `flip run {item} -- COMMAND`"
                    )),
                    Some(_) if !start.runs && self.commands.runs_first(id) => {
                        Err(format!("another `flip run {item}` runs on this server"))
                    }
                    _ => Ok(self.commands.add(id, start)),
                });
                let _ = reply.send(seat);
            }
            Ask::Plan(what_if, reply) => drop(reply.send(self.node.plan(&what_if, clock::now()))),
            Ask::Catalog(reply) => drop(reply.send(self.node.catalog().cloned())),
            Ask::Moves(reply) => drop(reply.send(self.node.moves(clock::now()))),
            Ask::EndOlder(server, reply) => {
                let found = self.config.servers.iter().position(|one| one.id == server);
                found.into_iter().for_each(|server| self.systems.end_older(server));
                let _ = reply.send(());
            }
            Ask::Metrics(reply) => {
                let waiting =
                    Waiting { asks: self.inbox.asks.len(), ends: self.hooks.1.len() + self.checked.1.len() };
                let _ = reply.send(self.metrics.text(&self.node, waiting, clock::now()));
            }
            #[cfg(test)]
            Ask::Adopt(config, reply) => {
                self.node.adopt(config, clock::now());
                self.drain();
                let _ = reply.send(());
            }
        }
    }

    fn status(&mut self, asker: Asker) -> Arc<Status> {
        let now = clock::now();
        match &self.picture {
            Some((at, status)) if asker == Asker::Script && now.since(*at) < FRESH => Arc::clone(status),
            _ => {
                let mut status = self.node.status(now);
                status.fence = self.systems.fence();
                self.program.picture(&mut status);
                let status = Arc::new(status);
                self.picture = Some((now, Arc::clone(&status)));
                status
            }
        }
    }

    fn command(&mut self, asker: Asker, command: Command, reply: oneshot::Sender<Result<String, Refusal>>) {
        match asker {
            Asker::Person => tracing::info!("asked to {command}"),
            Asker::Script => tracing::debug!("a script asks to {command}"),
        }
        // The command changes the status, and the next caller must see that.
        self.picture = None;
        // Callers that are gone get no answer.
        self.askers.retain(|_, reply| !reply.is_closed());
        self.asked += 1;
        let asker = self.asked;
        self.askers.insert(asker, reply);
        self.feed(Input::Command { asker, command });
    }

    /// Takes at most [`BATCH`] datagrams. Returns whether there may be more.
    fn receive(&mut self, buffer: &mut [u8]) -> bool {
        for _ in 0..BATCH {
            match self.port.try_recv(buffer) {
                Some(Received::Datagram { from, len }) => {
                    self.feed(Input::Datagram { from, data: &buffer[..len] });
                }
                Some(Received::Unreachable { addr }) => self.feed(Input::Unreachable { addr }),
                None => return false,
            }
        }
        true
    }

    fn frame(&mut self, frame: Frame) {
        match frame {
            Frame::Request { data, reply } => {
                self.replies.retain(|_, reply| !reply.is_closed());
                self.connections += 1;
                let conn = self.connections;
                self.replies.insert(conn, reply);
                self.feed(Input::StreamRequest { conn, data: &data });
                // The node answers at once or never. Without an answer the connection is closed.
                self.replies.remove(&conn);
            }
            Frame::Reply(data) => self.feed(Input::StreamReply { data: &data }),
            Frame::Failed { to, fault } => self.feed(Input::StreamFailed { to, fault }),
        }
    }

    /// Hands in one input, and carries out everything that follows from it.
    fn feed(&mut self, input: Input<'_>) {
        if let Some(by) = self.sleep.noticed() {
            self.hand_in(Input::Suspended { by });
        }
        self.hand_in(input);
    }

    fn hand_in(&mut self, input: Input<'_>) {
        self.node.handle(input, clock::now());
        self.drain();
        while let Some((id, gone)) = self.refreshed.pop_front() {
            self.node.handle(Input::Refreshed { id, gone }, clock::now());
            self.drain();
        }
    }

    fn drain(&mut self) {
        while let Some(output) = self.node.poll_output() {
            self.carry_out(output);
        }
        while let Some((id, text)) = self.node.poll_question() {
            self.program.asked(Question { id, text });
        }
        while let Some(name) = self.node.poll_lookup() {
            let ends = self.looked_up.0.clone();
            tokio::spawn(async move {
                let result = look_up(&name).await;
                // The loop may end meanwhile.
                let _ = ends.send(LookupEnd { name, result });
            });
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Datagram { to, data } => self.networks.to(to).unwrap_or(&self.port).send_to(&data, to),
            Output::Hook(call) => {
                let hook = call.id;
                let system = &self.config.systems[call.item.system].name;
                self.metrics.hook_began(hook, system, Some(call.action), clock::now());
                let (cancel, cancelled) = oneshot::channel::<()>();
                self.running.insert(hook, cancel);
                let spec = &self.config.systems[call.item.system].items[call.item.item];
                let ends = (call.action == HookAction::Down).then(|| self.commands.leave(spec.id));
                let at_once = call.reason == Reason::LeaseLost;
                let (first, stop) =
                    (self.commands.before(spec.id, &call), self.commands.stops_after(spec.id, &call));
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
            Output::Hush { item } => self.systems.hush(item),
            Output::Look { item } => self.systems.look(item),
            Output::StoreLease(lease) => self.program.store_lease(lease),
            Output::StoreMarks(marks) => self.program.store_marks(&marks),
            Output::Post(call) => {
                let system = &self.config.systems[call.system].name;
                self.metrics.hook_began(call.id, system, None, clock::now());
                self.spawn_hook(call.id, self.systems.post(call));
            }
            Output::Cancel { hook } => {
                if let Some(cancel) = self.running.remove(&hook) {
                    // The hook may have ended just now.
                    let _ = cancel.send(());
                }
            }
            Output::Event(event) => self.tell(event),
            Output::StoreGeneration(generation) => self.program.store_generation(generation),
            Output::StoreKeys(keys) => self.program.store_keys(&keys),
            Output::Config(config) => self.adopt(config),
            Output::StoreCatalog { id, bytes, whole } => {
                let ends = self.stored.0.clone();
                // The loop may end meanwhile.
                let done = Box::new(move |result| drop(ends.send(StoreEnd { id, result })));
                self.program.store_catalog(bytes, whole, done);
            }
            Output::Stream { to, data } => {
                tokio::spawn(stream::ask(self.own, to, data, self.frames.0.clone()));
            }
            Output::StreamReply { conn, data } => {
                if let Some(reply) = self.replies.remove(&conn) {
                    // The peer may be gone.
                    let _ = reply.send(data);
                }
            }
            Output::Check(call) => {
                let run = self.checks.look(call);
                let ends = self.checked.0.clone();
                tokio::spawn(async move {
                    tokio::select! {
                        // The loop may end meanwhile.
                        result = run => drop(ends.send(CheckEnd { id: call.id, result })),
                        () = ends.closed() => {}
                    }
                });
            }
            Output::Done { asker, result } => self.answered(asker, result.map_err(Refusal::Refused)),
            Output::Late { asker, how_far } => self.answered(asker, Err(Refusal::Late(how_far))),
            Output::Left => self.left = true,
            Output::Refresh(call) => {
                let gone = self.systems.refresh(&call);
                self.refreshed.push_back((call.id, gone));
            }
            Output::PingWitness { nonce } => {
                if let Some(witness) = &self.witness {
                    witness.ping(nonce);
                }
            }
            Output::Heard { from, topic, data } => self.systems.heard(from, topic, &data),
            Output::Refused { other } => self.refused = Some(other),
        }
    }

    fn answered(&mut self, asker: u64, result: Result<String, Refusal>) {
        if let Some(reply) = self.askers.remove(&asker) {
            // The client may be gone.
            let _ = reply.send(result);
        }
    }

    /// Switches everything that uses positions to another config, before the next output.
    fn adopt(&mut self, config: Arc<Config>) {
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
        self.inbox.adopt(&config);
        self.commands.configure(&config);
        self.networks.configure(&config);
        self.notices.config_changed();
        self.picture = None;
        self.config = config;
        self.tell_members();
    }

    /// Tells the systems which servers are up.
    fn tell_members(&self) {
        let up = self.node.view().iter().enumerate().filter(|(_, record)| record.life == Life::Up);
        let others = up.map(|(server, _)| server).filter(|server| *server != self.config.me);
        self.systems.set_members(others.collect());
    }

    /// Runs a hook in its own task, for at most as long as the loop runs.
    fn spawn_hook(&self, hook: u64, run: impl Future<Output = Result<(), String>> + Send + 'static) {
        let ends = self.hooks.0.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                // Without the loop, nobody would release an item that is brought up from here on.
                () = ends.closed() => {}
                result = run => drop(ends.send(HookEnd { hook, result })),
            }
        });
    }

    fn tell(&mut self, event: Event) {
        if matches!(event, Event::MemberUp { .. } | Event::MemberDown { .. } | Event::MemberLeft { .. }) {
            self.tell_members();
        }
        let now = clock::now();
        let history = &self.inbox.history;
        let mut record = Record::new(&event, &self.config, history.next(), clock::wall_millis());
        let cause = self.causes.add(&mut record, &event, &self.config);
        // Placement only knows that the item cannot be at home.
        if let Event::Item { item, to: ItemState::Acquiring, reason: Reason::Failover, .. } = &event
            && let Some(cause) = self.node.unfit_home(*item)
        {
            self.causes.correct(self.config.systems[item.system].items[item.item].id, cause);
        }
        let outage = self.metrics.event(&event, &record, &self.node, now);
        if let Some(outage) = outage {
            record.after_ms = Some((outage.as_secs_f64() * 1000.0).round());
        }
        self.notices.event(&event, cause, outage, &self.config);
        self.program.event(&event, &self.config, now);
        self.program.record(&event, &record, now);
        history.push(record);
        let events: &broadcast::Sender<Happened> = &self.inbox.events;
        if events.receiver_count() > 0 {
            // The last receiver may have gone just now.
            let _ = events.send(Happened { event, config: Arc::clone(&self.config) });
        }
    }
}

/// Returns the error for a loop that the kernel or the runtime does not let continue.
fn stopped(source: std::io::Error) -> Error {
    Error::Kernel { doing: "wait for what happens", source }
}

/// Waits for the witness's next answer; forever without a witness.
async fn answered(witness: Option<&Witness>) -> std::io::Result<u16> {
    match witness {
        Some(witness) => witness.answered().await,
        None => std::future::pending().await,
    }
}
