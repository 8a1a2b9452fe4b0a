//! Refuses a change that some member's release cannot read. That member would go on with its
//! previous config, or run its items without a setting that they need.

use std::collections::BTreeSet;

use super::admit::TentativeChange;
use crate::catalog::{Catalog, CatalogKey};
use crate::config::releases::{NEWEST_KEY_VERSION, NewKey, NewKeys};
use crate::interface::ScriptRules;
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
    if !change.requests.iter().any(|request| request.requester.is_external() || request.requester.is_join())
        || !cx.others().any(|server| members.answers_below_version(server, NEWEST_KEY_VERSION))
    {
        return Ok(());
    }

    let mut entries: BTreeSet<_> = change.keys().cloned().collect();
    if catalog.file() != change.former_file {
        entries.extend(catalog.file().keys_in_order());
    }

    let older_than = |key: &NewKey| -> Vec<_> {
        cx.others().filter(|server| members.answers_below_version(*server, key.version)).collect()
    };
    let mut keys = new_keys_of(catalog, &entries, scripts);
    keys.retain(|key| !older_than(key).is_empty());
    if keys.is_empty() {
        return Ok(());
    }

    // A key that was forced into the config earlier blocks nothing.
    let mut before = catalog.clone();
    change.changes.clone().rollback_to(&mut before, change.start);
    before.set_file_tentatively(change.former_file.clone());
    let known = new_keys_of(&before, &entries, scripts);
    let known: BTreeSet<_> = known.iter().map(|key| (&key.path, key.version)).collect();
    keys.retain(|key| !known.contains(&(&key.path, key.version)));

    // A release that reads the newest key reads the others too.
    let Some(key) = keys.iter().max_by_key(|key| key.version) else { return Ok(()) };
    let ids = join_names(&cx.ids(&older_than(key)));
    Err(format!("nothing was changed: {key:#} requires a newer release on {ids}; upgrade flip there first"))
}

fn new_keys_of(
    catalog: &Catalog,
    entries: &BTreeSet<CatalogKey>,
    scripts: Option<&dyn ScriptRules>,
) -> Vec<NewKey> {
    let has_section = |script: &str| scripts.is_some_and(|scripts| scripts.has_settings_section(script));
    let mut found = NewKeys::new(&has_section);

    for key in entries {
        let Some(value) = catalog.value(key).and_then(|text| serde_json::from_str(&text).ok()) else {
            continue;
        };
        match key {
            CatalogKey::Cluster => found.visit_root(&value),
            CatalogKey::Server(id) => found.visit_settings(&format!("servers.{id}."), &value),
            CatalogKey::System(name) => found.visit_system(&format!("cluster.system.{name}."), &value),
            CatalogKey::Item(system, item) => {
                found.visit_item(&format!("cluster.system.{system}.data[{item}]."), &value);
            }
            CatalogKey::Home(..) => {}
        }
    }

    // A local key applies to this server alone, so no other member has to read it.
    found.into_keys().into_iter().filter(|key| !key.is_local).collect()
}
