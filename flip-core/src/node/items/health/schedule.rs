//! Runs the health checks and counts their results; the parent module describes the rules.
//!
//! A check is identified by its index in `HealthChecks::trackers`, and has one timer: it starts the
//! next run, or times out the current one. The driver executes a run and reports to
//! [`Items::on_check_done`].
//!
//! The interval varies by a tenth. At most 64 checks run at a time, and the others wait. A run
//! during which the daemon was stopped or the machine slept is discarded and repeated.
//!
//! A run fails, succeeds, or is *inconclusive* (`CheckFault::NotAsked`: the service could not be
//! queried). After `fall` failures in a row a check is `Unhealthy`, and after `rise` successes it
//! is `Fit`. A *hold-down* is a further time for which a recovered check has to succeed. A *role
//! check* tests for a role that one server has at a time, such as a database's primary.

use std::time::Duration;

use rand::RngExt;

use crate::base::event::{Event, ItemState};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::checks::PassesOn;
use crate::interface::Effect;
use crate::io::{CheckCall, CheckFault};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::health::{CheckTracker, FlapCount, RunningCheck};

/// How long a server waits after each overload by the clients of its item.
const OVERLOAD_HOLD_DOWN_PERIOD: Duration = Duration::from_secs(60);

impl Items {
    /// Schedules the first run of every check.
    pub(crate) fn start_checks(&mut self, base: &mut LowerLayers) {
        if self.health.warming_up {
            base.cx.timers.set(NodeTimer::WarmUpEnd, base.cx.now + limits::CHECK_WARM_UP_PERIOD);
        }
        let all: Vec<_> = (0..self.health.trackers.len()).collect();
        self.schedule_first_checks(base, &all);
    }

    /// Schedules the first runs of these checks, spread out so that many of them do not start at
    /// once.
    pub(crate) fn schedule_first_checks(&mut self, base: &mut LowerLayers, indices: &[usize]) {
        let stagger = limits::CHECK_STAGGER_INTERVAL * u32::try_from(indices.len()).unwrap_or(u32::MAX);
        for index in indices.iter().copied() {
            let spread = stagger.min(self.health.trackers[index].spec.interval);
            let pause = spread.mul_f64(base.cx.rng.random_range(0.0..1.0));
            base.cx.timers.set(NodeTimer::Check(index), base.cx.now + pause);
        }
    }

    /// Ends the warm-up, during which other servers wait for the first results of this node's
    /// checks.
    pub(crate) fn end_warm_up(&mut self) {
        self.health.warming_up = false;
        self.table.fitness_changed();
    }

    /// Starts a check that is due, or gives up a run of it that has taken too long.
    pub(crate) fn on_check_timer(&mut self, base: &mut LowerLayers, index: usize) {
        if base.members.leaving.as_ref().is_some_and(|leaving| leaving.done) {
            return;
        }

        let tracker = &self.health.trackers[index];
        if let Some(run) = tracker.run {
            // The driver should have ended the run at its timeout, but did not.
            let error = format!("no result within {} ms", tracker.spec.timeout.as_millis());
            self.health.running.remove(&run.id);
            self.finish_check(base, index, Err(CheckFault::Failed(error)));
        } else if self.check_needs_absent_item(base, index) {
            self.skip_check(base, index);
        } else if self.health.running.len() >= limits::MAX_CONCURRENT_CHECKS {
            self.health.waiting.push_back(index);
        } else {
            self.run_check(base, index);
        }
    }

    /// Returns whether a check cannot succeed here, because its item is not active here.
    fn check_needs_absent_item(&self, base: &LowerLayers, index: usize) -> bool {
        let CheckTracker { at, spec, required_item, .. } = &self.health.trackers[index];
        match *required_item {
            Some(item) => self.item_state(ItemRef { system: at.system, item }).0 != ItemState::Active,
            None => spec.passes_on == Some(PassesOn::Holder) && !self.holds_item_of(base, index),
        }
    }

