//! The released functions of placement, which take a [`Config`]. They turn it into a model, and
//! call the rules that a node uses.

use super::{Holders, Homes, Task, assign_items, members, sticky};
use crate::config::{Config, Item, ItemList, Model};

/// Places all items of `system`. `eligible(server, item)` tells whether a server may hold an item
/// now.
///
/// An item goes to the first eligible server among its stay (`failback`), its home, and the servers
/// that it names after its home. The other items go, in listed order, to the eligible server with
/// the fewest items. Ties are decided by priority, then by rendezvous hash. Two items that are to
/// be `apart` are never on one server, even if one of them is then nowhere.
///
/// So if a server fails, only its items move, and when it returns, only its items come back. Loads
/// differ by at most one if all items may be everywhere.
#[must_use]
pub fn place(config: &Config, system: usize, eligible: impl Fn(usize, usize) -> bool) -> Vec<Holders> {
    let model = Model::from(config);
    let (members, homes) = (members(config, system), Homes::new(&model, system));
    let task = Task::for_all_items(&model, system, &members, homes);

    let placed = assign_items(&task, eligible).placed;
    task.into_placement(placed).to_vec()
}

/// Places all items of a system as [`place`] does, but leaves an item that is not at home with its
/// holder. If a load then differs from the even share by more than one, items move to their plain
/// placement, one after the other. `holds(server, item)` returns whether a server has an item or is
/// about to.
#[must_use]
pub fn place_sticky(
    config: &Config,
    system: usize,
    eligible: impl Fn(usize, usize) -> bool,
    holds: impl Fn(usize, usize) -> bool,
) -> Vec<Holders> {
    let model = Model::from(config);
    let (members, homes) = (members(config, system), Homes::new(&model, system));
    let task = Task::for_all_items(&model, system, &members, homes);

    let holders = |item| members.iter().copied().filter(|server| holds(*server, item)).collect();
    let placed = sticky::assign_sticky(&task, eligible, holders);
    task.into_placement(placed).to_vec()
}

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
    Homes::new(&config.into(), system).to_vec()
}

/// Returns the server with the most items, if `spread_systems` would give it fewer.
#[must_use]
pub fn overloaded_server(config: &Config) -> Option<usize> {
    super::home_assignment::overloaded_server(&config.into())
}

/// Returns the positions of the items that are never on one server with this one.
#[must_use]
pub fn apart_from(items: &[Item], item: usize) -> Vec<usize> {
    let items: ItemList = items.iter().cloned().map(Into::into).collect();
    super::conflicts_of(&items, item)
}
