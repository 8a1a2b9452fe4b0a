//! Refuses an edit or a config file with a key that some member's release cannot read. That member
//! would go on with its previous config, and place items differently. The check runs before a
//! request is queued, and `--force` overrides it.

use crate::catalog::Edit;
use crate::config::releases::{NewKey, NewKeys, new_keys};
use crate::config::to_json;
use crate::node::items::base::LowerLayers;
use crate::node::replica::RequestedChange;
use crate::report::hint::join_names;

/// Returns why a change has to wait for an upgrade; none if all members that answer can read it.
pub(super) fn new_key_refusal(base: &LowerLayers, change: &RequestedChange) -> Option<String> {
    let mut keys = new_keys_in(change);
    // A local key applies to this server alone, so no other member has to read it.
    keys.retain(|key| !key.is_local);
    // A release that reads the newest key reads the others too.
    let key = keys.iter().max_by_key(|key| key.version)?;

    let older = base.cx.others().filter(|server| base.members.answers_below_version(*server, key.version));
    let older: Vec<_> = older.collect();
    if older.is_empty() {
        return None;
    }

    let ids = join_names(&base.cx.ids(&older));
    let path = &key.path;
    Some(format!("nothing was changed: `{path}` requires a newer release on {ids}; upgrade flip there first"))
}

/// Returns the keys in a change that not every release can read, each with the version that it
/// needs.
fn new_keys_in(change: &RequestedChange) -> Vec<NewKey> {
    match change {
        RequestedChange::ReplaceFile(text, _) => to_json(text).as_ref().map(new_keys).unwrap_or_default(),
        RequestedChange::MergeFile(merge) => {
            to_json(&merge.file.text).as_ref().map(new_keys).unwrap_or_default()
        }
        RequestedChange::Edits(edits) => {
            let mut found = NewKeys::default();
            for edit in edits {
                collect_new_keys(&mut found, edit);
            }
            found.0
        }
        RequestedChange::Stays(_) | RequestedChange::CopyVoters(_) | RequestedChange::RemoveAbsent(..) => {
            Vec::new()
        }
    }
}

fn collect_new_keys(found: &mut NewKeys, edit: &Edit) {
    match edit {
        Edit::SetServer { value: server, .. } | Edit::ChangeServer { change: server, .. } => {
            found.visit_settings("", server);
        }
        Edit::SetSystem { value: system, .. } | Edit::ChangeSystem { change: system, .. } => {
            found.visit_system("", system);
        }
        Edit::SetItem { value: serde_json::Value::Object(item), .. }
        | Edit::ChangeItem { change: item, .. } => found.visit_item("", item),
        _ => {}
    }
}
