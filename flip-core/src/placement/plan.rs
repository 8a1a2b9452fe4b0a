//! Plans: the moves that an event would cause, computed by the rules that nodes themselves follow.
//!
//! [`plan`] is a function of the config and of a node's present knowledge ([`ClusterState`]). It
//! changes nothing. The answer is the final state. On the way there, items may be elsewhere for a
//! while, because a hook fails, a lease must expire first, or a server has not been up for long
//! enough.
//!
//! `flip plan` shows the result. The function applies the events to a copy of the state, places all
//! items before and after, and lists the differences. A server's *hold-down* is the time after its
//! start or recovery in which it gets no items, and `mature` refers to its end. A *drained* server
//! is kept empty by an operator.

pub(crate) mod stop;
mod takeover;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use crate::aliases::placement_plan::*;
use crate::base::fitness::Fitness;
use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::config::{Config, IsolationPolicy, Item};
use crate::placement::eligible::{EligibilitySource, SystemRules};
pub(crate) use crate::placement::plan::takeover::unprotected_items_given_problems;
use crate::placement::{HolderList, Holders, into_holders};

/// A hypothetical event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum WhatIf {
    /// The server with this id dies.
    Down(String),
    /// The server with this id comes back, and stays up for long enough to get items.
    Up(String),
    /// An operator drains the server with this id.
    Drain(String),
    /// An operator undrains the server with this id.
    Undrain(String),
    /// The server with this id stops after it has handed its items over. Drained servers without
    /// items count as stopped, too.
    Stop(String),
    /// An item is added at the end of a system's list.
    AddItem {
        /// Name of the system.
        system: String,
        /// Name of the item.
        name: String,
    },
}

/// A node's knowledge of the cluster, as far as placement depends on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterSnapshot {
    /// The servers, in listed order.
    pub servers: Vec<ServerCondition>,
    /// Items that some server holds, or that are not equally fit on all servers.
    pub items: BTreeMap<ItemId, ItemCondition>,
}

impl ClusterSnapshot {
    /// Returns whether a server is live. One that the snapshot lacks counts as live.
    fn is_live(&self, server: usize) -> bool {
        self.servers.get(server).is_none_or(|condition| condition.live)
    }

    /// Returns the live servers that hold an item, or are about to.
    fn live_holders(&self, item: &Item) -> impl Iterator<Item = usize> {
        let holders = self.items.get(&item.id).into_iter().flat_map(|known| &known.holds);
        holders.copied().filter(|holder| self.is_live(*holder))
    }

    fn fitness(&self, server: usize, item: &Item) -> Fitness {
        self.items.get(&item.id).and_then(|known| known.unfit.get(&server)).copied().unwrap_or_default()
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
    /// True if it has been up for long enough to get items.
    pub mature: bool,
}

impl ServerCondition {
    /// The condition of a server without any restrictions.
    pub const WELL: Self = Self { live: true, drained: false, inactive: false, leaving: false, mature: true };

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

/// All that placement depends on.
#[derive(Clone, Debug)]
pub struct ClusterState {
    /// The servers and items.
    pub present: ClusterSnapshot,
    /// The current time.
    pub now: Time,
    /// The end of each server's hold-down. It has precedence over [`ServerCondition::mature`].
    pub mature: Vec<Time>,
    /// False while a server runs a release without sticky placement, which reassigns all items with
    /// each change.
    pub steady: bool,
}

impl From<&ClusterSnapshot> for ClusterState {
    fn from(present: &ClusterSnapshot) -> Self {
        let now = Time::ZERO;
        let never = now + Duration::MAX / 2;
        let mature = present.servers.iter().map(|server| if server.mature { now } else { never }).collect();
        Self { now, mature, steady: true, present: present.clone() }
    }
}

/// A cluster state, perhaps without one of its servers.
struct HypotheticalCluster<'a> {
    config: &'a Config,
    state: &'a ClusterState,
    failed_server: Option<usize>,
}

impl HypotheticalCluster<'_> {
    fn item_condition(&self, at: ItemRef) -> Option<&ItemCondition> {
        self.state.present.items.get(&self.config.item_at(at).id)
    }
}

