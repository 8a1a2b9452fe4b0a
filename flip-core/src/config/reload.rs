//! The key `reload`: how a changed config file is applied to the config of the running cluster,
//! which commands may have edited since the file was last read.
//!
//! The functions here read the mode from plain JSON, without loading the whole config.

use serde_json::{Map, Value};

use super::edition::MERGING_EDITION;
use super::{BIND, to_json};

/// How a server applies its config file, at a reload and at a start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReloadMode {
    /// The file with the highest `version` replaces the previous one.
    #[default]
    Replace,
    /// Only the differences from the previously loaded file are applied, so other edits stay. This
    /// is the default from edition 2028 on.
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

        // A file with `bind` only lets a server join a cluster, and has nothing to merge.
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
