//! Writes four small files of the state dir, and retries the writes that fail. So a full disk
//! neither stops the daemon nor keeps it from starting. `StateStore` calls this from the event
//! loop.
//!
//! A failed write is kept in memory, and repeated every 30 s until it succeeds or a newer value
//! replaces it. Meanwhile `flip status` shows a *hint* that says what a restart would put at risk:
//!
//! | value | why the next run needs it |
//! | --- | --- |
//! | generation | It numbers the runs of this server, and the next number must be larger. |
//! | keys | The cluster's keys may have been rotated, and differ from the config's. |
//! | lease duration | The next run has forgotten this one's leases, and must wait until they end. |
//! | time to stop | It must also wait until their holders have stopped. |

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use flip_core::Time;
use flip_core::config::Config;
use flip_core::internal::lease::must_store_lease;
use flip_core::internal::stored::StoredKeys;

use super::StateDir;
use crate::clock;

/// The pause before failed writes are repeated.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The writes that have failed, and are still to be repeated.
#[derive(Default)]
pub struct PendingStateWrites {
    failed_generation: Option<FailedWrite<u64>>,
    failed_lease: Option<FailedWrite<Duration>>,
    failed_stop: Option<FailedWrite<Duration>>,
    failed_keys: Option<FailedWrite<StoredKeys>>,
    /// True from a failed write of the lease duration at the start, until such a write succeeds.
    /// This server grants no leases meanwhile, because the next run would not wait long enough. A
    /// write that fails later in the run does not set this, and only causes a hint.
    must_refuse_leases: bool,
    /// The errors that were logged since the disk was last writable, so that a retry does not log
    /// them again.
    logged_errors: BTreeSet<String>,
    retry_at: Option<Time>,
}

impl PendingStateWrites {
    /// Does the writes with which a run begins. `stored_lease` is the duration that the disk has
    /// from the previous run. It is replaced if the leases of this run may be longer.
    pub fn start(state: &StateDir, generation: u64, stored_lease: Option<Duration>, config: &Config) -> Self {
        let mut writes = Self::default();
        writes.store_generation(state, generation);

        // The duration is stored now, because the disk may be full by the time of the first grant.
        if must_store_lease(stored_lease, config) {
            writes.store_lease(state, config.lease);
            writes.must_refuse_leases = writes.failed_lease.is_some();
        }
        writes
    }

    /// Stores the generation, now or at a retry.
    pub fn store_generation(&mut self, state: &StateDir, generation: u64) {
        let result = state.store_generation(generation);
        self.failed_generation = self.schedule_retry_if_failed(generation, result);
    }

    /// Stores the longest lease duration, now or at a retry.
    pub fn store_lease(&mut self, state: &StateDir, lease: Duration) {
        let result = state.store_lease(lease);
        self.failed_lease = self.schedule_retry_if_failed(lease, result);
        if self.failed_lease.is_none() {
            self.must_refuse_leases = false;
        }
    }

    pub(super) fn store_longest_stop(&mut self, state: &StateDir, length: Duration) {
        let result = state.store_longest_stop(length);
        self.failed_stop = self.schedule_retry_if_failed(length, result);
    }

    /// Stores the keys, now or at a retry.
    pub fn store_keys(&mut self, state: &StateDir, keys: &StoredKeys) {
        let result = state.store_keys(keys);
        self.failed_keys = self.schedule_retry_if_failed(keys.clone(), result);
    }

    /// Takes the result of writing `value`. After an error it schedules a retry, and returns the
    /// write for the caller to keep. Returns `None` after a success.
    fn schedule_retry_if_failed<T>(&mut self, value: T, result: io::Result<()>) -> Option<FailedWrite<T>> {
        let error = result.err()?.to_string();
        let is_new_error = self.logged_errors.insert(error.clone());
        if is_new_error {
            tracing::error!("{error}; continuing, and retrying every {} s", WRITE_RETRY_INTERVAL.as_secs());
        }

        self.retry_at = Some(clock::now() + WRITE_RETRY_INTERVAL);
        Some(FailedWrite { value, error })
    }

    /// Returns whether this server may grant leases, because the next run will know how long they
    /// last.
    pub const fn remembers_leases(&self) -> bool {
        !self.must_refuse_leases
    }

    /// Returns when failed writes are repeated.
    pub const fn next_deadline(&self) -> Option<Time> {
        self.retry_at
    }

