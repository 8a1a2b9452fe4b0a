//! Carries out the operator's edits of the voters, beyond what the agreement does by itself.
//!
//! An edit changes the catalog, and so the goal. The voters then move their set towards the goal
//! step by step, each time waiting until the new set is settled. Until then, a set has both its own
//! `voters` and the former ones, and `all_voters` returns both.
//!
//! - `finish_edits` answers the operator's command once the goal is reached.
//! - `forced_voters` names the voters with which `--force` goes on if the present ones cannot
//!   agree.
//!
//! Numbers such as V10 are the rules in `rules::voters`.

use super::VoterAgreement;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::node::replica::agreement::VoterChangeProgress;

impl VoterAgreement {
    /// Answers the edits that wait for a change of the voters, and copies the voters into the
    /// catalog, once the goal is reached as far as servers are up.
    pub(super) fn finish_edits(&self, base: &mut LowerLayers, replica: &mut ReplicaManager) {
        let (Some(set), Some(goal)) = (self.set(), &self.goal) else {
            // Without a set, the config itself names the voters, so there is nothing to wait for.
            let is_done = self.set().is_none();
            return self.answer_edits(base, replica, is_done);
        };

        let config = &base.cx.config;
        let is_up =
            |name: &str| config.servers.with_id(name).is_some_and(|server| base.members.view.is_up(server));

        // `is_reached` says that the set is settled, and has no voter that the goal excludes.
        let is_reached = set.is_settled() && set.all_voters().all(|voter| goal.allows(&voter.name));
        // `is_done` says that the operator need not wait any longer: no excluded voter is still
        // needed, and no server that should get a vote is up without one. A former voter that is
        // down already does not count as needed.
        let mut unwanted = set.all_voters().filter(|voter| !goal.allows(&voter.name));
        let needs_unwanted = unwanted.any(|voter| is_up(&voter.name) || set.voters.contains(voter));
        let is_done = !needs_unwanted && !goal.candidates(&set.voters).any(is_up);

        // Only the first voter that is up writes the copy, so that it is written once.
        let first_up = set.voters.iter().find(|voter| is_up(&voter.name));
        let is_first = first_up.is_some_and(|voter| voter.name == config.my().id);

        // A majority must have the same set and goal, because the next proposer would undo a goal
        // that only this server has.
        if is_reached && is_done && is_first && self.has_majority_for_goal(base, replica) {
            replica.copy_voters(base, replica.intended_voters(set, goal));
        }
        self.answer_edits(base, replica, is_done);
    }

    /// Tells the edits that wait whether the change of the voters is done, under way, or stuck.
    fn answer_edits(&self, base: &mut LowerLayers, replica: &mut ReplicaManager, is_done: bool) {
        if !replica.awaits_voters() {
            return;
        }

        let progress = if is_done {
            VoterChangeProgress::Done
        } else if self.can_agree(base) {
            VoterChangeProgress::UnderWay
        } else {
            VoterChangeProgress::Stuck
        };
        replica.answer_voter_edits(base, progress);
    }

    /// Returns the servers that the catalog asks for as voters, if the present voters cannot agree
    /// on that change themselves.
    pub(crate) fn forced_voters(&self, base: &LowerLayers, replica: &ReplicaManager) -> Option<Vec<usize>> {
        let set = self.set().filter(|set| !self.may_have_joint_quorum(base, set))?;
        let intended = replica.intended_voters(set, self.goal.as_ref()?);

        let differs = set.all_voters().any(|voter| !intended.contains(&voter.name))
            || intended.iter().any(|name| !set.involves(name));
        let servers: Vec<_> =
            intended.iter().filter_map(|name| base.cx.config.servers.with_id(name)).collect();
        (differs && !servers.is_empty()).then_some(servers)
    }
}
