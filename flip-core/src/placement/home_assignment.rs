//! Gives each item its *home*: the server that holds it while all servers are up. Homes follow from
//! the config alone, so all servers compute the same. The entry is `homes`.
//!
//! The catalog may have remembered a home for an item. Servers and items are given by their
//! positions in the config.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::anti_affinity::AntiAffinity;
use super::members;
use crate::config::{Config, Item, SystemKind};

/// Returns the home of each item of `system`.
///
/// 1. An item is at home on the server that it prefers, or else on the one that the catalog names.
/// 2. Each other item with constraints gets the allowed server with the fewest items so far.
/// 3. Each remaining item gets the server with the fewest items so far.
///
/// Ties are decided by priority, then by listed order, so without preferences this is round robin.
/// With `spread_systems`, the servers with the fewest items of the systems before this one come
/// first. Retired items have no home. The result is empty if the system has no servers or is
/// replicated.
#[must_use]
pub fn homes(config: &Config, system: usize) -> Vec<usize> {
    if !config.rules.spread_systems {
        return assign_homes(config, system, members(config, system));
    }

    // The homes of this system depend on the loads from all systems before it, so those are
    // computed first.
    let mut loads = vec![0usize; config.servers.len()];
    let mut homes = Vec::new();
    for current in 0..=system {
        let mut members = members(config, current);
        members.sort_by_key(|member| loads[*member]);
        homes = assign_homes(config, current, members);
        for home in &homes {
            loads[*home] += 1;
        }
    }
    homes
}

/// Returns the homes of a system whose items are assigned to `members` in this order.
fn assign_homes(config: &Config, system: usize, members: Vec<usize>) -> Vec<usize> {
    let spec = &config.systems[system];
    if members.is_empty() || spec.kind == SystemKind::Replicate {
        return Vec::new();
    }

    // Retired items come last.
    let items = &spec.items[..spec.items.iter().take_while(|item| !item.retired).count()];
    // This is called often, and without preferences it is simple.
    if items.iter().all(is_unconstrained) {
        return (0..items.len()).map(|item| members[item % members.len()]).collect();
    }

    // From here on, a server is known by its rank: its position in `members`.
    let mut ranks = vec![None; config.servers.len()];
    for (rank, member) in members.iter().enumerate() {
        ranks[*member] = Some(rank);
    }

    let mut homes: Vec<_> = items.iter().map(|item| configured_home_rank(item, &ranks)).collect();
    let mut load = vec![0usize; members.len()];
    for rank in homes.iter().flatten() {
        load[*rank] += 1;
    }

    assign_constrained_homes(items, &members, &mut homes, &mut load);
    assign_remaining_homes(&mut homes, load);
    homes.into_iter().flatten().map(|rank| members[rank]).collect()
}

/// Returns whether an item has no preferred server, no remembered home and no constraints.
/// `placing` has the constraints, such as the allowed `servers` and the items to stay `apart` from.
pub(crate) const fn is_unconstrained(item: &Item) -> bool {
    item.prefer.is_none() && item.home.is_none() && item.placing.is_none()
}

/// Returns the rank of the server that an item prefers, or else of its home in the catalog.
fn configured_home_rank(item: &Item, ranks: &[Option<usize>]) -> Option<usize> {
    let rank_of = |server: usize| ranks.get(server).copied().flatten();
    item.prefer.and_then(rank_of).or_else(|| item.home.filter(|home| item.may_be_on(*home)).and_then(rank_of))
}

/// Gives each item with constraints the least loaded home that it may have, if possible apart from
/// the items that it conflicts with. `homes` and `load` are in ranks.
fn assign_constrained_homes(
    items: &[Item],
    members: &[usize],
    homes: &mut [Option<usize>],
    load: &mut [usize],
) {
    let anti_affinity = AntiAffinity::new(items);
    for (at, item) in items.iter().enumerate() {
        if item.placing.is_none() || homes[at].is_some() {
            continue;
        }

        homes[at] = (0..members.len()).filter(|rank| item.may_be_on(members[*rank])).min_by_key(|rank| {
            let has_conflict =
                anti_affinity.conflicts_of(at).iter().any(|other| homes[*other] == Some(*rank));
            (has_conflict, load[*rank], *rank)
        });
        if let Some(rank) = homes[at] {
            load[rank] += 1;
        }
    }
}

/// Gives each item that still has no home the least loaded one.
fn assign_remaining_homes(homes: &mut [Option<usize>], load: Vec<usize>) {
    let mut by_load: BinaryHeap<_> =
        load.into_iter().enumerate().map(|(rank, count)| Reverse((count, rank))).collect();
    for home in homes.iter_mut().filter(|home| home.is_none()) {
        let Some(mut least_loaded) = by_load.peek_mut() else { break };
        let Reverse((count, rank)) = &mut *least_loaded;
        *count += 1;
        *home = Some(*rank);
    }
}

/// Returns the server with the most items, if `spread_systems` would give it fewer.
#[must_use]
pub fn overloaded_server(config: &Config) -> Option<usize> {
    let (server, load) = busiest_home(config)?;

    let mut spread_config = config.clone();
    spread_config.rules.spread_systems = true;
    let (_, spread_load) = busiest_home(&spread_config)?;
    (spread_load < load).then_some(server)
}

/// Returns the first server that is home to the most items, and their number.
fn busiest_home(config: &Config) -> Option<(usize, usize)> {
    let mut loads = vec![0usize; config.servers.len()];
    for home in (0..config.systems.len()).flat_map(|system| homes(config, system)) {
        loads[home] += 1;
    }
    loads.into_iter().enumerate().max_by_key(|(server, load)| (*load, Reverse(*server)))
}
