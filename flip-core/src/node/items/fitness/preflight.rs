//! The results of a script's `preflight` hook, by which a server shows that it could take an item
//! over, for example that its cloud API works. The driver runs the hook, and reports to
//! `FitnessTracker::on_preflight`.
//!
//! A failure is no fault of the item, whose holder serves it as before. So the server does not
//! count as `Unhealthy`, but only as `Unproven`: it keeps the items that it has, does not count as
//! a standby, and takes an item only if no other server may. An API that is down for all servers
//! thus moves nothing, and does not prevent a failover either.

use crate::base::event::{Event, ItemState};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::sorted_map::SortedMap;
use crate::base::time::{Time, millis};
use crate::config::Config;
use crate::config::index_map::IndexMap;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::fitness::link_state::do_driver_reports_still_apply;
use crate::node::items::fitness::peers;
use crate::node::items::table::ItemTable;
use crate::report::status::{CheckHealth, CheckStatus, PREFLIGHT_CHECK};

/// The items whose last preflight has failed here.
#[derive(Debug, Default)]
pub(crate) struct PreflightFailures(SortedMap<ItemRef, PreflightFailure>);

#[derive(Debug)]
struct PreflightFailure {
    error: String,
    since: Time,
    last: Time,
    count: u32,
    /// True while the item has no other server, so that this one tries anyway.
    is_waived: bool,
}

impl PreflightFailures {
    /// Remaps positions after a config change. The failure of a redefined item is forgotten,
    /// because the driver tests the item again. Returns whether any failure was forgotten.
    pub(crate) fn reindex(&mut self, to: &IndexMap, old: &Config, new: &Config) -> bool {
        let count = self.0.len();
        self.0.retain(|at, _| do_driver_reports_still_apply(*at, to, old, new));

        to.map_of_items(&mut self.0);
        self.0.len() < count
    }

    pub(crate) fn items(&self) -> impl Iterator<Item = &ItemRef> {
        self.0.keys()
    }

    /// Returns this server's fitness for an item, as far as the preflight decides it.
    pub(crate) fn fitness(&self, at: ItemRef) -> Fitness {
        match self.0.get(&at) {
            Some(failure) if !failure.is_waived => Fitness::Unproven,
            Some(_) | None => Fitness::Fit,
        }
    }

    /// Returns a failure in the form of a health check.
    pub(crate) fn status(&self, at: ItemRef, now: Time) -> Option<CheckStatus> {
        let failure = self.0.get(&at)?;
        Some(CheckStatus {
            check: PREFLIGHT_CHECK.to_owned(),
            health: CheckHealth::Unhealthy,
            since_ms: millis(now.since(failure.since)),
            failures: failure.count,
            error: Some(failure.error.clone()),
            error_ms: Some(millis(now.since(failure.last))),
            unanswered: false,
        })
    }
}

impl FitnessTracker {
    /// Handles the result of a `preflight` hook. Only a change between success and failure is an
    /// event.
    pub(crate) fn on_preflight(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        at: ItemRef,
        result: Result<(), String>,
    ) {
        // The driver keeps a system open after this server has left it.
        let config = &base.cx.config;
        if !config.has_item(at) || !config.takes_part(config.me, at.system) {
            return;
        }

        let now = base.cx.now;
        match (self.preflights.0.get_mut(&at), &result) {
            (None, Ok(())) => return,
            (Some(failure), Err(error)) => {
                failure.error.clone_from(error);
                failure.last = now;
                failure.count = failure.count.saturating_add(1);
                return;
            }
            (Some(_), Ok(())) => {
                self.preflights.0.remove(&at);
            }
            (None, Err(error)) => {
                let failure = PreflightFailure {
                    error: error.clone(),
                    since: now,
                    last: now,
                    count: 1,
                    is_waived: false,
                };
                self.preflights.0.insert(at, failure);
            }
        }

        // The event has a fixed text. The script's own error is reported by `status` instead.
        let trouble = result.is_err().then(|| "the `preflight` hook has failed".to_owned());
        base.cx.event(Event::Usable { item: at, trouble });
        table.mark_fitness_changed();
    }

