//! Merges this server's config file into the catalog, the cluster's replicated config, if the file
//! has `"reload": "merge"`. This file decides when, and `catalog::merge` decides what changes. A
//! start and a reload take the same steps:
//!
//! 1. The server pulls the latest edits from the voters, and meanwhile runs its stored config. With
//!    a stale catalog, it would take a change that others have made already for a new one, and undo
//!    the commands that came after that change.
//! 2. The changes in the file are queued as an ordinary edit.
//! 3. Once that edit is stored, the file counts as *loaded*, and the next file is compared with it.
//!    If the edit is refused, a reload fails, and a start tries again later.
//!
//! The *base* is the cluster's first file, into which all later files are merged. The file of a
//! start is *unmerged* until step 3. An *old copy* is a file that the cluster has seen before and
//! has since moved past.

use std::time::Duration;

use super::batch::StagedFile;
use super::edits::{read_file, refuse_if_leaving};
use super::{EditRequest, Replica, ReplicaManager, RequestedChange};
use crate::base::event::Event;
use crate::base::time::Time;
use crate::base::{limits, quorum};
use crate::catalog::{
    CatalogTransaction, Edit, EntryChanges, FileLayer, FileRefusal, LoadedFile, LocalSettings, MergePlan,
    MergeScope, ResolvedScript,
};
use crate::config::ReloadMode;
use crate::interface::{CommandFailure, StateWrite};
use crate::io::Command;
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::older_members;

/// The requester of the merge at a start.
pub(super) const STARTUP_REQUESTER: u64 = u64::MAX - 2;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const ISOLATED_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a merge waits for all voters, before a majority of them is enough.
const SLOW_VOTER_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a start has failed to merge its file. The cause may pass, or a command may end
/// it.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// A file that is to be merged.
pub(super) struct MergeRequest {
    pub(super) file: FileLayer,
    /// The local settings in a reloaded file. None at a start, when the server has them already.
    pub(super) local: Option<LocalSettings>,
    pub(super) scope: MergeScope,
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
    /// Schedules the merge of the file with which this server has started. If that file has
    /// `"reload": "replace"`, forgets the file that an earlier run has loaded instead.
    pub(crate) fn start_file_merge(&mut self, base: &mut LowerLayers) {
        let Some(replica) = &mut self.replica else { return };
        if replica.local.merges {
            self.schedule_catalog_timer(base);
        } else {
            replica.forget_loaded();
            replica.save_loaded(&mut base.cx);
        }
    }

    /// Handles a reload: queues its file, or refuses it.
    pub(crate) fn on_file_command(
        &mut self,
        base: &mut LowerLayers,
        requester: u64,
        command: &Command,
        scope: MergeScope,
    ) {
        let (Command::File { text, scripts }, force) = command.split_force() else {
            return self.answer_edit(base, requester, Err("the command has no config file".into()));
        };

        if ReloadMode::of_text(text) == ReloadMode::Replace {
            if scope == MergeScope::Everything {
                let why = format!("nothing was changed: {}", FileRefusal::NotMerged);
                return self.answer_edit(base, requester, Err(why.into()));
            }
            return self.on_edit_command(base, requester, command);
        }

        let request = self.read_reload(base, text, scripts, scope).and_then(|change| {
            let request = EditRequest { requester, force, ..EditRequest::internal(change, base.cx.now) };
            self.check_supported(base, request)
        });
        match request {
            Ok(request) => self.queue_reload(base, request),
            Err(why) => self.answer_edit(base, requester, Err(why)),
        }
    }

    fn read_reload(
        &mut self,
        base: &LowerLayers,
        text: &str,
        scripts: &[ResolvedScript],
        scope: MergeScope,
    ) -> Result<RequestedChange, CommandFailure> {
        refuse_if_leaving(base)?;
        // An incomplete catalog is no reason to refuse, because the reload waits for the latest
        // edits.
        let replica = self.check_editable(true)?;
        let (file, local) = read_file(&replica.local, text, scripts)?;
        Ok(RequestedChange::Merge(Box::new(MergeRequest { file, local: Some(local), scope })))
    }

