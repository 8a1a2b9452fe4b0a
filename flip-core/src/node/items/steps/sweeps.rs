//! Decides which items a change concerns, so that its cost does not follow the number of all items.
//!
//! An item is *at rest* if it is active here and belongs here alone, or if it is in standby and
//! belongs elsewhere. Such an item waits for nothing. So it needs no step after a new placement
//! that leaves it where it is, or when a peer changes its config. All other items are *unsettled*.
//!
//! That does not hold for a *monitored* system, whose items depend on checks or links too.

use std::collections::BTreeSet;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::config::ItemProperty;
use crate::config::index_map::IndexMap;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::demand::ItemDemand;
use crate::node::items::table::queue::Sweep;

impl Items {
    /// Returns whether an item with this demand is at rest.
    pub(crate) fn is_at_rest(&self, base: &LowerLayers, at: ItemRef, demand: ItemDemand) -> bool {
        let item = self.table.item(at);
        let is_idle = item.hooks.running.is_none() && !item.drift.stray;

        is_idle
            && match (item.state, demand) {
                (ItemState::Standby, ItemDemand::Elsewhere) => {
                    // Without a quorum another placement may count. This one is back with the quorum.
                    !self.assignment.holders(at).contains(&base.cx.config.me)
                        && !self.assignment.is_stranded(base, at)
                }
                (ItemState::Active, ItemDemand::Here) => {
                    // A service that outlasts a verdict is here without being assigned.
                    self.assignment.is_assigned_here(base, at)
                        && !self.situation(base, at).awaits_lease
                        && !item.announcement.due
                        && item.announcement.next_defense.is_none()
                        && base.other_reporters(at).next().is_none()
                }
                _ => false,
            }
    }

    /// Returns the items that a sweep gives a step, in ascending order.
    pub(super) fn items_to_sweep(&self, base: &LowerLayers, sweep: Sweep) -> Vec<ItemRef> {
        let config = &base.cx.config;
        let mut items = self.table.unsettled.clone();
        if sweep == Sweep::All {
            items.extend(&self.table.with_local_state);
            items.extend(self.assignment.stranded_items(base));
        }

        let monitored: BTreeSet<_> =
            (0..config.systems.len()).filter(|it| self.is_monitored(base, *it)).collect();
        let mut items: Vec<_> = items.into_iter().filter(|at| !monitored.contains(&at.system)).collect();
        for system in monitored {
            items.extend((0..config.systems[system].items.len()).map(|item| ItemRef { system, item }));
        }
        items.sort();
        items
    }

    /// Returns whether the items of a system may need a step although they are at rest.
    pub(crate) fn is_monitored(&self, base: &LowerLayers, system: usize) -> bool {
        let spec = &base.cx.config.systems[system];
        let has_own_placement =
            spec.items.has_any(ItemProperty::TakenWithoutQuorum) && base.is_verdict_impossible();

        self.fitness.has_checks()
            || self.host.knows_external_copy()
            || self.fitness.has_link_fault_in(system)
            || has_own_placement
    }

    /// Returns whether an item concerns only other servers, so that its step would do nothing. In a
    /// config with many items, that is true of most of them.
    pub(crate) fn can_skip_step(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let may_come_here =
            self.assignment.is_assigned_here(base, at) || self.assignment.is_stranded(base, at);
        let has_local_state = !self.table.slot(at).has_default_state()
            || self.table.unsettled.contains(&at)
            || base.leases.has_claim_to_end(base.cx.item_index.at(at));
        // The step of a script's item notes which other servers ask for it (`track_contest`).
        let is_watched = base.cx.config.systems[at.system].has_script() || self.is_monitored(base, at.system);

        !is_watched && !may_come_here && !has_local_state
    }

    /// Schedules a step of the items that a new config adds or changes.
    pub(crate) fn on_items_changed(&mut self, base: &LowerLayers, changes: &IndexMap) {
        for at in changes.touched_items() {
            if !self.can_skip_step(base, at) {
                self.table.unsettled.insert(at);
            }
        }
        self.table.schedule_unsettled();
    }

    /// Schedules a step of the unsettled items that a server has, or that are assigned to it.
    pub(super) fn schedule_items_of(&mut self, base: &LowerLayers, server: usize) {
        // Without a quorum, items with `"isolated": "take"` follow a separate placement among the
        // reachable servers.
        if base.is_verdict_impossible() {
            return self.table.schedule_all();
        }

        let held = &base.gossip.facts.of(server).held;
        let is_related = |at: &ItemRef| {
            self.assignment.holders(*at).contains(&server) || held.contains_key(&base.cx.item_id(*at))
        };
        for at in self.table.unsettled.iter().copied().filter(is_related).collect::<Vec<_>>() {
            self.table.schedule(at);
        }
    }
}
