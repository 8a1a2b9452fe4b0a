//! Formats the output of `flip status`: a summary, then tables of members, items and sites.
//!
//! The status is the view of the one daemon that was queried, called the answering node. `age` is
//! the time since the status was fetched: it is added to elapsed times and subtracted from
//! remaining times.

mod items;
mod members;

use std::fmt::Write;
use std::time::Duration;

use flip_core::event::ItemState;
use flip_core::internal::{Headline, HealthSummary};
use flip_core::status::{
    CatalogStatus, FederationStatus, HealthLevel, MemberState, MemberStatus, PrivilegeStatus, SiteStatus,
    Status,
};

use super::details::ItemDetails;
use crate::commands::output::pluralize;
use crate::commands::table::{
    DIM, GREEN, RED, TableCell, YELLOW, colourize, header_row, plain_row, write_table,
};
use crate::shared::durations::format_millis;
use crate::shared::printable;
pub use items::{describe_trial, items_table};
pub(crate) use members::format_loss;
pub use members::members_table;

/// The priority and the generation, in the table of members.
const DETAIL_COLUMNS: std::ops::Range<usize> = 4..6;

/// Formats the whole status, which was fetched `age` ago. Ends with a line feed. Unless `verbose`,
/// it leaves out what nobody has to act on.
pub fn render(status: &Status, details: &ItemDetails, age: Duration, colour: bool, verbose: bool) -> String {
    let mut out = String::new();
    write_summary(&mut out, status, details, colour, verbose);

    // Without a quorum the hints come before the tables, because the tables show little and a hint
    // has the cause, such as the removal of this server. Otherwise the hints follow the tables.
    if !status.has_quorum {
        write_hints(&mut out, status, colour);
    }

    if verbose || !status.healthy() || status.items.is_empty() || status.members.iter().any(is_notable) {
        let mut table = members_table(status, age);
        if !verbose {
            for row in &mut table {
                row.drain(DETAIL_COLUMNS);
            }
        }

        out.push('\n');
        write_table(&mut out, &table, colour);
    }

    for member in &status.members {
        if let Some(text) = describe_draining(status, &member.id, age) {
            let _ = writeln!(out, "\n{text}");
        }
    }

    if !status.items.is_empty() {
        out.push('\n');
        write_table(&mut out, &items_table(status, details, age), colour);
    }
    if let Some(federation) = status.federation.as_ref().filter(|federation| federation.sites.len() > 1) {
        out.push('\n');
        write_sites(&mut out, federation, SiteDetail::WithItems, colour);
    }

    if status.has_quorum {
        write_hints(&mut out, status, colour);
    }

    match &status.catalog {
        Some(catalog) if verbose => out += &format!("\n{}\n", describe_catalog(catalog)),
        Some(catalog) if !catalog.complete => {
            out += "\nthis server refuses changes of the config until it has heard from the others\n";
        }
        _ => {}
    }
    if verbose && let Some(fence) = &status.fence {
        let _ = writeln!(out, "\nfencing of leased addresses: {fence}");
    }
    if verbose && let Some(privileges) = &status.privileges {
        let _ = writeln!(out, "\n{}", describe_privileges(privileges));
    }
    out
}

/// Appends the first lines: the health of the cluster, and the reasons for it.
fn write_summary(out: &mut String, status: &Status, details: &ItemDetails, colour: bool, verbose: bool) {
    let summary = HealthSummary::of(status);
    let verdict = colourize(summary.headline.text(), Some(headline_style(summary.headline)), colour);
    let quorum = if status.has_quorum {
        format!("quorum {}", status.quorum)
    } else if status.live >= status.quorum {
        // Numbers would not explain it: one of a pair also needs its witness.
        "NO QUORUM".to_owned()
    } else {
        format!("NO QUORUM (needs {})", status.quorum)
    };
    let Status { live, view, node, .. } = status;
    let total = status.members.len();
    let view = if verbose { format!(", view {view}") } else { String::new() };

    // Writing to a string does not fail.
    let _ = writeln!(out, "{verdict}: {live} of {total} members live, {quorum}{view}, seen by {node}");
    if let Some(problems) = &summary.problems {
        let _ = writeln!(out, "because {}", printable(problems));
    }
    if let Some(remedy) = &summary.remedy {
        let _ = writeln!(out, "next: {}", printable(remedy));
    }
    if let Some(outlook) = &summary.outlook {
        let lead = if summary.headline == Headline::Paused { "because" } else { "if one more server dies:" };
        let _ = writeln!(out, "{lead} {}", printable(outlook));
    }
    let _ = writeln!(out, "level: {}", describe_level(&summary, details.modes.are_all_watched(), colour));
}

