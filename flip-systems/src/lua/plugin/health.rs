//! Tracks whether a plugin works, for the status.
//!
//! A plugin fails while it cannot be loaded, or while one of its timers or `view` handlers keeps
//! failing. Other handlers do not count, because days may pass until a call shows that they work
//! again.

use std::collections::BTreeMap;
use std::time::Duration;

use mlua::Function;
use tokio::sync::watch;

/// A function keeps failing after so many failures in a row.
const FAILURE_THRESHOLD: u32 = 3;

/// The pause before a failed load or `view` is repeated doubles from the first to the second.
pub(super) const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
pub(super) const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The error of each plugin that fails, by its name.
pub(super) type FailureSender = watch::Sender<BTreeMap<String, String>>;

pub(super) struct PluginHealth {
    name: String,
    failures: FailureSender,
    /// The functions whose last call has failed, by their address.
    streaks: BTreeMap<usize, FailureStreak>,
}

#[derive(Default)]
struct FailureStreak {
    count: u32,
    last_error: String,
}

impl PluginHealth {
    pub(super) fn new(name: &str, failures: &FailureSender) -> Self {
        Self { name: name.to_owned(), failures: failures.clone(), streaks: BTreeMap::new() }
    }

    /// Records the result of a timer or a `view` handler.
    pub(super) fn record_call(&mut self, function: &Function, result: Result<(), String>) {
        let address = function.to_pointer().addr();
        if let Err(error) = result {
            let streak = self.streaks.entry(address).or_default();
            streak.count = streak.count.saturating_add(1);
            streak.last_error = error;
        } else {
            self.streaks.remove(&address);
        }

        let lasting = self.streaks.values().find(|streak| streak.count >= FAILURE_THRESHOLD);
        self.publish(lasting.map(|streak| streak.last_error.as_str()));
    }

    /// Sets or clears the plugin's error. Receivers wake only if it begins or ceases to fail.
    pub(super) fn publish(&self, error: Option<&str>) {
        self.failures.send_if_modified(|all| match error {
            Some(error) => all.insert(self.name.clone(), error.to_owned()).is_none(),
            None => all.remove(&self.name).is_some(),
        });
    }
}
