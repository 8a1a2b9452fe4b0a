//! Finds the secrets that would become arguments of a program. A program under `alive` or `down`
//! gets its settings that way, and `ps` shows them to every user of the host.

use std::collections::BTreeSet;

use serde_json::json;

use super::secret_paths;
use crate::config::{Config, ConfigSource};

/// Returns a message for each such secret. It names the place, but not the value.
#[must_use]
pub fn secrets_in_arguments(config: &Config) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for system in config.systems.iter().filter(|system| system.hooks.programs.is_some()) {
        let of_items = system.items.iter().filter_map(|item| Some((Some(&item.name), item.own.as_ref()?)));
        for (item, settings) in of_items.chain([(None, &system.config)]) {
            let text = json!({ "config": settings }).to_string();
            let of_item = item.map(|name| format!(" of item {name}")).unwrap_or_default();
            found.extend(secret_paths(&ConfigSource { file: "", text: &text }).iter().map(|path| {
                format!(
                    "the setting `{}`{of_item} in system {} is a secret, which `ps` would show among the \
                     arguments of its programs; give them the path of a file instead, as in `password_file`",
                    path[1..].join("."),
                    system.name
                )
            }));
        }
    }
    found
}
