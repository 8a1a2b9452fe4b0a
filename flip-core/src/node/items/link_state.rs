//! The link state: whether this host has what an item needs at all, as the kernel reports it.
//!
//! Clients cannot reach an address whose link has no carrier. Unlike the result of a health check,
//! that is certain, so one report is enough: the other servers hear of it at once, and the item
//! moves. A link that flaps would move the item each time, so the way back takes `mature` without
//! an interruption.
//!
//! ```text
//!            trouble                    well                  mature has passed
//!  Usable ──────────────▶ Unusable ──────────────▶ Returning ──────────────────▶ Usable
//!                            ▲ │ trouble: its text     │
//!                            └─┴───────────────────────┘
//!                                  trouble
//! ```
//!
//! To other servers, `Unusable` looks like health checks that fail here, and `Returning` like
//! checks that have not ended since the start: the item is not taken here, but stays if it is here.
//! A program under `notify` that is told that the item is not here may still be getting its service
//! ready for it. Until it has ended, the item is `Returning` as well.
//!
//! If no server is `Usable`, one that is `Returning` gets the item at once, because waiting would
//! not help. Without such a server, the holder keeps the item, so that the restart of a switch
//! costs no more than the time that it takes.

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
use crate::config::{Config, IsolationPolicy, ReleaseMechanism};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::report::status::UnusableStatus;

/// Items that are not `Usable` here.
#[derive(Debug, Default)]
pub(crate) struct LinkFaults {
    // Each one is an item of the config, so the map needs no limit of its own.
    faults: BTreeMap<ItemRef, ItemLinkFault>,
    /// Since when a program under `notify` gets this server ready for an item, and when it is
    /// ended.
    preparing: BTreeMap<ItemRef, (Time, Time)>,
    /// The interfaces of items that nobody there would hear of.
    no_arp_links: BTreeMap<ItemRef, String>,
}

/// The reason why an item may not be here, or not yet.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ItemLinkFault {
    /// The last problem, for the operator.
    problem: String,
    /// Since when there has been a problem; or since when there has been none, if `returning`.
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
    /// Continues with another config. The trouble of an item that hooks see as another one is
    /// forgotten: the driver looks at it anew, and reports only trouble. Returns whether there was
    /// any.
    pub(crate) fn reindex(&mut self, to: &IndexMap, old: &Config, new: &Config) -> bool {
        let Self { faults: troubled, preparing: programs, no_arp_links: quiet } = self;
        to.by_item(programs);
        let is_same = |at: &ItemRef| {
            let (was, before) = (&old.systems[at.system], &old.systems[at.system].items[at.item]);
            to.item(*at).is_some_and(|at| {
                let is = &new.systems[at.system];
                was.looks_like(is) && is.sees_as_one(before, &is.items[at.item])
            })
        };
        let count = troubled.len();
        troubled.retain(|at, _| is_same(at));
        let forgot = troubled.len() < count;
        to.by_item(troubled);
        quiet.retain(|at, _| is_same(at));
        to.by_item(quiet);
        forgot
    }

    /// Takes in the kernel's report about an item: a problem, or none.
    fn apply_report(&mut self, at: ItemRef, trouble: Option<String>, now: Time) -> LinkTransition {
        match (self.faults.get_mut(&at), trouble) {
            (None, None) => LinkTransition::Unchanged,
            (None, Some(why)) => {
                self.faults.insert(at, ItemLinkFault { problem: why, since: now, recovering: false });
                LinkTransition::Lost
            }
            (Some(known), Some(why)) if known.recovering => {
                *known = ItemLinkFault { problem: why, since: now, recovering: false };
                LinkTransition::Lost
            }
            (Some(known), Some(why)) => {
                known.problem = why;
                LinkTransition::Unchanged
            }
            (Some(known), None) if known.recovering => LinkTransition::Unchanged,
            (Some(known), None) => {
                (known.since, known.recovering) = (now, true);
                LinkTransition::Recovering
            }
        }
    }

    /// Returns whether a program still gets this server ready for an item.
    pub(crate) fn is_preparing(&self, at: ItemRef) -> bool {
        self.preparing.contains_key(&at)
    }

    /// Removes and returns the items that have had no problem for `mature`.
    fn take_recovered(&mut self, mature: Duration, now: Time) -> Vec<ItemRef> {
        let over = |trouble: &ItemLinkFault| trouble.recovering && trouble.since + mature <= now;
        let items: Vec<_> = self.faults.iter().filter(|(_, t)| over(t)).map(|(at, _)| *at).collect();
        self.faults.retain(|_, trouble| !over(trouble));
        items
    }

    /// Returns when the next item will have had no problem for `mature`, or its program is ended.
    fn next_deadline(&self, mature: Duration) -> Option<Time> {
        let links = self.faults.values().filter(|trouble| trouble.recovering);
        let programs = self.preparing.values().map(|(_, end)| *end);
        links.map(|trouble| trouble.since + mature).chain(programs).min()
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
        self.faults.get(&at).is_some_and(|trouble| !trouble.recovering)
    }
}

impl Items {
    /// Takes in whether announcements of an item reach anybody here.
    pub(crate) fn on_no_arp_link(&mut self, base: &LowerLayers, at: ItemRef, on: Option<String>) {
        let known = base.cx.config.has_item(at);
        match on.filter(|_| known) {
            Some(interface) => drop(self.links.no_arp_links.insert(at, interface)),
            None => drop(self.links.no_arp_links.remove(&at)),
        }
    }

