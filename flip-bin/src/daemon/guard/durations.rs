//! Remembers how long `down` took, and tells whether that fits its time to stop.

use std::collections::BTreeMap;
use std::time::Duration;

use flip_core::config::bounds::MIN_HOOK_LEASE_MS;
use flip_core::config::{Config, Item, ReleaseMechanism};
use flip_core::id::ItemId;
use flip_core::internal::lease::{down_budget, lease_for_down};
use flip_core::internal::limits::MAX_LEASE_TTL;
use flip_core::time::format_duration;

use super::guardable_items;
use crate::guard::files::DownDurations;

pub(super) struct SlowDowns {
    /// The last durations that are too long for the shortest lease. They outlast a restart.
    slow: DownDurations,
    /// The duration of each item's last whole stop in this run.
    last_stops: BTreeMap<ItemId, Duration>,
}

impl SlowDowns {
    pub(super) const fn new(stored: DownDurations) -> Self {
        Self { slow: stored, last_stops: BTreeMap::new() }
    }

    /// Notes a run of `down`. Unless it was a whole stop, its duration is only a lower bound.
    /// Returns what is to be stored, if that has changed.
    pub(super) fn record(
        &mut self,
        id: ItemId,
        took: Duration,
        is_whole_stop: bool,
    ) -> Option<DownDurations> {
        if is_whole_stop {
            self.last_stops.insert(id, took);
        }

        let before = self.slow.remove(&id.0);
        let duration = if is_whole_stop { took } else { took.max(before.unwrap_or_default()) };
        if duration >= down_budget(Duration::from_millis(MIN_HOOK_LEASE_MS)) {
            self.slow.insert(id.0, duration);
        }
        (self.slow.get(&id.0) != before.as_ref()).then(|| self.slow.clone())
    }

    /// Describes the slowest `down`, if it does not fit.
    pub(super) fn problem(&self, config: &Config) -> Option<String> {
        if self.slow.is_empty() {
            return None;
        }

        let by_hook = guardable_items(config)
            .filter(|(_, at)| config.systems[at.system].release == ReleaseMechanism::Hook);
        let measured = by_hook
            .filter_map(|(id, at)| Some((*self.slow.get(&id.0)?, &config.systems[at.system].items[at.item])));
        let too_slow = measured.filter(|(took, item)| *took >= budget(item, config));
        let (took, item) = too_slow.max_by_key(|(took, _)| *took)?;
        Some(describe_slow_stop(item, took, config))
    }

    /// Says for each item with a `stop_timeout` how its last stop fits that, by `system/item`.
    pub(super) fn describe_last_stops(&self, config: &Config) -> BTreeMap<String, String> {
        let items =
            config.systems.iter().flat_map(|system| system.items.iter().map(move |item| (system, item)));
        let lines = items.filter_map(|(system, item)| {
            let (took, timeout) = (*self.last_stops.get(&item.id)?, item.stop_timeout?);
            let line = if took >= budget(item, config) {
                describe_slow_stop(item, took, config)
            } else {
                describe_timely_stop(&item.name, took, timeout)
            };
            Some((format!("{}/{}", system.name, item.name), line))
        });
        lines.collect()
    }
}

/// Returns how long a stop may take when a lease ends.
fn budget(item: &Item, config: &Config) -> Duration {
    // A unit is killed a little before the end of its `stop_timeout`.
    item.stop_timeout.map_or(down_budget(config.lease), |stop| stop * 3 / 4)
}

/// Returns the `stop_timeout` that fits a stop: twice its time, in whole seconds.
fn fitting_timeout(took: Duration) -> Duration {
    Duration::from_secs((2 * took).as_secs() + 1)
}

fn describe_slow_stop(item: &Item, took: Duration, config: &Config) -> String {
    let enough = fitting_timeout(took);
    let (limit, remedy) = match (item.stop_timeout, lease_for_down(took)) {
        (Some(stop), _) => (format!("its `stop_timeout` is {stop:?}"), format!("raise that to {enough:?}")),
        (None, lease) => {
            let or_lease = if lease <= MAX_LEASE_TTL {
                format!(", or set `lease` to {lease:?} or more")
            } else {
                String::new()
            };
            (
                format!("the lease leaves it {:?}", budget(item, config)),
                format!("give its system a `stop_timeout` of {enough:?}{or_lease}"),
            )
        }
    };
    format!("`down` of {} took {took:.1?}, but {limit}; {remedy}", item.name)
}

fn describe_timely_stop(name: &str, took: Duration, timeout: Duration) -> String {
    let measured = format!("{name} took {:.1} s to stop", took.as_secs_f64());
    let (enough, timeout_text) = (fitting_timeout(took), format_duration(timeout));
    if timeout <= 2 * enough {
        return format!("{measured}, and its `stop_timeout` of {timeout_text} fits");
    }

    format!(
        "{measured}, but after a power loss it waits for its whole `stop_timeout` of {timeout_text}. If it stops \
         as fast under load, {} would fit",
        format_duration(enough)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_fits_unless_half_of_it_would_do() {
        let describe =
            |took_ms| describe_timely_stop("db", Duration::from_millis(took_ms), Duration::from_secs(10));
        assert_eq!(describe(2500), "db took 2.5 s to stop, and its `stop_timeout` of 10 s fits");
        assert!(describe(700).ends_with("of 10 s. If it stops as fast under load, 2 s would fit"));
    }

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
