//! Whole nodes under virtual time, with their hosts, their disks and the network between them.
//!
//! A host and its node have the same index, in the order in which the hosts were added. This file
//! has the event loop, commands and queries.
//!
//! | module | job |
//! | --- | --- |
//! | `presets` | clusters to begin with: daemons, members of the library, or fixed configs |
//! | `host` | starts and stops |
//! | `network` | datagrams, streams, DNS, and their faults |
//! | `disk` | the state dirs |
//! | `effects` | hooks and health checks |

mod disk;
mod effects;
mod host;
mod network;
mod presets;

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Index, IndexMut, Range};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub(crate) use self::disk::Disk;
use self::effects::HostEffects;
pub(crate) use self::effects::{CheckAnswer, HookRun, Messages, Provider};
pub(crate) use self::host::TestProtocol;
use self::host::{Host, HostState};
use self::network::Network;
use self::network::Purpose;
pub(crate) use self::network::{Packet, PacketKind};
pub(crate) use self::presets::{MemberOptions, daemon_file, daemon_files, host_ip};
use crate::base::event::{Event, ItemState};
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::base::voter_set::{DiskId, VoterSet};
use crate::config::Config;
use crate::interface::{Alert, ChangeOptions, FailureKind, NodeInput, NodeOutput, StateWrite, StopReason};
use crate::io::{Command, HookCall};
use crate::lifecycle::LifecycleInput;
use crate::node::Node;
use crate::testing;

pub(crate) const MS: fn(u64) -> Duration = Duration::from_millis;
pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// The first item of the first system.
pub(crate) const ITEM: ItemRef = ItemRef { system: 0, item: 0 };

/// How long [`TestCluster::run_until`] waits.
const CONDITION_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) struct TestCluster {
    pub(crate) now: Time,
    pub(crate) rng: StdRng,
    /// The protocol of the nodes that start from now on.
    pub(crate) protocol: TestProtocol,
    /// How long a packet, a lookup, a write or a hook takes; none if no time at all.
    pub(crate) latency: Option<Range<Duration>>,
    pub(crate) nodes: Nodes,
    pub(crate) hosts: Vec<Host>,
    pub(crate) network: Network,
    pub(crate) effects: HostEffects,

    pub(crate) events: Vec<(usize, Event)>,
    pub(crate) alerts: Vec<(usize, Alert)>,
    pub(crate) stops: Vec<(usize, StopReason)>,
    /// By the id that [`Self::ask`] has returned.
    pub(crate) responses: BTreeMap<u64, Result<String, String>>,

    last_request: u64,
    /// The work that the hosts have begun, in the order in which it ends.
    pending: VecDeque<(Time, usize, Pending)>,
    /// The reply to the stream that is being handled.
    reply: Option<Vec<u8>>,
}

/// The node of each host. One that has stopped by itself can still be looked at.
#[derive(Default)]
pub(crate) struct Nodes(Vec<Option<Node>>);

/// Something that a process has yet to hear of.
enum Pending {
    Packet(Packet),
    Input(NodeInput<'static>),
    Lifecycle(LifecycleInput),
    Write(StateWrite),
    Hook { call: HookCall, item: String },
}

impl Nodes {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Node> {
        self.0.iter().flatten()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Node> {
        self.0.iter_mut().flatten()
    }
}

impl Index<usize> for Nodes {
    type Output = Node;

    fn index(&self, at: usize) -> &Node {
        self.0[at].as_ref().expect("the host has a node")
    }
}

impl IndexMut<usize> for Nodes {
    fn index_mut(&mut self, at: usize) -> &mut Node {
        self.0[at].as_mut().expect("the host has a node")
    }
}

/// The event loop.
impl TestCluster {
    /// Returns a cluster without hosts, in which nothing takes time.
    pub(crate) fn empty(seed: u64, protocol: TestProtocol) -> Self {
        testing::use_cheap_seal();
        Self {
            now: Time::from_millis(1000),
            rng: StdRng::seed_from_u64(seed),
            protocol,
            latency: None,
            nodes: Nodes::default(),
            hosts: Vec::new(),
            network: Network::default(),
            effects: HostEffects::default(),
            events: Vec::new(),
            alerts: Vec::new(),
            stops: Vec::new(),
            responses: BTreeMap::new(),
            last_request: 0,
            pending: VecDeque::new(),
            reply: None,
        }
    }

    /// Lets time pass, and handles everything that is due.
    pub(crate) fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while self.step(end) {}
        self.now = end;
    }

    /// Runs until a condition holds. It is evaluated after each input, so it may assert invariants.
    #[track_caller]
    pub(crate) fn run_until(&mut self, mut condition: impl FnMut(&Self) -> bool) {
        let end = self.now + CONDITION_TIMEOUT;
        while !condition(self) {
            assert!(self.step(end), "timed out; alerts: {:?}, stops: {:?}", self.alerts, self.stops);
        }
    }

    /// Hands an input to a node, and handles all that follows from it without time passing.
    pub(crate) fn feed(&mut self, at: usize, input: NodeInput<'_>) {
        self.handle(at, input);
        self.settle();
    }

