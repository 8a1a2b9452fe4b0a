//! `flip check --downgrade-to`: lists the keys and items that prevent going back to an earlier release.

use flip_core::catalog::Catalog;
use flip_core::config::releases::{DOWNGRADE_TARGETS, NewKey, new_keys_with_scripts};
use flip_core::config::{ItemMode, to_json};
use flip_core::hint::shell_operand;
use flip_systems::flip::files::ConfigBundle;
use serde_json::{Map, Value};

use crate::commands::output::{exit_with, print_line};
use crate::shared::outcome::Outcome;

/// How many keys are listed for each place. A key may be in thousands of items.
const MAX_LISTED_KEYS: usize = 20;

/// The first release that can stop or pause an item.
const FIRST_WITH_MODES: &str = "0.1.4";

/// Checks the config file and the cluster's config. `stored` is the cluster's config in this server's
/// state dir, if this user may read that.
pub(super) fn run(release: &str, bundle: &ConfigBundle, stored: Option<&Catalog>) -> Outcome {
    let file = bundle.files.file();
    let scripts = bundle.scripts.clone().rules();
    let find = |config: &Value| new_keys_with_scripts(config, Some(&*scripts));

    let mut lines = unreadable_keys(release, &file, find(&to_json(bundle.files.text()).unwrap_or_default()));
    if let Some(catalog) = stored {
        lines.extend(unreadable_keys(
            release,
            "the cluster's config",
            find(&catalog.list().to_file(Map::new())),
        ));
    }

    let mut errors = Vec::new();
    if !lines.is_empty() {
        let help = "take them out of the output of `flip export`, or write them as that release does; an \
                    `edition` becomes the newest one that it knows. Give the file a higher `version` than the \
                    cluster's, and reload it on all servers. Remove a key that a command has set with `KEY=null`";
        let list = lines.join("\n  ");
        errors.push(format!("error: flip {release} cannot read these keys:\n  {list}\n  help: {help}"));
    }
    errors.extend(stored.and_then(|catalog| unknown_modes(release, catalog)));
    if !errors.is_empty() {
        return exit_with(2, &errors.join("\n"));
    }

    if stored.is_none() {
        let why = "cannot read the state dir, so keys that commands have set were not checked";
        return exit_with(2, &format!("error: {why}\n  help: run this as root on a server of the cluster"));
    }
    print_line(&format!("flip {release} knows all keys of {file} and of the cluster's config"))
}

/// Returns one line for each of the keys that a release does not know.
fn unreadable_keys(release: &str, place: &str, mut keys: Vec<NewKey>) -> Vec<String> {
    // Each key has the feature version that introduced it.
    keys.retain(|key| Some(key.version) > feature_version(release));

    let listed = keys.iter().take(MAX_LISTED_KEYS);
    let mut lines: Vec<_> = listed.map(|key| format!("in {place}: {key}")).collect();
    if keys.len() > MAX_LISTED_KEYS {
        lines.push(format!("in {place}: {} more", keys.len() - MAX_LISTED_KEYS));
    }
    lines
}

/// Returns the error for the items that are stopped or paused, if a release does not know that.
fn unknown_modes(release: &str, catalog: &Catalog) -> Option<String> {
    if feature_version(release) >= feature_version(FIRST_WITH_MODES) {
        return None;
    }

    let mut lines = Vec::new();
    for (name, mode) in catalog.item_modes() {
        let command = if mode == ItemMode::Paused { "resume" } else { "start" };
        lines.push(format!("{name} is {}: run `flip item {command} {}`", mode.name(), shell_operand(&name)));
    }
    if lines.is_empty() {
        return None;
    }

    let list = lines.join("\n  ");
    let problem = "would run these items, and the next upgrade would stop or pause them again";
    Some(format!("error: flip {release} {problem}:\n  {list}"))
}

/// Returns the last feature version that a release knows.
fn feature_version(release: &str) -> Option<u16> {
    DOWNGRADE_TARGETS.iter().find(|(name, _)| *name == release).map(|(_, version)| *version)
}
