//! Slows a cluster down while it is overloaded. If its nodes have too little processor time, the
//! usual pings, broadcasts and passes over the items would keep them all from running. That takes
//! more than 16 servers, or more items than fit into one turn.
//!
//! A node counts as overloaded if its event loop has recently [stalled](super::stall), if its
//! steps fall behind, or if a large change of the catalog is spreading. Other parts of the node
//! stretch their pauses and timeouts by the values from this file.

use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::limits;
use crate::base::time::Time;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;

/// How long a large change of the catalog takes to reach all members, if they share few processors.
const LOAD_PERIOD: Duration = Duration::from_secs(4);

/// How many times longer the pauses are under overload.
const OVERLOAD_FACTOR: u32 = 8;

impl Membership {
    /// Returns the factor for the pauses between work that costs a datagram for each member, or
    /// time for each item. That work would keep an overloaded node stalled.
    pub(crate) fn overload_factor(&self, cx: &Ctx) -> u32 {
        let is_overloaded = self.has_recent_stall(cx.now) || self.expects_load(cx.now);
        if !cx.can_be_overloaded() || !is_overloaded {
            return 1;
        }
        reached!("scale: pauses were stretched by overload");
        OVERLOAD_FACTOR
    }

    /// Records that work on thousands of items or entries is ahead, which may stall some members.
    pub(crate) fn expect_load(&mut self, now: Time) {
        self.load_expected_until = now + LOAD_PERIOD;
    }

    fn expects_load(&self, now: Time) -> bool {
        now < self.load_expected_until
    }

    /// Returns the shortest pause between two publications of this node's facts. Each publication
    /// costs a datagram for each member.
    pub(crate) fn broadcast_interval(&self, cx: &Ctx) -> Duration {
        if !cx.is_large_cluster() {
            return Duration::ZERO;
        }
        reached!("scale: facts were published less often");
        let per_server = if self.has_recent_stall(cx.now) {
            limits::PER_SERVER_OVERLOAD_FACTS_INTERVAL
        } else {
            limits::PER_SERVER_FACTS_INTERVAL
        };
        (per_server * cx.config.servers.len() as u32).min(limits::MAX_FACTS_INTERVAL)
    }
}
