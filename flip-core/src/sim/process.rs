//! Runs a daemon: one input, all its outputs, the next input, with stops in between. The order of
//! work is that of the real daemon's driver.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

use super::fault::DiskAfterCrash;
use super::host::KernelAddress;
use super::world::SimWorld;
use super::world_event::{DatagramOrigin, QueuedInput, WorldEvent};
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::catalog::InvalidCatalog;
use crate::config::Config;
use crate::interface::{Effect, FailureKind, Input, Output, StateWrite, StopReason};
use crate::io::{CheckFault, StreamFault};
use crate::lifecycle::{NodeRun, Server, StoredNodeState};
use crate::node::setup::{HostSetup, NodeSetup, Protocol};
use crate::node::{Node, Start};
use crate::wire::join::JOIN_MAGIC;
use crate::wire::seal::{NEXT_WIRE_VERSION, WIRE_VERSION};

/// The state with which a daemon starts, besides its config and its catalog.
pub(super) struct DaemonRun {
    pub(super) stored: StoredNodeState,
    pub(super) generation: u64,
    pub(super) wall_clock_ms: u64,
    pub(super) entropy: [u8; 32],
}

impl DaemonRun {
    pub(super) fn without_catalog(self, config: Config) -> NodeSetup {
        NodeSetup {
            config: Arc::new(config),
            seed: self.entropy,
            generation: self.generation,
            wall_clock_ms: self.wall_clock_ms,
            founder_since: None,
            protocol: Protocol::FixedConfig,
            keys: self.stored.keys,
            flags: self.stored.flags,
            longest_lease: self.stored.longest_lease,
            host: HostSetup { inspects_host: true, ..HostSetup::in_process() },
            is_federation: false,
        }
    }
}

impl SimWorld {
    /// Starts a daemon that is down. Its kernel's leftovers are observed first, as in production.
    pub fn start(&mut self, index: usize) {
        if self.boot(index) {
            self.hosts[index].inbox.push_back(QueuedInput::Tick);
            self.pump(index);
        }
    }

    /// Creates the daemon of a host, which has done nothing yet. False if it cannot start.
    pub(super) fn boot(&mut self, index: usize) -> bool {
        let host = &mut self.hosts[index];
        if host.node.is_some() || !host.powered || host.asleep.is_some() {
            return false;
        }
        // A daemon refuses to start with a config that does not name its server.
        if !self.is_named(index) {
            self.clear_away(index);
            return false;
        }
        let host = &mut self.hosts[index];
        if host.disk_full {
            // The next generation cannot be stored, so the daemon reports that and ends. systemd
            // tries again.
            let token = self.token();
            self.hosts[index].kept_down = Some(token);
            let at = self.now + Duration::from_millis(500);
            self.queue.push(at, WorldEvent::Start { host: index, token });
            return false;
        }
        let mut seed = [0; 32];
        self.rng.fill(&mut seed);
        let wall = 1_700_000_000_000 + i64::try_from(self.now.as_nanos() / 1_000_000).unwrap_or(0);
        let host = &mut self.hosts[index];
        let wall = u64::try_from(wall + host.wall_off * 1000).unwrap_or(0);
        let generation = Start::next_generation(host.stored, wall);
        host.stored_before = host.stored;
        host.stored = Some(generation);
        host.run_id += 1;
        host.left = false;
        host.kept_down = None;
        self.read_file(index);
        let hosts = self.stored_hosts(index);
        let server = self.load_server(index, hosts.clone());
        let host = &self.hosts[index];
        let stored = StoredNodeState {
            keys: host.keys.clone(),
            flags: host.marks.clone(),
            longest_lease: host.promised,
            voter_state: host.voter_state.clone(),
            has_leftover_commands: false,
            bans: Vec::new(),
            definitions: Vec::new(),
            longest_stop: Duration::ZERO,
        };
        let run = DaemonRun { stored, generation, wall_clock_ms: wall, entropy: seed };
        let mut setup = match server {
            Some(server) => match self.setup_with_catalog(&server, run) {
                Ok(setup) => setup,
                Err(invalid) => {
                    self.broken("P9", format!("n{index} cannot start with what it stored: {invalid}"));
                    return false;
                }
            },
            None => {
                let mut config = Config::clone(&host.config);
                hosts.apply(&mut config);
                run.without_catalog(config)
            }
        };

        self.hosts[index].config = Arc::clone(&setup.config);
        self.checker.started(index, self.now);
        self.note(Some(index), || format!("starts as generation {generation}"));
        setup.host.leftovers = self.find_leftovers(index);

        let host = &mut self.hosts[index];
        setup.host.is_fenced = host.fenced;
        let mut node =
            Box::new(Node::restore_at_scale(setup, super::scale::current(), host.clock.local(self.now)));
        host.speaks = WIRE_VERSION;
        if host.next_release {
            node.speak_next_version();
            host.speaks = NEXT_WIRE_VERSION;
        }
        host.node = Some(node);

        self.check_host_addresses(index);
        if !self.hosts[index].interface && self.hosts[index].interface_told {
            for item in 0..self.things.len() {
                if self.things[item].release == crate::config::ReleaseMechanism::Kernel {
                    self.hosts[index].inbox.push_back(QueuedInput::Usable { item, well: false });
                }
            }
        }
        true
    }

