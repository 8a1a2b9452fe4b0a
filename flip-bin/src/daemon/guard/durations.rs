//! Remembers how long `down` took, and tells when that does not fit its time to stop.

use std::time::Duration;

use flip_core::config::bounds::MIN_HOOK_LEASE_MS;
use flip_core::config::{Config, Item, ReleaseMechanism};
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
        if self.0.is_empty() {
            return None;
        }

        let by_hook = guardable_items(config)
            .filter(|(_, at)| config.systems[at.system].release == ReleaseMechanism::Hook);
        let measured = by_hook
            .filter_map(|(id, at)| Some((*self.0.get(&id.0)?, &config.systems[at.system].items[at.item])));
        // A unit is killed a little before the end of its `stop_timeout`.
        let budget = |item: &Item| item.stop_timeout.map_or(down_budget(config.lease), |stop| stop * 3 / 4);
        let (took, item) =
            measured.filter(|(took, item)| *took >= budget(item)).max_by_key(|(took, _)| *took)?;

        let enough = Duration::from_secs((2 * took).as_secs() + 1);
        let (limit, remedy) = match (item.stop_timeout, lease_for_down(took)) {
            (Some(stop), _) => {
                (format!("its `stop_timeout` is {stop:?}"), format!("raise that to {enough:?}"))
            }
            (None, lease) => {
                let or_lease = if lease <= MAX_LEASE_TTL {
                    format!(", or set `lease` to {lease:?} or more")
                } else {
                    String::new()
                };
                (
                    format!("the lease leaves it {:?}", budget(item)),
                    format!("give its system a `stop_timeout` of {enough:?}{or_lease}"),
                )
            }
        };
        Some(format!("`down` of {} took {took:.1?}, but {limit}; {remedy}", item.name))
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
