//! The node's replica of the catalog: which changes it accepts, when they take effect, and which
//! servers have stored them. The *catalog* is the cluster's replicated config: the config file plus the
//! edits made at runtime. It is *complete* if it is known to contain every acknowledged edit. Its
//! *floor* is the counter up to which all servers have all entries, so older tombstones can be purged.
//!
//! ```text
//!  edits, files ───┐             ┌─ refused: Done                     ┌─► the node runs it
//!  others' entries ┴─► a batch ──┴─► StoreCatalog ─► Stored ─► merged ┼─► sent to the others; Done
//!                      (one at a time)                                │   when a majority has it
//!                                                                     └─► EntriesAck to the sender
//! ```
//!
//! No change takes effect or is acknowledged here before it is on this node's disk. Changes that
//! come while a batch is being written wait for the next one, so all of them cost one write and one
//! new config. The node runs the stored catalog at once. It waits for a pause only if there are
//! many items and some of them change shortly after others.

pub(crate) mod adoption;
pub(crate) mod agreement;
mod balancer;
pub(crate) mod edits;
pub(crate) mod exchange;
mod file_merge;
mod forgetting;
pub(crate) mod hints;
pub(crate) mod join;
mod legacy_voters;
pub(crate) mod lookups;
mod older_members;
mod participation;
mod privileges;
mod rebalance;
#[cfg(test)]
pub(crate) mod tests;
mod tombstones;
pub(crate) mod validation;
mod voter_edits;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use crate::base::event::Event;
use crate::base::id::ServerHash;
use crate::base::time::Time;
use crate::base::{limits, quorum};
use crate::catalog::{
    self, Catalog, CatalogDigest, CatalogEntry, CatalogKey, CatalogRecord, ComposedConfig, Edit, FileLayer,
    HomeKey, LibrarySettings, LocalSettings, ResolvedScript,
};
use crate::config::privileges::PrivilegePlan;
use crate::config::{Config, ResolvedHosts};
use crate::interface::{CommandFailure, StateWrite};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::items::base::LowerLayers;
use crate::node::replica::adoption::ConfigAdoption;
use crate::node::replica::exchange::{FullSyncProgress, PullSchedule};
use crate::node::replica::join::{JoinTable, NO_REQUESTER};
use crate::node::replica::lookups::HostLookups;

/// Manages the catalog replica, the config that follows from it, and servers that join.
pub(crate) struct ReplicaManager {
    pub(crate) adoption: ConfigAdoption,
    /// None in a node without a catalog.
    pub(crate) replica: Option<Replica>,
    pub(crate) joins: JoinTable,
    pub(crate) lookups: HostLookups,
    /// The systems in which this member of the library has taken part since its start.
    served_systems: BTreeSet<String>,
    /// True if this server had a vote when it started. Otherwise it has accepted no change of the
    /// voters recently.
    was_voter_at_start: bool,
    /// The hash of the voters at the start, if this server was the only voter. It cannot have
    /// accepted a proposal for any other voter set before its restart.
    sole_voter_hash: Option<u32>,
}

