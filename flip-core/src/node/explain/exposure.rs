//! Exposed items: no server could take them if their holder died or stopped. Reporting them with
//! the reasons lets an operator fix the problem before it causes an outage.
//!
//! The status and the metrics call `Observer::exposed_items`. Nine groups are reported:
//!
//! 1. Items without a standby, grouped by their reasons.
//! 2. Items with a lease, while the voters change or some voter cannot grant leases.
//! 3. Items whose health checks have no result yet on their holder.
//! 4. All items, while `flip freeze` pauses the health checks.
//! 5. All items, while a server counts as up only because another one says so.
//! 6. Items that `observe` does not find on their holder, or for which it keeps failing.
//! 7. Items that follow a role which several servers claim.
//! 8. Faults that leave each item a standby for now (`spare_faults`).
//! 9. Items that are paused, so that flip would not notice their failure.
//!
//! An item of the first group is not repeated in the next four.

use std::collections::BTreeSet;

use crate::base::event::ItemState;
use crate::base::fitness::{FaultKind, Fitness};
use crate::base::id::ItemRef;
use crate::base::limits::AUTO_VOTER_TARGET;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::ItemMode;
use crate::node::explain::Observer;
use crate::node::explain::census::Census;
use crate::node::explain::standby::StandbyObstacle;
use crate::node::items::base::LowerLayers;
use crate::placement::plan::{self, ClusterState, KnownFaults, TakeoverBlocker, UnprotectedItem};
use crate::report::hint::{join_first_names, pluralize, shell_operand};
use crate::report::status::{ExposureCause, ExposureStatus};

/// Why an item has no standby. Items with equal reasons are reported together, in this order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ExposureReasons {
    cause: ExposureCause,
    /// True if there may be a standby, but no quorum would be left to give it the item.
    lacks_votes: bool,
    /// The servers that are in the way, each with its reason. Empty if the cause is the config.
    by_server: Vec<(usize, String)>,
}

