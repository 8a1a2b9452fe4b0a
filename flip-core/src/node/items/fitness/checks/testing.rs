//! Access to private state of the health checks, for the simulator and tests.

use std::time::Duration;

use crate::base::event::ItemState;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

impl Items {
    /// Returns how long until all checks that succeed again count as healthy, and all doubled
    /// cool-downs are over; none if nothing waits.
    pub(crate) fn hold_down_remaining(&self, base: &LowerLayers) -> Option<Duration> {
        let now = base.cx.now;
        let ends = |index: usize| {
            Some(
                self.fitness.checks.trackers[index].recovering_since?
                    + self.fitness.checks.recovery_hold_down(base, &self.assignment, index)?.0,
            )
        };
        let given_up = self.table.not_in_standby.iter().map(|at| self.table.item(*at));
        let relapsed =
            given_up.filter(|item| item.state == ItemState::Failing && item.hooks.give_up_count > 1);
        let cool_down_ends = relapsed.filter_map(|item| item.hooks.not_before);
        let last = (0..self.fitness.checks.trackers.len()).filter_map(ends).chain(cool_down_ends).max()?;
        (last > now).then(|| last.since(now))
    }
}
