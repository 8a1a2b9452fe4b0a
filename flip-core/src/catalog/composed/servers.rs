//! Updates the parsed config after servers have joined or left, without parsing its items again.
//!
//! The catalog has one key for each server, each item and each item's home. `ComposedConfig` caches
//! the `Config` that is built from the catalog. After a change, it tries the patch in this file
//! before a full rebuild.
//!
//! A parsed item refers to its home by a position in the list of servers, and these positions can
//! shift when the list changes. So the patch loads a config with the new servers but no items,
//! copies the previous items into it, and corrects their homes:
//!
//! ```text
//! before:        servers = [a, b, c]    item.home = 2 (c)
//! after b left:  servers = [a, c]       item.home = 1 (c)
//! ```
//!
//! That gives the same result as a full rebuild only if nothing but servers and homes has changed,
//! and nothing else in an item depends on the servers. `try_patch_servers` checks both first. The
//! patch is limited to clusters of programs that embed flip as a library.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{ChangedKeys, ComposedConfig, StoredHome, SystemPatch, positions_of};
use crate::catalog::compose::{self, LoadedEntries};
use crate::catalog::effective::EffectiveEntries;
use crate::catalog::entry::CatalogKey;
use crate::catalog::local::LocalSettings;
use crate::catalog::store::Catalog;
use crate::config::{Config, ItemList, ItemProperty, bounds};

/// If more servers have changed, their list is sorted anew.
const MAX_SPLICED_SERVERS: usize = 8;

impl ComposedConfig {
    /// Returns the config after the keys in `changed` have changed in the catalog; none if a full
    /// rebuild is required. `local` has the settings that apply to this server alone.
    pub(super) fn try_patch_servers(
        &self,
        catalog: &Catalog,
        local: &LocalSettings,
        changed: &ChangedKeys<'_>,
    ) -> Option<Self> {
        // The previous items cannot be copied while the cluster is frozen (`flip freeze`), because
        // the loader applies the freeze to each item. Nor can they be copied if the catalog is now
        // based on another config file than `self` was (`has_file_of`), because a new file may
        // change anything.
        if self.config.frozen.is_some()
            || !self.has_file_of(catalog)
            || !self.are_items_independent_of_servers()
        {
            return None;
        }

        // `home_keys` gets all keys that are not servers, and the next two statements verify that
        // these are only homes. `plan_patches` groups the keys by system, and returns none for a
        // key that is neither a home nor an item.
        let (server_keys, home_keys): (ChangedKeys<'_>, ChangedKeys<'_>) =
            changed.iter().partition(|key| matches!(key, CatalogKey::Server(_)));
        let patches = self.plan_patches(catalog, &home_keys)?;
        // `plan_patches` accepts changed items because `try_patch_items` uses it too. This patch
        // would copy the outdated version of such an item, so it gives up.
        if patches.values().any(|patch| !patch.items.is_empty()) {
            return None;
        }

        // The loader takes the *effective* entries: those of the config file, with all later edits
        // applied. Here it gets the previous entries without the items, and the new servers. If it
        // fails, the full rebuild reports the error.
        let entries = EffectiveEntries {
            servers: self.servers_after(catalog, &server_keys),
            ..self.without_items.without_servers()
        };
        let LoadedEntries { config, mut warnings, .. } = compose::load_effective(&entries, local).ok()?;
        // This load has seen no items, so only its warnings about servers are taken. All other
        // warnings are carried over.
        warnings.retain(|warning| matches!(warning.key, CatalogKey::Server(_)));
        let about_others =
            self.warnings.iter().filter(|warning| !matches!(warning.key, CatalogKey::Server(_)));
        warnings.extend(about_others.cloned());

        // The config, rendered as text, has a size limit, which the load without items could not
        // check. `max_text_len` is an upper bound for that size: changed servers are added to it,
        // and nothing is subtracted. If the bound exceeds the limit, a full rebuild measures the
        // real size.
        let added_len: usize = server_keys.iter().filter_map(|key| server_line_len(catalog, key)).sum();
        let max_text_len = self.max_text_len + added_len;
        if max_text_len > bounds::CATALOG_BYTES {
            return None;
        }

        let mut patched = Self {
            config: Arc::new(config),
            file: Arc::clone(&self.file),
            without_items: Arc::new(entries),
            file_item_counts: self.file_item_counts.clone(),
            max_text_len,
            // `copy_items_with_new_homes` sets this again if the catalog still names a home on a
            // server that is not in the item's system.
            has_dangling_homes: false,
            stale_keys: BTreeSet::new(),
            warnings: Arc::new(warnings),
        };
        for at in 0..self.config.systems.len() {
            let items = self.copy_items_with_new_homes(&mut patched, catalog, at, patches.get(&at));
            patched.config_mut().systems.get_mut(at)?.items = items;
        }
        Some(patched)
    }

