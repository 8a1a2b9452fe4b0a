//! The key `first` of a floating IP: shell commands that run on a server before it adds the
//! address, each with an optional command that undoes it after the address is removed.
//!
//! ```text
//! "first": [{"start": "mount /srv/db", "stop": "umount /srv/db"}, {"start": "systemctl start db", …}]
//! ```
//!
//! The key affects two others. `isolated` defaults to `drop`. And `lease` must then leave time for
//! the `stop` commands. `rows.rs` explains the syntax of `settings!`.

use std::sync::Arc;

use jsonc_parser::ast::Value;
use serde::{Deserialize, Serialize};

use super::forms::{Custom, Optional, Program};
use super::parsed::ParsedConfig;
use super::problem::Problems;
use super::raw::{JsonNode, read_all};
use super::rows::{Settings, settings};
use super::{Executable, IsolationPolicy, SystemKind, bounds, programs};
use crate::base::shell::shell_quote;

const COMMAND: Program<Custom<&str, String>> = Program(Custom(
    "an array containing the path of a program and its arguments, or a line for a shell",
    read_command,
));

settings! {
    /// An entry of `first`: two commands for a shell.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub struct StartStopCommands {
        /// Runs before the address is added. flip waits until it exits.
        start: String = "start", COMMAND, r#"["/bin/mount", "/srv/db"]"#,
            required "the command to run before the address is added",
            help r#"for example: {"start": "mount /srv/db", "stop": "umount /srv/db"}"#;
        /// Undoes it after the address is removed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        stop: Option<String> = "stop", Optional(COMMAND), r#""umount /srv/db""#;
    }
}

pub(super) fn read(node: &JsonNode, problems: &mut Problems) -> Option<Arc<[StartStopCommands]>> {
    const EXPECTED: &str = "an array of objects with the keys `start` and `stop`";
    if !matches!(node.value, Value::Array(_)) {
        let help = r#"for example: [{"start": "mount /srv/db", "stop": "umount /srv/db"}]"#;
        return node.invalid_with_help(EXPECTED, help, problems);
    }

    let elements = node.elements(EXPECTED, problems)?;
    node.require_at_most(elements.len(), bounds::FIRST_ENTRIES, "entries", problems)?;
    read_all(&elements, problems, read_entry).map(Arc::from)
}

fn read_entry(node: &JsonNode, problems: &mut Problems) -> Option<StartStopCommands> {
    let fields = node.fields("an object with the keys `start` and `stop`", &["first"], problems)?;
    StartStopCommands::parse_valid(&fields, problems)
}

/// Reads a command as a line for a shell.
fn read_command(node: &JsonNode, problems: &mut Problems) -> Option<String> {
    let expected = format!("a command of 1 to {} bytes on one line", bounds::COMMAND);
    let line = if matches!(node.value, Value::Array(_)) {
        let Executable { path, args } = programs::read_executable(node, problems)?;
        let words: Vec<_> = [path].iter().chain(&args).map(|word| shell_quote(word)).collect();
        words.join(" ")
    } else {
        node.text(&expected, problems)?.value
    };

    if line.trim().is_empty() || line.len() > bounds::COMMAND || line.contains(['\0', '\n']) {
        return node.invalid(&expected, problems);
    }
    Some(line)
}

/// Defaults `isolated` to `drop` for items that have `first`: two servers that write to the same
/// disk would corrupt it.
pub(super) fn apply_default_isolation(parsed: &mut ParsedConfig) {
    for system in parsed.cluster.systems.iter_mut().filter(|system| system.kind == SystemKind::Shard) {
        let is_set_by_system = system.given_keys.has("isolated");
        for item in &mut system.items {
            let is_explicit = is_set_by_system || item.given_keys.has("isolated");
            if let Some(first) = &item.ip_keys.first
                && !is_explicit
            {
                item.policy.isolated = IsolationPolicy::Drop;
                // Later messages about `drop` need a location in the file, and point at `first`.
                item.given_keys.add_implied("isolated", first.at.clone());
            }
        }
    }
}

/// Reports a lease that leaves the commands no time to stop.
pub(super) fn check_lease(parsed: &ParsedConfig, problems: &mut Problems) {
    let Some(lease) = &parsed.timings.lease else { return };
    let needs_time = parsed
        .items()
        .any(|item| item.ip_keys.first.is_some() && item.policy.isolated == IsolationPolicy::Drop);
    let millis = lease.value.as_millis();
    if needs_time && millis < u128::from(bounds::MIN_HOOK_LEASE_MS) {
        let message = format!("a lease of {millis} ms is too short to run the `stop` commands in `first`");
        let help = format!("set `lease` to at least {}, or use the default", bounds::MIN_HOOK_LEASE_MS);
        problems.error(&lease.at, message, help);
    }
}

/// Warns of an item whose commands run on two servers in a partition. A system's `isolated` may
/// have been written before the item got `first`, as `flip init` does it.
pub(super) fn warn_without_lease(parsed: &ParsedConfig, problems: &mut Problems) {
    let sharded = parsed.cluster.systems.iter().filter(|system| system.kind == SystemKind::Shard);
    for item in sharded.flat_map(|system| &system.items) {
        if let Some(first) = &item.ip_keys.first
            && item.policy.isolated != IsolationPolicy::Drop
        {
            let message =
                "without \"isolated\": \"drop\", a partition runs the commands in `first` on two servers";
            let help = "if they start a service or mount a disk, set \"isolated\": \"drop\" on this item";
            problems.warning(&first.at, message, help);
        }
    }
}
