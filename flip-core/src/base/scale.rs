//! The sizes from which a node saves work.
//!
//! All rules that depend on the size of a cluster read [`Scale`]. The simulator shrinks it in half
//! of its seeds, so that its small clusters take the paths of large ones.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::limits;

/// The limits beyond which a node slices, batches and skips its work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scale {
    /// A cluster with more servers is *large*. Up to this number, for example, each server that
    /// joins takes effect at once.
    pub(crate) small_cluster: usize,
    /// The items that one turn visits. Meanwhile the loop does not read from the network.
    pub(crate) items_per_turn: usize,
    /// With more leases, addresses are refreshed as rarely as their lifetime allows. For each one,
    /// the kernel goes through all IPv6 addresses of the interface.
    pub(crate) eager_refreshes: usize,
}

impl Default for Scale {
    fn default() -> Self {
        Self { small_cluster: 16, items_per_turn: limits::MAX_ITEMS_PER_TURN, eager_refreshes: 200 }
    }
}

impl Scale {
    /// Returns how many steps may follow an input at once, if there are more items than one turn
    /// visits. Renewals wait in the socket behind other datagrams, so each of those has to be
    /// cheap.
    pub(crate) const fn steps_per_input(self) -> usize {
        self.items_per_turn.div_ceil(32)
    }

    /// Returns how many items of one system are announced again at once.
    pub(crate) const fn parallel_announcements(self) -> usize {
        self.items_per_turn / 2
    }

    /// Returns how many entries a change of the catalog may have before it keeps the members busy.
    pub(crate) const fn light_batch_len(self) -> usize {
        self.items_per_turn * 2
    }

    /// Returns how many entries the author of a change sends itself, to all members together.
    pub(crate) const fn pushed_entries(self) -> usize {
        self.items_per_turn * 40
    }
}

/// Returns a pause that grows with the amount of work. One below a millisecond saves less than its
/// timer costs, so it is none.
pub(crate) fn pause_for(count: usize, each: Duration) -> Duration {
    let pause = each * u32::try_from(count).unwrap_or(u32::MAX);
    if pause < Duration::from_millis(1) { Duration::ZERO } else { pause }
}
