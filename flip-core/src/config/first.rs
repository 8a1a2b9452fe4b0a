//! What an address needs before it comes: the key `first`.
//!
//! ```text
//! "first": [{"start": "mount /srv/db", "stop": "umount /srv/db"}, {"start": "systemctl start db", …}]
//! ```

use std::sync::Arc;

use jsonc_parser::ast::Value;
use serde::{Deserialize, Serialize};

use super::parsed::ParsedConfig;
use super::problem::Problems;
use super::raw::JsonNode;
use super::source::LocatedValue;
use super::{IsolationPolicy, SystemKind, bounds};

const EXAMPLE: &str = r#"{"start": "mount /srv/db", "stop": "umount /srv/db"}"#;

/// An entry of `first`: two commands for a shell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartStopCommands {
    /// Runs before the address comes. It is done when it ends.
    pub start: String,
    /// Undoes it when the address is gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop: Option<String>,
}

pub(super) fn read(
    node: &JsonNode,
    problems: &mut Problems,
) -> Option<LocatedValue<Arc<[StartStopCommands]>>> {
    const EXPECTED: &str = "an array of objects with the keys `start` and `stop`";
    if !matches!(node.value, Value::Array(_)) {
        node.reject_with_help(EXPECTED, format!("write for instance [{EXAMPLE}]"), problems);
        return None;
    }
    let elements = node.elements(EXPECTED, problems)?;
    if elements.len() > bounds::FIRST_ENTRIES {
        let message = format!("found {} entries, expected at most {}", elements.len(), bounds::FIRST_ENTRIES);
        problems.error(&node.at, message);
        return None;
    }
    let all: Vec<_> = elements.iter().map(|element| read_entry(element, problems)).collect();
    Some(node.spanned(all.into_iter().collect::<Option<Arc<[_]>>>()?))
}

fn read_entry(node: &JsonNode, problems: &mut Problems) -> Option<StartStopCommands> {
    let fields = node.fields("an object with the keys `start` and `stop`", &["first"], problems)?;
    let Some(start) = fields.get("start") else {
        problems.error_with_help(
            &node.at,
            "found no `start`, expected the command that comes first",
            format!("write for instance {EXAMPLE}"),
        );
        return None;
    };
    let start = read_command(start, problems)?;
    let stop = match fields.get("stop") {
        Some(stop) => Some(read_command(stop, problems)?),
        None => None,
    };
    Some(StartStopCommands { start, stop })
}

fn read_command(node: &JsonNode, problems: &mut Problems) -> Option<String> {
    let expected = format!("a command for the shell, of 1 to {} bytes", bounds::COMMAND);
    let text = node.text(&expected, problems)?.value;
    if text.trim().is_empty() || text.len() > bounds::COMMAND || text.contains(['\0', '\n']) {
        node.reject(&expected, problems);
        return None;
    }
    Some(text)
}

/// Makes items that have `first` `drop`, unless the config says otherwise: two servers that write
/// to one disk would destroy it.
pub(super) fn apply_default_isolation(written: &mut ParsedConfig) {
    for system in written.systems.iter_mut().filter(|system| system.kind == SystemKind::Shard) {
        let said = system.given_keys.at("isolated").is_some();
        for item in &mut system.items {
            if let (Some(first), None, false) = (&item.first, item.given_keys.at("isolated"), said) {
                item.policy.isolated = IsolationPolicy::Drop;
                item.given_keys.add("isolated", first.at.clone());
            }
        }
    }
}

/// Reports a lease that leaves the commands no time to stop.
pub(super) fn check_lease(written: &ParsedConfig, problems: &mut Problems) {
    let Some(lease) = &written.lease else { return };
    let mut items = written.systems.iter().flat_map(|system| &system.items);
    let needs_time = items.any(|item| item.first.is_some() && item.policy.isolated == IsolationPolicy::Drop);
    let millis = lease.value.as_millis();
    if needs_time && millis < u128::from(bounds::MIN_HOOK_LEASE_MS) {
        let message = format!("a lease of {millis} ms leaves the commands of `first` no time to stop");
        let help = format!("set `lease` to at least {}, or remove it", bounds::MIN_HOOK_LEASE_MS);
        problems.error_with_help(&lease.at, message, help);
    }
}
