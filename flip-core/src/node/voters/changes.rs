//! Decides which voter set this node proposes. `consensus` asks `next_set`, and has the result
//! chosen by Paxos. The first of these that applies is proposed:
//!
//! 1. Without a set, the first set of a new founding, with the config's voters (rules V9 and V17 in
//!    `rules::voters`).
//! 2. The same voters with new disks, if some have lost their state.
//! 3. A *hand-over*, in which other servers get the seats of voters that stop or are down (V13).
//! 4. One step towards the goal (V12).
//! 5. The same voters under a higher number, if the set has used up its fencing tokens. A token has
//!    the set's number in its high bits and a counter below.
//!
//! A *status* is a server's report of its disk, its set and its goal.

use super::VoterAgreement;
use super::departures::{is_staying, presence};
use crate::base::quorum::majority;
use crate::base::voter_set::{ClusterFounding, DiskId, Voter, VoterSet};
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::rules::lease::token::MAX_FOUNDING_NUMBER;
use crate::rules::voters::goal::with_new_disks;
use crate::wire::voters::{VoterSource, VoterStatus};

impl VoterAgreement {
    /// Returns the set that this node would propose now.
    pub(super) fn next_set(&self, base: &mut LowerLayers, replica: &ReplicaManager) -> Option<VoterSet> {
        let set = match &self.state.source {
            VoterSource::Member(set) => set,
            _ if !self.members_to_hear_before_founding(&base.cx, replica).is_empty() => return None,
            VoterSource::Unfounded => return Some(self.first_set(&mut base.cx, None)),
            VoterSource::Migrating { abandoned } => return Some(self.first_set(&mut base.cx, *abandoned)),
        };

        // `successor` has the next number, and the present voters as `former`.
        let next = set.successor(self.next_voters(base, replica, set)?);

        // As a rule, the new set lists the old voters as `former`, and leases need a majority of
        // both lists until it is settled (V4). That is needless if any two majorities share a voter
        // anyway: if a sole voter stays, or if the new set only fills in the disks of voters that
        // were absent at the founding.
        let is_sole_voter = set.voters.len() == 1 && set.voters == next.voters;
        let needs_joint_quorum = !is_sole_voter && !set.only_gains_disks_in(&next.voters);
        let former = if needs_joint_quorum { next.former } else { None };

        // The new set's tokens must exceed all tokens that this node has seen.
        let mut number = next.number.max(base.leases.token_counter.next_set_number());
        if !self.sees_majority(base) {
            // This node sees no majority on the disks that the set names. A set can still be chosen
            // if all voters answer, on whatever disks (V8). But voters that have lost their state
            // may have founded a cluster of their own meanwhile, whose number came from the wall
            // clock. The new set's tokens must exceed that cluster's.
            number = number.max(wall_clock_seconds(&base.cx));
        }
        Some(VoterSet { number, former, ..next })
    }

    /// Returns the voters of the successor of `set`; none if it needs no successor.
    fn next_voters(
        &self,
        base: &LowerLayers,
        replica: &ReplicaManager,
        set: &VoterSet,
    ) -> Option<Vec<Voter>> {
        // A seat whose disk is lost is of no use anyway. So the new disk gets the seat even if it
        // cannot grant leases yet.
        let with_disks = with_new_disks(&set.voters, |name| {
            self.voter_if(base, replica, name, VoterStatus::has_stored_state)
        });
        if with_disks.is_some() {
            return with_disks;
        }

        if let Some(voters) = self.step_towards_goal(base, replica, set) {
            return Some(voters);
        }

        // The same voters go on under a higher number if they have no tokens left (V10, V11).
        base.leases.token_counter.is_full(set.number).then(|| set.voters.clone())
    }

    /// Returns the voters after a hand-over, or else after the next step towards the goal. Either
    /// needs the support of a majority.
    fn step_towards_goal(
        &self,
        base: &LowerLayers,
        replica: &ReplicaManager,
        set: &VoterSet,
    ) -> Option<Vec<Voter>> {
        let goal = self.goal.as_ref()?;
        let ready = |name: &str| self.ready_voter(base, replica, name);
        let ready_and_staying = |name: &str| if is_staying(base, name) { ready(name) } else { None };

        if let Some(next) = self.hand_over(base, set, ready) {
            // A voter that is leaving need not share this goal: it will not propose to undo the
            // change, and with a full disk it may never get the goal.
            let is_supported =
                self.has_majority_for_goal_except(base, replica, |name| presence(base, name).is_leaving());
            return is_supported.then_some(next);
        }

        // A server that does not stay may keep its seat, but gets no new one. If no step is due,
        // the set may still gain voters, or spread them better over zones or subnets.
        let step = goal
            .step(&set.voters, |name| if set.involves(name) { ready(name) } else { ready_and_staying(name) });
        let next =
            step.or_else(|| goal.grow_or_rebalance(&set.voters, &base.cx.config.my().id, ready_and_staying))?;
        self.has_majority_for_goal(base, replica).then_some(next)
    }

