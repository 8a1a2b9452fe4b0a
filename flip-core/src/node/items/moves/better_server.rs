//! With `"when_all_fail": "keep"`, an item leaves a holder whose check or link fails only for a
//! server that has since shown that it is better. A fault that all servers share, such as the
//! restart of a switch or a gateway, then moves nothing.
//!
//! Servers notice such a fault, and its end, at different moments. In between, placement assigns
//! the item to a *successor* that only seems fit. So each side does its part:
//!
//! - When a fault begins, the holder keeps the item until the successor has it. The successor
//!   first runs its checks anew, and pings the holder.
//! - When a fault ends, the successor gives the holder time to recover too. The holder runs its
//!   failing checks at short intervals meanwhile.
//!
//! The holder's published fitness is the request, and the takeover is the answer, so this needs no
//! message. If the successor does not take the item in time, the holder releases it, and the
//! successor no longer waits.
//!
//! The rule does not apply if an item must not be on two servers for a moment (a lease or a role),
//! or if the holder has to release all its items.

#[cfg(test)]
mod tests;

use std::time::Duration;

use crate::base::event::{ItemState, Reason};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::{Check, Interface, Item, SystemKind, WhenAllFail};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::checks::passes::detection_time;
use crate::node::items::moves::acquisition::AcquireBlocker;

/// How much later than its own a successor expects the holder's link to come back. The ports of a
/// switch do not start at the same instant.
const LINK_RECOVERY_DELAY: Duration = Duration::from_secs(1);

impl Items {
    /// Returns whether this server keeps an item for which it is unfit, until its successor has it.
    pub(crate) fn awaits_successor(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let LowerLayers { cx, members, gossip, .. } = base;
        let item = self.table.item(at);
        let is_unfit_holder =
            item.state == ItemState::Active && self.fitness.own_fitness(at) == Fitness::Unhealthy;
        if !is_unfit_holder || !needs_better_server(base, at, cx.config.me) {
            return false;
        }

        // A holder that is cut off would not learn of the takeover, and would compete with its
        // successor on the links that still work.
        if self.fitness.is_link_unusable(at) && may_span_links(cx.config.item_at(at)) {
            return false;
        }

        let waited = item.holding.awaits_successor_since.map_or(Duration::ZERO, |since| cx.now.since(since));
        members.has_quorum
            && self.assignment.has_successor_up(base, at)
            && gossip.other_holder(cx, members, at).is_none()
            && waited < successor_timeout(base, at)
    }

    /// Keeps such an item for now.
    pub(crate) fn wait_for_successor(&mut self, base: &mut LowerLayers, at: ItemRef) {
        self.table.item_mut(at).holding.awaits_successor_since.get_or_insert(base.cx.now);
        self.stop_announcing(base, at);
        self.fitness.rerun_unhealthy_checks(base, at);
        base.retry_step_later(at);
    }

    /// Blocks an item that an unfit server holds, until this one has shown that it is better.
    pub(super) fn unproven_advantage_blocker(
        &self,
        base: &LowerLayers,
        at: ItemRef,
        now: Time,
    ) -> Option<AcquireBlocker> {
        let holder = base.gossip.other_holder(&base.cx, &base.members, at)?;
        if !base.members.has_quorum || !needs_better_server(base, at, holder) {
            return None;
        }

        // The next placement may leave the item to its holder, because the holder has just
        // recovered or this server has just failed too.
        let is_rescue =
            matches!(self.table.slot(at).move_cause, Some(Reason::HealthCheck | Reason::Unusable));
        if is_rescue && self.is_placement_outdated(base) {
            return Some(AcquireBlocker::NotProvenBetter(holder));
        }
        if self.fitness.fitness_on(base, holder, at) != Fitness::Unhealthy {
            return None;
        }

        let decided_at = self.table.item(at).acquisition.wanted_since.unwrap_or(now);
        let link_deadline =
            self.fitness.link_recovered_at(at).map(|recovered| recovered + LINK_RECOVERY_DELAY);
        let may_holder_recover = self.fitness.shared_recovery_deadline(at).max(link_deadline) > Some(now);

        let is_better = self.fitness.have_checks_passed_since(at, decided_at) && !may_holder_recover;
        (!is_better).then_some(AcquireBlocker::NotProvenBetter(holder))
    }

    /// Gets the results that can end that wait.
    pub(super) fn prove_advantage(&mut self, base: &mut LowerLayers, at: ItemRef, holder: usize) {
        let decided_at = *self.table.item_mut(at).acquisition.wanted_since.get_or_insert(base.cx.now);
        self.fitness.rerun_healthy_checks(base, at, decided_at);
        // The takeover also needs the holder's pong, so the two waits overlap. This call schedules
        // the item's next step too.
        base.members.ping_holder(&mut base.cx, at, holder, decided_at);
    }
}

/// Returns whether the rule of this file applies to an item on `holder`.
fn needs_better_server(base: &LowerLayers, at: ItemRef, holder: usize) -> bool {
    let LowerLayers { cx, members, gossip, .. } = base;
    let item = cx.config.item_at(at);
    let is_exclusive =
        base.needs_lease(at) || !item.first.is_empty() || cx.config.item_checks(at).any(Check::tests_a_role);

    item.policy.when_all_fail == WhenAllFail::Keep
        && cx.config.systems[at.system].kind == SystemKind::Shard
        && !is_exclusive
        && !gossip.must_release_all(cx, members, holder)
}

/// Returns how long a holder waits for its successor. By then, a successor with the same fault has
/// published that, and a holder that has lost the cluster's link has lost its quorum.
fn successor_timeout(base: &LowerLayers, at: ItemRef) -> Duration {
    let config = &base.cx.config;
    let for_checks = config.item_checks(at).map(detection_time).max().unwrap_or_default();
    for_checks.max((config.timing.probe_interval + config.timing.ping_timeout) * 3)
}

/// Returns whether the addresses of an item may be on more than one link.
fn may_span_links(item: &Item) -> bool {
    let Some([first, others @ ..]) = item.ip.as_ref().map(|ip| &ip.parts[..]) else { return false };
    others.iter().any(|other| other.interface == Interface::Auto || other.interface != first.interface)
}
