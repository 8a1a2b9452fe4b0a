//! Sends this node's claims to the voters. The grants of a quorum are a lease. A claim is
//! *pending*, and is repeated with backoff, until all voters have granted it.
//!
//! The lease timer calls `NodeLeases::send_claims`. A voter answers in `grants.rs`, and
//! `claim_answers.rs` handles the answer. A node that is a voter asks itself without a message.
//!
//! - A `position` is an item's index in `ItemIndex`.
//! - A *tick* is a 32nd of the lease's length.
//! - `self.holder` records the items that this node claims, and the grants that it has got. An item
//!   that is not claimed has no epoch.
//! - A claim also proposes a fencing token, on which the voters vote (`tokens.rs`).
//! - Granted claims are not sent again, but extended by *renewals* (`renewals.rs`), which carry
//!   only a checksum of them. A voter that has another checksum gets all claims again (a *resync*).

use rand::RngExt;

use crate::base::id::ItemId;
use crate::base::quorum::majority;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::addresses::{ClaimDatagram, ItemClaim};
use crate::node::leases::{FAST_RETRY_INTERVAL, NodeLeases};
use crate::node::membership::Membership;
use crate::rules::lease::{ClaimDecision, ClaimResponse};
use crate::wire::message::{Claim, Message};
use crate::wire::voters::VoterMessage;

pub(crate) use crate::node::leases::grants::Succession;

/// The pause between two attempts of a claim doubles after this many attempts. It grows from a tick
/// to a quarter of a lease.
const ATTEMPTS_PER_DOUBLING: u32 = 4;
const MAX_DOUBLINGS: u32 = 3;

/// How often a claim is repeated quickly after the former holder has released the item.
const FAST_RETRY_COUNT: u32 = 4;

/// The last claims that this node has sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClaimBatch {
    sent_at: Time,
    /// How many batches before it got no answer from a majority.
    unanswered: u32,
}

impl NodeLeases {
    /// Sends the claims that are due to the voters that have not granted them, and all claims to
    /// voters that disagreed with a renewal.
    pub(crate) fn send_claims(&mut self, cx: &mut Ctx, members: &Membership) {
        let due = self.take_due_claims(cx, members);
        self.propose_token(cx, &due);

        if !self.voters_to_resync.is_empty() {
            let claimed: Vec<_> = self.holder.claimed().collect();
            for voter in std::mem::take(&mut self.voters_to_resync) {
                self.claim_from(cx, members, voter, &claimed);
            }
        }
        if due.is_empty() {
            return;
        }

        for voter in cx.lease_granters() {
            let not_granted: Vec<_> = due
                .iter()
                .copied()
                .filter(|position| {
                    !self.holder.has(voter, *position) || self.tokens[*position].lacks_vote_of(voter, cx.now)
                })
                .collect();
            self.claim_from(cx, members, voter, &not_granted);
        }
        self.slow_down_granted_claims(cx);
    }

