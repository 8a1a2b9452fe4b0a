//! Patches the config after a few items were added, changed, removed or moved, without parsing the
//! other items again. The config is composed from the catalog, which has one key for each server,
//! system and item. `ComposedConfig::after` tries a patch before a full rebuild.
//!
//! 1. Group the changed keys of the catalog by system (`plan_patches`).
//! 2. Load only the changed items, in a config without any other items (`load_changed_items`).
//! 3. Merge them into the item lists of the previous config (`splice_items`), and update their
//!    homes.
//!
//! A step returns `None` whenever the result might differ from that of a full rebuild.
//!
//! The items of a system are ordered: first those of the config file, then the *added items*, which
//! edits created, sorted by their creation stamps. Only added items can be changed by a patch.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{ChangedKeys, ComposedConfig, Patches, StoredHome, SystemPatch, positions_of};
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::catalog::compose::{self, EntryWarning, LoadedEntries};
use crate::catalog::effective::EffectiveEntries;
use crate::catalog::entry::{CatalogKey, LamportStamp};
use crate::catalog::local::LocalSettings;
use crate::catalog::store::Catalog;
use crate::config::{Item, ItemList, ItemProperty, bounds};

/// The changed items, loaded without the others.
#[derive(Default)]
struct LoadedItems {
    /// By the position of the system: the items with their creation stamps, the oldest first.
    by_system: SortedMap<usize, Vec<(LamportStamp, Item)>>,
    /// The length that they add to the rendered config.
    text_len: usize,
    warnings: Vec<EntryWarning>,
}

impl ComposedConfig {
    /// Returns the patched config; none if a full rebuild is required.
    pub(super) fn try_patch_items(
        &self,
        catalog: &Catalog,
        local: &LocalSettings,
        changed: &ChangedKeys<'_>,
    ) -> Option<Self> {
        // A freeze of the whole cluster affects all items, and so does a new config file.
        if self.config.frozen.is_some() || !self.has_file_of(catalog) {
            return None;
        }

        let patches = self.plan_patches(catalog, changed)?;
        let mut loaded = self.load_changed_items(catalog, local, &patches)?;

        let mut has_dangling_homes = self.has_dangling_homes;
        let mut systems = Vec::with_capacity(self.config.systems.len());
        for (at, system) in self.config.systems.iter().enumerate() {
            let Some(patch) = patches.get(&at) else {
                systems.push(system.clone());
                continue;
            };

            let new_items = loaded.by_system.remove(&at).unwrap_or_default();
            let born = |item: &Item| {
                Some(catalog.active(&CatalogKey::Item(system.name.clone(), item.name.clone()))?.born)
            };
            let mut items = splice_items(&system.items, self.file_item_counts[at]?, patch, new_items, born)?;
            if items.len() > bounds::ITEMS {
                return None;
            }

            // The default of `lease` depends on whether there are leased items.
            if items.has_any(ItemProperty::Leased) != system.items.has_any(ItemProperty::Leased) {
                return None;
            }

            // A home is *dangling* if it names a server that takes no part in the item's system.
            // The config remembers that it has such homes, because they take effect when that
            // server joins the system.
            for position in positions_of(&items, &patch.homes) {
                has_dangling_homes |=
                    self.update_home(catalog, at, &mut items, position) == StoredHome::Dangling;
            }
            systems.push(system.with_items(items));
        }

        // If the config may have become too long or has too many items, give up: the full rebuild
        // reports the exceeded limit. One server may have to hold all items, and can report only
        // `MAX_FACTS_PER_MEMBER` of them to the others.
        let max_text_len = self.max_text_len.checked_add(loaded.text_len)?;
        let item_count: usize = systems.iter().map(|system| system.items.len()).sum();
        if max_text_len > bounds::CATALOG_BYTES || item_count > limits::MAX_FACTS_PER_MEMBER {
            return None;
        }

        Some(Self {
            config: Arc::new(self.config.with_systems(systems)),
            file: Arc::clone(&self.file),
            without_items: Arc::clone(&self.without_items),
            file_item_counts: self.file_item_counts.clone(),
            max_text_len,
            has_dangling_homes,
            stale_keys: BTreeSet::new(),
            warnings: self.updated_warnings(changed, loaded.warnings),
        })
    }

