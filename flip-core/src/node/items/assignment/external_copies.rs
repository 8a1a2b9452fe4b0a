//! The items that hosts have outside of flip, as placement needs them. `host/host_items.rs`
//! collects them.

use std::collections::BTreeSet;

use crate::base::id::ItemId;
use crate::config::SystemKind;

/// All external copies in the cluster, as (item, server). Collected once for each placement.
pub(crate) struct ExternalCopyOwners(pub(crate) BTreeSet<(ItemId, usize)>);

impl ExternalCopyOwners {
    /// Returns whether any host has an external copy of an item.
    pub(crate) fn has(&self, id: ItemId) -> bool {
        self.0.range((id, 0)..=(id, usize::MAX)).next().is_some()
    }

    pub(crate) fn items(&self) -> impl Iterator<Item = ItemId> {
        self.0.iter().map(|(id, _)| *id)
    }

    /// Returns whether placement must keep an item off a server. A *sharded* item belongs on one
    /// server, so an external copy excludes all servers. A *replicated* item belongs on every
    /// server, so an external copy excludes only its own host.
    pub(crate) fn excludes(&self, kind: SystemKind, server: usize, id: ItemId) -> bool {
        match kind {
            SystemKind::Shard => self.has(id),
            SystemKind::Replicate => self.0.contains(&(id, server)),
        }
    }
}
