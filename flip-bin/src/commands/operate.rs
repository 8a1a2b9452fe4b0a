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
use crate::client::{Client, Error, LIMIT, encoded, parse};
use crate::commands::pending::Pending;
use crate::commands::status::still_serves;
use crate::shared::api::Done;
use crate::shared::left::Left;
use crate::shared::outcome::{Failure, Outcome};

/// How long a reload may take: longer than the daemon gives its plugins to stop and to start.
const RELOAD: Duration = Duration::from_secs(90);
/// Commands that take longer than this show their progress.
pub const PATIENCE: Duration = Duration::from_secs(1);
/// How long the daemon may take to send its first status.
const FIRST: Duration = Duration::from_millis(500);

/// Moves all items off a server, and answers whether it may stop then.
pub fn drain(args: DrainArgs) -> Outcome {
    let client = Client::of(&args.server.daemon)?;
    let status: Status = client.get("/v1/status")?;
    let server = args.server.server.unwrap_or(status.node);
    let was_drained = status.members.iter().any(|member| member.id == server && member.drained);
    let drain = format!("/v1/drain/{}", encoded(&server));
    if args.no_wait {
        return wish(&client, Method::POST, &drain, None);
    }
    // Nothing moves for a server that may not stop anyway.
    if let Some(why) = against_stop(&client, &server)? {
        writeln!(io::stderr(), "{why}")?;
        return Ok(ExitCode::FAILURE);
    }
    wish(&client, Method::POST, &drain, None)?;
    // The stream of statuses uses up the first client.
    let asks = Client::of(&args.server.daemon)?;
    let why = match wait_empty(client, &asks, &server)? {
        Emptied::Yes => {
            let limit = args.wait.map(|length| Duration::from_millis(length.millis()));
            wait_finished(Client::of(&args.server.daemon)?, &asks, &server, limit)?;
            return Ok(ExitCode::SUCCESS);
        }
        // The operator has to look there first, and another server can take the items then.
        Emptied::Unclean(why) => why,
        Emptied::No(why) if was_drained => why,
        Emptied::No(why) => {
            let _: Done =
                asks.send(Method::POST, &format!("/v1/undrain/{}", encoded(&server)), None, LIMIT)?;
            format!("{why}. So {server} is no longer drained, and gets items again")
        }
    };
    writeln!(io::stderr(), "{why}")?;
    Ok(ExitCode::FAILURE)
}

/// Returns why a server should not stop now; none if no item would be missing then.
fn against_stop(client: &Client, server: &str) -> Result<Option<String>, Error> {
    let question = json!({ "what_if": [WhatIf::Stop(server.to_owned())] });
    match client.send::<Plan>(Method::POST, "/v1/plan", Some(&question), LIMIT) {
        Ok(plan) => Ok(plan.against.into_iter().next()),
        // The daemon is of an older release, which does not know the question.
        Err(Error::Refused(detail)) if detail.code == "invalid" => Ok(None),
        Err(error) => Err(error),
    }
}

/// Waits until open connections have ended that a server still serves, and resets those that are
/// left after `limit`. Without a limit, only says how many they are.
fn wait_finished(
    statuses: Client,
    asks: &Client,
    server: &str,
    limit: Option<Duration>,
) -> Result<(), Failure> {
    /// How long a reset may take.
    const RESET: Duration = Duration::from_secs(10);
    let began = Instant::now();
    let mut end = began + limit.unwrap_or_default();
    let mut reset = false;
    let inbox = statuses.statuses()?;
    let mut left: Option<String> = None;
    let mut known = false;
    loop {
        match inbox.recv_timeout(end.saturating_duration_since(Instant::now()).max(FIRST)) {
            Ok(event) => {
                let now = still_serves(&parse(&event.data)?, server, Duration::ZERO);
                if let Some(text) = now.as_ref().filter(|text| Some(*text) != left.as_ref()) {
                    writeln!(io::stderr(), "{text}")?;
                }
                (left, known) = (now, true);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                return Err(Error::NoDaemon(anyhow!("the daemon ended before all connections had")).into());
            }
        }
        if known && (left.is_none() || limit.is_none()) {
            return Ok(());
        }
        if Instant::now() < end {
            continue;
        }
        if reset {
            writeln!(io::stderr(), "{server} did not reset its open connections in {RESET:?}")?;
            return Ok(());
        }
        let path = format!("/v1/drain/{}?reset=true", encoded(server));
        let _: Done = asks.send(Method::POST, &path, None, LIMIT)?;
        (reset, end) = (true, Instant::now() + RESET);
    }
}

