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

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{ChangedKeys, ComposedConfig, Patches, StoredHome, SystemPatch};
use crate::base::limits;
use crate::catalog::compose::{self, EntryWarning, LoadedEntries};
use crate::catalog::effective::EffectiveEntries;
use crate::catalog::entry::{CatalogKey, LamportStamp};
use crate::catalog::local::LocalSettings;
use crate::catalog::store::Catalog;
use crate::config::{Item, bounds};

/// The changed items, loaded without the others.
#[derive(Default)]
struct LoadedItems {
    /// By the position of the system: the items with their creation stamps, the oldest first.
    by_system: BTreeMap<usize, Vec<(LamportStamp, Item)>>,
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

        let mut created_stamps = self.created_stamps.clone();
        let mut has_dangling_homes = self.has_dangling_homes;
        let mut systems = Vec::with_capacity(self.config.systems.len());
        for (at, system) in self.config.systems.iter().enumerate() {
            let Some(patch) = patches.get(&at) else {
                systems.push(system.clone());
                continue;
            };

            let new_items = loaded.by_system.remove(&at).unwrap_or_default();
            // `created_stamps[at]` is `None` for a system that cannot be patched, such as one with
            // IP addresses, which have to be validated against each other.
            let mut items = splice_items(&system.items, created_stamps[at].as_mut()?, patch, new_items);
            if items.len() > bounds::ITEMS {
                return None;
            }

            // A home is *dangling* if it names a server that takes no part in the item's system.
            // The config remembers that it has such homes, because they take effect when that
            // server joins the system.
            for item in &mut items {
                if patch.homes.get(&item.id).is_some_and(|name| *name == item.name) {
                    has_dangling_homes |= self.update_home(catalog, at, item) == StoredHome::Dangling;
                }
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
            created_stamps,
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
        let mut changed: BTreeMap<usize, Vec<_>> = BTreeMap::new();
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
        for (at, items) in &mut changed {
            items.sort_unstable();
            let items = items.iter().map(|&(_, name, json)| (name.to_owned(), Arc::clone(json)));
            entries.systems.get_mut(*at)?.items = items.collect();
        }
        let LoadedEntries { config, mut warnings, .. } = compose::load_effective(&entries, local).ok()?;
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
/// merged in by creation stamp. `stamps` has the stamps of the added items, and is updated to
/// match.
fn splice_items(
    items: &[Item],
    stamps: &mut Vec<LamportStamp>,
    patch: &SystemPatch<'_>,
    new_items: Vec<(LamportStamp, Item)>,
) -> Vec<Item> {
    debug_assert!(stamps.len() <= items.len(), "each stamp must belong to an item");
    if patch.items.is_empty() {
        return items.to_vec();
    }

    let (from_file, added) = items.split_at(items.len() - stamps.len());
    let mut merged = Vec::new();
    for (stamp, item) in stamps.iter().zip(added) {
        let is_changed = patch.items.get(&item.id).is_some_and(|name| *name == item.name);
        if !is_changed {
            merged.push((*stamp, item.clone()));
        }
    }
    merged.extend(new_items);
    // Both parts are sorted already, so this only merges them.
    merged
        .sort_by(|(stamp, item), (other_stamp, other)| (stamp, &item.name).cmp(&(other_stamp, &other.name)));

    *stamps = merged.iter().map(|(stamp, _)| *stamp).collect();
    from_file.iter().cloned().chain(merged.into_iter().map(|(_, item)| item)).collect()
}
