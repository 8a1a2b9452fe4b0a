//! Retries failed writes to the state dir, and reports what is at risk until they succeed. So a
//! full disk costs this server none of its items, and does not keep its daemon from starting.
//!
//! Three values are handled here: the *generation*, which numbers the runs of this server, the
//! cluster's keys, and the longest duration of the *leases* that this server grants. After a
//! restart, a server grants nothing for that duration, because it has forgotten its earlier grants
//! (rule R4).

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

/// A value that could not be stored, with the error of the last attempt.
struct FailedWrite<T> {
    value: T,
    error: String,
}

impl<T> FailedWrite<T> {
    fn hint(&self, risk: &str) -> String {
        format!("{}: free up disk space; until then, {risk}", self.error)
    }
}

/// The data that is still to be written, each with the error of the last attempt.
#[derive(Default)]
pub struct PendingStateWrites {
    generation: Option<FailedWrite<u64>>,
    lease: Option<FailedWrite<Duration>>,
    keys: Option<FailedWrite<StoredKeys>>,
    /// True if the start could not store the config's lease duration, so this server grants no
    /// leases. A write that fails later does not set this, and only gives a hint.
    lease_not_persisted: bool,
    /// Each error is logged only once.
    logged_errors: BTreeSet<String>,
    retry_at: Option<Time>,
}

impl PendingStateWrites {
    /// Stores the generation of this run. The disk must also have the duration of this run's
    /// leases, because the next run has to wait until they have expired (rule R4).
    pub fn start(state: &StateDir, generation: u64, stored: Option<Duration>, config: &Config) -> Self {
        let mut writes = Self::default();
        writes.store_generation(state, generation);

        // The duration is stored now, because the disk may be full by the time of the first grant.
        if must_store_lease(stored, config) {
            writes.store_lease(state, config.lease);
            writes.lease_not_persisted = writes.lease.is_some();
        }
        writes
    }

    /// Stores the generation, now or at a retry.
    pub fn store_generation(&mut self, state: &StateDir, generation: u64) {
        let stored = state.store_generation(generation);
        self.generation = self.check_write(generation, stored);
    }

    /// Stores the longest lease duration, now or at a retry.
    pub fn store_lease(&mut self, state: &StateDir, lease: Duration) {
        let stored = state.store_lease(lease);
        self.lease = self.check_write(lease, stored);
        if self.lease.is_none() {
            self.lease_not_persisted = false;
        }
    }

    /// Stores the keys, now or at a retry.
    pub fn store_keys(&mut self, state: &StateDir, keys: &StoredKeys) {
        let stored = state.store_keys(keys);
        self.keys = self.check_write(keys.clone(), stored);
    }

    /// Returns `None` if a write has succeeded. Otherwise it schedules a retry, and returns the
    /// value with the error.
    fn check_write<T>(&mut self, value: T, stored: io::Result<()>) -> Option<FailedWrite<T>> {
        let error = stored.err()?.to_string();
        let is_new_error = self.logged_errors.insert(error.clone());
        if is_new_error {
            tracing::error!("{error}; continuing, and retrying every {} s", WRITE_RETRY_INTERVAL.as_secs());
        }

        self.retry_at = Some(clock::now() + WRITE_RETRY_INTERVAL);
        Some(FailedWrite { value, error })
    }

    /// Returns whether the next run will know how long the leases of this one last.
    pub const fn remembers_leases(&self) -> bool {
        !self.lease_not_persisted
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
        if let Some(failed) = self.generation.take() {
            self.store_generation(state, failed.value);
        }
        if let Some(failed) = self.lease.take() {
            self.store_lease(state, failed.value);
        }
        if let Some(failed) = self.keys.take() {
            self.store_keys(state, &failed.value);
        }

        if self.retry_at.is_none() {
            tracing::info!("the state dir is writable again");
            self.logged_errors.clear();
        }
    }

    /// Returns hints for `flip status` about data that is at risk while the disk is full.
    pub fn hints(&self) -> impl Iterator<Item = String> + '_ {
        let generation = self.generation.as_ref().map(|failed| {
            failed.hint("do not set the system clock back, because the next start depends on the clock")
        });
        let lease = self.lease.as_ref().map(|failed| failed.hint(&self.lease_risk(failed.value)));
        let keys = self.keys.as_ref().map(|failed| failed.hint("the new key will be lost at a restart"));

        [generation, lease, keys].into_iter().flatten()
    }

    fn lease_risk(&self, lease: Duration) -> String {
        if self.lease_not_persisted {
            return "this server grants no leases for \"drop\" items".to_owned();
        }
        format!(
            "do not start this server with a `lease` below {} ms, or two servers may hold a \"drop\" item",
            lease.as_millis()
        )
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
