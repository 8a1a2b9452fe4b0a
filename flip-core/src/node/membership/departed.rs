//! Decides when a server has been away for so long that the setting `forget_after` removes it from
//! the config. A server is away (*gone*) if it was declared down, or has stopped in order.

use std::time::Duration;

use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;

/// How long a node waits for news of absent servers after it was stalled or without a quorum.
const CATCH_UP_DELAY: Duration = Duration::from_secs(10);

impl Membership {
    /// Returns whether a server has been down or stopped for `forget_after`, as far as this node
    /// has seen since its start. No server is overdue while the cluster is frozen.
    pub(crate) fn is_due_for_removal(&self, cx: &Ctx, server: usize) -> bool {
        let Some(forget_after) = cx.config.forget_after else { return false };
        if cx.config.frozen.is_some() || !self.is_gone(server) {
            return false;
        }

        // The server may have returned while this node was stalled or without a quorum.
        let Some(quorum_since) = self.quorum_since else { return false };
        let in_touch_since = self.last_stall.map_or(quorum_since, |stall| stall.max(quorum_since));
        let has_caught_up = cx.now.since(in_touch_since) >= forget_after.min(CATCH_UP_DELAY);

        has_caught_up && cx.now.since(self.view.get(server).since) >= forget_after
    }
}
