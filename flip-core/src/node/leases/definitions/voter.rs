//! A voter's decision about the definition that a claim names.

use crate::base::id::ItemId;
use crate::base::time::Time;
use crate::node::channel::ctx::Ctx;
use crate::node::leases::addresses::ItemClaim;
use crate::node::leases::{NodeLeases, STOP_POLL_INTERVAL};
use crate::rules::lease::ClaimDecision;
use crate::rules::lease::definitions::PromisedDefinition;
use crate::wire::definitions::{Clearance, DefinitionStage, DefinitionTerms};

/// The definition of a claim, as a voter sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClaimedDefinition {
    pub(crate) terms: DefinitionTerms,
    /// As [`PromisedDefinition::is_of_other_file`].
    pub(crate) is_of_other_file: bool,
}

/// The promise that a voter makes if it grants a claim.
pub(in crate::node::leases) struct Admission {
    promise: PromisedDefinition,
    is_cleared: bool,
    /// True if it takes the place of an unreleased promise for an ended definition.
    follows_silent_holder: bool,
}

impl NodeLeases {
    /// Decides whether the definition of a claim may be promised.
    pub(in crate::node::leases) fn admit_definition(
        &self,
        cx: &Ctx,
        claim: &ItemClaim,
        ClaimedDefinition { terms, is_of_other_file }: ClaimedDefinition,
    ) -> Result<Admission, ClaimDecision> {
        let id = cx.item_index.id(claim.position);
        let known = self.definitions.promised.get(id).filter(|known| known.epoch == claim.epoch).copied();
        if known.is_some_and(|known| known.revision > terms.revision) {
            return Err(ClaimDecision::Stale);
        }

        let DefinitionTerms { hash, revision, stage } = terms;
        let mut promise =
            PromisedDefinition { epoch: claim.epoch, hash, revision, allows_start: false, is_of_other_file };
        let is_current = cx.definitions.current_hash(id) == Some(hash);
        if is_of_other_file && !is_current {
            return Ok(Admission { promise, is_cleared: true, follows_silent_holder: false });
        }

        // A promise that lasts is extended in any case, also for less than it has named before.
        let continued = self.live_definition(cx, id, cx.now).and(known);
        if continued.is_none() {
            let is_in_the_way = |other| self.live_definition(cx, other, cx.now).is_some();
            let mut conflicts = self.definitions.promised.conflicts(&cx.definitions, id, (hash, false));
            if conflicts.any(is_in_the_way) || self.may_earlier_run_have_other(cx, claim, hash) {
                return Err(ClaimDecision::Refused(STOP_POLL_INTERVAL));
            }
        }

        let may_start = stage != DefinitionStage::Held && is_current && self.allows_start(cx, id);
        let had_start = continued.is_some_and(|known| known.hash == hash && known.allows_start);
        if stage == DefinitionStage::Wanted && !may_start && continued.is_none() {
            return Err(ClaimDecision::Refused(STOP_POLL_INTERVAL));
        }

        promise.allows_start = may_start || had_start;
        Ok(Admission {
            promise,
            is_cleared: promise.allows_start || stage == DefinitionStage::Held,
            follows_silent_holder: known.is_none() && self.has_unreleased_ended_definition(cx, id),
        })
    }

    /// Records the definition of a claim that was granted. Returns the answer for the claimant, if it
    /// needs one.
    pub(in crate::node::leases) fn promise_definition(
        &mut self,
        cx: &mut Ctx,
        id: ItemId,
        Admission { promise, is_cleared, follows_silent_holder }: Admission,
    ) -> Option<Clearance> {
        // A renewal would revive a conflicting promise that has expired.
        let terms = (promise.hash, promise.allows_start);
        for other in Vec::from_iter(self.definitions.promised.conflicts(&cx.definitions, id, terms)) {
            if self.live_definition(cx, other, cx.now).is_none() {
                self.forget_expired_promise(cx, other);
            }
        }

        self.definitions.promised.insert(&cx.definitions, id, promise);
        self.definitions.unreleased.extend(follows_silent_holder.then_some(id));

        let may_still_run =
            self.definitions.unclean.contains(&id) || self.definitions.unreleased.contains(&id);
        if cx.definitions.current_hash(id) == Some(promise.hash) && !may_still_run {
            cx.definitions.forget_ended(id);
        }

        let PromisedDefinition { epoch, revision, .. } = promise;
        (revision > 0).then_some(Clearance { item: id.0, counter: epoch.counter, revision, is_cleared })
    }

