//! The node's replica of the catalog: which changes it accepts, when they take effect, and which
//! servers have stored them. `node::parts` passes it commands, messages, timers and the results of
//! disk writes.
//!
//! - The *catalog* is the cluster's replicated config: the config file plus the edits made at
//!   runtime.
//! - A catalog is *complete* if it is known to contain every acknowledged edit.
//! - Each entry has a *stamp*, a Lamport counter that orders the edits. A removal leaves a stamped
//!   *tombstone*. The *floor* is the counter up to which all servers have all entries, so that
//!   older tombstones can be purged.
//! - A *push* sends this node's new entries to the others. A *pull* fetches the entries that this
//!   node lacks, after a *digest* (a hash of a catalog) has shown a difference.
//! - An item's *home* is the server to which the item belongs when all is well.
//!
//! Every change takes these steps:
//!
//! 1. Edits, config files and the entries of other servers wait in `QueuedChanges`.
//! 2. `write_next` turns all of them into one *batch*, refuses the invalid requests, and has the
//!    driver write the batch to disk. Only one batch is written at a time.
//! 3. `on_stored` merges the written batch into the catalog.
//! 4. The node runs the resulting config. That is at once, unless the config is large and has
//!    changed a moment ago (`apply`).
//! 5. `replicate_batch` acknowledges the entries of other servers, and pushes this node's own. A
//!    request is answered when a majority of the voters has stored its entries.
//!
//! So no change takes effect or is acknowledged here before it is on this node's disk. Changes that
//! come during a write wait for the next batch, and share one write and one new config.
//!
//! This file has the state that these steps share. The steps themselves are in `write`.

pub(crate) mod adoption;
pub(crate) mod agreement;
mod apply;
mod balancer;
mod batch;
mod completeness;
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
mod push;
mod rebalance;
pub(crate) mod requester;
#[cfg(test)]
pub(crate) mod tests;
mod tombstones;
pub(crate) mod validation;
mod voter_edits;
mod write;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use crate::base::id::ServerHash;
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::{
    Catalog, CatalogDigest, CatalogEntry, CatalogKey, ComposedConfig, Edit, FileLayer, LibrarySettings,
    LocalSettings, ResolvedScript,
};
use crate::config::Config;
use crate::config::privileges::PrivilegePlan;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::items::base::LowerLayers;
use crate::node::replica::adoption::ConfigAdoption;
use crate::node::replica::apply::{ApplyUrgency, min_apply_interval};
use crate::node::replica::exchange::{FullSyncProgress, PullSchedule};
use crate::node::replica::join::JoinTable;
use crate::node::replica::lookups::HostLookups;
use crate::node::replica::push::EntryPush;
use crate::node::replica::requester::Requester;

/// Manages the catalog replica, the config that follows from it, and servers that join.
pub(crate) struct ReplicaManager {
    pub(crate) adoption: ConfigAdoption,
    /// None in a node without a catalog.
    pub(crate) replica: Option<Replica>,
    pub(crate) joins: JoinTable,
    pub(crate) lookups: HostLookups,
    /// In a program that embeds flip as a library: the systems in which this member has taken part
    /// since its start.
    declared_systems: BTreeSet<String>,
    /// True if this server had a vote when it started. If it had none, it cannot have accepted a
    /// change of the voters shortly before its restart, and then forgotten that.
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
    /// The number of this server's run, which grows with each start.
    generation: u64,

    // Writing to the disk.
    queued: QueuedChanges,
    /// The batch that is being written.
    storing: Option<WriteBatch>,
    /// The number of the next batch or push. Later generations of this server do not use it again.
    next_id: u64,
    /// True if the next write must replace the catalog's file on disk, because it may be damaged.
    file_may_be_damaged: bool,
    /// True if the next write must replace the catalog's file, because it contains purged records.
    needs_compaction: bool,
    /// Bytes that were appended since the catalog's file was last written as a whole.
    appended_bytes: usize,
    /// The reason why the last write failed.
    pub(crate) write_error: Option<String>,
    /// When to try the disk again, after a write has failed.
    write_retry_due: Option<Time>,
    /// True if that time has come, so that the next batch is written even without a change.
    retries_write: bool,

