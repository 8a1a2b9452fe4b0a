//! Copies the systems and items of a server's former catalog into the catalog of the cluster that
//! it joins again (`node::replica::join::rejoin`). In this file, `self` is the cluster's catalog,
//! which survives, and `former` is the one that the server had so far.
//!
//! Two catalogs that were edited apart cannot simply be merged. Each has a *floor*, the stamp
//! counter up to which it has purged the records of removals, and refuses an unknown entry below
//! that floor as a removed one. So the missing entries are written again, with new stamps of the
//! cluster's catalog.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Map, json};

use super::change::CatalogTransaction;
use super::compose;
use super::dangling::systems_of;
use super::edit::Edit;
use super::effective::EffectiveSystem;
use super::entry::CatalogKey;
use super::file::parse_value;
use super::local::LocalSettings;
use super::store::Catalog;
use crate::base::id::ShortId;
use crate::config::SHARD_COUNT;

/// How a server's catalog relates to the one that replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum History {
    /// The server has only been away, so what is missing below the new floor was removed.
    Shared,
    /// Both clusters have acknowledged edits that the other one never saw.
    Separate,
}

impl Catalog {
    /// Adds what `former` has and this catalog lacks, and the systems that the server takes part
    /// in. Returns the systems that were left out, because they make no valid config here.
    pub(crate) fn carry_over(
        &mut self,
        former: &Self,
        history: History,
        local: &LocalSettings,
    ) -> Vec<String> {
        let writer = ShortId::of(&local.id).0;
        let mut left_out = Vec::new();
        for system in former.effective().systems {
            let missing = self.entries_to_copy(former, &system, history);
            if missing.is_empty() {
                continue;
            }

            let mut merged = self.clone();
            for (key, value) in missing {
                let stamp = merged.next_stamp(writer);
                CatalogTransaction::default().set(&mut merged, key, value, stamp);
                // A transaction does not advance the clock, so the next stamp would be the same.
                merged.advance_clock(stamp);
            }

            if compose::config(&merged, local).is_ok() {
                *self = merged;
            } else {
                left_out.push(system.name);
            }
        }

        self.copy_server_systems(former, &local.id, writer);
        left_out
    }

    /// Returns the entries of a system of `former` that this catalog has to take over.
    fn entries_to_copy(
        &self,
        former: &Self,
        system: &EffectiveSystem,
        history: History,
    ) -> Vec<(CatalogKey, Arc<str>)> {
        let system_key = CatalogKey::System(system.name.clone());

        // In a sharded system, each item is one shard. If the cluster has fixed the number of
        // shards already, the items of `former` could add shards beyond that number.
        let present = self.value(&system_key).map(|value| parse_value(&value));
        if present.is_some_and(|settings| !settings["config"][SHARD_COUNT].is_null()) {
            return Vec::new();
        }

        let mut missing = vec![(system_key.clone(), &system.value)];
        for (item, value) in &system.items {
            missing.push((CatalogKey::Item(system.name.clone(), item.clone()), value));
        }
        missing.retain(|(key, _)| self.should_copy(former, key, history));

        // Items cannot come without their system, which would be the first of the missing entries.
        if self.value(&system_key).is_none() && missing.first().is_none_or(|(key, _)| *key != system_key) {
            return Vec::new();
        }

        missing.into_iter().map(|(key, value)| (key, value.clone())).collect()
    }

    /// Returns whether an entry of `former` is missing in the cluster's catalog, and was not
    /// removed there.
    fn should_copy(&self, former: &Self, key: &CatalogKey, history: History) -> bool {
        if self.value(key).is_some() {
            return false;
        }
        match (history, former.get(key)) {
            // With a shared history, the usual merge rule decides, including the floor.
            (History::Shared, record) => record.is_some_and(|record| self.wants(key, record)),
            // The floor says nothing about a separate history, so only a later tombstone counts as
            // a removal.
            (History::Separate, Some(record)) => {
                self.get(key).is_none_or(|in_cluster| in_cluster.stamp < record.stamp)
            }
            // Without a record, the entry comes from the config file of `former`.
            (History::Separate, None) => self.get(key).is_none(),
        }
    }

    /// Adds the systems that the server has in `former` to its entry here, as far as they exist.
    fn copy_server_systems(&mut self, former: &Self, id: &str, writer: u16) {
        let key = CatalogKey::Server(id.to_owned());
        let systems_in =
            |catalog: &Self| catalog.value(&key).map(|entry| systems_of(&entry)).unwrap_or_default();
        let present = systems_in(self);
        let mut wanted: BTreeSet<_> = &systems_in(former) | &present;
        wanted.retain(|name| self.value(&CatalogKey::System(name.clone())).is_some());
        if wanted == present {
            return;
        }

        let change = Map::from_iter([("systems".to_owned(), json!(wanted))]);
        let stamp = self.next_stamp(writer);
        // It fails only if the server is not listed, and then this catalog is not used.
        let _ =
            CatalogTransaction::default().apply(self, &Edit::ChangeServer { id: id.into(), change }, stamp);
        self.advance_clock(stamp);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{FileLayer, LamportStamp};
    use crate::config::ClusterKey;

    /// Returns a catalog of the server `a`, with one edit for each stamp and item of the system `job`.
    fn catalog(system: &serde_json::Value, items: &[(u64, &str)]) -> Catalog {
        let file = json!({"servers": {"a": {"ip": "10.0.0.1"}}});
        let mut catalog = Catalog::new(FileLayer::new(0, &file).expect("a file"));
        let mut value = system.as_object().expect("an object").clone();
        value.extend([("alive".into(), json!("memory_up")), ("down".into(), json!("memory_down"))]);

        let mut edits = vec![(1, Edit::SetSystem { name: "job".into(), value, new: true })];
        for (count, item) in items {
            edits.push((*count, Edit::SetItem { system: "job".into(), value: json!(item), new: true }));
        }
        for (count, edit) in edits {
            let stamp = LamportStamp { count, writer: 1 };
            CatalogTransaction::default().apply(&mut catalog, &edit, stamp).expect("a valid edit");
            catalog.advance_clock(stamp);
        }
        catalog
    }

    fn items_after(mut theirs: Catalog, former: &Catalog, history: History) -> Vec<String> {
        let left_out = theirs.carry_over(former, history, &LocalSettings::alone("a", ClusterKey([1; 32])));
        assert_eq!(left_out, Vec::<String>::new());
        assert!(theirs.records().all(|(_, record)| record.stamp.count <= theirs.count()));
        theirs.effective().systems.remove(0).items.into_iter().map(|(name, _)| name).collect()
    }

    #[test]
    fn an_item_below_the_new_floor_counts_as_removed_only_with_a_shared_history() {
        let former = catalog(&json!({}), &[(5, "old"), (30, "new")]);
        let mut theirs = catalog(&json!({}), &[(7, "x")]);
        theirs.raise_floor(20);

        assert_eq!(items_after(theirs.clone(), &former, History::Shared), ["x", "new"]);
        assert_eq!(items_after(theirs, &former, History::Separate), ["x", "old", "new"]);
    }

    #[test]
    fn the_shards_of_the_new_cluster_stay_as_they_are() {
        let former = catalog(&json!({"config": {SHARD_COUNT: 2}}), &[(5, "0"), (6, "1")]);
        let theirs = catalog(&json!({"config": {SHARD_COUNT: 1}}), &[(5, "0")]);
        assert_eq!(items_after(theirs, &former, History::Separate), ["0"]);
    }
}
