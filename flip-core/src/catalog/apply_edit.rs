//! Applies an [`Edit`], an operator's request such as adding an item, to the catalog. The edit is
//! checked, and becomes one record for each key that it changes. The main caller is
//! `node::replica::batch`, which rolls the transaction back if the edit fails.
//!
//! Some edits also write or remove entries that no config file has: homes, stays and these two:
//!
//! - A *chosen* entry marks a home that an operator has picked with `flip move`.
//! - A *patch log* lists the latest change of each setting of an entry (see `patches`).

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::change::CatalogTransaction;
use super::dangling::systems_of;
use super::edit::Edit;
use super::edit_checks::{check_length, check_move_target, item_key, reject_data_key, require_value};
use super::entry::{CatalogKey, HomeKey, LamportStamp};
use super::file::{self, parse_value};
use super::store::Catalog;
use super::{homes, votes};
use crate::base::limits::MAX_CATALOG_NAME_LEN;
use crate::config::{ClusterFreeze, is_ip_in_json};

/// The target of `move_item` that sends an item back to its home.
pub const HOME: &str = "home";

/// The error is one line for the operator.
pub(super) type EditResult = Result<(), String>;

impl CatalogTransaction {
    /// Applies one edit.
    ///
    /// # Errors
    /// If the edit makes no sense in this catalog: one line for the operator. The resulting config
    /// is not checked here.
    pub fn apply(&mut self, catalog: &mut Catalog, edit: &Edit, stamp: LamportStamp) -> Result<(), String> {
        match edit {
            Edit::SetServer { id, .. } | Edit::ChangeServer { id, .. } => {
                self.apply_server_edit(catalog, edit, id, stamp)
            }
            Edit::RemoveServer { .. } | Edit::RemoveSystem { .. } => {
                self.apply_removals(catalog, std::slice::from_ref(edit), stamp)
            }
            _ => self.apply_without_cleanup(catalog, edit, stamp),
        }
    }

    /// Applies edits that remove servers or systems, and then removes the references to those.
    pub(crate) fn apply_removals(
        &mut self,
        catalog: &mut Catalog,
        edits: &[Edit],
        stamp: LamportStamp,
    ) -> EditResult {
        let before = catalog.server_ids();
        let start = self.len();
        for edit in edits {
            self.apply_without_cleanup(catalog, edit, stamp)?;
        }

        self.remove_dangling_references(catalog, &before, start, stamp);
        Ok(())
    }

    /// Applies an edit of a server's entry. The search for dangling references goes through all
    /// items, so it runs only if the server leaves a system, or the list of voters changes.
    fn apply_server_edit(
        &mut self,
        catalog: &mut Catalog,
        edit: &Edit,
        id: &str,
        stamp: LamportStamp,
    ) -> EditResult {
        let key = CatalogKey::Server(id.to_owned());
        let systems_before = catalog.value(&key).map(|value| systems_of(&value)).unwrap_or_default();

        let start = self.len();
        self.apply_without_cleanup(catalog, edit, stamp)?;

        let systems_after = catalog.value(&key).map(|value| systems_of(&value)).unwrap_or_default();
        let leaves_system = !systems_before.is_subset(&systems_after);
        // The list of voters is the only one of the cluster's settings that such an edit can
        // change.
        let changes_voters = self.keys().skip(start).any(|key| *key == CatalogKey::Cluster);
        if changes_voters || leaves_system {
            let servers = catalog.server_ids();
            self.remove_dangling_references(catalog, &servers, start, stamp);
        }
        Ok(())
    }

