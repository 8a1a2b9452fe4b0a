//! Merges the health checks that the hosts have for one item into the item's `checks` in flip. The
//! input is an `ItemDraft`: the VRRP instance or sync group as each host describes it.
//!
//! In flip, all servers have the same checks. Where hosts check in different ways, one shell
//! command selects the check by `$FLIP_NODE`, the id of the server.
//!
//! In keepalived, a failing check with a *weight* only changes the host's priority, while one
//! without a weight makes the host give up the addresses. flip has no weights.

use serde_json::Value;

use super::host::KeepalivedHost;
use super::scripts::{self, TrackScript};
use super::unit::{HostUnit, ItemDraft};
use crate::import::{ImportMessages, PushUnique};

/// The maximum number of checks of one item.
const MAX_CHECKS: usize = 16;

pub struct ItemChecks {
    /// The checks in flip's notation.
    pub checks: Vec<Value>,
    /// True if the item's last holder keeps it when the checks fail on all servers.
    pub keeps_when_all_fail: bool,
}

/// One check, in the version of each host that has it.
struct CheckGroup<'a> {
    name: &'a str,
    /// Never empty.
    versions: Vec<HostCheck<'a>>,
}

struct HostCheck<'a> {
    /// The index in the list of hosts.
    host: usize,
    script: &'a TrackScript,
}

/// Returns the checks of an item. `comments` go into the config, and `report` to standard error.
pub fn item_checks(
    draft: &ItemDraft,
    hosts: &[KeepalivedHost],
    comments: &mut Vec<String>,
    report: &mut ImportMessages,
) -> ItemChecks {
    let groups = group_checks(draft);

    // If all checks have weights, keepalived keeps the addresses on some host even when they all
    // fail.
    let keeps_when_all_fail = !groups.is_empty() && groups.iter().all(|group| group.weight() != 0);
    comment_on_weights(&groups, keeps_when_all_fail, comments);

    let mut checks = Vec::new();
    for group in &groups {
        comment_on_timing_differences(group, hosts, comments);
        checks.push(merge_check(group, draft.len(), hosts));
    }

    if checks.len() > MAX_CHECKS {
        let name = &draft[0].unit.name;
        let count = checks.len();
        report.note(format!("{name} has {count} checks; only the first {MAX_CHECKS} are imported"));
        let rest: Vec<_> = groups[MAX_CHECKS..].iter().map(|group| group.name).collect();
        comments
            .push_unique(format!("An item has at most {MAX_CHECKS} checks. Omitted: {}.", rest.join(", ")));
        checks.truncate(MAX_CHECKS);
    }
    ItemChecks { checks, keeps_when_all_fail }
}

/// Puts together the checks of different hosts that have the same name and kind.
fn group_checks(draft: &ItemDraft) -> Vec<CheckGroup<'_>> {
    let mut groups: Vec<CheckGroup> = Vec::new();
    for HostUnit { host, unit } in draft {
        for script in &unit.checks {
            let check = HostCheck { host: *host, script };
            match groups.iter_mut().find(|group| group.accepts(&check)) {
                Some(group) => group.versions.push(check),
                None => groups.push(CheckGroup { name: &script.name, versions: vec![check] }),
            }
        }
    }
    groups
}

impl CheckGroup<'_> {
    /// Returns whether `check` is this check, in the version of a host that is not listed yet.
    fn accepts(&self, check: &HostCheck) -> bool {
        self.name == check.script.name
            && self
                .versions
                .iter()
                .all(|other| other.host != check.host && other.script.kind == check.script.kind)
    }

    /// Returns the weight on the first host, whose settings win.
    fn weight(&self) -> i32 {
        self.versions[0].script.weight
    }
}

fn comment_on_weights(groups: &[CheckGroup], keeps_when_all_fail: bool, comments: &mut Vec<String>) {
    let weighted = groups.iter().filter(|group| group.weight() != 0);
    let weighted: Vec<_> = weighted.map(|group| format!("{} ({})", group.name, group.weight())).collect();
    if weighted.is_empty() {
        return;
    }

    let when = if keeps_when_all_fail {
        "if the check also fails on all other servers"
    } else {
        "after the check passes again"
    };
    let effect = format!("A server that fails such a check holds the item only {when}.");
    comments.push_unique(format!("{}: weights are not supported. {effect}", weighted.join(", ")));
}

/// Records where the timing of a check differs from that on the first host, which flip uses.
fn comment_on_timing_differences(group: &CheckGroup, hosts: &[KeepalivedHost], comments: &mut Vec<String>) {
    let used = &group.versions[0].script.check;
    for HostCheck { host, script } in &group.versions[1..] {
        for key in ["interval", "timeout", "rise", "fall"] {
            if let Some(value) = script.check.get(key).filter(|value| used.get(key) != Some(value)) {
                let id = &hosts[*host].id;
                comments.push_unique(format!("{} has a different {key} on {id}: {value}", group.name));
            }
        }
    }
}

/// Returns one check for all `host_count` hosts of an item.
fn merge_check(group: &CheckGroup, host_count: usize, hosts: &[KeepalivedHost]) -> Value {
    // Each distinct command, with the ids of the hosts that run it.
    let mut cases: Vec<(String, Vec<&str>)> = Vec::new();
    for HostCheck { host, script } in &group.versions {
        let command = scripts::shell_command(&script.check);
        let id = hosts[*host].id.as_str();
        match cases.iter_mut().find(|(known, _)| *known == command) {
            Some((_, ids)) => ids.push(id),
            None => cases.push((command, vec![id])),
        }
    }

    let check = group.versions[0].script.check.clone();
    let is_same_on_all_hosts = group.versions.len() == host_count && cases.len() == 1;
    if is_same_on_all_hosts {
        return check;
    }

    // A host that has no such check matches no arm, so it succeeds.
    let mut arms = Vec::new();
    for (command, ids) in cases {
        // Without `exec`, `pgrep -f` would find the shell.
        let exec = if command.starts_with('!') { "" } else { "exec " };
        arms.push(format!("{}) {exec}{command};;", ids.join("|")));
    }
    let line = format!("case \"$FLIP_NODE\" in {} esac", arms.join(" "));
    scripts::with_shell_command(check, &line)
}
