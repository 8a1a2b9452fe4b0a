//! Switches a running node to another config, after an edit, a reload or a change of the voters.
//! Only what the config changes is touched.
//!
//! The node cannot simply run the *wanted* config, because servers and items that were removed may
//! still be in use. So `apply_config` takes these steps:
//!
//! 1. `merge` builds the config to run: the wanted config, plus the *leftovers* of the present
//!    config that cannot go yet.
//! 2. `reindex` translates the state of every part of the node, because servers and items are known
//!    by their positions in the config.
//! 3. The driver gets the new config as `Effect::Config`.
//! 4. `start_additions` starts what is new, and schedules a look at the items that have changed.
//!
//! After each input, `can_drop_leftovers` tells whether a leftover is no longer needed. If so,
//! `apply_config` runs again. A retired server or item is a leftover that has left the config.

pub(crate) mod difference;
mod leftovers;
mod redefinitions;
mod reindex;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use self::leftovers::LeftoverUsage;
use crate::base::coverage::reached;
use crate::base::event::Event;
use crate::base::id::ServerHash;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::config::{Config, ItemMode, merge};
use crate::interface::Effect;
use crate::node::channel::voting::ActiveVoters;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::membership::verdict_quorums::VerdictQuorum;
use crate::node::replica::{ReplicaManager, agreement};

/// The wanted config, and how far the node is on the way to it.
#[derive(Debug)]
pub(crate) struct ConfigAdoption {
    /// The last config that was handed in.
    pub(crate) wanted: Arc<Config>,
    /// The retired servers, and since when they are retired.
    retired: SortedMap<ServerHash, Time>,
    /// Earliest time for the next search for leftovers.
    next_cleanup: Time,
    /// The version and the hash of the config file from which `wanted` comes.
    file: Option<(u64, u64)>,
    pub(super) redefinitions: redefinitions::Redefinitions,
}

impl ConfigAdoption {
    pub(crate) fn new(config: Arc<Config>) -> Self {
        Self {
            wanted: config,
            retired: SortedMap::new(),
            next_cleanup: Time::ZERO,
            file: None,
            redefinitions: redefinitions::Redefinitions::default(),
        }
    }
}

impl ReplicaManager {
    /// Stores a config as the wanted one. Returns how it differs from the previous one, for the
    /// operator.
    pub(crate) fn set_wanted_config(&mut self, config: Arc<Config>) -> String {
        let what = difference::describe_difference(&self.adoption.wanted, &config);
        self.adoption.wanted = config;
        self.adoption.redefinitions.on_new_config();
        what
    }

    /// Notes the config file of the next wanted config. Returns whether other servers may have
    /// another one of the same version, so that the voters cannot compare definitions (R16).
    pub(crate) fn note_file(&mut self) -> bool {
        let Some(catalog) = self.catalog() else { return true };
        let (version, hash) = (catalog.file().version, catalog.file().hash);
        let has_conflicts = !catalog.file_conflicts().is_empty();

        let former = self.adoption.file.replace((version, hash));
        has_conflicts || former.is_some_and(|former| former.0 == version && former.1 != hash)
    }

    /// Merges the wanted config with the leftovers that are still needed, and continues with the
    /// result.
    pub(crate) fn apply_config(&mut self, base: &mut LowerLayers, items: &mut Items) {
        // The addressees of waiting messages are positions in the present config.
        base.flush();

        let mut merged =
            merge(&base.cx.config, &self.adoption.wanted, &LeftoverUsage { base, items, manager: self });
        base.cx.voting.apply_to(&mut merged.config);
        // An *outdated* item is one that the wanted config defines in a new way. It keeps its old
        // definition until this node has released it.
        items.table.outdated = std::mem::take(&mut merged.outdated);
        let is_self_removed = merged.is_self_removed;

        let old = std::mem::replace(&mut base.cx.config, Arc::new(merged.config));
        let index_map = IndexMap::new(&old, &base.cx.config);
        let new_checks = self.reindex(base, items, &index_map, &old);
        base.cx.emit(Effect::Config(Arc::clone(&base.cx.config)));
        items.update_probes(base, Some(&old));
        items.on_redefined(base, &merged.redefined);
        // Items may have begun or ceased to need a lease (`"isolated": "drop"`).
        items.on_isolation_policy(base, &old, &index_map);
        base.leases.update_stop_times(&mut base.cx);
        base.leases.update_stop_checks(&mut base.cx);
        self.start_additions(base, items, &old, &index_map, &new_checks);

        if is_self_removed && base.members.leaving.is_none() {
            reached!("config: the local server was removed");
            base.cx.event(Event::Outcast);
            items.leave(base);
        }
    }

