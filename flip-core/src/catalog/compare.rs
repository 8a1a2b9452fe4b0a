//! Compares a config file with the running config, and words the result for `flip reload` and its
//! dry run. The entry point is `Listing::compare`. This is for files with `"reload": "replace"`;
//! `merge` has the preview for the others.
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

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;

use super::entry::CatalogKey;
use super::file::{FileLayer, drop_interface, parse_value};
use super::list::{ConflictingEntry, EntryOrigin, ListedFileConflict, ListedValue, Listing};
use super::store::Catalog;
use crate::base::id::ServerHash;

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
    /// True if the interface of a system changes.
    pub interface: bool,
}

impl EntryChanges {
    /// Records the change of one entry. `edited` is true if a command has changed it.
    pub(super) fn record(
        &mut self,
        key: &CatalogKey,
        running: Option<&Value>,
        new: Option<&Value>,
        edited: bool,
    ) {
        match (running, new) {
            (None, None) => {}
            (None, Some(_)) => self.added.push(key.to_string()),
            (Some(_), None) => self.removed.push(key.to_string()),
            (Some(running), Some(new)) if running == new => {}
            (Some(running), Some(new)) => {
                let mut settings = Vec::new();
                differing_settings(running, new, "", &mut settings);
                self.interface |= !matches!(key, CatalogKey::Server(_))
                    && settings.iter().any(|setting| setting.ends_with("config.interface"));

                let name = match settings.as_slice() {
                    [] => key.to_string(),
                    names => format!("{key} ({})", format_names(names)),
                };
                if edited {
                    self.taken_back.push(name);
                } else {
                    self.changed.push(name);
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
fn differing_settings(one: &Value, other: &Value, above: &str, found: &mut Vec<String>) {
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
        differing_settings(in_one, in_other, &path, found);
    }
}

impl Catalog {
    /// Lists the files of other servers that have the same version and different content.
    pub(super) fn list_conflicting_files(
        &self,
        name: impl Fn(ServerHash) -> String,
    ) -> Vec<ListedFileConflict> {
        let mut by_hash: BTreeMap<u64, (Vec<String>, Option<&FileLayer>)> = BTreeMap::new();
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

    /// Returns the changes that this server's file would make on a server that runs the file
    /// `theirs`.
    pub(crate) fn changes_to(&self, theirs: &FileLayer) -> EntryChanges {
        let mut changes = EntryChanges::default();
        for key in self.differing_keys(theirs) {
            let running = theirs.value(key).as_deref().map(parse_value);
            let new = self.file().value(key).as_deref().map(parse_value);
            changes.record(key, running.as_ref(), new.as_ref(), false);
        }
        changes
    }

    /// Returns the entries that differ where another file runs. Edited entries are left out,
    /// because edits apply on all servers.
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

/// Returns whether two files have the same value for a key, apart from a server's interface.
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

    fn key(&self) -> CatalogKey {
        match (&self.server, &self.system, &self.item) {
            (Some(id), ..) => CatalogKey::Server(id.clone()),
            (None, Some(system), Some(item)) => CatalogKey::Item(system.clone(), item.clone()),
            (None, Some(system), None) => CatalogKey::System(system.clone()),
            (None, None, _) => CatalogKey::Cluster,
        }
    }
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

        change.here = self.changes(file, &[]);
        for server in &self.servers {
            if !self.others.iter().any(|other| other.servers.contains(&server.id)) {
                change.servers.push(server.id.clone());
            }
        }

        for other in &self.others {
            let changes = other.entries.as_ref().map(|entries| self.changes(file, entries));
            if changes.as_ref() != Some(&change.here) {
                change.elsewhere.push((other.servers.clone(), changes));
            }
        }
        change
    }

    /// Returns what a file would change on a server. `conflicting` has the entries in which that
    /// server differs from this listing, and is empty for the asked server itself.
    fn changes(&self, file: &FileLayer, conflicting: &[ConflictingEntry]) -> EntryChanges {
        let mut running_there: BTreeMap<CatalogKey, Option<&Value>> =
            conflicting.iter().map(|entry| (entry.key(), entry.value.as_ref())).collect();
        let mut in_file: BTreeMap<&CatalogKey, Value> =
            file.parts.by_key.iter().map(|(key, value)| (key, parse_value(value))).collect();
        let moved: BTreeMap<CatalogKey, Value> = self.moved_items().collect();

        let mut changes = EntryChanges::default();
        for (key, entry) in self.entries() {
            let running = running_there.remove(&key).unwrap_or(Some(&entry.value));
            let new = in_file.remove(&key);
            let changes_nothing = match &new {
                // An export writes a `flip move` as `prefer`. A file that differs only in that
                // changes nothing.
                Some(new) => moved.get(&key) == Some(new),
                // An entry that a command has added outlasts the file.
                None => matches!(entry.from, EntryOrigin::Edit { until: None, .. }),
            };
            if !changes_nothing {
                let edited = matches!(entry.from, EntryOrigin::Edit { .. });
                changes.record(&key, running, new.as_ref(), edited);
            }
        }

        // The loop above has removed the keys of this listing from both maps. The remaining entries
        // exist only on the other server, or only in the file.
        for (key, running) in running_there {
            changes.record(&key, running, in_file.remove(&key).as_ref(), false);
        }
        for (key, value) in in_file {
            changes.record(key, None, Some(&value), false);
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
                (CatalogKey::Item(system.name.clone(), item.name.clone()), self.item_as_config(system, item))
            })
        })
    }
}

/// Maximum number of names that a message lists.
const MAX_LISTED_NAMES: usize = 10;

pub(super) fn format_names(names: &[String]) -> String {
    match names.len().saturating_sub(MAX_LISTED_NAMES) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names[..MAX_LISTED_NAMES].join(", ")),
    }
}

