//! The demand on an item on this server. This is the only place that orders the reasons.

use crate::base::event::ItemState;
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::config::{Isolated, OnExit};
use crate::node::items::Items;
use crate::node::items::base::Base;
use crate::node::items::next::{Demand, Situation};

impl Items {
    /// Returns the first demand that applies to an item here.
    pub(crate) fn demand(&self, base: &Base, at: ItemRef) -> Demand {
        if let Some(reason) = self.has_to_go(base, at) {
            return Demand::Gone(reason);
        }
        if base.members.leaving.is_some() {
            let on_exit = base.cx.config.systems[at.system].hooks.on_exit;
            return Demand::Shutdown { stays: on_exit == OnExit::Keep || self.outlives_node(base, at) };
        }
        let state = self.item_state(at).0;
        // An item that has failed here is neither here nor on its way, so only its own ills matter.
        if !matches!(state, ItemState::Failing | ItemState::Unclean) {
            if let Some(demand) = self.host_items.matter.then(|| self.host_demand(base, at)).flatten() {
                return demand;
            }
            if self.is_own_address_gone(base, base.cx.now) && self.is_taken_by_others(base, at) {
                return Demand::TakenByOthers;
            }
        }
        if self.links.is_unusable(at) {
            return Demand::NoLink { stays: self.has_no_better_place(base, at) };
        }
        match self.health.fitness(at) {
            Fitness::Young | Fitness::Unproven if state == ItemState::Standby => return Demand::Unproven,
            Fitness::Unhealthy if !self.is_kept(base, at, state) => return Demand::Unhealthy,
            _ => {}
        }
        self.demand_of_placement(base, at, state)
    }

    fn demand_of_placement(&self, base: &Base, at: ItemRef, state: ItemState) -> Demand {
        let leases = &base.leases;
        let is_here = self.holders_now(base, at).contains(&base.cx.config.me);
        let is_left_out = !is_here && self.may_be_taken(base, at) && self.is_left_out(base, at);
        if base.cx.isolated(at) == Isolated::Drop {
            let over = match state {
                ItemState::Active => !leases.may_hold(&base.cx, &base.members, &base.gossip, at, base.cx.now),
                ItemState::Acquiring if is_here || is_left_out => {
                    !leases.may_take(&base.cx, &base.members, at, base.cx.now)
                }
                _ => false,
            };
            if over {
                return Demand::LeaseOver;
            }
        }
        match state {
            _ if is_here => Demand::Here,
            ItemState::Acquiring if is_left_out => Demand::Here,
            ItemState::Standby if is_left_out && !self.has_another_server(base, at) => Demand::Unclaimed,
            _ => Demand::Elsewhere,
        }
    }

    /// Returns whether an item may be taken: nothing is without a quorum in sight, unless the
    /// config says so.
    pub(crate) fn may_be_taken(&self, base: &Base, at: ItemRef) -> bool {
        base.members.has_quorum || self.may_take_alone(base, at, base.cx.now)
    }

    /// Returns an item here, as far as its next step depends on it.
    pub(crate) fn situation(&self, base: &Base, at: ItemRef) -> Situation {
        let item = self.table.at(at);
        let leased = base.cx.isolated(at) == Isolated::Drop;
        Situation {
            state: item.state,
            stray: item.found.stray,
            leased,
            awaits_lease: leased && !base.leases.is_leased(&base.cx, at, base.cx.now),
            may_be_taken: self.may_be_taken(base, at),
            exhausted: item.hooks.failures >= base.cx.config.systems[at.system].hooks.fall,
            // Another server may have taken it without being seen. If the network has to be checked
            // for that, the item first goes, and then comes like any other.
            may_return: item.state == ItemState::Releasing
                && !item.hooks.exhausted
                && item.here.rival.is_none()
                && !self.asks_wire(base, at),
        }
    }
}
