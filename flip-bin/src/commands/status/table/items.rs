//! The table of items in `flip status` and `flip items`.
//!
//! An item gets one row for each server that reports a state for it, and further rows for trouble,
//! such as a failed hook. `items_table` builds these rows, adds the problems that the servers
//! report, and then merges similar rows. The later steps recognize rows by the text of their cells.
//!
//! The status comes from one daemon, the answering node (`me`), which knows details only about
//! itself. `age` is the time since the status was fetched. In the status, `wanted` lists the
//! servers on which placement puts an item, and `outside` names a host that has the address without
//! flip, as in a trial.

use std::collections::BTreeMap;
use std::time::Duration;

use flip_core::config::ItemMode;
use flip_core::event::ItemState;
use flip_core::hint::shell_operand;
use flip_core::status::{AnnouncementStatus, CheckHealth, FailureStatus, HolderStatus, ItemStatus, Status};

use super::{format_remaining, item_style};
use crate::commands::output::pluralize;
use crate::commands::status::details::{ItemDetails, describe_failures};
use crate::commands::table::{DIM, GREEN, RED, TableCell, YELLOW, header_row, plain_row};
use crate::shared::durations::format_age;
use crate::shared::status_queries::active_servers;

/// The note on a server that gave an item up although its checks and its link are healthy.
const HOOKS_FAIL_NOTE: &str = "hooks are failing";

/// The cells about one item on one server.
struct ItemRow {
    holder: TableCell,
    state: TableCell,
    since_ms: Option<u64>,
    notes: TableCell,
}

/// The system, the server and the notes of rows that are shown as one.
type GroupKey = [String; 3];

/// Returns the table of all items. A server that cannot hold several items of a system for one
/// reason has one row for all of them.
pub fn items_table(status: &Status, details: &ItemDetails, age: Duration) -> Vec<Vec<TableCell>> {
    let is_healthy = status.healthy();
    let mut rows = Vec::new();
    let mut group_sizes: BTreeMap<GroupKey, usize> = BTreeMap::new();
    for item in &status.items {
        for mut row in item_rows(item, &status.node, age) {
            explain_failure(&mut row, item, status, is_healthy);
            show_mode(&mut row, item, details);
            let resources = resource_rows(&row, item, details);
            let group = group_key(&row, item).filter(|_| resources.is_empty());
            if let Some(group) = &group {
                *group_sizes.entry(group.clone()).or_default() += 1;
            }
            rows.push((item, row, group, resources));
        }
    }

    let mut table = vec![header_row(&["SYSTEM", "ITEM", "ISOLATED", "SERVER", "STATE", "SINCE", "NOTES"])];
    for (item, row, group, resources) in rows {
        let count = match group {
            Some(group) => group_sizes.remove(&group),
            None => Some(1),
        };
        let mut cells = match count {
            // The first row of this group has removed the count, and stands for this row too.
            None => continue,
            Some(1) => plain_row(&[&item.system, &display_name(item), &item.isolated]),
            Some(count) => plain_row(&[&item.system, &format!("{count} items"), "-"]),
        };

        let since = row.since_ms.map_or_else(|| "-".to_owned(), |ms| format_age(ms, age));
        cells.extend([row.holder, row.state, TableCell::plain(since), row.notes]);
        table.push(cells);
        table.extend(resources);
    }
    table
}

fn show_mode(row: &mut ItemRow, item: &ItemStatus, details: &ItemDetails) {
    let mode = details.mode(item);
    match (mode, row.state.text.as_str()) {
        (ItemMode::Stopped, "nowhere") => {
            row.holder = TableCell::plain("-");
            row.state = styled(details.modes.state_of_stopped(item), YELLOW);
            row.notes = TableCell::plain("");
        }
        (ItemMode::Paused, "active") => row.state = styled(mode.name(), YELLOW),
        _ => {}
    }
}

/// Returns the rows that go below that of a service on a server: all resources of a group that is
/// there, and otherwise those that have failed.
fn resource_rows(row: &ItemRow, item: &ItemStatus, details: &ItemDetails) -> Vec<Vec<TableCell>> {
    let is_row_of = |holder: &&HolderStatus| {
        holder.server == row.holder.text && [holder.state.name(), "paused"].contains(&row.state.text.as_str())
    };
    let Some(holder) = item.holders.iter().find(is_row_of) else { return Vec::new() };

    let resources = details.resources_of(&item.system, &item.item).filter(|it| it.server == holder.server);
    let shows_all = holder.state != ItemState::Failing && resources.clone().count() > 1;
    let is_watched = details.mode(item) != ItemMode::Paused && !details.modes.checks_paused;

    let mut rows = Vec::new();
    for resource in resources.filter(|it| shows_all || it.failures > 0 || it.state == "pending") {
        let state = match resource.state.as_str() {
            "running" if !is_watched => styled("unwatched", YELLOW),
            "running" => styled("running", GREEN),
            "failed" => styled("failed", RED),
            "stopped" => styled("stopped", DIM),
            other => styled(other, YELLOW),
        };

        let mut cells = plain_row(&["", &format!("  {}", resource.name), "", &holder.server]);
        cells.extend([
            state,
            TableCell::plain(""),
            TableCell::plain(describe_failures(resource).unwrap_or_default()),
        ]);
        rows.push(cells);
    }
    rows
}

