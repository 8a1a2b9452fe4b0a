//! Selects the entries that a comparison of configs has to look at. An item that has the same text
//! in two configs has no changes, so a small edit of a large file flattens only a few items.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::catalog::entry::CatalogKey;
use crate::catalog::file::{FileLayer, parse_value};
use crate::catalog::store::Catalog;
use crate::config::is_ip_in_json;

/// Some entries of a config.
pub(super) enum Selection {
    All,
    /// These items, and all entries that are no items.
    Items(BTreeSet<CatalogKey>),
}

impl Selection {
    /// Selects the entries in which two files may differ.
    pub(super) fn between(old: &FileLayer, new: &FileLayer) -> Self {
        if !reads_items_alike(new, |key| old.value(key)) {
            return Self::All;
        }
        Self::Items(differing_items(old, new).cloned().collect())
    }

    /// Selects the entries in which the running config may differ from a file.
    pub(super) fn between_running(catalog: &Catalog, file: &FileLayer) -> Self {
        if !reads_items_alike(file, |key| catalog.value(key)) {
            return Self::All;
        }

        let edited = catalog.records().map(|(key, _)| key).filter(|key| matches!(key, CatalogKey::Item(..)));
        let candidates = differing_items(catalog.file(), file).chain(edited);
        Self::Items(candidates.filter(|key| catalog.value(key) != file.value(key)).cloned().collect())
    }

    pub(super) fn contains(&self, key: &CatalogKey) -> bool {
        match (self, key) {
            (Self::Items(items), CatalogKey::Item(..)) => items.contains(key),
            _ => true,
        }
    }
}

/// Returns whether equal texts of items mean the same in a file and in another config. That takes
/// the same systems, and a short item is an address in one kind of system and a name in the others.
fn reads_items_alike(file: &FileLayer, other: impl Fn(&CatalogKey) -> Option<Arc<str>>) -> bool {
    file.parts.systems.iter().all(|system| {
        let is_ip = |text: &str| is_ip_in_json(&system.name, &parse_value(text));
        let in_other = other(&CatalogKey::System(system.name.clone()));
        in_other.is_some_and(|text| is_ip(&text) == is_ip(&system.value))
    })
}

/// Returns the items that only one of two files has, or that have different texts in them.
fn differing_items<'f>(old: &'f FileLayer, new: &'f FileLayer) -> impl Iterator<Item = &'f CatalogKey> {
    // Both maps are sorted, so one pass finds all differences.
    let mut new_entries = new.parts.by_key.iter().peekable();
    let mut differing = Vec::new();
    for (key, text) in &old.parts.by_key {
        while let Some((earlier, _)) = new_entries.next_if(|(new_key, _)| *new_key < key) {
            differing.push(earlier);
        }
        if new_entries.next_if(|(new_key, _)| *new_key == key).is_none_or(|(_, new_text)| new_text != text) {
            differing.push(key);
        }
    }

    differing.extend(new_entries.map(|(key, _)| key));
    differing.into_iter().filter(|key| matches!(key, CatalogKey::Item(..)))
}
