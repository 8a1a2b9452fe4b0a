//! Decides when each health check runs. The driver executes a run and reports to
//! [`FitnessTracker::on_check_done`], and `results.rs` counts the result. A server is *fit* for an
//! item while the item's checks are healthy there.
//!
//! A check is identified by its index in `HealthChecks::trackers`, and has one timer: it starts the
//! next run, or times out the current one. The interval varies by a tenth. At most 64 checks run at
//! a time, and the others wait. A run during which the daemon was stopped or the machine slept is
//! discarded and repeated.
//!
//! A *role check* tests for a role that one server has at a time, such as a database's primary.

use rand::RngExt;

use crate::base::event::ItemState;
use crate::base::fitness::{FaultKind, Fitness};
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::CheckKind;
use crate::config::checks::PassesOn;
use crate::interface::Effect;
use crate::io::{CheckCall, CheckFault};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::fitness::checks::HealthChecks;
use crate::node::items::fitness::checks::{CheckTracker, RunningCheck};
use crate::node::items::fitness::peers;
use crate::node::items::table::ItemTable;

impl FitnessTracker {
    /// Schedules the first run of every check.
    pub(crate) fn start_checks(&mut self, base: &mut LowerLayers) {
        if self.checks.warming_up {
            base.cx.timers.set(NodeTimer::WarmUpEnd, base.cx.now + limits::CHECK_WARM_UP_PERIOD);
        }
        let all: Vec<_> = (0..self.checks.trackers.len()).collect();
        self.schedule_first_checks(base, &all);
    }

    /// Schedules the first runs of these checks, spread out so that many of them do not start at
    /// once.
    pub(crate) fn schedule_first_checks(&self, base: &mut LowerLayers, indices: &[usize]) {
        let stagger = limits::CHECK_STAGGER_INTERVAL * u32::try_from(indices.len()).unwrap_or(u32::MAX);
        for index in indices.iter().copied() {
            let spread = stagger.min(self.checks.trackers[index].spec.interval);
            let pause = spread.mul_f64(base.cx.rng.random_range(0.0..1.0));
            base.cx.timers.set(NodeTimer::Check(index), base.cx.now + pause);
        }
    }

    /// Ends the warm-up, during which other servers wait for the first results of this node's
    /// checks.
    pub(crate) fn end_warm_up(&mut self, table: &mut ItemTable) {
        self.checks.warming_up = false;
        table.mark_fitness_changed();
    }

    /// Starts a check that is due, or gives up a run of it that has taken too long.
    pub(crate) fn on_check_timer(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
        index: usize,
    ) {
        // A node that has left the cluster and stopped runs no more checks.
        if base.members.leaving.as_ref().is_some_and(|leaving| leaving.done) {
            return;
        }

        let tracker = &self.checks.trackers[index];
        if let Some(run) = tracker.run {
            // The driver should have ended the run at its timeout, but did not.
            let error = format!("no result within {} ms", tracker.spec.timeout.as_millis());
            self.checks.running.remove(&run.id);
            self.finish_check(base, table, assignment, index, Err(CheckFault::Failed(error)));
        } else if self.checks.check_needs_absent_item(base, table, index) {
            self.checks.skip_check(base, table, assignment, index);
        } else if self.checks.running.len() >= limits::MAX_CONCURRENT_CHECKS {
            self.checks.waiting.push_back(index);
        } else {
            self.run_check(base, index);
        }
    }

    /// Starts a run of a check.
    pub(crate) fn run_check(&mut self, base: &mut LowerLayers, index: usize) {
        let id = self.checks.next_id;
        self.checks.next_id += 1;
        self.checks.running.insert(id, index);
        debug_assert!(
            self.checks.running.len() <= limits::MAX_CONCURRENT_CHECKS,
            "too many checks run at once"
        );

        let tracker = &mut self.checks.trackers[index];
        debug_assert!(tracker.run.is_none(), "runs of one check must not overlap");
        tracker.run = Some(RunningCheck { id, since: base.cx.now, invalidated: false });

        let timeout = tracker.spec.timeout;
        base.cx.timers.set(NodeTimer::Check(index), base.cx.now + timeout + limits::CHECK_TIMEOUT_MARGIN);
        base.cx.emit(Effect::Check(CheckCall { id, check: tracker.at, timeout }));
    }

