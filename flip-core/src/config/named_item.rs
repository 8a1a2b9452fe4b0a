//! Parses the entries of `data` of a system other than `ip`. Each entry is one item, written as a
//! name or as an object with a name:
//!
//! ```text
//! "backup"
//! {"name": "backup", "isolated": "drop", "path": "/srv"}
//! ```
//!
//! Keys that flip does not know, such as `path` here, are settings for the item's hooks. If there
//! is such a key, the hooks get the whole object.

use jsonc_parser::ast::Value;
use serde_json::Map;

use super::names::check_item_name;
use super::nearest::nearest;
use super::parsed::ParsedItem;
use super::problem::Problems;
use super::raw::{Fields, JsonNode};
use super::{EMBEDDED, Item, ItemPolicy, REPLACES, SHARD_COUNT, System, failback, reference};

const EXPECTED: &str = "an item: a string, or an object with the key `name`";

/// Keys of an item that may also be settings of its hooks, which therefore get them.
const SHARED_KEYS: &[&str] = &["servers", "apart"];

/// Returns whether a key of an item is a setting for its hooks.
pub(super) fn is_hook_setting(key: &str) -> bool {
    SHARED_KEYS.contains(&key) || !reference::keys_at(&["items"]).contains(&key)
}

impl System {
    /// Returns the settings that a program's handler gets for an item: those of the system,
    /// overridden by the item's own. flip's keys are not among them.
    #[doc(hidden)]
    #[must_use]
    pub fn handler_settings(&self, item: &Item) -> Map<String, serde_json::Value> {
        let mut settings = self.config.clone();
        if self.is_declared() {
            settings.retain(|key, _| ![EMBEDDED, SHARD_COUNT, REPLACES].contains(&key.as_str()));
        }

        let own = item.own.iter().flatten().filter(|(key, _)| is_hook_setting(key));
        settings.extend(own.map(|(key, value)| (key.clone(), value.clone())));
        settings
    }
}

/// Reads one entry of `data`. `policy` is that of the system, which the item inherits.
pub(super) fn read(node: &JsonNode, policy: ItemPolicy, problems: &mut Problems) -> Option<ParsedItem> {
    if matches!(node.value, Value::Object(_)) {
        return read_object(node, policy, problems);
    }

    let name = node.text(EXPECTED, problems)?;
    check_item_name(&name, problems).then(|| ParsedItem::plain(name, policy))
}

fn read_object(node: &JsonNode, policy: ItemPolicy, problems: &mut Problems) -> Option<ParsedItem> {
    let mut fields = node.fields_with_any_keys(EXPECTED, problems)?;
    warn_misspelt_keys(&fields, problems);
    if fields.get("name").is_none() {
        let help = "for example: {\"name\": \"x\", \"isolated\": \"drop\"}";
        fields.report_missing("name", "the name of the item", help.into(), problems);
    }

    // Hooks may have a setting `failback`, so an unknown value is left to them.
    let failback_for_hooks = fields.remove_if("failback", |node| !failback::is_failback_value(node));
    // They did so with a delay that has a unit, too. It controls failback now, and hooks still get it.
    let has_former_setting = fields.get("failback").is_some_and(failback::is_delay_with_unit);
    let has_settings = failback_for_hooks.is_some()
        || has_former_setting
        || fields.all().iter().any(|entry| is_hook_setting(entry.key.value));
    let hook_settings = if has_settings { node.json(problems)?.as_object().cloned() } else { None };
    if let Some(node) = &failback_for_hooks {
        let message = "this `failback` value is passed to the item's hooks and does not control failback";
        let help = "to control failback, use \"auto\", \"never\", \"manual\", or a duration such as \"5m\"";
        problems.warning(&node.at, message, help);
    }

    // Hooks may have settings with these names. So a value that is no list of names is not
    // an error, but is hidden from the parser and left to the hooks.
    for key in SHARED_KEYS {
        fields.remove_if(key, |node| !is_list_of_names(node.value));
    }

    let item = ParsedItem { hook_settings, ..ParsedItem::read(&fields, policy, problems) };
    // A missing or invalid `name` has been reported above.
    item.given_keys.has("name").then_some(item)
}

/// Warns of settings for the hooks whose names resemble a key of flip.
fn warn_misspelt_keys(fields: &Fields, problems: &mut Problems) {
    let mut known = reference::keys_at(&["items"]);
    if fields.get("group").is_some() {
        known.extend(super::stop_timeout::KEYS);
    }

    for key in fields.all().iter().map(|entry| &entry.key).filter(|key| !known.contains(&key.value)) {
        if let Some(near) = nearest(key.value, known.iter().copied()) {
            let message = format!("`{key}` is not a built-in key and is passed to the item's hooks");
            problems.warning(&key.at, message, format!("did you mean `{near}`?"));
        }
    }
}

/// Returns whether a value is a string, or a non-empty array of strings.
fn is_list_of_names(value: &Value) -> bool {
    let names = value.as_array().map_or(std::slice::from_ref(value), |array| &array.elements);
    !names.is_empty() && names.iter().all(|name| name.as_string_lit().is_some())
}