    /// Loads the changed items that still exist. Returns none if they are invalid, or cannot be
    /// validated without the other items.
    fn load_changed_items(
        &self,
        catalog: &Catalog,
        local: &LocalSettings,
        patches: &Patches<'_>,
    ) -> Option<LoadedItems> {
        let mut loaded = LoadedItems::default();
        // By the position of the system: the creation stamp, name and JSON of each item.
        let mut changed: SortedMap<usize, Vec<_>> = SortedMap::new();
        for (at, patch) in patches {
            let system = &self.config.systems[*at].name;
            for &name in patch.items.values() {
                if let Some(record) = catalog.active(&CatalogKey::Item(system.clone(), name.to_owned()))
                    && let Some(json) = &record.value
                {
                    loaded.text_len += json.len() + ",\n".len();
                    changed.entry(*at).or_default().push((record.born, name, json));
                }
            }
        }
        if changed.is_empty() {
            return Some(loaded);
        }

        let mut entries = EffectiveEntries::clone(&self.without_items);
        for (at, items) in changed.iter_mut() {
            items.sort_unstable();
            let items = items.iter().map(|&(_, name, json)| (name.to_owned(), Arc::clone(json)));
            entries.systems.get_mut(*at)?.items = items.collect();
        }
        let LoadedEntries { config, mut warnings, .. } = compose::load_effective(&entries, local).ok()?;
        // A script's item loses the names under `apart` that are no items here.
        let has_script = changed.keys().any(|at| self.config.systems[*at].has_script());
        if has_script && warnings.iter().any(|warning| warning.is_about_apart) {
            return None;
        }
        // An item's key `apart` names other items. Those were left out of this config, so warnings
        // about that key are false here.
        warnings.retain(|warning| matches!(warning.key, CatalogKey::Item(..)) && !warning.is_about_apart);

        for (at, expected) in changed {
            let items = &config.systems.get(at)?.items;
            let same_names =
                items.iter().map(|item| &*item.name).eq(expected.iter().map(|&(_, name, _)| name));
            // Give up if the loaded items are not exactly those that the catalog keys name, because
            // a patch finds items by those names. Also give up on an item with health checks,
            // because the limit on their number applies to all items together.
            if !same_names || items.iter().any(|item| !item.checks.is_empty()) {
                return None;
            }
            let stamps = expected.iter().map(|&(stamp, ..)| stamp);
            loaded.by_system.insert(at, stamps.zip(items.iter().cloned()).collect());
        }
        Some(LoadedItems { warnings, ..loaded })
    }

    /// Replaces the warnings about the changed entries with `new`.
    fn updated_warnings(&self, changed: &ChangedKeys<'_>, new: Vec<EntryWarning>) -> Arc<Vec<EntryWarning>> {
        if new.is_empty() && !self.warnings.iter().any(|warning| changed.contains(&warning.key)) {
            return Arc::clone(&self.warnings);
        }
        let old = self.warnings.iter().filter(|warning| !changed.contains(&warning.key)).cloned();
        Arc::new(old.chain(new).collect())
    }
}

/// Returns the items of a system after a patch: the changed items are dropped, and `new_items` are
/// merged in by creation stamp. The first `file_count` items are those of the file. `born` returns
/// the stamp of an added item that has not changed.
fn splice_items(
    items: &ItemList,
    file_count: usize,
    patch: &SystemPatch<'_>,
    new_items: Vec<(LamportStamp, Item)>,
    born: impl Fn(&Item) -> Option<LamportStamp>,
) -> Option<ItemList> {
    let changed = positions_of(items, &patch.items);
    let mut spliced = items.clone();

    // The items before the first changed one stay where they are, and shared.
    let first_changed = changed.first().copied().unwrap_or(items.len());
    let mut kept = spliced.split_off(first_changed);
    let mut position = first_changed..;
    kept.retain(|_| position.next().is_some_and(|at| changed.binary_search(&at).is_err()));

    // The two sorted lists are merged from their ends, because a new item is mostly the newest.
    let mut newest_first = Vec::new();
    for (stamp, item) in new_items.into_iter().rev() {
        loop {
            if kept.is_empty() && spliced.len() > file_count {
                kept = spliced.split_off(spliced.len() - 1);
            }
            match kept.last() {
                Some(last) if (born(last)?, &last.name) > (stamp, &item.name) => {
                    newest_first.extend(kept.pop())
                }
                _ => break,
            }
        }
        newest_first.push(item);
    }

    spliced.extend(kept.into_iter().chain(newest_first.into_iter().rev()));
    Some(spliced)
}
