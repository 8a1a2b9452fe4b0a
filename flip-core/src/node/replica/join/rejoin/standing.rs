//! Tracks whether this server's catalog (the cluster's replicated config) still belongs to the
//! cluster. If it does, it may be exchanged with the members. If not, it has to be replaced by a
//! *rejoin*: the server joins again, and fetches a member's catalog.
//!
//! If two clusters meet, one of them *yields*, and its members join the other (rule V18
//! in `rules::voters`). A cluster is identified by its *founding*, the sequence of voter sets that
//! began with its bootstrap.
//!
//! ```text
//! normal  --note_yielded-->  yielded  --the rejoin succeeds, note_founding, or
//!                                       trust_own_catalog-->  normal
//! ```
//!
//! Catalogs can also diverge in a *recovery*, in which members that have lost their quorum for good
//! start a new founding.

use super::Rejoin;
use crate::catalog::History;
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;

impl ReplicaManager {
    /// Records that this server's cluster, with the founding `own_founding` if that is known, has
    /// yielded to another one.
    ///
    /// This applies only to a server whose config file says to join a cluster (`local.joins`). A
    /// server that its own file lists as a member keeps its catalog, because only an operator can
    /// say where it belongs.
    pub(crate) fn note_yielded(&mut self, own_founding: Option<u64>) {
        let rejoin = &mut self.joins.rejoin;
        if !rejoin.has_yielded && self.replica.local.joins {
            rejoin.has_yielded = true;
            rejoin.yielded_founding = own_founding;
        }
    }

    /// Takes the founding of the voter set that this server has just adopted. If that is the
    /// founding which had yielded, the catalog belongs to the cluster again, and the rejoin is
    /// cancelled. Without this, all members could be waiting to rejoin, and none could admit
    /// another.
    pub(crate) fn note_founding(&mut self, founding: u64) {
        if self.joins.rejoin.yielded_founding == Some(founding) {
            self.joins.rejoin = Rejoin::default();
        }
    }

    /// Records whether the others may have done a recovery without this member. They may then lack
    /// edits that this member has acknowledged. In a rejoin, these edits must be carried over, and
    /// not be taken for removed entries.
    ///
    /// This applies only to a program that embeds flip as a library, and not to the daemon.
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

    /// Returns whether this node exchanges catalog entries at all.
    pub(crate) const fn shares_catalog(&self) -> bool {
        self.has_catalog && !self.has_yielded()
    }

    /// Returns whether this node exchanges catalog entries with a server. After a rejoin, this
    /// node's config keeps the members of its former cluster for a while, marked as `retired`.
    /// Those that still have another founding are left out, because their catalog has diverged.
    pub(crate) fn shares_catalog_with(&self, base: &LowerLayers, server: usize) -> bool {
        let LowerLayers { cx, members, .. } = base;
        let is_left_behind = cx.config.servers[server].retired && members.has_other_founding(cx, server);
        self.shares_catalog() && !is_left_behind
    }

    /// Cancels any rejoin, and declares that this catalog lacks nothing. It is called when this
    /// server founds the cluster anew as its only voter, so that there is no better catalog to
    /// fetch.
    pub(crate) fn trust_own_catalog(&mut self, base: &mut LowerLayers) {
        self.joins.rejoin = Rejoin::default();
        self.replica.set_complete(true);
        self.write_next(base);
    }

    /// Returns whether this server, without an operator, joins a cluster that does not know it. It
    /// does so after its own cluster has yielded. A server whose file says to join also does so if
    /// `forget_after` is set, because the cluster then removes members merely for being away.
    pub(crate) fn may_rejoin(&self, cx: &Ctx) -> bool {
        let joins = self.replica.local.joins;
        self.has_yielded() || (joins && cx.config.forget_after.is_some())
    }
}
