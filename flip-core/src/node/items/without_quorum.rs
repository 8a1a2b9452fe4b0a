//! Places items while this node has no quorum. Most items then stay where they are. But an item
//! with `"isolated": "take"` is to be available in every partition, so it is assigned to one of the
//! servers that this node still reaches.
//!
//! The item loop calls `Items::place_over_reachable` before it acts on any item, and
//! `Items::assigned_holders` reads the result.

use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::IsolationPolicy;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::placement::HolderList;

/// The placement over the reachable servers. It counts only while there is no quorum.
#[derive(Debug, Default)]
pub(crate) struct ReachablePlacement {
    /// Whether each server was reachable when `placement` was computed. It is empty while there is
    /// a quorum, so that the next loss of the quorum always leads to a new computation.
    servers: Vec<bool>,
    /// The assigned servers, by system and then by item. A system without a "take" item has an
    /// empty list.
    placement: Vec<Vec<HolderList>>,
    /// True if the placement has to be computed again even if the same servers are reachable.
    is_outdated: bool,
}

impl ReachablePlacement {
    /// Forgets the placement. It is computed again when it is needed.
    pub(crate) fn invalidate(&mut self) {
        *self = Self { is_outdated: true, ..Self::default() };
    }

    /// Returns the servers to which an item is assigned; none if its system was not placed.
    pub(super) fn holders(&self, at: ItemRef) -> Option<&HolderList> {
        self.placement.get(at.system)?.get(at.item)
    }
}

impl Items {
    /// Places the items over the reachable servers, if there is no quorum. The last result is kept
    /// if the same servers are reachable and it is not marked as outdated.
    pub(crate) fn place_over_reachable(&mut self, base: &mut LowerLayers) {
        if base.members.has_quorum {
            self.reachable.servers.clear();
            return;
        }

        let reachable = base.members.reachable_servers(&base.cx);
        if reachable == self.reachable.servers {
            if !self.reachable.is_outdated {
                return;
            }
            self.reachable.is_outdated = false;
        }

        self.reachable.placement.clear();
        for system in 0..base.cx.config.systems.len() {
            let items = &base.cx.config.systems[system].items;
            let is_needed = items.iter().any(|item| item.policy.isolated == IsolationPolicy::Take);
            let placed = if is_needed { self.place_over(base, system, &reachable) } else { Vec::new() };
            self.reachable.placement.push(placed);
        }
        self.reachable.servers = reachable;
    }

    /// Marks the cached placements as outdated, and has every item examined again, because the
    /// reachable servers may have changed.
    pub(crate) fn on_reachability_changed(&mut self) {
        // This second cache has the placement over the servers that run this node's config.
        self.same_config_placement.clear();
        self.reachable.is_outdated = true;
        self.table.schedule_all();
    }

    /// Returns whether an item may be taken without a quorum. A node that has just started first
    /// finishes its search for the other servers (*discovery*). Until then, the item's holder may
    /// just not have answered yet, or another daemon may be running under this node's id.
    pub(crate) fn may_take_without_quorum(&self, base: &LowerLayers, at: ItemRef, now: Time) -> bool {
        base.members.is_discovery_done(&base.cx, now) && base.cx.isolation_policy(at) == IsolationPolicy::Take
    }
}
