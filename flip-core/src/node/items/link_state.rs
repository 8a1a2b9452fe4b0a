//! The link state: whether this host has what an item needs at all, as the kernel reports it.
//!
//! Clients cannot reach an address whose link has no carrier. Unlike the result of a health check,
//! that is certain, so one report is enough: the other servers learn of it at once, and the item
//! moves. A link that flaps would move the item each time, so it must be up for the hold-down time
//! `mature` before the item returns.
//!
//! ```text
//!            fault                      cleared               `mature` has passed
//!  Usable ──────────────▶ Unusable ──────────────▶ Returning ──────────────────▶ Usable
//!                            ▲ │ another fault         │
//!                            └─┴───────────────────────┘
//!                                  fault
//! ```
//!
//! To other servers, `Unusable` looks like health checks that fail here, and `Returning` like
//! checks that have no result yet: the item is not taken here, but stays if it is here. After a
//! release, the item's `notify` program may still be reconfiguring the service. Until it exits, the
//! item is `Returning` as well.
//!
//! If no server is `Usable`, one that is `Returning` gets the item at once, because waiting would
//! not help. Without such a server, the holder keeps the item, so that the restart of a switch
//! costs no more than the time that it takes.
//!
//! `notify` is a program of the operator that runs when an item changes its state. Only the driver
//! looks at the kernel: it reports each fault and its end to `Items::on_usable`.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::base::event::{Event, ItemState};
use crate::base::fitness::Fitness;
use crate::base::id::{ItemId, ItemRef};
use crate::base::time::{Time, millis};
use crate::config::index_map::IndexMap;
use crate::config::{Config, ReleaseMechanism};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::placement::check_results::check_ids;
use crate::report::status::UnusableStatus;

/// Items that are not `Usable` here.
#[derive(Debug, Default)]
pub(crate) struct LinkFaults {
    // Each one is an item of the config, so the map needs no limit of its own.
    faults: BTreeMap<ItemRef, ItemLinkFault>,
    /// The items whose `notify` program is running.
    preparing: BTreeMap<ItemRef, NotifyRun>,
    /// The interfaces without ARP or NDP, on which items are not announced.
    no_arp_links: BTreeMap<ItemRef, String>,
}

/// A run of an item's `notify` program.
#[derive(Debug)]
struct NotifyRun {
    since: Time,
    deadline: Time,
}

/// Returns whether an item is still in the config, and the driver's reports about it still apply.
pub(super) fn is_same_for_driver(at: ItemRef, to: &IndexMap, old: &Config, new: &Config) -> bool {
    let Some(after) = to.item(at) else { return false };
    let system = &new.systems[after.system];
    old.systems[at.system].looks_like(system) && system.sees_as_one(old.item_at(at), new.item_at(after))
}

/// The reason why an item may not be here, or not yet.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ItemLinkFault {
    /// The last problem, for the operator.
    problem: String,
    /// Since when there has been a problem; or since when there has been none, if `recovering`.
    since: Time,
    /// The problem is solved, but not for long enough.
    recovering: bool,
}

/// The effect of a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkTransition {
    /// Nothing that others need to know.
    Unchanged,
    /// The item was usable or on its way back, and has a problem.
    Lost,
    /// The problem is solved, and must not come back for a while.
    Recovering,
}

impl LinkFaults {
    /// Remaps positions after a config change. The fault of a redefined item is forgotten: the
    /// driver checks it again, and reports only faults. Returns whether any was forgotten.
    pub(crate) fn reindex(&mut self, to: &IndexMap, old: &Config, new: &Config) -> bool {
        let Self { faults, preparing, no_arp_links } = self;
        to.by_item(preparing);

        no_arp_links.retain(|at, _| is_same_for_driver(*at, to, old, new));
        to.by_item(no_arp_links);

        let count = faults.len();
        faults.retain(|at, _| is_same_for_driver(*at, to, old, new));
        let forgot = faults.len() < count;
        to.by_item(faults);
        forgot
    }

    /// Handles the kernel's report about an item: a problem, or none.
    fn apply_report(&mut self, at: ItemRef, report: Option<String>, now: Time) -> LinkTransition {
        match (self.faults.get_mut(&at), report) {
            (Some(fault), Some(problem)) if !fault.recovering => {
                fault.problem = problem;
                LinkTransition::Unchanged
            }
            (_, Some(problem)) => {
                self.faults.insert(at, ItemLinkFault { problem, since: now, recovering: false });
                LinkTransition::Lost
            }
            (Some(fault), None) if !fault.recovering => {
                fault.since = now;
                fault.recovering = true;
                LinkTransition::Recovering
            }
            (_, None) => LinkTransition::Unchanged,
        }
    }

