//! The *definition* of an item of a script: the settings that say what it runs. Servers name it to
//! each other by a hash (rule R16), so the hash has nothing that differs between them, such as a
//! server's own `config`, or the flags of a script that an arbiter lacks.
//!
//! Releases compare this hash, so it must never change for an existing config.

use serde_json::{Map, Value, json};

use super::parsed::{ParsedConfig, ParsedSystem};
use super::{HookPrograms, IsolationPolicy, Item, System};
use crate::base::hash::{HashContext, finalize_u64};

/// The keys of an item that say where and how flip runs it, but not what.
const KEYS_OF_FLIP: [&str; 10] = [
    "name",
    "prefer",
    "servers",
    "apart",
    "checks",
    "isolated",
    "failback",
    "when_all_fail",
    "stop_timeout",
    "fence",
];

/// Returns a hash of the settings that a system's hooks get on every server, if there are any.
pub(super) fn hash_shared_settings(
    system: &ParsedSystem,
    parsed: &ParsedConfig,
    programs: Option<&HookPrograms>,
) -> Option<u64> {
    let settings = parsed.cluster.config.iter().chain(&system.config);
    let settings: Map<_, _> = settings.map(|it| (it.key.value.clone(), it.value.expose().clone())).collect();
    let commands = programs.map(|it| [&it.alive.args, &it.down.args]);

    (!settings.is_empty() || commands.is_some()).then(|| hash_json(json!([settings, commands])))
}

impl System {
    /// Returns the hash of an item's definition; none if its claims name no definition.
    pub(crate) fn definition_of(&self, item: &Item) -> Option<u64> {
        if !self.waits_for_former_items() || item.policy.isolated != IsolationPolicy::Drop {
            return None;
        }

        let mut own = item.own.clone().unwrap_or_default();
        own.retain(|key, _| !KEYS_OF_FLIP.contains(&key.as_str()));
        Some(hash_json(json!([self.alive, self.down, self.hooks.shared_settings_hash, own])))
    }
}

fn hash_json(mut value: Value) -> u64 {
    static CONTEXT: HashContext = HashContext::new("flip shared definition v1");

    // A file may have the keys in another order than the catalog.
    value.sort_all_objects();
    finalize_u64(CONTEXT.hasher().update(value.to_string().as_bytes()))
}
