//! Warns of the surprises of a config file with `"reload": "replace"`, for `flip check` and for the
//! answer to a reload:
//!
//! - The file is ignored, or applies to one server only, because its `version` was not raised.
//! - A change in the file is *hidden*, because the edit of a command stays in effect over it.
//! - The edit of a command is *undone*, because it expires with the previous file.
//!
//! A command overrides single entries of the file layer with records. A record that overrides an
//! entry of the file expires when a file with a higher `version` takes effect.

use std::sync::Arc;

use super::compare::{EntryChanges, ValueSource, format_names};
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

        let raise_version = format!("set \"version\": {}", current.version + 1);
        // Neither layer is empty here, so their ranks compare as their versions do.
        if file.rank() < current.rank() {
            let message = format!(
                "the file is ignored: it has version {}, but the cluster runs version {}",
                file.version, current.version
            );
            return vec![Self::new(message, &raise_version)];
        }

        let mut warnings = Vec::new();
        if file.rank() == current.rank() {
            let message = format!("the file has changed, but its version is still {}", file.version);
            warnings.push(Self::new(message + ", so it applies to this server only", &raise_version));
        }
        warnings.extend(Self::about_commands(file, catalog));
        warnings
    }

    /// Returns the warnings that commands hide changes of a file, or that the file undoes commands.
    pub(crate) fn about_commands(file: &FileLayer, catalog: &Catalog) -> Vec<Self> {
        let Clashes { hidden, undone } = find_clashes(file, catalog);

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

/// The entries that both a new file and a command have changed, by name.
struct Clashes {
    /// The file's change of these would have no effect.
    hidden: Vec<String>,
    /// The command's change of these would expire.
    undone: Vec<String>,
}

fn find_clashes(file: &FileLayer, catalog: &Catalog) -> Clashes {
    let mut after = catalog.clone();
    after.set_file_tentatively(file.clone());

    let mut hidden = Vec::new();
    let mut undone = Vec::new();
    for (key, record) in catalog.records() {
        // A `Home` key holds state such as the server to which an item belongs. No file has such a
        // key, so it cannot clash. Neither can a record that has expired already.
        if matches!(key, CatalogKey::Home(..)) || !catalog.is_in_effect(record) {
            continue;
        }

        let parse = |text: Option<Arc<str>>| text.map(|text| parse_for_comparison(key, &text, file));
        let in_old_file = parse(catalog.file().value(key));
        let in_new_file = parse(file.value(key));
        let running = parse(catalog.value(key));
        let after_reload = parse(after.value(key));

        let is_changed_by_file = in_old_file != in_new_file;
        let is_changed_by_command = running != in_old_file;
        if is_changed_by_file && after_reload != in_new_file {
            hidden.push(key.to_string());
        } else if is_changed_by_command && after_reload != running {
            let mut changes = EntryChanges::default();
            changes.record(key, running.as_ref(), after_reload.as_ref(), ValueSource::File);
            undone.extend([changes.added, changes.removed, changes.changed].concat());
        }
    }

    hidden.sort_unstable();
    undone.sort_unstable();
    Clashes { hidden, undone }
}

/// Parses an entry for a comparison. Unless the file has `voters`, that key is left out: flip
/// maintains the list itself, and keeps it across files.
fn parse_for_comparison(key: &CatalogKey, text: &str, file: &FileLayer) -> serde_json::Value {
    let mut value = parse_value(text);
    if *key == CatalogKey::Cluster
        && !file.lists_voters()
        && let Some(settings) = value.as_object_mut()
    {
        settings.remove("voters");
    }
    value
}
