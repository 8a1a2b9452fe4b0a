//! Finds out whether a server may stop: lists the items that would be left without a holder.
//!
//! `flip plan` uses this for the event `stop`. The stop is simulated in two phases: the server is
//! drained and hands its items over, and then it is gone together with its vote. So an item is lost
//! if no other server may hold it, or if the remaining voters are no quorum and the item needs one.

use super::{ClusterState, holders_without_quorum, place_all, quorum_after};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::config::Config;
use crate::placement::Holders;

/// What would be missing if a server stopped after it has handed its items over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StopImpact {
    /// The items that no server would have.
    pub(crate) lost_items: Vec<ItemRef>,
    /// The server itself, and those that are down or may stop at any time.
    pub(crate) stopped_servers: Vec<usize>,
    /// True if the remaining voters are a quorum.
    pub(crate) has_quorum: bool,
}

/// Returns what would be missing if `server` stopped. An item that has no holder now is not counted
/// as lost, unless there would be no quorum: the cluster then needs `server` to place the item.
///
/// Another server that is drained and has no items may stop at any time, so it counts as stopped.
/// Otherwise several drained servers could ask at once, and each would be allowed to stop because
/// it counts on the votes of the others.
pub(crate) fn impact_of_stop(config: &Config, cluster: &ClusterState, server: usize) -> StopImpact {
    let present = cluster;
    let stopped_servers: Vec<_> = (0..config.servers.len())
        .filter(|other| *other == server || is_down_or_fully_drained(present, *other))
        .collect();
    // `seen` is true if the voters that are up are a quorum.
    let had_quorum = quorum_after(config, present).seen;
    if !present.servers[server].live {
        return StopImpact { lost_items: Vec::new(), stopped_servers, has_quorum: had_quorum };
    }

    // Phase 1: the server is drained and hands its items over. Without a quorum, nothing moves.
    let mut after = cluster.clone();
    after.servers[server].drained = true;
    let placed_after_drain = had_quorum.then(|| place_all(config, &after));

    // Phase 2: it stops.
    for server in &stopped_servers {
        after.set_down(*server);
    }
    let has_quorum = quorum_after(config, &after).seen;
    let placed_after_stop = place_all(config, &after);

    let mut lost_items = Vec::new();
    for at in config.item_refs() {
        let item = config.item_at(at);
        // Two kinds of items cannot be lost: those of a system on trial, which another tool still
        // has, and retired ones, which the config no longer names.
        if config.systems[at.system].trial || item.retired {
            continue;
        }

        // `before_stop` are the holders after phase 1. If that phase finds no server for the item,
        // the item stays with its present holders, even on a drained server.
        let holders: Holders = present.live_holders(item).collect();
        let successors = placed_after_drain.as_ref().map(|placed| &placed[at.system][at.item]);
        let before_stop = successors.filter(|successors| !successors.is_empty()).unwrap_or(&holders);
        let after_stop = &placed_after_stop[at.system][at.item];

        let is_lost = if has_quorum {
            let loses_all_holders = before_stop.iter().all(|holder| stopped_servers.contains(holder));
            let has_no_server = !holders.is_empty() && loses_all_holders && after_stop.is_empty();

            // A last resort, such as a server whose `preflight` fails, is worth a try after a failure.
            // It is no reason to stop an item that works.
            let works_only_here =
                holders.iter().eq([&server]) && present.fitness(server, item) == Fitness::Fit;
            let is_last_resort = |other: &usize| present.fitness(*other, item) == Fitness::Unproven;
            has_no_server
                || (works_only_here && !after_stop.is_empty() && after_stop.iter().all(is_last_resort))
        } else {
            // The item's `isolated` policy decides whether it stays, moves or is released.
            holders_without_quorum(item, before_stop, after_stop, &after).is_empty()
        };
        if is_lost {
            lost_items.push(at);
        }
    }
    StopImpact { lost_items, stopped_servers, has_quorum }
}

/// Returns whether a server is down, or is drained and has no items.
fn is_down_or_fully_drained(present: &ClusterState, server: usize) -> bool {
    let condition = present.servers[server];
    if !condition.live {
        return true;
    }
    condition.drained && !present.items.values().any(|known| known.holds.contains(&server))
}
