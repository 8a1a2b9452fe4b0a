//! Gives each item its *home*: the server that holds it while all servers are up. Homes follow from
//! the config alone, so all servers compute the same. The entry is `Homes::new`.
//!
//! The catalog may have remembered a home for an item. Servers and items are given by their
//! positions in the config.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::slice;
use std::sync::Arc;

use super::anti_affinity::AntiAffinity;
use super::members;
use crate::config::{Config, Item, ItemList, ItemProperty, SystemKind};

/// The homes of one system's items, by the rules of [`homes`](super::homes). Stored homes are read
/// from the items, so only the others cost time and memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Homes {
    items: ItemList,
    rule: HomeRule,
    /// By server, the number of items whose home it is.
    loads: Arc<[usize]>,
}

#[derive(Clone, Debug, Default)]
enum HomeRule {
    /// The system has no servers, or is replicated.
    #[default]
    None,
    /// No item has a preference, so they go to these servers in turn.
    RoundRobin(Arc<[usize]>),
    /// Each item is at its stored home, except for these, which are in ascending order.
    StoredExcept(Arc<[(usize, usize)]>),
}

impl Homes {
    /// With `spread_systems`, this computes the homes of all earlier systems too. So do not call it
    /// for each system, but [`Self::of_all`].
    pub(crate) fn new(config: &Config, system: usize) -> Self {
        if config.rules.spread_systems {
            return Self::of_all(config).nth(system).unwrap_or_default();
        }
        Self::over(config, system, members(config, system))
    }

    /// Returns the homes of each system.
    pub(crate) fn of_all(config: &Config) -> impl Iterator<Item = Self> {
        let mut loads = vec![0; config.servers.len()];
        (0..config.systems.len()).map(move |system| {
            let homes = Self::after(config, system, &loads);
            homes.add_loads_to(&mut loads);
            homes
        })
    }

    /// Returns the homes of a system, given each server's load from the systems before it.
    pub(crate) fn after(config: &Config, system: usize, earlier_loads: &[usize]) -> Self {
        let mut members = members(config, system);
        if config.rules.spread_systems {
            members.sort_by_key(|member| earlier_loads[*member]);
        }
        Self::over(config, system, members)
    }

    /// Returns the homes of a system whose items are assigned to `members` in this order.
    fn over(config: &Config, system: usize, members: Vec<usize>) -> Self {
        let spec = &config.systems[system];
        let items = spec.items.clone();
        let mut loads = vec![0; config.servers.len()];

        let rule = if members.is_empty() || spec.kind == SystemKind::Replicate {
            HomeRule::None
        } else if !items.has_any(ItemProperty::Constrained) && !items.has_any(ItemProperty::Homed) {
            for (rank, member) in members.iter().enumerate() {
                loads[*member] = items.named_len().saturating_sub(rank).div_ceil(members.len());
            }
            HomeRule::RoundRobin(members.into())
        } else {
            let (computed, by_rank) = compute_homes(&items, &members, config.servers.len());
            for (member, load) in members.iter().zip(by_rank) {
                loads[*member] = load;
            }
            HomeRule::StoredExcept(computed.into())
        };
        Self { items, rule, loads: loads.into() }
    }

    /// Returns the number of items, with the retired ones.
    pub(crate) fn item_count(&self) -> usize {
        self.items.len()
    }

    /// Returns the home of an item.
    pub(crate) fn of(&self, item: usize) -> Option<usize> {
        self.as_holders(item).first().copied()
    }

    /// Returns the holders of an item that is at home.
    pub(super) fn as_holders(&self, item: usize) -> &[usize] {
        if item >= self.items.named_len() {
            return &[];
        }

        match &self.rule {
            HomeRule::None => &[],
            HomeRule::RoundRobin(members) => slice::from_ref(&members[item % members.len()]),
            HomeRule::StoredExcept(computed) => match computed.binary_search_by_key(&item, |(item, _)| *item)
            {
                Ok(found) => slice::from_ref(&computed[found].1),
                Err(_) => self.items[item].home.as_slice(),
            },
        }
    }

    /// Returns for each server the number of items whose home it is.
    pub(crate) fn loads(&self) -> &[usize] {
        &self.loads
    }

