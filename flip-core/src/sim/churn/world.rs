//! The machines and the network between them, under virtual time.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::judge::ChurnJudge;
use super::machine::{ChurnDisk, ChurnMachine, Release, address_of, founder_file, name_of};
use super::{ChurnCase, ChurnOutcome};
use crate::base::time::Time;
use crate::catalog;
use crate::interface::{Effect, NodeInput, NodeOutput, StateWrite};
use crate::io::{HookAction, HookCall, StreamFault};
use crate::rules::join::{JoinStep, Joiner};
use crate::sim::clock::SimClock;
use crate::sim::queue::WorldQueue;
use crate::wire::join::JOIN_MAGIC;
use crate::wire::stored::StoredVoterState;

/// The clock of the world at the beginning, which is also its wall clock.
const BEGINNING: Time = Time::from_millis(1_000_000);
/// How long a write usually takes at most.
pub(super) const WRITE_TIME: Duration = Duration::from_millis(3);
/// Pongs and answers to renewals fit into so many bytes, but a voter set does not.
const SHORT_DATAGRAM_LEN: usize = 120;
/// Pause before a server asks again to be let in.
const JOIN_RETRY_MS: u64 = 300;

/// Something that happens to a machine at a later time.
pub(super) enum ChurnEvent {
    Datagram {
        from: usize,
        data: Vec<u8>,
    },
    Request {
        from: usize,
        run: u64,
        data: Vec<u8>,
    },
    Start,
    /// It happens only to this run of the daemon.
    InRun(u64, RunEvent),
}

pub(super) enum RunEvent {
    Reply(Vec<u8>),
    StreamFailed(usize),
    HookDone { id: u64, released: Option<String> },
    CatalogWritten { id: u64, bytes: Vec<u8>, whole: bool },
    VoterStateWritten(Vec<u8>),
    AskToJoin { via: usize },
}

pub(super) struct ChurnWorld {
    pub(super) rng: StdRng,
    pub(super) now: Time,
    pub(super) machines: Vec<ChurnMachine>,
    queue: WorldQueue<(usize, ChurnEvent)>,
    /// Pairs of machines of which the second does not hear the first.
    pub(super) cuts: BTreeSet<(usize, usize)>,
    pub(super) loss_percent: u32,
    /// A machine that gets no datagram with a voter set, and no stream.
    pub(super) deaf_to_long: Option<usize>,
    /// A machine whose datagrams with a voter set are lost.
    pub(super) sends_only_short: Option<usize>,
    /// True if the next machine that chooses a set is cut off before it can tell anybody.
    pub(super) isolates_chooser: bool,
    /// Machines on whose disks a voter's state fits, but no change of the catalog.
    pub(super) full_catalogs: Vec<usize>,
    /// The writes of a voter's state until the writer fails, and whether it crashes.
    pub(super) ambush: Option<(u32, bool)>,
    /// The machine and the run whose stream is being answered.
    requester: Option<(usize, u64)>,
    pub(super) founders: usize,
    pub(super) lease_ms: u64,
    pub(super) forget_after_ms: Option<u64>,
    pub(super) file_version: u64,
    /// The release that new machines run.
    pub(super) release: Release,
    pub(super) judge: ChurnJudge,
    pub(super) outcome: ChurnOutcome,
    with_timeline: bool,
}

impl ChurnWorld {
    pub(super) fn new(case: &ChurnCase, with_timeline: bool) -> Self {
        let mut world = Self {
            rng: StdRng::seed_from_u64(case.seed),
            now: BEGINNING,
            machines: Vec::new(),
            queue: WorldQueue::default(),
            cuts: BTreeSet::new(),
            loss_percent: 0,
            deaf_to_long: None,
            sends_only_short: None,
            isolates_chooser: false,
            full_catalogs: Vec::new(),
            ambush: None,
            requester: None,
            founders: case.founders,
            lease_ms: case.lease_ms,
            forget_after_ms: case.forget_after_ms,
            file_version: 1,
            release: case.release,
            judge: ChurnJudge::default(),
            outcome: ChurnOutcome::default(),
            with_timeline,
        };
        for at in 0..case.founders {
            world.add_machine(founder_file(at, case.founders, &world.timings(), 1));
        }
        world
    }

    /// Adds a machine that is switched off. Returns its position.
    pub(super) fn add_machine(&mut self, file: String) -> usize {
        let at = self.machines.len();
        let ppm = self.rng.random_range(-9000..=9000);
        self.machines.push(ChurnMachine {
            name: name_of(at),
            addr: address_of(at),
            file,
            release: self.release,
            clock: SimClock::new(self.now, Time::from_millis(self.rng.random_range(1000..100_000)), ppm),
            disk: ChurnDisk::EMPTY,
            write_time: Some(WRITE_TIME),
            node: None,
            joiner: None,
            join_contact: 0,
            run: 0,
            wake_at: None,
            held: BTreeSet::new(),
            is_gone: false,
        });
        at
    }