    /// Returns what the node of a server starts with. All files here list their servers, so none
    /// has to join.
    pub(super) fn setup_with_catalog(
        &self,
        server: &Server,
        run: DaemonRun,
    ) -> Result<NodeSetup, InvalidCatalog> {
        let DaemonRun { stored, generation, wall_clock_ms, entropy } = run;
        let mut local = server.file.local.clone();
        let startup = server.startup(&mut local, &|addr| addr == server.file.config.my().addr)?;
        let setup = server.node_setup(NodeRun {
            startup,
            local,
            seed_addresses: Vec::new(),
            stored,
            generation,
            wall_clock_ms,
            entropy,
        });

        let protocol = self.catalogs.as_ref().map(|catalogs| catalogs.protocol).unwrap_or_default();
        Ok(NodeSetup { protocol: protocol.replace(setup.protocol), ..setup })
    }

    /// Returns the items that a starting daemon finds on its host.
    fn find_leftovers(&mut self, index: usize) -> Vec<ItemRef> {
        let mut leftovers = Vec::new();
        for item in 0..self.things.len() {
            if self.hosts[index].addresses[item].is_none() {
                continue;
            }
            let Some(at) = self.place_at(index, item) else {
                // An address that no config names is removed when the systems are opened. If a
                // program left something, it is up to the person who edits the config of a
                // stopped daemon.
                self.remove(index, item);
                continue;
            };
            self.checker.leftover(index, item);
            leftovers.push(at);
        }
        leftovers
    }

    /// Kills a daemon, and leaves its disk in the given state.
    pub(super) fn kill(&mut self, index: usize, disk: DiskAfterCrash) {
        if self.hosts[index].node.is_some() {
            self.note(Some(index), || "the daemon is dead".into());
            self.outlived(index);
            self.ended(index);
        } else if disk != DiskAfterCrash::Gone {
            // Everything that a stopped daemon wrote is on its disk, but a disk can be replaced at
            // any time.
            return;
        }
        self.lose_catalog(index, disk);
        let host = &mut self.hosts[index];
        match disk {
            DiskAfterCrash::Kept => {}
            DiskAfterCrash::Unsynced => host.stored = host.stored_before,
            DiskAfterCrash::Torn | DiskAfterCrash::Gone => {
                super::reached!("world: the generation file was lost");
                host.stored = None;
                host.promised = None;
                host.voter_state = crate::wire::stored::StoredVoterState::Empty;
                host.voter_state_lost_at = Some(self.now);
                if disk == DiskAfterCrash::Gone {
                    (host.keys, host.marks) = (None, None);
                }
            }
        }
    }

