//! Merges the catalog of an unknown sender, for a server that does not know the members of its
//! cluster: it lost its state dir, or they were replaced while it was away. It would refuse their
//! pings, and bootstrap a second cluster or ask for `--force`.
//!
//! 1. A datagram of an unknown sender that has the cluster's key begins a `Fetch` at its address.
//! 2. If the two catalogs together name both servers, the fetched one is merged. Otherwise one of
//!    the two servers was removed, and the address is ignored for a minute.
//!
//! Members ping a missing server about every two seconds, so these steps end while a voter that has
//! just started still grants no leases (rule R4). The datagram may be a replay from any address. To
//! rule out amplification, this server never sends more bytes of first requests than it has
//! received from unknown senders.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Map;

use super::errands::Errand;
use crate::base::coverage::reached;
use crate::base::id::{ServerHash, ShortId};
use crate::catalog::{Catalog, CatalogDigest, CatalogKey, CatalogRecord};
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::{Replica, ReplicaManager};
use crate::wire::filter::sender_of;
use crate::wire::join::FIRST_PAGE_REQUEST_LEN;

/// Time after its start for which a server that is alone waits for pings before it admits others.
const FOUNDING_DELAY: Duration = Duration::from_secs(3);
/// Time for which the address of a removed server is not asked again.
const REMOVED_SENDER_TTL: Duration = Duration::from_secs(60);
/// Number of addresses that are asked at once.
const MAX_FETCHES: usize = 8;

#[derive(Default)]
pub(super) struct MergeState {
    /// Bytes that unknown senders have sent since the last request, up to the length of a request.
    /// One ping may be shorter than that.
    received_bytes: usize,
    /// The highest floor of the fetched catalogs that left this server's catalog incomplete.
    /// `verify_merge` fetches again if a member reports a higher one.
    floor: Option<u64>,
}

impl ReplicaManager {
    /// Handles a datagram with a valid header MAC whose sender is not in the config.
    pub(crate) fn on_unknown_sender(&mut self, base: &mut LowerLayers, from: SocketAddr, data: &[u8]) {
        // In a large cluster with a quorum, the sender has most likely just joined, and the regular
        // exchange of catalogs with the other members brings its entry.
        if base.cx.is_large_cluster() && base.members.has_quorum {
            reached!("large library cluster: an unknown sender was not asked");
            return;
        }

        if self.replica_if_recovering(base).is_none() {
            return;
        }
        let Some(head) = data.first_chunk() else { return };

        let received = (self.readmission.merges.received_bytes + data.len()).min(FIRST_PAGE_REQUEST_LEN);
        let is_spent = received == FIRST_PAGE_REQUEST_LEN && self.fetch(&mut base.cx, from, sender_of(head));
        self.readmission.merges.received_bytes = if is_spent { 0 } else { received };
    }

    /// Asks an address for its catalog, unless that was done recently. Returns true if it did.
    fn fetch(&mut self, cx: &mut Ctx, from: SocketAddr, sender: ShortId) -> bool {
        // Most unknown senders of a large cluster have just joined it, and have the same catalog.
        let limit = if cx.is_large_cluster() { 1 } else { MAX_FETCHES };
        let errands = &mut self.readmission.errands;

        let has_room = errands.has_room_for(from, limit, cx.now);
        if has_room {
            errands.begin(cx, from, Errand::Fetch(sender), &Map::new());
        }
        has_room
    }

    /// Returns the replica if it may lack members: its disk may have been lost, or the members that
    /// it knows and reaches are no quorum.
    fn replica_if_recovering(&self, base: &LowerLayers) -> Option<&Replica> {
        let replica = &self.replica;
        if base.cx.is_federation || base.members.leaving.is_some() || !self.shares_catalog() {
            return None;
        }

        // A catalog that was empty at the start suggests a lost disk, unless this server has a
        // config for joining and has just bootstrapped a cluster. If such a new cluster meets
        // another one, one of the two *yields*: its members join the other cluster (rule V18), and
        // the catalogs are not merged here.
        let has_bootstrapped = replica.local.joins && base.cx.voting.set().is_some();
        let may_be_lost = (replica.completeness.was_blank_at_start() && !has_bootstrapped)
            || !replica.catalog.is_complete();
        (may_be_lost || !base.members.has_quorum).then_some(replica)
    }

    /// Handles the catalog of the unknown sender at `from`.
    pub(super) fn on_fetched(
        &mut self,
        base: &mut LowerLayers,
        from: SocketAddr,
        short_id: ShortId,
        theirs: &Catalog,
    ) {
        let (cx, replica) = (&base.cx, &self.replica);
        // The sender is looked up in its own catalog, because this node's config may give it
        // another short id.
        let sender = server_with_short_id(theirs, short_id);
        // The entries that are being stored may name the sender, or remove it.
        let is_undecided =
            replica.is_busy() && sender.as_ref().is_none_or(|id| cx.config.servers.with_id(id).is_none());

        if is_undecided || self.has_yielded() {
            self.readmission.errands.ignore_until(from, cx.now);
        } else if let Some(sender) = sender.filter(|sender| replica.shares_cluster_with(sender, theirs)) {
            self.merge_fetched(base, &sender, theirs);
        } else {
            self.readmission.errands.ignore_until(from, cx.now + REMOVED_SENDER_TTL);
        }
    }