    /// Returns whether an item that depends on a check is active here.
    fn holds_item_of(&self, base: &LowerLayers, index: usize) -> bool {
        self.items_of_check(base, index).any(|at| self.item_state(at).0 == ItemState::Active)
    }

    /// Skips a check whose item is not active here, and counts it as healthy. Exception: if the
    /// check failed here recently, a fit peer keeps the item for now.
    fn skip_check(&mut self, base: &mut LowerLayers, index: usize) {
        let tracker = &mut self.health.trackers[index];
        base.cx.timers.set(NodeTimer::Check(index), base.cx.now + tracker.spec.interval);
        tracker.recovering_since = Some(base.cx.now);
        tracker.added_at = None;
        tracker.timed_out_as_holder = false;

        let has_failed = tracker.flaps.recent(base.cx.now) > 0;
        let is_left_to_peer =
            has_failed && self.items_of_check(base, index).all(|at| self.is_placed_on_fit_peer(base, at));
        if !is_left_to_peer {
            self.set_fitness(base, index, Fitness::Fit);
        }
    }

    /// Starts a run of a check.
    pub(crate) fn run_check(&mut self, base: &mut LowerLayers, index: usize) {
        let id = self.health.next_id;
        self.health.next_id += 1;
        self.health.running.insert(id, index);
        debug_assert!(
            self.health.running.len() <= limits::MAX_CONCURRENT_CHECKS,
            "too many checks run at once"
        );

        let tracker = &mut self.health.trackers[index];
        debug_assert!(tracker.run.is_none(), "runs of one check must not overlap");
        tracker.run = Some(RunningCheck { id, since: base.cx.now, invalidated: false });

        let timeout = tracker.spec.timeout;
        base.cx.timers.set(NodeTimer::Check(index), base.cx.now + timeout + limits::CHECK_TIMEOUT_MARGIN);
        base.cx.emit(Effect::Check(CheckCall { id, check: tracker.at, timeout }));
    }

    /// Handles the result of a run.
    pub(crate) fn on_check_done(&mut self, base: &mut LowerLayers, id: u64, result: Result<(), CheckFault>) {
        let Some(index) = self.health.running.remove(&id) else { return };
        let Some(run) = self.health.trackers[index].run else { return };
        debug_assert_eq!(run.id, id, "a result must belong to the current run of its check");

        let timeout = self.health.trackers[index].spec.timeout;
        let took = base.cx.now.since(run.since);
        let result = if result.is_ok() && took > timeout {
            let error = format!("took {} ms, expected at most {}", took.as_millis(), timeout.as_millis());
            Err(CheckFault::Failed(error))
        } else {
            result
        };
        self.finish_check(base, index, result);
    }

    /// Ends a run of a check, plans the next one, and starts checks that were waiting.
    fn finish_check(&mut self, base: &mut LowerLayers, index: usize, result: Result<(), CheckFault>) {
        let Some(run) = self.health.trackers[index].run.take() else { return };

        if run.invalidated {
            base.cx.timers.set(NodeTimer::Check(index), base.cx.now);
        } else {
            self.schedule_next_run(base, index, run.since, result.is_err());

            let is_holder = self.holds_item_of(base, index);
            let tracker = &mut self.health.trackers[index];
            if result.is_err() && tracker.state == Fitness::Fit {
                tracker.timed_out_as_holder =
                    is_holder && base.cx.now.since(run.since) >= tracker.spec.timeout;
            }

            let result = self.excuse_new_check(base, index, result);
            self.count_run(base, index, result);
        }

        while self.health.running.len() < limits::MAX_CONCURRENT_CHECKS
            && let Some(waiting) = self.health.waiting.pop_front()
        {
            self.run_check(base, waiting);
        }
    }

