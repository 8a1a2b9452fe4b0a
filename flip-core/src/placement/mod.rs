//! Placement: a pure function that computes the holders of all items from the config, the live
//! servers, and the items that each of them may hold.
//!
//! It needs no messages: two nodes with the same config and the same live members compute the same
//! holders. The present holder only decides whether an item stays there ([`place_sticky`]).
//!
//! The items of a *sharded* system have one holder each, which `assign_items` finds in three steps:
//!
//! 1. `Homes` gives each item a home, from the config alone.
//! 2. Each item goes to its first eligible preferred server: its stay in the catalog, its home, or
//!    a further server that it names.
//! 3. The remaining items, the *orphans*, go to the eligible servers with the fewest items.
//!
//! An item of a *replicated* system is on every eligible server. `eligible` decides which servers
//! are eligible, and `node::items::assignment` calls all this whenever the cluster changes.
//!
//! A node runs these steps only for the items that might be away from home (`Task::examined`). A
//! plan runs them for all items, and the simulator compares the two.

mod anti_affinity;
pub(crate) mod check_results;
pub(crate) mod eligible;
pub(crate) mod fitness_report;
mod home_assignment;
mod least_loaded;
mod placed;
pub mod plan;
mod sticky;

use smallvec::{SmallVec, smallvec};

use self::anti_affinity::AntiAffinity;
pub use self::home_assignment::overloaded_server;
use self::least_loaded::ServersByLoad;
use crate::base::id::ItemRef;
use crate::base::member_stage::MemberStage;
use crate::config::{Check, Config, Item, ItemProperty, SystemKind};
pub(crate) use crate::placement::anti_affinity::conflicts_of;
pub(crate) use crate::placement::home_assignment::{Homes, is_unconstrained};
pub(crate) use crate::placement::placed::Placement;

/// Positions of the servers that hold an item: one for a sharded item, any number for a replicated
/// one, none if no server may hold it.
pub type Holders = Vec<usize>;

/// [`Holders`] that need no allocation for a sharded item.
pub(crate) type HolderList = SmallVec<[usize; 1]>;

/// The items of one system that are to be placed.
struct Task<'a> {
    config: &'a Config,
    system: usize,
    /// The servers of the system. It may lack those that are eligible for nothing.
    members: &'a [usize],
    /// Returns the stage of a server, which matters only for orphans.
    stage: &'a dyn Fn(usize) -> MemberStage,
    homes: Homes,
    /// The items to place, ascending. All others are known to be at home, and count only for the
    /// loads. If any item has constraints, these are all items.
    examined: Vec<usize>,
}

impl<'a> Task<'a> {
    fn for_all_items(config: &'a Config, system: usize, members: &'a [usize], homes: Homes) -> Self {
        // A retired item is placed nowhere.
        let examined = (0..config.systems[system].items.named_len()).collect();
        Self { config, system, members, stage: &|_| MemberStage::Established, homes, examined }
    }

    /// Returns for each server the number of items that are at home there, and are not examined.
    fn base_loads(&self) -> Vec<usize> {
        let mut loads = self.homes.loads().to_vec();
        for home in self.examined.iter().filter_map(|item| self.homes.of(*item)) {
            loads[home] -= 1;
        }
        loads
    }

    /// Returns the result. `placed` has the holders of each examined item.
    fn into_placement(self, placed: Vec<HolderList>) -> Placement {
        Placement::new(self.homes, self.examined.into_iter().zip(placed))
    }
}

/// The servers for the examined items of a [`Task`].
struct Assignment {
    /// The holders of each examined item.
    placed: Vec<HolderList>,
    /// The items that none of their preferred servers may hold, as indices into `placed`,
    /// ascending. They go to the least loaded server.
    orphans: Vec<usize>,
}