pub const fn headline_style(headline: Headline) -> &'static str {
    match headline {
        Headline::Healthy => GREEN,
        Headline::Paused | Headline::Frozen | Headline::CannotFailOver | Headline::Degraded => YELLOW,
        Headline::Isolated | Headline::NotServed => RED,
    }
}

/// Returns whether a member is a reason to show the table of members of a healthy cluster.
fn is_notable(member: &MemberStatus) -> bool {
    let has_remark = member.drained || member.older_release || !member.inactive.is_empty();
    member.state != MemberState::Up || has_remark || !member.troubles.is_empty()
}

fn describe_level(summary: &HealthSummary, are_all_watched: bool, colour: bool) -> String {
    let level = summary.level;
    let (style, meaning) = match level {
        HealthLevel::Ok | HealthLevel::Warning if !are_all_watched => {
            (YELLOW, "flip would not notice the failure of a paused item")
        }
        HealthLevel::Ok => (GREEN, "served, and able to fail over"),
        HealthLevel::Warning => (YELLOW, "served, but another failure may cause an outage"),
        _ if summary.headline == Headline::Isolated => (RED, "this server cannot tell whether all is served"),
        _ => (RED, "some item is not served"),
    };
    format!("{} ({meaning})", colourize(level.name(), Some(style), colour))
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SiteDetail {
    Brief,
    /// Also shows the global items of each site: those that can move between sites.
    WithItems,
}

/// Appends the sites of a federation as a table.
pub fn write_sites(out: &mut String, sites: &FederationStatus, detail: SiteDetail, colour: bool) {
    let with_items = detail == SiteDetail::WithItems;
    let titles: &[&str] = &["SITE", "ADDRESS", "STATE", "GLOBAL ITEMS"];
    let mut rows = vec![header_row(&titles[..if with_items { 4 } else { 3 }])];
    for site in &sites.sites {
        let mut row = plain_row(&[&site.name, &site.address]);
        row.push(TableCell::new(site.state.clone(), Some(site_style(site))));
        if with_items {
            row.push(TableCell::plain(site.items.join(", ")));
        }
        rows.push(row);
    }
    write_table(out, &rows, colour);
}

pub fn site_style(site: &SiteStatus) -> &'static str {
    match site.state.as_str() {
        "up" => GREEN,
        "down" => RED,
        _ => YELLOW,
    }
}

/// Returns the name and the style of a member's state.
pub const fn member_state(state: MemberState) -> (&'static str, &'static str) {
    match state {
        MemberState::Unknown => ("unknown", YELLOW),
        MemberState::Up => ("up", GREEN),
        MemberState::Suspect => ("suspect", YELLOW),
        MemberState::Down => ("down", RED),
        MemberState::Left => ("left", DIM),
    }
}

pub const fn item_style(state: ItemState) -> &'static str {
    match state {
        ItemState::Standby => DIM,
        ItemState::Active => GREEN,
        ItemState::Acquiring | ItemState::Releasing => YELLOW,
        ItemState::Failing | ItemState::Unclean => RED,
    }
}

fn write_hints(out: &mut String, status: &Status, colour: bool) {
    if !status.hints.is_empty() {
        out.push('\n');
    }
    for hint in &status.hints {
        let _ = writeln!(out, "{} {}", colourize("hint:", Some(YELLOW), colour), printable(hint));
    }
}

/// Describes the catalog in brief. The hints have its problems.
fn describe_catalog(catalog: &CatalogStatus) -> String {
    let file = match &catalog.hash {
        Some(hash) => format!("config file version {} ({hash})", catalog.version),
        None => "no config file".to_owned(),
    };
    let edits = if catalog.edits == 0 { "no edits".to_owned() } else { pluralize(catalog.edits, "edit") };
    let pushes = match catalog.pushes {
        0 => String::new(),
        count => format!(", {count} not yet saved on all servers"),
    };
    let complete =
        if catalog.complete { "" } else { ", read-only until synchronized with the other servers" };
    format!("catalog: {file}, {edits}{pushes}{complete}")
}

/// Describes the user of the daemon and its privileges.
fn describe_privileges(privileges: &PrivilegeStatus) -> String {
    let PrivilegeStatus { user, capabilities, kept_everything, .. } = privileges;
    match kept_everything {
        Some(why) if !capabilities.is_empty() => format!("runs as {user} with all its privileges: {why}"),
        _ if capabilities.is_empty() => format!("runs as {user} without privileges"),
        _ => format!("runs as {user} with {}", capabilities.join(", ")),
    }
}

