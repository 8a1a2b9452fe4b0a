//! Merges two clusters that have the same name and key (a split brain). The parent module calls
//! this with the reply of a server that is not one of this node's peers.
//!
//! The reply shows the other side's voter set and its founding. `compare_clusters` acts on the
//! outcome of the comparison, the *encounter*:
//!
//! - `Harmless`: nothing is to be done.
//! - `Outdated`: the other set has followed this node's set, so this node adopts it.
//! - `Yields`: the other cluster wins, so this node adopts its set.
//! - `Prevails`: this cluster wins. Its holders draw fencing tokens above those of the other one.
//!
//! A side *has a majority* if it hears most of its voters.
//!
//! If this server has adopted a set, but lacks the winner's catalog or is not listed in it,
//! `rejoin_if_needed` joins again.

use std::net::SocketAddr;
use std::time::Duration;

use super::{ClusterParts, Discovery, Period};
use crate::base::voter_set::VoterSet;
use crate::interface::Alert;
use crate::node::channel::ctx::Ctx;
use crate::rules::voters::split_brain::{Encounter, Side};
use crate::wire::greeting::MemberSummary;

/// For how long the comparison with another cluster must have the same outcome before it counts.
/// Right after a partition heals, a side may be about to get its quorum.
const CONFIRMATION_PERIOD: Duration = Duration::from_millis(900);

impl Discovery {
    /// Compares this node's cluster with the one at `from`, and prevails or yields once that is
    /// certain.
    pub(super) fn compare_clusters(
        &mut self,
        parts: &mut ClusterParts<'_>,
        from: SocketAddr,
        theirs: Side<'_>,
    ) {
        let ClusterParts { base, replica, voters } = parts;
        // This node is in no cluster yet, and must not found a second one beside a cluster that
        // works.
        if voters.set().is_none() && theirs.has_majority {
            voters.postpone_founding(base);
        }

        let encounter = match voters.set() {
            Some(set) => {
                Side { set, has_majority: voters.has_seen_or_reported_majority(base) }.compare_with(theirs)
            }
            // This node has no set although its listening period after the start is over: its
            // initial voters have failed to choose one. So it follows any cluster with a majority.
            None if theirs.has_majority && !voters.is_listening(base) => Encounter::Yields,
            None => Encounter::Harmless,
        };

        // A node that was paused or cut off may hear its voters before it hears of the set that
        // they have chosen meanwhile. That looks like a split brain, until one of them sends it.
        let is_other_founding = voters.set().is_some_and(|set| set.founding != theirs.set.founding);
        let may_only_be_behind = !is_other_founding && voters.is_split_brain(base, theirs.set);

        let is_certain = match encounter {
            Encounter::Harmless => false,
            Encounter::Outdated if !may_only_be_behind => true,
            Encounter::Outdated | Encounter::Prevails | Encounter::Yields => {
                self.confirm_encounter(&mut base.cx, from, voters.set(), theirs.set, encounter)
            }
        };

        // Against another founding, this node raises its tokens without waiting for the
        // confirmation: the other cluster may yield, or be cut off again, before that.
        if encounter == Encounter::Prevails && (is_certain || is_other_founding) {
            let is_new_rival = voters.note_rival(theirs.set);
            if is_new_rival {
                base.cx.emit(Alert::SplitBrain { other: from, prevails: true });
            }
            voters.raise_tokens_above(base, replica, theirs.set);
        } else if is_certain {
            voters.adopt_set(base, replica, from, theirs);
            voters.broadcast_set(base);
            self.keep_greeting(&mut base.cx, from);
        }
    }

    /// Records an encounter, and has `from` asked again in the next rounds of discovery
    /// (`keep_greeting`). Returns whether the outcome has been the same for long enough. Another
    /// outcome with the same founding starts the period anew.
    fn confirm_encounter(
        &mut self,
        cx: &mut Ctx,
        from: SocketAddr,
        own: Option<&VoterSet>,
        theirs: &VoterSet,
        encounter: Encounter,
    ) -> bool {
        self.keep_greeting(cx, from);

        // Each pair of sets has its own period. Two members of one cluster differ for a moment at
        // each change of the voters, and two such moments do not make a second cluster.
        let key = (own.map(VoterSet::id), theirs.id(), encounter);
        self.encounters
            .retain(|(_, other, outcome), _| other.founding != theirs.founding.id || *outcome == encounter);
        let period = self.encounters.entry(key).or_insert(Period { first: cx.now, last: cx.now });
        period.last = cx.now;
        cx.now.since(period.first) >= CONFIRMATION_PERIOD
    }

    /// Asks a member of the same founding to let this server in again, if it needs the catalog or
    /// was forgotten.
    pub(super) fn rejoin_if_needed(
        &mut self,
        parts: &mut ClusterParts<'_>,
        from: SocketAddr,
        member: &MemberSummary,
    ) {
        let ClusterParts { base, replica, voters } = parts;
        let (Some(own), Some(theirs)) = (voters.set(), &member.set) else { return };
        if own.founding != theirs.founding {
            return;
        }

        // The same voters cannot serve two sides that do not know each other, unless a voter has a
        // copy (X8). After a rejoin, members hear both processes, and one of the two stops. The
        // side with the older set begins, because members that cross would only swap sides.
        let is_unknown_there = member.has_majority && !member.knows_sender;
        let is_other_side = is_unknown_there
            && own.voters == theirs.voters
            && own.number <= theirs.number
            && voters.sees_majority(base)
            && self.confirm_encounter(&mut base.cx, from, Some(own), theirs, Encounter::Harmless);

        // A node that has just yielded hears none of its new voters yet, so the rest of its old
        // cluster could win it back. It therefore relies on the member's majority for a while, but
        // only if the member has the same voters.
        if member.has_majority && own.voters == theirs.voters {
            voters.note_reported_majority(base);
        }

        // After yielding, this server still has the loser's catalog. It asks a member that knows it
        // (`knows_sender`) even if that member has no majority, because the member may get its
        // majority only once this server has the winner's catalog.
        let needs_catalog = replica.has_yielded() && (member.has_majority || member.knows_sender);
        // A server that has just joined is also unknown to some members. So without a proof, this
        // server believes in its removal only after it has heard no majority for a while.
        let is_credible =
            base.members.prover_of_removal(&base.cx).is_some() || self.believes_removal_from <= base.cx.now;
        let is_forgotten = is_other_side || (is_unknown_there && is_credible);
        if needs_catalog || (is_forgotten && replica.may_rejoin(&base.cx)) {
            replica.rejoin(&mut base.cx, from);
        }
    }
}
