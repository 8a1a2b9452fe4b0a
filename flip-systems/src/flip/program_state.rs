//! Turns the state of an earlier run, which a [`Program`](super::Program) has stored by itself,
//! into the setup of a node. `Builder::start` uses this unless the node has a state dir.
//!
//! With a catalog, the voters agree on each change of their set. A program that gives no *voter
//! state* is a voter without a disk. Without a catalog, the config cannot be edited.

use std::sync::Arc;
use std::time::Duration;

use flip_core::catalog::{Catalog, LocalSettings};
use flip_core::config::Config;
use flip_core::internal::stored::{StoredFlags, StoredKeys, StoredVoterState};
use flip_core::internal::{HostSetup, NodeSetup, Protocol};

use super::Error;
use crate::linux::clock;

/// The values that the setters of the [`Builder`](super::Builder) have collected.
#[derive(Default)]
pub(super) struct ProgramState {
    /// Larger than the generations of all earlier runs.
    pub(super) generation: Option<u64>,
    pub(super) keys: Option<StoredKeys>,
    pub(super) flags: Option<StoredFlags>,
    pub(super) longest_lease: Option<Duration>,
    pub(super) catalog: Option<(Catalog, LocalSettings)>,
    pub(super) voter_state: Option<StoredVoterState>,
    /// True if commands that an earlier run has started may still be running.
    pub(super) commands_left: bool,
}

impl ProgramState {
    /// Returns the setup of the node. The event loop adds what it finds on the host.
    pub(super) fn into_setup(self, config: &Arc<Config>, is_federation: bool) -> Result<NodeSetup, Error> {
        let generation = self.generation.unwrap_or_else(clock::generation);
        assert!(generation > 0, "generation zero means never seen");

        let mut seed = [0; 32];
        flip_runtime::os::entropy(&mut seed)
            .map_err(|source| Error::Kernel { doing: "get random bytes", source })?;

        let voter_state = self.voter_state.unwrap_or(StoredVoterState::Empty);
        let protocol = match self.catalog {
            Some((catalog, local)) => Protocol::Agreement { catalog, local, voter_state },
            None => Protocol::FixedConfig,
        };

        Ok(NodeSetup {
            config: Arc::new(Config::clone(config)),
            seed,
            generation,
            wall_clock_ms: clock::wall_millis(),
            founder_since: None,
            protocol,
            keys: self.keys,
            flags: self.flags,
            longest_lease: self.longest_lease,
            host: HostSetup { has_leftover_commands: self.commands_left, ..HostSetup::in_process() },
            is_federation,
        })
    }
}
