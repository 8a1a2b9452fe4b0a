//! The reasons for which a server does not take an item yet. The questions change nothing, so that
//! `flip why` can ask them too.

use crate::base::coverage::reached;
use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::Isolated;
use crate::node::channel::ctx::Timer;
use crate::node::items::Items;
use crate::node::items::base::Base;
use crate::node::items::wire_check::WireStep;

/// The reason for which this node does not take an item yet that belongs here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TakeWait {
    /// The newest facts of this server are missing, and it may have the item.
    Facts(usize),
    /// This server has the item by another config, and is heard, but no quorum is in sight.
    Holder(usize),
    /// This server has the item by another config, and keeps it.
    OtherConfig(usize),
    /// This server has the item, and has to prove that it is alive.
    Answer(usize),
    /// Another host may answer for the item.
    Wire(WireStep),
    /// The lease is missing, or too short.
    Lease,
}

impl Items {
    /// Returns what this node waits for before it takes an item; none if it may take it now.
    pub(crate) fn take_wait(&self, base: &Base, at: ItemRef, now: Time) -> Option<TakeWait> {
        let leased = base.cx.isolated(at) == Isolated::Drop;
        // After a failed hook, all but the network was asked. And a lease already says that nobody
        // else has the item.
        let retried = self.item_state(at).0 == ItemState::Acquiring;
        if !leased && !retried {
            if let Some(server) = self.may_be_hidden_on(base, at, now) {
                return Some(TakeWait::Facts(server));
            }
            if let Some(wait) = self.holder_wait(base, at, now) {
                return Some(wait);
            }
        }
        if let Some(step) = self.wire_wait(base, at, now) {
            return Some(TakeWait::Wire(step));
        }
        (leased && !base.leases.may_take(&base.cx, &base.members, at, now)).then_some(TakeWait::Lease)
    }

    /// Returns what this node waits for before it takes an item from its present holder in a
    /// planned move. A node that was cut off a moment ago still sees a quorum. So the holder first
    /// has to answer a ping that was sent after the move was decided.
    fn holder_wait(&self, base: &Base, at: ItemRef, now: Time) -> Option<TakeWait> {
        let keeps = |holder: &usize| base.gossip.may_keep(&base.cx, &base.members, *holder);
        let holders = base.gossip.other_holders(&base.cx, &base.members, at);
        let holder = holders.iter().find(|holder| keeps(holder)).or(holders.first()).copied()?;
        if !base.members.has_quorum {
            let holds_on = base.members.is_heard(holder) && keeps(&holder);
            return holds_on.then_some(TakeWait::Holder(holder));
        }
        let since = self.table.at(at).taking.asked.unwrap_or(now);
        let proven = base.members.proven(holder).filter(|proven| *proven >= since);
        if proven.is_some() && keeps(&holder) {
            return Some(TakeWait::OtherConfig(holder));
        }
        // `since` may belong to an earlier move that was put off, so the answer has to be recent
        // too.
        let lately = now - (base.cx.config.timing.window() + limits::REPEAT_PAUSE);
        let answers = proven.is_some_and(|proven| proven >= lately) && since < now;
        (!answers).then_some(TakeWait::Answer(holder))
    }

    /// Asks for what this node waits for, and schedules the next step of the item.
    pub(crate) fn wait_to_take(&mut self, base: &mut Base, at: ItemRef, wait: TakeWait) {
        match wait {
            TakeWait::Facts(_) => {
                reached!("word: nothing is taken beside a server whose word is missing");
                base.cx.timers.set_earlier(Timer::Item(at), base.cx.now + base.cx.item_pause());
            }
            TakeWait::Holder(_) => {}
            TakeWait::OtherConfig(holder) => {
                self.table.at_mut(at).taking.asked.get_or_insert(base.cx.now);
                // The holder reports a change of its config, but the report may be lost.
                base.members.ask_config(&mut base.cx, holder);
                base.cx.timers.set_earlier(Timer::Item(at), base.cx.now + limits::APART_PAUSE);
            }
            TakeWait::Answer(holder) => {
                let since = *self.table.at_mut(at).taking.asked.get_or_insert(base.cx.now);
                base.members.ask_holder(&mut base.cx, at, holder, since);
            }
            TakeWait::Wire(step) => self.ask_wire(base, at, step),
            TakeWait::Lease => base.leases.want_lease(&mut base.cx, at),
        }
    }
}
