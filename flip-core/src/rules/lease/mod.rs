//! Item leases: a majority's grants to hold an item until a time (rules R1 to R10 in
//! `docs/internals/guarantees.md`). L is the length of a lease, and δ the allowance for clock
//! drift.
//!
//! ```text
//!  holder                          voter
//!    │ Claim {epoch, sent}  ─────▶  │  promises the item until its own now + L(1+δ)   R2
//!    │ ◀───────── Grant {sent}      │  unless it promised it to another
//!    │ may hold it until sent + L, while a quorum of such grants is valid             R3
//!    │ Renew {digest, sent} ─────▶  │  all items of the digest at once
//!    │ Release {epoch}      ─────▶  │  only after the item is gone                     R8
//! ```
//!
//! After Gray and Cheriton, "Leases" (1989), granted by a quorum instead of one server. A verdict
//! says who should hold an item, a lease who may hold it: nothing here knows which servers are up.
//!
//! A *digest* is a checksum of all claims that one voter has granted. This file has the lengths and
//! margins, and the lifetimes that make the kernel remove an address before its lease ends.
//! `holder` and `voter` have the two sides, and `node::leases` connects them to messages and
//! timers.

mod by_slot;
mod clock_drift;
pub(crate) mod definitions;
mod down_hook;
mod failover;
mod holder;
mod item_index;
mod kill_timer;
mod longest;
pub(crate) mod shared;
pub(crate) mod token;
mod voter;

use std::time::Duration;

pub use clock_drift::ClockDriftMonitor;
pub use down_hook::{
    LeaseTerm, MAX_STOP_PERIOD, MAX_WATCHDOG_TIMEOUT, RESET_TIMEOUT, down_budget, guard_heartbeat_interval,
    lease_for_down,
};
pub(crate) use down_hook::{hook_release_margin, stop_period, timed_stop_margin};
pub(crate) use failover::wait_after_renewal;
pub use holder::{ClaimResponse, LeaseHolder};
pub use item_index::ItemIndex;
pub use kill_timer::{Deadline, KillSchedule, LeaseStatus};
pub use longest::LongestPromise;
pub use voter::{ClaimDecision, LeaseVoter};

use crate::base::hash::{HashContext, finalize_u64};
use crate::base::id::ItemId;
pub use crate::base::limits::MAX_KERNEL_EXPIRY_DELAY;
use crate::base::time::Time;
use crate::config::{Config, System};
use crate::io::Lifetime;

/// How far a clock may run from real time, in either direction (assumption A1).
const MAX_CLOCK_DRIFT: f64 = 0.01;
/// δ: how much longer a voter keeps its promise than the holder counts on it, so that both clocks
/// may be off by [`MAX_CLOCK_DRIFT`].
const CLOCK_DRIFT_ALLOWANCE: f64 = 2.0 * MAX_CLOCK_DRIFT / (1.0 - MAX_CLOCK_DRIFT);

/// Time reserved between the decision and the system call.
const SYSCALL_MARGIN: Duration = Duration::from_millis(100);
/// The same margin if a fence cuts the address off. A fence is as exact as a timer.
const FENCED_SYSCALL_MARGIN: Duration = Duration::from_millis(20);
/// The shortest lease that the kernel's address lifetimes can enforce without a fence: a lifetime
/// is at least one second, expires up to 1.25 s late, and must be refreshed before that (rule R5:
/// no address outlives its lease).
pub const MIN_UNFENCED_LEASE_TTL: Duration = Duration::from_secs(3);
/// The length that a node without a fence asks for, if the lease of its config is below
/// [`MIN_UNFENCED_LEASE_TTL`].
pub const UNFENCED_LEASE_TTL: Duration = crate::config::DEFAULT_LEASE_TTL;

/// Returns whether a holder can renew a lease in time over a path with this round trip. A third of
/// a lease may pass before its renewal, and the last third is for the `down` hook.
pub(crate) fn fits_round_trip(lease: Duration, round_trip: Duration) -> bool {
    round_trip * 3 < lease
}

