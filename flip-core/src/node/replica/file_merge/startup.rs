//! Merges the config file with which this server has started into the
//! catalog. The server runs its stored config meanwhile. The file is *unmerged* until its changes
//! are stored, and then counts as *loaded*.
//!
//! ```text
//! Due --> Pulling --(has the voters' latest edits)--> Queued --(stored)--> loaded
//!            ^                                           |
//!            +-------------- RetryAt <---(refused)-------+
//! ```
//!
//! The server first pulls the latest edits from the voters. With a stale catalog, it would take a
//! change that others have already made for a new one, and undo the commands that followed it.
//!
//! The *base file* is the cluster's first file, into which all later files are merged. (The
//! parameter `base` is unrelated: it holds the node's lower layers.) An *old copy* is a file that
//! the cluster has seen before and has since moved past.

use std::time::Duration;

use super::{MergeRequest, StartupMerge};
use crate::base::event::Event;
use crate::catalog::{FileRefusal, MergePlan, MergeScope};
use crate::interface::CommandFailure;
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::requester::Requester;
use crate::node::replica::{EditRequest, Replica, ReplicaManager, RequestedChange};

/// The pause before a refused merge is tried again. The cause may be temporary, or an operator may
/// remove it with a command.
const RETRY_DELAY: Duration = Duration::from_secs(5);

impl ReplicaManager {
    /// Takes the next step of the merge. `poll_file_merges` keeps calling this while a step is due,
    /// so an early return only postpones the merge.
    ///
    /// The merge waits until the catalog is *complete*, which means that it is known to have
    /// everything that the other servers had at the last contact.
    pub(super) fn poll_startup_merge(&mut self, base: &mut LowerLayers) {
        let now = base.cx.now;
        let replica = &mut self.replica;
        if !replica.catalog.is_complete() {
            return;
        }
        let Some(file) = replica.catalog.own_files.unmerged.clone() else { return };

        // No file has been loaded yet, and this one equals the base file. The base file is either
        // the cluster's latest file or an old copy. In both cases it changes nothing, whatever the
        // voters have, so no pull is needed.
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
        // `has_latest_edits` also starts the pulls that are missing. A server that is shutting down
        // queues no merge.
        if !self.has_latest_edits(base, since) || base.members.leaving.is_some() {
            return;
        }

        let merge = MergeRequest { file, local: None, scope: MergeScope::Changes, may_lack_edits: false };
        self.replica.queue_startup_merge(&mut base.cx, RequestedChange::MergeFile(Box::new(merge)));
    }

    /// Logs the result of the merge at a start. After a failure, the server is degraded and tries
    /// again.
    pub(in crate::node::replica) fn on_startup_merge_done(
        &mut self,
        cx: &mut Ctx,
        result: Result<String, CommandFailure>,
    ) {
        let replica = &mut self.replica;
        replica.file_merges.startup = StartupMerge::Due;

        match result {
            Ok(done) => cx.event(Event::Reloaded { result: Ok(done) }),
            // A reload has replaced the file, or it has turned out to be an old copy.
            Err(_) if replica.catalog.own_files.unmerged.is_none() => {}
            Err(failure) => {
                replica.file_merges.startup = StartupMerge::RetryAt(cx.now + RETRY_DELAY);
                let why = failure.message;
                // A retry that fails for the same reason is not logged again.
                if replica.catalog.file_rejection.as_ref() != Some(&why) {
                    replica.catalog.file_rejection = Some(why.clone());
                    cx.event(Event::Reloaded { result: Err(why) });
                }
            }
        }
    }

    /// Returns whether the file of the start has changes that have been neither merged nor refused.
    pub(crate) fn has_pending_file(&self) -> bool {
        let catalog = &self.replica.catalog;
        let unmerged = catalog.own_files.unmerged.as_ref();
        catalog.file_rejection.is_none() && unmerged.is_some_and(|file| !self.replica.is_base(file))
    }
}

impl Replica {
    /// Queues the merge as an edit, or marks the file as loaded at once if there is nothing to
    /// write.
    fn queue_startup_merge(&mut self, cx: &mut Ctx, change: RequestedChange) {
        let RequestedChange::MergeFile(merge) = &change else { return };
        let file = merge.file.clone();

        // An empty plan and an old copy write nothing to the catalog, so they work on a full disk.
        match MergePlan::new(&self.catalog, &file, &self.local.id, merge.scope).map(|plan| plan.is_empty()) {
            Ok(true) => self.set_loaded(file),
            Err(refusal @ FileRefusal::OldCopy(_)) => {
                cx.event(Event::Reloaded { result: Err(format!("nothing was changed: {refusal}")) });
                self.set_loaded(file);
            }
            // Any other refusal is queued too, and comes back to `on_startup_merge_done` as the
            // result of the edit.
            Ok(false) | Err(_) => {
                self.file_merges.startup = StartupMerge::Queued;
                let request = EditRequest::internal(change, cx.now);
                self.queued.requests.push_back(EditRequest { requester: Requester::StartupMerge, ..request });
            }
        }
    }
}
