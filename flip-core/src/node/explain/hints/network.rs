//! Hints about servers that this node cannot reach: a lost quorum, blocked or lossy paths, missing
//! servers, and addresses that can never reach each other.
//!
//! `hints.rs` collects them for `flip status`. A hint has a text for the problem, to which `act`
//! adds advice. Each function returns no hint if its problem does not exist.

use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::limits::PLANNED_STOP_PERIOD;
use crate::base::time::Time;
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::partial_cut::NO_QUORUM_FAULT;
use crate::report::hint::{OperatorHint, join_first_names, pluralize};
use crate::rules::view::Liveness;

/// How long a server may be missing before there is a hint, so that a restart causes none.
const MISSING_SERVER_HINT_DELAY: Duration = Duration::from_secs(10);

impl Observer<'_> {
    /// Returns hints about the paths to other servers; or one about this server, if it stalled so
    /// recently that it cannot judge them.
    pub(super) fn network_hints(&self, now: Time) -> Vec<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        let mut hints = Vec::new();
        hints.extend(self.no_quorum_hint());
        hints.extend(self.refused_by_peer_hints(now));
        hints.extend(members.transport_hints(cx).map(OperatorHint::new));
        hints.extend(members.loss_hints(cx));
        hints.extend(self.round_trip_hints(now));
        hints.extend(members.partial_partition_hints(cx, now));
        hints.extend(self.partial_cut_hints());
        hints.extend(members.dead_path_hints(cx).into_iter().map(OperatorHint::new));
        if hints.is_empty() || !members.has_recent_stall(now) {
            return hints;
        }

        let problem =
            "this server was recently paused or overloaded, and missed responses from other servers";
        let act = "if this recurs, give flip more CPU time, or reduce the load on this host";
        vec![OperatorHint::new(problem).act(act)]
    }

    /// Returns a hint for each server that does not accept this one. Only that server knows why.
    fn refused_by_peer_hints(&self, now: Time) -> impl Iterator<Item = OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        let is_refusing = move |server: &usize| {
            // An ordinary handshake looks the same for a moment.
            let heard_at = cx.channel.sessions.last_heard(*server).unwrap_or(cx.started);
            now.since(heard_at) >= MISSING_SERVER_HINT_DELAY
                && !members.is_up_and_responsive(*server)
                && cx.channel.sessions.withholds_proof(*server, now)
        };

        cx.others().filter(is_refusing).map(|server| {
            let id = &cx.config.servers[server].id;
            OperatorHint::new(format!("{id} runs, but does not accept this server"))
                .act(format!("run `flip status` on {id} to see why"))
        })
    }

    /// Returns a hint for each other server that is up, but has reported that it lacks a quorum.
    fn partial_cut_hints(&self) -> impl Iterator<Item = OperatorHint> {
        let cx = &self.base.cx;
        cx.others().filter(|server| self.base.is_in_partial_cut(*server)).map(|server| {
            let id = &cx.config.servers[server].id;
            OperatorHint::new(format!("{id} {NO_QUORUM_FAULT}, so it cannot take over items"))
                .act(format!("check the network between {id} and the other voters"))
        })
    }

    /// Returns a hint with the likely cause and the remedy if this node has no quorum.
    fn no_quorum_hint(&self) -> Option<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        if let Some(hint) = self.voters.and_then(|voters| voters.hint(self.base, self.cluster)) {
            return Some(hint);
        }

        // A server that does not vote also gets the hint if it reaches no voter at all.
        let lacks_voter = !cx.is_voter() && members.unreachable_voters(cx).len() == cx.config.voters.len();
        // A server that was removed from the cluster has a hint of its own (`removed_hint`).
        if (members.has_quorum && !lacks_voter) || members.is_removal_confirmed(cx.now) {
            return None;
        }

        if let Some(witness) = cx.config.witness
            && members.needs_witness(cx)
        {
            let problem = format!(
                "cannot reach another voter or the witness {witness}, so this server will not take over any \
                 items; the local network may be down"
            );
            return Some(
                OperatorHint::new(problem).act(format!("check the network link, and ping {witness}")),
            );
        }

        let mut hint = members.no_quorum_hint(cx)?;
        // The others may well be running, and a forced removal would then split the cluster.
        if let Some(fault) = self.items.fitness.own_link_fault(self.base) {
            let problem = format!("no quorum, perhaps because of this server's own link: {fault}");
            let act = "repair that link first, or run `flip status` on another server";
            return Some(OperatorHint::new(problem).act(act));
        }

        if let Some(hint) = self.first_quorum_hint() {
            return Some(hint);
        }

        let lost = cx.item_refs().filter(|at| !self.silent_holders(*at).is_empty());
        let lost: Vec<_> = lost.map(|at| cx.config.item_at(at).name.as_str()).collect();
        if !lost.is_empty() {
            let verb = pluralize(lost.len(), "was", "were");
            hint.trouble += &format!(
                ". {} {verb} active on unreachable servers, and may be down",
                join_first_names(&lost)
            );
        }
        Some(hint)
    }

    /// Returns a hint if this server has had no quorum yet, while the others may still be booting
    /// or being installed. A forced removal would then begin a second cluster.
    pub(super) fn first_quorum_hint(&self) -> Option<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        let is_new = self.cluster.catalog().is_some_and(|catalog| !catalog.is_complete());
        let patience = if is_new { PLANNED_STOP_PERIOD } else { MISSING_SERVER_HINT_DELAY };
        let absent = members.unreachable_voters(cx);
        if members.ever_had_quorum || absent.is_empty() || cx.now.since(cx.started) >= patience {
            return None;
        }

        Some(self.start_hint(format!("no quorum yet: waiting for {}", join_first_names(&cx.ids(&absent)))))
    }

    fn start_hint(&self, problem: String) -> OperatorHint {
        let port = self.base.cx.local_addr().port();
        let act = format!("start flip there; if it runs, open UDP and TCP port {port} in the firewalls");
        OperatorHint::new(problem).act(act)
    }

    /// Returns the servers that last reported holding an item and are now unreachable. They still
    /// count as up, because no quorum has declared them down. A server that enough other voters
    /// still hear is left out.
    pub(crate) fn silent_holders(&self, at: ItemRef) -> Vec<usize> {
        let LowerLayers { cx, members, .. } = self.base;
        cx.others()
            .filter(|server| {
                members.view.is_up(*server)
                    && members.is_unreachable(*server)
                    && !members.is_heard_indirectly(cx, *server, cx.now)
                    && self.base.published_state(*server, at) == Some(ItemState::Active)
            })
            .collect()
    }

    /// Returns a hint about the servers that are missing for longer than a restart takes. Without a
    /// quorum, [`Self::no_quorum_hint`] names them.
    pub(super) fn missing_servers_hint(&self, now: Time) -> Option<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        let missing: Vec<_> = cx.others().filter(|server| self.is_missing(*server, now)).collect();
        if missing.is_empty() || !members.has_quorum || members.is_removed() {
            return None;
        }

        // Nobody wants to remove a server that is still being installed.
        let is_new = |server: &usize| {
            let record = members.view.get(*server);
            record.generation == 0 && now.since(record.since) < PLANNED_STOP_PERIOD
        };
        if missing.iter().all(is_new) {
            let verb = pluralize(missing.len(), "has", "have");
            return Some(
                self.start_hint(format!("{} {verb} not been seen yet", join_first_names(&cx.ids(&missing)))),
            );
        }

        let ids: Vec<String> = cx.ids(&missing).into_iter().map(str::to_owned).collect();
        let hint = OperatorHint::unreachable_servers("", &ids);
        // The survivor of a pair has its quorum, but not the majority that a removal needs.
        let needs_force = members.voter_change_refusal(cx).is_some();
        Some(if needs_force {
            hint.with_forced_removal_and_cost(&ids)
        } else {
            hint.with_removal_step(&ids, false)
        })
    }

    fn is_missing(&self, server: usize, now: Time) -> bool {
        let LowerLayers { cx, members, .. } = self.base;
        let record = members.view.get(server);
        let since = match record.life {
            Liveness::Unknown => cx.started,
            Liveness::Down => record.since,
            Liveness::Up | Liveness::Left => return false,
        };

        // A server that runs has a hint of its own, also if it only accepts streams.
        !cx.config.servers[server].retired
            && now.since(since) >= MISSING_SERVER_HINT_DELAY
            && !cx.runs_unaccepted(server, now)
            && !members.accepts_only_streams(cx, server)
    }

    /// Returns a hint if a server was never heard, and its address and this one's cannot reach each
    /// other in any network.
    pub(super) fn address_mismatch_hint(&self) -> Option<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        let own = cx.config.my().addr.ip().to_canonical();

        for server in cx.others() {
            if members.view.is_up(server) || members.last_heard(server).is_some() {
                continue;
            }

            let spec = &cx.config.servers[server];
            let other = cx.addr_of(server).ip().to_canonical();
            if spec.retired || own.is_unspecified() || other.is_unspecified() {
                continue;
            }
            let cause = if own.is_ipv4() != other.is_ipv4() {
                "IPv4 and IPv6 servers cannot communicate"
            } else if own.is_loopback() != other.is_loopback() {
                "a loopback address is unreachable from other hosts"
            } else {
                continue;
            };

            let problem = format!("{} has address {other}, and this server has {own}: {cause}", spec.id);
            let act = "set `ip` of each server to an address that the others can reach";
            return Some(OperatorHint::new(problem).act(act));
        }
        None
    }
}
