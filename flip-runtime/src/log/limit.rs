//! Limits log lines that come for hundreds of items at a time: the first ones of each second are
//! written, the others are counted.

use std::time::Duration;

use flip_core::Time;

const RATE_LIMIT_WINDOW: Duration = Duration::from_secs(1);
const MAX_LINES_PER_WINDOW: u32 = 8;

/// Limits the log lines of one kind.
#[derive(Debug, Default)]
pub struct LogRateLimiter {
    /// The start of the current window.
    window_start: Option<Time>,
    written: u32,
    suppressed: u64,
}

impl LogRateLimiter {
    /// Counts one more line, and returns whether it is written. Call [`Self::take_suppressed`]
    /// first, or the count of the last window goes into the next one.
    pub fn try_acquire(&mut self, now: Time) -> bool {
        if self.window_start.is_none_or(|since| now.since(since) >= RATE_LIMIT_WINDOW) {
            self.window_start = Some(now);
            self.written = 0;
        }

        let is_allowed = self.written < MAX_LINES_PER_WINDOW;
        if is_allowed {
            self.written += 1;
        } else {
            self.suppressed += 1;
        }
        is_allowed
    }

    /// Returns how many lines were suppressed, once their window is over.
    pub fn take_suppressed(&mut self, now: Time) -> Option<u64> {
        let is_window_over = self.next_deadline().is_some_and(|due| due <= now);
        if is_window_over { Some(std::mem::take(&mut self.suppressed)) } else { None }
    }

    /// Returns when [`Self::take_suppressed`] has a number.
    pub fn next_deadline(&self) -> Option<Time> {
        let start = self.window_start?;
        (self.suppressed > 0).then(|| start + RATE_LIMIT_WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_are_written_and_many_are_counted() {
        let at = |millis: u64| Time::from_millis(5000 + millis);
        let mut limit = LogRateLimiter::default();
        assert_eq!((limit.take_suppressed(at(0)), limit.next_deadline()), (None, None));
        assert!((0..8).all(|n| limit.try_acquire(at(n))));
        assert_eq!(limit.next_deadline(), None, "all were written");
        assert_eq!((8..256).filter(|n| limit.try_acquire(at(*n))).count(), 0);
        assert_eq!((limit.next_deadline(), limit.take_suppressed(at(999))), (Some(at(1000)), None));
        assert_eq!(limit.take_suppressed(at(1000)), Some(248));
        assert_eq!((limit.take_suppressed(at(1001)), limit.next_deadline()), (None, None), "told once");
        assert!(limit.try_acquire(at(1002)), "another moment");
    }
}
