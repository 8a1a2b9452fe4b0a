//! Handles the voters' answers to this node's claims. A voter grants or refuses each item, and the
//! grants of a quorum are a lease.
//!
//! A claim is *pending*, and is repeated, until the voters have granted it. A claim that cannot
//! become a lease is given up, and begins anew after a random pause. This file schedules these
//! attempts, whereas `self.holder` counts the grants and computes until when each lease is valid.
//!
//! A `position` is an item's index in `ItemIndex`. Many leases share one deadline, so that a
//! renewal need not touch each of them (`shared.rs`). A claim that loses a grant is first
//! *detached* from the shared deadline.

use std::time::Duration;

use rand::RngExt;

use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::{NodeLeases, PendingClaim};
use crate::rules::lease::ClaimResponse;
use crate::wire::message::Grant;

impl NodeLeases {
    /// Handles a voter's answer to a claim of this node.
    pub(crate) fn on_grant(&mut self, cx: &mut Ctx, voter: usize, grant: &Grant) {
        let sent = Time::from_nanos(grant.sent);
        // The answer is ignored if it is for an earlier process of this node. It is also ignored if
        // a voter has got another disk since the claim was sent, or an item another time to stop.
        if grant.session != self.holder.session() || sent < self.grants_count_from {
            return;
        }
        self.on_claims_answered(cx, voter, sent);

        for &(id, counter) in &grant.granted {
            let Some(position) = cx.item_index.find(ItemId(id)) else { continue };
            if self.definitions.named.is_outdated(position, sent) {
                continue;
            }
            self.record_answer(cx, voter, (position, counter), sent, ClaimResponse::Granted);
            self.on_item_granted(cx, voter, position);
        }

        for &(id, counter, wait_ms) in &grant.refused {
            let Some(position) = cx.item_index.find(ItemId(id)) else { continue };
            self.record_answer(cx, voter, (position, counter), sent, ClaimResponse::Refused);
            self.on_item_refused(cx, voter, position, Duration::from_millis(wait_ms.into()));
        }
    }

    fn on_item_granted(&mut self, cx: &mut Ctx, voter: usize, position: usize) {
        let id = cx.item_index.id(position);
        self.confirm_or_extend_token(cx, position);

        cx.history.record_claim_response(id, cx.hash_of(voter), None, cx.now);
        cx.counters.leases.got += 1;

        // While the set of voters changes, the new voters may be asked only after a quorum of the
        // former voters has granted the item. If that quorum is there and the lease is not, the
        // claim is sent again at once, to reach the new voters.
        let awaits_new_voters = cx.voting.former.is_some() && self.holder.deadline(position) <= Some(cx.now);
        if awaits_new_voters && self.holder.has_former_quorum(position, cx.now) {
            self.expedite_claim(cx, id);
        }
    }

    /// Schedules the next attempt of a claim that a voter refuses for the time of `wait`.
    fn on_item_refused(&mut self, cx: &mut Ctx, voter: usize, position: usize, wait: Duration) {
        let id = cx.item_index.id(position);
        cx.history.record_claim_response(id, cx.hash_of(voter), Some(wait), cx.now);
        cx.counters.leases.denied += 1;
        if !self.is_claimed(position) {
            return;
        }

        // The next attempt is brought forward to the end of the first refusal, because that voter
        // may grant the item then. But it comes no sooner than `earliest`, which is at most a
        // sixteenth of a lease away, however long this voter refuses.
        let earliest = cx.now + wait.min(self.lease / 16);
        let pending = self.pending_claims.entry(position).or_insert(PendingClaim::new(earliest));
        let refused_until = pending.note_refusal(wait, cx.now);
        // Fast retries keep their pace. They follow a release by the former holder, which may reach
        // the voter at any moment and end the refusal early.
        if pending.fast_retries == 0 {
            pending.retry_at = pending.retry_at.min(refused_until).max(earliest);
        }
        cx.timers.set_earlier(NodeTimer::Lease, pending.retry_at);
    }

    /// Records a voter's answer to the claim with this counter, which was sent at `sent`.
    pub(super) fn record_answer(
        &mut self,
        cx: &mut Ctx,
        voter: usize,
        (position, counter): (usize, u32),
        sent: Time,
        answer: ClaimResponse,
    ) {
        let id = cx.item_index.id(position);
        let is_granted = answer == ClaimResponse::Granted;
        let had_granted = self.holder.has(voter, position);
        if had_granted && !is_granted {
            self.detach(position);
        }
        self.holder.answered(voter, (position, id), counter, sent, answer, cx.now);

        if !self.shared.is_attached(position) {
            // The item may have got its lease, or lost it.
            cx.changes.step_items.push(id);
        } else if is_granted && !had_granted {
            self.shared.regroup(&self.holder, position);
        }

        // `stalled_claims` measures its timeout from the first grant.
        if is_granted && let Some(pending) = self.pending_claims.get_mut(&position) {
            pending.first_granted_at.get_or_insert(cx.now);
        }
    }

    /// Returns the claims that have to begin anew. A claim is *split* if some voters granted it a
    /// while ago, but no quorum, as when two nodes claim the same item and each gets half of the
    /// votes. A claim has *lapsed* if its lease has had a gap. That voids its fencing token.
    pub(crate) fn stalled_claims(&self, now: Time) -> Vec<usize> {
        // The other grants may be on their way.
        let slowest = self.renewals.values().map(|renewal| renewal.round_trip).max().unwrap_or_default();
        let timeout = self.lease / 4 + 2 * slowest;

        let split = self.pending_claims.iter().filter_map(|(&position, pending)| {
            // The first grant is old, the item has no address in this host's kernel, it is still
            // claimed (it has an epoch), and it has no valid lease.
            let is_split = pending.first_granted_at.is_some_and(|since| now.since(since) > timeout)
                && !self.shared.is_attached(position)
                && !self.kernel_lifetimes.contains_key(&position)
                && self.holder.epoch(position).is_some()
                && self.holder.deadline(position).is_none_or(|deadline| deadline <= now);
            is_split.then_some(position)
        });
        let lapsed =
            self.shared.detached().iter().copied().filter(|position| self.tokens[*position].has_lapsed(now));
        split.chain(lapsed).collect()
    }

    /// Gives up claims, and claims the items again after a random pause, so that rivals do not
    /// split the votes again. All items get the same pause, so that they stay in the same
    /// datagrams.
    pub(crate) fn back_off_claims(&mut self, cx: &mut Ctx, items: &[ItemRef]) {
        if items.is_empty() {
            return;
        }

        let retry_at = cx.now + Duration::from_millis(cx.rng.random_range(0..500));
        for &item in items {
            self.release_lease(cx, item);
            self.pending_claims.insert(cx.item_index.at(item), PendingClaim::new(retry_at));
            cx.timers.set_earlier(NodeTimer::Item(item), retry_at);
        }
    }
}
