//! Turns the queued changes of the catalog into a *batch*, which is one write to the local disk.
//! `write_next` calls `next_batch` whenever the disk is free.
//!
//! No change may take effect before it is on disk, but a change can only be checked by applying it.
//! So `next_batch` changes the catalog in memory, and undoes that before it returns:
//!
//! 1. It merges the entries and the config file that other servers have sent.
//! 2. It adds the new homes of a rebalance.
//! 3. It applies this node's requests, and checks the config that results. A request that fails is
//!    rolled back and refused, without harm to the others. One that needs a precheck, or the consent
//!    of the voters, is put aside until then.
//! 4. It copies the changed records into the batch, and rolls the catalog back. `on_stored` merges
//!    the records for good when the write is done.

mod apply;
mod check;

use std::sync::Arc;

use self::check::BatchDraft;
use crate::base::id::{ServerHash, ShortId};
use crate::catalog::{
    Catalog, CatalogEntry, CatalogKey, CatalogTransaction, ComposedConfig, FileLayer, HomeKey, LamportStamp,
    LocalSettings,
};
use crate::config::Config;
use crate::node::items::base::LowerLayers;
use crate::node::replica::requester::Requester;
use crate::node::replica::{QueuedChanges, Replica, WriteBatch, agreement, voter_edits};

/// Answers to requests: the requester, and the text of its success or its error.
type EditResults = Vec<(Requester, Result<String, String>)>;

/// A stamp's counter is about the time of its edit in microseconds, or lower.
///
/// A generation is at least the start time of its run in milliseconds. So
/// `generation * STAMPS_PER_MS` is above every counter from before that start.
const STAMPS_PER_MS: u64 = 1_000;

/// The config file and the local settings that the requests of a batch want to put in effect. A
/// `CatalogTransaction` covers only records, so these are collected beside it.
#[derive(Clone, Default)]
pub(crate) struct StagedFile {
    file: Option<FileLayer>,
    /// A file, whose changes became an edit.
    pub(super) merged: Option<FileLayer>,
    pub(super) local: Option<LocalSettings>,
}

impl StagedFile {
    /// Returns the file that replaces the catalog's.
    pub(super) const fn file(&self) -> Option<&FileLayer> {
        self.file.as_ref()
    }
}

impl Replica {
    /// Turns the queued changes into a batch; none if nothing has to be written. Adds the answers
    /// that are known already to `results`.
    pub(super) fn next_batch(
        &mut self,
        base: &LowerLayers,
        running: &Config,
        results: &mut EditResults,
    ) -> Option<WriteBatch> {
        let requests = self.take_due_requests();
        let mut queued = std::mem::take(&mut self.queued);
        self.queued.requests = std::mem::replace(&mut queued.requests, requests);

        let saves_completeness = self.completeness.take_unsaved();
        let is_retry = self.store.take_retry();
        // Two things in the queue only wait for the received entries to be on disk: the
        // acknowledgements to their senders (`acks`), and the note that this node has caught up
        // with those servers. With nothing to write, both are due now. The acknowledgements go back
        // into the queue, from which `write_next` sends them.
        if !queued.has_changes() && !saves_completeness && !is_retry {
            self.queued.acks = queued.acks;
            self.record_caught_up(queued.caught_up_with, running);
            return None;
        }

        let conflict_free_entries = self.take_conflict_free_entries(&mut queued);
        let digest_before = self.catalog.digest();
        let file_before = self.catalog.file().clone();
        let counters_before = self.catalog.save_counters();

        let mut changes = CatalogTransaction::default();
        let mut batch = WriteBatch {
            caught_up_with: queued.caught_up_with,
            acks: queued.acks,
            saves_completeness,
            is_retry,
            ..WriteBatch::default()
        };

        // The changes of the other servers come first, so that this node's own get higher stamps.
        self.add_received_entries(&queued.entries, &mut changes);
        if let Some((file, sender)) = queued.file {
            self.add_received_file(file, sender, &mut batch);
        }

        let first_own_change = changes.len();
        self.add_homes(queued.homes, &mut changes);
        // Catalogs that were edited apart are merged by the times of their edits, so these stamps
        // follow the wall clock, as those of a hybrid logical clock do.
        if queued.requests.iter().any(|request| request.change.is_timed() || request.force) {
            self.catalog.advance_clock_to(base.cx.wall_clock_ms().saturating_mul(STAMPS_PER_MS));
        }
        // The last composed config may be newer than the one that the node runs.
        let last_composed = self.applier.composed().map(|composed| Arc::clone(composed.config()));
        let running = last_composed.as_deref().unwrap_or(running);
        let mut draft = BatchDraft {
            changes: &mut changes,
            running,
            staged: StagedFile::default(),
            composed: None,
            accepted: Vec::new(),
            is_forced: false,
            results,
        };
        self.apply_requests(base, queued.requests, &mut draft);
        let is_forced = draft.is_forced;
        add_requests(draft, &mut batch);

        batch.entries = changes.entries(&self.catalog);
        batch.entries.extend(conflict_free_entries);
        batch.own_entries = changes.entries_since(&self.catalog, first_own_change);
        self.record_voter_change(&mut batch, running, is_forced);

        // The batch has its copies now, so the catalog goes back to what the disk has.
        changes.rollback_to(&mut self.catalog, 0);
        self.catalog.set_file_tentatively(file_before);
        self.catalog.restore_counters(counters_before);
        debug_assert_eq!(
            self.catalog.digest(),
            digest_before,
            "no change may take effect before it is stored"
        );

        if batch.is_empty() {
            // The disk has all of these changes already, so this ends like the early return above.
            self.queued.acks = batch.acks;
            self.record_caught_up(batch.caught_up_with, running);
            return None;
        }
        Some(batch)
    }

