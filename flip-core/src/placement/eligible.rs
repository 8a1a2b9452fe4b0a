//! The rules for which servers may hold an item. Placement uses them, and so do
//! [`crate::placement::plan`], which predicts it, and [`crate::report::why`], which explains it.
//!
//! `SystemRules` is the entry. A server is *ready* if it is not down, drained (kept empty by an
//! operator), inactive or leaving. It is in its *hold-down* for a while after its start or
//! recovery. For each item, the first of these groups that has a server is eligible:
//!
//! 1. Ready servers past their hold-down, on which the item's checks, link and hooks work.
//! 2. Such servers in their hold-down.
//! 3. Drained servers on which the item works, if the config allows them as a last resort.
//! 4. The fallback of `ItemEligibility::fit`, such as the unhealthy holder with
//!    `"when_all_fail": "keep"`.
//!
//! `Fitness` sums up an item's checks and link on one server. `Unproven` means that there is no
//! result yet. `Young` means the same just after the server's start, and counts as passing, so that
//! the item waits for that server instead of moving twice.

use std::cell::OnceCell;
use std::time::Duration;

use crate::base::fitness::Fitness;
use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::config::{Config, SystemKind, WhenAllFail};
use crate::placement::{self, HolderList, check_results, sticky};

/// The cluster state that the rules depend on. A node provides its members and their facts, and a
/// plan provides a hypothetical state.
pub(crate) trait EligibilitySource {
    fn now(&self) -> Time;
    /// Returns when a server's hold-down ends, so that it may get items; none if it may hold none
    /// at all.
    fn hold_down_end(&self, server: usize) -> Option<Time>;
    /// Returns whether a server is drained, and could hold items otherwise.
    fn is_only_drained(&self, server: usize) -> bool;
    /// Returns whether a server may be unfit for an item that has no health checks.
    fn is_any_unfit(&self) -> bool;
    /// Returns the item's fitness on a server, by its checks and its link.
    fn fitness(&self, server: usize, at: ItemRef) -> Fitness;
    /// Returns whether a server passes each of an item's checks, which have these
    /// [ids](check_results::check_ids).
    fn check_results(&self, server: usize, at: ItemRef, ids: &[ItemId]) -> Vec<bool>;
    /// Returns whether the item's hooks failed too often on a server.
    fn is_failing(&self, server: usize, at: ItemRef) -> bool;
    /// Returns whether a server has the item, or is about to.
    fn holds(&self, server: usize, at: ItemRef) -> bool;
    /// Returns all servers that have the item, or are about to.
    fn holders(&self, at: ItemRef) -> HolderList;
    /// Returns whether a server must not get the item, because another host may have it.
    fn is_barred(&self, server: usize, at: ItemRef) -> bool;
}

/// The rules for one system: which servers may hold its items now, and which ones do.
pub(crate) struct SystemRules<'a, L> {
    config: &'a Config,
    system: usize,
    cluster: L,
    ready: Vec<bool>,
    past_hold_down: Vec<bool>,
    /// The drained servers that hold an item if no other one can. Empty if the config forbids that.
    last_resort: Vec<bool>,
    /// The next time at which a server's hold-down ends.
    pub(crate) next_hold_down_end: Option<Time>,
    /// For each item, the servers that may hold it; none if its fitness is the same on all of them.
    /// Empty if no item has checks or is unfit anywhere.
    candidates: Vec<OnceCell<Option<Vec<bool>>>>,
}