/// The replica and everything that is being stored or sent.
pub(crate) struct Replica {
    /// The catalog on this node's disk.
    pub(crate) catalog: Catalog,
    /// The settings in this server's own file that apply only to itself.
    local: LocalSettings,
    queued: QueuedChanges,
    storing: Option<WriteBatch>,
    /// The number of the next batch or push. Later generations of this server do not use it again.
    next_id: u64,
    /// True if the next write must replace the file on disk, because it may be damaged.
    file_may_be_damaged: bool,
    /// True if the next write must replace the file on disk, because it contains purged records.
    needs_compaction: bool,
    /// Bytes that were appended since the whole file was written.
    appended_bytes: usize,
    /// The reason why the last write failed.
    pub(crate) write_error: Option<String>,
    /// The reason why the stored catalog cannot be applied.
    pub(crate) config_error: Option<String>,
    pub(crate) pushes: BTreeMap<u64, EntryPush>,
    /// True from the end of a write until its edits are pushed.
    push_pending: bool,
    pulls: PullSchedule,
    /// Servers that were seen to have the same catalog since it last changed.
    in_sync: BTreeSet<ServerHash>,
    pending_floor: Option<tombstones::PendingFloor>,
    /// Servers whose last digest showed another catalog.
    out_of_sync: BTreeSet<ServerHash>,
    /// When a digest of the present catalog goes to all servers.
    digest_due: Option<Time>,
    /// When it is this server's turn to rebalance homes.
    rebalance_due: Option<Time>,
    /// True if a voter gives new members their share of the items of programs.
    has_balancer: bool,
    balancer: balancer::Balancer,
    /// The last config that was composed from the catalog.
    composed: Option<ComposedConfig>,
    /// True if the stored catalog has not been applied yet.
    apply_pending: bool,
    /// True if it has another config file or other local settings than the running config.
    has_new_file: bool,
    /// How urgently it must be applied.
    urgency: ApplyUrgency,
    /// When a config was last applied.
    last_applied: Option<Time>,
    /// True if [`Catalog::is_complete`] has changed and is not on disk yet.
    completeness_unsaved: bool,
    /// This server's generation.
    generation: u64,
    /// True if this node has caught up with a complete catalog of another server since its start.
    has_synced: bool,
    /// The counter of the stored catalog at the start.
    count_at_start: u64,
    /// Servers whose last digest showed the same records, and whose catalogs are not known to be
    /// complete either.
    matching_incomplete: BTreeSet<ServerHash>,
    /// While this catalog is incomplete: the servers whose complete catalog it has caught up with.
    synced_from: SyncSources,
    /// How often another server had a file of the same version with different content.
    pub(crate) conflict_count: u64,
    voter_changes: legacy_voters::VoterChanges,
    agreement: agreement::AgreementState,
    file_merges: file_merge::FileMerges,
    /// The privileges that this program kept when it started; none if it gave up nothing.
    retained_privileges: Option<PrivilegePlan>,
    /// None if the driver has no scripts. It has no effects, so a `Node` stays `UnwindSafe`, as released.
    validator: Option<AssertUnwindSafe<validation::SystemValidator>>,
}

/// Returns whether entries of servers are debounced like those of items. Under rule R9 they never are,
/// because there the config says who votes.
fn has_many_servers(base: &LowerLayers) -> bool {
    base.cx.is_large_cluster() && !base.cx.voting.is_legacy()
}

/// Returns the minimum time between two debounced configs. Applying one costs time for each item, and a
/// datagram to each server.
fn min_apply_interval(base: &LowerLayers) -> Duration {
    let (items, servers) = (base.cx.config.item_count(), base.cx.config.servers.len());
    let items = if items > limits::MAX_SMALL_CONFIG_ITEMS { items as u32 } else { 0 };
    let servers =
        if has_many_servers(base) { servers as u32 * base.members.overload_factor(&base.cx) } else { 0 };
    let for_servers = (limits::PER_SERVER_ADOPTION_DELAY * servers).min(MAX_SERVER_ADOPTION_DELAY);
    limits::PER_ITEM_ADOPTION_DELAY * items + for_servers
}

/// How urgently the stored catalog must be applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ApplyUrgency {
    /// Only items changed, or servers of a large cluster. Wait for the minimum interval, and for the
    /// rest of a pull in progress.
    #[default]
    Debounced,
    /// Wait only for the rest of a pull in progress.
    AfterPull,
    /// Apply at once. This server changed more than items, and the new config decides which voters
    /// have to store that.
    Immediate,
}

/// Servers whose complete catalog was pulled, each with its keys and floor if that was a full sync.
type SyncSources = BTreeMap<ServerHash, Option<FullSyncProgress>>;

/// Changes that wait for the disk.
#[derive(Default)]
pub(crate) struct QueuedChanges {
    entries: Vec<CatalogEntry>,
    file: Option<(FileLayer, ServerHash)>,
    /// Servers with a complete catalog from which this one has everything once these changes are
    /// stored.
    synced_from: SyncSources,
    acks: Vec<(ServerHash, u64)>,
    requests: VecDeque<EditRequest>,
    /// The homes and notes of a rebalance.
    homes: Vec<(CatalogKey, String)>,
}

/// A request to change the catalog.
pub(crate) struct EditRequest {
    requester: u64,
    change: RequestedChange,
    local: bool,
    force: bool,
    deadline: Time,
    /// True if the voters have agreed to this change of the voters.
    voters_agreed: bool,
}

