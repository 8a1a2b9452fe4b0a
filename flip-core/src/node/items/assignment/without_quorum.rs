//! Places items while this node has no quorum. Most items then stay where they are. But an item
//! with `"isolated": "take"` is to be available in every partition, so it is assigned to one of the
//! servers that this node still reaches. The same holds if this node has a quorum, but too many of
//! those voters lack one: a dead holder would never be declared down.
//!
//! The item loop calls `Items::place_over_reachable` before it acts on any item, and
//! `Assignment::assigned_holders` reads the result.

use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::{IsolationPolicy, ItemProperty};
use crate::node::items::Items;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;
use crate::placement::Placement;

/// The placement over the reachable servers. It counts only while no verdict is possible.
#[derive(Debug, Default)]
pub(crate) struct ReachablePlacement {
    /// Whether each server was reachable when `placement` was computed. It is empty while the
    /// placement does not count, so that the next loss of the quorum leads to a new computation.
    servers: Vec<bool>,
    /// By system; none for one without a "take" item.
    placement: Vec<Option<Placement>>,
    /// True if the placement has to be computed again even if the same servers are reachable.
    is_outdated: bool,
}

impl ReachablePlacement {
    /// Forgets the placement. It is computed again when it is needed.
    pub(crate) fn invalidate(&mut self) {
        *self = Self { is_outdated: true, ..Self::default() };
    }

    /// Returns the servers to which an item is assigned; none if its system was not placed.
    pub(super) fn holders(&self, at: ItemRef) -> Option<&[usize]> {
        Some(self.placement.get(at.system)?.as_ref()?.holders(at.item))
    }
}

impl Items {
    /// Places the items over the reachable servers, if no verdict is possible. The last result is
    /// kept if the same servers are reachable and it is not marked as outdated.
    pub(crate) fn place_over_reachable(&mut self, base: &mut LowerLayers) {
        if !base.is_verdict_impossible() {
            self.assignment.reachable.servers.clear();
            return;
        }

        let reachable = base.members.reachable_servers(&base.cx);
        if reachable == self.assignment.reachable.servers {
            if !self.assignment.reachable.is_outdated {
                return;
            }
            self.assignment.reachable.is_outdated = false;
        }

        self.assignment.reachable.placement.clear();
        for system in 0..base.cx.config.systems.len() {
            let is_needed = base.cx.config.systems[system].items.has_any(ItemProperty::TakenWithoutQuorum);
            let placed = is_needed.then(|| self.place_over(base, system, &reachable));
            self.assignment.reachable.placement.push(placed);
        }
        self.assignment.reachable.servers = reachable;
    }

    /// Returns whether an item may be taken without a quorum. A node that has just started first
    /// finishes its search for the other servers (*discovery*). Until then, the item's holder may
    /// just not have answered yet, or another daemon may be running under this node's id.
    pub(crate) fn may_take_without_quorum(&self, base: &LowerLayers, at: ItemRef, now: Time) -> bool {
        let LowerLayers { cx, members, .. } = base;
        members.is_discovery_done(cx, now)
            && members.handshakes_end(now).is_none()
            && cx.isolation_policy(at) == IsolationPolicy::Take
    }
}

impl LowerLayers {
    /// Returns whether an item follows the placement over the reachable servers.
    pub(crate) fn is_placed_over_reachable(&self, at: ItemRef) -> bool {
        // Each step of an item asks this. Most systems have no such item, and need no look at it.
        self.cx.config.systems[at.system].items.has_any(ItemProperty::TakenWithoutQuorum)
            && self.cx.isolation_policy(at) == IsolationPolicy::Take
            && self.is_verdict_impossible()
    }

    /// Returns whether this node would take an item although no quorum has declared its holder down.
    pub(crate) fn moves_without_verdict(&self, at: ItemRef) -> bool {
        !self.members.has_quorum || self.is_placed_over_reachable(at)
    }
}

impl Assignment {
    /// Marks the placements beside the main one as outdated.
    pub(crate) fn invalidate_other_placements(&mut self) {
        // This second cache has the placement over the servers that run this node's config.
        self.heir_placements.clear();
        self.reachable.is_outdated = true;
    }
}
