//! Warns of the surprises of a config file with `"reload": "replace"`, for `flip check` and for the
//! answer to a reload:
//!
//! - The file is ignored, or applies to one server only, because its `version` was not raised.
//! - A change in the file is *hidden*, because the edit of a command stays in effect over it.
//! - The edit of a command is *undone*, because it expires with the previous file.

use super::compare::{EntryChanges, format_names};
use super::entry::CatalogKey;
use super::file::{FileLayer, parse_value};
use super::store::Catalog;

/// Something that a file does to the work of commands, or that keeps it from counting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplaceWarning {
    /// The effect of the file.
    pub message: String,
    /// The remedy.
    pub help: String,
}

impl ReplaceWarning {
    /// Returns the warnings about a file that replaces the catalog's file layer, or is meant to.
    #[must_use]
    pub fn all(file: &FileLayer, catalog: &Catalog) -> Vec<Self> {
        let current = catalog.file();
        if file.is_empty() || current.is_empty() || file.hash == current.hash {
            return Vec::new();
        }

        let raise = format!("set \"version\": {}", current.version + 1);
        if file.rank() < current.rank() {
            let message = format!(
                "the file is ignored: it has version {}, but the cluster runs version {}",
                file.version, current.version
            );
            return vec![Self::new(message, &raise)];
        }

        let mut warnings = Vec::new();
        if file.rank() == current.rank() {
            let message = format!("the file has changed, but its version is still {}", file.version);
            warnings.push(Self::new(message + ", so it applies to this server only", &raise));
        }
        warnings.extend(Self::about_commands(file, catalog));
        warnings
    }

    /// Returns the warnings that commands hide changes of a file, or that the file undoes commands.
    pub(crate) fn about_commands(file: &FileLayer, catalog: &Catalog) -> Vec<Self> {
        let (hidden, undone) = clashes(file, catalog);

        let mut warnings = Vec::new();
        if !hidden.is_empty() {
            let message = format!("commands override what the file changes in {}", format_names(&hidden));
            warnings.push(Self::new(message, "make these changes by command too"));
        }
        if !undone.is_empty() {
            let message = format!("the file undoes what commands did to {}", format_names(&undone));
            warnings.push(Self::new(message, "start from the output of `flip export`"));
        }
        warnings
    }

    fn new(message: String, remedy: &str) -> Self {
        let help =
            format!("{remedy}, or set \"edition\": 2028, with which a file changes only what was edited");
        Self { message, help }
    }
}

/// Returns `(hidden, undone)`: the entries whose change in the file would have no effect, and the
/// entries whose edits by commands would expire.
fn clashes(file: &FileLayer, catalog: &Catalog) -> (Vec<String>, Vec<String>) {
    let mut after = catalog.clone();
    after.set_file_tentatively(file.clone());

    let mut hidden = Vec::new();
    let mut undone = Vec::new();
    for (key, record) in catalog.records() {
        if matches!(key, CatalogKey::Home(..)) || !catalog.is_in_effect(record) {
            continue;
        }

        // The entry in the old and in the new file, and in the config before and after the reload.
        let [old, new, running, result] =
            [catalog.file().value(key), file.value(key), catalog.value(key), after.value(key)]
                .map(|text| text.map(|text| without_voters_copy(key, &text, file)));
        if old != new && result != new {
            hidden.push(key.to_string());
        } else if result != running && running != old {
            let mut changes = EntryChanges::default();
            changes.record(key, running.as_ref(), result.as_ref(), false);
            undone.extend([changes.added, changes.removed, changes.changed].concat());
        }
    }

    hidden.sort_unstable();
    undone.sort_unstable();
    (hidden, undone)
}

/// Parses an entry for a comparison. Unless the file has `voters`, that key is left out: flip
/// maintains the list itself, and keeps it across files.
fn without_voters_copy(key: &CatalogKey, text: &str, file: &FileLayer) -> serde_json::Value {
    let mut value = parse_value(text);
    if *key == CatalogKey::Cluster
        && !file.lists_voters()
        && let Some(settings) = value.as_object_mut()
    {
        settings.remove("voters");
    }
    value
}
