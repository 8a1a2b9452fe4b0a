//! Decides when a plugin's `view` handlers run: at its start, and whenever the members, their facts
//! or the holders of items differ from what the handlers have seen.
//!
//! Changes are not queued. The handlers get the latest state, so a slow plugin may skip a state,
//! but never misses the last one.

use std::sync::Arc;
use std::time::Duration;

use flip_core::status::{ItemStatus, MemberState, MemberStatus, Status};
use tokio::sync::watch;
use tokio::time::Instant;

use super::health::{FIRST_RETRY_DELAY, MAX_RETRY_DELAY};
use super::sleep_until;

/// The time from a change to the look at the status. It must exceed the time for which the node
/// caches the status for scripts, or the look could miss that change.
const SETTLE_DELAY: Duration = Duration::from_millis(60);
/// The delay is at least this multiple of the time that getting the status took, because the node
/// builds it on its event loop.
const COST_FACTOR: u32 = 10;
const MAX_SETTLE_DELAY: Duration = Duration::from_secs(2);

pub(super) struct ViewTracker {
    /// Signals that the state may have changed.
    changes: watch::Receiver<()>,
    /// The last status that all handlers have handled without an error.
    handled: Option<Arc<Status>>,
    look_at: Option<Instant>,
    settle_delay: Duration,
    retry_delay: Duration,
}

impl ViewTracker {
    pub(super) fn new(mut changes: watch::Receiver<()>) -> Self {
        changes.mark_changed();
        Self {
            changes,
            handled: None,
            look_at: None,
            settle_delay: SETTLE_DELAY,
            retry_delay: FIRST_RETRY_DELAY,
        }
    }

    /// Waits until it is time to look at the status. It is cancel safe.
    pub(super) async fn due(&mut self) {
        loop {
            // A change cuts the pause after a failure short. One that comes just before a look
            // stays marked, and causes another.
            let is_imminent = self.look_at.is_some_and(|at| at <= Instant::now() + self.settle_delay);
            tokio::select! {
                Ok(()) = self.changes.changed(), if !is_imminent => {
                    self.look_at = Some(Instant::now() + self.settle_delay);
                }
                () = sleep_until(self.look_at) => {
                    self.look_at = None;
                    return;
                }
            }
        }
    }

    pub(super) fn record_cost(&mut self, took: Duration) {
        self.settle_delay = (took * COST_FACTOR).clamp(SETTLE_DELAY, MAX_SETTLE_DELAY);
    }

    /// Returns whether a status has anything that the handlers have not seen.
    pub(super) fn has_changed(&self, status: &Status) -> bool {
        let Some(handled) = &self.handled else { return true };
        !all_match(&handled.members, &status.members, is_same_member)
            || !all_match(&handled.items, &status.items, is_same_item)
    }

    pub(super) fn record_success(&mut self, status: Arc<Status>) {
        self.handled = Some(status);
        self.retry_delay = FIRST_RETRY_DELAY;
    }

    /// Schedules another call, because no further change may come.
    pub(super) fn record_failure(&mut self) {
        self.handled = None;
        self.look_at = Some(Instant::now() + self.retry_delay);
        self.retry_delay = (2 * self.retry_delay).min(MAX_RETRY_DELAY);
    }
}

fn all_match<T>(old: &[T], new: &[T], is_same: fn(&T, &T) -> bool) -> bool {
    old.len() == new.len() && old.iter().zip(new).all(|(old, new)| is_same(old, new))
}

fn is_same_member(old: &MemberStatus, new: &MemberStatus) -> bool {
    // A suspicion is no verdict, so plugins are not made to act on it.
    let is_only_suspected = old.state == MemberState::Up && new.state == MemberState::Suspect;

    (old.state == new.state || is_only_suspected)
        && old.id == new.id
        && old.address == new.address
        && old.generation == new.generation
        && old.arbiter == new.arbiter
        && old.drained == new.drained
        && old.inactive == new.inactive
        && old.facts == new.facts
}

fn is_same_item(old: &ItemStatus, new: &ItemStatus) -> bool {
    old.system == new.system
        && old.item == new.item
        && old.addresses == new.addresses
        && old.wanted == new.wanted
        && all_match(&old.holders, &new.holders, |old, new| {
            old.server == new.server && old.state == new.state
        })
}
