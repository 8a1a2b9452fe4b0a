//! The config as it would run after a reload, written as a file. Commands that judge a config load
//! this text, because the file on disk lacks what commands and other servers' files have changed.

use serde_json::{Map, Value};

use super::file::FileLayer;
use super::local::LocalSettings;
use super::merge::{FileRefusal, MergeScope, merge_into_copy};
use super::migration::EDITION_KEY;
use super::store::Catalog;
use super::votes::VOTERS_KEY;

/// Returns the cluster's config after a server has loaded its file, without the keys of one server
/// alone. Returns none if the file says the same by itself. The result is not validated.
///
/// # Errors
/// If a reload would refuse the file.
pub fn merged_file(
    file: &FileLayer,
    local: &LocalSettings,
    stored: &Catalog,
) -> Result<Option<Map<String, Value>>, FileRefusal> {
    let catalog = if local.joins {
        stored.clone()
    } else {
        merge_into_copy(file, local, stored, MergeScope::Changes)?.0
    };
    let merged = as_file(&catalog, local);
    Ok((merged != as_file(&Catalog::new(file.clone()), local)).then_some(merged))
}

fn as_file(catalog: &Catalog, local: &LocalSettings) -> Map<String, Value> {
    let Value::Object(mut root) = catalog.list().to_file(Map::new()) else { return Map::new() };
    root.shift_remove("version");
    root.shift_remove(EDITION_KEY);

    // An export does not mention spares, which would then count as voters.
    let voters = catalog.expected_voters().filter(|voters| voters.len() < catalog.server_ids().len());
    root.extend(voters.map(|voters| (VOTERS_KEY.to_owned(), voters.into())));

    // A server's own file has the last word on its interface.
    let own_entry = root.get_mut("servers").and_then(|servers| servers.get_mut(&local.id));
    if let Some((entry, interface)) = own_entry.zip(local.interface.clone())
        && let Some(entry) = entry.as_object_mut()
        && let Value::Object(config) = entry.entry("config").or_insert_with(|| Map::new().into())
    {
        config.insert("interface".into(), interface);
    }
    root
}