    /// Keeps a reload until this server has the latest edits.
    fn queue_reload(&mut self, base: &mut LowerLayers, request: EditRequest) {
        let Some(replica) = &mut self.replica else { return };

        // The file of the start is outdated now, and must not be merged later if this reload fails.
        // But if that file was refused, it stays, because the server counts as degraded until some
        // file works.
        if let RequestedChange::Merge(merge) = &request.change
            && replica.catalog.file_rejection.is_none()
        {
            replica.catalog.own_files.unmerged.take_if(|file| file.text != merge.file.text);
        }

        replica.file_merges.reloads.push((request, base.cx.now));
        replica.file_merges.next_poll = base.cx.now;
        self.poll_file_merges(base);
        self.write_next(base);
        self.schedule_catalog_timer(base);
    }

    /// Returns whether the file of the start has changes that have been neither merged nor refused.
    pub(crate) fn has_pending_file(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| {
            let unmerged = replica.catalog.own_files.unmerged.as_ref();
            replica.catalog.file_rejection.is_none() && unmerged.is_some_and(|file| !replica.is_base(file))
        })
    }

    /// Takes the next step of each merge that waits.
    pub(super) fn poll_file_merges(&mut self, base: &mut LowerLayers) {
        let Some(replica) = &mut self.replica else { return };
        if replica.file_merge_due().is_none_or(|due| base.cx.now < due) {
            return;
        }

        let interval = if base.members.has_quorum { POLL_INTERVAL } else { ISOLATED_POLL_INTERVAL };
        replica.file_merges.next_poll = base.cx.now + interval;

        replica.merge_again_if_base_is_lost();
        if let Some(claim) = replica.due_base_claim() {
            let change = RequestedChange::Edits(vec![claim]);
            replica.queued.requests.push_back(EditRequest::internal(change, base.cx.now));
        }

        self.poll_reloads(base);
        self.poll_startup_merge(base);
    }

    fn poll_reloads(&mut self, base: &mut LowerLayers) {
        let Some(replica) = &mut self.replica else { return };
        for (request, since) in std::mem::take(&mut replica.file_merges.reloads) {
            let is_ready = request.force || self.is_unchanged(&request) || self.has_latest_edits(base, since);
            let Some(replica) = &mut self.replica else { return };

            if is_ready {
                let deadline = base.cx.now + limits::PROPOSAL_TTL;
                replica.queued.requests.push_back(EditRequest { deadline, local: false, ..request });
            } else if base.cx.now < request.deadline {
                replica.file_merges.reloads.push((request, since));
            } else {
                let why = "nothing was changed: this server cannot reach enough voters to learn the latest \
                           config; try again when they are back. If they are gone for good, use --force";
                self.answer_edit(base, request.requester, Err(why.into()));
            }
        }
    }

    /// Returns whether a reload is only for scripts or local settings, which needs no other server.
    fn is_unchanged(&self, request: &EditRequest) -> bool {
        let (Some(replica), RequestedChange::Merge(merge)) = (&self.replica, &request.change) else {
            return false;
        };
        merge.scope == MergeScope::Changes && replica.catalog.has_loaded(&merge.file)
    }

    fn poll_startup_merge(&mut self, base: &mut LowerLayers) {
        let now = base.cx.now;
        let Some(replica) = self.replica.as_mut().filter(|replica| replica.catalog.is_complete()) else {
            return;
        };
        let Some(file) = replica.catalog.own_files.unmerged.clone() else { return };

        // The file is the base itself. The base is either the latest file or an old copy, so it
        // changes nothing whatever the voters have, and no pull is needed.
        if replica.catalog.loaded_file().is_none() && replica.is_base(&file) {
            return replica.set_loaded(file);
        }

        let since = match replica.file_merges.startup {
            StartupMerge::Queued => return,
            StartupMerge::RetryAt(at) if now < at => return,
            StartupMerge::Due | StartupMerge::RetryAt(_) => now,
            StartupMerge::Pulling(since) => since,
        };

        replica.file_merges.startup = StartupMerge::Pulling(since);
        if !self.has_latest_edits(base, since) || base.members.leaving.is_some() {
            return;
        }

        let merge = MergeRequest { file, local: None, scope: MergeScope::Changes };
        let change = RequestedChange::Merge(Box::new(merge));
        if let Some(why) = older_members::key_unsupported(base, &change) {
            return self.on_startup_merge_done(&mut base.cx, Err(why.into()));
        }
        if let Some(replica) = &mut self.replica {
            replica.queue_startup_merge(&mut base.cx, change);
        }
    }

    /// Returns whether this disk has all edits that were acknowledged before `since`. If not, it
    /// pulls them.
    fn has_latest_edits(&mut self, base: &mut LowerLayers, since: Time) -> bool {
        let voters: Vec<_> = base.cx.other_voters().filter(|voter| !base.members.is_gone(*voter)).collect();
        let mut pulled = 0;
        for voter in &voters {
            let name = base.cx.server_name(*voter);
            if base.members.view.is_up(*voter) && self.fetch_catalog(base, &name, since) {
                pulled += 1;
            }
        }

        // A majority is enough only after a timeout. It is better to pull from all voters, because
        // one voter of a majority may have lost its disk.
        let has_majority =
            pulled + usize::from(base.cx.is_voter()) >= quorum::majority(base.cx.config.voters.len());
        let has_waited = base.cx.now >= since + SLOW_VOTER_TIMEOUT;
        let has_enough = pulled == voters.len() || (has_majority && has_waited);

        let is_complete = self.replica.as_ref().is_some_and(|replica| replica.catalog.is_complete());
        base.members.has_quorum && is_complete && has_enough
    }

    /// Logs the result of the merge at a start. After a failure, the server is degraded and tries
    /// again.
    pub(super) fn on_startup_merge_done(&mut self, cx: &mut Ctx, result: Result<String, CommandFailure>) {
        let Some(replica) = &mut self.replica else { return };
        replica.file_merges.startup = StartupMerge::Due;

        match result {
            Ok(done) => cx.event(Event::Reloaded { result: Ok(done) }),
            // A reload has replaced the file, or it has turned out to be an old copy.
            Err(_) if replica.catalog.own_files.unmerged.is_none() => {}
            Err(failure) => {
                replica.file_merges.startup = StartupMerge::RetryAt(cx.now + RETRY_DELAY);
                let why = failure.message;
                if replica.catalog.file_rejection.as_ref() != Some(&why) {
                    replica.catalog.file_rejection = Some(why.clone());
                    cx.event(Event::Reloaded { result: Err(why) });
                }
            }
        }
    }
}