    /// Handles the result of a run.
    pub(crate) fn on_check_done(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
        id: u64,
        result: Result<(), CheckFault>,
    ) {
        let Some(index) = self.checks.running.remove(&id) else { return };
        let Some(run) = self.checks.trackers[index].run else { return };
        debug_assert_eq!(run.id, id, "a result must belong to the current run of its check");

        let timeout = self.checks.trackers[index].spec.timeout;
        let took = base.cx.now.since(run.since);
        let result = if result.is_ok() && took > timeout {
            let error = format!("took {} ms, expected at most {}", took.as_millis(), timeout.as_millis());
            Err(CheckFault::Failed(error))
        } else {
            result
        };
        self.finish_check(base, table, assignment, index, result);
    }

    /// Ends a run of a check, plans the next one, and starts checks that were waiting.
    fn finish_check(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
        index: usize,
        result: Result<(), CheckFault>,
    ) {
        let Some(run) = self.checks.trackers[index].run.take() else { return };

        if run.invalidated {
            base.cx.timers.set(NodeTimer::Check(index), base.cx.now);
        } else {
            self.checks.schedule_next_run(base, index, run.since, result.is_err());

            let result = self.checks.judge_after_start(base, table, (index, run.since), result);
            let is_holder = self.checks.holds_item_of(base, table, index);
            let tracker = &mut self.checks.trackers[index];
            // A timeout on the holder may come from the load of the item's clients. `hold_down`
            // then delays the check's recovery, because the load would return with the item. But a
            // ping does not reach the service, and times out whenever its target is away.
            if matches!(result, Some(Err(_))) && tracker.state == Fitness::Fit {
                let is_ping = matches!(tracker.spec.kind, CheckKind::Ping { .. });
                tracker.timed_out_as_holder =
                    is_holder && !is_ping && base.cx.now.since(run.since) >= tracker.spec.timeout;
            }

            let fault_before = self.checks.trackers[index].fault();
            if let Some(result) = result {
                self.checks.count_run(base, table, assignment, index, result);
            }
            if self.checks.trackers[index].fault() != fault_before {
                self.rank_checks_without_result(base, table);
                table.mark_fitness_changed();
            }
            self.checks.note_result_for_moves(base, table, index, run.since);
        }

        while self.checks.running.len() < limits::MAX_CONCURRENT_CHECKS
            && let Some(waiting) = self.checks.waiting.pop_front()
        {
            self.run_check(base, waiting);
        }
    }

    /// Invalidates all runs in progress. This node was stopped, and the answers for which its
    /// checks were waiting may have come and gone meanwhile.
    pub(crate) fn invalidate_running_checks(&mut self) {
        for index in self.checks.running.values() {
            if let Some(run) = &mut self.checks.trackers[*index].run {
                run.invalidated = true;
            }
        }
    }

    /// Runs all role checks (such as "is primary") at once, because another server has gained or
    /// lost the role.
    pub(crate) fn recheck_roles(&self, base: &mut LowerLayers) {
        for (index, tracker) in self.checks.trackers.iter().enumerate() {
            if tracker.spec.tests_a_role() {
                self.checks.run_check_by(base, index, base.cx.now);
            }
        }
    }
}

impl HealthChecks {
    /// Returns whether a check cannot succeed here, because its item is not active here.
    fn check_needs_absent_item(&self, base: &LowerLayers, table: &ItemTable, index: usize) -> bool {
        let CheckTracker { at, spec, required_item, .. } = &self.trackers[index];
        // A check may need one particular item, for example because it connects to that item's
        // address. Or the config says that it passes only on the holder of the items that it
        // checks.
        match *required_item {
            Some(item) => table.local_state(ItemRef { system: at.system, item }) != ItemState::Active,
            None => spec.passes_on == Some(PassesOn::Holder) && !self.holds_item_of(base, table, index),
        }
    }

