//! Health checks: their schedule, their results, and the servers that are fit to hold an item.
//!
//! ```text
//!              rise successes in a row
//!  Unproven ────────────────────────────▶ Fit ◀──────┐ rise successes in a row
//!      │                                   │         │
//!      └──────────────▶ Unhealthy ◀────────┴─────────┘
//!        fall failures in a row   fall failures in a row
//! ```
//!
//! `rise` and `fall` work as in HAProxy, with these exceptions:
//!
//! - A service that reports its role (primary or standby) does not flap, so one such answer is
//!   enough.
//! - An inconclusive run (the check could not query the service) says nothing about the service, so
//!   a healthy check stays healthy. A server whose check was never conclusive takes an item only if
//!   no other server may have it.
//! - A check that an edit has added is inconclusive until it has passed on some server: it may have
//!   a typo.
//! - A check of the item's own address can succeed only on the holder, and so can a check of a
//!   service that runs only there (`first`, `"passes_on": "holder"`). So only the holder runs it,
//!   and the others count as fit until they have the item themselves.
//! - A flapping service would move its items each time. From the second time on, it has to succeed
//!   for a while before it counts as healthy, unless no other server is fit.
//! - A service that times out on the holder, and answers as soon as the item has left, was overloaded
//!   by the item's clients. The next holder will be too, so this server waits even if that one fails.
//! - The same holds just after another server has taken an item that is to stay there (`failback`).
//!   Otherwise one answer of a sick former primary would get it back.
//!
//! An item is as fit as the worst of its checks. An `Unproven` item is not taken, but stays if it
//! is here, so that a restart of the daemon moves nothing. In the first second after the start, the
//! other servers also wait for it (`Young`): most checks finish in that time, and an item that is
//! at home here need not move twice. Every server publishes its fitness for each checked item
//! ([`crate::rules::facts`]), so all servers compute the same placement.

#[cfg(test)]
mod last_resort_tests;
pub(crate) mod passes;
pub(crate) mod schedule;
#[cfg(any(test, feature = "sim"))]
mod testing;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use crate::base::event::{ItemState, Reason};
use crate::base::fitness::Fitness;
use crate::base::id::{CheckRef, ItemId, ItemRef};
use crate::base::limits;
use crate::base::time::{Time, millis};
use crate::config::checks::PassesOn;
use crate::config::index_map::IndexMap;
use crate::config::{Check, Config, SystemKind, WhenAllFail};
use crate::node::channel::ctx::Ctx;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::report::status::{CheckHealth, CheckStatus};

/// All checks that this node runs.
#[derive(Debug, Default)]
pub(crate) struct HealthChecks {
    trackers: Vec<CheckTracker>,
    /// By system, the checks of the whole system.
    systems: Vec<Range<usize>>,
    /// By system, then by item, the checks of the single item.
    items: Vec<Vec<Range<usize>>>,
    /// The check of each run that has not ended.
    running: BTreeMap<u64, usize>,
    /// Checks that are due, but have to wait because too many run.
    waiting: VecDeque<usize>,
    next_id: u64,
    /// Some item of the config has a health check.
    pub(crate) has_checks: bool,
    /// This node has just started.
    warming_up: bool,
}

/// A check and its results.
#[derive(Debug)]
struct CheckTracker {
    at: CheckRef,
    spec: Check,
    /// The item that must be active here for the check to succeed.
    required_item: Option<usize>,
    state: Fitness,
    since: Time,
    /// Successes in a row, if the last result was one.
    successes: u32,
    /// Failures in a row, if the last result was one.
    failures: u32,
    /// The error of the last failure, and its time.
    error: Option<(String, Time)>,
    /// Inconclusive runs in a row, if the last run was one.
    inconclusive_runs: u32,
    /// At least one run was conclusive.
    ever_conclusive: bool,
    /// When an edit added it, until it has passed on some server.
    added_at: Option<Time>,
    /// Its last failure was a timeout, while this server held an item of it.
    timed_out_as_holder: bool,
    /// How many times it became unhealthy after it had been healthy, and the last time.
    flaps: (u32, Time),
    /// Since when it has succeeded again without counting as healthy yet.
    recovering_since: Option<Time>,
    run: Option<RunningCheck>,
}

