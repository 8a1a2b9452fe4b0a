//! Tells what an edit of the config means for the voters: which of them it changes, and whether it
//! has to wait for their consent. `batch` asks this for each request.
//!
//! A cluster changes its voters in one of two ways:
//!
//! - Normally the voters agree on each new set, which is then in `agreement.agreed_voters`.
//! - Beside older releases there is no agreed set. The config lists the voters, and may change only
//!   one vote at a time (`legacy_voters`).

use std::collections::BTreeSet;

use crate::base::id::ServerHash;
use crate::base::{limits, quorum};
use crate::catalog::Edit;
use crate::config::{Config, Server};
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::{EditRequest, Replica, ReplicaManager, RequestedChange, agreement};

impl Replica {
    /// Returns whether the voters have to agree before a request is carried out. `after` is the
    /// resulting config.
    ///
    /// # Errors
    /// If the request changes more than one vote, or another such change is under way.
    pub(crate) fn needs_voter_consent(
        &self,
        before: &Config,
        after: &Config,
        request: &EditRequest,
    ) -> Result<bool, String> {
        let changed = changed_voters(before, after);
        // `CopyVoters` only copies the agreed set into the config, for older releases to read.
        let needs_no_consent = request.force || matches!(request.change, RequestedChange::CopyVoters(_));
        if needs_no_consent || (changed.is_empty() && !self.needs_first_voter_set(&request.change, after)) {
            return Ok(false);
        }

        if changed.len() > 1 && self.agreement.agreed_voters.is_none() {
            let (count, ids) = (changed.len(), changed.join(", "));
            return Err(format!(
                "cannot change {count} voters at once ({ids}); change one at a time, or use --force"
            ));
        }
        if self.voter_changes.is_proposing() || self.store.is_writing() {
            return Err("a voter change is already in progress on this server; wait for it to finish".into());
        }
        // A request that has got its consent is queued again with `voters_agreed`, and then passes.
        Ok(!request.voters_agreed)
    }

    /// Returns whether a change has to wait until the voters of a new cluster have agreed on their
    /// first set. `after` is the resulting config.
    fn needs_first_voter_set(&self, change: &RequestedChange, after: &Config) -> bool {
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
            // A new file is replicated separately from the list that says which members vote. A
            // server that has received only the file would count all members as initial voters.
            RequestedChange::ReplaceFile(..) => {
                after.voters.len() < after.servers.len() && !self.catalog.file().lists_voters()
            }
            RequestedChange::MergeFile(_)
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
/// needs consent like the change of one vote. So if only such a quorum changes, the result has one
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
