//! Anti-entropy between the replicas of the catalog, the cluster's replicated config. It repairs
//! whatever a push of new entries has missed:
//!
//! 1. Servers send each other *digests*, hashes of their catalogs (`on_catalog_digest`).
//! 2. If a digest differs, the receiver schedules a *pull* from the sender (`drive_pull`). Its
//!    request has a checksum for each *bucket*, a fixed share of the keys.
//! 3. The other server answers by stream with the records of the differing buckets, one page for
//!    each request (`build_page`).
//! 4. The receiver queues the new records for its disk (`on_exchange_reply`).
//!
//! A removal leaves a *tombstone*. The *floor* is the stamp counter up to which a catalog has
//! purged its tombstones. A *complete* catalog is known to contain every acknowledged edit, so a
//! record below its floor that it lacks was removed. A *full sync* pulls all records, to find those
//! removals.
//!
//! A server raises its floor when all servers that it knows have the same records. That says
//! nothing about a server that it had removed or did not know yet. Such a server cannot tell from
//! its own counter whether it has missed a tombstone, because any new stamp raises the counter. So
//! a server adopts a higher floor only if its records are then the same as the other server's, or
//! after a full sync.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::seq::IndexedRandom;

use crate::base::event::Event;
use crate::base::id::ServerHash;
use crate::base::time::Time;
use crate::base::{limits, quorum};
use crate::catalog::disk::size_of_entry;
use crate::catalog::{
    BUCKETS, Catalog, CatalogDigest, CatalogEntry, CatalogKey, FileLayer, LocalSettings, bucket,
};
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::{Replica, ReplicaManager};
use crate::wire::message::{CatalogExchange, EntriesPush, Message};

/// Time after which an unanswered pull request is sent again.
const PULL_TIMEOUT: Duration = Duration::from_millis(1500);

/// Number of times that a pull request is sent.
const MAX_PULL_ATTEMPTS: u32 = 4;

/// Pause before a pull begins.
const PULL_DELAY: Duration = Duration::from_millis(30);

/// Pause before the records are pulled again that could not be stored.
const FAILED_WRITE_PULL_DELAY: Duration = Duration::from_secs(5);

/// Longest time that a pull waits for the disk.
const PULL_DISK_BUSY_DELAY: Duration = Duration::from_secs(1);

/// Shortest pause between the beginnings of two pulls, and what each server of a large cluster adds
/// to it.
const MIN_PULL_INTERVAL: Duration = Duration::from_millis(20);
const PER_SERVER_PULL_INTERVAL: Duration = Duration::from_micros(500);

/// Up to this product of entries and servers, the author of a batch pushes it to all.
const MAX_PUSHED_ENTRIES: usize = 20_000;

/// How many random members a server tells of a batch that spreads by rumor.
const RUMOR_FANOUT: usize = 3;

/// Returns whether a batch of so many entries is passed on from member to member. Its author would
/// be busy for longer than its lease if it sent the batch to all.
pub(super) fn is_spread_by_rumor(cx: &Ctx, entries: usize) -> bool {
    cx.is_large_cluster() && entries * cx.config.servers.len() > MAX_PUSHED_ENTRIES
}

/// The bucket and key after which a page begins; none for the first page.
type PageCursor = Option<(u16, Option<CatalogKey>)>;

/// The pulls that are under way or due.
#[derive(Default)]
pub(crate) struct PullSchedule {
    in_flight: Option<PullRequest>,
    /// When the last pull began.
    last_started: Option<Time>,
    /// The earliest time for the next one.
    next_start: Time,
    /// Servers to compare with, and when.
    scheduled: BTreeMap<ServerHash, Time>,
    /// Servers whose last pull brought no new record, with the hashes of the records here and
    /// there. They are not pulled from again until a hash changes: a tombstone that only one side
    /// has purged remains a difference until both may purge it.
    fruitless: BTreeMap<ServerHash, (u64, u64)>,
    /// True if pulls fetch all records, because this catalog is stale and may have some that were
    /// removed.
    needs_full_sync: bool,
    /// The number of requests so far.
    request_count: u64,
    /// For each server, an entry that it has and that cannot be merged here, because it is older
    /// than the floor.
    pub(super) unmergeable: BTreeMap<ServerHash, CatalogKey>,
}

