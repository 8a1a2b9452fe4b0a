//! Flattens the catalog into the entries that are in effect. A catalog has two layers: a config
//! file, and the records of edits, which change or remove entries of the file, or add new ones.
//! `compose` builds the config from the result. All values are JSON.
//!
//! A *freeze* stops all moves of items that no failure requires.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::entry::{CatalogKey, CatalogRecord, HomeKey, LamportStamp};
use super::file::FileLayerSystem;
use super::store::Catalog;
use crate::base::id::ItemId;
use crate::base::sorted_map::SortedMap;
use crate::config::ItemMode;

/// The entries in effect, in listed order: those of the file, then the added ones, the oldest
/// first.
#[derive(Clone, Debug, Default)]
pub(super) struct EffectiveEntries {
    pub cluster: Arc<str>,
    pub servers: Vec<(String, Arc<str>)>,
    pub systems: Vec<EffectiveSystem>,
    /// By system and item, the id of the server that is its home.
    pub homes: SortedMap<(String, String), Arc<str>>,
    /// By system and item, the id of the server on which the item stays instead of going home.
    pub stays: SortedMap<(String, String), Arc<str>>,
    /// The items that are stopped or paused.
    pub modes: SortedMap<ItemId, ItemMode>,
    pub freeze: Option<Arc<str>>,
    /// As in [`Catalog`].
    pub is_inherited: bool,
    /// The systems whose scripts may answer by returning nothing (`migration`).
    pub silent_systems: BTreeSet<String>,
}

impl EffectiveEntries {
    /// Returns a copy that has no servers.
    pub(super) fn without_servers(&self) -> Self {
        let Self { cluster, servers: _, systems, homes, stays, modes, freeze, is_inherited, silent_systems } =
            self;
        Self {
            cluster: cluster.clone(),
            servers: Vec::new(),
            systems: systems.clone(),
            homes: homes.clone(),
            stays: stays.clone(),
            modes: modes.clone(),
            freeze: freeze.clone(),
            is_inherited: *is_inherited,
            silent_systems: silent_systems.clone(),
        }
    }
}

/// A system in effect.
#[derive(Clone, Debug)]
pub(super) struct EffectiveSystem {
    pub name: String,
    pub value: Arc<str>,
    pub items: Vec<(String, Arc<str>)>,
    /// The number of items that edits have added. They are the last ones, the oldest first.
    pub added_count: usize,
}

impl Catalog {
    /// Returns the entries that result from the file and all edits.
    pub(super) fn effective(&self) -> EffectiveEntries {
        let parts = &self.file().parts;
        let cluster = self.value(&CatalogKey::Cluster).unwrap_or_default();
        let servers = self.effective_servers(self.records().map(|(key, _)| key));
        let mut effective = EffectiveEntries {
            cluster,
            servers,
            is_inherited: self.is_inherited,
            silent_systems: self.silent_systems(),
            ..EffectiveEntries::default()
        };

        for system in &parts.systems {
            let name = system.name.clone();
            let Some(value) = self.value(&CatalogKey::System(name.clone())) else { continue };
            let items = if self.is_empty() { system.items.clone() } else { self.edited_items(system) };
            effective.systems.push(EffectiveSystem { name, value, items, added_count: 0 });
        }
        self.append_added_entries(&mut effective);
        effective
    }

    /// Returns the items of a system of the file, as edits have changed or removed them.
    fn edited_items(&self, system: &FileLayerSystem) -> Vec<(String, Arc<str>)> {
        let mut items = Vec::new();
        for (item, _) in &system.items {
            if let Some(value) = self.value(&CatalogKey::Item(system.name.clone(), item.clone())) {
                items.push((item.clone(), value));
            }
        }
        items
    }

    /// Returns the entries of the servers in listed order: those of the file, then those of `keys`
    /// that edits have added, the oldest first.
    pub(super) fn effective_servers<'k>(
        &self,
        keys: impl Iterator<Item = &'k CatalogKey>,
    ) -> Vec<(String, Arc<str>)> {
        let parts = &self.file().parts;
        let mut added = BTreeSet::new();
        for key in keys {
            if let CatalogKey::Server(id) = key
                && !parts.by_key.contains_key(key)
                && let Some(CatalogRecord { value: Some(value), born, .. }) = self.active(key)
            {
                added.insert((*born, id, value));
            }
        }

        let mut servers = Vec::new();
        for (id, _) in &parts.servers {
            if let Some(value) = self.value(&CatalogKey::Server(id.clone())) {
                servers.push((id.clone(), value));
            }
        }
        servers.extend(added.into_iter().map(|(_, id, value)| (id.clone(), Arc::clone(value))));
        servers
    }

    /// Returns the items that are stopped or paused, each as `system/item`. No config file shows that.
    #[doc(hidden)]
    pub fn item_modes(&self) -> impl Iterator<Item = (String, ItemMode)> {
        self.records().filter(|(_, record)| self.is_in_effect(record)).filter_map(|(key, record)| {
            let HomeKey::Mode { system, item } = key.as_home()? else { return None };
            Some((format!("{system}/{item}"), ItemMode::from_name(record.value.as_deref()?)?))
        })
    }

    /// Appends the systems and items that no file has, and collects the homes, modes and the
    /// freeze.
    fn append_added_entries(&self, effective: &mut EffectiveEntries) {
        let mut added: Vec<(LamportStamp, &CatalogKey, &Arc<str>)> = Vec::new();
        for (key, record) in self.records().filter(|(_, record)| self.is_in_effect(record)) {
            let Some(value) = &record.value else { continue };
            match key.as_home() {
                Some(HomeKey::Home { system, item }) => {
                    effective.homes.insert((system.into(), item.into()), Arc::clone(value));
                }
                Some(HomeKey::Stay { system, item }) => {
                    effective.stays.insert((system.into(), item.into()), Arc::clone(value));
                }
                Some(HomeKey::Mode { system, item }) => {
                    effective
                        .modes
                        .extend(ItemMode::from_name(value).map(|mode| (ItemId::of(system, item), mode)));
                }
                Some(HomeKey::Freeze) => effective.freeze = Some(Arc::clone(value)),
                // The mark that an operator chose a home, and free-form notes, are no part of the
                // config.
                Some(HomeKey::Chosen { .. } | HomeKey::Note(_)) => {}
                // The caller has collected these entries already, with their edits applied.
                None if *key == CatalogKey::Cluster || self.file().parts.by_key.contains_key(key) => {}
                None => added.push((record.born, key, value)),
            }
        }
        added.sort_unstable();

        for (_, key, value) in &added {
            if let CatalogKey::System(name) = key {
                effective.systems.push(EffectiveSystem {
                    name: name.clone(),
                    value: Arc::clone(value),
                    items: Vec::new(),
                    added_count: 0,
                });
            }
        }

        let positions: SortedMap<String, usize> =
            effective.systems.iter().enumerate().map(|(at, system)| (system.name.clone(), at)).collect();
        for (_, key, value) in added {
            // An item is left out if its system was removed meanwhile.
            if let CatalogKey::Item(system, item) = key
                && let Some(at) = positions.get(system)
            {
                let system = &mut effective.systems[*at];
                system.items.push((item.clone(), Arc::clone(value)));
                system.added_count += 1;
            }
        }
    }
}
