//! Keeps the fencing tokens of leases in step with the [shared
//! deadline](crate::rules::lease::shared).
//!
//! `position` is an item's index in `ItemIndex`. A valid lease is *attached*
//! to one deadline that all such leases share, so that a renewal need not touch each of them.
//!
//! A claim's fencing token is valid only while the lease has no gap. So the token records until
//! when the lease is certain to last (`held_until`). That field is not updated while the claim is
//! attached: the shared deadline stands in for it, and is copied into it when the claim is
//! *detached*.

use crate::base::time::Time;
use crate::node::channel::ctx::Ctx;
use crate::node::leases::NodeLeases;

impl NodeLeases {
    /// Returns until when the lease of a claim has no gap; none if it has no token.
    pub(super) fn held_until(&self, position: usize) -> Option<Time> {
        let own = self.tokens[position].held_until?;
        Some(if self.shared.is_attached(position) { own.max(self.shared.until()) } else { own })
    }

    /// Lets a lease that is valid now share the deadline, if it can. One from before the first
    /// voter set cannot until it has a token.
    pub(crate) fn try_attach(&mut self, cx: &Ctx, position: usize) {
        if self.has_token(cx, position) {
            self.shared.try_attach(&self.holder, position, cx.now);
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
        for position in Vec::from_iter(self.shared.attached()) {
            self.detach(position);
        }
    }

    /// Extends the shared deadline by the renewals, or detaches all claims if the deadline is near.
    /// Returns when they will have to be detached; none if no claim is attached any more.
    pub(crate) fn extend_shared_deadline(&mut self, now: Time) -> Option<Time> {
        // Each claim has its own deadline again a little before its item may have to be given up
        // (rule R10).
        let lead_time = self.margin(self.has_hook_leases, now) + self.holder.length(now) / 16;
        let detach_at = self.shared.extend(&self.holder, now)? - lead_time;
        if detach_at <= now {
            self.detach_all();
            return None;
        }
        Some(detach_at)
    }
}