    /// Returns the claims that are to be sent now, and schedules their next attempts.
    fn take_due_claims(&mut self, cx: &mut Ctx, members: &Membership) -> Vec<usize> {
        if self.pending_claims.is_empty() {
            return Vec::new();
        }
        if let Some(next) = self.next_claim_batch(cx, members).filter(|next| cx.now < *next) {
            cx.timers.set_earlier(NodeTimer::Lease, next);
            return Vec::new();
        }

        let tick = self.tick_interval();
        // No claim is repeated before its answers can have arrived. So the time until the next
        // attempt is `max(pause, timeout)`, where `pause` is the backoff that is chosen below.
        let timeout = (2 * self.quorum_round_trip(cx)).min(self.lease / 4);
        // All claims get the same jitter, so that they stay in the same datagrams.
        let mut jitter = None;

        let mut due = Vec::new();
        for (position, pending) in &mut self.pending_claims {
            if pending.retry_at > cx.now || self.holder.epoch(*position).is_none() {
                continue;
            }
            due.push(*position);

            let doublings = (pending.attempts / ATTEMPTS_PER_DOUBLING).min(MAX_DOUBLINGS);
            let pause = if pending.fast_retries > 0 {
                pending.fast_retries -= 1;
                FAST_RETRY_INTERVAL
            } else if doublings == 0 {
                tick
            } else {
                let jitter = *jitter.get_or_insert_with(|| cx.rng.random_range(0.75..1.0));
                (tick * 2u32.pow(doublings)).mul_f64(jitter)
            };
            pending.attempts = pending.attempts.saturating_add(1);
            pending.retry_at = cx.now + pause.max(timeout);
        }

        if !due.is_empty() {
            let unanswered =
                if self.has_majority_answered_claims(cx) { 0 } else { self.claim_batch.unanswered + 1 };
            self.claim_batch = ClaimBatch { sent_at: cx.now, unanswered };
        }
        due
    }

    /// Returns the earliest time for the next batch of claims in a large cluster; none in a small
    /// one, which has no such limit. A node waits for one round trip if a majority has answered its
    /// last batch, and otherwise backs off. So voters that fall behind get fewer claims instead of
    /// more.
    pub(crate) fn next_claim_batch(&self, cx: &Ctx, members: &Membership) -> Option<Time> {
        let pause = if self.has_majority_answered_claims(cx) {
            self.quorum_round_trip(cx).max(FAST_RETRY_INTERVAL)
        } else {
            let backoff = 2u32.pow(self.claim_batch.unanswered.min(MAX_DOUBLINGS));
            self.tick_interval() * backoff * members.overload_factor(cx)
        };
        cx.is_large_cluster().then(|| self.claim_batch.sent_at + pause.min(self.lease / 2))
    }

    /// Returns whether a majority of the voters has answered the last claims that it got.
    fn has_majority_answered_claims(&self, cx: &Ctx) -> bool {
        let voters = &cx.config.voters;
        let answered = voters.iter().filter(|voter| {
            **voter == cx.config.me
                || self.renewals.get(*voter).is_none_or(|renewal| renewal.claims_sent_at.is_none())
        });
        answered.count() >= majority(voters.len())
    }

    /// Claims items from a voter, which may be this node.
    pub(crate) fn claim_from(&mut self, cx: &mut Ctx, members: &Membership, voter: usize, items: &[usize]) {
        let mut items: Vec<_> =
            items.iter().copied().filter(|position| self.may_claim_from(cx, voter, *position)).collect();
        // A datagram carries only one token, so claims with the same token have to be adjacent.
        items.sort_by_key(|position| self.tokens[*position].proposed);

        if voter == cx.config.me {
            self.claim_from_self(cx, members, &items);
            // The claims are decided now, so only the votes on their tokens are left.
            items.retain(|position| self.tokens[*position].proposed.is_some());
        }

        let datagrams = self.claim_datagrams(cx, &items);
        if datagrams.is_empty() {
            return;
        }

        let session = self.holder.session();
        let sent = cx.now.as_nanos();
        let lease_ms = self.lease_ms();
        for ClaimDatagram { token, entries } in datagrams {
            let claim = Claim { electorate: cx.voters_hash, session, sent, lease_ms, items: entries };
            if voter == cx.config.me {
                self.vote_on_token(cx, voter, &claim, token);
            } else if let Some((set, disk)) = cx.voting.claim_target(voter) {
                cx.send_to_voter(voter, &VoterMessage::Claim(set, disk, token, claim));
            } else {
                // This is the format of release 0.1.0, which has no tokens.
                cx.send(voter, &Message::Claim(claim));
            }
        }
        self.renewals.entry(voter).or_default().claims_sent_at = Some(cx.now);
    }

