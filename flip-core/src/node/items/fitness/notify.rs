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
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::fitness::link_state::LinkFaults;
use crate::node::items::table::ItemTable;

/// A run of an item's `notify` program.
#[derive(Debug)]
pub(super) struct NotifyRun {
    /// When the wait began. `link_state.rs` shows this in the item's status.
    pub(super) since: Time,
    pub(super) deadline: Time,
}

impl FitnessTracker {
    /// Handles the driver's report that an item's `notify` program has started or exited.
    pub(crate) fn on_notify_running(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        at: ItemRef,
        is_running: bool,
    ) {
        if is_running {
            self.begin_notify_wait(base, table, at);
        } else {
            self.end_notify_wait(table, at);
        }
    }

    /// Keeps an item in standby from returning, for at most the timeout of a hook.
    pub(crate) fn begin_notify_wait(&mut self, base: &mut LowerLayers, table: &mut ItemTable, at: ItemRef) {
        let system = &base.cx.config.systems[at.system];
        // In a trial, another failover tool manages the items, and flip only observes them.
        let has_notify = system.items[at.item].notify.is_some() && !system.trial;
        if !has_notify || table.local_state(at) != ItemState::Standby {
            return;
        }

        let deadline = base.cx.now + system.hook_timeout(&base.cx.config.timing);
        base.cx.timers.set_earlier(NodeTimer::LinkRecovery, deadline);
        let earlier = self.links.notify_runs.insert(at, NotifyRun { since: base.cx.now, deadline });
        if earlier.is_none() {
            table.mark_fitness_changed();
        }
    }

    pub(crate) fn end_notify_wait(&mut self, table: &mut ItemTable, at: ItemRef) {
        if self.links.notify_runs.remove(&at).is_some() {
            table.mark_fitness_changed();
        }
    }
}

impl LinkFaults {
    /// Stops waiting for the programs that have timed out.
    pub(super) fn expire_notify_waits(&mut self, table: &mut ItemTable, now: Time) {
        let count_before = self.notify_runs.len();
        self.notify_runs.retain(|_, run| run.deadline > now);
        if self.notify_runs.len() < count_before {
            table.mark_fitness_changed();
        }
    }
}