    /// Returns whether the items can be copied across a change of the servers. That requires:
    ///
    /// - All systems were declared by a program that embeds flip.
    /// - No item has a preferred server (`prefer`), other constraints on its placement (`placing`),
    ///   or health checks.
    /// - The config sets the duration of leases (`lease`) explicitly. The default depends on the
    ///   items, so a load without items could choose another one.
    fn are_items_independent_of_servers(&self) -> bool {
        let Config { lease_is_given, systems, .. } = &*self.config;
        let is_independent = |items: &ItemList| {
            !items.has_any(ItemProperty::Constrained) && !items.has_any(ItemProperty::Checked)
        };
        if !lease_is_given || !systems.iter().all(|it| it.is_embedded() && is_independent(&it.items)) {
            return false;
        }

        // If an item names a server that does not exist, say in `prefer`, the loader drops that
        // reference and leaves a warning with `is_dangling`. Such an item passes the test above,
        // but would get its `prefer` back when that server joins. So these warnings are tolerated
        // only on the entries of servers, which the patch loads again anyway.
        let mut dangling = self.warnings.iter().filter(|warning| warning.is_dangling);
        dangling.all(|warning| matches!(warning.key, CatalogKey::Server(_)))
    }

    /// Returns the id and the JSON entry of each server that the catalog has now. It begins with
    /// the previous servers, so the catalog need not be scanned.
    fn servers_after(&self, catalog: &Catalog, changed: &ChangedKeys<'_>) -> Vec<(String, Arc<str>)> {
        let known = &self.without_items.servers;
        let is_changed =
            |id: &String| changed.iter().any(|key| matches!(key, CatalogKey::Server(it) if it == id));
        let is_in_file = |key: &CatalogKey| catalog.file().value(key).is_some();
        if changed.len() > MAX_SPLICED_SERVERS || changed.iter().any(|key| is_in_file(key)) {
            let known: Vec<_> = known.iter().map(|(id, _)| CatalogKey::Server(id.clone())).collect();
            return catalog.effective_servers(known.iter().chain(changed.iter().copied()));
        }

        // The file's servers come first, and the added ones follow by their age.
        let born = |id: &str| {
            let key = CatalogKey::Server(id.to_owned());
            catalog.active(&key).filter(|_| !is_in_file(&key)).map(|record| record.born)
        };
        let mut servers: Vec<_> = known.iter().filter(|(id, _)| !is_changed(id)).cloned().collect();
        for key in changed {
            let (CatalogKey::Server(id), Some(entry)) = (key, catalog.value(key)) else { continue };
            let place = (born(id), id);
            servers.insert(
                servers.partition_point(|(other, _)| (born(other), other) < place),
                (id.clone(), entry),
            );
        }
        servers
    }

    /// Returns the items of the system at position `at`, with their homes as positions among the
    /// servers of `patched`. `patch` lists the items whose home has changed in the catalog.
    ///
    /// If the catalog names a home that is not among the system's servers, the item gets no home
    /// for now, and `patched.has_dangling_homes` is set so that the next patch looks again. Unlike
    /// the warnings with `is_dangling`, that flag does not prevent a patch.
    fn copy_items_with_new_homes(
        &self,
        patched: &mut Self,
        catalog: &Catalog,
        at: usize,
        patch: Option<&SystemPatch<'_>>,
    ) -> ItemList {
        let old_items = &self.config.systems[at].items;
        let servers = &patched.config.servers;
        let mut new_positions = self.config.servers.positions_in(servers);
        for position in &mut new_positions {
            position.take_if(|server| !servers[*server].systems.contains(&at));
        }

        // A join moves no home, so that the items stay shared.
        let mut items = old_items.clone();
        let has_moved =
            |(old, new): (usize, &Option<usize>)| *new != Some(old) && old_items.stored_load(old) > 0;
        if new_positions.iter().enumerate().any(has_moved) {
            for (position, item) in old_items.iter().enumerate() {
                let home = item.home.and_then(|home| new_positions[home]);
                patched.has_dangling_homes |= home.is_none() && item.home.is_some();
                items.set_home(position, home, item.stay);
            }
        }

        // The catalog is read again for the homes that have changed in it, and for each item that
        // may hold a second position, of the server on which it stays. An item without a home may
        // have one in the catalog, on a server that was missing until now and has just joined.
        let mut to_read = patch.map_or_else(Vec::new, |patch| positions_of(old_items, &patch.homes));
        to_read.extend(old_items.with(ItemProperty::Sticky).map(|(position, _)| position));
        if self.has_dangling_homes {
            to_read.extend(old_items.without_home());
        }
        for position in to_read {
            patched.has_dangling_homes |=
                patched.update_home(catalog, at, &mut items, position) == StoredHome::Dangling;
        }
        items
    }
}

