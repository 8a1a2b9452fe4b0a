//! The longest lease that a voter may have promised. Promises are not persisted, so after a restart
//! the voter grants nothing for that long (rule R4, quarantine). It may exceed the configured
//! lease, if that was shortened meanwhile.
//!
//! The voter calls `LongestPromise::promise` before each grant or renewal, and stores the result
//! on its disk. For example, after `lease` is cut from 60 s to 4 s, the disk says 60 s until the
//! last promise of that length has expired.

use std::collections::VecDeque;
use std::time::Duration;

use super::{promise_duration, quarantine_duration};
use crate::base::time::Time;

/// The longest lease for which promises of this voter may still be valid, and its copy on disk.
#[derive(Debug)]
pub struct LongestPromise {
    /// Lengths that were promised, each shorter than the one before, and when each was promised
    /// last. Each of them becomes the longest when those before it have expired.
    lengths: VecDeque<(Duration, Time)>,
    /// The length on disk.
    stored: Duration,
}

/// Lengths are rounded up to a multiple of this, in milliseconds, which limits how many are kept.
const ROUNDING_MS: u128 = 100;

impl LongestPromise {
    /// Starts with `before`, the length that the previous run left on disk.
    #[must_use]
    pub fn new(before: Duration, now: Time) -> Self {
        Self { lengths: VecDeque::from([(before, now)]), stored: before }
    }

    /// The length that is on disk.
    #[must_use]
    pub const fn lease(&self) -> Duration {
        self.stored
    }

    /// Returns when the last promise ends.
    pub(crate) fn end(&self) -> Time {
        self.lengths.iter().map(|(length, last)| *last + promise_duration(*length)).max().unwrap_or_default()
    }

    /// Records that something is about to be promised for `lease`. Returns the length that must be
    /// on disk before that, if it changes.
    pub fn promise(&mut self, lease: Duration, now: Time) -> Option<Duration> {
        let steps = lease.as_millis().div_ceil(ROUNDING_MS);
        let lease = Duration::from_millis(u64::try_from(steps * ROUNDING_MS).unwrap_or(u64::MAX));

        // The new promise outlasts all earlier ones that are no longer than it.
        while self.lengths.back().is_some_and(|(shorter, _)| *shorter <= lease) {
            self.lengths.pop_back();
        }
        self.lengths.push_back((lease, now));

        while let Some(&(length, last)) = self.lengths.front()
            && now.since(last) >= quarantine_duration(length)
        {
            self.lengths.pop_front();
        }

        let longest = self.lengths.front().map_or(lease, |(length, _)| *length);
        debug_assert!(longest >= lease, "R4: the stored length must cover every valid promise");
        let has_changed = self.stored != longest;
        self.stored = longest;
        has_changed.then_some(longest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shorter_lease_counts_when_the_last_longer_promise_is_over() {
        let (short, long) = (Duration::from_secs(3), Duration::from_secs(60));
        let start = Time::from_millis(5_000);
        let mut longest = LongestPromise::new(Duration::ZERO, start);
        assert_eq!(longest.promise(short, start), Some(short), "nothing is promised before it is on disk");
        assert_eq!(longest.promise(short, start + short), None);
        let last = start + short * 2;
        assert_eq!(longest.promise(long, last), Some(long));
        let over = last + quarantine_duration(long);
        assert_eq!(longest.promise(short, over - Duration::from_nanos(1)), None);
        assert_eq!(longest.lease(), long);
        assert_eq!(longest.promise(short, over), Some(short));
        let mut next = LongestPromise::new(long, over);
        assert_eq!(
            next.promise(short, over + short),
            None,
            "promises of the previous run may still be valid"
        );
    }

    #[test]
    fn no_length_in_between_is_forgotten() {
        let seconds = Duration::from_secs;
        let at = |second: u64| Time::from_millis(second * 1000);
        let mut longest = LongestPromise::new(Duration::ZERO, at(0));
        assert_eq!(longest.promise(seconds(60), at(0)), Some(seconds(60)));
        assert_eq!(longest.promise(seconds(30), at(50)), None);
        assert_eq!(longest.promise(seconds(29), at(60)), None);
        assert_eq!(longest.promise(seconds(3), at(61)), None);
        assert_eq!(longest.promise(seconds(3), at(63)), Some(seconds(30)), "until 81");
        assert_eq!(longest.promise(seconds(3), at(82)), Some(seconds(29)), "until 90");
        assert_eq!(longest.promise(seconds(3), at(91)), Some(seconds(3)));
        for n in 0..100_000 {
            longest.promise(seconds(60) - Duration::from_micros(n * 500), at(92));
        }
        assert!(longest.lengths.len() <= 600);
    }
}
