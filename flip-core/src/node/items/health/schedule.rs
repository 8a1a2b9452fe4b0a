//! The schedule of the health checks, and the evaluation of their results.

use std::time::Duration;

use rand::RngExt;

use crate::base::event::{Event, ItemState};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::io::{CheckCall, CheckFault, Output};
use crate::node::channel::ctx::Timer;
use crate::node::items::Items;
use crate::node::items::base::Base;
use crate::node::items::health::{Probe, Run};

impl Items {
    /// Plans the first run of every check.
    pub(crate) fn begin_checks(&mut self, base: &mut Base) {
        if self.health.young {
            base.cx.timers.set(Timer::Young, base.cx.now + limits::CHECK_YOUTH);
        }
        let all: Vec<_> = (0..self.health.probes.len()).collect();
        self.begin_these(base, &all);
    }

    /// Plans the first runs of these checks, spread out so that many of them do not start at once.
    pub(crate) fn begin_these(&mut self, base: &mut Base, probes: &[usize]) {
        for probe in probes.iter().copied() {
            let most = limits::CHECK_SPREAD * u32::try_from(probes.len()).unwrap_or(u32::MAX);
            let most = most.min(self.health.probes[probe].spec.interval);
            let pause = most.mul_f64(base.cx.rng.random_range(0.0..1.0));
            base.cx.timers.set(Timer::Check(probe), base.cx.now + pause);
        }
    }

    /// Ends the time after the start in which other servers wait for checks that have not ended.
    pub(crate) fn end_startup(&mut self) {
        self.health.young = false;
        self.table.fitness_changed();
    }

    /// Starts a check that is due, or gives up a run of it that has taken too long.
    pub(crate) fn check_turn(&mut self, base: &mut Base, probe: usize) {
        if base.members.leaving.as_ref().is_some_and(|leaving| leaving.done) {
            return;
        }
        let spec = &self.health.probes[probe].spec;
        let Some(run) = self.health.probes[probe].run else {
            if self.asks_elsewhere(probe) {
                self.go_without(base, probe);
            } else if self.health.running.len() >= limits::CHECKS_AT_ONCE {
                self.health.waiting.push_back(probe);
            } else {
                self.run_check(base, probe);
            }
            return;
        };
        // The driver should have ended the run at its timeout, but did not.
        let error = format!("no result within {} ms", spec.timeout.as_millis());
        self.health.running.remove(&run.id);
        self.check_ended(base, probe, run, Err(CheckFault::Failed(error)));
    }

    /// Returns whether nobody can answer a check here, because the item is not here.
    fn asks_elsewhere(&self, probe: usize) -> bool {
        let probe = &self.health.probes[probe];
        let system = probe.at.system;
        probe.asks.is_some_and(|item| self.item_state(ItemRef { system, item }).0 != ItemState::Active)
    }

    /// Counts a check as healthy that nobody here can answer. If this server has had the item and
    /// failed, another one keeps it for a while.
    fn go_without(&mut self, base: &mut Base, probe: usize) {
        let entry = &mut self.health.probes[probe];
        base.cx.timers.set(Timer::Check(probe), base.cx.now + entry.spec.interval);
        entry.returning = Some(base.cx.now);
        let (falls, last) = entry.falls;
        let has_failed = falls > 0 && base.cx.now.since(last) < limits::FLAP_MEMORY;
        if !has_failed || !self.items_of(base, probe).all(|at| self.is_well_elsewhere(base, at)) {
            self.set_fitness(base, probe, Fitness::Fit);
        }
    }

    /// Starts a run of a check.
    pub(crate) fn run_check(&mut self, base: &mut Base, probe: usize) {
        let id = self.health.next_id;
        self.health.next_id += 1;
        self.health.running.insert(id, probe);
        let entry = &mut self.health.probes[probe];
        entry.run = Some(Run { id, since: base.cx.now, void: false });
        let (check, timeout) = (entry.at, entry.spec.timeout);
        base.cx.timers.set(Timer::Check(probe), base.cx.now + timeout + limits::CHECK_GRACE);
        base.cx.outputs.push_back(Output::Check(CheckCall { id, check, timeout }));
    }

    /// Takes in the result of a run.
    pub(crate) fn on_check_done(&mut self, base: &mut Base, id: u64, result: Result<(), CheckFault>) {
        let Some(probe) = self.health.running.remove(&id) else { return };
        let Some(run) = self.health.probes[probe].run else { return };
        let timeout = self.health.probes[probe].spec.timeout;
        let took = base.cx.now.since(run.since);
        let result = result.and_then(|()| {
            if took <= timeout {
                return Ok(());
            }
            let error = format!("took {} ms, expected at most {}", took.as_millis(), timeout.as_millis());
            Err(CheckFault::Failed(error))
        });
        self.check_ended(base, probe, run, result);
    }

