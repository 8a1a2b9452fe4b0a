//! Turns the queued changes of the catalog (the cluster's replicated config) into a *batch*, which
//! is one write to the local disk. `write_next` calls `start_batch` whenever the disk is free.
//!
//! No change may take effect before it is on disk. So `start_batch` works on the catalog
//! tentatively:
//!
//! 1. It merges the entries and the config file that other servers have sent.
//! 2. It adds the new *homes* of a rebalance. A home is the server to which an item belongs when
//!    all is well.
//! 3. It applies this node's requests, and checks the config that results. A request that fails is
//!    rolled back and refused, without harm to the others. A request that changes the voters is put
//!    aside until they have consented.
//! 4. It copies the changed records into the batch, and rolls the catalog back. `on_stored` merges
//!    the records for good when the write is done.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::base::id::ShortId;
use crate::base::limits;
use crate::catalog::balance::is_balanced_in_rounds;
use crate::catalog::homes::Receivers;
use crate::catalog::{
    self, Catalog, CatalogEntry, CatalogKey, CatalogTransaction, ComposedConfig, Edit, EntryWarning,
    FileLayer, FileRefusal, HomeKey, LamportStamp, LocalSettings, ReplaceWarning, ResolvedScript,
    VoterSnapshot, homes,
};
use crate::config::{Config, System};
use crate::node::items::host_items::abbreviated_list;
use crate::node::replica::edits::read_file;
use crate::node::replica::{
    EditRequest, EditWaiter, NamedStay, QueuedChanges, Replica, RequestedChange, WriteBatch, agreement, join,
    voter_edits,
};
use crate::report::hint::join_first_names;

/// Answers to requests: the number of the requester, and the text of its success or its error.
type EditResults = Vec<(u64, Result<String, String>)>;

/// An upper bound for the average number of edits in a cluster per millisecond. A generation, the
/// number of a server's run, is at least its start time in milliseconds. So `generation *
/// MAX_EDITS_PER_GENERATION` is above every counter that was used before that start.
const MAX_EDITS_PER_GENERATION: u64 = 1_000;

/// Number of warnings in the answer to a change.
const MAX_WARNINGS: usize = 3;

/// The config file and the local settings that the requests of a batch have staged.
#[derive(Clone, Default)]
pub(crate) struct StagedFile {
    file: Option<FileLayer>,
    /// A file with `"reload": "merge"`, whose changes became an edit.
    pub(super) merged: Option<FileLayer>,
    pub(super) local: Option<LocalSettings>,
}

/// The outcome of a request that is not refused.
enum Trial {
    Accepted {
        description: String,
        tentative: ComposedConfig,
    },
    /// The voters have to agree first.
    NeedsConsent,
}