    /// Schedules the run of a check that follows the one from `started_at`.
    fn schedule_next_run(&self, base: &mut LowerLayers, index: usize, started_at: Time, has_failed: bool) {
        let CheckTracker { spec, state, .. } = &self.health.trackers[index];

        // While another server has the role, this one polls faster, to notice its own promotion. It
        // may stay a standby for years, so only the cheap query for a PostgreSQL primary keeps that
        // pace. Any other check does so only while it still counts as `Fit`.
        let polls_faster =
            has_failed && (spec.asks_for_one() || *state == Fitness::Fit) && self.has_lost_role(base, index);
        let interval =
            if polls_faster { spec.interval.min(limits::MAX_ROLE_CHECK_INTERVAL) } else { spec.interval };

        let jitter = base.cx.rng.random_range(0.9..1.1);
        let next = (started_at + interval.mul_f64(jitter)).max(base.cx.now);
        base.cx.timers.set(NodeTimer::Check(index), next);
    }

    /// Invalidates all runs in progress. This node was stopped, and the answers for which its
    /// checks were waiting may have come and gone meanwhile.
    pub(crate) fn invalidate_running_checks(&mut self) {
        for index in self.health.running.values() {
            if let Some(run) = &mut self.health.trackers[*index].run {
                run.invalidated = true;
            }
        }
    }

    /// Runs all role checks (such as "is primary") at once, because another server has gained or
    /// lost the role.
    pub(crate) fn recheck_roles(&mut self, base: &mut LowerLayers) {
        for (index, tracker) in self.health.trackers.iter().enumerate() {
            if tracker.spec.looks_for_role() && tracker.run.is_none() && !self.health.waiting.contains(&index)
            {
                base.cx.timers.set_earlier(NodeTimer::Check(index), base.cx.now);
            }
        }
    }

    /// Returns whether a check asks for a role that one server has at a time, and another server
    /// reports that it has it.
    fn has_lost_role(&self, base: &LowerLayers, index: usize) -> bool {
        let tracker = &self.health.trackers[index];
        let at = ItemRef { system: tracker.at.system, item: tracker.at.item.unwrap_or_default() };
        let has_item = at.item < base.cx.config.systems[at.system].items.len();
        tracker.spec.looks_for_role() && has_item && self.has_fit_peer(base, at)
    }

    /// Makes the failure of a new check inconclusive, until it has passed here or on another
    /// server.
    fn excuse_new_check(
        &mut self,
        base: &LowerLayers,
        index: usize,
        result: Result<(), CheckFault>,
    ) -> Result<(), CheckFault> {
        let tracker = &self.health.trackers[index];
        let Some(added_at) = tracker.added_at else { return result };

        // A fit peer proves that the check can pass only if the peer really runs it. A peer also
        // counts as fit before it has the new config, and if only the holder runs the check.
        let peers_run_it = tracker.runs_on_standby()
            && base.members.all_have_this_config()
            && base.cx.now.since(added_at) >= limits::CHECK_WARM_UP_PERIOD;
        let has_passed = result.is_ok()
            || (peers_run_it && self.items_of_check(base, index).any(|at| self.has_fit_peer(base, at)));
        if has_passed {
            self.health.trackers[index].added_at = None;
            return result;
        }

        let Err(CheckFault::Failed(error)) = result else { return result };
        Err(CheckFault::NotAsked(format!("{error} (ignored until this new check passes on some server)")))
    }

    /// Counts a result, and changes the fitness of the check if there are enough like it in a row.
    pub(crate) fn count_run(&mut self, base: &mut LowerLayers, index: usize, result: Result<(), CheckFault>) {
        let tracker = &mut self.health.trackers[index];
        if matches!(result, Err(CheckFault::NotAsked(_))) {
            tracker.inconclusive_runs = tracker.inconclusive_runs.saturating_add(1);
        } else {
            tracker.inconclusive_runs = 0;
            tracker.ever_conclusive = true;
        }

        match result {
            Ok(()) => self.count_success(base, index),
            Err(CheckFault::NotAsked(error)) if self.keeps_state_if_inconclusive(base, index) => {
                self.note_inconclusive(base, index, error);
            }
            Err(CheckFault::OtherRole(error)) => {
                // A role does not flap, so one such answer is enough.
                self.note_failure(base, index, error);
                self.set_fitness(base, index, Fitness::Unhealthy);
            }
            Err(CheckFault::Failed(error) | CheckFault::NotAsked(error)) => {
                self.note_failure(base, index, error);
                let tracker = &self.health.trackers[index];
                if tracker.failures >= tracker.spec.fall {
                    self.set_fitness(base, index, Fitness::Unhealthy);
                }
            }
        }
    }

