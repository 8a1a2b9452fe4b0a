//! Merges this server's config file into the catalog. This module decides
//! when, and `catalog::merge` decides what changes. A start (`startup`) and a reload
//! (`reload`) take the same steps:
//!
//! 1. The server pulls the latest edits from the voters, and meanwhile runs its stored config. With
//!    a stale catalog, it would take a change that others have made already for a new one, and undo
//!    the commands that came after that change.
//! 2. The changes in the file are queued as an ordinary edit.
//! 3. Once that edit is stored, the file counts as *loaded*, and the next file is compared with it.
//!    If the edit is refused, a reload fails, and a start tries again later.
//!
//! The file with which the server has started is *unmerged* until step 3.
//!
//! The *base* is the cluster's first file, into which all later files are merged. (The parameter
//! `base: &mut LowerLayers` is unrelated: it is the rest of the node.) A server without stored
//! state takes its own file for the base, so two servers may meet with different bases. Each then
//! records in the catalog since when it has had its base, in an edit called a *base claim*. The
//! older base wins, and the other server merges its file into that one.

mod reload;
mod startup;

use std::time::Duration;

use super::batch::StagedFile;
use super::{EditRequest, Replica, ReplicaManager, RequestedChange};
use crate::base::quorum;
use crate::base::time::Time;
use crate::catalog::{
    CatalogTransaction, Edit, EntryChanges, FileLayer, FileRefusal, LoadedFile, LocalSettings, MergePlan,
    MergeScope, describe_effect,
};
use crate::interface::{ChangeMode, StateWrite};
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;

/// How often a waiting merge checks whether it can go on, while this server sees a quorum.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The same interval without a quorum, when no merge can get the latest edits.
const ISOLATED_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a merge waits for all voters, before a majority of them is enough.
const SLOW_VOTER_TIMEOUT: Duration = Duration::from_secs(2);
/// A file that is to be merged.
pub(super) struct MergeRequest {
    pub(super) file: FileLayer,
    /// The local settings in a reloaded file. None at a start, when the server has them already.
    pub(super) local: Option<LocalSettings>,
    pub(super) scope: MergeScope,
    /// True if a dry run could not fetch the latest edits.
    pub(super) may_lack_edits: bool,
}

/// The merges that wait.
#[derive(Default)]
pub(super) struct FileMerges {
    /// The reloads that wait for the latest edits, each with the time at which it came.
    reloads: Vec<(EditRequest, Time)>,
    startup: StartupMerge,
    next_poll: Time,
    /// True if the loaded file has changed in memory, and the state dir still has the previous one.
    is_loaded_unsaved: bool,
}

impl FileMerges {
    /// Takes over the reloads that were waiting when the catalog was replaced.
    pub(super) fn keep_reloads_of(&mut self, former: Self) {
        self.reloads = former.reloads;
    }
}

/// How far the merge of the catalog's unmerged file has come.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum StartupMerge {
    #[default]
    Due,
    /// The server pulls from the voters, and has done so since this time.
    Pulling(Time),
    Queued,
    RetryAt(Time),
}

impl ReplicaManager {
    /// Takes the next step of each merge that waits.
    pub(super) fn poll_file_merges(&mut self, base: &mut LowerLayers) {
        let replica = &mut self.replica;
        if replica.file_merge_due().is_none_or(|due| base.cx.now < due) {
            return;
        }

        let interval = if base.members.has_quorum { POLL_INTERVAL } else { ISOLATED_POLL_INTERVAL };
        replica.file_merges.next_poll = base.cx.now + interval;

        replica.merge_again_if_base_changed();
        if let Some(claim) = replica.due_base_claim() {
            let change = RequestedChange::Edits(vec![claim]);
            replica.queued.requests.push_back(EditRequest::internal(change, base.cx.now));
        }

        self.poll_reloads(base);
        self.poll_startup_merge(base);
        self.poll_migration(base);
    }

    /// Returns whether this disk has all edits that were acknowledged before `since`. If not, it
    /// pulls them.
    pub(super) fn has_latest_edits(&mut self, base: &mut LowerLayers, since: Time) -> bool {
        let voters: Vec<_> = base.cx.other_voters().filter(|voter| !base.members.is_gone(*voter)).collect();
        let mut pulled = 0;
        for voter in &voters {
            let name = base.cx.server_name(*voter);
            if base.members.view.is_up(*voter) && self.ensure_pulled_since(base, &name, since) {
                pulled += 1;
            }
        }

        // A majority is enough only after a timeout. It is better to pull from all voters, because
        // one voter of a majority may have lost its disk.
        let has_majority =
            pulled + usize::from(base.cx.is_voter()) >= quorum::majority(base.cx.config.voters.len());
        let has_waited = base.cx.now >= since + SLOW_VOTER_TIMEOUT;
        let has_enough = pulled == voters.len() || (has_majority && has_waited);

        // A catalog is *complete* if it is known to contain every acknowledged edit.
        let is_complete = self.replica.catalog.is_complete();
        base.members.has_quorum && is_complete && has_enough
    }
}

