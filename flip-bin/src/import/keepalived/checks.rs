//! Converts the scripts, processes and interfaces that a VRRP instance tracks into flip's health
//! checks. `read_track_block` reads them for one host, into a `VrrpUnit` (an instance or sync
//! group). `item_checks` merges them for an `ItemDraft`, which has the units of all hosts for one
//! item.
//!
//! In flip, all servers have the same checks. Where hosts check in different ways, one shell
//! command selects the check by `$FLIP_NODE`, the id of the server.
//!
//! In keepalived, a failing check with a weight only changes the host's priority, while one without
//! a weight makes the host give up the addresses. flip has no weights.

use serde_json::Value;

use super::blocks::ConfigBlock;
use super::host::KeepalivedHost;
use super::instance::VrrpUnit;
use super::merge::ItemDraft;
use super::scripts::{self, TrackScript};
use crate::import::{ImportMessages, PushUnique};

/// The maximum number of checks of one item.
const MAX_CHECKS: usize = 16;

/// Reads `track_script`, `track_process` or `track_interface`. `own` is the instance's interface,
/// which flip watches anyway, and `defined` has the scripts that are defined above this block.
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

        // A line is `NAME`, or `NAME weight N` with an optional `reverse` or `noreverse`.
        let is_malformed = line.words.len() == 2 || line.word(1).is_some_and(|word| word != "weight");
        if is_malformed {
            line.report_ignored("only `weight` and a number may follow the name", report);
            continue;
        }
        if unit.checks.iter().any(is_named) {
            continue;
        }

        let is_inverted = match line.word(3) {
            Some("reverse") => true,
            Some("noreverse") => false,
            _ => script.inverted,
        };
        if is_inverted {
            script.check = scripts::invert_check(&script.check);
        }
        script.weight = line.number(2).parse().unwrap_or(script.weight);
        unit.comments.append(&mut script.comments);
        unit.checks.push(script);
    }
}

/// Removes the scripts with a weight, which keepalived ignores where the priority is fixed. `place`
/// describes that situation, for the comment.
pub fn remove_weighted(unit: &mut VrrpUnit, place: &str) {
    for script in unit.checks.extract_if(.., |check| check.kind == "track_script" && check.weight != 0) {
        unit.comments.push(format!("{}: ignored, as by keepalived: it has a weight {place}", script.name));
    }
}

/// One check as each host has it, with the index of that host. It is never empty.
type CheckVersions<'a> = Vec<(usize, &'a TrackScript)>;

/// Puts together the checks of several hosts that have the same name and kind.
fn group_checks(draft: &ItemDraft) -> Vec<(&str, CheckVersions<'_>)> {
    let mut groups: Vec<(&str, CheckVersions)> = Vec::new();
    for (host, unit) in draft {
        for check in &unit.checks {
            let group = groups.iter_mut().find(|(name, versions)| {
                *name == check.name
                    && versions.iter().all(|(at, other)| at != host && other.kind == check.kind)
            });
            match group {
                Some((_, versions)) => versions.push((*host, check)),
                None => groups.push((&check.name, vec![(*host, check)])),
            }
        }
    }
    groups
}

/// Returns the checks of an item, and whether its last holder keeps it if they fail everywhere.
pub fn item_checks(
    draft: &ItemDraft,
    hosts: &[KeepalivedHost],
    comments: &mut Vec<String>,
    report: &mut ImportMessages,
) -> (Vec<Value>, bool) {
    let found = group_checks(draft);

    let mut weighted = Vec::new();
    for (name, versions) in &found {
        let (_, first) = versions[0];
        if first.weight != 0 {
            weighted.push(format!("{name} ({})", first.weight));
        }
    }
    // If all checks have weights, keepalived keeps the addresses on some host even when they all
    // fail.
    let keep = !found.is_empty() && weighted.len() == found.len();
    if !weighted.is_empty() {
        let when = if keep {
            "if the check also fails on all other servers"
        } else {
            "after the check passes again"
        };
        let effect = format!("A server that fails such a check holds the item only {when}.");
        comments.push_unique(format!("{}: weights are not supported. {effect}", weighted.join(", ")));
    }

    let mut checks = Vec::new();
    for (name, versions) in &found {
        checks.push(merge_check(name, versions, draft.len(), hosts, comments));
    }

    if checks.len() > MAX_CHECKS {
        let name = &draft[0].1.name;
        let count = checks.len();
        report.note(format!("{name} has {count} checks; only the first {MAX_CHECKS} are imported"));
        let rest: Vec<_> = found[MAX_CHECKS..].iter().map(|(name, _)| *name).collect();
        comments
            .push_unique(format!("An item has at most {MAX_CHECKS} checks. Omitted: {}.", rest.join(", ")));
        checks.truncate(MAX_CHECKS);
    }
    (checks, keep)
}

/// Returns one check for all `host_count` hosts of an item.
fn merge_check(
    name: &str,
    versions: &[(usize, &TrackScript)],
    host_count: usize,
    hosts: &[KeepalivedHost],
    comments: &mut Vec<String>,
) -> Value {
    let value = versions[0].1.check.clone();
    for (host, script) in &versions[1..] {
        for key in ["interval", "timeout", "rise", "fall"] {
            if let Some(theirs) = script.check.get(key).filter(|theirs| value.get(key) != Some(theirs)) {
                comments
                    .push_unique(format!("{name} has a different {key} on {}: {theirs}", hosts[*host].id));
            }
        }
    }

    let commands: Vec<_> = versions
        .iter()
        .map(|(host, script)| (&hosts[*host].id, scripts::shell_command(&script.check)))
        .collect();
    if versions.len() == host_count && commands.iter().all(|(_, command)| *command == commands[0].1) {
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
    let mut arms = Vec::new();
    for (ids, command) in cases {
        // Without `exec`, `pgrep -f` would find the shell.
        let exec = if command.starts_with('!') { "" } else { "exec " };
        arms.push(format!("{}) {exec}{command};;", ids.join("|")));
    }
    let line = format!("case \"$FLIP_NODE\" in {} esac", arms.join(" "));
    scripts::with_shell_command(value, &line)
}
