//! Anti-entropy between the replicas of the catalog.
//!
//! Servers send each other digests of their catalogs. If a digest differs, `on_catalog_digest`
//! schedules a *pull* of the sender's records. The submodule `pull` runs it, and `page` answers it.
//!
//! A digest also shows whether this catalog has missed a removal. A tombstone is purged once all
//! known servers have it. A catalog is *complete* if it is known to contain every acknowledged
//! edit.
//!
//! For example, this server was restored from a snapshot that has an item with the counter 5. The
//! item was removed at counter 8. The other catalog has the floor 10, so it has neither the item
//! nor the tombstone, and an ordinary pull does not reveal the removal. A *full sync* pulls all
//! records instead. If the other catalog is complete and lacks the item, the item was removed.

mod page;
mod peers;
mod pull;

use std::cmp::Ordering;

use rand::seq::IndexedRandom;

pub(super) use self::peers::PeerCatalogs;
pub(super) use self::pull::{FullSyncProgress, PullSchedule};
use crate::base::event::Event;
use crate::base::id::ServerHash;
use crate::catalog::CatalogDigest;
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::{Replica, ReplicaManager};
use crate::wire::message::Message;

/// How many random members a server tells of a batch that spreads by rumor.
const RUMOR_FANOUT: usize = 3;

/// How the digest of another server compares with this server's catalog.
struct DigestComparison {
    peer: ServerHash,
    own: CatalogDigest,
    theirs: CatalogDigest,
    has_same_records: bool,
    /// True if the other server's config file replaces this server's.
    prefers_their_file: bool,
    /// True if the config files have one version, and the other server's does not win.
    has_same_version: bool,
    /// True if a pull between exactly these records has brought nothing new before.
    was_fruitless: bool,
}

impl DigestComparison {
    const fn is_identical(&self) -> bool {
        self.has_same_records && self.has_same_version && self.own.file == self.theirs.file
    }
}

impl ReplicaManager {
    /// Compares another server's catalog with this one, and asks for its records if they differ.
    pub(crate) fn on_catalog_digest(&mut self, base: &mut LowerLayers, server: usize, theirs: CatalogDigest) {
        // If this server or the sender has moved to another address, an edit records that.
        self.record_address_changes(base, server);
        self.end_participation(base);
        self.publish_priority(base);

        let peer = base.cx.hash_of(server);
        let replica = &mut self.replica;
        let comparison = replica.compare_digest(peer, theirs);
        let is_new_conflict = replica.update_file_conflict(&comparison);
        // `adoption.wanted` is the newest config, even if the node does not run it yet.
        replica.update_completeness(peer, theirs, self.adoption.wanted.servers.len());
        if theirs.floor > comparison.own.floor {
            replica.on_higher_floor(&comparison);
        }
        let should_pull = replica.should_pull(&comparison);

        replica.update_sync_state(&comparison);
        if comparison.has_same_records && comparison.has_same_version {
            self.purge_tombstones(base);
        }

        let replica = &mut self.replica;
        // A catalog also becomes complete by pulling from enough voters. The number of voters may
        // have gone down since the last pull, so the earlier pulls may be enough now.
        if !replica.catalog.is_complete() {
            replica.check_completeness(&self.adoption.wanted, &lost_voters(base));
        }

        let must_catch_up = !replica.catalog.is_complete() && theirs.complete;
        if must_catch_up {
            replica.schedule_catch_up(base);
        }
        if should_pull {
            replica.pulls.schedule_soon(peer, base.cx.now);
        }
        if must_catch_up || should_pull {
            self.drive_pull(base);
            self.schedule_catalog_timer(base);
        }

        if !comparison.has_same_records {
            self.act_on_withheld_removal(base, server);
        }
        if is_new_conflict {
            self.on_file_conflict(base, server, theirs.version);
        }
        if comparison.is_identical() && theirs.complete {
            // The sender has stored this catalog. If it is new, it may now get items.
            self.schedule_rebalance(base);
        }
        if self.replica.completeness.is_unsaved() {
            self.write_next(base);
        }
    }

