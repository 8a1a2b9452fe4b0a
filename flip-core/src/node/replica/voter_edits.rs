//! Tells what an edit of the config means for the voters. Such an edit only sets the goal, and the
//! voters then agree on each step. So it is *held* until this node has a voter set, and refused
//! without a quorum.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::id::ServerHash;
use crate::base::time::Time;
use crate::base::{limits, quorum};
use crate::catalog::Edit;
use crate::config::{Config, Server};
use crate::interface::{CommandFailure, FailureKind};
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::leases::NodeLeases;
use crate::node::membership::verdict_quorums::VerdictQuorum;
use crate::node::replica::{EditRequest, Replica, ReplicaManager, RequestedChange, agreement};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// An edit of the voters that waits for the first voter set.
pub(super) struct HeldVoterEdit {
    request: EditRequest,
    /// Zero before the first try.
    pub(super) retry_at: Time,
}

impl HeldVoterEdit {
    pub(super) const fn new(request: EditRequest) -> Self {
        Self { request, retry_at: Time::ZERO }
    }
}

impl Replica {
    /// Returns whether a request has to be held. `after` is the resulting config.
    ///
    /// # Errors
    /// If another such change is under way.
    pub(crate) fn must_hold_voter_edit(
        &self,
        before: &Config,
        after: &Config,
        request: &EditRequest,
    ) -> Result<bool, String> {
        // `CopyVoters` only copies the agreed set into the config.
        let is_exempt = request.force || matches!(request.change, RequestedChange::CopyVoters(_));
        let concerns_voters =
            !changed_voters(before, after).is_empty() || self.needs_first_voter_set(&request.change);
        if is_exempt || !concerns_voters {
            return Ok(false);
        }

        if self.held_voter_edit.is_some() || self.store.is_writing() {
            return Err("a voter change is already in progress on this server; wait for it to finish".into());
        }
        Ok(!request.was_held)
    }

    /// Returns whether a change has to wait until the voters of a new cluster have agreed on their
    /// first set.
    fn needs_first_voter_set(&self, change: &RequestedChange) -> bool {
        if !self.agreement.awaits_first_voter_set {
            return false;
        }

        match change {
            // If an edit sets whether a server votes, that choice is recorded with the id of the
            // founding, so the edit has to wait until there is one. The entry of a new server has
            // no such record.
            RequestedChange::Edits(edits) => edits.iter().any(|edit| {
                !matches!(edit, Edit::SetServer { new: true, .. }) && self.catalog.vote_set_by(edit).is_some()
            }),
            RequestedChange::MergeFile(_)
            | RequestedChange::LocalFile(..)
            | RequestedChange::Migration
            | RequestedChange::Stays(_)
            | RequestedChange::Mode { .. }
            | RequestedChange::CopyVoters(_)
            | RequestedChange::RemoveAbsent(..) => false,
        }
    }

    /// Returns the positions of the servers that are to get a vote, ascending: those that were
    /// promised a vote when they were added, and, if too few servers vote, the spares, which joined
    /// when enough others voted.
    pub(crate) fn pending_voters(&self, config: &Config) -> Vec<usize> {
        let too_few = config.voters.len() < limits::AUTO_VOTER_TARGET;
        let mut pending = Vec::new();
        for (server, spec) in config.servers.iter().enumerate() {
            if spec.retired || config.voters.contains(&server) {
                continue;
            }
            if self.catalog.promises_vote(&spec.id) || (too_few && self.catalog.is_spare_voter(&spec.id)) {
                pending.push(server);
            }
        }
        pending
    }
}

