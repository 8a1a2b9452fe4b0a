//! `flip drain` and `flip undrain`. The exit code of `flip drain` promises that the server can be
//! stopped, so it takes these steps:
//!
//! 1. Ask the daemon whether any item would be without a holder if the server stopped.
//! 2. Mark the server as drained, so that its items move away.
//! 3. Wait until the items are active elsewhere. If they cannot move, undo step 2.
//! 4. With `--wait`, wait for the TCP connections that the server still serves for moved addresses,
//!    and reset those that remain.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use flip_core::hint::shell_operand;
use flip_core::plan::{Plan, WhatIf};
use flip_core::status::{ItemStatus, Status};
use hyper::Method;
use serde_json::json;

use crate::cli::{DrainArgs, ServerArgs};
use crate::client::{ApiClient, ClientError, EXIT_REFUSED, REQUEST_TIMEOUT, next_status, parse_response};
use crate::commands::output::{exit_with, print_line};
use crate::commands::pending::{PROGRESS_DELAY, WaitProgress};
use crate::commands::status::table::describe_draining;
use crate::shared::api::StopsResponse;
use crate::shared::outcome::{Failure, Outcome};
use crate::shared::status_queries::{RemainingItems, active_servers, is_holding};
use crate::shared::{percent_encode, printable};

/// How long the daemon may take to send its first status.
const FIRST_STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// Moves all items off a server, and reports by the exit code whether it may stop.
pub fn drain(args: DrainArgs) -> Outcome {
    let client = ApiClient::from_args(&args.server.daemon)?;
    let status: Status = client.get("/v1/status")?;
    let server = args.server.server.unwrap_or_else(|| status.node.clone());
    let was_drained = status.members.iter().any(|member| member.id == server && member.drained);
    let drain_path = format!("/v1/drain/{}", percent_encode(&server));
    if args.no_wait {
        return print_line(&client.post(&drain_path)?);
    }

    // Check first, so that nothing moves if the server could not be stopped afterwards.
    if let Some(why) = objection_to_stop(&client, &server)? {
        return exit_with(EXIT_REFUSED, &why);
    }

    print_line(&client.post(&drain_path)?)?;
    if server == status.node {
        for item in status.items.iter().filter(|item| item.commands > 0) {
            print_line(&format!(
                "{} has a running command, which is stopped when the item moves",
                item.item
            ))?;
        }
    }

    let why = match wait_until_empty(&client, &server, &status)? {
        DrainOutcome::Empty => {
            for line in describe_stops(&client, &server, &status) {
                print_line(&printable(&line))?;
            }
            wait_connections_drained(&client, &server, args.wait)?;
            return Ok(ExitCode::SUCCESS);
        }
        // Keep the drain: once the operator has checked the server, another one can take the items.
        DrainOutcome::Unclean(why) => why,
        // Undo only a drain that this command has made.
        DrainOutcome::Blocked(why) if was_drained => why,
        DrainOutcome::Blocked(why) => {
            client.post(&format!("/v1/undrain/{}", percent_encode(&server)))?;
            format!("{why}. The drain was cancelled: {server} is no longer drained")
        }
    };
    exit_with(EXIT_REFUSED, &why)
}

pub fn undrain(args: ServerArgs) -> Outcome {
    let client = ApiClient::from_args(&args.daemon)?;
    let server = match args.server {
        Some(server) => server,
        None => client.get::<Status>("/v1/status")?.node,
    };
    print_line(&client.post(&format!("/v1/undrain/{}", percent_encode(&server)))?)
}

/// Returns why a server should not stop now; none if no item would be missing then.
fn objection_to_stop(client: &ApiClient, server: &str) -> Result<Option<String>, ClientError> {
    let request = json!({ "what_if": [WhatIf::Stop(server.to_owned())] });
    let plan: Plan = client.send(Method::POST, "/v1/plan", Some(&request), REQUEST_TIMEOUT)?;
    Ok(plan.against.into_iter().next())
}

/// Returns how long the services that a server had in the status `before` took to stop. Each
/// failover waits for the whole `stop_timeout`, and a drain is the safe way to learn which one
/// fits.
fn describe_stops(client: &ApiClient, server: &str, before: &Status) -> Vec<String> {
    let leased = before.items.iter().filter(|item| item.isolated == "drop" && is_held_by(item, server));
    let names: Vec<_> = leased.map(|item| format!("{}/{}", item.system, item.item)).collect();
    if names.is_empty() {
        return Vec::new();
    }

    // Without an answer, the drain has succeeded anyway.
    let StopsResponse { mut stops } =
        client.get(&format!("/v1/stops/{}", percent_encode(server))).unwrap_or_default();
    names.iter().filter_map(|name| stops.remove(name)).collect()
}

/// Whether a drained server may stop. If not, with the reason.
enum DrainOutcome {
    Empty,
    Blocked(String),
    /// Down hooks did not finish, so some items may still be active on the server.
    Unclean(String),
}