    /// Excuses a daemon that dies or is stopped after a sleep, before it was scheduled. It compares
    /// no clocks, so its kernel keeps the addresses until their lifetime ends (exception X3).
    fn outlived(&mut self, index: usize) {
        let host = &self.hosts[index];
        if host.excuse.is_none_or(|(until, by)| by != "X2" || until < self.now) {
            return;
        }
        let ends = host.addresses.iter().flatten().filter_map(KernelAddress::falls_silent).max();
        self.excuse_guarded_items(index);
        if let Some(ends) = ends {
            self.excuse(index, ends.since(self.now) + Duration::from_millis(1), "X3");
        }
    }

    /// Cleans up after a daemon that has ended for any reason.
    pub(super) fn ended(&mut self, index: usize) {
        self.judge_attack(index);
        self.stops_again(index);
        self.cut_off(index);
        self.hosts[index].stop();
        self.forget_checks(index);
        if self.hosts.iter().all(|host| host.node.is_none()) {
            super::reached!("world: all servers are down");
        }
        self.checker.ended(index, self.now);
        self.guard_ended_daemon(index);
    }

    /// Stops a daemon like SIGSTOP. New messages wait in its socket.
    pub(super) fn freeze(&mut self, index: usize, pause: Duration) {
        if self.hosts[index].node.is_none() {
            return;
        }
        self.outlived(index);
        let token = self.token();
        self.hosts[index].frozen = Some(token);
        self.stops_again(index);
        if let Some(doing) = &mut self.hosts[index].doing {
            doing.interrupted = true;
        }
        self.guard_frozen_daemon(index, self.now + pause);
        self.ill(index);
        self.note(Some(index), || format!("frozen for {pause:?}"));
        self.queue.push(self.now + pause, WorldEvent::Thaw { host: index, token });
    }

    pub(super) fn thaw(&mut self, index: usize, token: u64) {
        self.well(index);
        if self.hosts[index].frozen != Some(token) {
            return;
        }
        self.hosts[index].frozen = None;
        self.note(Some(index), || "thaws".into());
        // Several events may be due, and the kernel decides which one the daemon's loop sees first.
        if self.rng.random_bool(0.5) {
            self.hosts[index].inbox.push_front(QueuedInput::Tick);
        } else {
            self.hosts[index].inbox.push_back(QueuedInput::Tick);
        }
        self.pump(index);
    }

    pub(super) fn wake(&mut self, index: usize) {
        let now = self.now;
        let host = &mut self.hosts[index];
        if host.wake_at.is_some_and(|at| at > now) {
            return;
        }
        host.wake_at = None;
        if host.node.is_some() && host.runs(now) {
            let local = host.clock.local(now);
            if host.node.as_ref().and_then(|node| node.poll_timeout()).is_some_and(|due| due <= local) {
                self.mail(index, QueuedInput::Tick);
            } else {
                self.plan_wake(index);
            }
        } else if host.node.is_some() && host.asleep.is_none() && host.frozen.is_none() {
            // The daemon is busy, and sees the timer when it is done.
            self.mail(index, QueuedInput::Tick);
        }
    }

    /// Delivers something to a daemon.
    pub(super) fn mail(&mut self, index: usize, mail: QueuedInput) {
        if self.hosts[index].node.is_some() {
            self.hosts[index].inbox.push_back(mail);
            self.pump(index);
        }
    }

