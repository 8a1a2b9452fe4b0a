//! Compares this server's config file with the files of other servers that have the same `version`
//! but other content. The result is part of the listing of the catalog, and of the hint that tells
//! the operator about the conflict. An *entry* is a server, a system, an item or the cluster's
//! settings.

use std::collections::BTreeSet;

use crate::base::id::ServerHash;
use crate::base::sorted_map::SortedMap;
use crate::catalog::entry::CatalogKey;
use crate::catalog::file::{FileLayer, drop_interface, parse_value};
use crate::catalog::list::{ConflictingEntry, ListedFileConflict};
use crate::catalog::store::Catalog;

impl Catalog {
    /// Lists the files of other servers that have the same version and different content. Servers
    /// with the same file are listed together. A file has no `entries` while only its hash is
    /// known, because none of those servers has sent its text yet.
    pub(in crate::catalog) fn list_conflicting_files(
        &self,
        name: impl Fn(ServerHash) -> String,
    ) -> Vec<ListedFileConflict> {
        let mut by_hash: SortedMap<u64, (Vec<String>, Option<&FileLayer>)> = SortedMap::new();
        for (server, other) in self.file_conflicts() {
            let (servers, file) = by_hash.entry(other.hash).or_default();
            servers.push(name(*server));
            *file = file.or(other.file.as_ref());
        }

        let mut conflicts = Vec::new();
        for (servers, file) in by_hash.into_values() {
            let entries = file.map(|file| {
                let keys = self.differing_keys(file).into_iter();
                keys.map(|key| ConflictingEntry::new(key, file.value(key).as_deref())).collect()
            });
            conflicts.push(ListedFileConflict { servers, entries });
        }
        conflicts
    }

    /// Returns the keys of the entries that differ between this server's file and `theirs`. Entries
    /// with an `active` edit are left out, because that edit overrides the file on all servers.
    fn differing_keys<'c>(&'c self, theirs: &'c FileLayer) -> Vec<&'c CatalogKey> {
        let (here, there) = (&self.file().parts.by_key, &theirs.parts.by_key);
        let mut keys: BTreeSet<_> = here.keys().chain(there.keys()).collect();
        keys.retain(|key| match (here.get(*key), there.get(*key)) {
            (Some(here), Some(there)) => !is_same_entry(key, here, there),
            _ => true,
        });
        keys.into_iter().filter(|key| self.active(key).is_none()).collect()
    }
}

/// Returns whether two files have the same value for a key. A server's `interface` is ignored,
/// because each server's file may name another one.
fn is_same_entry(key: &CatalogKey, here: &str, there: &str) -> bool {
    if here == there {
        return true;
    }
    if !matches!(key, CatalogKey::Server(_)) {
        return false;
    }

    let (mut here, mut there) = (parse_value(here), parse_value(there));
    drop_interface(&mut here);
    drop_interface(&mut there);
    here == there
}

impl ConflictingEntry {
    fn new(key: &CatalogKey, value: Option<&str>) -> Self {
        let (server, system, item) = match key {
            CatalogKey::Cluster => (None, None, None),
            CatalogKey::Server(id) => (Some(id), None, None),
            CatalogKey::System(system) => (None, Some(system), None),
            CatalogKey::Item(system, item) | CatalogKey::Home(system, item) => {
                (None, Some(system), Some(item))
            }
        };

        Self {
            server: server.cloned(),
            system: system.cloned(),
            item: item.cloned(),
            value: value.and_then(|text| serde_json::from_str(text).ok()),
        }
    }
}