    /// Delivers all packets and results that are due, but fires no timer.
    pub(crate) fn settle(&mut self) {
        while self.deliver_result() || self.deliver_packet() {}
    }

    /// Hands an input to a node if it runs, and sends its outputs on their way.
    pub(crate) fn handle(&mut self, at: usize, input: NodeInput<'_>) {
        if !self.is_running(at) {
            return;
        }

        self.nodes[at].handle_input(input, self.now);
        while self.is_running(at)
            && let Some(output) = self.nodes[at].next_output()
        {
            self.on_output(at, output);
        }
    }

    fn on_output(&mut self, at: usize, output: NodeOutput) {
        match output {
            NodeOutput::Datagram { to, data } => self.send(at, to, PacketKind::Datagram, data),
            NodeOutput::Stream { to, data } => self.connect(at, to, Purpose::Stream, data),
            NodeOutput::Poll { to, data } => self.connect(at, to, Purpose::Poll, data),
            NodeOutput::StreamReply { data, .. } => self.reply = Some(data),
            NodeOutput::Lookup { name } => self.look_up(at, name),
            NodeOutput::Store(write) => self.begin_write(at, write),
            NodeOutput::Effect(effect) => self.apply_effect(at, effect),
            NodeOutput::Response { request, result } => {
                if let Err(late) = &result
                    && late.kind == FailureKind::Late
                {
                    let says_why = ["will be updated when they reconnect", "no server has brought up"];
                    assert!(says_why.iter().any(|why| late.message.contains(why)), "{late}");
                }
                let earlier = self.responses.insert(request, result.map_err(|failure| failure.message));
                assert_eq!(earlier, None, "a request is answered once");
            }
            NodeOutput::Alert(alert) => self.alerts.push((at, alert)),
            NodeOutput::Stopped(reason) => self.on_stopped(at, reason),
        }
    }

    /// Handles the next thing that is due by `end`. Returns false if there is none.
    fn step(&mut self, end: Time) -> bool {
        if self.deliver_result() || self.deliver_packet() {
            return true;
        }

        let result = self.pending.front().map(|(due, ..)| (*due, None));
        let packet = self.network.in_flight.front().map(|packet| (packet.due, None));
        let timers = (0..self.hosts.len()).filter_map(|at| Some((self.timeout_of(at)?, Some(at))));
        let next = timers.chain(result).chain(packet).min();
        let Some((due, timer)) = next.filter(|(due, _)| *due <= end) else { return false };

        self.now = self.now.max(due);
        match timer {
            Some(at) if self.is_running(at) => self.handle(at, NodeInput::Timeout),
            Some(at) => self.handle_lifecycle(at, LifecycleInput::Timeout),
            None => {}
        }
        true
    }

    fn timeout_of(&self, at: usize) -> Option<Time> {
        match &self.hosts[at].state {
            _ if self.hosts[at].is_frozen() => None,
            HostState::Running => self.nodes[at].poll_timeout(),
            HostState::Starting { lifecycle, .. } => lifecycle.poll_timeout(),
            HostState::Off | HostState::Idle => None,
        }
    }

    fn draw_latency(&mut self) -> Duration {
        self.latency.clone().map_or(Duration::ZERO, |range| self.rng.random_range(range))
    }

    /// Delivers something to a host after the usual latency and a further delay.
    fn schedule(&mut self, at: usize, delay: Duration, pending: Pending) {
        let due = self.now + delay + self.draw_latency();
        let index = self.pending.partition_point(|(other, ..)| *other <= due);
        self.pending.insert(index, (due, at, pending));
    }

    fn deliver_result(&mut self) -> bool {
        let is_due = self.pending.front().is_some_and(|(due, ..)| *due <= self.now);
        if is_due && let Some((_, at, pending)) = self.pending.pop_front() {
            self.deliver(at, pending);
        }
        is_due
    }

    fn deliver(&mut self, at: usize, pending: Pending) {
        if let Some(backlog) = &mut self.hosts[at].backlog {
            return backlog.push(pending);
        }

        match pending {
            Pending::Packet(packet) => self.receive(at, &packet),
            Pending::Input(input) => self.handle(at, input),
            Pending::Lifecycle(input) => self.handle_lifecycle(at, input),
            Pending::Write(write) => self.end_write(at, write),
            Pending::Hook { call, item } => self.end_hook(at, &call, item),
        }
    }
}

/// Commands.
impl TestCluster {
    /// Hands a command to a node. Returns its id in [`Self::responses`].
    pub(crate) fn ask(&mut self, at: usize, command: Command) -> u64 {
        self.last_request += 1;
        self.feed(at, NodeInput::Command { request: self.last_request, command });
        self.last_request
    }

    /// Runs a command, and waits for its response.
    pub(crate) fn command(&mut self, at: usize, command: Command) -> Result<String, String> {
        let request = self.ask(at, command);
        self.response(request)
    }

