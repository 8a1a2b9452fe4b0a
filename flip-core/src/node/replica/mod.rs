//! The node's replica of the catalog: which changes it accepts, when they take effect, and which
//! servers have stored them. `node::parts` passes it commands, messages, timers and the results of
//! disk writes.
//!
//! - A catalog is *complete* if it is known to contain every acknowledged edit.
//! - The floor rises to the counter up to which all servers have all entries, so that older
//!   tombstones can be purged.
//! - A *push* sends this node's new entries to the others. A *pull* fetches the entries that this
//!   node lacks, after a digest has shown a difference.
//!
//! Every change takes these steps:
//!
//! 1. Edits, config files and the entries of other servers wait in `QueuedChanges`.
//! 2. `write_next` turns all of them into one *batch*, without the requests that `admit` refuses,
//!    and has the driver write the batch to disk. Only one batch is written at a time.
//! 3. `on_stored` merges the written batch into the catalog.
//! 4. The node runs the resulting config. That is at once, unless the config is large and has
//!    changed a moment ago (`apply`).
//! 5. `replicate_batch` acknowledges the entries of other servers, and pushes this node's own. A
//!    request is answered when a majority of the voters has stored its entries, or after its
//!    `verification`.
//!
//! So no change takes effect or is acknowledged here before it is on this node's disk. Changes that
//! come during a write wait for the next batch, and share one write and one new config.
//!
//! The steps are in `write`. The state of the disk is in `store`, that of the running config in
//! `apply`, and that of the other servers in `push` and `exchange`.

mod admit;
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
mod inquiry;
pub(crate) mod join;
pub(crate) mod lookups;
mod migration;
mod modes;
mod participation;
mod precheck;
mod privileges;
mod push;
mod readmission;
mod rebalance;
pub(crate) mod requester;
mod store;
#[cfg(test)]
mod tests;
mod tombstones;
mod validation;
mod verification;
mod voter_edits;
mod write;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::base::id::ServerHash;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::catalog::{
    Catalog, CatalogDigest, CatalogEntry, CatalogKey, ComposedConfig, Edit, FileLayer, LibrarySettings,
    LocalSettings, ResolvedScript,
};
use crate::config::Config;
use crate::config::ItemMode;
use crate::config::privileges::PrivilegePlan;
use crate::config::scripts::ScriptRules;
use crate::interface::{ChangeMode, ChangeOptions};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::items::base::LowerLayers;
use crate::node::replica::adoption::ConfigAdoption;
use crate::node::replica::apply::ConfigApplier;
use crate::node::replica::completeness::Completeness;
use crate::node::replica::exchange::{FullSyncProgress, PeerCatalogs, PullSchedule};
use crate::node::replica::join::JoinTable;
use crate::node::replica::lookups::HostLookups;
use crate::node::replica::push::Pushes;
use crate::node::replica::readmission::{Readmission, WithheldRemoval};
use crate::node::replica::requester::Requester;
use crate::node::replica::store::CatalogStore;

/// Manages the catalog replica, the config that follows from it, and servers that join.
pub(crate) struct ReplicaManager {
    pub(crate) adoption: ConfigAdoption,
    pub(crate) replica: Replica,
    /// False in a node with a fixed config. Its replica is empty, takes no edits and is shared with
    /// nobody.
    has_catalog: bool,
    pub(crate) joins: JoinTable,
    readmission: Readmission,
    pub(crate) lookups: HostLookups,
    /// In a program that embeds flip as a library: the systems in which this member has taken part
    /// since its start.
    declared_systems: BTreeSet<String>,
}

/// The replica and everything that is being stored or sent.
pub(crate) struct Replica {
    /// The catalog on this node's disk.
    pub(crate) catalog: Catalog,
    /// The settings in this server's own file that apply only to itself.
    local: LocalSettings,
    /// The number of this server's run, which grows with each start.
    generation: u64,
    queued: QueuedChanges,

    store: CatalogStore,
    applier: ConfigApplier,
    completeness: Completeness,
    withheld_removal: Option<WithheldRemoval>,

    // The exchange with other servers.
    pushes: Pushes,
    pulls: PullSchedule,
    peers: PeerCatalogs,
    /// A higher floor that waits for absent servers.
    pending_floor: Option<tombstones::PendingFloor>,

    // Edits that this node makes by itself, and changes of the voters.
    /// When it is this server's turn to rebalance homes.
    rebalance_due: Option<Time>,
    /// True if a voter gives new members their share of the items of programs.
    has_balancer: bool,
    balancer: balancer::Balancer,
    migration: migration::MigrationState,
    held_voter_edit: Option<voter_edits::HeldVoterEdit>,
    agreement: agreement::AgreementState,
    file_merges: file_merge::FileMerges,