    /// Lets a daemon work for as long as it can.
    pub(super) fn pump(&mut self, index: usize) {
        loop {
            let now = self.now;
            let host = &mut self.hosts[index];
            if !host.runs(now) {
                if host.node.is_some() && host.asleep.is_none() && host.frozen.is_none() {
                    let at = host.busy_until;
                    if host.wake_at.is_none_or(|wake| wake > at || wake <= now) {
                        host.wake_at = Some(at);
                        self.queue.push(at, WorldEvent::Go { host: index });
                    }
                }
                return;
            }
            if let Some(doing) = host.doing.take() {
                self.step(index, doing);
                continue;
            }
            let output = host.node.as_mut().and_then(|node| node.poll_output());
            if let Some(output) = output {
                self.carry_out(index, output);
                continue;
            }
            let host = &mut self.hosts[index];
            if let Some((id, gone)) = host.refreshed.pop_front() {
                self.feed(index, Input::Refreshed { id, gone });
                continue;
            }
            if let Some(by) = host.slept.take() {
                self.feed(index, Input::Suspended { by });
                continue;
            }
            if let Some((_, asker, run_id)) = self.unanswered.take_if(|(to, ..)| *to == index) {
                self.stream_fails(asker, run_id, index, StreamFault::Closed, true);
            }
            let Some(mail) = self.hosts[index].inbox.pop_front() else { break };
            self.take(index, mail);
        }
        self.plan_wake(index);
    }

    fn plan_wake(&mut self, index: usize) {
        let now = self.now;
        let host = &mut self.hosts[index];
        let Some(due) = host.node.as_ref().and_then(|node| node.poll_timeout()) else { return };
        let at = host.clock.world(due).max(now);
        if host.wake_at.is_none_or(|wake| wake > at || wake <= now) {
            host.wake_at = Some(at);
            self.queue.push(at, WorldEvent::Wake { host: index });
        }
    }

    fn take(&mut self, index: usize, mail: QueuedInput) {
        match mail {
            QueuedInput::Tick => self.feed(index, Input::Timeout),
            QueuedInput::LookedUp { name, result } => self.looked_up(index, name, result),
            QueuedInput::Datagram { from, data, kind } => self.take_datagram(index, from, &data, kind),
            QueuedInput::Unreachable { addr } => self.feed(index, Input::Unreachable { addr }),
            QueuedInput::Request { from, from_run_id, data } => {
                // Where no datagram passes, they come by stream.
                let passes =
                    !self.network.is_cut(from, index) || data.len() <= crate::base::limits::MAX_DATAGRAM_LEN;
                if !is_from_outside(&data) && passes {
                    self.heard(index, from);
                }
                self.connection.0 += 1;
                self.connection.1 = Some((from, from_run_id));
                let conn = self.connection.0;
                self.feed(index, Input::StreamRequest { conn, data: &data });
                self.unanswered = Some((index, from, from_run_id));
            }
            QueuedInput::Reply { from, data } => {
                if !is_from_outside(&data) && !self.network.is_cut(from, index) {
                    self.heard(index, from);
                }
                self.feed(index, Input::StreamReply { data: &data });
            }
            QueuedInput::StreamFailed { to, fault } => {
                let to = self.addr_of(to);
                self.feed(index, Input::StreamFailed { to, fault });
            }
            QueuedInput::HookCall(call) => self.begin_alive(index, call),
            QueuedInput::HookDone { item, id, result } => {
                if self.hosts[index].hooks[item].is_some_and(|hook| hook.id == id) {
                    self.hosts[index].hooks[item] = None;
                    let result = result.map_err(str::to_owned);
                    self.feed(index, Input::HookDone { hook: id, result });
                }
            }
            QueuedInput::HookEnded { item, ended, id } => {
                if self.hosts[index].hooks[item].is_some_and(|hook| hook.id == ended) {
                    self.hosts[index].hooks[item] = None;
                    self.feed(index, Input::HookDone { hook: id, result: Err("ended early".to_owned()) });
                }
            }
            QueuedInput::HookEnds { call, mode } => self.hook_ends(index, &call, mode),
            QueuedInput::PostDone { id } => self.feed(index, Input::HookDone { hook: id, result: Ok(()) }),
            QueuedInput::Observed { item, present } => {
                // The driver checks again before it reports.
                if self.hosts[index].addresses[item].is_some() == present
                    && let Some(item) = self.place_at(index, item)
                {
                    self.feed(index, Input::Observed { item, present });
                }
            }
            QueuedInput::Usable { item, well } => {
                let trouble = (!well).then(|| "no interface".to_owned());
                if let Some(item) = self.place_at(index, item) {
                    self.feed(index, Input::Usable { item, trouble });
                }
            }
            QueuedInput::HostHas { item, has } => {
                let now = self.now;
                if let Some(reported_at) = self.hosts[index].belongings.get_mut(&item) {
                    *reported_at = Some(now);
                }
                if let Some(item) = self.place_at(index, item) {
                    let found = has.then(|| "by itself".to_owned());
                    self.feed(index, Input::HostHas { item, found });
                }
            }
            // The hosts of this world have all that their items need.
            QueuedInput::HostInspected { id } => {
                self.feed(index, Input::HostInspected { id, findings: Default::default() })
            }
            QueuedInput::Monitored { id } => {
                let item = self.things.iter().position(|thing| thing.id == id);
                let present = item.map(|item| self.hosts[index].addresses[item].is_some());
                self.feed(index, Input::Monitored { item: id, present });
            }
            QueuedInput::OwnAddress { present } => self.feed(index, Input::OwnAddress { present }),
            QueuedInput::Looked { item } => self.finish_arp_probe(index, item),
            QueuedInput::Witness { nonce } => self.feed(index, Input::WitnessAnswered { nonce }),
            QueuedInput::CheckDone { id, healthy } => {
                self.check_result(index, id, healthy);
                let result = if healthy { Ok(()) } else { Err(CheckFault::Failed("it is not well".into())) };
                self.feed(index, Input::Checked { id, result });
            }
            QueuedInput::Command { asker, command } => {
                self.given(asker);
                self.feed(index, Input::Command { request: asker, command });
            }
            QueuedInput::Stored { id, result } => {
                let result = result.map_err(str::to_owned);
                self.feed(index, Input::CatalogStored { id, result });
            }
            QueuedInput::VoterStateWritten { succeeded } => self.on_voter_state_written(index, succeeded),
            QueuedInput::Adopt { count } => self.adopt(index, count),
            QueuedInput::Leave => {
                self.hosts[index].leaving = true;
                self.feed(index, Input::Leave);
            }
        }
    }