/// Returns whether a grant that arrives after this round trip has enough of the lease left for an
/// address lifetime. A quarter of the round trip is added for its jitter.
pub(crate) fn fits_lifetime(lease: Duration, round_trip: Duration) -> bool {
    lifetime(Time::ZERO + lease, Time::ZERO + round_trip * 5 / 4).is_some()
}

/// Number of one claim on one item: the random session of a process and a counter. Never used
/// twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClaimEpoch {
    /// Random at the start of the process that claims.
    pub session: u64,
    /// Grows with each claim of that process.
    pub counter: u32,
}

impl ClaimEpoch {
    /// Returns whether this is a later claim of the same process.
    const fn follows(self, other: Self) -> bool {
        self.session == other.session && self.counter > other.counter
    }

    /// Returns whether this is the same claim, or a later one of the same process.
    const fn covers(self, other: Self) -> bool {
        self.session == other.session && self.counter >= other.counter
    }

    /// Returns the share of this claim on `item` in the digest of a set of claims.
    fn digest(self, item: ItemId) -> u64 {
        static CONTEXT: HashContext = HashContext::new("flip lease v1");

        let mut hasher = CONTEXT.hasher();
        hasher.update(&item.0.to_be_bytes()).update(&self.session.to_be_bytes());
        finalize_u64(hasher.update(&self.counter.to_be_bytes()))
    }
}

/// The longest lease for which a server with this config may ask. A host without a fence may ask
/// for [`UNFENCED_LEASE_TTL`], and no server knows whether another host has a fence.
#[must_use]
pub fn max_requested_lease(config: &Config) -> Duration {
    config.lease.max(UNFENCED_LEASE_TTL)
}

/// Returns whether a voter has to store the length of its leases before it grants one. Without a
/// `stored` length, its next run waits for [`UNFENCED_LEASE_TTL`] at least.
#[must_use]
pub fn must_store_lease(stored: Option<Duration>, config: &Config) -> bool {
    let needs_leases = config.systems.iter().any(System::has_leases);
    needs_leases && stored.unwrap_or(UNFENCED_LEASE_TTL) < config.lease
}

/// How long a voter keeps a promise: L(1+δ) by its own clock.
#[must_use]
pub fn promise_duration(lease: Duration) -> Duration {
    lease.mul_f64(1.0 + CLOCK_DRIFT_ALLOWANCE)
}

/// How long a voter that has just started promises nothing, because it may have forgotten promises
/// of its previous run (R4, quarantine).
#[must_use]
pub fn quarantine_duration(lease: Duration) -> Duration {
    promise_duration(lease) + Duration::from_secs(1)
}

/// Returns a lifetime in whole seconds, and the `latest` moment at which it may still be set.
///
/// It is the longest that a kernel may give an address now, so that the address is gone when the
/// lease ends at `deadline`, however late the kernel is (R5: no address outlives its lease). None
/// if not even a second fits.
#[must_use]
pub fn lifetime(deadline: Time, now: Time) -> Option<Lifetime> {
    let fits = deadline.since(now).checked_sub(MAX_KERNEL_EXPIRY_DELAY + SYSCALL_MARGIN)?;
    let seconds = u32::try_from(fits.as_secs()).unwrap_or(Lifetime::FOREVER - 1);
    if seconds == 0 {
        return None;
    }

    let latest = deadline - Duration::from_secs(u64::from(seconds)) - MAX_KERNEL_EXPIRY_DELAY;
    debug_assert!(latest >= now + SYSCALL_MARGIN, "R5: there must be time left to set the lifetime");
    Some(Lifetime { seconds, latest: Some(latest) })
}

/// The lifetime of an address that a fence cuts off at `deadline`, whatever the kernel does. None
/// if the deadline has passed.
#[must_use]
pub fn fenced_lifetime(deadline: Time, now: Time) -> Option<Lifetime> {
    let latest = deadline - FENCED_SYSCALL_MARGIN;
    (latest > now + FENCED_SYSCALL_MARGIN).then_some(Lifetime { seconds: 0, latest: Some(latest) })
}

