//! The history of moves, which is there to explain them to the operator.

use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::node::channel::history::PastMove;
use crate::node::items::Items;
use crate::node::items::base::Base;
use crate::report::why::What;
use crate::rules::facts::Changes;

impl Items {
    /// Records a change of an item here.
    pub(crate) fn remember_move(
        &mut self,
        base: &mut Base,
        at: ItemRef,
        from: ItemState,
        to: ItemState,
        reason: Reason,
    ) {
        if reason == Reason::LeaseLost {
            base.cx.tally.leases.expired += 1;
        }
        let what = match (from, to) {
            (_, ItemState::Active) => What::Came,
            (ItemState::Releasing | ItemState::Unclean, ItemState::Standby) => What::Went,
            (_, ItemState::Failing) => What::Failed,
            (_, ItemState::Unclean) => What::Stuck,
            _ => return,
        };
        // The end of a hook does not say why the hook was called.
        let trigger = if reason == Reason::HookDone { self.table.trigger(at) } else { reason };
        let (item, server) = (base.cx.item_id(at), base.cx.config.my().short);
        base.cx.history.moved(PastMove { item, server, what, trigger: Some(trigger), at: base.cx.now });
    }

    /// Records the changes that another server states for its items.
    pub(crate) fn remember_facts(&mut self, base: &mut Base, server: usize, changes: &Changes) {
        let short = base.cx.config.servers[server].short;
        for (item, before, after) in changes {
            let what = match (before, after) {
                (_, Some(ItemState::Active)) => What::Came,
                (Some(ItemState::Active | ItemState::Releasing | ItemState::Unclean), None) => What::Went,
                (_, Some(ItemState::Failing)) => What::Failed,
                (_, Some(ItemState::Unclean)) => What::Stuck,
                _ => continue,
            };
            // The reason is that of this node's own placement.
            let at = base.cx.find(*item).filter(|_| what == What::Came);
            let trigger = at.map(|at| match self.why(base, at) {
                // The first start of an item is no way back.
                Reason::Failback if !self.was_elsewhere(base, at, server) => Reason::Home,
                reason => reason,
            });
            base.cx.history.moved(PastMove { item: *item, server: short, what, trigger, at: base.cx.now });
        }
    }

    /// Returns whether this node knows of another server than `server` that has or had an item.
    fn was_elsewhere(&self, base: &Base, at: ItemRef, server: usize) -> bool {
        let (id, short) = (base.cx.item_id(at), base.cx.config.servers[server].short);
        self.table.is_engaged(at)
            || base.gossip.other_holders(&base.cx, &base.members, at).iter().any(|other| *other != server)
            || base.cx.history.all().any(|moved| moved.item == id && moved.server != short)
    }
}
