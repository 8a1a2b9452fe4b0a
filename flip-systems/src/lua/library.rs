//! The scripts and modules that are built into the program, and the modules that a script requires.
//!
//! `require` takes a literal name, so all modules are found and compiled together with their
//! script. A call thus never reads a file, and a running one keeps its versions.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use super::lint;
use super::script::Script;

macro_rules! sources {
    ($dir:literal: $($name:literal),*) => {
        [$(($name, include_str!(concat!($dir, "/", $name, ".lua")))),*]
    };
}

const MODULES: [(&str, &str); 7] =
    sources!("library": "api", "aws_api", "encode", "ip_range", "kube_api", "queue", "xml");
pub(super) const SCRIPTS: [(&str, &str); 9] = sources!(
    "built_in": "aws", "hetzner_cloud", "hetzner_failover", "kubernetes", "ocf", "route53", "services_down",
    "services_up", "systemd"
);

/// The parts of the scripts for services. Their interface may change in any release.
const SERVICE_MODULES: [(&str, &str); 9] = sources!(
    "library": "address_resource", "command_resource", "ocf_agent", "resource_cgroup", "resource_group",
    "script_resource", "systemctl", "systemd_unit", "unit_preflight"
);

/// The prefix of a name that means a built-in module, whatever the folder of scripts has.
pub(super) const BUILT_IN_PREFIX: &str = "@flip/";

/// The source of a script or a module.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Source {
    /// The path as messages show it.
    pub(super) file: String,
    pub(super) text: String,
}

/// Returns the file of this name in the folder of scripts, if there is one.
pub(super) type SourceReader<'r> = &'r dyn Fn(&str) -> Result<Option<Source>, String>;

/// Returns the built-in script of this name. It is compiled at the first call.
pub(super) fn script(name: &str) -> Option<&'static Arc<Script>> {
    static COMPILED: [OnceLock<Option<Arc<Script>>>; SCRIPTS.len()] =
        [const { OnceLock::new() }; SCRIPTS.len()];

    let position = SCRIPTS.iter().position(|(known, _)| *known == name)?;
    let (_, text) = SCRIPTS[position];
    let compile = || Script::compile(name, &format!("{name}.lua"), text.as_bytes()).ok().map(Arc::new);
    COMPILED[position].get_or_init(compile).as_ref()
}

/// Returns the modules that a text requires, directly or through others, by name. A missing one is
/// left out: it is an error only when the script reaches its line.
pub(super) fn required_by(text: &str, read: SourceReader<'_>) -> Result<BTreeMap<String, Source>, String> {
    let mut modules = BTreeMap::new();
    let mut wanted = lint::required_names(text);
    while let Some(name) = wanted.pop() {
        if modules.contains_key(&name) {
            continue;
        }
        let Some(source) = find_module(&name, read)? else { continue };

        wanted.extend(lint::required_names(&source.text));
        modules.insert(name, source);
    }
    Ok(modules)
}

/// A module in the folder of scripts comes before the built-in one of the same name.
fn find_module(name: &str, read: SourceReader<'_>) -> Result<Option<Source>, String> {
    match name.strip_prefix(BUILT_IN_PREFIX) {
        Some(short) => Ok(built_in_module(short)),
        None => Ok(read(name)?.or_else(|| built_in_module(name))),
    }
}

fn built_in_module(name: &str) -> Option<Source> {
    // A script may extend a built-in one.
    let (_, text) =
        MODULES.iter().chain(&SERVICE_MODULES).chain(&SCRIPTS).find(|(known, _)| *known == name)?;
    Some(Source { file: format!("{BUILT_IN_PREFIX}{name}"), text: (*text).to_owned() })
}
