//! Reads the blocks by which a VRRP instance or sync group of one host *tracks* health checks:
//! `track_script`, `track_process` and `track_interface`. The checks go into its `VrrpUnit`.
//!
//! In keepalived, a failing check with a *weight* only changes the host's priority, while one
//! without a weight makes the host give up the addresses.

use super::blocks::ConfigBlock;
use super::scripts::{self, TrackScript};
use super::unit::VrrpUnit;
use crate::import::ImportMessages;

/// Adds the checks that a block names to `unit`. `defined` has the scripts that are defined above
/// the block. `instance_interface` needs no check, because flip watches it anyway.
pub fn read_track_block(
    block: &ConfigBlock,
    instance_interface: &str,
    defined: &[TrackScript],
    unit: &mut VrrpUnit,
    report: &mut ImportMessages,
) {
    let kind = block.keyword();
    for line in &block.children {
        let name = line.keyword();
        let is_same_check = |script: &TrackScript| script.name == name && script.kind == kind;
        let found = match kind {
            "track_interface" if name == instance_interface => continue,
            "track_interface" => Some(scripts::carrier_check(name)),
            _ => defined.iter().find(|script| is_same_check(script)).cloned(),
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
        if unit.checks.iter().any(is_same_check) {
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
        script.weight = line.numeric_prefix(2).parse().unwrap_or(script.weight);
        unit.comments.append(&mut script.comments);
        unit.checks.push(script);
    }
}

/// Removes the scripts with a weight, which keepalived ignores where the priority is fixed.
/// `situation` says why it is fixed, for the comment.
pub fn remove_weighted(unit: &mut VrrpUnit, situation: &str) {
    for script in unit.checks.extract_if(.., |check| check.kind == "track_script" && check.weight != 0) {
        unit.comments
            .push(format!("{}: ignored, as by keepalived: it has a weight {situation}", script.name));
    }
}
