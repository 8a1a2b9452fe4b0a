//! Warnings about voters and a quorum that prevent failover, or allow split brain.
//!
//! If the quorum needs all voters, no failure can be agreed on. If it is half of them or less, both
//! sides of a network partition can take the same items.

use crate::base::quorum::majority;
use crate::config::key_path::KeyPath;
use crate::config::parsed::ParsedConfig;
use crate::config::problem::Problems;
use crate::config::source::SourceLocation;
use crate::config::{IsolationPolicy, policy};

const ADD_ARBITER: &str = "add a third server as an arbiter (no `systems` required)";
const ADD_VOTERS: &str = "configure at least three voters, or remove `voters`";
const ADD_WITNESS: &str =
    "add a `witness` such as {\"ping\": \"GATEWAY_IP\"} to prevent an isolated server from taking over";

/// Reports at most one warning about this number of voters and this quorum.
pub(super) fn warn(parsed: &ParsedConfig, voters: usize, quorum: usize, problems: &mut Problems) {
    let in_servers = SourceLocation::new(parsed.servers_at.span, KeyPath::of_keys(&["servers"]));
    if parsed.servers.len() == 1 {
        warn_single_server(parsed, &in_servers, problems);
        return;
    }

    let at = match (&parsed.quorum, &parsed.voters) {
        (Some(given), _) => &given.at,
        (None, Some(given)) => &given.at,
        (None, None) => &in_servers,
    };
    if quorum == voters {
        warn_all_voters_needed(parsed, voters, at, problems);
    } else if quorum * 2 <= voters && policy::first_drop_location(parsed).is_none() {
        // With `drop` items, a minority quorum is an error instead, which `policy` reports.
        warn_minority(parsed, voters, quorum, at, problems);
    }
}

fn warn_single_server(parsed: &ParsedConfig, at: &SourceLocation, problems: &mut Problems) {
    let message = "the cluster has a single server, so failover is not possible";
    // A server with an etcd pool may run from the config of the tool yaim (`yaim.yml`). That file
    // lists no other servers, because they find each other in etcd.
    let help = if parsed.cluster.systems.iter().any(|system| system.etcd_pool().is_some()) {
        "start flip on the other hosts with the same config file"
    } else {
        "list all servers of the cluster in the config of every server"
    };
    problems.warning(at, message, help);
}

/// Warns of a quorum that is lost when any one voter fails.
fn warn_all_voters_needed(
    parsed: &ParsedConfig,
    voters: usize,
    at: &SourceLocation,
    problems: &mut Problems,
) {
    // A server takes `take` items even without a quorum, so these still fail over.
    let has_take = parsed.items().any(|item| item.policy.isolated == IsolationPolicy::Take);
    if has_take && parsed.items().all(|item| item.policy.isolated == IsolationPolicy::Take) {
        return;
    }
    let except = if has_take { " (except for \"take\" items)" } else { "" };

    match voters {
        1 => {
            let message = format!("there is only one voter: if it fails, failover is not possible{except}");
            problems.warning(at, message, ADD_VOTERS);
        }
        2 => warn_pair(parsed, except, at, problems),
        _ => {
            let has_drop = policy::first_drop_location(parsed).is_some();
            let then = if has_drop { ", and all items with \"isolated\": \"drop\" are released" } else { "" };
            let message = format!(
                "quorum {voters} of {voters} voters: if one voter fails, failover is not possible{except}{then}"
            );
            problems.warning(at, message, use_majority_help(voters));
        }
    }
}

/// Warns of two voters with quorum 2. `except` is a clause for the message about the items that
/// fail over nevertheless, or is empty.
fn warn_pair(parsed: &ParsedConfig, except: &str, at: &SourceLocation, problems: &mut Problems) {
    let has_two_servers = parsed.servers.len() == 2;
    let who = if has_two_servers { "servers" } else { "voters" };
    let help = if has_two_servers { ADD_ARBITER } else { ADD_VOTERS };

    if let Some(drop_at) = policy::first_drop_location(parsed) {
        let message = format!(
            "two {who} with quorum 2, and {} is set to \"drop\": if one of the two fails, the other loses \
             quorum and releases all \"drop\" items",
            problems.describe_location(drop_at),
        );
        problems.warning(at, message, help);
        return;
    }

    let message =
        format!("two {who} with quorum 2 cannot fail over{except}: if one fails, the other has no quorum");
    let witness = if parsed.local.witness.is_some() { String::new() } else { format!(", and {ADD_WITNESS}") };
    problems.warning(
        at,
        message,
        format!("{help}; or set `quorum` to 1 if split brain is acceptable{witness}"),
    );
}

/// Warns of a quorum that both sides of a partition can have.
fn warn_minority(
    parsed: &ParsedConfig,
    voters: usize,
    quorum: usize,
    at: &SourceLocation,
    problems: &mut Problems,
) {
    let has_witness = parsed.local.witness.is_some();
    let sides = if has_witness { "sides (if they can reach the witness)" } else { "sides" };
    let message = format!(
        "quorum {quorum} is not a majority of {voters} voters: in a network partition, both {sides} may hold \
         the same items"
    );

    let help = match voters {
        2 if has_witness => format!("{ADD_ARBITER}, and remove `quorum`"),
        2 => format!("{ADD_ARBITER}, and remove `quorum`; or {ADD_WITNESS}"),
        _ => use_majority_help(voters),
    };
    problems.warning(at, message, help);
}

fn use_majority_help(voters: usize) -> String {
    format!("set `quorum` to {}, or use the default", majority(voters))
}
