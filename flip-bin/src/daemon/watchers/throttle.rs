//! Limits how often the daemon builds a new status for watchers (API clients that stream it).
//!
//! Building a status of a thousand items takes longer than the rest of a turn of the event loop. So
//! after a status that took the time `t`, the next one waits for `9 * t`. That limits the cost to a
//! tenth of a thread's time, however frequent the changes and however slow the machine. No change
//! is lost, because the next status includes all changes since the last one.

use std::time::Duration;

use flip_core::Time;

/// The pause after a status, as a multiple of the time that it took to make.
const BACKOFF_FACTOR: u32 = 9;

/// Returns how long to wait after work that took this long.
pub fn pause_after(cost: Duration) -> Duration {
    cost * BACKOFF_FACTOR
}

/// Decides when the next status may be made.
#[derive(Debug, Default)]
pub struct StatusThrottle {
    not_before: Time,
    /// The last turn skipped a status that may have changed.
    update_pending: bool,
}

impl StatusThrottle {
    /// Returns whether a status may be made at the end of this turn. If not, one is due later
    /// ([`Self::next_deadline`]).
    pub fn try_acquire(&mut self, now: Time) -> bool {
        self.update_pending = now < self.not_before;
        !self.update_pending
    }

    /// Notes that a status was made, and how long that took.
    pub fn record_cost(&mut self, began: Time, ended: Time) {
        self.not_before = ended + pause_after(ended.since(began));
    }

    /// Returns when the status is due that could not be made before.
    pub fn next_deadline(&self) -> Option<Time> {
        self.update_pending.then_some(self.not_before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_take_a_tenth_of_the_time_and_none_is_lost() {
        for cost in [Duration::from_micros(40), Duration::from_millis(30)] {
            let mut throttle = StatusThrottle::default();
            let begin = Time::from_millis(1000);
            let (mut now, mut spent) = (begin, Duration::ZERO);
            // A turn each 100 µs in which something changes, and then silence.
            for _ in 0..100_000 {
                if throttle.try_acquire(now) {
                    throttle.record_cost(now, now + cost);
                    now += cost;
                    spent += cost;
                }
                now += Duration::from_micros(100);
            }
            let share = spent.as_secs_f64() / now.since(begin).as_secs_f64();
            assert!(share < 0.11 && share > 0.05, "{cost:?}: {share}");
            if let Some(due) = throttle.next_deadline() {
                assert!(throttle.try_acquire(due), "the last change is shown too");
                throttle.record_cost(due, due + cost);
            }
            assert_eq!(throttle.next_deadline(), None, "and then nothing wakes the loop");
        }
    }
}
