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
//! | folder | its job |
//! | --- | --- |
//! | `steps` | compares the state with the assignment, and chooses the next action |
//! | `moves` | says when an item may be taken from another server, or released to it |
//! | `host` | announces and refreshes addresses, and respects what runs outside of flip |
//! | `hooks` | starts the hooks, at most one for an item, and handles their results |
//! | `fitness` | says which servers could serve an item, and what is wrong on the others |
//! | `assignment` | computes where each item belongs |
//! | `table` | has the state of each item here, and publishes it |
//!
//! A folder imports only those below it, so state that several of them use is in `table`.
//!
//! One circle is left: [`Items`] has the state of all folders, and each folder adds methods to it.
//! Through those a rule can ask a higher folder, as `assignment` asks `fitness`, or a retry of a
//! hook asks `steps` whether the item is still wanted. Most rules need the state of several
//! folders, and would otherwise take each as a parameter.

pub(crate) mod assignment;
pub(crate) mod base;
pub(crate) mod demand;
pub(crate) mod fitness;
pub(crate) mod hooks;
pub(crate) mod host;
pub(crate) mod moves;
pub(crate) mod steps;
pub(crate) mod table;
#[cfg(test)]
mod tests;

use crate::base::scale::Scale;
use crate::base::time::Time;
use crate::config::Config;
use crate::config::index_map::IndexMap;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::host::HostNetwork;
use crate::node::items::moves::handover_requests::HandoverRequests;
use crate::node::items::table::ItemTable;

/// The parts that know the items. Its own methods are the rules that need several of them.
#[derive(Default)]
pub(crate) struct Items {
    pub(crate) table: ItemTable,
    pub(crate) fitness: FitnessTracker,
    pub(crate) assignment: Assignment,
    pub(crate) host: HostNetwork,
    pub(crate) copies: host::copies::ServiceCopies,
    pub(crate) former: moves::former_definitions::FormerDefinitions,
    handover_requests: HandoverRequests,
}

impl Items {
    /// Returns the items of a node that has just started.
    pub(crate) fn new(config: &Config, scale: Scale, now: Time) -> Self {
        Self {
            table: ItemTable::new(config, scale, now),
            fitness: FitnessTracker::new(config, now),
            assignment: Assignment::new(config),
            ..Self::default()
        }
    }

    /// Remaps positions after a config change. Returns the new position of each health check, and
    /// the checks that are new.
    pub(crate) fn reindex(
        &mut self,
        to: &IndexMap,
        (old, new): (&Config, &Config),
        now: Time,
    ) -> (Vec<Option<usize>>, Vec<usize>) {
        let Self { table, fitness, assignment, host, copies: _, former, handover_requests: _ } = self;

        former.reindex();
        table.reindex(to, new, now);
        assignment.reindex(to, new);
        if host.reindex(to, old, new) {
            // The published facts still name the external copy that was just forgotten.
            table.mark_fitness_changed();
        }
        fitness.reindex(table, to, (old, new), now)
    }

    /// Starts the health checks, and publishes that they have no result yet. Other servers need
    /// that to place the items.
    pub(crate) fn initialize(&mut self, base: &mut LowerLayers) {
        self.fitness.update_system_faults(base, &mut self.table);
        if self.fitness.has_checks() {
            self.table.mark_fitness_changed();
            self.fitness.start_checks(base);
        }
    }
}
