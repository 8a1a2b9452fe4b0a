//! `flip move`: changes an item's home.
//!
//! It posts an edit of the running config to the daemon, and then watches the daemon's status until
//! the item has arrived. The exit code is `EXIT_PENDING` if the new home is set, but the item
//! cannot move there now, or a majority of the voters has not saved the edit in time
//! (`UNACKNOWLEDGED`).

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use flip_core::catalog::{Edit, HOME};
use flip_core::event::ItemState;
use flip_core::hint::shell_operand;
use flip_core::status::Status;
use flip_core::why::ItemExplanation;

use crate::cli::MoveArgs;
use crate::client::{ApiClient, ClientError, EXIT_PENDING, next_status, parse_response};
use crate::commands::edit::{report_refusal, send_edits};
use crate::commands::inspect::explain_item;
use crate::commands::pending::{PROGRESS_DELAY, WaitProgress};
use crate::shared::api::UNACKNOWLEDGED;
use crate::shared::explain::describe_candidate;
use crate::shared::outcome::{Failure, Outcome};
use crate::shared::printable;
use crate::shared::status_queries::is_holding;

/// How long the item may be placed elsewhere before the command reports that.
const PLACEMENT_SETTLE_DELAY: Duration = Duration::from_secs(3);

/// Runs `flip move`. The word `home` in place of a server sends the item back to its current home.
pub fn run(args: &MoveArgs) -> Outcome {
    let client = ApiClient::from_args(&args.edit.daemon)?;
    let why = match explain_item(&client, &args.item) {
        Ok(why) => why,
        Err(error) => return report_refusal(&args.edit, error),
    };
    let ItemExplanation { system, item, .. } = &why;
    let to = args.server.clone();
    let edit = Edit::MoveItem { system: system.clone(), item: item.clone(), to };

    let code = match send_edits(&client, &args.edit, &[edit]) {
        Ok(()) => ExitCode::SUCCESS,
        // The new home is in effect, so the command can still wait for the item.
        Err(ClientError::Refused(detail)) if detail.code == UNACKNOWLEDGED => {
            report_refusal(&args.edit, ClientError::Refused(detail))?
        }
        Err(error) => return report_refusal(&args.edit, error),
    };

    if args.server == HOME
        && let Some(text) = already_home_message(&why)
    {
        writeln!(io::stderr(), "{text}")?;
    }

    if args.no_wait {
        return Ok(code);
    }

    let to = if args.server == HOME { home_of(&client, system, item)? } else { args.server.clone() };
    let has_arrived = wait_for_move(&client, system, item, &to)?;
    Ok(if has_arrived { code } else { ExitCode::from(EXIT_PENDING) })
}

/// Returns a hint on how to move an item that is already on its home server; none if it is
/// elsewhere.
fn already_home_message(why: &ItemExplanation) -> Option<String> {
    let home = &why.home.as_ref()?.server;
    let is_at_home = !why.holders.is_empty() && why.holders.iter().all(|holder| holder.server == *home);
    if !is_at_home {
        return None;
    }

    let other = why.servers.iter().find(|other| other.eligible && other.server != *home);
    let other = other.map_or("SERVER", |other| &other.server);
    let item = &why.item;
    let operand = shell_operand(item);
    Some(format!("{item} is already on its home, {home}. To move it, run: flip move {operand} {other}"))
}

/// Returns the id of the server that is an item's home.
fn home_of(client: &ApiClient, system: &str, item: &str) -> Result<String, ClientError> {
    let why = explain_item(client, &format!("{system}/{item}"))?;
    Ok(why.home.map(|home| home.server).unwrap_or_default())
}

/// The progress of an item on its way to a server.
#[derive(Clone, Debug, PartialEq, Eq)]
enum MoveProgress {
    Arrived,
    /// It is placed on the target. These servers still hold it.
    InProgress {
        held_by: Vec<String>,
    },
    /// It is placed on these servers instead.
    PlacedElsewhere(Vec<String>),
    /// A server is suspect, and placement waits until the voters declare it down or it answers.
    AwaitingVerdict,
    Removed,
}

