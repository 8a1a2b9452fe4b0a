//! The rules for which servers may hold an item. Placement uses them, and so do
//! [`crate::placement::plan`], which predicts it, and [`crate::report::why`], which explains it.
//! `SystemRules` is the entry.
//!
//! A server is *ready* if it is not down, drained, inactive or leaving. For each item, the first of
//! these groups that has a server is eligible:
//!
//! 1. Ready servers past their hold-down, on which the item's checks, link and hooks work.
//! 2. Such servers in their hold-down.
//! 3. Drained servers on which the item works, if the config allows them as a last resort.
//! 4. Servers on which the item does not work, in the cases of `ItemEligibility::fallback`.
//!
//! A *sharded* system puts each item on one server, preferably the item's home. A *replicated*
//! system puts each item on all eligible servers.
//!
//! A set of servers is a `Vec<bool>` with an entry for each server of the config.

mod by_health;

use std::cell::OnceCell;
use std::time::Duration;

pub use self::by_health::ItemEligibility;
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::member_stage::MemberStage;
use crate::base::time::Time;
use crate::config::{Config, Item, ItemProperty, SystemKind, WhenAllFail};
use crate::placement::placed::sorted_items;
use crate::placement::{self, HolderList, Homes, Placement, Task, check_results, sticky};

/// The cluster state that the rules depend on. A node provides its members and their facts, and a
/// plan provides a hypothetical state.
pub(crate) trait EligibilitySource {
    fn now(&self) -> Time;
    /// Returns when a server's hold-down ends, so that it may get items; none if the server is not
    /// ready.
    fn hold_down_end(&self, server: usize) -> Option<Time>;
    /// Returns whether a server is drained, and could hold items otherwise.
    fn is_drained_but_otherwise_ready(&self, server: usize) -> bool;
    fn stage(&self, server: usize) -> MemberStage;
    /// Returns whether a server may be unfit for an item that has no health checks.
    fn is_any_unfit(&self) -> bool;
    /// Returns the item's fitness on a server, by its checks and its link.
    fn fitness(&self, server: usize, at: ItemRef) -> Fitness;
    /// Returns whether a server passes each of an item's [compared](check_results::compared_count)
    /// checks.
    fn check_results(&self, server: usize, at: ItemRef) -> Vec<bool>;
    /// Returns whether the item's hooks failed too often on a server.
    fn is_failing(&self, server: usize, at: ItemRef) -> bool;
    /// Returns whether a server has the item, or is about to.
    fn holds(&self, server: usize, at: ItemRef) -> bool;
    /// Returns all servers that have the item, or are about to.
    fn holders(&self, at: ItemRef) -> HolderList;
    /// Returns whether a server must not get the item, because another host may have it.
    fn may_be_held_elsewhere(&self, server: usize, at: ItemRef) -> bool;
    /// Returns the one server on which a new service runs already.
    fn server_with_sole_copy(&self, at: ItemRef) -> Option<usize>;
    /// Returns the items of a system for which `is_failing`, `may_be_held_elsewhere` or
    /// `server_with_sole_copy` may matter; none if that may be any item.
    fn troubled_items(&self, system: usize) -> Option<Vec<usize>>;
}

/// The rules for one system: which servers may hold its items now, and which ones do.
pub(crate) struct SystemRules<'a, S> {
    config: &'a Config,
    system: usize,
    cluster: S,
    ready: Vec<bool>,
    past_hold_down: Vec<bool>,
    /// The drained servers that hold an item if no other one can. Empty if the config forbids that.
    last_resort: Vec<bool>,
    /// The next time at which a server's hold-down ends.
    pub(crate) next_hold_down_end: Option<Time>,
    /// The candidates of each item, computed on first use. Empty if health matters for no item, and
    /// no server is a last resort.
    candidates: Vec<OnceCell<Candidates>>,
}

/// The servers that may hold one item.
#[derive(Clone)]
enum Candidates {
    /// The item's checks and link favour no server, so only hold-downs and failed hooks count.
    Unrestricted,
    /// Exactly these servers.
    Only(Vec<bool>),
}

impl<'a, S: EligibilitySource> SystemRules<'a, S> {
    pub(crate) fn new(config: &'a Config, system: usize, cluster: S) -> Self {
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
                .map(|server| {
                    config.takes_part(server, system) && cluster.is_drained_but_otherwise_ready(server)
                })
                .collect();
        }

