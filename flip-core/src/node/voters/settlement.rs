//! Finds out when a change of the voters is complete. A majority of the voters grants leases and
//! acknowledges edits of the catalog. After a change, a majority of both the former and the new set
//! is needed, until the new set is *settled* (rule V6 in `rules::voters`). That takes two things:
//!
//! 1. The leases of the former set are over. Each former voter reports that it has stored the new
//!    set, and for how long its promises still run. That time has to pass for a majority of the
//!    former voters.
//! 2. The new voters have all edits that the former set has acknowledged. A node has *fetched* one
//!    server's catalog once it has everything that this catalog contained at the time of that
//!    server's report. The node is *caught up* once it has fetched the catalogs of a majority of
//!    the former voters. A majority of the new voters has to report that it is caught up.
//!
//! Servers send these reports in their `VoterStatus`. This file passes them to `self.settlement`,
//! which keeps the tally and decides.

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

        // This node receives no status from itself, so it enters its own report here. That comes
        // first, because its own catalog may be one of those that it needs to be caught up.
        self.count_towards_settlement(base, replica, base.cx.config.me, &self.status(base, replica));
        // `mark_fetched` calls the closure for each reporting server whose catalog is not fetched
        // yet, with the time of its report, and marks that catalog as fetched if the closure
        // returns true. `ensure_pulled_since` returns true if a download from that server began at
        // that time or later, and is on disk. It schedules the download if there was none.
        self.settlement.mark_fetched(|name, since| replica.ensure_pulled_since(base, name, since));
        // The two steps above may have made this node caught up. The tally learns that only from a
        // status, so a fresh one is counted. Counting a server twice does no harm.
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
        // `source` says where the server takes its voters from. A report counts only if the server
        // uses the same set as this node.
        if status.source.set().map(|set| set.id) != self.set().map(VoterSet::id) {
            return;
        }

        // The field is none until the server has the catalog and has stored the set.
        let Some(promises_ms) = status.promises_ms else { return };

        let name = &base.cx.config.servers[server].id;
        let now = base.cx.now;
        // `promise_duration` adds an allowance for clock drift.
        let promises_end = now + promise_duration(Duration::from_millis(promises_ms.into()));
        // A voter that has lost its state directory has forgotten its promises and edits. It
        // returns with another disk, and its report then does not count as that voter's.
        self.settlement.on_stored(name, status.disk, promises_end, now);

        if replica.catalog_digest().records == status.catalog {
            // The server's catalog equals this node's, so there is nothing to fetch from it.
            self.settlement.mark_fetched(|reporter, _| reporter == name);
        }

        // The reporting server says that it is caught up itself. That is independent of whether
        // this node has fetched that server's catalog.
        if status.is_caught_up {
            self.settlement.on_caught_up(name, status.disk);
        }
    }

    /// Records that the present set is settled, by forgetting the former voters. Only the source
    /// `Member` has a set.
    pub(super) fn mark_settled(&mut self) {
        self.update(|state| {
            if let VoterSource::Member(set) = &mut state.source {
                set.former = None;
            }
        });
    }
}
