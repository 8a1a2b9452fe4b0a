//! Turns the state of an earlier run, which a [`Program`](super::Program) has stored by itself,
//! into the setup of a node. `Builder::start` uses this unless the node has a state dir.
//!
//! The *voter state* is what a server has stored about the voter set. Together with the catalog, it
//! decides which protocol the node follows:
//!
//! | catalog | voter state | protocol |
//! | --- | --- | --- |
//! | yes | yes | `Agreement`: the voters agree on each change of their set |
//! | yes | no | `Legacy`: the voters change as in 0.1.0, which is not safe in a partition |
//! | no | any | `FixedConfig`: the config cannot be edited |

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

        // If the program has given no voter state, there are three cases:
        //
        // - It has given no generation either, so it stores nothing. It gets an empty voter state,
        //   as a voter without a disk.
        // - It stores its generation, so it expects to be the same voter after a restart. An empty
        //   state would make it a new voter each time, so it gets none, and the legacy protocol.
        // - The node belongs to a federation, whose servers are whole clusters. It gets none
        //   either.
        let is_diskless = self.generation.is_none() && !is_federation;
        let voter_state = match self.voter_state {
            None if is_diskless => Some(StoredVoterState::Empty),
            given => given,
        };
        let protocol = match (self.catalog, voter_state) {
            (Some((catalog, local)), Some(voter_state)) => {
                Protocol::Agreement { catalog, local, voter_state }
            }
            (Some((catalog, local)), None) => Protocol::Legacy { catalog, local },
            (None, _) => Protocol::FixedConfig,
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
