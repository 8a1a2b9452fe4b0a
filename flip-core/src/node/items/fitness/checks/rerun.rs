//! Runs health checks ahead of time, because a move depends on fresh results (`better_server.rs`).

use std::time::Duration;

use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::fitness::checks::CheckTracker;
use crate::node::items::fitness::checks::HealthChecks;
use crate::node::items::table::ItemTable;

/// The interval of a failing check on a holder whose item is about to leave.
const LEAVING_ITEM_CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl CheckTracker {
    /// Returns whether this server counts as fit by the check, and can test that without the item.
    fn can_prove_fitness(&self) -> bool {
        self.state == Fitness::Fit && self.runs_on_standby()
    }

    fn has_run_since(&self, since: Time) -> bool {
        self.last_run_began.is_some_and(|began| began >= since)
    }
}

impl FitnessTracker {
    /// Returns whether each healthy check of an item has had a run that began at `since` or later,
    /// and did not fail in its last run.
    pub(crate) fn have_checks_passed_since(&self, at: ItemRef, since: Time) -> bool {
        let mut checks = self.checks.checks_of(at).filter(|tracker| tracker.can_prove_fitness());
        checks.all(|tracker| tracker.has_run_since(since) && tracker.failures == 0)
    }

    /// Runs those checks at once that have had no such run.
    pub(crate) fn rerun_healthy_checks(&mut self, base: &mut LowerLayers, at: ItemRef, since: Time) {
        for index in self.checks.check_indices(at) {
            let tracker = &mut self.checks.trackers[index];
            if !tracker.can_prove_fitness() {
                continue;
            }

            tracker.is_awaited = true;
            if !tracker.has_run_since(since) {
                self.checks.run_check_by(base, index, base.cx.now);
            }
        }
    }

    /// Runs the unhealthy checks of an item at short intervals.
    pub(crate) fn rerun_unhealthy_checks(&self, base: &mut LowerLayers, at: ItemRef) {
        for index in self.checks.check_indices(at) {
            let tracker = &self.checks.trackers[index];
            if tracker.state == Fitness::Unhealthy
                && let Some(began) = tracker.last_run_began
            {
                self.checks.run_check_by(base, index, began + LEAVING_ITEM_CHECK_INTERVAL);
            }
        }
    }

    /// Returns by when a holder would have noticed the end of a fault that has ended here: after
    /// the run that it had begun, and `rise` further ones. None if no check has recovered here.
    pub(crate) fn shared_recovery_deadline(&self, at: ItemRef) -> Option<Time> {
        let deadlines = self.checks.checks_of(at).filter_map(|tracker| {
            let reruns = LEAVING_ITEM_CHECK_INTERVAL * tracker.spec.rise;
            Some(tracker.recovered_at? + tracker.spec.timeout + reruns)
        });
        deadlines.max()
    }
}

impl HealthChecks {
    /// Notes that a run has a result, and wakes the items that wait for it.
    pub(super) fn note_result_for_moves(
        &mut self,
        base: &LowerLayers,
        table: &mut ItemTable,
        index: usize,
        began: Time,
    ) {
        let tracker = &mut self.trackers[index];
        tracker.last_run_began = Some(began);

        if std::mem::take(&mut tracker.is_awaited) {
            for at in self.items_of_check(base, index) {
                table.schedule(at);
            }
        }
    }
}
