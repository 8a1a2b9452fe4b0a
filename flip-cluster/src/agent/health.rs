//! Publishes the `Health` of this member, at the end of each turn of the event loop.
//!
//! A member's *share* of a system is the number of items that it has at least when they are spread
//! evenly. It becomes ready once it has served its share of each system. It is isolated if it
//! reaches no majority of the voters although it has had the time to.

use std::sync::Arc;

use flip_core::Node;
use flip_core::internal::counters::VoterCount;
use flip_core::internal::fair_share;

use super::Agent;
use crate::health::Health;

impl Agent {
    /// Records whether this member is isolated. That is polled, because no event reports that a
    /// member which has just started finds no quorum.
    pub(super) fn note_isolation(&mut self, node: &Node, voters: VoterCount) {
        // A member that the others have removed for its long absence starts again with a new
        // `Node`, which does not count as isolated while it starts. But the member is as isolated
        // as before, until it has a quorum.
        let stays_isolated = self.is_isolated && !node.has_quorum();
        let is_isolated = voters.is_isolated || stays_isolated;

        if is_isolated != self.is_isolated {
            self.is_isolated = is_isolated;
            self.snapshot.invalidate();
        }
    }

    pub(super) fn publish_health(&self, node: &Node, voters: VoterCount) {
        let may_serve = !node.is_leaving() && !self.is_runtime_blocked();
        let health = Health {
            is_ready: voters.has_quorum && may_serve && self.has_reached_all_shares(),
            has_quorum: voters.has_quorum,
            voters: voters.all,
            voters_up: voters.up,
            starting: self.warm_ups.len(),
            failing: self.failing.len(),
        };

        if **self.health.load() != health {
            self.health.store(Arc::new(health));
        }
    }

    fn has_reached_all_shares(&self) -> bool {
        self.systems.values().all(|declared| declared.has_reached_share || declared.handler.is_none())
    }

    /// Records the systems of which this member serves its share now.
    pub(super) fn note_shares(&mut self, node: &Node) {
        for (name, declared) in &mut self.systems {
            if !declared.has_reached_share && declared.handler.is_some() {
                let share = fair_share(node, name);
                declared.has_reached_share = share.is_some_and(|share| declared.view.served_count() >= share);
            }
        }
    }
}