/// Adds the problem that a server reports to its row. A server that only fails a role check, which
/// tests for a role such as that of a database primary, is shown as a standby instead of as
/// failing.
fn explain_failure(row: &mut ItemRow, item: &ItemStatus, status: &Status, is_cluster_healthy: bool) {
    let member = status.members.iter().find(|member| member.id == row.holder.text);
    let key = format!("{}/{}", item.system, item.item);
    let problem =
        member.and_then(|member| member.troubles.get(&key).or_else(|| member.troubles.get(&item.system)));

    let notes = &mut row.notes.text;
    if let Some(why) = problem {
        // The failed hooks of the answering node are explained in a separate row, so skip them
        // here.
        let hooks_fail_remotely = notes == HOOKS_FAIL_NOTE && row.holder.text != status.node;
        if notes == "unhealthy" || hooks_fail_remotely {
            notes.push_str(&format!(": {why}"));
        }
        return;
    }

    // The server reports no problem. It would for any failing check except a role check.
    if is_cluster_healthy && row.state.text == "failing" && notes.starts_with("unhealthy") {
        row.state = styled("standby", DIM);
        notes.replace_range(.."unhealthy".len(), "does not have the role");
    }
}

/// Returns the group of a row whose server cannot hold an item that another server has.
fn group_key(row: &ItemRow, item: &ItemStatus) -> Option<GroupKey> {
    let is_held = !active_servers(&item.holders).is_empty();
    let cannot_hold = matches!(row.state.text.as_str(), "failing" | "standby");
    (is_held && cannot_hold).then(|| [item.system.clone(), row.holder.text.clone(), row.notes.text.clone()])
}

/// Returns one row for each server that reports a state of the item, or a row that says that no
/// server does.
fn item_rows(item: &ItemStatus, me: &str, age: Duration) -> Vec<ItemRow> {
    if item.trial {
        return vec![ItemRow {
            holder: TableCell::plain(item.outside.as_deref().unwrap_or("-")),
            state: styled("trial", DIM),
            since_ms: None,
            notes: TableCell::plain(describe_trial(item)),
        }];
    }

    let mut rows = Vec::new();
    for holder in &item.holders {
        rows.push(ItemRow {
            holder: TableCell::plain(&holder.server),
            state: styled(holder.state.name(), item_style(holder.state)),
            since_ms: Some(holder.since_ms),
            notes: TableCell::plain(holder_notes(item, holder, me, age).join(", ")),
        });
    }
    for server in &item.silent_on {
        rows.push(ItemRow {
            holder: TableCell::plain(server),
            state: styled("silent", RED),
            since_ms: None,
            notes: TableCell::plain(format!("probably lost: the last holder {server} does not answer")),
        });
    }

    let is_active = !active_servers(&item.holders).is_empty();
    // On the holder's own host, the holder's row names the copy.
    let outside =
        item.outside.as_ref().filter(|host| !active_servers(&item.holders).contains(&host.as_str()));
    if let Some(outside) = outside {
        rows.push(ItemRow {
            holder: TableCell::plain(outside),
            state: styled("outside", if item.needs_holder() { YELLOW } else { GREEN }),
            since_ms: None,
            notes: TableCell::plain("set up outside of flip; not managed"),
        });
    } else if rows.is_empty() || (!is_active && item.wanted.is_empty()) {
        rows.push(ItemRow {
            holder: styled("-", RED),
            state: styled("nowhere", RED),
            since_ms: None,
            notes: TableCell::plain(describe_unheld(item)),
        });
    }

    rows.extend(local_trouble_rows(item, me, age));

    if let Some(server) = &item.unclean_on {
        // The `down` hook has not succeeded there, so the item may still be active.
        let name = shell_operand(&item.item);
        let note = format!("verify that the item is released, then run flip confirm-released {name}");
        // This row replaces the server's own, less detailed one.
        rows.retain(|row| row.holder.text != *server);
        rows.push(ItemRow {
            holder: styled(server, RED),
            state: styled("unclean", RED),
            since_ms: None,
            notes: styled(&note, RED),
        });
    }
    rows
}

