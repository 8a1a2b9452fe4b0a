//! Hints about items: without a holder, away from home, or following a database with two primaries.
//!
//! A *hint* describes a problem to the operator, with steps that solve it: commands (`run`) or
//! advice in words (`act`). `hints.rs` collects the hints for `flip status`.

use std::collections::BTreeSet;

use crate::base::event::ItemState;
use crate::base::fitness::{FaultKind, Fitness};
use crate::base::id::ItemRef;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::catalog::{Edit, HOME};
use crate::config::{Check, Failback, ItemMode, ItemProperty};
use crate::io::Command;
use crate::node::explain::Observer;
use crate::node::explain::stops::AwaitedStop;
use crate::node::items::base::LowerLayers;
use crate::report::hint::{
    OperatorHint, StepPrecondition, join_first_names, join_names, pluralize, shell_operand,
};

/// Maximum number of hints about items without a holder. More would hide the others.
const MAX_UNHELD_HINTS: usize = 3;

impl Observer<'_> {
    /// Returns hints about items that no server holds, because those that may are down or drained.
    pub(super) fn unheld_hints(&self) -> Vec<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        if !members.has_quorum || members.is_removed() {
            return Vec::new();
        }

        // The items by system and by the servers that may hold them. Each such group gets one hint.
        let mut unheld: SortedMap<(usize, Vec<usize>), Vec<usize>> = SortedMap::new();
        for at in cx.item_refs() {
            // A holder may keep an item that belongs to a server that is down.
            let has_server = !self.items.assignment.assigned_holders(self.base, at).is_empty()
                || self.is_active_on_reachable_server(at);
            // An item with an external owner is not missing: a host has it outside of flip.
            if has_server || !cx.config.needs_holder(at) || self.items.external_owner(self.base, at).is_some()
            {
                continue;
            }

            let candidates =
                cx.config.allowed_servers(at).filter(|server| !cx.config.servers[*server].retired).collect();
            unheld.entry((at.system, candidates)).or_default().push(at.item);
        }

        let hints =
            unheld.iter().filter_map(|((system, servers), items)| self.unheld_hint(*system, servers, items));
        hints.take(MAX_UNHELD_HINTS).collect()
    }

    /// Returns a hint for each item that waits for a dead holder's lease, which is no fault.
    pub(super) fn failover_hints(&self, now: Time) -> Vec<OperatorHint> {
        let LowerLayers { cx, members, .. } = self.base;
        if cx.others().all(|server| members.view.is_live(server)) {
            return Vec::new();
        }

        let hints = cx.config.items_with(ItemProperty::Leased).filter_map(|at| {
            let wait = self.failover_wait_reason(at, now)?;
            Some(OperatorHint::new(wait.describe(&cx.config.item_at(at).name, &cx.config.my().id)))
        });
        hints.take(MAX_UNHELD_HINTS).collect()
    }

    pub(super) fn former_definition_hint(&self, now: Time) -> Option<OperatorHint> {
        let cx = &self.base.cx;
        let by_reports = self.items.former.waiting();
        let by_promises = self.base.leases.items_that_may_wait(cx);
        let mut items = by_reports.chain(by_promises).filter_map(|id| cx.find_item(id));
        let (at, AwaitedStop { id, name: old, server }) =
            items.find_map(|at| Some((at, self.awaited_stop(at, now)?)))?;
        let (name, server) = (&cx.config.item_at(at).name, cx.server_name(server));

        let hint = OperatorHint::new(format!(
            "{name} waits until {old} has stopped on {server}, because the edit may have given it a part of {old}"
        ));
        if self.base.gossip.failed_stop_on(cx, &self.base.members, id).is_none() {
            return Some(hint);
        }
        let is_stopped = StepPrecondition::Wish(format!("once you have stopped {old} there"));
        Some(hint.run(is_stopped, Command::ConfirmReleased { item: old }))
    }

    pub(super) fn reset_hint(&self) -> Option<OperatorHint> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let mut timed = cx.config.items_with(ItemProperty::TimedStop);
        let (at, server) =
            timed.find_map(|at| Some((at, gossip.awaits_reset_on(cx, members, cx.item_id(at))?)))?;

        let (name, server) = (&cx.config.item_at(at).name, cx.server_name(server));
        let timeout = cx.config.hook_timeout(at.system);
        let hint = OperatorHint::new(format!(
            "{name} fails to stop on {server}; if it is to move, {server} resets itself after {timeout:?} of that"
        ));
        let is_fixed = StepPrecondition::Wish("once you have removed the cause".to_owned());
        Some(hint.run(is_fixed, Command::Retry { item: name.clone() }))
    }

    pub(super) fn stopped_items_hint(&self) -> Option<OperatorHint> {
        let cx = &self.base.cx;
        let mut stopped =
            cx.config.item_modes().filter(|(_, mode)| *mode == ItemMode::Stopped).map(|(at, _)| at);
        if let Some(at) = stopped.find(|at| self.base.leases.is_stop_unconfirmed(cx.item_id(*at))) {
            let name = &cx.config.item_at(at).name;
            return Some(OperatorHint::new(format!("{name} is being stopped, and may still run")));
        }

        let names = self.items_in_mode(ItemMode::Stopped);
        let command = format!("flip item start {}", shell_operand(names.first()?));
        let verb = pluralize(names.len(), "is", "are");
        Some(OperatorHint::new(format!("{} {verb} stopped until `{command}`", join_first_names(&names))))
    }

    /// Returns a hint for each service that stays away from servers on which it has failed.
    pub(super) fn ban_hints(&self) -> impl Iterator<Item = OperatorHint> {
        let cx = &self.base.cx;
        let failing = self.base.gossip.facts.failing_items().filter_map(|id| cx.find_item(id));
        let services: BTreeSet<_> = failing.filter(|at| cx.config.systems[at.system].is_service()).collect();

        let hints = services.into_iter().filter_map(|at| {
            let is_banned = |server: &usize| self.fault_on(*server, at) == Some(FaultKind::Hooks);
            let servers: Vec<_> = cx.config.allowed_servers(at).filter(is_banned).collect();
            if servers.is_empty() || !self.is_active_on_reachable_server(at) {
                return None;
            }

            let name = &cx.config.item_at(at).name;
            let problem = format!(
                "{name} has failed on {}, and stays away from there",
                join_first_names(&cx.ids(&servers))
            );
            let is_fixed = StepPrecondition::Wish("once you have fixed the cause".to_owned());
            Some(OperatorHint::new(problem).run(is_fixed, Command::Retry { item: name.clone() }))
        });
        hints.take(MAX_UNHELD_HINTS)
    }

    /// Returns a hint for each service that stays on its last server with the resources that work.
    pub(super) fn last_server_hints(&self) -> impl Iterator<Item = OperatorHint> {
        let cx = &self.base.cx;
        let services = cx.config.systems.iter().enumerate().filter(|(_, system)| system.keeps_what_works());
        let items =
            services.flat_map(|(system, it)| (0..it.items.len()).map(move |item| ItemRef { system, item }));

        let hints = items.filter_map(|at| {
            let server = *self.items.assignment.holders(at).first()?;
            let is_starting = self.items.table.state_on(self.base, server, at) == ItemState::Acquiring;
            if !is_starting || self.fault_on(server, at) != Some(FaultKind::Missing) {
                return None;
            }

            let (name, server) = (&cx.config.item_at(at).name, cx.server_name(server));
            let problem = format!(
                "{name} has no other server left, so {server} keeps what has started, and retries the rest"
            );
            let is_fixed = StepPrecondition::Wish("once you have fixed the cause".to_owned());
            Some(OperatorHint::new(problem).run(is_fixed, Command::Retry { item: name.clone() }))
        });
        hints.take(MAX_UNHELD_HINTS)
    }

    /// Returns whether a server that answers has an item.
    pub(crate) fn is_active_on_reachable_server(&self, at: ItemRef) -> bool {
        let LowerLayers { cx, members, .. } = self.base;
        if self.items.table.local_state(at) == ItemState::Active {
            return true;
        }

        cx.others().any(|server| {
            members.view.is_up(server)
                && !members.is_unreachable(server)
                && self.base.published_state(server, at) == Some(ItemState::Active)
        })
    }

    /// Returns the hint for unheld items that only `candidates` may hold; none if one of them is
    /// available.
    fn unheld_hint(&self, system: usize, candidates: &[usize], items: &[usize]) -> Option<OperatorHint> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let spec = &cx.config.systems[system];
        let names: Vec<_> = items.iter().map(|item| spec.items[*item].name.as_str()).collect();
        let up: Vec<_> = candidates.iter().copied().filter(|server| members.view.is_up(*server)).collect();
        if up.is_empty() {
            Some(self.all_down_hint(&names, candidates))
        } else if up.iter().all(|server| gossip.is_drained(cx, *server)) {
            Some(self.all_drained_hint(&names, &up))
        } else {
            self.when_all_fail_hint(system, &up, items)
        }
    }

    /// Returns the hint for items whose only running servers are drained.
    fn all_drained_hint(&self, items: &[&str], servers: &[usize]) -> OperatorHint {
        let cx = &self.base.cx;
        let drained = cx.ids(servers);
        let mut hint = OperatorHint::new(format!(
            "{} {} not active on any server: {} {} drained, and no other server may hold {}",
            join_first_names(items),
            pluralize(items.len(), "is", "are"),
            join_names(&drained),
            pluralize(drained.len(), "is", "are"),
            pluralize(items.len(), "it", "them"),
        ));

        for id in drained {
            let intent = StepPrecondition::Wish("when maintenance is finished".into());
            hint = hint.run(intent, Command::Undrain { server: id.to_owned() });
        }
        if !cx.config.rules.drained_as_last_resort {
            hint = hint.act(r#"to let drained servers step in, set "drained_as_last_resort": true"#);
        }
        hint
    }

    /// Returns the hint for items whose only servers are down.
    fn all_down_hint(&self, items: &[&str], servers: &[usize]) -> OperatorHint {
        let down = self.base.cx.ids(servers);
        let problem = format!(
            "{} {} not active on any server: the config allows {} only on {}, and {} down",
            join_first_names(items),
            pluralize(items.len(), "is", "are"),
            pluralize(items.len(), "it", "them"),
            join_names(&down),
            pluralize(down.len(), "that server is", "those servers are"),
        );
        let mut hint =
            OperatorHint::new(problem).act(pluralize(down.len(), "start it", "start one of these servers"));

        // If a server is gone for good, the operator can remove it. Each server gets a command of
        // its own, without `force` (the `false`), because voters are removed one at a time. Before
        // the last of these servers goes, the config must name another one for the items.
        for server in servers.iter().filter(|server| !self.is_stopped_as_planned(**server)) {
            hint = hint.with_removal_step(&[self.base.cx.server_name(*server)], false);
        }
        hint
    }

    /// Returns a hint if one of these unheld items is nowhere only because of
    /// `"when_all_fail": "release"`.
    fn when_all_fail_hint(&self, system: usize, up: &[usize], items: &[usize]) -> Option<OperatorHint> {
        let mut unheld = items.iter().map(|item| ItemRef { system, item: *item });
        let at = unheld.find(|at| self.could_stay_unhealthy(*at, up))?;

        let name = &self.base.cx.config.item_at(at).name;
        let problem = format!("{name} was released because its checks fail on all servers");
        let act = r#"if a server should keep it in that case, set "when_all_fail": "keep""#;
        Some(OperatorHint::new(problem).act(act))
    }

    /// Returns whether an item's checks fail on all these servers, and it is safe to keep it there.
    /// That is not safe for an item that follows a role, such as the primary of a database, or that
    /// needs a lease (`"isolated": "drop"`).
    fn could_stay_unhealthy(&self, at: ItemRef, servers: &[usize]) -> bool {
        self.base.cx.has_health_check(at)
            && servers
                .iter()
                .all(|server| self.items.fitness.fitness_on(self.base, *server, at) == Fitness::Unhealthy)
            && !self.base.cx.config.item_checks(at).any(Check::tests_a_role)
            && !self.base.needs_lease(at)
    }

    /// Returns hints about items that follow the primary of a database, while several servers claim
    /// that role.
    pub(super) fn split_brain_hints(&self) -> Vec<OperatorHint> {
        let cx = &self.base.cx;
        cx.config
            .checked_items()
            .filter(|at| cx.config.item_checks(*at).any(Check::requires_primary))
            .filter_map(|at| self.split_brain_hint(at))
            .collect()
    }

    /// Returns the split-brain hint for one item; none if at most one server is fit for it. The
    /// item's check passes only on a primary, so each fit server claims that role.
    fn split_brain_hint(&self, at: ItemRef) -> Option<OperatorHint> {
        let cx = &self.base.cx;
        let primaries = self.items.fitness.servers_that_pass(self.base, at);
        if primaries.len() < 2 {
            return None;
        }

        let item = cx.config.item_at(at);
        let holder = primaries
            .iter()
            .find(|server| self.items.table.state_on(self.base, **server, at) == ItemState::Active);
        let whereabouts = match holder.map(|holder| &cx.config.servers[*holder].id) {
            Some(holder) if item.policy.failback != Failback::Auto => {
                format!("{} stays on {holder}", item.name)
            }
            Some(holder) => format!("{} is on {holder}", item.name),
            None => format!("no server holds {}", item.name),
        };

        let names = cx.ids(&primaries);
        let both = if names.len() == 2 { "both" } else { "all" };
        let problem =
            format!("{} {both} claim to be the primary of the database; {whereabouts}", join_names(&names));
        let act = "find the server with the newest data, then stop the others or demote them to standby";
        Some(OperatorHint::new(problem).act(act))
    }

    /// Returns hints about items that stay away from home until an operator moves them back. An
    /// item is *sticky* if it does not return by itself.
    pub(super) fn manual_failback_hints(&self) -> Vec<OperatorHint> {
        let mut hints: Vec<_> =
            self.items.sticky_items(self.base).filter_map(|at| self.manual_failback_hint(at)).collect();
        // The server on which an item stays is recorded in the catalog, and `replica` is this
        // node's copy of that.
        if self.cluster.catalog().is_none() && self.items.sticky_items(self.base).next().is_some() {
            hints.push(OperatorHint::new(
                "`failback` has no effect: this program runs without a catalog, so it cannot record which \
                 server holds each item",
            ));
        }
        hints
    }

    fn manual_failback_hint(&self, at: ItemRef) -> Option<OperatorHint> {
        let config = &self.base.cx.config;
        let item = config.item_at(at);
        if item.policy.failback != Failback::Manual {
            return None;
        }

        // `item.stay` is the server on which the item remains after a failover, if there is one.
        let stay = &config.servers[item.stay?].id;
        let home = &config.servers[self.items.assignment.home(at)?].id;
        if stay == home {
            return None;
        }

        let name = &item.name;
        let problem =
            format!("item {name} stays on {stay}, although its home is {home} (\"failback\": \"manual\")");
        let system = config.systems[at.system].name.clone();
        let edit = Edit::MoveItem { system, item: name.clone(), to: HOME.to_owned() };
        let intent = StepPrecondition::Wish("to move the item back".into());
        // The `false` is `force`, which overrides safety checks and is not needed for a move.
        Some(OperatorHint::new(problem).run(intent, Command::from_edits(vec![edit], false)))
    }
}