    pub(crate) fn add_loads_to(&self, sums: &mut [usize]) {
        for (sum, load) in sums.iter_mut().zip(self.loads()) {
            *sum += load;
        }
    }

    /// Returns the items whose home is one of the servers that `is_selected` selects, ascending. If
    /// there are any, that takes a pass over the items.
    pub(crate) fn items_of(&self, is_selected: impl Fn(usize) -> bool) -> Vec<usize> {
        let loads = self.loads.iter().enumerate();
        let count =
            loads.filter(|(server, load)| **load > 0 && is_selected(*server)).map(|(_, load)| load).sum();
        (0..self.items.len()).filter(|item| self.of(*item).is_some_and(&is_selected)).take(count).collect()
    }

    /// Returns the items whose home may not be the stored one; none if no home is.
    pub(crate) fn unstored_items(&self) -> Option<impl Iterator<Item = usize> + use<'_>> {
        let HomeRule::StoredExcept(computed) = &self.rule else { return None };
        Some(computed.iter().map(|(item, _)| *item))
    }

    /// Returns the home of each item that has one.
    pub(crate) fn to_vec(&self) -> Vec<usize> {
        (0..self.items.len()).map_while(|item| self.of(item)).collect()
    }
}

/// Returns the homes that are not simply the stored ones, and the load of each of the `members`.
fn compute_homes(
    items: &ItemList,
    members: &[usize],
    server_count: usize,
) -> (Vec<(usize, usize)>, Vec<usize>) {
    // Here a server is known by its rank: its position in `members`.
    let mut load: Vec<_> = members.iter().map(|member| items.stored_load(*member)).collect();
    let are_stored_homes_valid = load.iter().sum::<usize>() == items.count_with(ItemProperty::Homed);

    let (open_items, mut homes);
    if are_stored_homes_valid && !items.has_any(ItemProperty::Constrained) {
        open_items = items.without_home();
        homes = vec![None; open_items.len()];
    } else {
        let mut ranks = vec![None; server_count];
        for (rank, member) in members.iter().enumerate() {
            ranks[*member] = Some(rank);
        }

        open_items = (0..items.named_len()).collect();
        homes = open_items.iter().map(|item| configured_home_rank(&items[*item], &ranks)).collect();
        load.fill(0);
        for rank in homes.iter().flatten() {
            load[*rank] += 1;
        }
        assign_constrained_homes(items, members, &mut homes, &mut load);
    }

    assign_remaining_homes(&mut homes, &mut load);
    let homes = homes.into_iter().flatten().map(|rank| members[rank]);
    (open_items.into_iter().zip(homes).collect(), load)
}

/// Returns whether an item has no preferred server, no remembered home and no constraints.
/// `placing` has the constraints, such as the allowed `servers` and the items to stay `apart` from.
pub(crate) fn is_unconstrained(item: &Item) -> bool {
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
    items: &ItemList,
    members: &[usize],
    homes: &mut [Option<usize>],
    load: &mut [usize],
) {
    let anti_affinity = AntiAffinity::new(items);
    for (at, item) in items.iter().enumerate().take(homes.len()) {
        if item.placing.is_none() || homes[at].is_some() {
            continue;
        }

        homes[at] = (0..members.len()).filter(|rank| item.may_be_on(members[*rank])).min_by_key(|rank| {
            let has_conflict =
                anti_affinity.conflicts_of(at).iter().any(|other| homes.get(*other) == Some(&Some(*rank)));
            (has_conflict, load[*rank], *rank)
        });
        if let Some(rank) = homes[at] {
            load[rank] += 1;
        }
    }
}

/// Gives each item that still has no home the least loaded one.
fn assign_remaining_homes(homes: &mut [Option<usize>], load: &mut [usize]) {
    let mut by_load: BinaryHeap<_> =
        load.iter().enumerate().map(|(rank, count)| Reverse((*count, rank))).collect();
    for home in homes.iter_mut().filter(|home| home.is_none()) {
        let Some(mut least_loaded) = by_load.peek_mut() else { break };
        let Reverse((count, rank)) = &mut *least_loaded;
        *count += 1;
        load[*rank] = *count;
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
    for homes in Homes::of_all(config) {
        homes.add_loads_to(&mut loads);
    }
    loads.into_iter().enumerate().max_by_key(|(server, load)| (*load, Reverse(*server)))
}
