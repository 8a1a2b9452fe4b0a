//! Decides when the catalog is *complete*: known to contain every acknowledged edit. A server that
//! has lost its catalog acknowledges nothing until then. Otherwise it could be part of a majority
//! that knows nothing of an edit which an earlier majority has stored.
//!
//! The server catches up by pulling the records of other servers (`exchange`).
//!
//! The tombstone of a removal is purged after a while. A server that was away meanwhile learns of
//! such a removal only by a *full sync*, a pull of all records instead of the differing ones. For
//! example, if this server has a key with the counter 70, and a full sync from a server with the
//! floor 100 lacks that key, then the key was removed, and `purge_removed` drops it here too.

use std::collections::BTreeSet;

use crate::base::id::ServerHash;
use crate::base::quorum;
use crate::catalog::{Catalog, CatalogDigest, CatalogKey};
use crate::config::Config;
use crate::node::replica::apply::ApplyUrgency;
use crate::node::replica::{CatchUpSources, Replica};

/// The evidence from which this node concludes that its catalog is complete.
pub(super) struct Completeness {
    /// True if this node has caught up with a complete catalog of another server since its start.
    has_caught_up: bool,
    /// The counter of the stored catalog at the start.
    count_at_start: u64,
    /// While the catalog is incomplete: the servers whose complete catalog it has caught up with.
    sources: BTreeSet<ServerHash>,
    /// Servers whose last digest showed the same records, and whose catalogs are not known to be
    /// complete either.
    matching_incomplete: BTreeSet<ServerHash>,
    /// True if [`Catalog::is_complete`] has changed and is not on disk yet.
    is_unsaved: bool,
}

impl Completeness {
    pub(super) const fn new(stored: &Catalog) -> Self {
        Self {
            has_caught_up: false,
            count_at_start: stored.count(),
            sources: BTreeSet::new(),
            matching_incomplete: BTreeSet::new(),
            is_unsaved: false,
        }
    }

    /// Returns whether this node has caught up with a complete catalog since its start.
    pub(super) const fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    pub(super) fn has_caught_up_with(&self, server: ServerHash) -> bool {
        self.sources.contains(&server)
    }

    /// Returns whether the catalog had never been edited when this node started.
    pub(super) const fn was_blank_at_start(&self) -> bool {
        self.count_at_start == 0
    }

    /// Forgets which servers had the same records, because those have changed here.
    pub(super) fn forget_matches(&mut self) {
        self.matching_incomplete.clear();
    }

    pub(super) const fn is_unsaved(&self) -> bool {
        self.is_unsaved
    }

    /// Has the next batch written even without a change.
    pub(super) const fn request_write(&mut self) {
        self.is_unsaved = true;
    }

    pub(super) fn take_unsaved(&mut self) -> bool {
        std::mem::take(&mut self.is_unsaved)
    }
}

impl Replica {
    /// Learns from another server's digest whether this catalog is complete, or stale.
    pub(super) fn update_completeness(
        &mut self,
        peer: ServerHash,
        theirs: CatalogDigest,
        server_count: usize,
    ) {
        let own = self.catalog.digest();
        let has_same_records = own.records == theirs.records;
        self.completeness.has_caught_up |= has_same_records && theirs.complete;

        if self.catalog.is_complete() && theirs.floor > self.gapless_count() {
            // All servers had everything up to the floor, and this catalog does not. So it is
            // stale, as after the restore of a snapshot.
            self.set_complete(false);
            self.pulls.switch_to_full_sync();
        }

        // If nobody has ever changed anything, nothing can be missing.
        let is_untouched = self.catalog.is_empty() && own.floor.max(theirs.floor) == 0;
        // A majority of servers with the same records is complete, even if none of them was known
        // to be.
        let matching = &mut self.completeness.matching_incomplete;
        if has_same_records && (is_untouched || !theirs.complete) {
            matching.insert(peer);
            if matching.len() + 1 >= quorum::majority(server_count) {
                self.set_complete(true);
            }
        } else {
            matching.remove(&peer);
        }
    }

