//! Keeps a released item from returning to this server while its `notify` program runs.
//!
//! `notify` is a program of the operator. The driver runs it when an item changes its state. After
//! a release, the program may still be reconfiguring the service. Until it exits or times out, this
//! server publishes that it is not ready for the item (`Fitness::Unproven`).
//!
//! A network link that has just come back keeps an item away in the same manner. So these waits are
//! stored with the link faults (`link_state.rs`), and share their timer `LinkRecovery`.

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

/// A run of an item's `notify` program.
#[derive(Debug)]
pub(super) struct NotifyRun {
    /// When the wait began. `link_state.rs` shows this in the item's status.
    pub(super) since: Time,
    pub(super) deadline: Time,
}

impl Items {
    /// Handles the driver's report that an item's `notify` program has started or exited.
    pub(crate) fn on_notify_running(&mut self, base: &mut LowerLayers, at: ItemRef, is_running: bool) {
        if is_running {
            self.begin_notify_wait(base, at);
        } else {
            self.end_notify_wait(at);
        }
    }

    /// Keeps an item in standby from returning, for at most the timeout of a hook.
    pub(super) fn begin_notify_wait(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let system = &base.cx.config.systems[at.system];
        // In a trial, another failover tool manages the items, and flip only observes them.
        let has_notify = system.items[at.item].notify.is_some() && !system.trial;
        if !has_notify || self.local_state(at) != ItemState::Standby {
            return;
        }

        let deadline = base.cx.now + system.hook_timeout(&base.cx.config.timing);
        base.cx.timers.set_earlier(NodeTimer::LinkRecovery, deadline);
        let earlier = self.links.notify_runs.insert(at, NotifyRun { since: base.cx.now, deadline });
        if earlier.is_none() {
            self.table.mark_fitness_changed();
        }
    }

    pub(super) fn end_notify_wait(&mut self, at: ItemRef) {
        if self.links.notify_runs.remove(&at).is_some() {
            self.table.mark_fitness_changed();
        }
    }

    /// Stops waiting for the programs that have timed out.
    pub(super) fn expire_notify_waits(&mut self, now: Time) {
        let count_before = self.links.notify_runs.len();
        self.links.notify_runs.retain(|_, run| run.deadline > now);
        if self.links.notify_runs.len() < count_before {
            self.table.mark_fitness_changed();
        }
    }
}
