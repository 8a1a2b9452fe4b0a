//! Walks the JSON of a config, and finds what some release cannot read. The config need not be
//! valid.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::{NEW_FORMS, NEW_SCRIPT_SETTINGS, NEW_SCRIPTS, NewKey, SETTINGS_SECTION, version_of_key};
use crate::config::handlers::{alive_name_in_json, is_ip_in_json};
use crate::config::key_path::KeyPath;
use crate::config::scripts::ScriptRules;

/// What the keys of an object mean.
#[derive(Clone, Copy)]
struct Scope<'a> {
    /// The sections of the config reference that describe its keys. The reference has none for the
    /// settings of scripts, so `config` stands for those.
    sections: &'a [&'a str],
    /// The scripts that get the settings and the items within it.
    scripts: &'a BTreeSet<String>,
    /// False within a system whose items are no addresses. Its script alone reads the keys that flip
    /// has for addresses.
    has_addresses: bool,
}

impl<'a> Scope<'a> {
    const fn with(self, sections: &'a [&'a str]) -> Self {
        Self { sections, ..self }
    }

    fn has(&self, section: &str) -> bool {
        self.sections.contains(&section)
    }
}

pub(super) struct Scanner<'a> {
    rules: Option<&'a dyn ScriptRules>,
    found: Vec<NewKey>,
}

impl<'a> Scanner<'a> {
    pub(super) fn scan(file: &Value, rules: Option<&'a dyn ScriptRules>) -> Vec<NewKey> {
        let mut scanner = Self { rules, found: Vec::new() };

        // The settings of the cluster and of servers reach the scripts of all systems.
        let systems = file["cluster"].get("system").or_else(|| file["cluster"].get("systems"));
        let systems = systems.and_then(Value::as_object).into_iter().flatten();
        let scripts = systems.flat_map(|(name, system)| scripts_of(name, system)).collect();

        // A file without `servers` is that of a joining server.
        let is_joining = file.get("servers").is_none();
        let sections = ["cluster-wide", "timings", "local", "bootstrap"];
        let sections = if is_joining { &sections } else { &sections[..3] };
        scanner.visit(&KeyPath::default(), file, Scope { sections, scripts: &scripts, has_addresses: true });

        // Such a file has always had `join`, which is new only in a full config.
        scanner.found.retain(|key| !is_joining || key.path != "join");
        scanner.found
    }

    /// Visits an object, or the objects in an array.
    fn visit(&mut self, path: &KeyPath, value: &Value, scope: Scope<'_>) {
        for (index, element) in value.as_array().into_iter().flatten().enumerate() {
            self.visit(&path.element(index), element, scope);
        }

        let Some(object) = value.as_object() else { return };
        if scope.has("checks") {
            let of_type = format!("checks.{}", value["type"].as_str().unwrap_or_default());
            self.visit_keys(path, object, scope.with(&["checks", &of_type]));
        } else {
            self.visit_keys(path, object, scope);
        }
    }

    fn visit_keys(&mut self, path: &KeyPath, object: &Map<String, Value>, scope: Scope<'_>) {
        // In an edit, `null` removes the key.
        for (key, value) in object.iter().filter(|(_, value)| !value.is_null()) {
            let path = path.key(key);
            self.judge(&path, key, value, scope);
            self.descend(&path, key, value, scope);
        }
    }