    /// Handles a different config file of the same version. That is normal for a server that has
    /// started without state, and the catalog timer begins to settle it (see `prefers_file`). In
    /// the library and in a federation, the conflict is reported.
    fn on_file_conflict(&mut self, base: &mut LowerLayers, server: usize, version: u64) {
        let replica = &mut self.replica;
        if replica.local.has_operator_file() {
            self.schedule_catalog_timer(base);
        } else {
            replica.peers.on_file_conflict();
            base.cx.event(Event::CatalogConflict { server, version });
        }
    }

    /// Returns the digest as a message, if the catalog is shared with the other servers.
    pub(crate) fn digest_message(&self) -> Option<Message> {
        self.shares_catalog().then(|| Message::Catalog(self.catalog_digest()))
    }

    /// Sends the digest to all servers that are up, unless the cluster is too large for that.
    pub(crate) fn broadcast_digest(&mut self, base: &mut LowerLayers) {
        let Some(digest) = self.digest_message() else { return };

        // A large cluster is no full mesh. There the digest is piggybacked on the gossip, and is
        // sent directly only to a few voters, which must hear from all servers to purge tombstones.
        let servers = if base.members.is_full_mesh(&base.cx) {
            base.members.up_others(&base.cx)
        } else {
            self.tombstone_collectors(base)
        };
        for server in servers {
            base.cx.send(server, &digest);
        }
    }

    /// Sends the digest to a few members, which then pull what they lack and do the same.
    pub(super) fn spread_rumor(&self, base: &mut LowerLayers) {
        let Some(digest) = self.digest_message() else { return };
        let servers = base.members.up_others(&base.cx);

        // The next server by position is always told, since random choices would leave some out.
        let next = servers.iter().find(|server| **server > base.cx.config.me).or(servers.first());
        let random: Vec<_> = servers.sample(&mut base.cx.rng, RUMOR_FANOUT).collect();
        for server in next.into_iter().chain(random) {
            base.cx.send(*server, &digest);
        }
    }

    /// Handles the restart of a server. It may have lost its disk, so no tombstone is purged until
    /// it has sent its digest.
    pub(crate) fn clear_in_sync(&mut self, cx: &Ctx, server: usize) {
        self.replica.peers.on_restart(cx.hash_of(server));
    }
}

impl Replica {
    fn compare_digest(&self, peer: ServerHash, theirs: CatalogDigest) -> DigestComparison {
        let own = self.catalog.digest();
        // Files are ranked by version, and then a file beats no file, whose hash is zero.
        let their_rank = (theirs.version, theirs.file != 0);
        let prefers_their_file = self.prefers_file(their_rank, theirs.file);

        DigestComparison {
            peer,
            own,
            theirs,
            has_same_records: own.records == theirs.records,
            prefers_their_file,
            has_same_version: their_rank == self.catalog.file().rank() && !prefers_their_file,
            was_fruitless: self.pulls.fruitless.get(&peer) == Some(&(own.records, theirs.records)),
        }
    }

    /// Returns whether another server's config file replaces this server's file in the catalog.
    ///
    /// The higher version wins, which only a server of 0.1.5 can have raised. Between two files of
    /// one version, the one that has been in use longer wins. In the library, the two come from two
    /// bootstraps and nobody could edit them, so their hashes decide.
    pub(super) fn prefers_file(&self, rank: (u64, bool), hash: u64) -> bool {
        let own = self.catalog.file();
        match rank.cmp(&own.rank()) {
            Ordering::Equal if self.local.library.is_some() => hash > own.hash,
            Ordering::Equal => self.local.has_operator_file() && self.catalog.prefers_base(hash, &self.local),
            order => order.is_gt(),
        }
    }

    /// Records whether the other server has a different config file of the same version. Returns
    /// true if it has, and that was not known.
    fn update_file_conflict(&mut self, comparison: &DigestComparison) -> bool {
        let DigestComparison { peer, own, theirs, has_same_version, .. } = *comparison;
        if has_same_version && own.file != theirs.file {
            return self.catalog.record_file_conflict(peer, theirs.file);
        }
        self.catalog.clear_file_conflict(peer);
        false
    }

