//! The items of a node: where they belong, and the hooks that bring them up and take them down. A
//! *sharded* item has one holder at a time, and a *replicated* item is on every server that may
//! have it.
//!
//! Each item has one of these states on this node:
//!
//! ```text
//!  Standby ──▶ Acquiring ──▶ Active ──▶ Releasing ──▶ Standby
//!              `alive` runs             `down` runs
//!
//!  Failing   given up here for a while: `alive` failed too often, or a check or the link fails
//!  Unclean   `down` failed for an item with a lease, so no other server may take the item
//! ```
//!
//! The work flows through the modules in this order:
//!
//! 1. `pending_changes` learns what has changed in the membership, the gossip and the leases.
//! 2. `assignment` computes the placement.
//! 3. `steps` gives each item in the `queue` a step.
//! 4. `demand` says what is wanted of such an item, and `next` chooses the action.
//! 5. `actions` carries the action out, and `hooks` starts the hooks and handles their results.
//!
//! At most one hook runs on an item. When the hook ends, the newest decision counts. Items that may
//! come up have their step before those that may go down, so that a takeover loses no time.

pub(crate) mod acquisition;
mod actions;
mod address_refresh;
pub(crate) mod announce;
mod announce_reports;
pub(crate) mod assignment;
pub(crate) mod base;
mod better_server;
pub(crate) mod changes;
mod cluster_state;
pub(crate) mod config_skew;
pub(crate) mod demand;
mod down_limit;
mod duplicate_holders;
mod eligibility;
pub(crate) mod failback;
pub(crate) mod faults;
mod fitness;
mod give_up;
pub(crate) mod handover;
mod handover_requests;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod holder_probe;
pub(crate) mod hooks;
pub(crate) mod host_items;
pub(crate) mod leased;
mod leave;
pub(crate) mod link_state;
pub(crate) mod local_item;
pub(crate) mod monitor;
pub(crate) mod move_cause;
pub(crate) mod next;
mod notify;
pub(crate) mod observed;
pub(crate) mod outdated;
pub(crate) mod own_address;
mod own_facts;
pub(crate) mod partial_cut;
pub(crate) mod pending_changes;
pub(crate) mod post;
mod preflight;
pub(crate) mod probation;
pub(crate) mod queue;
pub(crate) mod retry;
mod rollout;
pub(crate) mod steps;
mod sweeps;
mod system_faults;
pub(crate) mod table;
#[cfg(test)]
mod tests;
mod versions;
mod without_quorum;

use std::collections::{BTreeMap, BTreeSet};

use crate::base::id::ItemId;
use crate::base::scale::Scale;
use crate::base::time::Time;
use crate::config::Model;
use crate::config::index_map::IndexMap;
use crate::node::items::base::LowerLayers;
use crate::node::items::health::HealthChecks;
use crate::node::items::health::passes::PassHistory;
use crate::node::items::host_items::ExternalCopies;
use crate::node::items::link_state::LinkFaults;
use crate::node::items::table::ItemTable;
use crate::node::items::without_quorum::ReachablePlacement;
use crate::placement::Placement;

/// Everything that this node knows about its items, and about how fit it is for them.
#[derive(Default)]
pub(crate) struct Items {
    pub(crate) table: ItemTable,
    pub(crate) health: HealthChecks,
    /// How many servers were seen to pass each item's checks at once.
    pub(crate) passes: PassHistory,
    pub(crate) links: LinkFaults,
    /// The failures of `preflight` hooks.
    pub(crate) preflights: preflight::PreflightFailures,
    /// In a member of the library, its way to readiness, and its part in a rolling update.
    probation: probation::Probation,
    rollout: rollout::Rollout,
    /// The addresses that another tool has configured on a host.
    pub(crate) external_copies: ExternalCopies,
    /// Since when the host has lacked the address that this node uses to talk to its peers.
    pub(crate) own_address_lost_at: Option<Time>,
    /// The placement that applies while there is no quorum.
    pub(crate) reachable: ReachablePlacement,
    /// The systems whose items this node does not take yet, because another version of the same
    /// system goes first, as in a rolling update; see [`versions`].
    pub(crate) waiting_versions: BTreeSet<usize>,
    /// By system, the placement without the servers that run another config. Computed when
    /// needed.
    pub(crate) same_config_placement: BTreeMap<usize, Placement>,
    /// For each item that stays here although its home is another server, the time since which its
    /// home has been eligible for the item.
    home_eligible_since: BTreeMap<ItemId, Time>,
    /// By holder, the ids of the items that this node asks that holder to release. The requests are
    /// sent when the steps of the present input are done.
    handover_requests: BTreeMap<usize, Vec<u64>>,
}

impl Items {
    /// Returns the items of a node that has just started.
    pub(crate) fn new(config: &Model, scale: Scale, now: Time) -> Self {
        Self {
            table: ItemTable::new(config, scale, now),
            health: HealthChecks::new(config, now),
            ..Self::default()
        }
    }

    /// Remaps positions after a config change. Returns the new position of each health check, and
    /// the checks that are new.
    pub(crate) fn reindex(
        &mut self,
        to: &IndexMap,
        (old, new): (&Model, &Model),
        now: Time,
    ) -> (Vec<Option<usize>>, Vec<usize>) {
        let Self {
            table,
            health,
            passes,
            links,
            preflights,
            probation: _,
            rollout: _,
            external_copies,
            own_address_lost_at: _,
            reachable,
            same_config_placement,
            home_eligible_since: _,
            handover_requests: _,
            waiting_versions: _,
        } = self;

        table.reindex(to, new, now);

        let has_dropped_fault = links.reindex(to, old, new);
        let has_dropped_preflight = preflights.reindex(to, old, new);
        let has_dropped_copy = external_copies.reindex(to, old, new);
        if has_dropped_fault || has_dropped_preflight || has_dropped_copy {
            // The published facts still name what was just dropped, and the other servers place the
            // items by those facts.
            table.mark_fitness_changed();
        }

        passes.reindex(to, old, new);
        reachable.invalidate();
        same_config_placement.clear();
        health.reindex(to, new, now)
    }

    /// Starts the health checks, and publishes that they have no result yet. Other servers need
    /// that to place the items.
    pub(crate) fn initialize(&mut self, base: &mut LowerLayers) {
        self.update_system_faults(base);
        if self.health.has_checks {
            self.table.mark_fitness_changed();
            self.start_checks(base);
        }
    }
}