    /// Records and reports a failed run.
    fn note_failure(&mut self, base: &mut LowerLayers, index: usize, error: String) {
        let tracker = &mut self.health.trackers[index];
        tracker.successes = 0;
        tracker.recovering_since = None;
        tracker.failures = tracker.failures.saturating_add(1);
        tracker.error = Some((error.clone(), base.cx.now));

        let fall = tracker.spec.fall;
        base.cx.event(Event::CheckFailed { check: tracker.at, error, failures: tracker.failures, fall });
    }

    /// Counts a successful run. After `rise` of them the check is healthy, unless a hold-down
    /// applies.
    fn count_success(&mut self, base: &mut LowerLayers, index: usize) {
        let tracker = &mut self.health.trackers[index];
        tracker.failures = 0;
        tracker.successes = tracker.successes.saturating_add(1);
        if tracker.successes < tracker.spec.rise {
            return;
        }

        if tracker.state == Fitness::Unhealthy {
            let since = *tracker.recovering_since.get_or_insert(base.cx.now);
            if let Some((wait, why)) = self.recovery_hold_down(base, index)
                && base.cx.now < since + wait
                && self.items_of_check(base, index).all(|at| self.may_hold_down(base, index, at))
            {
                // The check stays unhealthy, and the status shows the wait in place of an error.
                let secs = wait.as_secs();
                let error = format!(
                    "check is passing again, but {why}: it must pass for {secs} s to be considered healthy"
                );
                self.health.trackers[index].error = Some((error, since));
                return;
            }
        }

        self.set_fitness(base, index, Fitness::Fit);
    }

    /// Returns for how long an unhealthy check has to succeed before it counts as healthy, and why;
    /// none if it need not wait.
    pub(super) fn recovery_hold_down(&self, base: &LowerLayers, index: usize) -> Option<(Duration, String)> {
        let tracker = &self.health.trackers[index];
        let flaps = tracker.flaps.times;
        if tracker.was_overloaded() {
            let wait = limits::MAX_HOLD_DOWN_PERIOD.min(OVERLOAD_HOLD_DOWN_PERIOD * flaps);
            return Some((wait, "it timed out while this server had the clients".to_owned()));
        }

        let wait = tracker.hold_down(base.cx.config.timing.mature, base.cx.now);
        if !wait.is_zero() {
            return Some((wait, format!("has failed {flaps} times recently")));
        }

        let has_moved = self.items_of_check(base, index).any(|at| self.has_unrecorded_stay(base, at));
        has_moved.then(|| (limits::CHECK_HOLD_DOWN_PERIOD, "another server has just taken over".to_owned()))
    }

    /// If placement finds no server for an item, stops waiting for things that are no evidence
    /// against this server: checks that were never conclusive, which then count as `Fit`, and a
    /// running `notify` program.
    pub(crate) fn waive_inconclusive_checks(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let is_nowhere = self.table.placed && self.assigned_holders(base, at).is_empty();
        let may_waive = is_nowhere
            && self
                .health
                .checks_of(at)
                .all(|tracker| tracker.state == Fitness::Fit || tracker.is_never_conclusive());
        if !may_waive {
            return;
        }

        self.on_preparing(base, at, false);
        for index in self.health.check_indices(at) {
            self.set_fitness(base, index, Fitness::Fit);
        }
    }

