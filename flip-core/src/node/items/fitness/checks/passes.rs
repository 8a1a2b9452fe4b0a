//! Finds out whether several servers pass an item's checks at once, if the config does not specify
//! that (the setting `passes_on`).
//!
//! A server that fails a check is either broken or the standby of an active/standby service. It
//! counts as broken only if this node has seen two servers pass the checks at the same time. While
//! a role moves, the former holder still counts as fit until several (`fall`) runs have failed, so
//! an overlap that begins with a recovery has to last longer than that.
//!
//! No placement depends on the result. It only decides whether the status reports a failing server
//! as a fault or as an expected standby (`FitnessTracker::may_fail_checks_as_standby`).
//!
//! It also notices when several servers keep passing a check that only one may pass.

use std::time::Duration;

use crate::base::fitness::{FaultKind, Fitness};
use crate::base::id::ItemRef;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::checks::PassesOn;
use crate::config::index_map::IndexMap;
use crate::config::{Check, Config};
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::fitness::checks::required_item;
use crate::node::items::table::ItemTable;

/// This node's record of how many servers have passed the checks of each item.
#[derive(Debug, Default)]
pub(crate) struct PassHistory {
    /// The items whose checks have no `passes_on`.
    patterns: SortedMap<ItemRef, PassPattern>,
    /// The items whose role several servers claim, each with the time until which a moving role
    /// explains that.
    shared_roles: SortedMap<ItemRef, Time>,
}

/// How many servers were seen to pass the checks of one item.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum PassPattern {
    /// At most one server passes, and none fails.
    #[default]
    Unknown,
    /// At most one server passes, and another one fails.
    One,
    /// After the state `One`, two servers have passed since this time. A role may be moving.
    Overlap(Time),
    /// Several servers can pass at once.
    Several,
}

impl PassPattern {
    /// Returns the next state. `max_overlap` is the longest overlap that a moving role explains.
    fn next(self, passing: usize, failing: usize, max_overlap: Duration, now: Time) -> Self {
        match self {
            Self::Several => self,
            Self::Overlap(since) if now.since(since) > max_overlap => Self::Several,
            _ if passing < 2 && failing > 0 => Self::One,
            _ if passing < 2 => Self::Unknown,
            // No server was failing before, so no moving role explains the overlap.
            Self::Unknown => Self::Several,
            Self::One => Self::Overlap(now),
            Self::Overlap(_) => self,
        }
    }
}

impl PassHistory {
    /// Remaps positions after a config change, and forgets the items whose checks differ there.
    pub(crate) fn reindex(&mut self, to: &IndexMap, old: &Config, new: &Config) {
        let has_same_checks =
            |at: ItemRef| to.item(at).is_some_and(|after| old.item_checks(at).eq(new.item_checks(after)));

        self.patterns.retain(|at, _| has_same_checks(*at));
        to.map_of_items(&mut self.patterns);
        self.shared_roles.retain(|at, _| has_same_checks(*at));
        to.map_of_items(&mut self.shared_roles);
    }
}

impl FitnessTracker {
    /// Records how many servers pass the checks of each item now.
    pub(crate) fn update_pass_history(&mut self, base: &LowerLayers) {
        let cx = &base.cx;
        // The list is computed only if some item needs it.
        let mut comparable = None;

        for at in cx.config.checked_items() {
            self.update_shared_role(base, at);

            let Some(max_overlap) = checks_without_passes_on(&cx.config, at).map(detection_time).max() else {
                continue;
            };
            let before = self.passes.patterns.get(&at).copied().unwrap_or_default();
            if before == PassPattern::Several {
                continue;
            }

            let servers = comparable.get_or_insert_with(|| comparable_servers(base));
            let mut passing = 0;
            let mut failing = 0;
            for server in servers.iter().filter(|server| cx.config.takes_part(**server, at.system)) {
                match self.fitness_on(base, *server, at) {
                    Fitness::Fit => passing += 1,
                    Fitness::Unhealthy => failing += 1,
                    Fitness::Young | Fitness::Unproven => {}
                }
            }
            self.passes.patterns.insert(at, before.next(passing, failing, max_overlap, cx.now));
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

    /// Returns whether a server may fail an item's checks only because it is a standby.
    pub(crate) fn may_fail_checks_as_standby(
        &self,
        base: &LowerLayers,
        table: &ItemTable,
        server: usize,
        at: ItemRef,
    ) -> bool {
        let config = &base.cx.config;
        self.fitness_on(base, server, at) == Fitness::Unhealthy
            && self.fault_on(base, table, server, at) != Some(FaultKind::Unusable)
            && checks_without_passes_on(config, at).next().is_some()
            && !config.item_checks(at).any(|check| check.passes_on == Some(PassesOn::All))
            && self.passes.patterns.get(&at) != Some(&PassPattern::Several)
    }
}

/// Returns the checks of an item of which the config does not say whether all servers should pass.
fn checks_without_passes_on(config: &Config, at: ItemRef) -> impl Iterator<Item = &Check> {
    config.item_checks(at).filter(|check| check.expected_passes().is_none())
}

/// Returns the checks of an item that all servers run, and that the config lets only one pass.
fn exclusive_checks(config: &Config, at: ItemRef) -> impl Iterator<Item = &Check> {
    let system = &config.systems[at.system];
    let of_system = system.checks.iter().map(|check| (None, check));
    let of_item = system.items[at.item].checks.iter().map(move |check| (Some(at.item), check));

    of_system.chain(of_item).filter_map(move |(item, check)| {
        let is_exclusive = check.expected_passes() == Some(PassesOn::One)
            && (check.passes_on.is_some() || check.requires_primary());
        // The script of a pool writes `one` for a check that some servers pass, such as the nodes
        // that have a pod.
        let is_for_all = system.hooks.pool.is_none() && required_item(system, item, check).is_none();
        (is_exclusive && is_for_all).then_some(check)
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
