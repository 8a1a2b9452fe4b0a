//! Describes for the operator how a new config differs from the previous one.

use std::collections::BTreeSet;

use crate::config::{Config, ItemList, ItemProperty};
use crate::node::items::host::host_items::abbreviated_list;

/// Largest number of names of one kind in a description.
const MAX_LISTED_NAMES: usize = 4;

/// The description of a config in which only settings differ, or the places of items.
pub const NO_DIFFERENCE: &str = "it has the same servers and items";

/// Describes the difference between two configs for the operator.
pub(super) fn describe_difference(old: &Config, new: &Config) -> String {
    let mut parts = Vec::new();
    for (kind, added, removed) in [
        ("server", missing_servers(new, old), missing_servers(old, new)),
        ("system", missing_systems(new, old), missing_systems(old, new)),
        ("item", missing_items(new, old), missing_items(old, new)),
    ] {
        for (done, names) in [("added", added), ("removed", removed)] {
            let list = abbreviated_list(&Vec::from_iter(&names), MAX_LISTED_NAMES);
            match names.len() {
                0 => {}
                1 => parts.push(format!("{kind} {list} {done}")),
                _ => parts.push(format!("{kind}s {list} {done}")),
            }
        }
    }

    if parts.is_empty() {
        parts = describe_resolved_changes(old, new);
    }
    if parts.is_empty() {
        parts = describe_redefinitions(old, new);
    }
    if parts.is_empty() { NO_DIFFERENCE.to_owned() } else { parts.join("; ") }
}

/// Names the addresses that come up anew. A library's shards are left out, because each change of
/// their homes would cost a pass over them.
fn describe_redefinitions(old: &Config, new: &Config) -> Vec<String> {
    let redefined = new.items_with(ItemProperty::Addressed).filter_map(|at| {
        let (system, item) = (&new.systems[at.system], new.item_at(at));
        let former = &old.systems.iter().find(|former| former.name == system.name)?.items;
        let is_same = system.are_items_same_for_hooks(&former[former.position_of(item.id)?], item);
        (!is_same).then(|| format!("item {}/{} changed", system.name, item.name))
    });
    redefined.take(MAX_LISTED_NAMES).collect()
}

/// Describes the host names that resolve to another address.
fn describe_resolved_changes(old: &Config, new: &Config) -> Vec<String> {
    let moved = new.hosts().filter_map(|(server, host)| {
        let after = &new.servers[server];
        let before = &old.servers[old.servers.with_id(&after.id)?];
        let has_same_name = before.host.as_ref().is_some_and(|old_host| old_host.name == host.name);
        let has_moved = has_same_name && before.addr != after.addr;
        has_moved.then(|| format!("{} resolves to {}", host.name, after.addr.ip()))
    });
    moved.take(MAX_LISTED_NAMES).collect()
}

/// Returns the ids of the servers of `config` that `other` does not have.
fn missing_servers(config: &Config, other: &Config) -> BTreeSet<String> {
    let positions = config.servers.iter().zip(config.servers.positions_in(&other.servers));
    positions.filter(|(_, position)| position.is_none()).map(|(server, _)| server.id.clone()).collect()
}

/// Returns the names of the systems of `config` that `other` does not have.
fn missing_systems(config: &Config, other: &Config) -> BTreeSet<String> {
    let known: BTreeSet<_> = other.systems.iter().map(|system| &system.name).collect();
    config.systems.iter().map(|system| &system.name).filter(|name| !known.contains(name)).cloned().collect()
}

/// Returns the items of `config` that `other` does not have, as `system/item`.
fn missing_items(config: &Config, other: &Config) -> BTreeSet<String> {
    let mut missing = BTreeSet::new();
    for system in &config.systems {
        let known = other.systems.iter().find(|known| known.name == system.name);
        let known = known.map_or_else(ItemList::default, |known| known.items.clone());
        for item in known.changes_to(&system.items).added() {
            missing.insert(format!("{}/{}", system.name, system.items[*item].name));
        }
    }
    missing
}
