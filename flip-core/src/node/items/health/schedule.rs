//! The schedule of the health checks, and the evaluation of their results.

use std::time::Duration;

use rand::RngExt;

use crate::base::event::{Event, ItemState};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::io::{CheckCall, CheckFault, Output};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::health::{CheckTracker, RunningCheck};

impl Items {
    /// Plans the first run of every check.
    pub(crate) fn start_checks(&mut self, base: &mut LowerLayers) {
        if self.health.warming_up {
            base.cx.timers.set(NodeTimer::WarmUpEnd, base.cx.now + limits::CHECK_WARM_UP_PERIOD);
        }
        let all: Vec<_> = (0..self.health.trackers.len()).collect();
        self.schedule_first_checks(base, &all);
    }

    /// Plans the first runs of these checks, spread out so that many of them do not start at once.
    pub(crate) fn schedule_first_checks(&mut self, base: &mut LowerLayers, probes: &[usize]) {
        for probe in probes.iter().copied() {
            let most = limits::CHECK_STAGGER_INTERVAL * u32::try_from(probes.len()).unwrap_or(u32::MAX);
            let most = most.min(self.health.trackers[probe].spec.interval);
            let pause = most.mul_f64(base.cx.rng.random_range(0.0..1.0));
            base.cx.timers.set(NodeTimer::Check(probe), base.cx.now + pause);
        }
    }

    /// Ends the time after the start in which other servers wait for checks that have not ended.
    pub(crate) fn end_warm_up(&mut self) {
        self.health.warming_up = false;
        self.table.fitness_changed();
    }

    /// Starts a check that is due, or gives up a run of it that has taken too long.
    pub(crate) fn on_check_timer(&mut self, base: &mut LowerLayers, probe: usize) {
        if base.members.leaving.as_ref().is_some_and(|leaving| leaving.done) {
            return;
        }
        let spec = &self.health.trackers[probe].spec;
        let Some(run) = self.health.trackers[probe].run else {
            if self.check_needs_absent_item(probe) {
                self.skip_check(base, probe);
            } else if self.health.running.len() >= limits::MAX_CONCURRENT_CHECKS {
                self.health.waiting.push_back(probe);
            } else {
                self.run_check(base, probe);
            }
            return;
        };
        // The driver should have ended the run at its timeout, but did not.
        let error = format!("no result within {} ms", spec.timeout.as_millis());
        self.health.running.remove(&run.id);
        self.finish_check(base, probe, run, Err(CheckFault::Failed(error)));
    }

    /// Returns whether nobody can answer a check here, because the item is not here.
    fn check_needs_absent_item(&self, probe: usize) -> bool {
        let probe = &self.health.trackers[probe];
        let system = probe.at.system;
        probe
            .required_item
            .is_some_and(|item| self.item_state(ItemRef { system, item }).0 != ItemState::Active)
    }

    /// Counts a check as healthy that nobody here can answer. If this server has had the item and
    /// failed, another one keeps it for a while.
    fn skip_check(&mut self, base: &mut LowerLayers, probe: usize) {
        let entry = &mut self.health.trackers[probe];
        base.cx.timers.set(NodeTimer::Check(probe), base.cx.now + entry.spec.interval);
        entry.recovering_since = Some(base.cx.now);
        let (falls, last) = entry.flaps;
        let has_failed = falls > 0 && base.cx.now.since(last) < limits::FLAP_WINDOW;
        if !has_failed || !self.items_of_check(base, probe).all(|at| self.is_placed_on_fit_peer(base, at)) {
            self.set_fitness(base, probe, Fitness::Fit);
        }
    }

    /// Starts a run of a check.
    pub(crate) fn run_check(&mut self, base: &mut LowerLayers, probe: usize) {
        let id = self.health.next_id;
        self.health.next_id += 1;
        self.health.running.insert(id, probe);
        let entry = &mut self.health.trackers[probe];
        entry.run = Some(RunningCheck { id, since: base.cx.now, invalidated: false });
        let (check, timeout) = (entry.at, entry.spec.timeout);
        base.cx.timers.set(NodeTimer::Check(probe), base.cx.now + timeout + limits::CHECK_TIMEOUT_MARGIN);
        base.cx.outputs.push_back(Output::Check(CheckCall { id, check, timeout }));
    }

    /// Takes in the result of a run.
    pub(crate) fn on_check_done(&mut self, base: &mut LowerLayers, id: u64, result: Result<(), CheckFault>) {
        let Some(probe) = self.health.running.remove(&id) else { return };
        let Some(run) = self.health.trackers[probe].run else { return };
        let timeout = self.health.trackers[probe].spec.timeout;
        let took = base.cx.now.since(run.since);
        let result = result.and_then(|()| {
            if took <= timeout {
                return Ok(());
            }
            let error = format!("took {} ms, expected at most {}", took.as_millis(), timeout.as_millis());
            Err(CheckFault::Failed(error))
        });
        self.finish_check(base, probe, run, result);
    }

