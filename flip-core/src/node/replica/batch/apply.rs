//! Applies one request to the catalog, and words its effect for the operator.
//!
//! All changes here are tentative: they are made in the catalog at once, but the caller checks the
//! result and may roll them back. The transaction `changes` records the edits for that. A new
//! config file, and the *local* settings in it that concern only this server, are not part of the
//! transaction, so they are recorded in `staged`.

use super::StagedFile;
use crate::catalog::{
    self, Catalog, CatalogTransaction, Edit, LamportStamp, LocalSettings, ReplaceWarning, ResolvedScript,
    VoterSnapshot,
};
use crate::config::ItemMode;
use crate::node::items::host::host_items::abbreviated_list;
use crate::node::replica::admit::MAX_WARNINGS;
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
            RequestedChange::ReplaceFile(text, scripts) => {
                let description = self.replace_file(text, scripts, changes, staged)?;
                // The caller of a dry run compares the files itself, which is too slow for the loop.
                let restart_note =
                    || staged.local.as_ref().map(LocalSettings::restart_note).unwrap_or_default();
                Ok(if request.is_dry_run() { restart_note() } else { description })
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

    /// Applies a config file with `"reload": "replace"`. Some edits outlast the previous file, so
    /// they are adapted to the new one: a server without a vote still has none, and references to
    /// entries that no longer exist are removed.
    fn replace_file(
        &mut self,
        text: &str,
        scripts: &[ResolvedScript],
        changes: &mut CatalogTransaction,
        staged: &mut StagedFile,
    ) -> Result<String, String> {
        let snapshot = VoterSnapshot::of(&self.catalog);
        let merged = self.catalog.merged_entries();
        let description = self.stage_file(text, scripts, staged)?;

        let stamp = self.next_stamp(changes);
        changes.expire_merged_entries(&mut self.catalog, merged, stamp);
        changes.preserve_voters(&mut self.catalog, &snapshot, stamp);

        let start = changes.len();
        let cleaned = changes.remove_dangling_references(&mut self.catalog, snapshot.servers(), start, stamp);
        if cleaned.is_empty() {
            return Ok(description);
        }
        let named: Vec<_> = cleaned.iter().map(ToString::to_string).collect();
        let list = abbreviated_list(&named, MAX_WARNINGS);
        Ok(format!("{description}; removed dangling references from {list}"))
    }

    /// Applies this server's config file: its settings for the cluster, and those for this server.
    /// Returns a description for the operator.
    fn stage_file(
        &mut self,
        text: &str,
        scripts: &[ResolvedScript],
        staged: &mut StagedFile,
    ) -> Result<String, String> {
        let local = staged.local.as_ref().unwrap_or(&self.local).clone().with_scripts(scripts.to_vec());
        let (file, new_local) = read_file(&local, text, scripts)?;

        let current = self.catalog.file();
        let (version, before) = (file.version, current.version);
        // A file is *empty* if it has only local settings. Any other file must not have a lower
        // version than the cluster's.
        if !file.is_empty() && file.rank() < current.rank() {
            let older = format!("the file has version {version}, but the cluster runs version {before}");
            if local.resolved_scripts() == self.local.resolved_scripts() {
                return Err(format!("nothing was changed: {older}; increase `version` in the config file"));
            }
            // The scripts on this server's disk have changed. The cluster's config may need one of
            // them, so they are adopted although the file is not.
            staged.local = Some(local);
            return Ok(format!("the config file is ignored: {older}"));
        }

        let restart_note = new_local.restart_note();
        // The settings with which a file would bootstrap a cluster do not apply to a running one.
        // If they differ from the cluster's, the operator is told so.
        let mismatch = new_local.bootstrap().and_then(|settings| settings.mismatch(current));
        staged.local = Some(new_local);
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