    /// Applies one edit without removing the references to what it removes.
    pub(super) fn apply_without_cleanup(
        &mut self,
        catalog: &mut Catalog,
        edit: &Edit,
        stamp: LamportStamp,
    ) -> EditResult {
        match edit {
            Edit::SetServer { id, value, new } => self.set_server(catalog, id, value.clone(), *new, stamp),
            Edit::ChangeServer { id, change } => self.change_server(catalog, id, change.clone(), stamp),
            Edit::SetSystem { name, value, new } => {
                reject_data_key(name, value)?;
                let key = CatalogKey::System(name.clone());
                self.set_entry(catalog, key, Value::Object(value.clone()), *new, stamp)
            }
            Edit::ChangeSystem { name, change } => {
                reject_data_key(name, change)?;
                let key = CatalogKey::System(name.clone());
                let value = apply_merge_patch(parse_value(&require_value(catalog, &key)?), change);
                self.patch_entry(catalog, key, &value, change, stamp)
            }
            Edit::RemoveServer { id } => {
                require_value(catalog, &CatalogKey::Server(id.clone()))?;
                self.remove(catalog, CatalogKey::Server(id.clone()), stamp);
                self.remove_vote_notes(catalog, id, stamp);
                Ok(())
            }
            Edit::RemoveSystem { name } => self.remove_system(catalog, name, stamp),
            Edit::SetItem { system, value, new } => {
                let key = item_key(catalog, system, value)?;
                self.set_entry(catalog, key, value.clone(), *new, stamp)
            }
            Edit::ChangeItem { system, item, change } => {
                let (key, value) = patched_item(catalog, system, item, change)?;
                self.patch_entry(catalog, key, &value, change, stamp)
            }
            Edit::RemoveItem { system, item } => {
                let key = CatalogKey::Item(system.clone(), item.clone());
                require_value(catalog, &key)?;
                self.remove(catalog, key, stamp);
                self.remove_placement_entries(catalog, system, item, stamp);
                Ok(())
            }
            Edit::MoveItem { system, item, to } => self.move_item(catalog, system, item, to, stamp),
            Edit::Freeze(frozen) => {
                self.freeze(catalog, &StoredFreeze { frozen: frozen.clone(), pauses_checks: false }, stamp)
            }
            Edit::FreezeChecks(frozen) => {
                self.freeze(catalog, &StoredFreeze { frozen: frozen.clone(), pauses_checks: true }, stamp)
            }
            Edit::Unfreeze { since_ms } => {
                let frozen = catalog.frozen().ok_or("the cluster is not frozen")?;
                if since_ms.is_some_and(|since| since != frozen.since_ms) {
                    return Err("the specified freeze was replaced by a newer freeze".to_owned());
                }
                self.remove(catalog, CatalogKey::frozen(), stamp);
                Ok(())
            }
            Edit::SetNote { name, text } => {
                let key = CatalogKey::note(name);
                match text {
                    Some(text) => {
                        check_length(&key, text)?;
                        self.set(catalog, key, text.as_str().into(), stamp);
                    }
                    None => self.remove_if_present(catalog, key, stamp),
                }
                Ok(())
            }
        }
    }

    /// Adds or replaces a server. Its key `votes` changes the voters, and is not stored in its
    /// entry.
    fn set_server(
        &mut self,
        catalog: &mut Catalog,
        id: &str,
        mut value: Map<String, Value>,
        must_be_new: bool,
        stamp: LamportStamp,
    ) -> EditResult {
        let key = CatalogKey::Server(id.to_owned());
        let votes = votes::take_votes_setting(&mut value)?;
        if catalog.value(&key).is_none() {
            self.set_initial_vote(catalog, id, votes, stamp)?;
        } else if let Some(votes) = votes {
            self.set_vote(catalog, id, votes, stamp)?;
        }

        self.set_entry(catalog, key, Value::Object(value), must_be_new, stamp)
    }

    /// Patches a server. A change of `votes` alone leaves its entry as it is.
    fn change_server(
        &mut self,
        catalog: &mut Catalog,
        id: &str,
        mut change: Map<String, Value>,
        stamp: LamportStamp,
    ) -> EditResult {
        let key = CatalogKey::Server(id.to_owned());
        let current = require_value(catalog, &key)?;
        if let Some(votes) = votes::take_votes_setting(&mut change)? {
            self.set_vote(catalog, id, votes, stamp)?;
            if change.is_empty() {
                return Ok(());
            }
        }

        let value = apply_merge_patch(parse_value(&current), &change);
        self.patch_entry(catalog, key, &value, &change, stamp)
    }

    /// Removes a system with its items.
    fn remove_system(&mut self, catalog: &mut Catalog, name: &str, stamp: LamportStamp) -> EditResult {
        require_value(catalog, &CatalogKey::System(name.to_owned()))?;
        let effective = catalog.effective();

        self.remove(catalog, CatalogKey::System(name.to_owned()), stamp);
        self.remove_if_present(catalog, homes::members_note(name), stamp);
        for system in effective.systems.iter().filter(|system| system.name == name) {
            for (item, _) in &system.items {
                self.remove(catalog, CatalogKey::Item(name.to_owned(), item.clone()), stamp);
                self.remove_placement_entries(catalog, name, item, stamp);
            }
        }
        Ok(())
    }

