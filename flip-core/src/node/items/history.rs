//! Records the moves of items, both on this node and as other servers publish them. `flip why`
//! shows this history; no decision depends on it.

use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::node::channel::history::PastMove;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::report::why::MoveKind;
use crate::rules::facts::ItemStateChanges;

impl Items {
    /// Records that an item here has just changed from the state `from` to its current one.
    pub(crate) fn record_own_move(&self, base: &mut LowerLayers, at: ItemRef, from: ItemState, why: Reason) {
        if why == Reason::LeaseLost {
            base.cx.counters.leases.expired += 1;
        }

        let kind = match (from, self.local_state(at)) {
            (_, ItemState::Active) => MoveKind::Came,
            (ItemState::Releasing | ItemState::Unclean, ItemState::Standby) => MoveKind::Went,
            (_, ItemState::Failing) => MoveKind::Failed,
            (_, ItemState::Unclean) => MoveKind::Stuck,
            _ => return,
        };

        // The end of a hook does not say why the hook was called.
        let trigger = if why == Reason::HookDone { self.table.item(at).reason } else { why };
        let was_drained = base.gossip.is_drained(&base.cx, base.cx.config.me);
        base.cx.history.record_move(PastMove {
            item: base.cx.item_id(at),
            server: base.cx.own_hash(),
            kind,
            trigger: Some(trigger),
            was_drained,
            at: base.cx.now,
        });
    }

    /// Records the changes that another server publishes for its items.
    pub(crate) fn record_moves(&mut self, base: &mut LowerLayers, server: usize, changes: &ItemStateChanges) {
        let peer = base.cx.hash_of(server);
        for (item, before, after) in changes {
            let kind = match (before, after) {
                (_, Some(ItemState::Active)) => MoveKind::Came,
                (Some(ItemState::Active | ItemState::Releasing | ItemState::Unclean), None) => MoveKind::Went,
                (_, Some(ItemState::Failing)) => MoveKind::Failed,
                (_, Some(ItemState::Unclean)) => MoveKind::Stuck,
                _ => continue,
            };

            // Peers do not publish why they took an item, but every node decides the same cause.
            let at = if kind == MoveKind::Came { base.cx.find_item(*item) } else { None };
            let trigger = at.map(|at| self.arrival_cause(base, at, server));

            let was_drained = base.gossip.is_drained(&base.cx, server);
            let moved = PastMove { item: *item, server: peer, kind, trigger, was_drained, at: base.cx.now };
            base.cx.history.record_move(moved);
        }
    }
}
