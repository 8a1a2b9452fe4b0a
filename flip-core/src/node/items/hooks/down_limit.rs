//! Limits the `down` hook of an item that needs a lease (rule R10). The hook gets its whole timeout,
//! unless another server could start the item meanwhile. Then it has to fail in time, because that
//! makes the item unclean, which keeps the others away.
//!
//! A hook of an item with a `stop_timeout` (R15) is cancelled as soon as the renewals have failed.
//! It then runs again with the time that is left, so that its script can stop the item by force.

use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::interface::Effect;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::local_item::DownLimit;

impl Items {
    /// Returns the rest of an item's `stop_timeout`, if it runs because the lease is lost.
    pub(super) fn stop_time_left(base: &LowerLayers, at: ItemRef) -> Option<Duration> {
        let (term, now) = (base.leases.last_term_with_stop(&base.cx, at)?, base.cx.now);
        let is_running = !base.leases.lease_allows_holding(&base.cx, at, now) && now < term.down_deadline();
        term.stop.filter(|_| is_running).map(|stop| stop.min(term.down_deadline().since(now)))
    }

    /// Chooses the limit of a `down` hook that is about to start, and returns its timeout.
    pub(super) fn limit_new_down_hook(&mut self, base: &mut LowerLayers, at: ItemRef) -> Duration {
        let timeout = base.cx.config.hook_timeout(at.system);
        let is_unclean = self.table.local_state(at) == ItemState::Unclean;
        let is_unlimited = is_unclean
            && base
                .leases
                .last_term_with_stop(&base.cx, at)
                .is_none_or(|term| term.release_at() <= base.cx.now);
        if !base.needs_lease(at) || base.cx.released_by_kernel(at) || is_unlimited {
            return timeout;
        }

        let now = base.cx.now;
        let budget = base.leases.down_hook_timeout(now);
        let item = self.table.item_mut(at);
        if base.leases.lease_allows_holding(&base.cx, at, now) {
            item.hooks.down_limit = Some(DownLimit::Lease);
        } else if item.drift.stray {
            item.hooks.down_limit = Some(DownLimit::Stray { until: now + budget });
            base.cx.timers.set_earlier(NodeTimer::Item(at), now + budget);
        } else {
            // The renewals have failed already. A script that knows its time can stop by force.
            return timeout.min(budget);
        }
        timeout
    }

    /// Cancels a `down` hook that has reached its limit. Returns when to look again, if it goes on.
    pub(crate) fn enforce_down_limit(&mut self, base: &mut LowerLayers, at: ItemRef) -> Option<Time> {
        let hooks = &self.table.item(at).hooks;
        let (hook, limit) = hooks.running.zip(hooks.down_limit).filter(|_| base.needs_lease(at))?;

        let now = base.cx.now;
        let deadline = match limit {
            DownLimit::Lease => base
                .leases
                .lease_term(&base.cx, at)
                .map(|term| if term.stop.is_some() { term.release_at() } else { term.down_deadline() }),
            DownLimit::Stray { until } => match base.gossip.other_holder(&base.cx, &base.members, at) {
                Some(_) => Some(now + base.leases.down_hook_timeout(now)),
                None => Some(until),
            },
        };
        if deadline > Some(now) {
            return deadline;
        }

        self.table.item_mut(at).hooks.down_limit = None;
        base.cx.emit(Effect::Cancel { hook });
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{IsolationPolicy, ReleaseMechanism};
    use crate::interface::Input;
    use crate::io::Command;
    use crate::testing;
    use crate::testing::cluster::{ITEM, MS, TestCluster};

    /// Returns a cluster whose first server holds the item, and whose further hooks never end.
    fn cluster() -> TestCluster {
        let mut cluster = TestCluster::new("abc", |config| {
            config.lease = MS(4000);
            config.systems[0].items = testing::items(1);
            config.systems[0].items.edit(0).policy.isolated = IsolationPolicy::Drop;
            config.systems[0].release = ReleaseMechanism::Hook;
        });
        cluster.run(MS(15_000));
        assert_eq!(cluster.holders(), [0]);
        cluster.block_hooks();
        cluster
    }

    #[test]
    fn a_slow_down_is_cancelled_only_when_renewals_fail() {
        let mut cluster = cluster();
        cluster.ask(0, Command::Drain { server: "a".to_owned() });
        cluster.run(MS(9000));
        assert_eq!(cluster.states(), [ItemState::Releasing, ItemState::Standby, ItemState::Standby]);

        cluster.cut_off(&[0]);
        let term = cluster[0].lease_term(ITEM).expect("it is still renewed");
        cluster.run(term.down_deadline().since(cluster.now) - MS(10));
        assert!(cluster.effects.cancelled_hooks.is_empty());
        cluster.run(MS(20));
        assert_eq!(cluster.effects.cancelled_hooks, [0]);
    }

    #[test]
    fn the_down_of_a_stray_item_is_cancelled_only_if_no_other_server_has_it() {
        let mut cluster = cluster();
        cluster.feed(1, Input::Observed { item: ITEM, present: true });
        cluster.run(MS(5000));
        assert!(cluster.effects.cancelled_hooks.is_empty());

        cluster.kill(0);
        cluster.run(MS(2000));
        assert_eq!(cluster.effects.cancelled_hooks, [1]);
    }
}