/// Whether a drained server may stop. If not, with the reason.
enum Emptied {
    Yes,
    No(String),
    /// Some items may still be there, although they should not.
    Unclean(String),
}

/// Waits until a server holds nothing that another server may hold.
fn wait_empty(client: Client, asks: &Client, server: &str) -> Result<Emptied, Failure> {
    let began = Instant::now();
    let inbox = client.statuses()?;
    let mut left = None;
    let mut told = None;
    let mut pending = Pending::new();
    loop {
        match inbox.recv_timeout(PATIENCE) {
            Ok(event) => left = Some(Left::of(&parse(&event.data)?, server)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                let why = anyhow!("the daemon ended before {server} was empty");
                return Err(Error::NoDaemon(why).into());
            }
        }
        match &left {
            Some(Left { moving, unclean, .. }) if moving.is_empty() && !unclean.is_empty() => {
                return Ok(Emptied::Unclean(format!(
                    "{server} may still have these items, because their down hooks did not end: {}. Make sure \
                     that it does not, then run `flip confirm-released` for each",
                    unclean.join(", ")
                )));
            }
            Some(Left { moving, staying, .. }) if moving.is_empty() => {
                // Other servers may have been drained or stopped at the same time.
                if let Some(why) = against_stop(asks, server)? {
                    return Ok(Emptied::No(why));
                }
                if !staying.is_empty() {
                    return Ok(Emptied::No(format!("{server} still has {}", staying.join(", "))));
                }
                if told.is_some() {
                    writeln!(io::stderr(), "{server} is empty after {:.1?}", began.elapsed())?;
                }
                return Ok(Emptied::Yes);
            }
            Some(Left { moving, .. }) => {
                if began.elapsed() >= PATIENCE && told != Some(moving.len()) {
                    told = Some(moving.len());
                    writeln!(io::stderr(), "items that still have to move off {server}: {}", moving.len())?;
                }
                pending.tell(asks, moving)?;
            }
            None => {}
        }
    }
}

pub fn undrain(args: ServerArgs) -> Outcome {
    let client = Client::of(&args.daemon)?;
    let server = name(&client, args.server)?;
    wish(&client, Method::POST, &format!("/v1/undrain/{}", encoded(&server)), None)
}

pub fn confirm_released(args: ItemArgs) -> Outcome {
    item(args, "confirm-released")
}

pub fn retry(args: ItemArgs) -> Outcome {
    item(args, "retry")
}

fn item(args: ItemArgs, what: &str) -> Outcome {
    let client = Client::of(&args.daemon)?;
    wish(&client, Method::POST, &format!("/v1/{what}/{}", encoded(&args.item)), None)
}

pub fn reload(args: &ReloadArgs) -> Outcome {
    let path = args.force.path("/v1/reload");
    let method = if args.dry_run { Method::GET } else { Method::POST };
    let Done { done } = Client::of(&args.daemon)?.send(method, &path, None, RELOAD)?;
    writeln!(io::stdout(), "{done}")?;
    Ok(ExitCode::SUCCESS)
}

pub fn announce(args: AnnounceArgs) -> Outcome {
    let path = match &args.item {
        Some(item) => format!("/v1/announce/{}", encoded(item)),
        None => "/v1/announce".to_owned(),
    };
    wish(&Client::of(&args.daemon)?, Method::POST, &path, None)
}

/// Returns the named server, or the one whose daemon answers.
fn name(client: &Client, given: Option<String>) -> Result<String, Error> {
    match given {
        Some(server) => Ok(server),
        None => client.get::<Status>("/v1/status").map(|status| status.node),
    }
}

/// Sends a command to the daemon and prints the result.
pub fn wish(client: &Client, method: Method, path: &str, body: Option<&Value>) -> Outcome {
    let Done { done } = client.send(method, path, body, LIMIT)?;
    writeln!(io::stdout(), "{done}")?;
    Ok(ExitCode::SUCCESS)
}
