//! Plans: which items would move if some events happened, such as the death of a server.
//! `flip plan` shows the result.
//!
//! [`plan`] applies the events to a copy of a node's present knowledge ([`ClusterState`]), places
//! all items before and after by the rules that nodes themselves follow, and lists the differences.
//!
//! The answer is the final state. On the way there, items may be elsewhere for a while, because a
//! hook fails, a lease must expire first, or a server has not been up for long enough.

mod state;
pub(crate) mod stop;
mod takeover;
#[cfg(test)]
mod tests;
mod what_if;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use self::state::HypotheticalCluster;
pub use self::state::{ClusterState, ItemCondition, ServerCondition};
pub(crate) use self::takeover::{KnownFaults, unprotected_items};
pub use self::takeover::{TakeoverBlocker, UnprotectedItem};
pub use self::what_if::WhatIf;
use self::what_if::apply_what_if;
use super::eligible::SystemRules;
use super::{Holders, Homes};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::config::{Config, IsolationPolicy, Item};

/// Returns the consequences for the items of `config` if all events in `what_if` happen at once.
///
/// # Errors
/// If a server or a system is unknown, or an item to add exists already. The error is one line for
/// the operator.
pub fn plan(config: &Config, state_before: &ClusterState, what_if: Vec<WhatIf>) -> Result<Plan, String> {
    let mut state_after = state_before.clone();
    let mut config_after = config.clone();
    let mut notes = Vec::new();
    for event in &what_if {
        apply_what_if(event, &mut config_after, &mut state_after, &mut notes)?;
    }

    let placed_before = place_all(config, state_before);
    let quorum = quorum_after(config, &state_after);
    let placed_after = place_finally(&config_after, &mut state_after);

    let mut loads: Vec<_> = config
        .servers
        .iter()
        .map(|server| ServerLoad { server: server.id.clone(), before: 0, after: 0 })
        .collect();
    let mut moves = Vec::new();
    let mut unheld = Vec::new();
    for at in config_after.item_refs() {
        // An item that an event has added has no place before.
        let from = placed_before[at.system].get(at.item).map_or(&[][..], Vec::as_slice);
        // `placed_after` assumes a quorum. `seen` says whether enough voters remain for one.
        let to = if quorum.seen {
            placed_after[at.system][at.item].clone()
        } else {
            holders_without_quorum(
                config_after.item_at(at),
                from,
                &placed_after[at.system][at.item],
                &state_after,
            )
        };

        for server in from {
            loads[*server].before += 1;
        }
        for server in &to {
            loads[*server].after += 1;
        }

        if to.is_empty() {
            unheld.push(item_name(&config_after, at));
        }
        if BTreeSet::from_iter(from) != BTreeSet::from_iter(&to) {
            let item = item_name(&config_after, at);
            moves.push(PlannedMove { item, from: server_ids(config, from), to: server_ids(config, &to) });
        }
    }

    if !quorum.seen {
        notes.push(no_quorum_note(&quorum));
    }
    // The node fills in `against` afterwards (`node::explain::plan`).
    Ok(Plan { what_if, quorum, moves, unheld, loads, notes, against: Vec::new() })
}

pub(crate) fn place_all(config: &Config, state: &ClusterState) -> Vec<Vec<Holders>> {
    Homes::of_all(config)
        .enumerate()
        .map(|(system, homes)| {
            let cluster = HypotheticalCluster { config, state, failed_server: None };
            SystemRules::new(config, system, cluster).place(homes).to_vec()
        })
        .collect()
}

/// Like [`place_all`], after the servers have reacted to that placement: a server ends the
/// hold-down of its health checks for an item that has no fit holder.
fn place_finally(config: &Config, state: &mut ClusterState) -> Vec<Vec<Holders>> {
    let placed = place_all(config, state);

    let mut has_ended_any = false;
    for at in config.item_refs() {
        let is_fit = |holder: &usize| state.fitness(*holder, config.item_at(at)) == Fitness::Fit;
        if !placed[at.system][at.item].iter().any(is_fit) {
            has_ended_any |= state.end_check_hold_downs(config, at);
        }
    }
    if has_ended_any { place_all(config, state) } else { placed }
}

fn quorum_after(config: &Config, present: &ClusterState) -> QuorumAfter {
    let live_voters = config.voters.iter().filter(|voter| present.is_live(**voter)).count();
    QuorumAfter { live_voters, needed: config.quorum, seen: live_voters >= config.quorum }
}

/// Returns the servers of an item after the events if there is no quorum. Its key `isolated` then
/// decides.
fn holders_without_quorum(
    item: &Item,
    held_before: &[usize],
    placed_with_quorum: &[usize],
    after: &ClusterState,
) -> Holders {
    match item.policy.isolated {
        IsolationPolicy::Keep => {
            held_before.iter().copied().filter(|server| after.servers[*server].live).collect()
        }
        IsolationPolicy::Take => placed_with_quorum.to_vec(),
        IsolationPolicy::Drop => Holders::new(),
    }
}

fn no_quorum_note(quorum: &QuorumAfter) -> String {
    let QuorumAfter { live_voters, needed, .. } = quorum;
    format!(
        "no quorum ({live_voters} of {needed} required voters are up), so each item follows its \
             \"isolated\" policy: \"keep\" items stay in place, \"take\" items move to a remaining server, \
             \"drop\" items are released"
    )
}

fn item_name(config: &Config, at: ItemRef) -> ItemName {
    ItemName { system: config.systems[at.system].name.clone(), item: config.item_at(at).name.clone() }
}

fn server_ids(config: &Config, servers: &[usize]) -> Vec<String> {
    servers.iter().map(|server| config.servers[*server].id.clone()).collect()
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
