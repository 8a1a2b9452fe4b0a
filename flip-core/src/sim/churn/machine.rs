//! One machine: its config file, its disk, and the start of its daemon.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::base::time::Time;
use crate::base::voter_set::{DiskId, VoterSet};
use crate::catalog::{self, StartupState};
use crate::config::{self, ConfigOverrides, ConfigSource, JoinConfig};
use crate::node::setup::{HostSetup, NodeSetup, Protocol};
use crate::node::{Node, Start};
use crate::rules::join::Joiner;
use crate::sim::clock::SimClock;
use crate::wire::stored::StoredVoterState;
use crate::wire::voters::VoterState;

/// The items of the first config file.
pub(super) const ITEMS: [&str; 4] = ["w", "x", "y", "z"];

/// How a daemon changes its voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Release {
    /// By consent, under rule R9.
    Legacy,
    /// By agreement, once all members can.
    Agreeing,
}

/// What survives a power cut.
#[derive(Clone, Debug)]
pub(super) struct ChurnDisk {
    pub(super) catalog: Vec<u8>,
    pub(super) voter: StoredVoterState,
    pub(super) lease: Option<Duration>,
    pub(super) generation: Option<u64>,
}

pub(super) struct ChurnMachine {
    pub(super) name: String,
    pub(super) addr: SocketAddr,
    pub(super) file: String,
    pub(super) release: Release,
    pub(super) clock: SimClock,
    pub(super) disk: ChurnDisk,
    /// The longest time that a write takes; none if writes fail.
    pub(super) write_time: Option<Duration>,
    pub(super) node: Option<Node>,
    /// Its attempt to join, while it has no catalog.
    pub(super) joiner: Option<Joiner>,
    /// The member that it has asked last to let it in.
    pub(super) join_contact: usize,
    /// The number of the daemon's run. Whatever was under way in an earlier one is void.
    pub(super) run: u64,
    /// When its node's next timer is due, by the clock of the world.
    pub(super) wake_at: Option<Time>,
    pub(super) held: BTreeSet<String>,
    /// True if it is never started again.
    pub(super) is_gone: bool,
}

impl ChurnDisk {
    pub(super) const EMPTY: Self =
        Self { catalog: Vec::new(), voter: StoredVoterState::Empty, lease: None, generation: None };

    pub(super) fn voter_state(&self) -> Option<VoterState> {
        let StoredVoterState::Written(bytes) = &self.voter else { return None };
        VoterState::decode(bytes)
    }
}

pub(super) fn name_of(machine: usize) -> String {
    format!("s{}", machine + 1)
}

pub(super) fn address_of(machine: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, u8::try_from(machine + 1).expect("few machines")], config::DEFAULT_PORT))
}

/// Returns the config file of one of the first `founders` machines.
pub(super) fn founder_file(machine: usize, founders: usize, timings: &str, version: u64) -> String {
    let server =
        |at| format!(r#""{}": {{"ip": "{}", "systems": ["job"]}}"#, name_of(at), address_of(at).ip());
    let servers: Vec<_> = (0..founders).map(server).collect();
    format!(
        r#"{{"id": "{}", "version": {version}, {timings}, "servers": {{{}}}, "cluster": {{"system": {{
            "job": {{"alive": "memory_up", "down": "memory_down", "isolated": "drop", "data": {ITEMS:?}}}}}}}}}"#,
        name_of(machine),
        servers.join(", ")
    )
}

pub(super) fn joiner_file(machine: usize) -> String {
    format!(r#"{{"id": "{}", "bind": "{}", "systems": ["job"]}}"#, name_of(machine), address_of(machine).ip())
}

impl ChurnMachine {
    /// Returns its config, if that is the short one of a server that joins.
    pub(super) fn join_config(&self) -> Option<JoinConfig> {
        let source = ConfigSource { file: "config", text: &self.file };
        let load = || config::load_join_config(&source, &ConfigOverrides::default()).expect("a valid file");
        config::is_join_config(&self.file).then(load)
    }

    /// Starts a node from the file and the disk. Returns false if the server was removed.
    pub(super) fn start_node(&mut self, seed: [u8; 32], now: Time) -> bool {
        let source = ConfigSource { file: "config", text: &self.file };
        let config = match self.join_config() {
            Some(joining) => joining.config,
            None => config::load(&source, &ConfigOverrides::default()).expect("a valid file").config,
        };
        let (own, local) = catalog::open(&self.file, &config, &[]);
        let stored = catalog::disk::read(&self.disk.catalog).ok().map(|(catalog, _)| catalog);
        let Ok(startup) = catalog::load_at_start(&own, &local, stored) else { return false };
        let generation = Start::next_generation(self.disk.generation, now.as_nanos() / 1_000_000);
        self.disk.generation = Some(generation);
        let StartupState { catalog, config, .. } = startup;
        let protocol = match self.release {
            Release::Legacy => {
                self.disk.voter = StoredVoterState::OlderRelease;
                Protocol::Legacy { catalog, local }
            }
            Release::Agreeing => Protocol::Agreement { catalog, local, voter_state: self.disk.voter.clone() },
        };
        let setup = NodeSetup {
            config: Arc::new(config),
            seed,
            generation,
            protocol,
            keys: None,
            flags: None,
            longest_lease: self.disk.lease,
            host: HostSetup::in_process(),
            is_federation: false,
        };
        self.node = Some(Node::restore(setup, self.clock.local(now)));
        true
    }

    /// Returns the voter set that its daemon uses.
    pub(super) fn voter_set(&self) -> Option<&VoterSet> {
        self.node.as_ref()?.parts.base.cx.voting.set()
    }

    /// Returns the id of its disk, if it has drawn one.
    pub(super) fn disk_id(&self) -> Option<DiskId> {
        match &self.node {
            Some(node) => node.parts.base.cx.voting.disk,
            None => Some(self.disk.voter_state()?.disk),
        }
    }

    /// Returns the servers that its daemon's config names.
    pub(super) fn members(&self) -> BTreeSet<String> {
        let servers = self.node.iter().flat_map(|node| node.config().servers.iter());
        servers.filter(|server| !server.retired).map(|server| server.id.clone()).collect()
    }
}
