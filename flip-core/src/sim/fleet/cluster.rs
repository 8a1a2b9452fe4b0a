//! The front of a [`Fleet`] for unit tests. It records what the machines do, lets a test change
//! each packet and each result on its way, and fails the test at the referee's first objection.
//!
//! All clocks show the time of the world. This file has the passing of time, commands and queries.
//!
//! | module | job |
//! | --- | --- |
//! | `presets` | clusters to begin with: daemons, members of the library, or fixed configs |
//! | `host` | starts, stops and pauses |
//! | `tap` | the packets, and faults that only some of them meet |
//! | `effects` | hooks and health checks |

mod effects;
mod host;
mod presets;
mod tap;

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut, Index, IndexMut};
use std::sync::Arc;
use std::time::Duration;

use self::effects::HostEffects;
pub(crate) use self::effects::{CheckAnswer, HookRun, Messages, Provider};
use self::host::Host;
pub(crate) use self::presets::{MemberOptions, daemon_file, daemon_files, host_ip};
use self::tap::Tap;
pub(crate) use super::Disk;
pub(crate) use super::network::{Packet, PacketKind};
pub(crate) use super::services::CheckFailure;
pub(crate) use super::startup::{KEY, read_file};
pub(crate) use super::stops::StopBehavior;
use super::{Exit, Fleet, FleetEvent, Foul, Mode, Observation, RunEvent};
use crate::base::event::{Event, ItemState};
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::base::voter_set::{DiskId, VoterSet};
use crate::config::Config;
use crate::interface::{Alert, ChangeOptions, FailureKind, Input, ItemAction, StopReason};
use crate::io::Command;
use crate::node::Node;
use crate::sim::{SimProtocol, cipher};

pub(crate) const MS: fn(u64) -> Duration = Duration::from_millis;
pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// The first item of the first system.
pub(crate) const ITEM: ItemRef = ItemRef { system: 0, item: 0 };

/// How long [`TestCluster::run_until`] waits.
const CONDITION_TIMEOUT: Duration = Duration::from_secs(90);

/// Dereferences to its fleet. Its index is that of the machines, and gives their nodes.
pub(crate) struct TestCluster {
    fleet: Fleet,
    /// The protocol of the hosts that are added.
    protocol: SimProtocol,
    pub(crate) hosts: Vec<Host>,
    pub(crate) tap: Tap,
    pub(crate) effects: HostEffects,
    /// The assumption that the test breaks, if the referee would object to what follows.
    pub(crate) broken_assumption: Option<&'static str>,

    pub(crate) events: Vec<(usize, Event)>,
    pub(crate) alerts: Vec<(usize, Alert)>,
    pub(crate) stops: Vec<(usize, StopReason)>,
    /// By the id that [`Self::ask`] has returned.
    pub(crate) responses: BTreeMap<u64, Result<String, String>>,
    last_request: u64,
}

impl Deref for TestCluster {
    type Target = Fleet;

    fn deref(&self) -> &Fleet {
        &self.fleet
    }
}

impl DerefMut for TestCluster {
    fn deref_mut(&mut self) -> &mut Fleet {
        &mut self.fleet
    }
}

impl Index<usize> for TestCluster {
    type Output = Node;

    fn index(&self, at: usize) -> &Node {
        self.fleet.machines[at].node.as_ref().expect("the host has a node")
    }
}

impl IndexMut<usize> for TestCluster {
    fn index_mut(&mut self, at: usize) -> &mut Node {
        self.fleet.machines[at].node.as_mut().expect("the host has a node")
    }
}

impl Mode for TestCluster {
    fn fleet(&mut self) -> &mut Fleet {
        &mut self.fleet
    }

    fn observe(&mut self, at: usize, observation: Observation) {
        match observation {
            Observation::Sent(packet) => self.tap.in_flight.push_back(packet),
            Observation::Event(event) => self.events.push((at, event)),
            Observation::Alert(alert) => self.alerts.push((at, alert)),
            Observation::Exited(Exit::Stopped(reason)) => self.stops.push((at, reason)),
            Observation::Exited(Exit::StartFailed(why)) => panic!("host {at} cannot start: {why}"),
            Observation::Response { request, result } => {
                if let Err(late) = &result
                    && late.kind == FailureKind::Late
                {
                    let says_why = ["will be updated when they reconnect", "no server has brought up"];
                    assert!(says_why.iter().any(|why| late.message.contains(why)), "{late}");
                }
                let earlier = self.responses.insert(request, result.map_err(|failure| failure.message));
                assert_eq!(earlier, None, "a request is answered once");
            }
            other => self.record_effect(at, other),
        }
    }