impl CheckTracker {
    /// Returns whether no run has been conclusive so far, and probably none will be. Never true for
    /// a role check: ignoring that one could put the item on a standby.
    fn is_never_conclusive(&self) -> bool {
        !self.ever_conclusive && self.inconclusive_runs >= self.spec.fall && !self.spec.looks_for_role()
    }

    /// Returns whether the check also runs while its item is elsewhere.
    fn runs_on_standby(&self) -> bool {
        self.required_item.is_none() && self.spec.passes_on != Some(PassesOn::Holder)
    }

    /// Returns whether the check timed out under the load of its item, and passed once that had left.
    fn was_overloaded(&self) -> bool {
        let soon = self.since + self.spec.timeout + 2 * self.spec.interval;
        self.timed_out_as_holder && self.recovering_since.is_some_and(|since| since <= soon)
    }

    /// Returns for how long it has to succeed before it counts as healthy again.
    fn hold_down(&self, mature: Duration, now: Time) -> Duration {
        let (flaps, last) = self.flaps;
        // A role that comes back is not a flap, and nobody else has it.
        if flaps < 2 || now.since(last) >= limits::FLAP_WINDOW || self.spec.looks_for_role() {
            return Duration::ZERO;
        }
        (mature.max(limits::CHECK_HOLD_DOWN_PERIOD) * 2u32.pow((flaps - 1).min(16)))
            .min(limits::MAX_HOLD_DOWN_PERIOD)
    }
}

/// A run of a check that has not ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunningCheck {
    id: u64,
    since: Time,
    /// This node was stopped meanwhile, so the result does not count.
    invalidated: bool,
}

impl HealthChecks {
    /// Returns the checks of a config, none of which has run.
    pub(crate) fn new(config: &Config, now: Time) -> Self {
        let mut health = Self { next_id: 1, ..Self::default() };
        for (system, spec) in config.systems.iter().enumerate() {
            let takes_part = config.my().systems.contains(&system);
            let required_item_of = |item: Option<usize>, check: &Check| {
                if item.is_some_and(|item| !spec.items[item].first.is_empty()) {
                    return item;
                }
                let address = check.kind.asks()?;
                let has = |item: &usize| spec.items[*item].ip.as_ref().is_some_and(|ip| ip.has(address));
                item.map_or(0..spec.items.len(), |item| item..item + 1).find(has)
            };
            let mut add = |item: Option<usize>, checks: &[Check]| {
                health.has_checks |= !checks.is_empty();
                let begin = health.trackers.len();
                let local = if takes_part { checks } else { &[] };
                health.trackers.extend(local.iter().enumerate().map(|(check, spec)| CheckTracker {
                    at: CheckRef { system, item, check },
                    required_item: required_item_of(item, spec),
                    spec: spec.clone(),
                    state: Fitness::Unproven,
                    since: now,
                    successes: 0,
                    failures: 0,
                    error: None,
                    inconclusive_runs: 0,
                    ever_conclusive: false,
                    added_at: None,
                    timed_out_as_holder: false,
                    flaps: (0, now),
                    recovering_since: None,
                    run: None,
                }));
                begin..health.trackers.len()
            };
            let whole = add(None, &spec.checks);
            let own =
                spec.items.iter().enumerate().map(|(item, spec)| add(Some(item), &spec.checks)).collect();
            health.systems.push(whole);
            health.items.push(own);
        }
        health.warming_up = !health.trackers.is_empty();
        health
    }

