//! A shortcut for `compose`, which builds the config from the catalog. A program that embeds flip
//! may have thousands of items that differ only in their names, and parsing each of them is slow.
//! So only the first of these *plain* items of a system is loaded, as an example, and copied for
//! the others.
//!
//! The result is the same as that of a full load. Whenever that is not certain, the shortcut
//! returns `None`, and the caller does a full load. So all errors come from a full load.

use super::compose::LoadedEntries;
use super::effective::{EffectiveEntries, EffectiveSystem};
use super::entry::CatalogKey;
use crate::base::id::ItemId;
use crate::base::limits;
use crate::config::{Item, bounds};

/// Calls `load` with only the first item of each system that has several plain items, and adds the
/// other items to the result. Returns none if the caller has to load all entries.
pub(super) fn load_by_example(
    entries: &EffectiveEntries,
    load: impl FnOnce(&EffectiveEntries) -> Option<LoadedEntries>,
) -> Option<LoadedEntries> {
    let is_shortened: Vec<_> = entries.systems.iter().map(has_plain_items).collect();
    if !is_shortened.contains(&true) {
        return None;
    }

    let LoadedEntries { mut config, mut text_len, warnings } = load(&shortened(entries, &is_shortened))?;
    // A warning about the example would be missing for its copies.
    if warnings.iter().any(|warning| matches!(warning.key, CatalogKey::Item(..))) {
        return None;
    }

    for (at, listed) in entries.systems.iter().enumerate().filter(|(at, _)| is_shortened[*at]) {
        let system = config.systems.get_mut(at).filter(|system| system.name == listed.name)?;
        let example = system.items.get(0).filter(|_| system.items.len() == 1)?;
        // The shortcut is only for systems that an embedding program has declared, and only for
        // items without constraints on their placement (`servers`, `prefer`, `apart`).
        if !system.is_embedded() || example.placing.is_some() {
            return None;
        }

        let copies = listed.items.iter().map(|(name, _)| Item {
            name: name.clone(),
            id: ItemId::of(&listed.name, name),
            ..example.clone()
        });
        system.items = copies.collect();
        text_len += listed.items[1..].iter().map(|(_, json)| json.len() + ",\n".len()).sum::<usize>();
    }

    // The shortened load could not check the limits on the size of the whole config and on the
    // number of its items.
    let is_within_limits =
        text_len <= bounds::CATALOG_BYTES && config.item_count() <= limits::MAX_FACTS_PER_MEMBER;
    is_within_limits.then_some(LoadedEntries { config, text_len, warnings })
}

/// Returns the entries with only the first item of each selected system. The items' homes are left
/// out, because `compose` applies those after the load.
fn shortened(entries: &EffectiveEntries, is_shortened: &[bool]) -> EffectiveEntries {
    let mut systems = Vec::new();
    for (system, is_shortened) in entries.systems.iter().zip(is_shortened) {
        let items = if *is_shortened { &system.items[..1] } else { &system.items };
        systems.push(EffectiveSystem {
            name: system.name.clone(),
            value: system.value.clone(),
            items: items.to_vec(),
            added_count: 0,
        });
    }

    let EffectiveEntries { cluster, servers, .. } = entries;
    EffectiveEntries { cluster: cluster.clone(), servers: servers.clone(), systems, ..Default::default() }
}

fn has_plain_items(system: &EffectiveSystem) -> bool {
    (2..=bounds::ITEMS).contains(&system.items.len())
        && system.items.iter().all(|(name, json)| is_only_name(name, json) && is_plain_item_name(name))
}

/// Returns whether the JSON of an item is its name in quotes.
fn is_only_name(name: &str, json: &str) -> bool {
    json.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) == Some(name)
}

/// Returns whether a name is valid for an item of a program, and needs no escapes in JSON.
fn is_plain_item_name(name: &str) -> bool {
    (1..=bounds::ITEM_NAME_BYTES).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::balance::tests::library_catalog;
    use crate::catalog::compose::load_document;

    /// Returns whether the entries of a cluster can be loaded by example after a change. The result
    /// must be that of a full load then.
    fn is_loaded_by_example(change: impl FnOnce(&mut EffectiveSystem)) -> bool {
        let (catalog, local) = library_catalog(3, &[("carts", 100, "auto"), ("leader", 1, "never")]);
        let mut entries = catalog.effective();
        change(&mut entries.systems[0]);

        let Some(loaded) = load_by_example(&entries, |entries| load_document(entries, &local).ok()) else {
            return false;
        };
        let whole = load_document(&entries, &local).expect("a config");
        assert_eq!(format!("{:?}", loaded.config.systems), format!("{:?}", whole.config.systems));
        assert_eq!(
            (loaded.config.lease, loaded.text_len, loaded.warnings),
            (whole.config.lease, whole.text_len, whole.warnings)
        );
        true
    }

    #[test]
    fn the_shards_of_a_program_equal_those_of_a_full_load() {
        assert!(is_loaded_by_example(|_| {}));

        let longest = "x".repeat(bounds::ITEM_NAME_BYTES);
        assert!(is_loaded_by_example(
            |system| system.items[7] = (longest.clone(), format!("\"{longest}\"").into())
        ));
    }

    #[test]
    fn items_that_may_differ_from_the_first_get_a_full_load() {
        for (name, json) in [("7", r#"{"name": "7", "prefer": "m2"}"#), ("7", r#""8""#), ("", r#""""#)] {
            assert!(!is_loaded_by_example(|system| system.items[7] = (name.into(), json.into())), "{json}");
        }

        let of_daemon = r#"{"alive": "memory_up", "down": "memory_down"}"#;
        assert!(!is_loaded_by_example(|system| system.value = of_daemon.into()));
    }
}
