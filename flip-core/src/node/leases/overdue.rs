//! A voter suspects a holder whose renewals have stopped.
//!
//! SWIM probes members at random, so now and then a death goes unnoticed for seconds. A holder's
//! renewals are a heartbeat that costs nothing more, and with it the verdict comes before the lease
//! has ended.
//!
//! To suspect a holder means to open a case about it.

use std::time::Duration;

use crate::base::event::CaseCause;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::NodeLeases;
use crate::node::membership::Membership;

/// With so many open cases the cause is more likely overload, which further pings would add to.
const MAX_OPEN_CASES: usize = 8;

impl NodeLeases {
    /// Expects a holder's next renewal within half of its lease, in which it sends at least two.
    pub(super) fn expect_renewal(&mut self, cx: &mut Ctx, holder: usize, lease: Duration) {
        // If all servers probe each other in every round, no death goes unnoticed.
        if cx.config.timing.probes_everybody(cx.config.servers.len()) {
            return;
        }

        let due = cx.now + lease / 2;
        self.renewals_expected.insert(holder, due);
        cx.timers.set_earlier(NodeTimer::OverdueRenewals, due);
    }

    /// Opens a case about each holder that is overdue, if this voter still `owes` it a lease. A
    /// holder that has released all its items has nothing to renew.
    pub(crate) fn suspect_overdue_holders(&mut self, cx: &mut Ctx, members: &mut Membership) {
        let overdue: Vec<_> = self
            .renewals_expected
            .iter()
            .filter(|(_, due)| **due <= cx.now)
            .map(|(holder, _)| *holder)
            .collect();
        self.renewals_expected.retain(|_, due| *due > cx.now);

        for holder in overdue {
            // If this node is overloaded itself, the missing renewal may be its own fault.
            let is_self_healthy = members.cases.len() < MAX_OPEN_CASES
                && !members.has_recent_stall(cx.now)
                && !members.expects_load(cx.now);
            if is_self_healthy && members.view.is_up(holder) && self.voter.owes(holder, cx.now) {
                members.open_case(cx, holder, CaseCause::ProbeFailed);
            }
        }

        if let Some(next) = self.renewals_expected.values().min() {
            cx.timers.set(NodeTimer::OverdueRenewals, (*next).max(cx.now + self.tick_interval()));
        }
    }
}
