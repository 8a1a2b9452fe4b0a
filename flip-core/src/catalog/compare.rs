//! Compares a config file with the running config, for `flip reload` and its dry run. The result
//! names the *entries* (servers, systems, items and the cluster's settings) that the file would
//! change. This is for files with `"reload": "replace"`; `merge` has the preview for the others.
//!
//! The effect of such a file depends on its `version`:
//!
//! | version of the file | effect of a reload |
//! | --- | --- |
//! | higher than the cluster's | the file applies to all servers |
//! | equal | the file applies to this server only |
//! | lower | none |
//!
//! So servers may run different files with the same `version` (a *file conflict*). A new file then
//! changes different entries on different servers, and a [`FileChange`] lists the changes by
//! server.

mod describe;
mod other_files;

use std::collections::BTreeSet;

use serde_json::Value;

pub(super) use self::describe::format_names;
pub(crate) use self::describe::{PER_HOST_INTERFACE_HINT, describe_changes_by_server};
use super::entry::CatalogKey;
use super::file::{FileLayer, parse_value};
use super::list::{ConflictingEntry, EntryOrigin, ListedValue, Listing};
use crate::base::sorted_map::SortedMap;

/// The changes that a config file would make in the running cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileChange {
    /// The `version` of the file.
    pub version: u64,
    /// The version that the cluster runs.
    pub running: u64,
    /// The changes on the asked server, and on all servers that run the same file.
    pub here: EntryChanges,
    /// Ids of these servers.
    pub servers: Vec<String>,
    /// The servers that run another file of the same version, in groups, each with the changes
    /// there. The changes are none if the asked server does not have that group's file.
    pub elsewhere: Vec<(Vec<String>, Option<EntryChanges>)>,
}

/// Changes of entries, by their names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EntryChanges {
    /// Entries that the file has and the cluster does not.
    pub added: Vec<String>,
    /// Entries that would be gone.
    pub removed: Vec<String>,
    /// Entries with other values, and the settings that differ.
    pub changed: Vec<String>,
    /// Entries of the last file whose changes by commands would be lost.
    pub taken_back: Vec<String>,
    /// True if the interface of a system changes. The description then adds a hint on how to give
    /// each host an interface of its own.
    pub interface: bool,
}

/// Where the running value of an entry comes from.
#[derive(Clone, Copy)]
pub(super) enum ValueSource {
    File,
    Command,
}

impl Listing {
    /// Returns what a config file would change, on all servers. Entries that were added by a
    /// command stay, unless the file has them too.
    #[must_use]
    pub fn compare(&self, file: &FileLayer) -> FileChange {
        let mut change = FileChange { version: file.version, running: self.version, ..FileChange::default() };
        // The file has only local settings.
        if file.is_empty() {
            return change;
        }

        change.here = self.changes_on_server(file, &[]);
        for server in &self.servers {
            if !self.others.iter().any(|other| other.servers.contains(&server.id)) {
                change.servers.push(server.id.clone());
            }
        }

        for other in &self.others {
            let changes = other.entries.as_ref().map(|entries| self.changes_on_server(file, entries));
            if changes.as_ref() != Some(&change.here) {
                change.elsewhere.push((other.servers.clone(), changes));
            }
        }
        change
    }

    /// Returns what a file would change on a server. `conflicting` has the entries in which that
    /// server differs from this listing, and is empty for the asked server itself.
    fn changes_on_server(&self, file: &FileLayer, conflicting: &[ConflictingEntry]) -> EntryChanges {
        let mut running_there: SortedMap<CatalogKey, Option<&Value>> =
            conflicting.iter().map(|entry| (entry.key(), entry.value.as_ref())).collect();
        let mut in_file: SortedMap<&CatalogKey, Value> =
            file.parts.by_key.iter().map(|(key, value)| (key, parse_value(value))).collect();
        let moved: SortedMap<CatalogKey, Value> = self.moved_items().collect();

        let mut changes = EntryChanges::default();
        for (key, entry) in self.entries() {
            let running = running_there.remove(&key).unwrap_or(Some(&entry.value));
            let new = in_file.remove(&key);
            let changes_nothing = match &new {
                // An export writes a `flip move` as `prefer`. A file that differs only in that
                // changes nothing.
                Some(new) => moved.get(&key) == Some(new),
                // An entry that a command has added outlasts the file. `until` would be the version
                // of the file whose entry the command has replaced.
                None => matches!(entry.from, EntryOrigin::Edit { until: None, .. }),
            };
            if !changes_nothing {
                let source = match entry.from {
                    EntryOrigin::Edit { .. } => ValueSource::Command,
                    EntryOrigin::File(_) => ValueSource::File,
                };
                changes.record(&key, running, new.as_ref(), source);
            }
        }

        // The loop above has removed the keys of this listing from both maps. The remaining entries
        // exist only on the other server, or only in the file.
        for (key, running) in running_there {
            changes.record(&key, running, in_file.remove(&key).as_ref(), ValueSource::File);
        }
        for (key, value) in in_file {
            changes.record(key, None, Some(&value), ValueSource::File);
        }
        changes
    }

