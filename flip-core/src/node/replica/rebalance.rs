//! Evens out homes after concurrent changes of a system's members, such as joins through different
//! servers. An item's *home* is the server to which it belongs when all is well.
//!
//! Each of those changes assigns homes without knowing the other changes. It also leaves a note in
//! the catalog (the cluster's replicated config) that says for which members it did so. If the note
//! that wins names other members than the system has, one server rebalances the homes and corrects
//! the note. Only a change of the members outdates the note, so this cannot loop.
//!
//! The items of programs that embed flip are left to the [`balancer`](super::balancer), unless all
//! voters run an older release.

use std::time::Duration;

use crate::catalog::balance::is_balanced_in_rounds;
use crate::catalog::homes;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;

/// How long the servers must be unchanged before the first one rebalances. Each other server waits
/// this much longer than the one before it, which may run an older release or have a full disk.
const REBALANCE_DELAY: Duration = Duration::from_secs(1);

impl ReplicaManager {
    /// Schedules a rebalance if one is needed. Called when another server has the same catalog.
    pub(crate) fn schedule_rebalance(&mut self, base: &mut LowerLayers) {
        let Some(replica) = &mut self.replica else { return };
        let config = &self.adoption.wanted;
        let has_balancer = base.balancers().next().is_some();
        let mut systems = (0..config.systems.len())
            .filter(|at| !has_balancer || !is_balanced_in_rounds(&config.systems[*at]));

        if !systems.any(|system| homes::needs_rebalance(config, system, &replica.catalog)) {
            replica.rebalance_due = None;
        } else if replica.rebalance_due.is_none() {
            let earlier_servers =
                base.members.up_others(&base.cx).into_iter().filter(|at| *at < base.cx.config.me).count();
            replica.rebalance_due = Some(base.cx.now + REBALANCE_DELAY * (earlier_servers as u32 + 1));
            self.schedule_catalog_timer(base);
        }
    }

    /// Queues the new homes if a rebalance is due. If this is a bad time, the next call of
    /// `schedule_rebalance` schedules another.
    pub(crate) fn rebalance_if_due(&mut self, base: &LowerLayers) {
        let Some(replica) = &mut self.replica else { return };
        let is_due = replica.rebalance_due.take_if(|at| *at <= base.cx.now).is_some();
        let is_catalog_applied =
            !replica.is_busy() && !replica.apply_pending && replica.config_error.is_none();

        if is_due && is_catalog_applied && replica.catalog.is_complete() && base.members.has_quorum {
            replica.queued.homes = homes::rebalance(&self.adoption.wanted, &replica.catalog);
        }
    }
}
