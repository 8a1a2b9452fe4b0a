//! Checks that are too slow for a daemon: those of the node's large states, and comparisons of its
//! shortcuts with the slow way to the same result.
//!
//! A daemon of the system tests has this code too, because it shares its build with the simulator.
//! So only a simulation switches the checks on. In the core's unit tests they are always on.

use std::cell::Cell;

use crate::config::Item;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::demand::ItemDemand;
use crate::node::parts::NodeParts;
use crate::node::voters::VoterAgreement;
use crate::placement::plan::place_all;

/// With more items, a pass over all of them at each step would take too long.
const MAX_ITEMS: usize = 300;

thread_local! {
    static ENABLED: Cell<bool> = const { Cell::new(cfg!(test)) };
}

/// Switches the checks on for the nodes of this thread.
#[cfg(feature = "sweeps")]
pub(super) fn enable() {
    ENABLED.set(true);
}

pub(crate) fn are_enabled() -> bool {
    ENABLED.get()
}

impl NodeParts {
    /// Validates the states that any input may change.
    pub(crate) fn validate(&self) {
        let LowerLayers { cx, members, leases, .. } = &self.base;
        if !are_enabled() {
            return;
        }

        members.validate(cx);
        self.voters.iter().for_each(VoterAgreement::validate);
        if cx.config.item_count() <= MAX_ITEMS {
            self.items.table.validate(&cx.config);
            self.items.assignment.validate();
            leases.holder.validate(|at| cx.item_index.id(at));
            leases.voter.validate(|at| cx.item_index.id(at));
        }
    }

    /// Validates the catalog after a write.
    pub(crate) fn validate_catalog(&self) {
        if let Some(catalog) = self.replica.catalog().filter(|_| are_enabled()) {
            catalog.validate();
        }
    }
}

impl Items {
    /// Asserts that `flip plan` places the items as this node has just done. A plan ignores items
    /// that a host has outside of flip, so systems with such items are skipped.
    pub(crate) fn compare_with_plan(&self, base: &LowerLayers) {
        if !are_enabled() || base.cx.config.item_count() > MAX_ITEMS {
            return;
        }
        let planned = place_all(&base.cx.config, &self.cluster_state(base, base.cx.now));
        let host_owners = self.host.host_item_owners(base);
        for (system, planned) in planned.into_iter().enumerate() {
            let spec = &base.cx.config.systems[system];
            let is_host_owned = |item: &Item| host_owners.has(item.id);
            let has_copy = self.copies.all(base).any(|(at, ..)| at.system == system);
            if spec.trial || !(has_copy || spec.items.iter().any(is_host_owned)) {
                let placed = self.assignment.placement(system).to_vec();
                assert_eq!(placed, planned, "flip plan disagrees on {}", spec.name);
            }
        }
    }

    /// Asserts that the items which a sweep may leave out after a new placement are at rest.
    pub(crate) fn check_items_at_rest(&self, base: &LowerLayers) {
        if !are_enabled()
            || base.cx.config.item_count() > MAX_ITEMS
            || self.table.queue.has_full_sweep_ahead()
        {
            return;
        }

        for at in base.cx.item_refs().filter(|at| !self.is_monitored(base, at.system)) {
            if self.table.unsettled.contains(&at) || self.table.queue.is_scheduled(at) {
                continue;
            }

            // A timer gives an item its step if time alone has changed the demand.
            let demand = self.demand(base, at);
            let is_by_time = matches!(demand, ItemDemand::LeaseExpired | ItemDemand::OwnAddressLost)
                || self.assignment.is_stranded_by_skew(base, at);
            let is_idle_elsewhere =
                self.table.is_idle_in_standby(at) && !self.assignment.is_assigned_here(base, at);
            assert!(
                is_by_time || is_idle_elsewhere || self.is_at_rest(base, at, demand),
                "{} is {:?} with the demand {demand:?}, and would get no step",
                base.cx.config.item_at(at).name,
                self.table.local_state(at),
            );
        }
    }
}