impl Observer<'_> {
    /// Returns the items that no server could take if their holder died, grouped by the reasons.
    /// Returns none without a quorum, because that is the bigger problem. It also returns none on a
    /// server that is leaving or removed, whose view still counts its own vote.
    pub(super) fn exposed_items(&self, census: &Census, now: Time) -> Option<Vec<ExposureStatus>> {
        let members = &self.base.members;
        if !members.has_quorum || members.is_removed() || members.leaving.is_some() {
            return None;
        }

        let state = self.items.cluster_state_for(self.base, census.examined(), now);
        let groups = self.group_unprotected_items(&state, census);
        let without_standby = groups.iter().map(|(reasons, items)| self.describe_exposure(reasons, items));

        // The other items have a standby, but it is not certain that it could take over.
        let already_reported: BTreeSet<_> = groups.values().flatten().map(|exposed| exposed.item).collect();
        let uncertain = [
            self.exposure_by_unready_voters(&already_reported),
            self.exposure_by_unproven_holder(&state, &already_reported),
            self.exposure_by_paused_checks(&already_reported),
            self.exposure_by_unheard_servers(&already_reported, now),
        ];
        let unwatched =
            self.exposure_by_observe(census).into_iter().chain(self.exposure_by_shared_roles(now));
        let faulty = groups.keys().filter(|reasons| reasons.cause == ExposureCause::Trouble);
        let named = faulty.flat_map(|reasons| &reasons.by_server).map(|(server, _)| *server).collect();
        let spare = self.spare_faults(census, &named);
        let exposed = unwatched.chain(without_standby).chain(uncertain.into_iter().flatten());
        Some(exposed.chain(spare).chain(self.exposure_by_paused_items()).collect())
    }

    /// Groups the items without a standby by their reasons, except for those that a host has
    /// outside of flip.
    fn group_unprotected_items(
        &self,
        state: &ClusterState,
        census: &Census,
    ) -> SortedMap<ExposureReasons, Vec<UnprotectedItem>> {
        let pending_voters = self.pending_voters();
        let config = &self.base.cx.config;
        let faults = KnownFaults {
            is_harmless: &|at, server| self.is_standby_although_unhealthy(at, server),
            withholds_vote: &|voter| self.vote_obstacle(voter).is_some(),
        };
        let mut unprotected = plan::unprotected_items(config, state, census.examined(), &faults);
        // A server that is still trying to start the item is no holder to be replaced.
        unprotected.retain(|UnprotectedItem { item, holder, .. }| {
            self.items.table.state_on(self.base, *holder, *item) == ItemState::Active
                && self.items.external_owner(self.base, *item).is_none()
        });
        if unprotected.is_empty() {
            return SortedMap::new();
        }

        // All items of a class have the reasons of the examined one.
        let reasons: Vec<_> =
            unprotected.iter().map(|it| self.exposure_reasons(*it, &pending_voters)).collect();
        let mut groups: SortedMap<&ExposureReasons, Vec<_>> = SortedMap::new();
        for item in config.item_refs() {
            if let Ok(found) = unprotected.binary_search_by_key(&census.representative(item), |it| it.item) {
                groups
                    .entry(&reasons[found])
                    .or_default()
                    .push(UnprotectedItem { item, ..unprotected[found] });
            }
        }
        groups.into_iter().map(|(reasons, items)| (reasons.clone(), items)).collect()
    }

    /// Classifies an item without a standby.
    fn exposure_reasons(
        &self,
        exposed: UnprotectedItem,
        pending_voters: &[(usize, StandbyObstacle)],
    ) -> ExposureReasons {
        let at = exposed.item;
        let mut others = self.base.cx.config.allowed_servers(at).filter(|server| *server != exposed.holder);
        let obstacles = match exposed.because {
            // The config has a second server for the item, so only voters are lacking.
            TakeoverBlocker::Config if !pending_voters.is_empty() && others.next().is_some() => {
                pending_voters.to_vec()
            }
            TakeoverBlocker::Config => {
                return ExposureReasons {
                    cause: ExposureCause::Config,
                    lacks_votes: false,
                    by_server: Vec::new(),
                };
            }
            TakeoverBlocker::Quorum => self.missing_votes(exposed.holder),
            TakeoverBlocker::Servers => {
                others.map(|server| (server, self.standby_obstacle(at, server))).collect()
            }
        };

        let is_planned = obstacles.iter().all(|(_, obstacle)| obstacle.planned);
        let cause = if is_planned { ExposureCause::Operator } else { ExposureCause::Trouble };

        let by_server: Vec<_> =
            obstacles.into_iter().map(|(server, obstacle)| (server, obstacle.reason)).collect();
        ExposureReasons { cause, lacks_votes: exposed.because == TakeoverBlocker::Quorum, by_server }
    }

    /// Returns the voters that would not vote a holder down.
    fn missing_votes(&self, holder: usize) -> Vec<(usize, StandbyObstacle)> {
        let config = &self.base.cx.config;
        let mut missing = Vec::new();
        for &voter in config.voters.iter().filter(|voter| **voter != holder) {
            if let Some(mut obstacle) = self.absence_reason(voter) {
                // With a quorum of one, it is the standby that is missed.
                if config.quorum > 1 {
                    obstacle.reason = format!("needed for a quorum, but {}", obstacle.reason);
                }
                missing.push((voter, obstacle));
            } else if let Some(reason) = self.vote_obstacle(voter) {
                missing.push((voter, StandbyObstacle::fault(reason)));
            }
        }
        missing
    }

    /// Returns the running servers that await promotion to voter, or the command for it, while the
    /// voter set is too small to tolerate a failure.
    fn pending_voters(&self) -> Vec<(usize, StandbyObstacle)> {
        let LowerLayers { cx, members, .. } = self.base;
        if cx.config.voters.len() >= AUTO_VOTER_TARGET {
            return Vec::new();
        }

        let pending = self.cluster.pending_voters(cx);
        let up = pending.iter().filter(|server| members.view.is_up(**server));
        let promised = up.map(|server| (*server, StandbyObstacle::fault("becomes a voter in a few seconds")));

        let unused = self.cluster.unused_voters(self.base).into_iter().map(|server| {
            let command = format!("flip server set {} votes=true", cx.server_name(server));
            (server, StandbyObstacle::fault(format!("has no vote; run `{command}`")))
        });
        promised.chain(unused).collect()
    }

    /// Phrases the line about items that have no standby for the same reasons.
    fn describe_exposure(&self, reasons: &ExposureReasons, items: &[UnprotectedItem]) -> ExposureStatus {
        let config = &self.base.cx.config;
        let names: Vec<_> = items.iter().map(|exposed| config.item_at(exposed.item).name.as_str()).collect();
        let holders: BTreeSet<_> = items.iter().map(|exposed| exposed.holder).collect();
        let holders: Vec<_> = holders.into_iter().map(|holder| config.servers[holder].id.as_str()).collect();

        let why = if reasons.cause == ExposureCause::Config {
            "the config has no other server for it, or too few voters".to_owned()
        } else {
            let lines = reasons
                .by_server
                .iter()
                .map(|(server, reason)| format!("{}: {reason}", config.servers[*server].id));
            lines.collect::<Vec<_>>().join("; ")
        };

        let subject = format!("{} {}", join_first_names(&names), pluralize(names.len(), "is", "are"));
        let lack = if reasons.lacks_votes { "and cannot fail over" } else { "with no standby" };
        ExposureStatus {
            by: reasons.cause,
            text: format!("{subject} on {}, {lack} ({why})", join_first_names(&holders)),
            items: names.into_iter().map(str::to_owned).collect(),
        }
    }

    /// Returns the leased items beyond those `already_reported`, while the voters change or some
    /// cannot grant leases. The next step of a rolling update or a downgrade has to wait then.
    fn exposure_by_unready_voters(&self, already_reported: &BTreeSet<ItemRef>) -> Option<ExposureStatus> {
        let config = &self.base.cx.config;
        let voters = self.voters?;
        let mut unready = voters.unready_voters(self.base, self.cluster);
        // The status has a line of its own for the time after this server's start in which it
        // grants nothing.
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

        let leased =
            config.item_refs().filter(|at| self.base.needs_lease(*at) && !already_reported.contains(at));
        let names: Vec<_> = leased.map(|at| config.item_at(at).name.as_str()).collect();
        if names.is_empty() {
            return None;
        }

        let text = format!("{problem} may interrupt {}", join_first_names(&names));
        let items = names.into_iter().map(str::to_owned).collect();
        Some(ExposureStatus { by: ExposureCause::Trouble, text, items })
    }

    /// Returns the items beyond those `already_reported` whose checks have no result yet on their
    /// holder. The holder may turn out to be unfit, and then the standby is needed already.
    fn exposure_by_unproven_holder(
        &self,
        state: &ClusterState,
        already_reported: &BTreeSet<ItemRef>,
    ) -> Option<ExposureStatus> {
        let cx = &self.base.cx;
        let mut names = Vec::new();
        for at in cx.config.checked_items().filter(|at| !already_reported.contains(at)) {
            let Some(known) = state.items.get(&cx.item_id(at)) else { continue };
            let mut on_holders = known.holds.iter().filter_map(|holder| known.unfit.get(holder));
            if on_holders.any(|fitness| matches!(fitness, Fitness::Young | Fitness::Unproven)) {
                names.push(cx.config.item_at(at).name.as_str());
            }
        }
        if names.is_empty() {
            return None;
        }

        let text = format!(
            "the health checks of {} have no result yet on the holder; if that lasts, see `flip why`",
            join_first_names(&names)
        );
        let items = names.into_iter().map(str::to_owned).collect();
        Some(ExposureStatus { by: ExposureCause::Trouble, text, items })
    }

    /// Returns the items beyond those `already_reported`, while a freeze pauses the health checks.
    fn exposure_by_paused_checks(&self, already_reported: &BTreeSet<ItemRef>) -> Option<ExposureStatus> {
        let config = &self.base.cx.config;
        if !config.checks_pause {
            return None;
        }

        let items = self.item_names_except(already_reported);
        if items.is_empty() {
            return None;
        }

        let text = "health checks are paused until `flip unfreeze`, so an item may go to a server whose service \
                    is down";
        Some(ExposureStatus { by: ExposureCause::Operator, text: text.to_owned(), items })
    }

    /// Names the paused items. They keep their standbys, so they are not among the exposed `items`.
    fn exposure_by_paused_items(&self) -> Option<ExposureStatus> {
        let names = self.items_in_mode(ItemMode::Paused);
        let command = format!("flip item resume {}", shell_operand(names.first()?));
        let text = format!("flip does not watch or repair {} until `{command}`", join_first_names(&names));
        Some(ExposureStatus { by: ExposureCause::Operator, text, items: Vec::new() })
    }

    pub(super) fn items_in_mode(&self, mode: ItemMode) -> Vec<&str> {
        let config = &self.base.cx.config;
        let items = config.item_modes().filter(|(_, found)| *found == mode);
        items.map(|(at, _)| config.item_at(at).name.as_str()).collect()
    }

    /// Returns the items beyond those `already_reported`, while this node has only the word of
    /// others that a server is up. That word may be old: servers without a quorum cannot declare a
    /// dead one down, so they report it as up to a server that starts.
    fn exposure_by_unheard_servers(
        &self,
        already_reported: &BTreeSet<ItemRef>,
        now: Time,
    ) -> Option<ExposureStatus> {
        let LowerLayers { cx, members, .. } = self.base;
        let unheard = members.unheard_servers(cx, now);
        if unheard.is_empty() {
            return None;
        }

        let items = self.item_names_except(already_reported);
        if items.is_empty() {
            return None;
        }

        let text = format!(
            "no answer from {} yet (normal right after a start), so a failover may not be possible",
            join_first_names(&cx.ids(&unheard))
        );
        Some(ExposureStatus { by: ExposureCause::Trouble, text, items })
    }

    /// Returns the items of which `observe` cannot confirm that they work, by holder.
    fn exposure_by_observe(&self, census: &Census) -> Vec<ExposureStatus> {
        let LowerLayers { cx, members, .. } = self.base;
        let mut groups: SortedMap<(FaultKind, usize), Vec<&str>> = SortedMap::new();
        for &at in census.examined().iter().filter(|at| cx.config.systems[at.system].has_script()) {
            let others = self.base.other_reporters(at).filter(|server| members.view.is_up(*server));
            for server in others.chain([cx.config.me]) {
                let fault = self.fault_on(server, at);
                if let Some(kind) = fault.filter(|kind| kind.is_of_active_item()) {
                    groups.entry((kind, server)).or_default().push(&cx.config.item_at(at).name);
                }
            }
        }

        let exposures = groups.into_iter().map(|((kind, holder), names)| {
            let subject = format!("{} on {}", join_first_names(&names), cx.server_name(holder));
            let text = if kind == FaultKind::Missing {
                format!("`observe` did not find {subject}, although `alive` has run; if that lasts, see the log there")
            } else {
                format!(
                    "`observe` keeps failing for {subject}, so a failure would go unnoticed; the log there has \
                     the error"
                )
            };
            let items = names.into_iter().map(str::to_owned).collect();
            ExposureStatus { by: ExposureCause::Trouble, text, items }
        });
        exposures.collect()
    }

    /// Returns the items whose checks cannot tell which server is the right one.
    fn exposure_by_shared_roles(&self, now: Time) -> impl Iterator<Item = ExposureStatus> {
        let cx = &self.base.cx;
        self.items.fitness.items_with_shared_role(now).map(|at| {
            let name = cx.config.item_at(at).name.clone();
            let servers = join_first_names(&cx.ids(&self.items.fitness.servers_that_pass(self.base, at)));
            let text = format!(
"{servers} each pass the role check of {name}, which only one server should; demote all but one"
);
            ExposureStatus { by: ExposureCause::Trouble, text, items: vec![name] }
        })
    }

    fn item_names_except(&self, excluded: &BTreeSet<ItemRef>) -> Vec<String> {
        let config = &self.base.cx.config;
        let others = config.item_refs().filter(|at| !excluded.contains(at));
        others.map(|at| config.item_at(at).name.clone()).collect()
    }
}
