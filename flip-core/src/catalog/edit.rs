//! One change of the catalog, as an operator or a program requests it.
//!
//! This file has the request and its texts for the log and the operator. `apply_edit` applies a
//! request to a catalog.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::base::time::format_duration;
use crate::config::{AUTO, ClusterFreeze, parse_vip};

/// One change of the catalog. If several are requested together, either all of them apply or none.
///
/// As JSON: `{"set_item": {"system": "ip", "value": "10.0.0.9"}}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Edit {
    /// Adds a server, or replaces its settings.
    SetServer {
        /// Id of the server.
        id: String,
        /// Its settings, as an entry of `servers` in a config file.
        value: Map<String, Value>,
        /// True to refuse the edit if the server exists.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        new: bool,
    },
    /// Changes some settings of a server.
    ChangeServer {
        /// Id of the server.
        id: String,
        /// The changes, as a merge patch (RFC 7396): keys that it does not name stay, and `null`
        /// removes a key.
        change: Map<String, Value>,
    },
    /// Removes a server. It then holds no items and has no vote.
    RemoveServer {
        /// Id of the server.
        id: String,
    },
    /// Adds a system, or replaces its settings. Its items stay.
    SetSystem {
        /// Name of the system.
        name: String,
        /// Its settings, as an entry of `cluster.system` in a config file, without `data`.
        value: Map<String, Value>,
        /// True to refuse the edit if the system exists.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        new: bool,
    },
    /// Changes some settings of a system. Its items stay.
    ChangeSystem {
        /// Name of the system.
        name: String,
        /// The changes, as in `change_server`, without `data`.
        change: Map<String, Value>,
    },
    /// Removes a system with all its items.
    RemoveSystem {
        /// Name of the system.
        name: String,
    },
    /// Adds an item, or replaces the item with the same name.
    SetItem {
        /// Name of its system.
        system: String,
        /// The item, as an entry of `data` in a config file.
        value: Value,
        /// True to refuse the edit if an item of that name exists.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        new: bool,
    },
    /// Changes some settings of an item. Its name stays.
    ChangeItem {
        /// Name of its system.
        system: String,
        /// Name of the item.
        item: String,
        /// The changes, as in `change_server`. An item that is only a text becomes an object with
        /// that text first.
        change: Map<String, Value>,
    },
    /// Removes an item. The server that holds it releases it.
    RemoveItem {
        /// Name of its system.
        system: String,
        /// Name of the item.
        item: String,
    },
    /// Gives an item another home.
    MoveItem {
        /// Name of its system.
        system: String,
        /// Name of the item.
        item: String,
        /// Id of the server that becomes its home. With `home`, the item goes back to the home that
        /// it has.
        to: String,
    },
    /// Freezes the cluster: no item goes home or to a new server until it ends. Replaces an earlier
    /// freeze.
    Freeze(ClusterFreeze),
    /// Freezes the cluster, and pauses all health checks until it ends: services may be restarted.
    FreezeChecks(ClusterFreeze),
    /// Ends the freeze of the cluster.
    Unfreeze {
        /// The `since_ms` of the freeze to end; none to end any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        since_ms: Option<u64>,
    },
    /// Leaves a note for the programs of all servers, such as the state of a federation.
    SetNote {
        /// Its name.
        name: String,
        /// Its text; none to remove it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        text: Option<String>,
    },
}

impl Edit {
    pub(crate) const fn changes_item_or_system(&self) -> bool {
        matches!(
            self,
            Self::SetSystem { .. }
                | Self::ChangeSystem { .. }
                | Self::RemoveSystem { .. }
                | Self::SetItem { .. }
                | Self::ChangeItem { .. }
                | Self::RemoveItem { .. }
        )
    }

    /// Returns the edit that sets the address and port of a server.
    pub(crate) fn set_server_address(id: &str, addr: SocketAddr) -> Self {
        let change = [("ip".into(), addr.ip().to_string().into()), ("port".into(), addr.port().into())];
        Self::ChangeServer { id: id.to_owned(), change: Map::from_iter(change) }
    }