/// A request that waits for its answer.
struct PullRequest {
    server: ServerHash,
    /// The request id ([`CatalogExchange::asker`]). Nothing else shows whether a response is a
    /// difference or a full list, and which page of it.
    id: u64,
    after: PageCursor,
    /// Present if the pull fetches all records.
    full: Option<FullSyncProgress>,
    /// When the first page was asked for.
    began: Time,
    retry_at: Time,
    tries: u32,
}

/// The keys received so far in a full sync.
pub(super) struct FullSyncProgress {
    pub(super) keys: BTreeSet<CatalogKey>,
    /// The lowest floor of these pages; zero if one came from an incomplete catalog.
    pub(super) floor: u64,
}

impl PullSchedule {
    /// Returns when the next request is due. While the disk is busy, a new pull waits, because it
    /// would bring the same records again.
    pub(crate) fn due(&self, busy: bool) -> Option<Time> {
        match &self.in_flight {
            Some(request) => Some(request.retry_at),
            None => {
                let first = self.scheduled.values().min().map(|at| *at + disk_busy_delay(busy))?;
                Some(first.max(self.next_start))
            }
        }
    }

    /// Schedules a pull from a server, unless one is scheduled or under way.
    pub(super) fn schedule(&mut self, server: ServerHash, now: Time) {
        if self.in_flight.as_ref().is_none_or(|request| request.server != server) {
            self.schedule_soon(server, now);
        }
    }

    /// Schedules a pull from a server, unless one is scheduled. It waits a moment, because the
    /// difference may already be on its way.
    fn schedule_soon(&mut self, server: ServerHash, now: Time) {
        self.scheduled.entry(server).or_insert(now + PULL_DELAY);
    }

    /// Gives up the pull that is under way, and schedules others from the voters. A digest would
    /// start one too, but few may come to a server that lacks the newer members.
    pub(super) fn retry_after_failed_write(&mut self, cx: &Ctx) {
        self.in_flight = None;
        for voter in cx.other_voters() {
            self.scheduled.entry(cx.hash_of(voter)).or_insert(cx.now + FAILED_WRITE_PULL_DELAY);
        }
    }

    /// Returns whether a pull has received some pages and waits for more.
    pub(crate) fn is_between_pages(&self) -> bool {
        self.in_flight.as_ref().is_some_and(|request| request.after.is_some())
    }
}

/// Returns the shortest pause between two pulls. While many servers join, nearly every digest
/// differs.
fn pull_interval(cx: &Ctx) -> Duration {
    let servers = if cx.is_large_cluster() { cx.config.servers.len() as u32 } else { 0 };
    MIN_PULL_INTERVAL + PER_SERVER_PULL_INTERVAL * servers
}

/// Returns how long a pull waits for the disk.
const fn disk_busy_delay(busy: bool) -> Duration {
    if busy { PULL_DISK_BUSY_DELAY } else { Duration::ZERO }
}

/// Returns the other voters that were removed and are gone.
fn lost_voters(base: &LowerLayers) -> Vec<ServerHash> {
    let servers = &base.cx.config.servers;
    let lost = base.cx.other_voters().filter(|voter| servers[*voter].retired && base.members.is_gone(*voter));
    lost.map(|voter| servers.hash_at(voter)).collect()
}

impl ReplicaManager {
    /// Returns the digest as a message; none in a node that has no catalog to offer.
    pub(crate) fn digest_message(&self) -> Option<Message> {
        if self.is_replaced() {
            return None;
        }
        self.catalog_digest().map(Message::Catalog)
    }

