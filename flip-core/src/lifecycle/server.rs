//! A server before its node runs: its config file, its disk, and the decisions that follow from
//! these alone. `Lifecycle` asks `needs_catalog` and `blocker`. The driver then calls `startup` and
//! `node_setup` to build the node.
//!
//! The disk has a copy of the catalog. A *file for joining* does not list the servers. It has only
//! this server's entry and the seeds. A server is *forgotten* if `forget_after` has removed it for
//! being away too long.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Map, Value};

use super::interface::WaitReason;
use crate::base::time::Time;
use crate::catalog::{
    self, Catalog, CatalogKey, FileLayer, InvalidCatalog, LocalSettings, MergePreview, MergeScope,
    StartupState,
};
use crate::config::{Config, ResolvedHosts, SeedAddress};
use crate::node::setup::{HostSetup, NodeSetup, Protocol};
use crate::wire::stored::{StoredFlags, StoredKeys, StoredVoterState};

/// Tells whether a server can listen at an address.
pub type IsLocal<'a> = &'a dyn Fn(SocketAddr) -> bool;

/// A server's own config: the daemon's file and command line, or the settings of the library's
/// builder.
#[derive(Clone)]
pub struct ServerFile {
    /// The config of the file alone.
    pub config: Config,
    /// The part for the whole cluster. It is empty in a file for joining.
    pub layer: FileLayer,
    /// The part for this server.
    pub local: LocalSettings,
    /// The server's entry for the cluster's `servers`, if the file is one for joining.
    pub entry: Option<Map<String, Value>>,
    /// Where to find the cluster.
    pub seeds: Vec<SeedAddress>,
}

/// The state that an earlier run has stored about its cluster. It decides how a server gets in.
#[derive(Clone, Debug, Default)]
pub struct StoredMembership {
    /// The catalog, even if it no longer names this server.
    pub catalog: Option<Catalog>,
    /// A copy of the config file that was last merged into the catalog, from the last
    /// [`StateWrite::LoadedFile`](crate::interface::StateWrite::LoadedFile).
    pub loaded_file: Vec<u8>,
    /// This server's vote on which servers found a new cluster (`bootstrap.rs`). It counts only
    /// while there is no catalog.
    pub vote: Vec<u8>,
    /// Where the server listened.
    pub address: Option<SocketAddr>,
    /// Where the others were last seen up.
    pub members: Vec<SocketAddr>,
    /// What the host names of the config resolved to.
    pub hosts: ResolvedHosts,
}

/// The state that an earlier run has stored for its node, as in [`NodeSetup`].
#[derive(Clone, Debug)]
pub struct StoredNodeState {
    pub keys: Option<StoredKeys>,
    pub flags: Option<StoredFlags>,
    pub longest_lease: Option<Duration>,
    pub voter_state: StoredVoterState,
    pub has_leftover_commands: bool,
    pub bans: Vec<u8>,
    /// The last [`StateWrite::Definitions`](crate::internal::StateWrite::Definitions).
    pub definitions: Vec<u8>,
    pub longest_stop: Duration,
}

impl StoredNodeState {
    /// The state of a first start, and of each start without a disk: a new voter, whatever its
    /// name.
    pub const EMPTY: Self = Self {
        keys: None,
        flags: None,
        longest_lease: None,
        voter_state: StoredVoterState::Empty,
        has_leftover_commands: false,
        bans: Vec::new(),
        definitions: Vec::new(),
        longest_stop: Duration::ZERO,
    };
}

/// The inputs that the driver has prepared for one run of the node.
pub struct NodeRun {
    /// The result of [`Server::startup`].
    pub startup: StartupState,
    /// The local settings that go with it.
    pub local: LocalSettings,
    /// The present addresses of the seeds, as far as they have resolved.
    pub seed_addresses: Vec<SocketAddr>,
    pub stored: StoredNodeState,
    /// As [`NodeSetup::generation`].
    pub generation: u64,
    /// As [`NodeSetup::wall_clock_ms`].
    pub wall_clock_ms: u64,
    /// As [`NodeSetup::seed`].
    pub entropy: [u8; 32],
}

/// A server whose node does not run: its file and its disk.
#[derive(Clone)]
pub struct Server {
    pub file: ServerFile,
    pub stored: StoredMembership,
    /// As [`NodeSetup::founder_since`].
    pub(super) founder_since: Option<Time>,
    /// False if its file is not good enough for a new cluster. It may still enter one that runs.
    pub may_begin: bool,
}

