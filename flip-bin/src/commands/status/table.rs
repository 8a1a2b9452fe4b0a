//! Formats the output of `flip status`: a summary, then tables of members, items and sites.
//!
//! The status is the view of the one daemon that was queried, called the answering node. `age` is the time
//! since the status was fetched: it is added to elapsed times and subtracted from remaining times.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::io::{self, IsTerminal};
use std::time::Duration;

use crate::commands::output::pluralize;
use crate::shared::durations::{format_age, format_millis};
use crate::shared::printable;
use crate::shared::remaining::active_servers;
use flip_core::event::ItemState;
use flip_core::hint::shell_operand;
use flip_core::status::{
    AnnouncementStatus, CatalogStatus, CheckHealth, FederationStatus, HealthLevel, HolderStatus, ItemStatus,
    MemberState, MemberStatus, PrivilegeStatus, SiteStatus, Status,
};

pub const GREEN: &str = "32";
pub const YELLOW: &str = "33";
pub const RED: &str = "31";
const DIM: &str = "2";
pub const BOLD: &str = "1";

/// The priority and the generation, in the table of members.
const DETAIL_COLUMNS: std::ops::Range<usize> = 4..6;

// Columns of the table of items.
const SYSTEM_COLUMN: usize = 0;
const HOLDER_COLUMN: usize = 3;
const STATE_COLUMN: usize = 4;
const NOTES_COLUMN: usize = 6;