    /// Sends the digest to all servers that are up, unless the cluster is too large for that.
    pub(crate) fn broadcast_digest(&mut self, base: &mut LowerLayers) {
        let Some(digest) = self.digest_message() else { return };

        // In a large cluster, it is piggybacked on the state digests.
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

    /// Compares another server's catalog with this one, and asks for its records if they differ.
    pub(crate) fn on_catalog_digest(&mut self, base: &mut LowerLayers, server: usize, theirs: CatalogDigest) {
        self.record_address_changes(base, server);
        if base.members.has_quorum && self.catalog_digest().is_some_and(|own| own.records == theirs.records) {
            self.set_missed_recovery(false);
        }

        let peer = base.cx.hash_of(server);
        let Some(replica) = &mut self.replica else { return };
        let own = replica.catalog.digest();
        let their_rank = (theirs.version, theirs.file != 0);
        let prefers_their_file = replica.prefers_file(their_rank, theirs.file);
        // Of two files with one version, the other server's may win. That counts as another
        // version.
        let is_same_version = their_rank == replica.catalog.file().rank() && !prefers_their_file;
        let has_same_records = own.records == theirs.records;

        let is_new_conflict = if is_same_version && own.file != theirs.file {
            replica.catalog.record_file_conflict(peer, theirs.file)
        } else {
            replica.catalog.clear_file_conflict(peer);
            false
        };

        replica.update_completeness(peer, own, theirs, self.adoption.wanted.servers.len());
        let was_fruitless = replica.pulls.fruitless.get(&peer) == Some(&(own.records, theirs.records));
        if theirs.floor > own.floor {
            replica.on_higher_floor(theirs, has_same_records, was_fruitless);
        }
        let should_pull = prefers_their_file
            || (replica.pulls.needs_full_sync && theirs.complete)
            || (!has_same_records && !was_fruitless)
            || replica.catalog.should_fetch_file_of(peer);

        let mut has_stored_catalog = false;
        if has_same_records && is_same_version {
            replica.out_of_sync.remove(&peer);
            replica.pulls.scheduled.remove(&peer);
            replica.pulls.unmergeable.remove(&peer);
            if own.file == theirs.file {
                replica.in_sync.insert(peer);
                has_stored_catalog = theirs.complete;
            }
            self.purge_tombstones(base);
        } else if !has_same_records || prefers_their_file {
            replica.out_of_sync.insert(peer);
        }

        let Some(replica) = &mut self.replica else { return };
        // The number of voters may have gone down since the last pull.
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

        if is_new_conflict {
            self.on_file_conflict(base, server, theirs.version);
        }
        if has_stored_catalog {
            self.schedule_promotion(base, server);
            self.schedule_rebalance(base);
        }
        if self.replica.as_ref().is_some_and(|replica| replica.completeness_unsaved) {
            self.write_next(base);
        }
    }

    /// Handles another file of the same version. Where files are merged, that is normal for a
    /// server without state, and ends by itself.
    fn on_file_conflict(&mut self, base: &mut LowerLayers, server: usize, version: u64) {
        let Some(replica) = &mut self.replica else { return };
        if replica.local.merges || (replica.local.joins && replica.catalog.merges_files()) {
            self.schedule_catalog_timer(base);
        } else {
            replica.conflict_count += 1;
            base.cx.event(Event::CatalogConflict { server, version });
        }
    }

    /// Handles the restart of a server. It may have lost its disk, so no tombstone is purged until
    /// it has sent its digest.
    pub(crate) fn clear_in_sync(&mut self, cx: &Ctx, server: usize) {
        if let Some(replica) = &mut self.replica {
            replica.in_sync.remove(&cx.hash_of(server));
        }
    }

    /// Starts the next pull or retransmits the current request, if that is due.
    pub(crate) fn drive_pull(&mut self, base: &mut LowerLayers) {
        let Some(replica) = &mut self.replica else { return };
        let delay = disk_busy_delay(replica.is_busy());
        let pulls = &mut replica.pulls;
        let position_if_up = |peer| base.cx.server_with(peer).filter(|at| base.members.view.is_up(*at));

        if let Some(request) = &mut pulls.in_flight {
            if base.cx.now < request.retry_at {
                return;
            }
            if let Some(server) = position_if_up(request.server)
                && request.tries < MAX_PULL_ATTEMPTS
            {
                return self.send_pull(base, server);
            }
            // The next digest of that server shows whether a difference is left.
            pulls.scheduled.remove(&request.server);
            pulls.in_flight = None;
        }

        // The longest wait comes first, because some servers may differ again and again.
        let due = pulls.scheduled.iter().filter(|(_, at)| **at + delay <= base.cx.now);
        let Some((&peer, _)) = due.min_by_key(|(_, at)| **at) else { return };
        if base.cx.now < pulls.next_start {
            return;
        }

        pulls.scheduled.remove(&peer);
        if base.cx.is_large_cluster() && replica.catalog.is_complete() {
            // Most servers have the same news, so one pull replaces all that are scheduled. The
            // next digests show what is left.
            pulls.scheduled.clear();
        }
        pulls.last_started = Some(base.cx.now);
        pulls.next_start = base.cx.now + pull_interval(&base.cx);

        if let Some(server) = position_if_up(peer) {
            let full =
                pulls.needs_full_sync.then(|| FullSyncProgress { keys: BTreeSet::new(), floor: u64::MAX });
            self.pull(base, server, None, full);
        }
    }

    /// Asks a server for the page after this bucket and key: of all its records if `full` is some,
    /// otherwise of those that differ.
    fn pull(
        &mut self,
        base: &mut LowerLayers,
        server: usize,
        after: PageCursor,
        full: Option<FullSyncProgress>,
    ) {
        let Some(Replica { pulls, .. }) = &mut self.replica else { return };
        debug_assert!(pulls.in_flight.is_none(), "only one pull may be in flight");

        pulls.request_count += 1;
        let began = pulls.last_started.unwrap_or_default();
        // The session is random, so no response to an earlier run matches.
        let id = base.cx.channel.seals.session().wrapping_add(pulls.request_count);
        let peer = base.cx.hash_of(server);
        pulls.in_flight =
            Some(PullRequest { server: peer, id, after, full, began, retry_at: base.cx.now, tries: 0 });
        self.send_pull(base, server);
    }

    /// Sends the request that waits for its answer.
    fn send_pull(&mut self, base: &mut LowerLayers, server: usize) {
        let Some(replica) = &mut self.replica else { return };
        let Some(request) = &mut replica.pulls.in_flight else { return };

        let timeout = PULL_TIMEOUT * base.members.overload_factor(&base.cx);
        request.retry_at = base.cx.now + timeout.min(limits::STREAM_TIMEOUT);
        request.tries += 1;

        let mut exchange = CatalogExchange::question(&replica.catalog, request.after.clone());
        exchange.asker = request.id;
        if request.full.is_some() {
            // Compared with nothing, every record differs.
            exchange.sums.fill(0);
        }
        base.cx.send_long_request(server, &Message::Exchange(exchange), true);
        self.schedule_catalog_timer(base);
    }

    /// Answers a pull request with a page of records. The same message also carries a push that is
    /// too long for a datagram, in which case `exchange.push` is not zero.
    pub(crate) fn on_exchange_request(
        &mut self,
        base: &mut LowerLayers,
        conn: u64,
        server: usize,
        exchange: CatalogExchange,
    ) {
        if exchange.push > 0 {
            let entries = EntriesPush { push: exchange.push, entries: exchange.entries };
            return self.on_entries(base, server, entries);
        }

        let Some(replica) = &self.replica else { return };
        if exchange.sums.len() != BUCKETS {
            return;
        }

        let page = replica.build_page(&exchange);
        let is_far_behind = is_spread_by_rumor(&base.cx, page.entries.len());
        base.cx.send_long_response(conn, server, &Message::Exchange(page));

        // A request also carries the requester's digest. That digest is ignored if the requester is
        // far behind, because a pull in return would bring most of its catalog. The requester sends
        // a new digest once it has caught up.
        if !is_far_behind {
            self.on_catalog_digest(base, server, exchange.brief);
        }
    }

    /// Handles a page of another server's records. Returns true if the page was accepted and
    /// nothing waits for the disk.
    pub(crate) fn on_exchange_reply(
        &mut self,
        base: &mut LowerLayers,
        server: usize,
        exchange: CatalogExchange,
    ) -> bool {
        let peer = base.cx.hash_of(server);
        let Some(replica) = &mut self.replica else { return false };
        let answered =
            replica.pulls.in_flight.take_if(|request| request.server == peer && request.id == exchange.asker);
        let Some(mut request) = answered else { return false };
        if exchange.entries.iter().any(|entry| !Catalog::is_sound(entry)) {
            return false;
        }

        let file = exchange.file.and_then(|(version, text)| FileLayer::from_text(version, &text));
        let file = file.map(|file| file.localized(&replica.local));
        match file {
            Some(file) if replica.prefers_file(file.rank(), file.hash) => {
                replica.queued.file = Some((file, peer));
            }
            file => replica.catalog.record_file_of(peer, file),
        }

        // Only in a complete catalog is a missing record one that was removed.
        let floor = if exchange.brief.complete { exchange.brief.floor } else { 0 };
        let is_last_page = exchange.after.is_none();
        if let Some(full) = &mut request.full {
            full.keys.extend(exchange.entries.iter().map(|(key, _)| key.clone()));
            full.floor = full.floor.min(floor);
            if is_last_page && exchange.brief.complete && full.floor == floor {
                replica.pulls.needs_full_sync = false;
                replica.purge_removed(floor, &full.keys);
            }
        }

        let catalog = &replica.catalog;
        if request.after.is_none() {
            replica.pulls.unmergeable.remove(&peer);
        }
        if let Some((key, _)) = exchange.entries.iter().find(|entry| is_unmergeable(catalog, entry, floor)) {
            replica.pulls.unmergeable.insert(peer, key.clone());
        }

        let queued_before = replica.queued.entries.len();
        // The other server may still have an entry whose tombstone here is below its floor, so that
        // it would refuse the tombstone. Such a tombstone is written again with a newer stamp.
        let missed = exchange.entries.iter().filter_map(|entry| catalog.restamped_tombstone(entry, floor));
        replica.queued.entries.extend(missed);
        let new = exchange.entries.into_iter().filter(|(key, record)| catalog.wants(key, record));
        replica.queued.entries.extend(new);

        if is_last_page {
            if replica.queued.entries.len() == queued_before {
                replica.pulls.fruitless.insert(peer, (catalog.digest().records, exchange.brief.records));
            }
            replica.agreement.pulled_at.insert(peer, request.began);
        }
        if is_last_page && exchange.brief.complete {
            let full = request.full.take().filter(|full| full.floor == floor);
            // An incomplete catalog has caught up only when it also has the other server's floor.
            // If that floor is higher, it takes a full sync.
            if full.is_some() || catalog.is_complete() || floor <= catalog.floor() {
                let synced = replica.queued.synced_from.entry(peer).or_default();
                if full.is_some() {
                    *synced = full;
                }
            }
        }

        match exchange.after {
            Some(after) => self.pull(base, server, Some(after), request.full),
            // The next digest shows whether a difference is left.
            None => self.schedule_catalog_timer(base),
        }
        self.write_next(base);
        self.replica.as_ref().is_some_and(|replica| !replica.is_busy())
    }
}

/// Returns whether an entry of another catalog can never reach this one: the entry is live there
/// and below `their_floor`, and this catalog lacks it and refuses it as removed. An operator has to
/// resolve that.
fn is_unmergeable(catalog: &Catalog, (key, record): &CatalogEntry, their_floor: u64) -> bool {
    let is_settled = record.value.is_some() && record.bound.is_none() && record.stamp.count <= their_floor;
    is_settled && their_floor >= catalog.floor() && catalog.get(key).is_none() && !catalog.wants(key, record)
}

impl Replica {
    /// Returns whether another server's config file replaces this server's file in the catalog.
    ///
    /// The higher version wins. Between two files of one version, an operator has to choose, with
    /// two exceptions. Where files are merged, the file that has been in use longer wins. In the
    /// library, the two files come from two bootstraps and nobody could edit them, so their hashes
    /// decide.
    pub(super) fn prefers_file(&self, rank: (u64, bool), hash: u64) -> bool {
        let own = self.catalog.file();
        let LocalSettings { joins, merges, library, .. } = self.local;
        match rank.cmp(&own.rank()) {
            Ordering::Equal if library.is_some() => hash > own.hash,
            Ordering::Equal => (joins || merges) && self.catalog.prefers_base(hash, merges),
            order => order.is_gt(),
        }
    }