    /// Requests and answers of strangers take no random numbers, so that older cases still run the
    /// same way.
    fn connects(&mut self, a: usize, b: usize, data: &[u8]) -> bool {
        if is_from_outside(data) {
            return !self.network.stops_streams(a, b);
        }
        self.network.connects(a, b)
    }

    fn stream_latency(&mut self, data: &[u8]) -> Duration {
        if is_from_outside(data) { self.network.slowest() } else { self.network.latency() }
    }

    fn heard(&mut self, index: usize, from: usize) {
        if let Some(heard) = self.hosts[index].heard.get_mut(from) {
            *heard = Some(self.now);
        }
    }

    fn take_datagram(&mut self, index: usize, from: usize, data: &[u8], kind: DatagramOrigin) {
        let addr = self.addr_of(from);
        if from >= self.hosts.len() && kind == DatagramOrigin::Genuine {
            self.heard_second(index, from);
            self.feed(index, Input::Datagram { from: addr, data });
            return;
        }
        if kind == DatagramOrigin::Genuine {
            self.heard(index, from);
            self.check_version(index, from, data);
            let run_ids = (self.hosts[from].run_id, self.hosts[index].run_id);
            self.feed(index, Input::Datagram { from: addr, data });
            // A datagram that was refused, because its session was not proven yet, does not count
            // as seen: a copy of it is accepted as the first.
            if let Some(recorded) = self.recorded.get_mut(index)
                && self.hosts[index].knows(from, run_ids, self.now)
                && self.hosts[index].has_just_heard(from, self.now)
            {
                if recorded.len() >= 256 {
                    recorded.pop_front();
                }
                recorded.push_back((from, data.to_vec(), run_ids));
            }
            return;
        }
        // Anything overdue would be noticed at any input, also at this one.
        let host = &mut self.hosts[index];
        let local = host.clock.local(self.now);
        let Some(node) = host.node.as_ref() else { return };
        if node.poll_timeout().is_some_and(|due| due <= local) {
            self.feed(index, Input::Datagram { from: addr, data });
            return;
        }
        host.believes.get_or_insert_with(|| node.parts.fingerprint());
        self.give(index, Input::Datagram { from: addr, data });
        // Until the next input, no more bytes may leave than came in.
        self.checker.budget = Some((index, data.len()));
    }

