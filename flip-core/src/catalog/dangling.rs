//! Removes dangling references from the catalog. A reference dangles if an entry names a server or
//! a system that was removed, or a server that has left the entry's system.
//!
//! Such a name matches nothing, and causes a warning. So an edit or a config file that removes
//! something also cleans these keys, in the same transaction:
//!
//! | entry | keys |
//! | --- | --- |
//! | the cluster's settings | `voters`, and a `quorum` that has become too large |
//! | a server | `systems` or `system` |
//! | a system | `servers` |
//! | an item | `servers`, `prefer`, and the server id in a list like `["a", "10.0.0.9"]` |

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Map, Value};

use super::change::CatalogTransaction;
use super::effective::EffectiveEntries;
use super::entry::{CatalogKey, LamportStamp};
use super::file::{self, parse_value};
use super::store::Catalog;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::config::is_ip_in_json;

impl CatalogTransaction {
    /// Removes dangling references from the catalog after a request (an edit or a config file), and
    /// returns the keys of the cleaned entries. `servers_before` has the ids of the servers before
    /// the request. The request's own changes begin at index `start` of this transaction.
    pub(crate) fn remove_dangling_references(
        &mut self,
        catalog: &mut Catalog,
        servers_before: &[String],
        start: usize,
        stamp: LamportStamp,
    ) -> Vec<CatalogKey> {
        let written: BTreeSet<CatalogKey> = self.keys().skip(start).cloned().collect();
        let effective = catalog.effective();
        let names = DefinedNames::new(&effective, servers_before);

        let mut changed = Vec::new();
        for (key, text) in entries_with_references(&effective) {
            // An entry that the request wrote itself is left alone, so that a mistyped name is
            // reported instead of dropped. The cluster's settings are cleaned anyway: an edit of a
            // server's vote writes them as a side effect, and may leave `quorum` too large.
            if written.contains(&key) && key != CatalogKey::Cluster {
                continue;
            }
            let Ok(mut value) = serde_json::from_str(&text) else { continue };
            if clean_entry(&key, &mut value, &names) {
                let patch = top_level_patch(&parse_value(&text), &value);
                self.set_patched(catalog, key.clone(), file::canonical_json(&value), &patch, stamp);
                changed.push(key);
            }
        }
        changed
    }
}

/// Returns the entries that may name servers or systems.
fn entries_with_references(effective: &EffectiveEntries) -> Vec<(CatalogKey, String)> {
    let mut all = vec![(CatalogKey::Cluster, effective.cluster.to_string())];
    for (id, value) in &effective.servers {
        all.push((CatalogKey::Server(id.clone()), value.to_string()));
    }
    for system in &effective.systems {
        all.push((CatalogKey::System(system.name.clone()), system.value.to_string()));
        for (name, value) in system.items.iter().filter(|(_, value)| may_name_servers(value)) {
            all.push((CatalogKey::Item(system.name.clone(), name.clone()), value.to_string()));
        }
    }
    all
}

/// Returns whether an item is a group (a list of addresses), or may have `prefer` or `servers`.
/// This is a cheap text search, which saves parsing most items.
fn may_name_servers(item: &str) -> bool {
    item.starts_with('[') || item.contains("\"prefer\"") || item.contains("\"servers\"")
}

/// Removes the dangling references from one entry. Returns whether there were any.
fn clean_entry(key: &CatalogKey, value: &mut Value, names: &DefinedNames) -> bool {
    match (key, value) {
        (CatalogKey::Cluster, Value::Object(settings)) => clean_settings(settings, names),
        (CatalogKey::Server(_), Value::Object(server)) => {
            let mut changed = false;
            for key in ["systems", "system"] {
                changed |= retain_references(server, key, |name| names.is_system(name));
            }
            changed
        }
        (CatalogKey::System(name), Value::Object(system)) => {
            retain_references(system, "servers", |id| names.takes_part(id, name))
        }
        (CatalogKey::Item(system, _), Value::Object(item)) => {
            clean_item(item, system, is_ip_in_json(system, &parse_value(&names.systems[system])), names)
        }
        // A group is a list of addresses, which may begin with the id of its preferred server.
        (CatalogKey::Item(..), Value::Array(group)) => {
            let before = group.len();
            group.retain(|part| part.as_str().is_none_or(|part| !names.removed_servers.contains(part)));
            group.len() < before
        }
        _ => false,
    }
}

