//! The link state: whether this host has what an item needs at all, as the kernel reports it.
//!
//! Clients cannot reach an address whose link has no carrier. Unlike the result of a health check,
//! that is certain, so one report is enough: the other servers learn of it at once, and the item
//! moves. A link that flaps would move the item each time, so it must be up for a hold-down time
//! (the setting `mature`) before the item returns.
//!
//! ```text
//!            fault                      cleared               `mature` has passed
//!  Usable ──────────────▶ Unusable ──────────────▶ Recovering ─────────────────▶ Usable
//!                            ▲ │ another fault         │
//!                            └─┴───────────────────────┘
//!                                  fault
//! ```
//!
//! To other servers, `Unusable` looks like health checks that fail here, and `Recovering` like
//! checks that have no result yet: the item is not taken here, but stays if it is here.
//!
//! If no server is `Usable`, one that is `Recovering` gets the item at once, because waiting would
//! not help. Without such a server, the holder keeps the item, so that the restart of a switch
//! costs no more than the time that it takes. `better_server.rs` covers the moments in which the
//! holder does not know yet that the others have lost their links too.
//!
//! Only the driver looks at the kernel: it reports each fault and its end to
//! `FitnessTracker::on_link_report`. A fault of a whole system (`system_faults.rs`) has the same
//! effect on each of its items.

#[cfg(test)]
mod tests;

use std::time::Duration;

use crate::base::event::Event;
use crate::base::fitness::{FaultKind, Fitness};
use crate::base::id::ItemRef;
use crate::base::sorted_map::SortedMap;
use crate::base::time::{Time, millis};
use crate::config::Config;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::fitness::system_faults::SystemFaults;
use crate::node::items::table::ItemTable;
use crate::report::status::UnusableStatus;

/// How long before a link fault another host's claim of the item still belongs to that fault. A
/// peer takes over within a second, and a link that dies behind its carrier is noticed later.
const CLAIM_TTL: Duration = Duration::from_secs(30);

/// Items that are not `Usable` here.
#[derive(Debug, Default)]
pub(crate) struct LinkFaults {
    // Each one is an item of the config, so the map needs no limit of its own.
    faults: SortedMap<ItemRef, ItemLinkFault>,
    pub(super) systems: SystemFaults,
    /// The items that still work with their old definition, and would not with their new one.
    pub(super) broken_redefinitions: SortedMap<ItemRef, ItemLinkFault>,
}

/// The reason why an item may not be here, or not yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ItemLinkFault {
    /// The last problem, for the operator.
    problem: String,
    /// Since when there has been a problem; or since when there has been none, if `recovering`.
    since: Time,
    /// The problem is solved, but not for long enough.
    recovering: bool,
}

impl ItemLinkFault {
    pub(super) const fn new(problem: String, now: Time) -> Self {
        Self { problem, since: now, recovering: false }
    }

    /// Handles a later report: a problem, or none.
    pub(super) fn apply_report(&mut self, report: Option<String>, now: Time) -> LinkTransition {
        match (self.recovering, report) {
            (false, Some(problem)) => {
                self.problem = problem;
                LinkTransition::Unchanged
            }
            (true, Some(problem)) => {
                *self = Self::new(problem, now);
                LinkTransition::Lost
            }
            (false, None) => {
                self.since = now;
                self.recovering = true;
                LinkTransition::Recovering
            }
            (true, None) => LinkTransition::Unchanged,
        }
    }

    /// Returns none while the problem lasts.
    pub(super) fn hold_down_end(&self, hold_down: Duration) -> Option<Time> {
        self.recovering.then(|| self.since + hold_down)
    }

    pub(super) fn has_recovered(&self, hold_down: Duration, now: Time) -> bool {
        self.hold_down_end(hold_down).is_some_and(|end| end <= now)
    }
}

/// The effect of a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkTransition {
    /// Nothing that others need to know.
    Unchanged,
    /// The item was usable or on its way back, and has a problem.
    Lost,
    /// The problem is solved, and must not come back for a while.
    Recovering,
    /// The problem is solved, and needs no hold-down.
    Recovered,
}

impl LinkTransition {
    /// Returns the event for a change, which a report of this `trouble` has caused.
    pub(super) fn event(self, item: ItemRef, trouble: Option<String>, hold_down: Duration) -> Event {
        match self {
            Self::Recovering => Event::Returning { item, after: hold_down },
            _ => Event::Usable { item, trouble },
        }
    }
}

impl FitnessTracker {
    /// Handles the kernel's report of a link fault for an item, or of its end.
    pub(crate) fn on_link_report(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        at: ItemRef,
        problem: Option<String>,
    ) {
        // The driver keeps a system open after this server has left it.
        let config = &base.cx.config;
        if !config.has_item(at) || !config.takes_part(config.me, at.system) {
            return;
        }

        let transition = self.links.apply_report(at, problem.clone(), base.cx.now);
        if transition == LinkTransition::Unchanged {
            return;
        }

        let hold_down = base.cx.config.timing.mature;
        base.cx.event(transition.event(at, problem, hold_down));
        table.mark_fitness_changed();
        // A link may have thousands of items, so their reports leave the pass over all faults to
        // the timer.
        if transition == LinkTransition::Recovering {
            base.cx.timers.set_earlier(NodeTimer::LinkRecovery, base.cx.now + hold_down);
        }
    }