    pub(super) fn note(&mut self, at: Option<usize>, line: impl FnOnce() -> String) {
        if self.with_timeline {
            let (seconds, name) =
                (self.now.since(BEGINNING).as_secs_f64(), at.map(name_of).unwrap_or_default());
            self.outcome.timeline.push(format!("{seconds:9.3} {name:4} {}", line()));
        }
    }

    pub(super) fn schedule(&mut self, at: usize, after: Duration, event: ChurnEvent) {
        self.queue.push(self.now + after, (at, event));
    }

    fn schedule_in_run(&mut self, at: usize, after: Duration, event: RunEvent) {
        self.schedule(at, after, ChurnEvent::InRun(self.machines[at].run, event));
    }

    /// Returns the machines whose node runs.
    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|at| self.machines[*at].node.is_some()).collect()
    }

    /// Starts a daemon, unless it runs. Without a catalog, a server that joins asks `via` first.
    pub(super) fn start(&mut self, at: usize, via: usize) {
        let machine = &mut self.machines[at];
        if machine.is_gone || machine.node.is_some() || machine.joiner.is_some() {
            return;
        }
        if let Some(joining) = machine.join_config().filter(|_| machine.disk.catalog.is_empty()) {
            machine.joiner = Some(Joiner::new(&joining.config, &joining.entry, self.rng.random()));
            self.schedule_in_run(at, Duration::ZERO, RunEvent::AskToJoin { via });
        } else if machine.start_node(self.rng.random(), self.now) {
            self.note(Some(at), || "starts".into());
            self.feed(at, NodeInput::Timeout);
        } else {
            machine.is_gone = true;
            self.note(Some(at), || "does not start: it was removed".into());
        }
    }

    /// Cuts the power of a machine.
    pub(super) fn power_off(&mut self, at: usize) {
        self.note(Some(at), || "stops".into());
        let machine = &mut self.machines[at];
        (machine.node, machine.joiner, machine.wake_at) = (None, None, None);
        machine.run += 1;
        for item in std::mem::take(&mut machine.held) {
            self.on_released(item);
        }
    }

    /// Hands an input to a daemon, and carries out its outputs.
    pub(super) fn feed(&mut self, at: usize, input: NodeInput<'_>) {
        let ChurnMachine { node: Some(node), clock, .. } = &mut self.machines[at] else { return };
        node.handle_input(input, clock.local(self.now));
        self.carry_out(at);
    }

    fn carry_out(&mut self, at: usize) {
        if self.isolates_chooser && self.machines[at].voter_set().is_some_and(|set| !set.is_settled()) {
            self.isolates_chooser = false;
            self.partition(|machine| machine == at, false);
        }
        while let Some(output) = self.machines[at].node.as_mut().and_then(crate::node::Node::next_output) {
            self.on_output(at, output);
        }
        let ChurnMachine { node: Some(node), clock, wake_at, .. } = &mut self.machines[at] else { return };
        *wake_at = node.poll_timeout().map(|due| clock.world(due));
        self.check_voter_set(at);
        self.track_absences();
    }

    fn write_time(&mut self, at: usize) -> Duration {
        self.machines[at].write_time.unwrap_or(WRITE_TIME).mul_f64(self.rng.random_range(0.2..1.0))
    }

    fn latency(&mut self) -> Duration {
        // In a lossy network, some datagrams are also very late.
        let is_late = self.loss_percent > 0 && self.rng.random_ratio(1, 30);
        Duration::from_micros(self.rng.random_range(200..if is_late { 3_000_000 } else { 2000 }))
    }

    fn machine_at(&self, addr: std::net::SocketAddr) -> Option<usize> {
        self.machines.iter().position(|machine| machine.addr == addr)
    }

    fn on_output(&mut self, at: usize, output: NodeOutput) {
        if let NodeOutput::Store(write @ StateWrite::VoterState(_)) = output {
            return self.store(at, write);
        }
        let after = self.latency();
        match output {
            NodeOutput::Datagram { to, data } => {
                let is_lost = self.rng.random_ratio(self.loss_percent, 100)
                    || self.sends_only_short == Some(at) && data.len() > SHORT_DATAGRAM_LEN;
                if let Some(to) = self.machine_at(to).filter(|to| !is_lost && !self.cuts.contains(&(at, *to)))
                {
                    self.schedule(to, after, ChurnEvent::Datagram { from: at, data });
                }
            }
            NodeOutput::Stream { to, data } => {
                if let Some(to) = self.machine_at(to) {
                    self.open_stream(at, to, data);
                }
            }
            NodeOutput::StreamReply { data, .. } => {
                if let Some((to, run)) = self.requester {
                    self.schedule(to, after, ChurnEvent::InRun(run, RunEvent::Reply(data)));
                }
            }
            NodeOutput::Lookup { name } => unreachable!("no server has a host name such as {name}"),
            NodeOutput::Store(write) => self.store(at, write),
            NodeOutput::Effect(effect) => self.apply_effect(at, effect),
            NodeOutput::Response { request, result } => self.on_answer(at, request, &result),
            NodeOutput::Stopped(_) => {
                self.on_left(at);
                self.power_off(at);
                self.schedule(at, Duration::from_millis(100), ChurnEvent::Start);
            }
        }
    }

    fn store(&mut self, at: usize, write: StateWrite) {
        let disk = &mut self.machines[at].disk;
        match write {
            StateWrite::Generation(generation) => disk.generation = Some(generation),
            StateWrite::LongestLease(lease) => disk.lease = Some(lease),
            StateWrite::Keys(_) | StateWrite::Flags(_) => {}
            StateWrite::Catalog { id, bytes, whole } => {
                let after = self.write_time(at);
                self.schedule_in_run(at, after, RunEvent::CatalogWritten { id, bytes, whole });
            }
            StateWrite::VoterState(bytes) => {
                let after = self.write_time(at);
                self.schedule_in_run(at, after, RunEvent::VoterStateWritten(bytes));
            }
        }
    }

    fn apply_effect(&mut self, at: usize, effect: Effect) {
        match effect {
            Effect::Config(config) => drop(self.judge.configs.insert(at, config)),
            Effect::Event(event) => self.note_event(at, &event),
            Effect::Hook(call) => self.run_hook(at, &call),
            // Hooks end within a millisecond.
            Effect::Cancel { .. } => {}
            // The items are no addresses, and have no checks or scripts.
            Effect::Post(_)
            | Effect::Refresh(_)
            | Effect::Check(_)
            | Effect::Monitor { .. }
            | Effect::StopAnnouncing { .. }
            | Effect::Probe { .. }
            | Effect::PingWitness { .. }
            | Effect::Message { .. }
            | Effect::Query { .. } => {}
        }
    }

    fn run_hook(&mut self, at: usize, call: &HookCall) {
        let item = self.item_name(at, call.item);
        self.note(Some(at), || format!("{:?} {item}: {:?}", call.action, call.reason));
        if call.action == HookAction::Alive {
            self.check_token(at, call.item);
            self.on_taken(at, &item);
        }
        self.check_reason(at, call);
        self.record_token(at, call.item);

        let released = (call.action == HookAction::Down).then_some(item);
        self.schedule_in_run(at, Duration::from_millis(1), RunEvent::HookDone { id: call.id, released });
    }

    fn open_stream(&mut self, from: usize, to: usize, data: Vec<u8>) {
        let is_cut = self.cuts.contains(&(from, to)) || self.cuts.contains(&(to, from));
        let is_deaf = self.deaf_to_long.is_some_and(|deaf| deaf == from || deaf == to);
        if is_cut || is_deaf || self.machines[to].node.is_none() {
            return self.schedule_in_run(from, Duration::from_secs(1), RunEvent::StreamFailed(to));
        }
        let after = self.latency();
        self.schedule(to, after, ChurnEvent::Request { from, run: self.machines[from].run, data });
    }

    fn on_event(&mut self, at: usize, event: ChurnEvent) {
        match event {
            ChurnEvent::Datagram { data, .. }
                if self.deaf_to_long == Some(at) && data.len() > SHORT_DATAGRAM_LEN => {}
            ChurnEvent::Datagram { from, data } => {
                self.feed(at, NodeInput::Datagram { from: self.machines[from].addr, data: &data });
            }
            ChurnEvent::Request { from, run, data } => {
                let is_late_join = data.first() == Some(&JOIN_MAGIC) && run != self.machines[from].run;
                if is_late_join && self.judge.has_removal_request(&name_of(from)) {
                    self.judge.late_joiners.insert(name_of(from));
                }
                self.requester = Some((from, run));
                self.feed(at, NodeInput::StreamRequest { conn: 1, data: &data });
                self.requester = None;
            }
            ChurnEvent::Start => {
                let via = self.running().choose(&mut self.rng).copied().unwrap_or_default();
                self.start(at, via);
            }
            ChurnEvent::InRun(run, event) if run == self.machines[at].run => self.on_run_event(at, event),
            ChurnEvent::InRun(..) => {}
        }
    }

    fn on_run_event(&mut self, at: usize, event: RunEvent) {
        let machine = &mut self.machines[at];
        let is_writable = machine.write_time.is_some();
        match event {
            RunEvent::Reply(data) if machine.joiner.is_some() => self.on_join_reply(at, &data),
            RunEvent::Reply(data) => self.feed(at, NodeInput::StreamReply { data: &data }),
            RunEvent::StreamFailed(to) => {
                let fault = StreamFault::Unreachable("no route to host".into());
                self.feed(at, NodeInput::StreamFailed { to: self.machines[to].addr, fault });
            }
            RunEvent::HookDone { id, released } => {
                if let Some(item) = released.filter(|item| machine.held.remove(item)) {
                    self.on_released(item);
                }
                self.feed(at, NodeInput::HookDone { hook: id, result: Ok(()), delay: None });
            }
            RunEvent::CatalogWritten { id, bytes, whole } => {
                let is_writable = is_writable && !self.full_catalogs.contains(&at);
                if is_writable {
                    machine.disk.catalog.truncate(if whole { 0 } else { usize::MAX });
                    machine.disk.catalog.extend(bytes);
                }
                let result = if is_writable { Ok(()) } else { Err("no space left on device".into()) };
                self.feed(at, NodeInput::CatalogStored { id, result });
            }
            RunEvent::VoterStateWritten(bytes) => {
                if is_writable {
                    machine.disk.voter = StoredVoterState::Written(bytes);
                }
                if let Some(node) = &mut machine.node {
                    node.handle_input(
                        NodeInput::VoterStateStored { succeeded: is_writable },
                        machine.clock.local(self.now),
                    );
                }
                self.carry_out(at);
                self.spring_ambush(at);
            }
            RunEvent::AskToJoin { via } => self.ask_to_join(at, via),
        }
    }

    /// Makes a machine fail that has just written and answered, if it is its turn.
    fn spring_ambush(&mut self, at: usize) {
        match self.ambush.take() {
            Some((0, true)) => self.crash(at, 8000),
            Some((0, false)) => self.partition(|machine| machine == at, false),
            ambush => self.ambush = ambush.map(|(writes, crash)| (writes - 1, crash)),
        }
    }

    /// Sends the next question of a server that joins, and plans the one after it.
    fn ask_to_join(&mut self, at: usize, via: usize) {
        let Some(joiner) = &self.machines[at].joiner else { return };
        let question = joiner.question(self.rng.random());
        self.machines[at].join_contact = via;
        self.open_stream(at, via, question);
        let is_reachable = self.machines[via].node.is_some() && self.rng.random_ratio(9, 10);
        let other = self.running().choose(&mut self.rng).copied();
        let via = other.filter(|_| !is_reachable).unwrap_or(via);
        self.schedule_in_run(at, Duration::from_millis(JOIN_RETRY_MS), RunEvent::AskToJoin { via });
    }

    fn on_join_reply(&mut self, at: usize, frame: &[u8]) {
        let machine = &mut self.machines[at];
        let via = machine.join_contact;
        let Some(joiner) = &mut machine.joiner else { return };
        match joiner.answer(frame) {
            Ok(JoinStep::Ask) => {
                let question = joiner.question(self.rng.random());
                self.open_stream(at, via, question);
            }
            Ok(JoinStep::Refused { .. }) => joiner.again(self.rng.random()),
            Ok(JoinStep::Joined(joined)) => {
                (machine.joiner, machine.disk.catalog) = (None, catalog::disk::encode_file(&joined));
                machine.run += 1;
                self.start(at, via);
            }
            Ok(JoinStep::Wait) | Err(_) => {}
        }
    }

    /// Lets so many milliseconds pass.
    pub(super) fn run_for(&mut self, ms: u64) {
        let end = self.now + Duration::from_millis(ms);
        while self.outcome.violations.is_empty() {
            let timers =
                self.machines.iter().enumerate().filter_map(|(at, machine)| Some((machine.wake_at?, at)));
            let timer = timers.min().filter(|(due, _)| *due <= end);
            if let Some((due, (at, event))) = self.queue.pop(timer.map_or(end, |(due, _)| due)) {
                self.now = self.now.max(due);
                self.on_event(at, event);
            } else if let Some((due, at)) = timer {
                self.now = self.now.max(due);
                self.feed(at, NodeInput::Timeout);
            } else {
                self.now = end;
                return;
            }
        }
    }

    /// Runs until `is_done`, for at most so many milliseconds. Returns whether it is done.
    pub(super) fn run_until(&mut self, ms: u64, is_done: impl Fn(&Self) -> bool) -> bool {
        let end = self.now + Duration::from_millis(ms);
        while !is_done(self) && self.now < end && self.outcome.violations.is_empty() {
            self.run_for(100);
        }
        is_done(self)
    }
}