    /// Ends a run of a check, plans the next one, and starts checks that were waiting.
    pub(crate) fn finish_check(
        &mut self,
        base: &mut LowerLayers,
        probe: usize,
        run: RunningCheck,
        result: Result<(), CheckFault>,
    ) {
        self.health.trackers[probe].run = None;
        let next = if run.invalidated {
            base.cx.now
        } else {
            let CheckTracker { spec, state, .. } = &self.health.trackers[probe];
            // A standby may stay one for years. To ask a database is cheap, to run a script may not be.
            let is_lost = result.is_err()
                && (spec.asks_for_one() || *state == Fitness::Fit)
                && self.has_lost_role(base, probe);
            let interval = spec.interval;
            let interval = if is_lost { interval.min(limits::MAX_ROLE_CHECK_INTERVAL) } else { interval };
            let jitter = base.cx.rng.random_range(0.9..1.1);
            (run.since + interval.mul_f64(jitter)).max(base.cx.now)
        };
        base.cx.timers.set(NodeTimer::Check(probe), next);
        if !run.invalidated {
            self.count_result(base, probe, result);
        }
        while self.health.running.len() < limits::MAX_CONCURRENT_CHECKS
            && let Some(waiting) = self.health.waiting.pop_front()
        {
            self.run_check(base, waiting);
        }
    }

    /// Makes the results of all present runs void. This node was stopped, and the answers for which
    /// its checks were waiting may have come and gone meanwhile.
    pub(crate) fn invalidate_running_checks(&mut self) {
        for probe in self.health.running.values() {
            if let Some(run) = &mut self.health.trackers[*probe].run {
                run.invalidated = true;
            }
        }
    }

    /// Asks at once for a role that one server has at a time, because another server has gained or
    /// lost it.
    pub(crate) fn recheck_roles(&mut self, base: &mut LowerLayers) {
        for (at, probe) in self.health.trackers.iter().enumerate() {
            if probe.spec.looks_for_role() && probe.run.is_none() && !self.health.waiting.contains(&at) {
                base.cx.timers.set_earlier(NodeTimer::Check(at), base.cx.now);
            }
        }
    }

    /// Returns whether a check asks for a role that one server has at a time, and another server
    /// says that it has it.
    fn has_lost_role(&self, base: &LowerLayers, probe: usize) -> bool {
        let probe = &self.health.trackers[probe];
        let at = ItemRef { system: probe.at.system, item: probe.at.item.unwrap_or_default() };
        let is_there = at.item < base.cx.config.systems[at.system].items.len();
        probe.spec.looks_for_role() && is_there && self.has_fit_peer(base, at)
    }

    /// Counts a result, and changes the fitness of the check if there are enough like it in a row.
    pub(crate) fn count_result(
        &mut self,
        base: &mut LowerLayers,
        probe: usize,
        result: Result<(), CheckFault>,
    ) {
        let entry = &mut self.health.trackers[probe];
        if matches!(result, Err(CheckFault::NotAsked(_))) {
            entry.inconclusive_runs = entry.inconclusive_runs.saturating_add(1);
        } else {
            (entry.inconclusive_runs, entry.ever_conclusive) = (0, true);
        }
        let (error, is_certain) = match result {
            Ok(()) => return self.count_success(base, probe),
            Err(CheckFault::NotAsked(error)) if self.keeps_state_if_inconclusive(base, probe) => {
                return self.note_inconclusive(base, probe, error);
            }
            Err(CheckFault::OtherRole(error)) => (error, true),
            Err(CheckFault::Failed(error) | CheckFault::NotAsked(error)) => (error, false),
        };
        let entry = &mut self.health.trackers[probe];
        (entry.successes, entry.recovering_since) = (0, None);
        entry.failures = entry.failures.saturating_add(1);
        entry.error = Some((error.clone(), base.cx.now));
        let (check, failures, fall) = (entry.at, entry.failures, entry.spec.fall);
        base.cx.event(Event::CheckFailed { check, error, failures, fall });
        if failures >= fall || is_certain {
            self.set_fitness(base, probe, Fitness::Unhealthy);
        }
    }

    fn count_success(&mut self, base: &mut LowerLayers, probe: usize) {
        let entry = &mut self.health.trackers[probe];
        entry.failures = 0;
        entry.successes = entry.successes.saturating_add(1);
        if entry.successes < entry.spec.rise {
            return;
        }
        if entry.state == Fitness::Unhealthy {
            let since = *entry.recovering_since.get_or_insert(base.cx.now);
            if let Some((wait, why)) = self.recovery_hold_down(base, probe)
                && base.cx.now < since + wait
                && self.items_of_check(base, probe).all(|at| self.is_placed_on_fit_peer(base, at))
            {
                let why = format!(
                    "it succeeds again, but {why}: it counts as healthy after {} s without a failure",
                    wait.as_secs()
                );
                self.health.trackers[probe].error = Some((why, since));
                return;
            }
        }
        self.set_fitness(base, probe, Fitness::Fit);
    }

