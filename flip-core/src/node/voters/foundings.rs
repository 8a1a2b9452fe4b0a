//! Moves this node from one founding to another. A *founding* is a bootstrap of the cluster,
//! together with all sets that descend from it. `node::discovery` calls most of these methods.
//!
//! - If two clusters meet, one of them *yields*: its members adopt the other's set (`adopt_set`,
//!   rule V18 in `rules::voters`).
//! - If the quorum is lost for good, a member founds the cluster anew (V10).
//!
//! A forced or recovered founding *replaces* the earlier one, and has the same `root`. Foundings
//! with different roots are unrelated clusters.

use std::net::SocketAddr;
use std::time::Duration;

use super::VoterAgreement;
use crate::base::time::Time;
use crate::base::voter_set::{DiskId, VoterSet};
use crate::interface::Alert;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::rules::voters::split_brain::Side;
use crate::wire::voters::{VoterMessage, VoterSource};

/// How long this node believes another member's report that a set has a majority.
const REPORTED_MAJORITY_TTL: Duration = Duration::from_secs(3);

impl VoterAgreement {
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
            self.abandon_set(base, replica, from, &own, set);
        } else {
            Self::rejoin_if_set_is_foreign(base, replica, set);
        }

        self.change_source(base, VoterSource::Member(set.clone()));
        if theirs.has_majority {
            self.note_reported_majority(base);
        }
    }

    /// Prepares the switch from the set `own` to `set`. After a split brain, in which both sides
    /// may have held the same items, it raises the fencing tokens of leases above those of `own`.
    /// It also tells the catalog why the founding changes, and replaces the disk id if necessary.
    fn abandon_set(
        &mut self,
        base: &mut LowerLayers,
        replica: &mut ReplicaManager,
        from: SocketAddr,
        own: &VoterSet,
        set: &VoterSet,
    ) {
        let is_same_founding = own.founding == set.founding;
        let is_split_brain = self.is_split_brain(base, set);

        if is_split_brain {
            base.cx.emit(Alert::SplitBrain { other: from, prevails: false });
        }
        // Tokens begin with their set's number, which starts at the time of the founding. So a set
        // that was in use after the other founding began may have the higher tokens.
        if is_split_brain || (!is_same_founding && own.number >= set.founding.at) {
            self.raise_tokens_above(base, replica, own);
        }

        // Each side may have acknowledged edits that the other lacks. Daemons that descend from one
        // cluster merge their catalogs as always, because only that carries their other settings.
        let is_library = replica.library_settings().is_some();
        if is_same_founding {
            if is_split_brain && is_library {
                replica.note_yielded(None);
                for server in base.members.up_others(&base.cx) {
                    base.cx.send_to_voter(server, &VoterMessage::Yielded(own.clone()));
                }
            }
        } else if is_split_brain || is_library {
            replica.note_yielded(Some(own.founding.id));
        }
        // The rejoin is called off if this node is back in the founding that it had left.
        replica.note_founding(set.founding.id);

        if is_same_founding && self.sees_majority(base) && set.number <= own.number {
            // This node goes back to a number that it has passed already. So it has voted in
            // sets that the others never had, and must not count as the same voter.
            self.replace_disk(base);
        }
    }

    /// Returns whether this node's side and the side with `set` may have held the same items.
    pub(crate) fn is_split_brain(&self, base: &LowerLayers, set: &VoterSet) -> bool {
        let Some(own) = self.set() else { return false };
        let is_unrelated = own.founding.root != set.founding.root;
        // This node's side can have granted leases only if it has a majority that is able to grant.
        let may_have_holders = self.sees_majority(base) && base.leases.can_grant(base.cx.now);

        // It is no split brain if each majority of the other set overlaps each majority of this
        // node's set, because then no item can have had two holders (V4). That is so if the other
        // set still needs a majority of this node's voters, as its `former` ones, or if it only
        // fills in the disks of voters that were absent at the bootstrap.
        let shares_quorum = set.former.as_ref() == Some(&own.voters) || own.only_gains_disks_in(&set.voters);
        let is_successor = own.founding == set.founding && shares_quorum;
        is_unrelated || (may_have_holders && !is_successor)
    }

    /// Handles a member's word that the side with this set has lost a split brain.
    pub(super) fn on_yielded(&self, replica: &mut ReplicaManager, lost: &VoterSet) {
        if self.set().is_some_and(|own| own.id() == lost.id() && own.voters == lost.voters) {
            replica.note_yielded(None);
        }
    }

    /// Starts a rejoin if this node's config knows none of the voters of the first set that it
    /// gets. This node's catalog then belongs to another cluster.
    pub(super) fn rejoin_if_set_is_foreign(base: &LowerLayers, replica: &mut ReplicaManager, set: &VoterSet) {
        if set.all_voters().all(|voter| base.cx.config.servers.with_id(&voter.name).is_none()) {
            replica.note_yielded(None);
        }
    }

    /// Begins a founding with these voters, in place of the present one. Only the gate calls this
    /// (V10).
    pub(crate) fn found_anew(&mut self, base: &mut LowerLayers, voters: &[usize]) {
        let replaced = self.set().map(|set| set.founding);
        let set = self.first_set_with(&mut base.cx, voters, replaced);

        // A set that was chosen without this node's knowledge may have granted leases, so nothing
        // new is granted until those have expired.
        base.leases.voter_set_changed(&base.cx.config, base.cx.now);
        self.change_source(base, VoterSource::Member(set));
        // The other voters have yet to hear of the set. Until then, it must not yield for lack of a
        // majority.
        self.note_reported_majority(base);
        self.broadcast_set(base);
    }

    /// Records a cluster over which this one prevails. Returns true if it is not the one that was
    /// recorded last, so that the caller raises the alert once.
    pub(crate) fn note_rival(&mut self, set: &VoterSet) -> bool {
        self.last_rival.replace(set.founding.id) != Some(set.founding.id)
    }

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
    pub(crate) fn has_seen_or_reported_majority(&self, base: &LowerLayers) -> bool {
        self.sees_majority(base) || base.cx.now < self.majority_reported_until
    }

    /// Records another member's word that this node's set has a majority.
    pub(crate) fn note_reported_majority(&mut self, base: &LowerLayers) {
        self.majority_reported_until = base.cx.now + REPORTED_MAJORITY_TTL;
    }

    /// Returns the earliest time at which this node, if it has no set yet, may found a cluster.
    pub(super) fn earliest_founding(&self) -> Time {
        self.listens_until.max(self.founding_postponed_until)
    }

    /// Keeps this node from founding a cluster, because another one has just answered (V9).
    pub(crate) fn postpone_founding(&mut self, base: &LowerLayers) {
        self.founding_postponed_until = base.cx.now + REPORTED_MAJORITY_TTL;
    }
}