impl Replica {
    /// Begins a batch with everything that waits. Returns answers to the requests that are refused.
    ///
    /// The changes are applied to the catalog tentatively, to see whether they make a valid config,
    /// and rolled back afterwards. They take effect when the batch is on disk.
    pub(crate) fn start_batch(&mut self, running: &Config) -> EditResults {
        debug_assert!(self.storing.is_none(), "only one batch may be written at a time");
        let mut queued = std::mem::take(&mut self.queued);
        let mut answers = EditResults::new();
        if !queued.has_changes() && !self.completeness_unsaved {
            self.queued.acks = queued.acks;
            self.record_synced_from(queued.synced_from, running);
            return answers;
        }

        let plain_entries = self.take_plain_entries(&mut queued);
        let digest = self.catalog.digest();
        let file_before = self.catalog.file().clone();
        let (count, max_tombstone_count) = self.catalog.counters();

        let mut changes = CatalogTransaction::default();
        let mut batch = WriteBatch {
            id: self.next_id,
            synced_from: queued.synced_from,
            acks: queued.acks,
            saves_completeness: std::mem::take(&mut self.completeness_unsaved),
            ..WriteBatch::default()
        };

        // The changes of the other servers come first, so that this node's own get higher stamps.
        changes.merge_all(&mut self.catalog, &queued.entries, |catalog, changes| match &self.composed {
            Some(composed) => composed.after(catalog, &self.local, changes.keys()).is_ok(),
            None => ComposedConfig::new(catalog, &self.local).is_ok(),
        });
        if let Some((file, sender)) = queued.file
            && self.prefers_file(file.rank(), file.hash)
        {
            self.catalog.set_file_tentatively(file.clone());
            batch.file = Some(file);
            batch.file_sender = Some(sender);
        }

        let own_start = changes.len();
        // The writer breaks the tie between equal counters. With the lowest writer, a rebalance
        // loses against a concurrent `flip move`.
        let stamp = LamportStamp { writer: 0, ..self.next_stamp(&changes) };
        for (key, value) in queued.homes {
            changes.set(&mut self.catalog, key, value.into(), stamp);
        }

        let is_forced = queued.requests.iter().any(|request| request.force);
        let mut staged = StagedFile::default();
        // The last composed config may be newer than the one that the node runs.
        let last_composed = self.composed.as_ref().map(|composed| Arc::clone(composed.config()));
        let running = last_composed.as_deref().unwrap_or(running);
        let (accepted, composed) =
            self.apply_requests(queued.requests, &mut changes, &mut staged, running, &mut answers);
        if let Some(composed) = composed {
            // Without an agreed voter set, a majority of the previous voters has to store a change
            // of the voters too. A forced change is exempt, because those voters may be gone for
            // good.
            if !is_forced && self.agreement.founding.is_none() {
                batch.former_voters = voter_edits::former_voters(running, composed.config());
            }
            batch.composed = Some(composed);
        }

        if staged.file.is_some() {
            batch.file = staged.file;
            batch.file_sender = None;
        }
        batch.local = staged.local;
        batch.merged = staged.merged;
        batch.entries = changes.entries(&self.catalog);
        batch.entries.extend(plain_entries);
        batch.own_entries = changes.entries_since(&self.catalog, own_start);
        let is_own_file = batch.file.is_some() && batch.file_sender.is_none();
        batch.forces_voters =
            is_forced && (is_own_file || batch.own_entries.iter().any(agreement::concerns_voters));
        batch.waiters = accepted;

        // The batch has its copies now, so the catalog goes back to what the disk has.
        changes.rollback_to(&mut self.catalog, 0);
        self.catalog.set_file_tentatively(file_before);
        self.catalog.set_counters(count, max_tombstone_count);
        debug_assert_eq!(self.catalog.digest(), digest, "no change may take effect before it is stored");

        if batch.is_empty() {
            // Everything was here already.
            self.queued.acks = batch.acks;
            self.record_synced_from(batch.synced_from, running);
            return answers;
        }
        self.next_id += 1;
        self.storing = Some(batch);
        answers
    }

    /// Takes those entries out of the queue that can go to the disk without a tentative merge,
    /// which would treble their cost. These are the new items and the homes of a long batch in
    /// which this node edits nothing.
    fn take_plain_entries(&self, queued: &mut QueuedChanges) -> Vec<CatalogEntry> {
        let has_edits = !queued.requests.is_empty() || !queued.homes.is_empty() || queued.file.is_some();
        if has_edits || queued.entries.len() <= limits::MAX_SMALL_CONFIG_ITEMS {
            return Vec::new();
        }

        let plain = queued.entries.extract_if(.., |(key, record)| match key {
            // The record has added the item (`born == stamp`), so there are no concurrent changes
            // of single keys to merge into it.
            CatalogKey::Item(..) => record.born == record.stamp && record.bound.is_none(),
            _ => matches!(key.as_home(), Some(HomeKey::Home { .. })),
        });
        plain.filter(|(key, record)| self.catalog.wants(key, record)).collect()
    }

