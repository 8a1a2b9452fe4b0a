//! The result of placement for one system. Nearly all items are at home nearly all the time, so
//! only the others are listed. That makes a placement as cheap to compute, to keep and to compare
//! as there are items away from home.

use smallvec::smallvec;

use super::{HolderList, Holders, Homes};
use crate::config::ItemChanges;

/// The servers to which the items of a system are assigned.
#[derive(Clone, Debug, Default)]
pub(crate) struct Placement {
    homes: Homes,
    /// The items that are not exactly at their home, ascending, each with its servers.
    away: Vec<(usize, HolderList)>,
}

impl Placement {
    /// Returns the placement in which the `listed` items, which are in ascending order, have these
    /// servers. All others are at home.
    pub(super) fn new(homes: Homes, listed: impl IntoIterator<Item = (usize, HolderList)>) -> Self {
        let away =
            listed.into_iter().filter(|(item, holders)| homes.as_holders(*item) != &holders[..]).collect();
        Self { homes, away }
    }

    /// Returns the placement that assigns no item to any server.
    pub(crate) fn nowhere(homes: Homes) -> Self {
        let items = 0..homes.item_count();
        Self::new(homes, items.map(|item| (item, smallvec![])))
    }

    pub(crate) const fn homes(&self) -> &Homes {
        &self.homes
    }

    pub(crate) fn holders(&self, item: usize) -> &[usize] {
        match self.away.binary_search_by_key(&item, |(item, _)| *item) {
            Ok(found) => &self.away[found].1,
            Err(_) => self.homes.as_holders(item),
        }
    }

    /// Returns the items that are not exactly at their home, ascending.
    pub(crate) fn away_items(&self) -> impl Iterator<Item = usize> {
        self.away.iter().map(|(item, _)| *item)
    }

    /// Returns the items that are assigned to a server. That takes a pass over all items.
    pub(crate) fn items_of(&self, server: usize) -> impl Iterator<Item = usize> {
        let at_home = self.homes.items_of(move |home| home == server);
        let guests = self.away_items().filter(move |item| self.homes.of(*item) != Some(server));
        at_home.into_iter().chain(guests).filter(move |item| self.holders(*item).contains(&server))
    }

    /// Returns the items that have other servers than in `before`, which has the same homes.
    pub(crate) fn changes_since(&self, before: &Self) -> Vec<usize> {
        let mut items = sorted_items(self.away_items().chain(before.away_items()));
        items.retain(|item| self.holders(*item) != before.holders(*item));
        items
    }

    /// Returns the same assignment under a new config, which has these `homes`. A new item is
    /// assigned to no server. `new_server` is none if all servers keep their positions.
    pub(crate) fn carried_over(
        &self,
        homes: Homes,
        changes: &ItemChanges,
        new_server: Option<impl Fn(usize) -> Option<usize>>,
    ) -> Self {
        // Any other item was at its stored home, and still is.
        let may_differ = match (self.homes.unstored_items(), homes.unstored_items(), &new_server) {
            (Some(before), Some(after), None) => {
                let followed = before.chain(self.away_items()).filter_map(|item| changes.new_position(item));
                sorted_items(followed.chain(after).chain(changes.touched()))
            }
            _ => (0..homes.item_count()).collect(),
        };

        let old_positions = changes.old_positions();
        let listed = may_differ.into_iter().map(|item| {
            let holders = old_positions(item).map_or(&[][..], |before| self.holders(before)).iter();
            let follow = |server: &usize| new_server.as_ref().map_or(Some(*server), |map| map(*server));
            (item, holders.filter_map(follow).collect())
        });
        Self::new(homes, listed)
    }

    /// Returns the holders of each item.
    pub(crate) fn to_vec(&self) -> Vec<Holders> {
        (0..self.homes.item_count()).map(|item| self.holders(item).to_vec()).collect()
    }
}

/// Returns positions in ascending order, each once.
pub(super) fn sorted_items(items: impl Iterator<Item = usize>) -> Vec<usize> {
    let mut items: Vec<_> = items.collect();
    items.sort();
    items.dedup();
    items
}
