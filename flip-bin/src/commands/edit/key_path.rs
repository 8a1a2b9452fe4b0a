//! Reads the key of a `KEY=VALUE` argument as a path: `config.dns.token=x` means the same as
//! `config={"dns": {"token": "x"}}`.
//!
//! The name of a setting may contain a dot too. A dot is part of a name if it is written `\.`, or
//! if the entry already has a key of that name. So a path that `flip reload` prints can be typed.

use anyhow::{Result, bail};
use flip_core::catalog::{Edit, Listing};
use flip_core::internal::{KeyPath, PathStep};
use serde_json::{Map, Value};

/// Returns whether an edit has a key with a dot that may be part of a name.
pub(super) fn depends_on_running_config(edit: &mut Edit) -> bool {
    let is_ambiguous = |key: &String| key.strip_prefix("config.").unwrap_or(key).contains('.');
    settings_of(edit).is_some_and(|settings| settings.keys().any(is_ambiguous))
}

/// Replaces the paths among the keys of an edit by nested objects.
pub fn expand(edit: &mut Edit, running: Option<&Listing>) -> Result<()> {
    let entry = running.and_then(|running| changed_entry(edit, running)).unwrap_or(&Value::Null);
    let Some(settings) = settings_of(edit) else { return Ok(()) };

    for (key, value) in std::mem::take(settings) {
        let path = resolve(&key, entry)?;
        let nest = |inner, name| Value::Object(Map::from_iter([(name, inner)]));
        let mut names = path.into_iter();
        let first = names.next().unwrap_or_default();
        if !merge(settings, first, names.rev().fold(value, nest)) {
            bail!("{key} contradicts an earlier setting of this command: use two commands");
        }
    }
    Ok(())
}

fn settings_of(edit: &mut Edit) -> Option<&mut Map<String, Value>> {
    match edit {
        Edit::SetServer { value, .. } | Edit::SetSystem { value, .. } => Some(value),
        Edit::ChangeServer { change, .. }
        | Edit::ChangeSystem { change, .. }
        | Edit::ChangeItem { change, .. } => Some(change),
        _ => None,
    }
}

/// Returns the present value of the entry that an edit changes.
fn changed_entry<'l>(edit: &Edit, running: &'l Listing) -> Option<&'l Value> {
    let find_system = |name: &str| running.systems.iter().find(|system| system.name == name);
    let entry = match edit {
        Edit::ChangeServer { id, .. } => &running.servers.iter().find(|server| server.id == *id)?.entry,
        Edit::ChangeSystem { name, .. } => &find_system(name)?.entry,
        Edit::ChangeItem { system, item, .. } => {
            &find_system(system)?.items.iter().find(|listed| listed.name == *item)?.entry
        }
        _ => return None,
    };
    Some(&entry.value)
}

/// Returns the names that lead from an entry to a setting. If the entry has both an object `a` and
/// a key `a.b`, then `a.b` leads into the object.
fn resolve(key: &str, entry: &Value) -> Result<Vec<String>> {
    let parts = names_in(key)?;
    let mut rest = parts.as_slice();
    let mut current = entry;
    let mut path = Vec::new();

    while !rest.is_empty() {
        let is_known = |len: &usize| {
            current.get(rest[..*len].join(".")).is_some_and(|value| value.is_object() || *len == rest.len())
        };
        let len = (1..=rest.len()).find(is_known).unwrap_or(1);
        let name = rest[..len].join(".");
        if name.is_empty() {
            bail!(r"{key}: a name is missing beside a dot; write \. for a dot that is part of a name");
        }

        current = &current[&name];
        rest = &rest[len..];
        path.push(name);

        // The merge patch would replace a list or a text by an object.
        if !rest.is_empty() && !current.is_object() && !current.is_null() {
            let parent = KeyPath::of_keys(&path);
            bail!(
                r"{key}: {parent} is not an object; set it as a whole, or write \. for a dot that is part of a name"
            );
        }
    }
    Ok(path)
}

/// Returns the names in a key path. An edit is a merge patch, which cannot reach into an array.
fn names_in(key: &str) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for step in KeyPath::parse(key).steps() {
        match step {
            PathStep::Key(name) => names.push(name),
            PathStep::Index(_) => {
                let array = KeyPath::of_keys(&names);
                bail!(
                    r"{key}: set the array {array} as a whole, or write \[ for a bracket that is part of a name"
                );
            }
        }
    }
    Ok(names)
}

/// Adds a setting to those before it. Returns false if it is inside one that is not an object.
fn merge(settings: &mut Map<String, Value>, name: String, value: Value) -> bool {
    match (settings.get_mut(&name), value) {
        (Some(Value::Object(earlier)), Value::Object(later)) => {
            later.into_iter().all(|(name, value)| merge(earlier, name, value))
        }
        (Some(_), Value::Object(_)) => false,
        (_, value) => {
            settings.insert(name, value);
            true
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_printed_path_leads_to_its_setting_and_none_leads_into_an_array() {
        let names = ["config", "log.level", "a[0]"];
        assert_eq!(resolve(&KeyPath::of_keys(&names).to_string(), &Value::Null).unwrap(), names);

        let error = resolve("config.hosts[0]", &json!({"config": {"hosts": ["a"]}})).unwrap_err();
        assert!(error.to_string().contains("set the array config.hosts as a whole"), "{error}");
    }
}
