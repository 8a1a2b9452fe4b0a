//! Carries the additions and removals of a server's former catalog over to the catalog of the
//! cluster that it joins again (`node::replica::readmission`). In this file, `self` is the
//! cluster's catalog, which survives, and `former` is the one that the server had so far.
//!
//! Two catalogs that were edited apart cannot simply be merged, because each refuses an unknown
//! entry below its floor as a removed one. So one rule decides for each item and system: if one
//! catalog has it and the other has removed it, the later edit wins
//! ([`CatalogRecord::edit_time`]). The result is written with new stamps of the cluster's catalog.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Map, json};

use super::change::CatalogTransaction;
use super::compose;
use super::dangling::systems_of;
use super::edit::Edit;
use super::effective::EffectiveSystem;
use super::entry::{CatalogKey, CatalogRecord, LamportStamp};
use super::file::parse_value;
use super::forgotten::AUTOMATIC_WRITER;
use super::homes::{Receivers, preserve_homes_with};
use super::local::LocalSettings;
use super::store::Catalog;
use crate::base::id::ShortId;
use crate::config::SHARD_COUNT;

/// How a server's catalog relates to the one that replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum History {
    /// The server has only been away, so the cluster has seen all of its edits below the floor.
    Shared,
    /// Both clusters may have acknowledged edits that the other one never saw.
    Separate,
}

impl Catalog {
    /// Takes over the additions and removals of `former`, and the systems that the server takes
    /// part in. Returns the systems that were left out, because they make no valid config here.
    pub(crate) fn carry_over(
        &mut self,
        former: &Self,
        history: History,
        local: &LocalSettings,
    ) -> Vec<String> {
        let original = self.clone();

        self.carry_removals(former, history, local);
        let left_out = self.carry_additions(former, history, local);
        if self.digest() != original.digest() {
            self.preserve_homes_of(&original, local);
        }

        self.copy_server_systems(former, &local.id, ShortId::of(&local.id).0);
        left_out
    }

    /// Carries the removals over, also those of entries that the cluster has never had. Other
    /// servers that return may still have these.
    fn carry_removals(&mut self, former: &Self, history: History, local: &LocalSettings) {
        let tombstones = former.records().filter(|(key, record)| {
            key.is_item_or_system() && record.value.is_none() && former.value(key).is_none()
        });
        let tombstones = tombstones.map(|(key, record)| (key.clone(), record.clone()));
        let mut removals: Vec<_> = tombstones.chain(former.purged_tombstones()).collect();
        removals.retain(|(key, record)| {
            self.may_have_missed(record, history) && self.is_removal_later(key, record)
        });

        // A system can go only after its items, which sort behind it.
        removals.sort_unstable_by(|(left, _), (right, _)| right.cmp(left));
        let mut merged = self.clone();
        for (key, record) in removals {
            merged.carry_removal(key, record.edit_time());
        }

        if compose::config(&merged, local).is_ok() {
            *self = merged;
        }
    }

    /// Returns whether a removal is later than all that this catalog knows of its key.
    fn is_removal_later(&self, key: &CatalogKey, removal: &CatalogRecord) -> bool {
        match self.active(key) {
            // An entry of a config file has no time, and goes only by an edit of that very file.
            None if self.value(key).is_some() => removal.bound == Some(self.file().version),
            record => {
                record.map(CatalogRecord::edit_time).max(self.removal_time(key)) < Some(removal.edit_time())
            }
        }
    }

    fn carry_removal(&mut self, key: CatalogKey, time: u64) {
        let mut changes = CatalogTransaction::default();
        let stamp = self.stamp_after(time);
        match &key {
            CatalogKey::Item(system, _) if self.has_fixed_shards(system) => return,
            CatalogKey::Item(system, item) => changes.remove_placement_entries(self, system, item, stamp),
            CatalogKey::System(name) if self.value(&key).is_some() => {
                // Items that were added later keep their system.
                let systems = self.effective().systems;
                let has_items = systems.iter().any(|system| system.name == *name && !system.items.is_empty());
                if has_items
                    || changes.apply(self, &Edit::RemoveSystem { name: name.clone() }, stamp).is_err()
                {
                    return;
                }
            }
            _ => {}
        }

        changes.remove(self, key.clone(), stamp);
        self.keep_edit_time(key, time);
    }

    /// Returns the systems that were left out.
    fn carry_additions(&mut self, former: &Self, history: History, local: &LocalSettings) -> Vec<String> {
        let mut left_out = Vec::new();
        for system in former.effective().systems {
            let missing = self.entries_to_copy(former, &system, history);
            if missing.is_empty() {
                continue;
            }

            let mut merged = self.clone();
            for (key, value) in missing {
                let time = former.active(&key).map_or(0, CatalogRecord::edit_time);
                let stamp = merged.stamp_after(time);
                CatalogTransaction::default().set(&mut merged, key.clone(), value, stamp);
                merged.keep_edit_time(key, time);
            }

            if compose::config(&merged, local).is_ok() {
                *self = merged;
            } else {
                left_out.push(system.name);
            }
        }
        left_out
    }

