//! Publishes the `Health` of this member, at the end of each turn of the event loop.
//!
//! The node decides when the member has proved itself. The member is isolated if it reaches no
//! majority of the voters although it has had the time to.

use std::sync::Arc;

use flip_core::Node;
use flip_core::internal::counters::VoterCount;

use super::Agent;
use crate::health::{Health, NotReady};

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
        let not_ready = if node.is_leaving() {
            Some(NotReady::NoMember)
        } else if !voters.has_quorum {
            Some(NotReady::NoQuorum)
        } else if self.is_runtime_blocked() {
            Some(NotReady::RuntimeBlocked)
        } else {
            node.program_wait().map(NotReady::of_program)
        };

        let health = Health {
            is_ready: not_ready.is_none(),
            not_ready,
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
}
