//! Limits what a cluster without a key may run. Any host can join such a cluster and edit its
//! config, and a hook runs as root. So a server accepts only the programs, scripts and units that
//! its own file has named, or that the cluster had when the server first came under this rule.
//!
//! The settings of a script count too, because they may name a program. Each is trusted by itself,
//! so that the changes of files and of earlier commands can be merged.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{Check, CheckKind, Config, Executable, HookContext, Item, System, reference, stop_timeout};

/// The hashes of everything that makes a server execute something.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustedPrograms(BTreeSet<String>);

impl TrustedPrograms {
    /// Returns those of a config.
    #[must_use]
    pub fn of(config: &Config) -> Self {
        Self(config.systems.iter().flat_map(programs_of).map(|program| program.hash).collect())
    }

    /// Returns those that are in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self(&self.0 | &other.0)
    }

    /// Returns those that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        Self(&self.0 & &other.0)
    }

    /// Returns the stored form, which has a hash on each line.
    #[must_use]
    pub fn encode(&self) -> String {
        self.0.iter().flat_map(|hash| [hash, "\n"]).collect()
    }

    /// Reads the stored form.
    #[must_use]
    pub fn decode(text: &str) -> Self {
        Self(text.lines().map(str::to_owned).collect())
    }

    /// Returns an error that names the first program of a config which is not among these.
    pub(crate) fn check(&self, config: &Config) -> Result<(), String> {
        let mut programs = config.systems.iter().flat_map(programs_of);
        let Some(Program { place, .. }) = programs.find(|it| !self.0.contains(&it.hash)) else {
            return Ok(());
        };
        Err(format!(
            "{place} is not in this server's config file, and a cluster without a key takes programs, scripts \
             and units only from there; add it to the file of each server and run `flip reload`, or give the \
             cluster a key"
        ))
    }
}

/// Something in a system that makes its servers execute something.
struct Program {
    /// Where it is, for the operator. Its value may be a secret.
    place: String,
    hash: String,
}

impl Program {
    fn new(system: &System, item: Option<&Item>, key: &str, value: &Value) -> Self {
        let item = item.map(|item| item.name.as_str());
        let mut identity = json!([system.name, item, key, value]);
        identity.sort_all_objects();

        let of_item = item.map(|name| format!(" of item {name}")).unwrap_or_default();
        let hash = blake3::hash(identity.to_string().as_bytes()).to_string();
        Self { place: format!("`{key}`{of_item} in system {}", system.name), hash }
    }
}

fn programs_of(system: &System) -> Vec<Program> {
    let hooks = &system.hooks;
    let mut shared = Vec::new();
    if let Some(programs) = &hooks.programs {
        shared.extend([("alive", command_line(&programs.alive)), ("down", command_line(&programs.down))]);
    } else if system.runs_own_handlers() {
        shared.extend([("alive", json!(system.alive)), ("down", json!(system.down))]);
    }
    for (key, script) in [("post", &hooks.post), ("via", &hooks.via), ("pool", &hooks.pool)] {
        shared.extend(script.as_ref().map(|script| (key, json!(script))));
    }
    let has_settings = !shared.is_empty();

    shared.extend((hooks.context == HookContext::Host).then_some(("context", Value::Null)));
    shared.extend(system.checks.iter().filter_map(program_of_check));

    // flip reads these itself.
    let mut own_keys = reference::keys_at(&["items"]);
    own_keys.extend(stop_timeout::KEYS);
    if system.has_addresses() {
        own_keys.extend(reference::keys_at(&["ip-items", "addresses", "settings"]));
    }
    let is_setting = |key: &str| has_settings && !own_keys.contains(&key);

    let mut programs = Vec::new();
    for item in &system.items {
        // A new item inherits `notify` from its system, so these belong to no item.
        shared.extend(item.checks.iter().filter_map(program_of_check));
        shared.extend(item.notify.as_ref().map(|program| ("notify", command_line(program))));

        let mut add = |key: &str, value: &Value| programs.push(Program::new(system, Some(item), key, value));
        item.first.iter().for_each(|step| add("first", &json!([step.start, step.stop])));
        item.own.iter().flatten().filter(|(key, _)| is_setting(key)).for_each(|(key, value)| add(key, value));
        // The name of a service is its unit, unless it has another.
        if hooks.runs_services {
            add("name", &Value::Null);
        }
    }

    let settings = system.config.iter().filter(|(key, _)| is_setting(key));
    let shared =
        shared.iter().map(|(key, value)| (*key, value)).chain(settings.map(|(key, it)| (&**key, it)));
    shared.map(|(key, value)| Program::new(system, None, key, value)).chain(programs).collect()
}

fn program_of_check(check: &Check) -> Option<(&'static str, Value)> {
    let program = match &check.kind {
        CheckKind::Exec { command, args } => json!([command, args]),
        CheckKind::Lua { script } => json!(script),
        CheckKind::Tcp(_)
        | CheckKind::Http(_)
        | CheckKind::Postgres { .. }
        | CheckKind::Pgbouncer { .. }
        | CheckKind::Ping { .. } => return None,
    };
    Some(("checks", program))
}

fn command_line(program: &Executable) -> Value {
    json!([program.path, program.args])
}
