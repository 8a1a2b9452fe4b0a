//! The orderly shutdown of this node, as far as its items are concerned:
//!
//! 1. `Items::leave` publishes that this node is leaving, so that its items are assigned elsewhere.
//! 2. The item loop calls `Items::release_for_shutdown` for each item that is here. That waits for
//!    the *successor*, the item's new server, and then runs the `down` hook.
//! 3. Once `Items::is_ready_to_leave`, the loop sends the leave message.

use std::time::Duration;

use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::{OnExit, SystemKind};
use crate::io::HookAction;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::moves::duplicate_holders::DuplicateResolution;
use crate::node::membership::leaving::LeaveState;

/// The longest wait of a leaving server for its successors. It leaves the last hooks their time
/// within the minute that flip's unit allows for a stop.
const MAX_HANDOVER_TIME: Duration = Duration::from_secs(45);

/// Returns until when a leaving server waits for its successors: as long as they keep taking items.
fn handover_deadline(leaving: &LeaveState) -> Time {
    let last_progress = leaving.last_handover.unwrap_or(leaving.since);
    (last_progress + limits::HANDOVER_TIMEOUT).min(leaving.since + MAX_HANDOVER_TIME)
}

impl Items {
    /// Begins the departure of this node: it first hands over its items, then sends its leave
    /// message.
    pub(crate) fn leave(&mut self, base: &mut LowerLayers) {
        if base.members.leaving.is_some() {
            return;
        }

        base.members.leaving = Some(LeaveState { since: base.cx.now, ..LeaveState::default() });
        base.cx.timers.set(NodeTimer::Handover, base.cx.now + limits::HANDOVER_TIMEOUT);

        self.publish_facts(base);
        self.compute_placement(base);
        self.table.schedule_all();

        // A leaving node stops probing the subjects of its cases. But a server without a case
        // counts as answering, so a node that is cut off would then believe that it has a quorum.
        if base.members.has_quorum {
            for server in base.cx.others() {
                base.members.drop_case(&mut base.cx, server);
            }
        }
    }

    /// Releases an item because this node leaves. If a successor is about to take the item, the
    /// release waits until the successor holds it, as long as `handover_deadline` allows.
    pub(crate) fn release_for_shutdown(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let deadline = base.members.leaving.as_ref().map_or(base.cx.now, handover_deadline);
        // Waiting helps only if a successor can take the item while it is still here. That is not
        // so for an item with a lease, which only one server may hold at a time. And only the items
        // of a `Shard` system move: a replicated item needs no successor.
        let may_wait = self.table.local_state(at) == ItemState::Active
            && base.cx.now < deadline
            && !base.needs_lease(at)
            && base.cx.config.systems[at.system].kind == SystemKind::Shard
            && base.members.has_quorum
            && self.has_successor_up_or_unknown(base, at);
        if may_wait && let Some(blocker) = self.release_blocker(base, at, base.cx.now) {
            self.wait_to_release(base, at, blocker);
            // The item stays for the wait, unless another server holds it too and this server has
            // to yield. In that case it is released below.
            if self.resolve_duplicate_holders(base, at) == DuplicateResolution::Keep {
                return self.stop_announcing(base, at);
            }
        }

        if may_wait && let Some(leaving) = &mut base.members.leaving {
            leaving.last_handover = Some(base.cx.now);
            base.cx.timers.set(NodeTimer::Handover, handover_deadline(leaving));
        }

        // The node stops trying after as many failures as the system's setting `fall` allows (see
        // `is_ready_to_leave`). Earlier failures of the `alive` hook must not use up the attempts
        // of the `down` hook.
        self.table.item_mut(at).hooks.failures = 0;
        self.start_transition(base, at, HookAction::Down, Reason::Shutdown);
    }

    /// Returns whether a leaving node is done with its items: no hook runs, and each item is
    /// released, is meant to stay on the host, or has a hook that failed too often (`fall` times).
    pub(crate) fn is_ready_to_leave(&self, base: &LowerLayers) -> bool {
        if !self.table.hooks.is_empty() || !self.table.post_hooks.is_idle() {
            return false;
        }

        self.table.not_in_standby.iter().copied().all(|at| {
            let item = self.table.item(at);
            let hooks = &base.cx.config.systems[at.system].hooks;
            item.state == ItemState::Failing
                || hooks.on_exit == OnExit::Keep
                || self.stays_on_host_at_shutdown(base, at)
                || self.has_stop_failed_for_good(base, at)
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::base::limits::HANDOVER_TIMEOUT;
    use crate::testing;
    use crate::testing::cluster::{MS, SECOND, TestCluster};

    /// Returns a cluster in which a has begun to leave, and b takes its 20 items one at a time.
    fn leaving() -> TestCluster {
        let mut cluster = TestCluster::fixed_config("abc", |config| {
            config.systems[0].items = testing::items(40);
            config.systems[0].hooks.parallel = if config.me == 0 { 40 } else { 1 };
            config.servers[2].systems.clear();
        });
        cluster.run(3 * SECOND);
        cluster.effects.emptied.clear();
        cluster.block_hooks();
        cluster.feed(0, crate::interface::Input::Leave);
        cluster
    }

    #[test]
    fn a_leaving_server_waits_while_its_successor_makes_progress() {
        let mut cluster = leaving();
        let began = cluster.now;
        while cluster.is_running(0) && cluster.now.since(began) < 3 * HANDOVER_TIMEOUT {
            cluster.run(MS(450));
            cluster.release_first_hook();
        }
        cluster.release_hooks();

        cluster.run_until(|cluster| !cluster.is_running(0));
        assert!(cluster.effects.emptied.is_empty(), "{:?}", cluster.effects.emptied);
    }
}
