//! Carries the state of the leases over to a new config, in which items and servers may have other
//! positions. `IndexMap` translates the old positions to the new ones.
//!
//! Both roles of a node, `holder` and `voter`, keep tables by the position of an item in the
//! `ItemIndex`, which numbers the items of all systems.

use crate::base::limits;
use crate::base::time::Time;
use crate::config::Config;
use crate::config::index_map::{IndexMap, rekey};
use crate::node::leases::{NodeLeases, lease_quorum, uses_leases_or_lifetimes};
use crate::rules::lease::ItemIndex;

impl NodeLeases {
    /// Remaps positions after a config change. The new config must still have every item that is
    /// claimed here or promised to a server. `granters` are the servers that grant leases now.
    pub(crate) fn reindex(
        &mut self,
        to: &IndexMap,
        (old, new): (&ItemIndex, &ItemIndex),
        (config, granters): (&Config, &[usize]),
        now: Time,
    ) {
        // Leases that are *attached* share one deadline (`shared`), which knows them by their old
        // positions. So each lease gets its own deadline back, and `shared` starts anew below.
        self.detach_all();

        let items = new.len();
        let new_position =
            |before: usize| if to.keeps_items() { Some(before) } else { new.find(old.id(before)) };
        let lease = self.conditions.lease(config);
        // The pattern names every field, so that a new one cannot be overlooked here. The fields
        // with `_` need no translation.
        let Self {
            voter,
            longest_promise: _,
            is_config_confirmed: _,
            is_quarantine_final: _,
            addresses: _,
            promised_versions,
            clock_drift,
            holder,
            shared,
            pending_claims,
            claim_batch: _,
            renewals,
            voters_to_resync,
            renewals_expected,
            pending_releases: _,
            kernel_lifetimes,
            reported_as_held,
            first_lease_deadlines,
            next_expiry: _,
            refreshes,
            next_refresh_id: _,
            lease: _,
            commands: _,
            leftover_commands_until: _,
            conditions: _,
            has_many_holders,
            in_use,
            last_membership: _,
            disks_changed_at: _,
            tokens,
            token_counter,
            deferred_votes: _,
        } = self;

        // This set only caches which systems have passed the check in `versions`, so it is dropped,
        // and the next claim repeats the check.
        promised_versions.clear();
        // Each claim has a fencing token, with the votes for that token by the voter's position.
        rekey(&mut tokens.0, new_position);
        for token in tokens.0.values_mut() {
            to.by_server(&mut token.votes);
        }
        // The counter keeps the last accepted token of each item, and some items may be gone now.
        // Dropping all entries is safe, because it then accepts only tokens above all known ones.
        token_counter.forget_items();

        if !to.keeps_items() || !to.keeps_servers() {
            voter.reindex(to, (items, &new_position), |before| old.id(before));
        }
        clock_drift.reindex(to);

        let claims = holder.count();
        let voters = ((&config.voters[..], granters), lease_quorum(config));
        holder.reindex(to, (items, &new_position), voters, lease, now);
        debug_assert_eq!(holder.count(), claims, "a claimed item must stay in the config");
        shared.reset(holder);

        rekey(pending_claims, new_position);
        to.by_server(renewals);
        to.set_of_servers(voters_to_resync);
        to.by_server(renewals_expected);
        rekey(kernel_lifetimes, new_position);
        *reported_as_held = std::mem::take(reported_as_held).into_iter().filter_map(new_position).collect();
        rekey(first_lease_deadlines, new_position);
        // A call that refreshes address lifetimes may be running. Each `item` is a place in that
        // call, and stays. Only `at`, which refers to the config, is translated.
        for call in refreshes.values_mut() {
            let known = call.drain(..).filter_map(|(item, at)| Some((item, to.item(at)?)));
            *call = known.collect();
        }

        // The remaining fields follow from the new config.
        *in_use = uses_leases_or_lifetimes(config);
        *has_many_holders = config.servers.len() > limits::MAX_SMALL_CONFIG_SERVERS;
        self.set_length(lease);
    }
}
