//! The time that an item has to stop when its lease is lost (`stop_timeout`, rule R15).
//!
//! A claim names that time, and each voter keeps its promise that much longer than the lease. A
//! release ends the promise as usual, so only the successor of a silent holder waits.
//!
//! - A *voter* that has forgotten such promises refuses the item for that much longer than its
//!   quarantine, but not to a server that holds it already. Such a holder also ends the wait: it
//!   shows that all earlier ones have stopped.
//! - A *holder* whose config changes the time claims the item again. It relies on a longer time
//!   only when its lease comes from those new claims.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::id::{ItemId, ItemRef};
use crate::base::sorted_map::SortedMap;
use crate::base::time::{Time, millis};
use crate::config::{Config, ItemProperty};
use crate::interface::StateWrite;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::addresses::ItemClaim;
use crate::node::leases::definitions::ClaimedDefinition;
use crate::node::leases::{NodeLeases, PendingClaim, STOP_POLL_INTERVAL};
use crate::rules::lease::{
    LeaseTerm, LongestPromise, MAX_STOP_PERIOD, promise_duration, quarantine_duration, stop_period,
};
use crate::wire::definitions::DefinitionStage;
use crate::wire::voters::StopTerms;

pub(super) struct StopTimes {
    /// By position, the times of this node's claims. A claim that has never had one has no entry.
    claimed: SortedMap<usize, ClaimedStop>,
    /// The longest lease with its time to stop that this voter may have promised.
    longest_promise: LongestPromise,
    /// When the promises with such a time end that this voter has forgotten.
    forgotten_until: Time,
    /// The items of which no forgotten holder can be left: this voter has since granted them to their
    /// present holders, or they are new. The hash is that of the definition that it has granted.
    met_holders: SortedMap<ItemId, Option<u64>>,
    longest_in_config: Duration,
    /// The items that this voter grants to no new holder, because another item has to stop first.
    withheld: BTreeSet<ItemId>,
}

#[derive(Clone, Copy, Default)]
struct ClaimedStop {
    /// The time that claims name now.
    named: Option<Duration>,
    /// True if they add the time for a reset (R17).
    needs_watchdog: bool,
    /// The time for a lease that ends by `changed_until`, and may come from earlier claims.
    before: Option<Duration>,
    changed_until: Time,
}

impl StopTimes {
    pub(super) fn new(config: &Config, now: Time) -> Self {
        Self {
            claimed: SortedMap::new(),
            longest_promise: LongestPromise::new(Duration::ZERO, now),
            forgotten_until: Time::ZERO,
            met_holders: SortedMap::new(),
            longest_in_config: config.longest_stop_period(),
            withheld: BTreeSet::new(),
        }
    }

    /// Returns the time on which a lease that ends at `until` can rely.
    pub(super) fn of_lease(&self, position: usize, until: Time) -> Option<Duration> {
        let claimed = self.claimed.get(&position)?;
        if until > claimed.changed_until { claimed.named } else { claimed.before.min(claimed.named) }
    }

    pub(super) fn on_claim_begun(&mut self, cx: &Ctx, position: usize) {
        let wanted = ClaimedStop::wanted(cx, position);
        if wanted.named.is_some() {
            self.claimed.insert(position, wanted);
        }
    }

    pub(super) fn on_claim_ended(&mut self, position: usize) {
        self.claimed.remove(&position);
    }

    pub(super) fn on_granted_to_holder(&mut self, cx: &mut Ctx, id: ItemId) {
        let hash = cx.definitions.current_hash(id);
        if self.met_holders.insert(id, hash) != Some(hash) {
            cx.definitions.end_promises_before(id);
        }
    }

    fn has_met_definition(&self, cx: &Ctx, id: ItemId) -> bool {
        self.met_holders.get(&id) == Some(&cx.definitions.current_hash(id))
    }

    /// Returns the longest lease with its time to stop that this voter may have promised.
    pub(super) const fn longest_promised(&self) -> Duration {
        self.longest_promise.lease()
    }

    pub(super) fn promises_end(&self) -> Time {
        if self.longest_promised().is_zero() { Time::ZERO } else { self.longest_promise.end() }
    }

    /// Records that the present promises bind no voter from now on.
    pub(super) fn forget_promises(&mut self, now: Time) {
        self.met_holders.clear();
        if !self.longest_promised().is_zero() {
            self.forgotten_until =
                self.forgotten_until.max(now + quarantine_duration(self.longest_promised()));
        }
    }
}

impl ClaimedStop {
    /// Without a voter set, a claim cannot name a time.
    fn wanted(cx: &Ctx, position: usize) -> Self {
        let item = cx.config.item_at(cx.item_index.item(position));
        let named = cx.voting.set().and(item.stop_timeout);
        Self { named, needs_watchdog: item.needs_watchdog && named.is_some(), ..Self::default() }
    }
}

impl StopTerms {
    pub(super) fn timeout(self) -> Duration {
        Duration::from_millis(self.timeout_ms.into()).min(MAX_STOP_PERIOD)
    }
}

