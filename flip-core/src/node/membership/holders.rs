//! Pings to the holders of items, to see whether they are alive before a planned move.

use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, Timer};
use crate::node::membership::Membership;
use crate::rules::loss::Purpose;

impl Membership {
    /// Pings the holder of an item, unless that was done a moment ago and not before `since`. The
    /// next step of the item follows after a pause.
    pub(crate) fn ask_holder(&mut self, cx: &mut Ctx, at: ItemRef, holder: usize, since: Time) {
        let (last, pause) = (self.records.of(holder).asked, cx.item_pause());
        if last.is_none_or(|last| last < since || cx.now.since(last) >= pause) {
            self.records.at(holder).asked = Some(cx.now);
            self.ping(cx, holder, Purpose::Probe);
        }
        cx.timers.set_earlier(Timer::Item(at), cx.now + pause);
    }

    /// Returns when the newest ping that a server answered was sent.
    pub(crate) fn proven(&self, server: usize) -> Option<Time> {
        self.records.of(server).proven
    }

    /// Returns whether a server has answered since the last stall of this node. Its messages that
    /// waited in the socket during the stall may be outdated by newer ones behind them.
    pub(crate) fn answers_since_stall(&self, server: usize) -> bool {
        let Some(stall) = self.distrust_before else { return true };
        self.proven(server).is_some_and(|proven| proven >= stall)
    }

    /// Pings a successor that has not answered since the last stall.
    pub(crate) fn ask_successor(&mut self, cx: &mut Ctx, at: ItemRef, successor: usize) {
        self.ask_holder(cx, at, successor, self.distrust_before.unwrap_or(Time::ZERO));
    }
}