    /// Applies all requests together, and composes one config from the result. If that fails,
    /// applies and checks each request in turn, which costs a config each. Returns the accepted
    /// requests and the resulting config, and adds the refused requests to `answers`.
    fn apply_requests(
        &mut self,
        requests: VecDeque<EditRequest>,
        changes: &mut CatalogTransaction,
        staged: &mut StagedFile,
        running: &Config,
        answers: &mut EditResults,
    ) -> (Vec<EditWaiter>, Option<ComposedConfig>) {
        let may_combine = requests.len() > 1 && !requests.iter().any(|request| request.change.is_file());
        if may_combine
            && let Some((accepted, composed)) =
                self.apply_together(&requests, changes, staged, running, answers)
        {
            return (accepted, Some(composed));
        }

        let mut accepted = Vec::new();
        let mut composed: Option<ComposedConfig> = None;
        for request in requests {
            let start = changes.len();
            let staged_before = staged.clone();
            let file_before = self.catalog.file().clone();

            let present = composed.as_ref().map_or(running, |composed| composed.config());
            let result = self.try_request(&request, changes, staged, running, present);
            if !matches!(result, Ok(Trial::Accepted { .. })) {
                changes.rollback_to(&mut self.catalog, start);
                self.catalog.set_file_tentatively(file_before);
                *staged = staged_before;
            }

            match result {
                Ok(Trial::Accepted { description, tentative }) => {
                    composed = Some(tentative);
                    let mut waiter = request.waiter(description);
                    // A file that changes no entry leaves no majority to wait for.
                    waiter.local |= request.change.is_file() && changes.len() == start;
                    accepted.push(waiter);
                }
                Ok(Trial::NeedsConsent) => self.voter_changes.start_proposal(request),
                Err(why) => answers.push((request.requester, Err(why))),
            }
        }
        (accepted, composed)
    }

    /// Applies the requests at the cost of one config. Rolls them back and returns none if the
    /// result is invalid, changes the voters or deserves a warning, because one cannot tell then
    /// which request has caused that.
    fn apply_together(
        &mut self,
        requests: &VecDeque<EditRequest>,
        changes: &mut CatalogTransaction,
        staged: &mut StagedFile,
        running: &Config,
        answers: &mut EditResults,
    ) -> Option<(Vec<EditWaiter>, ComposedConfig)> {
        let first = changes.len();
        let mut accepted = Vec::new();
        let mut refused = EditResults::new();
        for request in requests {
            let start = changes.len();
            match self.apply_request(request, changes, staged) {
                Ok(description) => accepted.push(request.waiter(description)),
                Err(why) => {
                    changes.rollback_to(&mut self.catalog, start);
                    refused.push((request.requester, Err(why)));
                }
            }
        }

        if !self.agreement.is_unfounded
            && let Ok(tentative) = self.compose_tentative(changes, first, staged, running)
            && voter_edits::changed_voters(running, tentative.config()).is_empty()
            && self.restart_warning(running, tentative.config()).is_empty()
            && unplaceable_warning(running, tentative.config()).is_empty()
            && self.warnings(changes, first, &tentative).is_empty()
            && self.validate_systems(running, tentative.config()).is_ok()
        {
            answers.append(&mut refused);
            return Some((accepted, tentative));
        }

        changes.rollback_to(&mut self.catalog, first);
        None
    }

    /// Applies one request, and checks the config that follows. `running` is the config before the
    /// batch, and `present` the one before this request. The caller rolls back what is not
    /// accepted.
    fn try_request(
        &mut self,
        request: &EditRequest,
        changes: &mut CatalogTransaction,
        staged: &mut StagedFile,
        running: &Config,
        present: &Config,
    ) -> Result<Trial, String> {
        let start = changes.len();
        let mut description = self.apply_request(request, changes, staged)?;
        let tentative =
            self.compose_tentative(changes, start, staged, present).map_err(|why| match request.change {
                RequestedChange::Merge(_) => format!("nothing was changed: {}", FileRefusal::Conflict(why)),
                _ => why,
            })?;
        let wanted = tentative.config();

        if !request.force {
            match request.change {
                RequestedChange::Edits(_) => self.check_privileges(present, wanted)?,
                RequestedChange::File(..) | RequestedChange::Merge(_) => {
                    check_scripts_present(present, wanted)?
                }
                RequestedChange::Stays(_) | RequestedChange::Voters(_) | RequestedChange::Forget(..) => {}
            }
            self.validate_systems(present, wanted)?;
        }
        if self.needs_voter_consent(running, wanted, request)? {
            return Ok(Trial::NeedsConsent);
        }

        description += &self.restart_warning(present, wanted);
        description += &unplaceable_warning(present, wanted);
        // Voters that agree on their set may choose others than the list has.
        if self.agreement.founding.is_none() {
            description += &voter_edits::describe_new_voters(running, wanted);
        }
        description += &self.warnings(changes, start, &tentative);
        Ok(Trial::Accepted { description, tentative })
    }

