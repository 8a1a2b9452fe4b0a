//! Hints: problems that need an operator, with their remedies.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, json};

use crate::base::event::{ItemState, Refusal};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::{Edit, HOME};
use crate::config::{Check, DEFAULT_PORT, Failback, default_key};
use crate::io::Command;
use crate::node::channel::admission::UNDECRYPTABLE_HINT_THRESHOLD;
use crate::node::channel::nat::SealMismatch;
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;
use crate::report::hint::{OperatorHint, StepPrecondition, join_first_names, join_names, pluralize};
use crate::rules::view::Liveness;
use crate::wire::ring::key_id;

/// How long a server may be missing before there is a hint, so that a restart causes none.
const MISSING_SERVER_HINT_DELAY: Duration = Duration::from_secs(10);

/// Maximum number of hints about items without a holder. More would hide the others.
const MAX_UNHELD_HINTS: usize = 3;

impl Observer<'_> {
    /// Returns all hints, the most urgent first.
    pub(crate) fn hints(&self, now: Time) -> Vec<OperatorHint> {
        let cx = &self.base.cx;
        let mut hints: Vec<_> = self.removed_hint().into_iter().collect();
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
        let LowerLayers { cx, members, .. } = self.base;
        let mut hints = Vec::new();
        for (server, failures) in &cx.channel.refused.undecryptable {
            if now.since(failures.last_at) > limits::HINT_TTL
                || failures.count < UNDECRYPTABLE_HINT_THRESHOLD
                || self.has_received_since(*server, failures.first_at)
            {
                continue;
            }
            let spec = &cx.config.servers[*server];
            let what = if failures.reason == Refusal::Version {
                "use an unsupported protocol version: upgrade the server with the older release".to_owned()
            } else {
                cx.describe_seal_mismatch(*server)
            };
            let hint =
                OperatorHint::new(format!("datagrams from {} (server {}) {what}", spec.addr.ip(), spec.id));
            hints.push(match cx.channel.nat.seal_mismatch(*server) {
                Some(SealMismatch::FileKey) => {
                    let intent = StepPrecondition::Wish(format!("to let {} in", spec.id));
                    hint.run(intent, Command::KeyAddOwn)
                }
                Some(SealMismatch::OtherKey) if !members.has_quorum => {
                    let changed = "or, if the key was changed while this server was offline".to_owned();
                    hint.run_on(vec![spec.id.clone()], StepPrecondition::Wish(changed), Command::KeyAddOwn)
                }
                _ => hint,
            });
        }
        hints
    }

    /// Returns hints about servers whose messages come from an address that is not in the config.
    fn wrong_address_hints(&self, now: Time) -> Vec<OperatorHint> {
        let mut hints = Vec::new();
        for (server, (at, since, is_duplicate)) in &self.base.cx.channel.refused.seen_at_other_address {
            let recovered = !is_duplicate && self.has_received_since(*server, *since);
            if now.since(*since) > limits::HINT_TTL || recovered {
                continue;
            }
            let spec = &self.base.cx.config.servers[*server];
            let id = &spec.id;
            let addr = self.base.cx.addr_of(*server);
            hints.push(if *is_duplicate {
                let problem =
                    format!("duplicate server id {id}: daemons are running at both {at} and {addr}");
                OperatorHint::new(problem).act("stop one of the two daemons")
            } else if let Some(host) = &spec.host {
                OperatorHint::new(format!(
                    "refusing messages from server {id} at {at}, because {} resolves to {addr}",
                    host.name
                ))
                .act(format!("correct {} in DNS or in /etc/hosts", host.name))
            } else {
                let mut change = Map::from_iter([("ip".to_owned(), json!(at.ip().to_string()))]);
                if at.port() != addr.port() {
                    change.insert("port".to_owned(), at.port().into());
                }
                let problem =
                    format!("refusing messages from server {id} at {at}: its configured address is {addr}");
                let edit = Edit::ChangeServer { id: id.clone(), change };
                OperatorHint::new(problem)
                    .run(StepPrecondition::Moved(id.clone(), *at), Command::from_edits(vec![edit], false))
                    .act(format!("if {addr} is correct, restart the daemon on {id}"))
            });
        }
        hints
    }

    /// Returns hints about the paths to other servers; or one about this server, if it stalled so
    /// recently that it cannot judge them.
    fn network_hints(&self, now: Time) -> Vec<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        let mut hints: Vec<_> = self.no_quorum_hint().into_iter().collect();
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
        let unheard = |server: &usize| !members.view.is_up(*server) && members.last_heard(*server).is_none();
        cx.others().filter(unheard).find_map(|server| {
            let (spec, other) = (&cx.config.servers[server], cx.addr_of(server).ip().to_canonical());
            if spec.retired || own.is_unspecified() || other.is_unspecified() {
                return None;
            }
            let cause = if own.is_ipv4() != other.is_ipv4() {
                "IPv4 and IPv6 servers cannot communicate"
            } else if own.is_loopback() != other.is_loopback() {
                "a loopback address is unreachable from other hosts"
            } else {
                return None;
            };
            let problem = format!("{} has address {other}, and this server has {own}: {cause}", spec.id);
            Some(
                OperatorHint::new(problem)
                    .act("set `ip` of each server to an address that the others can reach"),
            )
        })
    }

    /// Returns a hint if the config has a key, but the cluster still uses the default key.
    fn key_hint(&self) -> Option<OperatorHint> {
        let cx = &self.base.cx;
        let ring = cx.channel.seals.ring();
        let keyless = default_key(&cx.config.cluster_id);
        (*ring.active_key() == keyless && cx.config.key != keyless).then(|| {
            let problem = "a key is configured but not in use yet, so any host can join the cluster";
            OperatorHint::new(problem)
                .run(StepPrecondition::Always, Command::KeyUse { id: key_id(&cx.config.key) })
                .run(StepPrecondition::Always, Command::KeyRemove { id: ring.active() })
        })
    }

    /// Returns a hint if this server was removed from the cluster.
    fn removed_hint(&self) -> Option<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        members.is_removed().then(|| {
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
            OperatorHint::new("this server is not in the cluster's config, so it holds no items")
                .act("if the removal is intended, stop this daemon")
                .run_on(cx.other_ids(), intent, Command::from_edits(vec![edit], false))
        })
    }

    /// Returns a hint about the servers that are missing for longer than a restart takes. Without a
    /// quorum, [`Self::no_quorum_hint`] names them.
    fn missing_servers_hint(&self, now: Time) -> Option<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        let is_missing = |server: &usize| {
            let record = members.view.get(*server);
            let since = match record.life {
                Liveness::Unknown => cx.started,
                Liveness::Down => record.since,
                Liveness::Up | Liveness::Left => return false,
            };
            // A server whose datagrams are refused has a hint of its own.
            !cx.config.servers[*server].retired
                && now.since(since) >= MISSING_SERVER_HINT_DELAY
                && !cx.channel.refused.has_recent_from(*server, now)
        };
        let missing: Vec<_> = cx.others().filter(is_missing).collect();
        if missing.is_empty() || !members.has_quorum || members.is_removed() {
            return None;
        }
        let ids: Vec<String> = cx.ids(&missing).into_iter().map(str::to_owned).collect();
        Some(OperatorHint::unreachable_servers("", &ids).with_removal_step(&ids, false))
    }

    /// Returns a hint with the likely cause and the remedy if this node has no quorum.
    fn no_quorum_hint(&self) -> Option<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        if let Some(hint) = self.voters.and_then(|voters| voters.hint(self.base)) {
            return Some(hint);
        }
        // A server that does not vote needs a voter.
        let no_voter = !cx.is_voter() && members.unreachable_voters(cx).len() == cx.config.voters.len();
        if members.has_quorum && !no_voter || members.is_removal_confirmed(cx.now) {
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
        let had = |server: &usize| {
            members.view.is_up(*server)
                && members.is_unreachable(*server)
                && !members.is_heard_indirectly(cx, *server, cx.now)
                && self.base.published_state(*server, at) == Some(ItemState::Active)
        };
        cx.others().filter(had).collect()
    }

    /// Returns hints about items that no server holds, because those that may are down or drained.
    fn unheld_hints(&self) -> Vec<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        if !members.has_quorum || members.is_removed() {
            return Vec::new();
        }
        // Items that the same servers may hold have one hint.
        let mut unheld: BTreeMap<(usize, Vec<usize>), Vec<usize>> = BTreeMap::new();
        for at in cx.item_refs() {
            let item = cx.config.item_at(at);
            // A holder may keep an item that belongs to a server that is down.
            let placed = !self.items.assigned_holders(self.base, at).is_empty() || self.is_held(at);
            if item.retired || placed || self.items.external_owner(self.base, at).is_some() {
                continue;
            }
            let may_hold = |server: &usize| {
                cx.config.takes_part(*server, at.system)
                    && item.may_be_on(*server)
                    && !cx.config.servers[*server].retired
            };
            let candidates: Vec<_> = (0..cx.config.servers.len()).filter(may_hold).collect();
            unheld.entry((at.system, candidates)).or_default().push(at.item);
        }
        let hints =
            unheld.iter().filter_map(|((system, servers), items)| self.unheld_hint(*system, servers, items));
        hints.take(MAX_UNHELD_HINTS).collect()
    }

    /// Returns whether a server that answers has an item.
    fn is_held(&self, at: ItemRef) -> bool {
        let LowerLayers { cx, members, .. } = self.base;
        let has = |server: usize| {
            members.view.is_up(server)
                && !members.is_unreachable(server)
                && self.base.published_state(server, at) == Some(ItemState::Active)
        };
        self.items.item_state(at).0 == ItemState::Active || cx.others().any(has)
    }

    /// Returns the hint for unheld items that only `candidates` may hold; none if one of them is
    /// available.
    fn unheld_hint(&self, system: usize, candidates: &[usize], items: &[usize]) -> Option<OperatorHint> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let spec = &cx.config.systems[system];
        let names: Vec<_> = items.iter().map(|item| spec.items[*item].name.as_str()).collect();
        let names = join_first_names(&names);
        let is = pluralize(items.len(), "is", "are");
        let up: Vec<_> = candidates.iter().copied().filter(|server| members.view.is_up(*server)).collect();
        if !up.is_empty() {
            if !up.iter().all(|server| gossip.is_drained(cx, *server)) {
                return self.when_all_fail_hint(system, &up, items);
            }
            let drained = cx.ids(&up);
            let mut hint = OperatorHint::new(format!(
                "{names} {is} not active on any server: {} {} drained, and no other server may hold {}",
                join_names(&drained),
                pluralize(drained.len(), "is", "are"),
                pluralize(items.len(), "it", "them"),
            ));
            for id in drained {
                let intent = StepPrecondition::Wish("when maintenance is finished".into());
                hint = hint.run(intent, Command::Undrain { server: id.to_owned() });
            }
            let edition =
                r#"to let drained servers step in, set "edition": 2028 or `drained_as_last_resort`"#;
            return Some(if cx.config.rules.drained_as_last_resort { hint } else { hint.act(edition) });
        }
        let down = cx.ids(candidates);
        if down.is_empty() {
            // The hints of the catalog name items that no server may have.
            return None;
        }
        let problem = format!(
            "{names} {is} not active on any server: the config allows {} only on {}, and {} down",
            pluralize(items.len(), "it", "them"),
            join_names(&down),
            pluralize(down.len(), "that server is", "those servers are"),
        );
        let mut hint =
            OperatorHint::new(problem).act(pluralize(down.len(), "start it", "start one of these servers"));
        // Voters are removed one at a time. Before the last of these servers goes, the config must
        // name another one for the items.
        for id in down {
            hint = hint.with_removal_step(&[id.to_owned()], false);
        }
        Some(hint)
    }

    /// Returns a hint if one of these unheld items is nowhere only because of `"when_all_fail": "release"`.
    fn when_all_fail_hint(&self, system: usize, up: &[usize], items: &[usize]) -> Option<OperatorHint> {
        let spec = &self.base.cx.config.systems[system];
        let could_stay = |at: &ItemRef| {
            let is_sick =
                |server: &usize| self.items.fitness_on(self.base, *server, *at) == Fitness::Unhealthy;
            let follows_role = self.base.cx.config.item_checks(*at).any(Check::looks_for_role);
            self.base.cx.has_health_check(*at)
                && up.iter().all(is_sick)
                && !follows_role
                && !self.base.needs_lease(*at)
        };
        let at = items.iter().map(|item| ItemRef { system, item: *item }).find(could_stay)?;
        let problem =
            format!("{} was released because its checks fail on all servers", spec.items[at.item].name);
        let act = r#"if a server should keep it in that case, set "when_all_fail": "keep", the default of "edition": 2028"#;
        Some(OperatorHint::new(problem).act(act))
    }

    /// Returns hints about items that follow the primary of a database, while several servers claim
    /// that role.
    fn role_hints(&self) -> Vec<OperatorHint> {
        let follows = |at: &ItemRef| self.base.cx.config.item_checks(*at).any(Check::asks_for_one);
        self.base.cx.item_refs().filter(follows).filter_map(|at| self.role_hint(at)).collect()
    }

    /// Returns the split-brain hint for one item; none if at most one server is fit for it.
    fn role_hint(&self, at: ItemRef) -> Option<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        let is_fit = |server: &usize| {
            cx.config.takes_part(*server, at.system)
                && members.view.is_up(*server)
                && self.items.fitness_on(self.base, *server, at) == Fitness::Fit
        };
        let servers: Vec<_> = (0..cx.config.servers.len()).filter(is_fit).collect();
        if servers.len() < 2 {
            return None;
        }
        let holds = |server: &&usize| self.items.state_on(self.base, **server, at) == ItemState::Active;
        let name = |server: &usize| cx.config.servers[*server].id.as_str();
        let item = cx.config.item_at(at);
        let stays = match servers.iter().find(holds) {
            Some(holder) if item.policy.failback != Failback::Auto => {
                format!("{} stays on {}", item.name, name(holder))
            }
            Some(holder) => format!("{} is on {}", item.name, name(holder)),
            None => format!("no server holds {}", item.name),
        };
        let names: Vec<_> = servers.iter().map(name).collect();
        let both = if names.len() == 2 { "both" } else { "all" };
        let problem =
            format!("{} {both} claim to be the primary of the database; {stays}", join_names(&names));
        let act = "find the server with the newest data, then stop the others or demote them to standby";
        Some(OperatorHint::new(problem).act(act))
    }

    /// Returns hints about items that stay away from home until an operator moves them back.
    fn manual_failback_hints(&self) -> Vec<OperatorHint> {
        let away = |at: ItemRef| {
            let system = &self.base.cx.config.systems[at.system];
            let item = &system.items[at.item];
            if item.policy.failback != Failback::Manual {
                return None;
            }
            let (stay, home) = (item.stay?, self.items.table.home(at)?);
            let name = |server: usize| &self.base.cx.config.servers[server].id;
            let (stay, home) = (name(stay), name(home));
            let edit =
                Edit::MoveItem { system: system.name.clone(), item: item.name.clone(), to: HOME.to_owned() };
            (stay != home).then(|| {
                let name = &item.name;
                let problem = format!(
                    "item {name} stays on {stay}, although its preferred server is {home} \
                             (\"failback\": \"manual\")"
                );
                let intent = StepPrecondition::Wish("to move the item back".into());
                OperatorHint::new(problem).run(intent, Command::from_edits(vec![edit], false))
            })
        };
        let mut hints: Vec<_> = self.items.sticky_items(self.base).filter_map(away).collect();
        if self.cluster.replica.is_none() && self.items.sticky_items(self.base).next().is_some() {
            hints.push(OperatorHint::new(
                "`failback` has no effect: this program runs without a catalog, so it cannot record which \
                 server holds each item",
            ));
        }
        hints
    }
}
