//! The beginning and the end of a process. This is the counterpart of `lifecycle.rs` in
//! flip-runtime.

use std::net::SocketAddr;
use std::sync::Arc;

use rand::RngExt;

use super::disk::{DISK_FULL, Disk};
use super::network::ConnectionPurpose;
use super::{Exit, Fleet, Machine, Observation, RunEvent};
use crate::catalog;
use crate::config::{self, ClusterKey, ConfigOverrides, ConfigSource};
use crate::embedded::{MemberOptions, MemberSettings};
use crate::interface::Input;
use crate::lifecycle::{Lifecycle, LifecycleInput, LifecycleOutput, NodeRun, Server, ServerFile, WaitReason};
use crate::node::setup::NodeSetup;
use crate::node::{Node, Start};
use crate::sim::scale;

/// The key of all machines.
pub(crate) const KEY: ClusterKey = ClusterKey([3; 32]);

/// A process whose node does not run yet.
pub(super) struct Startup {
    pub(super) lifecycle: Lifecycle,
    pub(super) awaits_datagram: bool,
    pub(super) accepts_connections: bool,
    pub(super) wait_reason: Option<WaitReason>,
}

pub(crate) fn read_file(text: &str) -> ServerFile {
    let source = ConfigSource { file: "config", text };
    let scripts = super::groups::built_in_scripts(&source);
    let overrides = ConfigOverrides { scripts: &scripts, ..ConfigOverrides::default() };
    let (config, entry, seeds) = if config::is_join_config(text) {
        let file = config::load_join_config_with_key(&source, &overrides, &KEY).expect("a valid file");
        (file.config, Some(file.entry), file.members)
    } else {
        let file = config::load_with_key(&source, &overrides, &KEY).expect("a valid file");
        (file.config, None, file.members)
    };

    let (layer, local) = catalog::open(text, &config, &scripts);
    ServerFile { config, layer, local, entry, seeds }
}

impl Fleet {
    /// Switches a machine on and starts its process, unless that runs or the machine is gone.
    pub(in crate::sim) fn start(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if machine.is_gone || machine.is_hung || machine.has_process() {
            return;
        }

        machine.is_powered = true;
        self.by_addr.insert(machine.addr, at);
        self.dns.add(machine.addr, self.now);
        if let Some(program) = &mut machine.program {
            program.restart();
        }

        let addr = machine.addr;
        let file = read_file(&machine.file);
        self.note(Some(at), || format!("starts at {}", addr.ip()));
        self.begin_lifecycle(at, file);
    }

    /// Cuts the power of a machine.
    pub fn power_off(&mut self, at: usize) {
        self.tear_write(at);
        self.end_run(at);
        let machine = &mut self.machines[at];
        if std::mem::take(&mut machine.is_powered) {
            self.dns.remove(machine.addr, self.now);
            self.note(Some(at), || "is off".into());
        }
    }

    /// Switches a machine on, but does not start its process.
    pub(in crate::sim) fn power_on(&mut self, at: usize) {
        self.machines[at].is_powered = true;
    }

    pub(super) fn exit(&mut self, at: usize, exit: Exit) {
        self.note(Some(at), || format!("exits: {exit:?}"));

        // flip-runtime waits for queued writes before it returns. Only a crash loses them.
        let machine = &mut self.machines[at];
        if let Some(bytes) = machine.queued_loaded_file.take() {
            machine.disk.loaded_file = bytes;
        }

        // A service that has failed to stop runs on, and nobody starts flip there again.
        if machine.stops.overdue.is_empty() {
            self.end_run(at);
        } else {
            self.hang(at);
        }
        self.observe(at, Observation::Exited(exit));
    }

    /// Ends the life cycle or the node of a machine, and all that it has begun.
    pub(super) fn end_run(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        machine.run += 1;
        machine.startup = None;
        machine.node = None;
        machine.config = None;
        machine.wake_at = None;
        machine.last_alert = None;
        machine.stops = super::stops::Stops::default();
        machine.services.groups.end_hooks();
        machine.is_hung = false;
        machine.catalog_write = None;
        machine.voter_state_write = None;
        machine.queued_loaded_file = None;
        if !machine.has_state_dir {
            machine.disk = Disk::EMPTY;
        }

        for item in std::mem::take(&mut machine.held) {
            self.observe(at, Observation::Released(item));
        }
    }