impl MoveProgress {
    fn of(status: &Status, system: &str, item: &str, to: &str) -> Self {
        let Some(item) = status.items.iter().find(|found| found.system == system && found.item == item)
        else {
            return Self::Removed;
        };

        let holders: Vec<_> = item.holders.iter().filter(|holder| is_holding(holder.state)).collect();
        if let [one] = holders[..]
            && one.server == to
            && one.state == ItemState::Active
        {
            return Self::Arrived;
        }
        // `wanted` lists the servers on which placement puts the item.
        if item.wanted.iter().any(|wanted| wanted == to) {
            return Self::InProgress {
                held_by: holders.iter().map(|holder| holder.server.clone()).collect(),
            };
        }
        let is_vote_open = status.members.iter().any(|member| member.case.is_some());
        if is_vote_open {
            return Self::AwaitingVerdict;
        }
        Self::PlacedElsewhere(item.wanted.clone())
    }
}

/// Waits until an item is active on a server and nowhere else. Returns false if that server may not
/// have it now.
fn wait_for_move(client: &ApiClient, system: &str, item: &str, to: &str) -> Result<bool, Failure> {
    let started = Instant::now();
    let inbox = client.watch_status()?;
    let mut progress = None;
    let mut unchanged_since = started;
    let mut reported = None;
    let mut wait_reasons = WaitProgress::new();
    let if_closed = format!("lost contact with the daemon before {item} moved to {to}");

    loop {
        if let Some(json) = next_status(&inbox, PROGRESS_DELAY, &if_closed)? {
            let current = MoveProgress::of(&parse_response(&json)?, system, item, to);
            if progress.as_ref() != Some(&current) {
                progress = Some(current);
                unchanged_since = Instant::now();
            }
        }

        let is_slow = started.elapsed() >= PROGRESS_DELAY;
        match &progress {
            Some(MoveProgress::Arrived) => {
                if reported.is_some() {
                    writeln!(io::stderr(), "{item} is on {to} after {:.1?}", started.elapsed())?;
                }
                return Ok(true);
            }
            Some(MoveProgress::Removed) => {
                writeln!(io::stderr(), "{item} was removed during the move")?;
                return Ok(false);
            }
            Some(MoveProgress::PlacedElsewhere(wanted))
                if unchanged_since.elapsed() >= PLACEMENT_SETTLE_DELAY =>
            {
                report_placed_elsewhere(client, system, item, to, wanted)?;
                return Ok(false);
            }
            Some(current) if is_slow && reported.as_ref() != Some(current) => {
                let text = match current {
                    MoveProgress::InProgress { held_by } if held_by.iter().all(|holder| holder == to) => {
                        format!("is moving to {to}")
                    }
                    MoveProgress::InProgress { held_by } => {
                        format!("is moving from {} to {to}", held_by.join(", "))
                    }
                    MoveProgress::AwaitingVerdict => {
                        "is waiting for the vote on whether an unresponsive server is down".to_owned()
                    }
                    _ => continue,
                };
                writeln!(io::stderr(), "{item} {text}")?;
                reported = Some(current.clone());
            }
            Some(MoveProgress::InProgress { .. } | MoveProgress::AwaitingVerdict) => {
                wait_reasons.report(client, &[format!("{system}/{item}")])?
            }
            _ => {}
        }
    }
}

/// Tells why an item is assigned to the servers `wanted`, and not to its new home `to`.
fn report_placed_elsewhere(
    client: &ApiClient,
    system: &str,
    item: &str,
    to: &str,
    wanted: &[String],
) -> Result<(), Failure> {
    let place = if wanted.is_empty() { "no server".to_owned() } else { wanted.join(", ") };
    writeln!(
        io::stderr(),
        "{to} is now the home of {item}, but cannot acquire it yet; the item is \
         currently assigned to {place} (see flip why {})",
        shell_operand(item)
    )?;

    let why = explain_item(client, &format!("{system}/{item}"))?;
    if let Some(target) = why.servers.iter().find(|candidate| candidate.server == to && !candidate.eligible) {
        writeln!(io::stderr(), "{}", printable(&describe_candidate(target)))?;
    }
    Ok(())
}