    // Applying the stored catalog as the running config.
    /// The last config that was composed from the catalog.
    composed: Option<ComposedConfig>,
    /// True if the stored catalog has not been applied yet.
    apply_pending: bool,
    /// How urgently the stored catalog must be applied.
    urgency: ApplyUrgency,
    /// True if the stored catalog has another config file or other local settings than the running
    /// config.
    has_new_file: bool,
    /// When a config was last applied.
    last_applied: Option<Time>,
    /// The reason why the stored catalog cannot be applied.
    pub(crate) config_error: Option<String>,

    // The exchange with other servers.
    /// The pushes that wait for acknowledgements, by their ids.
    pub(crate) pushes: BTreeMap<u64, EntryPush>,
    /// True from the end of a write until its edits are pushed.
    push_pending: bool,
    pulls: PullSchedule,
    /// When a digest of the present catalog goes to all servers.
    digest_due: Option<Time>,
    /// Servers that were seen to have the same catalog since it last changed.
    in_sync: BTreeSet<ServerHash>,
    /// Servers whose last digest showed another catalog.
    out_of_sync: BTreeSet<ServerHash>,
    /// A higher floor that waits for absent servers.
    pending_floor: Option<tombstones::PendingFloor>,
    /// How often another server had a config file of the same version with different content.
    pub(crate) conflict_count: u64,

    // Whether the catalog is complete.
    /// True if this node has caught up with a complete catalog of another server since its start.
    has_caught_up: bool,
    /// The counter of the stored catalog at the start.
    count_at_start: u64,
    /// While this catalog is incomplete: the servers whose complete catalog it has caught up with.
    caught_up_with: CatchUpSources,
    /// Servers whose last digest showed the same records, and whose catalogs are not known to be
    /// complete either.
    matching_incomplete: BTreeSet<ServerHash>,
    /// True if [`Catalog::is_complete`] has changed and is not on disk yet.
    completeness_unsaved: bool,

    // Edits that this node makes by itself, and changes of the voters.
    /// When it is this server's turn to rebalance homes.
    rebalance_due: Option<Time>,
    /// True if a voter gives new members their share of the items of programs.
    has_balancer: bool,
    balancer: balancer::Balancer,
    voter_changes: legacy_voters::VoterChanges,
    agreement: agreement::AgreementState,
    file_merges: file_merge::FileMerges,

    // Checks of requests.
    /// The privileges that this program kept when it started; none if it gave up nothing.
    retained_privileges: Option<PrivilegePlan>,
    /// Checks the systems of a new config against the driver's scripts; none if the driver has no
    /// scripts. The validator has no side effects, so it is asserted to be unwind safe. That keeps
    /// `Node` `UnwindSafe`, which is part of its released API.
    validator: Option<AssertUnwindSafe<validation::SystemValidator>>,
}

/// Servers whose complete catalog was pulled. If the pull fetched the whole catalog (a *full
/// sync*), the value has that catalog's keys and floor.
type CatchUpSources = BTreeMap<ServerHash, Option<FullSyncProgress>>;

/// Changes that wait for the disk.
#[derive(Default)]
pub(crate) struct QueuedChanges {
    entries: Vec<CatalogEntry>,
    /// Another server's config file that replaces the present one, with its sender.
    file: Option<(FileLayer, ServerHash)>,
    /// Servers with a complete catalog from which this one has everything once these changes are
    /// stored.
    caught_up_with: CatchUpSources,
    /// The pushes to acknowledge once these changes are stored, each as its sender and its id.
    acks: Vec<(ServerHash, u64)>,
    requests: VecDeque<EditRequest>,
    /// The entries of a rebalance: new homes, and *notes* (entries that are no part of the config).
    homes: Vec<(CatalogKey, String)>,
}

impl QueuedChanges {
    /// Returns whether any entry, file, request or home waits. Acknowledgements and sync sources
    /// need no write of their own.
    fn has_changes(&self) -> bool {
        !self.entries.is_empty() || self.file.is_some() || !self.requests.is_empty() || !self.homes.is_empty()
    }
}