    /// Changes the config, and waits for the response.
    pub(crate) fn change(
        &mut self,
        at: usize,
        command: Command,
        options: ChangeOptions,
    ) -> Result<String, String> {
        self.last_request += 1;
        self.feed(at, NodeInput::Change { request: self.last_request, command, options });
        self.response(self.last_request)
    }

    /// Calls `force_quorum`, and waits for its response.
    pub(crate) fn force_quorum(&mut self, at: usize) -> Result<String, String> {
        self.last_request += 1;
        self.feed(at, NodeInput::ForceQuorum { request: self.last_request });
        self.response(self.last_request)
    }

    fn response(&mut self, request: u64) -> Result<String, String> {
        self.run_until(|cluster| cluster.responses.contains_key(&request));
        self.responses[&request].clone()
    }

    /// Asks for the edits of a JSON list. Returns the id of the request.
    pub(crate) fn edit(&mut self, at: usize, edits: &str) -> u64 {
        let edits = serde_json::from_str(edits).expect("edits");
        self.ask(at, Command::Edit { edits, local: false, force: false, timeout: 3 * SECOND })
    }

    /// Like [`Self::edit`], but gives the edits 400 ms to spread, and returns the response.
    #[track_caller]
    pub(crate) fn answer(&mut self, at: usize, edits: &str) -> Result<String, String> {
        let request = self.edit(at, edits);
        self.run(MS(400));
        self.responses.get(&request).expect("a response in time").clone()
    }

    /// Gives another config to a node of [`TestProtocol::FixedConfig`].
    pub(crate) fn adopt(&mut self, at: usize, config: Config) {
        self.feed(at, NodeInput::Config(Arc::new(config.into())));
    }
}

/// Queries.
impl TestCluster {
    pub(crate) fn node(&self, at: usize) -> &Node {
        &self.nodes[at]
    }

    pub(crate) fn is_running(&self, at: usize) -> bool {
        matches!(self.hosts[at].state, HostState::Running)
    }

    /// Returns the hosts whose nodes run.
    pub(crate) fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.hosts.len()).filter(|at| self.is_running(*at))
    }

    /// Returns whether each node that runs sees all servers up.
    pub(crate) fn all_up(&self) -> bool {
        self.running().all(|at| self.nodes[at].view().all_up())
    }

    pub(crate) fn hints(&self, at: usize) -> Vec<String> {
        self.nodes[at].status(self.now).hints
    }

    /// Returns the ids of the servers in a node's config.
    pub(crate) fn servers(&self, at: usize) -> Vec<String> {
        let servers = self.nodes[at].config().servers.iter().filter(|server| !server.retired);
        servers.map(|server| server.id.clone()).collect()
    }

    /// Returns the ids of the voters in a node's config, as one word.
    pub(crate) fn voters(&self, at: usize) -> String {
        let config = self.nodes[at].config();
        config.voters.iter().map(|voter| &config.servers[*voter].id[..]).collect()
    }

    pub(crate) fn voter_set(&self, at: usize) -> Option<&VoterSet> {
        self.nodes.0[at].as_ref()?.parts.base.cx.voting.set()
    }

    /// Returns the voter set, if it is settled and all nodes that run have it.
    pub(crate) fn settled_set(&self) -> Option<&VoterSet> {
        let set = self.voter_set(self.running().next()?)?;
        (set.is_settled() && self.running().all(|at| self.voter_set(at) == Some(set))).then_some(set)
    }

    pub(crate) fn disk_id(&self, at: usize) -> Option<DiskId> {
        self.nodes[at].parts.base.cx.voting.disk
    }

    /// Returns the state of [`ITEM`] on a node.
    pub(crate) fn state(&self, at: usize) -> ItemState {
        self.nodes[at].item_state(ITEM)
    }

    pub(crate) fn states(&self) -> Vec<ItemState> {
        self.nodes.iter().map(|node| node.item_state(ITEM)).collect()
    }

    /// Returns the nodes on which [`ITEM`] is active.
    pub(crate) fn holders(&self) -> Vec<usize> {
        let is_active = |at: &usize| self.nodes.0[*at].is_some() && self.state(*at) == ItemState::Active;
        (0..self.hosts.len()).filter(is_active).collect()
    }

    /// Returns a node's fencing token for [`ITEM`].
    pub(crate) fn token(&self, at: usize) -> Option<u64> {
        let node = &self.nodes[at];
        node.fencing_token(node.config().systems.first()?.items.first()?.id)
    }

    /// Returns the ids of the servers on which a node wants each item.
    pub(crate) fn placed(&self, at: usize) -> Vec<Vec<String>> {
        self.nodes[at].status(self.now).items.into_iter().map(|item| item.wanted).collect()
    }

    /// Returns whether each health event of a node reported success, in order.
    pub(crate) fn health_events(&self, at: usize) -> Vec<bool> {
        let events = self.events.iter().filter(|(from, _)| *from == at);
        events
            .filter_map(|(_, event)| match event {
                Event::Health { healthy, .. } => Some(*healthy),
                _ => None,
            })
            .collect()
    }
}