/// The holder's side.
impl NodeLeases {
    pub(super) fn stop_terms(&self, cx: &Ctx, position: usize) -> Option<StopTerms> {
        let claimed = self.stops.claimed.get(&position)?;
        let timeout = stop_period(claimed.named?, claimed.needs_watchdog);
        let deadline = self.lease_deadline(cx, cx.item_index.item(position));
        let timeout_ms = u32::try_from(millis(timeout)).unwrap_or(u32::MAX);
        Some(StopTerms { timeout_ms, is_held: deadline > Some(cx.now) })
    }

    /// Returns the last lease of a claimed item that has a time to stop, even if it has ended.
    pub(crate) fn last_term_with_stop(&self, cx: &Ctx, at: ItemRef) -> Option<LeaseTerm> {
        let position = cx.item_index.at(at);
        if !self.stops.claimed.contains_key(&position) {
            return None;
        }

        // After a gap, further grants do not revive the lease. A refusal by a voter that has
        // restarted ends it early, but does not shorten what was promised.
        let mut until = self.held_until(position)?;
        if cx.now < until
            && let Some(deadline) = self.holder.deadline(position)
        {
            until = until.max(deadline);
        }

        let stop = Some(self.stops.of_lease(position, until)?);
        Some(LeaseTerm { until, length: self.holder.length(cx.now), stop })
    }

    /// Follows a change of the config or of the voters.
    pub(crate) fn update_stop_times(&mut self, cx: &mut Ctx) {
        self.stops.longest_in_config = cx.config.longest_stop_period();
        // An item stays in the config while it is promised, except by an earlier run.
        let StopTimes { forgotten_until, met_holders, .. } = &mut self.stops;
        let is_gone = |id| cx.item_index.find(id).is_none();
        let is_nothing_forgotten = cx.now >= *forgotten_until;
        cx.definitions
            .end_promises(|id| is_gone(id) && (is_nothing_forgotten || met_holders.contains_key(&id)));
        met_holders.retain(|id, _| !is_gone(*id));

        let timed = cx.config.items_with(ItemProperty::TimedStop).map(|at| cx.item_index.at(at));
        let mut changed: Vec<_> = timed.chain(self.stops.claimed.keys().copied()).collect();
        changed.retain(|position| {
            let claimed = self.stops.claimed.get(position).copied().unwrap_or_default();
            let wanted = ClaimedStop::wanted(cx, *position);
            // A stop that has begun for a lost lease keeps its time.
            let is_lost = claimed.named.is_some()
                && self.held_until(*position).is_some()
                && !self.lease_allows_holding(cx, cx.item_index.item(*position), cx.now);
            self.is_claimed(*position)
                && !is_lost
                && (claimed.named, claimed.needs_watchdog) != (wanted.named, wanted.needs_watchdog)
        });
        if changed.is_empty() {
            return;
        }

        self.claim_all_again(cx);
        changed.sort_unstable();
        changed.dedup();
        for position in changed {
            let changed_until =
                self.holder.deadline(position).max(self.held_until(position)).unwrap_or_default();
            let before = self.stops.of_lease(position, changed_until);
            self.stops
                .claimed
                .insert(position, ClaimedStop { before, changed_until, ..ClaimedStop::wanted(cx, position) });
        }
    }

    /// Lets the leases last until their present deadlines, and beyond that only by new grants. A
    /// renewal cannot do that for single items, because it extends all promises of a voter.
    fn claim_all_again(&mut self, cx: &mut Ctx) {
        self.detach_all();
        self.holder.keep_deadlines();
        for voter in cx.lease_granters() {
            self.holder.forget_grants(voter);
        }
        // A claim with the former time may have left at this very moment.
        self.grants_count_from = cx.now + Duration::from_nanos(1);

        for position in self.holder.claimed() {
            self.pending_claims.insert(position, PendingClaim::new(self.grants_count_from));
        }
        cx.timers.set_earlier(NodeTimer::Lease, self.grants_count_from);
    }
}

/// The voter's side.
impl NodeLeases {
    /// Restores the last [`StateWrite::LongestStop`].
    pub(crate) fn set_longest_stop(&mut self, cx: &Ctx, length: Duration) {
        self.stops.longest_promise = LongestPromise::new(length, cx.now);
        self.stops.forget_promises(cx.now);
    }

    /// Stores how long this voter's promises for `lease` may last with their time to stop.
    pub(super) fn persist_longest_stop(&mut self, cx: &mut Ctx, lease: Duration) {
        let length = self.voter.longest_stop().map(|stop| lease + stop).unwrap_or_default();
        if (length, self.stops.longest_promised()) != Default::default()
            && let Some(longest) = self.stops.longest_promise.promise(length, cx.now)
        {
            cx.emit(StateWrite::LongestStop(longest));
        }
    }

    /// Returns when the promises of this server's earlier runs have ended, with their time to stop.
    pub(crate) fn forgotten_promises_end(&self) -> Time {
        // The disk may be lost, or older than the config.
        let by_config = self.quarantine_end() + promise_duration(self.stops.longest_in_config);
        by_config.max(self.stops.forgotten_until)
    }

