//! The key `first` of an address, which 0.1.5 ran as shell commands before it added the address.
//! Stored configs have it, so it is still read, and counts in the digest. Such an item is not
//! served.
//!
//! `rows.rs` explains the syntax of `settings!`.

use std::sync::Arc;

use jsonc_parser::ast::Value;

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
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct StartStopCommands {
        /// Runs before the address is added. flip waits until it exits.
        start: String = "start", COMMAND, r#"["/bin/mount", "/srv/db"]"#,
            required "the command to run before the address is added",
            help r#"for example: {"start": "mount /srv/db", "stop": "umount /srv/db"}"#;
        /// Undoes it after the address is removed.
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