    /// Returns for how long an unhealthy check has to succeed before it counts as healthy, and why;
    /// none if it need not wait.
    fn recovery_hold_down(&self, base: &LowerLayers, probe: usize) -> Option<(Duration, String)> {
        let entry = &self.health.trackers[probe];
        let wait = entry.hold_down(base.cx.config.timing.mature, base.cx.now);
        if !wait.is_zero() {
            return Some((wait, format!("has failed {} times lately", entry.flaps.0)));
        }
        let has_moved = self.items_of_check(base, probe).any(|at| self.has_unrecorded_stay(base, at));
        has_moved.then(|| (limits::CHECK_HOLD_DOWN_PERIOD, "another server has just taken over".to_owned()))
    }

    /// Returns how long until all checks that succeed again count as healthy; none if none waits.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn hold_down_remaining(&self, base: &LowerLayers) -> Option<Duration> {
        let now = base.cx.now;
        let ends = |probe: usize| {
            Some(self.health.trackers[probe].recovering_since? + self.recovery_hold_down(base, probe)?.0)
        };
        (0..self.health.trackers.len())
            .filter_map(ends)
            .filter(|end| *end > now)
            .map(|end| end.since(now))
            .max()
    }

    /// Waits for nothing that says nothing against this server, if no server may have the item
    /// otherwise: neither for a check that never could ask, nor for a program under `notify`.
    pub(crate) fn waive_inconclusive_checks(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let is_nowhere = self.table.placed && self.assigned_holders(base, at).is_empty();
        let speaks = |probe: &CheckTracker| probe.state != Fitness::Fit && !probe.is_never_conclusive();
        if !is_nowhere || self.health.checks_of(at).any(speaks) {
            return;
        }
        self.on_preparing(base, at, false);
        for probe in self.health.check_indices(at) {
            self.set_fitness(base, probe, Fitness::Fit);
        }
    }

    /// Ends the damping of the checks of an item, if no other server is fit for it.
    pub(crate) fn end_hold_down(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let waits = |probe: &usize| self.health.trackers[*probe].recovering_since.is_some();
        let waiting: Vec<_> = self.health.check_indices(at).filter(waits).collect();
        if !waiting.is_empty() && !self.is_placed_on_fit_peer(base, at) {
            waiting.into_iter().for_each(|probe| self.set_fitness(base, probe, Fitness::Fit));
        }
    }

    /// Returns the items that depend on a check.
    fn items_of_check(&self, base: &LowerLayers, probe: usize) -> impl Iterator<Item = ItemRef> + use<> {
        let at = self.health.trackers[probe].at;
        let all = 0..base.cx.config.systems[at.system].items.len();
        all.filter(move |item| at.item.is_none_or(|own| own == *item))
            .map(move |item| ItemRef { system: at.system, item })
    }

    /// Returns whether a check that could not ask stays as it is: if it was healthy, or if an item
    /// was here before the daemon started.
    fn keeps_state_if_inconclusive(&self, base: &LowerLayers, probe: usize) -> bool {
        if self.has_lost_role(base, probe) {
            return false;
        }
        match self.health.trackers[probe].state {
            Fitness::Fit => true,
            Fitness::Young | Fitness::Unproven => {
                self.items_of_check(base, probe).any(|at| self.item_state(at).0 == ItemState::Active)
            }
            Fitness::Unhealthy => false,
        }
    }

    /// Notes that a check could not ask. That is an event only if it could before.
    fn note_inconclusive(&mut self, base: &mut LowerLayers, probe: usize, error: String) {
        let entry = &mut self.health.trackers[probe];
        let (check, fall) = (entry.at, entry.spec.fall);
        entry.error = Some((error.clone(), base.cx.now));
        if entry.inconclusive_runs == 1 {
            base.cx.event(Event::CheckFailed { check, error, failures: 0, fall });
        }
        if entry.inconclusive_runs == fall {
            // An item that is nowhere may have waited for this.
            self.table.schedule_all();
        }
    }

    fn set_fitness(&mut self, base: &mut LowerLayers, probe: usize, state: Fitness) {
        let entry = &mut self.health.trackers[probe];
        if state == Fitness::Fit {
            entry.recovering_since = None;
        }
        if entry.state == state {
            return;
        }
        if (entry.state, state) == (Fitness::Fit, Fitness::Unhealthy) {
            let (falls, last) = entry.flaps;
            let recent = if base.cx.now.since(last) < limits::FLAP_WINDOW { falls } else { 0 };
            entry.flaps = (recent + 1, base.cx.now);
        }
        entry.state = state;
        entry.since = base.cx.now;
        let check = entry.at;
        base.cx.event(Event::Health { check, healthy: state == Fitness::Fit });
        self.table.fitness_changed();
    }
}
