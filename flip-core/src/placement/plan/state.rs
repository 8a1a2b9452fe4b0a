//! The input of a plan: a copy of what one node knows about servers and items. A plan changes this
//! copy to simulate events, and evaluates the rules of placement on it through
//! `HypotheticalCluster`.
//!
//! A *mature* server is past its hold-down. Servers are given by their positions in the config.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::fitness::{FaultKind, Fitness};
use crate::base::id::{ItemId, ItemRef};
use crate::base::member_stage::MemberStage;
use crate::base::time::Time;
use crate::config::{Config, Item};
use crate::placement::eligible::EligibilitySource;
use crate::placement::{HolderList, fitness_report};

/// A node's knowledge of the cluster, as far as placement depends on it.
#[derive(Clone, Debug)]
pub struct ClusterState {
    /// The servers, in listed order.
    pub servers: Vec<ServerCondition>,
    /// Items that some server holds, or that are not equally fit on all servers.
    pub items: BTreeMap<ItemId, ItemCondition>,
    /// The current time.
    pub now: Time,
}

impl ClusterState {
    /// Returns whether a server is live. One that the snapshot lacks counts as live.
    pub(super) fn is_live(&self, server: usize) -> bool {
        self.servers.get(server).is_none_or(|condition| condition.live)
    }

    /// Returns the live servers that hold an item, or are about to.
    pub(super) fn live_holders(&self, item: &Item) -> impl Iterator<Item = usize> {
        let holders = self.items.get(&item.id).into_iter().flat_map(|condition| &condition.holds);
        holders.copied().filter(|holder| self.is_live(*holder))
    }

    /// Marks a server as down.
    pub(super) fn set_down(&mut self, server: usize) {
        self.servers[server].live = false;
        self.clear_reports_of(server);
    }

    /// Removes everything that a server reported about items, because that is valid for one run of
    /// its daemon only.
    pub(super) fn clear_reports_of(&mut self, server: usize) {
        for condition in self.items.values_mut() {
            condition.unfit.remove(&server);
            condition.failing.remove(&server);
            condition.holds.remove(&server);
        }
    }

    /// Returns whether a server lists an id among those for which it is unfit.
    fn is_listed(&self, server: usize, id: ItemId) -> bool {
        self.items.get(&id).is_some_and(|condition| condition.unfit.contains_key(&server))
    }

    /// Makes the servers fit for an item that are unfit only by the hold-down of a health check.
    /// Returns whether there were any.
    pub(super) fn end_check_hold_downs(&mut self, config: &Config, at: ItemRef) -> bool {
        let id = config.item_at(at).id;
        let Some(condition) = self.items.get(&id) else { return false };
        let fault_on = |server| fitness_report::decode_fault(config, at, |id| self.is_listed(server, id));
        let recovered: Vec<_> =
            condition.unfit.keys().copied().filter(|server| fault_on(*server) == FaultKind::Old).collect();

        // A server also reports an unhealthy item as `Failing`.
        let condition = self.items.entry(id).or_default();
        for server in &recovered {
            condition.unfit.remove(server);
            condition.failing.remove(server);
        }
        !recovered.is_empty()
    }

    pub(super) fn fitness(&self, server: usize, item: &Item) -> Fitness {
        self.items
            .get(&item.id)
            .and_then(|condition| condition.unfit.get(&server))
            .copied()
            .unwrap_or_default()
    }
}

/// The condition of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerCondition {
    /// True if it is up, or not known to be down.
    pub live: bool,
    /// True if an operator keeps items away from it.
    pub drained: bool,
    /// True if it reports that it is unfit for items.
    pub inactive: bool,
    /// True if it is shutting down.
    pub leaving: bool,
    /// The end of its hold-down.
    pub mature: Time,
}

impl ServerCondition {
    /// The condition of a server without any restrictions.
    pub const WELL: Self =
        Self { live: true, drained: false, inactive: false, leaving: false, mature: Time::ZERO };

    const fn is_ready(self) -> bool {
        self.live && !self.drained && !self.inactive && !self.leaving
    }
}

/// The condition of an item. Servers are given by their positions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ItemCondition {
    /// Servers whose checks of it, or whose link for it, are not all healthy.
    pub unfit: BTreeMap<usize, Fitness>,
    /// Servers on which its hooks failed too often.
    pub failing: BTreeSet<usize>,
    /// Servers that hold it, or are about to.
    pub holds: BTreeSet<usize>,
    /// True if it may still be on a server that should have released it. Then no server takes it.
    pub unclean: bool,
}

/// A cluster state, perhaps without one of its servers.
pub(super) struct HypotheticalCluster<'a> {
    pub config: &'a Config,
    pub state: &'a ClusterState,
    /// A server that gets no items, whatever `state` says of it.
    pub failed_server: Option<usize>,
}

impl HypotheticalCluster<'_> {
    fn item_condition(&self, at: ItemRef) -> Option<&ItemCondition> {
        self.state.items.get(&self.config.item_at(at).id)
    }
}

impl EligibilitySource for HypotheticalCluster<'_> {
    fn now(&self) -> Time {
        self.state.now
    }

    fn hold_down_end(&self, server: usize) -> Option<Time> {
        let condition = self.state.servers.get(server).copied().unwrap_or(ServerCondition::WELL);
        (condition.is_ready() && self.failed_server != Some(server)).then_some(condition.mature)
    }

    fn is_drained_but_otherwise_ready(&self, server: usize) -> bool {
        let Some(&condition) = self.state.servers.get(server) else { return false };
        let undrained = ServerCondition { drained: false, ..condition };
        condition.drained && undrained.is_ready() && self.failed_server != Some(server)
    }

    fn stage(&self, server: usize) -> MemberStage {
        fitness_report::decode_stage(|id| self.state.is_listed(server, id))
    }

    fn is_any_unfit(&self) -> bool {
        let mut items = self.state.items.iter();
        items.any(|(id, condition)| !condition.unfit.is_empty() && fitness_report::is_fault(*id))
    }

    fn fitness(&self, server: usize, at: ItemRef) -> Fitness {
        self.state.fitness(server, self.config.item_at(at))
    }

    fn check_results(&self, server: usize, at: ItemRef) -> Vec<bool> {
        fitness_report::decode_check_results(self.config, at, |id| self.state.is_listed(server, id))
    }

    fn is_failing(&self, server: usize, at: ItemRef) -> bool {
        self.item_condition(at).is_some_and(|condition| condition.failing.contains(&server))
    }

    fn holds(&self, server: usize, at: ItemRef) -> bool {
        self.item_condition(at).is_some_and(|condition| condition.holds.contains(&server))
    }

    fn holders(&self, at: ItemRef) -> HolderList {
        self.item_condition(at).into_iter().flat_map(|condition| &condition.holds).copied().collect()
    }

    fn may_be_held_elsewhere(&self, _: usize, at: ItemRef) -> bool {
        self.item_condition(at).is_some_and(|condition| condition.unclean)
    }

    fn server_with_sole_copy(&self, _: ItemRef) -> Option<usize> {
        None
    }

    /// A plan examines every item, so that the simulator can check a node's shortcut against it.
    fn troubled_items(&self, _: usize) -> Option<Vec<usize>> {
        None
    }
}
