//! Finds the mistakes in a config that only its scripts reveal. A script lists its own keys under
//! `settings`, and may refuse a system by `validate_config`.
//!
//! `flip/files.rs` calls this after it has loaded a config and its scripts. The warnings are about
//! keys that neither flip nor a script reads, and about functions with a misspelt name.

use std::collections::BTreeMap;
use std::sync::Arc;

use flip_core::config::{self, Config, ConfigProblem, ConfigSource, Severity, reference};
use flip_core::internal::nearest;
use serde_json::Value;

use super::script::{Form, Script};
use super::{Scripts, validation};

/// The most unknown keys that are reported for a system. Locating each takes a pass through the
/// file.
const MAX_UNKNOWN_KEYS: usize = 20;

/// The functions that a script may lack. A typo in one of these names causes no error at run time,
/// so it gets a warning here.
const OPTIONAL_HOOKS: [&str; 5] = ["down", "observe", "announce", "preflight", validation::VALIDATE_FUNCTION];

/// A warning about a system.
struct Finding {
    /// The keys that lead from the system to the place.
    path: Vec<String>,
    message: String,
    help: String,
}

/// Returns warnings about keys that nothing reads, and about hooks that nothing calls.
pub(crate) fn warnings(source: &ConfigSource<'_>, config: &Config, scripts: &Scripts) -> Vec<ConfigProblem> {
    let mut warnings = Vec::new();
    let mut root = None;
    for system in &config.systems {
        let used = validation::scripts_of(system, |name| scripts.get(name).cloned());
        if used.is_empty() {
            continue;
        }

        let root = root.get_or_insert_with(|| config::to_json(source.text).unwrap_or_default());
        let mut findings = unknown_keys(&root["cluster"]["system"][&system.name], &used);
        findings.extend(used.iter().flat_map(|script| misspelt_hooks(script)));

        for Finding { path, message, help } in findings {
            let mut full_path = vec!["cluster", "system", &system.name];
            full_path.extend(path.iter().map(String::as_str));
            warnings.push(ConfigProblem::at(source, Severity::Warning, &full_path, &message, Some(&help)));
        }
    }
    warnings
}

/// Returns an error for each system that one of its scripts refuses.
pub(crate) fn refusals(source: &ConfigSource<'_>, config: &Config, scripts: &Scripts) -> Vec<ConfigProblem> {
    let mut errors = Vec::new();
    for system in &config.systems {
        if let Err(why) = validation::validate(system, |name| scripts.get(name).cloned()) {
            let path = ["cluster", "system", &system.name];
            errors.push(ConfigProblem::at(source, Severity::Error, &path, &why, None));
        }
    }
    errors
}

/// Returns one warning for each unknown key, at its first place.
fn unknown_keys(system: &Value, scripts: &[Arc<Script>]) -> Vec<Finding> {
    let mut settings = Vec::new();
    for script in scripts {
        // A script without a list may read any key.
        let Some(listed) = &script.declarations.settings else { return Vec::new() };
        settings.extend_from_slice(listed);
    }
    settings.sort();
    settings.dedup();

    let mut unknown = UnknownKeys::default();
    // A key is known if a script lists it, or if flip's own reference of the config has it for that
    // place: in an item, or in `config`.
    let script_keys = settings.iter().map(String::as_str);
    let item_keys: Vec<_> =
        script_keys.clone().chain(reference::keys_at(&["items", "ip-items", "addresses"])).collect();
    for (at, item) in system["data"].as_array().into_iter().flatten().enumerate() {
        unknown.count_in(item, &["data", &at.to_string()], &item_keys);
    }

    let mut config_keys: Vec<_> = script_keys.chain(reference::keys_at(&["settings"])).collect();
    // The object `config.NAME` may only have the settings of the script of that name.
    for script in scripts.iter().filter(|script| script.has_settings_section()) {
        let section_keys: Vec<_> =
            script.declarations.settings.iter().flatten().map(String::as_str).collect();
        unknown.count_in(&system["config"][&script.name], &["config", &script.name], &section_keys);
        config_keys.push(&script.name);
    }
    unknown.count_in(&system["config"], &["config"], &config_keys);

    let mut findings = Vec::new();
    for (key, UnknownKey { first_path, count }) in unknown.0.into_iter().take(MAX_UNKNOWN_KEYS) {
        let places = if count > 1 { format!(" in {count} places") } else { String::new() };
        findings.push(Finding {
            path: first_path,
            message: format!("unknown key `{key}`{places}: neither flip nor the system's script reads it"),
            help: format!("the script's settings are: {}", settings.join(", ")),
        });
    }
    findings
}

#[derive(Default)]
struct UnknownKeys(BTreeMap<String, UnknownKey>);

struct UnknownKey {
    first_path: Vec<String>,
    count: usize,
}

impl UnknownKeys {
    /// Counts the keys of the object at `path` that are not `known`.
    fn count_in(&mut self, value: &Value, path: &[&str], known: &[&str]) {
        let Some(object) = value.as_object() else { return };

        for key in object.keys().filter(|key| !known.contains(&key.as_str())) {
            let unknown = self.0.entry(key.clone()).or_insert_with(|| UnknownKey {
                first_path: path.iter().map(ToString::to_string).chain([key.clone()]).collect(),
                count: 0,
            });
            unknown.count += 1;
        }
    }
}

/// Returns a warning for each function whose name is near that of an optional hook which the script
/// lacks.
fn misspelt_hooks(script: &Script) -> Vec<Finding> {
    let Form::Functions(functions) = &script.form else { return Vec::new() };
    let absent = OPTIONAL_HOOKS.into_iter().filter(|hook| !script.has_function(hook));

    let mut findings = Vec::new();
    for function in functions {
        if let Some(hook) = nearest(function, absent.clone()) {
            findings.push(Finding {
                path: Vec::new(),
                message: format!("{} returns the function `{function}`, which flip never calls", script.file),
                help: format!("did you mean `{hook}`?"),
            });
        }
    }
    findings
}
