//! Hints: problems that need an operator, with their remedies. This file collects all of them, and
//! has those about the key and the removal of this server.
//!
//! `flip status` shows the result of `Observer::hints`. A hint has a text for the problem, and
//! steps: `act` adds advice in words, `run` a command, and `run_on` a command for other servers.
//! Each function here returns no hint if its problem does not exist.

mod items;
mod network;
mod refused;
mod round_trip;
#[cfg(test)]
mod tests;

use serde_json::{Map, json};

use crate::base::time::Time;
use crate::catalog::Edit;
use crate::config::{DEFAULT_PORT, default_key};
use crate::io::Command;
use crate::node::explain::Observer;
use crate::node::items::base::LowerLayers;
use crate::report::hint::{OperatorHint, StepPrecondition};
use crate::wire::ring::key_id;

/// The key under which a daemon reports that it may not take an item down in time. No name of a
/// system has a space.
pub const GUARD_PROBLEM: &str = "late down";

impl Observer<'_> {
    /// Returns all hints, the most urgent first.
    pub(crate) fn hints(&self, now: Time) -> Vec<OperatorHint> {
        let cx = &self.base.cx;
        let mut hints = Vec::new();
        hints.extend(self.removed_hint());
        hints.extend(self.address_mismatch_hint());
        hints.extend(self.network_hints(now));
        hints.extend(self.cluster.catalog_hints(self.base));
        hints.extend(self.copy_hints());
        hints.extend(self.unheld_hints());
        hints.extend(self.failover_hints(now));
        hints.extend(self.reset_hint());
        hints.extend(self.former_definition_hint(now));
        hints.extend(self.ban_hints());
        hints.extend(self.last_server_hints());
        hints.extend(self.stopped_items_hint());
        hints.extend(self.missing_servers_hint(now));
        hints.extend(cx.nat_hints(now));
        hints.extend(cx.address_hints());
        hints.extend(self.cluster.lookup_hints(self.base));
        hints.extend(self.base.leases.clock_hints(cx, now));
        hints.extend(self.items.host.own_address_hint(self.base));
        hints.extend(self.items.external_copy_hint(self.base));
        hints.extend(self.manual_failback_hints());
        hints.extend(self.split_brain_hints());
        hints.extend(self.late_down_hints());
        hints.extend(self.key_hint());
        hints.extend(self.undecryptable_hints(now));
        hints.extend(self.wrong_address_hints(now));

        // A server that has lost its disk refuses edits until its catalog is complete again, so the
        // commands of the hints have to run on other servers.
        let refuses_edits = self.catalog_status().is_some_and(|catalog| !catalog.complete);
        for hint in &mut hints {
            // In a federation the members are whole sites, and commands need `--global`.
            hint.global = cx.is_federation;
            if refuses_edits {
                hint.redirect_edits(&cx.ids(&self.base.members.up_others(cx)));
            }
        }
        hints
    }

    /// Returns the hints about waits that are no fault: for the first quorum, and for the leases of
    /// a dead server.
    pub(crate) fn normal_waits(&self, now: Time) -> Vec<OperatorHint> {
        self.first_quorum_hint().into_iter().chain(self.failover_hints(now)).collect()
    }

    /// Returns a hint for each server that may not take an item down before its lease ends.
    fn late_down_hints(&self) -> Vec<OperatorHint> {
        let config = &self.base.cx.config;
        if !config.systems.iter().any(|system| system.has_script()) {
            return Vec::new();
        }

        let hint_for = |server: usize| {
            let problem = self.reported_problems(server).remove(GUARD_PROBLEM)?;
            let id = &config.servers[server].id;
            Some(OperatorHint::new(format!(
                "if {id} is cut off or its daemon dies, an item may run on two servers: {problem}"
            )))
        };
        (0..config.servers.len()).filter_map(hint_for).collect()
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
        // The `false` below leaves `--force` out of the suggested command.
        let hint = OperatorHint::new("this server is not in the cluster's config, so it holds no items")
            .act("if the removal is intended, stop this daemon")
            .run_on(cx.other_ids(), intent, Command::from_edits(vec![edit], false));
        Some(hint)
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
}
