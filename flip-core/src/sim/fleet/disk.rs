//! The state dirs, and the writes to them.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use super::{Fleet, Observation, RunEvent};
use crate::catalog::{self, Catalog};
use crate::config::ResolvedHosts;
use crate::interface::{HostState, NodeInput, StateWrite};
use crate::lifecycle::{StoredMembership, StoredNodeState};
use crate::rules::lease::must_store_lease;
use crate::wire::stored::{StoredFlags, StoredKeys, StoredVoterState};
use crate::wire::voters::VoterState;

/// How long a write usually takes at most.
pub(in crate::sim) const WRITE_TIME: Duration = Duration::from_millis(3);
/// The pause before flip-runtime repeats a write that has failed.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(30);
pub(super) const DISK_FULL: &str = "no space left on device";

/// The state that survives a power cut.
#[derive(Clone, Debug)]
pub struct Disk {
    pub(super) catalog: Vec<u8>,
    pub(super) loaded_file: Vec<u8>,
    pub(super) vote: Vec<u8>,
    pub(super) address: Option<SocketAddr>,
    pub(super) members: Vec<SocketAddr>,
    pub(super) generation: Option<u64>,
    pub(super) voter: StoredVoterState,
    lease: Option<Duration>,
    keys: Option<StoredKeys>,
    flags: Option<StoredFlags>,
}

impl Disk {
    pub const EMPTY: Self = Self {
        catalog: Vec::new(),
        loaded_file: Vec::new(),
        vote: Vec::new(),
        address: None,
        members: Vec::new(),
        generation: None,
        voter: StoredVoterState::Empty,
        lease: None,
        keys: None,
        flags: None,
    };

    pub(in crate::sim) fn catalog(&self) -> Option<Catalog> {
        catalog::disk::read(&self.catalog).ok().map(|(catalog, _)| catalog)
    }

    pub(in crate::sim) fn voter_state(&self) -> Option<VoterState> {
        let StoredVoterState::Written(bytes) = &self.voter else { return None };
        VoterState::decode(bytes)
    }

    pub(super) fn membership(&self) -> StoredMembership {
        StoredMembership {
            catalog: self.catalog(),
            loaded_file: self.loaded_file.clone(),
            vote: self.vote.clone(),
            address: self.address,
            members: self.members.clone(),
            hosts: ResolvedHosts::default(),
        }
    }

    pub(super) fn node_state(&self) -> StoredNodeState {
        StoredNodeState {
            keys: self.keys.clone(),
            flags: self.flags.clone(),
            longest_lease: self.lease,
            voter_state: self.voter.clone(),
            has_leftover_commands: false,
        }
    }
}

impl Fleet {
    /// Stores the generation and the address of a node that starts. If the disk is full, it must
    /// have the length of the node's leases already, or the node grants none.
    pub(super) fn store_start(&mut self, at: usize, generation: u64) {
        let machine = &mut self.machines[at];
        let Some(config) = machine.config.clone() else { return };
        let is_full = machine.is_disk_full();
        if !is_full {
            machine.disk.generation = Some(generation);
            machine.disk.address = Some(config.my().addr);
        }

        if must_store_lease(machine.disk.lease, &config) {
            self.store(at, StateWrite::LongestLease(config.lease));
            self.feed(at, NodeInput::Host(HostState::LeaseStored(!is_full)));
        }
    }

    /// Stores where the node has seen the others.
    pub(super) fn store_addresses(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if !machine.is_disk_full()
            && let Some(members) = machine.node.as_ref().and_then(|node| node.addresses())
        {
            machine.disk.members = members;
        }
    }

    pub(super) fn store(&mut self, at: usize, write: StateWrite) {
        let machine = &mut self.machines[at];
        let is_full = machine.is_disk_full();
        let longest = machine.write_time.unwrap_or(WRITE_TIME);
        match write {
            StateWrite::Catalog { id, bytes, whole } => {
                let delay = longest.mul_f64(self.rng.random_range(0.2..1.0));
                self.schedule_in_run(at, delay, RunEvent::CatalogWritten { id, bytes, whole });
            }
            StateWrite::VoterState(bytes) => {
                let delay = longest.mul_f64(self.rng.random_range(0.2..1.0));
                self.schedule_in_run(at, delay, RunEvent::VoterStateWritten(bytes));
            }
            StateWrite::LongestLease(lease) if is_full => {
                self.schedule_in_run(at, WRITE_RETRY_INTERVAL, RunEvent::RetryLeaseWrite(lease));
            }
            // The next generation comes from the wall clock then.
            StateWrite::Generation(_)
            | StateWrite::Keys(_)
            | StateWrite::Flags(_)
            | StateWrite::LoadedFile(_)
                if is_full => {}
            StateWrite::LongestLease(lease) => machine.disk.lease = Some(lease),
            StateWrite::Generation(generation) => machine.disk.generation = Some(generation),
            StateWrite::LoadedFile(bytes) => {
                machine.queued_loaded_file = Some(bytes.clone());
                let delay = longest.mul_f64(self.rng.random_range(0.2..1.0));
                self.schedule_in_run(at, delay, RunEvent::LoadedFileWritten(bytes));
            }
            StateWrite::Keys(keys) => machine.disk.keys = Some(keys),
            StateWrite::Flags(flags) => machine.disk.flags = Some(flags),
        }
    }

    pub(super) fn retry_lease_write(&mut self, at: usize, lease: Duration) {
        self.store(at, StateWrite::LongestLease(lease));
        if !self.machines[at].is_disk_full() {
            self.feed(at, NodeInput::Host(HostState::LeaseStored(true)));
        }
    }

    pub(super) fn on_catalog_written(&mut self, at: usize, id: u64, bytes: Vec<u8>, whole: bool) {
        let machine = &mut self.machines[at];
        let result = if machine.is_disk_full() || machine.is_catalog_full {
            Err(DISK_FULL.to_owned())
        } else {
            if whole {
                machine.disk.catalog.clear();
            }
            machine.disk.catalog.extend(bytes);
            Ok(())
        };
        self.feed(at, NodeInput::CatalogStored { id, result });
    }

    pub(super) fn on_voter_state_written(&mut self, at: usize, bytes: Vec<u8>) {
        let machine = &mut self.machines[at];
        let has_spare_file = matches!(machine.disk.voter, StoredVoterState::Written(_));
        let succeeded = !machine.is_disk_full() || machine.can_overwrite && has_spare_file;
        if succeeded {
            machine.disk.voter = StoredVoterState::Written(bytes);
        }

        self.feed(at, NodeInput::VoterStateStored { succeeded });
        self.observe(at, Observation::VoterStateWritten);
    }
}
