//! Some machines with their daemons, disks and addresses, and the messages between them. It is
//! smaller and quicker than [`SimWorld`](crate::sim::SimWorld), because the network has no faults
//! here: an accident is something that happens to a machine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::base::time::Time;
use crate::catalog::{self, Edit};
use crate::config::{self, ConfigOverrides, ConfigSource};
use crate::interface::{Effect, FailureKind, NodeInput, NodeOutput, StateWrite};
use crate::io::{Command, HookAction};
use crate::node::Node;
use crate::node::setup::{HostSetup, NodeSetup, Protocol};
use crate::sim::queue::WorldQueue;
use crate::wire::stored::StoredFlags;

/// Ids of the machines.
pub(super) const MACHINE_IDS: [&str; 4] = ["a", "b", "c", "d"];
/// The machine that a cluster may get later.
pub(super) const SPARE_MACHINE: usize = 3;
/// The items of the config file.
pub(super) const ITEMS: [&str; 2] = ["x", "y"];
/// The item of the config file that must never be on two servers.
pub(super) const LEASED_ITEM: &str = "y";

/// The error of a command that gets no answer.
pub(super) const NO_ANSWER: &str = "no answer";

/// Something that is in flight.
enum InFlightDelivery {
    Datagram { from: SocketAddr, to: SocketAddr, data: Vec<u8> },
    Request { from: usize, to: SocketAddr, data: Vec<u8> },
    Reply { to: usize, data: Vec<u8> },
    Hook { at: usize, run_id: u64, id: u64, item: String, here: bool },
    Written { at: usize, run_id: u64, id: u64, bytes: Vec<u8>, whole: bool },
}

/// What survives a power cut.
#[derive(Clone, Default)]
pub(super) struct MachineDisk {
    catalog: Vec<u8>,
    marks: Option<StoredFlags>,
    lease: Option<Duration>,
    /// Where the daemon listened, and the addresses at which it saw the others.
    places: (Option<SocketAddr>, Vec<SocketAddr>),
}

/// One machine.
pub(super) struct AdminMachine {
    /// The address that the host has now.
    pub(super) ip: IpAddr,
    /// The text of its config file.
    pub(super) file: String,
    pub(super) disk: MachineDisk,
    pub(super) snapshot: Option<MachineDisk>,
    pub(super) node: Option<Node>,
    /// Number of the daemon's runs. What was in flight in an earlier one is void.
    run_id: u64,
    /// Why the daemon did not start.
    pub(super) last_words: Option<String>,
    /// The items that are up on this host.
    pub(super) held: BTreeSet<String>,
    /// Since when the daemon runs.
    pub(super) since: Time,
    /// It burned down.
    pub(super) gone: bool,
}

/// All machines, and the time.
pub(super) struct AdminCluster {
    pub(super) rng: StdRng,
    pub(super) now: Time,
    pub(super) all: Vec<AdminMachine>,
    post: WorldQueue<InFlightDelivery>,
    /// The machine whose request is being answered.
    asks: Option<usize>,
    answers: BTreeMap<u64, Result<String, String>>,
    asked: u64,
    /// The longest time for which the item that must never be on two servers was on two.
    pub(super) doubled: Option<Time>,
}

/// Returns the config file of a machine for a cluster of the first three, with this version.
pub(super) fn file(id: &str, version: u64, items: &[&str]) -> String {
    let item = |name: &&str| match *name == LEASED_ITEM {
        true => format!(r#"{{"name": "{name}", "isolated": "drop"}}"#),
        false => format!("\"{name}\""),
    };
    let items: Vec<_> = items.iter().map(item).collect();
    format!(
        r#"{{"id": "{id}", "version": {version}, "profile": "fast", "servers": {{
            "a": {{"ip": "10.0.0.1", "systems": ["job"]}},
            "b": {{"ip": "10.0.0.2", "systems": ["job"]}},
            "c": {{"ip": "10.0.0.3", "systems": ["job"]}}
        }}, "cluster": {{"system": {{"job": {{"alive": "memory_up", "down": "memory_down", "data": [{}]}}}}}}}}"#,
        items.join(", ")
    )
}