    /// Removes an item's home, its stay, its mode, and the mark that an operator has chosen the
    /// home.
    pub(super) fn remove_placement_entries(
        &mut self,
        catalog: &mut Catalog,
        system: &str,
        item: &str,
        stamp: LamportStamp,
    ) {
        self.remove_if_present(catalog, HomeKey::Home { system, item }.encode(), stamp);
        self.remove_if_present(catalog, CatalogKey::stay(system, item), stamp);
        self.remove_if_present(catalog, CatalogKey::chosen(system, item), stamp);
        self.remove_if_present(catalog, HomeKey::Mode { system, item }.encode(), stamp);
    }

    /// Makes the server `to` the home of an item, or sends the item home if `to` is [`HOME`].
    fn move_item(
        &mut self,
        catalog: &mut Catalog,
        system: &str,
        item: &str,
        to: &str,
        stamp: LamportStamp,
    ) -> EditResult {
        let key = CatalogKey::Item(system.to_owned(), item.to_owned());
        let value = parse_value(&require_value(catalog, &key)?);
        self.remove_if_present(catalog, CatalogKey::stay(system, item), stamp);

        // Removing the stay was enough to send the item home. But if a server has the id `home`,
        // that server is the target.
        if to == HOME && catalog.value(&CatalogKey::Server(to.to_owned())).is_none() {
            return Ok(());
        }
        check_move_target(catalog, system, item, to)?;

        // `prefer` takes precedence over a stored home, so it must name the new home first.
        if let Some(prefer) = value.get("prefer").filter(|prefer| !prefer.is_null()) {
            let prefer = with_first_preference(prefer, to);
            if Some(&prefer) != value.get("prefer") {
                let change = Map::from_iter([("prefer".to_owned(), prefer)]);
                self.patch_entry(catalog, key, &apply_merge_patch(value, &change), &change, stamp)?;
            }
        }

        for key in [HomeKey::Home { system, item }, HomeKey::Chosen { system, item }] {
            self.set(catalog, key.encode(), to.into(), stamp);
        }
        Ok(())
    }

    fn freeze(&mut self, catalog: &mut Catalog, freeze: &StoredFreeze, stamp: LamportStamp) -> EditResult {
        if !(1..=MAX_CATALOG_NAME_LEN).contains(&freeze.frozen.by.len()) {
            return Err(format!("`by` must be 1 to {MAX_CATALOG_NAME_LEN} bytes long"));
        }

        // This cannot fail: a freeze has only strings and numbers.
        let text = serde_json::to_string(freeze).map_err(|error| error.to_string())?;
        self.set(catalog, CatalogKey::frozen(), text.into(), stamp);
        Ok(())
    }

    /// Replaces the whole value of an entry, which also ends its patch log.
    fn set_entry(
        &mut self,
        catalog: &mut Catalog,
        key: CatalogKey,
        value: Value,
        must_be_new: bool,
        stamp: LamportStamp,
    ) -> EditResult {
        if must_be_new && catalog.value(&key).is_some() {
            let kind = match key {
                CatalogKey::Server(_) => "server",
                CatalogKey::System(_) => "system",
                _ => "item",
            };
            return Err(format!("{key} already exists; use `flip {kind} set` to change it"));
        }

        let text = file::canonical_json(&value);
        check_length(&key, &text)?;
        self.remove_patch_log(catalog, &key, stamp);
        self.set(catalog, key, text.into(), stamp);
        Ok(())
    }

    /// Sets an entry to `value`, which is the result of `patch`.
    pub(super) fn patch_entry(
        &mut self,
        catalog: &mut Catalog,
        key: CatalogKey,
        value: &Value,
        patch: &Map<String, Value>,
        stamp: LamportStamp,
    ) -> EditResult {
        let text = file::canonical_json(value);
        check_length(&key, &text)?;
        self.set_patched(catalog, key, text, patch, stamp);
        Ok(())
    }
}

/// A freeze in its stored form.
#[derive(Deserialize, Serialize)]
pub(super) struct StoredFreeze {
    #[serde(flatten)]
    pub(super) frozen: ClusterFreeze,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) pauses_checks: bool,
}

