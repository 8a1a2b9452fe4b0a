//! Records recent events for `flip why` and the status: moves of items, leases that a voter has
//! refused, and servers whose digest of the view differs from this node's. No decision depends on
//! them.

use std::collections::VecDeque;
use std::time::Duration;

use crate::base::event::Reason;
use crate::base::id::{ItemId, ServerHash};
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::report::why::MoveKind;

/// The shortest pause between two searches for refusals that are over.
const PRUNING_INTERVAL: Duration = Duration::from_millis(100);

/// How many of the last moves are searched when another one is recorded. A server may publish
/// thousands at once.
pub(crate) const MAX_SEARCHED_MOVES: usize = 32;

/// The history. It has ids instead of positions, because the config may have changed before it is
/// read.
#[derive(Debug, Default)]
pub(crate) struct OperatorHistory {
    pub(crate) moves: VecDeque<PastMove>,
    /// Refused leases by item and voter, and until when another claim would be refused.
    pub(crate) refused_leases: SortedMap<(ItemId, ServerHash), Time>,
    next_pruning: Time,
    /// Servers whose digest differs from this node's, and since when.
    pub(crate) diverged: SortedMap<ServerHash, Time>,
}

/// A move of an item, or another change of it on one server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PastMove {
    pub(crate) item: ItemId,
    pub(crate) server: ServerHash,
    pub(crate) kind: MoveKind,
    pub(crate) trigger: Option<Reason>,
    /// The server that a peer has taken the item from, if nothing was known against that server.
    pub(crate) unexplained_from: Option<ServerHash>,
    /// True if the server was drained at that time.
    pub(crate) was_drained: bool,
    pub(crate) at: Time,
}

impl OperatorHistory {
    /// Adds a move, and drops the oldest one if there are too many.
    pub(crate) fn record_move(&mut self, moved: PastMove) {
        if self.moves.len() >= limits::MOVE_HISTORY_LEN {
            self.moves.pop_front();
        }
        self.moves.push_back(moved);
    }

    /// Returns whether an item has come to a server in one of the last moves, and has neither left
    /// it nor come to another one.
    pub(crate) fn has_stayed(&self, item: ItemId, server: ServerHash) -> bool {
        let recent = self.moves.iter().rev().take(MAX_SEARCHED_MOVES);
        let mut relevant = recent
            .filter(|moved| moved.item == item && (moved.server == server || moved.kind == MoveKind::Came));
        relevant.next().is_some_and(|moved| moved.server == server && moved.kind == MoveKind::Came)
    }

    /// Records a voter's answer to a claim. `refuses` is the time for which it refuses; none if it
    /// granted the lease.
    pub(crate) fn record_claim_response(
        &mut self,
        item: ItemId,
        voter: ServerHash,
        refuses: Option<Duration>,
        now: Time,
    ) {
        let Some(wait) = refuses else {
            self.refused_leases.remove(&(item, voter));
            return;
        };

        if self.refused_leases.len() >= limits::LEASE_REFUSAL_HISTORY_LEN && now >= self.next_pruning {
            self.refused_leases.retain(|_, until| *until > now);
            self.next_pruning = now + PRUNING_INTERVAL;
        }

        let has_room = self.refused_leases.len() < limits::LEASE_REFUSAL_HISTORY_LEN;
        if has_room || self.refused_leases.contains_key(&(item, voter)) {
            self.refused_leases.insert((item, voter), now + wait);
        }
    }

    /// Records whether a server's digest differs from this node's.
    pub(crate) fn record_digest_comparison(&mut self, server: ServerHash, differs: bool, now: Time) {
        if differs {
            self.diverged.entry(server).or_insert(now);
        } else {
            self.diverged.remove(&server);
        }
    }

    /// Returns for how much longer a voter refuses an item.
    pub(crate) fn refused_for(&self, item: ItemId, voter: ServerHash, now: Time) -> Option<Duration> {
        let until = self.refused_leases.get(&(item, voter))?;
        (*until > now).then(|| until.since(now))
    }
}
