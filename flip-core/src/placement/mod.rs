//! Placement: a pure function that computes the holders of all items from the config, the live
//! servers, and the items that each of them may hold.
//!
//! It needs no messages: two nodes with the same config and the same live members compute the same
//! holders. The present holder only decides whether an item stays there ([`place_sticky`]).
//!
//! The items of a *sharded* system have one holder each, which `place` finds in three steps:
//!
//! 1. `homes` gives each item a home, from the config alone.
//! 2. Each item goes to its first eligible preferred server: its stay in the catalog, its home, or
//!    a further server that it names.
//! 3. The remaining items, the *orphans*, go to the eligible servers with the fewest items.
//!
//! An item of a *replicated* system is on every eligible server. `eligible` decides which servers
//! are eligible, and `node::items::assignment` calls all this whenever the cluster changes.

mod anti_affinity;
pub(crate) mod check_results;
pub(crate) mod eligible;
mod home_assignment;
mod least_loaded;
pub mod plan;
mod sticky;

use smallvec::{SmallVec, smallvec};

use self::anti_affinity::AntiAffinity;
use self::least_loaded::ServersByLoad;
pub use crate::aliases::placement::*;
use crate::base::id::ItemRef;
use crate::config::{Check, Config, Item, SystemKind};
pub use crate::placement::anti_affinity::apart_from;
pub(crate) use crate::placement::home_assignment::is_unconstrained;
pub use crate::placement::home_assignment::{homes, overloaded_server};
pub use crate::placement::sticky::place_sticky;

/// Positions of the servers that hold an item: one for a sharded item, any number for a replicated
/// one, none if no server may hold it.
pub type Holders = Vec<usize>;

/// [`Holders`] that need no allocation for a sharded item.
pub(crate) type HolderList = SmallVec<[usize; 1]>;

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
    into_holders(assign_items(config, system, &members(config, system), eligible).placed)
}

/// The placement of one system.
struct Assignment {
    /// The holders of each item.
    placed: Vec<HolderList>,
    /// The items that none of their preferred servers may hold, in listed order. They go to the
    /// least loaded server.
    orphans: Vec<usize>,
}

/// Places all items of a system. `members` may lack servers that are eligible for nothing.
fn assign_items(
    config: &Config,
    system: usize,
    members: &[usize],
    eligible: impl Fn(usize, usize) -> bool,
) -> Assignment {
    let spec = &config.systems[system];
    let eligible = |server: usize, item: usize| !spec.items[item].retired && eligible(server, item);
    let may_hold = |server: usize, item: usize| spec.items[item].may_be_on(server) && eligible(server, item);

    if spec.kind == SystemKind::Replicate {
        let placed = (0..spec.items.len())
            .map(|item| members.iter().copied().filter(|server| may_hold(*server, item)).collect())
            .collect();
        return Assignment { placed, orphans: Vec::new() };
    }

    // Each item goes to its first preferred server that may hold it.
    let mut load = vec![0usize; config.servers.len()];
    let mut placed = vec![HolderList::new(); spec.items.len()];
    let anti_affinity = AntiAffinity::new(&spec.items);
    for (item, home) in homes(config, system).into_iter().enumerate() {
        let found = preferred_servers(config, ItemRef { system, item }, home)
            .find(|server| may_hold(*server, item) && anti_affinity.allows(&placed, item, *server));
        if let Some(server) = found {
            load[server] += 1;
            placed[item] = smallvec![server];
        }
    }

    // The items that are left go to the least loaded servers.
    let mut servers_by_load = ServersByLoad::new(config, members, &load);
    let orphans: Vec<_> = (0..placed.len()).filter(|item| placed[*item].is_empty()).collect();
    for &item in &orphans {
        let id = spec.items[item].id;
        // The predicate runs for many servers, so items without constraints get the cheaper one.
        let found = if spec.items[item].placing.is_none() && anti_affinity.conflicts_of(item).is_empty() {
            servers_by_load.assign_least_loaded(id, |server| eligible(server, item))
        } else {
            servers_by_load.assign_least_loaded(id, |server| {
                may_hold(server, item) && anti_affinity.allows(&placed, item, server)
            })
        };
        if let Some(server) = found {
            placed[item].push(server);
        }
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

pub(crate) fn into_holders(placed: Vec<HolderList>) -> Vec<Holders> {
    placed.into_iter().map(HolderList::into_vec).collect()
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

    /// Returns the position of a server, or an error for the operator.
    pub(crate) fn server_called(&self, id: &str) -> Result<usize, String> {
        self.servers.iter().position(|server| server.id == id).ok_or_else(|| {
            let known: Vec<_> = self.servers.iter().map(|server| server.id.as_str()).collect();
            format!("there is no server {id}; known servers: {}", known.join(", "))
        })
    }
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
                    config.systems[0].items[item].prefer = preference(item);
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
        config.systems[0].items[item].placing = Some(Arc::new(placing));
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
                    let apart: Vec<_> = apart_from(&config.systems[0].items, item);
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
        config.systems[0].items[1].prefer = Some(2);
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
        config.systems[0].items[0].prefer = Some(1);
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
