//! Whether a server may stop: finds the items that would be left without a holder.

use super::{ClusterState, clear_server_facts, holders_without_quorum, place_all, quorum_after};
use crate::base::id::ItemRef;
use crate::config::Config;
use crate::placement::Holders;

/// What would be missing if a server stopped after it has handed its items over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StopImpact {
    /// The items that no server would have.
    pub(crate) lost_items: Vec<ItemRef>,
    /// The servers that would be gone by then.
    pub(crate) stopped_servers: Vec<usize>,
    /// True if the remaining voters are a quorum.
    pub(crate) has_quorum: bool,
}

/// Returns what would be missing if a server stopped. Items that are on no server already do not
/// count, unless the quorum is missing, because then this server is needed.
///
/// A drained server without items was already allowed to stop, so it counts as gone. Otherwise all
/// servers could ask at the same time, and all of them would stop.
pub(crate) fn impact_of_stop(config: &Config, cluster: &ClusterState, server: usize) -> StopImpact {
    let present = &cluster.present;
    let has_items = |server: usize| present.items.values().any(|known| known.holds.contains(&server));
    let is_gone = |other: usize| {
        let condition = present.servers[other];
        other == server || !condition.live || condition.drained && !has_items(other)
    };
    let gone: Vec<_> = (0..config.servers.len()).filter(|other| is_gone(*other)).collect();
    let had_quorum = quorum_after(config, present).seen;
    if !present.servers[server].live {
        return StopImpact { lost_items: Vec::new(), stopped_servers: gone, has_quorum: had_quorum };
    }
    // First the server is drained and hands its items over. Then it stops.
    let mut after = cluster.clone();
    after.present.servers[server].drained = true;
    let handed_over = had_quorum.then(|| place_all(config, &after));
    for server in &gone {
        after.present.servers[*server].live = false;
        clear_server_facts(&mut after.present, *server);
    }
    let quorum = quorum_after(config, &after.present).seen;
    let placed = place_all(config, &after);
    let is_lost = |at: &ItemRef| {
        let item = config.item_at(*at);
        let holders = present.items.get(&item.id).into_iter().flat_map(|known| &known.holds);
        let holders: Holders = holders.copied().filter(|holder| present.servers[*holder].live).collect();
        // An item that no other server may have stays, also on a drained server.
        let next = handed_over.as_ref().map(|placed| &placed[at.system][at.item]);
        let was = next.filter(|next| !next.is_empty()).unwrap_or(&holders);
        let placed = &placed[at.system][at.item];
        let is_nowhere = match quorum {
            true => placed.is_empty() && was.iter().all(|holder| gone.contains(holder)),
            false => holders_without_quorum(item, was, placed, &after.present).is_empty(),
        };
        is_nowhere && !item.retired && (!holders.is_empty() || !quorum)
    };
    let items = config.item_refs().filter(|at| !config.systems[at.system].trial);
    StopImpact { lost_items: items.filter(is_lost).collect(), stopped_servers: gone, has_quorum: quorum }
}
