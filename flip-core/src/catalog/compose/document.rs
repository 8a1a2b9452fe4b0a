//! Renders the entries of a catalog (servers, systems, items and the cluster's settings) as the
//! text of a config file, which `compose` then loads. Each entry is on lines of its own, so the
//! line number of a problem identifies the entry at fault.
//!
//! The rendered text looks like this. The loader accepts the trailing commas.
//!
//! ```text
//! {
//! "servers":{
//! "a":{"ip":"10.0.0.1","systems":["ip"]},     the line of the entry "server a"
//! },"cluster":{
//! "system":{
//! "ip":{"data":[                              the line of the entry "system ip"
//! "10.0.0.9",                                 the line of the entry "item ip/10.0.0.9"
//! ]},
//! }}}
//! ```

use serde_json::{Map, Value};

use crate::catalog::effective::{EffectiveEntries, EffectiveSystem};
use crate::catalog::entry::CatalogKey;
use crate::catalog::file::parse_value;
use crate::catalog::local::LocalSettings;
use crate::config::ConfigProblem;

/// The text of a config with one entry in each line, and the key of each line.
pub(super) struct ConfigDocument {
    pub(super) text: String,
    /// For each line, its entry; none for punctuation and for the local settings.
    lines: Vec<Option<CatalogKey>>,
}

impl ConfigDocument {
    pub(super) fn render(effective: &EffectiveEntries, local: &LocalSettings) -> Self {
        let mut document = Self { text: String::new(), lines: Vec::new() };
        document.push_line("{", None);

        // The object `cluster` comes last, because it also gets the systems.
        let mut cluster = Map::new();
        if let Value::Object(settings) = parse_value(&effective.cluster) {
            for (name, value) in settings {
                if name == "cluster" {
                    cluster = value.as_object().cloned().unwrap_or_default();
                } else if !local.top_level_keys.contains_key(&name) {
                    document.push_line(&format!("{}:{value},", Value::from(name)), Some(CatalogKey::Cluster));
                }
            }
        }
        for (name, value) in &local.top_level_keys {
            document.push_line(&format!("{}:{value},", Value::from(name.as_str())), None);
        }

        document.push_line("\"servers\":{", None);
        for (id, value) in &effective.servers {
            // The name of the interface may differ from host to host, so this server's own file
            // overrides the catalog.
            let own = if *id == local.id { with_local_interface(value, local) } else { None };
            let line = format!("{}:{},", Value::from(id.as_str()), own.as_deref().unwrap_or(value));
            document.push_line(&line, Some(CatalogKey::Server(id.clone())));
        }

        document.push_line("},\"cluster\":{", None);
        for (name, value) in cluster {
            document.push_line(&format!("{}:{value},", Value::from(name)), Some(CatalogKey::Cluster));
        }
        document.push_line("\"system\":{", None);
        for system in &effective.systems {
            document.push_system(system);
        }

        document.push_line("}}}", None);
        document
    }

    fn push_system(&mut self, system: &EffectiveSystem) {
        let key = Some(CatalogKey::System(system.name.clone()));
        // The settings lose their closing brace, so that `data` can follow.
        let settings = system.value.strip_suffix('}').unwrap_or("{");
        let comma = if settings.ends_with('{') { "" } else { "," };
        self.push_line(&format!("{}:{settings}{comma}\"data\":[", Value::from(system.name.as_str())), key);

        for (item, value) in &system.items {
            self.text.push_str(value);
            self.push_line(",", Some(CatalogKey::Item(system.name.clone(), item.clone())));
        }
        self.push_line("]},", None);
    }

    fn push_line(&mut self, text: &str, key: Option<CatalogKey>) {
        self.text.push_str(text);
        self.text.push('\n');
        self.lines.push(key);
    }

    /// Returns the entry in whose line the loader has found a problem.
    pub(super) fn entry_of(&self, problem: &ConfigProblem) -> Option<&CatalogKey> {
        self.lines.get(problem.line.saturating_sub(1))?.as_ref()
    }

    /// Formats a problem as one line that names the catalog entry instead of a line number, because
    /// nobody sees the rendered text.
    pub(super) fn describe_problem(&self, problem: &ConfigProblem) -> String {
        let place = match self.entry_of(problem) {
            // The settings of a system are many, so the entry alone would not show the wrong one.
            Some(key) => match problem.path.rsplit_once(".config.") {
                Some((_, setting)) => format!("{key}: config.{setting}"),
                None => key.to_string(),
            },
            None if problem.path.is_empty() => "catalog".into(),
            None => problem.path.clone(),
        };
        match &problem.help {
            Some(help) => format!("{place}: {} ({help})", problem.message),
            None => format!("{place}: {}", problem.message),
        }
    }
}

/// Returns a server's own entry with the interface from its own file.
fn with_local_interface(value: &str, local: &LocalSettings) -> Option<String> {
    let interface = local.interface.clone()?;
    let mut server: Value = serde_json::from_str(value).ok()?;
    let config = server.as_object_mut()?.entry("config").or_insert_with(|| Value::Object(Map::new()));
    config.as_object_mut()?.insert("interface".into(), interface);
    Some(server.to_string())
}