    /// Takes those received entries out of the queue that can go straight into the batch. Merging
    /// an entry, rolling it back and merging it again after the write would treble its cost.
    ///
    /// The shortcut is only for a batch in which this node edits nothing, and only for new
    /// items and for homes. Those that would change nothing in the catalog are dropped.
    fn take_conflict_free_entries(&self, queued: &mut QueuedChanges) -> Vec<CatalogEntry> {
        let has_edits = !queued.requests.is_empty() || !queued.homes.is_empty() || queued.file.is_some();
        if has_edits {
            return Vec::new();
        }

        let conflict_free = queued.entries.extract_if(.., |(key, record)| match key {
            // The record has added the item (`born == stamp`), so there are no concurrent changes
            // of single settings to merge into it. It also overrides no item of the config file
            // (`bound`).
            CatalogKey::Item(..) => record.born == record.stamp && record.bound.is_none(),
            _ => matches!(key.as_home(), Some(HomeKey::Home { .. })),
        });
        conflict_free.filter(|(key, record)| self.catalog.wants(key, record)).collect()
    }

    /// Merges the entries of other servers. Concurrent changes to different settings of one entry
    /// are combined, unless the combination makes the config invalid.
    fn add_received_entries(&mut self, entries: &[CatalogEntry], changes: &mut CatalogTransaction) {
        let makes_valid_config =
            |catalog: &Catalog, changes: &CatalogTransaction| match self.applier.composed() {
                Some(composed) => composed.after(catalog, &self.local, changes.keys()).is_ok(),
                None => ComposedConfig::new(catalog, &self.local).is_ok(),
            };
        changes.merge_all(&mut self.catalog, entries, makes_valid_config);
    }

    fn add_received_file(&mut self, file: FileLayer, sender: ServerHash, batch: &mut WriteBatch) {
        if self.prefers_file(file.rank(), file.hash) {
            self.catalog.set_file_tentatively(file.clone());
            batch.file = Some(file);
            batch.file_sender = Some(sender);
        }
    }

    fn add_homes(&mut self, homes: Vec<(CatalogKey, String)>, changes: &mut CatalogTransaction) {
        // The writer breaks the tie between equal counters. With the lowest writer, a rebalance
        // loses against a concurrent `flip move`.
        let stamp = LamportStamp { writer: 0, ..self.next_stamp(changes) };
        for (key, value) in homes {
            changes.set(&mut self.catalog, key, value.into(), stamp);
        }
    }

    /// Records in a batch how its requests change the voters. `is_forced` is true if one of them
    /// has `--force`.
    fn record_voter_change(&self, batch: &mut WriteBatch, running: &Config, is_forced: bool) {
        if is_forced {
            let has_own_file = batch.file.is_some() && batch.file_sender.is_none();
            batch.forces_voters = has_own_file || batch.own_entries.iter().any(agreement::concerns_voters);
        } else if let Some(composed) = &batch.composed
            && self.agreement.agreed_voters.is_none()
        {
            // The servers have not agreed on a set of voters, so the config alone says who votes. A
            // majority of the previous voters then has to store a change of the voters too. A
            // forced change is exempt, because those voters may be gone for good.
            batch.former_voters = voter_edits::former_voters(running, composed.config());
        }
    }

    /// Returns the stamp for the next edit of a batch. Tentative changes do not advance the
    /// catalog's counter, so their number is added to it.
    ///
    /// Until this server has caught up with another one, it may not know the newest stamps: its
    /// disk may be lost or stale. It then uses stamps above any that the others can have made, so
    /// that its edits win when the others are back. An empty catalog may also be a lost one.
    pub(super) fn next_stamp(&self, changes: &CatalogTransaction) -> LamportStamp {
        let next = self.catalog.next_stamp(self.own_short_id().0);
        let is_up_to_date = self.completeness.has_caught_up() && self.catalog.count() > 0;
        let least = if is_up_to_date { 0 } else { self.generation.saturating_mul(STAMPS_PER_MS) };
        LamportStamp { count: next.count.max(least) + changes.len() as u64, ..next }
    }

    /// Returns the short id of this server. That is a hash of its id, unless another server has the
    /// same hash, so the config is asked first.
    fn own_short_id(&self) -> ShortId {
        let servers = self.applier.composed().map(|composed| &composed.config().servers);
        let own = servers.and_then(|servers| Some(servers[servers.with_id(&self.local.id)?].short));
        own.unwrap_or_else(|| ShortId::of(&self.local.id))
    }
}

/// Adds the accepted requests to a batch.
fn add_requests(draft: BatchDraft<'_>, batch: &mut WriteBatch) {
    let BatchDraft { staged, composed, accepted, .. } = draft;
    batch.waiters = accepted;
    batch.composed = composed;

    if staged.file.is_some() {
        batch.file = staged.file;
        batch.file_sender = None;
    }
    batch.local = staged.local;
    batch.merged = staged.merged;
}