impl<'a, L: EligibilitySource> SystemRules<'a, L> {
    pub(crate) fn new(config: &'a Config, system: usize, cluster: L) -> Self {
        let spec = &config.systems[system];
        let hold_down_ends: Vec<_> = (0..config.servers.len())
            .map(
                |server| if config.takes_part(server, system) { cluster.hold_down_end(server) } else { None },
            )
            .collect();
        let ready: Vec<_> = hold_down_ends.iter().map(Option::is_some).collect();

        // The hold-down avoids moves. A replicated item does not move: it would only be missing for
        // a while.
        let (past_hold_down, next_hold_down_end) = match spec.kind {
            SystemKind::Shard => {
                let next = hold_down_ends.iter().flatten().filter(|at| **at > cluster.now()).min().copied();
                (servers_past_hold_down(&hold_down_ends, cluster.now(), config.timing.mature), next)
            }
            SystemKind::Replicate => (ready.clone(), None),
        };

        let mut last_resort = Vec::new();
        if config.rules.drained_as_last_resort && spec.kind == SystemKind::Shard {
            last_resort = (0..config.servers.len())
                .map(|server| config.takes_part(server, system) && cluster.is_only_drained(server))
                .collect();
        }

        let may_differ_by_item = cluster.is_any_unfit()
            || last_resort.contains(&true)
            || !spec.checks.is_empty()
            || spec.items.iter().any(|item| !item.checks.is_empty());
        let candidates =
            if may_differ_by_item { vec![OnceCell::new(); spec.items.len()] } else { Vec::new() };

        Self { config, system, cluster, ready, past_hold_down, last_resort, next_hold_down_end, candidates }
    }

    /// Returns whether a server may hold an item, as far as the cluster's state matters.
    pub(crate) fn may_hold(&self, server: usize, item: usize) -> bool {
        let at = ItemRef { system: self.system, item };
        if self.cluster.is_barred(server, at) {
            return false;
        }

        if let Some(cell) = self.candidates.get(item)
            && let Some(candidates) = cell.get_or_init(|| self.candidates_for(at))
        {
            return candidates[server];
        }

        let is_ready = self.is_past_hold_down(server, at) || self.is_hold_down_waived(server, at);
        is_ready && !self.cluster.is_failing(server, at)
    }

    /// Returns whether a server may get an item during its hold-down, because the config keeps the
    /// item off all servers that are past theirs.
    fn is_hold_down_waived(&self, server: usize, at: ItemRef) -> bool {
        let item = self.config.item_at(at);
        self.ready[server]
            && !(0..self.ready.len()).any(|other| item.may_be_on(other) && self.is_past_hold_down(other, at))
    }

    /// Returns whether a server's hold-down is no obstacle for an item. A hold-down keeps items
    /// from coming to a server, but evicts none that is to stay there (`failback`).
    fn is_past_hold_down(&self, server: usize, at: ItemRef) -> bool {
        if self.past_hold_down[server] {
            return true;
        }
        self.ready[server] && self.config.item_at(at).stay == Some(server) && self.cluster.holds(server, at)
    }

    /// Returns the holders of an item with `"when_all_fail": "keep"` if it has to wait there: its
    /// checks fail on a holder and pass nowhere, and some server has no result yet. That server may
    /// be no better, and would not take the item before it knows.
    fn holders_awaiting_checks(&self, at: ItemRef) -> Option<Vec<bool>> {
        let item = self.config.item_at(at);
        let has_checks = !self.config.systems[at.system].checks.is_empty() || !item.checks.is_empty();
        if !has_checks || item.policy.when_all_fail != WhenAllFail::Keep {
            return None;
        }

        let mut holders = vec![false; self.ready.len()];
        let mut has_unhealthy_holder = false;
        let mut awaits_result = false;
        for (server, holds) in holders.iter_mut().enumerate() {
            let is_available = self.ready[server] || self.last_resort.get(server) == Some(&true);
            if !is_available || !item.may_be_on(server) {
                continue;
            }

            *holds = self.cluster.holds(server, at);
            match self.cluster.fitness(server, at) {
                Fitness::Fit if self.cluster.is_failing(server, at) => {}
                Fitness::Fit => return None,
                Fitness::Young | Fitness::Unproven => awaits_result = true,
                Fitness::Unhealthy => has_unhealthy_holder |= *holds,
            }
        }
        (has_unhealthy_holder && awaits_result).then_some(holders)
    }

    /// Returns the servers that may hold items at all, and that the config allows for this one. If
    /// it is unhealthy on all of them, those that fail more checks than they must are left out.
    fn ready_for(&self, at: ItemRef) -> Vec<bool> {
        let ready = self.config.item_at(at).filter_allowed(&self.ready);
        let servers = (0..ready.len()).filter(|server| ready[*server]);
        if !servers.clone().all(|server| self.cluster.fitness(server, at) == Fitness::Unhealthy) {
            return ready;
        }

        let ids = check_results::check_ids(self.config, at);
        let results: Vec<_> =
            servers.map(|server| (server, self.cluster.check_results(server, at, &ids))).collect();
        match check_results::best_servers(&results) {
            Some(best) => (0..ready.len()).map(|server| best.binary_search(&server).is_ok()).collect(),
            None => ready,
        }
    }

