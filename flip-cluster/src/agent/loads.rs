//! Starts the *loads* of `SystemBuilder::serve` no faster than the process can bear. Under a CPU
//! limit, many loads at once would starve flip's thread, and so end the leases that they need.
//!
//! A *window* limits the loads that run, as in TCP's slow start. While loads wait, the agent asks
//! for a turn every `PROBE_INTERVAL`, and measures how late it comes:
//!
//! | the turns are | the window |
//! | --- | --- |
//! | on time | doubles with each |
//! | late | grows by one each second, because something else may use the processor |
//! | very late | becomes half of the running loads |

use std::collections::VecDeque;
use std::time::Duration;

use flip_core::Time;
use flip_core::id::ItemId;
use tokio::sync::oneshot;

use crate::lease::LoadPermit;

const FIRST_WINDOW: usize = 2;
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const LATE_DELAY: Duration = Duration::from_millis(20);
/// The kernel enforces a CPU limit in periods of 100 ms, so this delay means that flip's thread has
/// missed its turn in one.
const VERY_LATE_DELAY: Duration = Duration::from_millis(200);
/// The turns count as on time when none was late for this long.
const RECOVERY_PERIOD: Duration = Duration::from_millis(200);
const SLOW_GROWTH_INTERVAL: Duration = Duration::from_secs(1);

/// The moment of a turn of the event loop.
#[derive(Clone, Copy)]
pub(super) struct Turn {
    pub(super) at: Time,
    /// The processor time that flip's thread has used. Its own work does not make a turn late.
    pub(super) cpu_time: Duration,
}

#[derive(Default)]
pub(super) struct LoadQueue {
    waiting: VecDeque<(ItemId, oneshot::Sender<LoadPermit>)>,
    /// Each running load has a clone.
    permit: LoadPermit,
    window: usize,
    resized_at: Time,
    /// The last turn, if it has left loads waiting.
    last_turn: Option<Turn>,
    late_until: Time,
}

impl LoadQueue {
    pub(super) fn push(&mut self, item: ItemId, reply: oneshot::Sender<LoadPermit>) {
        self.waiting.push_back((item, reply));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Starts the loads that fit into the window, and returns their items. Call it in each turn
    /// unless the queue is empty.
    pub(super) fn start_loads(&mut self, turn: Turn) -> Vec<ItemId> {
        self.resize_window(turn);

        let mut started = Vec::new();
        while self.running() < self.window
            && let Some((item, reply)) = self.waiting.pop_front()
        {
            // The lease may have been revoked.
            if reply.send(self.permit.clone()).is_ok() {
                started.push(item);
            }
        }
        self.last_turn = Some(turn).filter(|_| !self.is_empty());
        started
    }

    pub(super) fn next_turn(&self) -> Option<Time> {
        Some(self.last_turn?.at + PROBE_INTERVAL)
    }

    fn running(&self) -> usize {
        self.permit.clones()
    }

    fn resize_window(&mut self, turn: Turn) {
        let now = turn.at;
        let Some(last) = self.last_turn else {
            // Nothing was measured while no load waited.
            return self.set_window(self.running().max(FIRST_WINDOW), now);
        };

        let delay = now.since(last.at + PROBE_INTERVAL + turn.cpu_time.saturating_sub(last.cpu_time));
        if delay >= LATE_DELAY {
            self.late_until = now + RECOVERY_PERIOD;
        }

        let age = now.since(self.resized_at);
        if delay >= VERY_LATE_DELAY {
            self.set_window(self.running().min(self.window).div_ceil(2).max(1), now);
        } else if now >= self.late_until && age >= PROBE_INTERVAL {
            self.set_window(self.window * 2, now);
        } else if age >= SLOW_GROWTH_INTERVAL {
            self.set_window(self.window + 1, now);
        }
    }

    const fn set_window(&mut self, window: usize, now: Time) {
        self.window = window;
        self.resized_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues 200 loads that never end. Returns how many run after turns with these pauses, of
    /// which flip's thread works for the share `busy`.
    fn running_after(pauses_ms: &[u64], busy: f64) -> usize {
        let mut queue = LoadQueue::default();
        let (replies, _permits): (Vec<_>, Vec<_>) = (0..200).map(|_| oneshot::channel()).unzip();
        replies.into_iter().for_each(|reply| queue.push(ItemId(1), reply));

        let mut turn = Turn { at: Time::from_millis(1000), cpu_time: Duration::ZERO };
        queue.start_loads(turn);
        for pause in pauses_ms.iter().copied().map(Duration::from_millis) {
            turn = Turn { at: turn.at + pause, cpu_time: turn.cpu_time + pause.mul_f64(busy) };
            queue.start_loads(turn);
        }
        queue.running()
    }

    #[test]
    fn loads_start_as_fast_as_the_turns_come_on_time() {
        assert_eq!(running_after(&[5; 7], 0.0), 200);
        assert_eq!(running_after(&[300; 7], 1.0), 200, "flip's own work is no shortage");
        assert_eq!(running_after(&[100; 50], 0.0), FIRST_WINDOW + 5);
        assert_eq!(running_after(&[300; 50], 0.0), FIRST_WINDOW);
    }
}