impl EditRequest {
    /// Returns a request that this node makes for itself.
    fn internal(change: RequestedChange, now: Time) -> Self {
        let deadline = now + limits::PROPOSAL_TTL;
        Self { requester: NO_REQUESTER, change, local: true, force: false, deadline, voters_agreed: false }
    }

    const fn waiter(&self, description: String) -> EditWaiter {
        EditWaiter { requester: self.requester, local: self.local, deadline: self.deadline, description }
    }
}

enum RequestedChange {
    Edits(Vec<Edit>),
    /// By system and item, the id of the server where it stays; none if it goes home.
    Stays(Vec<(String, String, Option<String>)>),
    /// A file with `"reload": "replace"`.
    File(String, Vec<ResolvedScript>),
    Merge(Box<file_merge::MergeRequest>),
    /// The copy of the agreed voters for older releases.
    Voters(Vec<String>),
    /// The removal of servers that have been away for this long.
    Forget(Vec<String>, Duration),
}

impl RequestedChange {
    const fn is_file(&self) -> bool {
        matches!(self, Self::File(..) | Self::Merge(_))
    }
}

/// The requester of an accepted change, who waits for the answer.
pub(crate) struct EditWaiter {
    requester: u64,
    /// True if the answer is due as soon as this server has stored the change.
    local: bool,
    deadline: Time,
    /// The change, described for the operator.
    description: String,
}

/// The changes that are being written to disk.
#[derive(Default)]
struct WriteBatch {
    id: u64,
    entries: Vec<CatalogEntry>,
    /// Those entries that this node made.
    own_entries: Vec<CatalogEntry>,
    file: Option<FileLayer>,
    /// The server that sent the file; none if it is this server's own.
    file_sender: Option<ServerHash>,
    local: Option<LocalSettings>,
    /// This server's own file, if its changes are among the entries.
    merged: Option<FileLayer>,
    synced_from: SyncSources,
    acks: Vec<(ServerHash, u64)>,
    waiters: Vec<EditWaiter>,
    /// True if this batch stores a change of [`Catalog::is_complete`].
    saves_completeness: bool,
    /// True if an edit with `--force` may change the voters.
    forces_voters: bool,
    /// The config that follows, if the batch contains requests to this node.
    composed: Option<ComposedConfig>,
    /// The previous voters, if the batch changes them.
    former_voters: Option<BTreeSet<ServerHash>>,
    /// The catalog that takes the place of the present one. The batch has nothing else then.
    replacement: Option<Box<Catalog>>,
}

/// A stored batch that has yet to be acknowledged and replicated.
#[derive(Default)]
pub(crate) struct WrittenBatch {
    acks: Vec<(ServerHash, u64)>,
    own_entries: Vec<CatalogEntry>,
    waiters: Vec<EditWaiter>,
    former_voters: Option<BTreeSet<ServerHash>>,
    count: u64,
    /// True if the node may run the resulting config without a pause.
    pub(crate) apply_now: bool,
}

/// Entries that this node made and that the other servers have to store.
pub(crate) struct EntryPush {
    entries: Vec<CatalogEntry>,
    acked_by: BTreeSet<ServerHash>,
    /// Servers that have stored them but cannot make a config from the catalog.
    not_applied_by: BTreeSet<ServerHash>,
    /// The previous voters, if they changed. A majority of them must have the entries as well.
    former_voters: Option<BTreeSet<ServerHash>>,
    waiters: Vec<EditWaiter>,
    /// How often the push was sent, and when it is sent again.
    attempts: u32,
    retransmit_at: Time,
}

/// Delay of the digest broadcast after a change, so that several changes share one.
const DIGEST_DELAY: Duration = Duration::from_millis(100);

/// The most that the servers add to the pause between two configs. No first voter set is chosen, and no
/// item moves, until the members have the same one.
const MAX_SERVER_ADOPTION_DELAY: Duration = Duration::from_secs(2);

/// More entries than this keep each member busy for some milliseconds.
const MAX_LIGHT_BATCH_LEN: usize = 1024;

/// First pause before a push is sent again. It grows with each repetition.
const PUSH_BACKOFF: Duration = Duration::from_millis(100);

/// Number of times that a push is sent.
const MAX_PUSH_ATTEMPTS: u32 = 8;

