//! The history of moves, with names instead of ids.
//!
//! `node::items::table::history` records the moves that this node has seen, and `flip why` shows
//! them.

use crate::base::event::Reason;
use crate::base::id::ItemRef;
use crate::base::limits::MAX_MOVES_SHOWN;
use crate::base::time::{Time, millis};
use crate::node::channel::history::PastMove;
use crate::node::explain::Observer;
use crate::report::why::{ItemMoveSummary, MoveKind, MoveSummary};

impl Observer<'_> {
    /// Returns the last moves of all items, oldest first, up to
    /// [`limits::MOVE_HISTORY_LEN`](crate::base::limits::MOVE_HISTORY_LEN).
    pub(crate) fn moves(&self, now: Time) -> Vec<ItemMoveSummary> {
        let cx = &self.base.cx;
        let mut moves = Vec::new();
        for moved in &cx.history.moves {
            // Moves of items and servers that have left the config are not shown.
            let Some(at) = cx.find_item(moved.item) else { continue };
            let Some(MoveSummary { ago_ms, server, what, trigger }) = self.summarize_move(moved, now) else {
                continue;
            };

            let system = cx.config.systems[at.system].name.clone();
            let item = cx.config.item_at(at).name.clone();
            moves.push(ItemMoveSummary { system, item, ago_ms, server, what, trigger });
        }
        moves
    }

    /// Returns a move with names instead of ids; none if its server has left the config.
    pub(crate) fn summarize_move(&self, moved: &PastMove, now: Time) -> Option<MoveSummary> {
        let server = self.base.cx.server_with(moved.server)?;
        // A drained server takes an item only if no other server can. `drain` would be a misleading
        // reason for that move.
        let is_last_resort =
            moved.kind == MoveKind::Came && moved.was_drained && moved.trigger == Some(Reason::Drain);
        let trigger = if is_last_resort { Some("last_resort") } else { moved.trigger.map(Reason::name) };
        Some(MoveSummary {
            ago_ms: millis(now.since(moved.at)),
            server: self.base.cx.server_name(server),
            what: moved.kind,
            trigger: trigger.map(str::to_owned),
        })
    }

    /// Returns the last moves of one item, oldest first.
    pub(crate) fn moves_of(&self, at: ItemRef, now: Time) -> Vec<MoveSummary> {
        let id = self.base.cx.item_id(at);
        let moves: Vec<_> = self.base.cx.history.moves.iter().filter(|moved| moved.item == id).collect();
        let last = &moves[moves.len().saturating_sub(MAX_MOVES_SHOWN)..];
        last.iter().filter_map(|moved| self.summarize_move(moved, now)).collect()
    }

    /// Returns the server that has had an item last, unless that is this one.
    pub(crate) fn former_holder(&self, at: ItemRef) -> Option<usize> {
        let cx = &self.base.cx;
        cx.server_with(self.items.table.slot(at).last_holder?).filter(|server| *server != cx.config.me)
    }

    /// Returns the server that died holding an item, unless a third server has had the item since.
    /// This node's own moves are skipped, so the answer stays the same after its takeover.
    pub(crate) fn last_dead_holder(&self, at: ItemRef) -> Option<usize> {
        let cx = &self.base.cx;
        let id = cx.item_id(at);
        let me = cx.own_hash();
        let last = cx.history.moves.iter().rev().find(|moved| moved.item == id && moved.server != me)?;
        if last.kind == MoveKind::Died { cx.server_with(last.server) } else { None }
    }
}
