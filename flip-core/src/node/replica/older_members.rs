//! Refuses a change that some member's release cannot read. That member would go on with its
//! previous config, or run its items without a setting that they need.

use std::collections::BTreeSet;

use serde_json::Map;

use super::admit::TentativeChange;
use crate::catalog::Catalog;
use crate::config::key_path::{KeyPath, PathStep};
use crate::config::releases::{NewKey, new_keys_with_scripts, newest_key_version};
use crate::config::scripts::ScriptRules;
use crate::node::items::base::LowerLayers;
use crate::report::hint::join_names;

/// Returns an error if a change, which `catalog` has, must wait for the upgrade of a member that
/// answers.
pub(super) fn check_readable(
    base: &LowerLayers,
    catalog: &Catalog,
    change: &TentativeChange<'_>,
    scripts: Option<&dyn ScriptRules>,
) -> Result<(), String> {
    let LowerLayers { cx, members, .. } = base;
    let newest_version = newest_key_version();
    if !change.requests.iter().any(|request| request.requester.is_external() || request.requester.is_join())
        || !cx.others().any(|server| members.answers_below_version(server, newest_version))
    {
        return Ok(());
    }

    let is_same_config = change.keys().next().is_none() && catalog.file() == change.former_file;
    if is_same_config {
        return Ok(());
    }

    let older_than = |key: &NewKey| -> Vec<_> {
        cx.others().filter(|server| members.answers_below_version(*server, key.version)).collect()
    };
    let mut keys = new_keys_of(catalog, scripts);
    keys.retain(|key| !older_than(key).is_empty());
    if keys.is_empty() {
        return Ok(());
    }

    // A key that was forced into the config earlier blocks nothing.
    let mut before = catalog.clone();
    change.changes.clone().rollback_to(&mut before, change.start);
    before.set_file_tentatively(change.former_file.clone());
    let known: BTreeSet<_> = new_keys_of(&before, scripts).iter().map(identity).collect();
    keys.retain(|key| !known.contains(&identity(key)));

    // A release that reads the newest key reads the others too.
    let Some(key) = keys.iter().max_by_key(|key| key.version) else { return Ok(()) };
    let ids = join_names(&cx.ids(&older_than(key)));
    Err(format!("nothing was changed: {key:#} requires a newer release on {ids}; upgrade flip there first"))
}

fn new_keys_of(catalog: &Catalog, scripts: Option<&dyn ScriptRules>) -> Vec<NewKey> {
    let mut keys = new_keys_with_scripts(&catalog.list().to_file(Map::new()), scripts);

    // A local key applies to this server alone, so no other member has to read it.
    keys.retain(|key| !key.is_local);
    keys
}

/// Returns what stays the same of a key if its item or check gets another position.
fn identity(key: &NewKey) -> (Vec<String>, u16) {
    let names = KeyPath::parse(&key.path).steps().into_iter().filter_map(|step| match step {
        PathStep::Key(name) => Some(name),
        PathStep::Index(_) => None,
    });
    (names.collect(), key.version)
}