/// Why a server that needs no catalog cannot start.
pub(super) struct StartBlocker {
    pub(super) reason: WaitReason,
    /// The addresses of which one would unblock it.
    pub(super) addresses: Vec<SocketAddr>,
}

impl Server {
    /// Gives the host names of the file the addresses that they had last.
    #[must_use]
    pub fn new(mut file: ServerFile, stored: StoredMembership) -> Self {
        stored.hosts.apply(&mut file.config);
        file.local = file.local.with_answers(stored.hosts.clone());
        Self { file, stored, founder_since: None, may_begin: true }
    }

    /// Returns whether the node can start without a word from another server.
    #[must_use]
    pub fn can_resume(&self, is_local: IsLocal<'_>) -> bool {
        !self.needs_catalog() && self.blocker(is_local).is_none()
    }

    /// Returns whether this server has to get a catalog from the others.
    #[must_use]
    pub fn needs_catalog(&self) -> bool {
        let ServerFile { config, entry, seeds, .. } = &self.file;
        let is_file_for_joining = entry.is_some();
        if is_file_for_joining {
            return self.stored.catalog.is_none() || self.is_removed();
        }
        if self.rejoin_entry_if_forgotten().is_some() || (!self.may_begin && self.stored.catalog.is_none()) {
            return true;
        }

        // The only voter of a file could start alone. But seeds in the file mean that a cluster
        // exists, so the missing catalog is a lost disk, not a first start.
        let is_only_voter = config.voters == [config.me];
        self.stored.catalog.is_none() && !seeds.is_empty() && is_only_voter
    }