    /// Checks that the datagrams of attackers have changed nothing since the last other input.
    pub(super) fn judge_attack(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        if let Some(before) = host.believes.take()
            && host.node.as_ref().is_some_and(|node| node.parts.fingerprint() != before)
        {
            self.broken("P10", format!("damaged or forged datagrams changed what n{index} believes"));
        }
    }

    pub(super) fn feed(&mut self, index: usize, input: Input<'_>) {
        self.judge_attack(index);
        self.give(index, input);
    }

    fn give(&mut self, index: usize, input: Input<'_>) {
        let now = self.now;
        let host = &mut self.hosts[index];
        let local = host.clock.local(now);
        let Some(node) = host.node.as_mut() else { return };
        self.checker.budget = None;
        host.fed = now;
        node.handle(input, local);
        if !host.each.is_zero() {
            host.busy_until = now + host.each;
        }
    }

    fn carry_out(&mut self, index: usize, output: Output) {
        self.trace.word(self.now.as_nanos());
        self.trace.word(index as u64);
        match output {
            Output::Datagram { to, data } => {
                self.trace.bytes(&data);
                if let Some(what) = self.checker.sent(index, data.len()) {
                    self.broken("P10", what);
                }
                match self.by_addr.get(&to).copied() {
                    Some(to) => self.transmit(index, to, data),
                    None => self.transmit_to_second(index, to, data),
                }
            }
            Output::Stream { to, data } | Output::Poll { to, data } => {
                self.trace.bytes(&data);
                let Some(to) = self.by_addr.get(&to).copied() else { return };
                let there = &self.hosts[to];
                let from_run_id = self.hosts[index].run_id;
                if there.powered && there.asleep.is_none() && self.connects(index, to, &data) {
                    let at = self.now + self.stream_latency(&data) * 2;
                    self.queue.push(at, WorldEvent::Request { from: index, from_run_id, to, data });
                } else {
                    let refused = self.network.refuses_streams(index, to);
                    let fault = StreamFault::Unreachable("no connection".to_owned());
                    self.stream_fails(index, from_run_id, to, fault, refused);
                }
            }
            Output::StreamReply { conn, data } => {
                self.trace.bytes(&data);
                self.unanswered = None;
                if let (id, Some((asker, run_id))) = self.connection
                    && id == conn
                    && self.connects(index, asker, &data)
                {
                    let at = self.now + self.stream_latency(&data);
                    let mail = QueuedInput::Reply { from: index, data };
                    self.queue.push(at, WorldEvent::Mail { host: asker, run_id, mail });
                }
            }
            Output::Lookup { name } => self.look_up(index, name),
            // No judge of this world reads the log.
            Output::Alert(_) => {}
            Output::Store(write) => self.store(index, write),
            Output::Hook(call) => {
                self.trace.debug(&call);
                self.begin_hook(index, call);
            }
            Output::Effect(effect) => self.apply_effect(index, effect),
            Output::Response { request, result } => {
                self.note(Some(index), || format!("answers asker {request}: {result:?}"));
                match result {
                    Err(failure) if failure.kind == FailureKind::Late => self.answered_late(index, request),
                    result => self.answered(index, request, &result),
                }
            }
            Output::Stopped(StopReason::Left | StopReason::Removed) => {
                self.note(Some(index), || "has left".into());
                self.ended(index);
                self.hosts[index].left = true;
            }
            Output::Stopped(StopReason::Duplicate(other)) => self.refuse_first(index, other),
        }
    }

