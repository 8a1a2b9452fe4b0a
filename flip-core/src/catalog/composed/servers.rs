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

use super::{ChangedKeys, ComposedConfig, StoredHome, SystemPatch};
use crate::catalog::compose::{self, LoadedEntries};
use crate::catalog::effective::EffectiveEntries;
use crate::catalog::entry::CatalogKey;
use crate::catalog::local::LocalSettings;
use crate::catalog::store::Catalog;
use crate::config::{Config, Failback, Item, bounds};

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
            ..EffectiveEntries::clone(&self.without_items)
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
            // These are the creation times of the items, which have not changed.
            created_stamps: self.created_stamps.clone(),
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
        let is_independent = |item: &Item| {
            let names_servers = item.prefer.is_some() || item.placing.is_some();
            !names_servers && item.checks.is_empty()
        };
        if !lease_is_given
            || !systems.iter().all(|system| system.is_embedded() && system.items.iter().all(is_independent))
        {
            return false;
        }

        // If an item names a server that does not exist, say in `prefer`, the loader drops that
        // reference and leaves a warning with `is_dangling`. Such an item passes the test above,
        // but would get its `prefer` back when that server joins. So these warnings are tolerated
        // only on the entries of servers, which the patch loads again anyway.
        let mut dangling = self.warnings.iter().filter(|warning| warning.is_dangling);
        dangling.all(|warning| matches!(warning.key, CatalogKey::Server(_)))
    }

    /// Returns the id and the JSON entry of each server that the catalog has now. Only the previous
    /// servers and the `changed` keys are looked up, so the catalog need not be scanned.
    fn servers_after(&self, catalog: &Catalog, changed: &ChangedKeys<'_>) -> Vec<(String, Arc<str>)> {
        let known = self.without_items.servers.iter().map(|(id, _)| CatalogKey::Server(id.clone()));
        let known: Vec<_> = known.collect();
        catalog.effective_servers(known.iter().chain(changed.iter().copied()))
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
    ) -> Vec<Item> {
        let servers = self.config.servers.iter();
        let new_positions: Vec<_> =
            servers.map(|server| compose::home_index(&patched.config.servers, at, &server.id)).collect();

        let mut items = self.config.systems[at].items.clone();
        for item in &mut items {
            // An item without a home may have one in the catalog, on a server that was missing
            // until now and has just joined.
            let may_get_home = item.home.is_none() && self.has_dangling_homes;
            let has_new_home = patch.is_some_and(|patch| patch.homes.contains_key(&item.id));

            // `update_home` reads the home from the catalog again. An item that does not return to
            // its home automatically (`failback`) needs that call even if its home is unchanged: it
            // may hold a second position, of the server on which it stays, and the call renews that
            // too. For any other item, it is enough to translate the position of its home.
            if may_get_home || has_new_home || item.policy.failback != Failback::Auto {
                patched.has_dangling_homes |= patched.update_home(catalog, at, item) == StoredHome::Dangling;
            } else if let Some(home) = item.home {
                item.home = new_positions[home];
                patched.has_dangling_homes |= item.home.is_none();
            }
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
    use crate::catalog::{CatalogRecord, LamportStamp};

    /// Returns the entry of a server or a home, as any member may have written it at any time.
    fn random_entry(rng: &mut StdRng, catalog: &Catalog) -> (CatalogKey, CatalogRecord) {
        let number = rng.random_range(2..9);
        let (key, value) = if rng.random_bool(0.5) {
            let systems = [&["carts", "leader"][..], &["carts"], &[]][rng.random_range(0..3)];
            let server = json!({"ip": format!("10.0.0.{}", rng.random_range(2..40)), "systems": systems});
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
        let mut patches = 0;
        for seed in 0..40 {
            let mut rng = StdRng::seed_from_u64(seed);
            let (mut catalog, local) = library_catalog(1, &[("carts", 8, "auto"), ("leader", 1, "never")]);
            let mut known = ComposedConfig::new(&catalog, &local).expect("a config");

            for step in 0..40 {
                let entries: Vec<_> =
                    (0..rng.random_range(1..4)).map(|_| random_entry(&mut rng, &catalog)).collect();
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
        assert!(patches > 800, "only {patches} of 1,600 changes were patches");
    }
}