/// Waits until `server` holds nothing that another server may hold, and the items that it had in
/// the status `before` are active elsewhere.
fn wait_until_empty(client: &ApiClient, server: &str, before: &Status) -> Result<DrainOutcome, Failure> {
    let started = Instant::now();
    let inbox = client.watch_status()?;

    let held_before = before.items.iter().filter(|item| is_held_by(item, server));
    let held_before: BTreeSet<_> = held_before.map(|item| (&item.system, &item.item)).collect();

    let mut remaining = None;
    let mut reported_count = None;
    let mut wait_reasons = WaitProgress::new();
    let if_closed = format!("lost contact with the daemon before {server} was drained");
    loop {
        if let Some(json) = next_status(&inbox, PROGRESS_DELAY, &if_closed)? {
            let status: Status = parse_response(&json)?;
            let left = remaining.insert(RemainingItems::of(&status, server));
            for item in status.items.iter().filter(|item| held_before.contains(&(&item.system, &item.item))) {
                if !is_between_servers(item, server) {
                    continue;
                }
                if !is_placed_on_other_server(item, server) {
                    let name = &item.item;
                    let operand = shell_operand(name);
                    return Ok(DrainOutcome::Blocked(format!(
                        "{name} did not start on another server: see `flip why {operand}`"
                    )));
                }
                left.moving.push(format!("{}/{}", item.system, item.item));
            }
        }

        let Some(RemainingItems { moving, staying, unclean }) = &remaining else { continue };
        if !moving.is_empty() {
            if started.elapsed() >= PROGRESS_DELAY && reported_count != Some(moving.len()) {
                reported_count = Some(moving.len());
                writeln!(io::stderr(), "items remaining on {server}: {}", moving.len())?;
            }
            wait_reasons.report(client, moving)?;
            continue;
        }

        if !unclean.is_empty() {
            return Ok(DrainOutcome::Unclean(format!(
                "{server} may still hold these items, because their down hooks did not finish: {}. \
                 Verify that the items are released, then run `flip confirm-released` for each",
                unclean.join(", ")
            )));
        }

        // Other servers may have been drained or stopped at the same time.
        if let Some(why) = objection_to_stop(client, server)? {
            return Ok(DrainOutcome::Blocked(why));
        }
        if !staying.is_empty() {
            return Ok(DrainOutcome::Blocked(format!("{server} still has {}", staying.join(", "))));
        }

        if reported_count.is_some() {
            writeln!(io::stderr(), "{server} is empty after {:.1?}", started.elapsed())?;
        }
        return Ok(DrainOutcome::Empty);
    }
}

fn is_held_by(item: &ItemStatus, server: &str) -> bool {
    item.holders.iter().any(|holder| holder.server == server && is_holding(holder.state))
}

/// Returns whether an item has left `server`, and is not active anywhere yet. That excludes an item
/// that was removed from the config (`retired`), or whose release has failed (`unclean_on`).
fn is_between_servers(item: &ItemStatus, server: &str) -> bool {
    let has_holder = is_held_by(item, server) || !active_servers(&item.holders).is_empty();
    !has_holder && !item.retired && item.unclean_on.is_none()
}

fn is_placed_on_other_server(item: &ItemStatus, server: &str) -> bool {
    item.wanted.iter().any(|wanted| wanted != server)
}

/// Waits for a server's connections to drain, and resets those that remain after `limit`. Without a
/// limit, only prints their number.
fn wait_connections_drained(
    client: &ApiClient,
    server: &str,
    limit: Option<Duration>,
) -> Result<(), Failure> {
    /// How long a reset may take.
    const RESET_TIMEOUT: Duration = Duration::from_secs(10);

    let started = Instant::now();
    let mut deadline = started + limit.unwrap_or_default();
    let mut reset_sent = false;
    let inbox = client.watch_status()?;
    let mut printed: Option<String> = None;
    let if_closed = "lost contact with the daemon while connections were still draining";
    loop {
        let wait = deadline.saturating_duration_since(Instant::now()).max(FIRST_STATUS_TIMEOUT);
        if let Some(json) = next_status(&inbox, wait, if_closed)? {
            let current = describe_draining(&parse_response(&json)?, server, Duration::ZERO);
            let Some(text) = current else { return Ok(()) };
            if printed.as_ref() != Some(&text) {
                writeln!(io::stderr(), "{text}")?;
            }
            if limit.is_none() {
                return Ok(());
            }
            printed = Some(text);
        }

        // Without a limit, nobody has asked for a reset, however late the first status comes.
        if limit.is_none() || Instant::now() < deadline {
            continue;
        }
        if reset_sent {
            writeln!(io::stderr(), "{server} did not reset its open connections within {RESET_TIMEOUT:?}")?;
            return Ok(());
        }
        client.post(&format!("/v1/drain/{}?reset=true", percent_encode(server)))?;
        reset_sent = true;
        deadline = Instant::now() + RESET_TIMEOUT;
    }
}
