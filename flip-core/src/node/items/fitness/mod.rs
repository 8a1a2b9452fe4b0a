//! How fit this server and its peers are to hold an item. `Fitness` runs from best to worst: `Fit`,
//! `Young` (just started, no results yet), `Unproven` (no verdict yet), and `Unhealthy`.
//!
//! This server's fitness is the worst result of three sources: the health `checks`, the item's
//! network link (`link_state`), and the `preflight` hook. Each server publishes a [`FitnessReport`]
//! among its facts, so that all servers assign the items alike. `peers` reads those of the others.
//!
//! Beside the fitness, a [`FaultKind`] says what is wrong. It also covers an item that `observe`
//! does not find (`monitor`), and one that was given up after failed starts (`give_up`). The cause
//! of a move, the status and `flip why` all ask [`FitnessTracker::fault_on`]. The text that says
//! what exactly has failed may quote a setting. It is published separately (`PROBLEMS_FACT`), and
//! read-only clients do not get it.
//!
//! A running `notify` program is no fault, but travels in the same report.

pub(super) mod bans;
pub(crate) mod checks;
mod give_up;
pub(super) mod link_state;
pub(super) mod monitor;
mod notify;
pub(crate) mod partial_cut;
mod peers;
mod preflight;
pub(crate) mod probation;
mod rollout;
mod system_faults;
#[cfg(test)]
mod tests;

use crate::base::event::ItemState;
use crate::base::fitness::{FaultKind, Fitness};
use crate::base::id::ItemRef;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::Config;
use crate::config::index_map::IndexMap;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::checks::HealthChecks;
use crate::node::items::fitness::checks::passes::PassHistory;
use crate::node::items::fitness::link_state::LinkFaults;
use crate::node::items::fitness::notify::NotifyRuns;
use crate::node::items::fitness::preflight::PreflightFailures;
use crate::node::items::fitness::probation::Probation;
use crate::node::items::fitness::rollout::Rollout;
use crate::node::items::table::ItemTable;
use crate::placement::check_results::compared_count;
use crate::placement::fitness_report::{FitnessReport, ItemFitness};

/// All that this node knows of its own fitness. It answers for the other servers too.
#[derive(Default)]
pub(crate) struct FitnessTracker {
    pub(crate) checks: HealthChecks,
    /// How many servers were seen to pass each item's checks at once.
    passes: PassHistory,
    links: LinkFaults,
    preflights: PreflightFailures,
    notify: NotifyRuns,
    /// The items without a lease that this server has given up and still releases, each with the
    /// reason.
    given_up: SortedMap<ItemRef, String>,
    /// In a member of the library, its way to readiness, and its part in a rolling update.
    probation: Probation,
    rollout: Rollout,
}

impl FitnessTracker {
    pub(super) fn new(config: &Config, now: Time) -> Self {
        Self { checks: HealthChecks::new(config, now), ..Self::default() }
    }

    /// Remaps positions after a config change. Returns the new position of each health check, and
    /// the checks that are new.
    pub(super) fn reindex(
        &mut self,
        table: &mut ItemTable,
        to: &IndexMap,
        (old, new): (&Config, &Config),
        now: Time,
    ) -> (Vec<Option<usize>>, Vec<usize>) {
        let Self { checks, passes, links, preflights, notify, given_up, probation: _, rollout: _ } = self;

        let has_dropped_fault = links.reindex(to, old, new);
        let has_dropped_preflight = preflights.reindex(to, old, new);
        if has_dropped_fault || has_dropped_preflight {
            // The published facts still name what was just dropped, and the other servers place the
            // items by those facts.
            table.mark_fitness_changed();
        }

        notify.reindex(to);
        given_up.rekey(|at| to.item(at));
        passes.reindex(to, old, new);
        checks.reindex(to, new, now)
    }

    /// Returns whether any item of the config has a health check.
    pub(crate) const fn has_checks(&self) -> bool {
        self.checks.has_checks
    }

    /// Returns how fit this node is for an item, by its health checks alone.
    pub(super) fn check_fitness(&self, at: ItemRef) -> Fitness {
        self.checks.fitness(at)
    }

    /// Returns how fit this node is for an item, by its link alone.
    pub(super) fn link_fitness(&self, at: ItemRef) -> Fitness {
        self.links.fitness(at)
    }

    /// Ends the waits that keep an item with health checks from this server, if no other server
    /// can hold the item.
    pub(super) fn relax_if_harmful(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
        at: ItemRef,
    ) {
        if self.has_checks() {
            self.end_hold_down_if_harmful(base, table, assignment, at);
            self.end_link_hold_down_if_harmful(base, table, assignment, at);
            self.checks.update_rank(base, table, at);
            self.update_preflight_waiver(base, table, assignment, at);
        }
    }

    /// Returns how fit this node is for an item, by its health checks, its link state and its
    /// preflight, unless it is giving the item up.
    pub(super) fn own_fitness(&self, at: ItemRef) -> Fitness {
        if self.given_up.contains_key(&at) {
            return Fitness::Unhealthy;
        }
        self.checks.fitness(at).max(self.links.fitness(at)).max(self.preflights.fitness(at))
    }

