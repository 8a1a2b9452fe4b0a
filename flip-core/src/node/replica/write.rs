//! Writes the queued changes of the catalog to the local disk, and acts on the result. The core
//! does no I/O, so a write has three steps:
//!
//! 1. `write_next` turns all queued changes into one *batch*, and emits the write for the driver.
//!    Only one batch is written at a time.
//! 2. `on_stored` gets the result, and merges the batch into the catalog in memory.
//! 3. After the node has adopted the resulting config, `replicate_batch` acknowledges the entries
//!    that other servers have *pushed* here, and pushes this node's own entries to them.
//!
//! A *pull* fetches the entries that this node lacks from another server. A catalog is *complete*
//! if it is known to have everything that the others have, and that mark is stored too.
//!
//! Two files appear here. The catalog is stored in a file in the state dir. `batch.file` is
//! something else: a new version of the operator's config file, on which the catalog is based.

use super::apply::{debounces_server_changes, min_apply_interval};
use super::{QueuedChanges, Replica, ReplicaManager, WriteBatch, WrittenBatch, exchange};
use crate::base::coverage::reached;
use crate::base::event::Event;
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::{CatalogEntry, LocalSettings};
use crate::interface::CommandFailure;
use crate::node::items::base::LowerLayers;

impl ReplicaManager {
    /// Begins to write the changes that wait, unless a write is under way.
    pub(crate) fn write_next(&mut self, base: &mut LowerLayers) {
        // If this node has fetched a whole catalog to replace its own, that write goes first.
        self.store_replacement(&mut base.cx);
        self.intercept_own_removal(base);
        let replica = &mut self.replica;

        let mut results = Vec::new();
        let is_due = replica.batched_joins_due(base).is_none_or(|due| due <= base.cx.now);
        let was_holding = replica.held_voter_edit.is_some();
        let mut has_new_voter_edit = false;
        while !replica.store.is_writing() && is_due && !has_new_voter_edit {
            replica.agreement.awaits_first_voter_set = base.cx.voting.is_unfounded();
            replica.has_balancer = base.expects_balancer();
            if let Some(batch) = replica.next_batch(base, &self.adoption.wanted, &mut results) {
                base.cx.emit(replica.store.begin(batch, &replica.catalog));
            }
            has_new_voter_edit = !was_holding && replica.held_voter_edit.is_some();
            // Requests may have waited behind others that have left nothing to write.
            if !replica.has_due_requests() {
                break;
            }
        }

        // If nothing has to be written, the entries that others have pushed are on disk already,
        // and can be acknowledged at once.
        let is_idle = !replica.store.is_writing();
        let acks = if is_idle { std::mem::take(&mut replica.queued.acks) } else { Vec::new() };
        let count = replica.catalog.count();
        replica.save_loaded(&mut base.cx);

        for (requester, result) in results {
            self.answer_edit(base, requester, result.map_err(CommandFailure::from));
        }
        self.acknowledge(base, acks, count);
        if has_new_voter_edit {
            self.release_voter_edit(base);
            self.schedule_catalog_timer(base);
        }
        if has_new_voter_edit && self.replica.has_due_requests() {
            self.write_next(base);
        }
    }

    /// Merges the batch that has been written. If the write failed, refuses its edits and returns
    /// none.
    pub(crate) fn on_stored(
        &mut self,
        base: &mut LowerLayers,
        id: u64,
        result: Result<(), String>,
    ) -> Option<WrittenBatch> {
        let replica = &mut self.replica;
        let mut batch = replica.store.finish(id)?;
        if let Err(why) = result {
            self.on_write_failed(base, batch, why);
            return None;
        }
        // This was the write of a fetched catalog, which replaces the present one as a whole.
        if let Some(catalog) = batch.replacement {
            return Some(self.switch_catalog(base, *catalog));
        }

        replica.store.on_success();
        replica.pushes.expect_push();
        replica.agreement.is_forced |= batch.forces_voters;
        // The catalog changes, so earlier comparisons with other servers no longer count.
        if !batch.entries.is_empty() || batch.file.is_some() {
            replica.completeness.forget_matches();
            replica.peers.on_own_change(base.cx.now);
        }

        // A config file with a higher version cancels the edits of the old file's entries. The
        // event below lists those edits, and they can be found only before the new file is set.
        let adopted_file =
            batch.file.as_ref().map(|file| (file.version, replica.catalog.ended_by(file.version)));
        replica.track_config_change(&mut batch, debounces_server_changes(base));
        if let Some(file) = batch.file {
            replica.catalog.set_file(file);
        }

        if batch.entries.len() > base.cx.scale.light_batch_len() {
            reached!("large library cluster: a long batch announced load");
            base.members.expect_load(base.cx.now);
        }
        // In a large cluster, pushing a large batch to all members would take too long. Instead a
        // few members get the digest, pull the entries, and pass the digest on.
        let is_rumor = exchange::is_spread_by_rumor(&base.cx, batch.entries.len());
        replica.merge_stored_entries(batch.entries);

        if let Some(local) = batch.local {
            replica.adopt_local_settings(local);
        }
        // The batch had the changes of this server's own config file. That file is remembered, so
        // that the next reload can be compared with it.
        if let Some(file) = batch.merged {
            replica.set_loaded(file);
            replica.save_loaded(&mut base.cx);
        }
        replica.record_caught_up(batch.caught_up_with, &self.adoption.wanted);

        let count = replica.catalog.count();
        if let Some((version, ended)) = adopted_file {
            let from = batch.file_sender.and_then(|from| base.cx.server_with(from));
            let ended = ended.iter().map(ToString::to_string).collect();
            base.cx.event(Event::CatalogFile { version, from, ended });
        }
        let apply_now = min_apply_interval(base).is_zero() || replica.applier.is_urgent();
        if is_rumor {
            self.spread_rumor(base);
        }

        let WriteBatch { acks, own_entries, waiters, former_voters, .. } = batch;
        Some(WrittenBatch { acks, own_entries, waiters, former_voters, count, apply_now })
    }

