//! Keeps the fencing tokens in step with the [shared deadline](crate::rules::lease::shared). The
//! token of an attached claim is not updated: its lease has no gap until that deadline.

use crate::base::time::Time;
use crate::node::leases::NodeLeases;

impl NodeLeases {
    /// Returns until when the lease of a claim has no gap; none if it has no token.
    pub(super) fn held_until(&self, position: usize) -> Option<Time> {
        let own = self.tokens[position].held_until?;
        Some(if self.shared.is_attached(position) { own.max(self.shared.until()) } else { own })
    }

    /// Lets a lease that is valid now share the deadline, if it can.
    pub(crate) fn try_attach(&mut self, position: usize, now: Time) {
        if !self.pending_claims.contains_key(&position) {
            self.shared.try_attach(&self.holder, position, now);
        }
    }

    /// Gives a claim its own deadline again. Must come before anything else changes about it.
    pub(crate) fn detach(&mut self, position: usize) {
        let held_until = self.held_until(position);
        if self.shared.detach(position) {
            self.tokens[position].held_until = held_until;
        }
    }

    pub(super) fn detach_all(&mut self) {
        for position in self.shared.attached().clone() {
            self.detach(position);
        }
    }

    /// Extends the shared deadline by the renewals, or detaches all claims if it is near. Returns
    /// when it will be.
    pub(crate) fn follow_shared_deadline(&mut self, now: Time) -> Option<Time> {
        let detach_at = self.shared.extend(&self.holder, now)?;
        if detach_at <= now {
            self.detach_all();
            return None;
        }
        Some(detach_at)
    }
}