    /// Applies one request to the tentative catalog, and describes it for the operator.
    fn apply_request(
        &mut self,
        request: &EditRequest,
        changes: &mut CatalogTransaction,
        staged: &mut StagedFile,
    ) -> Result<String, String> {
        match &request.change {
            RequestedChange::Edits(edits) => {
                self.apply_edits(edits, request.requester, changes)?;
                Ok(describe_edits(edits, &self.catalog))
            }
            RequestedChange::Stays(stays) => {
                for NamedStay { system, item, server } in stays {
                    let stamp = self.next_stamp(changes);
                    changes.stay(&mut self.catalog, (system, item), server.as_deref(), stamp);
                }
                Ok(String::new())
            }
            RequestedChange::Voters(voters) => {
                let stamp = self.next_stamp(changes);
                changes.copy_voters(&mut self.catalog, voters, stamp);
                Ok(String::new())
            }
            RequestedChange::Forget(ids, after) => {
                let stamp = LamportStamp { writer: catalog::AUTOMATIC_WRITER, ..self.next_stamp(changes) };
                let removals: Vec<_> = ids.iter().map(|id| Edit::RemoveServer { id: id.clone() }).collect();
                changes.apply_removals(&mut self.catalog, &removals, stamp)?;
                Ok(format!(
                    "removed {}: stopped or down for more than {after:?} (forget_after)",
                    ids.join(", ")
                ))
            }
            RequestedChange::Merge(merge) => self.apply_merge(merge, changes, staged),
            RequestedChange::File(text, scripts) => {
                let snapshot = VoterSnapshot::of(&self.catalog);
                let description = self.apply_file(text, scripts, staged)?;
                let stamp = self.next_stamp(changes);
                changes.preserve_voters(&mut self.catalog, &snapshot, stamp);

                let own = changes.len();
                let cleaned =
                    changes.remove_dangling_references(&mut self.catalog, snapshot.servers(), own, stamp);
                if cleaned.is_empty() {
                    return Ok(description);
                }
                let named: Vec<_> = cleaned.iter().map(ToString::to_string).collect();
                let list = abbreviated_list(&named, MAX_WARNINGS);
                Ok(format!("{description}; removed dangling references from {list}"))
            }
        }
    }

    /// Applies the edits of one request, each with a stamp of its own.
    fn apply_edits(
        &mut self,
        edits: &[Edit],
        requester: u64,
        changes: &mut CatalogTransaction,
    ) -> Result<(), String> {
        let is_join = requester >= join::FIRST_JOIN_REQUESTER;
        let forgets = self.composed.as_ref().is_some_and(|composed| composed.config().forget_after.is_some());

        for edit in edits {
            let mut stamp = self.next_stamp(changes);
            if is_join && forgets && matches!(edit, Edit::RemoveServer { .. }) {
                // The removed server has only lost its address to the joining one, and may return
                // at another address.
                stamp.writer = catalog::AUTOMATIC_WRITER;
            }

            let vote = self.catalog.vote_in(edit);
            changes.apply(&mut self.catalog, edit, stamp)?;
            if let Some((founding, _)) = &self.agreement.founding
                && let Some((id, votes)) = vote
            {
                changes.set_desired_vote(&mut self.catalog, id, votes, *founding, stamp);
            }
        }
        Ok(())
    }

