//! `flip evict`: keeps items away from a server, whatever its state, and reports the effect.
//!
//! No command can declare a server down: only a quorum that gets no answer from it can, and no flag
//! changes that. The safe thing to do is to give the server no items, now and when it returns.

use std::io::{self, Write};
use std::process::ExitCode;

use anyhow::anyhow;
use flip_core::status::{MemberState, Status};
use hyper::Method;

use crate::cli::EvictArgs;
use crate::client::{ApiClient, EXIT_PENDING, REQUEST_TIMEOUT, percent_encode};
use crate::shared::api::CommandResponse;
use crate::shared::outcome::{Failure, Outcome};

pub fn run(args: &EvictArgs) -> Outcome {
    let client = ApiClient::from_args(&args.daemon)?;
    // The daemon refuses this if there is no such server.
    let path = format!("/v1/drain/{}", percent_encode(&args.server));
    let CommandResponse { done } = client.send(Method::POST, &path, None, REQUEST_TIMEOUT)?;
    writeln!(io::stdout(), "{done}")?;
    let status: Status = client.get("/v1/status")?;
    let text = describe_eviction(&status, &args.server)
        .map_err(|why| Failure { code: EXIT_PENDING, error: anyhow!(why) })?;
    writeln!(io::stdout(), "{text}")?;
    Ok(ExitCode::SUCCESS)
}

/// Describes what happens to the items of a drained server; an error if that is unknown.
fn describe_eviction(status: &Status, server: &str) -> Result<String, String> {
    let unclean = status.items.iter().filter(|item| item.unclean_on.as_deref() == Some(server));
    let unclean: Vec<_> = unclean.map(|item| item.item.as_str()).collect();
    let confirm = match &unclean[..] {
        [] => String::new(),
        items => format!(
            "; these may still be there: make sure that they are not, then run flip confirm-released for \
             each: {}",
            items.join(", ")
        ),
    };
    let Some(member) = status.members.iter().find(|member| member.id == server) else {
        return Err(format!("there is no server {server}"));
    };
    let remove = format!("stop its daemon and take {server} out of the config to remove it permanently");
    match member.state {
        MemberState::Up => {
            Ok(format!("{server} is up: its items move to others, and it gets none; then {remove}{confirm}"))
        }
        MemberState::Down | MemberState::Left => Ok(format!(
            "the cluster has declared {server} down: others have its items, and it gets none when it \
             returns; {remove}{confirm}"
        )),
        MemberState::Suspect | MemberState::Unknown if status.has_quorum => Ok(format!(
            "{server} does not answer: its items move when a quorum agrees that it is down, in a moment; it \
             gets none when it returns{confirm}"
        )),
        MemberState::Suspect | MemberState::Unknown => Err(format!(
            "{server} does not answer, but {} sees no quorum ({} of {} live voters needed), so {server} may \
             be cut off and not down. It is drained when it can be reached again. Start other servers, or \
             remove lost voters; before you move an item by hand, make sure that {server} has no power",
            status.node, status.live, status.quorum
        )),
    }
}