/// Describes how many connections a server is still draining for items that have moved, and for how
/// long at most. None if it serves none.
pub fn describe_draining(status: &Status, server: &str, age: Duration) -> Option<String> {
    let all = status.items.iter().flat_map(|item| &item.older).filter(|drain| drain.server == server);
    let connections: u32 = all.clone().map(|drain| drain.connections).sum();
    let longest = all.map(|drain| drain.left_ms).max()?;
    let count = pluralize(connections as usize, "open connection");
    let verb = if connections == 1 { "is" } else { "are" };
    Some(format!("{count} {verb} still served by {server} for up to {}", format_remaining(longest, age)))
}

/// Formats what remains of `ms` after `age`, in its two largest units.
fn format_remaining(ms: u64, age: Duration) -> String {
    format_millis(ms.saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX)))
}

#[cfg(test)]
mod tests {
    use flip_core::status::{
        AnnouncementStatus, CaseStatus, CheckHealth, CheckStatus, DrainingStatus, FailureStatus,
        HolderStatus, ItemStatus,
    };

    use super::*;

    fn member(id: &str, state: MemberState) -> MemberStatus {
        MemberStatus {
            id: id.to_owned(),
            address: "192.0.2.1:2200".to_owned(),
            state,
            is_self: id == "a",
            arbiter: id == "c",
            votes: true,
            priority: (id == "a").then_some(1),
            generation: if state == MemberState::Unknown { 0 } else { 1_700_000_000 },
            since_ms: 61_500,
            loss: if state == MemberState::Suspect { 0.25 } else { 0.0 },
            rtt_us: None,
            case: (state == MemberState::Suspect).then(|| CaseStatus {
                cause: "ProbeFailed".to_owned(),
                since_ms: 250,
                down_ballots: vec!["a".to_owned()],
                quorum: 2,
            }),
            retired: false,
            config_differs: false,
            older_release: false,
            unsupported_release: false,
            inactive: Vec::new(),
            facts: Default::default(),
            troubles: Default::default(),
            drained: id == "bee",
            immature_ms: (id == "bee").then_some(7_200),
        }
    }

