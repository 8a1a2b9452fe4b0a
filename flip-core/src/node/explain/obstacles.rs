//! The reasons against a server as the holder of an item, for `flip why`.
//!
//! The reasons only describe: `placement::eligible` makes the decision.
//!
//! This node knows the details of its own health checks and hooks. Of another server it knows the
//! item's fitness, the kind of its fault, and the text of a problem if that server has reported
//! one.

use crate::base::fitness::{FaultKind, Fitness};
use crate::base::id::ItemRef;
use crate::base::time::{Time, millis};
use crate::config::SystemKind;
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::partial_cut::NO_QUORUM_FAULT;
use crate::placement;
use crate::report::status::CheckHealth;
use crate::report::why::{FailedCheck, PlacementObstacle};
use crate::rules::view::Liveness;

/// The servers among which an item's holder is chosen.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PlacementScope {
    /// All servers that a quorum has not declared down, and that have not left.
    LiveServers,
    /// This node has no quorum, and the item (`"isolated": "take"`) goes to a server that it
    /// reaches.
    ReachableServers,
}

impl Observer<'_> {
    /// Returns the reasons against a server as a place for an item.
    pub(super) fn obstacles(
        &self,
        at: ItemRef,
        server: usize,
        scope: PlacementScope,
        now: Time,
    ) -> Vec<PlacementObstacle> {
        let LowerLayers { cx, gossip, .. } = self.base;
        let items = &cx.config.systems[at.system].items;
        if !cx.config.takes_part(server, at.system) {
            return vec![PlacementObstacle::NotInSystem];
        }
        if !items[at.item].may_be_on(server) {
            return vec![PlacementObstacle::NotListed];
        }

        let mut obstacles = Vec::new();
        // These are the items with which this one must not share a server.
        for item in placement::conflicts_of(items, at.item) {
            if self.items.assignment.assigned_holders(self.base, ItemRef { item, ..at }).contains(&server) {
                obstacles.push(PlacementObstacle::Apart { from: items[item].name.clone() });
            }
        }

        obstacles.extend(self.member_obstacles(at.system, server, scope, now));
        obstacles.extend(self.fitness_obstacles(at, server, now));

        // The last two reasons count against all other servers too, because the item may exist already.
        // Either it is unclean on a server, or something other than flip has configured it on a
        // host (an *external copy*).
        if let Some(on) = gossip.unclean_on(cx, cx.item_id(at)) {
            obstacles.push(PlacementObstacle::Unclean { on: cx.server_name(on) });
        }
        if let Some(on) = self.items.host.server_with_external_copy(self.base, at)
            && !self.items.defends_copy(self.base, server, at)
        {
            obstacles.push(PlacementObstacle::HostHas { on: cx.server_name(on) });
        }
        obstacles
    }

    /// Returns the reasons that keep all items of a system from a server.
    fn member_obstacles(
        &self,
        system: usize,
        server: usize,
        scope: PlacementScope,
        now: Time,
    ) -> Vec<PlacementObstacle> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let mut obstacles = Vec::new();

        let record = members.view.get(server);
        let since_ms = millis(now.since(record.since));
        match record.life {
            Liveness::Down => {
                let ballots = record.verdict.iter().flat_map(|verdict| verdict.ballots.clone());
                let voters = self.server_names(ballots.filter_map(|ballot| cx.server_of(ballot)));
                obstacles.push(PlacementObstacle::Down { since_ms, voters });
            }
            Liveness::Left => obstacles.push(PlacementObstacle::Left { since_ms }),
            Liveness::Up | Liveness::Unknown
                if scope == PlacementScope::ReachableServers
                    && server != cx.config.me
                    && members.is_unreachable(server) =>
            {
                obstacles.push(PlacementObstacle::OutOfReach);
            }
            Liveness::Up | Liveness::Unknown => {}
        }

        if gossip.is_drained(cx, server) {
            obstacles.push(PlacementObstacle::Drained);
        }
        if gossip.is_inactive(members, server) {
            obstacles.push(PlacementObstacle::Inactive { reasons: gossip.inactive_reasons(members, server) });
        }
        if gossip.is_departing(cx, members, server) {
            obstacles.push(PlacementObstacle::Leaving);
        }

        // During its hold-down, a server gets no items of a sharded system, in which each item has
        // a single holder.
        let hold_down_end = members.hold_down_end(cx, server, now);
        if hold_down_end > now
            && record.life == Liveness::Up
            && cx.config.systems[system].kind == SystemKind::Shard
        {
            obstacles.push(PlacementObstacle::Immature { for_ms: millis(hold_down_end.since(now)) });
        }
        obstacles
    }

    /// Returns the reasons from health checks, the item's link and its hooks.
    fn fitness_obstacles(&self, at: ItemRef, server: usize, now: Time) -> Vec<PlacementObstacle> {
        let mut obstacles = Vec::new();
        let is_local = server == self.base.cx.config.me;
        // An item is *unusable* here while its link has a fault. `returns_in_ms` is set once the
        // link is repaired, and only has to stay up for long enough.
        let unusable = if is_local { self.items.fitness.unusable_status(self.base, at, now) } else { None };
        let returns_in_ms = unusable.as_ref().and_then(|unusable| unusable.returns_in_ms);

        let fault = self.fault_on(server, at);
        let fitness = match fault {
            // A failed preflight has an error to show, like a failed check.
            Some(FaultKind::Preflight) => Fitness::Unhealthy,
            // That has its own obstacle.
            Some(FaultKind::Hooks) => Fitness::Fit,
            Some(FaultKind::Unknown) if self.reported_problem(at, server).is_some() => Fitness::Unhealthy,
            _ => self.items.fitness.fitness_on(self.base, server, at),
        };

        match fitness {
            Fitness::Fit => {}
            Fitness::Young | Fitness::Unproven => {
                obstacles.push(PlacementObstacle::Unproven { returns_in_ms });
            }
            Fitness::Unhealthy if is_local => {
                let checks = self.items.fitness.check_status(at, now).into_iter();
                let failed =
                    checks.filter(|check| check.health == CheckHealth::Unhealthy || check.unanswered);
                let checks =
                    failed.map(|check| FailedCheck { check: check.check, error: check.error }).collect();
                let ongoing = unusable.filter(|unusable| unusable.returns_in_ms.is_none());
                obstacles
                    .push(PlacementObstacle::Unhealthy { checks, trouble: ongoing.map(|link| link.why) });
            }
            Fitness::Unhealthy if fault == Some(FaultKind::NoQuorum) => {
                let trouble = Some(NO_QUORUM_FAULT.to_owned());
                obstacles.push(PlacementObstacle::Unhealthy { checks: Vec::new(), trouble });
            }
            Fitness::Unhealthy => {
                let problem = self.reported_problem(at, server);
                obstacles.push(PlacementObstacle::Unhealthy { checks: Vec::new(), trouble: problem });
            }
        }

        if fault == Some(FaultKind::Hooks) && self.base.members.view.is_up(server) {
            let error = if is_local {
                self.items.table.failure(self.base, at, now).map(|failure| failure.error)
            } else {
                self.reported_problem(at, server)
            };
            obstacles.push(PlacementObstacle::HooksFailing { error });
        }
        obstacles
    }
}
