//! Maps positions in one config to positions in the next. A node refers to servers, systems and
//! items by their index in the config, so it must reindex its state when the config changes.
//! `node::replica::adoption` then builds an `IndexMap`, and passes it to each part of the node.
//!
//! ```text
//! old servers [a, b, c], new servers [a, c, d]:   0 -> Some(0)   1 -> None   2 -> Some(1)
//! ```
//!
//! A server's short id can change too. If two servers have the same hash, the later server in the
//! list gets another short id, so the result depends on the list.
//!
//! By convention, the `reindex` function of each part destructures its type and names every field,
//! also those without a position. So a new field does not compile before somebody has decided how
//! to reindex it.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::id::{ItemRef, ShortId};
use crate::base::sorted_map::SortedMap;
use crate::config::{Config, ItemChanges, ItemList};

/// The new position for each old one; none if the new config does not have it.
#[derive(Debug)]
pub struct IndexMap {
    servers: Vec<Option<usize>>,
    systems: Vec<Option<usize>>,
    /// For each new system, its old position and the changes of its items.
    origins: Vec<(Option<usize>, ItemChanges)>,
    /// The old positions of the items that the new config does not have.
    removed_items: Vec<ItemRef>,
    keeps_items: bool,
    keeps_servers: bool,
    /// The new short id for each old one that changes.
    new_short_ids: BTreeMap<ShortId, ShortId>,
    /// The short ids of dropped servers that belong to other servers in the new config.
    reused_short_ids: BTreeSet<ShortId>,
    /// The new positions of the servers whose old short id belongs to another server now.
    displaced: Vec<usize>,
    /// Number of servers in the new config.
    server_count: usize,
    /// Number of servers in the new config that are not retired. The node keeps retired servers at
    /// the end of the list.
    named_server_count: usize,
}

impl IndexMap {
    /// Returns the map from `old` to `new`. Servers and items are found by their ids, and systems
    /// by their names.
    #[must_use]
    pub fn new(old: &Config, new: &Config) -> Self {
        let position_in = |config: &Config, name: &str| config.systems.iter().position(|it| it.name == name);
        let systems: Vec<_> = old.systems.iter().map(|before| position_in(new, &before.name)).collect();

        let mut origins = Vec::with_capacity(new.systems.len());
        for after in &new.systems {
            let origin = position_in(old, &after.name);
            let before = origin.map_or_else(ItemList::default, |origin| old.systems[origin].items.clone());
            origins.push((origin, before.changes_to(&after.items)));
        }

        let mut removed_items = Vec::new();
        let mut keeps_items = true;
        for (system, after) in systems.iter().enumerate() {
            let to_ref = |item| ItemRef { system, item };
            match after.map(|after| &origins[after].1) {
                Some(changes) => removed_items.extend(changes.removed().map(to_ref)),
                None => removed_items.extend((0..old.systems[system].items.len()).map(to_ref)),
            }
            keeps_items &= *after == Some(system) && origins[system].1.keeps_positions();
        }

        let servers = old.servers.positions_in(&new.servers);
        let keeps_servers = servers.iter().enumerate().all(|(before, after)| *after == Some(before));
        let mut new_short_ids = BTreeMap::new();
        let mut reused_short_ids = BTreeSet::new();
        let mut displaced = Vec::new();
        for (before, after) in old.servers.iter().zip(&servers) {
            // `after` is the server's new position; none if the new config has dropped the server.
            match *after {
                Some(at) if new.servers[at].short != before.short => {
                    new_short_ids.insert(before.short, new.servers[at].short);
                    if new.servers.with_short(before.short).is_some() {
                        displaced.push(at);
                    }
                }
                None if new.servers.with_short(before.short).is_some() => {
                    reused_short_ids.insert(before.short);
                }
                Some(_) | None => {}
            }
        }

        Self {
            servers,
            new_short_ids,
            reused_short_ids,
            displaced,
            systems,
            origins,
            removed_items,
            keeps_items,
            keeps_servers,
            server_count: new.servers.len(),
            named_server_count: new.named_servers(),
        }
    }