    /// Claims items from this node itself, as a voter.
    pub(crate) fn claim_from_self(&mut self, cx: &mut Ctx, members: &Membership, items: &[usize]) {
        let me = cx.config.me;
        if !items.is_empty() {
            // Grants are not stored. After a restart, this node grants nothing until its earlier
            // grants must have ended, so it has to know how long they were.
            self.persist_promise_length(cx, self.lease);
        }

        for position in items {
            let Some(epoch) = self.holder.epoch(*position) else { continue };
            // Leases whose grants do not change share one deadline, so that a renewal need not
            // touch each of them. The grants of this one are about to change, so it gets its own
            // deadline.
            self.detach(*position);

            let id = cx.item_index.id(*position);
            let addresses = self.addresses.ids(cx, *position);
            let claim = ItemClaim { position: *position, claimant: me, epoch, lease: self.lease, addresses };
            let decision = self.decide_claim(cx, members, claim);
            let (answer, retry_after) = match decision {
                ClaimDecision::Granted => (ClaimResponse::Granted, None),
                ClaimDecision::Refused(wait) => (ClaimResponse::Refused, Some(wait)),
                // The claim is outdated, so the refusal names no time for a retry.
                ClaimDecision::Stale => (ClaimResponse::Refused, None),
            };

            cx.history.record_claim_response(id, cx.hash_of(me), retry_after, cx.now);
            self.holder.answered(me, (*position, id), epoch.counter, cx.now, answer, cx.now);
            self.record_first_grant(*position, answer, cx.now);

            if let Some(wait) = retry_after
                && let Some(pending) = self.pending_claims.get_mut(position)
            {
                let refused_until = pending.note_refusal(wait, cx.now);
                // Retry as soon as this node's own refusal ends. If all other voters have granted
                // the claim, no answer of theirs would bring the retry forward.
                pending.retry_at = pending.retry_at.min(refused_until);
                cx.timers.set_earlier(NodeTimer::Lease, pending.retry_at);
            }
            // The item layer has to look at the item again, which may have its lease now.
            cx.changes.step_items.push(id);
        }
    }

    /// Stops sending the claims that all voters have granted. A claim that only a quorum has
    /// granted is repeated every quarter of a lease, and also as soon as a voter's refusal ends.
    /// The missing grant is urgent in a rolling restart: the next voter may stop right after the
    /// previous one has begun to grant again, and the lease then depends on the previous one.
    fn slow_down_granted_claims(&mut self, cx: &Ctx) {
        let voters = cx.voter_rule().counted_granters(&cx.config);
        // Tokens exist only if the servers have agreed on a voter set.
        let has_token =
            |position: usize| cx.voting.set().is_none() || self.tokens[position].confirmed.is_some();
        self.pending_claims.retain(|position, _| {
            let is_complete =
                has_token(*position) && voters.iter().all(|voter| self.holder.has(*voter, *position));
            !is_complete
        });

        for (position, pending) in &mut self.pending_claims {
            let is_leased = has_token(*position)
                && self.holder.deadline(*position).is_some_and(|deadline| deadline > cx.now);
            if !is_leased || pending.retry_at <= cx.now {
                continue;
            }

            let mut retry_at = cx.now + self.lease / 4;
            if let Some(refused_until) = pending.refused_until.filter(|until| *until > cx.now) {
                retry_at = retry_at.min(refused_until);
            }
            pending.retry_at = pending.retry_at.max(retry_at);
        }
    }

    /// Sends a pending claim at once and a few times more, because the former holder released the
    /// item.
    pub(crate) fn expedite_claim(&mut self, cx: &mut Ctx, id: ItemId) {
        let Some(position) = cx.item_index.find(id) else { return };
        if let Some(pending) = self.pending_claims.get_mut(&position) {
            pending.retry_at = cx.now;
            pending.fast_retries = FAST_RETRY_COUNT;
            pending.attempts = 0;
            cx.timers.set(NodeTimer::Lease, cx.now);
        }
    }
}
