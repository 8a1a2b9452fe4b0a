//! One machine: its address, its config file, its disk and its process.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::disk::{CatalogWrite, Disk, WRITE_TIME};
use super::force::Force;
use super::program::Program;
use super::services::Services;
use super::startup::{Startup, read_file};
use super::stops::Stops;
use crate::base::time::Time;
use crate::base::voter_set::{DiskId, SetId, VoterSet};
use crate::catalog::FileLayer;
use crate::config::Config;
use crate::interface::Alert;
use crate::lifecycle::WaitReason;
use crate::node::Node;
use crate::node::setup::NodeSetup;
use crate::report::hint::OperatorHint;
use crate::sim::SimProtocol;
use crate::sim::clock::SimClock;

pub struct Machine {
    /// The id of its server.
    pub(in crate::sim) name: String,
    /// The address that the host has now. It may change while the machine is off.
    pub(crate) addr: SocketAddr,
    /// The text of its config file.
    pub file: String,
    /// The program that embeds the library; none if a daemon runs here.
    pub(in crate::sim) program: Option<Program>,
    /// The protocol of its next start.
    pub(in crate::sim) protocol: SimProtocol,
    pub(in crate::sim) clock: SimClock,
    /// Corrects what a node is told about its host.
    pub(super) describe_host: fn(&mut NodeSetup),

    pub disk: Disk,
    /// Without a state dir, the disk lasts as long as the node.
    pub(in crate::sim) has_state_dir: bool,
    /// The longest time that a write takes; none if writes fail.
    pub write_time: Option<Duration>,
    /// True if writes fail only for lack of space, so that a voter's state can still be
    /// overwritten.
    pub(in crate::sim) can_overwrite: bool,
    /// True if a voter's state still fits on the disk, but no change of the catalog.
    pub is_catalog_full: bool,
    pub(super) catalog_write: Option<CatalogWrite>,
    pub(super) voter_state_write: Option<Vec<u8>>,
    /// The last content that this run has queued for the file `loaded`.
    pub(super) queued_loaded_file: Option<Vec<u8>>,

    /// True if it is not started again.
    pub is_gone: bool,
    pub(super) is_powered: bool,
    /// Counts the starts and ends of life cycles and nodes. What an earlier one has begun is void.
    pub(in crate::sim) run: u64,
    /// Its process, until the node starts.
    pub(super) startup: Option<Box<Startup>>,
    pub node: Option<Node>,
    pub(in crate::sim) node_since: Time,
    /// The config to which the node's next output refers.
    pub(super) config: Option<Arc<Config>>,
    /// The node's last voter set, and whether that was settled.
    pub(super) last_set: Option<(SetId, bool)>,
    /// When its timer is due, by the clock of the world.
    pub(super) wake_at: Option<Time>,
    pub sent_datagrams: u64,
    pub held: BTreeSet<String>,
    pub(crate) services: Services,
    pub(in crate::sim) stops: Stops,
    /// True if its items run without a process, until the power is cut.
    pub(in crate::sim) is_hung: bool,
    /// The last error that its node has logged about the cluster.
    pub(in crate::sim) last_alert: Option<Alert>,
    pub(super) last_force: Option<Force>,
}

impl Machine {
    pub(super) fn new(name: String, addr: SocketAddr, file: String, clock: SimClock) -> Self {
        Self {
            name,
            addr,
            file,
            program: None,
            protocol: SimProtocol::default(),
            clock,
            describe_host: |_| {},
            disk: Disk::EMPTY,
            has_state_dir: true,
            write_time: Some(WRITE_TIME),
            can_overwrite: false,
            is_catalog_full: false,
            catalog_write: None,
            voter_state_write: None,
            queued_loaded_file: None,
            is_gone: false,
            is_powered: false,
            run: 0,
            startup: None,
            node: None,
            node_since: Time::ZERO,
            config: None,
            last_set: None,
            wake_at: None,
            sent_datagrams: 0,
            held: BTreeSet::new(),
            services: Services::default(),
            stops: Stops::default(),
            is_hung: false,
            last_alert: None,
            last_force: None,
        }
    }

