//! Reads a `vrrp_sync_group` of one host. Its instances fail over together, so their *units*, the
//! results of `instance.rs`, are replaced by one merged unit.
//!
//! Odd rules here copy how keepalived reads its file. `comments` go into the generated config, and
//! `report` goes to standard error.

use super::blocks::ConfigBlock;
use super::notify::NotifyOwner;
use super::scripts::TrackScript;
use super::unit::VrrpUnit;
use super::{tracking, unsupported};
use crate::import::ImportMessages;
use crate::import::model::IgnoredSetting;
use crate::import::write::comment_ignored_settings;

/// The name of an instance in `group { ... }`.
struct Member<'a> {
    name: &'a str,
    line: &'a ConfigBlock,
}

/// Takes the instances of a group out of `units`, and returns them as one unit; `None` if there are
/// none. `scripts` has the scripts that are defined above the group.
pub fn read(
    block: &ConfigBlock,
    scripts: &[TrackScript],
    units: &mut Vec<VrrpUnit>,
    report: &mut ImportMessages,
) -> Option<VrrpUnit> {
    let name = block.word(1).unwrap_or("group");
    let mut group = VrrpUnit { name: name.to_owned(), ..VrrpUnit::default() };
    let keeps_weights = block
        .children
        .iter()
        .any(|line| ["sync_group_tracking_weight", "global_tracking"].contains(&line.keyword()));

    for Member { name: member, line } in members(block, report) {
        let Some(at) = units.iter().position(|unit| unit.name == member) else {
            let why = "is not a vrrp_instance, or is already in a group";
            report.note(format!("{}: `{member}` of the group {name} {why}", line.location));
            group.comments.push(format!("{member} {why}"));
            continue;
        };

        let mut unit = units.remove(at);
        // In a sync group, keepalived ignores tracked scripts that have a weight (a change of the
        // priority), unless the group has one of the two keywords above.
        if !keeps_weights {
            tracking::remove_weighted(&mut unit, "in a sync group without sync_group_tracking_weight");
        }
        // The first instance decides the priority of the group.
        if group.instances.is_empty() {
            group.priority = unit.priority;
            group.is_master = unit.is_master;
        }
        group.merge(unit);
    }

    read_group_settings(block, scripts, &mut group, report);
    (!group.instances.is_empty()).then_some(group)
}

fn members<'a>(block: &'a ConfigBlock, report: &mut ImportMessages) -> Vec<Member<'a>> {
    let mut members = Vec::new();
    for list in block.children.iter().filter(|line| line.keyword() == "group") {
        if !members.is_empty() {
            list.report_ignored("the first list counts", report);
            continue;
        }
        for line in &list.children {
            members.extend(line.words.iter().map(|name| Member { name, line }));
        }
    }

    if members.is_empty() {
        block.report_ignored("it has no `group { ... }`", report);
    }
    members
}

/// Adds the tracked scripts and the notify scripts of the group itself.
fn read_group_settings(
    block: &ConfigBlock,
    scripts: &[TrackScript],
    group: &mut VrrpUnit,
    report: &mut ImportMessages,
) {
    // The lines are read into a separate unit, so that they are not taken for duplicates of the
    // instances' lines.
    let mut settings = VrrpUnit::default();
    let owner = NotifyOwner { kind: "GROUP", name: &group.name, priority: 0 };
    let mut ignored = Vec::new();
    for line in &block.children {
        match line.keyword() {
            "group" => {}
            "track_script" | "track_process" | "track_interface" => {
                let no_interface = "";
                tracking::read_track_block(line, no_interface, scripts, &mut settings, report);
            }
            // The guard stores the line if that is a notify script.
            _ if settings.notify.read_line(line, &owner, report) => {}
            word => ignored.push(IgnoredSetting { text: line.text(), reason: unsupported::reason(word) }),
        }
    }

    group.merge(settings);
    comment_ignored_settings(&mut group.comments, &ignored);
}