    /// Applies this server's config file: its settings for the cluster, and those for this server.
    /// Returns a description for the operator.
    fn apply_file(
        &mut self,
        text: &str,
        scripts: &[ResolvedScript],
        staged: &mut StagedFile,
    ) -> Result<String, String> {
        let local = staged.local.as_ref().unwrap_or(&self.local).clone().with_scripts(scripts.to_vec());
        let (file, own) = read_file(&local, text, scripts)?;

        let current = self.catalog.file();
        let (version, before) = (file.version, current.version);
        if !file.is_empty() && file.rank() < current.rank() {
            let older = format!("the file has version {version}, but the cluster runs version {before}");
            if local.resolved_scripts() == self.local.resolved_scripts() {
                return Err(format!("nothing was changed: {older}; increase `version` in the config file"));
            }
            // The cluster may wait for a script that is here now, so the scripts are adopted
            // without the file.
            staged.local = Some(local);
            return Ok(format!("the config file is ignored: {older}"));
        }

        let restart_note = own.restart_note();
        let mismatch = own.bootstrap().and_then(|own| own.mismatch(current));
        staged.local = Some(own);
        if let Some(mismatch) = mismatch {
            return Ok(format!("{mismatch}{restart_note}"));
        }
        if file.is_empty() {
            return Ok(format!("config file applied; it contains only local settings{restart_note}"));
        }
        if file.hash == current.hash && file.text == current.text {
            return Ok(format!(
                "the local config file is identical to the cluster's config file{restart_note}"
            ));
        }

        let mut description = if version > before {
            format!("version {version} of the config file now applies to the whole cluster{restart_note}")
        } else {
            format!(
                "the config file applies to this server only, because its version is still {version}; \
                 increase `version` to apply the file to all servers{restart_note}"
            )
        };
        for warning in ReplaceWarning::about_commands(&file, &self.catalog) {
            description += &format!("; warning: {}", warning.message);
        }

        self.catalog.set_file_tentatively(file.clone());
        staged.file = Some(file);
        Ok(description)
    }

    /// Returns the short id of this server. That is a hash of its id, unless another server has the
    /// same hash, so the config is asked first.
    fn own_short_id(&self) -> ShortId {
        let servers = self.composed.as_ref().map(|composed| &composed.config().servers);
        let own = servers.and_then(|servers| Some(servers[servers.with_id(&self.local.id)?].short));
        own.unwrap_or_else(|| ShortId::of(&self.local.id))
    }

    /// Returns the stamp for the next edit of a batch. Tentative changes do not advance the
    /// catalog's counter, so their number is added to it.
    ///
    /// Until this server has caught up with another one, it may not know the newest stamps: its
    /// disk may be lost or stale. It then uses stamps above any that the others can have made, so
    /// that its edits win when the others are back. An empty catalog may also be a lost one.
    pub(super) fn next_stamp(&self, changes: &CatalogTransaction) -> LamportStamp {
        let next = self.catalog.next_stamp(self.own_short_id().0);
        let is_up_to_date = self.has_synced && self.catalog.count() > 0;
        let least = if is_up_to_date { 0 } else { self.generation.saturating_mul(MAX_EDITS_PER_GENERATION) };
        LamportStamp { count: next.count.max(least) + changes.len() as u64, ..next }
    }

    /// Formats the new warnings about the entries that were changed after the first `start`
    /// changes.
    fn warnings(&self, changes: &CatalogTransaction, start: usize, composed: &ComposedConfig) -> String {
        let new = self.new_warnings(changes, start, composed);
        new.take(MAX_WARNINGS).map(|warning| format!("; warning: {}", warning.text)).collect()
    }