    /// Returns whether an item's `notify` program is still running.
    pub(crate) fn is_preparing(&self, at: ItemRef) -> bool {
        self.preparing.contains_key(&at)
    }

    /// Removes and returns the items that have had no problem for `mature`.
    fn take_recovered(&mut self, mature: Duration, now: Time) -> Vec<ItemRef> {
        let is_recovered = |fault: &ItemLinkFault| fault.recovering && fault.since + mature <= now;
        let items: Vec<_> =
            self.faults.iter().filter(|(_, fault)| is_recovered(fault)).map(|(at, _)| *at).collect();
        self.faults.retain(|_, fault| !is_recovered(fault));
        items
    }

    /// Returns when the next item will have had no problem for `mature`, or its `notify` program
    /// times out.
    fn next_deadline(&self, mature: Duration) -> Option<Time> {
        let links = self.faults.values().filter(|fault| fault.recovering);
        let programs = self.preparing.values().map(|run| run.deadline);
        links.map(|fault| fault.since + mature).chain(programs).min()
    }

    /// Returns how fit this node is for an item, by its link state.
    fn fitness(&self, at: ItemRef) -> Fitness {
        match self.faults.get(&at) {
            None if self.is_preparing(at) => Fitness::Unproven,
            None => Fitness::Fit,
            Some(ItemLinkFault { recovering: true, .. }) => Fitness::Unproven,
            Some(ItemLinkFault { recovering: false, .. }) => Fitness::Unhealthy,
        }
    }

    /// Returns whether clients cannot reach an item here.
    pub(crate) fn is_unusable(&self, at: ItemRef) -> bool {
        self.faults.get(&at).is_some_and(|fault| !fault.recovering)
    }
}

impl Items {
    /// Records whether an item is on an interface without ARP or NDP.
    pub(crate) fn on_no_arp_link(&mut self, base: &LowerLayers, at: ItemRef, on: Option<String>) {
        if let Some(interface) = on
            && base.cx.config.has_item(at)
        {
            self.links.no_arp_links.insert(at, interface);
        } else {
            self.links.no_arp_links.remove(&at);
        }
    }

    /// Returns the interface of an item, if announcements reach nobody there.
    pub(crate) fn no_arp_link(&self, base: &LowerLayers, at: ItemRef) -> Option<&str> {
        if !base.cx.has_neighbours(at) {
            return Some("lo");
        }
        self.links.no_arp_links.get(&at).map(String::as_str)
    }

    /// Handles the kernel's report of a link fault for an item, or of its end.
    pub(crate) fn on_usable(&mut self, base: &mut LowerLayers, at: ItemRef, problem: Option<String>) {
        if !base.cx.config.has_item(at) {
            return;
        }

        let mature = base.cx.config.timing.mature;
        match self.links.apply_report(at, problem.clone(), base.cx.now) {
            LinkTransition::Unchanged => return,
            LinkTransition::Lost => base.cx.event(Event::Usable { item: at, trouble: problem }),
            LinkTransition::Recovering => base.cx.event(Event::Returning { item: at, after: mature }),
        }

        self.table.fitness_changed();
        self.run_link_timer(base);
    }

    /// Records that an item's `notify` program has started (`runs`) or exited. A run matters only
    /// for an item in standby, which it keeps from returning for at most the timeout of a hook.
    pub(crate) fn on_preparing(&mut self, base: &mut LowerLayers, at: ItemRef, runs: bool) {
        if !runs {
            if self.links.preparing.remove(&at).is_some() {
                self.table.fitness_changed();
            }
            return;
        }

        let system = &base.cx.config.systems[at.system];
        let has_notify = system.items[at.item].notify.is_some() && !system.trial;
        if !has_notify || self.item_state(at).0 != ItemState::Standby {
            return;
        }

        let deadline = base.cx.now + system.hooks.timeout.unwrap_or(base.cx.config.timing.hook_timeout);
        base.cx.timers.set_earlier(NodeTimer::LinkRecovery, deadline);
        let earlier = self.links.preparing.insert(at, NotifyRun { since: base.cx.now, deadline });
        if earlier.is_none() {
            self.table.fitness_changed();
        }
    }