impl ReplicaManager {
    pub(crate) fn new(config: Arc<Config>) -> Self {
        Self {
            was_voter_at_start: config.voters.contains(&config.me),
            sole_voter_hash: (config.voters == [config.me]).then(|| config.voters_hash()),
            replica: None,
            joins: JoinTable::default(),
            lookups: HostLookups::new(&config),
            served_systems: BTreeSet::new(),
            adoption: ConfigAdoption::new(config),
        }
    }

    pub(crate) fn catalog_digest(&self) -> Option<CatalogDigest> {
        self.replica.as_ref().map(|replica| replica.catalog.digest())
    }

    /// Returns the highest stamp in the catalog.
    pub(crate) fn catalog_count(&self) -> u64 {
        self.replica.as_ref().map_or(0, |replica| replica.catalog.count())
    }

    /// Returns whether the others have entries that this node has failed to store.
    pub(crate) fn cannot_keep_up(&self) -> bool {
        self.replica
            .as_ref()
            .is_some_and(|replica| replica.write_error.is_some() && !replica.out_of_sync.is_empty())
    }

    /// Returns whether this node cannot store or apply a change that the others have made.
    pub(crate) fn is_left_behind(&self) -> bool {
        self.cannot_keep_up() || self.replica.as_ref().is_some_and(|replica| replica.config_error.is_some())
    }

    /// Returns whether routine changes of the catalog wait to be applied.
    pub(crate) fn has_debounced_changes(&self) -> bool {
        self.replica
            .as_ref()
            .is_some_and(|replica| replica.apply_pending && replica.urgency == ApplyUrgency::Debounced)
    }

    /// Returns true once after a config file was stored, which may apply to this server alone.
    pub(crate) fn take_file_change(&mut self) -> bool {
        self.replica.as_mut().is_some_and(|replica| std::mem::take(&mut replica.has_new_file))
    }

    /// Returns none in a daemon.
    pub(crate) fn library_settings(&self) -> Option<LibrarySettings> {
        self.replica.as_ref()?.local.library
    }

    /// Returns whether the catalog of this member differs, so that its other config may only mean
    /// that a change is on its way.
    pub(crate) fn catalog_differs(&self, cx: &Ctx, server: usize) -> bool {
        let peer = cx.hash_of(server);
        self.replica.as_ref().is_some_and(|replica| replica.out_of_sync.contains(&peer))
    }

    /// Returns whether an edit that is stored here still waits for other servers.
    pub(crate) fn awaits_majority(&self) -> bool {
        let Some(replica) = &self.replica else { return false };
        replica.push_pending
            || self.awaits_voters()
            || replica.pushes.values().any(|push| !push.waiters.is_empty())
    }

    /// Begins to write the changes that wait, unless a write is under way.
    pub(crate) fn write_next(&mut self, base: &mut LowerLayers) {
        self.store_fetched_catalog(&mut base.cx);
        let Some(mut replica) = self.replica.take() else { return };
        let mut answers = Vec::new();
        if replica.storing.is_none() && replica.joins_due(base) <= Some(base.cx.now) {
            replica.agreement.is_unfounded = base.cx.voting.is_unfounded();
            replica.has_balancer = base.expects_balancer();
            answers = replica.start_batch(&self.adoption.wanted);
            if let Some((id, bytes, whole)) = replica.next_write() {
                base.cx.emit(StateWrite::Catalog { id, bytes, whole });
            }
        }
        // If nothing has to be written, the entries of the others are on disk already.
        let idle = replica.storing.is_none();
        let acks = if idle { std::mem::take(&mut replica.queued.acks) } else { Vec::new() };
        let count = replica.catalog.count();
        replica.save_loaded(&mut base.cx);
        self.replica = Some(replica);

        // The replica has to be back for this, because it records a refusal of the file of the start.
        for (requester, result) in answers {
            self.answer_edit(base, requester, result.map_err(CommandFailure::from));
        }
        self.acknowledge(base, acks, count);
        self.propose(base);
    }

