//! Builds the answers to `flip why` (why an item is where it is, and what it waits for) and `flip plan`
//! (where the items would go after a change). Read-only: no decision depends on this module.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use crate::base::event::{ItemState, Reason};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::limits::{MAX_MOVES_SHOWN, MAX_PLAN_COST, MAX_PLAN_EVENTS};
use crate::base::time::{Time, millis};
use crate::config::{Config, IsolationPolicy, SystemKind, format_mac};
use crate::node::channel::history::PastMove;
use crate::node::explain::Observer;
use crate::node::items::acquisition::TakeWait;
use crate::node::items::base::LowerLayers;
use crate::node::items::handover::ReleaseWait;
use crate::node::items::host_items::{MAX_LISTED_NAMES, abbreviated_list};
use crate::node::items::next::ItemDemand;
use crate::node::membership::cases::Case;
use crate::placement;
use crate::placement::plan::{self, Plan, WhatIf};
use crate::report::status::CheckHealth;
use crate::report::why::{
    CandidateServer, CaseExplanation, FailedCheck, HomeExplanation, ItemExplanation, ItemMoveSummary,
    MoveKind, MoveSummary, PlacementObstacle, PlacementReason, StayExplanation, WaitReason,
};
use crate::rules::view::Liveness;

/// Refuses a plan that would block the event loop for too long. A single event is always allowed.
fn check_cost(config: &Config, what_if: &[WhatIf]) -> Result<(), String> {
    let events = what_if.len();
    if events > MAX_PLAN_EVENTS {
        return Err(format!("found {events} events in one plan, expected at most {MAX_PLAN_EVENTS}"));
    }
    let visits = |event: &WhatIf| match event {
        // A stop runs the placement of all items several times.
        WhatIf::Stop(_) => 100 * config.servers.len(),
        WhatIf::AddItem { .. } => 5,
        WhatIf::Down(_) | WhatIf::Up(_) | WhatIf::Drain(_) | WhatIf::Undrain(_) => 1,
    };
    let added = what_if.iter().filter(|event| matches!(event, WhatIf::AddItem { .. })).count();
    let items: usize = config.systems.iter().map(|system| system.items.len()).sum();
    if events > 1 && what_if.iter().map(visits).sum::<usize>().saturating_mul(items + added) > MAX_PLAN_COST {
        return Err(format!(
            "a plan with {events} events and {items} items would block this server for too long; use fewer \
             events per plan, especially fewer `stop` events"
        ));
    }
    Ok(())
}

