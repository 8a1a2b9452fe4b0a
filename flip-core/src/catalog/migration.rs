//! Gives a catalog the key `"edition": 2028`, with which 0.1.5 reads it as this release does. This
//! is the only place that knows a default of an earlier release.
//!
//! The first file is stored as it was written, because a server of 0.1.5 with the same file must
//! get the same base. `node::replica::migration` then makes one edit. Where a new default would do
//! harm to a catalog that is in use, that edit *pins* the old one, by a value that both releases
//! read alike:
//!
//! | catalog | the edit also |
//! | --- | --- |
//! | inherited, without an edition | pins `timeout`, `status` and a guessed `passes_on` of each check |
//! | inherited, before 2028 | marks each system whose scripts may answer by returning nothing |
//! | of the library or a federation | pins `spread_systems` and `drained_as_last_resort` |
//!
//! A catalog is *inherited* if an earlier release may have run it. Until the edit is made, the
//! config is composed with the pins and with the old homes, so that the edit moves no item.

mod role_words;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Map, Value, json};

use super::change::CatalogTransaction;
use super::effective::{EffectiveEntries, EffectiveSystem};
use super::entry::{CatalogKey, LamportStamp};
use super::file::parse_value;
use super::{Catalog, Edit, LocalSettings};
use crate::base::sorted_map::SortedMap;
use crate::config::{self, EDITION, EMBEDDED};

pub(super) const EDITION_KEY: &str = "edition";
/// The name of a system follows.
const SILENT_NOTE_PREFIX: &str = "silent ";

type Patch = Map<String, Value>;

/// The changes of the edit.
#[derive(Default)]
struct Migration {
    cluster: Patch,
    /// The systems and items whose checks get pins, each with the new list.
    checks: Vec<(CatalogKey, Value)>,
    silent_systems: Vec<String>,
}

impl Migration {
    /// Returns none if the entries have the edition.
    fn of(entries: &EffectiveEntries, local: &LocalSettings) -> Option<Self> {
        let cluster = parse_value(&entries.cluster);
        let edition = cluster[EDITION_KEY].as_u64();
        if edition == Some(EDITION) {
            return None;
        }

        let mut migration = Self::default();
        migration.cluster.insert(EDITION_KEY.to_owned(), EDITION.into());
        // These users have no file in which they could choose.
        let is_embedded =
            |system: &EffectiveSystem| !parse_value(&system.value)["config"][EMBEDDED].is_null();
        if edition.is_none() && (!local.has_operator_file() || entries.systems.iter().any(is_embedded)) {
            for key in ["spread_systems", "drained_as_last_resort"] {
                migration.cluster.insert(key.to_owned(), cluster[key].as_bool().unwrap_or(false).into());
            }
        }

        if entries.is_inherited {
            for system in &entries.systems {
                migration.add_system(system, edition.is_none());
            }
        }
        Some(migration)
    }

    fn add_system(&mut self, system: &EffectiveSystem, pins_checks: bool) {
        let settings = parse_value(&system.value);
        let mut has_script = config::is_user_defined(&config::alive_name_in_json(&system.name, &settings))
            || settings["via"].is_string();

        let item_key = |name: &String| CatalogKey::Item(system.name.clone(), name.clone());
        let items = system.items.iter().filter(|(_, text)| text.starts_with('{'));
        let items = items.map(|(name, text)| (item_key(name), parse_value(text)));
        for (key, entry) in std::iter::once((CatalogKey::System(system.name.clone()), settings)).chain(items)
        {
            let Some(checks) = entry["checks"].as_array() else { continue };
            has_script |= checks.iter().any(|check| check["type"] == "lua");

            let pinned: Vec<_> = checks.iter().map(pin_check).collect();
            if pins_checks && pinned != *checks {
                self.checks.push((key, pinned.into()));
            }
        }

        if has_script {
            self.silent_systems.push(system.name.clone());
        }
    }
}