    /// Marks items as unusable while this server lacks their script, and as recovering once it is
    /// there.
    pub(crate) fn check_missing_scripts(&mut self, base: &mut LowerLayers) {
        let config = Arc::clone(&base.cx.config);
        for (system, spec) in config.systems.iter().enumerate() {
            if spec.release == ReleaseMechanism::Kernel || !config.takes_part(config.me, system) {
                continue;
            }

            let problem = config.missing_script(system).map(|name| {
                format!("script {name} is missing on this server: install it and run `flip reload`")
            });
            if problem.is_none() && !self.links.faults.keys().any(|at| at.system == system) {
                continue;
            }

            for item in 0..spec.items.len() {
                self.on_usable(base, ItemRef { system, item }, problem.clone());
            }
        }
    }

    /// Makes items usable again that have had no problem for long enough.
    pub(crate) fn run_link_timer(&mut self, base: &mut LowerLayers) {
        let mature = base.cx.config.timing.mature;
        for item in self.links.take_recovered(mature, base.cx.now) {
            base.cx.event(Event::Usable { item, trouble: None });
            self.table.fitness_changed();
        }

        let before = self.links.preparing.len();
        self.links.preparing.retain(|_, run| run.deadline > base.cx.now);
        if self.links.preparing.len() < before {
            self.table.fitness_changed();
        }

        base.cx.timers.set_or_cancel(NodeTimer::LinkRecovery, self.links.next_deadline(mature));
    }

    /// Returns how fit this node is for an item, by its health checks, its link state and its
    /// preflight.
    pub(crate) fn own_fitness(&self, at: ItemRef) -> Fitness {
        self.health.fitness(at).max(self.links.fitness(at)).max(self.preflights.fitness(at))
    }

    /// Returns whether this node passes each of an item's checks, and then whether its link works.
    pub(crate) fn own_check_results(&self, at: ItemRef) -> impl Iterator<Item = bool> {
        let states = self.health.check_states(at).chain([self.links.fitness(at)]);
        states.map(|state| state == Fitness::Fit)
    }

    /// Returns the fitness of each item for which this node is not fit, to be published. The single
    /// [checks](check_ids) that fail are listed too, under ids of their own, so that placement can
    /// compare servers on all of which the item is unhealthy.
    pub(crate) fn unfit(&self, base: &LowerLayers) -> BTreeMap<ItemId, Fitness> {
        let mut unfit = self.health.unfit(&base.cx);
        for at in self.links.faults.keys().chain(self.links.preparing.keys()) {
            unfit.insert(base.cx.item_id(*at), self.own_fitness(*at));
        }
        for at in self.preflights.items().filter(|at| self.own_fitness(**at) != Fitness::Fit) {
            unfit.insert(base.cx.item_id(*at), self.own_fitness(*at));
        }
        if unfit.is_empty() {
            return unfit;
        }

        for at in base.cx.item_refs().filter(|at| self.own_fitness(*at) == Fitness::Unhealthy) {
            let results = check_ids(&base.cx.config, at).into_iter().zip(self.own_check_results(at));
            unfit.extend(results.filter(|(_, passes)| !passes).map(|(id, _)| (id, Fitness::Unhealthy)));
        }
        unfit
    }

    /// Returns whether a server may be unfit for an item that has no health checks.
    pub(crate) fn is_any_unfit(&self, base: &LowerLayers) -> bool {
        !self.links.faults.is_empty()
            || !self.links.preparing.is_empty()
            || !self.preflights.is_empty()
            || base.cx.others().any(|server| !base.gossip.facts.of(server).unfit.is_empty())
    }

    /// Returns whether an item stays although clients cannot reach it here, because there is no
    /// quorum or no other server can have it. An item that needs a lease never stays.
    pub(crate) fn has_no_better_holder(&self, base: &LowerLayers, at: ItemRef) -> bool {
        !base.needs_lease(at) && (!base.members.has_quorum || !self.has_successor_up(base, at))
    }

    /// Returns the problem that keeps an item from this node, for the operator.
    pub(crate) fn unusable_status(
        &self,
        base: &LowerLayers,
        at: ItemRef,
        now: Time,
    ) -> Option<UnusableStatus> {
        let Some(fault) = self.links.faults.get(&at) else {
            let run = self.links.preparing.get(&at)?;
            return Some(UnusableStatus {
                why: "the `notify` program is still running".to_owned(),
                since_ms: millis(now.since(run.since)),
                returns_in_ms: Some(millis(run.deadline.since(now))),
            });
        };

        let until = fault.since + base.cx.config.timing.mature;
        Some(UnusableStatus {
            why: fault.problem.clone(),
            since_ms: millis(now.since(fault.since)),
            returns_in_ms: fault.recovering.then(|| millis(until.since(now))),
        })
    }
}