    /// Records that this node has caught up with these servers, whose catalogs are complete.
    ///
    /// After a full sync, this node adopts the other server's floor. Otherwise an old message, or a
    /// server that was away for long, could bring removed entries back.
    pub(super) fn record_caught_up(&mut self, mut sources: CatchUpSources, config: &Config) {
        self.completeness.has_caught_up |= !sources.is_empty();
        for full in sources.values_mut().filter_map(Option::take) {
            // The pulled records had to wait for the disk. Meanwhile a third server may have sent
            // entries that were removed long ago, so those are purged now.
            self.purge_removed(full.floor, &full.keys);
            self.catalog.raise_floor(full.floor);
        }

        if !self.catalog.is_complete() {
            self.completeness.sources.extend(sources.into_keys());
            self.check_completeness(config, &[]);
        }
    }

    /// Marks the catalog as complete if it has the records of enough voters.
    ///
    /// Everything that this server acknowledged before it lost its catalog is on the disks of a
    /// majority. So either of these conditions is enough:
    ///
    /// - It has caught up with more than `voters - majority` complete voters. Every majority that
    ///   included this server also includes one of these.
    /// - It has caught up with one complete server, and has the records of all voters, complete or
    ///   not. It does not wait for the `lost` voters (down and removed), because they stay in the
    ///   voter set until this server votes.
    pub(super) fn check_completeness(&mut self, config: &Config, lost: &[ServerHash]) {
        let me = config.servers.with_id(&self.local.id).map(|at| config.servers.hash_at(at));
        let voters = match &self.agreement.agreed_voters {
            Some(agreed) => agreed.voters.clone(),
            None => config.voters.iter().map(|voter| config.servers.hash_at(*voter)).collect(),
        };

        let Completeness { sources, matching_incomplete, .. } = &self.completeness;
        let synced = voters.iter().filter(|voter| sources.contains(voter)).count();
        // With 5 voters, a majority is this server and 2 of the 4 others. Any 3 of those 4 include
        // one of the 2.
        let overlaps_every_majority = if voters.len() > 1 && me.is_some_and(|me| voters.contains(&me)) {
            synced > voters.len() - quorum::majority(voters.len())
        } else {
            // This server was in no majority, or was one by itself.
            !sources.is_empty()
        };
        let is_accounted_for = |voter: &ServerHash| {
            Some(*voter) == me
                || sources.contains(voter)
                || matching_incomplete.contains(voter)
                || lost.contains(voter)
        };

        if overlaps_every_majority || (!sources.is_empty() && voters.iter().all(is_accounted_for)) {
            self.completeness.sources.clear();
            self.set_complete(true);
        }
    }

    /// Sets whether the catalog is complete, and so counts towards a majority. This is persisted,
    /// or a restart would look like the loss of the disk.
    pub(crate) fn set_complete(&mut self, complete: bool) {
        if self.catalog.is_complete() != complete {
            self.catalog.set_complete(complete);
            self.completeness.request_write();
        }
    }

    /// Returns the stamp counter up to which this catalog is known to miss no edit. If another
    /// server's floor is higher, this catalog may have missed a removal.
    ///
    /// Until this node has caught up with another server, only the counter that it had on disk at
    /// its start is certain. Receiving a newer record does not show that the ones before it have
    /// arrived.
    pub(super) const fn gapless_count(&self) -> u64 {
        if self.completeness.has_caught_up { self.catalog.count() } else { self.completeness.count_at_start }
    }

    /// Purges the records up to another catalog's `floor` whose keys are not among `theirs`, the
    /// keys of that complete catalog. These entries were removed while this server was away.
    pub(super) fn purge_removed(&mut self, floor: u64, theirs: &BTreeSet<CatalogKey>) {
        let mut removed: Vec<_> = self
            .catalog
            .records()
            .filter(|(key, record)| record.stamp.count <= floor && !theirs.contains(*key))
            .map(|(key, _)| key.clone())
            .collect();
        self.keep_own_entry(&mut removed, floor);
        if removed.is_empty() {
            return;
        }

        for key in &removed {
            self.catalog.purge(key, floor);
        }
        self.applier.outdate(removed);

        // The disk still has these records, and no change may be queued to cause a write.
        self.store.request_compaction();
        self.completeness.request_write();
        // The running config has to follow too, at the latest when the current pull has ended.
        self.applier.request(ApplyUrgency::AfterPull);
    }
}