impl EligibilitySource for HypotheticalCluster<'_> {
    fn now(&self) -> Time {
        self.state.now
    }

    fn hold_down_end(&self, server: usize) -> Option<Time> {
        let condition = self.state.present.servers.get(server).copied().unwrap_or(ServerCondition::WELL);
        let mature = self.state.mature.get(server).copied().unwrap_or(self.state.now);
        (condition.is_ready() && self.failed_server != Some(server)).then_some(mature)
    }

    fn is_only_drained(&self, server: usize) -> bool {
        let Some(&condition) = self.state.present.servers.get(server) else { return false };
        let undrained = ServerCondition { drained: false, ..condition };
        condition.drained && undrained.is_ready() && self.failed_server != Some(server)
    }

    fn is_any_unfit(&self) -> bool {
        self.state.present.items.values().any(|known| !known.unfit.is_empty())
    }

    fn fitness(&self, server: usize, at: ItemRef) -> Fitness {
        self.state.present.fitness(server, self.config.item_at(at))
    }

    fn check_results(&self, server: usize, _: ItemRef, ids: &[ItemId]) -> Vec<bool> {
        let items = &self.state.present.items;
        ids.iter().map(|id| items.get(id).is_none_or(|known| !known.unfit.contains_key(&server))).collect()
    }

    fn is_failing(&self, server: usize, at: ItemRef) -> bool {
        self.item_condition(at).is_some_and(|known| known.failing.contains(&server))
    }

    fn holds(&self, server: usize, at: ItemRef) -> bool {
        self.item_condition(at).is_some_and(|known| known.holds.contains(&server))
    }

    fn holders(&self, at: ItemRef) -> HolderList {
        self.item_condition(at).into_iter().flat_map(|known| &known.holds).copied().collect()
    }

    fn is_barred(&self, _: usize, at: ItemRef) -> bool {
        self.item_condition(at).is_some_and(|known| known.unclean)
    }
}

/// The answer to a question for a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Plan {
    /// The hypothetical events.
    pub what_if: Vec<WhatIf>,
    /// The quorum after the events.
    pub quorum: QuorumAfter,
    /// The items that move, in listed order.
    pub moves: Vec<PlannedMove>,
    /// The items that no server holds after the events, in listed order.
    pub unheld: Vec<ItemName>,
    /// The number of items of each server, in listed order.
    pub loads: Vec<ServerLoad>,
    /// Further notes for the operator, one sentence each.
    pub notes: Vec<String>,
    /// For each server that would `stop`: why it should not, because some items would be on no
    /// server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub against: Vec<String>,
}

/// The voters and the quorum after some events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct QuorumAfter {
    /// Number of voters that are still alive.
    pub live_voters: usize,
    /// Number of voters that a quorum needs.
    pub needed: usize,
    /// True if there are enough.
    pub seen: bool,
}

/// One item that moves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Move))]
pub struct PlannedMove {
    /// The item.
    #[serde(flatten)]
    pub item: ItemName,
    /// Ids of the servers where it belongs at present; empty if no server may have it, or if it is
    /// new.
    pub from: Vec<String>,
    /// Ids of the servers where it belongs after the events.
    pub to: Vec<String>,
}

/// An item by its names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ItemName {
    /// Name of its system.
    pub system: String,
    /// Name of the item.
    pub item: String,
}

/// The number of items on one server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Load))]
pub struct ServerLoad {
    /// Id of the server.
    pub server: String,
    /// Number at present.
    pub before: usize,
    /// Number after the events.
    pub after: usize,
}

