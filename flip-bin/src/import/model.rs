//! The config that `flip import` builds from the files of another failover tool. Each tool's reader
//! returns an `ImportedCluster`, and `write.rs` renders it. Each part carries the comments that are
//! written above it.

use std::net::IpAddr;

use flip_core::config::Executable;
use serde_json::Value;

/// A cluster as the files describe it.
#[derive(Clone, Debug, Default)]
pub struct ImportedCluster {
    pub key: ImportedKey,
    /// Keys of the top level, such as `version`.
    pub settings: Vec<ConfigSetting>,
    pub servers: Vec<ImportedServer>,
    /// Written above the servers.
    pub server_comments: Vec<String>,
    pub systems: Vec<ImportedSystem>,
}

/// The key that all servers share.
#[derive(Clone, Debug, Default)]
pub enum ImportedKey {
    /// A new one, in the usual file.
    #[default]
    New,
    /// The secret of the other tool.
    Existing(String),
    /// No key, because the other tool had no secret.
    Absent,
}

/// A key with its value and its comments.
#[derive(Clone, Debug)]
pub struct ConfigSetting {
    pub comments: Vec<String>,
    pub key: &'static str,
    pub value: Value,
}

impl ConfigSetting {
    pub fn new(key: &'static str, value: impl Into<Value>) -> Self {
        Self { comments: Vec::new(), key, value: value.into() }
    }

    /// Puts a comment above the setting.
    pub fn with_comment(mut self, comment: impl Into<String>) -> Self {
        self.comments.push(comment.into());
        self
    }
}

/// A setting of the other tool that is not imported.
#[derive(Clone, Debug)]
pub struct IgnoredSetting {
    /// The setting as the comment in the config shows it.
    pub text: String,
    pub reason: &'static str,
}

#[derive(Clone, Debug, Default)]
pub struct ImportedServer {
    pub comments: Vec<String>,
    pub id: String,
    /// None if the files do not name it.
    pub ip: Option<IpAddr>,
    /// Its own interface, where it differs from that of the system.
    pub interface: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct ImportedSystem {
    pub comments: Vec<String>,
    pub name: String,
    /// The settings in its `config`.
    pub config: Vec<ConfigSetting>,
    /// Its other keys.
    pub settings: Vec<ConfigSetting>,
    pub items: Vec<ImportedItem>,
}

impl ImportedSystem {
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }
}

/// An entry of `data`. Without a value it is only a place for comments.
#[derive(Clone, Debug, Default)]
pub struct ImportedItem {
    pub comments: Vec<String>,
    pub value: Value,
}

/// Moves the settings that all items have in common to their system.
pub fn hoist_common_settings(system: &mut ImportedSystem) {
    let mut items: Vec<_> = system.items.iter_mut().filter_map(|item| item.value.as_object_mut()).collect();
    if items.len() < 2 {
        return;
    }

    for key in ["failback", "checks", "when_all_fail", "notify"] {
        let Some(value) = items[0].get(key).cloned() else { continue };
        if items.iter().all(|item| item.get(key) == Some(&value)) {
            for item in &mut items {
                item.shift_remove(key);
            }
            system.settings.push(ConfigSetting::new(key, value));
        }
    }
}

/// A program that the imported config runs.
#[derive(Debug)]
pub struct ImportedProgram {
    pub executable: Executable,
    /// True for a health check, and false for a hook.
    pub is_check: bool,
}

impl ImportedCluster {
    /// Returns the programs that the cluster runs.
    pub fn programs(&self) -> Vec<ImportedProgram> {
        let mut found = Vec::new();
        for system in &self.systems {
            for setting in &system.settings {
                collect_programs(setting.key, &setting.value, &mut found);
            }
            for item in &system.items {
                collect_programs("", &item.value, &mut found);
            }
        }
        found
    }
}

/// Adds the programs in the value of a key to `found`. A check is an object with a `command`, and a
/// hook is an array of words under `alive`, `down` or `notify`.
fn collect_programs(key: &str, value: &Value, found: &mut Vec<ImportedProgram>) {
    match value {
        Value::Object(check) if check.contains_key("command") => {
            let path = check["command"].as_str().unwrap_or_default().to_owned();
            let args = check.get("args").map(strings_of).unwrap_or_default();
            found.push(ImportedProgram { executable: Executable { path, args }, is_check: true });
        }
        Value::Object(keys) => {
            for (key, value) in keys {
                collect_programs(key, value, found);
            }
        }
        Value::Array(checks) if key == "checks" => {
            for check in checks {
                collect_programs("", check, found);
            }
        }
        Value::Array(_) if ["alive", "down", "notify"].contains(&key) => {
            let mut words = strings_of(value);
            if !words.is_empty() {
                let executable = Executable { path: words.remove(0), args: words };
                found.push(ImportedProgram { executable, is_check: false });
            }
        }
        _ => {}
    }
}

/// Returns the strings in an array.
fn strings_of(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}
