//! The state dirs, and the writes to them.

use std::net::IpAddr;
use std::time::Duration;

use rand::RngExt;

use super::{Pending, TestCluster};
use crate::catalog::{self, Catalog};
use crate::config::ResolvedHosts;
use crate::interface::{NodeInput, StateWrite};
use crate::lifecycle::{StoredMembership, StoredNodeState};
use crate::wire::stored::StoredVoterState;

/// The state that survives a power cut. A clone is a snapshot, and the default is a new disk.
#[derive(Clone)]
pub(crate) struct Disk {
    /// True if writes of the catalog and of the voter's state fail.
    pub(crate) is_full: bool,
    pub(crate) generation: Option<u64>,
    pub(crate) node: StoredNodeState,
    /// Without the catalog, which is in `catalog_file`.
    pub(crate) membership: StoredMembership,
    catalog_file: Vec<u8>,
}

impl Default for Disk {
    fn default() -> Self {
        Self {
            is_full: false,
            generation: None,
            node: StoredNodeState::EMPTY,
            membership: StoredMembership::default(),
            catalog_file: Vec::new(),
        }
    }
}

impl Disk {
    pub(crate) fn set_catalog(&mut self, catalog: &Catalog) {
        self.catalog_file = catalog::disk::encode_file(catalog);
    }

    /// Returns what a start reads. The server's own host name resolves to `ip`.
    pub(super) fn read_membership(&self, ip: IpAddr) -> StoredMembership {
        let catalog = catalog::disk::read(&self.catalog_file).ok().map(|(catalog, _)| catalog);
        assert!(catalog.is_some() || self.catalog_file.is_empty(), "nothing here damages a file");
        StoredMembership { catalog, hosts: ResolvedHosts::default().at(ip), ..self.membership.clone() }
    }

    fn write_catalog(&mut self, bytes: &[u8], whole: bool) -> Result<(), String> {
        if self.is_full {
            // There is room for a part of an append.
            if !whole {
                self.catalog_file.extend(&bytes[..bytes.len() / 2]);
            }
            return Err("no space left on device".to_owned());
        }

        if whole {
            self.catalog_file.clear();
        }
        self.catalog_file.extend(bytes);
        Ok(())
    }
}

impl TestCluster {
    pub(super) fn begin_write(&mut self, at: usize, write: StateWrite) {
        if !matches!(write, StateWrite::Catalog { .. } | StateWrite::VoterState(_)) {
            return self.end_write(at, write);
        }

        let is_same_file = |other| std::mem::discriminant(other) == std::mem::discriminant(&write);
        assert!(!self.pending_writes(at).any(is_same_file), "one write at a time");
        self.schedule(at, Duration::ZERO, Pending::Write(write));
    }

    pub(super) fn end_write(&mut self, at: usize, write: StateWrite) {
        let disk = &mut self.hosts[at].disk;
        match write {
            StateWrite::Generation(generation) => disk.generation = Some(generation),
            StateWrite::LongestLease(lease) => disk.node.longest_lease = Some(lease),
            StateWrite::Keys(keys) => disk.node.keys = Some(keys),
            StateWrite::Flags(flags) => disk.node.flags = Some(flags),
            StateWrite::LoadedFile(bytes) => disk.membership.loaded_file = bytes,
            StateWrite::Catalog { id, bytes, whole } => {
                let result = disk.write_catalog(&bytes, whole);
                self.handle(at, NodeInput::CatalogStored { id, result });
            }
            StateWrite::VoterState(bytes) => {
                let succeeded = !disk.is_full;
                if succeeded {
                    disk.node.voter_state = StoredVoterState::Written(bytes);
                }
                self.handle(at, NodeInput::VoterStateStored { succeeded });
            }
        }
    }

    /// Stores a random part of the append to the catalog that is under way, if any.
    pub(super) fn tear_write(&mut self, at: usize) {
        let append = self.pending_writes(at).find_map(|write| match write {
            StateWrite::Catalog { bytes, whole: false, .. } => Some(bytes.clone()),
            _ => None,
        });
        if let Some(bytes) = append {
            let len = self.rng.random_range(0..bytes.len());
            self.hosts[at].disk.catalog_file.extend(&bytes[..len]);
        }
    }

    fn pending_writes(&self, at: usize) -> impl Iterator<Item = &StateWrite> {
        self.pending.iter().filter_map(move |(_, host, pending)| match pending {
            Pending::Write(write) if *host == at => Some(write),
            _ => None,
        })
    }
}
