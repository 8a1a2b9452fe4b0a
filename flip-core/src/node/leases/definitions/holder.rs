//! The definition that a holder's claim names, and its clearance by the voters.

use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::{NodeLeases, PendingClaim, STOP_POLL_INTERVAL};
use crate::node::membership::Membership;
use crate::rules::lease::{ClaimEpoch, ClaimResponse};
use crate::wire::definitions::{Clearance, DefinitionTerms, DefinitionVote};

impl NodeLeases {
    /// Returns what a claim says of its definition. Without a voter set, a claim cannot
    /// name one.
    pub(in crate::node::leases) fn definition_terms(
        &self,
        cx: &Ctx,
        position: usize,
    ) -> Option<DefinitionTerms> {
        cx.voting.set().and(self.definitions.named.hash(position))?;
        let has_lease = self.lease_deadline(cx, cx.item_index.item(position)) > Some(cx.now);
        self.definitions.named.terms(position, has_lease)
    }

    /// Returns whether this node's claim on an item names a definition that an edit has ended.
    pub(crate) fn claims_ended_definition(&self, cx: &Ctx, at: ItemRef) -> bool {
        let named = self.definitions.named.hash(cx.item_index.at(at));
        named.is_some_and(|hash| cx.definitions.current_hash(cx.item_id(at)) != Some(hash))
    }

    /// Lets an item's claim name its current definition, because nothing else runs here any more.
    /// With `adds_resources`, the voters have to clear that before the item starts.
    pub(crate) fn claim_current_definition(&mut self, cx: &mut Ctx, at: ItemRef, adds_resources: bool) {
        let position = cx.item_index.at(at);
        let Some(hash) = cx.definitions.current_hash(cx.item_id(at)) else { return };
        if self.definitions.named.replace(position, hash, adds_resources, cx.now) {
            self.pending_claims.insert(position, PendingClaim::new(cx.now));
            cx.timers.set_earlier(NodeTimer::Lease, cx.now);
        }
    }

    /// Returns whether an item has its lease only for what it has kept through an edit.
    pub(crate) fn awaits_clearance(&self, cx: &Ctx, at: ItemRef) -> bool {
        cx.voting.set().is_some() && self.definitions.named.is_kept(cx.item_index.at(at))
    }

    /// Returns whether a voter has to get a claim again for the sake of its definition.
    pub(in crate::node::leases) fn lacks_definition_vote(
        &self,
        cx: &Ctx,
        (voter, position): (usize, usize),
    ) -> bool {
        self.definitions.named.lacks_answer_of(position, voter, cx.now) && cx.voting.set().is_some()
    }

    pub(crate) fn on_definition_vote(&mut self, cx: &mut Ctx, voter: usize, vote: &DefinitionVote) {
        let sent = Time::from_nanos(vote.sent);
        if sent < self.grants_count_from {
            return;
        }

        for &Clearance { item, counter, revision, is_cleared } in &vote.items {
            let Some(position) = cx.item_index.find(ItemId(item)) else { continue };
            if self.holder.epoch(position) != Some(ClaimEpoch { session: vote.session, counter }) {
                continue;
            }

            if is_cleared {
                let until = sent + self.holder.length(cx.now);
                self.definitions.named.on_cleared(position, revision, voter, until);
            } else if let Some(pending) = self.pending_claims.get_mut(&position) {
                pending.retry_at = pending.retry_at.min(pending.note_refusal(STOP_POLL_INTERVAL, cx.now));
            }
            // The lease timer counts the votes.
            cx.timers.set_earlier(NodeTimer::Lease, cx.now);
        }
    }

    /// Lets the items start whose kept definitions a quorum has cleared.
    pub(in crate::node::leases) fn count_clearances(&mut self, cx: &mut Ctx) {
        let kept = self.pending_claims.keys().filter(|position| self.definitions.named.is_kept(**position));
        for position in Vec::from_iter(kept.copied()) {
            let named = &self.definitions.named;
            // An older voter cannot object. Beside one, the reports hold the item back as before.
            let has_cleared =
                |voter| named.is_cleared_by(position, voter, cx.now) || cx.voting.set().is_none();
            let Some(epoch) = self.holder.epoch(position).filter(|_| self.holder.is_quorum(has_cleared))
            else {
                continue;
            };

            // A renewal names no definition. The other voters would go on renewing the former one,
            // which a later edit can make current again, so they have to grant the claim anew.
            for voter in Vec::from_iter(self.holder.granted_by(position).filter(|voter| !has_cleared(*voter)))
            {
                self.record_answer(cx, voter, (position, epoch.counter), cx.now, ClaimResponse::Refused);
            }
            self.definitions.named.complete(position);
            cx.changes.step_items.push(cx.item_index.id(position));
        }
    }

    /// Repeats the claims whose former definition a voter still has, because it was down.
    pub(crate) fn claim_missed_definitions(&mut self, cx: &Ctx, members: &Membership, voter: usize) {
        let revised = self.definitions.named.revised().filter(|_| members.view.is_up(voter));
        let missed = revised.filter(|position| self.lacks_definition_vote(cx, (voter, *position)));
        for position in Vec::from_iter(missed) {
            self.pending_claims.entry(position).or_insert(PendingClaim::new(cx.now));
        }
    }
}