    // Checks of requests.
    /// The privileges that this program kept when it started; none if it gave up nothing.
    retained_privileges: Option<PrivilegePlan>,
    /// None if the driver has no scripts.
    scripts: Option<Arc<dyn ScriptRules>>,
    inquiries: inquiry::Inquiries,
}

/// Servers whose complete catalog was pulled. If the pull fetched the whole catalog (a *full
/// sync*), the value has that catalog's keys and floor.
type CatchUpSources = SortedMap<ServerHash, Option<FullSyncProgress>>;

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
    /// The entries of a rebalance: new homes, and notes.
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
    /// True for a change of the voters that has been held, and may now be made.
    was_held: bool,
    options: ChangeOptions,
    /// The result of its precheck, which it may share with other requests.
    answers: Option<Arc<inquiry::Answers>>,
    /// True once it has been tried together with other requests, without success.
    is_separate: bool,
}

impl EditRequest {
    /// Returns a request that this node makes for itself.
    fn internal(change: RequestedChange, now: Time) -> Self {
        let deadline = now + limits::INTERNAL_EDIT_TIMEOUT;
        Self {
            requester: Requester::Nobody,
            change,
            answer_after: AnswerAfter::LocalWrite,
            force: false,
            deadline,
            was_held: false,
            options: ChangeOptions::default(),
            answers: None,
            is_separate: false,
        }
    }

    fn is_dry_run(&self) -> bool {
        self.options.mode == ChangeMode::DryRun
    }

    /// Returns whether it may be admitted together with other requests.
    fn may_be_combined(&self) -> bool {
        !self.is_separate && !self.change.is_file() && !self.is_dry_run() && !self.was_held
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
    /// The same for a file that changes no entry, so that there is nothing to replicate.
    FileWrite,
    /// A majority of the voters has stored the change.
    Majority,
}

enum RequestedChange {
    Edits(Vec<Edit>),
    /// Items that stay away from their homes, or return there.
    Stays(Vec<NamedStay>),
    /// An operator stops, starts, pauses or resumes an item.
    Mode {
        system: String,
        item: String,
        mode: ItemMode,
    },
    /// The file of a server that joins, which has only settings of that server: its text and
    /// scripts.
    LocalFile(String, Vec<ResolvedScript>),
    /// A config file that is merged.
    MergeFile(Box<file_merge::MergeRequest>),
    /// Copies the voters on which the servers have agreed into the config.
    CopyVoters(Vec<String>),
    /// The edit of [`crate::catalog::migration`].
    Migration,
    /// The removal of servers that have been away for this long.
    RemoveAbsent(Vec<String>, Duration),
}

impl RequestedChange {
    /// Returns whether the time of this change may decide a merge of two clusters.
    fn is_timed(&self) -> bool {
        match self {
            Self::Edits(edits) => edits.iter().any(Edit::changes_item_or_system),
            Self::MergeFile(_) => true,
            Self::Stays(_)
            | Self::Mode { .. }
            | Self::LocalFile(..)
            | Self::Migration
            | Self::CopyVoters(_)
            | Self::RemoveAbsent(..) => false,
        }
    }