impl ReplicaManager {
    /// Queues the held edit of the voters again, or refuses it.
    pub(super) fn release_voter_edit(&mut self, base: &mut LowerLayers) {
        let Some(HeldVoterEdit { request, retry_at }) = self.replica.held_voter_edit.take() else { return };

        // An edit that is already waiting gets its time, even if the quorum is lost meanwhile.
        if let Some(why) = base.members.voter_change_refusal(&base.cx).filter(|_| retry_at == Time::ZERO) {
            self.answer_edit(base, request.requester, Err(why.into()));
        } else if base.cx.voting.set().is_some() {
            self.replica.queued.requests.push_front(EditRequest { was_held: true, ..request });
            self.write_next(base);
        } else if base.cx.now >= request.deadline {
            let why = format!(
                "nothing was changed: the voters have not agreed on their first set yet; {}",
                quorum::RETRY_LATER_SUFFIX
            );
            self.answer_edit(base, request.requester, Err(CommandFailure::new(FailureKind::VotersBusy, why)));
        } else {
            let retry_at = base.cx.now + RETRY_INTERVAL;
            self.replica.held_voter_edit = Some(HeldVoterEdit { request, retry_at });
        }
    }

    /// Follows a change from the config `old` to the running one, in a node without a catalog (R9).
    /// Nodes change their configs at different moments, so a voter that sees the list change
    /// promises no new lease until all leases that a former quorum may have granted are over.
    pub(super) fn follow_listed_voters(cx: &Ctx, leases: &mut NodeLeases, old: &Config) {
        if !cx.voting.is_agreed() && VerdictQuorum::of(old) != VerdictQuorum::of(&cx.config) {
            reached!("config: the voter set changed");
            leases.voter_set_changed(&cx.config, cx.now);
        }
    }

    /// Returns the servers that are to get a vote, ascending.
    pub(crate) fn pending_voters(&self, cx: &Ctx) -> Vec<usize> {
        self.replica.pending_voters(&cx.config)
    }

    /// Returns the running servers that lack a vote only because the config file lists the voters,
    /// if the cluster has too few voters to tolerate a failure, and would have enough with these.
    pub(crate) fn unused_voters(&self, base: &LowerLayers) -> Vec<usize> {
        let (config, catalog) = (&base.cx.config, &self.replica.catalog);
        let lacking = limits::AUTO_VOTER_TARGET.saturating_sub(config.voters.len());
        if lacking == 0 || !catalog.file_lists_voters() {
            return Vec::new();
        }

        let founding = self.replica.agreement.agreed_voters.as_ref().map(|agreed| agreed.founding);
        let is_unused = |server: &usize| {
            let Server { id, retired, .. } = &config.servers[*server];
            let is_decided = catalog.promises_vote(id)
                || founding.is_some_and(|it| catalog.desired_vote(id, it).is_some());
            base.members.view.is_up(*server) && !retired && !config.voters.contains(server) && !is_decided
        };
        let unused: Vec<_> = (0..config.servers.len()).filter(is_unused).take(lacking).collect();
        if unused.len() == lacking { unused } else { Vec::new() }
    }
}

/// Returns the ids of the servers that vote in only one of two configs.
///
/// A *custom* quorum is one that the config sets to something other than the majority. Its change
/// counts like the change of one vote. So if only such a quorum changes, the result has one
/// arbitrary voter instead of being empty.
pub(crate) fn changed_voters(before: &Config, after: &Config) -> Vec<String> {
    let (old, new) = (voter_ids(before), voter_ids(after));
    let has_custom_quorum = |config: &Config| config.quorum != quorum::majority(config.voters.len());
    let changes_custom_quorum =
        before.quorum != after.quorum && (has_custom_quorum(before) || has_custom_quorum(after));
    if old == new && changes_custom_quorum {
        return old.into_iter().take(1).map(str::to_owned).collect();
    }
    old.symmetric_difference(&new).map(|id| (*id).to_owned()).collect()
}

fn voter_ids(config: &Config) -> BTreeSet<&str> {
    config.voters.iter().map(|voter| config.servers[*voter].id.as_str()).collect()
}

/// Returns a note on the new voters for the operator; empty if they do not change.
pub(crate) fn describe_new_voters(before: &Config, after: &Config) -> String {
    if changed_voters(before, after).is_empty() {
        return String::new();
    }
    format!("; {}", agreement::describe_voters(after))
}

/// Returns the previous voters if they change.
pub(crate) fn former_voters(before: &Config, after: &Config) -> Option<BTreeSet<ServerHash>> {
    let voters = before.voters.iter().map(|voter| before.servers.hash_at(*voter));
    (!changed_voters(before, after).is_empty()).then(|| voters.collect())
}