impl Replica {
    /// Returns when [`ReplicaManager::poll_file_merges`] has something to do.
    pub(super) fn file_merge_due(&self) -> Option<Time> {
        let (merges, own_files) = (&self.file_merges, &self.catalog.own_files);
        let is_base_lost = own_files.loaded.is_some() && self.catalog.loaded_file().is_none();
        if is_base_lost || !merges.reloads.is_empty() || self.due_base_claim().is_some() {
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

    /// Returns the edit of [`Catalog::base_claim`](crate::catalog::Catalog::base_claim), if one is
    /// needed and can be made now.
    fn due_base_claim(&self) -> Option<Edit> {
        let is_idle = self.storing.is_none() && self.queued.requests.is_empty();
        let can_edit =
            self.catalog.is_complete() && self.write_error.is_none() && self.config_error.is_none();
        if is_idle && can_edit { self.catalog.base_claim() } else { None }
    }

    fn is_base(&self, file: &FileLayer) -> bool {
        file.text == self.catalog.file().text
    }

    /// Schedules a merge of the loaded file if the base has changed under it. A server without
    /// state takes its own file for the base until it meets the cluster. That file then has to be
    /// merged into the cluster's base like any other.
    fn merge_again_if_base_is_lost(&mut self) {
        let base = self.catalog.file().clone();
        let own_files = &mut self.catalog.own_files;
        if let Some(loaded) = own_files.loaded.take_if(|loaded| loaded.has_lost_its_base(&base)) {
            own_files.unmerged.get_or_insert(loaded.file);
        }
    }

    fn queue_startup_merge(&mut self, cx: &mut Ctx, change: RequestedChange) {
        let RequestedChange::Merge(merge) = &change else { return };
        let file = merge.file.clone();

        // An empty plan and an old copy write nothing to the catalog, so they work on a full disk.
        match MergePlan::new(&self.catalog, &file, &self.local.id, merge.scope).map(|plan| plan.is_empty()) {
            Ok(true) => self.set_loaded(file),
            Err(refusal @ FileRefusal::OldCopy(_)) => {
                cx.event(Event::Reloaded { result: Err(format!("nothing was changed: {refusal}")) });
                self.set_loaded(file);
            }
            Ok(false) | Err(_) => {
                self.file_merges.startup = StartupMerge::Queued;
                let request = EditRequest::internal(change, cx.now);
                self.queued.requests.push_back(EditRequest { requester: STARTUP_REQUESTER, ..request });
            }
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
        if self.file_merges.startup != StartupMerge::Queued {
            self.file_merges.startup = StartupMerge::Due;
        }
    }

    /// Forgets the loaded file, because this server has one with `"reload": "replace"` now.
    pub(super) fn forget_loaded(&mut self) {
        let own_files = std::mem::take(&mut self.catalog.own_files);
        self.file_merges.is_loaded_unsaved |= own_files.loaded.is_some();
    }

    /// Writes the loaded file to the state dir, if it has changed. That comes after its edit, so a
    /// crash in between only repeats the merge.
    pub(super) fn save_loaded(&mut self, cx: &mut Ctx) {
        if std::mem::take(&mut self.file_merges.is_loaded_unsaved) {
            let bytes = self.catalog.own_files.loaded.as_ref().map(LoadedFile::encode);
            cx.emit(StateWrite::LoadedFile(bytes.unwrap_or_default()));
        }
    }

    /// Merges a file into the tentative catalog, and describes that for the operator.
    pub(super) fn apply_merge(
        &mut self,
        merge: &MergeRequest,
        changes: &mut CatalogTransaction,
        staged: &mut StagedFile,
    ) -> Result<String, String> {
        let MergeRequest { file, local, scope } = merge;
        let is_outdated =
            local.is_none() && (self.catalog.own_files.unmerged.is_none() || staged.merged.is_some());
        if is_outdated {
            return Err("a reload has replaced the file of the start".into());
        }

        let stamp = self.next_stamp(changes);
        let plan = MergePlan::new(&self.catalog, file, &self.local.id, *scope);
        let made = match plan.and_then(|plan| plan.apply(&mut self.catalog, changes, stamp)) {
            Ok(made) => made,
            Err(refusal) => {
                // A refused old copy still counts as loaded. Otherwise, when its author edits one
                // key in it, the next merge would bring all of its old values along.
                if matches!(refusal, FileRefusal::OldCopy(_)) {
                    self.set_loaded(file.clone());
                }
                return Err(format!("nothing was changed: {refusal}"));
            }
        };
        staged.merged = Some(file.clone());

        let mut description = if made == EntryChanges::default() {
            "the config did not change".to_owned()
        } else {
            format!("config file applied to all servers: {made}")
        };
        if let Some(own) = local {
            description += &own.restart_note();
            staged.local = Some(own.clone().with_answers(self.local.answers().clone()));
        }
        if !self.catalog.differences_from(file, &self.local.id).is_empty() {
            description += "; the running config differs from the file, as `flip check` shows";
        }
        Ok(description)
    }
}
