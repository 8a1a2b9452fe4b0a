//! `post` hooks, for work that is needed once after a batch of moves (Wackamole's `post up` and
//! `post down`).
//!
//! Each change of an item's state is recorded. When no item of a system is coming or going any
//! more, the system's `post` hook runs once, and gets all the changes. A failure is reported and
//! not retried: the hook is called again after the next moves.

use crate::base::event::{Event, ItemState};
use crate::base::id::ItemRef;
use crate::interface::Effect;
use crate::io::PostCall;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::local_item::LocalItem;

impl Items {
    /// Records for the `post` hook that an item has just changed from the state `from` to its
    /// current one.
    pub(crate) fn note_change_for_post(&mut self, base: &LowerLayers, at: ItemRef, from: ItemState) {
        let &LocalItem { state: to, reason, .. } = self.table.item(at);
        self.table.post_hooks.count_moving(at.system, from, to);
        if base.cx.config.systems[at.system].hooks.post.is_some() {
            self.table.post_hooks.record_change(at, from, to, reason);
        }
    }

    /// Calls the `post` hooks of systems in which no item is coming or going.
    pub(crate) fn call_post_hooks(&mut self, base: &mut LowerLayers) {
        for system in 0..base.cx.config.systems.len() {
            if !self.table.post_hooks.is_due(system) || self.table.queue.is_busy(system) {
                continue;
            }

            let id = self.table.hooks.allocate_id();
            let changes = self.table.post_hooks.start(system, id);

            let system_timeout = base.cx.config.systems[system].hooks.timeout;
            let timeout = system_timeout.unwrap_or(base.cx.config.timing.hook_timeout);
            base.cx.emit(Effect::Post(PostCall { id, system, changes, timeout }));
        }
    }

    /// Handles the result of a `post` hook.
    pub(crate) fn on_post_done(&mut self, base: &mut LowerLayers, hook: u64, result: Result<(), String>) {
        let Some(system) = self.table.post_hooks.finish(hook) else { return };
        if let Err(error) = result {
            base.cx.event(Event::PostFailed { system, error });
        }
    }
}
