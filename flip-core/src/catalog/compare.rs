//! Compares a config file with the running config, for `flip reload` and its dry run, and exports the
//! running config as a file.
//!
//! Servers may run different files with the same `version` (a file conflict). The same file then changes
//! different entries on different servers, so a [`FileChange`] lists the changes by server.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::{Map, Value, json};

use super::entry::CatalogKey;
use super::file::{self, FileLayer, drop_interface, parse_value};
use super::list::{
    ConflictingEntry, EntryOrigin, ListedFileConflict, ListedItem, ListedSystem, ListedValue, Listing,
};
use super::store::Catalog;
use crate::base::id::ServerHash;

/// The changes that a config file would make in the running cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileChange {
    /// The `version` of the file.
    pub version: u64,
    /// The version that the cluster runs.
    pub running: u64,
    /// The changes on the asked server, and on all others that run the same.
    pub here: EntryChanges,
    /// Ids of these servers.
    pub servers: Vec<String>,
    /// Servers on which there would be other changes, because they run another file of the same
    /// version; none if that file is not known here.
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
                if edited { self.taken_back.push(name) } else { self.changed.push(name) }
            }
        }
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Finds the settings in which two values differ, as paths like `config.interface`.
fn differing_settings(one: &Value, other: &Value, above: &str, found: &mut Vec<String>) {
    let (Value::Object(one), Value::Object(other)) = (one, other) else {
        found.extend(Some(above.to_owned()).filter(|path| !path.is_empty()));
        return;
    };
    let names: BTreeSet<_> = one.keys().chain(other.keys()).collect();
    for name in names.into_iter().filter(|name| one.get(*name) != other.get(*name)) {
        let path = if above.is_empty() { name.clone() } else { format!("{above}.{name}") };
        let value = |object: &Map<String, Value>| object.get(name).cloned().unwrap_or_default();
        differing_settings(&value(one), &value(other), &path, found);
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
        let conflicts = by_hash.into_values().map(|(servers, file)| {
            let entries = file.map(|file| {
                let entry = |key: &CatalogKey| ConflictingEntry::new(key, file.value(key).as_deref());
                self.differing_keys(file).into_iter().map(entry).collect()
            });
            ListedFileConflict { servers, entries }
        });
        conflicts.collect()
    }

    /// Returns the changes that this server's file would make where another one of the same version
    /// runs.
    pub(crate) fn changes_to(&self, theirs: &FileLayer) -> EntryChanges {
        let mut changes = EntryChanges::default();
        for key in self.differing_keys(theirs) {
            let [running, new] =
                [theirs, self.file()].map(|file| file.value(key).as_deref().map(parse_value));
            changes.record(key, running.as_ref(), new.as_ref(), false);
        }
        changes
    }

    /// Returns the entries that differ where another file runs. Edited entries are left out,
    /// because edits apply on all servers.
    fn differing_keys<'c>(&'c self, theirs: &'c FileLayer) -> Vec<&'c CatalogKey> {
        let (here, there) = (&self.file().parts.by_key, &theirs.parts.by_key);
        let differs = |key: &&CatalogKey| match (here.get(*key), there.get(*key)) {
            (Some(here), Some(there)) if here == there => false,
            (Some(here), Some(there)) if matches!(key, CatalogKey::Server(_)) => {
                let (mut here, mut there) = (parse_value(here), parse_value(there));
                drop_interface(&mut here);
                drop_interface(&mut there);
                here != there
            }
            (_, _) => true,
        };
        let keys: BTreeSet<_> = here.keys().chain(there.keys()).collect();
        keys.into_iter().filter(differs).filter(|key| self.active(key).is_none()).collect()
    }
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
        let [server, system, item] = [server, system, item].map(Option::<&String>::cloned);
        Self { server, system, item, value: value.and_then(|text| serde_json::from_str(text).ok()) }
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
        let differs = |id: &String| self.others.iter().any(|other| other.servers.contains(id));
        let ids = self.servers.iter().map(|server| &server.id);
        change.servers = ids.filter(|id| !differs(id)).cloned().collect();
        let changes =
            |other: &ListedFileConflict| other.entries.as_ref().map(|entries| self.changes(file, entries));
        let elsewhere = self.others.iter().map(|other| (other.servers.clone(), changes(other)));
        change.elsewhere = elsewhere.filter(|(_, changes)| changes.as_ref() != Some(&change.here)).collect();
        change
    }

    /// Returns what a file would change on servers where these entries are different.
    fn changes(&self, file: &FileLayer, other: &[ConflictingEntry]) -> EntryChanges {
        let mut changes = EntryChanges::default();
        let mut other: BTreeMap<CatalogKey, Option<&Value>> =
            other.iter().map(|entry| (entry.key(), entry.value.as_ref())).collect();
        let mut new: BTreeMap<&CatalogKey, Value> =
            file.parts.by_key.iter().map(|(key, value)| (key, parse_value(value))).collect();
        let moved: BTreeMap<CatalogKey, Value> = self.moved_items().collect();
        for (key, entry) in self.entries() {
            let running = other.remove(&key).unwrap_or(Some(&entry.value));
            let new = new.remove(&key);
            if new.is_some() && new.as_ref() == moved.get(&key) {
                continue;
            }
            if new.is_some() || !matches!(entry.from, EntryOrigin::Edit { until: None, .. }) {
                let edited = matches!(entry.from, EntryOrigin::Edit { .. });
                changes.record(&key, running, new.as_ref(), edited);
            }
        }
        for (key, running) in other {
            changes.record(&key, running, new.remove(&key).as_ref(), false);
        }
        for (key, value) in new {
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

    /// Returns an item as a config file has it: what `flip move` set is `prefer` there.
    fn item_as_config(&self, system: &ListedSystem, item: &ListedItem) -> Value {
        let value = &item.entry.value;
        let ListedItem { home: Some(home), moved: true, .. } = item else { return value.clone() };
        let is_ip = file::is_ip(&system.name, &system.entry.value);
        let is_server = |name: &Value| self.servers.iter().any(|server| *name == *server.id);
        let name = if is_ip { "ip" } else { "name" };
        let mut settings = match value {
            Value::Object(settings) => settings.clone(),
            // A list may begin with the home.
            Value::Array(list) if !is_ip || list.first().is_some_and(is_server) => return value.clone(),
            _ => Map::from_iter([(name.to_owned(), value.clone())]),
        };
        if settings.get("prefer").is_none_or(Value::is_null) {
            settings.insert("prefer".to_owned(), json!(home));
        }
        Value::Object(settings)
    }

    /// Returns the running config as the content of a config file, with the next `version`. `own`
    /// has the keys of one server alone.
    #[must_use]
    pub fn to_file(&self, own: Map<String, Value>) -> Value {
        let mut root = Map::from_iter([("version".to_owned(), json!(self.version + 1))]);
        root.extend(own);
        let mut cluster = Map::new();
        for (name, value) in self.cluster.value.as_object().into_iter().flatten() {
            match value {
                Value::Object(settings) if name == "cluster" => cluster = settings.clone(),
                _ => drop(root.insert(name.clone(), value.clone())),
            }
        }
        let servers = self.servers.iter().map(|server| (server.id.clone(), server.entry.value.clone()));
        root.insert("servers".to_owned(), Value::Object(servers.collect()));
        let systems = self.systems.iter().map(|system| {
            let mut value = system.entry.value.as_object().cloned().unwrap_or_default();
            let items = system.items.iter().map(|item| self.item_as_config(system, item));
            value.insert("data".to_owned(), items.collect());
            (system.name.clone(), Value::Object(value))
        });
        cluster.insert("system".to_owned(), Value::Object(systems.collect()));
        root.insert("cluster".to_owned(), Value::Object(cluster));
        Value::Object(root)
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
        let Self { added, removed, changed, taken_back: edits, interface: _ } = self;
        let kinds =
            [("add", added), ("remove", removed), ("change", changed), ("revert runtime edits of", edits)];
        let kinds = kinds.iter().filter(|(_, names)| !names.is_empty());
        let kinds: Vec<_> = kinds.map(|(what, names)| format!("{what} {}", format_names(names))).collect();
        f.write_str(&kinds.join("; "))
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
        if self.elsewhere.iter().any(|(_, changes)| changes.as_ref().is_some_and(|it| it.interface)) {
            text += &format!(" ({PER_HOST_INTERFACE_HINT})");
        }
        text
    }

    /// Returns the suffix for the message after a reload: the entries that it removed, and what the
    /// file would change if it applied to all servers.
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