impl fmt::Display for EntryChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { added, removed, changed, taken_back, interface: _ } = self;
        let mut separator = "";
        for (verb, names) in [
            ("add", added),
            ("remove", removed),
            ("change", changed),
            ("revert runtime edits of", taken_back),
        ] {
            if !names.is_empty() {
                write!(f, "{separator}{verb} {}", format_names(names))?;
                separator = "; ";
            }
        }
        Ok(())
    }
}

/// What to do if the files of two servers differ in the interface of a system.
pub(crate) const PER_HOST_INTERFACE_HINT: &str =
    "to use a different interface on each host, set `servers.ID.config.interface`";

/// Describes the changes by server. Servers with the same changes are listed together.
pub(crate) fn describe_changes_by_server<'c>(
    changes: impl Iterator<Item = (&'c Vec<String>, &'c EntryChanges)>,
) -> String {
    let mut groups: Vec<(String, Vec<&str>)> = Vec::new();
    for (servers, changes) in changes.filter(|(_, changes)| !changes.is_empty()) {
        let text = changes.to_string();
        let ids = servers.iter().map(String::as_str);
        match groups.iter_mut().find(|(known, _)| *known == text) {
            Some((_, all)) => all.extend(ids),
            None => groups.push((text, ids.collect())),
        }
    }

    let groups = groups.iter().map(|(text, ids)| format!("on {}, {text}", ids.join(" and ")));
    groups.collect::<Vec<_>>().join("; and ")
}

impl FileChange {
    /// Returns the changes on servers that run another file; empty if there are none.
    fn describe_other_servers(&self) -> String {
        describe_changes_by_server(self.changes_on_other_servers())
    }

    fn changes_on_other_servers(&self) -> impl Iterator<Item = (&Vec<String>, &EntryChanges)> {
        self.elsewhere.iter().filter_map(|(servers, changes)| Some((servers, changes.as_ref()?)))
    }

    /// Returns the changes on all servers.
    fn describe_all_servers(&self) -> String {
        match self.elsewhere.as_slice() {
            [] => format!("on all servers, {}", self.here),
            _ => describe_changes_by_server(
                std::iter::once((&self.servers, &self.here)).chain(self.changes_on_other_servers()),
            ),
        }
    }

    /// Returns remarks about servers with conflicting files, to append to the description.
    fn remarks(&self) -> String {
        let mut text = String::new();
        for (servers, changes) in &self.elsewhere {
            if changes.is_none() {
                let servers = servers.join(" and ");
                text += &format!(". The effect on {servers} is unknown; run this command on {servers}");
            }
        }

        if self.changes_on_other_servers().any(|(_, changes)| changes.interface) {
            text += &format!(" ({PER_HOST_INTERFACE_HINT})");
        }
        text
    }

    /// Returns the suffix for the message after a reload: the entries that the reload removed, and,
    /// if it applied to this server only, what the file would change on the others.
    #[must_use]
    pub fn after(&self) -> String {
        // Such a file is ignored.
        if self.version < self.running {
            return String::new();
        }

        let applies_to_all = self.version > self.running;
        let mut removed: BTreeSet<_> = self.here.removed.iter().cloned().collect();
        if applies_to_all {
            removed.extend(self.changes_on_other_servers().flat_map(|(_, changes)| changes.removed.clone()));
        }
        let mut text = match removed.into_iter().collect::<Vec<_>>().as_slice() {
            [] => String::new(),
            names => format!("; removed: {}", format_names(names)),
        };

        let others = self.describe_other_servers();
        if !applies_to_all && !others.is_empty() {
            let next = self.running + 1;
            text += &format!("; \"version\": {next} would, {others}{}", self.remarks());
        }
        text
    }
}

/// The effect of a reload, as the end of a sentence that begins with `flip reload`.
impl fmt::Display for FileChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { version, running, here, .. } = self;
        let others = self.describe_other_servers();
        let remarks = self.remarks();
        let next = running + 1;

        if here.is_empty() && others.is_empty() {
            return write!(f, "would change nothing: the file matches the running config{remarks}");
        }
        match version.cmp(running) {
            Ordering::Greater => write!(f, "would, {}{remarks}", self.describe_all_servers()),
            Ordering::Equal => {
                if here.is_empty() {
                    f.write_str("would change nothing on this server, which already uses this file")?;
                } else {
                    write!(f, "would, on this server only, {here}")?;
                }
                write!(f, ". To update all servers, set \"version\": {next}")?;
                if !others.is_empty() {
                    write!(f, ", which would, {others}")?;
                }
                f.write_str(&remarks)
            }
            Ordering::Less => {
                write!(f, "would reject this outdated file: the cluster runs version {running}. ")?;
                write!(f, "With \"version\": {next} it would, {}{remarks}", self.describe_all_servers())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, json};

    use super::*;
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