    /// Ends a run of a check, plans the next one, and starts checks that were waiting.
    pub(crate) fn check_ended(
        &mut self,
        base: &mut Base,
        probe: usize,
        run: Run,
        result: Result<(), CheckFault>,
    ) {
        self.health.probes[probe].run = None;
        let next = if run.void {
            base.cx.now
        } else {
            let Probe { spec, state, .. } = &self.health.probes[probe];
            // A standby may stay one for years. To ask a database is cheap, to run a script may not be.
            let is_lost = result.is_err()
                && (spec.asks_for_one() || *state == Fitness::Fit)
                && self.has_lost_role(base, probe);
            let interval = spec.interval;
            let interval = if is_lost { interval.min(limits::ROLE_AGAIN) } else { interval };
            let jitter = base.cx.rng.random_range(0.9..1.1);
            (run.since + interval.mul_f64(jitter)).max(base.cx.now)
        };
        base.cx.timers.set(Timer::Check(probe), next);
        if !run.void {
            self.count_result(base, probe, result);
        }
        while self.health.running.len() < limits::CHECKS_AT_ONCE
            && let Some(waiting) = self.health.waiting.pop_front()
        {
            self.run_check(base, waiting);
        }
    }

    /// Makes the results of all present runs void. This node was stopped, and the answers for which
    /// its checks were waiting may have come and gone meanwhile.
    pub(crate) fn void_checks(&mut self) {
        for probe in self.health.running.values() {
            if let Some(run) = &mut self.health.probes[*probe].run {
                run.void = true;
            }
        }
    }

    /// Asks at once for a role that one server has at a time, because another server has gained or
    /// lost it.
    pub(crate) fn ask_for_roles(&mut self, base: &mut Base) {
        for (at, probe) in self.health.probes.iter().enumerate() {
            if probe.spec.looks_for_role() && probe.run.is_none() && !self.health.waiting.contains(&at) {
                base.cx.timers.set_earlier(Timer::Check(at), base.cx.now);
            }
        }
    }

    /// Returns whether a check asks for a role that one server has at a time, and another server
    /// says that it has it.
    fn has_lost_role(&self, base: &Base, probe: usize) -> bool {
        let probe = &self.health.probes[probe];
        let at = ItemRef { system: probe.at.system, item: probe.at.item.unwrap_or_default() };
        let is_there = at.item < base.cx.config.systems[at.system].items.len();
        probe.spec.looks_for_role() && is_there && self.is_another_fit(base, at)
    }

    /// Counts a result, and changes the fitness of the check if there are enough like it in a row.
    pub(crate) fn count_result(&mut self, base: &mut Base, probe: usize, result: Result<(), CheckFault>) {
        let entry = &mut self.health.probes[probe];
        if matches!(result, Err(CheckFault::NotAsked(_))) {
            entry.unanswered = entry.unanswered.saturating_add(1);
        } else {
            (entry.unanswered, entry.answered) = (0, true);
        }
        let (error, is_certain) = match result {
            Ok(()) => return self.count_success(base, probe),
            Err(CheckFault::NotAsked(error)) if self.stays_without_answer(base, probe) => {
                return self.note_unanswered(base, probe, error);
            }
            Err(CheckFault::OtherRole(error)) => (error, true),
            Err(CheckFault::Failed(error) | CheckFault::NotAsked(error)) => (error, false),
        };
        let entry = &mut self.health.probes[probe];
        (entry.successes, entry.returning) = (0, None);
        entry.failures = entry.failures.saturating_add(1);
        entry.error = Some((error.clone(), base.cx.now));
        let (check, failures, fall) = (entry.at, entry.failures, entry.spec.fall);
        base.cx.event(Event::CheckFailed { check, error, failures, fall });
        if failures >= fall || is_certain {
            self.set_fitness(base, probe, Fitness::Unhealthy);
        }
    }

    fn count_success(&mut self, base: &mut Base, probe: usize) {
        let entry = &mut self.health.probes[probe];
        entry.failures = 0;
        entry.successes = entry.successes.saturating_add(1);
        if entry.successes < entry.spec.rise {
            return;
        }
        if entry.state == Fitness::Unhealthy {
            let since = *entry.returning.get_or_insert(base.cx.now);
            if let Some((wait, why)) = self.probation(base, probe)
                && base.cx.now < since + wait
                && self.items_of(base, probe).all(|at| self.is_well_elsewhere(base, at))
            {
                let why = format!(
                    "it succeeds again, but {why}: it counts as healthy after {} s without a failure",
                    wait.as_secs()
                );
                self.health.probes[probe].error = Some((why, since));
                return;
            }
        }
        self.set_fitness(base, probe, Fitness::Fit);
    }