    /// Undoes `waive_inconclusive_checks` once the item is on a fit peer. Otherwise this server
    /// would count as a standby, although its checks have never passed.
    pub(crate) fn end_waiver(&mut self, base: &mut LowerLayers, at: ItemRef) {
        for index in self.health.check_indices(at) {
            let tracker = &self.health.trackers[index];
            let is_waived = tracker.state == Fitness::Fit && tracker.is_never_conclusive();
            if is_waived && tracker.runs_on_standby() && self.is_served_elsewhere(base, index) {
                self.set_fitness(base, index, Fitness::Unproven);
            }
        }
    }

    /// Returns whether all items of a check are in standby here, and placed on fit peers.
    fn is_served_elsewhere(&self, base: &LowerLayers, index: usize) -> bool {
        self.items_of_check(base, index)
            .all(|at| self.item_state(at).0 == ItemState::Standby && self.is_placed_on_fit_peer(base, at))
    }

    /// Returns whether a check that passes again may be kept in its hold-down, because the item is
    /// no worse off on another server.
    fn may_hold_down(&self, base: &LowerLayers, index: usize, at: ItemRef) -> bool {
        let is_elsewhere =
            matches!(self.assigned_holders(base, at)[..], [holder] if holder != base.cx.config.me);
        self.is_placed_on_fit_peer(base, at) || (is_elsewhere && self.health.trackers[index].was_overloaded())
    }

    /// Ends the hold-down of an item's checks, if no other server is fit for the item.
    pub(crate) fn end_hold_down(&mut self, base: &mut LowerLayers, at: ItemRef) {
        for index in self.health.check_indices(at) {
            if self.health.trackers[index].recovering_since.is_some() && !self.may_hold_down(base, index, at)
            {
                self.set_fitness(base, index, Fitness::Fit);
            }
        }
    }

    /// Returns the items that depend on a check.
    fn items_of_check(&self, base: &LowerLayers, index: usize) -> impl Iterator<Item = ItemRef> + use<> {
        let at = self.health.trackers[index].at;
        let all = 0..base.cx.config.systems[at.system].items.len();
        all.filter(move |item| at.item.is_none_or(|own| own == *item))
            .map(move |item| ItemRef { system: at.system, item })
    }

    /// Returns whether an inconclusive check keeps its state: if it was healthy, or if an item was
    /// here before the daemon started.
    fn keeps_state_if_inconclusive(&self, base: &LowerLayers, index: usize) -> bool {
        // Another server reports that it has the role, which is evidence against this server.
        if self.has_lost_role(base, index) {
            return false;
        }
        match self.health.trackers[index].state {
            Fitness::Fit => true,
            Fitness::Young | Fitness::Unproven => self.holds_item_of(base, index),
            Fitness::Unhealthy => false,
        }
    }

    /// Records an inconclusive run. Only the first one in a row is an event.
    fn note_inconclusive(&mut self, base: &mut LowerLayers, index: usize, error: String) {
        let tracker = &mut self.health.trackers[index];
        let fall = tracker.spec.fall;
        tracker.error = Some((error.clone(), base.cx.now));

        if tracker.inconclusive_runs == 1 {
            base.cx.event(Event::CheckFailed { check: tracker.at, error, failures: 0, fall });
        }
        if tracker.inconclusive_runs == fall {
            // An item without a holder may have waited for this.
            self.table.schedule_all();
        }
    }

    fn set_fitness(&mut self, base: &mut LowerLayers, index: usize, state: Fitness) {
        let tracker = &mut self.health.trackers[index];
        if state == Fitness::Fit {
            tracker.recovering_since = None;
        }
        if tracker.state == state {
            return;
        }

        if tracker.state == Fitness::Fit && state == Fitness::Unhealthy {
            tracker.flaps = FlapCount { times: tracker.flaps.recent(base.cx.now) + 1, last: base.cx.now };
        }
        tracker.state = state;
        tracker.since = base.cx.now;

        base.cx.event(Event::Health { check: tracker.at, healthy: state == Fitness::Fit });
        self.table.fitness_changed();
    }
}
