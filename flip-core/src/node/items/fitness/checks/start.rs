//! Keeps the checks of a service from judging its start. A failure does not count while a resource
//! is starting, nor within `start_period` after that, unless the check has passed in between.

#[cfg(test)]
mod tests;

use crate::base::event::ItemState;
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::io::CheckFault;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::checks::{CheckTracker, HealthChecks};
use crate::node::items::table::ItemTable;

impl HealthChecks {
    /// Returns the result of a run that began at `began`, as it is to count; none if it does not.
    pub(super) fn judge_after_start(
        &mut self,
        base: &LowerLayers,
        table: &mut ItemTable,
        (index, began): (usize, Time),
        result: Result<(), CheckFault>,
    ) -> Option<Result<(), CheckFault>> {
        let tracker = &mut self.trackers[index];
        let system = tracker.at.system;
        let Some(item) = tracker.at.item.filter(|_| base.cx.config.systems[system].reports_starts()) else {
            return Some(result);
        };

        let at = ItemRef { system, item };
        let started_at = end_of_last_start(table, at);
        let is_during_start = table.local_state(at) != ItemState::Active || began < started_at;
        // The failures of an earlier run of the service are none in a row with this one.
        if is_during_start || tracker.last_run_began < Some(started_at) {
            tracker.failures = 0;
        }

        match result {
            Ok(()) => {
                tracker.passed_at = Some(began);
                Some(Ok(()))
            }
            Err(_) if is_during_start => None,
            Err(fault) if tracker.has_passed_since(started_at) => Some(Err(fault)),
            Err(_) if began.since(started_at) < tracker.spec.start_period.unwrap_or_default() => {
                // The service stays, but the status must not call it healthy yet.
                if tracker.state == Fitness::Fit {
                    tracker.state = Fitness::Unproven;
                    tracker.successes = 0;
                    table.mark_fitness_changed();
                }
                None
            }
            // The remedy comes first, because other servers get only the beginning of a long text.
            Err(CheckFault::Failed(error)) => Some(Err(CheckFault::Failed(format!(
                "no pass since the start (see `start_period`): {error}"
            )))),
            Err(fault) => Some(Err(fault)),
        }
    }

    /// Returns whether one of an item's own checks has not passed since the item's last start here.
    pub(crate) fn awaits_first_pass(&self, table: &ItemTable, at: ItemRef) -> bool {
        let mut own = self.checks_of(at).filter(|tracker| tracker.at.item.is_some());
        own.any(|tracker| !tracker.has_passed_since(end_of_last_start(table, at)))
    }
}

impl CheckTracker {
    fn has_passed_since(&self, time: Time) -> bool {
        self.passed_at >= Some(time)
    }
}

fn end_of_last_start(table: &ItemTable, at: ItemRef) -> Time {
    let item = table.item(at);
    item.since.max(item.monitor.restarted_at)
}
