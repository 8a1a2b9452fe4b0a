//! Words the hints for the operator about the network between this node and other servers: blocked
//! protocols, packet loss, partial partitions, and dead paths (one of several networks to a server
//! has failed). It only reads what `transports`, the pings and `channel::paths` have found out.

use crate::base::limits;
use crate::base::time::Time;
use crate::node::channel::ctx::Ctx;
use crate::node::channel::paths::DeadPath;
use crate::node::membership::Membership;
use crate::report::hint::{OperatorHint, join_names};

impl Membership {
    /// Describes the blocked protocol in one line for the operator, with its remedy.
    pub(crate) fn describe_blocked_transport(&self, cx: &Ctx, server: usize) -> Option<String> {
        let transport = self.blocked_transport(cx, server)?;
        Some(transport.blocked(&cx.config.servers[server].id, cx.addr_of(server)))
    }

    /// Returns a hint for each server to which a protocol is blocked.
    pub(crate) fn transport_hints(&self, cx: &Ctx) -> impl Iterator<Item = String> {
        // Without state in either table nothing is blocked, so the servers need not be visited.
        let has_no_findings = cx.channel.transports.is_empty() && cx.channel.paths.is_empty();
        let servers = (!has_no_findings).then(|| cx.others());
        servers.into_iter().flatten().filter_map(|server| self.describe_blocked_transport(cx, server))
    }

    /// Returns a hint for each server on whose path many packets get lost.
    pub(crate) fn loss_hints(&self, cx: &Ctx) -> Vec<OperatorHint> {
        let me = &cx.config.my().id;
        let mut hints = Vec::new();
        for (server, loss) in self.pings.losses() {
            let is_lossy = loss >= limits::HIGH_LOSS_THRESHOLD && self.is_up_and_responsive(server);
            // For a while, the estimate still counts what was lost while the server was away.
            if is_lossy && cx.now.since(self.view.get(server).since) >= limits::STALL_RECOVERY_PERIOD {
                let id = &cx.config.servers[server].id;
                let problem = format!("{:.0} % packet loss between {me} and {id}", loss * 100.0);
                hints.push(
                    OperatorHint::new(problem)
                        .act("check the cable, the switch port and the load on the link"),
                );
            }
        }
        hints
    }

    /// Returns a hint for each server that answers others, but not this one.
    pub(crate) fn partial_partition_hints(&self, cx: &Ctx, now: Time) -> Vec<OperatorHint> {
        let me = &cx.config.my().id;
        let mut hints = Vec::new();
        // `cases` has the servers that this node suspects of being down.
        for &server in self.cases.keys() {
            let heard_by = self.voters_that_hear(cx, server, now);
            // A blocked protocol has a hint of its own.
            if heard_by.is_empty() || self.blocked_transport(cx, server).is_some() {
                continue;
            }

            let id = &cx.config.servers[server].id;
            let others = join_names(&cx.ids(&heard_by));
            let problem = format!("{id} does not answer this server, but is reachable from {others}");
            hints.push(OperatorHint::new(problem).act(format!("check the network between {me} and {id}")));
        }
        hints
    }

    /// Returns a hint for each network that carries nothing between this node and a server.
    pub(crate) fn dead_path_hints(&self, cx: &Ctx) -> Vec<String> {
        let dead_paths = cx.channel.paths.dead_paths(cx.now);
        dead_paths.into_iter().filter_map(|dead| describe_dead_path(cx, dead)).collect()
    }
}

/// Describes a dead path for the operator; none if no server has its primary address.
fn describe_dead_path(cx: &Ctx, dead: DeadPath) -> Option<String> {
    let server = &cx.config.servers[cx.server_at(dead.server)?].id;
    let at = dead.address.ip();
    let problem = if dead.one_way {
        format!("one-way connectivity: packets from this server do not reach {server} at {at}")
    } else {
        format!("no packets arrive from {server} at {at}")
    };

    let remaining = if at == dead.server.ip() { "secondary" } else { "primary" };
    Some(format!(
        "{problem}; all traffic to that server uses its {remaining} address. Repair the network to restore \
         redundancy"
    ))
}