    /// Merges the batch that has been written. If the write failed, refuses its edits and returns
    /// none.
    pub(crate) fn on_stored(
        &mut self,
        base: &mut LowerLayers,
        id: u64,
        result: Result<(), String>,
    ) -> Option<WrittenBatch> {
        let replica = self.replica.as_mut()?;
        let mut batch = replica.storing.take_if(|batch| batch.id == id)?;
        if let Err(why) = result {
            // A part of the batch may be on disk.
            replica.file_may_be_damaged = true;
            replica.agreement.pulled_at.clear();
            // The batch may have had this server's new address.
            base.members.removal.address_changed |= replica.local.has_moved();
            let line = format!("cannot write to the state dir: {why}; nothing was changed");
            // The later pages of a pull do not make up for the lost ones.
            replica.pulls.retry_after_failed_write(&base.cx);
            replica.queued.synced_from.clear();
            let is_new_error = replica.write_error.as_deref() != Some(&line);
            replica.write_error = Some(line.clone());
            if is_new_error {
                base.cx.event(Event::CatalogNotStored { why });
            }
            for EditWaiter { requester, .. } in batch.waiters {
                self.answer_edit(base, requester, Err(line.as_str().into()));
            }
            self.write_next(base);
            // Retry with the next write. Starting one here would spin on a failing disk.
            if let Some(replica) = &mut self.replica {
                replica.completeness_unsaved |= batch.saves_completeness;
            }
            self.schedule_catalog_timer(base);
            return None;
        }
        if let Some(catalog) = batch.replacement {
            return self.switch_catalog(base, *catalog);
        }
        replica.write_error = None;
        replica.push_pending = true;
        replica.agreement.is_forced |= batch.forces_voters;
        replica.file_may_be_damaged = false;
        if !batch.entries.is_empty() || batch.file.is_some() {
            replica.in_sync.clear();
            replica.matching_incomplete.clear();
            replica.digest_due.get_or_insert(base.cx.now + DIGEST_DELAY);
        }
        let adopted = batch.file.as_ref().map(|file| (file.version, replica.catalog.ended_by(file.version)));
        replica.track_config_change(&mut batch, has_many_servers(base));
        if let Some(file) = batch.file {
            replica.catalog.set_file(file);
        }
        if batch.entries.len() > MAX_LIGHT_BATCH_LEN {
            base.members.expect_load(base.cx.now);
        }

        let is_rumor = exchange::is_spread_by_rumor(&base.cx, batch.entries.len());
        for (key, record) in batch.entries {
            if !replica.catalog.merge(key.clone(), record)
                && let Some(composed) = &mut replica.composed
            {
                // The floor has risen since, so the record is not merged and must not take effect.
                composed.outdate([key]);
            }
        }
        if let Some(local) = batch.local {
            replica.local = local;
            replica.catalog.file_rejection = None;
            if !replica.local.merges {
                replica.forget_loaded();
            }
        }
        if let Some(file) = batch.merged {
            replica.set_loaded(file);
            replica.save_loaded(&mut base.cx);
        }
        replica.record_synced_from(batch.synced_from, &self.adoption.wanted);
        let count = replica.catalog.count();
        if let Some((version, ended)) = adopted {
            let from = batch.file_sender.and_then(|from| base.cx.server_with(from));
            let ended = ended.iter().map(ToString::to_string).collect();
            base.cx.event(Event::CatalogFile { version, from, ended });
        }
        let apply_now = min_apply_interval(base).is_zero() || replica.urgency > ApplyUrgency::Debounced;
        if is_rumor {
            self.spread_rumor(base);
        }

        let WriteBatch { acks, own_entries, waiters, former_voters, .. } = batch;
        Some(WrittenBatch { acks, own_entries, waiters, former_voters, count, apply_now })
    }

    /// Sends a stored batch to the others, after the config that follows from it took effect.
    pub(crate) fn replicate_batch(&mut self, base: &mut LowerLayers, mut written: WrittenBatch) {
        if let Some(replica) = &mut self.replica {
            replica.push_pending = false;
        }
        self.acknowledge(base, std::mem::take(&mut written.acks), written.count);
        self.push_own_entries(base, written);
        self.drive_pull(base);
        self.schedule_catalog_timer(base);
        self.write_next(base);
    }

