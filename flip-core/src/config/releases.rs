//! Records which release of flip introduced each config key, and finds such keys in a config. A
//! server with an older release cannot read them, which matters in two places:
//!
//! - During a rolling upgrade, the cluster refuses a change with a key that some member cannot read
//!   (`node::replica::older_members`).
//! - Before a downgrade, `flip check` lists the keys that prevent it.
//!
//! Releases are compared by their *feature version*, a number that servers announce to each other
//! and that grows when a release accepts something new.

use std::fmt;

use serde_json::{Map, Value};

use super::edition::MERGING_EDITION;

/// The releases to which a cluster can be downgraded, each with its feature version. Three builds
/// were released as 0.1.0, and this entry is the last of them.
pub const DOWNGRADE_TARGETS: &[(&str, u16)] = &[("0.1.0", 3), ("0.1.1", 4), ("0.1.2", 5)];

/// The first two of [`DOWNGRADE_TARGETS`]. The length is part of the released type.
#[doc(hidden)]
pub const EARLIER_RELEASES: [(&str, u16); 2] = [DOWNGRADE_TARGETS[0], DOWNGRADE_TARGETS[1]];

/// The keys that the first two builds of 0.1.0 lack. Each entry has the key's section in the config
/// reference, its name, and the feature version that introduced it.
const NEW_KEYS: [(&str, &str, u16); 21] = [
    ("first", "start", 3),
    ("first", "stop", 3),
    ("ip-items", "first", 3),
    ("settings", "finish", 3),
    ("systems", "trial", 3),
    ("bootstrap", "bootstrap_expect", 4),
    ("bootstrap", "cluster", 4),
    ("checks", "passes_on", 4),
    ("checks.http", "cert_file", 4),
    ("checks.http", "key_file", 4),
    ("checks.http", "token_file", 4),
    ("cluster-wide", "edition", 4),
    ("local", "join", 4),
    ("pool.script", "script", 4),
    ("systems", "observe_interval", 4),
    ("systems", "via", 4),
    ("timings", "drained_as_last_resort", 4),
    ("timings", "forget_after", 4),
    ("local", "$schema", 5),
    ("local", "join_systems", 5),
    ("local", "reload", 5),
];

/// The highest feature version that any config needs.
pub(crate) const NEWEST_KEY_VERSION: u16 = 7;

/// The feature version that brought edition 2028.
const MERGING_EDITION_VERSION: u16 = 5;
/// The feature version that gave each script its own object under `config`.
const SETTINGS_SECTION_VERSION: u16 = 5;

/// Returns the feature version that brought a key of a section; zero if every release has it.
#[must_use]
pub fn version_of_key(section: &str, key: &str) -> u16 {
    let row = NEW_KEYS.iter().find(|(known_section, name, _)| *known_section == section && *name == key);
    row.map_or(0, |(_, _, version)| *version)
}

/// A key of a config that some release cannot read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NewKey {
    /// The key's path, such as `cluster.system.ip.via`.
    pub path: String,
    /// The feature version that brought it.
    pub version: u16,
    /// True if the key concerns one server alone, so that the other servers never read it.
    pub is_local: bool,
    /// What is new about the value of an older key, as words that follow the key.
    form: Option<&'static str>,
}

/// With `#`, the path is in backticks.
impl fmt::Display for NewKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quote = if f.alternate() { "`" } else { "" };
        write!(f, "{quote}{}{quote}", self.path)?;
        self.form.map_or(Ok(()), |form| write!(f, " {form}"))
    }
}

/// Returns the new keys of a config file, without those that only its scripts can tell.
#[must_use]
pub fn new_keys(file: &Value) -> Vec<NewKey> {
    new_keys_with_scripts(file, &|_| false)
}

/// Returns the new keys of a config file. `has_section` says whether a script of some name reads the
/// object `config.NAME`.
#[must_use]
pub fn new_keys_with_scripts(file: &Value, has_section: &dyn Fn(&str) -> bool) -> Vec<NewKey> {
    let mut found = NewKeys::new(has_section);
    if let Some(root) = file.as_object() {
        found.visit_root(root);
    }
    found.into_keys()
}

/// Collects the new keys in the parts of a config. The parameter `path` of each method is the
/// prefix for the keys that it finds: empty, or ending with a dot.
pub(crate) struct NewKeys<'a> {
    has_section: &'a dyn Fn(&str) -> bool,
    keys: Vec<NewKey>,
}

impl<'a> NewKeys<'a> {
    pub(crate) const fn new(has_section: &'a dyn Fn(&str) -> bool) -> Self {
        Self { has_section, keys: Vec::new() }
    }

    pub(crate) fn into_keys(self) -> Vec<NewKey> {
        self.keys
    }