/// Returns the rows on why the answering node cannot take the item now.
fn local_trouble_rows(item: &ItemStatus, me: &str, age: Duration) -> Vec<ItemRow> {
    let mut rows = Vec::new();
    if let Some(unusable) = &item.unusable
        && let Some(wait) = unusable.returns_in_ms
    {
        let note = format!("eligible again in {} ({})", format_remaining(wait, age), unusable.why);
        rows.push(ItemRow {
            holder: TableCell::plain(me),
            state: styled("returning", YELLOW),
            since_ms: Some(unusable.since_ms),
            notes: TableCell::plain(note),
        });
    }

    if let Some(failure) = &item.failure {
        let (state, colour) = if item.is_deferred(me) { ("waiting", YELLOW) } else { ("failed", RED) };
        rows.push(ItemRow {
            holder: TableCell::plain(me),
            state: styled(state, colour),
            since_ms: None,
            notes: styled(&describe_failure(item, failure, age), colour),
        });
    }
    rows
}

fn styled(text: &str, style: &'static str) -> TableCell {
    TableCell::new(text.to_owned(), Some(style))
}

/// Describes why no server holds an item.
fn describe_unheld(item: &ItemStatus) -> String {
    if !item.wanted.is_empty() {
        format!("assigned to {}; see flip why {}", item.wanted.join(", "), shell_operand(&item.item))
    } else if item.checks.iter().any(|check| check.health == CheckHealth::Unproven) {
        "health checks are pending".to_owned()
    } else if !item.unhealthy_on.is_empty() {
        "unhealthy on all live servers".to_owned()
    } else {
        "no live server is eligible".to_owned()
    }
}

/// Describes how the hooks of an item have failed on the answering node, and when they run again.
fn describe_failure(item: &ItemStatus, failure: &FailureStatus, age: Duration) -> String {
    let mut note = match failure.failures {
        0 => failure.error.clone(),
        1 => format!("once: {}", failure.error),
        times => format!("{times} times: {}", failure.error),
    };
    if let Some(retry) = failure.retry_ms {
        let wait = format_remaining(retry, age);
        let name = shell_operand(&item.item);
        note += &format!("; retrying in {wait}; to retry now, run flip retry {name}");
    }
    note
}

/// Returns who has an item of a trial, and where flip would have it.
pub fn describe_trial(item: &ItemStatus) -> String {
    let flip_holders = active_servers(&item.holders);
    let holder = item.outside.as_ref();
    let actual = holder.map_or_else(|| "no server holds it".to_owned(), |host| format!("{host} has it"));
    let with_flip = match (&item.outside, &flip_holders[..]) {
        (None, []) => "flip would also leave it unassigned".to_owned(),
        (Some(_), []) => "flip would not assign it".to_owned(),
        (Some(host), [flip]) if host == flip => "flip agrees".to_owned(),
        (_, flip) => format!("flip would assign it to {}", flip.join(" and ")),
    };
    format!("trial: {actual}, {with_flip}")
}

/// Returns the notes on one holder of an item. Details are only known of the answering node, `me`.
fn holder_notes(item: &ItemStatus, holder: &HolderStatus, me: &str, age: Duration) -> Vec<String> {
    let mut notes = Vec::new();
    let is_local = holder.server == me;
    let is_failing = holder.state == ItemState::Failing;

    if item.outside.as_ref() == Some(&holder.server) {
        notes.push("not announced: also set up outside of flip".to_owned());
    } else if !item.wanted.contains(&holder.server) && !is_failing {
        notes.push("not placed here".to_owned());
    }

    if item.unhealthy_on.contains(&holder.server) {
        notes.push(match item.local_problem() {
            Some(why) if is_local => format!("unhealthy: {why}"),
            _ => "unhealthy".to_owned(),
        });
    } else if is_failing {
        notes.push(HOOKS_FAIL_NOTE.to_owned());
    }

    if is_local {
        for check in item.checks.iter().filter(|check| check.unanswered) {
            let why = check.error.as_deref().unwrap_or("no answer");
            notes.push(format!("no check result, {}: {why}", check.check));
        }
        if let Some(announced) = &item.announced {
            notes.push(describe_announcement(announced));
        }
    }

    if holder.state == ItemState::Active {
        // `older` lists former holders that still serve their open connections.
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
    use super::*;

    #[test]
    fn notes_describe_announcements_and_commands() {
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
    }

    #[test]
    fn on_a_link_without_arp_nothing_counts_as_announced() {
        let quiet = AnnouncementStatus { no_arp_on: Some("wg0".to_owned()), ..AnnouncementStatus::default() };
        assert!(describe_announcement(&quiet).starts_with("not announced: wg0 does not use ARP"));
    }
}