impl Replica {
    /// Returns when [`ReplicaManager::poll_file_merges`] has something to do.
    pub(super) fn file_merge_due(&self) -> Option<Time> {
        let (merges, own_files) = (&self.file_merges, &self.catalog.own_files);
        // `loaded_file` hides a file that was merged into another base than the present one.
        let has_base_changed = own_files.loaded.is_some() && self.catalog.loaded_file().is_none();
        // A poll before the catalog is complete would only put off the one that stores `loaded`.
        let can_migrate = self.catalog.is_complete() && self.catalog.needs_migration();
        let has_edit = self.due_base_claim().is_some() || can_migrate;
        if has_base_changed || !merges.reloads.is_empty() || has_edit {
            return Some(merges.next_poll);
        }

        if own_files.unmerged.is_none() || !self.catalog.is_complete() {
            return None;
        }
        match merges.startup {
            StartupMerge::Due | StartupMerge::Pulling(_) => Some(merges.next_poll),
            StartupMerge::RetryAt(at) => Some(at.max(merges.next_poll)),
            StartupMerge::Queued => None,
        }
    }

    /// Returns this server's base claim, if another server has a different base and the claim is
    /// not recorded yet. Returns none while other edits are under way, or none can be made.
    fn due_base_claim(&self) -> Option<Edit> {
        let is_idle = !self.store.is_writing() && self.queued.requests.is_empty();
        let can_edit =
            self.catalog.is_complete() && self.store.error().is_none() && self.applier.error().is_none();
        if is_idle && can_edit { self.catalog.base_claim() } else { None }
    }

    fn is_base(&self, file: &FileLayer) -> bool {
        file.text == self.catalog.file().text
    }

    /// Makes the loaded file unmerged again if the base into which it was merged has lost to
    /// another. The file then has to be merged into the winning base like any other.
    fn merge_again_if_base_changed(&mut self) {
        let base = self.catalog.file().clone();
        let own_files = &mut self.catalog.own_files;
        if let Some(loaded) = own_files.loaded.take_if(|loaded| loaded.was_merged_into_other_base(&base)) {
            own_files.unmerged.get_or_insert(loaded.file);
        }
    }

    /// Records that a file has been dealt with. The next one counts as far as it differs from this
    /// one.
    pub(super) fn set_loaded(&mut self, file: FileLayer) {
        let loaded = LoadedFile::new(file, &self.catalog, self.generation);
        self.catalog.own_files.loaded = Some(loaded);
        self.catalog.own_files.unmerged = None;
        self.catalog.file_rejection = None;
        self.file_merges.is_loaded_unsaved = true;
        // A later unmerged file begins at step 1 again. But an edit that is in the queue already
        // still has to be answered, so that state stays.
        if self.file_merges.startup != StartupMerge::Queued {
            self.file_merges.startup = StartupMerge::Due;
        }
    }

    /// Writes the loaded file to the state dir, if it has changed. That comes after its edit, so a
    /// crash in between only repeats the merge.
    pub(super) fn save_loaded(&mut self, cx: &mut Ctx) {
        if std::mem::take(&mut self.file_merges.is_loaded_unsaved) {
            let bytes = self.catalog.own_files.loaded.as_ref().map(LoadedFile::encode);
            cx.emit(StateWrite::LoadedFile(bytes.unwrap_or_default()));
        }
    }

    /// Applies the changes of a file to the catalog, and describes them for the operator. This is
    /// part of preparing a write to the disk: `changes` can undo the edit, and `staged` collects
    /// the file and the local settings that take effect once the write has succeeded.
    pub(super) fn apply_merge(
        &mut self,
        merge: &MergeRequest,
        mode: ChangeMode,
        changes: &mut CatalogTransaction,
        staged: &mut StagedFile,
    ) -> Result<String, String> {
        let MergeRequest { file, local, scope, may_lack_edits } = merge;
        // Only the request of a start has no `local`. A reload may have overtaken that request,
        // either in an earlier write (nothing is unmerged any more) or in this one (`staged`).
        let is_start = local.is_none();
        let is_outdated = is_start && (self.catalog.own_files.unmerged.is_none() || staged.merged.is_some());
        if is_outdated {
            return Err("a reload has replaced the file of the start".into());
        }

        let stamp = self.next_stamp(changes);
        let plan = MergePlan::new(&self.catalog, file, &self.local.id, *scope);
        let made = plan.and_then(|plan| {
            if is_start {
                plan.check_order_at_start(&self.catalog)?;
            }
            plan.apply(&mut self.catalog, changes, stamp)
        });
        let made = match made {
            Ok(made) => made,
            Err(refusal) => {
                // An *old copy* is a file that the cluster has seen before and has since moved
                // past. It is refused, but still counts as loaded. Otherwise, when its author edits
                // one key in it, the next merge would bring all of its old values along.
                if matches!(refusal, FileRefusal::OldCopy(_)) && mode != ChangeMode::DryRun {
                    self.set_loaded(file.clone());
                }
                return Err(format!("nothing was changed: {refusal}"));
            }
        };
        staged.merged = Some(file.clone());

        let has_differences = !self.catalog.differences_from(file, &self.local.id).is_empty();
        let mut description = if mode == ChangeMode::DryRun {
            describe_effect(&made, has_differences)
        } else if made == EntryChanges::default() {
            "the config did not change".to_owned()
        } else {
            format!("config file applied to all servers: {made}")
        };
        if let Some(new_local) = local {
            description += &new_local.restart_note();
            staged.local = Some(new_local.clone().with_answers(self.local.answers().clone()));
        }
        if has_differences && mode != ChangeMode::DryRun {
            description += "; the running config differs from the file, as `flip check` shows";
        }
        if *may_lack_edits {
            description += "; could not ask enough voters for the latest config, which a reload needs";
        }
        Ok(description)
    }
}