    /// Records a key if it, or the form of its value, is new.
    fn judge(&mut self, path: &KeyPath, key: &str, value: &Value, scope: Scope<'_>) {
        let mut novelties = Vec::new();
        for section in scope.sections {
            novelties.push((version_of_key(section, key), None, *section));
            let forms = NEW_FORMS.iter().filter(|form| (form.matches)(section, key, value));
            novelties.extend(forms.map(|form| (form.version, Some(form.words), *section)));
        }

        let names_script = scope.has("systems") && matches!(key, "alive" | "down" | "via");
        if let Some(script) = value.as_str().filter(|_| names_script) {
            let needs =
                |built_in| self.rules.map_or(script == built_in, |it| it.needs_built_in(script, built_in));
            let needed = NEW_SCRIPTS.iter().filter(|new| needs(new.name));
            novelties.extend(needed.map(|new| (new.version, Some(new.words), "systems")));
        }

        let reaches_scripts = scope.has("items") || scope.has("config");
        for (script, setting, version) in NEW_SCRIPT_SETTINGS {
            if reaches_scripts && setting == key && scope.scripts.contains(script) {
                novelties.push((version, None, "config"));
            }
        }
        // An older release loads such a config, but its scripts miss their settings.
        if scope.has("config")
            && value.is_object()
            && self.rules.is_some_and(|it| it.has_settings_section(key))
        {
            novelties.push((SETTINGS_SECTION, Some("as the settings of a script"), "config"));
        }

        let newest = novelties.into_iter().max_by_key(|(version, ..)| *version);
        if let Some((version @ 1.., form, section)) = newest {
            let is_local = LOCAL_SECTIONS.contains(&section);
            self.found.push(NewKey { path: path.to_string(), version, is_local, form });
        }
    }

    /// Visits the value of a key if it has keys of flip.
    fn descend(&mut self, path: &KeyPath, key: &str, value: &Value, scope: Scope<'_>) {
        let sections: &[&str] = match key {
            "servers" if scope.has("cluster-wide") => {
                for (id, server) in value.as_object().into_iter().flatten() {
                    self.visit(&path.key(id), server, scope.with(&["servers"]));
                }
                return;
            }
            "system" | "systems" if scope.has("cluster") => return self.visit_systems(value),

            "cluster" if scope.has("cluster-wide") => &["cluster"],
            "witness" if scope.has("local") => &["witness"],
            "admin" if scope.has("local") => &["admin"],
            "tls" if scope.has("admin") => &["admin.tls"],
            "federation" if scope.has("local") => &["federation"],

            "config" if ["cluster", "servers", "systems"].iter().any(|owner| scope.has(owner)) => {
                if scope.has_addresses { &["config", "settings"] } else { &["config"] }
            }
            "data" if scope.has("systems") => {
                if scope.has_addresses {
                    &["items", "ip-items", "addresses"]
                } else {
                    &["items"]
                }
            }
            "pool" if scope.has("systems") => &["pool", "pool.script"],
            "checks" if scope.has("systems") || scope.has("items") => &["checks"],

            "announce" if scope.has("settings") || scope.has("ip-items") => &["announce"],
            "first" if scope.has("ip-items") => &["first"],
            // A group has an array of addresses here.
            "ip" if scope.has("addresses") => &["addresses"],
            "routes" if scope.has("addresses") => &["routes"],
            "rules" if scope.has("addresses") => &["rules"],
            _ => return,
        };
        self.visit(path, value, scope.with(sections));
    }

    fn visit_systems(&mut self, systems: &Value) {
        for (name, system) in systems.as_object().into_iter().flatten() {
            let scripts = &scripts_of(name, system).collect();
            let scope = Scope { sections: &["systems"], scripts, has_addresses: is_ip_in_json(name, system) };
            let path = KeyPath::of_keys(&["cluster", "system", name]);
            if system.get("alive").is_none() {
                // The default handler may be new too.
                self.judge(&path, "alive", &alive_name_in_json(name, system).into(), scope);
            }
            self.visit(&path, system, scope);
        }
    }
}

/// The sections whose keys concern one server alone.
const LOCAL_SECTIONS: [&str; 6] = ["local", "bootstrap", "witness", "admin", "admin.tls", "federation"];

/// Returns the names of the scripts that may read the settings of a system.
fn scripts_of(name: &str, system: &Value) -> impl Iterator<Item = String> {
    let others = [&system["via"], &system["pool"]["script"]].into_iter().filter_map(Value::as_str);
    others.map(str::to_owned).chain([alive_name_in_json(name, system)])
}