/// Adjusts a lifetime that is given later than planned, because the hook had to probe or to wait.
/// It ends no later than before, and is shorter by as many whole seconds as necessary. At least one
/// second remains, so the result may still be too late.
#[must_use]
pub fn adjust_for_delay(given: Lifetime, now: Time) -> Lifetime {
    let Lifetime { seconds: seconds @ 1.., latest: Some(latest) } = given else { return given };
    let overdue = (now + SYSCALL_MARGIN).since(latest);
    let overdue_seconds = u32::try_from(overdue.as_nanos().div_ceil(1_000_000_000)).unwrap_or(u32::MAX);
    let cut = overdue_seconds.min(seconds.saturating_sub(1));
    Lifetime { seconds: seconds - cut, latest: Some(latest + Duration::from_secs(cut.into())) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::ItemRef;

    const S: Duration = Duration::from_secs(1);

    #[test]
    fn an_address_never_outlives_its_lease() {
        for millis in 0..8000 {
            let (now, left) = (Time::from_millis(5000), Duration::from_millis(millis));
            let deadline = now + left;
            let Some(given) = lifetime(deadline, now) else {
                assert!(left < 2 * S + MAX_KERNEL_EXPIRY_DELAY, "{left:?} is enough for a second");
                continue;
            };
            let latest = given.latest.expect("a lease has an end");
            assert!(given.seconds >= 1 && latest >= now + SYSCALL_MARGIN, "{left:?}: {given:?}");
            assert!(latest + S * given.seconds + MAX_KERNEL_EXPIRY_DELAY <= deadline, "{left:?}: {given:?}");
        }
        assert_eq!(lifetime(Time::ZERO + 4 * S, Time::ZERO).map(|given| given.seconds), Some(2));
        assert_eq!(lifetime(Time::ZERO + 3 * S, Time::ZERO).map(|given| given.seconds), Some(1));
    }

    /// A hook that took long gives a shorter lifetime with the same end.
    #[test]
    fn a_delayed_lifetime_is_shorter() {
        let start = Time::from_millis(5000);
        let end = |given: Lifetime| given.latest.expect("an end") + S * given.seconds;
        let given = lifetime(start + 6 * S, start).expect("enough");
        assert_eq!(given.seconds, 4);
        for millis in 0..8000 {
            let now = start + Duration::from_millis(millis);
            let less = adjust_for_delay(given, now);
            assert_eq!(end(less), end(given), "after {millis} ms");
            let in_time = less.latest.is_some_and(|latest| latest >= now + SYSCALL_MARGIN);
            assert!(in_time || less.seconds == 1, "after {millis} ms: {less:?}");
            // It is no shorter than necessary.
            assert!(
                less == given || less.latest.is_some_and(|latest| latest < now + SYSCALL_MARGIN + S),
                "{millis}"
            );
        }
        assert_eq!(adjust_for_delay(Lifetime::ENDLESS, start), Lifetime::ENDLESS);
    }

    /// Lemma 1 and 2: the holder's clock is as slow, and the voter's clock as fast, as A1 allows.
    #[test]
    fn the_margin_covers_both_clocks() {
        let lease = 4.0;
        let holder_counts = lease / (1.0 - MAX_CLOCK_DRIFT);
        let voter_waits = promise_duration(4 * S).as_secs_f64() / (1.0 + MAX_CLOCK_DRIFT);
        assert!(voter_waits >= holder_counts - 1e-9, "{voter_waits} {holder_counts}");
    }

    #[test]
    fn the_index_finds_its_items() {
        let mut config = crate::testing::config("ab", "a");
        config.systems.push(config.systems[0].clone());
        config.systems[0].items = crate::testing::items(3);
        config.systems.push(config.systems[0].clone());
        config.systems[2].items =
            [crate::config::Item { id: ItemId(77), ..crate::config::Item::plain("test", "z") }]
                .into_iter()
                .collect();
        let index = ItemIndex::new(&config);
        assert_eq!(index.len(), 4);
        for at in 0..index.len() {
            assert_eq!(index.at(index.item(at)), at);
            assert_eq!(index.find(index.id(at)), Some(at));
        }
        assert_eq!(index.item(3), ItemRef { system: 2, item: 0 });
        assert_eq!(index.find(ItemId(1)), None);
    }
}