    /// Learns from another server's digest whether this catalog is complete, or stale.
    fn update_completeness(
        &mut self,
        peer: ServerHash,
        own: CatalogDigest,
        theirs: CatalogDigest,
        server_count: usize,
    ) {
        let has_same_records = own.records == theirs.records;
        self.has_synced |= has_same_records && theirs.complete;

        if self.catalog.is_complete() && theirs.floor > self.known_count() {
            // All servers had everything up to the floor, and this catalog does not. So it is
            // stale, as after the restore of a snapshot.
            self.set_complete(false);
            self.pulls.needs_full_sync = true;
            // A response in flight would be a difference, which does not show what was removed.
            self.pulls.in_flight.take_if(|request| request.full.is_none());
        }

        // If nobody has ever changed anything, nothing can be missing.
        let is_untouched = self.catalog.is_empty() && own.floor.max(theirs.floor) == 0;
        // A majority of servers with the same records is complete, even if none of them was known
        // to be.
        if has_same_records && (is_untouched || !theirs.complete) {
            self.matching_incomplete.insert(peer);
            if self.matching_incomplete.len() + 1 >= quorum::majority(server_count) {
                self.set_complete(true);
            }
        } else {
            self.matching_incomplete.remove(&peer);
        }
    }

    /// Schedules pulls from the servers that are up, or only from the voters of a large cluster. A
    /// server that lost its catalog must sync with many, so it does not wait for their digests.
    fn schedule_catch_up(&mut self, base: &LowerLayers) {
        let cx = &base.cx;
        for server in base.members.up_others(cx) {
            let peer = cx.hash_of(server);
            let is_source = !cx.is_large_cluster() || cx.config.voters.contains(&server);
            if is_source && !self.synced_from.contains_key(&peer) {
                self.pulls.schedule_soon(peer, cx.now);
            }
        }
    }