impl AdminCluster {
    pub(super) fn new(seed: u64) -> Self {
        let machine = |at: usize| AdminMachine {
            ip: IpAddr::from([10, 0, 0, 1 + at as u8]),
            file: match at {
                SPARE_MACHINE => r#"{"id": "d", "bind": "10.0.0.4", "systems": ["job"]}"#.to_owned(),
                _ => file(MACHINE_IDS[at], 1, &ITEMS),
            },
            disk: MachineDisk::default(),
            snapshot: None,
            node: None,
            run_id: 0,
            last_words: None,
            held: BTreeSet::new(),
            since: Time::ZERO,
            gone: false,
        };
        Self {
            rng: StdRng::seed_from_u64(seed),
            now: Time::from_millis(1000),
            all: (0..MACHINE_IDS.len()).map(machine).collect(),
            post: WorldQueue::default(),
            asks: None,
            answers: BTreeMap::new(),
            asked: 0,
            doubled: None,
        }
    }

    /// Starts the daemon of a machine, unless it runs.
    pub(super) fn start(&mut self, at: usize) {
        if self.all[at].node.is_some() || self.all[at].gone {
            return;
        }
        let machine = &self.all[at];
        let (source, overrides) =
            (ConfigSource { file: "config", text: &machine.file }, ConfigOverrides::default());
        let config = match at {
            SPARE_MACHINE => config::load_join_config(&source, &overrides).map(|joining| joining.config),
            _ => config::load(&source, &overrides).map(|loaded| loaded.config),
        };
        let config = config.expect("the files are right");
        let (own, local) = catalog::open(&machine.file, &config, &[]);
        let (last, members) = machine.disk.places.clone();
        let mut local = local.with_members(members);
        let stored = catalog::disk::read(&machine.disk.catalog).ok().map(|(catalog, _)| catalog);
        let mut begun = match catalog::load_at_start(&own, &local, stored) {
            Ok(begun) => begun,
            Err(invalid) => {
                self.all[at].last_words = Some(invalid.to_string());
                // A daemon that is outside of the cluster asks the others until they name it.
                let knows = |other: &usize| self.named(*other).contains(&at);
                if let Some(other) = self.running().into_iter().find(knows) {
                    self.copy_catalog(other, at);
                }
                return;
            }
        };
        begun.listen(&mut local, config.my().addr, last, |addr| addr.ip() == machine.ip);
        let here = begun.config.my().addr;
        let setup = NodeSetup {
            config: Arc::new(begun.config),
            seed: self.rng.random(),
            generation: self.now.as_nanos(),
            protocol: Protocol::Legacy { catalog: begun.catalog, local },
            keys: None,
            flags: machine.disk.marks.clone(),
            longest_lease: machine.disk.lease,
            host: HostSetup::in_process(),
            is_federation: false,
        };
        let node = Node::restore(setup, self.now);
        let machine = &mut self.all[at];
        machine.disk.places.0 = Some(here);
        machine.run_id += 1;
        (machine.node, machine.last_words, machine.since) = (Some(node), None, self.now);
        self.feed(at, NodeInput::Timeout);
    }

    /// Cuts the power of a machine.
    pub(super) fn cut(&mut self, at: usize) {
        let machine = &mut self.all[at];
        if let Some(addresses) = machine.node.take().and_then(|node| node.addresses()) {
            machine.disk.places.1 = addresses;
        }
        machine.held.clear();
        machine.run_id += 1;
    }