    fn entries(&self) -> impl Iterator<Item = (CatalogKey, &ListedValue)> {
        let servers =
            self.servers.iter().map(|server| (CatalogKey::Server(server.id.clone()), &server.entry));
        let systems = self.systems.iter().flat_map(|system| {
            let items = system.items.iter();
            let items =
                items.map(|item| (CatalogKey::Item(system.name.clone(), item.name.clone()), &item.entry));
            std::iter::once((CatalogKey::System(system.name.clone()), &system.entry)).chain(items)
        });
        std::iter::once((CatalogKey::Cluster, &self.cluster)).chain(servers).chain(systems)
    }

    /// Returns the items that an operator has moved, as a config file has them.
    fn moved_items(&self) -> impl Iterator<Item = (CatalogKey, Value)> {
        self.systems.iter().flat_map(|system| {
            let moved = system.items.iter().filter(|item| item.moved);
            moved.map(|item| {
                (CatalogKey::Item(system.name.clone(), item.name.clone()), self.export_item(system, item))
            })
        })
    }
}

impl EntryChanges {
    /// Records that an entry goes from its `running` value to a `new` one. None means absent.
    pub(super) fn record(
        &mut self,
        key: &CatalogKey,
        running: Option<&Value>,
        new: Option<&Value>,
        source: ValueSource,
    ) {
        match (running, new) {
            (None, None) => {}
            (None, Some(_)) => self.added.push(key.to_string()),
            (Some(_), None) => self.removed.push(key.to_string()),
            (Some(running), Some(new)) if running == new => {}
            (Some(running), Some(new)) => {
                let mut settings = Vec::new();
                collect_differing_settings(running, new, "", &mut settings);
                self.interface |= !matches!(key, CatalogKey::Server(_))
                    && settings.iter().any(|setting| setting.ends_with("config.interface"));

                let name = match settings.as_slice() {
                    [] => key.to_string(),
                    names => format!("{key} ({})", format_names(names)),
                };
                match source {
                    ValueSource::Command => self.taken_back.push(name),
                    ValueSource::File => self.changed.push(name),
                }
            }
        }
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Collects the settings in which two values differ, as paths like `config.interface`. `above` is
/// the path of the two values themselves.
fn collect_differing_settings(one: &Value, other: &Value, above: &str, found: &mut Vec<String>) {
    let (Value::Object(one), Value::Object(other)) = (one, other) else {
        if !above.is_empty() {
            found.push(above.to_owned());
        }
        return;
    };

    let names: BTreeSet<_> = one.keys().chain(other.keys()).collect();
    for name in names.into_iter().filter(|name| one.get(*name) != other.get(*name)) {
        let path = if above.is_empty() { name.clone() } else { format!("{above}.{name}") };
        let in_one = one.get(name).unwrap_or(&Value::Null);
        let in_other = other.get(name).unwrap_or(&Value::Null);
        collect_differing_settings(in_one, in_other, &path, found);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, json};

    use super::*;
    use crate::base::id::ServerHash;
    use crate::catalog::{Catalog, CatalogTransaction, Edit};

    const FILE: &str = r#"{"profile": "fast", "servers": {"a": {"ip": "10.0.0.1", "systems": ["job"]}},
        "cluster": {"system": {"job": {"alive": "memory_up", "data": ["x", "y"]}}}}"#;

    /// Returns a catalog with this file of version 7, in which x was changed and z was added.
    fn running() -> Catalog {
        let root = serde_json::from_str(FILE).expect("JSON");
        let catalog = Catalog::new(FileLayer::new(7, &root).expect("a file"));
        let edits = r#"[{"set_item": {"system": "job", "value": "z"}},
            {"change_item": {"system": "job", "item": "x", "change": {"isolated": "drop"}}}]"#;
        edited(catalog, edits)
    }

    fn edited(mut catalog: Catalog, edits: &str) -> Catalog {
        for edit in serde_json::from_str::<Vec<Edit>>(edits).expect("edits") {
            let (stamp, mut changes) = (catalog.next_stamp(1), CatalogTransaction::default());
            changes.apply(&mut catalog, &edit, stamp).expect("an edit");
            for (key, record) in changes.entries(&catalog) {
                catalog.merge(key, record);
            }
        }
        catalog
    }

