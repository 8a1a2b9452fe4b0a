//! Health checks, and their state on this node. An item is kept away from servers on which its
//! checks fail. Each check has a `Fitness`, which changes as in HAProxy:
//!
//! ```text
//!  Unproven or Unhealthy ── `rise` successes in a row ──▶ Fit
//!  Unproven or Fit ──────── `fall` failures in a row ───▶ Unhealthy
//! ```
//!
//! A server is as fit for an item as the worst of the item's checks. If that check is `Unproven`,
//! the server does not take the item, but keeps it if it has it, so that a restart of the daemon
//! moves nothing. In the first second after the start, `Unproven` counts as `Young`, and the other
//! servers do not take the items that belong here: most checks finish in that time, and the items
//! need not move twice.
//!
//! `schedule` runs the checks, and `results` counts them. `inconclusive` handles runs that could
//! not query the service, `hold_down` delays the recovery of a check that flaps, and `rerun` gets
//! fresh results before a move. `start` spares a service that is starting.

mod hold_down;
mod inconclusive;
#[cfg(test)]
mod last_resort_tests;
pub(crate) mod passes;
mod rerun;
mod results;
pub(crate) mod schedule;
mod start;
#[cfg(any(test, feature = "sim"))]
mod testing;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use crate::base::event::ItemState;
use crate::base::fitness::{FaultKind, Fitness};
use crate::base::id::{CheckRef, ItemRef};
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::{Time, millis};
use crate::config::ItemProperty;
use crate::config::checks::PassesOn;
use crate::config::index_map::IndexMap;
use crate::config::{Check, Config, ItemMode, System, WhenAllFail};
use crate::node::channel::ctx::Ctx;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::report::status::{CheckHealth, CheckStatus};

/// All checks that this node runs.
#[derive(Debug, Default)]
pub(crate) struct HealthChecks {
    trackers: Vec<CheckTracker>,
    /// By system, the checks of the whole system, as indices in `trackers`.
    systems: Vec<Range<usize>>,
    /// The checks of each item that has its own.
    items: SortedMap<ItemRef, Range<usize>>,
    /// The items that an operator has paused. The checks of their system do not count for them.
    paused: BTreeSet<ItemRef>,
    /// The items for which a check has no result here, while another server passes all checks.
    outranked: BTreeSet<ItemRef>,
    /// The runs that have not ended, by id, each with the index of its check in `trackers`.
    running: SortedMap<u64, usize>,
    /// Checks that are due, but have to wait because too many run.
    waiting: VecDeque<usize>,
    /// The id of the next run.
    next_id: u64,
    /// Some item of the config has a health check.
    pub(crate) has_checks: bool,
    /// This node has just started.
    warming_up: bool,
}

impl HealthChecks {
    /// Returns the checks of a config, none of which has run.
    pub(crate) fn new(config: &Config, now: Time) -> Self {
        let mut health = Self { next_id: 1, ..Self::default() };
        for (system, spec) in config.systems.iter().enumerate() {
            let of_system = health.add_checks(config, system, None, now);
            health.systems.push(of_system);

            for (item, _) in spec.items.with(ItemProperty::Checked) {
                let of_item = health.add_checks(config, system, Some(item), now);
                health.items.insert(ItemRef { system, item }, of_item);
            }
        }

        let paused = config.item_modes().filter(|(_, mode)| *mode == ItemMode::Paused);
        health.paused = paused.map(|(at, _)| at).collect();
        health.warming_up = !health.trackers.is_empty();
        health
    }

    /// Adds the checks of an item, or of the whole system, if this server takes part in the system.
    /// Returns their positions in `trackers`.
    fn add_checks(&mut self, config: &Config, system: usize, item: Option<usize>, now: Time) -> Range<usize> {
        let spec = &config.systems[system];
        let checks = item.map_or(&spec.checks, |item| &spec.items[item].checks);
        self.has_checks |= !checks.is_empty();

        let begin = self.trackers.len();
        if config.my().systems.contains(&system) {
            for (index, check) in checks.iter().enumerate() {
                let at = CheckRef { system, item, check: index };
                self.trackers.push(CheckTracker::new(spec, at, check, now));
            }
        }
        begin..self.trackers.len()
    }

