//! Items that an operator has stopped (`flip item stop`, rule R18).
//!
//! A voter gives a stopped item no new holder, and renews the lease of the present one. So once it
//! has no promise for the item, it makes none. Each server asks the voters until a quorum says so.
//! Then no holder is left, whatever gossip knows.

#[cfg(test)]
mod tests;

use std::time::Duration;

use crate::base::id::{ItemId, ItemRef, ServerHash};
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::{IsolationPolicy, ItemMode};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::addresses::ItemClaim;
use crate::node::leases::{NodeLeases, STOP_POLL_INTERVAL};
use crate::node::membership::Membership;
use crate::wire::definitions::StoppedItems;
use crate::wire::voters::VoterMessage;

/// An answer counts for a lease, and at least for this long. A voter that restarts forgets its
/// answer, but then grants nothing for longer.
const MIN_ANSWER_TTL: Duration = Duration::from_secs(1);

/// The stopped items that need a lease.
#[derive(Default)]
pub(super) struct StopChecks(SortedMap<ItemId, StopCheck>);

enum StopCheck {
    /// The voters that have no promise, each with the time of the question. Earlier questions than
    /// `since` may be about an earlier stop.
    Asking {
        since: Time,
        answers: SortedMap<ServerHash, Time>,
    },
    Confirmed,
}

/// The voter's side.
impl NodeLeases {
    /// Returns whether a claim is refused because its item is stopped.
    pub(super) fn is_refused_for_stop(&self, cx: &Ctx, claim: &ItemClaim) -> bool {
        let at = cx.item_index.item(claim.position);
        if cx.config.item_at(at).mode != ItemMode::Stopped {
            return false;
        }

        let is_promised = self.is_promised(claim.position, cx.now)
            && self.voter.promised_epoch(claim.position) == Some(claim.epoch);
        let may_have_forgotten = claim.is_held() && !self.wait_for_new_holder(cx, at, cx.now).is_zero();
        !is_promised && !may_have_forgotten
    }

    /// Returns those of the items that this voter has promised to nobody, and will promise to
    /// nobody.
    pub(crate) fn answer_stop_question(&mut self, cx: &Ctx, mut question: StoppedItems) -> StoppedItems {
        question.items.truncate(limits::CLAIMS_PER_DATAGRAM);
        question.items.retain(|id| {
            let (id, now) = (ItemId(*id), cx.now);
            cx.find_item(id).is_some_and(|at| {
                cx.config.item_at(at).mode == ItemMode::Stopped
                    && self.voter.promised_or_orphaned_for((cx.item_index.at(at), id), now).is_zero()
                    && self.wait_for_new_holder(cx, at, now).is_zero()
                    && !self.definitions.unclean.contains(&id)
            })
        });

        // A renewal would revive a promise that has expired.
        for id in &question.items {
            self.forget_expired_promise(cx, ItemId(*id));
        }
        question
    }
}

/// The asker's side.
impl NodeLeases {
    /// Follows a change of the config.
    pub(crate) fn update_stop_checks(&mut self, cx: &mut Ctx) {
        let mut former = std::mem::take(&mut self.stop_checks.0);
        for (at, mode) in cx.config.item_modes() {
            if mode == ItemMode::Stopped && cx.isolation_policy(at) == IsolationPolicy::Drop {
                let check = former.remove(&cx.item_id(at)).unwrap_or_else(|| StopCheck::new(cx.now));
                self.stop_checks.0.insert(cx.item_id(at), check);
            }
        }
        if self.stop_checks.open().next().is_some() {
            cx.timers.set_earlier(NodeTimer::StopChecks, cx.now);
        }
    }

    /// Asks anew for an item that an operator stops again. This node may have missed a start.
    pub(crate) fn repeat_stop_check(&mut self, cx: &mut Ctx, at: ItemRef) {
        self.stop_checks.0.remove(&cx.item_id(at));
        self.update_stop_checks(cx);
    }

    /// Returns whether an item is stopped, but a server may still have its lease.
    pub(crate) fn is_stop_unconfirmed(&self, id: ItemId) -> bool {
        matches!(self.stop_checks.0.get(&id), Some(StopCheck::Asking { .. }))
    }

    /// Handles the timer `StopChecks`.
    pub(crate) fn ask_for_stops(&mut self, cx: &mut Ctx, members: &Membership) {
        let open: Vec<_> = self.stop_checks.open().map(|id| id.0).collect();
        for items in open.chunks(limits::CLAIMS_PER_DATAGRAM) {
            for voter in cx.lease_granters() {
                let question = StoppedItems { sent: cx.now.as_nanos(), items: items.to_vec() };
                if voter == cx.config.me {
                    let answer = self.answer_stop_question(cx, question);
                    self.record_stop_answer(cx, voter, &answer);
                } else if let Some((set, disk)) = cx.voting.claim_target(voter) {
                    cx.send_to_voter(voter, &VoterMessage::StopQuestion(set, disk, question));
                }
            }
        }

        self.count_stop_answers(cx);
        if self.stop_checks.open().next().is_some() {
            let pause = if members.has_quorum { STOP_POLL_INTERVAL } else { MIN_ANSWER_TTL };
            cx.timers.set(NodeTimer::StopChecks, cx.now + pause);
        }
    }

    pub(crate) fn on_stop_answer(&mut self, cx: &mut Ctx, voter: usize, answer: &StoppedItems) {
        self.record_stop_answer(cx, voter, answer);
        self.count_stop_answers(cx);
    }

    fn record_stop_answer(&mut self, cx: &Ctx, voter: usize, answer: &StoppedItems) {
        let sent = Time::from_nanos(answer.sent);
        for id in &answer.items {
            if let Some(StopCheck::Asking { since, answers }) = self.stop_checks.0.get_mut(&ItemId(*id))
                && (*since..=cx.now).contains(&sent)
            {
                let newest = answers.entry(cx.hash_of(voter)).or_default();
                *newest = sent.max(*newest);
            }
        }
    }

    fn count_stop_answers(&mut self, cx: &mut Ctx) {
        let ttl = cx.config.lease.max(MIN_ANSWER_TTL);

        for check in self.stop_checks.0.values_mut() {
            let StopCheck::Asking { answers, .. } = check else { continue };
            let agrees =
                |voter| answers.get(&cx.hash_of(voter)).is_some_and(|sent| cx.now.since(*sent) < ttl);

            if cx.voting.set().is_some() && self.holder.is_quorum(agrees) {
                *check = StopCheck::Confirmed;
            }
        }
    }
}

impl StopChecks {
    fn open(&self) -> impl Iterator<Item = ItemId> {
        self.0.iter().filter(|(_, check)| matches!(check, StopCheck::Asking { .. })).map(|(id, _)| *id)
    }
}

impl StopCheck {
    fn new(now: Time) -> Self {
        Self::Asking { since: now, answers: SortedMap::new() }
    }
}
