//! Renders a `Command` as the `flip …` line that an operator would type for it, and quotes words
//! for a shell. Hints and error messages name their remedies in this form. A test feeds such lines
//! to the real parser of the command line, so that the two cannot drift apart.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use serde_json::{Map, Value};

pub use crate::base::shell::shell_quote;
use crate::catalog::Edit;
use crate::config::key_path::KeyPath;
use crate::io::Command;

/// How long an edit waits for a majority of the voters, unless the operator says otherwise.
pub const EDIT_TIMEOUT: Duration = Duration::from_secs(10);

impl Command {
    /// Returns the command of these edits as an operator gives it: it waits until a majority of the
    /// voters has saved them.
    #[must_use]
    pub const fn from_edits(edits: Vec<Edit>, force: bool) -> Self {
        Self::Edit { edits, local: false, force, timeout: EDIT_TIMEOUT }
    }

    /// Returns the line that an operator types for this command; none if there is none, as for a
    /// command that only programs give.
    #[must_use]
    pub fn shell_line(&self) -> Option<String> {
        let args = match self {
            Self::Drain { server } => to_args(&["drain", server]),
            Self::Undrain { server } => to_args(&["undrain", server]),
            Self::ConfirmReleased { item } => {
                return Some(format!("flip confirm-released {}", shell_operand(item)));
            }
            Self::Retry { item } => return Some(format!("flip retry {}", shell_operand(item))),
            Self::Announce { item: None } => to_args(&["announce"]),
            Self::Announce { item: Some(item) } => to_args(&["announce", item]),
            Self::KeyAddOwn => to_args(&["key", "add", "config"]),
            Self::KeyUse { id } => to_args(&["key", "use", &format!("{id:02x}")]),
            Self::KeyRemove { id } => to_args(&["key", "remove", &format!("{id:02x}")]),
            Self::File { .. } => to_args(&["reload"]),
            Self::Edit { edits, local, force, timeout } => {
                let mut args = edit_args(edits)?;
                if *local {
                    args.push("--local".to_owned());
                }
                if *force {
                    args.push("--force".to_owned());
                }
                if *timeout != EDIT_TIMEOUT {
                    args.extend(["--timeout".to_owned(), timeout.as_secs().to_string()]);
                }
                args
            }
            Self::ByForce(command) => return command.shell_line().map(|line| line + " --force"),
            Self::SetFact { .. }
            | Self::SetActive { .. }
            | Self::Reloaded { .. }
            | Self::Asked { .. }
            | Self::KeyAdd { .. } => return None,
        };

        let quoted: Vec<_> = args.iter().map(|arg| shell_quote(arg)).collect();
        Some(format!("flip {}", quoted.join(" ")))
    }
}

