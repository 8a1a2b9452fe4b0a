//! Starts, stops and pauses the process of a host.

use std::net::SocketAddr;
use std::sync::Arc;

use rand::RngExt;

use super::{CheckAnswer, TestCluster};
use crate::base::limits::STREAM_TIMEOUT;
use crate::base::time::Time;
use crate::config::Config;
use crate::interface::Input;
use crate::lifecycle::ExchangeError;
use crate::node::Start;
use crate::node::setup::{HostSetup, NodeSetup, Protocol};
use crate::rules::lease::must_store_lease;
use crate::sim::SimProtocol;
use crate::sim::clock::SimClock;
use crate::sim::fleet::disk::WRITE_TIME;
use crate::sim::fleet::startup::read_file;
use crate::sim::fleet::{FleetEvent, Machine, RunEvent};

/// The state of a host that only tests have, besides its [`Machine`].
#[derive(Default)]
pub(crate) struct Host {
    /// The config of the next start; none if that reads the machine's file.
    pub(crate) config: Option<Config>,
    /// True if the lookups of its node fail.
    pub(crate) lacks_dns: bool,

    /// Its addresses in further networks.
    pub(super) more_addrs: Vec<SocketAddr>,
    /// Hosts reach each other if this is equal.
    pub(super) partition: usize,
    /// The events that wait for a frozen process.
    backlog: Option<Vec<FleetEvent>>,
}

impl Host {
    pub(super) const fn is_frozen(&self) -> bool {
        self.backlog.is_some()
    }
}

/// Starts.
impl TestCluster {
    /// Adds a host for [`SimProtocol::FixedConfig`], which is still off. Returns its index.
    pub(crate) fn add_host(&mut self, config: Config) -> usize {
        let at = self.add_machine(&config, String::new());
        self.hosts[at].config = Some(config);
        at
    }

    /// Adds a host at the address of a daemon's file, which is still off. Returns its index.
    pub(crate) fn add_host_with_file(&mut self, file: String) -> usize {
        let at = self.add_machine(&read_file(&file).config, file);
        self.machines[at].describe_host = |setup| {
            setup.host.is_fenced = false;
            setup.host.retained_privileges = Some(setup.config.privilege_plan());
        };
        at
    }

    pub(super) fn add_machine(&mut self, config: &Config, file: String) -> usize {
        let clock = SimClock::new(Time::ZERO, Time::ZERO, 0);
        let mut machine = Machine::new(config.my().id.clone(), config.my().addr, file, clock);
        machine.protocol = self.protocol;
        self.machines.push(machine);

        self.hosts.push(Host::default());
        self.effects.check_answers.push(CheckAnswer::Well);
        self.effects.check_times.push(Vec::new());
        self.effects.messages.push(Vec::new());
        self.hosts.len() - 1
    }

    /// Gives a host another address, and corrects its own file. Its process must not run.
    pub(crate) fn move_host(&mut self, at: usize, ip: &str) {
        let Machine { file, addr, .. } = &mut self.machines[at];
        *file = file.replace(&format!("\"{}\"", addr.ip()), &format!("\"{ip}\""));
        addr.set_ip(ip.parse().expect("an address"));
    }

    pub(crate) fn set_disk_full(&mut self, at: usize, is_full: bool) {
        self.machines[at].write_time = (!is_full).then_some(WRITE_TIME);
    }

    /// Starts the process of a host, unless it runs.
    pub(crate) fn start(&mut self, at: usize) {
        if self.protocol != SimProtocol::FixedConfig {
            self.fleet.start(at);
            self.consult_referee();
        } else if !self.is_running(at) {
            self.restore(at);
            self.handle(at, Input::Timeout);
        }
    }

    /// Replaces a node by its next generation. With a fixed config, that has had no input yet.
    pub(crate) fn restore(&mut self, at: usize) {
        self.kill(at);
        self.fleet.power_on(at);
        let Some(config) = self.hosts[at].config.clone() else { return self.start(at) };
        self.hosts[at].more_addrs.clone_from(&config.my().more);

        let machine = &mut self.fleet.machines[at];
        let stored = machine.disk.node_state();
        let generation = Start::next_generation(machine.disk.generation, 0);
        machine.addr = config.my().addr;
        machine.disk.generation = Some(generation);
        let config = Arc::new(config);
        if must_store_lease(stored.longest_lease, &config) {
            machine.disk.lease = Some(config.lease);
        }

        let setup = NodeSetup {
            config,
            seed: self.rng.random(),
            generation,
            wall_clock_ms: generation,
            founder_since: None,
            protocol: Protocol::FixedConfig,
            keys: stored.keys,
            flags: stored.flags,
            longest_lease: stored.longest_lease,
            host: HostSetup {
                is_fenced: false,
                inspects_host: false,
                bans: stored.bans,
                definitions: stored.definitions,
                ..HostSetup::in_process()
            },
            is_federation: false,
        };
        self.fleet.install_node(at, setup);
    }
}

/// Stops and pauses.
impl TestCluster {
    /// Asks a node to leave, and waits until it has.
    pub(crate) fn stop(&mut self, at: usize) {
        self.feed(at, Input::Leave);
        self.run_until(|cluster| !cluster.is_running(at));
    }

    /// Ends a process at once. Its host stays up, and reports its ports as closed.
    pub(crate) fn kill(&mut self, at: usize) {
        self.fleet.end_run(at);
        self.hosts[at].backlog = None;
        self.consult_referee();
    }

    /// Cuts the power of a host. A part of what it was appending may be on its disk.
    pub(crate) fn power_off(&mut self, at: usize) {
        self.fleet.power_off(at);
        self.kill(at);
    }

    /// Pauses a process. Datagrams wait in its socket.
    pub(crate) fn freeze(&mut self, at: usize) {
        self.hosts[at].backlog.get_or_insert_default();
    }

    /// Returns the event, unless the process is frozen.
    pub(super) fn hold_if_frozen(&mut self, at: usize, event: FleetEvent) -> Option<FleetEvent> {
        let Some(backlog) = &mut self.hosts[at].backlog else { return Some(event) };
        match event {
            FleetEvent::Request { connection, .. } => {
                self.fleet.finish(connection, STREAM_TIMEOUT, Err(ExchangeError::Stuck("timed out".into())));
            }
            FleetEvent::InRun(_, RunEvent::Wake(_)) => self.fleet.machines[at].wake_at = None,
            event => backlog.push(event),
        }
        None
    }

    /// Continues as a driver does after a pause: first with the timers that are due, then with the
    /// inputs that waited.
    pub(crate) fn thaw(&mut self, at: usize) {
        let backlog = self.hosts[at].backlog.take().unwrap_or_default();
        self.feed(at, Input::Timeout);
        self.deliver_in_turn(backlog.into_iter().map(|event| (at, event)));
    }

    /// Suspends a whole host, which then neither runs nor receives.
    pub(crate) fn suspend(&mut self, at: usize) {
        self.freeze(at);
        self.cut_off(&[at]);
    }

    /// Ends [`Self::suspend`]. The node finds out only by its clock.
    pub(crate) fn resume(&mut self, at: usize) {
        self.reconnect(at);
        self.thaw(at);
    }
}