    pub(in crate::node::leases) fn forget_expired_promise(&mut self, cx: &Ctx, id: ItemId) {
        if self.has_unreleased_ended_definition(cx, id) {
            self.definitions.unreleased.insert(id);
        }
        self.definitions.promised.remove(id);
        if let Some(position) = cx.item_index.find(id).filter(|at| !self.is_promised(*at, cx.now)) {
            self.voter.forget(position, id);
        }
    }

    fn has_unreleased_ended_definition(&self, cx: &Ctx, id: ItemId) -> bool {
        let epoch = cx.item_index.find(id).and_then(|position| self.voter.promised_epoch(position));
        let promised = self.definitions.promised.get(id);
        promised.is_some_and(|it| Some(it.epoch) == epoch && cx.definitions.current_hash(id) != Some(it.hash))
    }

    /// Returns whether nothing that this voter knows of keeps an item's current definition from
    /// starting.
    fn allows_start(&self, cx: &Ctx, id: ItemId) -> bool {
        !self.definitions.unclean.contains(&id)
            && self.former_item_in_the_way(cx, id, cx.now).is_none()
            && self.wait_for_forgotten_definitions(cx, id, cx.now).is_zero()
    }

    /// Returns another item that has to stop before the current definition of this one may start.
    pub(crate) fn former_item_in_the_way(&self, cx: &Ctx, id: ItemId, now: Time) -> Option<ItemId> {
        let (history, hash) = (&cx.definitions, cx.definitions.current_hash(id)?);
        let promised = self.definitions.promised.conflicts(history, id, (hash, true));
        let promised = promised.filter(|other| self.live_definition(cx, *other, now).is_some());

        let unclean = self.definitions.unclean.iter().copied();
        promised.chain(unclean.filter(|other| *other != id && history.has_ended_before(*other, id))).next()
    }

    /// Returns whether this voter has promised the current definition of an item to a server.
    pub(crate) fn has_promised_current_definition(&self, cx: &Ctx, id: ItemId, server: usize) -> bool {
        let holder = cx.item_index.find(id).and_then(|position| self.voter.promised_to(position, cx.now));
        let promised = self.live_definition(cx, id, cx.now);
        holder == Some(server)
            && promised.is_some_and(|promised| cx.definitions.current_hash(id) == Some(promised.hash))
    }

    /// A restarted daemon inherits its promises. But it knows only the new definition, so it cannot
    /// say that the old one has stopped.
    fn may_earlier_run_have_other(&self, cx: &Ctx, claim: &ItemClaim, hash: u64) -> bool {
        let promised = self.live_definition(cx, cx.item_index.id(claim.position), cx.now);
        promised.is_some_and(|it| it.epoch.session != claim.epoch.session && it.hash != hash)
    }

    /// Returns the definition of an item's promise, unless that has ended.
    fn live_definition(&self, cx: &Ctx, id: ItemId, now: Time) -> Option<&PromisedDefinition> {
        let (promised, position) = self.definitions.promised.get(id).zip(cx.item_index.find(id))?;
        let is_live = !self.voter.promised_or_orphaned_for((position, id), now).is_zero();
        // A promise to a removed server has lost its epoch.
        let is_same = self.voter.promised_epoch(position).is_none_or(|epoch| epoch == promised.epoch);
        (is_live && is_same).then_some(promised)
    }
}
