//! Records the moves of items, both on this node and as other servers publish them. `flip why`
//! shows this history; no decision depends on it.

use std::time::Duration;

use crate::base::event::{ItemState, Reason};
use crate::base::id::{ItemId, ItemRef, ServerHash};
use crate::node::channel::history::{MAX_SEARCHED_MOVES, PastMove};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::report::why::MoveKind;
use crate::rules::facts::ItemStateChanges;

/// How much later than its successor's a former holder's news of a move may arrive.
const REVISION_PERIOD: Duration = Duration::from_secs(3);

impl Items {
    /// Records that an item here has just changed from the state `from` to its current one.
    pub(crate) fn record_own_move(&self, base: &mut LowerLayers, at: ItemRef, from: ItemState, why: Reason) {
        if why == Reason::LeaseLost {
            base.cx.counters.leases.expired += 1;
        }

        let kind = match (from, self.table.local_state(at)) {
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
            unexplained_from: None,
            was_drained,
            at: base.cx.now,
        });
    }

    /// Records the changes that another server publishes for its items.
    pub(crate) fn record_moves(&mut self, base: &mut LowerLayers, server: usize, changes: &ItemStateChanges) {
        let peer = base.cx.hash_of(server);
        for (item, before, after) in changes {
            self.revise_cause(base, *item, peer, *after);

            let kind = match (before, after) {
                (_, Some(ItemState::Active)) => MoveKind::Came,
                (Some(ItemState::Active | ItemState::Releasing | ItemState::Unclean), None) => MoveKind::Went,
                (_, Some(ItemState::Failing)) => MoveKind::Failed,
                (_, Some(ItemState::Unclean)) => MoveKind::Stuck,
                _ => continue,
            };

            // A state that is news to this node may be old. This node cannot know why it began, or
            // where the item was before.
            let since = base.gossip.published_state(&base.members, server, *item).map(|(_, since)| since);
            let happened_at = since.unwrap_or(base.cx.now);
            let is_same_holder = kind == MoveKind::Came && base.cx.history.has_stayed(*item, peer);
            if happened_at < base.cx.started || is_same_holder {
                continue;
            }
            let is_witnessed = base.members.has_quorum && base.cx.now.since(happened_at) < REVISION_PERIOD;

            // Peers do not publish why they took an item, but every node decides the same cause.
            // Without a former holder it is a start, or the peer has found the item on its host.
            let at = if kind == MoveKind::Came { base.cx.find_item(*item) } else { None };
            let trigger = at.and_then(|at| match self.table.slot(at).last_holder {
                _ if is_witnessed => Some(self.arrival_cause(base, at, server)),
                None => Some(Reason::Home),
                Some(_) => None,
            });
            let unexplained = at.filter(|_| trigger == Some(Reason::Failback));

            let was_drained = base.gossip.is_drained(&base.cx, server);
            base.cx.history.record_move(PastMove {
                item: *item,
                server: peer,
                kind,
                trigger,
                unexplained_from: unexplained.and_then(|at| self.seeming_holder(base, at)),
                was_drained,
                at: happened_at,
            });
        }
    }

    /// Returns the last holder of an item, unless it has published that it has let go of it.
    fn seeming_holder(&self, base: &LowerLayers, at: ItemRef) -> Option<ServerHash> {
        let holder = self.table.slot(at).last_holder?;
        let state = base.published_state(base.cx.server_with(holder)?, at)?;
        (state != ItemState::Failing).then_some(holder)
    }

    /// Decides the cause of a recent move again, because the server that the item has left has
    /// published news of it. Its successor's news may have overtaken that.
    fn revise_cause(&self, base: &mut LowerLayers, item: ItemId, from: ServerHash, state: Option<ItemState>) {
        let moves = base.cx.history.moves.iter().enumerate().rev().take(MAX_SEARCHED_MOVES);
        let mut recent = moves.take_while(|(_, moved)| base.cx.now.since(moved.at) < REVISION_PERIOD);
        let found = recent.find(|(_, moved)| moved.item == item && moved.unexplained_from == Some(from));
        let (Some((position, _)), Some(at)) = (found, base.cx.find_item(item)) else { return };

        let cause = self.reason_to_leave(base, at, from);
        let moved = &mut base.cx.history.moves[position];
        moved.trigger = Some(cause);
        // A fault that begins after that server has let go of the item is no cause of the move.
        if cause != Reason::Failback || matches!(state, None | Some(ItemState::Failing)) {
            moved.unexplained_from = None;
        }
    }
}