    #[test]
    fn a_reload_can_be_previewed() {
        let list = running().list();
        let file = |version, from: &str, to: &str| {
            let root = serde_json::from_str(&FILE.replace(from, to)).expect("JSON");
            list.compare(&FileLayer::new(version, &root).expect("a file")).to_string()
        };
        let back = "revert runtime edits of item job/x";
        assert_eq!(file(8, "", ""), format!("would, on all servers, {back}"));
        let edited = file(8, r#""y"]"#, r#""w"]"#);
        assert_eq!(edited, format!("would, on all servers, add item job/w; remove item job/y; {back}"));
        let same = file(7, "fast", "patient");
        let expected = format!(
            "would, on this server only, change cluster (profile); {back}. \
             To update all servers, set \"version\": 8"
        );
        assert_eq!(same, expected);
        assert!(file(6, "", "").starts_with("would reject this outdated file: the cluster runs version 7."));
    }

    /// Two people change the same file, each on another server. Then one of them raises `version`.
    #[test]
    fn a_higher_version_is_compared_with_what_every_server_runs() {
        let file = |version, to: &str| {
            let text = FILE.replace(r#""x", "y""#, to).replace("fast", "patient");
            let root = serde_json::from_str(&text).expect("JSON");
            FileLayer::new(version, &root).expect("a file")
        };
        let mut catalog = running();
        catalog.set_file(file(7, r#""x", "y", "here""#));
        let (there, other) = (ServerHash(2 << 48), ServerHash(3 << 48));
        let theirs = file(7, r#""x", "y", "there""#);
        assert!(catalog.record_file_conflict(there, theirs.hash) && catalog.record_file_conflict(other, 5));
        assert!(!catalog.record_file_conflict(there, theirs.hash) && catalog.should_fetch_file_of(there));
        catalog.record_file_of(there, Some(theirs));
        assert!(!catalog.should_fetch_file_of(there));
        let describe = |file: &FileLayer| {
            let shown = serde_json::to_string(&catalog.list()).expect("JSON");
            let list: Listing = serde_json::from_str(&shown).expect("a listing");
            (list.compare(file).to_string(), list.compare(file).after())
        };
        let unknown = ". The effect on 0003 is unknown; run this command on 0003";
        let elsewhere = "on 0002, add item job/here; remove item job/there";
        let back = "revert runtime edits of item job/x";
        let (higher, after) = describe(&file(8, r#"{"name": "x", "isolated": "drop"}, "y", "here""#));
        assert_eq!(higher, format!("would, {elsewhere}{unknown}"));
        assert_eq!(after, "; removed: item job/there");
        let (same, after) = describe(&file(7, r#"{"name": "x", "isolated": "drop"}, "y", "here""#));
        let begin = "would change nothing on this server, which already uses this file";
        assert_eq!(
            same,
            format!("{begin}. To update all servers, set \"version\": 8, which would, {elsewhere}{unknown}")
        );
        assert_eq!(after, format!("; \"version\": 8 would, {elsewhere}{unknown}"));
        let (higher, after) = describe(&file(8, r#""x", "y""#));
        let expected =
            format!("on a, remove item job/here; {back}; and on 0002, remove item job/there; {back}");
        assert_eq!(higher, format!("would, {expected}{unknown}"));
        assert_eq!(after, "; removed: item job/here, item job/there");
        // The last server of a roll-out: the others have the file already.
        let (last, after) = describe(&file(7, r#"{"name": "x", "isolated": "drop"}, "y", "there""#));
        let expected = "would, on this server only, add item job/there; remove item job/here";
        assert_eq!(last, format!("{expected}. To update all servers, set \"version\": 8{unknown}"));
        assert_eq!(after, "; removed: item job/here");
    }

    #[test]
    fn settings_that_differ_are_named() {
        let system = |interface: &str| {
            let text =
                FILE.replace(r#""alive""#, &format!(r#""config": {{"interface": "{interface}"}}, "alive""#));
            FileLayer::new(0, &serde_json::from_str(&text).expect("JSON")).expect("a file")
        };
        let (mut catalog, theirs) = (Catalog::new(system("eth0")), system("ens3"));
        catalog.record_file_conflict(ServerHash(2 << 48), theirs.hash);
        catalog.record_file_of(ServerHash(2 << 48), Some(theirs));
        let expected =
            format!("would, on 0002, change system job (config.interface) ({PER_HOST_INTERFACE_HINT})");
        let version = FileLayer { version: 1, ..system("eth0") };
        assert_eq!(catalog.list().compare(&version).to_string(), expected);
    }

    #[test]
    fn the_running_config_is_a_file_that_changes_nothing() {
        let moves = r#"[{"move_item": {"system": "job", "item": "y", "to": "a"}},
            {"move_item": {"system": "job", "item": "x", "to": "a"}}]"#;
        let list = edited(running(), moves).list();
        let own = Map::from_iter([("key_file".to_owned(), json!("/etc/flip/key"))]);
        let mut file = list.to_file(own);
        assert_eq!((&file["version"], &file["key_file"]), (&json!(8), &json!("/etc/flip/key")));
        assert_eq!(
            file["cluster"]["system"]["job"]["data"],
            json!([{"name": "x", "isolated": "drop", "prefer": "a"}, {"name": "y", "prefer": "a"}, "z"]),
            "a home that an operator chose is there"
        );
        let root = file.as_object_mut().expect("an object");
        root.retain(|name, _| name != "version" && name != "key_file");
        let change = list.compare(&FileLayer::new(8, &file).expect("a file"));
        assert_eq!(change.to_string(), "would change nothing: the file matches the running config");
    }
}