    /// Makes items usable again that have had no problem for long enough.
    pub(crate) fn run_link_timer(&mut self, base: &mut LowerLayers, table: &mut ItemTable) {
        let hold_down = base.cx.config.timing.mature;
        for item in self.links.take_recovered(hold_down, base.cx.now) {
            base.cx.event(Event::Usable { item, trouble: None });
            table.mark_fitness_changed();
        }

        self.links.end_system_hold_downs(base, table);
        base.cx.timers.set_or_cancel(NodeTimer::LinkRecovery, self.links.next_deadline(hold_down));
    }

    /// Ends the hold-down of a link that has come back, if the item would be on no server
    /// meanwhile. Only an item with health checks needs this, because placement gives any other
    /// item to such a server by itself.
    pub(super) fn end_link_hold_down_if_harmful(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
        at: ItemRef,
    ) {
        let is_only_obstacle =
            self.link_recovered_at(at).is_some() && self.checks.fitness(at) == Fitness::Fit;
        if is_only_obstacle
            && base.cx.has_health_check(at)
            && assignment.placement_found_no_server(base, table, at)
        {
            self.links.faults.remove(&at);
            base.cx.event(Event::Usable { item: at, trouble: None });
            table.mark_fitness_changed();
        }
    }

    /// Returns whether an item stays although clients cannot reach it here, because there is no
    /// quorum or no other server can have it. An item that needs a lease never stays.
    pub(crate) fn has_no_better_holder(
        &self,
        base: &LowerLayers,
        table: &ItemTable,
        assignment: &Assignment,
        at: ItemRef,
    ) -> bool {
        if base.needs_lease(at) {
            return false;
        }
        if base.members.has_quorum {
            if !assignment.has_successor_up(base, at) {
                return true;
            }
            // A server of a pair has a quorum even if it is cut off.
            let mut others = base.cx.others();
            if others.any(|server| base.members.is_up_and_responsive(server)) {
                return false;
            }
        }

        // Without contact, only the item's other links can show that a peer has taken it.
        let claimed_at = table.item(at).holding.claimed_at;
        let fault = self.links.reported_fault(at);
        claimed_at.zip(fault).is_none_or(|(claimed_at, fault)| claimed_at + CLAIM_TTL < fault.since)
    }

    /// Returns false if this server can serve no item at all, because all are addresses on dead
    /// links.
    pub(crate) fn has_any_link(&self, base: &LowerLayers) -> bool {
        let config = &base.cx.config;
        let mut own = base.cx.item_refs().filter(|at| config.takes_part(config.me, at.system));
        self.links.faults.is_empty()
            || own.any(|at| config.item_at(at).ip.is_none() || !self.links.is_unusable(at))
    }

    /// Returns the present problem of a link of this server, for the operator.
    pub(crate) fn own_link_fault(&self, base: &LowerLayers) -> Option<&str> {
        let mut faults = self.links.faults.iter();
        let (_, fault) =
            faults.find(|(at, fault)| !fault.recovering && base.cx.config.item_at(**at).ip.is_some())?;
        Some(&fault.problem)
    }

    /// Returns the problem that keeps an item from this node, for the operator.
    pub(crate) fn unusable_status(
        &self,
        base: &LowerLayers,
        at: ItemRef,
        now: Time,
    ) -> Option<UnusableStatus> {
        let fault = self.links.worst_fault(at)?;
        let until = fault.since + base.cx.config.timing.mature;
        Some(UnusableStatus {
            why: fault.problem.clone(),
            since_ms: millis(now.since(fault.since)),
            returns_in_ms: fault.recovering.then(|| millis(until.since(now))),
        })
    }

    /// Returns whether a system, or any item of it, has a fault here.
    pub(crate) fn has_link_fault_in(&self, system: usize) -> bool {
        let mut from_system = self.links.faults.range(ItemRef { system, item: 0 }..);
        self.links.systems.get(system).is_some()
            || from_system.next().is_some_and(|(at, _)| at.system == system)
    }

    /// Returns false if the problem was known.
    pub(crate) fn set_broken_redefinition(&mut self, at: ItemRef, problem: String, now: Time) -> bool {
        let is_new = self.links.broken_redefinitions.get(&at).is_none_or(|fault| fault.problem != problem);
        if is_new {
            self.links.broken_redefinitions.insert(at, ItemLinkFault::new(problem, now));
        }
        is_new
    }

