//! Builds the answer to `flip plan`: where the items would go after a change, and why a server
//! should not stop.
//!
//! `placement::plan` computes the moves. This file gives it the node's present state, adds the
//! advice for the operator, and limits the cost, because a plan runs in the node's event loop.

use crate::base::id::ItemRef;
use crate::base::limits::{MAX_PLAN_COST, MAX_PLAN_EVENTS};
use crate::base::time::Time;
use crate::config::{Check, Config};
use crate::node::explain::Observer;
use crate::node::items::host::host_items::{MAX_LISTED_NAMES, abbreviated_list};
use crate::placement::plan::stop::{StopImpact, impact_of_stop};
use crate::placement::plan::{self, Plan, WhatIf};
use crate::report::hint::join_first_names;

impl Observer<'_> {
    /// Returns where the items would go if all of these events happened at once.
    ///
    /// # Errors
    /// If a server or a system is unknown, an item to be added exists, or there are too many
    /// events: one line for the operator.
    pub(crate) fn plan(&self, what_if: &[WhatIf], now: Time) -> Result<Plan, String> {
        let cx = &self.base.cx;
        check_cost(&cx.config, what_if)?;
        let mut plan = plan::plan(&cx.config, &self.items.cluster_state(self.base, now), what_if.to_vec())?;

        for event in what_if {
            if let WhatIf::Stop(id) = event
                && let Some(server) = cx.config.servers.iter().position(|server| server.id == *id)
                && let Some(refusal) = self.reason_against_stop(server, now)
            {
                plan.against.push(refusal);
            }
        }

        // The plan places all items, even those that something other than flip has set up on a
        // host, so a note names these. Systems in a `trial` are left out, because there another
        // tool is meant to have the items.
        let names: Vec<_> = cx
            .item_refs()
            .filter(|at| !cx.config.systems[at.system].trial)
            .filter(|at| self.items.external_owner(self.base, *at).is_some())
            .map(|at| cx.config.item_at(at).name.as_str())
            .collect();
        if !names.is_empty() {
            plan.notes.push(format!(
                "items currently set up outside of flip: {}. The plan assumes that flip manages these items",
                abbreviated_list(&names, MAX_LISTED_NAMES)
            ));
        }
        Ok(plan)
    }

    /// Returns why a server should not stop now; none if no item would be missing then.
    fn reason_against_stop(&self, server: usize, now: Time) -> Option<String> {
        let config = &self.base.cx.config;
        let mut impact = impact_of_stop(config, &self.items.cluster_state(self.base, now), server);
        // An item that is set up outside of flip does not depend on the daemon that stops.
        impact.lost_items.retain(|at| self.items.external_owner(self.base, *at).is_none());
        let first = *impact.lost_items.first()?;

        let id = &config.servers[server].id;
        let names: Vec<_> = impact.lost_items.iter().map(|at| config.item_at(*at).name.as_str()).collect();
        let names = join_first_names(&names);
        let advice = self.stop_advice(server, first, &impact);
        Some(format!("{id} cannot be stopped safely now: no server would hold {names}. {advice}"))
    }

    /// Returns what has to happen before a server can stop without the loss of an item.
    fn stop_advice(&self, server: usize, lost: ItemRef, impact: &StopImpact) -> String {
        let config = &self.base.cx.config;
        // If a quorum remains after the stop, the item is lost because no other server is ready for
        // it, so the advice is about the servers that may hold it. If no quorum remains, the advice
        // is about the voters that are stopped already.
        let mut required_servers: Vec<_> = if impact.has_quorum {
            config.allowed_servers(lost).collect()
        } else {
            impact.stopped_servers.iter().copied().filter(|other| config.voters.contains(other)).collect()
        };
        required_servers.retain(|other| *other != server);

        if required_servers.is_empty() && impact.has_quorum {
            return "The config allows no other server to take over".to_owned();
        }
        if required_servers.is_empty() {
            return "With this config, the cluster has no quorum without this server".to_owned();
        }

        // The item follows a role, such as a database's primary. Waiting would never end, because
        // the other servers fail that check for as long as this server has the role.
        if impact.has_quorum && config.item_checks(lost).any(Check::tests_a_role) {
            let name = &config.item_at(lost).name;
            return format!("Switch over first, so that another server has the role that {name} follows");
        }

        let awaited: Vec<_> = required_servers
            .into_iter()
            .map(|other| {
                format!("{} ({})", config.servers[other].id, self.standby_obstacle(lost, other).reason)
            })
            .collect();
        let awaited: Vec<_> = awaited.iter().map(String::as_str).collect();
        format!("Wait for {}", join_first_names(&awaited))
    }
}

/// Refuses a plan that would block the event loop for too long. A single event is always allowed.
fn check_cost(config: &Config, what_if: &[WhatIf]) -> Result<(), String> {
    let events = what_if.len();
    if events > MAX_PLAN_EVENTS {
        return Err(format!("found {events} events in one plan, expected at most {MAX_PLAN_EVENTS}"));
    }

    let passes: usize = what_if.iter().map(|event| estimated_passes(config, event)).sum();
    let added = what_if.iter().filter(|event| matches!(event, WhatIf::AddItem { .. })).count();
    let items: usize = config.systems.iter().map(|system| system.items.len()).sum();
    if events > 1 && passes.saturating_mul(items + added) > MAX_PLAN_COST {
        return Err(format!(
            "a plan with {events} events and {items} items would block this server for too long; use fewer \
             events per plan, especially fewer `stop` events"
        ));
    }
    Ok(())
}

/// Returns about how often a plan visits each item for an event.
fn estimated_passes(config: &Config, event: &WhatIf) -> usize {
    match event {
        // A stop runs the placement of all items several times.
        WhatIf::Stop(_) => 100 * config.servers.len(),
        WhatIf::AddItem { .. } => 5,
        WhatIf::Down(_) | WhatIf::Up(_) | WhatIf::Drain(_) | WhatIf::Undrain(_) => 1,
    }
}