/// Returns an upper bound for the length of a server's line in the rendered config; none if it was
/// removed.
fn server_line_len(catalog: &Catalog, key: &CatalogKey) -> Option<usize> {
    let CatalogKey::Server(id) = key else { return None };
    // Escapes may double the length of the id. The 64 bytes are for the punctuation and for the
    // interface from this server's own file.
    Some(catalog.value(key)?.len() + 2 * id.len() + 64)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use serde_json::json;

    use super::*;
    use crate::catalog::balance::tests::library_catalog;
    use crate::catalog::composed::tests::same;
    use crate::catalog::entry::HomeKey;
    use crate::catalog::file::parse_value;
    use crate::catalog::{CatalogRecord, LamportStamp};

    /// Returns the entry of a server or a home, as any member may have written it at any time.
    fn random_entry(rng: &mut StdRng, catalog: &Catalog, members: usize) -> (CatalogKey, CatalogRecord) {
        let number = rng.random_range(2..members + 8);
        let (key, value) = if rng.random_bool(0.5) {
            let systems = [&["carts", "leader"][..], &["carts"], &[]][rng.random_range(0..3)];
            let server = json!({"ip": format!("10.0.0.{}", rng.random_range(2..40 + 5 * members)), "systems": systems});
            (CatalogKey::Server(format!("m{number}")), server.to_string())
        } else {
            let (system, item) = [("carts", "0"), ("carts", "5"), ("leader", "0")][rng.random_range(0..3)];
            (HomeKey::Home { system, item }.encode(), format!("m{number}"))
        };

        let count = (catalog.count() + 1).saturating_sub(rng.random_range(0..3));
        let stamp = LamportStamp { count, writer: rng.random_range(1..999) };
        let value = rng.random_bool(0.75).then(|| value.into());
        (key, CatalogRecord { value, stamp, born: stamp, bound: None })
    }

    #[test]
    #[ignore = "sim"]
    fn a_patch_of_the_servers_equals_a_full_load() {
        let (few, many) = (compare_patches(1, 40), compare_patches(30, 20));
        assert!(few > 800 && many > 100, "only {few} of 1,600 and {many} of 800 changes were patches");
    }

    /// Changes catalogs that begin with so many members at random. Returns the number of patches.
    fn compare_patches(members: usize, seeds: u64) -> usize {
        let mut patches = 0;
        for seed in 0..seeds {
            let mut rng = StdRng::seed_from_u64(seed);
            let (mut catalog, local) =
                library_catalog(members, &[("carts", 8, "auto"), ("leader", 1, "never")]);
            if members > 1 {
                let mut cluster = parse_value(&catalog.value(&CatalogKey::Cluster).expect("settings"));
                cluster["voters"] = json!(["m1"]);
                let stamp = catalog.next_stamp(1);
                let value = Some(cluster.to_string().into());
                catalog.merge(CatalogKey::Cluster, CatalogRecord { value, stamp, born: stamp, bound: None });
            }
            let mut known = ComposedConfig::new(&catalog, &local).expect("a config");

            for step in 0..40 {
                let entries: Vec<_> =
                    (0..rng.random_range(1..4)).map(|_| random_entry(&mut rng, &catalog, members)).collect();
                for (key, record) in &entries {
                    catalog.merge(key.clone(), record.clone());
                }

                let changed = entries.iter().map(|(key, _)| key).collect();
                let whole = ComposedConfig::new(&catalog, &local).expect("a config");
                known = match known.try_patch_servers(&catalog, &local, &changed) {
                    Some(patched) => {
                        same(&patched, &whole, &format!("seed {seed} step {step}: {entries:?}"));
                        patches += 1;
                        patched
                    }
                    None => whole,
                };
            }
        }
        patches
    }
}
