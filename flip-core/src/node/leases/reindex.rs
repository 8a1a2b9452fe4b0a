//! Carries the state of the leases over to a new config, in which items and servers may have other
//! positions. `IndexMap` translates the old positions to the new ones.
//!
//! Both roles of a node, `holder` and `voter`, keep tables by the position of an item in the
//! `ItemIndex`, which numbers the items of all systems.

use crate::base::limits;
use crate::config::Config;
use crate::config::index_map::{IndexMap, rekey};
use crate::node::channel::ctx::Ctx;
use crate::node::leases::{NodeLeases, heartbeat, lease_quorum, uses_leases_or_lifetimes};
use crate::rules::lease::ItemIndex;

impl NodeLeases {
    /// Remaps positions after a config change. The new config must still have every item that is
    /// claimed here or promised to a server. `cx` has that config.
    pub(crate) fn reindex(&mut self, cx: &Ctx, to: &IndexMap, old_config: &Config, old: &ItemIndex) {
        let (config, new, granters) = (&*cx.config, &cx.item_index, cx.lease_granters());
        let items = new.len();
        let new_position =
            |before: usize| if to.keeps_items() { Some(before) } else { new.find(old.id(before)) };
        let lease = self.conditions.lease(config);
        // The shared deadline outlasts a change of an agreed set of voters (`keep_deadlines`), but
        // not one of the voters that a config lists.
        let old_voters = old_config.voters.iter().map(|voter| to.server(*voter));
        let keeps_voters = old_voters.eq(config.voters.iter().copied().map(Some));
        if cx.voting.set().is_none() && (old_config.quorum != config.quorum || !keeps_voters) {
            self.detach_all();
        }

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
            claim_window: _,
            next_claim: _,
            renewals,
            last_round: _,
            voters_to_resync,
            heartbeats_expected,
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
            has_heartbeat,
            has_hook_leases,
            backlog: _,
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
        if !to.keeps_items() {
            rekey(&mut tokens.0, new_position);
            // The counter keeps the last accepted token of each item, and some items may be gone
            // now. Dropping all is safe, because it then accepts only tokens above all known ones.
            token_counter.forget_items();
            shared.reindex_items(new_position);
            rekey(pending_claims, new_position);
            rekey(kernel_lifetimes, new_position);
            *reported_as_held =
                std::mem::take(reported_as_held).into_iter().filter_map(new_position).collect();
            rekey(first_lease_deadlines, new_position);
        }
        if !to.keeps_servers() {
            // Each claim has a fencing token, with the votes for that token by the voter's
            // position.
            for token in tokens.0.values_mut().filter(|token| !token.votes.is_empty()) {
                to.by_server(&mut token.votes);
            }
        }

        if !to.keeps_items() || !to.keeps_servers() {
            voter.reindex(to, (items, &new_position), |before| old.id(before));
        }
        clock_drift.reindex(to);

        let claims = holder.count();
        let voters = ((&config.voters[..], &granters[..]), lease_quorum(config));
        holder.reindex(to, (items, &new_position), voters, lease, cx.now);
        debug_assert_eq!(holder.count(), claims, "a claimed item must stay in the config");
        shared.map_granters(|voter| to.server(voter).filter(|voter| granters.contains(voter)));

        to.by_server(renewals);
        to.set_of_servers(voters_to_resync);
        to.by_server(heartbeats_expected);
        // A call that refreshes address lifetimes may be running. Each `item` is a place in that
        // call, and stays. Only `at`, which refers to the config, is translated.
        for call in refreshes.values_mut() {
            let known = call.drain(..).filter_map(|(item, at)| Some((item, to.item(at)?)));
            *call = known.collect();
        }

        // The remaining fields follow from the new config.
        *in_use = uses_leases_or_lifetimes(config);
        *has_many_holders = config.servers.len() > limits::MAX_SMALL_CONFIG_SERVERS;
        *has_hook_leases = super::has_hook_leases(config);
        *has_heartbeat = heartbeat::has_heartbeat(config);
        self.set_length(lease);
    }
}
