//! Counts the results of a health check, and changes its `Fitness`. As in HAProxy, a check is
//! `Unhealthy` after `fall` failures in a row, and `Fit` after `rise` successes in a row.
//!
//! `schedule.rs` passes each result to `HealthChecks::count_run`. `index` is the position of the
//! check in `HealthChecks::trackers`.
//!
//! A run is *inconclusive* (`CheckFault::NotAsked`) if the service could not be queried. Such a run
//! usually leaves the state alone. Where `keeps_state_if_inconclusive` denies that, it counts as a
//! failure.
//!
//! A *hold-down* is a further time for which a recovered check has to succeed, for example because
//! it has failed often of late (*flapped*).

use crate::base::event::Event;
use crate::base::fitness::Fitness;
use crate::config::CheckKind;
use crate::io::CheckFault;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::checks::FlapCount;
use crate::node::items::fitness::checks::HealthChecks;
use crate::node::items::table::ItemTable;

impl HealthChecks {
    /// Counts a result, and changes the fitness of the check if there are enough like it in a row.
    pub(super) fn count_run(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
        index: usize,
        result: Result<(), CheckFault>,
    ) {
        let tracker = &mut self.trackers[index];
        if matches!(result, Err(CheckFault::NotAsked(_))) {
            tracker.inconclusive_runs = tracker.inconclusive_runs.saturating_add(1);
        } else {
            tracker.inconclusive_runs = 0;
        }

        match result {
            Ok(()) => self.count_success(base, table, assignment, index),
            Err(CheckFault::NotAsked(error)) if self.keeps_state_if_inconclusive(base, table, index) => {
                self.note_inconclusive(base, index, error);
            }
            Err(fault) => self.count_failure(base, table, index, fault),
        }
    }

    /// Counts a successful run. After `rise` of them the check is healthy, unless a hold-down
    /// applies.
    fn count_success(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
        index: usize,
    ) {
        let tracker = &mut self.trackers[index];
        tracker.successes = tracker.successes.saturating_add(1);
        let completes_rise = tracker.state == Fitness::Unhealthy && tracker.successes == tracker.spec.rise;
        if tracker.failures > 0 || completes_rise {
            tracker.recovered_at = Some(base.cx.now);
        }

        tracker.failures = 0;
        if tracker.successes < tracker.spec.rise {
            return;
        }

        if tracker.state == Fitness::Unhealthy {
            let since = *tracker.recovering_since.get_or_insert(base.cx.now);
            // The hold-down applies only if each item that depends on this check is no worse off on
            // another server. Otherwise waiting would prolong an outage.
            if let Some((wait, why)) = self.recovery_hold_down(base, assignment, index)
                && base.cx.now < since + wait
                && self
                    .items_of_check(base, index)
                    .all(|at| self.is_hold_down_harmless(base, table, assignment, index, at))
            {
                // The check stays unhealthy, and the status shows the wait in place of an error.
                let secs = wait.as_secs();
                let error = format!(
                    "check is passing again, but {why}: it must pass for {secs} s to be considered healthy"
                );
                self.trackers[index].error = Some((error, since));
                return;
            }
        }

        self.set_fitness(base, table, index, Fitness::Fit);
    }

    /// Counts and reports a failed run. After `fall` of them the check is unhealthy.
    fn count_failure(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        index: usize,
        fault: CheckFault,
    ) {
        let tracker = &mut self.trackers[index];
        let is_other_role = matches!(fault, CheckFault::OtherRole(_));
        tracker.has_other_role = match tracker.spec.kind {
            // These protocols tell a standby, which answers, from a dead service.
            CheckKind::Http(_) | CheckKind::Postgres { .. } => is_other_role,
            _ => is_other_role || (tracker.spec.tests_a_role() && matches!(fault, CheckFault::Failed(_))),
        };
        // A role does not flap, so one such answer is enough. But an HTTP status that stands for a
        // role may also come from a proxy or an overload.
        let is_certain = is_other_role && !matches!(tracker.spec.kind, CheckKind::Http(_));

        let error = fault.text();
        tracker.successes = 0;
        tracker.recovering_since = None;
        tracker.failures = tracker.failures.saturating_add(1);
        tracker.error = Some((error.clone(), base.cx.now));

        let fall = tracker.spec.fall;
        base.cx.event(Event::CheckFailed { check: tracker.at, error, failures: tracker.failures, fall });
        if is_certain || tracker.failures >= fall {
            self.set_fitness(base, table, index, Fitness::Unhealthy);
        }
    }

    pub(super) fn set_fitness(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        index: usize,
        state: Fitness,
    ) {
        let tracker = &mut self.trackers[index];
        if state == Fitness::Fit {
            tracker.recovering_since = None;
        }
        if tracker.state == state {
            return;
        }

        // Each fall is a flap. `recovery_hold_down` derives the wait from their number.
        if tracker.state == Fitness::Fit && state == Fitness::Unhealthy {
            tracker.flaps = FlapCount { times: tracker.flaps.recent(base.cx.now) + 1, last: base.cx.now };
        }
        tracker.state = state;
        tracker.since = base.cx.now;

        base.cx.event(Event::Health { check: tracker.at, healthy: state == Fitness::Fit });
        // The node tells the other servers, and computes again where the items belong.
        table.mark_fitness_changed();
    }
}
