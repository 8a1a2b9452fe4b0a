//! `flip check --downgrade-to`: lists the keys that prevent going back to an earlier release.

use flip_core::catalog::Catalog;
use flip_core::config::releases::{DOWNGRADE_TARGETS, new_keys};
use flip_core::config::to_json;
use serde_json::{Map, Value};

use crate::commands::output::{exit_with, print_line};
use crate::shared::outcome::Outcome;

/// How many keys are listed for each place. A key may be in thousands of items.
const MAX_LISTED_KEYS: usize = 20;

/// Checks the config file, whose name is `file` and whose content is `text`, and the cluster's
/// config. `stored` is the cluster's config in this server's state dir, if this user may read that.
pub(super) fn run(release: &str, file: &str, text: &str, stored: Option<&Catalog>) -> Outcome {
    let mut lines = unreadable_keys(release, file, &to_json(text).unwrap_or_default());
    if let Some(catalog) = stored {
        lines.extend(unreadable_keys(release, "the cluster's config", &catalog.list().to_file(Map::new())));
    }

    if !lines.is_empty() {
        let help = "remove them from the output of `flip export`, give it a higher `version` than the cluster's, \
                    and reload it on all servers; remove a key that a command has set with `KEY=null`";
        let list = lines.join("\n  ");
        return exit_with(
            2,
            &format!("error: flip {release} cannot read these keys:\n  {list}\n  help: {help}"),
        );
    }
    if stored.is_none() {
        let why = "cannot read the state dir, so keys that commands have set were not checked";
        return exit_with(2, &format!("error: {why}\n  help: run this as root on a server of the cluster"));
    }
    print_line(&format!("flip {release} knows all keys of {file} and of the cluster's config"))
}

/// Returns one line for each key of a config that a release does not know.
fn unreadable_keys(release: &str, place: &str, config: &Value) -> Vec<String> {
    // Each key has the feature version that introduced it, and each release the last version it
    // knows.
    let known = DOWNGRADE_TARGETS.iter().find(|(name, _)| *name == release).map(|(_, version)| *version);
    let mut keys = new_keys(config);
    keys.retain(|key| Some(key.version) > known);

    let listed = keys.iter().take(MAX_LISTED_KEYS);
    let mut lines: Vec<_> = listed.map(|key| format!("in {place}: {}", key.path)).collect();
    if keys.len() > MAX_LISTED_KEYS {
        lines.push(format!("in {place}: {} more", keys.len() - MAX_LISTED_KEYS));
    }
    lines
}
