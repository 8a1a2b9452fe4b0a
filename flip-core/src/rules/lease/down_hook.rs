//! The deadlines of an item that only its `down` hook can release (rule R10). They matter only when
//! renewals fail, because each renewal moves them.
//!
//! ```text
//!  time left   what happens
//!  L/3         the daemon starts `down`; if the daemon hangs, its guard kills it and does so
//!  L/12        a `down` that still runs is cancelled, and the item becomes unclean
//! ```

use std::time::Duration;

use crate::base::time::Time;

/// Returns the time that `down` has when renewals fail.
#[must_use]
pub fn down_budget(lease: Duration) -> Duration {
    lease / 4
}

/// Returns the shortest lease, in whole seconds, that leaves this much time for `down`.
#[must_use]
pub fn lease_for_down(duration: Duration) -> Duration {
    Duration::from_secs((4 * duration).as_secs() + 1)
}

/// Returns how long before the end of its lease an item is given up.
pub(crate) fn hook_release_margin(lease: Duration) -> Duration {
    lease / 3
}

/// Returns how often the daemon reports to its guard.
#[must_use]
pub fn guard_heartbeat_interval(lease: Duration) -> Duration {
    lease / 32
}

/// A lease as of its last renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseTerm {
    /// Its end.
    pub until: Time,
    /// Its length.
    pub length: Duration,
}

impl LeaseTerm {
    /// Returns when a `down` hook must have ended. The rest of the lease is for telling the other
    /// servers that the item is unclean.
    #[must_use]
    pub fn down_deadline(self) -> Time {
        self.until - hook_release_margin(self.length) + down_budget(self.length)
    }

    /// Returns when the guard kills a daemon that has sent no heartbeat since `heartbeat`. A daemon
    /// that is only cut off takes its items down by itself, so it may always miss a few heartbeats.
    #[must_use]
    pub fn guard_deadline(self, heartbeat: Time) -> Time {
        let release_at = self.until - hook_release_margin(self.length);
        release_at.max(heartbeat + 4 * guard_heartbeat_interval(self.length))
    }

    /// Returns how long the guard's `down` may take within this lease; none if it is too late.
    ///
    /// A daemon that is about to be restarted gets half of the time. If `down` is slow, only a
    /// daemon can mark the item as unclean, which keeps the others from taking it.
    #[must_use]
    pub fn guard_down_timeout(self, now: Time, restart_follows: bool) -> Option<Duration> {
        let left = self.down_deadline().since(now);
        let timeout = if restart_follows { (left / 2).max(down_budget(self.length)).min(left) } else { left };
        (!timeout.is_zero()).then_some(timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: LeaseTerm = LeaseTerm { until: Time::from_millis(24_000), length: Duration::from_secs(24) };

    #[test]
    fn the_guard_of_a_hung_daemon_has_the_same_time_as_the_daemon() {
        let killed_at = TERM.guard_deadline(Time::ZERO);
        for restart_follows in [false, true] {
            assert_eq!(TERM.guard_down_timeout(killed_at, restart_follows), Some(down_budget(TERM.length)));
        }
        assert_eq!(TERM.guard_down_timeout(TERM.until, false), None);
    }

    #[test]
    fn a_daemon_that_sends_heartbeats_is_never_killed() {
        for heartbeat in (0..30_000).step_by(100).map(Time::from_millis) {
            assert!(TERM.guard_deadline(heartbeat) > heartbeat + 3 * guard_heartbeat_interval(TERM.length));
        }
    }

    #[test]
    fn the_suggested_lease_fits() {
        for took in [1, 999, 1000, 1250, 5010].map(Duration::from_millis) {
            assert!(down_budget(lease_for_down(took)) > took);
        }
    }
}