    /// Returns whether this node passes each of an item's checks, and then whether its link works.
    fn own_check_results(&self, at: ItemRef) -> impl Iterator<Item = bool> {
        let states = self.checks.check_states(at).chain([self.links.fitness(at)]);
        // No server that fails a check is worse than one that cannot start the item.
        let is_given_up = self.given_up.contains_key(&at);
        states.map(move |state| state == Fitness::Fit && !is_given_up)
    }

    /// Returns whether a server passes each of an item's [compared](compared_count) checks.
    pub(super) fn check_results_on(&self, base: &LowerLayers, server: usize, at: ItemRef) -> Vec<bool> {
        let count = compared_count(&base.cx.config, at);
        if server == base.cx.config.me {
            return self.own_check_results(at).take(count).collect();
        }

        let can_serve = !base.lacks_quorum_for(server, at);
        (0..count).map(|check| can_serve && peers::passes(base, server, at, check)).collect()
    }

    /// Returns what this node publishes about its fitness.
    pub(super) fn own_report(&self, base: &LowerLayers, table: &ItemTable) -> FitnessReport {
        let config = &base.cx.config;
        let held = table.not_in_standby.iter().copied();
        let candidates = (self.checks.affected_items(&base.cx))
            .chain(self.links.affected_items(config))
            .chain(self.preflights.items().copied())
            .chain(self.notify.items())
            .chain(self.given_up.keys().copied())
            .chain(held.filter(|at| table.monitor_fault(base, *at).is_some()));

        let mut items = SortedMap::new();
        for at in candidates {
            let fitness = self.own_fitness(at);
            // Servers compare single checks only if the item is unhealthy on all of them.
            let passes = match fitness {
                Fitness::Unhealthy => self.check_results_on(base, config.me, at),
                _ => Vec::new(),
            };
            let (fault, runs_notify) = (self.own_fault(base, table, at), self.notify.is_running(at));
            items.insert(at, ItemFitness { fitness, fault, passes, runs_notify });
        }
        FitnessReport { stage: self.stage_of(base, config.me), items }
    }

    /// Returns how fit a server is for an item, by its own word.
    pub(crate) fn fitness_on(&self, base: &LowerLayers, server: usize, at: ItemRef) -> Fitness {
        if server == base.cx.config.me { self.own_fitness(at) } else { peers::fitness(base, server, at) }
    }

    /// Returns what is wrong with an item on a server; none if nothing is known against it.
    pub(crate) fn fault_on(
        &self,
        base: &LowerLayers,
        table: &ItemTable,
        server: usize,
        at: ItemRef,
    ) -> Option<FaultKind> {
        let reported = if server == base.cx.config.me {
            self.own_fault(base, table, at)
        } else {
            peers::fault(base, server, at)
        };
        let is_given_up = table.state_on(base, server, at) == ItemState::Failing;
        reported.or(is_given_up.then_some(FaultKind::Hooks))
    }

    /// Returns the items against which something is known on any server, except for this server's
    /// health checks and `observe`. An item may come more than once.
    pub(crate) fn items_with_faults(&self, base: &LowerLayers) -> impl Iterator<Item = ItemRef> {
        let cx = &base.cx;
        let elsewhere =
            base.gossip.items_unfit_elsewhere(cx).chain(base.items_lacking_quorum().map(|(_, at)| at));
        let here = self.preflights.items().chain(self.given_up.keys()).copied();
        self.links.affected_items(&cx.config).chain(here).chain(elsewhere)
    }

    fn own_fault(&self, base: &LowerLayers, table: &ItemTable, at: ItemRef) -> Option<FaultKind> {
        let preflight = (self.preflights.fitness(at) != Fitness::Fit).then_some(FaultKind::Preflight);
        let observe = table.monitor_fault(base, at);
        let hooks = self.given_up.contains_key(&at).then_some(FaultKind::Hooks);
        [self.links.fault(at), self.checks.fault(at), preflight, observe, hooks].into_iter().flatten().min()
    }

    /// Returns whether another server to which an item is assigned has published that it is fit for
    /// the item. An item that is released before its successor takes it must not be released for an
    /// unfit successor. For an item without checks, it is enough that the successor's facts are
    /// current.
    pub(super) fn has_fit_successor(&self, base: &LowerLayers, assignment: &Assignment, at: ItemRef) -> bool {
        let LowerLayers { cx, members, gossip, .. } = base;
        let mut successors =
            assignment.assigned_holders(base, at).iter().filter(|server| **server != cx.config.me);
        if !cx.has_health_check(at) {
            return !successors.any(|server| gossip.has_stale_facts(cx, members, *server, cx.now));
        }
        successors.any(|server| {
            gossip.current_facts(members, *server).is_some()
                && self.fitness_on(base, *server, at) == Fitness::Fit
        })
    }
}
