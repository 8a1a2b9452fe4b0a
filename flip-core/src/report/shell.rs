//! Renders commands as shell command lines. Hints and refusals name their remedies in this form,
//! and a test reads each line with the parser of the command line.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use serde_json::{Map, Value};

use crate::catalog::Edit;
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
        let mut words = vec!["flip".to_owned()];
        let mut add = |more: &[&str]| words.extend(more.iter().map(|word| (*word).to_owned()));
        match self {
            Self::Drain { server } => add(&["drain", server]),
            Self::Undrain { server } => add(&["undrain", server]),
            Self::ConfirmReleased { item } => {
                return Some(format!("flip confirm-released {}", shell_operand(item)));
            }
            Self::Retry { item } => return Some(format!("flip retry {}", shell_operand(item))),
            Self::Announce { item: None } => add(&["announce"]),
            Self::Announce { item: Some(item) } => add(&["announce", item]),
            Self::KeyAddOwn => add(&["key", "add", "config"]),
            Self::KeyUse { id } => add(&["key", "use", &format!("{id:02x}")]),
            Self::KeyRemove { id } => add(&["key", "remove", &format!("{id:02x}")]),
            Self::File { .. } => add(&["reload"]),
            Self::Edit { edits, local, force, timeout } => {
                words.extend(edit_args(edits)?);
                words.extend(local.then(|| "--local".to_owned()));
                words.extend(force.then(|| "--force".to_owned()));
                if *timeout != EDIT_TIMEOUT {
                    words.extend(["--timeout".to_owned(), timeout.as_secs().to_string()]);
                }
            }
            Self::ByForce(command) => return command.shell_line().map(|line| line + " --force"),
            Self::SetFact { .. }
            | Self::SetActive { .. }
            | Self::Reloaded { .. }
            | Self::Asked { .. }
            | Self::KeyAdd { .. } => return None,
        }
        let quoted: Vec<_> = words.iter().map(|word| shell_quote(word)).collect();
        Some(quoted.join(" "))
    }
}

/// Returns the arguments for edits that one command makes together.
fn edit_args(edits: &[Edit]) -> Option<Vec<String>> {
    let removed = |edit: &Edit| match edit {
        Edit::RemoveServer { id } => Some(id.clone()),
        _ => None,
    };
    let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
    let with_settings = |command: &[&str], settings| [words(command), setting_args(settings)].concat();
    if let Some(ids) = edits.iter().map(removed).collect::<Option<Vec<_>>>().filter(|ids| !ids.is_empty()) {
        return Some([words(&["server", "remove"]), ids].concat());
    }
    let [edit] = edits else { return None };
    Some(match edit {
        Edit::SetServer { id, value, new: true } => {
            [words(&["server", "add", id, &server_address_arg(value)?]), server_option_args(value)].concat()
        }
        Edit::ChangeServer { id, change } => with_settings(&["server", "set", id], change),
        Edit::SetSystem { name, value, new: true } => with_settings(&["system", "add", name], value),
        Edit::ChangeSystem { name, change } => with_settings(&["system", "set", name], change),
        Edit::RemoveSystem { name } => words(&["system", "remove", name]),
        Edit::SetItem { system, value, new: true } => {
            let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            words(&["item", "add", system, &value])
        }
        Edit::ChangeItem { system, item, change } => with_settings(&["item", "set", system, item], change),
        Edit::RemoveItem { system, item } => words(&["item", "remove", system, item]),
        Edit::MoveItem { system, item, to } => words(&["move", &format!("{system}/{item}"), to]),
        Edit::Unfreeze { since_ms: None } => words(&["unfreeze"]),
        Edit::SetServer { .. }
        | Edit::RemoveServer { .. }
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
    let rest = value.iter().filter(|(key, _)| !matches!(key.as_str(), "ip" | "port"));
    let option = |(key, value): (&String, &Value)| {
        let names: Option<Vec<&str>> =
            value.as_array().and_then(|names| names.iter().map(Value::as_str).collect());
        match names {
            Some(names) if key == "systems" && !names.is_empty() => ["--systems".to_owned(), names.join(",")],
            _ => ["--set".to_owned(), setting_arg(key, value)],
        }
    };
    rest.flat_map(option).collect()
}

/// Returns a change as `KEY=VALUE` arguments.
fn setting_args(change: &Map<String, Value>) -> Vec<String> {
    let words = |(key, value): (&String, &Value)| match value {
        Value::Object(config) if key == "config" && !config.is_empty() => {
            config.iter().map(|(name, value)| setting_arg(&format!("config.{name}"), value)).collect()
        }
        value => vec![setting_arg(key, value)],
    };
    change.iter().flat_map(words).collect()
}

/// Returns `KEY=VALUE`. The value is JSON, or plain text if it could not be taken for JSON.
fn setting_arg(key: &str, value: &Value) -> String {
    match value.as_str() {
        Some(text) if serde_json::from_str::<Value>(text).is_err() => format!("{key}={text}"),
        _ => format!("{key}={value}"),
    }
}

/// Quotes a word for a POSIX shell, unless it has only characters that need no quotes.
#[must_use]
pub fn shell_quote(word: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "._-/:=,@%+".contains(letter);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Quotes the name of an item for a command line, after `--` if it would be taken for an option.
#[must_use]
pub fn shell_operand(name: &str) -> String {
    format!("{}{}", if name.starts_with('-') { "-- " } else { "" }, shell_quote(name))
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