    /// Returns the number of checks that are due and wait for others to end.
    pub(crate) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    /// Remaps positions after a config change. A check that is the same at the same item or system
    /// keeps its state. Returns the new position of each check, and the checks that are new.
    pub(crate) fn reindex(
        &mut self,
        to: &IndexMap,
        config: &Config,
        now: Time,
    ) -> (Vec<Option<usize>>, Vec<usize>) {
        let Self { trackers, systems: _, items: _, running, waiting, next_id, has_checks: _, warming_up } =
            std::mem::replace(self, Self::new(config, now));
        let mut fresh: BTreeSet<_> = (0..self.trackers.len()).collect();
        let mut moved = Vec::with_capacity(trackers.len());
        for tracker in trackers {
            let CheckRef { system, item, .. } = tracker.at;
            let range = match item {
                None => to.system(system).map(|system| self.systems[system].clone()),
                Some(item) => {
                    to.item(ItemRef { system, item }).map(|at| self.items[at.system][at.item].clone())
                }
            };
            let same = |at: &usize| fresh.contains(at) && self.trackers[*at].spec == tracker.spec;
            let place = range.into_iter().flatten().find(same);
            if let Some(place) = place {
                fresh.remove(&place);
                let CheckTracker { at, required_item, .. } = self.trackers[place];
                self.trackers[place] = CheckTracker { at, required_item, ..tracker };
            }
            moved.push(place);
        }
        fresh.iter().for_each(|index| self.trackers[*index].added_at = Some(now));
        let place = |index: usize| moved.get(index).copied().flatten();
        self.running = running.into_iter().filter_map(|(id, index)| Some((id, place(index)?))).collect();
        self.waiting = waiting.into_iter().filter_map(place).collect();
        self.next_id = next_id;
        self.warming_up = warming_up && !self.trackers.is_empty();
        (moved, fresh.into_iter().collect())
    }

    /// Returns the checks on which an item depends here.
    fn checks_of(&self, at: ItemRef) -> impl Iterator<Item = &CheckTracker> {
        self.check_indices(at).map(|index| &self.trackers[index])
    }

    /// Returns the positions of those checks in `trackers`.
    fn check_indices(&self, at: ItemRef) -> impl Iterator<Item = usize> + use<> {
        self.systems[at.system].clone().chain(self.items[at.system][at.item].clone())
    }

    /// Returns the state of each of those checks.
    pub(crate) fn check_states(&self, at: ItemRef) -> impl Iterator<Item = Fitness> {
        self.checks_of(at).map(|tracker| tracker.state)
    }

    /// Returns how fit this node is for an item, by its health checks.
    pub(crate) fn fitness(&self, at: ItemRef) -> Fitness {
        match self.check_states(at).max() {
            Some(Fitness::Unproven) if self.warming_up => Fitness::Young,
            worst => worst.unwrap_or_default(),
        }
    }

    /// Returns the items for which this node is not fit, by their health checks.
    pub(crate) fn unfit(&self, cx: &Ctx) -> BTreeMap<ItemId, Fitness> {
        if self.trackers.is_empty() {
            return BTreeMap::new();
        }
        let all = cx.item_refs().map(|at| (cx.item_id(at), self.fitness(at)));
        all.filter(|(_, fitness)| *fitness != Fitness::Fit).collect()
    }
}

impl Items {
    /// Returns the last results of an item's health checks on this node, and a failed preflight.
    pub(crate) fn check_status(&self, at: ItemRef, now: Time) -> Vec<CheckStatus> {
        let status = |tracker: &CheckTracker| CheckStatus {
            check: tracker.spec.kind.to_string(),
            health: match tracker.state {
                Fitness::Fit => CheckHealth::Healthy,
                Fitness::Young | Fitness::Unproven => CheckHealth::Unproven,
                Fitness::Unhealthy => CheckHealth::Unhealthy,
            },
            since_ms: millis(now.since(tracker.since)),
            // Inconclusive runs are shown as failures, because the service is not monitored
            // meanwhile.
            failures: tracker.failures.max(tracker.inconclusive_runs),
            error: tracker.error.as_ref().map(|(text, _)| text.clone()),
            error_ms: tracker.error.as_ref().map(|(_, at)| millis(now.since(*at))),
            unanswered: tracker.inconclusive_runs > 0 && tracker.state != Fitness::Unhealthy,
        };
        self.health.checks_of(at).map(status).chain(self.preflights.status(at, now)).collect()
    }