fn clean_settings(settings: &mut Map<String, Value>, names: &DefinedNames) -> bool {
    let mut changed = retain_references(settings, "voters", |id| names.is_server(id));
    // An empty list of voters gets a warning and the default voters, so the key can go.
    if settings.get("voters").is_some_and(|voters| voters == &Value::Array(Vec::new())) {
        settings.shift_remove("voters");
        changed = true;
    }

    // The quorum must not exceed the number of voters that are left. If it does, the key is
    // deleted, so that the default applies: a majority.
    let voters = match settings.get("voters").and_then(Value::as_array) {
        Some(voters) => voters.len(),
        None if names.servers.len() <= limits::MAX_ALL_VOTING_SERVERS => names.servers.len(),
        None => limits::LARGE_CLUSTER_VOTERS,
    };
    let quorum = settings.get("quorum").and_then(Value::as_u64);
    if quorum.is_some_and(|quorum| usize::try_from(quorum).is_ok_and(|quorum| quorum > voters)) {
        settings.shift_remove("quorum");
        changed = true;
    }
    changed
}

fn clean_item(item: &mut Map<String, Value>, system: &str, is_ip: bool, names: &DefinedNames) -> bool {
    // For an address, `servers` always restricts placement. In other systems the key may be a
    // setting for the item's hooks, which must stay untouched. So there it counts only if all of
    // its values are server ids.
    let names_only_servers = match item.get("servers") {
        Some(Value::Array(ids)) => ids.iter().all(|id| names.is_present_or_removed_server(id)),
        Some(id) => names.is_present_or_removed_server(id),
        None => false,
    };
    let is_constraint = is_ip || names_only_servers;
    let mut changed = is_constraint && retain_references(item, "servers", |id| names.takes_part(id, system));

    let allowed = if is_constraint { item.get("servers").cloned() } else { None };
    changed |= retain_references(item, "prefer", |id| {
        let is_allowed = match &allowed {
            Some(Value::Array(ids)) => ids.contains(id),
            Some(only) => only == id,
            None => true,
        };
        is_allowed && names.takes_part(id, system)
    });
    // An empty `prefer` means the same as none. An empty `servers` must stay: it allows no server,
    // and without the key the item could go to servers that the operator has excluded.
    if item.get("prefer").is_some_and(|prefer| prefer == &Value::Array(Vec::new())) {
        item.shift_remove("prefer");
    }
    changed
}

/// Keeps only the valid names under a key, whose value is one string or an array. A single invalid
/// name becomes an empty array. Returns whether any name was removed.
fn retain_references(entry: &mut Map<String, Value>, key: &str, is_valid: impl Fn(&Value) -> bool) -> bool {
    match entry.get_mut(key) {
        Some(Value::Array(names)) => {
            let before = names.len();
            names.retain(is_valid);
            names.len() < before
        }
        Some(name @ Value::String(_)) if !is_valid(name) => {
            *name = Value::Array(Vec::new());
            true
        }
        Some(_) | None => false,
    }
}

/// Returns the keys of an object that were changed or removed, as a merge patch.
fn top_level_patch(before: &Value, after: &Value) -> Map<String, Value> {
    let changed = before.as_object().into_iter().flatten().filter(|(key, old)| after[key] != **old);
    changed.map(|(key, _)| (key.clone(), after[key].clone())).collect()
}

/// The servers and systems of a catalog, and the servers that were just removed.
struct DefinedNames {
    /// The systems of each server.
    servers: SortedMap<String, BTreeSet<String>>,
    /// The settings of each system, as JSON.
    systems: SortedMap<String, Arc<str>>,
    removed_servers: BTreeSet<String>,
}

impl DefinedNames {
    fn new(effective: &EffectiveEntries, servers_before: &[String]) -> Self {
        let servers: SortedMap<_, _> =
            effective.servers.iter().map(|(id, value)| (id.clone(), systems_of(value))).collect();
        let systems = effective.systems.iter().map(|system| (system.name.clone(), system.value.clone()));
        let removed_servers =
            servers_before.iter().filter(|id| !servers.contains_key(*id)).cloned().collect();
        Self { servers, systems: systems.collect(), removed_servers }
    }

    fn is_server(&self, id: &Value) -> bool {
        id.as_str().is_some_and(|id| self.servers.contains_key(id))
    }

    fn is_system(&self, name: &Value) -> bool {
        name.as_str().is_some_and(|name| self.systems.contains_key(name))
    }

    fn takes_part(&self, id: &Value, system: &str) -> bool {
        id.as_str().and_then(|id| self.servers.get(id)).is_some_and(|systems| systems.contains(system))
    }

    fn is_present_or_removed_server(&self, id: &Value) -> bool {
        id.as_str().is_some_and(|id| self.servers.contains_key(id) || self.removed_servers.contains(id))
    }
}

