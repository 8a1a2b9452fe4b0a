//! Hints: problems that need an operator, with their remedies. This file collects all of them, and
//! has those about servers and the network.
//!
//! `flip status` shows the result of `Observer::hints`. A hint has a text for the problem, and
//! steps: `act` adds advice in words, `run` a command, and `run_on` a command for other servers.
//! Each function here returns no hint if its problem does not exist.

mod items;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Map, json};

use crate::base::event::{ItemState, Refusal};
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::Edit;
use crate::config::{DEFAULT_PORT, default_key};
use crate::io::Command;
use crate::node::channel::admission::UNDECRYPTABLE_HINT_THRESHOLD;
use crate::node::channel::nat::SealMismatch;
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;
use crate::report::hint::{OperatorHint, StepPrecondition, join_first_names, pluralize};
use crate::rules::view::Liveness;
use crate::wire::ring::key_id;

/// How long a server may be missing before there is a hint, so that a restart causes none.
const MISSING_SERVER_HINT_DELAY: Duration = Duration::from_secs(10);

impl Observer<'_> {
    /// Returns all hints, the most urgent first.
    pub(crate) fn hints(&self, now: Time) -> Vec<OperatorHint> {
        let cx = &self.base.cx;
        let mut hints = Vec::new();
        hints.extend(self.removed_hint());
        hints.extend(self.address_mismatch_hint());
        hints.extend(self.network_hints(now));
        hints.extend(self.cluster.catalog_hints(self.base));
        hints.extend(self.unheld_hints());
        hints.extend(self.missing_servers_hint(now));
        hints.extend(cx.nat_hints(now));
        hints.extend(cx.address_hints());
        hints.extend(self.cluster.lookup_hints(self.base));
        hints.extend(self.base.leases.clock_hints(cx, now));
        hints.extend(self.items.own_address_hint(self.base));
        hints.extend(self.items.host_item_hint(self.base));
        hints.extend(self.manual_failback_hints());
        hints.extend(self.role_hints());
        hints.extend(self.key_hint());
        hints.extend(self.undecryptable_hints(now));
        hints.extend(self.wrong_address_hints(now));

        // A server that has lost its disk refuses edits until its catalog is complete again, so the
        // commands of the hints have to run on other servers.
        let refuses_edits = self.catalog_status().is_some_and(|catalog| !catalog.complete);
        for hint in &mut hints {
            hint.global = cx.is_federation;
            if refuses_edits {
                hint.redirect_edits(&cx.ids(&self.base.members.up_others(cx)));
            }
        }
        hints
    }

    /// Returns whether a valid message from a server has arrived at `since` or later.
    fn has_received_since(&self, server: usize, since: Time) -> bool {
        self.base.cx.channel.sessions.last_heard(server).is_some_and(|at| at >= since)
    }

    /// Returns hints about servers whose datagrams cannot be decrypted.
    fn undecryptable_hints(&self, now: Time) -> Vec<OperatorHint> {
        let mut hints = Vec::new();
        for (server, failures) in &self.base.cx.channel.refused.undecryptable {
            let is_ongoing = now.since(failures.last_at) <= limits::HINT_TTL
                && failures.count >= UNDECRYPTABLE_HINT_THRESHOLD
                && !self.has_received_since(*server, failures.first_at);
            if is_ongoing {
                hints.push(self.undecryptable_hint(*server, failures.reason));
            }
        }
        hints
    }

    fn undecryptable_hint(&self, server: usize, reason: Refusal) -> OperatorHint {
        let LowerLayers { cx, members, .. } = self.base;
        let spec = &cx.config.servers[server];
        let what = if reason == Refusal::Version {
            "use an unsupported protocol version: upgrade the server with the older release".to_owned()
        } else {
            cx.describe_seal_mismatch(server)
        };
        let hint =
            OperatorHint::new(format!("datagrams from {} (server {}) {what}", spec.addr.ip(), spec.id));

        match cx.channel.nat.seal_mismatch(server) {
            Some(SealMismatch::FileKey) => {
                let intent = StepPrecondition::Wish(format!("to let {} in", spec.id));
                hint.run(intent, Command::KeyAddOwn)
            }
            Some(SealMismatch::OtherKey) if !members.has_quorum => {
                let changed = "or, if the key was changed while this server was offline".to_owned();
                hint.run_on(vec![spec.id.clone()], StepPrecondition::Wish(changed), Command::KeyAddOwn)
            }
            _ => hint,
        }
    }

    /// Returns hints about servers whose messages come from an address that is not in the config.
    fn wrong_address_hints(&self, now: Time) -> Vec<OperatorHint> {
        let mut hints = Vec::new();
        for (&server, &(at, since, is_duplicate)) in &self.base.cx.channel.refused.seen_at_other_address {
            if now.since(since) > limits::HINT_TTL {
                continue;
            }

            if is_duplicate {
                hints.push(self.duplicate_id_hint(server, at));
            } else if !self.has_received_since(server, since) {
                hints.push(self.moved_server_hint(server, at));
            }
        }
        hints
    }

    /// Returns the hint about a second daemon, which runs at `at` under the id of a server.
    fn duplicate_id_hint(&self, server: usize, at: SocketAddr) -> OperatorHint {
        let id = &self.base.cx.config.servers[server].id;
        let addr = self.base.cx.addr_of(server);
        let problem = format!("duplicate server id {id}: daemons are running at both {at} and {addr}");
        OperatorHint::new(problem).act("stop one of the two daemons")
    }

    /// Returns the hint about a server that sends from `at` instead of its known address.
    fn moved_server_hint(&self, server: usize, at: SocketAddr) -> OperatorHint {
        let spec = &self.base.cx.config.servers[server];
        let id = &spec.id;
        let addr = self.base.cx.addr_of(server);

        if let Some(host) = &spec.host {
            let name = &host.name;
            let problem =
                format!("refusing messages from server {id} at {at}, because {name} resolves to {addr}");
            return OperatorHint::new(problem).act(format!("correct {name} in DNS or in /etc/hosts"));
        }

        let mut change = Map::from_iter([("ip".to_owned(), json!(at.ip().to_string()))]);
        if at.port() != addr.port() {
            change.insert("port".to_owned(), at.port().into());
        }
        let edit = Edit::ChangeServer { id: id.clone(), change };

        let problem = format!("refusing messages from server {id} at {at}: its configured address is {addr}");
        OperatorHint::new(problem)
            .run(StepPrecondition::Moved(id.clone(), at), Command::from_edits(vec![edit], false))
            .act(format!("if {addr} is correct, restart the daemon on {id}"))
    }

    /// Returns hints about the paths to other servers; or one about this server, if it stalled so
    /// recently that it cannot judge them.
    fn network_hints(&self, now: Time) -> Vec<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        let mut hints = Vec::new();
        hints.extend(self.no_quorum_hint());
        hints.extend(members.transport_hints(cx).map(OperatorHint::new));
        hints.extend(members.loss_hints(cx));
        hints.extend(members.partial_partition_hints(cx, now));
        hints.extend(members.dead_path_hints(cx).into_iter().map(OperatorHint::new));
        if hints.is_empty() || !members.has_recent_stall(now) {
            return hints;
        }

        let problem =
            "this server was recently paused or overloaded, and missed responses from other servers";
        let act = "if this recurs, give flip more CPU time, or reduce the load on this host";
        vec![OperatorHint::new(problem).act(act)]
    }

    /// Returns a hint if a server was never heard, and its address and this one's cannot reach each
    /// other in any network.
    fn address_mismatch_hint(&self) -> Option<OperatorHint> {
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

    /// Returns a hint if the config has a key, but the cluster still uses the default key.
    fn key_hint(&self) -> Option<OperatorHint> {
        let cx = &self.base.cx;
        let ring = cx.channel.seals.ring();
        let default = default_key(&cx.config.cluster_id);
        if *ring.active_key() != default || cx.config.key == default {
            return None;
        }

        let problem = "a key is configured but not in use yet, so any host can join the cluster";
        let hint = OperatorHint::new(problem)
            .run(StepPrecondition::Always, Command::KeyUse { id: key_id(&cx.config.key) })
            .run(StepPrecondition::Always, Command::KeyRemove { id: ring.active() });
        Some(hint)
    }

    /// Returns a hint if this server was removed from the cluster.
    fn removed_hint(&self) -> Option<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        if !members.is_removed() {
            return None;
        }

        let me = cx.config.my();
        let systems: Vec<_> =
            me.systems.iter().map(|system| cx.config.systems[*system].name.clone()).collect();
        let mut value = Map::from_iter([("ip".to_owned(), json!(me.written()))]);
        if me.addr.port() != DEFAULT_PORT {
            value.insert("port".to_owned(), me.addr.port().into());
        }
        if !systems.is_empty() {
            value.insert("systems".to_owned(), systems.into());
        }
        let edit = Edit::SetServer { id: me.id.clone(), value, new: true };

        let intent = StepPrecondition::Wish("to add this server again".into());
        let hint = OperatorHint::new("this server is not in the cluster's config, so it holds no items")
            .act("if the removal is intended, stop this daemon")
            .run_on(cx.other_ids(), intent, Command::from_edits(vec![edit], false));
        Some(hint)
    }

    /// Returns a hint about the servers that are missing for longer than a restart takes. Without a
    /// quorum, [`Self::no_quorum_hint`] names them.
    fn missing_servers_hint(&self, now: Time) -> Option<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        let missing: Vec<_> = cx.others().filter(|server| self.is_missing(*server, now)).collect();
        if missing.is_empty() || !members.has_quorum || members.is_removed() {
            return None;
        }

        let ids: Vec<String> = cx.ids(&missing).into_iter().map(str::to_owned).collect();
        Some(OperatorHint::unreachable_servers("", &ids).with_removal_step(&ids, false))
    }

    fn is_missing(&self, server: usize, now: Time) -> bool {
        let LowerLayers { cx, members, .. } = self.base;
        let record = members.view.get(server);
        let since = match record.life {
            Liveness::Unknown => cx.started,
            Liveness::Down => record.since,
            Liveness::Up | Liveness::Left => return false,
        };

        // A server whose datagrams are refused has a hint of its own.
        !cx.config.servers[server].retired
            && now.since(since) >= MISSING_SERVER_HINT_DELAY
            && !cx.channel.refused.has_recent_from(server, now)
    }

    /// Returns a hint with the likely cause and the remedy if this node has no quorum.
    fn no_quorum_hint(&self) -> Option<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        if let Some(hint) = self.voters.and_then(|voters| voters.hint(self.base)) {
            return Some(hint);
        }

        // A server that does not vote also gets the hint if it reaches no voter at all.
        let lacks_voter = !cx.is_voter() && members.unreachable_voters(cx).len() == cx.config.voters.len();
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

    /// Returns the servers that last reported holding an item and are now unreachable.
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
}
