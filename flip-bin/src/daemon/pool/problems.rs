//! Tracks which pools are failing, for the log and for `flip status`. The tasks that poll the pools
//! call `record`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::Time;
use flip_systems::internal::clock;
use tokio::sync::Notify;

use crate::shared::durations::format_minutes;
use crate::shared::lock;

/// A hint about a failing pool. The error is separate, because it may quote settings and so is
/// hidden from read-only API clients.
#[derive(Clone, PartialEq)]
pub(crate) struct PoolHint {
    pub summary: String,
    pub error: String,
}

/// The current error of each failing pool and since when it fails, by system.
#[derive(Clone, Default)]
pub struct PoolProblems {
    pub(super) by_system: Arc<Mutex<BTreeMap<String, (String, Time)>>>,
    has_failed: Arc<Notify>,
}

impl PoolProblems {
    /// Returns the error of a system's pool, and for how long it has been failing.
    pub(crate) fn current_failure(&self, system: &str) -> Option<(String, Duration)> {
        let all = lock(&self.by_system);
        all.get(system).map(|(why, since)| (why.clone(), clock::now().since(*since)))
    }

    /// Waits until a poll has failed.
    pub(crate) async fn wait_for_failure(&self) {
        self.has_failed.notified().await;
    }

    /// Returns a hint for each failing pool.
    pub(crate) fn hints(&self) -> Vec<PoolHint> {
        let mut hints = Vec::new();
        for (system, (why, since)) in lock(&self.by_system).iter() {
            let time = format_minutes(clock::now().since(*since).as_millis() as u64);
            let summary = format!("the pool of system {system} has been failing for {time}");
            hints.push(PoolHint { summary, error: why.clone() });
        }
        hints
    }

    /// Records the result of a poll. Each error is logged once.
    pub(super) fn record(&self, system: &str, outcome: Result<(), String>) {
        let mut all = lock(&self.by_system);
        if let Err(why) = outcome {
            let known = all.get(system);
            if known.is_none_or(|(known, _)| *known != why) {
                tracing::warn!("the pool of system {system}: {why}");
            }
            let since = known.map_or_else(clock::now, |(_, since)| *since);
            all.insert(system.to_owned(), (why, since));
            self.has_failed.notify_one();
        } else if all.remove(system).is_some() {
            tracing::info!("the pool of system {system} is available again");
        }
    }
}
