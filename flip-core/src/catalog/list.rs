//! The catalog as a list for operators and programs: all entries in effect, with their values and
//! origins.
//!
//! The HTTP API returns this list as JSON. `compare` and `export` work on the list too.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::dangling::systems_of;
use super::edit_checks::allowed_servers;
use super::effective::{EffectiveEntries, EffectiveSystem};
use super::entry::CatalogKey;
use super::file::parse_value;
use super::store::Catalog;
use super::votes::VOTERS_KEY;
use crate::base::id::{ServerHash, ShortId};

/// The whole catalog, as one server knows it, without removed entries.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct Listing {
    /// Version of the config file to which all edits apply.
    pub version: u64,
    /// Hash of the config file to which all edits apply, in hexadecimal; none without a file.
    pub hash: Option<String>,
    /// The settings of the whole cluster.
    pub cluster: ListedValue,
    /// All servers, in listed order.
    pub servers: Vec<ListedServer>,
    /// All systems, in listed order.
    pub systems: Vec<ListedSystem>,
    /// Servers that run another config file of the same version.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<ListedFileConflict>,
}

/// Servers that run another config file of the same version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "schema", schema(as = ListedOther))]
pub struct ListedFileConflict {
    /// Ids of the servers. They have the same file.
    pub servers: Vec<String>,
    /// What differs there; none if the asked server does not know their file.
    pub entries: Option<Vec<ConflictingEntry>>,
}

/// An entry that is different on other servers: a server, a system, an item, or the settings of the
/// whole cluster if it names none of them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "schema", schema(as = OtherEntry))]
pub struct ConflictingEntry {
    /// Id of the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    /// Name of the system, also if the entry is an item.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system: Option<String>,
    /// Name of the item.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub item: Option<String>,
    /// Its value on those servers; none if they do not have it.
    pub value: Option<Value>,
}

/// The value of an entry, with its origin.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "schema", schema(as = Listed))]
pub struct ListedValue {
    /// The value, as in a config file.
    pub value: Value,
    /// Its origin.
    pub from: EntryOrigin,
}

/// The origin of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", schema(as = Origin))]
pub enum EntryOrigin {
    /// The config file of this version.
    File(u64),
    /// An edit.
    Edit {
        /// Counter of the edit. If there are two edits of one entry, the larger counter wins.
        count: u64,
        /// Id of the server that received the edit; four hexadecimal digits if no server has that
        /// id now.
        by: String,
        /// The version of the config file whose entry it replaces, and with which it ends; none if
        /// no file has the entry.
        until: Option<u64>,
    },
}

/// A server.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ListedServer {
    /// Id of the server.
    pub id: String,
    /// Its settings.
    #[serde(flatten)]
    pub entry: ListedValue,
}

/// A system.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ListedSystem {
    /// Name of the system.
    pub name: String,
    /// Its settings, without its items.
    #[serde(flatten)]
    pub entry: ListedValue,
    /// Its items, in listed order.
    pub items: Vec<ListedItem>,
}

/// An item.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct ListedItem {
    /// Name of the item.
    pub name: String,
    /// Its settings.
    #[serde(flatten)]
    pub entry: ListedValue,
    /// Id of the home that the catalog keeps for it, because it was moved or stayed when servers or
    /// items changed; none if placement chooses its home.
    pub home: Option<String>,
    /// True if an operator chose that home (`flip move`). A config file has it as `prefer`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub moved: bool,
}

impl Catalog {
    /// Returns all entries that are in effect.
    #[must_use]
    pub fn list(&self) -> Listing {
        let effective = self.effective();
        let ids: Vec<&str> = effective.servers.iter().map(|(id, _)| id.as_str()).collect();
        let short_ids = ShortId::of_all(ids.iter().copied());
        let lister = Lister { catalog: self, effective: &effective, ids, short_ids };

        let servers = effective.servers.iter().map(|(id, value)| ListedServer {
            id: id.clone(),
            entry: lister.value(&CatalogKey::Server(id.clone()), value),
        });
        Listing {
            version: self.file().version,
            hash: (!self.file().is_empty()).then(|| format!("{:016x}", self.file().hash)),
            cluster: lister.cluster(),
            servers: servers.collect(),
            systems: effective.systems.iter().map(|system| lister.system(system)).collect(),
            others: self.list_conflicting_files(|server| lister.server_name(server)),
        }
    }
}

/// Builds the parts of a [`Listing`].
struct Lister<'a> {
    catalog: &'a Catalog,
    effective: &'a EffectiveEntries,
    /// The ids of the servers, and their short ids in the same order.
    ids: Vec<&'a str>,
    short_ids: Vec<ShortId>,
}

