//! Loads the whole state of a server from its state dir, and stores what its node asks for.
//!
//! Loading has two steps: `load_membership` reads what is needed to get into the cluster, and
//! `load_node_state` reads the rest. The event loop then passes each write to the `StateStore`.
//!
//! Three things must be stored before the node's next output is carried out: the generation, the
//! duration of the longest lease that the node may have promised, and the keys. So they are written
//! at once, and repeated if that fails (`write_retry.rs`). All other writes go to a background
//! thread (`writer.rs`).

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::config::Config;
use flip_core::event::Event;
use flip_core::internal::limits::{MAX_CATALOG_FILE_LEN, MAX_JOIN_REQUEST_LEN};
use flip_core::internal::{StateWrite, StoredMembership, StoredNodeState};
use flip_core::{Node, Time};

use super::addresses::AddressCache;
use super::catalog::LOADED_FILE;
use super::writer::{BANS_FILE, DEFINITIONS_FILE};
use super::{BOOTSTRAP_FILE, PendingStateWrites, StateDir, StateWriter, StoreCallback};
use crate::os::lock;

impl StateDir {
    pub(crate) fn load_membership(&self, notes: &mut Vec<String>) -> io::Result<StoredMembership> {
        Ok(StoredMembership {
            catalog: self.load_catalog(notes)?,
            // This is a copy of the config file that was merged last. The limit is twice that of a
            // config file, to leave room for the header of the copy.
            loaded_file: self.read(LOADED_FILE, 2 * MAX_CATALOG_FILE_LEN)?.unwrap_or_default(),
            vote: self.read(BOOTSTRAP_FILE, MAX_JOIN_REQUEST_LEN)?.unwrap_or_default(),
            address: self.last_address(),
            members: self.last_members(),
            hosts: self.last_resolved_hosts(),
        })
    }

    pub(crate) fn load_node_state(&self) -> io::Result<StoredNodeState> {
        Ok(StoredNodeState {
            voter_state: self.load_voter_state()?,
            longest_lease: self.longest_lease()?,
            longest_stop: self.longest_stop()?,
            keys: self.load_keys()?,
            flags: self.load_flags()?,
            has_leftover_commands: self.commands_may_be_running(),
            bans: self.read(BANS_FILE, MAX_CATALOG_FILE_LEN)?.unwrap_or_default(),
            definitions: self.read(DEFINITIONS_FILE, MAX_CATALOG_FILE_LEN)?.unwrap_or_default(),
        })
    }
}

/// The state dir of a running node. A full disk costs the server none of its items: failed writes
/// are repeated, and [`StorageProblems`] says what is at risk meanwhile.
pub struct StateStore {
    dir: StateDir,
    /// Does the writes that may take long, on its own thread.
    writer: StateWriter,
    /// Does the other writes at once, and repeats those that fail.
    retries: PendingStateWrites,
    problems: StorageProblems,
    /// Stores the addresses of this server and of the members, for the next start.
    addresses: AddressCache,
    /// True if a server has come up or the config has changed since the addresses were stored.
    has_new_addresses: bool,
}

/// The hints about failed writes, for the status.
#[derive(Clone, Debug, Default)]
pub struct StorageProblems(Arc<Mutex<Vec<String>>>);

impl StorageProblems {
    /// Returns one line for each kind of data that is at risk.
    #[must_use]
    pub fn hints(&self) -> Vec<String> {
        lock(&self.0).clone()
    }
}

impl StateStore {
    /// Stores the generation and the address of this run.
    pub(crate) fn open(
        dir: StateDir,
        stored: &StoredMembership,
        config: &Config,
        generation: u64,
        longest_lease: Option<Duration>,
    ) -> io::Result<Self> {
        let store = Self {
            addresses: AddressCache::open(&dir, stored, config.my().addr),
            retries: PendingStateWrites::start(&dir, generation, longest_lease, config),
            writer: dir.spawn_writer()?,
            problems: StorageProblems::default(),
            has_new_addresses: false,
            dir,
        };
        store.publish_problems();
        Ok(store)
    }

    /// Returns a view of the failed writes, which stays up to date.
    #[must_use]
    pub fn problems(&self) -> StorageProblems {
        self.problems.clone()
    }

    /// Notes that a user's commands run here under a lease. If this process crashes, they may
    /// outlive it, and the next run learns that from `has_leftover_commands`.
    pub fn record_commands_running(&self) {
        if let Err(error) = self.dir.record_commands_running() {
            tracing::warn!(
                "{error:#}: if this process crashes, wait one lease duration after the restart before moving \
                 items"
            );
        }
    }

    /// Carries out a write. `done` is called only for the catalog and the voter's state, whose
    /// results the node waits for.
    pub(crate) fn write(&mut self, write: StateWrite, done: StoreCallback) {
        match write {
            StateWrite::Generation(generation) => self.retries.store_generation(&self.dir, generation),
            StateWrite::LongestLease(lease) => self.retries.store_lease(&self.dir, lease),
            StateWrite::LongestStop(length) => self.retries.store_longest_stop(&self.dir, length),
            StateWrite::Keys(keys) => self.retries.store_keys(&self.dir, &keys),
            StateWrite::Flags(flags) => self.writer.store_flags(&flags),
            StateWrite::Bans(bytes) => self.writer.store_bans(bytes),
            StateWrite::Definitions(bytes) => self.writer.store_definitions(bytes),
            StateWrite::Catalog { bytes, whole, .. } => self.writer.store_catalog(bytes, whole, done),
            StateWrite::LoadedFile(bytes) => self.writer.store_loaded_file(bytes),
            StateWrite::VoterState(bytes) => self.writer.store_voter_state(bytes, done),
        }
        self.publish_problems();
    }

    /// Blocks until all writes are done.
    pub(crate) fn flush(&self) {
        self.writer.flush();
    }

    /// Waits until all writes are done. Returns false if they take longer than `timeout`.
    pub(crate) async fn flush_within(&self, timeout: Duration) -> bool {
        self.writer.flush_within(timeout).await
    }

    pub(crate) const fn note_event(&mut self, event: &Event) {
        if matches!(event, Event::ConfigChanged { .. } | Event::MemberUp { .. }) {
            self.has_new_addresses = true;
        }
    }

    /// Does the writes that are due at the end of a turn of the event loop. Returns the time at
    /// which failed writes are to be repeated.
    pub(crate) fn end_turn(&mut self, node: &Node, now: Time) -> Option<Time> {
        if std::mem::take(&mut self.has_new_addresses) {
            self.addresses.update(node);
        }

        if self.retries.next_deadline().is_some_and(|due| due <= now) {
            self.retries.retry_if_due(&self.dir, now);
            self.publish_problems();
        }
        self.retries.next_deadline()
    }

    /// Returns whether the next run will know how long the leases of this one last.
    pub(crate) const fn is_lease_stored(&self) -> bool {
        self.retries.remembers_leases()
    }

    fn publish_problems(&self) {
        *lock(&self.problems.0) = self.retries.hints().collect();
    }
}