    fn excuse(&self, _at: usize, foul: &Foul) -> Option<&'static str> {
        let mut holders = foul.item.iter().flat_map(|item| self.holders_of(item));
        let is_stuck = self.effects.are_hooks_blocked() || holders.any(|at| self.hosts[at].is_frozen());
        self.broken_assumption.or(is_stuck.then_some("a holder cannot run its down hook"))
    }

    fn step(&mut self, end: Time) -> bool {
        self.hand_over_packets();
        let Some((at, event)) = self.fleet.next_event(end) else { return false };
        self.deliver(at, event);
        true
    }
}

/// The passing of time.
impl TestCluster {
    /// Returns a cluster without hosts, in which nothing takes time.
    pub(crate) fn empty(seed: u64, protocol: SimProtocol) -> Self {
        // Without optimization, the real cipher takes most of the time of a test.
        cipher::choose(true);
        let pace = Some(Duration::ZERO..=Duration::ZERO);
        Self {
            fleet: Fleet {
                now: Time::from_millis(1000),
                pace,
                is_tapped: true,
                vouches_for_seeds: false,
                ..Fleet::new(seed, false)
            },
            protocol,
            hosts: Vec::new(),
            tap: Tap::default(),
            effects: HostEffects::default(),
            broken_assumption: None,
            events: Vec::new(),
            alerts: Vec::new(),
            stops: Vec::new(),
            responses: BTreeMap::new(),
            last_request: 0,
        }
    }

    /// Lets time pass, and handles everything that is due.
    pub(crate) fn run(&mut self, span: Duration) {
        self.set_timers();
        self.pass_time(span);
    }

    /// Runs until a condition holds. It is evaluated after each input, so it may assert invariants.
    #[track_caller]
    pub(crate) fn run_until(&mut self, mut condition: impl FnMut(&Self) -> bool) {
        self.set_timers();
        let end = self.now + CONDITION_TIMEOUT;
        while !condition(self) {
            assert!(self.step(end), "timed out; alerts: {:?}, stops: {:?}", self.alerts, self.stops);
        }
    }

    /// Hands an input to a node, and handles all that follows from it without time passing.
    pub(crate) fn feed(&mut self, at: usize, input: Input<'_>) {
        self.handle(at, input);
        self.settle();
    }

    /// Hands an input to a node if it runs. Its packets stay in the tap.
    pub(crate) fn handle(&mut self, at: usize, input: Input<'_>) {
        self.fleet.feed(at, input);
        self.consult_referee();
    }

    /// Delivers all packets and results that are due, but fires no timer.
    pub(crate) fn settle(&mut self) {
        loop {
            self.hop();
            if self.tap.in_flight.is_empty() {
                return;
            }
        }
    }

    /// Like [`Self::settle`], but the answers to the packets stay in the tap.
    pub(crate) fn hop(&mut self) {
        self.hand_over_packets();
        while let Some((at, event)) = self.fleet.next_event(self.fleet.now) {
            if matches!(event, FleetEvent::InRun(_, RunEvent::Wake(_))) {
                self.fleet.machines[at].wake_at = None;
            } else {
                self.deliver(at, event);
            }
        }
    }

    /// Sets the timers that were skipped, or that a test has changed behind the fleet's back.
    fn set_timers(&mut self) {
        (0..self.hosts.len()).for_each(|at| self.fleet.plan_wake(at));
    }

    /// Lets an event happen, in the way that the test has asked for.
    fn deliver(&mut self, at: usize, event: FleetEvent) {
        let event = self.hold_if_frozen(at, event).and_then(|event| self.play_effect(at, event));
        if let Some(event) = event {
            self.fleet.on_fleet_event(at, event);
        }
        self.consult_referee();
    }

    /// Delivers events that have waited, each with all that follows from it.
    fn deliver_in_turn(&mut self, events: impl IntoIterator<Item = (usize, FleetEvent)>) {
        for (at, event) in events {
            self.deliver(at, event);
            self.settle();
        }
    }

    fn consult_referee(&mut self) {
        self.take_observations();
        assert_eq!(self.fleet.failure(), None);
    }
}