    /// Returns the completed change as one line for the operator: `item ip/10.0.0.9 added`.
    pub(crate) fn describe_done(&self) -> String {
        let added_or_set = |new: &bool| if *new { "added" } else { "set" };
        match self {
            Self::SetServer { id, new, .. } => format!("server {id} {}", added_or_set(new)),
            Self::ChangeServer { id, .. } => format!("server {id} changed"),
            Self::RemoveServer { id } => format!("server {id} removed"),
            Self::SetSystem { name, new, .. } => format!("system {name} {}", added_or_set(new)),
            Self::ChangeSystem { name, .. } => format!("system {name} changed"),
            Self::RemoveSystem { name } => format!("system {name} removed"),
            Self::SetItem { system, value, new } => {
                format!("item {system}/{} {}", item_display_name(value), added_or_set(new))
            }
            Self::ChangeItem { system, item, .. } => format!("item {system}/{item} changed"),
            Self::RemoveItem { system, item } => format!("item {system}/{item} removed"),
            Self::MoveItem { system, item, to } => format!("item {system}/{item} moves to {to}"),
            Self::Freeze(frozen) => format!("frozen: items move only on failure {}", describe_end(frozen)),
            Self::FreezeChecks(frozen) => {
                format!(
                    "frozen with health checks paused: {}, items move only if a server fails",
                    describe_end(frozen)
                )
            }
            Self::Unfreeze { .. } => "no longer frozen: items return to their homes".to_owned(),
            Self::SetNote { name, .. } => format!("note {name} set"),
        }
    }

    /// Returns the names of network interfaces that this edit gives to the server `me`.
    #[must_use]
    pub fn interfaces(&self, me: &str) -> BTreeSet<&str> {
        let mut found = BTreeSet::new();
        match self {
            Self::SetServer { id, value: change, .. } | Self::ChangeServer { id, change } if id == me => {
                find_interfaces_in_values(change, &mut found);
            }
            Self::SetSystem { value: change, .. } | Self::ChangeSystem { change, .. } => {
                find_interfaces_in_values(change, &mut found);
            }
            Self::SetItem { value, .. } => find_interfaces(value, &mut found),
            Self::ChangeItem { change, .. } => find_interfaces_in_object(change, &mut found),
            _ => {}
        }
        found.remove(AUTO);
        found
    }
}

/// Collects the interfaces that a value names: under `interface`, and behind the @ of an address.
fn find_interfaces<'v>(value: &'v Value, found: &mut BTreeSet<&'v str>) {
    match value {
        Value::String(text) => {
            if let Some((address, interface)) = text.split_once('@')
                && parse_vip(address).is_ok()
            {
                found.insert(interface);
            }
        }
        Value::Array(values) => {
            for value in values {
                find_interfaces(value, found);
            }
        }
        Value::Object(keys) => find_interfaces_in_object(keys, found),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Collects the interfaces of an object, with that of its own key `interface`.
fn find_interfaces_in_object<'v>(keys: &'v Map<String, Value>, found: &mut BTreeSet<&'v str>) {
    if let Some(Value::String(interface)) = keys.get("interface") {
        found.insert(interface);
    }
    find_interfaces_in_values(keys, found);
}

/// Collects the interfaces in the values of an object, but not that of its own key `interface`.
fn find_interfaces_in_values<'v>(keys: &'v Map<String, Value>, found: &mut BTreeSet<&'v str>) {
    for value in keys.values() {
        find_interfaces(value, found);
    }
}

/// Returns the name of an item, given as an entry of `data`.
fn item_display_name(value: &Value) -> &str {
    value.get("name").or(value.get("ip")).unwrap_or(value).as_str().unwrap_or("(a group)")
}

/// The edit as the log shows it. Values of settings are left out, because they may be secrets.
impl fmt::Display for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = |settings: &Map<String, Value>| settings.keys().cloned().collect::<Vec<_>>().join(", ");
        match self {
            Self::SetServer { id, .. } => write!(f, "set server {id}"),
            Self::ChangeServer { id, change } => write!(f, "change {} of server {id}", keys(change)),
            Self::RemoveServer { id } => write!(f, "remove server {id}"),
            Self::SetSystem { name, .. } => write!(f, "set system {name}"),
            Self::ChangeSystem { name, change } => write!(f, "change {} of system {name}", keys(change)),
            Self::RemoveSystem { name } => write!(f, "remove system {name}"),
            Self::SetItem { system, value, .. } => {
                write!(f, "set item {system}/{}", item_display_name(value))
            }
            Self::ChangeItem { system, item, change } => {
                write!(f, "change {} of item {system}/{item}", keys(change))
            }
            Self::RemoveItem { system, item } => write!(f, "remove item {system}/{item}"),
            Self::MoveItem { system, item, to } => write!(f, "move item {system}/{item} to {to}"),
            Self::Freeze(frozen) | Self::FreezeChecks(frozen) => {
                write!(f, "freeze the cluster on behalf of {}", frozen.by)
            }
            Self::Unfreeze { .. } => f.write_str("unfreeze the cluster"),
            Self::SetNote { name, .. } => write!(f, "set note {name}"),
        }
    }
}