    /// Returns which servers may hold an item; none if its fitness is the same on all of them.
    fn candidates_for(&self, at: ItemRef) -> Option<Vec<bool>> {
        if let Some(holders) = self.holders_awaiting_checks(at) {
            return Some(holders);
        }

        let spec = &self.config.systems[at.system];
        let item = &spec.items[at.item];
        let eligibility = ItemEligibility {
            checked: !spec.checks.is_empty() || !item.checks.is_empty(),
            keep: item.policy.when_all_fail == WhenAllFail::Keep,
            fitness: &|server| self.cluster.fitness(server, at),
            failing: &|server| self.cluster.is_failing(server, at),
            // With "keep", a replicated item stays on all servers, not only on its last holder.
            holds: &|server| {
                self.cluster.holds(server, at)
                    && (spec.kind == SystemKind::Shard
                        || self.cluster.fitness(server, at) != Fitness::Unhealthy)
            },
        };

        let servers = 0..self.ready.len();
        let past_hold_down: Vec<_> =
            servers.clone().map(|server| self.is_past_hold_down(server, at)).collect();
        let ready = self.ready_for(at);
        let regular = eligibility.fit(&ready, &item.filter_allowed(&past_hold_down));
        if !self.last_resort.contains(&true) || eligibility.has_healthy(&ready) {
            return regular;
        }

        let drained = item.filter_allowed(&self.last_resort);
        let last_resort = eligibility.fit(&drained, &drained).unwrap_or_else(|| {
            servers.map(|server| drained[server] && !eligibility.is_sick(server)).collect()
        });

        // A drained server comes before the sick ones only if it is healthy itself.
        match regular {
            Some(regular) if regular.contains(&true) && !eligibility.has_healthy(&last_resort) => {
                Some(regular)
            }
            _ => Some(last_resort),
        }
    }

    /// Returns for each server whether it may hold an item.
    pub(crate) fn eligible(&self, item: usize) -> Vec<bool> {
        let spec = &self.config.systems[self.system].items[item];
        let servers = 0..self.config.servers.len();
        servers.map(|server| spec.may_be_on(server) && self.may_hold(server, item)).collect()
    }

    /// Places all items. `steady` is false while a server runs a release without sticky placement,
    /// which reassigns all items.
    pub(crate) fn place(&self, steady: bool) -> Vec<HolderList> {
        let Self { config, system, .. } = *self;
        let mut members = placement::members(config, system);
        if self.candidates.is_empty() {
            // This only saves time: each item that is away from its home would otherwise try all
            // servers that are down.
            members.retain(|server| self.ready[*server]);
        }

        let may_hold = |server: usize, item: usize| self.may_hold(server, item);
        if !steady {
            return placement::assign_items(config, system, &members, may_hold).placed;
        }
        sticky::assign_sticky(config, system, &members, may_hold, |item| {
            self.cluster.holders(ItemRef { system, item })
        })
    }
}

/// Returns which servers are past their hold-down. `hold_down_ends` has the end of the hold-down
/// for each server that may hold items at all. If none is past it, it is waived for all.
fn servers_past_hold_down(hold_down_ends: &[Option<Time>], now: Time, hold_down: Duration) -> Vec<bool> {
    // A hold-down that ends within a quarter of `hold_down` after the first one counts as over too.
    // If two servers declared each other down and met again, neither may take the other's items
    // only because it has been up a moment longer.
    let first = hold_down_ends.iter().flatten().min().copied().unwrap_or(now);
    let until = if first <= now { now.max(first + hold_down / 4) } else { now };

    let mut past_hold_down: Vec<_> =
        hold_down_ends.iter().map(|at| at.is_some_and(|at| at <= until)).collect();
    let ready: Vec<_> = hold_down_ends.iter().map(Option::is_some).collect();
    waive_hold_down(&mut past_hold_down, &ready);
    past_hold_down
}