    /// Returns for how long an unhealthy check has to succeed before it counts as healthy, and why;
    /// none if it need not wait.
    fn probation(&self, base: &Base, probe: usize) -> Option<(Duration, String)> {
        let entry = &self.health.probes[probe];
        let wait = entry.damping(base.cx.config.timing.mature, base.cx.now);
        if !wait.is_zero() {
            return Some((wait, format!("has failed {} times lately", entry.falls.0)));
        }
        let has_moved = self.items_of(base, probe).any(|at| self.is_about_to_stay(base, at));
        has_moved.then(|| (limits::CHECK_MATURE, "another server has just taken over".to_owned()))
    }

    /// Returns how long until all checks that succeed again count as healthy; none if none waits.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn returns_in(&self, base: &Base) -> Option<Duration> {
        let now = base.cx.now;
        let ends = |probe: usize| Some(self.health.probes[probe].returning? + self.probation(base, probe)?.0);
        (0..self.health.probes.len())
            .filter_map(ends)
            .filter(|end| *end > now)
            .map(|end| end.since(now))
            .max()
    }

    /// Waits for nothing that says nothing against this server, if no server may have the item
    /// otherwise: neither for a check that never could ask, nor for a program under `notify`.
    pub(crate) fn go_without_waiting(&mut self, base: &mut Base, at: ItemRef) {
        let is_nowhere = self.table.placed && self.holders_now(base, at).is_empty();
        let speaks = |probe: &Probe| probe.state != Fitness::Fit && !probe.is_mute();
        if !is_nowhere || self.health.of(at).any(speaks) {
            return;
        }
        self.on_preparing(base, at, false);
        for probe in self.health.places_of(at) {
            self.set_fitness(base, probe, Fitness::Fit);
        }
    }

    /// Ends the damping of the checks of an item, if no other server is fit for it.
    pub(crate) fn end_damping(&mut self, base: &mut Base, at: ItemRef) {
        let waits = |probe: &usize| self.health.probes[*probe].returning.is_some();
        let waiting: Vec<_> = self.health.places_of(at).filter(waits).collect();
        if !waiting.is_empty() && !self.is_well_elsewhere(base, at) {
            waiting.into_iter().for_each(|probe| self.set_fitness(base, probe, Fitness::Fit));
        }
    }

    /// Returns the items that depend on a check.
    fn items_of(&self, base: &Base, probe: usize) -> impl Iterator<Item = ItemRef> + use<> {
        let at = self.health.probes[probe].at;
        let all = 0..base.cx.config.systems[at.system].items.len();
        all.filter(move |item| at.item.is_none_or(|own| own == *item))
            .map(move |item| ItemRef { system: at.system, item })
    }

    /// Returns whether a check that could not ask stays as it is: if it was healthy, or if an item
    /// was here before the daemon started.
    fn stays_without_answer(&self, base: &Base, probe: usize) -> bool {
        if self.has_lost_role(base, probe) {
            return false;
        }
        match self.health.probes[probe].state {
            Fitness::Fit => true,
            Fitness::Young | Fitness::Unproven => {
                self.items_of(base, probe).any(|at| self.item_state(at).0 == ItemState::Active)
            }
            Fitness::Unhealthy => false,
        }
    }

    /// Notes that a check could not ask. That is an event only if it could before.
    fn note_unanswered(&mut self, base: &mut Base, probe: usize, error: String) {
        let entry = &mut self.health.probes[probe];
        let (check, fall) = (entry.at, entry.spec.fall);
        entry.error = Some((error.clone(), base.cx.now));
        if entry.unanswered == 1 {
            base.cx.event(Event::CheckFailed { check, error, failures: 0, fall });
        }
        if entry.unanswered == fall {
            // An item that is nowhere may have waited for this.
            self.table.look_at_all();
        }
    }

    fn set_fitness(&mut self, base: &mut Base, probe: usize, state: Fitness) {
        let entry = &mut self.health.probes[probe];
        if state == Fitness::Fit {
            entry.returning = None;
        }
        if entry.state == state {
            return;
        }
        if (entry.state, state) == (Fitness::Fit, Fitness::Unhealthy) {
            let (falls, last) = entry.falls;
            let recent = if base.cx.now.since(last) < limits::FLAP_MEMORY { falls } else { 0 };
            entry.falls = (recent + 1, base.cx.now);
        }
        entry.state = state;
        entry.since = base.cx.now;
        let check = entry.at;
        base.cx.event(Event::Health { check, healthy: state == Fitness::Fit });
        self.table.fitness_changed();
    }
}
