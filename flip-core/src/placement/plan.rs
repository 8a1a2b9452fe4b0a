//! Plans: the moves that an event would cause, computed by the rules that nodes themselves follow.
//!
//! [`plan`] is a function of the config and of a node's present knowledge ([`ClusterState`]). It
//! changes nothing. The answer is the final state. On the way there, items may be elsewhere for a
//! while, because a hook fails, a lease must expire first, or a server has not been up for long
//! enough.

pub(crate) mod stop;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use crate::aliases::placement_plan::*;
use crate::base::fitness::Fitness;
use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::config::{Check, Config, IsolationPolicy, Item, SystemKind};
use crate::placement::eligible::{EligibilitySource, SystemRules};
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
        let at = |server: &ServerCondition| if server.mature { now } else { now + Duration::MAX / 2 };
        let mature = present.servers.iter().map(at).collect();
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
        let is_only_drained =
            |it: &ServerCondition| it.drained && ServerCondition { drained: false, ..*it }.is_ready();
        self.failed_server != Some(server)
            && self.state.present.servers.get(server).is_some_and(is_only_drained)
    }

    fn is_any_unfit(&self) -> bool {
        self.state.present.items.values().any(|known| !known.unfit.is_empty())
    }

    fn fitness(&self, server: usize, at: ItemRef) -> Fitness {
        self.item_condition(at).and_then(|known| known.unfit.get(&server)).copied().unwrap_or_default()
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
    let name = |server: &usize| config.servers[*server].id.clone();
    let no_load = |server| ServerLoad { server: name(&server), before: 0, after: 0 };
    let mut loads: Vec<_> = (0..config.servers.len()).map(no_load).collect();
    let mut moves = Vec::new();
    let mut unheld = Vec::new();
    for (system, spec) in grown.systems.iter().enumerate() {
        for (item, item_spec) in spec.items.iter().enumerate() {
            let none = Holders::new();
            let was = before[system].get(item).unwrap_or(&none);
            let is = match quorum.seen {
                true => placed[system][item].clone(),
                false => holders_without_quorum(item_spec, was, &placed[system][item], &after.present),
            };
            let named = || ItemName { system: spec.name.clone(), item: item_spec.name.clone() };
            for server in was {
                loads[*server].before += 1;
            }
            for server in &is {
                loads[*server].after += 1;
            }
            if is.is_empty() {
                unheld.push(named());
            }
            let set = |holders: &Holders| holders.iter().copied().collect::<BTreeSet<_>>();
            if set(was) != set(&is) {
                let from = was.iter().map(name).collect();
                let to = is.iter().map(name).collect();
                moves.push(PlannedMove { item: named(), from, to });
            }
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

/// Returns the servers of every item, by system, then item.
#[must_use]
pub fn place(config: &Config, cluster: impl Into<ClusterState>) -> Vec<Vec<Holders>> {
    place_all(config, &cluster.into())
}

fn place_all(config: &Config, state: &ClusterState) -> Vec<Vec<Holders>> {
    let rules =
        |system| SystemRules::new(config, system, HypotheticalCluster { config, state, failed_server: None });
    (0..config.systems.len()).map(|system| into_holders(rules(system).place(state.steady))).collect()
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

/// Like [`unprotected_items`], but a server that `has_problem` with an item would not get it with
/// the role either.
pub(crate) fn unprotected_items_given_problems(
    config: &Config,
    state: &ClusterState,
    has_problem: &dyn Fn(ItemRef, usize) -> bool,
) -> Vec<UnprotectedItem> {
    let mut unprotected = Vec::new();
    let systems = config.systems.iter().enumerate();
    for (system, spec) in systems.filter(|(_, spec)| !spec.trial) {
        // The rules without a server, by the server that dies.
        let mut without = BTreeMap::new();
        for (item, item_spec) in spec.items.iter().enumerate() {
            let live = |server: &&usize| state.present.servers.get(**server).is_none_or(|server| server.live);
            let mut holders =
                state.present.items.get(&item_spec.id).into_iter().flat_map(|known| &known.holds);
            let Some(holder) = holders.find(live).copied() else { continue };
            // Only a replica with a lease needs a quorum to stay.
            let has_other_replica = spec.kind == SystemKind::Replicate
                && item_spec.policy.isolated != IsolationPolicy::Drop
                && holders.any(|other| live(&other) && is_fit(&state.present, item_spec, *other));
            if item_spec.retired || has_other_replica {
                continue;
            }
            let item = ItemRef { system, item };
            let left = HypotheticalCluster { config, state, failed_server: Some(holder) };
            let rules = without.entry(holder).or_insert_with(|| SystemRules::new(config, system, left));
            let because = takeover_blocker(config, &state.present, item, holder, rules, has_problem);
            unprotected.extend(because.map(|because| UnprotectedItem { item, holder, because }));
        }
    }
    unprotected
}

/// Returns what would keep all others from taking an item if its holder died; none if one could.
/// `rules` are those without the holder.
fn takeover_blocker(
    config: &Config,
    present: &ClusterSnapshot,
    at: ItemRef,
    holder: usize,
    rules: &SystemRules<HypotheticalCluster>,
    has_problem: &dyn Fn(ItemRef, usize) -> bool,
) -> Option<TakeoverBlocker> {
    let item = config.item_at(at);
    let voters = || config.voters.iter().filter(|voter| **voter != holder);
    let live = |voter: &&usize| present.servers.get(**voter).is_none_or(|server| server.live);
    let other = |server: &usize| {
        *server != holder && config.takes_part(*server, at.system) && item.may_be_on(*server)
    };
    let needed = if item.policy.isolated == IsolationPolicy::Take { 0 } else { config.quorum };
    let mut others = (0..config.servers.len()).filter(other).peekable();
    if voters().count() < needed || others.peek().is_none() {
        return Some(TakeoverBlocker::Config);
    }
    if voters().filter(live).count() < needed {
        return Some(TakeoverBlocker::Quorum);
    }

    // A lease also ends if its holder lives, and a voter dies that the quorum needs.
    if item.policy.isolated == IsolationPolicy::Drop {
        if config.voters.len() <= needed {
            return Some(TakeoverBlocker::Config);
        }
        if config.voters.iter().filter(live).count() <= needed {
            return Some(TakeoverBlocker::Quorum);
        }
    }

    let follows_role = config.item_checks(at).any(Check::looks_for_role);
    let fitness = |server| present.items.get(&item.id).and_then(|known| known.unfit.get(&server).copied());
    let has_result = |server| !matches!(fitness(server), Some(Fitness::Young | Fitness::Unproven));
    let can_take = |server: usize| match follows_role {
        true => live(&&server) && has_result(server) && !has_problem(at, server),
        false => rules.may_hold(server, at.item) && is_fit(present, item, server),
    };
    (!others.any(can_take)).then_some(TakeoverBlocker::Servers)
}

fn is_fit(present: &ClusterSnapshot, item: &Item, server: usize) -> bool {
    let fitness = present.items.get(&item.id).and_then(|known| known.unfit.get(&server));
    fitness.is_none_or(|fitness| *fitness == Fitness::Fit)
}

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
        WhatIf::AddItem { system, name } => {
            let Some(spec) = config.systems.iter_mut().find(|spec| spec.name == *system) else {
                let known: Vec<_> = config.systems.iter().map(|spec| spec.name.as_str()).collect();
                return Err(format!("there is no system {system}; known systems: {}", known.join(", ")));
            };
            if spec.items.iter().any(|item| item.is_called(name)) {
                return Err(format!("item {name} already exists in system {system}"));
            }
            let like = spec.items.last().map_or(IsolationPolicy::default(), |item| item.policy.isolated);
            let mut item = Item::plain(system, name);
            item.policy.isolated = like;
            spec.items.push(item);
        }
    }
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
    let live = |voter: &&usize| present.servers.get(**voter).is_none_or(|server| server.live);
    let live_voters = config.voters.iter().filter(live).count();
    QuorumAfter { live_voters, needed: config.quorum, seen: live_voters >= config.quorum }
}

/// Returns the servers of an item after the events if there is no quorum.
fn holders_without_quorum(item: &Item, was: &Holders, placed: &Holders, after: &ClusterSnapshot) -> Holders {
    match item.policy.isolated {
        IsolationPolicy::Keep => was.iter().copied().filter(|server| after.servers[*server].live).collect(),
        IsolationPolicy::Take => placed.clone(),
        IsolationPolicy::Drop => Holders::new(),
    }
}
