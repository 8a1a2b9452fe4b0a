//! Takes requests to edit the catalog into the replica's queue, and routes each answer back to its
//! [`Requester`].
//!
//! Queued requests form a [batch](super::batch), which is one write to the local disk. Its entries
//! then go to the other servers as a [push](super::push). Most requests are answered once a
//! majority of the voters has stored these entries.

use crate::base::limits;
use crate::catalog::{FileLayer, LocalSettings, MergeScope, ResolvedScript};
use crate::config::{ConfigSource, Severity};
use crate::interface::{ChangeMode, ChangeOptions, CommandFailure, FailureKind};
use crate::io::Command;
use crate::node::items::assignment::failback::StayUpdate;
use crate::node::items::base::LowerLayers;
use crate::node::replica::requester::Requester;
use crate::node::replica::{
    AnswerAfter, EditRequest, NamedStay, Replica, ReplicaManager, RequestedChange, forgetting, join,
};

impl ReplicaManager {
    /// Handles a command with edits or with a config file.
    pub(crate) fn on_command(
        &mut self,
        base: &mut LowerLayers,
        requester: Requester,
        command: &Command,
        options: ChangeOptions,
    ) {
        match (command.split_force().0, options.scope) {
            (Command::Edit { .. }, MergeScope::Changes) => self.submit(base, requester, command, options),
            _ => self.on_file_command(base, requester, command, options),
        }
    }

    /// Handles edits that this node makes for itself, or for a server that joins.
    pub(crate) fn on_edit_command(
        &mut self,
        base: &mut LowerLayers,
        requester: Requester,
        command: &Command,
    ) {
        self.submit(base, requester, command, ChangeOptions::default());
    }

    /// Queues the edits or the config file of a command, or refuses them. A forced command is also
    /// queued if the catalog is incomplete (`check_editable`).
    pub(super) fn submit(
        &mut self,
        base: &mut LowerLayers,
        requester: Requester,
        command: &Command,
        options: ChangeOptions,
    ) {
        match self.queue_edit(base, requester, command, options) {
            Ok(()) => self.write_next(base),
            Err(why) => self.answer_edit(base, requester, Err(why)),
        }
    }

    fn queue_edit(
        &mut self,
        base: &LowerLayers,
        requester: Requester,
        command: &Command,
        options: ChangeOptions,
    ) -> Result<(), CommandFailure> {
        let (command, force) = command.split_force();
        // A server that is shutting down takes no edits. But if all members are stopping, they
        // still admit a joining server, to which they can hand their votes.
        let admits_successor = requester.is_join() && join::needs_successor(base);
        if !admits_successor {
            refuse_if_leaving(base)?;
        }
        self.check_editable(force || options.mode == ChangeMode::DryRun)?;

        let (change, answer_after, timeout) = match command {
            Command::Edit { edits, .. } if edits.len() > limits::MAX_EDITS_PER_COMMAND => {
                let (count, max) = (edits.len(), limits::MAX_EDITS_PER_COMMAND);
                return Err(format!("too many edits in one request: {count}, the limit is {max}").into());
            }
            Command::Edit { edits, local, timeout, .. } => {
                let answer_after = if *local { AnswerAfter::LocalWrite } else { AnswerAfter::Majority };
                (RequestedChange::Edits(edits.clone()), answer_after, *timeout)
            }
            Command::File { text, scripts } => (
                RequestedChange::LocalFile(text.clone(), scripts.clone()),
                AnswerAfter::LocalWrite,
                limits::INTERNAL_EDIT_TIMEOUT,
            ),
            // Callers pass only the two kinds of command above.
            _ => return Ok(()),
        };

        let deadline = base.cx.now + timeout;
        let request = EditRequest {
            requester,
            answer_after,
            force,
            deadline,
            options,
            ..EditRequest::internal(change, base.cx.now)
        };
        self.replica.queued.requests.push_back(request);
        Ok(())
    }

