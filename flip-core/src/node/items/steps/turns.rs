//! Spreads the steps that are due over *turns*. A turn is the end of one input, at which the item
//! loop takes items from the [`StepQueue`](crate::node::items::table::queue::StepQueue).

use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::id::ItemRef;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::queue::HookPriority;

/// A node counts as overloaded if steps have been waiting for this long without a break.
const MAX_BACKLOG_AGE: Duration = Duration::from_millis(500);

impl Items {
    /// Takes one step of each item that needs one. Many items are spread over several turns: this
    /// node handles no messages during a turn, so a long one would look like a failure.
    pub(crate) fn step_due_items(&mut self, base: &mut LowerLayers) {
        if self.table.queue.is_due(base.cx.config.item_count()) {
            if let Some(sweep) = self.table.queue.due_sweep() {
                #[cfg(any(test, feature = "sweeps"))]
                self.check_items_at_rest(base);
                let items = self.items_to_sweep(base, sweep);
                self.table.queue.begin_sweep(items, base.members.overload_factor(&base.cx));
            }

            let mut next = self.table.queue.next_batch();
            next.retain(|at| !self.can_skip_step(base, *at));
            self.step_each(base, &next);
        }

        // Items that have waited for other hooks get the slots that are free now.
        for system in 0..base.cx.config.systems.len() {
            while self.has_free_hook_slot(base, system)
                && let Some(at) = self.table.queue.dequeue_for_hook(system)
            {
                self.step(base, at);
            }
            while self.table.queue.has_free_announcement_slot(system)
                && let Some(at) = self.table.queue.dequeue_for_announcement(system)
            {
                self.step(base, at);
            }
        }
    }

    /// Takes a step of each of these items: first of those that may come, then of the others.
    pub(crate) fn step_each(&mut self, base: &mut LowerLayers, items: &[ItemRef]) {
        for priority in [HookPriority::MayComeUp, HookPriority::MayGoDown] {
            for at in items {
                if HookPriority::of(self.table.item(*at).state) == priority {
                    self.step(base, *at);
                }
            }
        }
    }

    /// Returns whether another hook of a system may start.
    pub(crate) fn has_free_hook_slot(&self, base: &LowerLayers, system: usize) -> bool {
        let limit = base.cx.config.systems[system].hooks.parallel;
        self.table.queue.running_in(system) < limit
    }

    /// Returns whether any item can have a step in this turn.
    pub(crate) fn has_due_items(&self, base: &LowerLayers) -> bool {
        if self.table.queue.is_due(base.cx.config.item_count()) {
            return true;
        }
        if !self.table.queue.may_dequeue() {
            return false;
        }

        let queue = &self.table.queue;
        (0..base.cx.config.systems.len()).any(|system| {
            let can_start_hook = queue.has_waiting_hooks(system) && self.has_free_hook_slot(base, system);
            let can_announce =
                queue.has_waiting_announcements(system) && queue.has_free_announcement_slot(system);
            can_start_hook || can_announce
        })
    }

    /// Leaves the steps that are still needed to a later turn, so that other inputs come first.
    pub(crate) fn schedule_next_batch(&mut self, base: &mut LowerLayers) {
        let has_pending_steps = self.table.queue.pending_step_count(base.cx.config.item_count()) > 0;
        if !has_pending_steps && self.table.queue.may_dequeue() {
            self.table.queue.catch_up();
            if let Some(at) = self.table.queue.postponed_sweep_start() {
                base.cx.timers.set_earlier(NodeTimer::ContinueSteps, at);
            }
            return;
        }

        reached!("scale: steps were left to the next turn");
        base.cx.timers.set_earlier(NodeTimer::ContinueSteps, base.cx.now);
        base.leases.note_backlog(&mut base.cx);
        if base.cx.now > self.table.queue.fall_behind(base.cx.now) + MAX_BACKLOG_AGE {
            base.members.expect_load(base.cx.now);
        }
    }
}
