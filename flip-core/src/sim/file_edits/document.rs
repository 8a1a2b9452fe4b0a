//! A config as the admin thinks of it: a few keys with numbers.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::{Map, Value, json};

use crate::catalog::{Catalog, Edit};
use crate::sim::fleet::files::{ITEMS, SYSTEM, name_of};

/// The items of the system `ip`. Only `typos` changes them.
pub(super) const KEPT_ADDRESS: &str = "10.9.0.50";
/// In a pair, it has no lease either.
pub(super) const LEASED_ADDRESS: &str = "10.9.0.51";

/// Something that a file or a command can set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    /// A setting of the cluster. No command changes these.
    Cluster(u8),
    System(u8),
    /// A setting of one of the first items.
    ItemSetting(usize),
    Priority(usize),
    /// The existence of an item.
    Item(u64),
    /// The existence of a server. The number is the third byte of its address.
    Server(usize),
}

/// The keys that are set.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Document(pub(super) BTreeMap<Key, u64>);

pub(super) fn address(machine: usize, subnet: u64) -> SocketAddr {
    let bytes = [subnet, machine as u64 + 1].map(|number| u8::try_from(number).expect("a small number"));
    SocketAddr::from(([10, 0, bytes[0], bytes[1]], crate::config::DEFAULT_PORT))
}

impl Document {
    pub(super) fn get(&self, key: Key) -> Option<u64> {
        self.0.get(&key).copied()
    }

    pub(super) fn set(&mut self, key: Key, value: Option<u64>) {
        match value {
            Some(value) => self.0.insert(key, value),
            None => self.0.remove(&key),
        };
    }

    /// Returns the config file of a machine, with its entries in any order.
    pub(super) fn render(&self, machine: usize, is_pair: bool, rng: &mut StdRng) -> String {
        let isolated = if is_pair { "keep" } else { "drop" };
        let mut cluster = json!({ "config": {} });
        let mut system =
            json!({"alive": "memory_up", "down": "memory_down", "isolated": isolated, "config": {}});
        let mut items: Vec<_> = ITEMS.iter().map(|item| json!(item)).collect();
        let mut servers = Vec::new();

        for (key, value) in &self.0 {
            match *key {
                Key::Cluster(n) => cluster["config"][format!("c{n}")] = json!(value),
                Key::System(n) => system["config"][format!("s{n}")] = json!(value),
                Key::ItemSetting(at) => items[at] = json!({"name": ITEMS[at], "size": value}),
                Key::Item(n) => items.push(json!(format!("i{n}"))),
                Key::Server(at) => {
                    let mut server = json!({"ip": address(at, *value).ip(), "systems": [SYSTEM, "ip"]});
                    if let Some(priority) = self.get(Key::Priority(at)) {
                        server["priority"] = json!(priority);
                    }
                    servers.push((name_of(at), server));
                }
                Key::Priority(_) => {}
            }
        }

        // The first files of all machines are equal, because their order decides on the homes.
        if self.0.keys().any(|key| !matches!(key, Key::Server(_))) {
            items.shuffle(rng);
            servers.shuffle(rng);
        }
        system["data"] = items.into();
        let addresses = json!([KEPT_ADDRESS, {"ip": LEASED_ADDRESS, "isolated": isolated}]);
        cluster["system"] =
            json!({SYSTEM: system, "ip": {"config": {"interface": "eth0"}, "data": addresses}});

        let servers = Map::from_iter(servers);
        let mut file = json!({"id": name_of(machine), "servers": servers, "cluster": cluster});
        if is_pair {
            file["quorum"] = 1.into();
        }
        file.to_string()
    }

    /// Returns what is in effect in a catalog.
    pub(super) fn of_catalog(catalog: &Catalog) -> Self {
        let file = catalog.list().to_file(Map::new());
        let system = &file["cluster"]["system"][SYSTEM];
        let number = |name: &str| name[1..].parse::<u64>().expect("a letter and a number");
        let entries = |value: &Value| value.as_object().cloned().unwrap_or_default();

        let mut document = Self::default();
        for (name, value) in entries(&file["cluster"]["config"]) {
            document.set(Key::Cluster(number(&name) as u8), value.as_u64());
        }
        for (name, value) in entries(&system["config"]) {
            document.set(Key::System(number(&name) as u8), value.as_u64());
        }
        for (name, server) in entries(&file["servers"]) {
            let at = number(&name) as usize - 1;
            let subnet = server["ip"].as_str().and_then(|ip| ip.split('.').nth(2)?.parse().ok());
            document.set(Key::Server(at), subnet);
            document.set(Key::Priority(at), server["priority"].as_u64());
        }
        for item in system["data"].as_array().into_iter().flatten() {
            let name = item.get("name").unwrap_or(item).as_str().expect("a name");
            match ITEMS.iter().position(|first| *first == name) {
                Some(at) => document.set(Key::ItemSetting(at), item["size"].as_u64()),
                None => document.set(Key::Item(number(name)), Some(1)),
            }
        }
        document
    }
}

impl Key {
    /// Returns the command that gives this key a value; none if there is no such command.
    pub(super) fn edit(self, value: Option<u64>) -> Option<Edit> {
        let system = SYSTEM.to_owned();
        let change = |name: &str, value: Value| Map::from_iter([(name.to_owned(), value)]);
        Some(match (self, value) {
            (Self::System(n), _) => Edit::ChangeSystem {
                name: system,
                change: change("config", json!({ format!("s{n}"): value })),
            },
            (Self::ItemSetting(at), _) => {
                Edit::ChangeItem { system, item: ITEMS[at].into(), change: change("size", json!(value)) }
            }
            (Self::Priority(at), _) => {
                Edit::ChangeServer { id: name_of(at), change: change("priority", json!(value)) }
            }
            (Self::Item(n), Some(_)) => Edit::SetItem { system, value: json!(format!("i{n}")), new: false },
            (Self::Item(n), None) => Edit::RemoveItem { system, item: format!("i{n}") },
            (Self::Server(at), None) => Edit::RemoveServer { id: name_of(at) },
            (Self::Cluster(_) | Self::Server(_), _) => return None,
        })
    }
}
