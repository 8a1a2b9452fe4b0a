//! Applies one request to the catalog, and words its effect for the operator.
//!
//! All changes here are tentative: they are made in the catalog at once, but the caller checks the
//! result and may roll them back. The transaction `changes` records the edits for that. A new
//! config file, and the *local* settings in it that concern only this server, are not part of the
//! transaction, so they are recorded in `staged`.

use super::StagedFile;
use crate::catalog::{self, Catalog, CatalogTransaction, Edit, LamportStamp, ResolvedScript};
use crate::config::ItemMode;
use crate::node::replica::edits::read_file;
use crate::node::replica::requester::Requester;
use crate::node::replica::{EditRequest, NamedStay, Replica, RequestedChange};
use crate::report::hint::join_first_names;

/// Lets a stop win against the edits that a server has made just after it was cut off.
const STOP_STAMP_LEAD: u64 = 1000;

impl Replica {
    /// Applies one request, and describes it for the operator.
    pub(super) fn apply_request(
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
                // Without a `server`, the stay ends.
                for NamedStay { system, item, server } in stays {
                    let stamp = self.next_stamp(changes);
                    changes.stay(&mut self.catalog, (system, item), server.as_deref(), stamp);
                }
                Ok(String::new())
            }
            RequestedChange::Mode { system, item, mode } => {
                let mut stamp = self.next_stamp(changes);
                if *mode == ItemMode::Stopped {
                    stamp.count += STOP_STAMP_LEAD;
                }
                changes.set_mode(&mut self.catalog, (system, item), *mode, stamp);
                Ok(format!("item {system}/{item} is set to {}", mode.name()))
            }
            // The goal and a later founding start from the list in the catalog.
            RequestedChange::CopyVoters(voters) => {
                let stamp = self.next_stamp(changes);
                changes.copy_voters(&mut self.catalog, voters, stamp);
                Ok(String::new())
            }
            RequestedChange::RemoveAbsent(ids, after) => {
                // `AUTOMATIC_WRITER` is the lowest writer, so the removal loses against a
                // concurrent edit with the same counter.
                let stamp = LamportStamp { writer: catalog::AUTOMATIC_WRITER, ..self.next_stamp(changes) };
                let removals: Vec<_> = ids.iter().map(|id| Edit::RemoveServer { id: id.clone() }).collect();
                changes.apply_removals(&mut self.catalog, &removals, stamp)?;
                Ok(format!(
                    "removed {}: stopped or down for more than {after:?} (forget_after)",
                    ids.join(", ")
                ))
            }
            RequestedChange::MergeFile(merge) => {
                self.apply_merge(merge, request.options.mode, changes, staged)
            }
            RequestedChange::LocalFile(text, scripts) => {
                self.stage_local_file(text, scripts, request.is_dry_run(), staged)
            }
            RequestedChange::Migration => {
                let stamp = self.next_stamp(changes);
                changes.migrate(&mut self.catalog, &self.local, stamp).map(|()| String::new())
            }
        }
    }

    /// Applies the edits of one request, each with a stamp of its own.
    fn apply_edits(
        &mut self,
        edits: &[Edit],
        requester: Requester,
        changes: &mut CatalogTransaction,
    ) -> Result<(), String> {
        let has_forget_after =
            self.applier.composed().is_some_and(|composed| composed.config().forget_after.is_some());

        for edit in edits {
            let mut stamp = self.next_stamp(changes);
            if requester.is_join() && has_forget_after && matches!(edit, Edit::RemoveServer { .. }) {
                // With `forget_after`, the cluster removes absent servers by itself. This removal
                // is marked as automatic like those, because the removed server has only lost its
                // address to the joining one. It may then join again at another address.
                stamp.writer = catalog::AUTOMATIC_WRITER;
            }

            // Where the voters agree on their own set, an edit of a server's `votes` is only a
            // wish. It is recorded for the current *founding* (bootstrap) of the cluster, and does
            // not outlast that founding.
            let vote = self.catalog.vote_set_by(edit);
            changes.apply(&mut self.catalog, edit, stamp)?;
            if let Some(agreed) = &self.agreement.agreed_voters
                && let Some((id, votes)) = vote
            {
                changes.set_desired_vote(&mut self.catalog, id, votes, agreed.founding, stamp);
            }
        }
        Ok(())
    }

    /// Applies the file of a server that joins. Returns a description for the operator.
    fn stage_local_file(
        &self,
        text: &str,
        scripts: &[ResolvedScript],
        is_dry_run: bool,
        staged: &mut StagedFile,
    ) -> Result<String, String> {
        let (_, local) = read_file(staged.local.as_ref().unwrap_or(&self.local), text, scripts)?;
        let restart_note = local.restart_note();
        // The settings with which a file would bootstrap a cluster do not apply to a running one.
        // If they differ from the cluster's, the operator is told so.
        let mismatch = local.bootstrap().and_then(|settings| settings.mismatch(self.catalog.file()));
        staged.local = Some(local);

        let description = match mismatch {
            _ if is_dry_run => "would not change the cluster: the file has only local settings",
            Some(ref mismatch) => mismatch,
            None => "config file applied; it contains only local settings",
        };
        Ok(format!("{description}{restart_note}"))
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
        more => {
            let is_told = |edit: &&Edit| !matches!(edit, Edit::SetNote { .. });
            let done: Vec<_> = more.iter().filter(is_told).map(Edit::describe_done).collect();
            join_first_names(&Vec::from_iter(done.iter().map(String::as_str)))
        }
    }
}