    /// Remaps positions after a config change. A check that is the same at the same item or system
    /// keeps its state. Returns the new position of each check, and the checks that are new.
    pub(crate) fn reindex(
        &mut self,
        to: &IndexMap,
        config: &Config,
        now: Time,
    ) -> (Vec<Option<usize>>, Vec<usize>) {
        let Self {
            trackers,
            systems: _,
            items: _,
            paused: _,
            outranked,
            running,
            waiting,
            next_id,
            has_checks: _,
            warming_up,
        } = std::mem::replace(self, Self::new(config, now));

        let mut new_checks: BTreeSet<_> = (0..self.trackers.len()).collect();
        let mut new_positions = Vec::with_capacity(trackers.len());
        for tracker in trackers {
            let mut candidates = self.checks_in_new_config(to, tracker.at).unwrap_or_default();
            let position =
                candidates.find(|at| new_checks.contains(at) && self.trackers[*at].spec == tracker.spec);
            if let Some(position) = position {
                new_checks.remove(&position);
                let CheckTracker { at, required_item, .. } = self.trackers[position];
                self.trackers[position] = CheckTracker { at, required_item, ..tracker };
            }
            new_positions.push(position);
        }

        let new_index = |index: usize| new_positions.get(index).copied().flatten();
        self.running = running.into_iter().filter_map(|(id, index)| Some((id, new_index(index)?))).collect();
        self.waiting = waiting.into_iter().filter_map(new_index).collect();
        self.outranked = outranked;
        to.set_of_items(&mut self.outranked);
        self.next_id = next_id;
        self.warming_up = warming_up && !self.trackers.is_empty();
        (new_positions, new_checks.into_iter().collect())
    }

    /// Returns the positions of all checks of the item or system that had this check in the former
    /// config; none if it is gone.
    fn checks_in_new_config(&self, to: &IndexMap, former: CheckRef) -> Option<Range<usize>> {
        let Some(item) = former.item else {
            return Some(self.systems[to.system(former.system)?].clone());
        };
        let at = to.item(ItemRef { system: former.system, item })?;
        self.items.get(&at).cloned()
    }

    /// Returns the checks on which an item depends here.
    fn checks_of(&self, at: ItemRef) -> impl Iterator<Item = &CheckTracker> {
        self.check_indices(at).map(|index| &self.trackers[index])
    }

    /// Returns the positions of those checks in `trackers`.
    fn check_indices(&self, at: ItemRef) -> impl Iterator<Item = usize> + use<> {
        let of_system = if self.paused.contains(&at) { 0..0 } else { self.systems[at.system].clone() };
        of_system.chain(self.items.get(&at).cloned().unwrap_or_default())
    }

    /// Returns the state of each of those checks.
    pub(super) fn check_states(&self, at: ItemRef) -> impl Iterator<Item = Fitness> {
        // Servers compare these by position, so the paused ones keep their places.
        let paused = if self.paused.contains(&at) { self.systems[at.system].len() } else { 0 };
        std::iter::repeat_n(Fitness::Fit, paused).chain(self.checks_of(at).map(|tracker| tracker.state))
    }

    /// Returns the error of a check that fails, and is the item's own.
    pub(super) fn own_failure(&self, at: ItemRef) -> Option<String> {
        let mut own = self.checks_of(at).filter(|tracker| tracker.at.item.is_some());
        let failed = own.find(|tracker| tracker.fault() == Some(FaultKind::Check))?;
        let (error, _) = failed.error.as_ref()?;
        Some(format!("{}: {error}", failed.spec.kind))
    }

