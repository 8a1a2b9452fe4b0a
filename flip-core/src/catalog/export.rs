//! Writes the running config as a config file, for `flip export`. The input is a [`Listing`], which
//! has the servers, the systems and their items as separate entries. `to_file` nests them as a
//! config file does:
//!
//! ```text
//! {
//!   "version": 8,                        one above the running version
//!   "id": "a",                           the local keys, which differ from server to server
//!   "lease": 2000,                       the cluster-wide keys
//!   "servers": {"a": {"ip": "10.0.0.1"}},
//!   "cluster": {"system": {"ip": {"data": ["10.0.0.9"]}}}     `data` has a system's items
//! }
//! ```

use serde_json::{Map, Value, json};

use super::list::{ListedItem, ListedSystem, Listing};
use crate::config::is_ip_in_json;

impl Listing {
    /// Returns the running config as the content of a config file, with the next `version`. `own`
    /// has the local keys of one server, which the catalog does not store.
    #[must_use]
    pub fn to_file(&self, own: Map<String, Value>) -> Value {
        let mut root = Map::from_iter([("version".to_owned(), json!(self.version + 1))]);
        root.extend(own);

        // `self.cluster` has all cluster-wide keys of a file's top level. One of them is the
        // section `cluster`, which is held back because the systems have to be added to it.
        let mut cluster_section = Map::new();
        for (key, value) in self.cluster.value.as_object().into_iter().flatten() {
            match value {
                Value::Object(section) if key == "cluster" => cluster_section = section.clone(),
                _ => {
                    root.insert(key.clone(), value.clone());
                }
            }
        }
        cluster_section.insert("system".to_owned(), self.export_systems());

        root.insert("servers".to_owned(), self.export_servers());
        root.insert("cluster".to_owned(), Value::Object(cluster_section));
        Value::Object(root)
    }

    fn export_systems(&self) -> Value {
        let mut systems = Map::new();
        for system in &self.systems {
            let mut settings = system.entry.value.as_object().cloned().unwrap_or_default();
            let items = system.items.iter().map(|item| self.export_item(system, item));
            settings.insert("data".to_owned(), items.collect());
            systems.insert(system.name.clone(), Value::Object(settings));
        }
        Value::Object(systems)
    }

    fn export_servers(&self) -> Value {
        let servers = self.servers.iter().map(|server| (server.id.clone(), server.entry.value.clone()));
        Value::Object(servers.collect())
    }

    /// Returns an item as an element of `data`. If an operator has moved the item with `flip move`,
    /// the target server becomes the item's `prefer`, because a file cannot express a move:
    ///
    /// ```text
    /// "10.0.0.9", moved to b     becomes     {"ip": "10.0.0.9", "prefer": "b"}
    /// ```
    pub(super) fn export_item(&self, system: &ListedSystem, item: &ListedItem) -> Value {
        let value = &item.entry.value;
        let ListedItem { moved: true, home: Some(move_target), .. } = item else { return value.clone() };
        let Some(mut settings) = self.item_as_object(system, value) else { return value.clone() };

        if settings.get("prefer").is_none_or(Value::is_null) {
            settings.insert("prefer".to_owned(), json!(move_target));
        }
        Value::Object(settings)
    }

    /// Expands the short forms of an item (a string or a list) to the equivalent object, which can
    /// take more keys. Returns none for a list that has to stay as it is.
    fn item_as_object(&self, system: &ListedSystem, item: &Value) -> Option<Map<String, Value>> {
        let is_address = is_ip_in_json(&system.name, &system.entry.value);
        match item {
            Value::Object(settings) => Some(settings.clone()),
            // Only a list of addresses has an equivalent object.
            Value::Array(_) if !is_address => None,
            // A list like `["a", "10.0.0.9"]` names its preferred server already.
            Value::Array(list) if list.first().is_some_and(|first| self.is_server_id(first)) => None,
            _ => {
                let key = if is_address { "ip" } else { "name" };
                Some(Map::from_iter([(key.to_owned(), item.clone())]))
            }
        }
    }

    fn is_server_id(&self, value: &Value) -> bool {
        self.servers.iter().any(|server| *value == *server.id)
    }
}