    /// Returns whether neither the file nor the stored catalog names this server any more.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        let Some(stored) = &self.stored.catalog else { return false };
        catalog::is_removed_from_cluster(&self.file.layer, &self.file.local, stored)
    }

    /// Returns the entry with which a server that its file lists joins again, if `forget_after` has
    /// removed it.
    pub(super) fn rejoin_entry_if_forgotten(&self) -> Option<Map<String, Value>> {
        let ServerFile { config, layer, local, .. } = &self.file;
        let key = CatalogKey::Server(local.id.clone());
        let record = self.stored.catalog.as_ref()?.get(&key)?;
        if !record.is_forgotten() || !self.is_removed() {
            return None;
        }
        catalog::entry_with_address(&layer.value(&key)?, config.my().addr)
    }

    /// Returns why this server cannot start: it was removed, or its host has none of its addresses.
    pub(super) fn blocker(&self, is_local: IsLocal<'_>) -> Option<StartBlocker> {
        let ServerFile { config, layer, local, .. } = &self.file;
        let own = config.my();
        if self.is_removed() {
            let command = server_add_command(config);
            let reason = WaitReason::Removed { id: own.id.clone(), command, unreachable: Vec::new() };
            return Some(StartBlocker { reason, addresses: Vec::new() });
        }

        // In the usual start, the file's address is on this host. That spares loading the config,
        // which takes a pass through all items.
        if is_local(own.addr) {
            return None;
        }

        // An invalid config is reported by the start itself.
        let startup = catalog::load_at_start(layer, local, self.stored.catalog.clone()).ok()?;
        let listed = startup.config.my();
        // The server can also start at its address in the catalog, at that of its last run, or at
        // one of its additional addresses.
        let mut addresses = vec![listed.addr, own.addr];
        if let Some(last) = self.stored.address {
            addresses.push(last);
        }
        addresses.extend(&listed.more);
        if addresses.iter().copied().any(is_local) {
            return None;
        }

        let reason = WaitReason::AddressMissing { id: own.id.clone(), ip: listed.addr.ip() };
        Some(StartBlocker { reason, addresses })
    }

    /// Returns the addresses of the other servers in the file and in the stored catalog.
    pub(super) fn known_members(&self) -> Vec<SocketAddr> {
        let mut members = self.other_addresses_in(&self.file.config);
        if let Some(stored) = &self.stored.catalog
            && let Ok(config) = catalog::config(stored, &self.file.local)
        {
            members.extend(self.other_addresses_in(&config));
        }

        members.sort_unstable();
        members.dedup();
        members
    }

    fn other_addresses_in(&self, config: &Config) -> Vec<SocketAddr> {
        let others = config.servers.iter().filter(|server| server.id != self.file.local.id);
        others.filter(|server| server.is_resolved()).map(|server| server.addr).collect()
    }

    /// Merges the file with the stored catalog, and chooses the address to listen at. `local` is
    /// the file's local settings, with the scripts that the catalog needs. This records in `local`
    /// whether the server has moved.
    ///
    /// # Errors
    /// If the file and the catalog make no valid config for this server.
    pub fn startup(
        &self,
        local: &mut LocalSettings,
        is_local: IsLocal<'_>,
    ) -> Result<StartupState, InvalidCatalog> {
        let mut stored = self.stored.catalog.clone();
        if let Some(catalog) = &mut stored {
            catalog.restore_loaded_file(&self.stored.loaded_file, local);
        }
        let mut startup = catalog::load_at_start(&self.file.layer, local, stored)?;

        let catalog_addr = startup.config.my().addr;
        let file_addr = self.file.config.my().addr;
        if catalog_addr != file_addr
            && is_local(file_addr)
            && unmerged_file_gives_address(file_addr, &startup.catalog, local)
        {
            // The file gives this server a new address, which the catalog gets only when the
            // running node merges the file. A daemon cannot change its address then, so it listens
            // there from the start. `listen` is told that only the new address is on this host. It
            // therefore adds a note that the catalog's address is missing, which may be untrue and
            // is dropped.
            let note_count = startup.notes.len();
            startup.listen(local, file_addr, None, |addr| addr == file_addr);
            startup.notes.truncate(note_count);
        } else {
            // Listens at the first address that this host has: the catalog's, the file's, or that
            // of the last run.
            startup.listen(local, file_addr, self.stored.address, is_local);
        }
        Ok(startup)
    }

    /// Returns what the node starts with. Its `host` has the defaults for a program that embeds
    /// flip as a library (`HostSetup::in_process`).
    #[must_use]
    pub fn node_setup(&self, run: NodeRun) -> NodeSetup {
        let NodeRun { mut startup, local, seed_addresses, stored, generation, wall_clock_ms, entropy } = run;
        let StoredNodeState {
            mut keys,
            flags,
            longest_lease,
            voter_state,
            has_leftover_commands,
            bans,
            definitions,
            longest_stop,
        } = stored;

        // A program that embeds flip may accept a second key while it changes its secret. That key
        // is not in the catalog, so it comes from the program's own settings. `for_library` decides
        // which of the stored keys still apply.
        if local.library.is_some() {
            startup.config.accepted_key.clone_from(&self.file.config.accepted_key);
            keys = keys.and_then(|keys| keys.for_library(&startup.config));
        }

        let mut members = self.other_addresses_in(&self.file.config);
        // The node also looks for members at these addresses, beside those in the catalog.
        members.extend(&self.stored.members);
        members.extend(seed_addresses);
        let mut local = local.with_members(members);
        local.seeds.clone_from(&self.file.seeds);

        NodeSetup {
            config: Arc::new(startup.config),
            seed: entropy,
            generation,
            wall_clock_ms,
            // A disk that names a lease is that of an earlier voter, for which rule R4 holds in
            // full.
            founder_since: self.founder_since.filter(|_| longest_lease.is_none()),
            protocol: Protocol::Agreement { catalog: startup.catalog, local, voter_state },
            keys,
            flags,
            longest_lease,
            host: HostSetup {
                has_leftover_commands,
                bans,
                definitions,
                longest_stop,
                ..HostSetup::in_process()
            },
            is_federation: false,
        }
    }
}

/// Returns whether the file that is yet to be merged gives this server an address.
fn unmerged_file_gives_address(addr: SocketAddr, catalog: &Catalog, local: &LocalSettings) -> bool {
    let Some(file) = &catalog.own_files.unmerged else { return false };
    let Ok(MergePreview { config, .. }) = MergePreview::new(file, local, catalog, MergeScope::Changes) else {
        return false;
    };
    config.servers.get(config.me).is_some_and(|me| me.addr == addr)
}

/// Returns the command that adds the server of a config to a cluster.
fn server_add_command(config: &Config) -> String {
    let own = config.my();
    let mut command = format!("flip server add {} {}", own.id, own.place());

    let systems: Vec<_> = own.systems.iter().map(|system| config.systems[*system].name.as_str()).collect();
    if !systems.is_empty() {
        command.push_str(" --systems ");
        command.push_str(&systems.join(","));
    }
    command
}