/// Returns the key of an item, and its value after a merge patch. The patch must not change the
/// item's name, because that identifies the item.
fn patched_item(
    catalog: &Catalog,
    system: &str,
    item: &str,
    change: &Map<String, Value>,
) -> Result<(CatalogKey, Value), String> {
    let key = CatalogKey::Item(system.to_owned(), item.to_owned());
    let current = parse_value(&require_value(catalog, &key)?);
    let settings = parse_value(&require_value(catalog, &CatalogKey::System(system.to_owned()))?);
    let is_ip = is_ip_in_json(system, &settings);

    let whole = match current {
        // An empty patch writes the item again as it is, so that a majority confirms it.
        current if change.is_empty() => return Ok((key, current)),
        // A patch needs an object, so the short form of an item is expanded first.
        Value::String(text) if is_ip => json!({"ip": text}),
        Value::String(text) => json!({"name": text}),
        Value::Array(_) if !change.contains_key("ip") => {
            return Err(format!(
                "{key} is a plain list of addresses; to add settings, also specify the addresses in `ip`"
            ));
        }
        other => other,
    };

    let value = apply_merge_patch(whole, change);
    let new_key = item_key(catalog, system, &value)?;
    if new_key != key {
        return Err(format!("cannot rename {key} to {new_key}; remove the item and add it again"));
    }
    Ok((key, value))
}

/// Returns `prefer` with a server in the first place.
fn with_first_preference(prefer: &Value, first: &str) -> Value {
    let Value::Array(servers) = prefer else { return first.into() };
    let others = servers.iter().filter(|server| server.as_str() != Some(first)).cloned();
    std::iter::once(first.into()).chain(others).collect()
}

