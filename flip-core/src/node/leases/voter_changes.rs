//! Carries leases across a change of the *voter set*: the numbered list of the servers that grant
//! leases, each with the id of its disk. `rules::voters` has the rules, of which these matter here:
//!
//! - Until the new set is settled, a lease needs a majority of the former set as well.
//! - A holder keeps its deadlines and its grants when it learns of a new set.
//! - When an operator forces a quorum, a new *founding* begins: a line of sets that does not follow
//!   from the old one.
//! - Each lease has a fencing token, which begins with the number of a set.
//!
//! In *legacy mode*, while a member runs release 0.1.0, there is no set, and the config lists the
//! voters.

use std::time::Duration;

use crate::base::time::Time;
use crate::base::voter_set::VoterSet;
use crate::config::Config;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::{NodeLeases, PendingClaim};
use crate::rules::lease::{max_requested_lease, promise_duration};
use crate::wire::voters::VoterSource;

impl NodeLeases {
    /// Tells the holder's side whose grants count, and how many it needs. In legacy mode, it keeps
    /// the voters of the config.
    pub(crate) fn apply_voter_set(&mut self, cx: &Ctx) {
        self.detach_all();

        let voting = &cx.voting;
        let former = voting.former.as_ref().map(|former| (&former.granters[..], former.majority));
        self.holder.set_former_voters(former);
        if !voting.is_legacy() {
            let custom_quorum = if voting.set().is_some() { cx.config.quorum } else { 0 };
            self.holder.set_voters(&voting.current.granters, voting.current.majority.max(custom_quorum));
        }
    }

    /// Keeps the present deadlines before the voters change from `previous`. No rival gets a lease
    /// before they end: it needs a majority of these voters, or a set that has waited for them.
    pub(crate) fn keep_deadlines(&mut self, cx: &Ctx, previous: &VoterSource<VoterSet>) {
        self.detach_all();

        let Some(set) = cx.voting.set() else { return };
        if previous.set().is_none_or(|previous| previous.founding == set.founding) {
            self.holder.keep_deadlines();
        }

        if previous.set().is_none() {
            // A lease from legacy mode goes on, and gets its token meanwhile.
            for position in self.holder.claimed() {
                let deadline = self.holder.deadline(position).filter(|deadline| *deadline > cx.now);
                self.tokens[position].held_until = self.tokens[position].held_until.or(deadline);
            }
        }
    }

    /// Adapts the claims to the new voters in `cx`, which replace `previous`. All claims are sent
    /// again.
    pub(crate) fn on_voters_changed(&mut self, cx: &mut Ctx, previous: &VoterSource<VoterSet>) {
        if previous.set().zip(cx.voting.set()).is_some_and(|(old, new)| old.founding != new.founding) {
            // Nobody has waited for the leases of the other founding.
            self.voter_set_changed(&cx.config, cx.now);
        }

        for (server, disk) in &cx.voting.granters {
            let name = &cx.config.servers[*server].id;
            let before = previous.set().and_then(|set| set.all_voters().find(|voter| voter.name == *name));
            if before.is_none_or(|voter| voter.disk != Some(*disk)) {
                // This server's grants, including those on their way, came from another disk or, in
                // legacy mode, from an unknown one. They no longer count.
                self.holder.forget_grants(*server);
                self.disks_changed_at = cx.now;
            }
        }

        for position in self.holder.claimed() {
            // A token begins with the number of the set whose voters accept it.
            self.tokens[position].withdraw();
            self.pending_claims.insert(position, PendingClaim::new(cx.now));
        }

        self.end_outdated_leases(cx);
        cx.timers.set_earlier(NodeTimer::Lease, cx.now);
    }

    /// Returns whether a voter may be asked for an item. One that is new is asked only with the
    /// grants of the former majority, so that a rival of the holder cannot occupy it.
    pub(super) fn may_claim_from(&self, cx: &Ctx, voter: usize, position: usize) -> bool {
        let Some(former) = &cx.voting.former else { return true };
        former.granters.contains(&voter) || self.holder.has_former_quorum(position, cx.now)
    }

    /// Records that the voter set has changed, so nothing new is granted until all earlier promises
    /// have expired. Must be called before [`Self::reindex`].
    pub(crate) fn voter_set_changed(&mut self, config: &Config, now: Time) {
        let longest = self.longest_promise.lease().max(self.lease).max(max_requested_lease(config));
        self.voter.voter_set_changed(longest, now);
    }

    /// Returns until when a quorum may grant nothing new, because the voter set has changed. That
    /// is this node's own wait plus one lease: a quorum has followed the change at most one lease
    /// later than this node, or else this node would have lost its leases.
    pub(crate) fn no_new_grants_until(&self) -> Time {
        self.voter.nothing_new_until() + self.lease
    }

    /// Returns when this voter's last promise so far ends.
    pub(crate) fn promises_end(&self) -> Time {
        self.longest_promise.end()
    }

    pub(crate) fn longest_promise_duration(&self) -> Duration {
        promise_duration(self.longest_promise.lease().max(self.lease))
    }

    /// Returns when this voter has waited for the promises of its earlier runs and voter sets.
    pub(crate) fn first_grant_at(&self) -> Time {
        self.voter.quarantine_end().max(self.voter.nothing_new_until())
    }

    pub(crate) fn can_grant(&self, now: Time) -> bool {
        self.voter.can_grant(now)
    }
}