    /// Adopts the higher floor of another catalog, or asks for the full sync that must come first.
    ///
    /// A server raises its floor when all servers that it knows have the same records. That says
    /// nothing about a server that it had removed or did not know yet. Such a server cannot tell
    /// from its own counter whether it has missed a tombstone, because any new stamp raises the
    /// counter. So a higher floor is adopted only if the records are then the same as the other
    /// server's, or after a full sync.
    fn on_higher_floor(&mut self, comparison: &DigestComparison) {
        let DigestComparison { theirs, has_same_records, was_fruitless, .. } = *comparison;
        if !has_same_records && !self.catalog.has_history_up_to(theirs.floor) {
            // This catalog has nothing from before the other floor, so it was created later, after
            // a majority had lost its disks. It lacks the older entries.
            self.set_complete(false);
        }
        if self.is_busy() {
            // The records are about to change.
            return;
        }

        let is_complete = self.catalog.is_complete();
        // `records_hash_at` gives the hash that the records would have after a purge up to that
        // floor. If it matches, the catalogs differ only by tombstones that the other server has
        // purged.
        if is_complete && (has_same_records || self.catalog.records_hash_at(theirs.floor) == theirs.records) {
            self.catalog.raise_floor(theirs.floor);
        } else if theirs.complete && (was_fruitless || !is_complete) {
            // A complete catalog tries an ordinary pull first. If that has brought nothing, the
            // difference may be a missed removal.
            self.pulls.needs_full_sync = true;
        }
    }

    /// Returns whether to pull from the other server: for its winning file, for a full sync, for
    /// records that may be new, or for a conflicting file, whose differences the operator is shown.
    fn should_pull(&self, comparison: &DigestComparison) -> bool {
        comparison.prefers_their_file
            || (self.pulls.needs_full_sync && comparison.theirs.complete)
            || (!comparison.has_same_records && !comparison.was_fruitless)
            || self.catalog.should_fetch_file_of(comparison.peer)
    }

    /// Records whether the other server has the same catalog. Tombstones are purged only when all
    /// servers have.
    fn update_sync_state(&mut self, comparison: &DigestComparison) {
        let peer = comparison.peer;
        if comparison.has_same_records && comparison.has_same_version {
            self.peers.on_same_records(peer, comparison.is_identical());
            self.pulls.scheduled.remove(&peer);
            self.pulls.unmergeable.remove(&peer);
        } else if !comparison.has_same_records || comparison.prefers_their_file {
            self.peers.on_difference(peer);
        }
    }

    /// Schedules pulls from the servers that are up, or only from the voters of a large cluster. A
    /// server that lost its catalog must sync with many, so it does not wait for their digests.
    fn schedule_catch_up(&mut self, base: &LowerLayers) {
        let cx = &base.cx;
        for server in base.members.up_others(cx) {
            let peer = cx.hash_of(server);
            let is_source = !cx.is_large_cluster() || cx.config.voters.contains(&server);
            if is_source && !self.completeness.has_caught_up_with(peer) {
                self.pulls.schedule_soon(peer, cx.now);
            }
        }
    }
}

/// Returns the other voters that were removed from the config and are gone. An incomplete catalog
/// does not wait for their records.
fn lost_voters(base: &LowerLayers) -> Vec<ServerHash> {
    let servers = &base.cx.config.servers;
    let lost = base.cx.other_voters().filter(|voter| servers[*voter].retired && base.members.is_gone(*voter));
    lost.map(|voter| servers.hash_at(voter)).collect()
}

/// Returns whether a batch of so many entries is passed on from member to member. Its author would
/// be busy for longer than its lease if it sent the batch to all.
pub(super) fn is_spread_by_rumor(cx: &Ctx, entries: usize) -> bool {
    cx.is_large_cluster() && entries * cx.config.servers.len() > cx.scale.pushed_entries()
}