/// Returns the consequences for the items of `config` if all events in `what_if` happen at once.
///
/// # Errors
/// If a server or a system is unknown, or an item to add exists already. The error is one line for
/// the operator.
pub fn plan(config: &Config, cluster: impl Into<ClusterState>, what_if: Vec<WhatIf>) -> Result<Plan, String> {
    let cluster = cluster.into();
    let mut after = cluster.clone();
    let mut grown = config.clone();
    let mut notes = Vec::new();
    for event in &what_if {
        apply_what_if(event, &mut grown, &mut after, &mut notes)?;
    }

    let before = place_all(config, &cluster);
    let quorum = quorum_after(config, &after.present);
    let placed = place_all(&grown, &after);

    let mut loads: Vec<_> = config
        .servers
        .iter()
        .map(|server| ServerLoad { server: server.id.clone(), before: 0, after: 0 })
        .collect();
    let mut moves = Vec::new();
    let mut unheld = Vec::new();
    for at in grown.item_refs() {
        // An item that an event has added has no place before.
        let from = before[at.system].get(at.item).map_or(&[][..], Vec::as_slice);
        let to = if quorum.seen {
            placed[at.system][at.item].clone()
        } else {
            holders_without_quorum(grown.item_at(at), from, &placed[at.system][at.item], &after.present)
        };

        for server in from {
            loads[*server].before += 1;
        }
        for server in &to {
            loads[*server].after += 1;
        }

        if to.is_empty() {
            unheld.push(item_name(&grown, at));
        }
        if BTreeSet::from_iter(from) != BTreeSet::from_iter(&to) {
            let item = item_name(&grown, at);
            moves.push(PlannedMove { item, from: server_ids(config, from), to: server_ids(config, &to) });
        }
    }

    if !quorum.seen {
        let QuorumAfter { live_voters, needed, .. } = quorum;
        notes.push(format!(
            "no quorum ({live_voters} of {needed} required voters are up), so each item follows its \
             \"isolated\" policy: \"keep\" items stay in place, \"take\" items move to a remaining server, \
             \"drop\" items are released"
        ));
    }
    Ok(Plan { what_if, quorum, moves, unheld, loads, notes, against: Vec::new() })
}

fn item_name(config: &Config, at: ItemRef) -> ItemName {
    ItemName { system: config.systems[at.system].name.clone(), item: config.item_at(at).name.clone() }
}

fn server_ids(config: &Config, servers: &[usize]) -> Vec<String> {
    servers.iter().map(|server| config.servers[*server].id.clone()).collect()
}

/// Returns the servers of every item, by system, then item.
#[must_use]
pub fn place(config: &Config, cluster: impl Into<ClusterState>) -> Vec<Vec<Holders>> {
    place_all(config, &cluster.into())
}

fn place_all(config: &Config, state: &ClusterState) -> Vec<Vec<Holders>> {
    (0..config.systems.len())
        .map(|system| {
            let cluster = HypotheticalCluster { config, state, failed_server: None };
            into_holders(SystemRules::new(config, system, cluster).place(state.steady))
        })
        .collect()
}

/// Returns for each server whether it may have an item.
#[must_use]
pub fn eligible(config: &Config, cluster: impl Into<ClusterState>, at: ItemRef) -> Vec<bool> {
    let state = cluster.into();
    SystemRules::new(config, at.system, HypotheticalCluster { config, state: &state, failed_server: None })
        .eligible(at.item)
}

/// An item that no server could take if its holder died.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnprotectedItem {
    /// The item.
    pub item: ItemRef,
    /// Position of its holder.
    pub holder: usize,
    /// The reason against a takeover.
    pub because: TakeoverBlocker,
}

/// The reason why no other server could take an item over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakeoverBlocker {
    /// The config gives it to no other server, or lets no quorum outvote a dead one.
    Config,
    /// Voters are gone, so there would be no quorum.
    Quorum,
    /// No server that is left may have it at present.
    Servers,
}