    /// Returns the new position of a server.
    #[must_use]
    pub fn server(&self, before: usize) -> Option<usize> {
        self.servers.get(before).copied().flatten()
    }

    /// Returns the new position of a system.
    #[must_use]
    pub fn system(&self, before: usize) -> Option<usize> {
        self.systems.get(before).copied().flatten()
    }

    /// Returns the new position of an item.
    #[must_use]
    pub fn item(&self, before: ItemRef) -> Option<ItemRef> {
        let system = self.system(before.system)?;
        Some(ItemRef { system, item: self.origins[system].1.new_position(before.item)? })
    }

    /// Returns for each new system its old position, and the changes of its items.
    pub(crate) fn origins(&self) -> impl Iterator<Item = (Option<usize>, &ItemChanges)> {
        self.origins.iter().map(|(origin, changes)| (*origin, changes))
    }

    /// Returns the old positions of the items that the new config does not have.
    pub(crate) fn removed_items(&self) -> &[ItemRef] {
        &self.removed_items
    }

    /// Returns the old and the new position of each item that has other settings or another home.
    pub(crate) fn modified_items(&self) -> impl Iterator<Item = (ItemRef, ItemRef)> {
        let kept = self.origins().enumerate().filter_map(|(after, (origin, it))| Some((origin?, after, it)));
        kept.flat_map(|(origin, system, changes)| {
            let positions = changes.modified().iter();
            positions.map(move |&(before, item)| {
                (ItemRef { system: origin, item: before }, ItemRef { system, item })
            })
        })
    }

    /// Returns the new positions of the items that were added or modified.
    pub(crate) fn touched_items(&self) -> impl Iterator<Item = ItemRef> {
        let systems = self.origins().enumerate();
        systems.flat_map(|(system, (_, changes))| changes.touched().map(move |item| ItemRef { system, item }))
    }

    /// Returns whether each old server has the same position. New ones may follow them.
    pub(crate) const fn keeps_servers(&self) -> bool {
        self.keeps_servers
    }

    /// Returns whether a short id of the old config does not stand for the same server in the new
    /// one.
    pub(crate) fn changes_short_ids(&self) -> bool {
        self.changed_short_ids().next().is_some()
    }

    /// Returns the old short ids that do not stand for the same server any more.
    pub(crate) fn changed_short_ids(&self) -> impl Iterator<Item = ShortId> {
        self.new_short_ids.keys().chain(&self.reused_short_ids).copied()
    }

    /// Returns the new positions of the servers whose old short id belongs to another server now.
    pub(crate) fn displaced_servers(&self) -> impl Iterator<Item = usize> {
        self.displaced.iter().copied()
    }

    /// Returns the new short id for an old one; none if its server was dropped and another server
    /// has that short id now. A dropped server's short id that nobody uses is returned unchanged.
    pub(crate) fn short_id(&self, before: ShortId) -> Option<ShortId> {
        if self.reused_short_ids.contains(&before) {
            return None;
        }
        Some(self.new_short_ids.get(&before).copied().unwrap_or(before))
    }

    /// Returns whether each old system and item has the same position. New ones may follow them.
    pub(crate) const fn keeps_items(&self) -> bool {
        self.keeps_items
    }

    /// Returns the number of servers in the new config.
    #[must_use]
    pub const fn servers(&self) -> usize {
        self.server_count
    }

    /// Returns the number of servers that the new config names. The others are retired.
    #[must_use]
    pub const fn named_servers(&self) -> usize {
        self.named_server_count
    }

    /// Reindexes a map whose keys are servers.
    pub fn by_server<V>(&self, table: &mut BTreeMap<usize, V>) {
        rekey(table, |server| self.server(server));
    }

