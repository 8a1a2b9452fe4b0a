//! Fetches the records that this server's catalog lacks from another server. Servers regularly send
//! each other a digest of their catalog. A digest that differs schedules a *pull*, of which one
//! runs at a time:
//!
//! 1. `drive_pull` starts the scheduled pull that has waited longest. The request has a checksum
//!    for each *bucket*, a fixed share of the keys, and is repeated until it is answered.
//! 2. `on_exchange_reply` queues the new records of the answer, a *page*, for the disk.
//! 3. If more pages follow, it requests the next one. Otherwise the pull is finished.
//!
//! A catalog purges its tombstones, so an ordinary pull cannot learn of removals below the other
//! server's floor. A *full sync* can: it fetches all records, and purges those here that are
//! missing there. That requires the other catalog to be *complete*: known to contain every
//! acknowledged edit.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::id::ServerHash;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::catalog::{Catalog, CatalogDigest, CatalogEntry, CatalogKey, FileLayer};
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::{Replica, ReplicaManager};
use crate::wire::long::LongMessage;
use crate::wire::message::CatalogExchange;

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

/// The pulls that are under way or due.
#[derive(Default)]
pub(in crate::node::replica) struct PullSchedule {
    in_flight: Option<PullRequest>,
    /// When the last pull began.
    last_started: Option<Time>,
    /// The earliest time for the next one.
    next_start: Time,
    /// Servers to compare with, and when.
    pub(super) scheduled: SortedMap<ServerHash, Time>,
    /// Servers whose last pull brought no new record, with the hashes of the records here and
    /// there. They are not pulled from again until a hash changes: a tombstone that only one side
    /// has purged remains a difference until both may purge it.
    pub(super) fruitless: SortedMap<ServerHash, (u64, u64)>,
    /// True if pulls fetch all records, because this catalog is stale and may have some that were
    /// removed.
    pub(super) needs_full_sync: bool,
    /// The number of requests so far.
    request_count: u64,
    /// For each server, an entry that it has and that cannot be merged here, because it is older
    /// than the floor.
    pub(in crate::node::replica) unmergeable: SortedMap<ServerHash, CatalogKey>,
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
pub(in crate::node::replica) struct FullSyncProgress {
    pub(in crate::node::replica) keys: BTreeSet<CatalogKey>,
    /// The lowest floor of these pages; zero if one came from an incomplete catalog.
    pub(in crate::node::replica) floor: u64,
}

/// The bucket and key after which a page begins; none for the first page.
type PageCursor = Option<(u16, Option<CatalogKey>)>;

/// A page that has answered a request, without its records.
struct ReceivedPage {
    peer: ServerHash,
    /// The summary of the sender's catalog.
    theirs: CatalogDigest,
    /// The sender's floor; zero if its catalog is incomplete.
    floor: u64,
    is_first: bool,
    is_last: bool,
}

impl ReplicaManager {
    /// Starts the next pull or retransmits the current request, if that is due.
    pub(crate) fn drive_pull(&mut self, base: &mut LowerLayers) {
        let replica = &mut self.replica;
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
            reached!("scale: one pull replaced the others");
        }
        pulls.last_started = Some(base.cx.now);
        pulls.next_start = base.cx.now + pull_interval(&base.cx);

        if let Some(server) = position_if_up(peer) {
            let full =
                pulls.needs_full_sync.then(|| FullSyncProgress { keys: BTreeSet::new(), floor: u64::MAX });
            self.request_page(base, server, None, full);
        }
    }

    /// Asks a server for the page after this bucket and key: of all its records if `full` is some,
    /// otherwise of those that differ.
    fn request_page(
        &mut self,
        base: &mut LowerLayers,
        server: usize,
        after: PageCursor,
        full: Option<FullSyncProgress>,
    ) {
        let pulls = &mut self.replica.pulls;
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
        let replica = &mut self.replica;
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
        // `true` says that a response is expected. If the response by TCP is late, the request is
        // sent again in UDP fragments.
        base.cx.send_long_request(server, LongMessage::Exchange(exchange), true);
        self.schedule_catalog_timer(base);
    }

