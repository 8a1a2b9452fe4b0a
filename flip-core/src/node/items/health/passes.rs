//! Finds out whether several servers pass an item's checks at once, if the config does not specify
//! that (`passes_on`).
//!
//! A server that fails a check is either broken or the standby of an active/standby service. It
//! counts as broken only if this node has seen two servers pass the checks at the same time. While
//! a role moves, the former holder still counts as fit until `fall` runs have failed, so an overlap
//! that begins with a recovery has to last longer than that.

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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum PassPattern {
    /// At most one server passes, and none fails.
    #[default]
    Unknown,
    /// At most one server passes, and another one fails.
    One,
    /// After that, two have passed since this time.
    Overlap(Time),
    /// Several servers can pass at once.
    Several,
}

impl PassPattern {
    /// Returns the next state. `switchover` is the longest overlap that a moving role explains.
    fn next(self, passing: usize, failing: usize, switchover: Duration, now: Time) -> Self {
        match self {
            Self::Several => self,
            Self::Overlap(since) if now.since(since) > switchover => Self::Several,
            _ if passing < 2 && failing > 0 => Self::One,
            _ if passing < 2 => Self::Unknown,
            Self::Unknown => Self::Several,
            Self::One => Self::Overlap(now),
            Self::Overlap(_) => self,
        }
    }
}

impl PassHistory {
    /// Remaps positions after a config change, and forgets the items whose checks differ there.
    pub(crate) fn reindex(&mut self, to: &IndexMap, old: &Config, new: &Config) {
        self.0.retain(|at, _| to.item(*at).is_some_and(|now| old.item_checks(*at).eq(new.item_checks(now))));
        to.by_item(&mut self.0);
    }
}

/// Returns the checks of an item of which the config does not say whether all servers should pass.
fn checks_without_passes_on(config: &Config, at: ItemRef) -> impl Iterator<Item = &Check> {
    config.item_checks(at).filter(|check| check.expected_passes().is_none())
}

impl Items {
    /// Records how many servers pass the checks of each item now.
    pub(crate) fn note_passes(&mut self, base: &LowerLayers) {
        let (cx, members) = (&base.cx, &base.members);
        let mut servers = None;
        for at in cx.item_refs() {
            // `fall` runs and the wait for the first one, each with up to 10 % jitter.
            let detection_time =
                |check: &Check| check.interval.max(check.timeout) * (check.fall + 1) * 11 / 10;
            let Some(switchover) = checks_without_passes_on(&cx.config, at).map(detection_time).max() else {
                continue;
            };
            let before = self.passes.0.get(&at).copied().unwrap_or_default();
            if before == PassPattern::Several {
                continue;
            }
            let runs_checks = |server: &usize| {
                let has_published = base.gossip.current_facts(members, *server).is_some();
                *server == cx.config.me
                    || members.view.is_up(*server) && has_published && !members.has_other_config(*server)
            };
            let servers = servers
                .get_or_insert_with(|| Vec::from_iter((0..cx.config.servers.len()).filter(runs_checks)));
            let count = |fitness: Fitness| {
                let members = servers.iter().filter(|server| cx.config.takes_part(**server, at.system));
                members.filter(|server| self.fitness_on(base, **server, at) == fitness).count()
            };
            let next = before.next(count(Fitness::Fit), count(Fitness::Unhealthy), switchover, cx.now);
            self.passes.0.insert(at, next);
        }
    }

    /// Returns whether a server may fail an item's checks only because it is a standby.
    pub(crate) fn may_be_standby(&self, base: &LowerLayers, server: usize, at: ItemRef) -> bool {
        let config = &base.cx.config;
        let is_link = server == config.me && self.links.is_unusable(at);
        let is_for_all = |check: &Check| check.passes_on == Some(PassesOn::All);
        self.fitness_on(base, server, at) == Fitness::Unhealthy
            && !is_link
            && checks_without_passes_on(config, at).next().is_some()
            && !config.item_checks(at).any(is_for_all)
            && self.passes.0.get(&at) != Some(&PassPattern::Several)
    }
}