    /// Follows an edit that has added an item. No earlier run of this voter has promised it, unless
    /// the voter is only catching up, as after a restore of its disk.
    pub(super) fn on_item_added(&mut self, cx: &Ctx, id: ItemId) {
        if self.is_config_confirmed && cx.now >= self.first_grant_at() {
            self.stops.met_holders.insert(id, None);
        }
    }

    /// Sets the items that have to wait for the stop of another one by its reports (R16).
    pub(crate) fn withhold(&mut self, items: BTreeSet<ItemId>) {
        self.stops.withheld = items;
    }

    /// Returns for how long a claimant has to wait for a stop that no promise for its item covers.
    pub(super) fn wait_for_stops(&self, cx: &Ctx, claim: &ItemClaim) -> Duration {
        if claim.is_held() || self.voter.promised_to(claim.position, cx.now) == Some(claim.claimant) {
            return Duration::ZERO;
        }
        if self.stops.withheld.contains(&cx.item_index.id(claim.position)) {
            return STOP_POLL_INTERVAL;
        }

        let at = cx.item_index.item(claim.position);
        let stop = claim.stop.map(|terms| terms.timeout().max(cx.config.item_at(at).stop_period()));
        self.wait_for_forgotten(cx, cx.item_index.id(claim.position), stop, cx.now)
    }

    /// Returns for how long this voter refuses an item to a new holder, because it may have
    /// forgotten a promise. The grants and the status both ask this.
    pub(crate) fn wait_for_new_holder(&self, cx: &Ctx, at: ItemRef, now: Time) -> Duration {
        let item = cx.config.item_at(at);
        let stop = item.stop_timeout.map(|_| item.stop_period());
        self.wait_for_forgotten(cx, item.id, stop, now).max(self.voter.nothing_new_until().since(now))
    }

    /// Returns how long it takes until enough of these `voters` grant an item that a silent
    /// `holder` has had. A voter that has not refused this node is taken to have this node's own
    /// promise.
    pub(crate) fn wait_for_silent_holder(
        &self,
        cx: &Ctx,
        at: ItemRef,
        holder: usize,
        voters: &[usize],
        now: Time,
    ) -> Duration {
        let own = self.voter.promise_left(cx.item_index.at(at), holder, now);
        let refusal = |voter: &usize| cx.history.refused_for(cx.item_id(at), cx.hash_of(*voter), now);
        let mut waits: Vec<_> = voters.iter().map(|voter| refusal(voter).unwrap_or(own)).collect();

        waits.sort_unstable();
        waits.get(self.holder.needed().saturating_sub(1)).copied().unwrap_or_default()
    }

    /// Returns whether [`Self::wait_for_new_holder`] can be more than zero for any item.
    pub(crate) fn may_have_forgotten_promises(&self, now: Time) -> bool {
        let by_config = self.first_grant_at() + promise_duration(self.stops.longest_in_config);
        now < by_config.max(self.stops.forgotten_until)
    }

    /// Returns for how long a holder that this voter has forgotten may still be stopping an item, or
    /// an ended definition that is in its way. `stop` is the item's time for that.
    fn wait_for_forgotten(&self, cx: &Ctx, id: ItemId, stop: Option<Duration>, now: Time) -> Duration {
        // The quarantine counts alone at first, because the item may have a holder by its end.
        let quarantine = self.quarantine_remaining(now);
        if !quarantine.is_zero() {
            return quarantine;
        }

        let for_others = self.wait_for_forgotten_definitions(cx, id, now);
        if self.voter.skips_quarantine() || self.stops.met_holders.contains_key(&id) {
            return for_others;
        }

        // The disk may be lost, or older than the config.
        let own =
            stop.map(|stop| (self.first_grant_at() + promise_duration(stop)).max(self.stops.forgotten_until));
        own.unwrap_or_default().since(now).max(for_others)
    }

    /// Returns for how long an ended definition that is in the way of an item may still be stopping,
    /// under a promise that this voter has forgotten.
    pub(super) fn wait_for_forgotten_definitions(&self, cx: &Ctx, id: ItemId, now: Time) -> Duration {
        let wait = self.stops.forgotten_until.since(now);
        if wait.is_zero() || self.voter.skips_quarantine() || self.stops.has_met_definition(cx, id) {
            return Duration::ZERO;
        }

        let is_in_the_way = |other| {
            !self.stops.met_holders.contains_key(&other) && cx.definitions.has_ended_before(other, id)
        };
        if cx.definitions.possibly_promised().any(is_in_the_way) { wait } else { Duration::ZERO }
    }

    /// Returns whether a claim shows that all earlier holders of its item's current definition have
    /// stopped.
    pub(super) fn is_by_present_holder(cx: &Ctx, claim: &ItemClaim) -> bool {
        let id = cx.item_index.id(claim.position);
        match claim.definition {
            Some(ClaimedDefinition { terms, is_of_other_file }) => {
                let is_current = is_of_other_file || cx.definitions.current_hash(id) == Some(terms.hash);
                terms.stage == DefinitionStage::Held && is_current
            }
            // The claim does not say what its holder runs.
            None => claim.is_held() && !cx.definitions.has_ended_definition(id),
        }
    }
}