/// Returns a check with the defaults that it had without an edition.
fn pin_check(check: &Value) -> Value {
    let Value::Object(mut keys) = check.clone() else { return check.clone() };
    keys.entry("timeout").or_insert(json!(5000));
    if check["type"] == "http" {
        keys.entry("status").or_insert(json!("200-299"));
    }
    if role_words::mention_a_role(check) {
        keys.entry("passes_on").or_insert(json!("one"));
    }
    keys.into()
}

impl EffectiveEntries {
    /// Returns the entries from which the config is composed: with the pins, if the edit is still
    /// due.
    pub(super) fn with_pins(&self, local: &LocalSettings) -> Cow<'_, Self> {
        let Some(Migration { cluster, checks, silent_systems }) = Migration::of(self, local) else {
            return Cow::Borrowed(self);
        };

        let mut pinned = self.clone();
        let mut settings = parse_value(&self.cluster).as_object().cloned().unwrap_or_default();
        if self.is_inherited && !settings.contains_key(EDITION_KEY) {
            // The edit drops this, and then stores the homes that would shift, as any edit does.
            settings.entry("spread_systems").or_insert(json!(false));
        }
        settings.extend(cluster);
        pinned.cluster = Value::from(settings).to_string().into();

        let checks: SortedMap<_, _> = checks.into_iter().collect();
        let pin = |key: CatalogKey, text: &mut Arc<str>| {
            if let Some(checks) = checks.get(&key) {
                let mut entry = parse_value(text);
                entry["checks"] = checks.clone();
                *text = entry.to_string().into();
            }
        };
        for system in &mut pinned.systems {
            pin(CatalogKey::System(system.name.clone()), &mut system.value);
            for (name, text) in &mut system.items {
                pin(CatalogKey::Item(system.name.clone(), name.clone()), text);
            }
        }

        pinned.silent_systems.extend(silent_systems);
        Cow::Owned(pinned)
    }
}

impl Catalog {
    pub(crate) fn needs_migration(&self) -> bool {
        let settings = parse_value(&self.value(&CatalogKey::Cluster).unwrap_or_default());
        !self.file().is_empty() && settings[EDITION_KEY] != EDITION
    }

    /// Returns the systems that the edit has marked.
    pub(super) fn silent_systems(&self) -> BTreeSet<String> {
        let systems = self.file().parts.systems.iter().map(|system| &system.name);
        let added = self.records().filter_map(|(key, _)| match key {
            CatalogKey::System(name) => Some(name),
            _ => None,
        });
        systems.chain(added).filter(|name| self.note(&silent_note(name)).is_some()).cloned().collect()
    }
}

fn silent_note(system: &str) -> String {
    format!("{SILENT_NOTE_PREFIX}{system}")
}

impl CatalogTransaction {
    /// Makes the edit, unless the catalog has it.
    ///
    /// # Errors
    /// If an entry becomes too long.
    pub(crate) fn migrate(
        &mut self,
        catalog: &mut Catalog,
        local: &LocalSettings,
        stamp: LamportStamp,
    ) -> Result<(), String> {
        let Some(migration) = Migration::of(&catalog.effective(), local) else { return Ok(()) };

        for (key, checks) in migration.checks {
            let mut entry = parse_value(&catalog.value(&key).unwrap_or_default());
            entry["checks"] = checks.clone();
            self.patch_entry(
                catalog,
                key,
                &entry,
                &Patch::from_iter([("checks".to_owned(), checks)]),
                stamp,
            )?;
        }
        for system in migration.silent_systems {
            self.apply(
                catalog,
                &Edit::SetNote { name: silent_note(&system), text: Some("true".into()) },
                stamp,
            )?;
        }

        let settings = parse_value(&catalog.value(&CatalogKey::Cluster).unwrap_or_default());
        let mut settings = settings.as_object().cloned().unwrap_or_default();
        settings.extend(migration.cluster.clone());
        self.patch_entry(catalog, CatalogKey::Cluster, &settings.into(), &migration.cluster, stamp)
    }
}
