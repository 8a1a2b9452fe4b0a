//! The length of the quarantine (rule R4). A voter does not store its promises, so after a start it
//! grants no lease until the longest one that it may have promised has ended.
//!
//! The voter's disk names that length, but a lost or restored disk looks like any other. So the
//! stored length and the config are only lower bounds. If the catalog or a claim later brings a
//! longer lease, the quarantine is extended, or resumed if it has ended.
//!
//! The extensions stop once the quarantine has ended and the other voters have been seen with this
//! node's config. A lease that grows after that was never promised before the start, and a
//! quarantine would only cost the holders their leases.

use std::time::Duration;

use crate::node::channel::ctx::Ctx;
use crate::node::leases::NodeLeases;
use crate::node::membership::Membership;
use crate::rules::lease::quarantine_duration;

/// Returns whether a server last advertised the config that this node runs.
pub(super) fn runs_this_config(members: &Membership, server: usize) -> bool {
    members.is_config_known(server) && !members.has_other_config(server)
}

impl NodeLeases {
    /// Records whether this node sees a quorum, and all voters that may be up run its config.
    pub(crate) fn confirm_config(&mut self, cx: &Ctx, members: &Membership) {
        if self.is_config_confirmed || !members.has_quorum {
            return;
        }

        let mut voters = cx.config.voters.iter().copied();
        self.is_config_confirmed = voters
            .all(|voter| voter == cx.config.me || members.is_gone(voter) || runs_this_config(members, voter));
    }

    /// Ends the quarantine of a voter that cannot have had an earlier run.
    pub(crate) const fn end_quarantine(&mut self) {
        self.is_config_confirmed = true;
        self.voter.end_quarantine();
    }

    /// Extends the quarantine to cover `lease`, if an earlier generation may have promised that.
    pub(crate) fn extend_quarantine(&mut self, cx: &mut Ctx, lease: Duration) {
        let remaining = self.voter.silent_for(cx.now);
        let may_predate_start = !self.is_config_confirmed || !remaining.is_zero();
        if may_predate_start && cx.started + quarantine_duration(lease) > cx.now + remaining {
            self.voter.forgot(lease, cx.started);
            self.store_lease(cx, lease);
        }
    }
}
