//! Commands for operators: `flip drain`, `flip undrain`, `flip confirm-released`, `flip retry`,
//! `flip reload`, `flip announce`.

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use flip_core::plan::{Plan, WhatIf};
use flip_core::status::Status;
use hyper::Method;
use serde_json::{Value, json};

use crate::cli::{AnnounceArgs, DrainArgs, ItemArgs, ReloadArgs, ServerArgs};
use crate::client::{ApiClient, ClientError, REQUEST_TIMEOUT, parse_response, percent_encode};
use crate::commands::pending::WaitProgress;
use crate::commands::status::describe_draining;
use crate::shared::api::CommandResponse;
use crate::shared::outcome::{Failure, Outcome};
use crate::shared::remaining::RemainingItems;

/// How long a reload may take: longer than the daemon gives its plugins to stop and to start.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(90);
/// Commands that take longer than this show their progress.
pub const PROGRESS_DELAY: Duration = Duration::from_secs(1);
/// How long the daemon may take to send its first status.
const FIRST_STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// Moves all items off a server, and answers whether it may stop then.
pub fn drain(args: DrainArgs) -> Outcome {
    let client = ApiClient::from_args(&args.server.daemon)?;
    let status: Status = client.get("/v1/status")?;
    let server = args.server.server.unwrap_or(status.node);
    let was_drained = status.members.iter().any(|member| member.id == server && member.drained);
    let drain = format!("/v1/drain/{}", percent_encode(&server));
    if args.no_wait {
        return send_command(&client, Method::POST, &drain, None);
    }
    // Nothing moves for a server that may not stop anyway.
    if let Some(why) = stop_blocker(&client, &server)? {
        writeln!(io::stderr(), "{why}")?;
        return Ok(ExitCode::FAILURE);
    }
    send_command(&client, Method::POST, &drain, None)?;
    // The stream of statuses uses up the first client.
    let asks = ApiClient::from_args(&args.server.daemon)?;
    let why = match wait_empty(client, &asks, &server)? {
        DrainOutcome::Empty => {
            let limit = args.wait.map(|length| Duration::from_millis(length.millis()));
            wait_connections_drained(ApiClient::from_args(&args.server.daemon)?, &asks, &server, limit)?;
            return Ok(ExitCode::SUCCESS);
        }
        // The operator has to look there first, and another server can take the items then.
        DrainOutcome::Unclean(why) => why,
        DrainOutcome::Blocked(why) if was_drained => why,
        DrainOutcome::Blocked(why) => {
            let _: CommandResponse = asks.send(
                Method::POST,
                &format!("/v1/undrain/{}", percent_encode(&server)),
                None,
                REQUEST_TIMEOUT,
            )?;
            format!("{why}. So {server} is no longer drained, and gets items again")
        }
    };
    writeln!(io::stderr(), "{why}")?;
    Ok(ExitCode::FAILURE)
}

/// Returns why a server should not stop now; none if no item would be missing then.
fn stop_blocker(client: &ApiClient, server: &str) -> Result<Option<String>, ClientError> {
    let question = json!({ "what_if": [WhatIf::Stop(server.to_owned())] });
    match client.send::<Plan>(Method::POST, "/v1/plan", Some(&question), REQUEST_TIMEOUT) {
        Ok(plan) => Ok(plan.against.into_iter().next()),
        // The daemon is of an older release, which does not know the question.
        Err(ClientError::Refused(detail)) if detail.code == "invalid" => Ok(None),
        Err(error) => Err(error),
    }
}

/// Waits until open connections have ended that a server still serves, and resets those that are
/// left after `limit`. Without a limit, only says how many they are.
fn wait_connections_drained(
    statuses: ApiClient,
    asks: &ApiClient,
    server: &str,
    limit: Option<Duration>,
) -> Result<(), Failure> {
    /// How long a reset may take.
    const RESET_TIMEOUT: Duration = Duration::from_secs(10);
    let began = Instant::now();
    let mut end = began + limit.unwrap_or_default();
    let mut reset = false;
    let inbox = statuses.watch_status()?;
    let mut left: Option<String> = None;
    let mut known = false;
    loop {
        match inbox.recv_timeout(end.saturating_duration_since(Instant::now()).max(FIRST_STATUS_TIMEOUT)) {
            Ok(event) => {
                let now = describe_draining(&parse_response(&event.data)?, server, Duration::ZERO);
                if let Some(text) = now.as_ref().filter(|text| Some(*text) != left.as_ref()) {
                    writeln!(io::stderr(), "{text}")?;
                }
                (left, known) = (now, true);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                return Err(
                    ClientError::NoDaemon(anyhow!("the daemon ended before all connections had")).into()
                );
            }
        }
        if known && (left.is_none() || limit.is_none()) {
            return Ok(());
        }
        if Instant::now() < end {
            continue;
        }
        if reset {
            writeln!(io::stderr(), "{server} did not reset its open connections in {RESET_TIMEOUT:?}")?;
            return Ok(());
        }
        let path = format!("/v1/drain/{}?reset=true", percent_encode(server));
        let _: CommandResponse = asks.send(Method::POST, &path, None, REQUEST_TIMEOUT)?;
        (reset, end) = (true, Instant::now() + RESET_TIMEOUT);
    }
}