    const fn is_file(&self) -> bool {
        matches!(self, Self::LocalFile(..) | Self::MergeFile(_))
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
    /// Returns whether the batch has a new config file, or new settings of this server alone.
    const fn has_file(&self) -> bool {
        self.file.is_some() || self.local.is_some()
    }

    fn changes_only_items(&self) -> bool {
        // A `Home` key says where an item belongs, or has other state that no config file has.
        let is_about_item =
            |(key, _): &CatalogEntry| matches!(key, CatalogKey::Item(..) | CatalogKey::Home(..));
        !self.has_file() && self.entries.iter().all(is_about_item)
    }

    /// Returns whether the batch has nothing to write, to apply or to answer.
    fn is_empty(&self) -> bool {
        self.entries.is_empty()
            && !self.has_file()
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
    /// Returns the manager of a node with a fixed config.
    pub(crate) fn new(config: Arc<Config>, generation: u64) -> Self {
        let local = LocalSettings::alone(&config.my().id, config.key.clone());
        Self {
            replica: Replica::new(Catalog::default(), local, generation),
            has_catalog: false,
            joins: JoinTable::default(),
            readmission: Readmission::default(),
            lookups: HostLookups::new(&config),
            declared_systems: BTreeSet::new(),
            adoption: ConfigAdoption::new(config),
        }
    }

    /// Gives the node the catalog that is on its disk.
    pub(crate) fn restore_catalog(&mut self, base: &mut LowerLayers, catalog: Catalog, local: LocalSettings) {
        self.replica = Replica::new(catalog, local, base.cx.generation);
        self.has_catalog = true;
        self.schedule_catalog_timer(base);
    }

    /// Returns the catalog on this node's disk; none in a node with a fixed config.
    pub(crate) fn catalog(&self) -> Option<&Catalog> {
        self.has_catalog.then_some(&self.replica.catalog)
    }

    pub(crate) fn catalog_digest(&self) -> CatalogDigest {
        self.replica.catalog.digest()
    }

    /// Returns the highest stamp in the catalog.
    pub(crate) const fn catalog_count(&self) -> u64 {
        self.replica.catalog.count()
    }

    /// Returns why the last write of the catalog has failed.
    pub(crate) fn write_error(&self) -> Option<&str> {
        self.replica.store.error()
    }

    /// Returns why the stored catalog cannot be applied.
    pub(crate) fn config_error(&self) -> Option<&str> {
        self.replica.applier.error()
    }

    /// Returns how many of this node's edits have not reached all servers.
    pub(crate) fn push_count(&self) -> usize {
        self.replica.pushes.len()
    }

    /// Returns how often another server had a config file of the same version with other content.
    pub(crate) const fn conflict_count(&self) -> u64 {
        self.replica.peers.conflict_count()
    }

    /// Returns whether the others have entries that this node has failed to store.
    pub(crate) fn has_unstored_entries(&self) -> bool {
        self.write_error().is_some() && self.replica.peers.any_differs()
    }

    /// Returns whether this node cannot store or apply a change that the others have made.
    pub(crate) fn cannot_store_or_apply(&self) -> bool {
        self.has_unstored_entries() || self.config_error().is_some()
    }

    /// Returns whether routine changes of the catalog wait to be applied.
    pub(crate) fn has_debounced_changes(&self) -> bool {
        self.replica.applier.is_debounced()
    }

    /// Returns true once after a config file was stored, which may apply to this server alone.
    pub(crate) fn take_file_change(&mut self) -> bool {
        self.replica.applier.take_file_change()
    }

    /// Returns the settings that only a member of the library has; none in a daemon.
    pub(crate) const fn library_settings(&self) -> Option<LibrarySettings> {
        self.replica.local.library
    }

    /// Returns whether a member's last digest showed another catalog. If that member runs another
    /// config, the reason may then only be that a change is on its way.
    pub(crate) fn catalog_differs(&self, cx: &Ctx, server: usize) -> bool {
        self.replica.peers.differs(cx.hash_of(server))
    }

    /// Returns whether an edit that is stored here still waits for other servers.
    pub(crate) fn awaits_majority(&self) -> bool {
        self.replica.pushes.has_waiters() || self.awaits_voters()
    }

    /// Continues with edits, digests and writes that may have waited for the config.
    pub(crate) fn poll_catalog(&mut self, base: &mut LowerLayers) {
        self.readmission.poll(&mut base.cx);
        self.release_voter_edit(base);
        self.rebalance_if_due(base);
        self.poll_file_merges(base);

        if self.replica.peers.take_due_digest(base.cx.now) {
            self.broadcast_digest(base);
        }

        let Replica { catalog, store, peers, .. } = &mut self.replica;
        store.poll_retry(catalog, peers.any_differs(), base.cx.now);
        self.write_next(base);
        self.schedule_catalog_timer(base);
    }

    /// Sets the timer for the next retransmission, deadline, digest, write or config.
    pub(crate) fn schedule_catalog_timer(&self, base: &mut LowerLayers) {
        let replica = &self.replica;
        let deadlines = [
            self.readmission.due(),
            replica.store.due(),
            replica.apply_due(base),
            replica.pushes.due(),
            replica.pulls.due(replica.is_busy()),
            replica.peers.due(),
            replica.batched_joins_due(base),
            replica.held_voter_edit.as_ref().map(|held| held.retry_at),
            replica.rebalance_due,
            // A timer that is set in the past would be taken for a stall.
            replica.file_merge_due().map(|due| due.max(base.cx.now)),
        ];
        base.cx.timers.set_or_cancel(NodeTimer::Catalog, deadlines.into_iter().flatten().min());
    }
}

impl Replica {
    /// Returns the replica of this catalog, which must be what the disk has.
    fn new(catalog: Catalog, local: LocalSettings, generation: u64) -> Self {
        Self {
            store: CatalogStore::new(generation),
            applier: ConfigApplier::new(&catalog, &local),
            completeness: Completeness::new(&catalog),
            catalog,
            local,
            generation,
            withheld_removal: None,
            queued: QueuedChanges::default(),
            pushes: Pushes::default(),
            pulls: PullSchedule::default(),
            peers: PeerCatalogs::default(),
            pending_floor: None,
            rebalance_due: None,
            has_balancer: false,
            balancer: balancer::Balancer::default(),
            migration: migration::MigrationState::default(),
            held_voter_edit: None,
            agreement: agreement::AgreementState::default(),
            file_merges: file_merge::FileMerges::default(),
            retained_privileges: None,
            scripts: None,
            inquiries: inquiry::Inquiries::new(generation),
        }
    }

    /// Returns whether anything is being written to disk or waits for it.
    fn is_busy(&self) -> bool {
        self.store.is_writing() || !self.queued.entries.is_empty()
    }
}
