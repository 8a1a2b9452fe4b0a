//! Gives each lease its fencing token ([`crate::rules::lease::token`]): a number that exceeds those
//! of all earlier holders of the item, so that a resource can refuse an outdated holder.
//!
//! A node that wants an item, the *claimant*, sends a claim to the voters, and needs their grants.
//! In this file, `position` is the index of an item.
//!
//! 1. The claimant draws a token, and proposes it with its claim.
//! 2. Each voter that grants the claim votes on the token. It sends the vote only when its disk has
//!    a *ceiling* at least as high, from which it would continue after a restart.
//! 3. The token is confirmed when a quorum has accepted it. After a rejection, the claimant draws a
//!    higher one.
//!
//! The lease begins when the token is confirmed, and renewed grants extend it (`held_until`). If
//! the grants run out even for a moment, the lease is over, and the item has to be claimed anew.
//!
//! All this needs a voter set. The number of the set forms the high bits of a token, so a later set
//! has higher tokens. A node without a catalog has no voter set, and no tokens.

use std::time::Duration;

use crate::base::id::ItemId;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::NodeLeases;
use crate::rules::lease::token::{ClaimToken, first_token_of};
use crate::rules::lease::{ClaimEpoch, promise_duration};
use crate::wire::message::Claim;
use crate::wire::voters::{TokenVote, VoterMessage};

/// How many votes may wait for the disk. Further ones are dropped, and their claims are repeated.
const MAX_DEFERRED_VOTES: usize = 256;

impl NodeLeases {
    /// Begins the lease of an item if a quorum has accepted its token, or extends a running lease
    /// to the end of its grants. An item whose lease has just begun is scheduled for a step.
    pub(crate) fn confirm_or_extend_token(&mut self, cx: &mut Ctx, position: usize) {
        // The shared deadline extends an attached lease.
        if !self.shared.is_attached(position)
            && self.tokens[position].update_from_grants(&self.holder, position, cx.now)
        {
            cx.changes.step_items.push(cx.item_index.id(position));
        }
    }

    /// Returns whether a claim has its token. It needs none unless there is a voter set.
    pub(super) fn has_token(&self, cx: &Ctx, position: usize) -> bool {
        cx.voting.set().is_none() || self.tokens[position].confirmed.is_some()
    }

    /// Proposes a token for those of these claims that need one. They all get the same token, so
    /// that they can share their messages.
    pub(super) fn propose_token(&mut self, cx: &Ctx, positions: &[usize]) {
        let mut drawn = None;
        for position in positions {
            let token = &mut self.tokens[*position];
            if token.confirmed.is_some() || token.proposed.is_some() {
                continue;
            }

            if drawn.is_none()
                && let Some(set) = cx.voting.set()
            {
                drawn = self.token_counter.draw(set.number);
            }
            token.proposed = drawn;
        }
    }

    /// Records that another cluster, which this one has met after a split, may have used the tokens
    /// below `token`. Returns false if that was known.
    pub(crate) fn raise_min_token(&mut self, cx: &mut Ctx, token: u64) -> bool {
        if token <= self.token_counter.min_token {
            return false;
        }

        self.token_counter.min_token = token;
        self.token_counter.observe(token);
        self.end_outdated_leases(cx);
        true
    }

    /// Ends the leases whose token is below `min_token`. A token never changes during a lease, so
    /// the item is released and claimed again. This waits until there is a voter set whose tokens
    /// are all high enough.
    pub(super) fn end_outdated_leases(&mut self, cx: &mut Ctx) {
        let min_token = self.token_counter.min_token;
        if cx.voting.set().is_none_or(|set| first_token_of(set.number) < min_token) {
            return;
        }

        let is_outdated = |token: &ClaimToken| token.confirmed.is_some_and(|confirmed| confirmed < min_token);
        if !self.tokens.0.values().any(is_outdated) {
            return;
        }

        // Leases may share one deadline, which then stands in for their `held_until`. Give each
        // lease its own `held_until` again, so that single ones can be cut short.
        self.detach_all();
        for token in self.tokens.0.values_mut() {
            if is_outdated(token) {
                token.held_until = token.held_until.min(Some(cx.now));
                cx.changes.step_all_items = true;
                cx.timers.set_earlier(NodeTimer::Lease, cx.now);
            }
        }
    }

    /// Votes on the token of a claim that was just decided, for the items that were granted.
    pub(crate) fn vote_on_token(&mut self, cx: &mut Ctx, from: usize, claim: &Claim, token: Option<u64>) {
        let Some(token) = token else { return };
        let session = claim.session;
        let lease = Duration::from_millis(claim.lease_ms.into());

        let mut items = Vec::new();
        for &(id, counter) in &claim.items {
            let Some(position) = cx.item_index.find(ItemId(id)) else { continue };
            // The item was granted just now if it is promised to the claimant for a whole lease.
            let is_granted = self.voter.promised_for(position, cx.now) >= promise_duration(lease)
                && self.voter.promised_to(position, cx.now) == Some(from)
                && !self.voter.is_promised_to_earlier_run(position, from, session, cx.now);
            if is_granted {
                let is_accepted =
                    self.token_counter.accept(ItemId(id), ClaimEpoch { session, counter }, token);
                items.push((id, is_accepted));
            }
        }

        // The vote counts as long as the grant does. `claim.sent` is on the claimant's clock.
        let until = (Time::from_nanos(claim.sent) + lease).as_nanos();
        let vote = TokenVote { session, token, until, highest: self.token_counter.highest, items };
        self.send_token_vote(cx, from, vote);
    }

    /// Sends a vote, or defers it until the ceiling on the disk covers its token.
    fn send_token_vote(&mut self, cx: &mut Ctx, to: usize, vote: TokenVote) {
        if vote.token > self.token_counter.stored_ceiling {
            self.deferred_votes.push((cx.hash_of(to), vote));
            self.deferred_votes.truncate(MAX_DEFERRED_VOTES);
        } else if to == cx.config.me {
            self.on_token_vote(cx, to, &vote);
        } else {
            cx.send_to_voter(to, &VoterMessage::TokenVote(vote));
        }
    }

    /// Records the ceiling that is on the disk, and sends the votes that have waited for it.
    pub(crate) fn set_stored_ceiling(&mut self, cx: &mut Ctx, ceiling: u64) {
        self.token_counter.stored_ceiling = ceiling;
        for (claimant, vote) in std::mem::take(&mut self.deferred_votes) {
            let Some(claimant) = cx.config.servers.with_hash(claimant) else { continue };
            self.send_token_vote(cx, claimant, vote);
        }
    }

    /// Handles a voter's answer to a token of this node.
    pub(crate) fn on_token_vote(&mut self, cx: &mut Ctx, voter: usize, vote: &TokenVote) {
        self.token_counter.observe(vote.highest);
        for &(id, is_accepted) in &vote.items {
            let Some(position) = cx.item_index.find(ItemId(id)) else { continue };
            if vote.session != self.holder.session() || self.tokens[position].proposed != Some(vote.token) {
                continue;
            }

            let token = &mut self.tokens[position];
            if is_accepted {
                token.votes.insert(voter, Time::from_nanos(vote.until));
                self.confirm_or_extend_token(cx, position);
            } else {
                // Drop the rejected token, and repeat the claim at once. That draws a token above
                // the voter's `highest`, which was noted above.
                token.withdraw();
                self.expedite_claim(cx, ItemId(id));
            }
        }
    }
}