    /// Returns whether a majority of the voters has this node's set and goal. A goal that only this
    /// server has would be undone by the next proposer.
    pub(super) fn has_majority_for_goal(&self, base: &LowerLayers, replica: &ReplicaManager) -> bool {
        self.has_majority_for_goal_except(base, replica, |_| false)
    }

    /// Like [`Self::has_majority_for_goal`], but the voters that `may_differ` selects need only
    /// have the set.
    fn has_majority_for_goal_except(
        &self,
        base: &LowerLayers,
        replica: &ReplicaManager,
        may_differ: impl Fn(&str) -> bool,
    ) -> bool {
        let (Some(set), Some(goal)) = (self.set(), &self.goal) else { return false };
        let hash = goal.hash();

        let supporters = set.voters.iter().filter(|voter| {
            let Some(status) = self.status_of(base, replica, &voter.name) else { return false };
            let has_set = status.source.set().is_some_and(|theirs| theirs.id == set.id());
            has_set && (status.goal == hash || may_differ(&voter.name))
        });
        supporters.count() >= majority(set.voters.len())
    }

    /// Returns the members that have yet to report that they have no set, before this node may
    /// found one. Usually a majority of the config's voters decides, and the list is empty. But all
    /// members must report if the state is `Migrating` (V17), or if edits may have
    /// taken present voters off the config's list (V9).
    pub(super) fn members_to_hear_before_founding(&self, cx: &Ctx, replica: &ReplicaManager) -> Vec<usize> {
        let needs_all = self.is_migrating() || (self.set().is_none() && replica.has_vote_edits());
        if !needs_all {
            return Vec::new();
        }

        let mut awaited = Vec::new();
        for server in cx.others() {
            let spec = &cx.config.servers[server];
            let status = self.peers.get(&spec.id).and_then(|peer| peer.status);
            let has_reported = status.is_some_and(|status| status.source.set().is_none());
            if !spec.retired && !has_reported {
                awaited.push(server);
            }
        }
        awaited
    }

    /// Returns the first set of a new founding, with the voters of the config. `replaced` is the
    /// founding that the new one supersedes.
    fn first_set(&self, cx: &mut Ctx, replaced: Option<ClusterFounding>) -> VoterSet {
        self.first_set_with(cx, &cx.config.voters.clone(), replaced)
    }

    /// Returns the first set of a new founding, with these servers as its voters.
    pub(super) fn first_set_with(
        &self,
        cx: &mut Ctx,
        servers: &[usize],
        replaced: Option<ClusterFounding>,
    ) -> VoterSet {
        let now = wall_clock_seconds(cx);
        let founding = ClusterFounding::new(cx.random_number(), now, replaced);
        let voters = servers.iter().map(|server| self.as_voter(cx, *server)).collect();
        // Fencing tokens begin with the set's number. The wall clock puts them above the tokens of
        // earlier foundings, even of those that this node does not know.
        let number = self.set().map_or(now, |set| now.max(set.number + 1));
        VoterSet { founding, number, voters, former: None }
    }

    /// Returns the status of this server, or of another one that is up and answers.
    pub(super) fn status_of(
        &self,
        base: &LowerLayers,
        replica: &ReplicaManager,
        name: &str,
    ) -> Option<VoterStatus> {
        if name == base.cx.config.my().id {
            Some(self.status(base, replica))
        } else {
            self.live_status(base, name)
        }
    }

    /// Returns a server as a voter, if it is up, has the catalog and can grant leases.
    pub(super) fn ready_voter(
        &self,
        base: &LowerLayers,
        replica: &ReplicaManager,
        name: &str,
    ) -> Option<Voter> {
        self.voter_if(base, replica, name, |status| status.can_vote)
    }

    /// Returns a server as a voter, if it is up, has this node's founding, and its status passes
    /// the test.
    fn voter_if(
        &self,
        base: &LowerLayers,
        replica: &ReplicaManager,
        name: &str,
        test: fn(&VoterStatus) -> bool,
    ) -> Option<Voter> {
        let server = base.cx.config.servers.with_id(name)?;
        let status = self.status_of(base, replica, name)?;
        let has_founding = status.source.set()?.id.founding == self.set()?.founding.id;
        (test(&status) && has_founding).then(|| self.as_voter(&base.cx, server))
    }

    /// Returns a server of the config as a voter, with the disk that it has shown last.
    pub(super) fn as_voter(&self, cx: &Ctx, server: usize) -> Voter {
        let name = cx.config.servers[server].id.clone();
        let disk = if server == cx.config.me { Some(self.state.disk) } else { self.last_known_disk(&name) };
        Voter { name, addr: cx.config.servers[server].addr, disk }
    }

    /// Returns the disk that another server has shown last, or else the one that the set names for
    /// it.
    fn last_known_disk(&self, name: &str) -> Option<DiskId> {
        if let Some((disk, _)) = self.peers.get(name).and_then(|peer| peer.seen) {
            return Some(disk);
        }
        self.set()?.all_voters().find(|voter| voter.name == name)?.disk
    }
}

/// Returns the seconds since 1970, as far as they can be the number of a set.
pub(super) fn wall_clock_seconds(cx: &Ctx) -> u64 {
    cx.wall_clock_seconds().min(MAX_FOUNDING_NUMBER)
}