/// Whether a drained server may stop. If not, with the reason.
enum DrainOutcome {
    Empty,
    Blocked(String),
    /// Some items may still be there, although they should not.
    Unclean(String),
}

/// Waits until a server holds nothing that another server may hold.
fn wait_empty(client: ApiClient, asks: &ApiClient, server: &str) -> Result<DrainOutcome, Failure> {
    let began = Instant::now();
    let inbox = client.watch_status()?;
    let mut left = None;
    let mut told = None;
    let mut pending = WaitProgress::new();
    loop {
        match inbox.recv_timeout(PROGRESS_DELAY) {
            Ok(event) => left = Some(RemainingItems::of(&parse_response(&event.data)?, server)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                let why = anyhow!("the daemon ended before {server} was empty");
                return Err(ClientError::NoDaemon(why).into());
            }
        }
        match &left {
            Some(RemainingItems { moving, unclean, .. }) if moving.is_empty() && !unclean.is_empty() => {
                return Ok(DrainOutcome::Unclean(format!(
                    "{server} may still have these items, because their down hooks did not end: {}. Make sure \
                     that it does not, then run `flip confirm-released` for each",
                    unclean.join(", ")
                )));
            }
            Some(RemainingItems { moving, staying, .. }) if moving.is_empty() => {
                // Other servers may have been drained or stopped at the same time.
                if let Some(why) = stop_blocker(asks, server)? {
                    return Ok(DrainOutcome::Blocked(why));
                }
                if !staying.is_empty() {
                    return Ok(DrainOutcome::Blocked(format!("{server} still has {}", staying.join(", "))));
                }
                if told.is_some() {
                    writeln!(io::stderr(), "{server} is empty after {:.1?}", began.elapsed())?;
                }
                return Ok(DrainOutcome::Empty);
            }
            Some(RemainingItems { moving, .. }) => {
                if began.elapsed() >= PROGRESS_DELAY && told != Some(moving.len()) {
                    told = Some(moving.len());
                    writeln!(io::stderr(), "items that still have to move off {server}: {}", moving.len())?;
                }
                pending.report(asks, moving)?;
            }
            None => {}
        }
    }
}

pub fn undrain(args: ServerArgs) -> Outcome {
    let client = ApiClient::from_args(&args.daemon)?;
    let server = server_or_local(&client, args.server)?;
    send_command(&client, Method::POST, &format!("/v1/undrain/{}", percent_encode(&server)), None)
}

pub fn confirm_released(args: ItemArgs) -> Outcome {
    send_item_command(args, "confirm-released")
}

pub fn retry(args: ItemArgs) -> Outcome {
    send_item_command(args, "retry")
}

fn send_item_command(args: ItemArgs, what: &str) -> Outcome {
    let client = ApiClient::from_args(&args.daemon)?;
    send_command(&client, Method::POST, &format!("/v1/{what}/{}", percent_encode(&args.item)), None)
}

pub fn reload(args: &ReloadArgs) -> Outcome {
    let path = args.force.append_query("/v1/reload");
    let method = if args.dry_run { Method::GET } else { Method::POST };
    let CommandResponse { done } =
        ApiClient::from_args(&args.daemon)?.send(method, &path, None, RELOAD_TIMEOUT)?;
    writeln!(io::stdout(), "{done}")?;
    Ok(ExitCode::SUCCESS)
}

pub fn announce(args: AnnounceArgs) -> Outcome {
    let path = match &args.item {
        Some(item) => format!("/v1/announce/{}", percent_encode(item)),
        None => "/v1/announce".to_owned(),
    };
    send_command(&ApiClient::from_args(&args.daemon)?, Method::POST, &path, None)
}

/// Returns the named server, or the one whose daemon answers.
fn server_or_local(client: &ApiClient, given: Option<String>) -> Result<String, ClientError> {
    match given {
        Some(server) => Ok(server),
        None => client.get::<Status>("/v1/status").map(|status| status.node),
    }
}

/// Sends a command to the daemon and prints the result.
pub fn send_command(client: &ApiClient, method: Method, path: &str, body: Option<&Value>) -> Outcome {
    let CommandResponse { done } = client.send(method, path, body, REQUEST_TIMEOUT)?;
    writeln!(io::stdout(), "{done}")?;
    Ok(ExitCode::SUCCESS)
}