    /// Refuses the edits of a batch that could not be written, and arranges for the rest of it to
    /// come again.
    fn on_write_failed(&mut self, base: &mut LowerLayers, batch: WriteBatch, why: String) {
        let replica = &mut self.replica;

        // The batch may have had this server's new address, which then has to be recorded again.
        base.members.removal.address_changed |= replica.local.has_moved();
        // The batch may have had pages of a pull. The later pages do not make up for the lost ones,
        // so no pull counts as finished, and the pulls start again.
        replica.agreement.finished_pull_start.clear();
        replica.pulls.retry_after_failed_write(&base.cx);
        replica.queued.caught_up_with.clear();

        let message = format!("cannot write to the state dir: {why}; nothing was changed");
        let is_new_error = replica.store.on_failure(&message, &replica.catalog, base.cx.now);
        if is_new_error {
            base.cx.event(Event::CatalogNotStored { why });
        }
        for waiter in batch.waiters {
            self.answer_edit(base, waiter.requester, Err(message.as_str().into()));
        }

        self.write_next(base);
        // If the batch was to store whether the catalog is complete, a later write does that. The
        // flag is set after `write_next`, which would otherwise retry without end on a failing
        // disk.
        if batch.saves_completeness {
            self.replica.completeness.request_write();
        }
        self.schedule_catalog_timer(base);
    }

    /// Sends a stored batch to the others, after the config that follows from it took effect.
    pub(crate) fn replicate_batch(&mut self, base: &mut LowerLayers, mut written: WrittenBatch) {
        self.acknowledge(base, std::mem::take(&mut written.acks), written.count);
        self.push_own_entries(base, written);
        self.drive_pull(base);
        self.schedule_catalog_timer(base);
        self.write_next(base);
    }
}

impl Replica {
    /// Returns the time until which the queued changes are held back; none if they need not wait.
    /// Only joins to a large cluster wait. Each batch costs a datagram between all members, so
    /// servers that join at the same time should share few batches.
    pub(super) fn batched_joins_due(&self, base: &LowerLayers) -> Option<Time> {
        let QueuedChanges { entries, file, requests, .. } = &self.queued;
        let has_only_joins = entries.is_empty()
            && file.is_none()
            && !requests.is_empty()
            && requests.iter().all(|request| request.requester.is_join());
        if !debounces_server_changes(base) || !has_only_joins || self.store.is_writing() {
            return None;
        }
        reached!("large library cluster: joins were batched");

        let pause = limits::PER_SERVER_ADOPTION_DELAY * base.cx.config.servers.len() as u32;
        Some(self.applier.last_applied()? + 2 * pause)
    }

    fn merge_stored_entries(&mut self, entries: Vec<CatalogEntry>) {
        for (key, record) in entries {
            let is_merged = self.catalog.merge(key.clone(), record);
            if !is_merged {
                // The catalog has purged old removals during the write, and now refuses a record of
                // that age. The config that was composed with the record must be corrected.
                self.applier.outdate([key]);
            }
        }
    }

    /// Adopts the settings that a reloaded config file has for this server alone.
    fn adopt_local_settings(&mut self, local: LocalSettings) {
        self.local = local;
        self.catalog.file_rejection = None;
    }
}
