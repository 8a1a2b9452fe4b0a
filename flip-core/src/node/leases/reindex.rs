//! Carries the state of the leases over to a new config. Servers may have other positions there,
//! which `IndexMap` translates. Items are known by their slots in the `ItemIndex`, which do not
//! move.

use crate::base::id::ItemId;
use crate::config::Config;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::Ctx;
use crate::node::leases::{NodeLeases, heartbeat, lease_quorum, uses_leases_or_lifetimes};

impl NodeLeases {
    /// Empties the slots of items that the config no longer has. None of them may be claimed here,
    /// or promised to a server.
    pub(crate) fn forget_items(&mut self, vacated: &[(usize, ItemId)]) {
        for &(slot, id) in vacated {
            debug_assert!(!self.is_claimed(slot), "a claimed item must stay in the config");
            self.voter.forget_item(slot, id);
            self.holder.give_up(slot, id);
            self.stops.on_claim_ended(slot);
            self.definitions.named.end(slot);
            self.definitions.promised.remove(id);
            self.shared.remove(slot);
            self.tokens.0.remove(&slot);
            self.pending_claims.remove(&slot);
            self.kernel_lifetimes.remove(&slot);
            self.reported_as_held.remove(&slot);
            self.first_lease_deadlines.remove(&slot);
        }

        // The counter keeps the last accepted token of each item. Dropping all is safe, because it
        // then accepts only tokens above all known ones.
        if !vacated.is_empty() {
            self.token_counter.forget_items();
        }
    }

    /// Remaps the positions of servers after a change to the config in `cx`.
    pub(crate) fn reindex(&mut self, cx: &Ctx, to: &IndexMap, old_config: &Config) {
        let (config, granters) = (&*cx.config, cx.lease_granters());
        let lease = self.conditions.lease(config);
        // The shared deadline outlasts a change of an agreed set of voters (`keep_deadlines`), but
        // not one of the voters that a config lists.
        let old_voters = old_config.voters.iter().map(|voter| to.server(*voter));
        let keeps_voters = old_voters.eq(config.voters.iter().copied().map(Some));
        if cx.voting.set().is_none() && (old_config.quorum != config.quorum || !keeps_voters) {
            self.detach_all();
        }

        // The pattern names every field, so that a new one cannot be overlooked here. The fields
        // with `_` need no translation. One with slots belongs into `forget_items`.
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
            pending_claims: _,
            claim_window: _,
            next_claim: _,
            renewals,
            last_round: _,
            voters_to_resync,
            heartbeats_expected,
            pending_releases: _,
            kernel_lifetimes: _,
            reported_as_held: _,
            first_lease_deadlines: _,
            next_expiry: _,
            refreshes,
            next_refresh_id: _,
            last_refresh_round,
            lease: _,
            commands: _,
            leftover_commands_until: _,
            conditions: _,
            has_heartbeat,
            has_hook_leases,
            backlog: _,
            in_use,
            last_membership: _,
            stops: _,
            definitions,
            stop_checks: _,
            grants_count_from: _,
            tokens,
            token_counter: _,
            deferred_votes: _,
        } = self;

        *last_refresh_round = None;

        // This set only caches which systems have passed the check in `versions`, so it is dropped,
        // and the next claim repeats the check.
        promised_versions.clear();
        if !to.keeps_servers() {
            // Each claim has a fencing token, with the votes for that token by the voter's
            // position.
            for token in tokens.0.values_mut().filter(|token| !token.votes.is_empty()) {
                to.map_of_servers(&mut token.votes);
            }
            definitions.named.reindex(to);
            voter.reindex_servers(to, |slot| cx.item_index.id(slot));
        }
        clock_drift.reindex(to);

        let voters = ((&config.voters[..], &granters[..]), lease_quorum(config));
        holder.reindex_servers(to, voters, lease, cx.now);
        shared.map_granters(|voter| to.server(voter).filter(|voter| granters.contains(voter)));

        to.map_of_servers(renewals);
        to.set_of_servers(voters_to_resync);
        to.map_of_servers(heartbeats_expected);
        // A call that refreshes address lifetimes may be running. Each `item` is a place in that
        // call, and stays. Only `at`, which refers to the config, is translated.
        for call in refreshes.values_mut() {
            let known = call.drain(..).filter_map(|(item, at)| Some((item, to.item(at)?)));
            *call = known.collect();
        }

        // The remaining fields follow from the new config.
        *in_use = uses_leases_or_lifetimes(config);
        *has_hook_leases = super::has_hook_leases(config);
        *has_heartbeat = heartbeat::has_heartbeat(config);
        self.set_length(lease);
    }
}
