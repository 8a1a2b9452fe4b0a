//! The clock that drives a node, and the priority of the thread that runs it.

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
    read(ClockId::Boottime)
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
    let next = |last: u64| wall.max(last + 1);
    // The closure always returns a value, so this cannot fail. It returns the previous value.
    LAST.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last))).map_or(wall, next)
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
        let suspended = ahead
            .checked_sub(self.boottime_offset)
            .filter(|suspended| *suspended >= SUSPEND_DETECTION_MARGIN)?;
        self.boottime_offset = ahead;
        Some(suspended)
    }
}

/// Returns how far CLOCK_BOOTTIME is ahead of CLOCK_MONOTONIC. The result is never too large. It is
/// too small only if this thread is interrupted between the two readings on every try.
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

/// The result of [`raise_priority`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// SCHED_RR at the lowest real-time priority: ahead of every ordinary thread.
    RealTime,
    /// Ordinary scheduling with this nice value.
    Nice(i32),
    /// Not allowed (CAP_SYS_NICE is missing); the thread is unchanged.
    Unchanged,
}

/// Gives the calling thread priority over others, as far as this process is allowed to: SCHED_RR,
/// else nice -10, else nothing.
///
/// Profiles that probe every few milliseconds need this on a busy machine. Call it on the thread
/// that runs the loop: other threads are not affected, and neither threads nor processes started
/// later inherit it (SCHED_RESET_ON_FORK), so no hook runs in real time. The kernel reserves 5 % of
/// the time for the rest of the machine whatever a real-time thread does (`sched_rt_runtime_us`).
pub fn raise_priority() -> Priority {
    if crate::linux::sys::set_round_robin(1).is_ok() {
        return Priority::RealTime;
    }
    const NICE: i32 = -10;
    // Without a pid the call affects only the calling thread (setpriority(2), "C library/kernel
    // differences").
    match rustix::process::setpriority_process(None, NICE) {
        Ok(()) => Priority::Nice(NICE),
        Err(_) => Priority::Unchanged,
    }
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

    #[test]
    fn the_returned_priority_is_in_effect() {
        // Uses a separate thread, because the priority cannot be restored.
        std::thread::spawn(|| match raise_priority() {
            Priority::Nice(nice) => {
                assert_eq!(rustix::process::getpriority_process(None).unwrap(), nice);
            }
            Priority::RealTime | Priority::Unchanged => {}
        })
        .join()
        .unwrap();
    }
}