/// Places the examined items. `eligible(server, item)` tells whether a server may hold an item now.
fn assign_items(task: &Task<'_>, eligible: impl Fn(usize, usize) -> bool) -> Assignment {
    let Task { config, system, members, stage, ref homes, ref examined } = *task;
    let spec = &config.systems[system];
    let may_hold = |server: usize, item: usize| spec.items[item].may_be_on(server) && eligible(server, item);

    if spec.kind == SystemKind::Replicate {
        let holders = |item: &usize| members.iter().copied().filter(|it| may_hold(*it, *item)).collect();
        return Assignment { placed: examined.iter().map(holders).collect(), orphans: Vec::new() };
    }

    // Each item goes to its first preferred server that may hold it.
    let mut load = task.base_loads();
    let mut placed = vec![HolderList::new(); examined.len()];
    let anti_affinity = AntiAffinity::new(&spec.items);
    for (index, &item) in examined.iter().enumerate() {
        let Some(home) = homes.of(item) else { continue };
        let found = preferred_servers(config, ItemRef { system, item }, home)
            .find(|server| may_hold(*server, item) && anti_affinity.allows(&placed, item, *server));
        if let Some(server) = found {
            load[server] += 1;
            placed[index] = smallvec![server];
        }
    }

    let orphans: Vec<_> = (0..placed.len()).filter(|index| placed[*index].is_empty()).collect();
    if orphans.is_empty() {
        return Assignment { placed, orphans };
    }

    // The items that are left go to the least loaded servers.
    let mut servers_by_load = ServersByLoad::new(config, members, &load, stage);
    for &index in &orphans {
        let item = examined[index];
        let id = spec.items[item].id;
        // The predicate runs for many servers, so items without constraints get the cheaper one.
        let found = if spec.items[item].placing.is_none() && anti_affinity.conflicts_of(item).is_empty() {
            servers_by_load.assign_least_loaded(id, |server| eligible(server, item))
        } else {
            servers_by_load.assign_least_loaded(id, |server| {
                may_hold(server, item) && anti_affinity.allows(&placed, item, server)
            })
        };
        placed[index].extend(found);
    }
    Assignment { placed, orphans }
}

/// Returns the servers that an item tries in this order: the one where it stays, its home, and
/// those that it names after its home.
fn preferred_servers(config: &Config, at: ItemRef, home: usize) -> impl Iterator<Item = usize> {
    let item = config.item_at(at);
    let is_member = move |server: &usize| config.takes_part(*server, at.system);
    let next = item.placing.iter().flat_map(|placing| &placing.next).copied();
    item.stay.into_iter().filter(is_member).chain([home]).chain(next.filter(is_member))
}

/// Returns the servers of a system by priority, then by listed order. Homes are assigned in this
/// order.
#[must_use]
pub fn members(config: &Config, system: usize) -> Vec<usize> {
    let mut members: Vec<_> =
        (0..config.servers.len()).filter(|server| config.takes_part(*server, system)).collect();
    members.sort_by_key(|index| (config.servers[*index].priority, *index));
    members
}

impl Config {
    /// Returns all items, in listed order.
    pub(crate) fn item_refs(&self) -> impl Iterator<Item = ItemRef> {
        let systems = self.systems.iter().enumerate();
        systems.flat_map(|(system, spec)| (0..spec.items.len()).map(move |item| ItemRef { system, item }))
    }

    pub(crate) fn item_at(&self, at: ItemRef) -> &Item {
        &self.systems[at.system].items[at.item]
    }

    /// Returns the checks on which an item depends: those of its system, then its own.
    pub(crate) fn item_checks(&self, at: ItemRef) -> impl Iterator<Item = &Check> {
        self.systems[at.system].checks.iter().chain(&self.item_at(at).checks)
    }

    /// Returns the servers on which the config allows an item, in listed order.
    pub(crate) fn allowed_servers(&self, at: ItemRef) -> impl Iterator<Item = usize> {
        (0..self.servers.len()).filter(move |server| self.may_hold(*server, at))
    }

    /// Returns whether the config allows an item on a server.
    pub(crate) fn may_hold(&self, server: usize, at: ItemRef) -> bool {
        self.takes_part(server, at.system) && self.item_at(at).may_be_on(server)
    }

    /// Returns the items that no server may hold.
    pub(crate) fn unplaceable_items(&self) -> impl Iterator<Item = ItemRef> {
        self.systems.iter().enumerate().flat_map(move |(system, spec)| {
            // Without constraints, an item has a server unless its whole system has none.
            let has_members = (0..self.servers.len()).any(|server| self.takes_part(server, system));
            let is_in_doubt = !has_members || spec.items.has_any(ItemProperty::Constrained);
            let items =
                (0..if is_in_doubt { spec.items.len() } else { 0 }).map(move |item| ItemRef { system, item });
            items.filter(|at| self.is_unplaceable(*at))
        })
    }

    /// Returns whether no server may hold an item.
    pub(crate) fn is_unplaceable(&self, at: ItemRef) -> bool {
        !self.item_at(at).retired && self.allowed_servers(at).next().is_none()
    }

    /// Returns whether flip has to serve an item now. It does not if the item is in a trial, was
    /// removed, is stopped, or is allowed on no server.
    pub(crate) fn needs_holder(&self, at: ItemRef) -> bool {
        !(self.systems[at.system].trial || self.item_at(at).retired || self.is_unplaceable(at))
    }

    /// Returns the items that have a property, in listed order.
    pub(crate) fn items_with(&self, property: ItemProperty) -> impl Iterator<Item = ItemRef> {
        let systems = self.systems.iter().enumerate();
        systems.flat_map(move |(system, spec)| {
            spec.items.with(property).map(move |(item, _)| ItemRef { system, item })
        })
    }

