//! Remembers how long `down` took, and tells when that does not fit the lease.

use std::time::Duration;

use flip_core::config::bounds::MIN_HOOK_LEASE_MS;
use flip_core::config::{Config, ReleaseMechanism};
use flip_core::id::ItemId;
use flip_core::internal::lease::{down_budget, lease_for_down};
use flip_core::internal::limits::MAX_LEASE_TTL;

use super::guardable_items;
use crate::guard::files::DownDurations;

/// The last durations that are too long for the shortest lease.
pub(super) struct SlowDowns(DownDurations);

impl SlowDowns {
    pub(super) const fn new(stored: DownDurations) -> Self {
        Self(stored)
    }

    /// Notes a run of `down`. Unless it was a whole stop, its duration is only a lower bound.
    /// Returns what is to be stored, if that has changed.
    pub(super) fn record(
        &mut self,
        id: ItemId,
        took: Duration,
        is_whole_stop: bool,
    ) -> Option<DownDurations> {
        let before = self.0.remove(&id.0);
        let duration = if is_whole_stop { took } else { took.max(before.unwrap_or_default()) };
        if duration >= down_budget(Duration::from_millis(MIN_HOOK_LEASE_MS)) {
            self.0.insert(id.0, duration);
        }
        (self.0.get(&id.0) != before.as_ref()).then(|| self.0.clone())
    }

    /// Describes the slowest `down`, if it does not fit.
    pub(super) fn problem(&self, config: &Config) -> Option<String> {
        let budget = down_budget(config.lease);
        if self.0.values().all(|took| *took < budget) {
            return None;
        }

        let by_hook = guardable_items(config)
            .filter(|(_, at)| config.systems[at.system].release == ReleaseMechanism::Hook);
        let slowest = by_hook.filter_map(|(id, at)| Some((*self.0.get(&id.0)?, at))).max();
        let (took, at) = slowest.filter(|(took, _)| *took >= budget)?;

        let name = &config.systems[at.system].items[at.item].name;
        let remedy = match lease_for_down(took) {
            lease if lease <= MAX_LEASE_TTL => format!("set `lease` to {lease:?} or more"),
            _ => "no lease fits, so make it stop faster".to_owned(),
        };
        Some(format!("`down` of {name} took {took:.1?}, but the lease leaves it {budget:?}; {remedy}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_stop_shows_that_an_item_has_become_faster() {
        let mut downs = SlowDowns::new(DownDurations::new());
        let slow = Duration::from_secs(5);
        assert_eq!(downs.record(ItemId(1), Duration::ZERO, true), None);
        assert_eq!(downs.record(ItemId(1), slow, false), Some([(1, slow)].into()));
        assert_eq!(downs.record(ItemId(1), Duration::ZERO, false), None);
        assert_eq!(downs.record(ItemId(1), Duration::ZERO, true), Some([].into()));
    }
}