    /// Starts the new servers, items and checks, and schedules the search for leftovers.
    fn start_additions(
        &mut self,
        base: &mut LowerLayers,
        items: &mut Items,
        old: &Config,
        index_map: &IndexMap,
        new_checks: &[usize],
    ) {
        self.track_leftovers(base, items);
        self.keep_old_definitions(base, items);
        // Retired, outdated and stopped items have to go, so they do not sit out a pause after a
        // failure.
        let stopped = base.cx.config.item_modes().filter(|(_, mode)| *mode == ItemMode::Stopped);
        for at in items.obsolete_items(base).into_iter().chain(stopped.map(|(at, _)| at)) {
            items.table.cancel_waits(at);
            items.table.unsettled.insert(at);
        }

        items.fitness.update_system_faults(base, &mut items.table);
        // If a system exists in several versions, it may have to wait while another one is in use.
        items.choose_versions(base);
        items.fitness.schedule_first_checks(base, new_checks);
        // If health checks are involved, the new config may change which items this node is fit to
        // hold, so the node publishes that again.
        if !new_checks.is_empty()
            || old.item_modes().ne(base.cx.config.item_modes())
            || old.systems.iter().any(|system| !system.checks.is_empty())
        {
            items.table.mark_fitness_changed();
        }

        base.members.join_new_servers(&mut base.cx, old, index_map);
        // A pending placement is left for later: either the first one is still to come, or more
        // servers may be declared down in a moment.
        if !items.assignment.is_pending() {
            items.compute_placement(base);
        }

        items.on_config_skew_changed(base);
        items.on_items_changed(base, index_map);
        // A config from the catalog keeps its list of servers only if nothing but items has
        // changed. A freeze is stored like a home, and `observe` has to resume after it.
        let config = &base.cx.config;
        if !old.servers.is_shared_with(&config.servers) || old.checks_pause != config.checks_pause {
            items.table.schedule_all();
        }
    }

    /// Switches the node to another voter set. The voters are part of the running config, so the
    /// config is adopted again.
    pub(crate) fn apply_voters(&mut self, base: &mut LowerLayers, items: &mut Items, voting: ActiveVoters) {
        // Lease renewals that wait to be sent name the present voter set, so they go out first.
        base.flush();

        let old_voters_hash = base.cx.voters_hash;
        let old_config = Arc::clone(&base.cx.config);
        // All servers make this change. In a large cluster, each of them therefore tells only a few
        // others of its new config.
        let announces_to_few = base.members.expect_shared_change(&base.cx);

        let previous = std::mem::replace(&mut base.cx.voting, voting);
        // The leases that the previous voters have granted stay valid until their deadlines, unless
        // the new voters are those of another cluster.
        base.leases.keep_deadlines(&base.cx, previous.set());
        self.apply_config(base, items);
        items.table.schedule_all();
        base.leases.on_voters_changed(&mut base.cx, previous.set());

        if VerdictQuorum::of(&old_config) != VerdictQuorum::of(&base.cx.config) {
            base.cx.event(Event::ConfigChanged { what: agreement::describe_voters(&base.cx.config) });
        }
        if base.cx.voters_hash != old_voters_hash {
            base.gossip.announce_config(&mut base.cx, &mut base.members, announces_to_few);
        }

        self.answer_acknowledged_pushes(base);
    }
}
