//! Runs the `notify` programs of the addresses, as far as the node hears of them. This is the
//! counterpart of `flip/notify.rs` in flip-systems.

use std::time::Duration;

use rand::RngExt;

use super::Story;
use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::interface::Input;
use crate::sim::fleet::ObservedHook;
use crate::sim::fleet::files::name_of;

/// How long a failback has to wait for a program: its timeout, but for the drift of clocks.
const FAILBACK_DELAY: Duration = Duration::from_millis(9_900);

/// A program that prepares a server as the standby of an item.
pub(super) struct NotifyRun {
    server: usize,
    item: ItemId,
    name: String,
    began: Time,
    ends: Time,
}

impl Story {
    /// Starts the programs that an event calls for.
    pub(super) fn run_notify_programs(&mut self, at: usize, event: &Event) {
        match *event {
            Event::Item { item, to: ItemState::Standby, .. } => self.run_notify_program(at, item),
            // A daemon that has started tells the present state.
            Event::QuorumSeen if at < self.plan.workers => {
                let node = self.fleet.machines[at].node.iter();
                for item in Vec::from_iter(node.flat_map(|node| node.config().item_refs())) {
                    self.run_notify_program(at, item);
                }
            }
            _ => {}
        }
    }

    fn run_notify_program(&mut self, at: usize, position: ItemRef) {
        let (Some(node), Some(longest)) = (&self.fleet.machines[at].node, self.plan.notify_time) else {
            return;
        };
        let spec = node.config().item_at(position);
        if spec.notify.is_none() || node.item_state(position) != ItemState::Standby {
            return;
        }

        let (item, name, began) = (spec.id, spec.name.clone(), self.fleet.now);
        let ends = began + self.fleet.rng.random_range(Duration::ZERO..longest);
        self.notify_runs.retain(|run| (run.server, run.item) != (at, item));
        self.notify_runs.push(NotifyRun { server: at, item, name, began, ends });
        self.fleet.feed(at, Input::Preparing { item, runs: true });
    }

    pub(super) fn next_notify_end(&self) -> Option<Time> {
        self.notify_runs.iter().map(|run| run.ends).min()
    }

    pub(super) fn end_notify_programs(&mut self) {
        let now = self.fleet.now;
        for run in Vec::from_iter(self.notify_runs.extract_if(.., |run| run.ends <= now)) {
            self.fleet.feed(run.server, Input::Preparing { item: run.item, runs: false });
        }
    }

    /// Judges that an `alive` hook is no failback while the program still runs.
    pub(super) fn judge_notify_wait(&mut self, at: usize, hook: &ObservedHook) {
        let run = self.notify_runs.extract_if(.., |run| run.server == at && run.name == hook.item).next();
        let is_running = run.is_some_and(|run| {
            run.began >= self.fleet.machines[at].node_since
                && self.fleet.now.since(run.began) < FAILBACK_DELAY
        });

        if is_running && hook.reason == Reason::Failback && !hook.other_holders.is_empty() {
            self.fleet
                .fail("notify", format!("{} fails back to {} during its program", hook.item, name_of(at)));
        }
    }
}
