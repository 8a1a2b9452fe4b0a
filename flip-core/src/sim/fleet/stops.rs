//! Stops that take time, fail or hang, and the watchdog that resets a machine after them. This is
//! the counterpart of `daemon/watchdog.rs` and `flip watchdog` in flip-bin.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;

use super::{Fleet, RunEvent};
use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemId;
use crate::base::time::Time;
use crate::io::{HookAction, HookCall};
use crate::rules::lease::RESET_TIMEOUT;

/// The share of its time after which a script kills a service whose lease is lost.
const GRACE_SHARE: f64 = 0.8;
const FAILURE_TIME: Duration = Duration::from_millis(100);
const BOOT_TIME_MS: u64 = 20_000;

/// How the `down` hooks of a machine's services end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopBehavior {
    Takes(Duration),
    Fails,
    Hangs,
}

/// The stops of one machine's process.
#[derive(Debug, Default)]
pub(crate) struct Stops {
    /// The items of the `down` hooks that take their time, by hook.
    running: BTreeMap<u64, String>,
    /// The items that are still here because of a fault.
    pub(in crate::sim) overdue: BTreeSet<String>,
    /// The name of each item for which the watchdog is armed, and its deadline.
    armed: BTreeMap<ItemId, (String, Time)>,
    next_look: Option<Time>,
}

impl Stops {
    pub(in crate::sim) fn is_armed_for(&self, item: &str) -> bool {
        self.armed.values().any(|(name, _)| name == item)
    }

    pub(super) fn is_running(&self, hook: u64) -> bool {
        self.running.contains_key(&hook)
    }
}

impl Fleet {
    /// Begins a `down` hook. Returns false if it ends at once, like any other hook.
    pub(super) fn begin_stop(&mut self, at: usize, call: &HookCall, item: &str) -> bool {
        let machine = &mut self.machines[at];
        let is_service =
            machine.config.as_ref().is_some_and(|it| it.item_at(call.item).stop_timeout.is_some());
        let Some(behavior) = machine.services.stop.filter(|_| is_service && machine.held.contains(item))
        else {
            return false;
        };

        let timeout = machine.clock.stretch(call.timeout);
        let (time, works) = match behavior {
            StopBehavior::Takes(time) if call.reason == Reason::LeaseLost => {
                (time.min(timeout.mul_f64(GRACE_SHARE)), true)
            }
            StopBehavior::Takes(time) => (time.min(timeout), time < timeout),
            StopBehavior::Fails => (FAILURE_TIME.min(timeout), false),
            StopBehavior::Hangs => (timeout, false),
        };
        if !matches!(behavior, StopBehavior::Takes(_)) {
            machine.stops.overdue.insert(item.to_owned());
        }

        machine.services.groups.on_stop(item);
        machine.stops.running.insert(call.id, item.to_owned());
        self.schedule_in_run(at, time, RunEvent::StopEnd { hook: call.id, works });
        true
    }

    /// Ends a `down` hook, unless that has happened.
    pub(super) fn end_stop(&mut self, at: usize, hook: u64, works: bool) {
        let stops = &mut self.machines[at].stops;
        let Some(item) = stops.running.remove(&hook) else { return };
        if works {
            stops.overdue.remove(&item);
        }

        let result = if works { Ok(()) } else { Err("it is still busy".to_owned()) };
        self.note(Some(at), || format!("stop of {item}: {result:?}"));
        self.on_hook_done(at, hook, HookAction::Down, item, result);
    }

    pub(super) fn arm_watchdog(&mut self, at: usize, id: ItemId, item: &str) {
        // The deadline follows at the end of this turn.
        self.machines[at].stops.armed.insert(id, (item.to_owned(), self.now));
    }

    /// Gives the watchdog the node's deadlines.
    pub(super) fn feed_watchdog(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let Some(node) = &machine.node else { return };
        machine.stops.armed.retain(|id, (_, deadline)| {
            let Some(item) = node.item_ref(*id) else { return false };
            if let Some(due) = node.reset_deadline(item) {
                *deadline = machine.clock.world(due);
            }
            let is_down = matches!(node.item_state(item), ItemState::Standby | ItemState::Failing);
            node.config().item_at(item).needs_watchdog && !is_down
        });
        self.plan_watchdog(at);
    }

    fn plan_watchdog(&mut self, at: usize) {
        let stops = &mut self.machines[at].stops;
        let Some(due) = stops.armed.values().map(|(_, deadline)| *deadline).min() else { return };
        if stops.next_look.is_none_or(|planned| due < planned) {
            stops.next_look = Some(due);
            self.schedule_in_run(at, due.since(self.now), RunEvent::WatchdogDue(due));
        }
    }

    /// Begins the reset if a deadline is over. That may take as long as the voters allow.
    pub(super) fn on_watchdog_due(&mut self, at: usize, planned: Time) {
        let stops = &mut self.machines[at].stops;
        if stops.next_look.take_if(|look| *look == planned).is_none() {
            return;
        }
        let Some((item, _)) = stops.armed.values().find(|(_, deadline)| *deadline <= self.now).cloned()
        else {
            return self.plan_watchdog(at);
        };

        if !stops.overdue.contains(&item) {
            self.fail(
                "needless reset",
                format!("{} is reset for {item}, which would stop", self.machines[at].name),
            );
        }
        self.note(Some(at), || format!("resets itself for {item}"));
        self.freeze_with_items(at);
        self.resets += 1;
        let time = self.rng.random_range(Duration::ZERO..self.machines[at].clock.stretch(RESET_TIMEOUT));
        self.schedule_in_run(at, time, RunEvent::Reset);
    }

    pub(super) fn on_reset(&mut self, at: usize) {
        self.crash(at, BOOT_TIME_MS);
    }

    /// Ends all that flip does on a machine, while its services go on.
    pub(crate) fn hang(&mut self, at: usize) {
        self.note(Some(at), || "hangs".into());
        self.freeze_with_items(at);
        self.plan_watchdog(at);
    }

    fn freeze_with_items(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let (held, armed) = (std::mem::take(&mut machine.held), std::mem::take(&mut machine.stops.armed));
        self.end_run(at);

        let machine = &mut self.machines[at];
        machine.stops = Stops { overdue: held.clone(), armed, ..Stops::default() };
        machine.held = held;
        machine.is_hung = true;
    }
}
