//! Moves this node from one founding to another. A *founding* is a bootstrap of the cluster,
//! together with all voter sets that descend from it. `node::discovery` calls most of these
//! methods.
//!
//! - If two clusters meet, one of them *yields*: its members adopt the other's set (`adopt_set`,
//!   rule V18 in `rules::voters`). The holders of items then draw fencing tokens above those of
//!   both clusters (`outdo_tokens_of`).
//! - If the quorum is lost for good, a member founds anew with itself as the only voter
//!   (`missing_voters`, `found_alone`, V19).
//!
//! A forced or recovered founding *replaces* the earlier one, and has the same `root`. Foundings
//! with different roots are unrelated clusters. A *disk* is the random id of a server's state dir,
//! and a voter counts only with the disk that its set names.

use std::net::SocketAddr;
use std::time::Duration;

use super::VoterAgreement;
use crate::base::quorum::majority;
use crate::base::time::Time;
use crate::base::voter_set::{DiskId, Voter, VoterSet};
use crate::interface::Alert;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::rules::lease::token::first_token_of;
use crate::rules::voters::split_brain::Side;
use crate::wire::voters::{VoterMessage, VoterSource};

/// How long this node believes another member's report that a set has a majority.
const REPORTED_MAJORITY_TTL: Duration = Duration::from_secs(3);

impl VoterAgreement {
    pub(crate) const fn disk(&self) -> DiskId {
        self.state.disk
    }

    /// Returns whether this node still listens for an existing cluster, and grants nothing.
    pub(crate) fn is_listening(&self, base: &LowerLayers) -> bool {
        base.cx.now < self.listens_until
    }

    /// Returns whether this node's set has a majority, by its own observation or by a recent
    /// report. The report matters to members that have just yielded: they hear none of their new
    /// voters yet, so the rest of their old cluster would win them back.
    pub(crate) fn knows_majority(&self, base: &LowerLayers) -> bool {
        self.sees_majority(base) || base.cx.now < self.majority_reported_until
    }

    /// Records another member's word that this node's set has a majority.
    pub(crate) fn note_reported_majority(&mut self, base: &LowerLayers) {
        self.majority_reported_until = base.cx.now + REPORTED_MAJORITY_TTL;
    }

    pub(super) fn earliest_founding(&self) -> Time {
        self.listens_until.max(self.founding_postponed_until)
    }

    /// Keeps this node from founding a cluster, because another one has just answered (V9).
    pub(crate) fn postpone_founding(&mut self, base: &LowerLayers) {
        self.founding_postponed_until = base.cx.now + REPORTED_MAJORITY_TTL;
    }

    /// Switches to the set of another cluster that prevails, or to a later set of this cluster. The
    /// server at `from` has shown that set.
    pub(crate) fn adopt_set(
        &mut self,
        base: &mut LowerLayers,
        replica: &mut ReplicaManager,
        from: SocketAddr,
        theirs: Side<'_>,
    ) {
        let set = theirs.set;
        if let Some(own) = self.set().cloned() {
            let is_same_founding = own.founding == set.founding;
            let is_unrelated = own.founding.root != set.founding.root;
            let may_have_holders = self.sees_majority(base) && base.leases.can_grant(base.cx.now);
            // It is no split brain if the other set directly follows this node's set: its leases
            // need a majority of this node's set too (V4), so no item can have had two holders.
            let shares_quorum = set.former.as_ref() == Some(&own.voters) || own.is_completed_by(&set.voters);
            let is_successor = is_same_founding && shares_quorum;
            let is_split_brain = is_unrelated || (may_have_holders && !is_successor);

            if is_split_brain {
                base.cx.emit(Alert::SplitBrain { other: from, prevails: false });
                self.outdo_tokens_of(base, replica, &own);
            }
            // After a split brain, this node's catalog (the replicated config) belongs to the
            // losing cluster, and has to be replaced. Otherwise, another founding means that the
            // others have recovered the quorum without this node.
            if is_split_brain && !is_same_founding {
                replica.note_replaced(Some(own.founding.id));
            } else if !is_same_founding {
                replica.set_missed_recovery(true);
            }
            replica.note_founding(set.founding.id);

            if is_same_founding && self.sees_majority(base) && set.number <= own.number {
                // This node goes back to a number that it has passed already. So it has voted in
                // sets that the others never had, and must not count as the same voter.
                self.replace_disk(base);
            }
        } else {
            Self::check_first_set(base, replica, set);
        }

        self.change_source(base, VoterSource::Member(set.clone()));
        if theirs.has_majority {
            self.note_reported_majority(base);
        }
    }

    /// Starts a rejoin if this node's config knows none of the voters of the first set that it
    /// gets. This node's catalog then belongs to another cluster.
    pub(super) fn check_first_set(base: &LowerLayers, replica: &mut ReplicaManager, set: &VoterSet) {
        if set.all_voters().all(|voter| base.cx.config.servers.with_id(&voter.name).is_none()) {
            replica.note_replaced(None);
        }
    }

