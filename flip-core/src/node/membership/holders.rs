//! Liveness checks before a planned move of an item. This node pings the item's holder, or the
//! server that is to take it over, and waits for the pong: only the answer to a recent ping proves
//! that a server is alive now.

use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;
use crate::rules::loss::PingPurpose;

impl Membership {
    /// Pings the holder of the item `at`, and schedules the item's next step, which looks for the
    /// answer. Many items may wait for one holder, so the ping is left out if another one was sent
    /// recently, and not before `since`.
    pub(crate) fn ping_holder(&mut self, cx: &mut Ctx, at: ItemRef, holder: usize, since: Time) {
        let pause = cx.item_retry_interval();
        let pinged_at = self.records.get(holder).holder_pinged_at;
        if pinged_at.is_none_or(|pinged_at| pinged_at < since || cx.now.since(pinged_at) >= pause) {
            self.records.get_mut(holder).holder_pinged_at = Some(cx.now);
            self.ping(cx, holder, PingPurpose::Probe);
        }
        cx.timers.set_earlier(NodeTimer::Item(at), cx.now + pause);
    }

    /// Returns when the newest ping that a server answered was sent.
    pub(crate) fn last_proven_alive(&self, server: usize) -> Option<Time> {
        self.records.get(server).last_proven_alive
    }

    /// Returns whether a server has answered a ping that was sent since this node's event loop last
    /// stalled. Until then, this node may be reading messages that waited in the socket during the
    /// stall, with newer ones still behind them.
    pub(crate) fn answers_since_stall(&self, server: usize) -> bool {
        let Some(stall) = self.last_stall else { return true };
        self.last_proven_alive(server).is_some_and(|proven| proven >= stall)
    }

    /// Pings the server that is to take an item over, because it has not answered since the last
    /// stall.
    pub(crate) fn ping_successor(&mut self, cx: &mut Ctx, at: ItemRef, successor: usize) {
        self.ping_holder(cx, at, successor, self.last_stall.unwrap_or(Time::ZERO));
    }
}
