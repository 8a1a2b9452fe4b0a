//! Writes the running config as a config file, for `flip export`.

use serde_json::{Map, Value, json};

use super::file;
use super::list::{ListedItem, ListedSystem, Listing};

impl Listing {
    /// Returns an item in the form for a config file. A file cannot express a `flip move`, so the
    /// server that the operator chose becomes the item's `prefer`.
    pub(super) fn item_as_config(&self, system: &ListedSystem, item: &ListedItem) -> Value {
        let value = &item.entry.value;
        let ListedItem { home: Some(home), moved: true, .. } = item else { return value.clone() };

        let is_ip = file::is_ip(&system.name, &system.entry.value);
        let mut settings = match value {
            Value::Object(settings) => settings.clone(),
            Value::Array(_) if !is_ip => return value.clone(),
            // A list of addresses that begins with a server id names its preferred server already.
            Value::Array(list) if list.first().is_some_and(|first| self.is_server(first)) => {
                return value.clone();
            }
            _ => {
                let name_key = if is_ip { "ip" } else { "name" };
                Map::from_iter([(name_key.to_owned(), value.clone())])
            }
        };

        if settings.get("prefer").is_none_or(Value::is_null) {
            settings.insert("prefer".to_owned(), json!(home));
        }
        Value::Object(settings)
    }

    fn is_server(&self, id: &Value) -> bool {
        self.servers.iter().any(|server| *id == *server.id)
    }

    /// Returns the running config as the content of a config file, with the next `version`. `own`
    /// has the local keys of one server, which the catalog does not store.
    #[must_use]
    pub fn to_file(&self, own: Map<String, Value>) -> Value {
        let mut root = Map::from_iter([("version".to_owned(), json!(self.version + 1))]);
        root.extend(own);

        let mut cluster = Map::new();
        for (name, value) in self.cluster.value.as_object().into_iter().flatten() {
            match value {
                Value::Object(settings) if name == "cluster" => cluster = settings.clone(),
                _ => {
                    root.insert(name.clone(), value.clone());
                }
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