impl Lister<'_> {
    fn cluster(&self) -> ListedValue {
        let mut listed = self.value(&CatalogKey::Cluster, &self.effective.cluster);
        if let Some(settings) = listed.value.as_object_mut() {
            match self.catalog.requested_voters() {
                Some(voters) => settings.insert(VOTERS_KEY.to_owned(), voters.into()),
                None => settings.shift_remove(VOTERS_KEY),
            };
        }
        listed
    }

    fn system(&self, system: &EffectiveSystem) -> ListedSystem {
        ListedSystem {
            name: system.name.clone(),
            entry: self.value(&CatalogKey::System(system.name.clone()), &system.value),
            items: system.items.iter().map(|(name, value)| self.item(&system.name, name, value)).collect(),
        }
    }

    fn item(&self, system: &str, item: &str, value: &str) -> ListedItem {
        let home = self.effective.homes.get(&(system.to_owned(), item.to_owned()));
        ListedItem {
            name: item.to_owned(),
            entry: self.value(&CatalogKey::Item(system.to_owned(), item.to_owned()), value),
            home: home.map(ToString::to_string),
            moved: home.is_some_and(|home| self.was_moved_to(system, item, home)),
        }
    }

    /// Returns whether an operator has chosen this home. That counts only where the item may be.
    fn was_moved_to(&self, system: &str, item: &str, home: &str) -> bool {
        let server = self.catalog.value(&CatalogKey::Server(home.to_owned()));
        self.catalog.is_chosen_home(system, item, home)
            && server.is_some_and(|server| systems_of(&server).contains(system))
            && allowed_servers(self.catalog, system, item).is_none_or(|ids| ids.iter().any(|id| id == home))
    }

    fn value(&self, key: &CatalogKey, value: &str) -> ListedValue {
        // `active` returns the edit of this entry that is in effect. An edit without a value is a
        // removal, so it cannot be the origin of a listed value.
        let from = match self.catalog.active(key) {
            Some(record) if record.value.is_some() => EntryOrigin::Edit {
                count: record.stamp.count,
                by: self.writer_name(self.catalog.last_writer(key, record)),
                until: record.bound,
            },
            Some(_) | None => EntryOrigin::File(self.catalog.file().version),
        };
        ListedValue { value: parse_value(value), from }
    }

    /// Returns the id of the writer in a stamp, or its short id if no server has that now.
    fn writer_name(&self, writer: u16) -> String {
        match self.short_ids.iter().position(|short| short.0 == writer) {
            Some(at) => self.ids[at].to_owned(),
            None => format!("{writer:04x}"),
        }
    }

    fn server_name(&self, server: ServerHash) -> String {
        match self.ids.iter().find(|id| ServerHash::of(id) == server) {
            Some(id) => (*id).to_owned(),
            None => format!("{:?}", server.first_short_id()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{CatalogTransaction, Edit, FileLayer};

    #[test]
    fn the_list_shows_effective_entries_and_their_origin() {
        let root = r#"{"profile": "fast", "servers": {"a": {"ip": "10.0.0.1", "systems": ["job"]}},
            "cluster": {"system": {"job": {"alive": "memory_up", "data": ["x", "y"]}}}}"#;
        let root = serde_json::from_str(root).expect("JSON");
        let mut catalog = Catalog::new(FileLayer::new(7, &root).expect("a file"));
        let edits = r#"[{"set_item": {"system": "job", "value": "z"}}, {"remove_item": {"system": "job", "item": "y"}},
            {"change_item": {"system": "job", "item": "x", "change": {"isolated": "drop"}}},
            {"move_item": {"system": "job", "item": "z", "to": "a"}}]"#;
        let edits: Vec<Edit> = serde_json::from_str(edits).expect("edits");
        for (edit, writer) in edits.iter().zip([ShortId::of("a").0, 1, 2, 3]) {
            let stamp = catalog.next_stamp(writer);
            let mut changes = CatalogTransaction::default();
            changes.apply(&mut catalog, edit, stamp).expect("an edit");
            for (key, record) in changes.entries(&catalog) {
                catalog.merge(key, record);
            }
        }
        let list = catalog.list();
        let shown = serde_json::to_value(&list).expect("JSON");
        let hash = format!("{:016x}", catalog.file().hash);
        let expected = serde_json::json!({
            "version": 7, "hash": hash,
            "cluster": {"value": {"profile": "fast", "cluster": {}}, "from": {"file": 7}},
            "servers": [{"id": "a", "value": {"ip": "10.0.0.1", "systems": ["job"]}, "from": {"file": 7}}],
            "systems": [{"name": "job", "value": {"alive": "memory_up"}, "from": {"file": 7}, "items": [
                {"name": "x", "value": {"name": "x", "isolated": "drop"}, "home": null,
                    "from": {"edit": {"count": 3, "by": "0002", "until": 7}}},
                {"name": "z", "value": "z", "home": "a", "moved": true, "from": {"edit": {"count": 1, "by": "a", "until": null}}},
            ]}],
        });
        assert_eq!(shown, expected);
        assert_eq!(serde_json::from_value::<Listing>(shown).expect("it is read as well"), list);
        assert_eq!(Catalog::default().list().hash, None);
    }
}