/// Commands.
impl TestCluster {
    /// Hands a command to a node. Returns its id in [`Self::responses`].
    pub(crate) fn ask(&mut self, at: usize, command: Command) -> u64 {
        self.last_request += 1;
        self.feed(at, Input::Command { request: self.last_request, command });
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
        self.feed(at, Input::Change { request: self.last_request, command, options });
        self.response(self.last_request)
    }

    /// Runs a command of `flip item`, and waits for its response.
    pub(crate) fn item_command(
        &mut self,
        at: usize,
        item: &str,
        action: ItemAction,
    ) -> Result<String, String> {
        self.last_request += 1;
        self.feed(at, Input::ItemCommand { request: self.last_request, item: item.to_owned(), action });
        self.response(self.last_request)
    }

    /// Calls `force_quorum`, and waits for its response.
    pub(crate) fn force_quorum(&mut self, at: usize) -> Result<String, String> {
        self.last_request += 1;
        self.feed(at, Input::ForceQuorum { request: self.last_request });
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

    /// Gives another config to a node of [`SimProtocol::FixedConfig`].
    pub(crate) fn adopt(&mut self, at: usize, config: Config) {
        assert_eq!(self.protocol, SimProtocol::FixedConfig);
        self.hosts[at].config = Some(config.clone());
        self.feed(at, Input::Config(Arc::new(config)));
    }
}

/// Queries.
impl TestCluster {
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.fleet.machines.iter().filter_map(|machine| machine.node.as_ref())
    }

    pub(crate) fn nodes_mut(&mut self) -> impl Iterator<Item = &mut Node> {
        self.fleet.machines.iter_mut().filter_map(|machine| machine.node.as_mut())
    }

    pub(crate) fn is_running(&self, at: usize) -> bool {
        self.machines[at].node.is_some()
    }

    /// Returns the hosts whose nodes run.
    pub(crate) fn running(&self) -> impl Iterator<Item = usize> + use<> {
        self.fleet.running().into_iter()
    }

    /// Returns whether each node that runs sees all servers up.
    pub(crate) fn all_up(&self) -> bool {
        self.running().all(|at| self[at].view().all_up())
    }

    pub(crate) fn hints(&self, at: usize) -> Vec<String> {
        self[at].status(self.now).hints
    }

    /// Returns the ids of the servers in a node's config.
    pub(crate) fn servers(&self, at: usize) -> Vec<String> {
        let servers = self[at].config().servers.iter().filter(|server| !server.retired);
        servers.map(|server| server.id.clone()).collect()
    }

    /// Returns the ids of the voters in a node's config, as one word.
    pub(crate) fn voters(&self, at: usize) -> String {
        let config = self[at].config();
        config.voters.iter().map(|voter| &config.servers[*voter].id[..]).collect()
    }

    pub(crate) fn voter_set(&self, at: usize) -> Option<&VoterSet> {
        self.machines[at].voter_set()
    }

    /// Returns the voter set, if it is settled and all nodes that run have it.
    pub(crate) fn settled_set(&self) -> Option<&VoterSet> {
        let set = self.voter_set(self.running().next()?)?;
        (set.is_settled() && self.running().all(|at| self.voter_set(at) == Some(set))).then_some(set)
    }

    pub(crate) fn disk_id(&self, at: usize) -> Option<DiskId> {
        self.machines[at].disk_id()
    }

    /// Returns the state of [`ITEM`] on a node.
    pub(crate) fn state(&self, at: usize) -> ItemState {
        self[at].item_state(ITEM)
    }

    pub(crate) fn states(&self) -> Vec<ItemState> {
        self.nodes().map(|node| node.item_state(ITEM)).collect()
    }

    /// Returns the nodes on which [`ITEM`] is active.
    pub(crate) fn holders(&self) -> Vec<usize> {
        self.running().filter(|at| self.state(*at) == ItemState::Active).collect()
    }

    /// Returns a node's fencing token for [`ITEM`].
    pub(crate) fn token(&self, at: usize) -> Option<u64> {
        let node = &self[at];
        node.fencing_token(node.config().systems.first()?.items.get(0)?.id)
    }

    /// Returns the ids of the servers on which a node wants each item.
    pub(crate) fn placed(&self, at: usize) -> Vec<Vec<String>> {
        self[at].status(self.now).items.into_iter().map(|item| item.wanted).collect()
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
