//! Decides when the tombstones of the catalog are purged. A *tombstone* is the record of a removal,
//! and must stay until every server has it. Each record has a counter, which grows with the edits.
//! Purging raises the *floor*, the counter up to which tombstones are gone. `purge_tombstones` runs
//! whenever another server's digest shows the same catalog as this server has.
//!
//! Normally the floor rises once all servers have reported the same catalog. But with
//! `forget_after`, which removes members that stay away, some member may be missing at any moment.
//! Then:
//!
//! 1. When all present servers have the same catalog, the floor that would be possible is noted,
//!    together with the absent servers (`PendingFloor`).
//! 2. The floor rises to that value once each of those servers has been removed or has caught up,
//!    even if other servers are absent by then.

use std::collections::BTreeSet;

use crate::base::id::ServerHash;
use crate::base::limits::MAX_AUTO_VOTERS;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;

/// A floor that waits for the servers that were absent when all others had the same catalog.
pub(super) struct PendingFloor {
    floor: u64,
    absent: BTreeSet<ServerHash>,
}

impl ReplicaManager {
    /// Purges the tombstones that all servers have.
    pub(crate) fn purge_tombstones(&mut self, base: &mut LowerLayers) {
        if self.replica.store.is_writing() {
            return;
        }
        let Some(newest_tombstone) = self.replica.catalog.purgeable_up_to() else { return };
        let Some(absent) = self.absent_servers(base) else { return };
        let replica = &mut self.replica;

        let floor = if absent.is_empty() {
            newest_tombstone
        } else {
            let pending = replica
                .pending_floor
                .get_or_insert_with(|| PendingFloor { floor: newest_tombstone, absent: absent.clone() });
            // The floor waits only for the servers that have been absent ever since it was noted.
            // Once none of them is left, the noted floor applies, and not the newest tombstone:
            // servers that are absent now may lack later tombstones.
            if !pending.absent.is_disjoint(&absent) {
                pending.absent.retain(|server| absent.contains(server));
                return;
            }
            pending.floor
        };

        replica.pending_floor = None;
        if replica.catalog.raise_floor(floor) {
            self.broadcast_digest(base);
        }
    }

    /// Returns the *collectors*: the few voters to which every member of a large cluster sends its
    /// digest while there are tombstones and `forget_after` is set.
    ///
    /// Without collectors, digests would spread only by gossip. If members come and go, the catalog
    /// would change again before any server has heard from all others, so no floor would rise. A
    /// single collector would not do, because it is often replaced before its floor is due.
    pub(super) fn tombstone_collectors(&self, base: &LowerLayers) -> Vec<usize> {
        let LowerLayers { cx, members, .. } = base;
        let has_tombstones = self.replica.catalog.purgeable_up_to().is_some();
        if !has_tombstones || cx.config.forget_after.is_none() {
            return Vec::new();
        }

        cx.other_voters().filter(|voter| members.view.is_up(*voter)).take(MAX_AUTO_VOTERS).collect()
    }

    /// Returns the servers that have not reported the same catalog, if all of them are
    /// down or have left, and `forget_after` is going to remove them. Returns none if the purge has
    /// to wait for some other server.
    ///
    /// The servers of the newest config are checked, and so is a removed server while it is up or
    /// votes (`active`): it has yet to learn of its removal, or may have acknowledged edits.
    fn absent_servers(&self, base: &LowerLayers) -> Option<BTreeSet<ServerHash>> {
        let LowerLayers { cx, members, .. } = base;
        let active = members.up_others(cx).into_iter().chain(cx.other_voters());
        let active = active.map(|server| cx.hash_of(server));
        let may_forget = cx.config.forget_after.is_some() && members.has_quorum;

        let mut absent = BTreeSet::new();
        for server in self.adoption.wanted.servers.hashes().iter().copied().chain(active) {
            if server == cx.own_hash() || self.replica.peers.is_in_sync(server) {
                continue;
            }
            let is_gone = cx.server_with(server).is_some_and(|at| members.is_gone(at));
            if !may_forget || !is_gone {
                return None;
            }
            absent.insert(server);
        }
        Some(absent)
    }
}