    /// Returns the entries of a system of `former` that this catalog has to take over.
    fn entries_to_copy(
        &self,
        former: &Self,
        system: &EffectiveSystem,
        history: History,
    ) -> Vec<(CatalogKey, Arc<str>)> {
        if self.has_fixed_shards(&system.name) {
            return Vec::new();
        }

        let system_key = CatalogKey::System(system.name.clone());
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

    /// Returns whether an entry of `former` is missing here, and was not removed after its edit.
    fn should_copy(&self, former: &Self, key: &CatalogKey, history: History) -> bool {
        if self.value(key).is_some() {
            return false;
        }
        match former.active(key) {
            Some(record) => {
                self.may_have_missed(record, history) && self.removal_time(key) < Some(record.edit_time())
            }
            // The entry comes from the config file of `former`.
            None => history == History::Separate && self.removal_time(key).is_none(),
        }
    }

    fn may_have_missed(&self, record: &CatalogRecord, history: History) -> bool {
        history == History::Separate || record.stamp.count > self.floor()
    }

    /// Returns whether the cluster has fixed the items of a system, one for each shard.
    fn has_fixed_shards(&self, system: &str) -> bool {
        let settings = self.value(&CatalogKey::System(system.to_owned()));
        settings.is_some_and(|settings| !parse_value(&settings)["config"][SHARD_COUNT].is_null())
    }

    /// Takes a new stamp for the copy of an edit that was made at `time`.
    fn stamp_after(&mut self, time: u64) -> LamportStamp {
        self.advance_clock_to(time);
        let stamp = self.next_stamp(AUTOMATIC_WRITER);
        self.advance_clock(stamp);
        stamp
    }

    /// Gives a record that was just written the time of the edit that it copies. Otherwise the copy
    /// would win against a later edit that another returning server brings.
    fn keep_edit_time(&mut self, key: CatalogKey, time: u64) {
        let Some(record) = self.get(&key) else { return };
        let born = LamportStamp { count: time, writer: AUTOMATIC_WRITER };
        self.put(key, Some(CatalogRecord { born, ..record.clone() }));
    }

    /// Stores the homes that keep the items of `original` where they are.
    fn preserve_homes_of(&mut self, original: &Self, local: &LocalSettings) {
        let (Ok(before), Ok(mut after)) = (compose::config(original, local), compose::config(self, local))
        else {
            return;
        };

        let stamp = self.stamp_after(0);
        for (key, server) in preserve_homes_with(&before, &mut after, self, |_| Receivers::Nobody) {
            CatalogTransaction::default().set(self, key, server.into(), stamp);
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

    /// Returns a catalog of the server `a`, with one edit for each stamp and item of the system
    /// `job`.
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

    /// Returns the catalog after the removal of an item at this time, whose tombstone is purged.
    fn without(mut catalog: Catalog, count: u64, item: &str) -> Catalog {
        let edit = Edit::RemoveItem { system: "job".into(), item: item.into() };
        let stamp = LamportStamp { count, writer: 1 };
        CatalogTransaction::default().apply(&mut catalog, &edit, stamp).expect("a valid edit");
        catalog.raise_floor(count);
        catalog
    }

    #[test]
    fn an_item_below_the_new_floor_counts_as_removed_only_with_a_shared_history() {
        let former = catalog(&json!({}), &[(5, "old"), (30, "new")]);
        let mut theirs = catalog(&json!({}), &[(7, "x")]);
        theirs.raise_floor(20);

        assert_eq!(items_after(theirs.clone(), &former, History::Shared), ["x", "new"]);
        assert_eq!(items_after(theirs, &former, History::Separate), ["old", "x", "new"]);
    }

    #[test]
    fn the_later_of_an_addition_and_a_removal_wins_on_either_side() {
        let removed = without(catalog(&json!({}), &[(2, "x"), (3, "y")]), 20, "y");
        for (added_at, expected) in [(10, &["x"][..]), (30, &["x", "y"])] {
            let added = catalog(&json!({}), &[(2, "x"), (added_at, "y")]);

            assert_eq!(items_after(removed.clone(), &added, History::Separate), expected);
            assert_eq!(items_after(added, &removed, History::Separate), expected);
        }
    }

    #[test]
    fn a_removal_wins_in_whatever_order_two_servers_return() {
        let stale = catalog(&json!({}), &[(2, "x"), (3, "y")]);
        let informed = without(stale.clone(), 20, "y");

        for (first, second) in [(&stale, &informed), (&informed, &stale)] {
            let mut theirs = catalog(&json!({}), &[(2, "x"), (50, "z")]);
            theirs.carry_over(first, History::Separate, &LocalSettings::alone("a", ClusterKey([1; 32])));
            assert_eq!(items_after(theirs, second, History::Separate), ["x", "z"]);
        }
    }

    #[test]
    fn the_shards_of_the_new_cluster_stay_as_they_are() {
        let former = catalog(&json!({"config": {SHARD_COUNT: 2}}), &[(5, "0"), (6, "1")]);
        let theirs = catalog(&json!({"config": {SHARD_COUNT: 1}}), &[(5, "0")]);
        assert_eq!(items_after(theirs, &former, History::Separate), ["0"]);
    }
}