    /// Returns the config that follows from the catalog, if it is due. This is the only place where
    /// the catalog changes the running config. It waits for the rest of a pull in progress, and
    /// debounces changes of items, so that a series of edits does not cost a new config each.
    pub(crate) fn due_config(&mut self, base: &mut LowerLayers) -> Option<Arc<Config>> {
        let pause = min_apply_interval(base);
        let replica = self.replica.as_mut()?;
        if replica.apply_due(pause).is_none_or(|due| base.cx.now < due) {
            return None;
        }
        replica.apply_pending = false;
        replica.urgency = ApplyUrgency::default();
        replica.last_applied = Some(base.cx.now);
        let (catalog, local) = (&replica.catalog, &replica.local);
        let composed = match replica.composed.take() {
            Some(composed) if composed.is_current() => Ok(composed),
            Some(composed) => composed.after(catalog, local, []),
            None => ComposedConfig::new(catalog, local),
        };
        match composed {
            Ok(composed) => {
                let config = Arc::clone(composed.config());
                (replica.composed, replica.config_error) = (Some(composed), None);
                // A change of a note leaves the config as it is.
                (!Arc::ptr_eq(&config, &self.adoption.wanted)).then_some(config)
            }
            Err(invalid) => {
                let why = invalid.to_string();
                if replica.config_error.replace(why.clone()).as_ref() != Some(&why) {
                    base.cx.event(Event::CatalogInvalid { why });
                }
                None
            }
        }
    }

    /// Continues with proposals, digests and writes that may have waited for the config.
    pub(crate) fn continue_catalog(&mut self, base: &mut LowerLayers) {
        self.drive_proposal(base);
        self.propose_due_promotions(base);
        self.rebalance_if_due(base);
        self.poll_file_merges(base);
        if let Some(replica) = &mut self.replica
            && replica.digest_due.take_if(|at| *at <= base.cx.now).is_some()
        {
            self.broadcast_digest(base);
        }
        self.write_next(base);
        self.schedule_catalog_timer(base);
    }

    /// Sets the timer for the next retransmission, deadline, digest or config.
    pub(crate) fn schedule_catalog_timer(&mut self, base: &mut LowerLayers) {
        let Some(replica) = &self.replica else { return };
        let pushes = replica.pushes.values().flat_map(|push| {
            let again = (push.attempts < MAX_PUSH_ATTEMPTS).then_some(push.retransmit_at);
            push.waiters.iter().map(|waiter| waiter.deadline).chain(again)
        });
        let run =
            replica.apply_due(min_apply_interval(base)).into_iter().chain(replica.joins_due(base)).min();
        let pull = replica.pulls.due(replica.is_busy());
        let own = [pull, run, replica.voter_changes.due(), replica.digest_due, replica.rebalance_due];
        // A timer that is set in the past would be taken for a stall.
        let merge = replica.file_merge_due().map(|due| due.max(base.cx.now));
        let own = own.into_iter().flatten().chain(merge);
        base.cx.timers.set_or_cancel(NodeTimer::Catalog, pushes.chain(own).min());
    }
}

impl Replica {
    /// Returns the replica of this catalog, which must be what the disk has.
    pub(crate) fn new(catalog: Catalog, local: LocalSettings, generation: u64) -> Self {
        // If the stored catalog makes no valid config, the node runs without the invalid edits.
        let (composed, config_error) =
            match (!catalog.is_empty()).then(|| ComposedConfig::new(&catalog, &local)) {
                Some(Ok(composed)) => (Some(composed), None),
                Some(Err(invalid)) => (None, Some(invalid.to_string())),
                None => (None, None),
            };
        // A disk elsewhere may still delay the acknowledgement of a push from an earlier
        // generation, so no number is used twice.
        let next = generation << 16 | 1;
        Self {
            count_at_start: catalog.count(),
            catalog,
            local,
            queued: QueuedChanges::default(),
            storing: None,
            next_id: next,
            file_may_be_damaged: true,
            needs_compaction: false,
            appended_bytes: 0,
            write_error: None,
            config_error,
            pushes: BTreeMap::new(),
            push_pending: false,
            pulls: PullSchedule::default(),
            in_sync: BTreeSet::new(),
            pending_floor: None,
            out_of_sync: BTreeSet::new(),
            digest_due: None,
            rebalance_due: None,
            has_balancer: false,
            balancer: balancer::Balancer::default(),
            composed,
            apply_pending: false,
            has_new_file: false,
            urgency: ApplyUrgency::default(),
            last_applied: None,
            completeness_unsaved: false,
            generation,
            has_synced: false,
            matching_incomplete: BTreeSet::new(),
            synced_from: BTreeMap::new(),
            conflict_count: 0,
            voter_changes: legacy_voters::VoterChanges::new(next),
            agreement: agreement::AgreementState::default(),
            file_merges: file_merge::FileMerges::default(),
            retained_privileges: None,
            validator: None,
        }
    }

