//! Decides whether the network drops the packets of one item, as a cloud does with an address that
//! it does not know. `LanWatch` keeps this state for each item whose ARP or NDP probes get no
//! answer, although those from another address of this server do.
//!
//! 1. After 15 s of such rounds of probes, the item counts as *dropped*, unless another server
//!    reaches it. A link that loses probes needs more rounds. A dropped item has to leave this
//!    server.
//! 2. It stays dropped for a backoff after it has left, so that it does not return at once.
//! 3. If it returns, the 15 s begin anew. Each further drop doubles the backoff.

use std::time::Duration;

use crate::base::time::Time;

/// How long an item gets no answers before it counts as dropped. Some clouds take a while to move
/// an address.
const UNANSWERED_ITEM_TIMEOUT: Duration = Duration::from_secs(15);

/// Minimum number of unanswered rounds in that time.
const MIN_UNANSWERED_ROUNDS: u32 = 4;

/// The same on a link that has recently lost probes. There, chance silences one address for four
/// rounds every few minutes.
const MIN_UNANSWERED_ROUNDS_IF_LOSSY: u32 = 24;

/// Backoff before an item that was dropped here may return. It runs only while no host answers for
/// the item, because then no other server serves it either. It doubles each time.
const INITIAL_DROPPED_BACKOFF: Duration = Duration::from_secs(60);

/// Upper limit of that backoff.
const MAX_DROPPED_BACKOFF: Duration = Duration::from_secs(3600);

/// An item that gets no answers although this server does.
#[derive(Debug, Default)]
pub(super) struct UnansweredItem {
    since: Time,
    /// The number of rounds without an answer.
    pub(super) rounds: u32,
    /// True if another server reaches the item, so that it does not count as dropped.
    is_reached_by_peer: bool,
    pub(super) is_dropped: bool,
    /// How often it was dropped here in a row.
    drop_count: u32,
    /// The start of the backoff: when the item left this server, or when another server last
    /// answered for it since. None while the item is here.
    pub(super) backoff_start: Option<Time>,
}

impl UnansweredItem {
    pub(super) fn new(now: Time) -> Self {
        Self { since: now, ..Self::default() }
    }

    pub(super) fn count_unanswered_round(&mut self, is_lossy: bool, now: Time) {
        self.rounds = self.rounds.saturating_add(1);

        let needed = if is_lossy { MIN_UNANSWERED_ROUNDS_IF_LOSSY } else { MIN_UNANSWERED_ROUNDS };
        let is_overdue = self.rounds >= needed && now.since(self.since) >= UNANSWERED_ITEM_TIMEOUT;
        if is_overdue && !self.is_decided() {
            self.is_dropped = true;
            self.drop_count += 1;
        }
    }

    /// Returns whether it is known by now if the network drops the item.
    pub(super) const fn is_decided(&self) -> bool {
        self.is_dropped || self.is_reached_by_peer
    }

    pub(super) const fn note_reached_by_peer(&mut self) {
        self.is_reached_by_peer = true;
        self.is_dropped = false;
    }

    /// Notes that this server holds the item. If the item was away, its timeout starts again.
    pub(super) fn note_held_here(&mut self, now: Time) {
        if self.backoff_start.is_some() {
            *self = Self { drop_count: self.drop_count, ..Self::new(now) };
        }
    }

    /// Notes that this server does not hold the item, which starts or continues the backoff.
    pub(super) fn note_away(&mut self, now: Time) {
        let backoff_start = *self.backoff_start.get_or_insert(now);
        let doublings = self.drop_count.saturating_sub(1).min(6);
        let backoff = (INITIAL_DROPPED_BACKOFF * 2u32.pow(doublings)).min(MAX_DROPPED_BACKOFF);
        self.is_dropped &= now.since(backoff_start) < backoff;
    }

    /// Notes that a host answers for the item. If the item is away, its backoff starts again.
    pub(super) const fn note_answered_elsewhere(&mut self, now: Time) {
        if self.backoff_start.is_some() {
            self.backoff_start = Some(now);
        }
    }

    /// Returns whether the item is away, and this state is of no further use. The count of drops
    /// outlasts the backoff, so that the next backoff is longer.
    pub(super) fn is_obsolete(&self, now: Time) -> bool {
        let Some(backoff_start) = self.backoff_start else { return false };
        let needs_count = self.drop_count > 0 && now.since(backoff_start) < 2 * MAX_DROPPED_BACKOFF;
        !self.is_dropped && !needs_count
    }
}