impl Observer<'_> {
    /// Returns what would become of the items if all of this happened at once.
    ///
    /// # Errors
    /// If a server or a system is unknown, an item to be added exists, or there are too many
    /// events: one line for the operator.
    pub(crate) fn plan(&self, what_if: &[WhatIf], now: Time) -> Result<Plan, String> {
        let cx = &self.base.cx;
        check_cost(&cx.config, what_if)?;
        let mut plan = plan::plan(&cx.config, self.items.cluster_state(self.base, now), what_if.to_vec())?;
        let servers = &cx.config.servers;
        let stops = what_if.iter().filter_map(|one| match one {
            WhatIf::Stop(id) => servers.iter().position(|server| server.id == *id),
            _ => None,
        });
        plan.against = stops.filter_map(|server| self.stop_refusal(server, now)).collect();
        let is_trial = |at: &ItemRef| cx.config.systems[at.system].trial;
        let outside =
            cx.item_refs().filter(|at| !is_trial(at) && self.items.external_owner(self.base, *at).is_some());
        let names: Vec<_> = outside.map(|at| cx.config.item_at(at).name.as_str()).collect();
        if !names.is_empty() {
            plan.notes.push(format!(
                "items currently set up outside of flip: {}. The plan assumes that flip manages these items",
                abbreviated_list(&names, MAX_LISTED_NAMES)
            ));
        }
        Ok(plan)
    }

    /// Returns why an item is where it is. `name` is its name or one of its addresses, or
    /// `system/name` if several systems have an item of that name.
    ///
    /// # Errors
    /// If there is no such item, or more than one: one line for the operator.
    pub(crate) fn explain(&self, name: &str, now: Time) -> Result<ItemExplanation, String> {
        let LowerLayers { cx, members, .. } = self.base;
        let at = self.find_item(name)?;
        let system = &cx.config.systems[at.system];
        let spec = &system.items[at.item];
        let status = self.item_status(at, now);
        let isolated = !members.has_quorum && cx.isolation_policy(at) == IsolationPolicy::Take;
        let wanted = self.items.assigned_holders(self.base, at).to_vec();
        let home = self.items.table.home(at);
        let because = match &wanted[..] {
            [] => PlacementReason::Nobody,
            _ if system.kind == SystemKind::Replicate => PlacementReason::Replicated,
            _ if isolated => PlacementReason::InReach,
            [one] if home == Some(*one) => PlacementReason::Home,
            _ => PlacementReason::Fewest,
        };
        let usable = members.usable_servers(cx, !isolated);
        let eligible = self.items.rules_over(self.base, at.system, &usable, now).eligible(at.item);
        let loads = self.items_per_server(at.system);
        let candidate = |server: usize| CandidateServer {
            server: cx.server_name(server),
            eligible: eligible[server],
            against: self.obstacles(at, server, isolated, now),
            items: loads[server],
        };
        Ok(ItemExplanation {
            node: cx.server_name(cx.config.me),
            system: system.name.clone(),
            item: spec.name.clone(),
            replicated: system.kind == SystemKind::Replicate,
            home: home.map(|home| HomeExplanation {
                server: cx.server_name(home),
                preferred: spec.prefer == Some(home),
                kept: spec.prefer != Some(home) && spec.home == Some(home),
                place: at.item + 1,
                dealt_over: self.server_names(placement::members(&cx.config, at.system)),
            }),
            stay: spec.stay.filter(|server| home != Some(*server)).map(|server| StayExplanation {
                server: cx.server_name(server),
                failback: spec.policy.failback.to_string(),
                home_in_ms: self.items.failback_remaining(self.base, at, now).map(millis),
            }),
            servers: (0..cx.config.servers.len()).map(candidate).collect(),
            trial: system.trial,
            because,
            waits: self.wait_reasons(at, &wanted, now),
            wanted: self.server_names(wanted),
            lease: self.base.needs_lease(at).then(|| self.base.leases.explain(cx, at, now)),
            cases: self.explain_cases(at, now),
            moves: self.moves_of(at, now),
            isolated: status.isolated,
            holders: status.holders,
            checks: status.checks,
            failure: status.failure,
        })
    }

    /// Returns why an item cannot be at home although that server is up; none if that is not so.
    pub(crate) fn unfit_home_reason(&self, at: ItemRef) -> Option<Reason> {
        let home = self.items.table.home(at)?;
        let unfit = self.items.fitness_on(self.base, home, at) == Fitness::Unhealthy;
        let reason = if self.base.cx.has_health_check(at) { Reason::HealthCheck } else { Reason::Unusable };
        (self.base.members.view.is_up(home) && unfit).then_some(reason)
    }

    /// Returns the server that died holding an item, unless another one has had it since.
    pub(crate) fn last_dead_holder(&self, at: ItemRef) -> Option<usize> {
        let cx = &self.base.cx;
        let id = cx.item_id(at);
        let me = cx.own_hash();
        let last = cx.history.moves.iter().rev().find(|moved| moved.item == id && moved.server != me)?;
        if last.kind == MoveKind::Died { cx.server_with(last.server) } else { None }
    }

    /// Returns the item with this name. [`Self::explain`] says which names are possible.
    pub(crate) fn find_item(&self, name: &str) -> Result<ItemRef, String> {
        let named = |at: &ItemRef| {
            let system = &self.base.cx.config.systems[at.system];
            let item = &system.items[at.item];
            let whole = name.strip_prefix(system.name.as_str()).and_then(|rest| rest.strip_prefix('/'));
            item.is_called(name) || whole.is_some_and(|rest| item.is_called(rest))
        };
        let found: Vec<_> = self.base.cx.item_refs().filter(named).collect();
        match &found[..] {
            [] => Err(format!("there is no item {name}; run `flip status` to list the items")),
            [one] => Ok(*one),
            several => {
                let whole = |at: &ItemRef| {
                    let system = &self.base.cx.config.systems[at.system];
                    format!("{}/{}", system.name, system.items[at.item].name)
                };
                let names: Vec<_> = several.iter().map(whole).collect();
                Err(format!("item name {name} is ambiguous: use {}", names.join(" or ")))
            }
        }
    }

    fn server_names(&self, servers: impl IntoIterator<Item = usize>) -> Vec<String> {
        servers.into_iter().map(|server| self.base.cx.server_name(server)).collect()
    }

    /// Returns how many items of a system placement gives to each server.
    pub(crate) fn items_per_server(&self, system: usize) -> Vec<usize> {
        let mut loads = vec![0; self.base.cx.config.servers.len()];
        for item in 0..self.base.cx.config.systems[system].items.len() {
            for server in self.items.assigned_holders(self.base, ItemRef { system, item }) {
                loads[*server] += 1;
            }
        }
        loads
    }

    /// Returns the reasons against a server as a place for an item. `isolated` is true if this node
    /// has no quorum and the item goes to a reachable server.
    fn obstacles(&self, at: ItemRef, server: usize, isolated: bool, now: Time) -> Vec<PlacementObstacle> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let mut against = Vec::new();
        if !cx.config.takes_part(server, at.system) {
            return vec![PlacementObstacle::NotInSystem];
        }
        let items = &cx.config.systems[at.system].items;
        if !items[at.item].may_be_on(server) {
            return vec![PlacementObstacle::NotListed];
        }
        let is_there = |item: &usize| {
            self.items.assigned_holders(self.base, ItemRef { item: *item, ..at }).contains(&server)
        };
        let rivals = placement::apart_from(items, at.item).into_iter().filter(is_there);
        against.extend(rivals.map(|item| PlacementObstacle::Apart { from: items[item].name.clone() }));
        let record = members.view.get(server);
        let since_ms = millis(now.since(record.since));
        match record.life {
            Liveness::Down => {
                let ballots = record.verdict.iter().flat_map(|verdict| verdict.ballots.clone());
                let voters = self.server_names(ballots.filter_map(|ballot| cx.server_of(ballot)));
                against.push(PlacementObstacle::Down { since_ms, voters });
            }
            Liveness::Left => against.push(PlacementObstacle::Left { since_ms }),
            Liveness::Up | Liveness::Unknown
                if isolated && server != cx.config.me && members.is_unreachable(server) =>
            {
                against.push(PlacementObstacle::OutOfReach);
            }
            Liveness::Up | Liveness::Unknown => {}
        }
        if gossip.is_drained(cx, server) {
            against.push(PlacementObstacle::Drained);
        }
        if gossip.is_inactive(members, server) {
            against.push(PlacementObstacle::Inactive { reasons: gossip.inactive_reasons(members, server) });
        }
        if gossip.is_departing(cx, members, server) {
            against.push(PlacementObstacle::Leaving);
        }
        let hold_down_end = members.hold_down_end(cx, server, now);
        if hold_down_end > now
            && record.life == Liveness::Up
            && cx.config.systems[at.system].kind == SystemKind::Shard
        {
            against.push(PlacementObstacle::Immature { for_ms: millis(hold_down_end.since(now)) });
        }
        against.extend(self.fitness_obstacles(at, server, now));
        if let Some(on) = gossip.unclean_on(cx, cx.item_id(at)) {
            against.push(PlacementObstacle::Unclean { on: cx.server_name(on) });
        }
        if let Some(on) = self.items.host_owner(self.base, at) {
            against.push(PlacementObstacle::HostHas { on: cx.server_name(on) });
        }
        against
    }

    /// Returns whether a server that is not ready for an item may wait for the item's program under
    /// `notify`. Other servers do not report what they wait for.
    pub(crate) fn may_be_preparing(&self, at: ItemRef, server: usize) -> bool {
        let cx = &self.base.cx;
        match server == cx.config.me {
            true => self.items.links.is_preparing(at),
            false => cx.config.item_at(at).notify.is_some(),
        }
    }

    /// Returns the reasons from health checks, the item's link and its hooks.
    fn fitness_obstacles(&self, at: ItemRef, server: usize, now: Time) -> Vec<PlacementObstacle> {
        let mut against = Vec::new();
        let is_local = server == self.base.cx.config.me;
        let unusable = if is_local { self.items.unusable_status(self.base, at, now) } else { None };
        let returns_in_ms = unusable.as_ref().and_then(|unusable| unusable.returns_in_ms);
        let fails_preflight = match is_local {
            true => self.items.preflights.fitness(at) != Fitness::Fit,
            false => self.reported_problem(at, server).is_some(),
        };
        let fitness = match self.items.fitness_on(self.base, server, at) {
            // It has an error to show, as a check has.
            Fitness::Unproven if fails_preflight => Fitness::Unhealthy,
            fitness => fitness,
        };

        match fitness {
            Fitness::Fit => {}
            Fitness::Young | Fitness::Unproven if self.may_be_preparing(at, server) => {
                against.push(PlacementObstacle::Preparing { for_ms: returns_in_ms });
            }
            Fitness::Young | Fitness::Unproven => {
                against.push(PlacementObstacle::Unproven { returns_in_ms });
            }
            Fitness::Unhealthy if is_local => {
                let checks = self.items.check_status(at, now).into_iter();
                let failed = checks.filter(|check| check.health == CheckHealth::Unhealthy);
                let checks =
                    failed.map(|check| FailedCheck { check: check.check, error: check.error }).collect();
                let ongoing = unusable.filter(|unusable| unusable.returns_in_ms.is_none());
                against.push(PlacementObstacle::Unhealthy { checks, trouble: ongoing.map(|link| link.why) });
            }
            Fitness::Unhealthy => {
                let problem = self.reported_problem(at, server);
                against.push(PlacementObstacle::Unhealthy { checks: Vec::new(), trouble: problem });
            }
        }
        if self.items.has_only_hook_failure(self.base, server, at) {
            let error = match is_local {
                true => self.items.table.failure(at, now).map(|failure| failure.error),
                false => self.reported_problem(at, server),
            };
            against.push(PlacementObstacle::HooksFailing { error });
        }
        against
    }

    /// Returns everything that keeps an item from being where it belongs.
    pub(crate) fn wait_reasons(&self, at: ItemRef, wanted: &[usize], now: Time) -> Vec<WaitReason> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let id = cx.item_id(at);
        let me = cx.config.me;
        let state_on = |server: usize| self.items.state_on(self.base, server, at);
        let has = |server: usize| {
            (server == me || members.view.is_up(server)) && state_on(server) == ItemState::Active
        };
        let mut waits = Vec::new();
        if let Some(on) = gossip.unclean_on(cx, id) {
            waits.push(WaitReason::Unclean { on: cx.server_name(on) });
        } else if let Some(on) = self.items.host_owner(self.base, at) {
            waits.push(WaitReason::HostHas { on: cx.server_name(on) });
        } else if wanted.is_empty() {
            waits.push(WaitReason::NobodyMay);
        }
        let missing: Vec<_> = wanted.iter().copied().filter(|server| !has(*server)).collect();
        let holders = (0..cx.config.servers.len()).filter(|server| has(*server));
        let extra: Vec<_> = holders.filter(|server| !wanted.contains(server)).collect();
        if self.items.table.stale {
            waits.push(WaitReason::Settling);
        }
        let is_misplaced = !missing.is_empty() || !extra.is_empty();
        if !members.has_quorum && is_misplaced {
            let live = (0..cx.config.servers.len()).filter(|server| members.view.is_up(*server)).count();
            waits.push(WaitReason::NoQuorum { live, quorum: cx.config.quorum });
        }
        if !waits.is_empty() || is_misplaced {
            let shares = |server: &usize| !members.has_quorum || cx.config.takes_part(*server, at.system);
            let peers = cx.others().filter(shares);
            let blocked = peers.filter_map(|server| members.describe_blocked_transport(cx, server));
            waits.extend(blocked.map(|what| WaitReason::PathBlocked { what }));
        }
        // The present holder may be the server that does not answer.
        for server in wanted.iter().chain(&extra).copied().collect::<BTreeSet<_>>() {
            if members.cases.get(&server).is_some_and(Case::is_silent) {
                let ballots = members.down_ballots(cx, server, now).len();
                waits.push(WaitReason::Case {
                    server: cx.server_name(server),
                    ballots,
                    quorum: cx.config.quorum,
                    heard_by: self.server_names(members.heard_by(cx, server, now)),
                });
            }
        }
        for server in missing {
            if server == me {
                self.add_local_wait_reasons(at, now, &mut waits);
            } else if members.view.is_live(server) {
                waits.push(WaitReason::NotYet { server: cx.server_name(server), state: state_on(server) });
            }
        }
        for server in extra {
            let others: Vec<_> =
                wanted.iter().filter(|to| **to != server).map(|to| cx.server_name(*to)).collect();
            let has_first = !cx.config.item_at(at).first.is_empty();
            if others.is_empty() {
                continue;
            }
            let from = cx.server_name(server);
            let local_wait = if server == me { self.items.release_wait(self.base, at, now) } else { None };
            waits.push(match local_wait {
                Some(ReleaseWait::SuccessorPong(successor)) => {
                    WaitReason::AsksHolder { holder: cx.server_name(successor) }
                }
                Some(ReleaseWait::OtherConfig | ReleaseWait::SuccessorConfigs(_)) => {
                    WaitReason::OtherConfig { holder: from }
                }
                Some(ReleaseWait::VoterSetChange { until }) => {
                    WaitReason::VotersChanged { from, in_ms: millis(until.since(now)) }
                }
                _ if has_first || self.base.needs_lease(at) => WaitReason::Releasing { from },
                _ if wanted.iter().any(|to| *to != server && has(*to)) => {
                    WaitReason::Lingers { from, to: others }
                }
                Some(_) | None => WaitReason::Handover { from, to: others },
            });
        }
        if self.items.item_state(at).0 == ItemState::Releasing && self.items.table.running_hook(at).is_some()
        {
            self.add_local_wait_reasons(at, now, &mut waits);
        }
        waits.dedup();
        waits
    }

    /// Adds what this node has to wait for before it can take or release an item.
    pub(crate) fn add_local_wait_reasons(&self, at: ItemRef, now: Time, waits: &mut Vec<WaitReason>) {
        if let Some((_, action)) = self.items.table.running_hook(at) {
            let since_ms = millis(now.since(self.items.item_state(at).1));
            waits.push(WaitReason::HookRuns { action: action.name().to_owned(), since_ms });
            return;
        }
        if let Some(failure) = self.items.table.failure(at, now)
            && let Some(in_ms) = failure.retry_ms
        {
            waits.push(WaitReason::Retry { error: failure.error, in_ms });
        }
        if let Some(running) = self.items.table.queue.blocking_hooks(at) {
            let limit = self.base.cx.config.systems[at.system].hooks.parallel;
            waits.push(WaitReason::Parallel { running, limit });
        }
        let is_being_taken = self.items.demand(self.base, at) == ItemDemand::Here
            && matches!(self.items.item_state(at).0, ItemState::Standby | ItemState::Acquiring);
        if !is_being_taken {
            return;
        }
        let Some(wait) = self.items.take_wait(self.base, at, now) else { return };
        let name = |server| self.base.cx.server_name(server);
        match wait {
            TakeWait::MissingFacts(server) => waits.push(WaitReason::WordMissing { server: name(server) }),
            TakeWait::Holder(holder) | TakeWait::OtherConfig(holder) | TakeWait::FormerLease(holder) => {
                waits.push(WaitReason::OtherConfig { holder: name(holder) });
            }
            TakeWait::HolderPong(holder) | TakeWait::Flags(holder) => {
                waits.push(WaitReason::AsksHolder { holder: name(holder) })
            }
            TakeWait::Stop(holder) => waits.push(WaitReason::Releasing { from: name(holder) }),
            TakeWait::Probe(_) => waits.extend(self.arp_witness_wait(at, now)),
            TakeWait::Home(_) | TakeWait::OtherVersion => waits.push(WaitReason::Settling),
            TakeWait::Lease => {
                let lease = self.base.leases.explain(&self.base.cx, at, now);
                waits.push(WaitReason::Lease { granted: lease.granted.len(), needed: lease.needed });
            }
        }
    }

    /// Returns the wait for another host that answers ARP or NDP probes for an item; none if nobody
    /// has answered yet.
    fn arp_witness_wait(&self, at: ItemRef, now: Time) -> Option<WaitReason> {
        let responder = self.items.table.responder(at)?;
        if let Some(on) = self.items.external_owner(self.base, at) {
            return Some(WaitReason::HostHas { on });
        }
        let timeout = self.items.takeover_delay_limit(self.base, at)?;
        let by = responder.server.and_then(|server| self.base.cx.server_with(server));
        Some(WaitReason::StillAnswered {
            by: by.map(|by| self.base.cx.server_name(by)),
            mac: format_mac(responder.mac),
            since_ms: millis(now.since(responder.since)),
            taken_in_ms: millis((responder.since + timeout).since(now)),
        })
    }

    /// Returns the open cases about servers that take part in the item's system.
    pub(crate) fn explain_cases(&self, at: ItemRef, now: Time) -> Vec<CaseExplanation> {
        let LowerLayers { cx, members, .. } = self.base;
        let takes_part = |server: &usize| cx.config.takes_part(*server, at.system);
        let cases = members.cases.iter().filter(|(server, _)| takes_part(server));
        let explanations = cases.map(|(server, case)| CaseExplanation {
            server: cx.server_name(*server),
            cause: case.cause.name().to_owned(),
            since_ms: millis(now.since(case.opened)),
            ballots: self.down_voters(*server, now),
            quorum: cx.config.quorum,
            abstains: case.abstained,
        });
        explanations.collect()
    }

    /// Returns the last moves of all items, oldest first, up to
    /// [`limits::MOVE_HISTORY_LEN`](crate::base::limits::MOVE_HISTORY_LEN).
    pub(crate) fn moves(&self, now: Time) -> Vec<ItemMoveSummary> {
        let named = |moved: &PastMove| {
            let at = self.base.cx.find_item(moved.item)?;
            let system = &self.base.cx.config.systems[at.system];
            let MoveSummary { ago_ms, server, what, trigger } = self.summarize_move(moved, now)?;
            let (system, item) = (system.name.clone(), system.items[at.item].name.clone());
            Some(ItemMoveSummary { system, item, ago_ms, server, what, trigger })
        };
        // Moves of items and servers that have left the config are not shown.
        self.base.cx.history.moves.iter().filter_map(named).collect()
    }

    /// Returns a move with names instead of ids; none if its server has left the config.
    pub(crate) fn summarize_move(&self, moved: &PastMove, now: Time) -> Option<MoveSummary> {
        let server = self.base.cx.server_with(moved.server)?;
        let is_last_resort =
            moved.kind == MoveKind::Came && moved.was_drained && moved.trigger == Some(Reason::Drain);
        let trigger = if is_last_resort { Some("last_resort") } else { moved.trigger.map(Reason::name) };
        Some(MoveSummary {
            ago_ms: millis(now.since(moved.at)),
            server: self.base.cx.server_name(server),
            what: moved.kind,
            trigger: trigger.map(str::to_owned),
        })
    }

    /// Returns the last moves of one item, oldest first.
    pub(crate) fn moves_of(&self, at: ItemRef, now: Time) -> Vec<MoveSummary> {
        let id = self.base.cx.item_id(at);
        let moves: Vec<_> = self.base.cx.history.moves.iter().filter(|moved| moved.item == id).collect();
        let last = &moves[moves.len().saturating_sub(MAX_MOVES_SHOWN)..];
        last.iter().filter_map(|moved| self.summarize_move(moved, now)).collect()
    }
}