/// Applies a merge patch to a value (RFC 7396).
pub(super) fn apply_merge_patch(value: Value, change: &Map<String, Value>) -> Value {
    let mut whole = if let Value::Object(whole) = value { whole } else { Map::new() };
    for (key, new) in change {
        match new {
            Value::Null => {
                whole.shift_remove(key);
            }
            Value::Object(inner) => {
                let before = whole.shift_remove(key).unwrap_or(Value::Null);
                whole.insert(key.clone(), apply_merge_patch(before, inner));
            }
            new => {
                whole.insert(key.clone(), new.clone());
            }
        }
    }
    Value::Object(whole)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::file::FileLayer;

    const FILE: &str = r#"{"profile": "fast",
        "servers": {"a": {"ip": "10.0.0.1", "systems": ["ip", "job", "all"]}, "b": {"ip": "10.0.0.2", "config": {"x": 1, "y": 2}}},
        "cluster": {"system": {
            "ip": {"data": ["10.0.1.1", "10.0.1.2/24@eth0", ["a", "10.0.1.3", "10.0.1.4"], {"name": "web", "ip": "10.0.1.5"}]},
            "job": {"alive": "memory_up", "down": "memory_down", "data": ["x", {"name": "y", "isolated": "drop"}]},
            "all": {"type": "replicate", "data": ["every"]}
        }}}"#;

    /// Returns the entry after an edit, or the reason why the edit is refused.
    fn apply(edit: &str, key: &CatalogKey) -> Result<Value, String> {
        let root = serde_json::from_str(FILE).expect("JSON");
        let mut catalog = Catalog::new(FileLayer::new(1, &root).expect("a file"));
        let edit = serde_json::from_str(edit).expect("an edit");
        let stamp = catalog.next_stamp(1);
        CatalogTransaction::default().apply(&mut catalog, &edit, stamp)?;
        Ok(parse_value(&catalog.value(key).expect("it is there")))
    }

    fn item(system: &str, item: &str) -> CatalogKey {
        CatalogKey::Item(system.into(), item.into())
    }

    #[test]
    fn a_move_changes_what_an_item_prefers() {
        let file = r#"{"servers": {"a": {"ip": "10.0.0.1", "systems": ["job"]}, "b": {"ip": "10.0.0.2", "systems": ["job"]}},
            "cluster": {"system": {"job": {"alive": "memory_up", "data": [{"name": "x", "prefer": ["a", "b"]},
                {"name": "y", "prefer": "a"}, "z"]}}}}"#;
        let root = serde_json::from_str(file).expect("JSON");
        for (name, expected) in [
            ("x", r#"{"name": "x", "prefer": ["b", "a"]}"#),
            ("y", r#"{"name": "y", "prefer": "b"}"#),
            ("z", r#""z""#),
        ] {
            let mut catalog = Catalog::new(FileLayer::new(1, &root).expect("a file"));
            let edit = Edit::MoveItem { system: "job".into(), item: name.into(), to: "b".into() };
            let stamp = catalog.next_stamp(1);
            CatalogTransaction::default().apply(&mut catalog, &edit, stamp).expect("it may be there");
            let value = parse_value(&catalog.value(&item("job", name)).expect("it is there"));
            assert_eq!(value, serde_json::from_str::<Value>(expected).expect("JSON"), "{name}");
        }
    }

    #[test]
    fn changes_keep_what_they_do_not_name() {
        for (edit, key, expected) in [
            (
                r#"{"change_item": {"system": "ip", "item": "10.0.1.2/24", "change": {"isolated": "drop"}}}"#,
                item("ip", "10.0.1.2/24"),
                r#"{"ip": "10.0.1.2/24@eth0", "isolated": "drop"}"#,
            ),
            (
                r#"{"change_item": {"system": "ip", "item": "web", "change": {"ip": "10.0.1.6"}}}"#,
                item("ip", "web"),
                r#"{"name": "web", "ip": "10.0.1.6"}"#,
            ),
            (
                r#"{"change_item": {"system": "ip", "item": "10.0.1.3", "change": {"ip": ["10.0.1.3"], "prefer": "a"}}}"#,
                item("ip", "10.0.1.3"),
                r#"{"ip": ["10.0.1.3"], "prefer": "a"}"#,
            ),
            (
                r#"{"change_item": {"system": "job", "item": "x", "change": {"size": {"big": true, "no": null}}}}"#,
                item("job", "x"),
                r#"{"name": "x", "size": {"big": true}}"#,
            ),
            (
                r#"{"change_item": {"system": "job", "item": "y", "change": {"isolated": null}}}"#,
                item("job", "y"),
                r#"{"name": "y"}"#,
            ),
            (
                r#"{"change_server": {"id": "b", "change": {"priority": 2, "config": {"x": null, "z": 3}}}}"#,
                CatalogKey::Server("b".into()),
                r#"{"ip": "10.0.0.2", "priority": 2, "config": {"y": 2, "z": 3}}"#,
            ),
            (
                r#"{"change_system": {"name": "job", "change": {"isolated": "drop"}}}"#,
                CatalogKey::System("job".into()),
                r#"{"alive": "memory_up", "down": "memory_down", "isolated": "drop"}"#,
            ),
        ] {
            let expected: Value = serde_json::from_str(expected).expect("JSON");
            assert_eq!(apply(edit, &key), Ok(expected), "{edit}");
        }
    }

    #[test]
    fn invalid_edits_are_refused_with_a_suggestion() {
        for (edit, expected) in [
            (
                r#"{"set_item": {"system": "job", "value": {"name": "x"}, "new": true}}"#,
                "item job/x already exists; use `flip item set` to change it",
            ),
            (
                r#"{"set_server": {"id": "a", "value": {"ip": "10.0.0.9"}, "new": true}}"#,
                "server a already exists; use `flip server set` to change it",
            ),
            (
                r#"{"set_system": {"name": "job", "value": {}, "new": true}}"#,
                "system job already exists; use `flip system set` to change it",
            ),
            (
                r#"{"remove_item": {"system": "ip", "item": "10.0.1.9"}}"#,
                "there is no item ip/10.0.1.9; did you mean item ip/10.0.1.1?",
            ),
            (
                r#"{"remove_item": {"system": "ip", "item": "every"}}"#,
                "there is no item ip/every; did you mean item all/every?",
            ),
            (
                r#"{"remove_item": {"system": "jobs", "item": "x"}}"#,
                "there is no item jobs/x; did you mean system job?",
            ),
            (r#"{"remove_system": {"name": "jb"}}"#, "there is no system jb; did you mean system job?"),
            (r#"{"remove_server": {"id": "zebra"}}"#, "there is no server zebra; `flip status` lists"),
            (
                r#"{"change_item": {"system": "ip", "item": "10.0.1.1", "change": {"ip": "10.0.1.7"}}}"#,
                "cannot rename item ip/10.0.1.1 to item ip/10.0.1.7; remove the item and add it again",
            ),
            (
                r#"{"change_item": {"system": "ip", "item": "10.0.1.3", "change": {"isolated": "drop"}}}"#,
                "item ip/10.0.1.3 is a plain list of addresses; to add settings, also specify the \
                 addresses in `ip`",
            ),
            (
                r#"{"change_system": {"name": "job", "change": {"data": ["q"]}}}"#,
                "system job: `data` is not allowed here",
            ),
            (r#"{"move_item": {"system": "all", "item": "every", "to": "a"}}"#, "system all is replicated"),
            (
                r#"{"change_item": {"system": "job", "item": "z", "change": {}}}"#,
                "there is no item job/z; `flip status` lists",
            ),
        ] {
            let refused = apply(edit, &CatalogKey::Cluster).expect_err(edit);
            assert!(refused.contains(expected), "{edit}: {refused}");
        }
    }
}