    /// Sets the resolved addresses of host names. Returns the updated config; none if the running
    /// config is not the last one that was composed.
    fn set_resolved_hosts(&mut self, answers: &ResolvedHosts) -> Option<Arc<Config>> {
        self.local.set_resolved_hosts(answers);
        if let Some(batch) = &mut self.storing {
            if let Some(local) = &mut batch.local {
                local.set_resolved_hosts(answers);
            }
            if let Some(composed) = &mut batch.composed {
                answers.apply(composed.config_mut());
            }
        }
        let composed = self.composed.as_mut()?;
        answers.apply(composed.config_mut());
        (!self.apply_pending && composed.is_current()).then(|| Arc::clone(composed.config()))
    }

    /// Records that this node has caught up with these servers, whose catalogs are complete.
    ///
    /// After a full sync, it adopts the floor: otherwise an old message, or a server that was away
    /// for long, could bring removed entries back.
    fn record_synced_from(&mut self, mut sources: SyncSources, config: &Config) {
        self.has_synced |= !sources.is_empty();
        for full in sources.values_mut().filter_map(Option::take) {
            // Removed entries may have come from another server while the pages waited for the disk.
            self.purge_removed(full.floor, &full.keys);
            self.catalog.raise_floor(full.floor);
        }
        if !self.catalog.is_complete() {
            self.synced_from.extend(sources);
            self.check_completeness(config, &[]);
        }
    }

    /// Marks the catalog as complete if it has the records of enough voters.
    ///
    /// Everything that this server acknowledged before it lost its catalog is on the disks of a
    /// majority. So it needs the records of so many voters that every majority with this server
    /// contains one of them, or of all voters if too few are complete. It does not wait for those
    /// that are `lost` (down and removed), because they keep their seats until this server votes.
    fn check_completeness(&mut self, config: &Config, lost: &[ServerHash]) {
        let me = config.servers.with_id(&self.local.id).map(|at| config.servers.hash_at(at));
        let voters = match &self.agreement.founding {
            Some((_, voters)) => voters.clone(),
            None => config.voters.iter().map(|voter| config.servers.hash_at(*voter)).collect(),
        };
        let synced = voters.iter().filter(|voter| self.synced_from.contains_key(voter)).count();
        let enough = if voters.len() > 1 && me.is_some_and(|me| voters.contains(&me)) {
            synced > voters.len() - quorum::majority(voters.len())
        } else {
            // This server was in no majority, or was one by itself.
            !self.synced_from.is_empty()
        };
        let is_heard = |voter: &ServerHash| {
            Some(*voter) == me
                || self.synced_from.contains_key(voter)
                || self.matching_incomplete.contains(voter)
                || lost.contains(voter)
        };
        if enough || !self.synced_from.is_empty() && voters.iter().all(is_heard) {
            self.synced_from.clear();
            self.set_complete(true);
        }
    }

    /// Sets whether the catalog is complete, and so counts towards a majority. This is persisted,
    /// or a restart would look like the loss of the disk.
    pub(crate) fn set_complete(&mut self, complete: bool) {
        if self.catalog.is_complete() != complete {
            self.catalog.set_complete(complete);
            self.completeness_unsaved = true;
        }
    }

    /// Returns the counter up to which this catalog is known to have no gaps. Before the first
    /// sync, newer records prove nothing about older ones.
    const fn known_count(&self) -> u64 {
        if self.has_synced { self.catalog.count() } else { self.count_at_start }
    }

    /// Purges records from before the floor that a complete catalog does not have: they were
    /// removed while this server was away.
    fn purge_removed(&mut self, floor: u64, theirs: &BTreeSet<CatalogKey>) {
        let is_removed = |(key, record): &(&CatalogKey, &CatalogRecord)| {
            record.stamp.count <= floor && !theirs.contains(*key)
        };
        let removed: Vec<_> = self.catalog.records().filter(is_removed).map(|(key, _)| key.clone()).collect();
        if removed.is_empty() {
            return;
        }
        for key in &removed {
            self.catalog.purge(key);
        }
        if let Some(composed) = &mut self.composed {
            composed.outdate(removed);
        }
        self.needs_compaction = true;
        self.completeness_unsaved = true;
        self.apply_pending = true;
        self.urgency = self.urgency.max(ApplyUrgency::AfterPull);
    }

