//! Tells whether the voters that answer this node are a quorum, and which voters are missing.
//!
//! A voter is a server's name together with a disk. A server that has lost its state answers under
//! the same name, but from another disk. Servers tell each other their disks in their *statuses*.
//! Answers are counted in two ways:
//!
//! - A *majority* counts only the voters that answer from the disk that the voter set names.
//! - A *quorum*, which is enough to agree on the next set, is a majority or else an answer from
//!   every name, whatever the disks. So two voters can replace a lost disk.
//!
//! Before there is a voter set, the voters of the config (the founders) count by name. While a
//! change of the set is under way, the `former` voters must have a quorum too.

use super::VoterAgreement;
use crate::base::quorum::majority;
use crate::base::time::Time;
use crate::base::voter_set::{DiskId, Voter, VoterSet, is_majority, is_quorum};
use crate::config::Config;
use crate::node::items::base::LowerLayers;
use crate::wire::voters::VoterStatus;

impl VoterAgreement {
    /// Returns whether this node sees a majority of its voters, and does not miss the former ones.
    pub(crate) fn sees_majority(&self, base: &LowerLayers) -> bool {
        self.set().is_some_and(|set| {
            is_majority(&set.voters, |name| self.live_disk(base, name))
                && set.former.iter().all(|former| self.may_have_quorum(base, former))
        })
    }

    /// Returns whether the voters that answer now are a quorum.
    pub(crate) fn can_agree(&self, base: &LowerLayers) -> bool {
        self.could_agree_if_running(base, |_| false)
    }

    /// Returns whether a quorum has answered pings that were sent at `since` or later.
    pub(crate) fn has_quorum_answered(&self, base: &LowerLayers, since: Time) -> bool {
        let LowerLayers { cx, members, .. } = base;
        let has_answered =
            |server: usize| server == cx.config.me || members.last_proven_alive(server) >= Some(since);
        let Some(set) = self.set() else {
            let answered = cx.config.voters.iter().filter(|voter| has_answered(**voter));
            return answered.count() >= majority(cx.config.voters.len());
        };

        let answer = |name: &str| {
            let server = cx.config.servers.with_id(name)?;
            self.live_disk(base, name).filter(|_| has_answered(server))
        };
        std::iter::once(&set.voters).chain(&set.former).all(|voters| is_quorum(voters, answer))
    }

    /// Returns whether the voters could agree if the silent ones for which `may_run` is true
    /// answered too. Before there is a set, one such founder is enough for the answer to be true.
    pub(crate) fn could_agree_if_running(
        &self,
        base: &LowerLayers,
        may_run: impl Fn(&Voter) -> bool,
    ) -> bool {
        let Some(set) = self.set() else {
            return self.missing_founders(base).is_none_or(|missing| missing.iter().any(may_run));
        };

        std::iter::once(&set.voters).chain(&set.former).all(|voters| {
            if self.may_have_quorum(base, voters) {
                return true;
            }

            // A voter whose name answers from another disk is gone, whatever `may_run` says of its
            // address.
            let present = voters.iter().filter(|voter| {
                self.answers_from_named_disk(base, voter)
                    || (self.live_disk(base, &voter.name).is_none() && may_run(voter))
            });
            present.count() >= majority(voters.len())
        })
    }

    /// Returns the voters that are silent or have lost their disks; none if the other voters can
    /// agree without them.
    pub(crate) fn missing_voters(&self, base: &LowerLayers) -> Option<Vec<Voter>> {
        let Some(set) = self.set() else { return self.missing_founders(base) };
        if self.can_agree(base) {
            return None;
        }

        let mut missing: Vec<Voter> = Vec::new();
        for voter in set.all_voters() {
            if !self.answers_from_named_disk(base, voter)
                && missing.iter().all(|known| known.name != voter.name)
            {
                missing.push(voter.clone());
            }
        }
        Some(missing)
    }

    /// Returns the silent founders, if the others are no majority. A `Migrating` node has none,
    /// because it waits for all members.
    fn missing_founders(&self, base: &LowerLayers) -> Option<Vec<Voter>> {
        let LowerLayers { cx, members, .. } = base;
        let silent = cx.other_voters().filter(|server| !members.is_up_and_responsive(*server));
        let silent: Vec<_> = silent.map(|server| self.as_voter(cx, server)).collect();

        let total = cx.config.voters.len();
        (!self.is_migrating() && total - silent.len() < majority(total)).then_some(silent)
    }

    /// Returns whether a voter answers from its disk. One whose status is still missing is presumed
    /// to.
    fn answers_from_named_disk(&self, base: &LowerLayers, voter: &Voter) -> bool {
        if let Some(disk) = self.live_disk(base, &voter.name) {
            return Some(disk) == voter.disk;
        }

        let server = base.cx.config.servers.with_id(&voter.name);
        server.is_some_and(|server| base.members.is_up_and_responsive(server))
    }

    /// Returns whether the voters of a set may be able to agree, and so may its former voters.
    pub(super) fn may_have_joint_quorum(&self, base: &LowerLayers, set: &VoterSet) -> bool {
        std::iter::once(&set.voters).chain(&set.former).all(|voters| self.may_have_quorum(base, voters))
    }

    /// Returns whether these voters may be able to agree. One that answers, and whose status is
    /// still missing, is presumed to have its disk.
    pub(super) fn may_have_quorum(&self, base: &LowerLayers, voters: &[Voter]) -> bool {
        is_quorum(voters, |name| {
            self.live_disk(base, name).or_else(|| self.presumed_disk(base, voters, name))
        })
    }

    /// Returns the disk that one of the `voters` is presumed to have, if it is up and answers.
    fn presumed_disk(&self, base: &LowerLayers, voters: &[Voter], name: &str) -> Option<DiskId> {
        let server = position_of_voter(&base.cx.config, name)?;
        if !base.members.is_up_and_responsive(server) {
            return None;
        }

        let voter = voters.iter().find(|voter| voter.name == name)?;
        // A founder that was absent has no disk in the set. Any id will do for it, because it
        // counts only by its name (rule V8 in `rules::voters`).
        Some(voter.disk.unwrap_or(self.state.disk))
    }

    /// Returns the disk of a server that is up and answers.
    pub(super) fn live_disk(&self, base: &LowerLayers, name: &str) -> Option<DiskId> {
        if name == base.cx.config.my().id {
            return Some(self.state.disk);
        }
        Some(self.live_status(base, name)?.disk)
    }

    /// Returns the last status of another server that is up and answers.
    pub(super) fn live_status(&self, base: &LowerLayers, name: &str) -> Option<VoterStatus> {
        let server = position_of_voter(&base.cx.config, name)?;
        if !base.members.is_up_and_responsive(server) {
            return None;
        }
        self.peers.get(name)?.status
    }
}

/// Returns the position of a server that is probably a voter. The library asks for each voter in
/// each turn, and a search among all members would be a tenth of its work.
fn position_of_voter(config: &Config, name: &str) -> Option<usize> {
    let voter = config.voters.iter().copied().find(|voter| config.servers[*voter].id == name);
    voter.or_else(|| config.servers.with_id(name))
}
