//! The key `reload`: what a changed config file does to the running config.

use serde_json::{Map, Value};

use super::edition::MERGING_EDITION;
use super::{BIND, to_json};

/// How a server applies its config file, at a reload and at a start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReloadMode {
    /// The file with the highest `version` replaces the previous one.
    #[default]
    Replace,
    /// The file changes what its author has changed in it.
    Merge,
}

impl ReloadMode {
    pub(super) const NAMES: [(&'static str, Self); 2] = [("replace", Self::Replace), ("merge", Self::Merge)];

    /// Returns the mode of a file with these top-level keys.
    #[must_use]
    pub fn of(root: &Map<String, Value>) -> Self {
        let merges = match root.get("reload").and_then(Value::as_str) {
            Some(name) => Self::NAMES.contains(&(name, Self::Merge)),
            None => root.get("edition").and_then(Value::as_u64) >= Some(MERGING_EDITION),
        };

        // A file for joining has nothing to merge.
        if merges && !root.contains_key(BIND) { Self::Merge } else { Self::Replace }
    }

    /// Returns the mode of a config file.
    #[must_use]
    pub fn of_text(text: &str) -> Self {
        match to_json(text) {
            Some(Value::Object(root)) => Self::of(&root),
            _ => Self::default(),
        }
    }
}
