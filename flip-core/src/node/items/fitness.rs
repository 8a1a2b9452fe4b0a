//! How fit this server and its peers are to hold an item. `Fitness` runs from best to worst: `Fit`,
//! `Young` (just started, no results yet), `Unproven` (no verdict yet), and `Unhealthy`.
//!
//! This server's fitness is the worst result of three sources: the health checks, the item's
//! network link, and the `preflight` hook. Each server publishes the items for which it is not fit
//! among its facts, so that all servers assign the items alike.

use std::collections::BTreeMap;

use crate::base::event::ItemState;
use crate::base::fitness::Fitness;
use crate::base::id::{ItemId, ItemRef};
use crate::base::member_stage::MemberStage;
use crate::config::SystemKind;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::placement::check_results::check_ids;

impl Items {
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
    /// compare servers on all of which the item is unhealthy. So are the kinds of the faults
    /// (`faults.rs`), and the stage of a member of the library.
    pub(crate) fn unfit(&self, base: &LowerLayers) -> BTreeMap<ItemId, Fitness> {
        let mut unfit = self.unfit_items(base);
        unfit.extend(self.stage_of(base, base.cx.config.me).marker().map(|it| (it, Fitness::Unproven)));
        unfit
    }

    fn unfit_items(&self, base: &LowerLayers) -> BTreeMap<ItemId, Fitness> {
        let mut unfit = self.health.unfit(&base.cx);
        for at in self.links.affected_items(&base.cx.config) {
            unfit.insert(base.cx.item_id(at), self.own_fitness(at));
        }
        for at in self.preflights.items().filter(|at| self.own_fitness(**at) != Fitness::Fit) {
            unfit.insert(base.cx.item_id(*at), self.own_fitness(*at));
        }

        self.add_fault_markers(base, &mut unfit);
        if unfit.is_empty() {
            return unfit;
        }

        for at in base.cx.item_refs().filter(|at| self.own_fitness(*at) == Fitness::Unhealthy) {
            let results = check_ids(&base.cx.config, at).into_iter().zip(self.own_check_results(at));
            unfit.extend(results.filter(|(_, passes)| !passes).map(|(id, _)| (id, Fitness::Unhealthy)));
        }
        unfit
    }

    /// Returns whether any server may be unfit for any item, even for one without health checks. If
    /// not, placement need not compare the servers item by item in a system that has no checks.
    pub(crate) fn is_any_unfit(&self, base: &LowerLayers) -> bool {
        let mut published = base.cx.others().flat_map(|server| base.gossip.facts.of(server).unfit.keys());
        self.links.affected_items(&base.cx.config).next().is_some()
            || !self.preflights.is_empty()
            || base.items_lacking_quorum().next().is_some()
            || published.any(|id| !MemberStage::is_marker(*id))
    }

    /// Returns how fit a server is for an item, by its own facts. A server that has published
    /// nothing in its present generation counts as fit: otherwise its restart would move items that
    /// it still has.
    pub(crate) fn fitness_on(&self, base: &LowerLayers, server: usize, at: ItemRef) -> Fitness {
        if server == base.cx.config.me {
            return self.own_fitness(at);
        }
        if base.lacks_quorum_for(server, at) {
            return Fitness::Unhealthy;
        }
        let Some(facts) = base.gossip.current_facts(&base.members, server) else { return Fitness::Fit };
        facts.unfit.get(&base.cx.item_id(at)).copied().unwrap_or_default()
    }

    /// Returns the state of an item on a server: the local state, or the one that the server
    /// published.
    pub(crate) fn state_on(&self, base: &LowerLayers, server: usize, at: ItemRef) -> ItemState {
        if server == base.cx.config.me {
            return self.local_state(at);
        }
        base.published_state(server, at).unwrap_or(ItemState::Standby)
    }

    /// Returns whether another server to which an item is assigned has published that it is fit for
    /// the item. An item that is released before its successor takes it must not be released for an
    /// unfit successor. For an item without checks, it is enough that the successor's facts are
    /// current.
    pub(crate) fn has_fit_successor(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let LowerLayers { cx, members, gossip, .. } = base;
        let mut successors = self.assigned_holders(base, at).iter().filter(|server| **server != cx.config.me);
        if !cx.has_health_check(at) {
            return !successors.any(|server| gossip.has_stale_facts(cx, members, *server, cx.now));
        }
        successors.any(|server| {
            gossip.current_facts(members, *server).is_some()
                && self.fitness_on(base, *server, at) == Fitness::Fit
        })
    }

    /// Returns whether placement assigns an item to a fit server instead of this one. That applies
    /// only to a `Shard` system, where each item has one holder. A replicated item is on every
    /// eligible server, so no peer stands in for this one.
    pub(crate) fn is_placed_on_fit_peer(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let me = base.cx.config.me;
        base.cx.config.systems[at.system].kind == SystemKind::Shard
            && self
                .assigned_holders(base, at)
                .iter()
                .any(|server| *server != me && self.fitness_on(base, *server, at) == Fitness::Fit)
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
}
