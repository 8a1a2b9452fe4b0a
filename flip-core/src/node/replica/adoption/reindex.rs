//! Carries the state of a running node over to a new config. The node knows servers, items and
//! health checks by their positions in the config, and an [`IndexMap`] translates the old positions
//! to the new ones. `apply_config` calls `reindex`, which passes that map to each part of the node:
//! the channel, the membership, the gossip, the leases, the items and the timers.

use std::sync::Arc;
use std::time::Duration;

use crate::config::Config;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::NodeTimer;
use crate::node::channel::paths::PATH_REPORT_INTERVAL;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::membership::verdict_quorums::VerdictQuorum;
use crate::node::replica::ReplicaManager;
use crate::node::replica::agreement::AgreedVoters;

impl ReplicaManager {
    /// Translates all positions in the state of this node from the config `old` to the new config,
    /// which is in `base.cx` already. Returns the positions of the health checks that are new.
    pub(crate) fn reindex(
        &mut self,
        base: &mut LowerLayers,
        items: &mut Items,
        index_map: &IndexMap,
        old: &Config,
    ) -> Vec<usize> {
        let config = Arc::clone(&base.cx.config);
        let LowerLayers { cx, members, gossip, leases } = base;
        // The pending changes contain positions in the old config.
        debug_assert!(
            cx.changes.fact_changes.is_empty()
                && cx.changes.step_servers.is_empty()
                && cx.changes.confirmed.is_empty()
                && cx.changes.servers_down.is_empty(),
            "pending changes must be applied before positions change"
        );

        // Servers compare their configs by these hashes. They are computed from `wanted`, the
        // config as it was handed in, which lacks the removed items that are still being released.
        let old_voters_hash =
            std::mem::replace(&mut cx.voters_hash, cx.voting.voters_hash(&self.adoption.wanted));
        cx.content_hashes.update(&self.adoption.wanted);
        cx.config_changed_at = cx.now;

        self.replica.agreement.agreed_voters = cx.voting.set().map(|set| {
            let voters = config.voters.iter().map(|voter| config.servers.hash_at(*voter));
            AgreedVoters { founding: set.founding.id, voters: voters.collect() }
        });
        Self::follow_listed_voters(cx, leases, old);

        // An added item may get the slot of a removed one, so the leases forget those at once.
        leases.forget_items(&cx.item_index.apply(index_map, &config));

        // The channel is told which servers this node has heard itself. A server that is up only
        // according to others may have moved to another address meanwhile.
        let is_heard = |server| members.view.is_up(server) && members.last_heard(server).is_some();
        cx.channel.reindex(index_map, old, &config, is_heard);
        cx.timers.set_earlier(NodeTimer::PathReport, cx.now + PATH_REPORT_INTERVAL);

        members.note_former_members(cx, old, index_map);
        members.reindex(cx, index_map);
        // Ballots are counted against one voter set, so those for the old set are dropped.
        if cx.voters_hash != old_voters_hash {
            members.former_voter_sets.add(old_voters_hash, VerdictQuorum::of(old));
            members.discard_ballots(cx);
        }
        // A short id changes if a server with the same hash is removed.
        if index_map.changes_short_ids() {
            members.renumber(cx, index_map);
        }

        gossip.reindex(cx, index_map);
        leases.reindex(cx, index_map, old);
        leases.apply_voter_set(cx);
        // Remember the addresses that have left their leased items, for as long as such a lease may
        // still run.
        leases.record_vacated_addresses(cx, old, &self.adoption.wanted);
        // A longer lease in the new config can prolong the quarantine.
        leases.extend_quarantine(cx, config.lease);

        let (checks, new_checks) = items.reindex(index_map, (old, &config), cx.now);
        cx.has_health_checks = items.fitness.has_checks();
        let keeps_checks = checks.iter().enumerate().all(|(before, after)| *after == Some(before));
        if !index_map.keeps_servers() || !index_map.keeps_items() || !keeps_checks {
            cx.timers.rename(|timer| timer.reindex(index_map, &checks));
        }

        // Look at the leases at once. If the new config has a longer lease, those that were granted
        // for the shorter time must be renewed before the new interval is over. Addresses may also
        // need another kernel lifetime, the time for which they outlive this daemon.
        cx.timers.set_earlier(NodeTimer::Lease, cx.now + Duration::from_millis(1));
        new_checks
    }
}