    /// Repeats failed writes when they are due.
    pub fn retry_if_due(&mut self, state: &StateDir, now: Time) {
        if self.retry_at.is_none_or(|next| next > now) {
            return;
        }

        // A write that fails again sets a new time.
        self.retry_at = None;
        if let Some(failed) = self.failed_generation.take() {
            self.store_generation(state, failed.value);
        }
        if let Some(failed) = self.failed_lease.take() {
            self.store_lease(state, failed.value);
        }
        if let Some(failed) = self.failed_stop.take() {
            self.store_longest_stop(state, failed.value);
        }
        if let Some(failed) = self.failed_keys.take() {
            self.store_keys(state, &failed.value);
        }

        if self.retry_at.is_none() {
            tracing::info!("the state dir is writable again");
            self.logged_errors.clear();
        }
    }

    /// Returns hints for `flip status` about data that is at risk while the disk is full.
    pub fn hints(&self) -> impl Iterator<Item = String> + '_ {
        let generation = self.failed_generation.as_ref().map(|failed| {
            failed.hint("do not set the system clock back, because the next start depends on the clock")
        });
        let lease = self.failed_lease.as_ref().map(|failed| failed.hint(&self.lease_risk(failed.value)));
        let keys =
            self.failed_keys.as_ref().map(|failed| failed.hint("the new key will be lost at a restart"));
        let stop = self.failed_stop.as_ref().map(|failed| failed.hint("do not shorten a `stop_timeout`"));

        [generation, lease, stop, keys].into_iter().flatten()
    }

    /// Describes the consequence of a missing lease duration.
    fn lease_risk(&self, lease: Duration) -> String {
        if self.must_refuse_leases {
            return "this server grants no leases for \"drop\" items".to_owned();
        }
        format!(
            "do not start this server with a `lease` below {} ms, or two servers may hold a \"drop\" item",
            lease.as_millis()
        )
    }
}

/// A value that could not be stored, with the error of the last attempt.
struct FailedWrite<T> {
    value: T,
    error: String,
}

impl<T> FailedWrite<T> {
    /// Returns the error with its remedy. `risk` completes the sentence "until then, ...".
    fn hint(&self, risk: &str) -> String {
        format!("{}: free up disk space; until then, {risk}", self.error)
    }
}

#[cfg(test)]
mod tests {
    use flip_core::config::{ConfigOverrides, ConfigSource, load};

    use super::*;

    fn config(isolated: &str, lease_ms: u64) -> Config {
        let text = format!(
            r#"{{"lease": {lease_ms}, "servers": {{"a": {{"ip": "127.0.0.1", "systems": ["x"]}}}},
                "cluster": {{"system": {{"x": {{"alive": "memory_up", "down": "memory_down", "isolated": "{isolated}", "data": ["1"]}}}}}}}}"#
        );
        load(
            &ConfigSource { file: "x", text: &text },
            &ConfigOverrides { id: Some("a"), ..ConfigOverrides::default() },
        )
        .unwrap()
        .config
    }

    /// Folders in place of the new files stand for a full disk: they stop root as well.
    #[test]
    fn a_start_on_a_full_disk_grants_only_leases_that_the_disk_covers() {
        let long = Duration::from_secs(60);
        for (isolated, lease_ms, stored, remembers) in [
            ("keep", 10_000, None, true),
            ("drop", 10_000, None, false),
            ("drop", 4000, None, true),
            ("drop", 10_000, Some(long), true),
            ("drop", 4000, Some(long / 100), false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let state = StateDir::open(dir.path()).unwrap();
            for name in ["generation.new", "lease.new"] {
                std::fs::create_dir(dir.path().join(name)).unwrap();
            }
            let mut writes = PendingStateWrites::start(&state, 7, stored, &config(isolated, lease_ms));
            assert_eq!(writes.remembers_leases(), remembers, "{isolated} {stored:?}");
            let hints: Vec<_> = writes.hints().collect();
            assert!(hints[0].contains("do not set the system clock back"), "{hints:?}");
            assert_eq!(hints.len(), if remembers { 1 } else { 2 }, "{hints:?}");
            // There is room again.
            for name in ["generation.new", "lease.new"] {
                std::fs::remove_dir(dir.path().join(name)).unwrap();
            }
            let due = writes.next_deadline().unwrap();
            writes.retry_if_due(&state, due);
            assert_eq!(
                (writes.remembers_leases(), writes.hints().count(), writes.next_deadline()),
                (true, 0, None)
            );
        }
    }
}