fn describe_end(frozen: &ClusterFreeze) -> String {
    match frozen.until_ms {
        Some(until) => {
            format!("for {}", format_duration(Duration::from_millis(until.saturating_sub(frozen.since_ms))))
        }
        None => "until you run `flip unfreeze`".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_names_what_changes_and_no_value() {
        let edits = r#"[
            {"set_server": {"id": "d", "value": {"ip": "10.0.0.4", "config": {"password": "SECRET"}}}},
            {"change_server": {"id": "d", "change": {"priority": 2, "config": {"password": "SECRET"}}}},
            {"set_system": {"name": "dns", "value": {"config": {"secret_key": "SECRET"}}}},
            {"change_system": {"name": "dns", "change": {"config": {"secret_key": "SECRET"}}}},
            {"set_item": {"system": "dns", "value": {"name": "www", "password": "SECRET"}}},
            {"change_item": {"system": "dns", "item": "www", "change": {"password": "SECRET"}}}
        ]"#;
        let edits: Vec<Edit> = serde_json::from_str(edits).expect("edits");
        let lines: Vec<_> = edits.iter().map(ToString::to_string).collect();
        assert_eq!(lines[1], "change priority, config of server d");
        assert_eq!(lines[4], "set item dns/www");
        assert_eq!(edits[4].describe_done(), "item dns/www set");
        assert!(lines.iter().all(|line| !line.contains("SECRET")), "{lines:?}");
    }

    #[test]
    fn the_interfaces_that_an_edit_names() {
        let cases = [
            (r#"{"change_system": {"name": "ip", "change": {"config": {"interface": "eth1"}}}}"#, "eth1"),
            (r#"{"change_server": {"id": "a", "change": {"config": {"interface": "eth1"}}}}"#, "eth1"),
            (r#"{"change_server": {"id": "b", "change": {"config": {"interface": "eth1"}}}}"#, ""),
            (r#"{"set_item": {"system": "ip", "value": "10.0.0.9/24@eth1"}}"#, "eth1"),
            (
                r#"{"set_item": {"system": "ip", "value": {"ip": ["10.0.0.9@eth1", {"ip": "fd00::9", "interface": "eth2"}]}}}"#,
                "eth1 eth2",
            ),
            (r#"{"change_item": {"system": "ip", "item": "x", "change": {"interface": "auto"}}}"#, ""),
            (r#"{"change_item": {"system": "ip", "item": "x", "change": {"interface": "eth1"}}}"#, "eth1"),
            (r#"{"set_item": {"system": "mail", "value": "root@example"}}"#, ""),
        ];
        for (text, expected) in cases {
            let edit: Edit = serde_json::from_str(text).expect(text);
            let found: Vec<_> = edit.interfaces("a").into_iter().collect();
            assert_eq!(found.join(" "), expected, "{text}");
        }
    }

    #[test]
    fn edits_round_trip_through_json() {
        let all = r#"[
            {"set_server": {"id": "d", "value": {"ip": "10.0.0.4", "systems": ["ip"]}}},
            {"set_server": {"id": "e", "value": {"ip": "10.0.0.5"}, "new": true}},
            {"change_server": {"id": "e", "change": {"priority": 2, "systems": null}}},
            {"remove_server": {"id": "d"}},
            {"set_system": {"name": "ip", "value": {"isolated": "drop"}}},
            {"set_system": {"name": "job", "value": {}, "new": true}},
            {"change_system": {"name": "ip", "change": {"isolated": "keep"}}},
            {"remove_system": {"name": "ip"}},
            {"set_item": {"system": "ip", "value": ["10.0.0.9", "a"]}},
            {"set_item": {"system": "ip", "value": "10.0.0.10", "new": true}},
            {"change_item": {"system": "ip", "item": "10.0.0.10", "change": {"isolated": "drop"}}},
            {"remove_item": {"system": "ip", "item": "10.0.0.9"}},
            {"move_item": {"system": "ip", "item": "10.0.0.9", "to": "b"}}
        ]"#;
        let edits: Vec<Edit> = serde_json::from_str(all).expect("every form is known");
        assert_eq!(edits.len(), 13);
        assert_eq!(edits[3], Edit::RemoveServer { id: "d".into() });
        let again = serde_json::to_value(&edits).expect("edits are JSON");
        assert_eq!(again, serde_json::from_str::<Value>(all).expect("JSON"));
        for wrong in [r#"{"drop_all": {}}"#, r#"{"remove_server": {"id": "d", "really": true}}"#] {
            assert!(serde_json::from_str::<Edit>(wrong).is_err(), "{wrong}");
        }
    }
}
