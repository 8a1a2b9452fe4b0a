//! The table of members in `flip status`.

use std::collections::BTreeSet;
use std::time::Duration;

use flip_core::status::{MemberState, MemberStatus, Status};

use super::{format_remaining, member_state};
use crate::commands::table::{TableCell, YELLOW, header_row};
use crate::shared::durations::format_age;

/// Returns the rows, beginning with the header. `age` is the time since the status was fetched, by
/// which the durations in it are corrected.
pub fn members_table(status: &Status, age: Duration) -> Vec<Vec<TableCell>> {
    let header =
        header_row(&["MEMBER", "STATE", "SINCE", "ADDRESS", "PRIORITY", "GENERATION", "LOSS", "NOTES"]);
    std::iter::once(header).chain(status.members.iter().map(|member| member_row(member, age))).collect()
}

fn member_row(member: &MemberStatus, age: Duration) -> Vec<TableCell> {
    let (state, style) = member_state(member.state);
    vec![
        TableCell::plain(&member.id),
        TableCell::new(state.to_owned(), Some(style)),
        TableCell::plain(format_age(member.since_ms, age)),
        TableCell::plain(&member.address),
        TableCell::plain(member.priority.map_or_else(|| "-".to_owned(), |priority| priority.to_string())),
        TableCell::plain(if member.generation == 0 { "-".to_owned() } else { member.generation.to_string() }),
        TableCell::new(format_loss(member), (member.loss > 0.05).then_some(YELLOW)),
        TableCell::plain(member_notes(member, age).join(", ")),
    ]
}

fn member_notes(member: &MemberStatus, age: Duration) -> Vec<String> {
    let mut notes = Vec::new();
    if member.is_self {
        notes.push("this server".to_owned());
    }
    if !member.votes {
        notes.push("does not vote".to_owned());
    } else if member.arbiter {
        notes.push("arbiter".to_owned());
    }

    if member.drained {
        notes.push("drained until flip undrain".to_owned());
    }
    if !member.inactive.is_empty() {
        notes.push(format!("inactive: {}", member.inactive.join(", ")));
    }
    if let Some(immature) = member.immature_ms {
        notes.push(format!("recently started: accepts no items for {}", format_remaining(immature, age)));
    }

    // A problem that affects all systems has the same text for each.
    let problems: BTreeSet<_> = member.troubles.values().cloned().collect();
    notes.extend(problems);
    if member.older_release {
        notes.push("older release".to_owned());
    }
    if member.config_differs {
        notes.push("CONFIG MISMATCH: placement may differ".to_owned());
    }

    if member.state == MemberState::Suspect
        && let Some(case) = &member.case
    {
        let voters =
            if case.down_ballots.is_empty() { "none".to_owned() } else { case.down_ballots.join(", ") };
        let since = format_age(case.since_ms, age);
        let votes = case.down_ballots.len();
        notes.push(format!("suspect for {since}: {votes} of {} down votes ({voters})", case.quorum));
    }
    notes
}

/// Formats the packet loss to a member, or `-` if it was not measured.
pub(crate) fn format_loss(member: &MemberStatus) -> String {
    // It is measured if the member answers, or did so until a moment ago.
    let is_measured = !member.is_self && member.state.is_up();
    if is_measured { format!("{:.0} %", member.loss * 100.0) } else { "-".to_owned() }
}