    #[test]
    fn a_degraded_cluster_is_shown_in_plain_text() {
        let status = Status {
            summary: String::new(),
            exposed: None,
            node: "a".to_owned(),
            generation: 1_700_000_000,
            view: "00c0ffee00c0ffee".to_owned(),
            quorum: 2,
            live: 2,
            has_quorum: true,
            members: vec![
                member("a", MemberState::Up),
                member("bee", MemberState::Suspect),
                member("c", MemberState::Unknown),
            ],
            items: vec![
                ItemStatus {
                    addresses: Vec::new(),
                    parked: false,
                    prefer: None,
                    retired: false,
                    isolated: "drop".into(),
                    lease_ms: Some(3_400),
                    unclean_on: None,
                    checks: vec![CheckStatus {
                        check: "tcp 127.0.0.1:80".to_owned(),
                        health: CheckHealth::Unhealthy,
                        since_ms: 4,
                        failures: 3,
                        error: Some("cannot connect to 127.0.0.1:80: Connection refused".to_owned()),
                        error_ms: Some(4),
                        unanswered: false,
                    }],
                    unhealthy_on: vec!["a".to_owned(), "c".to_owned()],
                    link: None,
                    unusable: None,
                    failure: None,
                    commands: 1,
                    older: vec![DrainingStatus { server: "c".to_owned(), connections: 23, left_ms: 598_000 }],
                    announced: Some(AnnouncementStatus {
                        confirmed_by: Some("bee".to_owned()),
                        since_ms: Some(80),
                        ..AnnouncementStatus::default()
                    }),
                    system: "ip".to_owned(),
                    item: "192.0.2.7".to_owned(),
                    wanted: vec!["a".to_owned()],
                    holders: vec![
                        HolderStatus {
                            server: "a".to_owned(),
                            state: ItemState::Active,
                            since_ms: 176_461_000,
                        },
                        HolderStatus { server: "bee".to_owned(), state: ItemState::Releasing, since_ms: 5 },
                        HolderStatus { server: "c".to_owned(), state: ItemState::Failing, since_ms: 7 },
                    ],
                    silent_on: Vec::new(),
                    outside: None,
                    outside_on: Vec::new(),
                    trial: false,
                    both: false,
                },
                ItemStatus {
                    addresses: Vec::new(),
                    parked: false,
                    prefer: None,
                    retired: false,
                    isolated: "keep".into(),
                    lease_ms: None,
                    unclean_on: None,
                    checks: Vec::new(),
                    unhealthy_on: Vec::new(),
                    link: None,
                    unusable: None,
                    failure: Some(FailureStatus {
                        error: "no such device".to_owned(),
                        failures: 2,
                        retry_ms: Some(9_500),
                    }),
                    commands: 0,
                    older: Vec::new(),
                    announced: None,
                    system: "ip".to_owned(),
                    item: "fd00::8".to_owned(),
                    wanted: vec!["bee".to_owned()],
                    holders: Vec::new(),
                    silent_on: vec!["bee".to_owned()],
                    outside: None,
                    outside_on: Vec::new(),
                    trial: false,
                    both: false,
                },
                ItemStatus {
                    addresses: Vec::new(),
                    parked: false,
                    prefer: None,
                    retired: false,
                    isolated: "drop".into(),
                    lease_ms: None,
                    unclean_on: Some("bee".to_owned()),
                    checks: Vec::new(),
                    unhealthy_on: Vec::new(),
                    link: None,
                    unusable: None,
                    failure: None,
                    commands: 0,
                    older: Vec::new(),
                    announced: None,
                    system: "nfs".to_owned(),
                    item: "export".to_owned(),
                    wanted: vec!["a".to_owned()],
                    holders: vec![HolderStatus {
                        server: "bee".to_owned(),
                        state: ItemState::Unclean,
                        since_ms: 5,
                    }],
                    silent_on: Vec::new(),
                    outside: None,
                    outside_on: Vec::new(),
                    trial: false,
                    both: false,
                },
            ],
            refused: Default::default(),
            frozen: None,
            federation: None,
            hints: vec!["datagrams from 192.0.2.9 do not open".to_owned()],
            hint_details: Vec::new(),
            keys: Vec::new(),
            sent_datagrams: 0,
            catalog: Some(CatalogStatus {
                version: 3,
                hash: Some("00c0ffee00c0ffee".to_owned()),
                edits: 1,
                pushes: 2,
                complete: true,
                ..CatalogStatus::default()
            }),
            privileges: None,
            fence: None,
            grants_in_ms: None,
            sent_bytes: 0,
        };
        let expected = "\
not served: 2 of 3 members live, quorum 2, view 00c0ffee00c0ffee, seen by a
because export is active nowhere: may still be on bee; bee does not answer; c has not been seen yet; and 3 more
next: `flip why export` shows what fails on each server
level: critical (some item is not served)

MEMBER  STATE    SINCE      ADDRESS         PRIORITY  GENERATION  LOSS  NOTES
a       up       1 min 1 s  192.0.2.1:2200  1         1700000000  -     this server
bee     suspect  1 min 1 s  192.0.2.1:2200  -         1700000000  25 %  drained until flip undrain, recently started: accepts no items for 7 s, suspect for 250 ms: 1 of 2 down votes (a)
c       unknown  1 min 1 s  192.0.2.1:2200  -         -           -     arbiter

23 open connections are still served by c for up to 9 min 58 s

SYSTEM  ITEM       ISOLATED  SERVER  STATE      SINCE    NOTES
ip      192.0.2.7  drop      a       active     2 d 1 h  unhealthy: tcp 127.0.0.1:80: cannot connect to 127.0.0.1:80: Connection refused, announced, confirmed by bee, 23 older connections at c, 1 command running, lease for 3 s
ip      192.0.2.7  drop      bee     releasing  5 ms     not placed here
ip      192.0.2.7  drop      c       failing    7 ms     unhealthy
ip      fd00::8    keep      bee     silent     -        probably lost: the last holder bee does not answer
ip      fd00::8    keep      a       failed     -        2 times: no such device; retrying in 9 s; to retry now, run flip retry fd00::8
nfs     export     drop      bee     unclean    -        verify that the item is released, then run flip confirm-released export

hint: datagrams from 192.0.2.9 do not open

catalog: config file version 3 (00c0ffee00c0ffee), 1 edit, 2 not yet saved on all servers
";
        assert_eq!(render(&status, &ItemDetails::default(), Duration::ZERO, false, true), expected);
        let coloured = render(&status, &ItemDetails::default(), Duration::ZERO, true, false);
        assert!(!coloured.contains("GENERATION") && !coloured.contains("00c0ffee"), "{coloured}");
        assert!(coloured.contains("\x1b[33msuspect\x1b[0m"), "{coloured}");
    }
}