    /// Records a cluster over which this one prevails. Returns true if it is not the one that was
    /// recorded last, so that the caller raises the alert once.
    pub(crate) fn note_rival(&mut self, set: &VoterSet) -> bool {
        self.last_rival.replace(set.founding.id) != Some(set.founding.id)
    }

    /// Makes all holders draw tokens above those of a set that has yielded.
    pub(crate) fn outdo_tokens_of(
        &mut self,
        base: &mut LowerLayers,
        replica: &ReplicaManager,
        set: &VoterSet,
    ) {
        if base.leases.raise_min_token(&mut base.cx, first_token_of(set.number + 1)) {
            self.spread_min_token(base, replica);
        }
    }

    /// Handles another server's notice that tokens below `token` are no longer valid. A voter
    /// passes a new limit on to all members.
    pub(super) fn on_min_token(&mut self, base: &mut LowerLayers, replica: &ReplicaManager, token: u64) {
        let is_new = base.leases.raise_min_token(&mut base.cx, token);
        self.is_due |= is_new;
        if is_new && base.cx.is_voter() {
            self.spread_min_token(base, replica);
        }
    }

    fn spread_min_token(&mut self, base: &mut LowerLayers, replica: &ReplicaManager) {
        self.is_due = true;
        for server in base.members.up_others(&base.cx) {
            self.send_status(base, replica, server, false);
        }
    }

    /// Adds the lowest valid token to a status, if clusters have ever merged.
    pub(super) fn send_min_token(base: &mut LowerLayers, to: usize) {
        let token = base.leases.token_counter.min_token;
        if token > 0 {
            base.cx.send_to_voter(to, &VoterMessage::MinToken(token));
        }
    }

    /// Returns the voters that are silent or have lost their disks; none if the other voters can
    /// agree without them.
    pub(crate) fn missing_voters(&self, base: &LowerLayers) -> Option<Vec<Voter>> {
        let Some(set) = self.set() else { return self.missing_founders(base) };
        if self.could_agree_with(base, |_| false) {
            return None;
        }

        let mut missing: Vec<Voter> = Vec::new();
        for voter in set.all_voters() {
            if !self.has_disk_of(base, voter) && missing.iter().all(|known| known.name != voter.name) {
                missing.push(voter.clone());
            }
        }
        Some(missing)
    }

    fn missing_founders(&self, base: &LowerLayers) -> Option<Vec<Voter>> {
        let LowerLayers { cx, members, .. } = base;
        let silent = cx.other_voters().filter(|server| !members.is_up_and_responsive(*server));
        let silent: Vec<_> = silent.map(|server| self.as_voter(cx, server)).collect();

        let total = cx.config.voters.len();
        (!self.is_legacy() && total - silent.len() < majority(total)).then_some(silent)
    }

    /// Returns whether the voters could agree if the silent ones for which `may_run` is true
    /// answered too. With `|_| false`, it returns whether they can agree now.
    pub(crate) fn could_agree_with(&self, base: &LowerLayers, may_run: impl Fn(&Voter) -> bool) -> bool {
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
                self.has_disk_of(base, voter)
                    || (self.live_disk(base, &voter.name).is_none() && may_run(voter))
            });
            present.count() >= majority(voters.len())
        })
    }

    /// Returns whether a voter answers from its disk. One whose status is still missing is presumed
    /// to.
    fn has_disk_of(&self, base: &LowerLayers, voter: &Voter) -> bool {
        if let Some(disk) = self.live_disk(base, &voter.name) {
            return Some(disk) == voter.disk;
        }

        let server = base.cx.config.servers.with_id(&voter.name);
        server.is_some_and(|server| base.members.is_up_and_responsive(server))
    }

    /// Founds the cluster anew with this server as its only voter. The other members get seats as
    /// spares do.
    pub(crate) fn found_alone(&mut self, base: &mut LowerLayers, replica: &mut ReplicaManager) {
        let me = base.cx.config.me;
        let replaced = self.set().map(|set| set.founding);
        let set = self.founding_of(&mut base.cx, &[me], replaced);

        base.members.forget_removal(&mut base.cx);
        // A set that was chosen without this node's knowledge may have granted leases.
        base.leases.voter_set_changed(&base.cx.config, base.cx.now);
        replica.trust_own_catalog(base);
        self.change_source(base, VoterSource::Member(set));
        self.broadcast_set(base);
    }

    /// Makes a restarted sole voter go on under a set number from the wall clock, shortly before it
    /// grants its first lease. Its disk may have been restored from a snapshot, and no other voter
    /// could tell it which tokens it has used since.
    pub(super) fn outdo_own_snapshot(&mut self, base: &mut LowerLayers) {
        if self.renumber_at.is_none_or(|at| base.cx.now < at) {
            return;
        }
        self.renumber_at = None;

        if self.set().is_some_and(|set| set.all_voters().all(|voter| voter.disk == Some(self.state.disk))) {
            // This marks the tokens of the present set as used up, so `next_set` proposes a higher
            // number.
            base.leases.token_counter.enter_set(super::changes::wall_clock_seconds(&base.cx));
        }
    }
}