    /// Returns the cluster's part of its config file.
    pub(in crate::sim) fn file_layer(&self) -> FileLayer {
        read_file(&self.file).layer
    }

    /// Returns the file that the node has loaded, if the disk has no record of that yet.
    pub(in crate::sim) fn unsaved_loaded_file(&self) -> Option<FileLayer> {
        let queued = self.queued_loaded_file.as_ref()?;
        let loaded = self.node.as_ref()?.catalog()?.loaded_file()?;
        (*queued != self.disk.loaded_file).then(|| loaded.file.clone())
    }

    /// Returns whether a process runs here, with a node or without.
    pub(in crate::sim) const fn has_process(&self) -> bool {
        self.node.is_some() || self.is_starting()
    }

    /// Returns whether its process is on its way into the cluster.
    pub(in crate::sim) const fn is_starting(&self) -> bool {
        self.startup.is_some()
    }

    /// Returns what its process has said last about why the node does not start.
    pub(in crate::sim) fn wait_reason(&self) -> Option<&WaitReason> {
        self.startup.as_ref()?.wait_reason.as_ref()
    }

    /// Returns whether the node runs, and a program has declared its systems.
    pub(in crate::sim) fn is_ready(&self) -> bool {
        self.node.is_some() && self.program.as_ref().is_none_or(Program::has_declared_all)
    }

    /// Returns the answer of a program to a readiness probe. A daemon only has to run.
    pub(in crate::sim) fn passes_probe(&self) -> bool {
        let is_ready = |node: &Node| node.has_quorum() && node.is_program_ready();
        self.is_ready() && (self.program.is_none() || self.node.as_ref().is_some_and(is_ready))
    }

    /// Returns whether a message has its address.
    pub(in crate::sim) fn is_named_in(&self, message: &str) -> bool {
        message.contains(&self.addr.to_string())
    }

    pub(crate) const fn is_disk_full(&self) -> bool {
        self.write_time.is_none()
    }

    /// Returns whether its node reports that it cannot write the catalog.
    pub(in crate::sim) fn has_catalog_write_error(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.parts.replica.write_error().is_some())
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        match &self.node {
            Some(node) => node.poll_timeout(),
            None => self.startup.as_ref()?.lifecycle.poll_timeout(),
        }
    }

    /// Returns the voter set that its node uses.
    pub(in crate::sim) fn voter_set(&self) -> Option<&VoterSet> {
        self.node.as_ref()?.parts.base.cx.voting.set()
    }

    /// Returns the founding of that set, which tells clusters apart.
    pub(in crate::sim) fn founding(&self) -> Option<u64> {
        self.voter_set().map(|set| set.founding.id)
    }

    /// Returns the id of its disk, if it has drawn one.
    pub(in crate::sim) fn disk_id(&self) -> Option<DiskId> {
        match &self.node {
            Some(node) => node.parts.base.cx.voting.disk,
            None => Some(self.disk.voter_state()?.disk),
        }
    }

    /// Returns the servers that its node's config names.
    pub fn members(&self) -> BTreeSet<String> {
        let servers = self.node.iter().flat_map(|node| node.config().servers.iter());
        servers.filter(|server| !server.retired).map(|server| server.id.clone()).collect()
    }

    /// Returns all items of its node's config, each with the fencing token that the node has for
    /// it.
    pub(in crate::sim) fn tokens(&self) -> BTreeMap<String, Option<u64>> {
        let Some(node) = &self.node else { return BTreeMap::new() };
        let mut tokens = BTreeMap::new();
        // The versions of a system have items of the same name.
        for item in node.config().systems.iter().flat_map(|system| system.items.iter()) {
            let token: &mut Option<u64> = tokens.entry(item.name.clone()).or_default();
            *token = node.fencing_token(item.id).max(*token);
        }
        tokens
    }

    /// Returns the hints of `flip status`.
    pub fn hints(&self, now: Time) -> Vec<OperatorHint> {
        self.node.as_ref().map(|node| node.operator_hints(self.clock.local(now))).unwrap_or_default()
    }
}
