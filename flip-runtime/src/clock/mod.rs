//! The clocks of a node: the time that drives it, the detection of a suspend, and generations.
//!
//! Without a stored generation, the new one comes from the wall clock. Rules such as R4 are listed
//! in `docs/internals/guarantees.md`.

#[cfg_attr(not(target_os = "linux"), path = "portable_alarm.rs")]
pub(crate) mod alarm;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flip_core::Time;
use rustix::time::{ClockId, clock_gettime};

/// Returns the time on CLOCK_BOOTTIME: nanoseconds since boot, including suspended time, never
/// going back.
///
/// `std::time::Instant` stops while the machine is suspended, so a node could not notice its sleep.
#[must_use]
pub fn now() -> Time {
    #[cfg(target_os = "linux")]
    return read(ClockId::Boottime);
    // On macOS this one includes suspended time too.
    #[cfg(not(target_os = "linux"))]
    read(ClockId::Monotonic)
}

/// Returns the processor time that the calling thread has used.
#[doc(hidden)]
#[must_use]
pub fn thread_cpu_time() -> Duration {
    read(ClockId::ThreadCPUTime).since(Time::ZERO)
}

/// Returns the wall clock in milliseconds since 1970, at least 1: a generation for nodes that have
/// none stored.
pub fn wall_millis() -> u64 {
    let wall = SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_millis());
    // Leaves room for generations to grow.
    u64::try_from(wall).unwrap_or(u64::MAX / 4).max(1)
}

/// Returns a generation for a node that stores none: [`wall_millis`], or one more than the last
/// value that this process returned.
///
/// So generations grow, unless the clock is behind that of an earlier process. Then the other
/// servers take the node for an older generation of itself, and ignore it until the clock is right
/// and the node was restarted. This harms nobody else: a restarted node waits until the promises of
/// its previous run have expired (rule R4), whatever its generation is.
pub fn generation() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let wall = wall_millis();

    // The closure always returns a value, so the update cannot fail.
    let (Ok(last) | Err(last)) =
        LAST.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(wall.max(last + 1)));
    wall.max(last + 1)
}

fn read(clock: ClockId) -> Time {
    let time = clock_gettime(clock);
    // A time since boot has no negative fields.
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(time.tv_nsec).unwrap_or(0);
    Time::from_nanos(seconds.saturating_mul(1_000_000_000).saturating_add(nanos))
}

/// Detects that the machine was suspended: CLOCK_BOOTTIME advanced, while CLOCK_MONOTONIC and the
/// kernel's own timers stood still (rule R7).
#[derive(Debug)]
pub struct SuspendDetector {
    /// How far CLOCK_BOOTTIME is ahead.
    boottime_offset: Duration,
}

/// Smaller differences come from the time between reading the two clocks.
const SUSPEND_DETECTION_MARGIN: Duration = Duration::from_millis(1);

impl Default for SuspendDetector {
    fn default() -> Self {
        Self { boottime_offset: boottime_offset() }
    }
}

impl SuspendDetector {
    /// Returns how long the machine was suspended since the last call, or since this was created;
    /// `None` if it was not.
    pub fn noticed(&mut self) -> Option<Duration> {
        self.compare(boottime_offset())
    }

    fn compare(&mut self, ahead: Duration) -> Option<Duration> {
        let suspended = ahead.checked_sub(self.boottime_offset)?;
        if suspended < SUSPEND_DETECTION_MARGIN {
            return None;
        }

        self.boottime_offset = ahead;
        Some(suspended)
    }
}

/// Returns CLOCK_BOOTTIME minus CLOCK_MONOTONIC, which is the time spent suspended since boot.
///
/// The two clocks cannot be read at once. Boot time is read first, so a delay between the readings
/// makes the result too small, never too large. A try that took long is repeated, and the largest
/// result counts.
fn boottime_offset() -> Duration {
    let mut best = Duration::ZERO;
    for _ in 0..5 {
        let before = now();
        let monotonic = read(ClockId::Monotonic);
        let after = now();

        best = best.max(before.since(monotonic));
        if after.since(before) < SUSPEND_DETECTION_MARGIN / 2 {
            break;
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_does_not_go_back() {
        let mut last = now();
        assert!(last > Time::ZERO);
        for _ in 0..1000 {
            let next = now();
            assert!(next >= last);
            last = next;
        }
    }

    #[test]
    fn generations_of_one_process_grow() {
        let first = generation();
        assert!(first >= 1_600_000_000_000, "the wall clock in milliseconds: {first}");
        // Many generations within one millisecond.
        (0..1000).fold(first, |last, _| {
            let next = generation();
            assert!(next > last);
            next
        });
    }

    #[test]
    fn a_suspend_is_noticed_once() {
        let ms = Duration::from_millis;
        let mut detector = SuspendDetector { boottime_offset: ms(500) };
        let table = [(500, None), (500, None), (700, Some(200)), (700, None), (699, None), (701, Some(1))];
        for (ahead, suspended) in table {
            assert_eq!(detector.compare(ms(ahead)), suspended.map(ms), "{ahead}");
        }
        // This machine is not suspended during the test.
        let mut detector = SuspendDetector::default();
        for _ in 0..1000 {
            assert_eq!(detector.noticed(), None);
        }
    }
}