    /// Returns the interface of an item, if nobody hears announcements there.
    pub(crate) fn no_arp_link(&self, base: &LowerLayers, at: ItemRef) -> Option<&str> {
        match base.cx.has_neighbours(at) {
            true => self.links.no_arp_links.get(&at).map(String::as_str),
            false => Some("lo"),
        }
    }

    /// Takes in whether this host has what an item needs, as the kernel reports it.
    pub(crate) fn on_usable(&mut self, base: &mut LowerLayers, at: ItemRef, trouble: Option<String>) {
        let known = base.cx.config.has_item(at);
        if !known {
            return;
        }
        let mature = base.cx.config.timing.mature;
        match self.links.apply_report(at, trouble.clone(), base.cx.now) {
            LinkTransition::Unchanged => return,
            LinkTransition::Lost => base.cx.event(Event::Usable { item: at, trouble }),
            LinkTransition::Recovering => base.cx.event(Event::Returning { item: at, after: mature }),
        }
        self.table.fitness_changed();
        self.run_link_timer(base);
    }

    /// Takes in that a program under `notify` which gets this server ready for an item runs, or has
    /// ended.
    pub(crate) fn on_preparing(&mut self, base: &mut LowerLayers, at: ItemRef, runs: bool) {
        let system = &base.cx.config.systems[at.system];
        let is_told = system.items[at.item].notify.is_some() && !system.trial;
        let changed = if !runs {
            self.links.preparing.remove(&at).is_some()
        } else if is_told && self.item_state(at).0 == ItemState::Standby {
            let end = base.cx.now + system.hooks.timeout.unwrap_or(base.cx.config.timing.hook_timeout);
            base.cx.timers.set_earlier(NodeTimer::LinkRecovery, end);
            self.links.preparing.insert(at, (base.cx.now, end)).is_none()
        } else {
            false
        };
        if changed {
            self.table.fitness_changed();
        }
    }

    /// Rules out the items whose scripts this server does not have, and takes the others back whose
    /// scripts have come.
    pub(crate) fn check_missing_scripts(&mut self, base: &mut LowerLayers) {
        let config = Arc::clone(&base.cx.config);
        for (system, spec) in config.systems.iter().enumerate() {
            if spec.release == ReleaseMechanism::Kernel || !config.takes_part(config.me, system) {
                continue;
            }
            let trouble = config.missing_script(system).map(|name| {
                format!("there is no script {name} on this server: put it there, and run `flip reload`")
            });
            if trouble.is_none() && !self.links.faults.keys().any(|at| at.system == system) {
                continue;
            }
            for item in 0..spec.items.len() {
                self.on_usable(base, ItemRef { system, item }, trouble.clone());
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
        let (now, before) = (base.cx.now, self.links.preparing.len());
        self.links.preparing.retain(|_, (_, end)| *end > now);
        if self.links.preparing.len() < before {
            self.table.fitness_changed();
        }
        match self.links.next_deadline(mature) {
            Some(at) => base.cx.timers.set(NodeTimer::LinkRecovery, at),
            None => base.cx.timers.cancel(NodeTimer::LinkRecovery),
        }
    }

    /// Returns how fit this node is for an item, by its health checks and its link state.
    pub(crate) fn own_fitness(&self, at: ItemRef) -> Fitness {
        self.health.fitness(at).max(self.links.fitness(at))
    }

    /// Returns the items for which this node is not fit.
    pub(crate) fn unfit(&self, base: &LowerLayers) -> BTreeMap<ItemId, Fitness> {
        let mut unfit = self.health.unfit(&base.cx.config);
        for at in self.links.faults.keys().chain(self.links.preparing.keys()) {
            unfit.insert(base.cx.item_id(*at), self.own_fitness(*at));
        }
        unfit
    }

    /// Returns whether a server may be unfit for an item that has no health checks.
    pub(crate) fn is_any_unfit(&self, base: &LowerLayers) -> bool {
        !self.links.faults.is_empty()
            || !self.links.preparing.is_empty()
            || base.cx.others().any(|server| !base.gossip.facts.of(server).unfit.is_empty())
    }

    /// Returns whether an item stays although clients cannot reach it here, because no quorum is in
    /// sight or no other server can have it. An item that must never be on two servers does not
    /// wait for that.
    pub(crate) fn has_no_better_holder(&self, base: &LowerLayers, at: ItemRef) -> bool {
        base.cx.isolation_policy(at) != IsolationPolicy::Drop
            && (!base.members.has_quorum || !self.has_successor_up(base, at))
    }

    /// Returns the problem that keeps an item from this node, for the operator.
    pub(crate) fn unusable_status(
        &self,
        base: &LowerLayers,
        at: ItemRef,
        now: Time,
    ) -> Option<UnusableStatus> {
        let Some(trouble) = self.links.faults.get(&at) else {
            let (since, end) = self.links.preparing.get(&at)?;
            return Some(UnusableStatus {
                why: "the program under `notify` still runs for it".to_owned(),
                since_ms: millis(now.since(*since)),
                returns_in_ms: Some(millis(end.since(now))),
            });
        };
        let until = trouble.since + base.cx.config.timing.mature;
        Some(UnusableStatus {
            why: trouble.problem.clone(),
            since_ms: millis(now.since(trouble.since)),
            returns_in_ms: trouble.recovering.then(|| millis(until.since(now))),
        })
    }
}
