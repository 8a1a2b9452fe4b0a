//! `flip evict`: drains a server, whether it is up or down, and explains what happens to its items.
//!
//! Only a quorum can declare a server down; no command can. The safe alternative is to drain the
//! server, so that it gets no items, now or when it returns.

use anyhow::anyhow;
use flip_core::status::{MemberState, Status};

use crate::cli::EvictArgs;
use crate::client::{ApiClient, EXIT_PENDING};
use crate::commands::output::print_line;
use crate::shared::outcome::{Failure, Outcome};
use crate::shared::percent_encode;

pub fn run(args: &EvictArgs) -> Outcome {
    let client = ApiClient::from_args(&args.daemon)?;
    // The daemon refuses this if there is no such server.
    print_line(&client.post(&format!("/v1/drain/{}", percent_encode(&args.server)))?)?;
    let status: Status = client.get("/v1/status")?;
    let text = describe_eviction(&status, &args.server)
        .map_err(|why| Failure { code: EXIT_PENDING, error: anyhow!(why) })?;
    print_line(&text)
}

/// Describes what happens to the items of a drained server; an error if that is unknown. Unclean
/// items are those whose `down` hook has not succeeded, so that they may still be active there.
fn describe_eviction(status: &Status, server: &str) -> Result<String, String> {
    let unclean = status.items.iter().filter(|item| item.unclean_on.as_deref() == Some(server));
    let unclean: Vec<_> = unclean.map(|item| item.item.as_str()).collect();
    let confirm = match unclean.join(", ").as_str() {
        "" => String::new(),
        items => format!(
            "; unclean items: {items}; these may still be active, so verify that each is released, \
                then run flip confirm-released"
        ),
    };

    let Some(member) = status.members.iter().find(|member| member.id == server) else {
        return Err(format!("server {server} does not exist"));
    };

    let remove = format!("to remove {server} permanently, stop its daemon and delete it from the config");
    match member.state {
        MemberState::Up => {
            Ok(format!("{server} is up: its items are moving to other servers; {remove}{confirm}"))
        }
        MemberState::Down | MemberState::Left => Ok(format!(
            "the cluster has declared {server} down: its items have moved, and it will remain drained when \
             it rejoins; {remove}{confirm}"
        )),
        MemberState::Suspect | MemberState::Unknown if status.has_quorum => Ok(format!(
            "{server} does not answer: its items will move as soon as a quorum declares it down; it will \
             remain drained when it rejoins{confirm}"
        )),
        MemberState::Suspect | MemberState::Unknown => Err(format!(
            "{server} does not answer, but may still be running: power off {server} before moving an item \
             manually. {} sees no quorum (live voters: {}, required: {}), so this may be a network \
             partition. The drain takes effect once {server} is reachable. To restore quorum, start other \
             servers or remove permanently failed voters",
            status.node, status.live, status.quorum
        )),
    }
}