    /// Handles a page of another server's records. Returns true if the page was accepted and
    /// nothing waits for the disk, so that the caller may adopt a config that is due.
    pub(crate) fn on_exchange_reply(
        &mut self,
        base: &mut LowerLayers,
        server: usize,
        exchange: CatalogExchange,
    ) -> bool {
        let peer = base.cx.hash_of(server);
        let replica = &mut self.replica;
        let answered =
            replica.pulls.in_flight.take_if(|request| request.server == peer && request.id == exchange.asker);
        let Some(mut request) = answered else { return false };
        // A record with an impossible size or stamp ends the pull. The next digest starts another.
        if exchange.entries.iter().any(|entry| !Catalog::is_sound(entry)) {
            return false;
        }

        let CatalogExchange { brief: theirs, file, entries, after: next_page, .. } = exchange;
        let page = ReceivedPage {
            peer,
            theirs,
            // Only in a complete catalog is a missing record one that was removed.
            floor: if theirs.complete { theirs.floor } else { 0 },
            is_first: request.after.is_none(),
            is_last: next_page.is_none(),
        };

        replica.receive_file(peer, file);
        if let Some(full) = &mut request.full {
            replica.advance_full_sync(full, &page, &entries);
        }
        replica.record_unmergeable(&page, &entries);
        let queued_count = replica.queue_new_entries(&page, entries);
        if page.is_last {
            replica.finish_pull(&mut request, &page, queued_count);
        }

        match next_page {
            Some(after) => self.request_page(base, server, Some(after), request.full),
            // The next digest shows whether a difference is left.
            None => self.schedule_catalog_timer(base),
        }
        self.write_next(base);
        !self.replica.is_busy()
    }
}

impl Replica {
    /// Handles the version and text of the config file in a page. A file that wins is queued for
    /// the disk. A conflicting one is kept, to show the operator how it differs.
    fn receive_file(&mut self, peer: ServerHash, file: Option<(u64, String)>) {
        let file = file.and_then(|(version, text)| FileLayer::from_text(version, &text));
        match file.map(|file| file.localized(&self.local)) {
            Some(file) if self.prefers_file(file.rank(), file.hash) => self.queued.file = Some((file, peer)),
            file => self.catalog.record_file_of(peer, file),
        }
    }

    /// Collects the keys of a page. After the last page, purges the records that the other server
    /// has removed, unless its floor has risen since the first page.
    fn advance_full_sync(
        &mut self,
        full: &mut FullSyncProgress,
        page: &ReceivedPage,
        entries: &[CatalogEntry],
    ) {
        full.keys.extend(entries.iter().map(|(key, _)| key.clone()));
        full.floor = full.floor.min(page.floor);
        if page.is_last && page.theirs.complete && full.floor == page.floor {
            self.pulls.needs_full_sync = false;
            self.purge_removed(page.floor, &full.keys);
        }
    }

    /// Remembers an entry of the page that this catalog can never take, for a hint to the operator.
    /// The first page of a pull clears the finding of the previous pull.
    fn record_unmergeable(&mut self, page: &ReceivedPage, entries: &[CatalogEntry]) {
        if page.is_first {
            self.pulls.unmergeable.remove(&page.peer);
        }
        if let Some((key, _)) = entries.iter().find(|entry| is_unmergeable(&self.catalog, entry, page.floor))
        {
            self.pulls.unmergeable.insert(page.peer, key.clone());
        }
    }

    /// Returns the number of entries that were queued.
    fn queue_new_entries(&mut self, page: &ReceivedPage, entries: Vec<CatalogEntry>) -> usize {
        let catalog = &self.catalog;
        let queue = &mut self.queued.entries;
        let len_before = queue.len();

        // The other server may still have an entry whose tombstone here is below its floor, so that
        // it would refuse the tombstone. Such a tombstone is written again with a newer stamp.
        queue.extend(entries.iter().filter_map(|entry| catalog.restamped_tombstone(entry, page.floor)));
        queue.extend(entries.into_iter().filter(|(key, record)| catalog.wants(key, record)));
        queue.len() - len_before
    }