    /// Stores the records of a member's catalog that this server lacks. If this server's catalog is
    /// marked as incomplete here, the regular comparison with the voters makes it complete later.
    fn merge_fetched(&mut self, base: &mut LowerLayers, sender: &str, theirs: &Catalog) {
        let replica = &mut self.replica;

        // The catalog becomes incomplete if it is blank, or if the sender has purged removals that
        // this server may never have seen (its floor is above `gapless_count`). Otherwise this
        // server has only missed a join, and a complete catalog stays complete.
        let is_blank = replica.completeness.was_blank_at_start() && !replica.completeness.has_caught_up();
        if is_blank || !replica.catalog.is_complete() || theirs.floor() > replica.gapless_count() {
            replica.set_complete(false);
            let merges = &mut self.readmission.merges;
            merges.floor = merges.floor.max(Some(theirs.floor()));
            if theirs.is_complete() {
                let their_keys = theirs.records().map(|(key, _)| key.clone()).collect();
                replica.purge_removed(theirs.floor(), &their_keys);
            }
        }

        // A catalog also contains the config file on which its edits build. The newer file wins.
        if theirs.file().rank() > replica.catalog.file().rank() {
            replica.queued.file = Some((theirs.file().localized(&replica.local), ServerHash::of(sender)));
        }
        let new = theirs.records().filter(|(key, record)| replica.catalog.wants(key, record));
        replica.queued.entries.extend(new.map(|(key, record)| (key.clone(), record.clone())));
        self.write_next(base);
    }

    /// Returns whether this server is alone, but may be about to find its cluster. If it admitted
    /// a server now, its list of voters would replace that of the cluster.
    pub(in crate::node::replica) fn may_still_find_cluster(&self, base: &LowerLayers) -> bool {
        let is_alone = self.adoption.wanted.servers.len() == 1;
        // A server that has caught up with another server's complete catalog has found its cluster.
        if !is_alone
            || self.replica_if_recovering(base).is_none_or(|replica| replica.completeness.has_caught_up())
        {
            return false;
        }

        // If some bytes were received, a short ping has come, and it takes a second one to start a
        // fetch.
        let has_first_ping = self.readmission.merges.received_bytes > 0;
        let delay = if has_first_ping { 2 * FOUNDING_DELAY } else { FOUNDING_DELAY };
        base.cx.now.since(base.cx.started) < delay || self.readmission.errands.is_any_promising(base.cx.now)
    }

    /// Fetches the catalog of a member whose floor is higher than that of the merged catalog. That
    /// may have come from a removed server, and have entries that were removed since.
    pub(crate) fn verify_merge(&mut self, cx: &mut Ctx, server: usize, theirs: CatalogDigest) {
        let is_ahead = self.readmission.merges.floor.is_some_and(|floor| theirs.floor > floor);
        if is_ahead && theirs.complete && !self.replica.catalog.is_complete() {
            self.fetch(cx, cx.addr_of(server), cx.short_of(server));
        }
    }
}

impl Replica {
    /// Returns whether another catalog names this server, and a merge with it would name its
    /// sender.
    fn shares_cluster_with(&self, sender: &str, theirs: &Catalog) -> bool {
        let is_server = |(key, _): &(&CatalogKey, &CatalogRecord)| matches!(key, CatalogKey::Server(_));

        // Only the servers matter, and a copy of all items would take long.
        let mut merged = Catalog::new(self.catalog.file().clone());
        merged.raise_floor(self.catalog.floor());
        for (key, record) in self.catalog.records().filter(is_server) {
            merged.merge_from_snapshot(key.clone(), record.clone());
        }

        merged.merge_file(theirs.file());
        for (key, record) in theirs.records().filter(is_server) {
            merged.merge(key.clone(), record.clone());
        }

        let me = CatalogKey::Server(self.local.id.clone());
        let sender = CatalogKey::Server(sender.into());
        theirs.value(&me).is_some() && merged.value(&me).is_some() && merged.value(&sender).is_some()
    }
}

/// Returns the id of the server that has a short id in a catalog.
fn server_with_short_id(catalog: &Catalog, short: ShortId) -> Option<String> {
    let mut ids = catalog.server_ids();
    let shorts = ShortId::of_all(ids.iter().map(String::as_str));
    let at = shorts.iter().position(|other| *other == short)?;
    Some(ids.swap_remove(at))
}