    /// Returns the items that have health checks, of their own or of their system, in listed order.
    pub(crate) fn checked_items(&self) -> impl Iterator<Item = ItemRef> {
        let systems = self.systems.iter().enumerate().filter(|(_, spec)| spec.has_checks());
        let items = systems
            .flat_map(|(system, spec)| (0..spec.items.len()).map(move |item| ItemRef { system, item }));
        items.filter(|at| self.item_checks(*at).next().is_some())
    }

    /// Returns the position of a server, or an error for the operator.
    pub(crate) fn server_called(&self, id: &str) -> Result<usize, String> {
        self.servers.iter().position(|server| server.id == id).ok_or_else(|| {
            let known: Vec<_> = self.servers.iter().map(|server| server.id.as_str()).collect();
            format!("there is no server {id}; known servers: {}", known.join(", "))
        })
    }
}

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
    let (members, homes) = (members(config, system), Homes::new(config, system));
    let task = Task::for_all_items(config, system, &members, homes);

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
    let (members, homes) = (members(config, system), Homes::new(config, system));
    let task = Task::for_all_items(config, system, &members, homes);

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
    Homes::new(config, system).to_vec()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::PlacementConstraints;
    use crate::testing;

    /// Returns the config of a cluster with that many nodes and items.
    fn cluster(nodes: usize, items: usize) -> Config {
        let ids = &"abcdefghi"[..nodes];
        let mut config = testing::config(ids, "a");
        config.systems[0].items = testing::items(items);
        config
    }

    /// The permutation test of the original: for every set of live nodes, with up to nine nodes and
    /// nine items, each item has exactly one holder, loads differ by at most one, and no item moves
    /// away from a live home.
    #[test]
    fn every_set_of_live_nodes() {
        for nodes in 1..=9 {
            for items in 0..=9 {
                let config = cluster(nodes, items);
                let homes = homes(&config, 0);
                for up in 0..1u32 << nodes {
                    let is_up = |server: usize| up & (1 << server) != 0;
                    let placed = place(&config, 0, |server, _| is_up(server));
                    assert_eq!(placed.len(), items);
                    let mut load = vec![0; nodes];
                    for (item, holders) in placed.iter().enumerate() {
                        if up == 0 {
                            assert!(holders.is_empty());
                            continue;
                        }
                        assert_eq!(holders.len(), 1, "nodes {nodes} items {items} up {up:b} item {item}");
                        assert!(is_up(holders[0]));
                        if is_up(homes[item]) {
                            assert_eq!(holders[0], homes[item], "an item of a live home moved");
                        }
                        load[holders[0]] += 1;
                    }
                    let live: Vec<_> = (0..nodes).filter(|n| is_up(*n)).map(|n| load[n]).collect();
                    if let (Some(most), Some(fewest)) = (live.iter().max(), live.iter().min()) {
                        assert!(most - fewest <= 1, "nodes {nodes} items {items} up {up:b}: {live:?}");
                    }
                }
            }
        }
    }

    /// If one more node fails, only its items move.
    #[test]
    fn survivors_lose_nothing() {
        let config = cluster(5, 9);
        for up in 1..1u32 << 5 {
            let before = place(&config, 0, |server, _| up & (1 << server) != 0);
            for lost in (0..5).filter(|n| up & (1 << n) != 0) {
                let after = place(&config, 0, |server, _| up & !(1 << lost) & (1 << server) != 0);
                if up.count_ones() > 1 {
                    for item in 0..9 {
                        let home = homes(&config, 0)[item];
                        if before[item] != vec![lost] && before[item] == vec![home] {
                            assert_eq!(before[item], after[item], "up {up:b} lost {lost} item {item}");
                        }
                    }
                }
            }
        }
    }

    /// For every choice of preferred homes for up to four items on three servers, each item is at
    /// home on the server that it prefers. The others are assigned in listed order, as evenly as
    /// that allows.
    #[test]
    fn preferred_homes_are_kept_and_the_rest_is_assigned_evenly() {
        for items in 0..=4usize {
            for choice in 0..4usize.pow(items as u32) {
                let mut config = cluster(3, items);
                let preference =
                    |item: usize| Some(choice / 4usize.pow(item as u32) % 4).filter(|home| *home < 3);
                for item in 0..items {
                    config.systems[0].items.edit(item).prefer = preference(item);
                }
                let homes = homes(&config, 0);
                assert_eq!(homes.len(), items);
                let mut preferred = [0; 3];
                for (item, home) in homes.iter().enumerate() {
                    assert!(
                        preference(item).is_none_or(|preference| preference == *home),
                        "{choice:b} {item}"
                    );
                    preferred[*home] += usize::from(preference(item).is_some());
                }
                let load = |server: usize| homes.iter().filter(|home| **home == server).count();
                for (full, spare) in (0..3).flat_map(|a| (0..3).map(move |b| (a, b))) {
                    // A server gets other items than those that prefer it only while no server has
                    // fewer.
                    assert!(
                        load(full) == preferred[full] || load(full) <= load(spare) + 1,
                        "{choice:b}: {homes:?}"
                    );
                }
                let placed = place(&config, 0, |_, _| true);
                assert_eq!(placed, homes.iter().map(|home| vec![*home]).collect::<Vec<_>>());
            }
        }
    }

    fn limit(config: &mut Config, item: usize, placing: PlacementConstraints) {
        config.systems[0].items.edit(item).placing = Some(Arc::new(placing));
    }

    /// For every set of live servers and all constraints of three items on three servers: an item
    /// is only on servers that may hold it, items that are apart never meet, and the others are
    /// always somewhere if they can be.
    #[test]
    fn constraints_hold_for_every_set_of_live_servers() {
        for choice in 0..8usize.pow(3) * 4 {
            let mut config = cluster(3, 4);
            let masks = [choice / 4 % 8, choice / 32 % 8, choice / 256];
            let ids: Vec<_> = config.systems[0].items.iter().map(|item| item.id).collect();
            for (item, mask) in masks.into_iter().enumerate() {
                let servers = (0..3).filter(|server| mask & (1 << server) != 0).collect();
                // The first item is apart from the next ones, or from none.
                let apart = if item == 0 { ids[1..=choice % 4 % 3].to_vec() } else { Vec::new() };
                limit(
                    &mut config,
                    item,
                    PlacementConstraints { servers: Some(servers), next: Vec::new(), apart },
                );
            }
            let homes = homes(&config, 0);
            assert_eq!(homes.len(), if masks.contains(&0) { homes.len() } else { 4 });
            for up in 0..8usize {
                let placed = place(&config, 0, |server, _| up & (1 << server) != 0);
                for (item, mask) in masks.into_iter().chain([7]).enumerate() {
                    let apart: Vec<_> = conflicts_of(&config.systems[0].items, item);
                    let may = mask & up;
                    let case = format!("{masks:?} up {up:b} item {item} apart {apart:?}: {placed:?}");
                    assert!(placed[item].iter().all(|server| may & (1 << server) != 0), "{case}");
                    assert!(
                        apart.iter().all(|other| placed[*other].is_empty() || placed[*other] != placed[item]),
                        "{case}"
                    );
                    assert_eq!(
                        placed[item].len(),
                        usize::from(may != 0).min(if apart.is_empty() { 1 } else { placed[item].len() }),
                        "{case}"
                    );
                }
            }
        }
    }

    /// With `"prefer": ["c", "a"]`, an item is on c, else on a, and else where there is room.
    #[test]
    fn an_item_follows_the_order_of_its_servers() {
        let mut config = cluster(4, 3);
        config.systems[0].items.edit(1).prefer = Some(2);
        limit(&mut config, 1, PlacementConstraints { next: vec![0], ..PlacementConstraints::default() });
        let on = |up: &[usize]| place(&config, 0, |server, _| up.contains(&server))[1].clone();
        assert_eq!(
            [on(&[0, 1, 2, 3]), on(&[0, 1, 3]), on(&[1]), on(&[])],
            [vec![2], vec![0], vec![1], vec![]]
        );
    }

    /// An example from vippy: one of four groups prefers the second server.
    #[test]
    fn one_preferred_home_of_four() {
        let mut config = cluster(2, 4);
        config.systems[0].items.edit(0).prefer = Some(1);
        assert_eq!(homes(&config, 0), [1, 0, 0, 1]);
        assert_eq!(place(&config, 0, |server, _| server == 0), vec![vec![0]; 4]);
        // A server that takes no part in the system is no item's home.
        config.servers[1].systems.clear();
        assert_eq!(homes(&config, 0), [0; 4]);
    }

    /// The example from the original's README: flip1 has priority 1, flip none, and flip2 is an
    /// arbiter.
    #[test]
    fn the_original_example() {
        let mut config = testing::config("abc", "a");
        config.servers[1].priority = 1;
        config.servers[2].systems.clear();
        config.systems[0].items = testing::items(2);
        assert_eq!(place(&config, 0, |_, _| true), [vec![1], vec![0]]);
        assert_eq!(place(&config, 0, |server, _| server != 1), [vec![0], vec![0]]);
        assert_eq!(place(&config, 0, |server, _| server == 2), vec![Vec::<usize>::new(); 2]);
    }

    #[test]
    fn replicated_items_are_everywhere() {
        let mut config = cluster(3, 2);
        config.systems[0].kind = SystemKind::Replicate;
        assert_eq!(place(&config, 0, |server, item| (server, item) != (1, 0)), [vec![0, 2], vec![0, 1, 2]]);
    }
}