    /// Waives a failed preflight while no server is assigned the item, so that this server counts
    /// as fit and tries anyway. Only an item with health checks needs this, because the placement
    /// gives any other item to an unproven server by itself.
    ///
    /// The waiver has to outlast its cause: once this server counts as fit, the item is assigned to
    /// it, and ending the waiver then would take the item away again. So the waiver ends only when
    /// the item is active here, or is assigned to another server that is fit.
    pub(super) fn update_preflight_waiver(
        &mut self,
        base: &LowerLayers,
        table: &mut ItemTable,
        assignment: &Assignment,
        at: ItemRef,
    ) {
        let Some(was_waived) = self.preflights.0.get(&at).map(|failure| failure.is_waived) else { return };

        let is_unassigned = assignment.placement_found_no_server(base, table, at);
        let is_served =
            table.local_state(at) == ItemState::Active || peers::is_placed_on_fit_peer(base, assignment, at);
        let is_waived = is_unassigned || (was_waived && !is_served);

        if is_waived != was_waived
            && let Some(failure) = self.preflights.0.get_mut(&at)
        {
            failure.is_waived = is_waived;
            table.mark_fitness_changed();
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::interface::Input;
    use crate::placement::plan::WhatIf;
    use crate::report::status::HealthLevel;
    use crate::testing::cluster::{ITEM, MS, TestCluster};

    /// Returns clusters whose first server holds the item, with a health check and without.
    fn clusters() -> [TestCluster; 2] {
        [true, false].map(|has_check| {
            let mut cluster = TestCluster::new("abc", |config| {
                config.systems[0].items.edit(0).checks.retain(|_| has_check);
            });
            cluster.run(MS(5000));
            assert_eq!(cluster.holders(), [0]);
            cluster
        })
    }

    fn report(cluster: &mut TestCluster, node: usize, result: Result<(), &str>) {
        let input = Input::Preflight { item: ITEM, result: result.map_err(str::to_owned) };
        cluster.feed(node, input);
        cluster.run(MS(500));
    }

    fn cut_off_holder(cluster: &mut TestCluster) {
        cluster.cut_off(&[0]);
        cluster.run(MS(5000));
    }

    #[test]
    fn a_server_that_could_not_take_over_is_passed_over() {
        for mut cluster in clusters() {
            report(&mut cluster, 1, Err("no IAM role"));
            let own = cluster[1].status(cluster.now);
            assert_eq!(own.items[0].local_problem().as_deref(), Some("preflight: no IAM role"));

            cut_off_holder(&mut cluster);
            assert!(cluster.holders().ends_with(&[2]) && !cluster.holders().contains(&1));
        }
    }

    #[test]
    fn an_api_that_is_down_for_all_moves_nothing_and_is_reported() {
        for mut cluster in clusters() {
            let level = |cluster: &TestCluster| cluster[2].status(cluster.now).level();
            assert_eq!(level(&cluster), HealthLevel::Ok);

            for node in 0..3 {
                report(&mut cluster, node, Err("503"));
                assert_eq!(cluster.holders(), [0]);
            }
            assert_eq!(level(&cluster), HealthLevel::Warning);

            for node in [2, 1, 0] {
                report(&mut cluster, node, Ok(()));
                assert_eq!(cluster.holders(), [0]);
            }
            assert_eq!(level(&cluster), HealthLevel::Ok);
        }
    }

    #[test]
    fn a_drain_is_refused_beforehand_if_no_standby_passes() {
        for mut cluster in clusters() {
            let objections = |cluster: &TestCluster| {
                cluster[0].plan(&[WhatIf::Stop("a".into())], cluster.now).unwrap().against.len()
            };

            report(&mut cluster, 1, Err("the agent is missing"));
            assert_eq!(objections(&cluster), 0);
            report(&mut cluster, 2, Err("the agent is missing"));
            assert_eq!(objections(&cluster), 1);
        }
    }

    #[test]
    fn the_next_server_tries_if_alive_fails_too() {
        for mut cluster in clusters() {
            (0..3).for_each(|node| report(&mut cluster, node, Err("503")));

            cluster.effects.broken = Some(0);
            cluster.feed(0, Input::Observed { item: ITEM, present: false });
            cluster.run(MS(10_000));
            assert!(matches!(cluster.holders()[..], [1 | 2]), "{:?}", cluster.states());
        }
    }

    #[test]
    fn one_server_tries_anyway_if_all_have_failed() {
        for mut cluster in clusters() {
            (0..3).for_each(|node| report(&mut cluster, node, Err("503")));

            cut_off_holder(&mut cluster);
            let mut holders = cluster.holders();
            holders.retain(|holder| *holder != 0);
            assert_eq!(holders.len(), 1, "{:?}", cluster.states());
        }
    }
}
