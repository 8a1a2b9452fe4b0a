//! Compares a system's pool in etcd with the items of that system, and returns the edits that make
//! the items match.

use std::collections::BTreeMap;
use std::net::IpAddr;

use flip_core::catalog::Edit;
use flip_core::config::{Config, EtcdPool, Item};
use flip_core::status::Status;
use flip_systems::internal::etcd::PoolListing;
use serde_json::json;

use crate::shared::status_queries::is_up;

/// The difference between a pool and the items of its system.
pub struct PoolDiff {
    /// Addresses that have no item or a different prefix, each with the holder that etcd lists.
    added: Vec<(IpAddr, Option<String>)>,
    /// Names of items whose entries are gone.
    pub removed: Vec<String>,
    /// The number of items that stay.
    pub kept: usize,
}

impl PoolDiff {
    pub fn of(config: &Config, pool: &EtcdPool, listing: &PoolListing) -> Self {
        let items = pool_items(config, &pool.system);
        let (kept, removed): (Vec<_>, Vec<_>) =
            items.partition(|(_, address)| listing.addresses.contains_key(address));

        let configured = configured_addresses(config, pool);
        let mut added = Vec::new();
        for (address, holder) in &listing.addresses {
            let is_new = match configured.get(address) {
                None => true,
                Some(AddressOrigin::ThisPool { prefix_len }) => *prefix_len != pool.prefix_of(*address),
                Some(AddressOrigin::Other) => false,
            };
            if is_new {
                added.push((*address, holder.clone()));
            }
        }

        Self {
            added,
            removed: removed.into_iter().map(|(item, _)| item.name.clone()).collect(),
            kept: kept.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && self.removed.is_empty()
    }

    /// Returns the edits that bring the items in line with the pool. An address is skipped while
    /// etcd names a holder that is not a live flip server, because a running yaim (the tool
    /// that flip replaces here) may still have it.
    pub fn into_edits(self, pool: &EtcdPool, status: &Status) -> Vec<Edit> {
        let mut edits = Vec::new();
        for item in self.removed {
            edits.push(Edit::RemoveItem { system: pool.system.clone(), item });
        }
        for (address, holder) in self.added {
            if holder.is_none_or(|holder| is_up(status, &holder)) {
                let net = format!("{address}/{}", pool.prefix_of(address));
                let value = json!({ "name": address.to_string(), "ip": net, "pool": true });
                edits.push(Edit::SetItem { system: pool.system.clone(), value, new: false });
            }
        }
        edits
    }
}

enum AddressOrigin {
    ThisPool {
        prefix_len: u8,
    },
    /// The item was configured by hand, or belongs to another system, so the pool leaves it alone.
    Other,
}

/// Returns the addresses of all items of the config.
fn configured_addresses(config: &Config, pool: &EtcdPool) -> BTreeMap<IpAddr, AddressOrigin> {
    let mut addresses = BTreeMap::new();
    for system in &config.systems {
        // A retired item has been removed, and stays in the config only until it is released.
        for item in system.items.iter().filter(|item| !item.retired) {
            let is_of_pool = system.name == pool.system && item.of_pool;
            for part in item.ip.iter().flat_map(|ip| &ip.parts) {
                let prefix_len = part.net.prefix_len();
                let origin =
                    if is_of_pool { AddressOrigin::ThisPool { prefix_len } } else { AddressOrigin::Other };
                addresses.insert(part.net.addr(), origin);
            }
        }
    }
    addresses
}

/// Returns the items that came from the pool of a system, with their addresses.
pub fn pool_items<'c>(config: &'c Config, system: &'c str) -> impl Iterator<Item = (&'c Item, IpAddr)> {
    let systems = config.systems.iter().filter(move |known| known.name == system);
    let items = systems.flat_map(|system| &system.items).filter(|item| item.of_pool && !item.retired);
    items.filter_map(|item| Some((item, item.ip.as_ref()?.parts.first()?.net.addr())))
}

#[cfg(test)]
mod tests {
    use flip_core::config::{ConfigOverrides, ConfigSource, load};
    use flip_core::{Node, Start, Time};

    use super::*;

    #[test]
    fn items_become_those_of_the_pool() {
        let text = r#"{"key": "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
            "servers": {"a": {"ip": "10.0.0.1", "systems": ["ip"]}},
            "cluster": {"system": {"ip": {
                "config": {"interface": "eth0"},
                "pool": {"etcd": "http://10.0.0.5", "prefix": 24},
                "data": [
                    "10.0.0.8",
                    {"ip": "10.0.0.9/24", "pool": true},
                    {"name": "10.0.0.10", "ip": "10.0.0.10/32", "pool": true},
                    {"ip": "10.0.0.11/24", "pool": true}
                ]
            }}}}"#;
        let overrides = ConfigOverrides { id: Some("a"), ..ConfigOverrides::default() };
        let config = load(&ConfigSource { file: "test", text }, &overrides).unwrap().config;
        let start = Start { generation: 1, seed: [1; 32], keys: None };
        let status = Node::new(config.clone().into(), start, Time::ZERO).status(Time::ZERO);
        let pool = config.pools[0].as_ref();
        let entries = [("8", None), ("10", None), ("11", Some("a")), ("12", Some("a")), ("13", Some("db9"))];
        let entry = |(end, holder): (&str, Option<&str>)| {
            (format!("10.0.0.{end}").parse().unwrap(), holder.map(str::to_owned))
        };
        let listing = PoolListing { addresses: entries.map(entry).into(), ..PoolListing::default() };
        let change = PoolDiff::of(&config, pool, &listing);
        assert_eq!((change.kept, change.removed.clone()), (2, vec!["10.0.0.9/24".to_owned()]));
        let edits: Vec<_> = change.into_edits(pool, &status).iter().map(|edit| format!("{edit:?}")).collect();
        assert_eq!(edits.len(), 3, "{edits:?}");
        for (edit, part) in edits.iter().zip(["10.0.0.9/24", "10.0.0.10/24", "10.0.0.12/24"]) {
            assert!(edit.contains(part), "{edit}");
        }
    }
}
