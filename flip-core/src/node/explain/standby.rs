//! Why a server is no standby for an item.
//!
//! The warnings about items without a standby, and the advice of `flip plan`, quote these reasons.
//! Each reason is either *planned*, such as a drain or a recent stop, or a *fault*. Only the first
//! reason that applies to a server is reported.

use std::collections::BTreeMap;

use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::limits::PLANNED_STOP_PERIOD;
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;
use crate::report::status::PROBLEMS_FACT;
use crate::rules::view::Liveness;

/// Why a server cannot take over an item.
#[derive(Clone)]
pub(super) struct StandbyObstacle {
    pub(super) reason: String,
    /// True if it is expected, like a drain, and not a fault.
    pub(super) planned: bool,
}

impl StandbyObstacle {
    fn planned(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), planned: true }
    }

    pub(super) fn fault(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), planned: false }
    }
}

impl Observer<'_> {
    /// Returns why a server cannot take an item now, although the config allows it there.
    pub(super) fn standby_obstacle(&self, at: ItemRef, server: usize) -> StandbyObstacle {
        let Self { base, items, .. } = self;
        let LowerLayers { cx, gossip, members, .. } = base;

        if let Some(gone) = self.absence_reason(server) {
            return gone;
        }
        if gossip.is_drained(cx, server) {
            let id = &cx.config.servers[server].id;
            return StandbyObstacle::planned(format!("drained until `flip undrain {id}`"));
        }
        if gossip.is_departing(cx, members, server) {
            return StandbyObstacle::planned("shutting down");
        }
        // The server has declared itself inactive, and has published its reasons.
        if gossip.is_inactive(members, server) {
            return StandbyObstacle::fault(gossip.inactive_reasons(members, server).join(", "));
        }

        let reported = self.reported_problem(at, server);
        // Some checks pass on only one server at a time, such as that for a database's primary. A
        // standby is expected to fail them, so that is no fault.
        if items.may_fail_checks_as_standby(base, server, at) {
            return StandbyObstacle::planned(reported.unwrap_or_else(|| "unhealthy".to_owned()));
        }
        if items.has_only_hook_failure(base, server, at) {
            return StandbyObstacle::fault(reported.unwrap_or_else(|| "hooks are failing".to_owned()));
        }

        // The fitness is the state of the item's health checks and network link on that server.
        // `Young` and `Unproven` both mean that too few checks have completed since the daemon's
        // start: `Young` during its warm-up period, and `Unproven` after it.
        match items.fitness_on(base, server, at) {
            Fitness::Unproven if reported.is_some() => StandbyObstacle::fault(reported.unwrap_or_default()),
            Fitness::Unhealthy => StandbyObstacle::fault(reported.unwrap_or_else(|| "unhealthy".to_owned())),
            Fitness::Young | Fitness::Unproven if self.may_await_notify(at, server) => {
                StandbyObstacle::fault("waiting for health checks or the `notify` program")
            }
            // Checks without a result count as a fault, because they may yet fail.
            Fitness::Young | Fitness::Unproven => StandbyObstacle::fault("waiting for health checks"),
            // The other server has not reported on its items since it came up, so its fitness is
            // not known yet.
            Fitness::Fit if server != cx.config.me && gossip.current_facts(members, server).is_none() => {
                StandbyObstacle::fault("waiting for health checks")
            }
            Fitness::Fit => StandbyObstacle::fault("not eligible"),
        }
    }

    /// Returns why a server is absent; none unless it is down or has left.
    pub(super) fn absence_reason(&self, server: usize) -> Option<StandbyObstacle> {
        let record = self.base.members.view.get(server);
        match record.life {
            Liveness::Down => Some(StandbyObstacle::fault("down")),
            // A long stop counts as a fault: the operator may have forgotten the server, or its
            // service does not start at boot.
            Liveness::Left if self.base.cx.now.since(record.since) >= PLANNED_STOP_PERIOD => {
                Some(StandbyObstacle::fault(
                    "stopped over 15 minutes ago; on that server, run: systemctl enable --now flip",
                ))
            }
            Liveness::Left => Some(StandbyObstacle::planned("stopped")),
            Liveness::Up | Liveness::Unknown => None,
        }
    }

    /// Returns the problem that a server reported for an item or its system.
    pub(crate) fn reported_problem(&self, at: ItemRef, server: usize) -> Option<String> {
        let system = &self.base.cx.config.systems[at.system];
        let mut reported = self.reported_problems(server);
        let own = format!("{}/{}", system.name, system.items[at.item].name);
        reported.remove(&own).or_else(|| reported.remove(&system.name))
    }

    /// Returns the problems that a server reported about itself, by system or `system/item`.
    pub(crate) fn reported_problems(&self, server: usize) -> BTreeMap<String, String> {
        let facts = self.base.gossip.script_facts_of(&self.base.members, server);
        let text = facts.and_then(|facts| facts.get(PROBLEMS_FACT));
        // A program that embeds a node may publish something else under this name, so a text that
        // does not parse counts as no problems.
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }
}
