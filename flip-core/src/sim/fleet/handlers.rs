//! The handlers of a program, which may need time to warm up, or fail. This is the counterpart of
//! `agent/hooks.rs` in flip-cluster.

use std::time::Duration;

use super::{Fleet, RunEvent};
use crate::base::event::ItemState;
use crate::base::id::ItemId;
use crate::interface::Input;

/// How long a bad handler without a warm-up runs, and the pause before it starts again.
const TIME_TO_FAILURE: Duration = Duration::from_millis(300);
const RESTART_DELAY: Duration = Duration::from_secs(1);
const FAILURE: &str = "the handler has failed";

/// How the handlers of a release behave.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::sim) struct HandlerBehavior {
    /// The time until a handler calls `Lease::ready`, or fails.
    pub(in crate::sim) warm_up: Option<Duration>,
    pub(in crate::sim) fails: bool,
}

impl Fleet {
    /// Starts a handler for an `alive` hook. Returns true if the hook has to wait for its warm-up.
    pub(super) fn start_handler(&mut self, at: usize, hook: u64, item: ItemId) -> bool {
        let Some(program) = &mut self.machines[at].program else { return false };
        match program.behavior {
            HandlerBehavior { warm_up: Some(time), .. } => {
                program.warming_up.insert(hook);
                self.schedule_in_run(at, time, RunEvent::WarmUpEnd { hook, is_cancelled: false });
                return true;
            }
            HandlerBehavior { fails: true, .. } => {
                self.schedule_in_run(at, TIME_TO_FAILURE, RunEvent::HandlerFailed(item));
            }
            HandlerBehavior { .. } => {}
        }
        false
    }

    /// Ends the `alive` hook of a handler, unless that has happened.
    pub(super) fn end_warm_up(&mut self, at: usize, hook: u64, is_cancelled: bool) {
        let Some(program) = &mut self.machines[at].program else { return };
        if program.warming_up.remove(&hook) {
            let result = if program.behavior.fails && !is_cancelled { Err(FAILURE.into()) } else { Ok(()) };
            self.feed(at, Input::HookDone { hook, result });
        }
    }

    /// Makes a process leave, without a wait for its warm-ups.
    pub(in crate::sim) fn leave(&mut self, at: usize) {
        self.feed(at, Input::Leave);

        let hooks = self.machines[at].program.iter().flat_map(|program| program.warming_up.clone());
        for hook in Vec::from_iter(hooks) {
            self.end_warm_up(at, hook, true);
        }
    }

    /// Reports the failure of a handler that still has its item, and starts it again.
    pub(super) fn on_handler_failed(&mut self, at: usize, item: ItemId) {
        let Some(node) = &self.machines[at].node else { return };
        if node.item_ref(item).is_some_and(|it| node.item_state(it) == ItemState::Active) {
            self.schedule_in_run(at, RESTART_DELAY + TIME_TO_FAILURE, RunEvent::HandlerFailed(item));
            self.feed(at, Input::TaskFailed { item, why: FAILURE.into() });
        }
    }
}
