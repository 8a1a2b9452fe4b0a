//! Copies the systems and items of a server's own catalog into the catalog of the cluster that it
//! joins again (`node::replica::join::rejoin`). In this file, `self` is the cluster's catalog,
//! which survives, and `own` is the server's previous catalog.
//!
//! Two catalogs that were edited apart cannot simply be merged. Each has a *floor*, the stamp
//! counter up to which it has purged the records of removals, and refuses an unknown entry below
//! that floor as a removed one. So the missing entries are written again, with new stamps of the
//! cluster's catalog.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Map, json};

use super::change::CatalogTransaction;
use super::compose::{self, EffectiveSystem};
use super::dangling::systems_of;
use super::edit::Edit;
use super::entry::CatalogKey;
use super::file::{LocalSettings, parse_value};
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
    /// Adds what `own` has and this catalog lacks, and the systems that the server takes part in.
    /// Returns the systems that were left out, because they make no valid config here.
    pub(crate) fn carry_over(&mut self, own: &Self, history: History, local: &LocalSettings) -> Vec<String> {
        let writer = ShortId::of(&local.id).0;
        let mut left_out = Vec::new();
        for system in own.effective().systems {
            let missing = self.missing_entries(own, &system, history);
            if missing.is_empty() {
                continue;
            }

            let mut merged = self.clone();
            for (key, value) in missing {
                let stamp = merged.next_stamp(writer);
                CatalogTransaction::default().set(&mut merged, key, value, stamp);
                merged.count_stamp(stamp.count);
            }

            if compose::config(&merged, local).is_ok() {
                *self = merged;
            } else {
                left_out.push(system.name);
            }
        }

        self.carry_participation(own, &local.id, writer);
        left_out
    }

    /// Returns the entries of a system of `own` that this catalog has to take over.
    fn missing_entries(
        &self,
        own: &Self,
        system: &EffectiveSystem,
        history: History,
    ) -> Vec<(CatalogKey, Arc<str>)> {
        let system_key = CatalogKey::System(system.name.clone());

        // A system has a single number of shards. If the cluster has set that number already, the
        // items of `own` would add shards beyond it.
        let present = self.value(&system_key).map(|value| parse_value(&value));
        if present.is_some_and(|settings| !settings["config"][SHARD_COUNT].is_null()) {
            return Vec::new();
        }

        let mut missing = vec![(system_key.clone(), &system.value)];
        for (item, value) in &system.items {
            missing.push((CatalogKey::Item(system.name.clone(), item.clone()), value));
        }
        missing.retain(|(key, _)| self.lacks(own, key, history));

        // Items cannot come without their system, which would be the first of the missing entries.
        if self.value(&system_key).is_none() && missing.first().is_none_or(|(key, _)| *key != system_key) {
            return Vec::new();
        }

        missing.into_iter().map(|(key, value)| (key, value.clone())).collect()
    }

    /// Returns whether an entry of `own` is missing in the cluster's catalog, and was not removed
    /// there.
    fn lacks(&self, own: &Self, key: &CatalogKey, history: History) -> bool {
        if self.value(key).is_some() {
            return false;
        }
        match (history, own.get(key)) {
            // With a shared history, the usual merge rule decides, including the floor.
            (History::Shared, record) => record.is_some_and(|record| self.wants(key, record)),
            // The floor says nothing about a separate history, so only a later tombstone counts as
            // a removal.
            (History::Separate, Some(record)) => self.get(key).is_none_or(|ours| ours.stamp < record.stamp),
            // Without a record, the entry comes from the config file of `own`.
            (History::Separate, None) => self.get(key).is_none(),
        }
    }

    /// Adds the systems that the server has in `own` to its entry here, as far as they exist.
    fn carry_participation(&mut self, own: &Self, id: &str, writer: u16) {
        let key = CatalogKey::Server(id.to_owned());
        let systems_in =
            |catalog: &Self| catalog.value(&key).map(|entry| systems_of(&entry)).unwrap_or_default();
        let present = systems_in(self);
        let mut wanted: BTreeSet<_> = &systems_in(own) | &present;
        wanted.retain(|name| self.value(&CatalogKey::System(name.clone())).is_some());
        if wanted == present {
            return;
        }

        let change = Map::from_iter([("systems".to_owned(), json!(wanted))]);
        let stamp = self.next_stamp(writer);
        // It fails only if the server is not listed, and then this catalog is not used.
        let _ =
            CatalogTransaction::default().apply(self, &Edit::ChangeServer { id: id.into(), change }, stamp);
        self.count_stamp(stamp.count);
    }

    /// Raises the catalog's counter to that of a record that was just written. A transaction does
    /// not do that, so the next stamp would be the same again.
    fn count_stamp(&mut self, count: u64) {
        let (_, max_tombstone_count) = self.counters();
        self.set_counters(count, max_tombstone_count);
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
            catalog.count_stamp(count);
        }
        catalog
    }

    fn items_after(mut theirs: Catalog, own: &Catalog, history: History) -> Vec<String> {
        let left_out = theirs.carry_over(own, history, &LocalSettings::alone("a", ClusterKey([1; 32])));
        assert_eq!(left_out, Vec::<String>::new());
        assert!(theirs.records().all(|(_, record)| record.stamp.count <= theirs.count()));
        theirs.effective().systems.remove(0).items.into_iter().map(|(name, _)| name).collect()
    }

    #[test]
    fn an_item_below_the_new_floor_counts_as_removed_only_with_a_shared_history() {
        let own = catalog(&json!({}), &[(5, "old"), (30, "new")]);
        let mut theirs = catalog(&json!({}), &[(7, "x")]);
        theirs.raise_floor(20);

        assert_eq!(items_after(theirs.clone(), &own, History::Shared), ["x", "new"]);
        assert_eq!(items_after(theirs, &own, History::Separate), ["x", "old", "new"]);
    }

    #[test]
    fn the_shards_of_the_new_cluster_stay_as_they_are() {
        let own = catalog(&json!({"config": {SHARD_COUNT: 2}}), &[(5, "0"), (6, "1")]);
        let theirs = catalog(&json!({"config": {SHARD_COUNT: 1}}), &[(5, "0")]);
        assert_eq!(items_after(theirs, &own, History::Separate), ["0"]);
    }
}
