//! Evens out homes after concurrent changes of a system's members, such as joins through different
//! servers.
//!
//! Each of those changes assigns homes without knowing the other changes. It also writes a note
//! into the catalog that says for which members it did so. A system has only one such note, so the
//! latest write wins. If C and D join A and B at once, the note ends up standing for A, B, C or for
//! A, B, D, although the system has all four members. One server then rebalances the homes and
//! corrects the note. Only a change of the members outdates the note, so this cannot loop.
//!
//! The sharded systems of programs that embed flip are left to the [`balancer`](super::balancer),
//! which runs on the voters. They are rebalanced here only if no voter can run it.

use std::time::Duration;

use crate::catalog::balance::is_balanced_in_rounds;
use crate::catalog::homes;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;

/// How long the servers must be unchanged before the first live one, in the config's order,
/// rebalances. Each later server waits this much longer than the one before it, and so steps in if
/// that one cannot write the homes because its disk is full.
const REBALANCE_DELAY: Duration = Duration::from_secs(1);

impl ReplicaManager {
    /// Schedules a rebalance if one is needed. Called when another server has the same catalog.
    pub(crate) fn schedule_rebalance(&mut self, base: &mut LowerLayers) {
        let replica = &mut self.replica;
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

    /// Queues the new homes for the next write of the catalog, if a rebalance is due. The rebalance
    /// is dropped if this node has no quorum, or if its catalog is incomplete, is being written or
    /// is not applied as its config. The next call of `schedule_rebalance` then schedules another.
    pub(crate) fn rebalance_if_due(&mut self, base: &LowerLayers) {
        let replica = &mut self.replica;
        let is_due = replica.rebalance_due.take_if(|at| *at <= base.cx.now).is_some();

        if is_due && replica.is_applied() && replica.catalog.is_complete() && base.members.has_quorum {
            replica.queued.homes = homes::rebalance(&self.adoption.wanted, &replica.catalog);
        }
    }
}
