//! Handles `flip reload` of a config file, whose changes become an edit of
//! the catalog. The reload first waits until this server has pulled the latest edits from the
//! voters, because the file is compared with those. Then it is queued like any other edit. It fails
//! if too few voters answer before its deadline.

use std::sync::Arc;

use super::{MergeRequest, SLOW_VOTER_TIMEOUT};
use crate::base::limits;
use crate::catalog::{FileLayer, FileRefusal, LocalSettings, MergeScope, ResolvedScript};
use crate::config;
use crate::interface::{ChangeOptions, CommandFailure};
use crate::io::Command;
use crate::node::items::base::LowerLayers;
use crate::node::replica::edits::{read_file, refuse_if_leaving};
use crate::node::replica::requester::Requester;
use crate::node::replica::{AnswerAfter, EditRequest, ReplicaManager, RequestedChange};

impl ReplicaManager {
    /// Handles a reload: queues its file, or refuses it.
    pub(crate) fn on_file_command(
        &mut self,
        base: &mut LowerLayers,
        requester: Requester,
        command: &Command,
        mut options: ChangeOptions,
    ) {
        let scope = options.scope;
        let (Command::File { text, scripts }, force) = command.split_force() else {
            return self.answer_edit(base, requester, Err("the command has no config file".into()));
        };

        let parsed = options.parsed_file.take().map(Arc::unwrap_or_clone);
        let joins = parsed.as_ref().map_or_else(|| config::is_join_config(text), |(_, local)| local.joins);
        if joins {
            if scope == MergeScope::Everything {
                let why = format!("nothing was changed: {}", FileRefusal::NotMerged);
                return self.answer_edit(base, requester, Err(why.into()));
            }
            return self.submit(base, requester, command, options);
        }

        match self.read_reload(base, text, scripts, parsed, scope) {
            Ok(change) => {
                let request =
                    EditRequest { requester, force, options, ..EditRequest::internal(change, base.cx.now) };
                self.queue_reload(base, request);
            }
            Err(why) => self.answer_edit(base, requester, Err(why)),
        }
    }

    fn read_reload(
        &mut self,
        base: &LowerLayers,
        text: &str,
        scripts: &[ResolvedScript],
        parsed: Option<(FileLayer, LocalSettings)>,
        scope: MergeScope,
    ) -> Result<RequestedChange, CommandFailure> {
        refuse_if_leaving(base)?;
        // An incomplete catalog is no reason to refuse, because the reload waits for the latest
        // edits.
        let allows_incomplete = true;
        let replica = self.check_editable(allows_incomplete)?;
        let (file, local) = match parsed {
            Some((file, local)) => (file, replica.local.succeeded_by(local)),
            None => read_file(&replica.local, text, scripts)?,
        };
        let merge = MergeRequest { file, local: Some(local), scope, may_lack_edits: false };
        Ok(RequestedChange::MergeFile(Box::new(merge)))
    }

    /// Keeps a reload until this server has the latest edits.
    fn queue_reload(&mut self, base: &mut LowerLayers, request: EditRequest) {
        let replica = &mut self.replica;

        // The file with which this server has started may still wait to be merged. If the reloaded
        // file differs, the waiting one is outdated, and is dropped so that it is not merged after
        // this reload has failed. But a waiting file that was refused (`file_rejection`) stays,
        // because the server counts as degraded until some file works.
        if let RequestedChange::MergeFile(merge) = &request.change
            && replica.catalog.file_rejection.is_none()
            && !request.is_dry_run()
        {
            replica.catalog.own_files.unmerged.take_if(|file| file.text != merge.file.text);
        }

        replica.file_merges.reloads.push((request, base.cx.now));
        // The first poll is due at once. If it queues the edit, `write_next` begins to write it.
        // Otherwise the timer polls again.
        replica.file_merges.next_poll = base.cx.now;
        self.poll_file_merges(base);
        self.write_next(base);
        self.schedule_catalog_timer(base);
    }

    /// Queues each waiting reload that is ready as an edit, and fails those whose deadline has
    /// passed. Unless it is forced or its file is unchanged, a reload is ready once this server has
    /// all edits from before its arrival (`since`). `has_latest_edits` also starts to pull them.
    pub(super) fn poll_reloads(&mut self, base: &mut LowerLayers) {
        let replica = &mut self.replica;
        for (mut request, since) in std::mem::take(&mut replica.file_merges.reloads) {
            let mut is_ready =
                request.force || self.reloads_same_file(&request) || self.has_latest_edits(base, since);
            let replica = &mut self.replica;

            // A dry run is about the file. It goes on with what this server has, and says so.
            let is_hopeless = !base.members.has_quorum || base.cx.now >= since + 2 * SLOW_VOTER_TIMEOUT;
            if !is_ready
                && is_hopeless
                && request.is_dry_run()
                && let RequestedChange::MergeFile(merge) = &mut request.change
            {
                merge.may_lack_edits = true;
                is_ready = true;
            }

            if is_ready {
                // The wait may have used up most of the first deadline, so the edit gets a new one.
                let deadline = base.cx.now + limits::INTERNAL_EDIT_TIMEOUT;
                replica.queued.requests.push_back(EditRequest {
                    deadline,
                    answer_after: AnswerAfter::Majority,
                    ..request
                });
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
    fn reloads_same_file(&self, request: &EditRequest) -> bool {
        let RequestedChange::MergeFile(merge) = &request.change else { return false };
        merge.scope == MergeScope::Changes && self.replica.catalog.has_loaded(&merge.file)
    }
}