    /// Records the result of a pull after its last page, from which `queued_count` entries were
    /// new.
    fn finish_pull(&mut self, request: &mut PullRequest, page: &ReceivedPage, queued_count: usize) {
        let ReceivedPage { peer, theirs, floor, .. } = *page;
        if queued_count == 0 {
            self.pulls.fruitless.insert(peer, (self.catalog.digest().records, theirs.records));
        }
        // This server now has, or is storing, all that the other one had when the pull began.
        self.agreement.finished_pull_start.insert(peer, request.began);
        if !theirs.complete {
            return;
        }

        // An incomplete catalog becomes complete by catching up with complete ones.
        // `caught_up_with` lists the servers with which it will have caught up once the queued
        // records are stored. A full sync counts if the other floor stayed the same on all pages.
        // An ordinary pull counts for an incomplete catalog only if the other floor is not higher
        // than its own, because the pull misses the removals between the two floors.
        let full_sync = request.full.take().filter(|full| full.floor == floor);
        if full_sync.is_some() {
            self.queued.caught_up_with.insert(peer, full_sync);
        } else if self.catalog.is_complete() || floor <= self.catalog.floor() {
            self.queued.caught_up_with.entry(peer).or_default();
        }
    }
}

impl PullSchedule {
    /// Returns when the next request is due. While the disk is busy, a new pull waits, because it
    /// would bring the same records again.
    pub(crate) fn due(&self, is_disk_busy: bool) -> Option<Time> {
        match &self.in_flight {
            Some(request) => Some(request.retry_at),
            None => {
                let first = self.scheduled.values().min().map(|at| *at + disk_busy_delay(is_disk_busy))?;
                Some(first.max(self.next_start))
            }
        }
    }

    /// Schedules a pull from a server, unless one is scheduled or under way.
    pub(in crate::node::replica) fn schedule(&mut self, server: ServerHash, now: Time) {
        if self.in_flight.as_ref().is_none_or(|request| request.server != server) {
            self.schedule_soon(server, now);
        }
    }

    /// Schedules a pull from a server, unless one is scheduled. It waits a moment, because the
    /// difference may already be on its way.
    pub(super) fn schedule_soon(&mut self, server: ServerHash, now: Time) {
        self.scheduled.entry(server).or_insert(now + PULL_DELAY);
    }

    /// Gives up the pull that is under way, and schedules others from the voters. A digest would
    /// start a pull too, but a server whose catalog lacks the newer members may get few digests.
    pub(in crate::node::replica) fn retry_after_failed_write(&mut self, cx: &Ctx) {
        self.in_flight = None;
        for voter in cx.other_voters() {
            self.scheduled.entry(cx.hash_of(voter)).or_insert(cx.now + FAILED_WRITE_PULL_DELAY);
        }
    }

    /// Makes all pulls from now on full syncs. A pull of differences that is under way is dropped,
    /// because its response would not show what was removed.
    pub(in crate::node::replica) fn switch_to_full_sync(&mut self) {
        self.needs_full_sync = true;
        self.in_flight.take_if(|request| request.full.is_none());
    }

    /// Returns whether a pull has received some pages and waits for more.
    pub(crate) fn is_between_pages(&self) -> bool {
        self.in_flight.as_ref().is_some_and(|request| request.after.is_some())
    }
}

/// Returns whether an entry of another catalog can never reach this one: the entry is live there
/// and below `their_floor`, and this catalog lacks it and refuses it as removed. An operator has to
/// resolve that.
fn is_unmergeable(catalog: &Catalog, (key, record): &CatalogEntry, their_floor: u64) -> bool {
    // A `bound` record overrides an entry of the config file, and expires with that file's version.
    let is_settled = record.value.is_some() && record.bound.is_none() && record.stamp.count <= their_floor;
    is_settled && their_floor >= catalog.floor() && catalog.get(key).is_none() && !catalog.wants(key, record)
}

/// Returns the shortest pause between two pulls. While many servers join, nearly every digest
/// differs.
fn pull_interval(cx: &Ctx) -> Duration {
    MIN_PULL_INTERVAL + PER_SERVER_PULL_INTERVAL * cx.config.servers.len() as u32
}

/// Returns how long a pull waits for the disk.
const fn disk_busy_delay(is_disk_busy: bool) -> Duration {
    if is_disk_busy { PULL_DISK_BUSY_DELAY } else { Duration::ZERO }
}