    /// Returns how fit this node is for an item, by its health checks.
    pub(crate) fn fitness(&self, at: ItemRef) -> Fitness {
        let without_result = if self.outranked.contains(&at) { Fitness::Unhealthy } else { Fitness::Fit };
        let states = self.checks_of(at).map(|it| if it.has_no_result() { without_result } else { it.state });
        match states.max() {
            Some(Fitness::Unproven) if self.warming_up => Fitness::Young,
            worst => worst.unwrap_or_default(),
        }
    }

    /// Returns the kind of an item's fault here, by its health checks.
    pub(crate) fn fault(&self, at: ItemRef) -> Option<FaultKind> {
        self.checks_of(at).filter_map(CheckTracker::fault).min()
    }

    /// Returns the items that have a fault here, by their health checks.
    pub(super) fn affected_items(&self, cx: &Ctx) -> impl Iterator<Item = ItemRef> {
        let items = (!self.trackers.is_empty()).then(|| cx.item_refs());
        items.into_iter().flatten().filter(|at| self.fault(*at).is_some())
    }
}

/// A check and its results.
#[derive(Debug)]
struct CheckTracker {
    at: CheckRef,
    spec: Check,
    /// The item that must be active here for the check to succeed.
    required_item: Option<usize>,
    state: Fitness,
    /// When `state` last changed.
    since: Time,
    /// Successes in a row, if the last result was one.
    successes: u32,
    /// Failures in a row, if the last result was one.
    failures: u32,
    /// The error of the last failure, and its time.
    error: Option<(String, Time)>,
    /// The last failure only showed that the service has another role.
    has_other_role: bool,
    /// Inconclusive runs in a row, if the last run was one.
    inconclusive_runs: u32,
    /// The failure that ended its healthy state was a timeout, while this server held an item that
    /// depends on the check. `hold_down` takes that as a sign of overload by the item's clients.
    timed_out_as_holder: bool,
    flaps: FlapCount,
    /// Since when it has succeeded again without counting as healthy yet.
    recovering_since: Option<Time>,
    /// When it last passed after a failure, or completed the successes that `rise` asks for.
    recovered_at: Option<Time>,
    /// When the last run that has a result began.
    last_run_began: Option<Time>,
    /// When the last successful run began, for a check of a service.
    passed_at: Option<Time>,
    /// An item waits for its next result.
    is_awaited: bool,
    run: Option<RunningCheck>,
}

/// How many times a check became unhealthy after it had been healthy.
#[derive(Clone, Copy, Debug)]
struct FlapCount {
    times: u32,
    last: Time,
}

impl FlapCount {
    /// Returns the count, or zero if the last flap is too long ago to matter.
    fn recent(self, now: Time) -> u32 {
        if now.since(self.last) < limits::FLAP_WINDOW { self.times } else { 0 }
    }
}

impl CheckTracker {
    fn new(system: &System, at: CheckRef, spec: &Check, now: Time) -> Self {
        Self {
            at,
            spec: spec.clone(),
            required_item: required_item(system, at.item, spec),
            state: Fitness::Unproven,
            since: now,
            successes: 0,
            failures: 0,
            error: None,
            has_other_role: false,
            inconclusive_runs: 0,
            timed_out_as_holder: false,
            flaps: FlapCount { times: 0, last: now },
            recovering_since: None,
            recovered_at: None,
            last_run_began: None,
            passed_at: None,
            is_awaited: false,
            run: None,
        }
    }

    /// Returns whether the check also runs while its item is elsewhere.
    fn runs_on_standby(&self) -> bool {
        self.required_item.is_none() && self.spec.passes_on != Some(PassesOn::Holder)
    }