    /// Returns whether anything is being written to disk or waits for it.
    fn is_busy(&self) -> bool {
        self.storing.is_some() || !self.queued.entries.is_empty()
    }

    /// Returns when the stored catalog must be applied; none if it is applied already, or a pull is
    /// between two pages.
    fn apply_due(&self, pause: Duration) -> Option<Time> {
        let awaits_pages = self.urgency < ApplyUrgency::Immediate && self.pulls.is_between_pages();
        if !self.apply_pending || awaits_pages {
            return None;
        }
        Some(match self.last_applied {
            Some(last) if self.urgency == ApplyUrgency::Debounced => last + pause,
            _ => Time::ZERO,
        })
    }

    /// Returns when the queued changes are written, if they are only joins to a large cluster. Servers
    /// that join at once then come in few batches, and each batch costs a datagram between all members.
    fn joins_due(&self, base: &LowerLayers) -> Option<Time> {
        let is_join = |request: &EditRequest| join::is_join(request.requester);
        let queued = &self.queued;
        let has_only_joins =
            queued.entries.is_empty() && queued.file.is_none() && queued.requests.iter().all(is_join);
        let waits = has_many_servers(base) && has_only_joins && !queued.requests.is_empty();
        let pause = limits::PER_SERVER_ADOPTION_DELAY * base.cx.config.servers.len() as u32;
        Some(self.last_applied.filter(|_| waits && self.storing.is_none())? + 2 * pause)
    }

    /// Records how the stored batch changes the config, and how urgent that is.
    fn track_config_change(&mut self, batch: &mut WriteBatch, has_many_servers: bool) {
        let is_item = |(key, _): &CatalogEntry| matches!(key, CatalogKey::Item(..) | CatalogKey::Home(..));
        let beyond_items =
            batch.file.is_some() || batch.local.is_some() || !batch.entries.iter().all(is_item);
        let is_routine = |entry: &CatalogEntry| {
            !agreement::concerns_voters(entry) && !matches!(entry.0, CatalogKey::System(_))
        };
        let is_from_others = batch.file.is_none() && batch.local.is_none() && batch.composed.is_none();
        let may_wait = has_many_servers && is_from_others && batch.entries.iter().all(is_routine);
        let urgency = if (may_wait || !beyond_items) && batch.former_voters.is_none() {
            ApplyUrgency::Debounced
        } else if batch.composed.is_some() {
            ApplyUrgency::Immediate
        } else {
            ApplyUrgency::AfterPull
        };
        self.urgency = self.urgency.max(urgency);
        self.has_new_file |= batch.file.is_some() || batch.local.is_some();
        if batch.entries.iter().any(|(key, _)| matches!(key.as_home(), Some(HomeKey::Home { .. }))) {
            self.balancer.note_new_homes();
        }
        // More servers may be about to join.
        self.rebalance_due.take_if(|_| beyond_items);
        self.apply_pending |= beyond_items || !batch.entries.is_empty() || batch.composed.is_some();
        if let Some(composed) = batch.composed.take() {
            self.composed = Some(composed);
        } else if batch.file.is_some() || batch.local.is_some() {
            self.composed = None;
        } else if let Some(composed) = &mut self.composed {
            composed.outdate(batch.entries.iter().map(|(key, _)| key.clone()));
        }
    }

    /// Returns the write for the batch that was begun: its number, the bytes, and whether they
    /// replace the whole file.
    fn next_write(&mut self) -> Option<(u64, Vec<u8>, bool)> {
        let batch = self.storing.as_ref()?;
        let bytes = catalog::disk::frame(batch.file.as_ref(), &self.catalog, batch.entries.clone());
        // Compact the file if it consists mostly of overwritten records.
        let live_bytes = self.catalog.len() * 64 + self.catalog.file().text.len();
        if !self.file_may_be_damaged
            && !self.needs_compaction
            && self.appended_bytes < (1 << 20) + 4 * live_bytes
        {
            self.appended_bytes += bytes.len();
            return Some((batch.id, bytes, false));
        }
        let mut all = self.catalog.clone();
        if let Some(file) = &batch.file {
            all.set_file(file.clone());
        }
        for (key, record) in &batch.entries {
            all.merge(key.clone(), record.clone());
        }
        (self.appended_bytes, self.needs_compaction) = (0, false);
        Some((batch.id, catalog::disk::encode_file(&all), true))
    }
}