        let may_differ_by_item = cluster.is_any_unfit() || last_resort.contains(&true) || spec.has_checks();
        let candidates =
            if may_differ_by_item { vec![OnceCell::new(); spec.items.len()] } else { Vec::new() };

        Self { config, system, cluster, ready, past_hold_down, last_resort, next_hold_down_end, candidates }
    }

    /// Places all items. An item that is away from its home stays with its holder if the loads
    /// allow it.
    pub(crate) fn place(&self, homes: Homes) -> Placement {
        let Self { config, system, .. } = *self;
        let mut members = placement::members(config, system);
        if self.candidates.is_empty() {
            // This only saves time: each item that is away from its home would otherwise try all
            // servers that are down.
            members.retain(|server| self.ready[*server]);
        }

        // An operator's system is placed alike, whether daemons or programs take part in it.
        let is_declared = config.systems[system].is_declared();
        let stage = &|server| if is_declared { self.cluster.stage(server) } else { MemberStage::Established };
        let task = match self.items_in_doubt(&homes) {
            Some(examined) => Task { config, system, members: &members, stage, homes, examined },
            None => Task { stage, ..Task::for_all_items(config, system, &members, homes) },
        };

        let may_hold = |server: usize, item: usize| self.may_hold(server, item);
        let placed =
            sticky::assign_sticky(&task, may_hold, |item| self.cluster.holders(ItemRef { system, item }));
        task.into_placement(placed)
    }

    /// Returns the items that might not be at home, ascending; none if that may be any item.
    fn items_in_doubt(&self, homes: &Homes) -> Option<Vec<usize>> {
        let spec = &self.config.systems[self.system];
        let may_differ_by_item = !self.candidates.is_empty() || spec.items.has_any(ItemProperty::Constrained);
        if may_differ_by_item || spec.kind == SystemKind::Replicate {
            return None;
        }

        let troubled = self.cluster.troubled_items(self.system)?;
        let staying = spec.items.with(ItemProperty::Sticky).filter(|(_, item)| item.stay.is_some());
        let homeless = homes.items_of(|home| !self.past_hold_down[home]);

        let items = troubled.into_iter().chain(staying.map(|(item, _)| item)).chain(homeless);
        Some(sorted_items(items.filter(|item| *item < spec.items.named_len())))
    }

    /// Returns for each server whether it may hold an item.
    pub(crate) fn eligible(&self, item: usize) -> Vec<bool> {
        let spec = &self.config.systems[self.system].items[item];
        let servers = 0..self.config.servers.len();
        servers.map(|server| spec.may_be_on(server) && self.may_hold(server, item)).collect()
    }

    /// Returns whether a server may hold an item, as far as the cluster's state matters.
    pub(crate) fn may_hold(&self, server: usize, item: usize) -> bool {
        let at = ItemRef { system: self.system, item };
        if self.cluster.may_be_held_elsewhere(server, at) {
            return false;
        }
        // The service begins there, even in a hold-down or with a failed preflight.
        if let Some(host) = self.cluster.server_with_sole_copy(at)
            && self.ready[host]
            && self.config.item_at(at).may_be_on(host)
            && !self.cluster.is_failing(host, at)
        {
            return server == host;
        }

        if let Some(cell) = self.candidates.get(item)
            && let Candidates::Only(candidates) = cell.get_or_init(|| self.candidates_for(at))
        {
            return candidates[server];
        }

        let is_ready = self.is_past_hold_down(server, at) || self.is_hold_down_waived(server, at);
        is_ready && !self.cluster.is_failing(server, at)
    }

    /// Returns whether a server may get an item during its hold-down, because no server that is
    /// past its own can hold the item.
    fn is_hold_down_waived(&self, server: usize, at: ItemRef) -> bool {
        let item = self.config.item_at(at);
        let can_hold = |other| {
            item.may_be_on(other) && self.is_past_hold_down(other, at) && !self.cluster.is_failing(other, at)
        };
        self.ready[server] && !(0..self.ready.len()).any(can_hold)
    }

    /// Returns whether a server's hold-down is no obstacle for an item. A hold-down keeps items
    /// from coming to a server, but evicts none that is to stay there (`failback`).
    fn is_past_hold_down(&self, server: usize, at: ItemRef) -> bool {
        if self.past_hold_down[server] {
            return true;
        }
        self.ready[server] && self.config.item_at(at).stay == Some(server) && self.cluster.holds(server, at)
    }

    /// Chooses the servers for one item, by the groups in the module's header.
    fn candidates_for(&self, at: ItemRef) -> Candidates {
        if let Some(holders) = self.holders_awaiting_checks(at) {
            return Candidates::Only(holders);
        }

        let system = &self.config.systems[at.system];
        let item = &system.items[at.item];
        let eligibility = ItemEligibility {
            checked: !system.checks.is_empty() || !item.checks.is_empty(),
            keep: item.policy.when_all_fail == WhenAllFail::Keep,
            fitness: &|server| self.cluster.fitness(server, at),
            failing: &|server| self.cluster.is_failing(server, at),
            holds: &|server| self.counts_as_holder(server, at),
        };

        let past_hold_down: Vec<_> =
            (0..self.ready.len()).map(|server| self.is_past_hold_down(server, at)).collect();
        let ready = self.ready_servers_for(at);
        // `fit` picks group 1, 2 or 4 from the ready servers. It returns none if the item has no
        // checks and its link works on all of them.
        let among_ready = eligibility.fit(&ready, &item.restrict_to_allowed_servers(&past_hold_down));
        if !self.last_resort.contains(&true) || eligibility.works_on_any(&ready) {
            return among_ready.map_or(Candidates::Unrestricted, Candidates::Only);
        }

        // The item works on no ready server. Drained servers come first only if it works on one of
        // them, or if no ready server may hold it at all.
        let among_drained = self.drained_candidates(item, &eligibility);
        if let Some(among_ready) = among_ready
            && among_ready.contains(&true)
            && !eligibility.works_on_any(&among_drained)
        {
            return Candidates::Only(among_ready);
        }
        Candidates::Only(among_drained)
    }

    /// Returns the holders of an item that has to stay with them until more check results are
    /// known; none if it need not wait.
    ///
    /// With `"when_all_fail": "keep"`, an item stays with its holder if its checks fail on all
    /// servers. Suppose that they fail on the holder A, pass nowhere, and have no result yet on B.
    /// Then the item waits on A, because B may be no better, and would not take the item before it
    /// has a result.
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
                // Too few checks have completed on this server.
                Fitness::Young | Fitness::Unproven => awaits_result = true,
                Fitness::Unhealthy => has_unhealthy_holder |= *holds,
            }
        }
        (has_unhealthy_holder && awaits_result).then_some(holders)
    }

    /// Returns whether a server counts as the holder to which `"when_all_fail": "keep"` leaves an
    /// item. An unhealthy holder of a replicated item does not count, because that item is to stay
    /// on all servers, not only on its last holder.
    fn counts_as_holder(&self, server: usize, at: ItemRef) -> bool {
        let is_sharded = self.config.systems[at.system].kind == SystemKind::Shard;
        self.cluster.holds(server, at)
            && (is_sharded || self.cluster.fitness(server, at) != Fitness::Unhealthy)
    }

    /// Returns the ready servers that the config allows for an item. If the item is unhealthy on
    /// all of them, a server is left out if it fails a check that another server passes.
    fn ready_servers_for(&self, at: ItemRef) -> Vec<bool> {
        let ready = self.config.item_at(at).restrict_to_allowed_servers(&self.ready);
        let servers = (0..ready.len()).filter(|server| ready[*server]);
        if !servers.clone().all(|server| self.cluster.fitness(server, at) == Fitness::Unhealthy) {
            return ready;
        }

        let results: Vec<_> =
            servers.map(|server| (server, self.cluster.check_results(server, at))).collect();
        match check_results::best_servers(&results) {
            Some(best) => (0..ready.len()).map(|server| best.binary_search(&server).is_ok()).collect(),
            None => ready,
        }
    }

    /// Returns the drained servers that may hold an item as a last resort.
    fn drained_candidates(&self, item: &Item, eligibility: &ItemEligibility) -> Vec<bool> {
        let drained = item.restrict_to_allowed_servers(&self.last_resort);
        // The second argument counts all drained servers as past their hold-down.
        eligibility.fit(&drained, &drained).unwrap_or_else(|| {
            let servers = 0..self.ready.len();
            servers.map(|server| drained[server] && !eligibility.is_unhealthy_or_failing(server)).collect()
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

/// Waives the hold-down of all ready servers if none of them is past it, because it must not leave
/// an item without a holder.
pub fn waive_hold_down(past_hold_down: &mut [bool], ready: &[bool]) {
    if !past_hold_down.iter().zip(ready).any(|(past_hold_down, ready)| *past_hold_down && *ready) {
        for (past_hold_down, ready) in past_hold_down.iter_mut().zip(ready) {
            *past_hold_down |= ready;
        }
    }
}
