//! Tracks whether this server's catalog (the cluster's replicated config) still belongs to the
//! cluster, and so whether it may be exchanged with the members or has to be replaced by a rejoin.
//!
//! If two clusters meet, one of them *yields*, and its members join the other (rule V18
//! in `rules::voters`). A cluster is identified by its *founding*, the sequence of voter sets that
//! began with its bootstrap.
//!
//! ```text
//! normal  --note_yielded-->  yielded  --the rejoin succeeds, note_founding, or
//!                                       trust_own_catalog-->  normal
//! ```

use super::Rejoin;
use crate::catalog::History;
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;

impl ReplicaManager {
    /// Records that this server's cluster has yielded to another one. A server that its own file
    /// lists keeps its catalog, because only an operator can say where it belongs.
    pub(crate) fn note_yielded(&mut self, own_founding: Option<u64>) {
        let rejoin = &mut self.joins.rejoin;
        if !rejoin.has_yielded && self.replica.as_ref().is_some_and(|replica| replica.local.joins) {
            rejoin.has_yielded = true;
            rejoin.yielded_founding = own_founding;
        }
    }

    /// Ends the rejoin if this server has come back to the founding of its catalog. All members may
    /// have done so, and then none could admit another.
    pub(crate) fn note_founding(&mut self, founding: u64) {
        if self.joins.rejoin.yielded_founding == Some(founding) {
            self.joins.rejoin = Rejoin::default();
        }
    }

    /// Records whether the others may have recovered a lost quorum without this member of the
    /// library. They may then lack edits that this member has acknowledged. In a rejoin, these
    /// edits must be carried over, and not be taken for removed entries.
    pub(crate) fn set_missed_recovery(&mut self, has_missed: bool) {
        self.joins.rejoin.has_missed_recovery = has_missed && self.library_settings().is_some();
    }

    /// Returns whether this server's catalog is only behind the cluster's (`Shared`), or may have
    /// edits that the cluster has never seen (`Separate`).
    pub(in crate::node::replica) const fn history(&self) -> History {
        let Rejoin { has_yielded, has_missed_recovery, .. } = self.joins.rejoin;
        if has_yielded || has_missed_recovery { History::Separate } else { History::Shared }
    }

    /// Returns whether the catalog belongs to a cluster that has yielded. It is exchanged with
    /// nobody then.
    pub(crate) const fn has_yielded(&self) -> bool {
        self.joins.rejoin.has_yielded
    }

    /// Returns whether this node exchanges catalog entries with a server. After a rejoin, its
    /// config still has the members of its former cluster for a while, whose catalog has another
    /// history.
    pub(crate) fn shares_catalog_with(&self, base: &LowerLayers, server: usize) -> bool {
        let LowerLayers { cx, members, .. } = base;
        let is_left_behind = cx.config.servers[server].retired && members.has_other_founding(cx, server);
        !self.has_yielded() && !is_left_behind
    }

    /// Makes this catalog the cluster's, because no better one is to be had.
    pub(crate) fn trust_own_catalog(&mut self, base: &mut LowerLayers) {
        self.joins.rejoin = Rejoin::default();
        if let Some(replica) = &mut self.replica {
            replica.set_complete(true);
        }
        self.write_next(base);
    }

    /// Returns whether this server enters a cluster by itself that does not know it.
    pub(crate) fn may_rejoin(&self, cx: &Ctx) -> bool {
        let joins = self.replica.as_ref().is_some_and(|replica| replica.local.joins);
        self.has_yielded() || (joins && cx.config.forget_after.is_some())
    }
}
