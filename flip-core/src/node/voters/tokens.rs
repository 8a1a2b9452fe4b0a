//! Keeps fencing tokens growing when clusters merge, or when a voter was restored from a snapshot.
//!
//! A *fencing token* is the number of a lease, and must exceed those of all earlier holders of the
//! item. Its high bits are the number of the voter set that granted the lease. Each new set has a
//! higher number, and so higher tokens, than the set before.
//!
//! - After a split brain, either side may have used tokens that the other does not know. So all
//!   servers raise their *minimum token* above the numbers of the set that lost, and holders draw
//!   new tokens.
//! - A sole voter renumbers its set after each restart (`renumber_after_restart`).

use super::VoterAgreement;
use crate::base::voter_set::VoterSet;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::rules::lease::token::first_token_of;
use crate::wire::voters::VoterMessage;

impl VoterAgreement {
    /// Makes all holders draw tokens above those of `set`, the set that was given up when two
    /// clusters merged.
    pub(crate) fn raise_tokens_above(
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
        // `is_due` makes the agreement run again, because tokens above the new minimum may need a
        // set with a higher number.
        self.is_due |= is_new;
        if is_new && base.cx.is_voter() {
            self.spread_min_token(base, replica);
        }
    }

    /// Sends this node's status message to all servers that are up, because `send_status` sends the
    /// minimum token along with it.
    fn spread_min_token(&mut self, base: &mut LowerLayers, replica: &ReplicaManager) {
        self.is_due = true;
        for server in base.members.up_others(&base.cx) {
            self.send_status(base, replica, server);
        }
    }

    /// Sends the minimum token to a server, after each status message. The minimum is zero, and is
    /// not sent, unless clusters have merged.
    pub(super) fn send_min_token(base: &mut LowerLayers, to: usize) {
        let token = base.leases.token_counter.min_token;
        if token > 0 {
            base.cx.send_to_voter(to, &VoterMessage::MinToken(token));
        }
    }

    /// Gives the set of a restarted sole voter a new number from the wall clock, shortly before
    /// that voter grants its first lease.
    ///
    /// The voter's disk may have been restored from a snapshot, and no other voter could tell it
    /// which tokens it has used since. The clock is not restored with the disk, so a number from
    /// the clock exceeds the forgotten ones.
    pub(super) fn renumber_after_restart(&mut self, base: &mut LowerLayers) {
        if self.renumber_at.is_none_or(|at| base.cx.now < at) {
            return;
        }
        self.renumber_at = None;

        // This server is the sole voter if the set names no other disk than its own.
        if self.set().is_some_and(|set| set.all_voters().all(|voter| voter.disk == Some(self.state.disk))) {
            // This marks the tokens of a set with the clock's number as used, so `next_set`
            // proposes a set with a higher number.
            base.leases.token_counter.observe_set(super::changes::wall_clock_seconds(&base.cx));
        }
    }
}