fn to_args(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// Returns the arguments for edits that one command makes together.
fn edit_args(edits: &[Edit]) -> Option<Vec<String>> {
    match edits {
        [] => None,
        [edit] => single_edit_args(edit),
        // Several edits have a command line only if they all remove servers.
        _ => {
            let mut args = to_args(&["server", "remove"]);
            for edit in edits {
                let Edit::RemoveServer { id } = edit else { return None };
                args.push(id.clone());
            }
            Some(args)
        }
    }
}

fn single_edit_args(edit: &Edit) -> Option<Vec<String>> {
    Some(match edit {
        Edit::SetServer { id, value, new: true } => {
            [to_args(&["server", "add", id, &server_address_arg(value)?]), server_option_args(value)].concat()
        }
        Edit::ChangeServer { id, change } => with_settings(&["server", "set", id], change),
        Edit::RemoveServer { id } => to_args(&["server", "remove", id]),
        Edit::SetSystem { name, value, new: true } => with_settings(&["system", "add", name], value),
        Edit::ChangeSystem { name, change } => with_settings(&["system", "set", name], change),
        Edit::RemoveSystem { name } => to_args(&["system", "remove", name]),
        Edit::SetItem { system, value, new: true } => {
            let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            to_args(&["item", "add", system, &value])
        }
        Edit::ChangeItem { system, item, change } => with_settings(&["item", "set", system, item], change),
        Edit::RemoveItem { system, item } => to_args(&["item", "remove", system, item]),
        Edit::MoveItem { system, item, to } => to_args(&["move", &format!("{system}/{item}"), to]),
        Edit::Unfreeze { since_ms: None } => to_args(&["unfreeze"]),
        // These edits have no command line here. For the `Set…` edits, that is the case with
        // `new: false`, which may overwrite an existing entry.
        Edit::SetServer { .. }
        | Edit::SetSystem { .. }
        | Edit::SetItem { .. }
        | Edit::Freeze(_)
        | Edit::FreezeChecks(_)
        | Edit::Unfreeze { .. }
        | Edit::SetNote { .. } => return None,
    })
}

/// Returns the address in the entry of a server: `10.0.0.4` or `10.0.0.4:2201`.
fn server_address_arg(value: &Map<String, Value>) -> Option<String> {
    let ip: IpAddr = value.get("ip")?.as_str()?.parse().ok()?;
    Some(match value.get("port") {
        Some(port) => SocketAddr::new(ip, u16::try_from(port.as_u64()?).ok()?).to_string(),
        None => ip.to_string(),
    })
}

/// Returns the options for the other settings of a server that is added.
fn server_option_args(value: &Map<String, Value>) -> Vec<String> {
    let mut args = Vec::new();
    for (key, setting) in value {
        if key == "ip" || key == "port" {
            continue;
        }

        if key == "systems"
            && let Some(names) = array_of_strings(setting)
            && !names.is_empty()
        {
            args.extend(["--systems".to_owned(), names.join(",")]);
        } else {
            args.extend(["--set".to_owned(), setting_arg(&KeyPath::of_keys(&[key]), setting)]);
        }
    }
    args
}

fn array_of_strings(value: &Value) -> Option<Vec<&str>> {
    value.as_array()?.iter().map(Value::as_str).collect()
}

/// Returns the words of a command, followed by settings as `KEY=VALUE` arguments.
fn with_settings(command: &[&str], settings: &Map<String, Value>) -> Vec<String> {
    let mut args = to_args(command);
    for (key, value) in settings {
        match value {
            Value::Object(config) if key == "config" && !config.is_empty() => {
                for (name, setting) in config {
                    args.push(setting_arg(&KeyPath::of_keys(&[key, name]), setting));
                }
            }
            _ => args.push(setting_arg(&KeyPath::of_keys(&[key]), value)),
        }
    }
    args
}

/// Returns `KEY=VALUE`. A string is written without quotes, unless it would then be read as JSON,
/// as "true" or "5" would. Any other value is written as JSON.
fn setting_arg(key: &KeyPath, value: &Value) -> String {
    match value.as_str() {
        Some(text) if serde_json::from_str::<Value>(text).is_err() => format!("{key}={text}"),
        _ => format!("{key}={value}"),
    }
}

/// Quotes the name of an item for a command line, after `--` if it would be taken for an option.
#[must_use]
pub fn shell_operand(name: &str) -> String {
    let quoted = shell_quote(name);
    if name.starts_with('-') { format!("-- {quoted}") } else { quoted }
}

/// Quotes a path for a command line.
#[must_use]
pub fn shell_path(path: &Path) -> String {
    shell_quote(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_written_as_an_operator_types_it() {
        let edit = |text: &str| {
            let edits = serde_json::from_str(text).expect("edits");
            Command::from_edits(edits, true).shell_line()
        };
        for (text, line) in [
            (
                r#"[{"remove_server": {"id": "web2"}}, {"remove_server": {"id": "vote"}}]"#,
                "flip server remove web2 vote --force",
            ),
            (
                r#"[{"set_server": {"id": "d", "value": {"ip": "fd00::4", "port": 2201, "systems": ["ip", "job"]}, "new": true}}]"#,
                "flip server add d '[fd00::4]:2201' --systems ip,job --force",
            ),
            (
                r#"[{"change_server": {"id": "d", "change": {"config": {"interface": "ens18"}, "votes": true}}}]"#,
                "flip server set d config.interface=ens18 votes=true --force",
            ),
            (
                r#"[{"change_item": {"system": "ip", "item": "10.0.0.9", "change": {"prefer": null, "note": "it's", "size": "2"}}}]"#,
                r#"flip item set ip 10.0.0.9 prefer=null 'note=it'\''s' 'size="2"' --force"#,
            ),
        ] {
            assert_eq!(edit(text).as_deref(), Some(line));
        }
        assert_eq!(edit(r#"[{"set_note": {"name": "x"}}]"#), None, "only programs do this");
    }
}
