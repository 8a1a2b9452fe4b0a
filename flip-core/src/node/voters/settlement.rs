//! Finds out when a new voter set is *settled*: all leases that were granted under the former set
//! are over, and the new voters have all edits of the config that the former set has acknowledged.
//! Until then, a quorum needs a majority of both sets (rule V6 in `rules::voters`).
//!
//! Each server reports in its *status* that it has stored the new set, for how long its *promises*
//! (the leases that it has granted) still run, and whether it has fetched the former voters'
//! *catalogs* (the replicated config). This file passes those reports to `Settlement`, which
//! decides.

use std::time::Duration;

use super::VoterAgreement;
use crate::base::voter_set::VoterSet;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::rules::lease::promise_duration;
use crate::wire::voters::{VoterSource, VoterStatus};

impl VoterAgreement {
    /// Settles the present set if its time has come (V6). Only a present or former voter does that.
    pub(super) fn settle_if_due(&mut self, base: &mut LowerLayers, replica: &mut ReplicaManager) {
        if self.set().is_none_or(|set| set.is_settled() || !set.involves(&base.cx.config.my().id)) {
            return;
        }

        self.count_towards_settlement(base, replica, base.cx.config.me, &self.status(base, replica));
        // A server's catalog counts as fetched once this node has all that it contained at the time
        // of that server's report. If this node does not, `ensure_pulled_since` schedules a pull.
        self.settlement.mark_fetched(|name, since| replica.ensure_pulled_since(base, name, since));
        // This node's status is counted a second time, because it says whether this node has
        // fetched the former voters' catalogs, and the line above may have changed that.
        self.count_towards_settlement(base, replica, base.cx.config.me, &self.status(base, replica));

        if self.set().is_some_and(|set| self.settlement.is_settled(set, base.cx.now)) {
            self.mark_settled();
            self.broadcast_set(base);
        }
    }

    /// Counts a server's status towards the settlement of the present set.
    pub(super) fn count_towards_settlement(
        &mut self,
        base: &LowerLayers,
        replica: &ReplicaManager,
        server: usize,
        status: &VoterStatus,
    ) {
        if status.source.set().map(|set| set.id) != self.set().map(VoterSet::id) {
            return;
        }

        // The field is none until the server has the catalog and has stored the set.
        let Some(promises_ms) = status.promises_ms else { return };

        let name = &base.cx.config.servers[server].id;
        let now = base.cx.now;
        // `promise_duration` adds an allowance for clock drift.
        let promises_end = now + promise_duration(Duration::from_millis(promises_ms.into()));
        // A report names the server's disk, because a voter that has lost its disk does not count
        // towards a majority.
        self.settlement.on_stored(name, status.disk, promises_end, now);

        if replica.catalog_digest().is_some_and(|own| own.records == status.catalog) {
            // The server's catalog equals this node's, so there is nothing to fetch from it.
            self.settlement.mark_fetched(|reporter, _| reporter == name);
        }

        // The server has fetched the catalogs of a quorum of the former voters.
        if status.is_caught_up {
            self.settlement.on_caught_up(name, status.disk);
        }
    }

    /// Records that the present set is settled.
    pub(super) fn mark_settled(&mut self) {
        self.update(|state| {
            if let VoterSource::Member(set) = &mut state.source {
                set.former = None;
            }
        });
    }
}
