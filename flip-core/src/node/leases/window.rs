//! Limits how many claims are under way, as the congestion window of TCP does. Claims share the
//! voters' queues with renewals, so thousands of them at once would cost the leases that exist.
//!
//! A claim is under way until a majority of the voters has begun to answer the last batch. The
//! window doubles if a full one is answered in time, and halves if an answer is late or missing. So
//! voters that fall behind get fewer claims instead of more.

use std::time::Duration;

use crate::base::limits;
use crate::base::time::Time;

const MIN_SIZE: usize = limits::CLAIMS_PER_DATAGRAM / 4;
const INITIAL_SIZE: usize = limits::CLAIMS_PER_DATAGRAM * 2;
/// A batch of this size takes a holder a few milliseconds.
const MAX_SIZE: usize = limits::CLAIMS_PER_DATAGRAM * 8;

/// The wait for an answer doubles at most so often.
const MAX_DOUBLINGS: u32 = 3;

/// The claims of a holder that await their answers.
#[derive(Debug)]
pub(super) struct ClaimWindow {
    size: usize,
    under_way: usize,
    /// When the claims that are under way count as lost.
    lost_at: Time,
    /// How often in a row they did.
    losses: u32,
}

impl Default for ClaimWindow {
    fn default() -> Self {
        Self { size: INITIAL_SIZE, under_way: 0, lost_at: Time::ZERO, losses: 0 }
    }
}

impl ClaimWindow {
    /// Returns how many more claims may be sent now.
    pub(super) fn room(&mut self, now: Time) -> usize {
        if self.under_way > 0 && now >= self.lost_at {
            self.under_way = 0;
            self.losses += 1;
            self.shrink();
        }
        self.size.saturating_sub(self.under_way)
    }

    /// Returns when a full window has room again without an answer; none if it has room.
    pub(super) fn full_until(&self) -> Option<Time> {
        (self.under_way >= self.size).then_some(self.lost_at)
    }

    /// Counts claims that were sent. Their answers should come within `timeout`.
    pub(super) fn on_sent(&mut self, count: usize, timeout: Duration, now: Time) {
        if self.under_way == 0 {
            self.lost_at = now + timeout * 2u32.pow(self.losses.min(MAX_DOUBLINGS));
        }
        self.under_way += count;
    }

    /// Notes that a majority of the voters has answered the last claims.
    pub(super) fn on_answered(&mut self, is_late: bool) {
        if self.under_way == 0 {
            return;
        }

        if is_late {
            self.shrink();
        } else if self.under_way >= self.size {
            self.size = (self.size * 2).min(MAX_SIZE);
        }
        self.under_way = 0;
        self.losses = 0;
    }

    /// Halves the window, because the voters or this node fall behind.
    pub(super) fn shrink(&mut self) {
        self.size = (self.size / 2).max(MIN_SIZE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(100);

    /// Sends as many claims as there is room for, and returns their number.
    fn fill(window: &mut ClaimWindow, millis: u64) -> usize {
        let room = window.room(Time::from_millis(millis));
        window.on_sent(room, TIMEOUT, Time::from_millis(millis));
        room
    }

    #[test]
    fn timely_answers_widen_the_window_and_late_ones_narrow_it() {
        let mut window = ClaimWindow::default();
        let mut sizes = Vec::new();
        for is_late in [false, false, false, true, true, false] {
            sizes.push(fill(&mut window, 0));
            assert_eq!(fill(&mut window, 1), 0, "the window is full");
            window.on_answered(is_late);
        }
        assert_eq!(sizes, [128, 256, 512, 512, 256, 128]);
    }

    #[test]
    fn silent_voters_get_ever_fewer_claims_ever_less_often() {
        let mut window = ClaimWindow::default();
        let batches = (0..2500).map(|millis| (millis, fill(&mut window, millis)));
        let batches: Vec<_> = batches.filter(|(_, count)| *count > 0).collect();
        assert_eq!(batches, [(0, 128), (100, 64), (300, 32), (700, 16), (1500, 16), (2300, 16)]);
    }

    #[test]
    fn a_few_claims_never_wait() {
        let mut window = ClaimWindow::default();
        for millis in (0..10_000).step_by(100) {
            assert!(window.room(Time::from_millis(millis)) > 0);
            window.on_sent(1, TIMEOUT, Time::from_millis(millis));
        }
    }
}
