//! The reasons against a server as the holder of an item, for `flip why`.
//!
//! They only describe: `placement::eligible` makes the decision. This node knows the details of its
//! own checks and hooks. Of another server it knows only the published fitness, and the text of a
//! problem if that server has reported one.

use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::time::{Time, millis};
use crate::config::SystemKind;
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;
use crate::placement;
use crate::report::status::CheckHealth;
use crate::report::why::{FailedCheck, PlacementObstacle};
use crate::rules::view::Liveness;

impl Observer<'_> {
    /// Returns the reasons against a server as a place for an item. `isolated` is true if this node
    /// has no quorum and the item goes to a reachable server.
    pub(super) fn obstacles(
        &self,
        at: ItemRef,
        server: usize,
        isolated: bool,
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

        let mut against = Vec::new();
        for item in placement::apart_from(items, at.item) {
            if self.items.assigned_holders(self.base, ItemRef { item, ..at }).contains(&server) {
                against.push(PlacementObstacle::Apart { from: items[item].name.clone() });
            }
        }

        against.extend(self.member_obstacles(at.system, server, isolated, now));
        against.extend(self.fitness_obstacles(at, server, now));

        if let Some(on) = gossip.unclean_on(cx, cx.item_id(at)) {
            against.push(PlacementObstacle::Unclean { on: cx.server_name(on) });
        }
        if let Some(on) = self.items.host_owner(self.base, at) {
            against.push(PlacementObstacle::HostHas { on: cx.server_name(on) });
        }
        against
    }

    /// Returns the reasons that keep all items of a system from a server.
    fn member_obstacles(
        &self,
        system: usize,
        server: usize,
        isolated: bool,
        now: Time,
    ) -> Vec<PlacementObstacle> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let mut against = Vec::new();

        let record = members.view.get(server);
        let since_ms = millis(now.since(record.since));
        match record.life {
            Liveness::Down => {
                let ballots = record.verdict.iter().flat_map(|verdict| verdict.ballots.clone());
                let voters = self.server_names(ballots.filter_map(|ballot| cx.server_of(ballot)));
                against.push(PlacementObstacle::Down { since_ms, voters });
            }
            Liveness::Left => against.push(PlacementObstacle::Left { since_ms }),
            Liveness::Up | Liveness::Unknown
                if isolated && server != cx.config.me && members.is_unreachable(server) =>
            {
                against.push(PlacementObstacle::OutOfReach);
            }
            Liveness::Up | Liveness::Unknown => {}
        }

        if gossip.is_drained(cx, server) {
            against.push(PlacementObstacle::Drained);
        }
        if gossip.is_inactive(members, server) {
            against.push(PlacementObstacle::Inactive { reasons: gossip.inactive_reasons(members, server) });
        }
        if gossip.is_departing(cx, members, server) {
            against.push(PlacementObstacle::Leaving);
        }

        let hold_down_end = members.hold_down_end(cx, server, now);
        if hold_down_end > now
            && record.life == Liveness::Up
            && cx.config.systems[system].kind == SystemKind::Shard
        {
            against.push(PlacementObstacle::Immature { for_ms: millis(hold_down_end.since(now)) });
        }
        against
    }

    /// Returns whether a server that is not ready for an item may be waiting for the item's
    /// `notify` program to exit. Other servers do not report what they wait for, so for them it is
    /// enough that the item has such a program.
    pub(crate) fn may_be_preparing(&self, at: ItemRef, server: usize) -> bool {
        let cx = &self.base.cx;
        if server == cx.config.me {
            self.items.links.is_preparing(at)
        } else {
            cx.config.item_at(at).notify.is_some()
        }
    }

    /// Returns the reasons from health checks, the item's link and its hooks.
    fn fitness_obstacles(&self, at: ItemRef, server: usize, now: Time) -> Vec<PlacementObstacle> {
        let mut against = Vec::new();
        let is_local = server == self.base.cx.config.me;
        let unusable = if is_local { self.items.unusable_status(self.base, at, now) } else { None };
        let returns_in_ms = unusable.as_ref().and_then(|unusable| unusable.returns_in_ms);

        let fails_preflight = if is_local {
            self.items.preflights.fitness(at) != Fitness::Fit
        } else {
            self.reported_problem(at, server).is_some()
        };
        let fitness = match self.items.fitness_on(self.base, server, at) {
            // A failed preflight has an error to show, like a failed check.
            Fitness::Unproven if fails_preflight => Fitness::Unhealthy,
            fitness => fitness,
        };

        match fitness {
            Fitness::Fit => {}
            Fitness::Young | Fitness::Unproven if self.may_be_preparing(at, server) => {
                against.push(PlacementObstacle::Preparing { for_ms: returns_in_ms });
            }
            Fitness::Young | Fitness::Unproven => {
                against.push(PlacementObstacle::Unproven { returns_in_ms });
            }
            Fitness::Unhealthy if is_local => {
                let checks = self.items.check_status(at, now).into_iter();
                let failed = checks.filter(|check| check.health == CheckHealth::Unhealthy);
                let checks =
                    failed.map(|check| FailedCheck { check: check.check, error: check.error }).collect();
                let ongoing = unusable.filter(|unusable| unusable.returns_in_ms.is_none());
                against.push(PlacementObstacle::Unhealthy { checks, trouble: ongoing.map(|link| link.why) });
            }
            Fitness::Unhealthy => {
                let problem = self.reported_problem(at, server);
                against.push(PlacementObstacle::Unhealthy { checks: Vec::new(), trouble: problem });
            }
        }

        if self.items.has_only_hook_failure(self.base, server, at) {
            let error = if is_local {
                self.items.table.failure(at, now).map(|failure| failure.error)
            } else {
                self.reported_problem(at, server)
            };
            against.push(PlacementObstacle::HooksFailing { error });
        }
        against
    }
}