/// One cell: its text, and its colour on a terminal.
pub struct TableCell(pub String, pub Option<&'static str>);

impl TableCell {
    pub fn plain(text: impl Into<String>) -> Self {
        Self(text.into(), None)
    }
}

/// Formats the whole status, which was fetched `age` ago. Ends with a line feed. Unless `verbose`, it
/// leaves out what nobody has to act on.
pub fn render(status: &Status, age: Duration, colour: bool, verbose: bool) -> String {
    let mut out = String::new();
    let (word, style) = if status.healthy() { ("healthy", GREEN) } else { ("degraded", YELLOW) };
    let quorum = match status.has_quorum {
        true => format!("quorum {}", status.quorum),
        false => format!("NO QUORUM (needs {})", status.quorum),
    };
    let verdict = colourize(word, Some(if status.has_quorum { style } else { RED }), colour);
    // Writing to a string does not fail.
    let Status { live, view, node, .. } = status;
    let total = status.members.len();
    let view = if verbose { format!(", view {view}") } else { String::new() };
    let _ = writeln!(out, "{verdict}: {live} of {total} members live, {quorum}{view}, seen by {node}");
    if let Some(problems) = status.problem_summary() {
        let _ = writeln!(out, "because {}", printable(&problems));
    }
    if let Some(consequence) = status.if_one_more_dies() {
        let _ = writeln!(out, "if one more server dies: {consequence}");
    }
    let _ = writeln!(out, "level: {}", describe_level(status.level(), colour));
    // Without a quorum the tables show little, and a hint has the cause, such as the removal of this server.
    if !status.has_quorum {
        write_hints(&mut out, status, colour);
    }
    let is_notable = |it: &MemberStatus| {
        it.state != MemberState::Up || it.drained || it.older_release || !it.inactive.is_empty()
    };
    if verbose || !status.healthy() || status.items.is_empty() || status.members.iter().any(is_notable) {
        let mut table = members_table(status, age);
        table.iter_mut().filter(|_| !verbose).for_each(|row| drop(row.drain(DETAIL_COLUMNS)));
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
        write_table(&mut out, &items_table(status, age), colour);
    }
    if let Some(federation) = status.federation.as_ref().filter(|federation| federation.sites.len() > 1) {
        out.push('\n');
        write_sites(&mut out, federation, true, colour);
    }
    if status.has_quorum {
        write_hints(&mut out, status, colour);
    }
    if let Some(catalog) = status.catalog.as_ref().filter(|catalog| verbose || !catalog.complete) {
        let _ = writeln!(out, "\n{}", describe_catalog(catalog));
    }
    if let Some(fence) = status.fence.as_ref().filter(|_| verbose) {
        let _ = writeln!(out, "\nfencing of leased addresses: {fence}");
    }
    if let Some(privileges) = status.privileges.as_ref().filter(|_| verbose) {
        let _ = writeln!(out, "\n{}", describe_privileges(privileges));
    }
    out
}

fn describe_level(level: HealthLevel, colour: bool) -> String {
    let (style, meaning) = match level {
        HealthLevel::Ok => (GREEN, "served, and able to fail over"),
        HealthLevel::Warning => (YELLOW, "served, but another failure may cause an outage"),
        _ => (RED, "some item is not served"),
    };
    format!("{} ({meaning})", colourize(level.name(), Some(style), colour))
}

/// Appends the sites as a table; with `items` also what each of them holds.
pub fn write_sites(out: &mut String, sites: &FederationStatus, items: bool, colour: bool) {
    let titles: &[&str] = &["SITE", "ADDRESS", "STATE", "GLOBAL ITEMS"];
    let mut rows = vec![header_row(&titles[..if items { 4 } else { 3 }])];
    for site in &sites.sites {
        let mut row = plain_row(&[&site.name, &site.address]);
        row.push(TableCell(site.state.clone(), Some(site_style(site))));
        if items {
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

pub fn header_row(names: &[&str]) -> Vec<TableCell> {
    names.iter().map(|name| TableCell((*name).to_owned(), Some(BOLD))).collect()
}

pub(crate) fn plain_row(texts: &[&str]) -> Vec<TableCell> {
    texts.iter().copied().map(TableCell::plain).collect()
}

pub fn members_table(status: &Status, age: Duration) -> Vec<Vec<TableCell>> {
    let header =
        header_row(&["MEMBER", "STATE", "SINCE", "ADDRESS", "PRIORITY", "GENERATION", "LOSS", "NOTES"]);
    std::iter::once(header).chain(status.members.iter().map(|member| member_row(member, age))).collect()
}

fn member_row(member: &MemberStatus, age: Duration) -> Vec<TableCell> {
    let (state, style) = member_state(member.state);
    let mut notes = Vec::new();
    if member.is_self {
        notes.push("this node".to_owned());
    }
    match (member.arbiter, member.votes) {
        (true, true) => notes.push("arbiter".to_owned()),
        (_, false) => notes.push("does not vote".to_owned()),
        (false, true) => {}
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
        let (since, votes) = (format_age(case.since_ms, age), case.down_ballots.len());
        notes.push(format!("suspect for {since}: {votes} of {} down votes ({voters})", case.quorum));
    }
    vec![
        TableCell::plain(&member.id),
        TableCell(state.to_owned(), Some(style)),
        TableCell::plain(format_age(member.since_ms, age)),
        TableCell::plain(&member.address),
        TableCell::plain(member.priority.map_or_else(|| "-".to_owned(), |priority| priority.to_string())),
        TableCell::plain(if member.generation == 0 { "-".to_owned() } else { member.generation.to_string() }),
        TableCell(format_loss(member), (member.loss > 0.05).then_some(YELLOW)),
        TableCell::plain(notes.join(", ")),
    ]
}

/// Formats the packet loss to a member, or `-` if it was not measured.
pub(crate) fn format_loss(member: &MemberStatus) -> String {
    // It is measured if the member answers, or did so until a moment ago.
    let is_measured = !member.is_self && member.state.is_up();
    if is_measured { format!("{:.0} %", member.loss * 100.0) } else { "-".to_owned() }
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

/// Returns who has an item of a trial, and where flip would have it.
pub fn describe_trial(item: &ItemStatus) -> String {
    let flip = active_servers(&item.holders);
    let holder = item.outside.as_ref();
    let has = holder.map_or_else(|| "no server holds it".to_owned(), |host| format!("{host} has it"));
    let would = match (&item.outside, &flip[..]) {
        (None, []) => "flip would also leave it unassigned".to_owned(),
        (Some(_), []) => "flip would not assign it".to_owned(),
        (Some(host), [flip]) if host == flip => "flip agrees".to_owned(),
        (_, flip) => format!("flip would assign it to {}", flip.join(" and ")),
    };
    format!("trial: {has}, {would}")
}

/// Returns the table of all items. A server that cannot hold several items of a system for one
/// reason has one row for all of them.
pub fn items_table(status: &Status, age: Duration) -> Vec<Vec<TableCell>> {
    let mut rows = Vec::new();
    let mut failing_counts: BTreeMap<[String; 3], usize> = BTreeMap::new();
    let is_healthy = status.healthy();
    for item in &status.items {
        let is_held = !active_servers(&item.holders).is_empty();
        for mut row in item_rows(item, &status.node, age) {
            // The answering server has a row of its own for what failed.
            let hooks_fail_remotely =
                row[NOTES_COLUMN].0 == HOOKS_FAIL_NOTE && row[HOLDER_COLUMN].0 != status.node;
            let server = status.members.iter().find(|member| member.id == row[HOLDER_COLUMN].0);
            let own = format!("{}/{}", item.system, item.item);
            let problem =
                server.and_then(|it| it.troubles.get(&own).or_else(|| it.troubles.get(&item.system)));
            if row[NOTES_COLUMN].0 == "unhealthy" || hooks_fail_remotely {
                row[NOTES_COLUMN].0.extend(problem.map(|why| format!(": {why}")));
            }
            // A server reports every failing check as a problem, except one for a role.
            let is_standby = is_healthy && problem.is_none() && row[STATE_COLUMN].0 == "failing";
            if is_standby && row[NOTES_COLUMN].0.starts_with("unhealthy") {
                row[STATE_COLUMN] = TableCell("standby".to_owned(), Some(DIM));
                row[NOTES_COLUMN].0.replace_range(.."unhealthy".len(), "does not have the role");
            }
            let group = (is_held && ["failing", "standby"].contains(&&*row[STATE_COLUMN].0))
                .then(|| [SYSTEM_COLUMN, HOLDER_COLUMN, NOTES_COLUMN].map(|column| row[column].0.clone()));
            if let Some(group) = &group {
                *failing_counts.entry(group.clone()).or_default() += 1;
            }
            rows.push((group, row));
        }
    }
    let mut table = vec![header_row(&["SYSTEM", "ITEM", "ISOLATED", "HOLDER", "STATE", "SINCE", "NOTES"])];
    for (group, mut row) in rows {
        match group.and_then(|group| failing_counts.get_mut(&group)).map(std::mem::take) {
            // The first row of the group covers this one.
            Some(0) => continue,
            Some(count @ 2..) => {
                (row[1], row[2]) = (TableCell::plain(format!("{count} items")), TableCell::plain("-"))
            }
            Some(1) | None => {}
        }
        table.push(row);
    }
    table
}

/// The note on a server that gave an item up although its checks and its link are healthy.
const HOOKS_FAIL_NOTE: &str = "hooks are failing";

/// Returns one row for each server that reports a state of the item, or a row that says that no
/// server does.
fn item_rows(item: &ItemStatus, me: &str, age: Duration) -> Vec<Vec<TableCell>> {
    let plain = |text: &str| TableCell::plain(text);
    let styled = |text: &str, style| TableCell(text.to_owned(), Some(style));
    let row = |holder, state, since_ms: Option<u64>, notes| {
        let since = since_ms.map_or_else(|| "-".to_owned(), |ms| format_age(ms, age));
        let mut row = plain_row(&[&item.system, &display_name(item), &item.isolated]);
        row.extend([holder, state, plain(&since), notes]);
        row
    };
    if item.trial {
        let holder = plain(item.outside.as_deref().unwrap_or("-"));
        return vec![row(holder, styled("trial", DIM), None, plain(&describe_trial(item)))];
    }
    let mut rows = Vec::new();
    for holder in &item.holders {
        let state = styled(holder.state.name(), item_style(holder.state));
        let notes = holder_notes(item, holder, me, age).join(", ");
        rows.push(row(plain(&holder.server), state, Some(holder.since_ms), plain(&notes)));
    }
    for server in &item.silent_on {
        let note = format!("probably lost: the last holder {server} does not answer");
        rows.push(row(plain(server), styled("silent", RED), None, plain(&note)));
    }
    let is_active = !active_servers(&item.holders).is_empty();
    if !is_active && let Some(outside) = &item.outside {
        let note = "set up outside of flip; not managed";
        rows.push(row(plain(outside), styled("outside", GREEN), None, plain(note)));
    } else if rows.is_empty() || (!is_active && item.wanted.is_empty()) {
        let note = match item.wanted.as_slice() {
            [] if item.checks.iter().any(|check| check.health == CheckHealth::Unproven) => {
                "health checks are pending"
            }
            [] if !item.unhealthy_on.is_empty() => "unhealthy on all live servers",
            [] => "no live server is eligible",
            wanted => {
                &format!("assigned to {}; see flip why {}", wanted.join(", "), shell_operand(&item.item))
            }
        };
        rows.push(row(styled("-", RED), styled("nowhere", RED), None, plain(note)));
    }
    if let Some(unusable) = &item.unusable
        && let Some(wait) = unusable.returns_in_ms
    {
        let note = format!("eligible again in {} ({})", format_remaining(wait, age), unusable.why);
        rows.push(row(plain(me), styled("returning", YELLOW), Some(unusable.since_ms), plain(&note)));
    }
    if let Some(failure) = &item.failure {
        let times = match failure.failures {
            0 => String::new(),
            1 => "once: ".to_owned(),
            times => format!("{times} times: "),
        };
        let again = failure.retry_ms.map_or_else(String::new, |retry| {
            let (wait, name) = (format_remaining(retry, age), shell_operand(&item.item));
            format!("; retrying in {wait}; to retry now, run flip retry {name}")
        });
        let note = format!("{times}{}{again}", failure.error);
        let (state, colour) = if item.is_deferred(me) { ("waiting", YELLOW) } else { ("failed", RED) };
        rows.push(row(plain(me), styled(state, colour), None, styled(&note, colour)));
    }
    if let Some(server) = &item.unclean_on {
        let name = shell_operand(&item.item);
        let note = format!("verify that the item is released, then run flip confirm-released {name}");
        // This row replaces the server's own, less detailed one.
        rows.retain(|row| row[HOLDER_COLUMN].0 != *server);
        rows.push(row(styled(server, RED), styled("unclean", RED), None, styled(&note, RED)));
    }
    rows
}

/// Returns the notes on one holder of an item. Details are only known of the answering node, `me`.
fn holder_notes(item: &ItemStatus, holder: &HolderStatus, me: &str, age: Duration) -> Vec<String> {
    let mut notes = Vec::new();
    let is_local = holder.server == me;
    let gave_up = holder.state == ItemState::Failing;
    if item.outside.as_ref() == Some(&holder.server) {
        notes.push("not announced: also set up outside of flip".to_owned());
    } else if !item.wanted.contains(&holder.server) && !gave_up {
        notes.push("not placed here".to_owned());
    }
    if item.unhealthy_on.contains(&holder.server) {
        notes.push(match item.local_problem() {
            Some(why) if is_local => format!("unhealthy: {why}"),
            _ => "unhealthy".to_owned(),
        });
    } else if gave_up {
        notes.push(HOOKS_FAIL_NOTE.to_owned());
    }
    if is_local {
        for check in item.checks.iter().filter(|check| check.unanswered) {
            let why = check.error.as_deref().unwrap_or("no answer");
            notes.push(format!("no check result, {}: {why}", check.check));
        }
        notes.extend(item.announced.as_ref().map(describe_announcement));
    }
    if holder.state == ItemState::Active {
        for drain in &item.older {
            let count = pluralize(drain.connections as usize, "older connection");
            notes.push(format!("{count} at {}", drain.server));
        }
    }
    if is_local && item.commands > 0 {
        notes.push(describe_commands(item.commands, holder.state));
    }
    if is_local && let Some(lease) = item.lease_ms {
        notes.push(format!("lease for {}", format_remaining(lease, age)));
    }
    notes
}

/// Describes the commands of an item that run here.
fn describe_commands(count: usize, state: ItemState) -> String {
    let commands = pluralize(count, "command");
    match state {
        ItemState::Releasing => format!("waiting for {commands} to exit"),
        _ => format!("{commands} running"),
    }
}

/// Describes how other hosts see an item of the answering node.
fn describe_announcement(status: &AnnouncementStatus) -> String {
    match status {
        AnnouncementStatus { no_arp_on: Some(link), .. } => {
            format!("not announced: {link} does not use ARP; peers need a route or a `notify` script")
        }
        AnnouncementStatus { confirmed_by: Some(by), .. } => format!("announced, confirmed by {by}"),
        AnnouncementStatus { other: Some(mac), seen_by: Some(by), .. } => {
            format!("announced, but {by} resolves the address to {mac}")
        }
        _ => "announced".to_owned(),
    }
}

/// Appends rows as a table. Each column is as wide as its widest cell.
pub fn write_table(out: &mut String, rows: &[Vec<TableCell>], colour: bool) {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.0.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<_> = (0..columns).map(width).collect();
    for row in rows {
        let last = row.iter().rposition(|cell| !cell.0.is_empty()).unwrap_or(0);
        for (at, cell) in row.iter().enumerate().take(last + 1) {
            out.push_str(&colourize(&cell.0, cell.1, colour));
            if at < last {
                let pad = widths[at] - cell.0.chars().count() + 2;
                out.push_str(&" ".repeat(pad));
            }
        }
        out.push('\n');
    }
}

/// Returns whether to write colours to standard output.
pub fn use_colour() -> bool {
    io::stdout().is_terminal() && !crate::shared::no_color()
}

/// Colours a text, but only on a terminal. The text's own control characters are replaced.
pub fn colourize(text: &str, style: Option<&str>, colour: bool) -> String {
    let text = printable(text);
    match style {
        Some(style) if colour => format!("\x1b[{style}m{text}\x1b[0m"),
        _ => text,
    }
}

/// Formats what remains of `ms` after `age`, in its two largest units.
fn format_remaining(ms: u64, age: Duration) -> String {
    format_millis(ms.saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX)))
}

/// Returns the name of an item; for one created through LINK's API, its address, because that name
/// is a random number.
fn display_name(item: &ItemStatus) -> String {
    match &item.addresses[..] {
        [address] if item.item.starts_with("vip-") => address.clone(),
        _ => item.item.clone(),
    }
}

#[cfg(test)]
mod tests {
    use flip_core::status::{CaseStatus, CheckStatus, DrainingStatus, FailureStatus, HolderStatus};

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
degraded: 2 of 3 members live, quorum 2, view 00c0ffee00c0ffee, seen by a
because bee does not answer; c has not been seen yet; export is active nowhere: may still be on bee; and 3 more
level: critical (some item is not served)

MEMBER  STATE    SINCE      ADDRESS         PRIORITY  GENERATION  LOSS  NOTES
a       up       1 min 1 s  192.0.2.1:2200  1         1700000000  -     this node
bee     suspect  1 min 1 s  192.0.2.1:2200  -         1700000000  25 %  drained until flip undrain, recently started: accepts no items for 7 s, suspect for 250 ms: 1 of 2 down votes (a)
c       unknown  1 min 1 s  192.0.2.1:2200  -         -           -     arbiter

23 open connections are still served by c for up to 9 min 58 s

SYSTEM  ITEM       ISOLATED  HOLDER  STATE      SINCE    NOTES
ip      192.0.2.7  drop      a       active     2 d 1 h  unhealthy: tcp 127.0.0.1:80: cannot connect to 127.0.0.1:80: Connection refused, announced, confirmed by bee, 23 older connections at c, 1 command running, lease for 3 s
ip      192.0.2.7  drop      bee     releasing  5 ms     not placed here
ip      192.0.2.7  drop      c       failing    7 ms     unhealthy
ip      fd00::8    keep      bee     silent     -        probably lost: the last holder bee does not answer
ip      fd00::8    keep      a       failed     -        2 times: no such device; retrying in 9 s; to retry now, run flip retry fd00::8
nfs     export     drop      bee     unclean    -        verify that the item is released, then run flip confirm-released export

hint: datagrams from 192.0.2.9 do not open

catalog: config file version 3 (00c0ffee00c0ffee), 1 edit, 2 not yet saved on all servers
";
        assert_eq!(render(&status, Duration::ZERO, false, true), expected);
        let other = AnnouncementStatus {
            other: Some("02:00:00:00:00:07".to_owned()),
            seen_by: Some("bee".to_owned()),
            ..AnnouncementStatus::default()
        };
        assert_eq!(
            describe_announcement(&other),
            "announced, but bee resolves the address to 02:00:00:00:00:07"
        );
        assert_eq!(describe_announcement(&AnnouncementStatus::default()), "announced");
        assert_eq!(describe_commands(2, ItemState::Releasing), "waiting for 2 commands to exit");
        let coloured = render(&status, Duration::ZERO, true, false);
        assert!(!coloured.contains("GENERATION") && !coloured.contains("00c0ffee"), "{coloured}");
        assert!(coloured.contains("\x1b[33msuspect\x1b[0m"), "{coloured}");
    }

    #[test]
    fn on_a_link_without_arp_nothing_counts_as_announced() {
        let quiet = AnnouncementStatus { no_arp_on: Some("wg0".to_owned()), ..AnnouncementStatus::default() };
        assert!(describe_announcement(&quiet).starts_with("not announced: wg0 does not use ARP"));
    }
}
