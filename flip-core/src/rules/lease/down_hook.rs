//! The deadlines of an item that only its `down` hook can release (rule R10). They matter only when
//! renewals fail, because each renewal moves them.
//!
//! ```text
//!  time left   what happens
//!  L/3         the daemon starts `down`; if the daemon hangs, its guard kills it and does so
//!  L/12        a `down` that still runs is cancelled, and the item becomes unclean
//! ```
//!
//! An item with a `stop_timeout` S has its own times (rule R15). Its voters keep their promises for
//! S after the lease, so its stop can begin later and take longer:
//!
//! ```text
//!  time left   what happens
//!  L/8         the daemon or its guard starts `down`
//!  L/8 - S     the hook is cancelled
//!  -S          another server may get the lease
//! ```
//!
//! With `"fence": "watchdog"` (rule R17), a host that still has the item at -S resets itself, and
//! the voters wait [`RESET_TIMEOUT`] longer.

use std::time::Duration;

use crate::base::time::Time;
use crate::config::{Config, Item, ItemProperty, bounds};

/// The longest `RuntimeWatchdogSec=` of a host that may hold an item with a fence.
pub const MAX_WATCHDOG_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a reset may take. systemd may be late by one timeout of the device, and then hang in
/// its last `sync`.
pub const RESET_TIMEOUT: Duration = MAX_WATCHDOG_TIMEOUT.saturating_mul(2);
/// The longest time for which a voter keeps a promise after its lease.
pub const MAX_STOP_PERIOD: Duration =
    Duration::from_millis(*bounds::STOP_TIMEOUT.end()).saturating_add(RESET_TIMEOUT);

/// Returns for how long the voters keep their promises after an item's lease.
pub(crate) fn stop_period(stop_timeout: Duration, needs_watchdog: bool) -> Duration {
    if needs_watchdog { stop_timeout + RESET_TIMEOUT } else { stop_timeout }
}

impl Item {
    /// Returns for how long after its lease the item may still be on a silent holder.
    pub(crate) fn stop_period(&self) -> Duration {
        stop_period(self.stop_timeout.unwrap_or_default(), self.needs_watchdog)
    }
}

impl Config {
    /// Returns the longest [`Item::stop_period`].
    pub(crate) fn longest_stop_period(&self) -> Duration {
        let items = self.items_with(ItemProperty::TimedStop);
        items.map(|at| self.item_at(at).stop_period()).max().unwrap_or_default()
    }
}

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

/// Like [`hook_release_margin`], for an item with a `stop_timeout`.
pub(crate) fn timed_stop_margin(lease: Duration) -> Duration {
    lease / 8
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
    /// The item's `stop_timeout`, for which the voters wait after its end.
    pub stop: Option<Duration>,
}

impl LeaseTerm {
    /// Returns when the item is given up.
    pub(crate) fn release_at(self) -> Time {
        self.until
            - if self.stop.is_some() {
                timed_stop_margin(self.length)
            } else {
                hook_release_margin(self.length)
            }
    }

    fn down_budget(self) -> Duration {
        self.stop.unwrap_or_else(|| down_budget(self.length))
    }

    /// Returns when a `down` hook must have ended. The rest of the lease is for telling the other
    /// servers that the item is unclean.
    #[must_use]
    pub fn down_deadline(self) -> Time {
        self.release_at() + self.down_budget()
    }

    /// Returns when a host that still has the item resets itself; none without a time to stop.
    #[must_use]
    pub fn reset_deadline(self) -> Option<Time> {
        Some(self.until + self.stop?)
    }

    /// Returns when the guard kills a daemon that has sent no heartbeat since `heartbeat`. A daemon
    /// that is only cut off takes its items down by itself, so it may always miss a few heartbeats.
    #[must_use]
    pub fn guard_deadline(self, heartbeat: Time) -> Time {
        self.release_at().max(heartbeat + 4 * guard_heartbeat_interval(self.length))
    }

    /// Returns how long the guard's `down` may take within this lease; none if it is too late.
    ///
    /// A daemon that is about to be restarted gets half of the time. If `down` is slow, only a
    /// daemon can mark the item as unclean, which keeps the others from taking it.
    #[must_use]
    pub fn guard_down_timeout(self, now: Time, restart_follows: bool) -> Option<Duration> {
        let left = self.down_deadline().since(now);
        let timeout = if restart_follows { (left / 2).max(self.down_budget()).min(left) } else { left };
        (!timeout.is_zero()).then_some(timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: LeaseTerm =
        LeaseTerm { until: Time::from_millis(24_000), length: Duration::from_secs(24), stop: None };

    #[test]
    fn the_guard_of_a_hung_daemon_has_the_same_time_as_the_daemon() {
        let killed_at = TERM.guard_deadline(Time::ZERO);
        for restart_follows in [false, true] {
            assert_eq!(TERM.guard_down_timeout(killed_at, restart_follows), Some(down_budget(TERM.length)));
        }
        assert_eq!(TERM.guard_down_timeout(TERM.until, false), None);
    }

    #[test]
    fn an_item_gets_its_whole_stop_timeout_before_the_promises_end() {
        for stop in [1, 10, 600].map(Duration::from_secs) {
            let term = LeaseTerm { stop: Some(stop), ..TERM };
            assert_eq!(term.guard_down_timeout(term.guard_deadline(Time::ZERO), true), Some(stop));
            assert!(Some(term.down_deadline()) < term.reset_deadline());
        }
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
