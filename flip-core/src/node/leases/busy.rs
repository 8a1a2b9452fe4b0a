//! Keeps the leases of a node that is busy with many items. Steps and claims run in slices, but
//! some *jobs* take time for all items in one turn: the switch to a new config, and a round of new
//! homes. With little processor time, a few of them in a row would take longer than a lease.
//!
//! So a busy node renews early, and a job begins only when nearly all of a lease is ahead. It
//! also waits for the steps, because these show whether the node is so slow that it needs longer
//! leases first (`length.rs`).

use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::NodeLeases;

/// The work on items that is waiting.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Until then, this node counts as busy.
    busy_until: Time,
    /// Since when jobs have waited for a renewal.
    jobs_wait_since: Option<Time>,
}

impl NodeLeases {
    /// Notes that this node has more work on items than fits into a turn. The voters probably have
    /// too, so renewals leave more time for their answers.
    pub(crate) fn note_backlog(&mut self, cx: &mut Ctx) {
        if self.has_heartbeat && !self.is_busy(cx.now) {
            cx.timers.set_earlier(NodeTimer::Lease, cx.now);
        }
        self.backlog.busy_until = cx.now + self.lease;
    }

    pub(super) fn is_busy(&self, now: Time) -> bool {
        now < self.backlog.busy_until
    }

    /// Returns whether a job has to wait for a renewal, or for the steps. It waits for at most a
    /// lease, because the voters may be gone or far away.
    pub(crate) fn postpones_job(&mut self, cx: &mut Ctx, has_pending_steps: bool) -> bool {
        let has_leases = self.shared.attached().next().is_some();
        let is_fresh = self.shared.until() >= cx.now + self.lease * 3 / 4;
        if !cx.has_many_items()
            || !has_leases
            || (is_fresh && (!has_pending_steps || self.conditions.is_overloaded))
        {
            self.backlog.jobs_wait_since = None;
            return false;
        }

        self.note_backlog(cx);
        cx.now < *self.backlog.jobs_wait_since.get_or_insert(cx.now) + self.lease
    }
}