impl Catalog {
    /// Returns the ids of all servers.
    pub(crate) fn server_ids(&self) -> Vec<String> {
        self.effective_servers(self.records().map(|(key, _)| key)).into_iter().map(|(id, _)| id).collect()
    }
}

/// Returns the systems in which a server takes part, given its entry.
pub(super) fn systems_of(server: &str) -> BTreeSet<String> {
    let server = parse_value(server);
    let given = ["systems", "system"].into_iter().filter_map(|key| server.get(key));
    let names = given.flat_map(|value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice));
    names.filter_map(Value::as_str).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{Catalog, ComposedConfig, FileLayer, LocalSettings};
    use crate::config::ClusterKey;

    const FILE: &str = r#"{"quorum": 2, "servers": {
            "a": {"ip": "10.0.0.1", "systems": ["ip", "job"]}, "b": {"ip": "10.0.0.2", "systems": ["ip"]},
            "c": {"ip": "10.0.0.3", "systems": "ip"}},
        "cluster": {"system": {
            "ip": {"config": {"interface": "eth0"}, "servers": ["a", "b", "c"], "data": [
                "10.0.1.1",
                {"ip": "10.0.1.2", "prefer": "b"},
                {"ip": "10.0.1.3", "prefer": ["b", "a"]},
                {"ip": "10.0.1.4", "servers": ["b"]},
                {"ip": "10.0.1.5", "servers": ["a", "b"], "prefer": ["b"]},
                ["b", "10.0.1.6"]]},
            "job": {"alive": "memory_up", "down": "memory_down", "data": [
                {"name": "x", "servers": ["a", "b"]},
                {"name": "y", "servers": "blade"}]}}}}"#;

    /// References to a removed server or system are removed too, so that every release can read the
    /// entries.
    #[test]
    fn a_removal_leaves_no_dangling_references() {
        let item = |system: &str, name: &str| CatalogKey::Item(system.into(), name.into());
        for (edits, expected) in [
            (
                r#"[{"remove_server": {"id": "b"}}]"#,
                vec![
                    (item("ip", "10.0.1.2"), r#"{"ip":"10.0.1.2"}"#),
                    (item("ip", "10.0.1.3"), r#"{"ip":"10.0.1.3","prefer":["a"]}"#),
                    (item("ip", "10.0.1.4"), r#"{"ip":"10.0.1.4","servers":[]}"#),
                    (item("ip", "10.0.1.5"), r#"{"ip":"10.0.1.5","servers":["a"]}"#),
                    (item("ip", "10.0.1.6"), r#"["10.0.1.6"]"#),
                    (item("job", "x"), r#"{"name":"x","servers":["a"]}"#),
                    (item("job", "y"), r#"{"name":"y","servers":"blade"}"#),
                    (
                        CatalogKey::System("ip".into()),
                        r#"{"config":{"interface":"eth0"},"servers":["a","c"]}"#,
                    ),
                    (CatalogKey::Cluster, r#"{"cluster":{},"quorum":2}"#),
                ],
            ),
            (
                r#"[{"remove_server": {"id": "b"}}, {"remove_server": {"id": "c"}}]"#,
                vec![(CatalogKey::Cluster, r#"{"cluster":{}}"#)],
            ),
            (
                r#"[{"change_server": {"id": "b", "change": {"votes": false}}},
                    {"change_server": {"id": "c", "change": {"votes": false}}}, {"remove_server": {"id": "a"}}]"#,
                vec![(CatalogKey::Cluster, r#"{"cluster":{}}"#)],
            ),
            (
                r#"[{"remove_system": {"name": "ip"}}]"#,
                vec![(CatalogKey::Server("c".into()), r#"{"ip":"10.0.0.3","systems":[]}"#)],
            ),
        ] {
            let file = serde_json::from_str(FILE).expect("JSON");
            let mut catalog = Catalog::new(FileLayer::new(1, &file).expect("a file"));
            let all: Vec<crate::catalog::Edit> = serde_json::from_str(edits).expect("edits");
            for edit in &all {
                let stamp = catalog.next_stamp(1);
                CatalogTransaction::default().apply(&mut catalog, edit, stamp).expect("an edit");
            }
            for (key, value) in expected {
                assert_eq!(catalog.value(&key).as_deref(), Some(value), "{edits}: {key}");
            }
            let composed = ComposedConfig::new(&catalog, &LocalSettings::alone("c", ClusterKey([1; 32])));
            let composed = composed.expect("a config");
            let dangling: Vec<_> = composed.warnings().iter().filter(|warning| warning.is_dangling).collect();
            assert!(dangling.is_empty(), "{edits}: {dangling:?}");
        }
    }
}
