//! Builds the answer to `flip why`: why an item is where it is, and what it waits for.
//!
//! `Observer::explain` puts the answer together from `obstacles.rs` (the reasons against each
//! server), `waits.rs` and `moves.rs`.

#[cfg(test)]
mod tests;

use crate::base::event::Reason;
use crate::base::id::ItemRef;
use crate::base::time::{Time, millis};
use crate::config::SystemKind;
use crate::node::explain::Observer;
use crate::node::explain::obstacles::PlacementScope;
use crate::node::items::base::LowerLayers;
use crate::placement;
use crate::report::why::{
    CandidateServer, CaseExplanation, HomeExplanation, ItemExplanation, PlacementReason, StayExplanation,
};

impl Observer<'_> {
    /// Returns why an item is where it is. `name` is its name or one of its addresses, or
    /// `system/name` if several systems have an item of that name.
    ///
    /// # Errors
    /// If there is no such item, or more than one: one line for the operator.
    pub(crate) fn explain(&self, name: &str, now: Time) -> Result<ItemExplanation, String> {
        let cx = &self.base.cx;
        let at = self.find_item(name)?;
        let system = &cx.config.systems[at.system];
        let spec = &system.items[at.item];
        let status = self.item_status(at, now);

        // Without a quorum, an item with `"isolated": "take"` still goes to one of the servers that
        // this node can reach.
        let is_isolated = self.base.is_placed_over_reachable(at);
        let scope = if is_isolated { PlacementScope::ReachableServers } else { PlacementScope::LiveServers };
        let assigned = self.items.assignment.assigned_holders(self.base, at).to_vec();
        let home = self.items.assignment.home(at);
        let because = match &assigned[..] {
            [] => PlacementReason::Nobody,
            _ if system.kind == SystemKind::Replicate => PlacementReason::Replicated,
            _ if is_isolated => PlacementReason::InReach,
            [one] if home == Some(*one) => PlacementReason::Home,
            // Away from home, an item goes to the server with the fewest items.
            _ => PlacementReason::Fewest,
        };

        Ok(ItemExplanation {
            node: cx.server_name(cx.config.me),
            system: system.name.clone(),
            item: spec.name.clone(),
            replicated: system.kind == SystemKind::Replicate,
            home: home.map(|home| HomeExplanation {
                server: cx.server_name(home),
                // A home has one of three sources. The config names it (`preferred`), or it was
                // stored at runtime, as by `flip move` (`kept`). Otherwise the items are dealt
                // round-robin, and the home follows from the item's `place` in its system and the
                // servers in `dealt_over`.
                preferred: spec.prefer == Some(home),
                kept: spec.prefer != Some(home) && spec.home == Some(home),
                place: at.item + 1,
                dealt_over: self.server_names(placement::members(&cx.config, at.system)),
            }),
            stay: spec.stay.filter(|server| home != Some(*server)).map(|server| StayExplanation {
                server: cx.server_name(server),
                failback: spec.policy.failback.to_string(),
                home_in_ms: self.items.assignment.failback_remaining(self.base, at, now).map(millis),
            }),
            servers: self.candidate_servers(at, scope, now),
            trial: system.trial,
            because,
            waits: self.wait_reasons(at, &assigned, now),
            wanted: self.server_names(assigned),
            lease: self.base.needs_lease(at).then(|| self.base.leases.explain(cx, at, now)),
            cases: self.explain_cases(at, now),
            moves: self.moves_of(at, now),
            isolated: status.isolated,
            holders: status.holders,
            checks: status.checks,
            failure: status.failure,
        })
    }

    /// Returns the item with this name. [`Self::explain`] says which names are possible.
    pub(crate) fn find_item(&self, name: &str) -> Result<ItemRef, String> {
        let config = &self.base.cx.config;
        let found: Vec<_> = self.base.cx.item_refs().filter(|at| self.is_item_called(*at, name)).collect();
        match &found[..] {
            [] => Err(format!("there is no item {name}; run `flip status` to list the items")),
            [one] => Ok(*one),
            several => {
                let names: Vec<_> = several
                    .iter()
                    .map(|at| format!("{}/{}", config.systems[at.system].name, config.item_at(*at).name))
                    .collect();
                Err(format!("item name {name} is ambiguous: use {}", names.join(" or ")))
            }
        }
    }

    /// Returns whether `name` means an item, with or without `system/` before it.
    fn is_item_called(&self, at: ItemRef, name: &str) -> bool {
        let system = &self.base.cx.config.systems[at.system];
        let item = &system.items[at.item];
        let without_system = name.strip_prefix(system.name.as_str()).and_then(|rest| rest.strip_prefix('/'));
        item.is_called(name) || without_system.is_some_and(|rest| item.is_called(rest))
    }

    /// Returns every server with the reasons for and against it as the holder of an item.
    fn candidate_servers(&self, at: ItemRef, scope: PlacementScope, now: Time) -> Vec<CandidateServer> {
        let LowerLayers { cx, members, .. } = self.base;
        let usable = members.usable_servers(cx, scope == PlacementScope::LiveServers);
        let eligible = self.items.eligibility_rules(self.base, at.system, &usable, now).eligible(at.item);
        let loads = self.items_per_server(at.system);

        (0..cx.config.servers.len())
            .map(|server| CandidateServer {
                server: cx.server_name(server),
                eligible: eligible[server],
                against: self.obstacles(at, server, scope, now),
                items: loads[server],
            })
            .collect()
    }

    /// Returns how many items of a system placement gives to each server.
    pub(crate) fn items_per_server(&self, system: usize) -> Vec<usize> {
        let mut loads = vec![0; self.base.cx.config.servers.len()];
        for item in 0..self.base.cx.config.systems[system].items.len() {
            for server in self.items.assignment.assigned_holders(self.base, ItemRef { system, item }) {
                loads[*server] += 1;
            }
        }
        loads
    }

    /// Returns the open cases about servers that take part in the item's system.
    pub(crate) fn explain_cases(&self, at: ItemRef, now: Time) -> Vec<CaseExplanation> {
        let LowerLayers { cx, members, .. } = self.base;
        let cases = members.cases.iter().filter(|(server, _)| cx.config.takes_part(**server, at.system));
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

    /// Returns why an item is unhealthy on its home server, if that server is up; none otherwise.
    pub(crate) fn unfit_home_reason(&self, at: ItemRef) -> Option<Reason> {
        let home = self.items.assignment.home(at)?;
        self.items.unhealthy_reason(self.base, at, home).filter(|_| self.base.members.view.is_up(home))
    }

    pub(super) fn server_names(&self, servers: impl IntoIterator<Item = usize>) -> Vec<String> {
        servers.into_iter().map(|server| self.base.cx.server_name(server)).collect()
    }
}