    /// Returns the replica, or the reason why it accepts no change now. `force` allows a change of
    /// an incomplete catalog, which may lack edits that the other servers have.
    pub(super) fn check_editable(&mut self, force: bool) -> Result<&Replica, CommandFailure> {
        if !self.has_catalog {
            return Err(
                "this server does not support runtime changes; edit its config file and restart it".into()
            );
        }
        // This server's cluster has given way to another one, whose catalog is about to replace
        // this one.
        if self.has_yielded() {
            return Err("this server is joining another cluster; try again in a moment".into());
        }

        let replica = &mut self.replica;
        // A server without others cannot have missed any edit. `adoption.wanted` is the newest
        // config, which the node may not have switched to yet.
        if self.adoption.wanted.servers.len() == 1 {
            replica.set_complete(true);
        }

        // The other servers count an entry that they lack as removed if its counter is below their
        // floor. An incomplete catalog may be so far behind that its next counter is below that
        // floor, and the others would then discard the new entry.
        if !replica.catalog.is_complete() && !force {
            let why = if replica.local.library.is_some() {
                "this member still waits for the cluster's state from the others"
            } else {
                "this server still waits for the cluster's config from the others; try again when one of them \
                 is up, or ask another server. If they are gone for good, use --force"
            };
            return Err(CommandFailure::new(FailureKind::CatalogIncomplete, why));
        }

        if replica.queued.requests.len() + replica.pushes.len() >= limits::MAX_PENDING_EDITS {
            return Err("too many changes are waiting to be saved; try again later".into());
        }
        Ok(replica)
    }

    /// Queues an edit that records the stays of items after a failover.
    pub(crate) fn record_stays(&mut self, base: &mut LowerLayers, stays: &[StayUpdate]) {
        let config = &base.cx.config;
        let named = stays.iter().map(|(at, server)| {
            let system = &config.systems[at.system];
            NamedStay {
                system: system.name.clone(),
                item: system.items[at.item].name.clone(),
                server: server.map(|server| config.servers[server].id.clone()),
            }
        });
        let change = RequestedChange::Stays(named.collect());

        // Nothing is lost by returning here: `Items::collect_stay_updates` reports the stays again
        // after a pause, until the config has them.
        if self.replica.catalog.is_complete() {
            self.replica.queued.requests.push_back(EditRequest::internal(change, base.cx.now));
            self.write_next(base);
        }
    }

    /// Answers an edit. Each edit gets one answer.
    pub(crate) fn answer_edit(
        &mut self,
        base: &mut LowerLayers,
        requester: Requester,
        result: Result<String, CommandFailure>,
    ) {
        match requester {
            Requester::Command(request) => self.answer_command(base, request, result),
            Requester::Join(_) => {
                self.on_join_done(base, requester, result.map_err(|failure| failure.message))
            }
            Requester::StartupMerge => self.on_startup_merge_done(&mut base.cx, result),
            Requester::Forget => {
                forgetting::log_removal(&mut base.cx, result.map_err(|failure| failure.message))
            }
            Requester::Nobody => {}
        }
    }

    /// Answers an edit that is in effect but was not stored by a majority in time.
    pub(crate) fn answer_unconfirmed(
        &mut self,
        base: &mut LowerLayers,
        requester: Requester,
        progress: String,
    ) {
        self.answer_edit(base, requester, Err(CommandFailure::new(FailureKind::Late, progress)));
    }
}

/// Returns an error if this server is shutting down.
pub(super) fn refuse_if_leaving(base: &LowerLayers) -> Result<(), CommandFailure> {
    match base.members.leaving {
        Some(_) => Err("this server is shutting down; try another server".into()),
        None => Ok(()),
    }
}

/// Splits the text of a reloaded file into the cluster's part and this server's.
pub(super) fn read_file(
    running: &LocalSettings,
    text: &str,
    scripts: &[ResolvedScript],
) -> Result<(FileLayer, LocalSettings), String> {
    let source = ConfigSource { file: "the config file", text };
    running.clone().with_scripts(scripts.to_vec()).read(&source).map_err(|problems| {
        let errors: Vec<_> = problems
            .iter()
            .filter(|problem| problem.severity == Severity::Error)
            .map(|error| format!("line {}, column {}: {}", error.line, error.column, error.message))
            .collect();
        format!("nothing was changed: {}", errors.join("; "))
    })
}