    /// Returns whether an item that depends on a check is active here.
    pub(super) fn holds_item_of(&self, base: &LowerLayers, table: &ItemTable, index: usize) -> bool {
        self.items_of_check(base, index).any(|at| table.local_state(at) == ItemState::Active)
    }

    /// Skips a check whose item is not active here. The check counts as healthy, because otherwise
    /// this server could never get the item. But if the check has become unhealthy here recently,
    /// it keeps its state for as long as all its items are placed on fit peers, so that they do not
    /// return to a server on which they have just failed.
    fn skip_check(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
        index: usize,
    ) {
        let tracker = &mut self.trackers[index];
        let was_old = tracker.fault() == Some(FaultKind::Old);
        base.cx.timers.set(NodeTimer::Check(index), base.cx.now + tracker.spec.interval);
        // With this, `end_hold_down_if_harmful` makes the check healthy if no fit peer is left.
        tracker.recovering_since = Some(base.cx.now);
        // A skipped run does not show that the check passes without the load of clients.
        tracker.timed_out_as_holder = false;
        if std::mem::take(&mut tracker.inconclusive_runs) > 0 {
            table.mark_fitness_changed();
        }

        let has_failed = tracker.flaps.recent(base.cx.now) > 0;
        let is_left_to_peer = has_failed
            && self.items_of_check(base, index).all(|at| peers::is_placed_on_fit_peer(base, assignment, at));
        if !is_left_to_peer {
            return self.set_fitness(base, table, index, Fitness::Fit);
        }

        let tracker = &mut self.trackers[index];
        if tracker.state == Fitness::Unhealthy && !was_old {
            let wait = "it failed here recently, so this server takes over only if no other one can";
            tracker.error = Some((wait.to_owned(), base.cx.now));
            table.mark_fitness_changed();
        }
    }

    /// Schedules the run of a check that follows the one from `started_at`.
    fn schedule_next_run(&self, base: &mut LowerLayers, index: usize, started_at: Time, has_failed: bool) {
        let CheckTracker { spec, state, .. } = &self.trackers[index];

        // While another server has the role, this one polls faster, to notice its own promotion. It
        // may stay a standby for years, so only the cheap query for a PostgreSQL primary keeps that
        // pace. Any other check does so only while it still counts as `Fit`.
        let polls_faster = has_failed
            && (spec.requires_primary() || *state == Fitness::Fit)
            && self.is_role_on_peer(base, index);
        let interval =
            if polls_faster { spec.interval.min(limits::MAX_ROLE_CHECK_INTERVAL) } else { spec.interval };

        let jitter = base.cx.rng.random_range(0.9..1.1);
        let next = (started_at + interval.mul_f64(jitter)).max(base.cx.now);
        base.cx.timers.set(NodeTimer::Check(index), next);
    }

    /// Brings the next run of a check forward, unless it runs or waits to run.
    pub(super) fn run_check_by(&self, base: &mut LowerLayers, index: usize, latest: Time) {
        if self.trackers[index].run.is_none() && !self.waiting.contains(&index) {
            base.cx.timers.set_earlier(NodeTimer::Check(index), latest.max(base.cx.now));
        }
    }

    /// Returns whether a check asks for a role that one server has at a time, and another server
    /// reports that it has it.
    pub(super) fn is_role_on_peer(&self, base: &LowerLayers, index: usize) -> bool {
        let tracker = &self.trackers[index];
        // A check of a whole system has no item of its own, so the system's first item stands in.
        let at = ItemRef { system: tracker.at.system, item: tracker.at.item.unwrap_or_default() };
        let has_item = at.item < base.cx.config.systems[at.system].items.len();
        tracker.spec.tests_a_role() && has_item && peers::has_fit_peer(base, at)
    }

    /// Returns the items that depend on a check.
    pub(super) fn items_of_check(
        &self,
        base: &LowerLayers,
        index: usize,
    ) -> impl Iterator<Item = ItemRef> + use<> {
        let at = self.trackers[index].at;
        let all = 0..base.cx.config.systems[at.system].items.len();
        all.filter(move |item| at.item.is_none_or(|own| own == *item))
            .map(move |item| ItemRef { system: at.system, item })
    }
}
