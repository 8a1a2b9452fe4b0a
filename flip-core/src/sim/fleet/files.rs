//! The names, addresses and config files of numbered servers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::LazyLock;

use serde_json::{Map, Value, json};

use super::SERVICE_NAME;
use crate::base::id::ShortId;
use crate::config::DEFAULT_PORT;
use crate::embedded::MemberSettings;

/// The system of the first config file.
pub(in crate::sim) const SYSTEM: &str = "job";
/// Its items.
pub const ITEMS: [&str; 4] = ["w", "x", "y", "z"];
/// The singleton of the programs.
pub(in crate::sim) const LEADER: &str = "leader";
/// How many colliding ids share a short id.
const GROUP_SIZE: usize = 3;

pub fn name_of(machine: usize) -> String {
    format!("s{}", machine + 1)
}

/// Returns the name of a machine that has the same short id as the two beside it.
pub(in crate::sim) fn colliding_name_of(machine: usize) -> String {
    static GROUPS: LazyLock<Vec<Vec<usize>>> = LazyLock::new(|| collisions(name_of));

    name_of(GROUPS[machine / GROUP_SIZE][machine % GROUP_SIZE])
}

/// Returns addresses of pods. Each three in a row give their pods the same short id.
pub(in crate::sim) fn colliding_pod_addresses() -> impl Iterator<Item = SocketAddr> {
    static GROUPS: LazyLock<Vec<Vec<usize>>> =
        LazyLock::new(|| collisions(|number| MemberSettings::default_id(pod_address(number))));

    GROUPS.iter().flatten().map(|number| pod_address(*number))
}

fn pod_address(number: usize) -> SocketAddr {
    let [.., high, low] = number.to_be_bytes();
    SocketAddr::from(([10, 2 + high, low % 3, 2 + low / 3], DEFAULT_PORT))
}

/// Returns groups of numbers whose ids have the same short id.
fn collisions(id_of: impl Fn(usize) -> String) -> Vec<Vec<usize>> {
    let mut groups: BTreeMap<ShortId, Vec<usize>> = BTreeMap::new();
    for number in 0..20_000 {
        groups.entry(ShortId::of(&id_of(number))).or_default().push(number);
    }
    groups.into_values().filter(|group| group.len() == GROUP_SIZE).collect()
}

pub(in crate::sim) fn address_of(machine: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, u8::try_from(machine + 1).expect("few machines")], DEFAULT_PORT))
}

/// Returns the config file of one of the first `founders` machines, with these further keys.
pub fn founder_file(machine: usize, founders: usize, keys: &Map<String, Value>, version: u64) -> String {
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
