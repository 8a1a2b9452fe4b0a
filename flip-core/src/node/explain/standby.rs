//! Items without a standby: no server could take them if their holder died or stopped. Reporting
//! them with the reasons lets an operator fix the problem before it causes an outage.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::limits::{AUTO_VOTER_TARGET, PLANNED_STOP_PERIOD};
use crate::base::time::Time;
use crate::config::Check;
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;
use crate::placement::plan::stop::impact_of_stop;
use crate::placement::plan::{self, ClusterState, TakeoverBlocker, UnprotectedItem};
use crate::report::hint::{join_first_names, pluralize};
use crate::report::status::{ExposureCause, ExposureStatus, PROBLEMS_FACT};
use crate::rules::view::Liveness;

/// Why a server cannot take over an item.
#[derive(Clone)]
struct StandbyObstacle {
    reason: String,
    /// True if it is expected, like a drain, and not a fault.
    planned: bool,
}

impl StandbyObstacle {
    fn planned(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), planned: true }
    }

    fn fault(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), planned: false }
    }
}

/// Why some items have no standby: the cause, and the reason for each server.
type ExposureReasons = (ExposureCause, Vec<(usize, String)>);

impl Observer<'_> {
    /// Returns the items that no server could take if their holder died, grouped by the reasons.
    /// None without a quorum, because that is the bigger problem, and on a server that is leaving,
    /// because its view counts on its own vote.
    pub(crate) fn exposed_items(&self, now: Time) -> Option<Vec<ExposureStatus>> {
        let LowerLayers { cx, members, .. } = self.base;
        if !members.has_quorum || members.is_removed() || members.leaving.is_some() {
            return None;
        }
        let pending_voters = self.pending_voters();
        let mut groups: BTreeMap<ExposureReasons, Vec<UnprotectedItem>> = BTreeMap::new();
        let state = self.items.cluster_state(self.base, now);
        let has_problem = |at, server| self.reported_problem(at, server).is_some();
        for exposed in plan::unprotected_items_given_problems(&cx.config, &state, &has_problem) {
            let at = exposed.item;
            if self.items.external_owner(self.base, at).is_some() {
                continue;
            }
            let spec = cx.config.item_at(at);
            let mut others = (0..cx.config.servers.len())
                .filter(|server| *server != exposed.holder)
                .filter(|server| cx.config.takes_part(*server, at.system) && spec.may_be_on(*server));
            let against: Vec<(usize, StandbyObstacle)> = match exposed.because {
                TakeoverBlocker::Config if !pending_voters.is_empty() && others.next().is_some() => {
                    pending_voters.clone()
                }
                TakeoverBlocker::Config => {
                    groups.entry((ExposureCause::Config, Vec::new())).or_default().push(exposed);
                    continue;
                }
                TakeoverBlocker::Quorum => {
                    let gone = cx.config.voters.iter().copied();
                    let lost_vote = |it: StandbyObstacle| StandbyObstacle {
                        reason: format!("a quorum needs its vote; {}", it.reason),
                        ..it
                    };
                    gone.filter_map(|voter| Some((voter, lost_vote(self.absence_reason(voter)?)))).collect()
                }
                TakeoverBlocker::Servers => {
                    others.map(|server| (server, self.standby_obstacle(at, server))).collect()
                }
            };
            let planned = against.iter().all(|(_, obstacle)| obstacle.planned);
            let by = if planned { ExposureCause::Operator } else { ExposureCause::Trouble };
            let mut why: Vec<_> =
                against.into_iter().map(|(server, obstacle)| (server, obstacle.reason)).collect();
            let has_standby = why.iter().any(|(server, _)| self.items.may_be_standby(self.base, *server, at));
            if has_standby && let Some((_, last)) = why.last_mut() {
                last.push_str(r#"; if this is expected on a standby, set "passes_on": "one" in the check"#);
            }
            groups.entry((by, why)).or_default().push(exposed);
        }
        let exposures = groups.iter().map(|((by, why), items)| self.exposure(*by, why, items));
        let named: BTreeSet<_> = groups.values().flatten().map(|exposed| exposed.item).collect();
        let unknown = [self.voter_exposure(&named), self.unproven_exposure(&state, &named)];
        Some(exposures.chain(unknown.into_iter().flatten()).chain(self.unchecked_exposure(&named)).collect())
    }

    /// Returns the items beyond those `named` whose checks have no result yet on their holder. It
    /// may be unfit, and then their standby is needed already.
    fn unproven_exposure(&self, state: &ClusterState, named: &BTreeSet<ItemRef>) -> Option<ExposureStatus> {
        let cx = &self.base.cx;
        let mut names = Vec::new();
        for at in cx.item_refs().filter(|at| cx.has_health_check(*at) && !named.contains(at)) {
            let Some(known) = state.present.items.get(&cx.item_id(at)) else { continue };
            let mut on_holders = known.holds.iter().filter_map(|holder| known.unfit.get(holder));
            if on_holders.any(|fitness| matches!(fitness, Fitness::Young | Fitness::Unproven)) {
                names.push(cx.config.item_at(at).name.as_str());
            }
        }

        (!names.is_empty()).then(|| ExposureStatus {
            by: ExposureCause::Trouble,
            text: format!(
                "the health checks of {} have no result yet on the holder; if that lasts, see `flip why`",
                join_first_names(&names)
            ),
            items: names.into_iter().map(str::to_owned).collect(),
        })
    }

    /// Returns the items beyond those `named`, while a freeze pauses the health checks.
    fn unchecked_exposure(&self, named: &BTreeSet<ItemRef>) -> Option<ExposureStatus> {
        let config = &self.base.cx.config;
        if !config.checks_pause {
            return None;
        }

        let items = config.item_refs().filter(|at| !named.contains(at));
        let names: Vec<_> = items.map(|at| config.item_at(at).name.clone()).collect();
        (!names.is_empty()).then(|| ExposureStatus {
            by: ExposureCause::Operator,
            text:
                "health checks are paused until `flip unfreeze`, so an item may go to a server whose service \
                   is down"
                    .to_owned(),
            items: names,
        })
    }

    /// Returns the leased items beyond those `named`, while the voters change or some cannot grant leases.
    /// The next step of a rolling update or a downgrade has to wait then.
    fn voter_exposure(&self, named: &BTreeSet<ItemRef>) -> Option<ExposureStatus> {
        let (config, voters) = (&self.base.cx.config, self.voters?);
        let mut unready = voters.unready_voters(self.base, self.cluster);
        // The status has a line of its own for this server's quarantine.
        unready.retain(|name| *name != config.my().id || !voters.is_listening(self.base));

        let problem = if voters.is_changing(self.base, &self.cluster.adoption.wanted) {
            "the voters are changing: stopping one now".to_owned()
        } else if !unready.is_empty() {
            let names = join_first_names(&unready);
            format!(
                "{names} cannot grant leases (normal after a start; if it lasts, check the state dir): losing \
                 another voter"
            )
        } else {
            return None;
        };

        let leased = config.item_refs().filter(|at| self.base.needs_lease(*at) && !named.contains(at));
        let names: Vec<_> = leased.map(|at| config.item_at(at).name.as_str()).collect();
        (!names.is_empty()).then(|| ExposureStatus {
            by: ExposureCause::Trouble,
            text: format!("{problem} may interrupt {}", join_first_names(&names)),
            items: names.into_iter().map(str::to_owned).collect(),
        })
    }

    /// Returns the running servers that await promotion to voter, while the voter set is too small
    /// to tolerate a failure.
    fn pending_voters(&self) -> Vec<(usize, StandbyObstacle)> {
        let LowerLayers { cx, members, .. } = self.base;
        if cx.config.voters.len() >= AUTO_VOTER_TARGET {
            return Vec::new();
        }
        let pending = self.cluster.pending_voters(cx);
        let up = pending.iter().filter(|server| members.view.is_up(**server));
        up.map(|server| (*server, StandbyObstacle::fault("becomes a voter in a few seconds"))).collect()
    }

    fn exposure(
        &self,
        by: ExposureCause,
        why: &[(usize, String)],
        items: &[UnprotectedItem],
    ) -> ExposureStatus {
        let config = &self.base.cx.config;
        let names: Vec<_> = items.iter().map(|it| config.item_at(it.item).name.as_str()).collect();
        let holders: BTreeSet<_> = items.iter().map(|it| it.holder).collect();
        let holders: Vec<_> = holders.into_iter().map(|holder| config.servers[holder].id.as_str()).collect();

        let reasons: Vec<_> =
            why.iter().map(|(server, why)| format!("{}: {why}", config.servers[*server].id)).collect();
        let reasons = match by {
            ExposureCause::Config => "the config has no other server for it, or too few voters".to_owned(),
            _ => reasons.join("; "),
        };

        let subject = format!("{} {}", join_first_names(&names), pluralize(names.len(), "is", "are"));
        ExposureStatus {
            by,
            text: format!("{subject} on {}, with no standby ({reasons})", join_first_names(&holders)),
            items: names.into_iter().map(str::to_owned).collect(),
        }
    }

    /// Returns why a server should not stop now; none if no item would be missing then.
    pub(crate) fn stop_refusal(&self, server: usize, now: Time) -> Option<String> {
        let config = &self.base.cx.config;
        let mut lost = impact_of_stop(config, &self.items.cluster_state(self.base, now), server);
        lost.lost_items.retain(|at| self.items.external_owner(self.base, *at).is_none());
        let first = *lost.lost_items.first()?;
        let spec = config.item_at(first);
        let is_needed = |other: &usize| match lost.has_quorum {
            true => config.takes_part(*other, first.system) && spec.may_be_on(*other),
            false => config.voters.contains(other) && lost.stopped_servers.contains(other),
        };
        let others = (0..config.servers.len()).filter(|other| *other != server).filter(is_needed);
        let why = |other: usize| {
            format!("{} ({})", config.servers[other].id, self.standby_obstacle(first, other).reason)
        };
        let why: Vec<_> = others.map(why).collect();
        let follows_role = config.item_checks(first).any(Check::looks_for_role);
        let next = match &why.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            [] if lost.has_quorum => "The config allows no other server to take over".to_owned(),
            [] => "With this config, the cluster has no quorum without this server".to_owned(),
            // Waiting would never end: a standby fails the check for as long as this server has the
            // role.
            _ if lost.has_quorum && follows_role => {
                format!("Switch over first, so that another server has the role that {} follows", spec.name)
            }
            others => format!("Wait for {}", join_first_names(others)),
        };
        let names = lost.lost_items.iter().map(|at| config.item_at(*at).name.as_str());
        let names = join_first_names(&names.collect::<Vec<_>>());
        let id = &config.servers[server].id;
        Some(format!("{id} cannot be stopped safely now: no server would hold {names}. {next}"))
    }

    /// Returns why a server is absent; none unless it is down or has left.
    fn absence_reason(&self, server: usize) -> Option<StandbyObstacle> {
        let record = self.base.members.view.get(server);
        match record.life {
            Liveness::Down => Some(StandbyObstacle::fault("down")),
            // Somebody may have forgotten it, or its service does not start at boot.
            Liveness::Left if self.base.cx.now.since(record.since) >= PLANNED_STOP_PERIOD => {
                Some(StandbyObstacle::fault(
                    "stopped over 15 minutes ago; on that server, run: systemctl enable --now flip",
                ))
            }
            Liveness::Left => Some(StandbyObstacle::planned("stopped")),
            Liveness::Up | Liveness::Unknown => None,
        }
    }

    /// Returns what keeps an item from a server that may have it by the config.
    fn standby_obstacle(&self, at: ItemRef, server: usize) -> StandbyObstacle {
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
        if gossip.is_inactive(members, server) {
            return StandbyObstacle::fault(gossip.inactive_reasons(members, server).join(", "));
        }
        let reported = self.reported_problem(at, server);
        if items.may_be_standby(base, server, at) {
            return StandbyObstacle::planned(reported.unwrap_or_else(|| "unhealthy".to_owned()));
        }
        if items.has_only_hook_failure(base, server, at) {
            return StandbyObstacle::fault(reported.unwrap_or_else(|| "hooks are failing".to_owned()));
        }
        match items.fitness_on(base, server, at) {
            Fitness::Unproven if reported.is_some() => StandbyObstacle::fault(reported.unwrap_or_default()),
            Fitness::Unhealthy => StandbyObstacle::fault(reported.unwrap_or_else(|| "unhealthy".to_owned())),
            Fitness::Young | Fitness::Unproven if self.may_be_preparing(at, server) => {
                StandbyObstacle::fault("waiting for health checks or the `notify` program")
            }
            // It counts as a fault until it is known to be none.
            Fitness::Young | Fitness::Unproven => StandbyObstacle::fault("waiting for health checks"),
            Fitness::Fit if server != cx.config.me && gossip.current_facts(members, server).is_none() => {
                StandbyObstacle::fault("waiting for health checks")
            }
            Fitness::Fit => StandbyObstacle::fault("not eligible"),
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
        // A program that embeds a node may publish something else under this name.
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }
}
