//! Access to private state of the health checks, for the simulator and tests.

use std::time::Duration;

use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

impl Items {
    /// Returns how long until all checks that succeed again count as healthy; none if none waits.
    pub(crate) fn hold_down_remaining(&self, base: &LowerLayers) -> Option<Duration> {
        let now = base.cx.now;
        let ends = |index: usize| {
            Some(self.health.trackers[index].recovering_since? + self.recovery_hold_down(base, index)?.0)
        };
        let last = (0..self.health.trackers.len()).filter_map(ends).max()?;
        (last > now).then(|| last.since(now))
    }
}