    /// Adopts the higher floor of another catalog, or asks for the full sync that must come first.
    fn on_higher_floor(&mut self, theirs: CatalogDigest, is_same: bool, was_fruitless: bool) {
        if !is_same && !self.catalog.has_history_up_to(theirs.floor) {
            // This catalog has nothing from before the other floor, so it was created later, after
            // a majority had lost its disks. It lacks the older entries.
            self.set_complete(false);
        }
        if self.is_busy() {
            // The records are about to change.
            return;
        }

        let is_complete = self.catalog.is_complete();
        if is_complete && (is_same || self.catalog.records_hash_at(theirs.floor) == theirs.records) {
            self.catalog.raise_floor(theirs.floor);
        } else if theirs.complete && (was_fruitless || !is_complete) {
            self.pulls.needs_full_sync = true;
        }
    }

    /// Returns the records that the requester does not have, up to the length of a page.
    pub(crate) fn build_page(&self, request: &CatalogExchange) -> CatalogExchange {
        debug_assert_eq!(request.sums.len(), BUCKETS, "the caller must check the number of sums");
        let file = self.catalog.file();
        let theirs = &request.brief;

        // A different file of the same version is sent too, so that the requester can show its
        // operator how the two differ.
        let sends_file = file.rank() >= (theirs.version, theirs.file != 0) && file.hash != theirs.file;
        let mut page = CatalogExchange {
            brief: self.catalog.digest(),
            sums: Vec::new(),
            after: None,
            file: (sends_file && request.after.is_none()).then(|| (file.version, file.text.to_string())),
            entries: Vec::new(),
            push: 0,
            asker: request.asker,
        };

        // The file takes a part of the frame.
        let max_size =
            limits::MAX_CATALOG_RESPONSE_LEN - page.file.as_ref().map_or(0, |(_, text)| text.len());
        let (first, mut after) = request.after.clone().unwrap_or_default();
        let mut size = 0;

        for number in (first..).take(BUCKETS.saturating_sub(usize::from(first))) {
            let their_sum = request.sums[usize::from(number)];
            // A bucket that was begun is finished, even if its sums agree by now.
            let was_begun = number == first && request.after.is_some();
            if self.catalog.sums()[usize::from(number)] == their_sum && !was_begun {
                continue;
            }

            for (key, record) in self.catalog.bucket_from(number, their_sum, after.take().as_ref()) {
                let entry = (key.clone(), record.clone());
                // The receiver limits the decoded length, so that is what counts here.
                size += size_of_entry(&entry) + size_of::<CatalogEntry>();
                if size > max_size
                    && let Some((last, _)) = page.entries.last()
                {
                    page.after = Some((bucket(last.hash()), Some(CatalogKey::clone(last))));
                    return page;
                }
                page.entries.push(entry);
            }
        }
        page
    }
}