    fn fault(&self) -> Option<FaultKind> {
        match self.state {
            _ if self.has_no_result() => Some(FaultKind::NoResult),
            Fitness::Fit if self.inconclusive_runs >= self.spec.fall => Some(FaultKind::StaleResult),
            Fitness::Fit => None,
            Fitness::Young | Fitness::Unproven => Some(FaultKind::Pending),
            Fitness::Unhealthy if self.recovering_since.is_some() => Some(FaultKind::Old),
            Fitness::Unhealthy if self.has_other_role => Some(FaultKind::Role),
            Fitness::Unhealthy => Some(FaultKind::Check),
        }
    }

    fn status(&self, now: Time) -> CheckStatus {
        CheckStatus {
            check: self.spec.kind.to_string(),
            health: match self.state {
                Fitness::Fit => CheckHealth::Healthy,
                Fitness::Young | Fitness::Unproven => CheckHealth::Unproven,
                Fitness::Unhealthy => CheckHealth::Unhealthy,
            },
            since_ms: millis(now.since(self.since)),
            // Inconclusive runs are shown as failures, because the service is not monitored
            // meanwhile. A service that has another role does not fail.
            failures: match self.fault() {
                Some(FaultKind::Role) => 0,
                _ => self.failures.max(self.inconclusive_runs),
            },
            error: self.error.as_ref().map(|(text, _)| text.clone()),
            error_ms: self.error.as_ref().map(|(_, at)| millis(now.since(*at))),
            unanswered: self.inconclusive_runs > 0 && self.state != Fitness::Unhealthy,
        }
    }
}

/// Returns the item that must be active on a server for a check to succeed there. That is the
/// check's own item if a script starts its service on the holder, or else the
/// item whose address the check connects to. `item` is none for a check of the whole system. Only
/// the holder runs such a check, and the other servers count as fit.
pub(crate) fn required_item(system: &System, item: Option<usize>, check: &Check) -> Option<usize> {
    if item.is_some() && system.checks_only_on_holder() {
        return item;
    }

    let target_address = check.kind.target_ip()?;
    let mut candidates = item.map_or(0..system.items.len(), |item| item..item + 1);
    candidates.find(|candidate| system.items[*candidate].ip.as_ref().is_some_and(|ip| ip.has(target_address)))
}

/// A run of a check that has not ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunningCheck {
    id: u64,
    since: Time,
    /// This process was paused during the run, so the result does not count.
    invalidated: bool,
}

impl Items {
    /// Returns whether an item stays although its checks fail. That needs
    /// `"when_all_fail": "keep"`, and either placement finds no better server or there is no
    /// quorum.
    pub(crate) fn is_kept_while_unhealthy(&self, base: &LowerLayers, at: ItemRef, state: ItemState) -> bool {
        // A check without a result releases nothing: the item is handed over as in a planned move.
        if state == ItemState::Active && self.fitness.checks.fault(at) == Some(FaultKind::NoResult) {
            return true;
        }
        if base.cx.config.item_at(at).policy.when_all_fail != WhenAllFail::Keep {
            return false;
        }

        let is_here = matches!(state, ItemState::Active | ItemState::Acquiring | ItemState::Releasing);
        (is_here && !base.members.has_quorum) || self.assignment.is_assigned_here(base, at)
    }
}

impl FitnessTracker {
    /// Returns the number of checks that are due and wait for others to end.
    pub(crate) fn waiting_check_count(&self) -> usize {
        self.checks.waiting.len()
    }

    /// Returns the last results of an item's health checks on this node, and a failed preflight.
    pub(crate) fn check_status(&self, at: ItemRef, now: Time) -> Vec<CheckStatus> {
        let checks = self.checks.checks_of(at).map(|tracker| tracker.status(now));
        checks.chain(self.preflights.status(at, now)).collect()
    }

    /// Returns whether one of an item's checks has no verdict yet, and may be about to fail. Runs
    /// that are inconclusive do not take an item from its holder.
    pub(crate) fn has_unproven_check(&self, at: ItemRef) -> bool {
        self.checks.checks_of(at).any(|tracker| {
            tracker.state == Fitness::Unproven && tracker.successes == 0 && tracker.inconclusive_runs == 0
        })
    }
}