/// Returns the items that no server could take if their holder died, in listed order. A last
/// resort whose checks fail does not count, nor does a server whose checks have no result yet.
///
/// For an item that follows a role, such as that of a primary, a server may fail its checks: it can
/// have the item once it gets the role.
#[must_use]
pub fn unprotected_items(config: &Config, cluster: impl Into<ClusterState>) -> Vec<UnprotectedItem> {
    unprotected_items_given_problems(config, &cluster.into(), &|_, _| false)
}

/// Changes the config and the state as an event would, and adds notes for the operator.
fn apply_what_if(
    event: &WhatIf,
    config: &mut Config,
    state: &mut ClusterState,
    notes: &mut Vec<String>,
) -> Result<(), String> {
    let present = &mut state.present;
    match event {
        WhatIf::Down(id) => {
            let server = config.server_called(id)?;
            if !present.servers[server].live {
                notes.push(format!("{id} is already down"));
            }
            present.servers[server].live = false;
            clear_server_facts(present, server);
        }
        WhatIf::Up(id) => {
            let server = config.server_called(id)?;
            if present.servers[server].live {
                notes.push(format!("{id} is already up"));
            } else {
                // The server starts a new generation, and only the operator's drain flag carries
                // over.
                clear_server_facts(present, server);
                let drained = present.servers[server].drained;
                present.servers[server] = ServerCondition { drained, ..ServerCondition::WELL };
                state.mature[server] = state.now;
                if drained {
                    notes.push(format!("{id} is drained until flip undrain {id}"));
                }
            }
        }
        WhatIf::Stop(id) => {
            for server in stop::impact_of_stop(config, state, config.server_called(id)?).stopped_servers {
                state.present.servers[server].live = false;
                clear_server_facts(&mut state.present, server);
            }
        }
        WhatIf::Drain(id) => present.servers[config.server_called(id)?].drained = true,
        WhatIf::Undrain(id) => present.servers[config.server_called(id)?].drained = false,
        WhatIf::AddItem { system, name } => add_item(config, system, name)?,
    }
    Ok(())
}

/// Adds an item to the end of a system, with the isolation policy of the item before it.
fn add_item(config: &mut Config, system: &str, name: &str) -> Result<(), String> {
    let Some(spec) = config.systems.iter_mut().find(|spec| spec.name == system) else {
        let known: Vec<_> = config.systems.iter().map(|spec| spec.name.as_str()).collect();
        return Err(format!("there is no system {system}; known systems: {}", known.join(", ")));
    };
    if spec.items.iter().any(|item| item.is_called(name)) {
        return Err(format!("item {name} already exists in system {system}"));
    }

    let mut item = Item::plain(system, name);
    item.policy.isolated = spec.items.last().map_or(IsolationPolicy::default(), |last| last.policy.isolated);
    spec.items.push(item);
    Ok(())
}

/// Removes everything that a server reported about items, because that is valid for one generation
/// only.
fn clear_server_facts(present: &mut ClusterSnapshot, server: usize) {
    for known in present.items.values_mut() {
        known.unfit.remove(&server);
        known.failing.remove(&server);
        known.holds.remove(&server);
    }
}

fn quorum_after(config: &Config, present: &ClusterSnapshot) -> QuorumAfter {
    let live_voters = config.voters.iter().filter(|voter| present.is_live(**voter)).count();
    QuorumAfter { live_voters, needed: config.quorum, seen: live_voters >= config.quorum }
}

/// Returns the servers of an item after the events if there is no quorum.
fn holders_without_quorum(item: &Item, was: &[usize], placed: &[usize], after: &ClusterSnapshot) -> Holders {
    match item.policy.isolated {
        IsolationPolicy::Keep => was.iter().copied().filter(|server| after.servers[*server].live).collect(),
        IsolationPolicy::Take => placed.to_vec(),
        IsolationPolicy::Drop => Holders::new(),
    }
}
