//! Readiness and a summary of a node, for service managers.

use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::ReleaseMechanism;
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;
use crate::rules::supervise::NodeSummary;
use crate::rules::view::Liveness;

/// Longest time for which the first hooks may keep a node from being ready, after peer discovery.
const STARTUP_HOOKS_TIMEOUT: Duration = Duration::from_secs(10);

impl Observer<'_> {
    pub(crate) fn summary(&self, now: Time) -> NodeSummary {
        let LowerLayers { cx, members, .. } = self.base;
        let mut summary = NodeSummary {
            ready: self.is_ready(now),
            leaving: members.leaving.is_some(),
            isolated: !members.has_quorum,
            up: (0..cx.config.servers.len()).filter(|server| members.view.is_up(*server)).count(),
            servers: cx.config.servers.len(),
            quorum: cx.config.quorum,
            held: 0,
            failing: 0,
        };

        for item in self.items.table.states() {
            match item {
                ItemState::Active => summary.held += 1,
                ItemState::Failing | ItemState::Unclean => summary.failing += 1,
                ItemState::Standby | ItemState::Acquiring | ItemState::Releasing => {}
            }
        }
        summary
    }

    /// Returns whether the node has finished starting. That has two conditions:
    ///
    /// 1. It knows the state of every server.
    /// 2. It has merged its config file, and has acquired or tried the addresses that are initially
    ///    assigned to it. It does not wait for items that scripts or programs bring up,
    ///    because those may be services that wait for this start.
    ///
    /// Both conditions have a time limit: a cluster in which no other server runs must not keep a
    /// machine from booting.
    pub(crate) fn is_ready(&self, now: Time) -> bool {
        let LowerLayers { cx, members, .. } = self.base;
        let timing = &cx.config.timing;

        // This is how long it takes to declare a server down that never appears: the grace period,
        // the voters' pings, and the time for their verdict to spread.
        let discovery_deadline = cx.started + cx.startup_grace() + timing.ping_timeout * 2 + timing.settle;
        if !members.has_quorum {
            return now >= discovery_deadline;
        }

        let knows_all = cx.others().all(|server| members.view.get(server).life != Liveness::Unknown);
        let discovered = knows_all || now >= discovery_deadline;
        let is_settled = self.addresses_settled() && !self.cluster.has_pending_file();
        discovered && (is_settled || now >= discovery_deadline + STARTUP_HOOKS_TIMEOUT)
    }

    /// Returns whether the first placement is complete for the plain addresses: the items that the
    /// kernel releases by itself.
    fn addresses_settled(&self) -> bool {
        let is_plain_address = |at: ItemRef| {
            let system = &self.base.cx.config.systems[at.system];
            system.release == ReleaseMechanism::Kernel
        };
        !self.items.assignment.is_pending() && self.items.table.is_settled(is_plain_address)
    }
}