/// A request to change the catalog.
pub(crate) struct EditRequest {
    requester: Requester,
    change: RequestedChange,
    answer_after: AnswerAfter,
    force: bool,
    deadline: Time,
    /// True if the voters have agreed to this change of the voters.
    voters_agreed: bool,
}

impl EditRequest {
    /// Returns a request that this node makes for itself.
    fn internal(change: RequestedChange, now: Time) -> Self {
        let deadline = now + limits::PROPOSAL_TTL;
        Self {
            requester: Requester::Nobody,
            change,
            answer_after: AnswerAfter::LocalWrite,
            force: false,
            deadline,
            voters_agreed: false,
        }
    }

    const fn waiter(&self, description: String) -> EditWaiter {
        EditWaiter {
            requester: self.requester,
            answer_after: self.answer_after,
            deadline: self.deadline,
            description,
        }
    }
}

/// The point at which a requester gets its answer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AnswerAfter {
    /// This server has stored the change.
    LocalWrite,
    /// A majority of the voters has stored the change.
    Majority,
}

enum RequestedChange {
    Edits(Vec<Edit>),
    /// Items that stay away from their homes, or return there.
    Stays(Vec<NamedStay>),
    /// A file with `"reload": "replace"`.
    ReplaceFile(String, Vec<ResolvedScript>),
    /// A file with `"reload": "merge"`.
    MergeFile(Box<file_merge::MergeRequest>),
    /// Copies the voters on which the servers have agreed into the config, where older releases
    /// look for them.
    CopyVoters(Vec<String>),
    /// The removal of servers that have been away for this long.
    RemoveAbsent(Vec<String>, Duration),
}

impl RequestedChange {
    const fn is_file(&self) -> bool {
        matches!(self, Self::ReplaceFile(..) | Self::MergeFile(_))
    }
}

/// The server on which an item stays. It has names, because positions may change before the write.
struct NamedStay {
    system: String,
    item: String,
    /// None if the item goes home.
    server: Option<String>,
}

/// The requester of an accepted change, who waits for the answer.
pub(crate) struct EditWaiter {
    requester: Requester,
    answer_after: AnswerAfter,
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
    /// This server's own config file, if its changes were merged into `entries`.
    merged: Option<FileLayer>,
    caught_up_with: CatchUpSources,
    acks: Vec<(ServerHash, u64)>,
    waiters: Vec<EditWaiter>,
    /// True if this batch stores a change of [`Catalog::is_complete`].
    saves_completeness: bool,
    /// True if this batch has to find out whether the disk works again.
    is_retry: bool,
    /// True if an edit with `--force` may change the voters.
    forces_voters: bool,
    /// The config that follows, if the batch contains requests to this node.
    composed: Option<ComposedConfig>,
    /// The previous voters, if the batch changes them.
    former_voters: Option<BTreeSet<ServerHash>>,
    /// The catalog that takes the place of the present one. The batch has nothing else then.
    replacement: Option<Box<Catalog>>,
}

impl WriteBatch {
    /// Returns whether the batch has nothing to write, to apply or to answer.
    fn is_empty(&self) -> bool {
        self.entries.is_empty()
            && self.file.is_none()
            && self.local.is_none()
            && self.waiters.is_empty()
            && self.composed.is_none()
            && !self.saves_completeness
            && !self.is_retry
    }
}

/// A stored batch that has yet to be acknowledged and replicated.
#[derive(Default)]
pub(crate) struct WrittenBatch {
    acks: Vec<(ServerHash, u64)>,
    own_entries: Vec<CatalogEntry>,
    waiters: Vec<EditWaiter>,
    former_voters: Option<BTreeSet<ServerHash>>,
    /// The highest stamp counter in the catalog, for the acknowledgements.
    count: u64,
    /// True if the node may run the resulting config without a pause.
    pub(crate) apply_now: bool,
}