/// The state of one item on every server.
pub struct ItemEligibility<'a> {
    /// True if the item has health checks.
    pub checked: bool,
    /// True if a server may keep the item although its checks fail there, as long as they fail
    /// everywhere (`when_all_fail`).
    pub keep: bool,
    /// Returns the item's fitness on a server, by its checks and its link.
    pub fitness: &'a dyn Fn(usize) -> Fitness,
    /// Returns whether its hooks failed too often on a server.
    pub failing: &'a dyn Fn(usize) -> bool,
    /// Returns whether a server has the item or is about to.
    pub holds: &'a dyn Fn(usize) -> bool,
}

impl ItemEligibility<'_> {
    /// Returns which servers may hold the item. `ready` has the servers that may hold items at all,
    /// and `past_hold_down` those of them that are past their hold-down. None if the servers do not
    /// differ, so that only the item's hooks count.
    ///
    /// A server in hold-down is better than an unhealthy one. If no server passes,
    /// `"when_all_fail": "keep"` leaves the item to its holder. Without one it allows all servers
    /// whose checks fail, unless another may pass soon.
    #[must_use]
    pub fn fit(&self, ready: &[bool], past_hold_down: &[bool]) -> Option<Vec<bool>> {
        let is_fit_everywhere = !self.checked
            && (0..ready.len()).all(|server| !ready[server] || (self.fitness)(server) == Fitness::Fit);
        if is_fit_everywhere {
            return None;
        }

        let chosen = select(past_hold_down, |server| self.passes(server))
            .or_else(|| select(ready, |server| self.passes(server)))
            .or_else(|| self.fallback(ready));
        Some(chosen.unwrap_or_else(|| vec![false; ready.len()]))
    }

    /// Returns whether the item's checks, its link and its hooks allow it on a server.
    fn passes(&self, server: usize) -> bool {
        match (self.fitness)(server) {
            Fitness::Fit | Fitness::Young => !(self.failing)(server),
            // The server held the item before it was restarted, and keeps it until its checks have
            // a result.
            Fitness::Unproven => (self.holds)(server),
            Fitness::Unhealthy => false,
        }
    }

    /// Returns the servers that may hold the item although none passes; none if it stays unheld.
    fn fallback(&self, ready: &[bool]) -> Option<Vec<bool>> {
        let is_unproven = |server| (self.fitness)(server) == Fitness::Unproven;
        let is_unhealthy = |server| (self.fitness)(server) == Fitness::Unhealthy;

        if !self.checked {
            // A link that is back, but not for long, is better than none.
            return select(ready, is_unproven);
        }
        if !self.keep {
            return None;
        }

        let may_pass_soon = select(ready, is_unproven).is_some();
        if let Some(holders) = select(ready, |server| is_unhealthy(server) && (self.holds)(server)) {
            return Some(holders);
        }
        if may_pass_soon { None } else { select(ready, is_unhealthy) }
    }

    /// Returns whether the item's checks, its link or its hooks fail on a server.
    fn is_sick(&self, server: usize) -> bool {
        (self.fitness)(server) == Fitness::Unhealthy || (self.failing)(server)
    }

    /// Returns whether one of these servers is not sick.
    fn has_healthy(&self, servers: &[bool]) -> bool {
        (0..servers.len()).any(|server| servers[server] && !self.is_sick(server))
    }
}

/// Returns those of the servers that meet a condition; none if there is no such server.
fn select(servers: &[bool], condition: impl Fn(usize) -> bool) -> Option<Vec<bool>> {
    let selected: Vec<_> = (0..servers.len()).map(|server| servers[server] && condition(server)).collect();
    selected.contains(&true).then_some(selected)
}

/// Waives the hold-down of all ready servers if none of them is past it, because it must not leave
/// an item without a holder.
pub fn waive_hold_down(past_hold_down: &mut [bool], ready: &[bool]) {
    if !past_hold_down.iter().zip(ready).any(|(past_hold_down, ready)| *past_hold_down && *ready) {
        for (past_hold_down, ready) in past_hold_down.iter_mut().zip(ready) {
            *past_hold_down |= ready;
        }
    }
}
