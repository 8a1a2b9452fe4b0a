//! Finds out whether several servers pass an item's checks at once, if the config does not specify
//! that (the setting `passes_on`).
//!
//! A server that fails a check is either broken or the standby of an active/standby service. It
//! counts as broken only if this node has seen two servers pass the checks at the same time. While
//! a role moves, the former holder still counts as fit until several (`fall`) runs have failed, so
//! an overlap that begins with a recovery has to last longer than that.
//!
//! No placement depends on the result. It only decides whether the status reports a failing server
//! as a fault or as an expected standby (`Items::may_fail_checks_as_standby`).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::checks::PassesOn;
use crate::config::index_map::IndexMap;
use crate::config::{Check, Config};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

/// What this node has seen of the items whose checks have no `passes_on`.
#[derive(Debug, Default)]
pub(crate) struct PassHistory(BTreeMap<ItemRef, PassPattern>);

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
        self.0.retain(|at, _| {
            to.item(*at).is_some_and(|after| old.item_checks(*at).eq(new.item_checks(after)))
        });
        to.by_item(&mut self.0);
    }
}

impl Items {
    /// Records how many servers pass the checks of each item now.
    pub(crate) fn update_pass_history(&mut self, base: &LowerLayers) {
        let cx = &base.cx;
        // The list is computed only if some item needs it.
        let mut comparable = None;

        for at in cx.item_refs() {
            let Some(max_overlap) = checks_without_passes_on(&cx.config, at).map(detection_time).max() else {
                continue;
            };
            let before = self.passes.0.get(&at).copied().unwrap_or_default();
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
            self.passes.0.insert(at, before.next(passing, failing, max_overlap, cx.now));
        }
    }

    /// Returns whether a server may fail an item's checks only because it is a standby.
    pub(crate) fn may_fail_checks_as_standby(&self, base: &LowerLayers, server: usize, at: ItemRef) -> bool {
        let config = &base.cx.config;
        let has_link_fault = server == config.me && self.links.is_unusable(at);
        self.fitness_on(base, server, at) == Fitness::Unhealthy
            && !has_link_fault
            && checks_without_passes_on(config, at).next().is_some()
            && !config.item_checks(at).any(|check| check.passes_on == Some(PassesOn::All))
            && self.passes.0.get(&at) != Some(&PassPattern::Several)
    }
}

/// Returns the checks of an item of which the config does not say whether all servers should pass.
fn checks_without_passes_on(config: &Config, at: ItemRef) -> impl Iterator<Item = &Check> {
    config.item_checks(at).filter(|check| check.expected_passes().is_none())
}

/// Returns how long a check takes to notice a failure: `fall` runs and the wait for the first one,
/// each with up to 10 % jitter.
fn detection_time(check: &Check) -> Duration {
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
