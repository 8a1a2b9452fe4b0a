//! `flip confirm-released`, `retry`, `reload` and `announce`, and the commands of `flip item` that
//! are no edits. Each sends one request to the daemon, and prints its answer.

use std::time::Duration;

use hyper::Method;
use serde_json::Value;

use crate::cli::{AnnounceArgs, ClientArgs, ItemArgs, ItemOperation, ReloadArgs};
use crate::client::ApiClient;
use crate::commands::output::print_line;
use crate::shared::api::CommandResponse;
use crate::shared::outcome::Outcome;
use crate::shared::percent_encode;

/// How long the dry run of a reload may take: longer than the daemon waits for it.
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(90);

pub fn item(command: ItemOperation) -> Outcome {
    let (action, args, resource) = match command {
        ItemOperation::Stop(args) => ("stop", args, None),
        ItemOperation::Start(args) => ("start", args, None),
        ItemOperation::Restart { target, resource } => ("restart", target, resource),
        ItemOperation::Pause(args) => ("pause", args, None),
        ItemOperation::Resume(args) => ("resume", args, None),
    };

    let query = resource.map(|name| format!("?resource={}", percent_encode(&name))).unwrap_or_default();
    let path = format!("/v1/{action}/{}{query}", percent_encode(&args.item));
    print_line(&ApiClient::from_args(&args.daemon)?.post_patiently(&path, None)?.done)
}

pub fn confirm_released(args: ItemArgs) -> Outcome {
    send_item_command(args, "confirm-released")
}

pub fn retry(args: ItemArgs) -> Outcome {
    send_item_command(args, "retry")
}

fn send_item_command(args: ItemArgs, action: &str) -> Outcome {
    let client = ApiClient::from_args(&args.daemon)?;
    print_line(&client.post(&format!("/v1/{action}/{}", percent_encode(&args.item)))?)
}

pub fn reload(args: &ReloadArgs) -> Outcome {
    let flags = [
        ("replace", args.replace),
        ("force", args.force.force),
        ("without_seeds", args.without_seeds),
        ("allow_unserved", args.allow_unserved),
    ];
    let query: Vec<_> =
        flags.iter().filter(|(_, is_set)| *is_set).map(|(name, _)| format!("{name}=true")).collect();
    let path =
        if query.is_empty() { "/v1/reload".to_owned() } else { format!("/v1/reload?{}", query.join("&")) };

    if args.dry_run {
        return send_command(&args.daemon, Method::GET, &path, None, DRY_RUN_TIMEOUT);
    }
    print_line(&ApiClient::from_args(&args.daemon)?.post_patiently(&path, None)?.done)
}

pub fn announce(args: AnnounceArgs) -> Outcome {
    let path = match &args.item {
        Some(item) => format!("/v1/announce/{}", percent_encode(item)),
        None => "/v1/announce".to_owned(),
    };
    print_line(&ApiClient::from_args(&args.daemon)?.post(&path)?)
}

/// Sends a command to the daemon and prints the result.
pub fn send_command(
    to: &ClientArgs,
    method: Method,
    path: &str,
    body: Option<Value>,
    limit: Duration,
) -> Outcome {
    let CommandResponse { done } = ApiClient::from_args(to)?.send(method, path, body.as_ref(), limit)?;
    print_line(&done)
}
