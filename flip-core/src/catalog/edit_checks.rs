//! The checks of a single edit of the catalog, for `apply_edit`: whether the entry exists, whether
//! its value has a valid form and size, and whether an item may move to a server. Each error is one
//! line for the operator. The config that results from the edit is checked later, as a whole.

use std::sync::Arc;

use serde_json::{Map, Value};

use super::apply_edit::EditResult;
use super::dangling::systems_of;
use super::entry::CatalogKey;
use super::file::{self, parse_value};
use super::store::Catalog;
use crate::base::limits::{MAX_CATALOG_ENTRY_LEN, MAX_CATALOG_NAME_LEN};
use crate::config::names::validate_item_name;
use crate::config::{alive_name_in_json, is_ip_in_json, is_user_defined, nearest};

/// Returns the value of a key, or an error if there is none.
pub(super) fn require_value(catalog: &Catalog, key: &CatalogKey) -> Result<Arc<str>, String> {
    catalog.value(key).ok_or_else(|| {
        let help = match most_similar_key(catalog, key) {
            Some(near) => format!("did you mean {near}?"),
            None => "`flip status` lists servers, systems and items".to_owned(),
        };
        format!("there is no {key}; {help}")
    })
}

/// Returns the existing key that is most similar to a missing one.
fn most_similar_key(catalog: &Catalog, key: &CatalogKey) -> Option<CatalogKey> {
    let effective = catalog.effective();
    let similar_system = |name: &str| {
        let names = effective.systems.iter().map(|system| system.name.as_str());
        nearest(name, names).map(|near| CatalogKey::System(near.to_owned()))
    };

    match key {
        CatalogKey::Server(id) => {
            let ids = effective.servers.iter().map(|(id, _)| id.as_str());
            nearest(id, ids).map(|near| CatalogKey::Server(near.to_owned()))
        }
        CatalogKey::System(name) => similar_system(name),
        CatalogKey::Item(name, item) => {
            let Some(system) = effective.systems.iter().find(|system| system.name == *name) else {
                return similar_system(name);
            };
            if let Some(near) = nearest(item, system.items.iter().map(|(item, _)| item.as_str())) {
                return Some(CatalogKey::Item(name.clone(), near.to_owned()));
            }

            // The item may be in another system.
            let other =
                effective.systems.iter().find(|other| other.items.iter().any(|(id, _)| id == item))?;
            Some(CatalogKey::Item(other.name.clone(), item.clone()))
        }
        CatalogKey::Cluster | CatalogKey::Home(..) => None,
    }
}

pub(super) fn reject_data_key(name: &str, value: &Map<String, Value>) -> Result<(), String> {
    if value.contains_key("data") {
        return Err(format!("system {name}: `data` is not allowed here; add items with `flip item add`"));
    }
    Ok(())
}

pub(super) fn check_length(key: &CatalogKey, text: &str) -> Result<(), String> {
    if key.len() > MAX_CATALOG_NAME_LEN {
        return Err(format!("name is too long: {} bytes, maximum {MAX_CATALOG_NAME_LEN}", key.len()));
    }
    if text.len() > MAX_CATALOG_ENTRY_LEN {
        return Err(format!("{key} is too large: {} bytes, maximum {MAX_CATALOG_ENTRY_LEN}", text.len()));
    }
    Ok(())
}

/// Returns the key of an item that an edit sets.
pub(super) fn item_key(catalog: &Catalog, system: &str, value: &Value) -> Result<CatalogKey, String> {
    let settings = parse_value(&require_value(catalog, &CatalogKey::System(system.to_owned()))?);
    let is_ip = is_ip_in_json(system, &settings);
    if let Some(name) = file::item_name(value, is_ip) {
        return Ok(CatalogKey::Item(system.to_owned(), name));
    }

    if let Some(name) = value.get("name").unwrap_or(value).as_str().filter(|_| !is_ip) {
        validate_item_name(name).map_err(|why| format!("system {system}: {why}"))?;
    }

    let is_range = value.as_str().is_some_and(|text| text.contains('-'));
    let expected = if is_ip && is_range {
        "a single address; ranges are not supported, so add each address separately"
    } else if is_ip {
        "an address such as \"10.0.0.9\", an object with the key `ip`, or an array for a group"
    } else {
        "a string, or an object with the key `name`"
    };
    Err(format!("system {system}: invalid item {}: expected {expected}", redacted(value)))
}

/// Returns an item for a message. Only its name and addresses are shown, because settings may be
/// secrets.
fn redacted(item: &Value) -> Value {
    match item {
        Value::Array(group) => group.iter().map(redacted).collect(),
        Value::Object(keys) => {
            let shown = keys.iter().map(|(key, value)| match key.as_str() {
                "name" | "ip" => (key.clone(), redacted(value)),
                _ => (key.clone(), "***".into()),
            });
            Value::Object(shown.collect())
        }
        other => other.clone(),
    }
}

/// Returns an error unless the server `to` may be the home of an item.
pub(super) fn check_move_target(catalog: &Catalog, system: &str, item: &str, to: &str) -> EditResult {
    let server = require_value(catalog, &CatalogKey::Server(to.to_owned()))?;
    let settings = catalog.value(&CatalogKey::System(system.to_owned())).map(|text| parse_value(&text));
    if settings.is_some_and(|settings| is_replicated(&settings)) {
        return Err(format!("cannot move {item}: system {system} is replicated on all of its servers"));
    }
    if !systems_of(&server).contains(system) {
        return Err(format!("server {to} is not in system {system}; add \"{system}\" to its `systems`"));
    }
    if let Some(servers) = allowed_servers(catalog, system, item)
        && !servers.iter().any(|id| id == to)
    {
        return Err(format!(
            "{item} is restricted to {}; add \"{to}\" to `servers` of the item or of system {system}",
            servers.join(", ")
        ));
    }
    Ok(())
}

fn is_replicated(system: &Value) -> bool {
    matches!(system.get("type").and_then(Value::as_str), Some("replicate" | "replicated"))
}

/// Returns the servers that may hold an item, by its key `servers` or that of its system; none for
/// all of them.
pub(super) fn allowed_servers(catalog: &Catalog, system: &str, item: &str) -> Option<Vec<String>> {
    let system_key = CatalogKey::System(system.to_owned());
    let of_system = servers_setting(catalog, &system_key);

    // In a system with scripts, an item's `servers` is a setting for the scripts, unless the system
    // has the key too.
    let has_script = catalog
        .value(&system_key)
        .is_some_and(|settings| is_user_defined(&alive_name_in_json(system, &parse_value(&settings))));
    if has_script && of_system.is_none() {
        return None;
    }

    let of_item = servers_setting(catalog, &CatalogKey::Item(system.to_owned(), item.to_owned()));
    // The item's `servers` restricts the item only if every value is the id of a server. Otherwise
    // it is taken for a setting of the scripts, and the system's list applies.
    match of_item {
        Some(ids) if ids.iter().all(|id| catalog.value(&CatalogKey::Server(id.clone())).is_some()) => {
            Some(ids)
        }
        _ => of_system,
    }
}

/// Returns the key `servers` of a system or an item, which is one id or a list.
fn servers_setting(catalog: &Catalog, key: &CatalogKey) -> Option<Vec<String>> {
    match parse_value(&catalog.value(key)?).get("servers")?.clone() {
        Value::String(id) => Some(vec![id]),
        list => serde_json::from_value(list).ok(),
    }
}