    /// Returns how fit a server is for an item, by its own facts. A server that has published
    /// nothing in its present generation counts as fit: otherwise its restart would move items that
    /// it still has.
    pub(crate) fn fitness_on(&self, base: &LowerLayers, server: usize, at: ItemRef) -> Fitness {
        if server == base.cx.config.me {
            return self.own_fitness(at);
        }
        let Some(facts) = base.gossip.current_facts(&base.members, server) else { return Fitness::Fit };
        facts.unfit.get(&base.cx.item_id(at)).copied().unwrap_or_default()
    }

    /// Returns the state of an item on a server: the local state, or the one that the server published.
    pub(crate) fn state_on(&self, base: &LowerLayers, server: usize, at: ItemRef) -> ItemState {
        if server == base.cx.config.me {
            return self.item_state(at).0;
        }
        base.published_state(server, at).unwrap_or(ItemState::Standby)
    }

    /// Returns whether another server to which an item belongs has published that it is fit for it.
    /// An item that has to be released before another server takes it must not be released for an
    /// unfit one. Without checks, it is enough that none of its facts are missing here.
    pub(crate) fn has_fit_successor(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let LowerLayers { cx, members, gossip, .. } = base;
        let mut successors = self.assigned_holders(base, at).iter().filter(|it| **it != cx.config.me);
        if !cx.has_health_check(at) {
            return !successors.any(|server| gossip.has_stale_facts(cx, members, *server, cx.now));
        }
        successors.any(|server| {
            gossip.current_facts(members, *server).is_some()
                && self.fitness_on(base, *server, at) == Fitness::Fit
        })
    }

    /// Returns whether another server that is fit has an item or gets it.
    pub(crate) fn is_placed_on_fit_peer(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let me = base.cx.config.me;
        let is_fit_peer =
            |server: &usize| *server != me && self.fitness_on(base, *server, at) == Fitness::Fit;
        base.cx.config.systems[at.system].kind == SystemKind::Shard
            && self.assigned_holders(base, at).iter().any(is_fit_peer)
    }

    /// Returns whether another server has published that it is fit for an item. A server that has
    /// published nothing does not count.
    pub(crate) fn has_fit_peer(&self, base: &LowerLayers, at: ItemRef) -> bool {
        base.cx.others().any(|server| {
            base.members.view.is_up(server)
                && base.cx.config.takes_part(server, at.system)
                && base.gossip.current_facts(&base.members, server).is_some()
                && self.fitness_on(base, server, at) == Fitness::Fit
        })
    }

    /// Returns whether an item stays although its checks fail, because no other server is better or
    /// there is no quorum.
    pub(crate) fn is_kept_while_unhealthy(&self, base: &LowerLayers, at: ItemRef, state: ItemState) -> bool {
        let here = matches!(state, ItemState::Active | ItemState::Acquiring | ItemState::Releasing);
        let spec = base.cx.config.item_at(at);
        spec.policy.when_all_fail == WhenAllFail::Keep
            && (here && !base.members.has_quorum
                || self.assigned_holders(base, at).contains(&base.cx.config.me))
    }

    /// Cancels the acquisition of an item: its holder and the network are not probed again, and a
    /// claim on its lease ends.
    pub(crate) fn cancel_acquisition(&mut self, base: &mut LowerLayers, at: ItemRef) {
        debug_assert!(
            matches!(self.item_state(at).0, ItemState::Standby | ItemState::Failing),
            "R8: a claim ends only while its item is down"
        );
        if let Some(item) = self.table.touched_mut(at) {
            item.acquisition.wanted_since = None;
            item.acquisition.holder_probe = None;
        }
        if base.needs_lease(at) {
            base.leases.release_lease(&mut base.cx, at);
        }
    }

    /// Returns why an item leaves the state `Failing`.
    pub(crate) fn recovery_reason(&self, base: &LowerLayers, at: ItemRef) -> Reason {
        if base.cx.has_health_check(at) { Reason::HealthCheck } else { Reason::HookDone }
    }
}
