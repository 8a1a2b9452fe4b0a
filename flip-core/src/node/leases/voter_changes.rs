//! Carries leases across a change of the voter set. The set also names each voter's disk, because a
//! voter that has lost its state has forgotten its grants.
//!
//! `self.holder` and `self.voter` are this node's state in its two roles. A `position` is the index
//! of an item.
//!
//! `rules::voters` has the rules for a change, of which these matter here:
//!
//! - A lease needs a majority of the former set as well, until the promises of that set are over.
//! - A holder keeps its deadlines and its grants when it learns of a new set.
//! - When an operator forces a quorum, a new founding begins, which knows nothing of earlier
//!   promises.
//! - Each lease has a fencing token, whose high bits are the number of a set.

use std::time::Duration;

use crate::base::time::Time;
use crate::base::voter_set::VoterSet;
use crate::config::Config;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::{NodeLeases, PendingClaim};
use crate::rules::lease::{max_requested_lease, promise_duration};

impl NodeLeases {
    /// Tells `self.holder` whose grants count, and how many of them a lease needs.
    pub(crate) fn apply_voter_set(&mut self, cx: &Ctx) {
        let former = cx.voting.former.as_ref().map(|former| (&former.granters[..], former.majority));
        self.holder.set_former_voters(former);
        if cx.voting.is_agreed() {
            // The config's `quorum` may demand more than a majority, but never less. Without a set,
            // that key does not apply.
            let custom_quorum = if cx.voting.set().is_some() { cx.config.quorum } else { 0 };
            self.holder
                .set_voters(&cx.voting.current.granters, cx.voting.current.majority.max(custom_quorum));
        }
    }

    /// Makes the present leases last until their deadlines, whichever voters count from now on. At
    /// this point `cx.voting` has the new voters, but `self.holder` still counts `previous`.
    ///
    /// This is safe because no rival can get a lease before these deadlines. The rival needs either
    /// a majority of the old voters, which have promised the item to this node, or a later set,
    /// which has waited for those promises to end.
    pub(crate) fn keep_deadlines(&mut self, cx: &Ctx, previous: Option<&VoterSet>) {
        // The sets of another founding have not waited for the old promises.
        if previous.zip(cx.voting.set()).is_some_and(|(old, new)| old.founding == new.founding) {
            self.holder.keep_deadlines();
        } else {
            self.detach_all();
        }
    }

    /// Adapts the claims to the new voters in `cx`, which replace `previous`. All claims are sent
    /// again.
    pub(crate) fn on_voters_changed(&mut self, cx: &mut Ctx, previous: Option<&VoterSet>) {
        if previous.zip(cx.voting.set()).is_some_and(|(old, new)| old.founding != new.founding) {
            // The new founding has not waited for the promises of the old one, so this voter waits
            // for them itself.
            self.voter_set_changed(&cx.config, cx.now);
        }

        for (server, disk) in &cx.voting.granters {
            let name = &cx.config.servers[*server].id;
            let before = previous.and_then(|set| set.all_voters().find(|voter| voter.name == *name));
            if before.is_none_or(|voter| voter.disk != Some(*disk)) {
                // That server's grants came from another disk, so they no longer count.
                // `grants_count_from` makes this node also ignore those that are still on their
                // way.
                self.holder.forget_grants(*server);
                self.shared.map_granters(|voter| Some(voter).filter(|voter| voter != server));
                self.grants_count_from = cx.now;
            }
        }

        for position in self.holder.claimed() {
            // A token that is only proposed has the number of the old set, so it is dropped. A
            // confirmed token stays.
            self.tokens[position].withdraw();
            self.pending_claims.insert(position, PendingClaim::new(cx.now));
        }

        // If clusters have merged, the new set may be the first that can replace tokens which are
        // too low. The leases with such tokens end now, and are claimed again.
        self.end_outdated_leases(cx);
        self.update_stop_times(cx);
        cx.timers.set_earlier(NodeTimer::Lease, cx.now);
    }

    /// Returns whether this node may send its claim of an item to `voter`. During a change, a new
    /// voter is asked only after a majority of the former set has granted the claim. Otherwise a
    /// rival could get the new voter's promise first, and so keep the present holder from getting
    /// it.
    pub(super) fn may_claim_from(&self, cx: &Ctx, voter: usize, position: usize) -> bool {
        let Some(former) = &cx.voting.former else { return true };
        former.granters.contains(&voter) || self.holder.has_former_quorum(position, cx.now)
    }

    /// Makes this voter promise nothing new until all earlier promises have expired. This is for
    /// changes that no agreed set bridges, such as a new founding. Must be called before
    /// [`Self::reindex`].
    pub(crate) fn voter_set_changed(&mut self, config: &Config, now: Time) {
        let longest = self.longest_promise.lease().max(self.lease).max(max_requested_lease(config));
        self.voter.voter_set_changed(longest, now);
        self.stops.forget_promises(now);
    }

    /// Returns the time until which a quorum of voters may still refuse new leases after
    /// `voter_set_changed`. That is the end of this node's own wait plus one lease, because the
    /// other voters may have begun their wait later. A quorum of them is at most one lease behind,
    /// or else this node would have lost its leases.
    pub(crate) fn no_new_grants_until(&self) -> Time {
        self.voter.nothing_new_until() + self.lease
    }

    /// Returns when this voter's last promise so far ends.
    pub(crate) fn promises_end(&self) -> Time {
        self.longest_promise.end().max(self.stops.promises_end())
    }

    pub(crate) fn longest_promise_duration(&self) -> Duration {
        promise_duration(self.longest_promise.lease().max(self.lease).max(self.stops.longest_promised()))
    }

    /// Returns the time from which this voter may grant new leases. Until then it waits for
    /// promises to expire: those from before its restart (the quarantine), and those from before
    /// `voter_set_changed`.
    pub(crate) fn first_grant_at(&self) -> Time {
        self.voter.quarantine_end().max(self.voter.nothing_new_until())
    }

    pub(crate) fn can_grant(&self, now: Time) -> bool {
        self.voter.can_grant(now)
    }
}