    fn new_warnings<'c>(
        &'c self,
        changes: &CatalogTransaction,
        start: usize,
        composed: &'c ComposedConfig,
    ) -> impl Iterator<Item = &'c EntryWarning> + use<'c> {
        let known = self.composed.as_ref().map_or(&[][..], ComposedConfig::warnings);
        let mut changed: BTreeSet<CatalogKey> = changes.keys().skip(start).cloned().collect();

        // Warnings about the list `voters` may be wrong, because the voters may agree on another
        // set than the list has. The answer names the real voters once they have agreed.
        if self.agreement.founding.is_some() {
            changed.remove(&CatalogKey::Cluster);
        }

        composed
            .warnings()
            .iter()
            .filter(move |warning| changed.contains(&warning.key) && !known.contains(warning))
    }

    /// Composes a config from the tentative catalog. Adds the homes that keep items from moving
    /// without need. The changes after the first `start` must not add a dangling reference.
    fn compose_tentative(
        &mut self,
        changes: &mut CatalogTransaction,
        start: usize,
        staged: &StagedFile,
        running: &Config,
    ) -> Result<ComposedConfig, String> {
        // Notes are no part of the config, so a batch with nothing else needs no new config.
        if staged.local.is_none()
            && let Some(composed) = self.composed.as_ref().filter(|composed| composed.is_current())
            && composed.has_file_of(&self.catalog)
            && changes.keys().all(CatalogKey::is_note)
        {
            return Ok(composed.clone());
        }

        let composed = match (&staged.local, &self.composed) {
            (None, Some(composed)) => composed.after(&self.catalog, &self.local, changes.keys()),
            (local, _) => ComposedConfig::new(&self.catalog, local.as_ref().unwrap_or(&self.local)),
        };
        let mut composed = composed.map_err(|invalid| invalid.to_string())?;

        // A name that matches nothing is an error in an edit, but only a warning in a config file.
        if staged.file.is_none()
            && staged.merged.is_none()
            && let Some(dangling) =
                self.new_warnings(changes, start, &composed).find(|warning| warning.is_dangling)
        {
            return Err(dangling.text.clone());
        }

        // New members get their share of the items with this edit, except in the systems of
        // programs, where the balancer gives it to them later.
        let mut new_homes =
            homes::preserve_homes_with(running, composed.config_mut(), &self.catalog, |system: &System| {
                if self.has_balancer && is_balanced_in_rounds(system) {
                    Receivers::Nobody
                } else {
                    Receivers::NewMembers
                }
            });
        new_homes.extend(homes::members_notes(running, composed.config(), &self.catalog));

        let stamp = self.next_stamp(changes);
        for (key, home) in new_homes {
            if self.catalog.value(&key).as_deref() != Some(home.as_str()) {
                changes.set(&mut self.catalog, key, home.into(), stamp);
            }
        }
        // The freeze ends, so the items with automatic failback may go home again.
        if running.frozen.is_some() && composed.config().frozen.is_none() {
            changes.forget_stays(&mut self.catalog, composed.config(), stamp);
        }
        Ok(composed)
    }
}

/// Describes the edits of one request for the operator, after they were applied to the catalog.
fn describe_edits(edits: &[Edit], catalog: &Catalog) -> String {
    match edits {
        [edit @ Edit::SetServer { id, .. }] if catalog.promises_vote(id) => {
            format!("{}; it becomes a voter once it is running", edit.describe_done())
        }
        [edit, notes @ ..] if notes.iter().all(|note| matches!(note, Edit::SetNote { .. })) => {
            edit.describe_done()
        }
        // The earlier edits only prepare for the one item, so only the item is mentioned.
        [before @ .., edit @ Edit::SetItem { .. }]
            if !before.iter().any(|edit| matches!(edit, Edit::SetItem { .. })) =>
        {
            edit.describe_done()
        }
        more => format!("{} changes made", more.len()),
    }
}

/// Returns a warning if a change leaves more items without any server that may hold them.
fn unplaceable_warning(before: &Config, after: &Config) -> String {
    let unplaceable = Vec::from_iter(after.unplaceable_items());
    if unplaceable.len() > before.unplaceable_items().count() {
        format!("; warning: no server may hold {}", join_first_names(&unplaceable))
    } else {
        String::new()
    }
}

/// Refuses a reload that would lose a script that running systems use: their hooks could not run.
fn check_scripts_present(before: &Config, after: &Config) -> Result<(), String> {
    for name in &after.lua.missing {
        let was_present = !before.lua.missing.contains(name);
        if was_present && before.systems.iter().any(|system| system.alive == *name || system.down == *name) {
            return Err(format!(
                "nothing was changed: the script \"{name}\" is missing on this server, but items still use \
                 it; restore the script, or use --force"
            ));
        }
    }
    Ok(())
}