    /// Returns whether the new definition of an item was known to be broken.
    pub(crate) fn clear_broken_redefinition(&mut self, at: ItemRef) -> bool {
        self.links.broken_redefinitions.remove(&at).is_some()
    }

    /// Returns whether clients cannot reach an item here.
    pub(crate) fn is_link_unusable(&self, at: ItemRef) -> bool {
        self.links.is_unusable(at)
    }

    /// Returns when an item's link came back; none unless its hold-down is running.
    pub(crate) fn link_recovered_at(&self, at: ItemRef) -> Option<Time> {
        self.links.faults.get(&at).filter(|fault| fault.recovering).map(|fault| fault.since)
    }
}

impl LinkFaults {
    /// Remaps positions after a config change. The fault of a redefined item is forgotten: the
    /// driver checks it again, and reports only faults. Returns whether any was forgotten.
    pub(crate) fn reindex(&mut self, to: &IndexMap, old: &Config, new: &Config) -> bool {
        let Self { faults, systems, broken_redefinitions } = self;
        systems.reindex(to);
        to.map_of_items(broken_redefinitions);

        let count = faults.len();
        faults.retain(|at, _| do_driver_reports_still_apply(*at, to, old, new));
        let has_dropped_fault = faults.len() < count;
        to.map_of_items(faults);
        has_dropped_fault
    }

    /// Handles the kernel's report about an item: a problem, or none.
    fn apply_report(&mut self, at: ItemRef, report: Option<String>, now: Time) -> LinkTransition {
        match (self.faults.get_mut(&at), report) {
            (Some(fault), report) => fault.apply_report(report, now),
            (None, Some(problem)) => {
                self.faults.insert(at, ItemLinkFault::new(problem, now));
                LinkTransition::Lost
            }
            (None, None) => LinkTransition::Unchanged,
        }
    }

    fn worst_fault(&self, at: ItemRef) -> Option<&ItemLinkFault> {
        self.broken_redefinitions.get(&at).or_else(|| self.reported_fault(at))
    }

    /// Returns the worse of an item's own fault and that of its system.
    fn reported_fault(&self, at: ItemRef) -> Option<&ItemLinkFault> {
        let faults = self.systems.get(at.system).into_iter().chain(self.faults.get(&at));
        faults.min_by_key(|fault| fault.recovering)
    }

    /// Returns the items that have a fault.
    pub(super) fn affected_items(&self, config: &Config) -> impl Iterator<Item = ItemRef> {
        let single = self.faults.keys().chain(self.broken_redefinitions.keys());
        let of_systems = self.systems.affected().flat_map(|system| {
            (0..config.systems[system].items.len()).map(move |item| ItemRef { system, item })
        });
        single.copied().chain(of_systems)
    }

    /// Removes and returns the items that have had no problem for `hold_down`.
    fn take_recovered(&mut self, hold_down: Duration, now: Time) -> Vec<ItemRef> {
        let recovered = self.faults.iter().filter(|(_, fault)| fault.has_recovered(hold_down, now));
        let items: Vec<_> = recovered.map(|(at, _)| *at).collect();
        self.faults.retain(|_, fault| !fault.has_recovered(hold_down, now));
        items
    }

    /// Returns when the next item will have had no problem for `hold_down`.
    fn next_deadline(&self, hold_down: Duration) -> Option<Time> {
        let links = self.faults.values().filter_map(|fault| fault.hold_down_end(hold_down));
        links.chain(self.systems.next_deadline(hold_down)).min()
    }

    /// Returns how fit this node is for an item, by its link state.
    pub(super) fn fitness(&self, at: ItemRef) -> Fitness {
        match self.worst_fault(at) {
            None => Fitness::Fit,
            Some(ItemLinkFault { recovering: true, .. }) => Fitness::Unproven,
            Some(ItemLinkFault { recovering: false, .. }) => Fitness::Unhealthy,
        }
    }

    /// Returns the kind of an item's fault here, by its link state.
    pub(super) fn fault(&self, at: ItemRef) -> Option<FaultKind> {
        let fault = self.worst_fault(at)?;
        Some(if fault.recovering { FaultKind::Returning } else { FaultKind::Unusable })
    }

    /// Returns whether clients cannot reach an item here.
    fn is_unusable(&self, at: ItemRef) -> bool {
        self.reported_fault(at).is_some_and(|fault| !fault.recovering)
    }
}

/// Returns whether an item is still in the config, and the driver's reports about it still apply.
/// Those about a system that this server has left do not.
pub(crate) fn do_driver_reports_still_apply(at: ItemRef, to: &IndexMap, old: &Config, new: &Config) -> bool {
    let Some(after) = to.item(at) else { return false };
    let system = &new.systems[after.system];
    let is_same_system = old.systems[at.system].is_same_for_hooks(system);
    let has_left = old.takes_part(old.me, at.system) && !new.takes_part(new.me, after.system);
    is_same_system && !has_left && system.keeps_instance(old.item_at(at), new.item_at(after))
}