    /// Returns the machines on which a daemon runs.
    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.all.len()).filter(|at| self.all[*at].node.is_some()).collect()
    }

    pub(super) fn node(&self, at: usize) -> Option<&Node> {
        self.all[at].node.as_ref()
    }

    /// Hands an input to a daemon, and carries out its outputs.
    fn feed(&mut self, at: usize, input: NodeInput<'_>) {
        let Some(node) = &mut self.all[at].node else { return };
        node.handle_input(input, self.now);
        let port =
            node.config().servers.get(node.config().me).map_or(config::DEFAULT_PORT, |me| me.addr.port());
        let me = SocketAddr::new(self.all[at].ip, port);
        while let Some(output) = self.all[at].node.as_mut().and_then(Node::next_output) {
            let later = self.now + Duration::from_micros(self.rng.random_range(200..2000));
            if let Some(parcel) = self.carry_out(at, me, output) {
                self.post.push(later, parcel);
            }
        }
    }

    /// Carries out an output of the daemon at `from`. Returns what takes time.
    fn carry_out(&mut self, at: usize, from: SocketAddr, output: NodeOutput) -> Option<InFlightDelivery> {
        match output {
            NodeOutput::Datagram { to, data } => return Some(InFlightDelivery::Datagram { from, to, data }),
            NodeOutput::Stream { to, data } => return Some(InFlightDelivery::Request { from: at, to, data }),
            NodeOutput::StreamReply { data, .. } => {
                return Some(InFlightDelivery::Reply { to: self.asks?, data });
            }
            NodeOutput::Store(write) => return self.store(at, write),
            NodeOutput::Effect(effect) => return self.apply_effect(at, effect),
            NodeOutput::Lookup { name } => unreachable!("no config has a host name such as {name}"),
            NodeOutput::Response { request, result } => {
                let answer = match result {
                    Ok(done) => Ok(done),
                    // It is in effect, and the others get it when they are back.
                    Err(late) if late.kind == FailureKind::Late => Ok(late.message),
                    Err(failure) => Err(failure.message),
                };
                self.answers.insert(request, answer);
            }
            NodeOutput::Stopped(_) => self.cut(at),
        }
        None
    }

    fn store(&mut self, at: usize, write: StateWrite) -> Option<InFlightDelivery> {
        let AdminMachine { disk, run_id, .. } = &mut self.all[at];
        match write {
            StateWrite::Catalog { id, bytes, whole } => {
                return Some(InFlightDelivery::Written { at, run_id: *run_id, id, bytes, whole });
            }
            StateWrite::VoterState(_) => unreachable!("these daemons follow rule R9"),
            StateWrite::Flags(flags) => disk.marks = Some(flags),
            StateWrite::LongestLease(lease) => disk.lease = Some(lease),
            // Generations come from the clock, and nobody changes the key.
            StateWrite::Generation(_) | StateWrite::Keys(_) => {}
        }
        None
    }

    fn apply_effect(&mut self, at: usize, effect: Effect) -> Option<InFlightDelivery> {
        let AdminMachine { node: Some(node), held, run_id, .. } = &mut self.all[at] else { return None };
        match effect {
            Effect::Hook(call) => {
                let item = node.config().systems[call.item.system].items[call.item.item].name.clone();
                let here = match call.action {
                    HookAction::Alive => true,
                    HookAction::Down => false,
                    _ => held.contains(&item),
                };
                return Some(InFlightDelivery::Hook { at, run_id: *run_id, id: call.id, item, here });
            }
            Effect::Refresh(call) => {
                node.handle_input(NodeInput::Refreshed { id: call.id, gone: Vec::new() }, self.now);
            }
            // Hooks end within 2 ms, and the admin reads only hints.
            Effect::Config(_) | Effect::Event(_) | Effect::Cancel { .. } => {}
            // The items are no addresses, and have no checks or scripts.
            Effect::Post(_)
            | Effect::Check(_)
            | Effect::Monitor { .. }
            | Effect::StopAnnouncing { .. }
            | Effect::Probe { .. }
            | Effect::PingWitness { .. }
            | Effect::Message { .. }
            | Effect::Query { .. } => {}
        }
        None
    }

    /// Returns the running daemon that listens at an address.
    fn at(&self, addr: SocketAddr) -> Option<usize> {
        self.running().into_iter().find(|at| {
            let listens = self.node(*at).map(|node| node.config().my().addr.port());
            self.all[*at].ip == addr.ip() && listens == Some(addr.port())
        })
    }

    fn deliver(&mut self, parcel: InFlightDelivery) {
        match parcel {
            InFlightDelivery::Datagram { from, to, data } => {
                if let Some(to) = self.at(to) {
                    self.feed(to, NodeInput::Datagram { from, data: &data });
                }
            }
            InFlightDelivery::Request { from, to, data } => match self.at(to) {
                Some(at) => {
                    self.asks = Some(from);
                    self.feed(at, NodeInput::StreamRequest { conn: 1, data: &data });
                    self.asks = None;
                }
                None => {
                    let fault = crate::io::StreamFault::Unreachable("no route to host".into());
                    self.feed(from, NodeInput::StreamFailed { to, fault });
                }
            },
            InFlightDelivery::Reply { to, data } => self.feed(to, NodeInput::StreamReply { data: &data }),
            InFlightDelivery::Hook { at, run_id, id, item, here } if self.all[at].run_id == run_id => {
                if here {
                    self.all[at].held.insert(item);
                } else {
                    self.all[at].held.remove(&item);
                }
                let holders = self.all.iter().filter(|machine| machine.held.contains(LEASED_ITEM)).count();
                if holders > 1 {
                    self.doubled.get_or_insert(self.now);
                }
                self.feed(at, NodeInput::HookDone { hook: id, result: Ok(()), delay: None });
            }
            InFlightDelivery::Written { at, run_id, id, bytes, whole } if self.all[at].run_id == run_id => {
                let disk = &mut self.all[at].disk.catalog;
                if whole {
                    *disk = bytes;
                } else {
                    disk.extend(bytes);
                }
                self.feed(at, NodeInput::CatalogStored { id, result: Ok(()) });
            }
            InFlightDelivery::Hook { .. } | InFlightDelivery::Written { .. } => {}
        }
    }

    /// Lets time pass.
    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            let due = |at: usize| Some((self.node(at)?.poll_timeout()?, at));
            let next = (0..self.all.len()).filter_map(due).min().filter(|(due, _)| *due <= end);
            let until = next.map_or(end, |(due, _)| due);
            if let Some((when, parcel)) = self.post.pop(until) {
                self.now = self.now.max(when);
                self.deliver(parcel);
            } else if let Some((due, at)) = next {
                self.now = self.now.max(due);
                self.feed(at, NodeInput::Timeout);
            } else {
                self.now = end;
                return;
            }
        }
    }

    pub(super) fn disk(&self, at: usize) -> &[u8] {
        &self.all[at].disk.catalog
    }

    /// Returns the version of the config file that a machine runs.
    pub(super) fn version(&self, at: usize) -> u64 {
        self.node(at).and_then(Node::catalog).map_or(0, |catalog| catalog.file().version)
    }

    /// Returns the machines that the config of one names.
    pub(super) fn named(&self, at: usize) -> Vec<usize> {
        let Some(node) = self.node(at) else { return Vec::new() };
        let named = node.config().servers.iter().filter(|server| !server.retired);
        named.filter_map(|server| MACHINE_IDS.iter().position(|id| *id == server.id)).collect()
    }

    /// Gives a machine the catalog of another one, as a server gets it that joins.
    pub(super) fn copy_catalog(&mut self, from: usize, to: usize) {
        if let Some(catalog) = self.node(from).and_then(Node::catalog) {
            self.all[to].disk.catalog = catalog::disk::encode_file(catalog);
        }
    }

    /// Types a command on a machine, and waits for its answer.
    pub(super) fn command(&mut self, at: usize, command: Command) -> Result<String, String> {
        if self.all[at].node.is_none() {
            return Err("no daemon runs here".into());
        }
        self.asked += 1;
        let asker = self.asked;
        let patience = self.now + Duration::from_secs(15);
        self.feed(at, NodeInput::Command { request: asker, command });
        while !self.answers.contains_key(&asker) && self.now < patience && self.all[at].node.is_some() {
            self.run(Duration::from_millis(50));
        }
        self.answers.remove(&asker).unwrap_or_else(|| Err(NO_ANSWER.into()))
    }

    pub(super) fn edit(&mut self, at: usize, edits: Vec<Edit>) -> Result<String, String> {
        let timeout = Duration::from_secs(3);
        self.command(at, Command::Edit { edits, local: false, force: false, timeout })
    }
}
