//! Tracked scripts, processes and interfaces, as checks of flip.
//!
//! All servers have the same checks. Where hosts check in different ways, one shell command selects
//! the check by `$FLIP_NODE`.

use serde_json::Value;

use super::blocks::ConfigBlock;
use super::host::KeepalivedHost;
use super::instance::VrrpUnit;
use super::merge::ItemDraft;
use super::scripts::{self, TrackScript};
use crate::import::{ImportMessages, PushUnique};

/// The maximum number of checks of one item.
const MAX_CHECKS: usize = 16;

/// Reads `track_script`, `track_process` or `track_interface`. `own` is the interface that flip
/// watches anyway, and `defined` has the scripts above this block.
pub fn read_track_block(
    block: &ConfigBlock,
    own: &str,
    defined: &[TrackScript],
    unit: &mut VrrpUnit,
    report: &mut ImportMessages,
) {
    let kind = block.keyword();
    for line in &block.children {
        let name = line.keyword();
        let is_named = |script: &TrackScript| script.name == name && script.kind == kind;
        let found = match kind {
            "track_interface" if name == own => continue,
            "track_interface" => Some(scripts::carrier_check(name)),
            _ => defined.iter().find(|script| is_named(script)).cloned(),
        };
        let Some(mut script) = found else {
            line.report_ignored(&format!("{kind} finds no definition above this line"), report);
            continue;
        };
        if line.words.len() > 1 && (line.words.len() == 2 || line.words[1] != "weight") {
            line.report_ignored("only `weight` and a number may follow the name", report);
        } else if !unit.checks.iter().any(is_named) {
            if line.word(3) == Some("reverse") || script.inverted && line.word(3) != Some("noreverse") {
                script.check = scripts::invert_check(&script.check);
            }
            script.weight = line.number(2).parse().unwrap_or(script.weight);
            unit.comments.append(&mut script.comments);
            unit.checks.push(script);
        }
    }
}

/// Removes the scripts with a weight, which keepalived ignores where the priority is fixed.
pub fn remove_weighted(unit: &mut VrrpUnit, place: &str) {
    for script in unit.checks.extract_if(.., |check| check.kind == "track_script" && check.weight != 0) {
        unit.comments.push(format!("{}: ignored, as by keepalived: it has a weight {place}", script.name));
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
    let mut found: Vec<(&str, Vec<(usize, &TrackScript)>)> = Vec::new();
    for (host, unit) in draft {
        for check in &unit.checks {
            let fits = |of: &[(usize, &TrackScript)]| {
                of.iter().all(|(at, other)| at != host && other.kind == check.kind)
            };
            match found.iter_mut().find(|(name, of)| *name == check.name && fits(of)) {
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
    of: &[(usize, &TrackScript)],
    count: usize,
    hosts: &[KeepalivedHost],
    comments: &mut Vec<String>,
) -> Value {
    let value = of[0].1.check.clone();
    for (host, script) in &of[1..] {
        for key in ["interval", "timeout", "rise", "fall"] {
            if let Some(theirs) = script.check.get(key).filter(|theirs| value.get(key) != Some(theirs)) {
                comments
                    .push_unique(format!("{name} has a different {key} on {}: {theirs}", hosts[*host].id));
            }
        }
    }
    let commands: Vec<_> =
        of.iter().map(|(host, script)| (&hosts[*host].id, scripts::shell_command(&script.check))).collect();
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
    // A host that has no such check succeeds. Without `exec`, `pgrep -f` would find the shell.
    let exec = |command: &str| if command.starts_with('!') { "" } else { "exec " };
    let cases: Vec<_> = cases
        .iter()
        .map(|(ids, command)| format!("{}) {}{command};;", ids.join("|"), exec(command)))
        .collect();
    let line = format!("case \"$FLIP_NODE\" in {} esac", cases.join(" "));
    scripts::with_shell_command(value, &line)
}
