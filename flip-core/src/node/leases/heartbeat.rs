//! A holder's renewals show that it is alive, so a voter suspects a holder whose renewals have
//! stopped. That matters in two kinds of cluster:
//!
//! - In one with more than nine servers, SWIM probes members at random, and now and then a death
//!   would go unnoticed for seconds.
//! - In a cluster of programs, where all sharded items have leases, the renewals are the
//!   *heartbeat*. No verdict could move a holder's items before its lease has ended. So two holders
//!   ping each other only once in a lease, and a voter's ballot waits until its promises are nearly
//!   over.
//!
//! ```text
//!  last renewal   next round   the round after it   a case opens   ballot   promises end
//!  0 ──────────────── L/3 ─────────── 2/3 L ─────────── 3/4 L ──── 15/16 L ──── L
//! ```
//!
//! To suspect a holder means to open a case about it.

use std::time::Duration;

use crate::base::event::CaseCause;
use crate::config::{Config, ItemProperty, System, SystemKind};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::leases::NodeLeases;
use crate::node::membership::Membership;

/// With so many open cases the cause is more likely overload, which further pings would add to.
const MAX_OPEN_CASES: usize = 8;

/// Returns whether renewals are the heartbeat of the holders.
pub(super) fn has_heartbeat(config: &Config) -> bool {
    // A sharded item without a lease moves at the verdict, which a heartbeat would delay.
    let waits_for_lease = |system: &System| {
        system.kind == SystemKind::Replicate
            || system.items.count_with(ItemProperty::Leased) == system.items.len()
    };
    config.systems.iter().all(|system| system.is_embedded() && waits_for_lease(system))
}

/// Returns how long after a renewal a voter casts no ballot. The rest of the lease is for the
/// verdict and the next holder's claim.
fn ballot_delay(lease: Duration) -> Duration {
    lease * 15 / 16
}

/// Returns after how long a heartbeat is overdue, so that a case's window ends with that delay.
fn heartbeat_timeout(cx: &Ctx, lease: Duration) -> Duration {
    ballot_delay(lease).saturating_sub(cx.config.timing.window()).max(lease / 2)
}

impl NodeLeases {
    /// Notes that a holder has renewed its leases with this voter.
    pub(super) fn note_renewal(
        &mut self,
        cx: &mut Ctx,
        members: &mut Membership,
        holder: usize,
        lease: Duration,
    ) {
        if self.has_heartbeat {
            members.postpone_ballot(holder, cx.now + ballot_delay(lease));
            self.expect_heartbeat(cx, holder, heartbeat_timeout(cx, lease));
        } else if !members.is_full_mesh(cx) {
            // The holder sends at least two renewals in this time.
            self.expect_heartbeat(cx, holder, lease / 2);
        }
    }

    /// Notes that this voter has granted claims, whose first renewal may never come.
    pub(super) fn note_grant(&mut self, cx: &mut Ctx, holder: usize, lease: Duration) {
        if self.has_heartbeat {
            self.expect_heartbeat(cx, holder, heartbeat_timeout(cx, lease));
        }
    }

    /// Notes that a voter has answered a renewal. If the answers stop, this holder may be cut off,
    /// which it would otherwise learn from its probes. In a cluster without a full mesh, the cases
    /// of all holders would flood a voter that is only slow.
    pub(super) fn note_renewal_answer(&mut self, cx: &mut Ctx, members: &Membership, voter: usize) {
        if self.has_heartbeat && members.is_full_mesh(cx) {
            self.expect_heartbeat(cx, voter, heartbeat_timeout(cx, self.lease));
        }
    }

    fn expect_heartbeat(&mut self, cx: &mut Ctx, server: usize, within: Duration) {
        let due = cx.now + within;
        self.heartbeats_expected.insert(server, due);
        cx.timers.set_earlier(NodeTimer::OverdueRenewals, due);
    }

    /// Opens a case about each server that is overdue, if there is still something to renew between
    /// it and this node.
    pub(crate) fn suspect_overdue_servers(&mut self, cx: &mut Ctx, members: &mut Membership) {
        let overdue = self.heartbeats_expected.iter().filter(|(_, due)| **due <= cx.now);
        let overdue: Vec<_> = overdue.map(|(server, _)| *server).collect();

        for server in overdue {
            self.heartbeats_expected.remove(&server);
            // The entry may be from the time when the cluster was small.
            let awaits_answer =
                self.has_heartbeat && members.is_full_mesh(cx) && self.holder.digest(server).is_some();
            if !members.view.is_up(server) || !(awaits_answer || self.voter.owes(server, cx.now)) {
                continue;
            }

            // If this node is overloaded itself, the silence may be its own fault.
            let is_overloaded = members.cases.len() >= MAX_OPEN_CASES
                || members.has_just_stalled(cx, cx.now)
                || (members.overload_factor(cx) > 1 && !members.is_full_mesh(cx));
            if !is_overloaded {
                members.open_case(cx, server, CaseCause::ProbeFailed);
            }
            // A stall drops the case, and the next probe may be a lease away.
            if self.has_heartbeat {
                self.heartbeats_expected.insert(server, cx.now + self.lease / 4);
            }
        }

        if let Some(next) = self.heartbeats_expected.values().min() {
            cx.timers.set(NodeTimer::OverdueRenewals, (*next).max(cx.now + self.tick_interval()));
        }
    }
}
