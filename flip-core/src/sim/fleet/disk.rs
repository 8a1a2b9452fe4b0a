//! The state dirs, and the writes to them.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::RngExt;

use super::{Fleet, Observation, RunEvent};
use crate::catalog::{self, Catalog};
use crate::config::ResolvedHosts;
use crate::interface::{HostState, Input, StateWrite};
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
    pub(crate) members: Vec<SocketAddr>,
    pub(crate) generation: Option<u64>,
    pub(in crate::sim) voter: StoredVoterState,
    pub(crate) lease: Option<Duration>,
    pub(crate) keys: Option<StoredKeys>,
    flags: Option<StoredFlags>,
    bans: Vec<u8>,
    definitions: Vec<u8>,
    longest_stop: Duration,
}

/// A write of the catalog that is under way.
pub(super) struct CatalogWrite {
    id: u64,
    bytes: Vec<u8>,
    /// False for an append.
    whole: bool,
}

impl Disk {
    pub const EMPTY: Self = Self {
        catalog: Vec::new(),
        loaded_file: Vec::new(),
        vote: Vec::new(),
        bans: Vec::new(),
        definitions: Vec::new(),
        longest_stop: Duration::ZERO,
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

    pub(crate) fn set_catalog(&mut self, catalog: &Catalog) {
        self.catalog = catalog::disk::encode_file(catalog);
    }

    pub(in crate::sim) fn voter_state(&self) -> Option<VoterState> {
        let StoredVoterState::Written(bytes) = &self.voter else { return None };
        VoterState::decode(bytes)
    }

    /// Returns what a start reads. The server's own host name resolves to `ip`.
    pub(super) fn membership(&self, ip: IpAddr) -> StoredMembership {
        StoredMembership {
            catalog: self.catalog(),
            loaded_file: self.loaded_file.clone(),
            vote: self.vote.clone(),
            address: self.address,
            members: self.members.clone(),
            hosts: ResolvedHosts::default().at(ip),
        }
    }

    pub(super) fn node_state(&self) -> StoredNodeState {
        StoredNodeState {
            keys: self.keys.clone(),
            flags: self.flags.clone(),
            longest_lease: self.lease,
            voter_state: self.voter.clone(),
            has_leftover_commands: false,
            bans: self.bans.clone(),
            definitions: self.definitions.clone(),
            longest_stop: self.longest_stop,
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
            self.feed(at, Input::Host(HostState::LeaseStored(!is_full)));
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
        match write {
            StateWrite::Catalog { id, bytes, whole } => {
                let earlier = machine.catalog_write.replace(CatalogWrite { id, bytes, whole });
                assert!(earlier.is_none(), "one write at a time");
                self.begin_write(at, RunEvent::CatalogWritten);
            }
            StateWrite::VoterState(bytes) => {
                assert!(machine.voter_state_write.replace(bytes).is_none(), "one write at a time");
                self.begin_write(at, RunEvent::VoterStateWritten);
            }
            StateWrite::LongestLease(lease) if is_full => {
                self.schedule_in_run(at, WRITE_RETRY_INTERVAL, RunEvent::RetryLeaseWrite(lease));
            }
            // The next generation comes from the wall clock then.
            StateWrite::Generation(_)
            | StateWrite::Keys(_)
            | StateWrite::Flags(_)
            | StateWrite::LongestStop(_)
            | StateWrite::Bans(_)
            | StateWrite::Definitions(_)
            | StateWrite::LoadedFile(_)
                if is_full => {}
            StateWrite::LongestLease(lease) => machine.disk.lease = Some(lease),
            StateWrite::Generation(generation) => machine.disk.generation = Some(generation),
            StateWrite::LoadedFile(bytes) => {
                machine.queued_loaded_file = Some(bytes.clone());
                self.begin_write(at, RunEvent::LoadedFileWritten(bytes));
            }
            StateWrite::Keys(keys) => machine.disk.keys = Some(keys),
            StateWrite::Flags(flags) => machine.disk.flags = Some(flags),
            StateWrite::LongestStop(length) => machine.disk.longest_stop = length,
            StateWrite::Bans(bans) => machine.disk.bans = bans,
            StateWrite::Definitions(bytes) => machine.disk.definitions = bytes,
        }
    }

    fn begin_write(&mut self, at: usize, end: RunEvent) {
        let longest = self.machines[at].write_time.unwrap_or(WRITE_TIME);
        let time = longest.mul_f64(self.rng.random_range(0.2..1.0));
        self.begin_work(at, time, end);
    }

    /// Leaves a part of the append that is under way on the disk, as a power cut does.
    pub(super) fn tear_write(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if let Some(CatalogWrite { bytes, whole: false, .. }) = machine.catalog_write.take() {
            machine.disk.catalog.extend(&bytes[..self.rng.random_range(0..bytes.len())]);
        }
    }

    pub(super) fn retry_lease_write(&mut self, at: usize, lease: Duration) {
        self.store(at, StateWrite::LongestLease(lease));
        if !self.machines[at].is_disk_full() {
            self.feed(at, Input::Host(HostState::LeaseStored(true)));
        }
    }

    pub(super) fn on_catalog_written(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let CatalogWrite { id, bytes, whole } = machine.catalog_write.take().expect("it is under way");
        let result = if machine.is_disk_full() || machine.is_catalog_full {
            // There is room for a part of an append.
            machine.disk.catalog.extend(&bytes[..if whole { 0 } else { bytes.len() / 2 }]);
            Err(DISK_FULL.to_owned())
        } else {
            if whole {
                machine.disk.catalog.clear();
            }
            machine.disk.catalog.extend(bytes);
            Ok(())
        };
        self.feed(at, Input::CatalogStored { id, result });
    }

    pub(super) fn on_voter_state_written(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let bytes = machine.voter_state_write.take().expect("it is under way");
        let has_spare_file = matches!(machine.disk.voter, StoredVoterState::Written(_));
        let succeeded = !machine.is_disk_full() || machine.can_overwrite && has_spare_file;
        if succeeded {
            machine.disk.voter = StoredVoterState::Written(bytes);
        }

        self.feed(at, Input::VoterStateStored { succeeded });
        self.observe(at, Observation::VoterStateWritten);
    }
}
