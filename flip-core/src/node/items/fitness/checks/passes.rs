//! Notices when several servers keep passing a check that only one may pass.

use std::time::Duration;

use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::config::{Check, Config};
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::fitness::checks::required_item;

/// This node's record of the roles that several servers claim.
#[derive(Debug, Default)]
pub(crate) struct PassHistory {
    /// The items whose role several servers claim, each with the time until which a moving role
    /// explains that.
    shared_roles: SortedMap<ItemRef, Time>,
}

impl PassHistory {
    /// Remaps positions after a config change, and forgets the items whose checks differ there.
    pub(crate) fn reindex(&mut self, to: &IndexMap, old: &Config, new: &Config) {
        let has_same_checks =
            |at: ItemRef| to.item(at).is_some_and(|after| old.item_checks(at).eq(new.item_checks(after)));

        self.shared_roles.retain(|at, _| has_same_checks(*at));
        to.map_of_items(&mut self.shared_roles);
    }
}

impl FitnessTracker {
    /// Records how many servers pass the checks of each item now.
    pub(crate) fn update_pass_history(&mut self, base: &LowerLayers) {
        for at in base.cx.config.checked_items() {
            self.update_shared_role(base, at);
        }
    }

    /// Records since when several servers claim the role that an item follows.
    fn update_shared_role(&mut self, base: &LowerLayers, at: ItemRef) {
        let Some(max_overlap) = exclusive_checks(&base.cx.config, at).map(detection_time).max() else {
            return;
        };

        if self.servers_that_pass(base, at).len() > 1 {
            self.passes.shared_roles.entry(at).or_insert(base.cx.now + max_overlap);
        } else {
            self.passes.shared_roles.remove(&at);
        }
    }

    /// Returns the items whose role several servers have claimed for longer than it takes to move.
    pub(crate) fn items_with_shared_role(&self, now: Time) -> impl Iterator<Item = ItemRef> {
        self.passes.shared_roles.iter().filter(move |(_, until)| **until < now).map(|(at, _)| *at)
    }

    /// Returns the servers that pass all checks of an item.
    pub(crate) fn servers_that_pass(&self, base: &LowerLayers, at: ItemRef) -> Vec<usize> {
        let mut servers = comparable_servers(base);
        servers.retain(|server| {
            base.cx.config.takes_part(*server, at.system)
                && self.fitness_on(base, *server, at) == Fitness::Fit
        });
        servers
    }
}

/// Returns the checks of an item that all servers run, and that the config lets only one pass.
fn exclusive_checks(config: &Config, at: ItemRef) -> impl Iterator<Item = &Check> {
    let system = &config.systems[at.system];
    let of_system = system.checks.iter().map(|check| (None, check));
    let of_item = system.items[at.item].checks.iter().map(move |check| (Some(at.item), check));

    of_system.chain(of_item).filter_map(move |(item, check)| {
        // The script of a pool writes `one` for a check that some servers pass, such as the nodes
        // that have a pod.
        let is_for_all = system.hooks.pool.is_none() && required_item(system, item, check).is_none();
        (check.tests_a_role() && is_for_all).then_some(check)
    })
}

/// Returns how long a check takes to notice a failure: `fall` runs and the wait for the first one,
/// each with up to 10 % jitter.
pub(crate) fn detection_time(check: &Check) -> Duration {
    check.interval.max(check.timeout) * (check.fall + 1) * 11 / 10
}

/// Returns the servers whose results can be compared: this one, and those that are up and have
/// published theirs under the same config.
fn comparable_servers(base: &LowerLayers) -> Vec<usize> {
    let LowerLayers { cx, members, gossip, .. } = base;
    (0..cx.config.servers.len())
        .filter(|server| {
            let has_published = gossip.current_facts(members, *server).is_some();
            *server == cx.config.me
                || (members.view.is_up(*server) && has_published && !members.has_other_config(*server))
        })
        .collect()
}
