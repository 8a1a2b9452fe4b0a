//! Sends this node's claims to the voters. The grants of a quorum are a lease. A claim is
//! *pending*, and is repeated with backoff, until it is a lease that all voters that are up have
//! granted. A *window* limits how many are under way (`window.rs`).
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

use std::time::Duration;

use rand::RngExt;

use crate::base::id::ItemId;
use crate::base::quorum::majority;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::addresses::{ClaimDatagram, ItemClaim};
use crate::node::leases::definitions::ClaimedDefinition;
use crate::node::leases::{FAST_RETRY_INTERVAL, NodeLeases, PendingClaim};
use crate::node::membership::Membership;
use crate::rules::lease::{ClaimDecision, ClaimResponse};
use crate::wire::definitions::DefinitionVote;
use crate::wire::message::{Claim, Message};
use crate::wire::voters::VoterMessage;

pub(crate) use crate::node::leases::grants::{ClaimTerms, Succession};

/// The pause between two attempts of a claim doubles after this many attempts. It grows from a tick
/// to a quarter of a lease.
const ATTEMPTS_PER_DOUBLING: u32 = 4;
const MAX_DOUBLINGS: u32 = 3;

/// How often a claim is repeated quickly after the former holder has released the item.
const FAST_RETRY_COUNT: u32 = 4;

