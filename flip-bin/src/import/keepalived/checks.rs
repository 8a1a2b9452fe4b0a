//! Tracked scripts, processes and interfaces, as checks of flip.
//!
//! All servers have the same checks. Where hosts check in different ways, one shell command selects
//! the check by `$FLIP_NODE`.

use serde_json::Value;

use super::blocks::ConfigBlock;
use super::host::KeepalivedHost;
use super::instance::VrrpUnit;
use super::merge::ItemDraft;
use super::scripts;
use crate::import::{ImportMessages, PushUnique};

/// The maximum number of checks of one item.
const MAX_CHECKS: usize = 16;

/// A check of an instance.
#[derive(Clone, Debug, PartialEq)]
pub struct InstanceCheck {
    /// The script or interface that it tracks.
    pub name: String,
    pub value: Value,
    /// Added to the VRRP priority. With 0, a failure puts the instance into the FAULT state.
    pub weight: i32,
}

/// Reads `track_script`, `track_process` or `track_interface`. `own` is the interface that flip
/// watches anyway.
pub fn read_track_block(
    block: &ConfigBlock,
    own: &str,
    host: &KeepalivedHost,
    unit: &mut VrrpUnit,
    report: &mut ImportMessages,
) {
    for line in &block.children {
        let weight = line.words.iter().position(|word| word == "weight");
        let names = &line.words[..weight.unwrap_or(line.words.len())];
        // A weight here replaces that of the script, with its direction.
        let inverted = weight.map(|at| line.word(at + 2) == Some("reverse"));
        let weight = weight.and_then(|at| line.word(at + 1)?.parse::<i32>().ok());
        for name in names.iter().filter(|name| *name != own) {
            let (value, default_weight, is_inverted) = if block.keyword() == "track_interface" {
                (scripts::carrier_check(name), 0, false)
            } else if let Some(script) = host.scripts.iter().find(|script| script.name == *name) {
                unit.comments.extend_unique(script.comments.clone());
                (script.check.clone(), script.weight, script.inverted)
            } else {
                (Value::Null, 0, false)
            };
            let must_invert = inverted.is_some_and(|inverted| inverted != is_inverted) && !value.is_null();
            let value = if must_invert { scripts::invert_check(&value) } else { value };
            if value.is_null() {
                let location = &line.location;
                report.note(format!("{location}: `{name}` is tracked, but not defined in any file"));
                unit.comments.push_unique(format!("{} {name}: no definition found", block.keyword()));
                continue;
            }
            let check = InstanceCheck { name: name.clone(), value, weight: weight.unwrap_or(default_weight) };
            unit.checks.push_unique(check);
        }
    }
}

/// Returns the checks of an item, and whether its last holder keeps it if they fail everywhere.
pub fn item_checks(
    draft: &ItemDraft,
    hosts: &[KeepalivedHost],
    comments: &mut Vec<String>,
    report: &mut ImportMessages,
) -> (Vec<Value>, bool) {
    // For each name of a check: the index of each host that has it, and that host's version.
    let mut found: Vec<(&str, Vec<(usize, &InstanceCheck)>)> = Vec::new();
    for (host, unit) in draft {
        for check in &unit.checks {
            let is_new_host = |of: &[(usize, &InstanceCheck)]| of.iter().all(|(other, _)| other != host);
            match found.iter_mut().find(|(name, of)| *name == check.name && is_new_host(of)) {
                Some((_, of)) => of.push((*host, check)),
                None => found.push((&check.name, vec![(*host, check)])),
            }
        }
    }
    let weighted: Vec<_> = found.iter().filter(|(_, of)| of[0].1.weight != 0).collect();
    let keep = !found.is_empty() && weighted.len() == found.len();
    if !weighted.is_empty() {
        let named: Vec<_> =
            weighted.iter().map(|(name, of)| format!("{name} ({})", of[0].1.weight)).collect();
        let when = if keep {
            "if the check also fails on all other servers"
        } else {
            "after the check passes again"
        };
        let effect = format!("A server that fails such a check holds the item only {when}.");
        comments.push_unique(format!("{}: weights are not supported. {effect}", named.join(", ")));
    }
    let mut checks: Vec<Value> =
        found.iter().map(|(name, of)| merge_check(name, of, draft.len(), hosts, comments)).collect();
    if checks.len() > MAX_CHECKS {
        let (name, count) = (&draft[0].1.name, checks.len());
        report.note(format!("{name} has {count} checks; only the first {MAX_CHECKS} are imported"));
        let rest: Vec<_> = found[MAX_CHECKS..].iter().map(|(name, _)| *name).collect();
        comments
            .push_unique(format!("An item has at most {MAX_CHECKS} checks. Omitted: {}.", rest.join(", ")));
        checks.truncate(MAX_CHECKS);
    }
    (checks, keep)
}

/// Returns one check for all hosts.
fn merge_check(
    name: &str,
    of: &[(usize, &InstanceCheck)],
    count: usize,
    hosts: &[KeepalivedHost],
    comments: &mut Vec<String>,
) -> Value {
    let value = of[0].1.value.clone();
    for (host, check) in &of[1..] {
        for key in ["interval", "timeout", "rise", "fall"] {
            if let Some(theirs) = check.value.get(key).filter(|theirs| value.get(key) != Some(theirs)) {
                comments
                    .push_unique(format!("{name} has a different {key} on {}: {theirs}", hosts[*host].id));
            }
        }
    }
    let commands: Vec<_> =
        of.iter().map(|(host, check)| (&hosts[*host].id, scripts::shell_command(&check.value))).collect();
    if of.len() == count && commands.iter().all(|(_, command)| *command == commands[0].1) {
        return value;
    }
    let mut cases: Vec<(Vec<&str>, &str)> = Vec::new();
    for (id, command) in &commands {
        match cases.iter_mut().find(|(_, known)| known == command) {
            Some((ids, _)) => ids.push(id),
            None => cases.push((vec![id], command)),
        }
    }
    // A host that has no such check succeeds.
    let cases: Vec<_> =
        cases.iter().map(|(ids, command)| format!("{}) {command};;", ids.join("|"))).collect();
    let line = format!("case \"$FLIP_NODE\" in {} esac", cases.join(" "));
    scripts::with_shell_command(value, &line)
}
