//! The *hold-down* of a health check: a further time for which a check that has recovered must
//! succeed before it counts as healthy. It keeps an item from moving back and forth. There are
//! three causes:
//!
//! - The check has timed out under the load of the item's clients, which would come back with the
//!   item.
//! - The check *flaps*: it has failed several times recently.
//! - Another server has just taken the item and is to keep it, but the config does not say so yet.
//!
//! A hold-down applies only while it does no harm, because another server serves the item. `index`
//! is the position of a check in `HealthChecks::trackers`.

use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::fitness::{FaultKind, Fitness};
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::fitness::checks::CheckTracker;
use crate::node::items::fitness::checks::HealthChecks;
use crate::node::items::fitness::peers;
use crate::node::items::table::ItemTable;

/// How long a server waits after each overload by the clients of its item.
const OVERLOAD_HOLD_DOWN_PERIOD: Duration = Duration::from_secs(60);

impl FitnessTracker {
    /// Ends the hold-down of an item's checks, if no other server is fit for the item.
    pub(crate) fn end_hold_down_if_harmful(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
        at: ItemRef,
    ) {
        for index in self.checks.check_indices(at) {
            if self.checks.trackers[index].recovering_since.is_some()
                && !self.checks.is_hold_down_harmless(base, table, assignment, index, at)
            {
                self.checks.set_fitness(base, table, index, Fitness::Fit);
            }
        }
    }
}

impl HealthChecks {
    /// Returns for how long an unhealthy check has to succeed before it counts as healthy, and why;
    /// none if it need not wait.
    pub(super) fn recovery_hold_down(
        &self,
        base: &LowerLayers,
        assignment: &Assignment,
        index: usize,
    ) -> Option<(Duration, String)> {
        let tracker = &self.trackers[index];
        let flaps = tracker.flaps.times;
        if tracker.was_overloaded() {
            let wait = limits::MAX_HOLD_DOWN_PERIOD.min(OVERLOAD_HOLD_DOWN_PERIOD * flaps);
            return Some((wait, "it timed out while this server had the clients".to_owned()));
        }

        let wait = tracker.flap_hold_down(base.cx.config.timing.mature, base.cx.now);
        if !wait.is_zero() {
            return Some((wait, format!("has failed {flaps} times recently")));
        }

        let has_moved = self.items_of_check(base, index).any(|at| assignment.has_unrecorded_stay(base, at));
        has_moved.then(|| (limits::CHECK_HOLD_DOWN_PERIOD, "another server has just taken over".to_owned()))
    }

    /// Returns whether a check that passes again may be kept in its hold-down, because the item is
    /// no worse off on another server. That server must be fit for the item, except after an
    /// overload: then the item's clients would make the check time out here again, so that server
    /// may fail it too.
    pub(super) fn is_hold_down_harmless(
        &self,
        base: &LowerLayers,
        table: &ItemTable,
        assignment: &Assignment,
        index: usize,
        at: ItemRef,
    ) -> bool {
        // An item that has not left yet would have to move only because of the hold-down.
        let is_only_here = table.local_state(at) == ItemState::Active
            && base.gossip.other_holder(&base.cx, &base.members, at).is_none();
        if is_only_here {
            return false;
        }

        if peers::is_placed_on_fit_peer(base, assignment, at) {
            return true;
        }

        let [holder] = assignment.assigned_holders(base, at)[..] else { return false };
        holder != base.cx.config.me
            && self.trackers[index].was_overloaded()
            && !self.fails_what_works_here(base, at, holder)
    }

    /// Returns whether another server lacks an item's link, or fails a check that passes here.
    fn fails_what_works_here(&self, base: &LowerLayers, at: ItemRef, server: usize) -> bool {
        // The last result is that of the link.
        let states = self.check_states(at).chain([Fitness::Fit]);
        let mut passing = states.enumerate().filter(|(_, state)| *state == Fitness::Fit);
        peers::fault(base, server, at) == Some(FaultKind::Unusable)
            || passing.any(|(check, _)| !peers::passes(base, server, at, check))
    }
}

impl CheckTracker {
    /// Returns whether the check timed out under the load of its item's clients, and passed again
    /// as soon as the item had left.
    fn was_overloaded(&self) -> bool {
        // `since` is when the check became unhealthy.
        let soon = self.since + self.spec.timeout + 2 * self.spec.interval;
        self.timed_out_as_holder && self.recovering_since.is_some_and(|since| since <= soon)
    }

    /// Returns for how long a flapping check has to succeed before it counts as healthy again:
    /// `max(mature, CHECK_HOLD_DOWN_PERIOD) * 2^(flaps - 1)` up to a limit, from the second flap
    /// on. `mature` is the configured hold-down of a server.
    pub(super) fn flap_hold_down(&self, mature: Duration, now: Time) -> Duration {
        let flaps = self.flaps.recent(now);
        // A check for a role, such as the primary of a database, is exempt: a server that regains a
        // role is not flapping, and no other server has that role.
        if flaps < 2 || self.spec.tests_a_role() {
            return Duration::ZERO;
        }

        let doublings = (flaps - 1).min(16);
        let wait = mature.max(limits::CHECK_HOLD_DOWN_PERIOD) * 2u32.pow(doublings);
        wait.min(limits::MAX_HOLD_DOWN_PERIOD)
    }
}
