//! Handles *inconclusive* runs of health checks (`CheckFault::NotAsked`): the service could not be
//! queried, so the run is no evidence against it.
//!
//! - The earlier result of a check still counts, as for a database that has no connection left.
//! - After `fall` such runs, a check without an earlier result *has no result*. That counts as a
//!   failure while another server passes all checks of the item, so the item goes there. Otherwise
//!   the check is ignored, and the item's other checks and its link decide.
//! - A check for a role is never ignored, because that could put the item on a standby.
//!
//! `index` is the position of a check in `HealthChecks::trackers`.

use crate::base::event::{Event, ItemState};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::config::SystemKind;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::fitness::checks::{CheckTracker, HealthChecks};
use crate::node::items::fitness::peers;
use crate::node::items::table::ItemTable;

impl FitnessTracker {
    /// Decides for each item whether its checks without a result count as failures.
    pub(crate) fn rank_checks_without_result(&mut self, base: &LowerLayers, table: &mut ItemTable) {
        if !self.checks.trackers.iter().any(CheckTracker::has_no_result) {
            return self.checks.outranked.clear();
        }
        for at in base.cx.config.checked_items() {
            self.checks.update_rank(base, table, at);
        }
    }
}

impl CheckTracker {
    pub(super) fn has_no_result(&self) -> bool {
        self.state == Fitness::Unproven
            && self.inconclusive_runs >= self.spec.fall
            && !self.spec.tests_a_role()
    }
}

impl HealthChecks {
    /// Decides whether the checks without a result count as failures for one item.
    pub(in crate::node::items::fitness) fn update_rank(
        &mut self,
        base: &LowerLayers,
        table: &mut ItemTable,
        at: ItemRef,
    ) {
        // A server that does not run the check shows nothing by counting as fit.
        let is_comparable =
            self.checks_of(at).any(|tracker| tracker.has_no_result() && tracker.runs_on_standby());
        let is_held = table.local_state(at) == ItemState::Active;
        // A replica would go to no other server, but only be missing here.
        let is_replica = is_held && base.cx.config.systems[at.system].kind == SystemKind::Replicate;

        let is_outranked = is_comparable && !is_replica && peers::has_proven_candidate(base, at, is_held);
        let has_changed = if is_outranked { self.outranked.insert(at) } else { self.outranked.remove(&at) };
        if has_changed {
            table.mark_fitness_changed();
        }
    }

    /// Returns whether an inconclusive run leaves the state of its check alone. Otherwise the
    /// caller counts the run as a failure.
    pub(super) fn keeps_state_if_inconclusive(
        &self,
        base: &LowerLayers,
        table: &ItemTable,
        index: usize,
    ) -> bool {
        let tracker = &self.trackers[index];
        if !tracker.spec.tests_a_role() {
            return tracker.state != Fitness::Unhealthy;
        }

        // A service that was away for a moment may have come back in another role.
        if tracker.failures > 0 || self.is_role_on_peer(base, index) {
            return false;
        }
        match tracker.state {
            Fitness::Fit => true,
            // As after a restart of the daemon.
            Fitness::Young | Fitness::Unproven => self.holds_item_of(base, table, index),
            Fitness::Unhealthy => false,
        }
    }

    /// Records an inconclusive run. Only the first one in a row is an event.
    pub(super) fn note_inconclusive(&mut self, base: &mut LowerLayers, index: usize, error: String) {
        let tracker = &mut self.trackers[index];
        let fall = tracker.spec.fall;
        tracker.error = Some((error.clone(), base.cx.now));

        if tracker.inconclusive_runs == 1 {
            base.cx.event(Event::CheckFailed { check: tracker.at, error, failures: 0, fall });
        }
    }
}