impl ReplicaManager {
    pub(crate) fn new(config: Arc<Config>) -> Self {
        Self {
            was_voter_at_start: config.voters.contains(&config.me),
            sole_voter_hash: (config.voters == [config.me]).then(|| config.voters_hash()),
            replica: None,
            joins: JoinTable::default(),
            lookups: HostLookups::new(&config),
            declared_systems: BTreeSet::new(),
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
    pub(crate) fn has_unstored_entries(&self) -> bool {
        self.replica
            .as_ref()
            .is_some_and(|replica| replica.write_error.is_some() && !replica.out_of_sync.is_empty())
    }

    /// Returns whether this node cannot store or apply a change that the others have made.
    pub(crate) fn cannot_store_or_apply(&self) -> bool {
        self.has_unstored_entries()
            || self.replica.as_ref().is_some_and(|replica| replica.config_error.is_some())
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

    /// Returns the settings that only a member of the library has; none in a daemon.
    pub(crate) fn library_settings(&self) -> Option<LibrarySettings> {
        self.replica.as_ref()?.local.library
    }

    /// Returns whether a member's last digest showed another catalog. If that member runs another
    /// config, the reason may then only be that a change is on its way.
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

    /// Continues with proposals, digests and writes that may have waited for the config.
    pub(crate) fn poll_catalog(&mut self, base: &mut LowerLayers) {
        self.drive_proposal(base);
        self.propose_due_promotions(base);
        self.rebalance_if_due(base);
        self.poll_file_merges(base);

        if let Some(replica) = &mut self.replica
            && replica.digest_due.take_if(|at| *at <= base.cx.now).is_some()
        {
            self.broadcast_digest(base);
        }

        if let Some(replica) = &mut self.replica {
            replica.poll_write_retry(base.cx.now);
        }
        self.write_next(base);
        self.schedule_catalog_timer(base);
    }

    /// Sets the timer for the next retransmission, deadline, digest, write or config.
    pub(crate) fn schedule_catalog_timer(&mut self, base: &mut LowerLayers) {
        let Some(replica) = &self.replica else { return };

        let pushes = replica.pushes.values().flat_map(|push| {
            let deadlines = push.waiters.iter().map(|waiter| waiter.deadline);
            deadlines.chain(push.next_attempt())
        });
        let others = [
            replica.apply_due(min_apply_interval(base)),
            replica.batched_joins_due(base),
            replica.pulls.due(replica.is_busy()),
            replica.voter_changes.due(),
            replica.digest_due,
            replica.write_retry_due,
            replica.rebalance_due,
            // A timer that is set in the past would be taken for a stall.
            replica.file_merge_due().map(|due| due.max(base.cx.now)),
        ];

        let earliest = pushes.chain(others.into_iter().flatten()).min();
        base.cx.timers.set_or_cancel(NodeTimer::Catalog, earliest);
    }
}

impl Replica {
    /// Returns the replica of this catalog, which must be what the disk has.
    pub(crate) fn new(catalog: Catalog, local: LocalSettings, generation: u64) -> Self {
        // If the stored catalog makes no valid config, the node runs without the invalid edits.
        let mut composed = None;
        let mut config_error = None;
        if !catalog.is_empty() {
            match ComposedConfig::new(&catalog, &local) {
                Ok(valid) => composed = Some(valid),
                Err(invalid) => config_error = Some(invalid.to_string()),
            }
        }

        // The generation (the number of this run) is in the upper bits, so no id is used twice. A
        // slow disk elsewhere may still acknowledge a push of an earlier run.
        let next_id = generation << 16 | 1;

        Self {
            count_at_start: catalog.count(),
            catalog,
            local,
            queued: QueuedChanges::default(),
            storing: None,
            next_id,
            // The driver can append only after it has written the whole file once in this run.
            file_may_be_damaged: true,
            needs_compaction: false,
            appended_bytes: 0,
            write_error: None,
            write_retry_due: None,
            retries_write: false,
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
            has_caught_up: false,
            matching_incomplete: BTreeSet::new(),
            caught_up_with: BTreeMap::new(),
            conflict_count: 0,
            voter_changes: legacy_voters::VoterChanges::new(next_id),
            agreement: agreement::AgreementState::default(),
            file_merges: file_merge::FileMerges::default(),
            retained_privileges: None,
            validator: None,
        }
    }

    /// Returns whether anything is being written to disk or waits for it.
    fn is_busy(&self) -> bool {
        self.storing.is_some() || !self.queued.entries.is_empty()
    }
}