impl NodeLeases {
    /// Sends the claims that are due to the voters that have not granted them, and all claims to
    /// voters that disagreed with a renewal.
    pub(crate) fn send_claims(&mut self, cx: &mut Ctx, members: &Membership) {
        self.count_clearances(cx);
        let due = self.take_due_claims(cx);
        self.propose_token(cx, &due);

        if !self.voters_to_resync.is_empty() {
            let claimed: Vec<_> = self.shared.claims().collect();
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
                    !self.holder.has(voter, *position)
                        || self.tokens[*position].lacks_vote_of(voter, cx.now)
                        || self.lacks_definition_vote(cx, (voter, *position))
                })
                .collect();
            self.claim_from(cx, members, voter, &not_granted);
        }

        let mut up_voters = cx.lease_granters();
        up_voters.retain(|voter| *voter == cx.config.me || members.view.is_up(*voter));
        for position in &due {
            self.complete_or_slow_down(cx, &up_voters, *position);
        }

        // A batch that only a minority has got waits for no answer.
        if !self.has_majority_answered_claims(cx) {
            self.claim_window.on_sent(due.len(), self.claim_timeout(cx).max(self.tick_interval()), cx.now);
        }
    }

    /// Returns how long the answers to a claim can take.
    fn claim_timeout(&self, cx: &Ctx) -> Duration {
        (2 * self.quorum_round_trip(cx)).min(self.lease / 4)
    }

    /// Returns the claims that are to be sent now, and schedules their next attempts.
    fn take_due_claims(&mut self, cx: &mut Ctx) -> Vec<usize> {
        let room = self.claim_window.room(cx.now);
        let (earlier, later) = (..self.next_claim, self.next_claim..);
        let in_turn = self.pending_claims.range(later).chain(self.pending_claims.range(earlier));
        let due = in_turn.filter(|(position, claim)| claim.retry_at <= cx.now && self.is_claimed(**position));
        let due: Vec<_> = due.map(|(position, _)| *position).take(room).collect();
        let Some(last) = due.last() else { return due };
        self.next_claim = if due.len() == room { last + 1 } else { 0 };

        let tick = self.tick_interval();
        // No claim is repeated before its answers can have arrived. So the time until the next
        // attempt is `max(pause, timeout)`, where `pause` is the backoff that is chosen below.
        let timeout = self.claim_timeout(cx);
        // All claims get the same jitter, so that they stay in the same datagrams.
        let mut jitter = None;

        for position in &due {
            let Some(pending) = self.pending_claims.get_mut(position) else { continue };
            self.shared.insert(*position);

            let doublings = (pending.attempts / ATTEMPTS_PER_DOUBLING).min(MAX_DOUBLINGS);
            // The attempt at the end of a refusal should succeed, so its loss must not cost long.
            let has_refusal_ended = pending.refused_until.take_if(|until| *until <= cx.now).is_some();
            let pause = if pending.fast_retries > 0 {
                pending.fast_retries -= 1;
                FAST_RETRY_INTERVAL
            } else if doublings == 0 || has_refusal_ended {
                tick
            } else {
                let jitter = *jitter.get_or_insert_with(|| cx.rng.random_range(0.75..1.0));
                (tick * 2u32.pow(doublings)).mul_f64(jitter)
            };
            pending.attempts = pending.attempts.saturating_add(1);
            pending.retry_at = cx.now + pause.max(timeout);
        }
        due
    }

    /// Returns when the next claims are to be sent; none if there are none.
    pub(crate) fn next_claims_at(&self, now: Time) -> Option<Time> {
        // A claim that was given up has no epoch, and its item's timer makes the next one.
        let sendable = self
            .pending_claims
            .iter()
            .filter(|(position, claim)| claim.retry_at > now || self.is_claimed(**position));
        let mut next = None;
        for (_, claim) in sendable {
            next = Some(next.map_or(claim.retry_at, |next: Time| next.min(claim.retry_at)));
            if claim.retry_at <= now {
                break;
            }
        }

        // Other inputs come between two batches.
        Some(next?.max(self.claim_window.full_until().unwrap_or(now)).max(now + Duration::from_micros(1)))
    }

    /// Notes that a voter has answered claims that were sent at `sent`.
    pub(super) fn on_claims_answered(&mut self, cx: &mut Ctx, voter: usize, sent: Time) {
        self.note_round_trip(voter, sent, cx.now);
        self.renewals.entry(voter).or_default().claims_sent_at.take_if(|last| *last <= sent);
        if !self.has_majority_answered_claims(cx) {
            return;
        }

        if self.claim_window.full_until().is_some() {
            cx.timers.set_earlier(NodeTimer::Lease, cx.now);
        }
        self.claim_window.on_answered(self.is_majority_late(cx));
    }

    /// Returns whether the voters' answers take so much of a lease that renewals may be at risk.
    pub(super) fn is_majority_late(&self, cx: &Ctx) -> bool {
        self.quorum_round_trip(cx) > self.lease / 8
    }

    /// Makes the claims pending that a voter lacks because it was down, or is new.
    pub(crate) fn claim_missing_grants(&mut self, cx: &Ctx, members: &Membership, voter: usize) {
        // Pending claims go to that voter anyway.
        let lacks_some = self.holder.granted_count(voter) + self.pending_claims.len() < self.holder.count();
        let is_up = voter == cx.config.me || members.view.is_up(voter);
        if !lacks_some || !is_up {
            return;
        }

        for position in self.holder.claimed().filter(|position| !self.holder.has(voter, *position)) {
            self.pending_claims.entry(position).or_insert(PendingClaim::new(cx.now));
        }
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

        let datagrams = self.claim_datagrams(cx, &items, cx.voting.set().is_some());
        if datagrams.is_empty() {
            return;
        }

        let session = self.holder.session();
        let sent = cx.now.as_nanos();
        let lease_ms = self.lease_ms();
        for ClaimDatagram { token, stop, entries, definitions } in datagrams {
            let claim = Claim { electorate: cx.voters_hash, session, sent, lease_ms, items: entries };
            if voter == cx.config.me {
                self.vote_on_token(cx, voter, &claim, token);
            } else if let Some((set, disk)) = cx.voting.claim_target(voter) {
                let message = match stop {
                    _ if !definitions.is_empty() => {
                        VoterMessage::ClaimWithDefinitions(set, disk, token, claim, stop, definitions)
                    }
                    Some(stop) => VoterMessage::ClaimWithStop(set, disk, token, claim, stop),
                    None => VoterMessage::Claim(set, disk, token, claim),
                };
                cx.send_to_voter(voter, &message);
            } else {
                // A node without a catalog has no voter set, and no tokens.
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

        let mut clearances = Vec::new();
        for position in items {
            let Some(epoch) = self.holder.epoch(*position) else { continue };
            let id = cx.item_index.id(*position);
            let addresses = self.addresses.ids(cx, *position);
            let (stop, sent) = (self.stop_terms(cx, *position), cx.now);
            let terms = self.definition_terms(cx, *position);
            let claim = ItemClaim {
                position: *position,
                claimant: me,
                epoch,
                lease: self.lease,
                stop,
                sent,
                addresses,
                definition: terms.map(|terms| ClaimedDefinition { terms, is_of_other_file: false }),
            };
            let decision = self.decide_claim(cx, members, claim, &mut clearances);
            let (answer, retry_after) = match decision {
                ClaimDecision::Granted => (ClaimResponse::Granted, None),
                ClaimDecision::Refused(wait) => (ClaimResponse::Refused, Some(wait)),
                // The claim is outdated, so the refusal names no time for a retry.
                ClaimDecision::Stale => (ClaimResponse::Refused, None),
            };

            cx.history.record_claim_response(id, cx.hash_of(me), retry_after, cx.now);
            self.record_answer(cx, me, (*position, epoch.counter), cx.now, answer);

            if let Some(wait) = retry_after
                && let Some(pending) = self.pending_claims.get_mut(position)
            {
                let refused_until = pending.note_refusal(wait, cx.now);
                // Retry as soon as this node's own refusal ends. If all other voters have granted
                // the claim, no answer of theirs would bring the retry forward.
                pending.retry_at = pending.retry_at.min(refused_until);
                cx.timers.set_earlier(NodeTimer::Lease, pending.retry_at);
            }
        }

        let vote =
            DefinitionVote { session: self.holder.session(), sent: cx.now.as_nanos(), items: clearances };
        self.on_definition_vote(cx, me, &vote);
    }

    /// Stops sending a lease's claim if all of `voters` have granted it. Otherwise it is
    /// repeated every quarter of a lease, and also as soon as a voter's refusal ends. The missing
    /// grant is urgent in a rolling restart: the next voter may stop right after the previous one
    /// has begun to grant again, and the lease then depends on the previous one.
    ///
    /// Fast retries keep their pace. The quorum may include the former holder, which is about to
    /// stop, while another voter has got the claim before that server's release.
    fn complete_or_slow_down(&mut self, cx: &Ctx, voters: &[usize], position: usize) {
        let is_leased = self.has_token(cx, position) && self.holder.deadline(position) > Some(cx.now);
        if !is_leased {
            return;
        }

        let has_answered =
            |voter| self.holder.has(voter, position) && !self.lacks_definition_vote(cx, (voter, position));
        if voters.iter().copied().all(has_answered)
            && !self.awaits_clearance(cx, cx.item_index.item(position))
        {
            self.pending_claims.remove(&position);
        } else if let Some(pending) = self.pending_claims.get_mut(&position)
            && pending.fast_retries == 0
        {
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