    fn begin_lifecycle(&mut self, at: usize, mut file: ServerFile) {
        let Machine { program, has_state_dir, .. } = &self.machines[at];
        match program {
            Some(program) if program.has_file => file.local.is_stateless = !has_state_dir,
            Some(program) => {
                let options = MemberOptions { has_state_dir: *has_state_dir, ..program.options };
                MemberSettings::mark_as_library(&mut file.local, options);
            }
            None => {}
        }

        let machine = &self.machines[at];
        let server = Server::new(file, machine.disk.membership(machine.addr.ip()));
        if server.is_removed() {
            self.observe(at, Observation::StartedAsRemoved);
        }

        let machine = &mut self.machines[at];
        machine.startup = Some(Box::new(Startup {
            lifecycle: Lifecycle::new(server, None, self.rng.random(), machine.clock.local(self.now)),
            awaits_datagram: false,
            accepts_connections: false,
            wait_reason: None,
        }));
        self.feed_lifecycle(at, LifecycleInput::Timeout);
    }

    pub(super) fn feed_lifecycle(&mut self, at: usize, input: LifecycleInput) {
        let machine = &mut self.machines[at];
        let Some(startup) = &mut machine.startup else { return };
        startup
            .lifecycle
            .handle(input, machine.clock.local(self.now), &|addr| addr.ip() == machine.addr.ip());

        while let Some(output) = self.machines[at].startup.as_mut().and_then(|it| it.lifecycle.poll_output())
        {
            if let Err(why) = self.on_lifecycle_output(at, output) {
                self.exit(at, Exit::StartFailed(why));
            }
        }
        self.plan_wake(at);
    }

    fn on_lifecycle_output(&mut self, at: usize, output: LifecycleOutput) -> Result<(), String> {
        let machine = &mut self.machines[at];
        let is_full = machine.is_disk_full();
        let startup = machine.startup.as_mut().expect("it has made this output");
        match output {
            LifecycleOutput::Resolve { id, seeds } => {
                let result = self.resolve(&seeds);
                let delay = self.latency();
                self.schedule_in_run(at, delay, RunEvent::Resolved { id, result });
            }
            LifecycleOutput::Exchange { id, to, data } => {
                self.connect(at, to, ConnectionPurpose::Exchange(id), data)
            }
            LifecycleOutput::Reply { data } => self.reply(Ok(data)),
            LifecycleOutput::ReceiveDatagram => startup.awaits_datagram = true,
            LifecycleOutput::AcceptConnections => startup.accepts_connections = true,
            LifecycleOutput::StoreVote(_) | LifecycleOutput::StoreCatalog(_) if is_full => {
                return Err(DISK_FULL.into());
            }
            LifecycleOutput::StoreVote(vote) => machine.disk.vote = vote,
            LifecycleOutput::StoreCatalog(catalog) => machine.disk.set_catalog(&catalog),
            LifecycleOutput::Waiting(reason) => {
                startup.wait_reason = Some(reason.clone());
                self.note(Some(at), || reason.to_string());
            }
            LifecycleOutput::Done(result) => {
                result.map_err(|error| error.to_string())?;
                let startup = machine.startup.take().expect("it has made this output");
                self.start_node(at, &startup.lifecycle.into_server())?;
            }
        }
        Ok(())
    }

    fn start_node(&mut self, at: usize, server: &Server) -> Result<(), String> {
        let seed_addresses: Vec<SocketAddr> = self.resolve(&server.file.seeds).unwrap_or_default();
        let machine = &mut self.machines[at];
        let mut local = server.file.local.clone();
        let startup = server
            .startup(&mut local, &|addr| addr.ip() == machine.addr.ip())
            .map_err(|why| why.to_string())?;

        let wall_clock_ms = self.now.as_nanos() / 1_000_000;
        let generation = Start::next_generation(machine.disk.generation, wall_clock_ms);
        let setup = server.node_setup(NodeRun {
            startup,
            local,
            seed_addresses,
            stored: machine.disk.node_state(),
            generation,
            wall_clock_ms,
            entropy: self.rng.random(),
        });
        let mut setup = NodeSetup { protocol: machine.protocol.replace(setup.protocol), ..setup };
        setup.host.inspects_host = machine.program.as_ref().is_none_or(|program| program.has_file);
        self.install_node(at, setup);

        self.store_start(at, generation);
        self.feed(at, Input::Timeout);
        self.announce_program(at);
        self.report_missing_handlers(at);
        self.watch_interfaces(at);
        self.declare(at);
        Ok(())
    }

    /// Makes the node of a machine. It has had no input yet.
    pub(super) fn install_node(&mut self, at: usize, mut setup: NodeSetup) {
        let machine = &mut self.machines[at];
        (machine.describe_host)(&mut setup);
        machine.addr.set_port(setup.config.my().addr.port());
        self.by_addr.insert(machine.addr, at);
        machine.run += 1;
        machine.wake_at = None;
        machine.node_since = self.now;
        machine.config = Some(Arc::clone(&setup.config));
        machine.node = Some(Node::restore_at_scale(setup, scale::current(), machine.clock.local(self.now)));
        self.note(Some(at), || "its node starts".into());
    }
}
