//! The names, addresses and config files of numbered servers.

use std::net::SocketAddr;

use serde_json::{Map, Value, json};

use super::SERVICE_NAME;
use crate::config::DEFAULT_PORT;

/// The system of the first config file.
pub(in crate::sim) const SYSTEM: &str = "job";
/// Its items.
pub(in crate::sim) const ITEMS: [&str; 4] = ["w", "x", "y", "z"];

pub(in crate::sim) fn name_of(machine: usize) -> String {
    format!("s{}", machine + 1)
}

pub(in crate::sim) fn address_of(machine: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, u8::try_from(machine + 1).expect("few machines")], DEFAULT_PORT))
}

/// Returns the config file of one of the first `founders` machines, with these further keys.
pub(in crate::sim) fn founder_file(
    machine: usize,
    founders: usize,
    keys: &Map<String, Value>,
    version: u64,
) -> String {
    let server = |at| (name_of(at), json!({ "ip": address_of(at).ip(), "systems": [SYSTEM] }));
    let servers: Map<_, _> = (0..founders).map(server).collect();
    let system = json!({ "alive": "memory_up", "down": "memory_down", "isolated": "drop", "data": ITEMS });

    let mut file = keys.clone();
    file.insert("id".into(), name_of(machine).into());
    file.insert("version".into(), version.into());
    file.insert("servers".into(), servers.into());
    file.insert("cluster".into(), json!({ "system": { SYSTEM: system } }));
    Value::from(file).to_string()
}

/// Returns the config file of a machine that joins. It asks `via` first, and then all others.
pub(in crate::sim) fn joiner_file(machine: usize, via: usize) -> String {
    let seeds = [address_of(via).to_string(), SERVICE_NAME.to_owned()];
    json!({ "id": name_of(machine), "bind": address_of(machine).ip(), "systems": [SYSTEM], "join": seeds })
        .to_string()
}