    fn store(&mut self, index: usize, write: StateWrite) {
        match write {
            StateWrite::Generation(generation) => {
                if self.hosts[index].disk_full {
                    super::reached!("world: a generation could not be stored");
                    self.note(Some(index), || "cannot store its generation, and runs on".into());
                    return;
                }
                let host = &mut self.hosts[index];
                if host.stored.is_some_and(|stored| stored >= generation) {
                    let what = format!("n{index} went from generation {:?} to {generation}", host.stored);
                    self.broken("P1", what);
                    return;
                }
                host.stored_before = host.stored;
                host.stored = Some(generation);
            }
            StateWrite::LongestLease(lease) => {
                if !self.hosts[index].disk_full {
                    self.hosts[index].promised = Some(lease);
                }
            }
            StateWrite::Keys(keys) => self.hosts[index].keys = Some(keys),
            StateWrite::Flags(marks) => {
                if !self.hosts[index].disk_full {
                    self.hosts[index].marks = Some(marks);
                }
            }
            StateWrite::Catalog { id, bytes, whole } => self.store_catalog(index, id, bytes, whole),
            // Only the fleet has files that are merged.
            StateWrite::LoadedFile(_)
            | StateWrite::LongestStop(_)
            | StateWrite::Bans(_)
            | StateWrite::Definitions(_) => {}
            StateWrite::VoterState(bytes) => self.store_voter_state(index, bytes),
        }
    }

    fn apply_effect(&mut self, index: usize, effect: Effect) {
        match effect {
            Effect::Config(config) => {
                self.hosts[index].config = Arc::clone(&config);
                self.report_host_addresses(index);
            }
            Effect::Event(event) => {
                self.trace.debug(&event);
                self.note(Some(index), || format!("{event:?}"));
                self.event(index, &event);
            }
            Effect::Post(call) => {
                self.trace.debug(&call);
                super::reached!("hook: post");
                self.note(Some(index), || format!("post hook of system {}: {:?}", call.system, call.changes));
                self.check_post(index, &call);
                let run_id = self.hosts[index].run_id;
                let at = self.now + Duration::from_millis(2);
                let mail = QueuedInput::PostDone { id: call.id };
                self.queue.push(at, WorldEvent::Mail { host: index, run_id, mail });
            }
            Effect::Cancel { hook } => self.cancel(index, hook),
            Effect::Refresh(call) => self.begin_refresh(index, call),
            Effect::Check(call) => self.begin_check(index, call),
            Effect::StopAnnouncing { item } => {
                if let Some(item) = self.item_at(index, item) {
                    self.hosts[index].bursts[item] = None;
                }
            }
            Effect::Probe { item } => self.start_arp_probe(index, item),
            Effect::PingWitness { nonce } => {
                // The gateway answers every host that is not cut off from all others.
                let open = |other| !self.network.is_cut(index, other) && !self.network.is_cut(other, index);
                if self.hosts[index].unwitnessed > 0 {
                    return;
                }
                if self.hosts.len() < 3 || (0..self.hosts.len()).any(|other| other != index && open(other)) {
                    let at = self.now + self.network.latency() * 2;
                    let run_id = self.hosts[index].run_id;
                    let mail = QueuedInput::Witness { nonce };
                    self.queue.push(at, WorldEvent::Mail { host: index, run_id, mail });
                }
            }
            // No system in the simulator reads messages, so the data only becomes part of the
            // trace.
            Effect::Message { data, .. } => self.trace.bytes(&data),
            Effect::Monitor { id, .. } => self.hosts[index].inbox.push_back(QueuedInput::Monitored { id }),
            Effect::ProbeResources { .. } => unreachable!("only the fleet has services"),
            Effect::InspectHost { id, .. } => {
                self.hosts[index].inbox.push_back(QueuedInput::HostInspected { id })
            }
            // No simulated program answers queries.
            Effect::Query { .. } => {}
        }
    }

    pub(super) fn local(&self, index: usize) -> Time {
        self.hosts[index].clock.local(self.now)
    }
}

/// Returns whether a frame belongs to a request of strangers, which does not make its sender a
/// member.
fn is_from_outside(frame: &[u8]) -> bool {
    frame.first() == Some(&JOIN_MAGIC)
}