    /// Like [`Self::by_server`], for the maps of this crate.
    pub(crate) fn map_of_servers<V>(&self, table: &mut SortedMap<usize, V>) {
        let is_in_range = table.keys().next_back().is_none_or(|last| *last < self.servers.len());
        if !self.keeps_servers || !is_in_range {
            table.rekey(|server| self.server(server));
        }
    }

    /// Reindexes a set of servers.
    pub fn set_of_servers(&self, set: &mut BTreeSet<usize>) {
        *set = std::mem::take(set).into_iter().filter_map(|server| self.server(server)).collect();
    }

    /// Reindexes a map whose keys are items.
    pub fn by_item<V>(&self, table: &mut BTreeMap<ItemRef, V>) {
        if !self.keeps_items {
            rekey(table, |item| self.item(item));
        }
    }

    /// Like [`Self::by_item`], for the maps of this crate.
    pub(crate) fn map_of_items<V>(&self, table: &mut SortedMap<ItemRef, V>) {
        if !self.keeps_items {
            table.rekey(|item| self.item(item));
        }
    }

    /// Reindexes a set of items.
    pub(crate) fn set_of_items(&self, set: &mut BTreeSet<ItemRef>) {
        if !self.keeps_items {
            *set = set.iter().filter_map(|item| self.item(*item)).collect();
        }
    }

    /// Reindexes a table with a row for each system, and in it an entry for each item. A new item
    /// gets a fresh entry.
    pub(crate) fn rows_of_items<V>(&self, rows: &mut Vec<Vec<V>>, mut fresh: impl FnMut(ItemRef) -> V) {
        let mut old_rows = std::mem::take(rows);
        for (system, (origin, changes)) in self.origins().enumerate() {
            let mut row = origin.map_or_else(Vec::new, |origin| std::mem::take(&mut old_rows[origin]));
            changes.apply_to(&mut row, |item| fresh(ItemRef { system, item }));
            rows.push(row);
        }
    }

    /// Reindexes a vector with one entry for each server. New servers get a fresh entry.
    pub fn row_of_servers<V>(&self, vector: &mut Vec<V>, fresh: impl FnMut() -> V) {
        if self.keeps_servers {
            vector.truncate(self.servers.len());
            return vector.resize_with(self.servers(), fresh);
        }

        let servers = std::mem::take(vector).into_iter().zip(&self.servers);
        let kept = servers.filter_map(|(entry, at)| Some(((*at)?, entry)));
        *vector = vec_from_positions(self.servers(), kept, fresh);
    }
}

/// Changes the keys of a table, and drops the entries that get none.
pub fn rekey<K: Ord, V>(table: &mut BTreeMap<K, V>, new_key: impl Fn(K) -> Option<K>) {
    *table =
        std::mem::take(table).into_iter().filter_map(|(key, entry)| Some((new_key(key)?, entry))).collect();
}

/// Reindexes a vector with one entry for each item. `len` is the new number of items, and new
/// items get none.
pub fn reindex_item_vec<V>(
    vector: &mut Vec<Option<V>>,
    len: usize,
    new_position: impl Fn(usize) -> Option<usize>,
) {
    let entries = std::mem::take(vector).into_iter().enumerate();
    let kept = entries.filter_map(|(before, entry)| Some((new_position(before)?, entry)));
    *vector = vec_from_positions(len, kept, || None);
}

/// Returns a vector of `len` entries: these at their positions, and fresh ones elsewhere.
pub fn vec_from_positions<V>(
    len: usize,
    entries: impl IntoIterator<Item = (usize, V)>,
    mut fresh: impl FnMut() -> V,
) -> Vec<V> {
    let mut vector: Vec<Option<V>> = std::iter::repeat_with(|| None).take(len).collect();
    for (at, entry) in entries {
        if let Some(slot) = vector.get_mut(at) {
            *slot = Some(entry);
        }
    }
    vector.into_iter().map(|entry| entry.unwrap_or_else(&mut fresh)).collect()
}