    pub(crate) fn visit_root(&mut self, root: &Map<String, Value>) {
        self.collect_from_object("", &["cluster-wide", "timings", "local"], root);

        // The key `edition` is older than its value 2028, which needs a later release.
        if root.get("edition").and_then(Value::as_u64) >= Some(MERGING_EDITION)
            && let Some(key) = self.keys.iter_mut().find(|key| key.path == "edition")
        {
            key.version = MERGING_EDITION_VERSION;
            key.form = Some("from 2028 on");
        }

        if !root.contains_key("servers") {
            // A file without `servers` is that of a joining server. Such a file has always had
            // `join`, which is new only in a full config.
            self.keys.retain(|key| key.path != "join");
            self.collect_from_object("", &["bootstrap"], root);
        }

        for (id, server) in objects_in_map(root.get("servers")) {
            self.visit_settings(&format!("servers.{id}."), server);
        }

        let Some(cluster) = root.get("cluster").and_then(Value::as_object) else { return };
        self.visit_settings("cluster.", cluster);
        for (name, system) in objects_in_map(cluster.get("system").or_else(|| cluster.get("systems"))) {
            self.visit_system(&format!("cluster.system.{name}."), system);
        }
    }

    pub(crate) fn visit_system(&mut self, path: &str, system: &Map<String, Value>) {
        self.collect_from_object(path, &["systems"], system);
        self.visit_settings(path, system);
        self.visit_checks(path, system);
        if let Some(pool) = system.get("pool").and_then(Value::as_object) {
            self.collect_from_object(&format!("{path}pool."), &["pool.script"], pool);
        }

        for (index, item) in objects_in_array(system.get("data")) {
            self.visit_item(&format!("{path}data[{index}]."), item);
        }
    }

    pub(crate) fn visit_item(&mut self, path: &str, item: &Map<String, Value>) {
        self.collect_from_object(path, &["ip-items"], item);
        self.visit_checks(path, item);
    }

    /// Visits the `config` of a server, the cluster or a system.
    pub(crate) fn visit_settings(&mut self, path: &str, owner: &Map<String, Value>) {
        let Some(settings) = owner.get("config") else { return };
        if let Some(settings) = settings.as_object() {
            self.collect_from_object(&format!("{path}config."), &["settings"], settings);
        }

        // An older release loads such a config, but its scripts miss their settings.
        for (script, _) in objects_in_map(Some(settings)).filter(|(name, _)| (self.has_section)(name)) {
            let (path, form) = (format!("{path}config.{script}"), Some("as the settings of a script"));
            self.keys.push(NewKey { path, version: SETTINGS_SECTION_VERSION, is_local: false, form });
        }
    }

    fn visit_checks(&mut self, path: &str, owner: &Map<String, Value>) {
        for (index, check) in objects_in_array(owner.get("checks")) {
            let kind = check.get("type").and_then(Value::as_str).unwrap_or_default();
            self.collect_from_object(
                &format!("{path}checks[{index}]."),
                &["checks", &format!("checks.{kind}")],
                check,
            );
        }
    }

    /// Adds the new keys of one object, whose keys these sections of the config reference describe.
    fn collect_from_object(&mut self, path: &str, sections: &[&str], object: &Map<String, Value>) {
        for (section, name, version) in NEW_KEYS {
            // In an edit, `null` removes the key.
            if sections.contains(&section) && object.get(name).is_some_and(|value| !value.is_null()) {
                let is_local = matches!(section, "local" | "bootstrap");
                self.keys.push(NewKey { path: format!("{path}{name}"), version, is_local, form: None });
            }
        }
    }
}

/// Returns the values of an object that are objects themselves, with their keys.
fn objects_in_map(object: Option<&Value>) -> impl Iterator<Item = (&String, &Map<String, Value>)> {
    let entries = object.and_then(Value::as_object).into_iter().flatten();
    entries.filter_map(|(key, value)| Some((key, value.as_object()?)))
}

/// Returns the elements of an array that are objects, with their positions.
fn objects_in_array(array: Option<&Value>) -> impl Iterator<Item = (usize, &Map<String, Value>)> {
    let elements = array.and_then(Value::as_array).into_iter().flatten().enumerate();
    elements.filter_map(|(index, value)| Some((index, value.as_object()?)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn paths(file: &Value) -> Vec<String> {
        new_keys(file).into_iter().map(|key| format!("{} {}", key.path, key.version)).collect()
    }

    #[test]
    fn new_keys_are_found_in_their_places_only() {
        let checks = json!([{"type": "tcp"}, {"type": "http", "key_file": "k", "passes_on": null}]);
        let ip = json!({"via": "ec2", "config": {"finish": 1}, "data": ["10.0.0.1", {"checks": checks}]});
        let file = json!({
            "edition": 2027, "key_file": "k", "servers": {"via": {}},
            "cluster": {"systems": {"ip": ip}},
        });
        let expected = [
            "edition 4",
            "cluster.system.ip.via 4",
            "cluster.system.ip.config.finish 3",
            "cluster.system.ip.data[1].checks[1].key_file 4",
        ];
        assert_eq!(paths(&file), expected);

        assert_eq!(paths(&json!({"bind": "10.0.0.1", "join": "a"})), [""; 0]);
        assert_eq!(paths(&json!({"servers": {}, "join": "a"})), ["join 4"]);
    }
}
