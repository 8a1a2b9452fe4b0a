//! Carries leases across a change of the *voter set*: the numbered list of the servers that grant
//! leases, each with the id of its disk. `rules::voters` lists the rules, of which these matter
//! here:
//!
//! - V4: until the new set is settled, a lease needs a majority of the former set as well.
//! - V7: a holder keeps its deadlines and its grants when it learns of a new set.
//! - V10: a forced quorum starts a new *founding*, a line of sets that does not follow from the old
//!   one.
//! - V11: each lease has a fencing token, which begins with the number of a set.
//!
//! Under rule R9, which applies while a member runs 0.1.0, there is no set, and the config lists
//! the voters.

use std::time::Duration;

use crate::base::time::Time;
use crate::base::voter_set::VoterSet;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::{NodeLeases, PendingClaim};
use crate::rules::lease::promise_duration;
use crate::wire::voters::VoterSource;

impl NodeLeases {
    /// Tells the holder's side whose grants count, and how many it needs. Under rule R9, it keeps
    /// the voters of the config.
    pub(crate) fn follow_voters(&mut self, cx: &Ctx) {
        self.detach_all();

        let voting = &cx.voting;
        let former = voting.former.as_ref().map(|former| (&former.granters[..], former.majority));
        self.holder.set_former_voters(former);
        if !voting.is_legacy() {
            let custom_quorum = if voting.set().is_some() { cx.config.quorum } else { 0 };
            self.holder.set_voters(&voting.current.granters, voting.current.majority.max(custom_quorum));
        }
    }

    /// Keeps the present deadlines before the voters change from `previous` (V7). No rival gets a
    /// lease before they end: it needs a majority of these voters, or a set that has waited for
    /// them.
    pub(crate) fn keep_deadlines(&mut self, cx: &Ctx, previous: &VoterSource<VoterSet>) {
        self.detach_all();

        let Some(set) = cx.voting.set() else { return };
        if previous.set().is_none_or(|previous| previous.founding == set.founding) {
            self.holder.keep_deadlines();
        }

        if previous.set().is_none() {
            // A lease from under rule R9 goes on, and gets its token meanwhile.
            for at in self.holder.claimed() {
                let deadline = self.holder.deadline(at).filter(|deadline| *deadline > cx.now);
                self.tokens[at].held_until = self.tokens[at].held_until.or(deadline);
            }
        }
    }

    /// Adapts the claims to the new voters in `cx`, which replace `previous`. All claims are sent
    /// again.
    pub(crate) fn on_voters_changed(&mut self, cx: &mut Ctx, previous: &VoterSource<VoterSet>) {
        if previous.set().zip(cx.voting.set()).is_some_and(|(old, new)| old.founding != new.founding) {
            // Nobody has waited for the leases of the other founding (V10).
            self.voter_set_changed(&cx.config, cx.now);
        }

        for (server, disk) in &cx.voting.granters {
            let name = &cx.config.servers[*server].id;
            let before = previous.set().and_then(|set| set.all_voters().find(|voter| voter.name == *name));
            if before.is_none_or(|voter| voter.disk != Some(*disk)) {
                // This server's grants, including those on their way, came from another disk or,
                // under rule R9, from an unknown one. They no longer count.
                self.holder.forget_grants(*server);
                self.disks_changed_at = cx.now;
            }
        }

        for position in self.holder.claimed() {
            // A token begins with the number of the set whose voters accept it (V11).
            self.tokens[position].withdraw();
            self.pending_claims.insert(position, PendingClaim::new(cx.now));
        }

        self.end_outdated_leases(cx);
        cx.timers.set_earlier(NodeTimer::Lease, cx.now);
    }

    /// Returns whether a voter may be asked for an item. One that is new is asked only with the
    /// grants of the former majority, so that a rival of the holder cannot occupy it (V4).
    pub(super) fn may_ask(&self, cx: &Ctx, voter: usize, position: usize) -> bool {
        let Some(former) = &cx.voting.former else { return true };
        former.granters.contains(&voter) || self.holder.has_former_quorum(position, cx.now)
    }

    /// Returns when this voter's last promise so far ends.
    pub(crate) fn promises_end(&self) -> Time {
        self.longest_promise.end()
    }

    pub(crate) fn longest_promise_duration(&self) -> Duration {
        promise_duration(self.longest_promise.lease().max(self.lease))
    }

    /// Returns when the promises of this server's earlier runs have ended (R4).
    pub(crate) const fn quarantine_end(&self) -> Time {
        self.voter.quarantine_end()
    }

    /// Sets whether this voter grants during its quarantine, because its disk is new (V3).
    pub(crate) const fn skip_quarantine(&mut self, skips: bool) {
        self.voter.skip_quarantine(skips);
    }

    /// Returns when this voter has waited for the promises of its earlier runs and voter sets.
    pub(crate) fn first_grant_at(&self) -> Time {
        self.voter.quarantine_end().max(self.voter.nothing_new_until())
    }

    pub(crate) fn can_grant(&self, now: Time) -> bool {
        self.voter.can_grant(now)
    }
}
