//! The orderly shutdown of this node, as far as its items are concerned:
//!
//! 1. `Items::leave` publishes that this node is leaving, so that its items are assigned elsewhere.
//! 2. The item loop calls `Items::release_for_shutdown` for each item that is here. That waits for
//!    the *successor*, the item's new server, and then runs the `down` hook.
//! 3. Once `Items::is_ready_to_leave`, the loop sends the leave message.

use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::config::{OnExit, SystemKind};
use crate::io::HookAction;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::moves::duplicate_holders::DuplicateResolution;
use crate::node::membership::leaving::LeaveState;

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
    /// release waits until the successor holds it, for at most `HANDOVER_TIMEOUT`.
    pub(crate) fn release_for_shutdown(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let since = base.members.leaving.as_ref().map_or(base.cx.now, |leaving| leaving.since);
        // Waiting helps only if a successor can take the item while it is still here. That is not
        // so for an item with a lease, which only one server may hold at a time. And only the items
        // of a `Shard` system move: a replicated item needs no successor.
        let may_wait = self.table.local_state(at) == ItemState::Active
            && base.cx.now.since(since) < limits::HANDOVER_TIMEOUT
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
