//! The *quarantine* of a voter. A voter that grants a lease *promises* to grant it to nobody else
//! until it ends. It does not store these promises, so after a start it grants no lease until the
//! longest one that an earlier generation may have promised has ended.
//!
//! The voter stores that length on its disk, but cannot tell whether the disk was lost or restored
//! from a backup. So the stored length and the lease in the config are only lower bounds. If a new
//! config or a request shows that the cluster uses a longer lease, the quarantine is extended, or
//! resumed if it has ended.
//!
//! The extensions stop once the quarantine has ended and the config is *confirmed*: the other
//! voters have been seen to run it too. A longer lease that appears after that is new, so no
//! earlier generation has promised it, and a quarantine would only cost the holders their leases.

use std::time::Duration;

use crate::base::limits;
use crate::base::time::Time;
use crate::config::Config;
use crate::interface::StateWrite;
use crate::node::channel::ctx::Ctx;
use crate::node::leases::NodeLeases;
use crate::node::leases::length::LeaseConditions;
use crate::node::membership::Membership;
use crate::rules::lease::{LongestPromise, promise_duration, quarantine_duration};

/// Returns whether a server last advertised the config that this node runs.
pub(super) fn runs_this_config(members: &Membership, server: usize) -> bool {
    members.is_config_known(server) && !members.has_other_config(server)
}

impl NodeLeases {
    /// Records whether this node sees a quorum, and all voters that may be up run its config.
    pub(crate) fn update_config_confirmed(&mut self, cx: &Ctx, members: &Membership) {
        if self.is_config_confirmed || !members.has_quorum {
            return;
        }

        let mut voters = cx.config.voters.iter().copied();
        self.is_config_confirmed = voters
            .all(|voter| voter == cx.config.me || members.is_gone(voter) || runs_this_config(members, voter));
    }

    /// Ends the quarantine at this time, whatever longer lease appears later.
    pub(crate) const fn end_quarantine_at(&mut self, end: Time) {
        self.is_quarantine_final = true;
        self.voter.end_quarantine_at(end);
    }

    /// Sets the quarantine of a process that has just bootstrapped its cluster. An earlier run at
    /// this address has promised nothing since the port was bound, so one lease from then is
    /// enough.
    pub(crate) fn shorten_quarantine_of_founder(&mut self, config: &Config, is_fenced: bool, bound_at: Time) {
        let lease = LeaseConditions { is_fenced, ..LeaseConditions::default() }.lease(config);
        self.end_quarantine_at(bound_at + promise_duration(lease));
    }

    /// Extends the quarantine to cover `lease`, if an earlier generation may have promised that.
    pub(crate) fn extend_quarantine(&mut self, cx: &mut Ctx, lease: Duration) {
        let remaining = self.voter.quarantine_left(cx.now);
        let may_predate_start =
            !self.is_quarantine_final && (!self.is_config_confirmed || !remaining.is_zero());
        if may_predate_start && cx.started + quarantine_duration(lease) > cx.now + remaining {
            // The voter must assume that it has forgotten promises of this length at its start.
            self.voter.restart_quarantine(lease, cx.started);
            self.persist_promise_length(cx, lease);
        }
    }

    /// Restores the longest lease that an earlier generation may have promised, as
    /// `persist_promise_length` has stored it. If this is never called, the quarantine covers the
    /// lease of the config, or 4 s if that is longer.
    pub(crate) fn set_longest_lease(&mut self, cx: &Ctx, lease: Duration) {
        let lease = lease.min(limits::MAX_LEASE_TTL);
        self.longest_promise = LongestPromise::new(lease, cx.now);
        // The disk may be older than the config.
        self.voter.restart_quarantine(lease.max(cx.config.lease), cx.now);
    }

    /// Stores the longest lease that promises of this node may be valid for. Must be called before
    /// a promise for `lease`, because the next generation must know how long its quarantine must
    /// be.
    pub(crate) fn persist_promise_length(&mut self, cx: &mut Ctx, lease: Duration) {
        if let Some(longest) = self.longest_promise.promise(lease, cx.now) {
            cx.emit(StateWrite::LongestLease(longest));
        }
        self.persist_longest_stop(cx, lease);
    }

    /// Sets whether the length of promises can be stored, from which the next generation computes
    /// its quarantine. If the disk is not writable, this node promises nothing, and leases depend
    /// on the other voters.
    pub(crate) const fn set_persistent(&mut self, persistent: bool) {
        self.voter.set_remembered(persistent);
    }

    /// Returns for how much longer this voter grants nothing after its start.
    pub(crate) fn quarantine_remaining(&self, now: Time) -> Duration {
        self.voter.quarantine_left(now)
    }

    /// Returns when the promises of this server's earlier runs have ended.
    pub(crate) const fn quarantine_end(&self) -> Time {
        self.voter.quarantine_end()
    }

    /// Sets whether this voter grants during its quarantine. The caller allows that for a new disk
    /// that the voter set does not name yet. This server then counts only from a later set on, and
    /// the change to that set outlasts the promises of its former disk.
    pub(crate) const fn skip_quarantine(&mut self, skips: bool) {
        self.voter.skip_quarantine(skips);
    }
}
