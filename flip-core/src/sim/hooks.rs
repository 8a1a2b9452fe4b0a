//! Hooks: they run inside the daemon if the kernel releases the item, else as programs.

use std::time::Duration;

use rand::RngExt;

use super::fault::{HookMode, StallPoint};
use super::host::{LifetimeCallKind, PendingLifetimeCall, SimRunningHook};
use super::kernel::MAX_BUSY_EXPIRY_DELAY;
use super::world::SimWorld;
use super::world_event::{QueuedInput, WorldEvent};
use crate::base::event::Reason;
use crate::config::ReleaseMechanism;
use crate::io::{HookAction, HookCall, RefreshCall};
use crate::rules::lease;

impl SimWorld {
    /// Starts a hook for a daemon.
    pub(super) fn begin_hook(&mut self, index: usize, call: HookCall) {
        let Some(item) = self.item_at(index, call.item) else {
            self.broken("P7", format!("n{index} runs a hook of an item that it does not have"));
            return;
        };
        self.note(Some(index), || {
            let reason = if call.action == HookAction::Announce {
                String::new()
            } else {
                format!("{:?}", call.reason)
            };
            format!("hook {:?} {:?} {reason} {:?}", call.action, call.item, call.lifetime)
        });
        self.check_hook(index, item, &call);
        let host = &mut self.hosts[index];
        let mode = host.hook_trouble.filter(|(_, p)| self.rng.random_bool(*p)).map(|(mode, _)| mode);
        host.hooks[item] = Some(SimRunningHook {
            id: call.id,
            announces: call.action == HookAction::Announce,
            is_slow_down: call.action == HookAction::Down && mode == Some(HookMode::Slow),
        });
        let quick = self.rng.random_range(Duration::from_micros(100)..Duration::from_millis(3));
        let host = &self.hosts[index];
        let timeout = host.clock.stretch(call.timeout);
        let after = match mode {
            None | Some(HookMode::Fails | HookMode::FailsDone) => quick,
            Some(HookMode::Slow) => timeout.mul_f64(0.9),
            Some(HookMode::Hangs | HookMode::HangsDone) => timeout,
        };
        if mode.is_some_and(|mode| mode != HookMode::Slow) && call.action == HookAction::Down {
            self.hosts[index].unanswered[item] = true;
        }
        match self.things[item].release {
            ReleaseMechanism::Kernel => self.begin_inside(index, item, call, mode, after),
            ReleaseMechanism::Hook => self.begin_program(index, item, &call, mode, after),
        }
    }

    fn begin_inside(
        &mut self,
        index: usize,
        item: usize,
        call: HookCall,
        mode: Option<HookMode>,
        after: Duration,
    ) {
        let (at, run_id, id) = (self.now + after, self.hosts[index].run_id, call.id);
        if call.action == HookAction::Alive && !self.hosts[index].interface {
            let mail = QueuedInput::HookDone { item, id, result: Err("no such device") };
            self.queue.push(at, WorldEvent::Mail { host: index, run_id, mail });
            return;
        }
        let mail = match mode {
            None | Some(HookMode::Slow) => QueuedInput::HookCall(call),
            Some(mode) => QueuedInput::HookEnds { call, mode },
        };
        self.queue.push(at, WorldEvent::Mail { host: index, run_id, mail });
    }

    fn begin_program(
        &mut self,
        index: usize,
        item: usize,
        call: &HookCall,
        mode: Option<HookMode>,
        after: Duration,
    ) {
        let (at, run_id, id) = (self.now + after, self.hosts[index].run_id, call.id);
        let (works, result) = match mode {
            None | Some(HookMode::Slow) => (true, Ok(())),
            Some(HookMode::Fails) => (false, Err("exit code 1")),
            Some(HookMode::FailsDone) => (true, Err("exit code 1")),
            Some(HookMode::Hangs) => (false, Err("timed out")),
            Some(HookMode::HangsDone) => (true, Err("timed out")),
        };
        if works && call.action != HookAction::Announce {
            let up = call.action == HookAction::Alive;
            self.queue.push(at, WorldEvent::Effect { host: index, id: (run_id, id), item, up });
        }
        let mail = QueuedInput::HookDone { item, id, result };
        self.queue.push(at, WorldEvent::Mail { host: index, run_id, mail });
    }

    /// Lets a program bring an item up or down.
    pub(super) fn effect(&mut self, index: usize, id: (u64, u64), item: usize, up: bool) {
        let host = &self.hosts[index];
        let runs = host.hooks[item].is_some_and(|hook| hook.id == id.1);
        if host.run_id != id.0 || !runs || !host.powered {
            return;
        }
        if host.asleep.is_some() {
            self.hosts[index].held_up.push((id, item, up));
        } else if up {
            self.install(index, item, None);
        } else {
            self.remove(index, item);
        }
    }

    /// Ends a hook of the kernel class that has a fault.
    pub(super) fn hook_ends(&mut self, index: usize, call: &HookCall, mode: HookMode) {
        let Some(item) = self.of_hook(index, call.id) else { return };
        if matches!(mode, HookMode::FailsDone | HookMode::HangsDone) {
            match call.action {
                // It stops before the announcement, and the check after the call still applies.
                HookAction::Alive => {
                    let late = call.lifetime.latest.is_some_and(|latest| self.local(index) > latest);
                    if !late {
                        self.install(index, item, Some(call.lifetime));
                    }
                }
                HookAction::Down => self.remove(index, item),
                HookAction::Announce => {}
            }
        }
        self.hosts[index].inbox.push_front(QueuedInput::HookDone {
            item,
            id: call.id,
            result: Err(if matches!(mode, HookMode::Hangs | HookMode::HangsDone) {
                "timed out"
            } else {
                "netlink says no"
            }),
        });
    }

    /// Makes the system call of a hook of the kernel class.
    pub(super) fn begin_alive(&mut self, index: usize, call: HookCall) {
        let Some(item) = self.of_hook(index, call.id) else { return };
        match call.action {
            HookAction::Alive => {
                self.hosts[index].doing = Some(PendingLifetimeCall {
                    work: LifetimeCallKind::Alive(call),
                    stage: StallPoint::BeforeCheck,
                    items: vec![item],
                    gone: Vec::new(),
                    recreated: Vec::new(),
                    interrupted: false,
                    raced: false,
                });
                return;
            }
            HookAction::Down => {
                self.remove(index, item);
                self.hosts[index].unanswered[item] = false;
            }
            HookAction::Announce => self.announce(index, item),
        }
        let mail = QueuedInput::HookDone { item, id: call.id, result: Ok(()) };
        self.hosts[index].inbox.push_front(mail);
    }

    /// Returns the item on which a hook runs.
    fn of_hook(&self, index: usize, id: u64) -> Option<usize> {
        self.hosts[index].hooks.iter().position(|hook| hook.is_some_and(|hook| hook.id == id))
    }

    /// Ends a hook early, as its daemon asked.
    pub(super) fn cancel(&mut self, index: usize, id: u64) {
        let hooks = &mut self.hosts[index].hooks;
        let Some(item) = hooks.iter().position(|hook| hook.is_some_and(|hook| hook.id == id)) else { return };
        super::reached!("hook: ended early");
        // The hook changes nothing, and its end is reported like any other.
        let ended = u64::MAX - id;
        hooks[item] = hooks[item].map(|hook| SimRunningHook { id: ended, ..hook });
        self.note(Some(index), || format!("ends the hook of item {item}"));
        // X6: this `down` is too slow for the lease.
        let host = &mut self.hosts[index];
        host.unanswered[item] |= host.hooks[item].is_some_and(|hook| hook.is_slow_down);
        // The driver reads the ends of hooks before datagrams.
        self.hosts[index].inbox.push_front(QueuedInput::HookEnded { item, ended, id });
    }

    pub(super) fn begin_refresh(&mut self, index: usize, call: RefreshCall) {
        let at = |item: &usize| crate::base::id::ItemRef { system: call.system, item: *item };
        let items = call.items.iter().filter_map(|item| self.item_at(index, at(item))).collect();
        self.hosts[index].doing = Some(PendingLifetimeCall {
            work: LifetimeCallKind::Refresh(call),
            stage: StallPoint::BeforeCheck,
            items,
            gone: Vec::new(),
            recreated: Vec::new(),
            interrupted: false,
            raced: false,
        });
    }

    /// Notes that the daemon stops. If it had already stopped between the clock and the kernel, the
    /// check after the call is late as well, and only the lifetime limits exception X1.
    pub(super) fn stops_again(&mut self, index: usize) {
        let Some(doing) = self.hosts[index].doing.as_ref().filter(|doing| doing.raced) else { return };
        let lifetime = doing.work.lifetime();
        let lasts = Duration::from_secs(u64::from(lifetime.kernel_seconds().min(60))) + MAX_BUSY_EXPIRY_DELAY;
        self.excuse(index, lasts, "X1");
    }

    /// Takes one step of giving addresses a lifetime, as the driver does it.
    pub(super) fn step(&mut self, index: usize, mut doing: PendingLifetimeCall) {
        let finite = doing.work.lifetime().latest.is_some();
        if let Some((point, pause)) = self.hosts[index].trap
            && point == doing.stage
            && finite
        {
            self.hosts[index].trap = None;
            self.hosts[index].doing = Some(doing);
            self.freeze(index, pause);
            return;
        }
        let now = self.local(index);
        if let LifetimeCallKind::Alive(call) = &mut doing.work
            && doing.stage == StallPoint::BeforeCheck
        {
            call.lifetime = lease::adjust_for_delay(call.lifetime, now);
        }
        let lifetime = doing.work.lifetime();
        let items = doing.items.clone();
        match doing.stage {
            StallPoint::BeforeCheck => {
                if lifetime.is_late(now) {
                    super::reached!("world: the lease deadline was missed before the system call");
                    doing.gone.clone_from(&items);
                    for item in items {
                        self.remove(index, item);
                    }
                    self.finish(index, doing);
                    return;
                }
                doing.stage = StallPoint::BeforeCall;
            }
            StallPoint::BeforeCall if !self.hosts[index].interface => {
                doing.gone.clone_from(&items);
                self.finish(index, doing);
                return;
            }
            StallPoint::BeforeCall => {
                if doing.interrupted {
                    // Exception X1: the address exists, unannounced, until the next check.
                    super::reached!("world: paused between the clock read and the system call (X1)");
                    self.excuse(index, Duration::from_millis(1), "X1");
                    doing.raced = true;
                }
                for item in items {
                    if self.hosts[index].addresses[item].is_none()
                        && matches!(doing.work, LifetimeCallKind::Refresh(_))
                    {
                        doing.recreated.push(item);
                    }
                    self.install(index, item, Some(lifetime));
                }
                doing.stage = StallPoint::AfterCall;
            }
            StallPoint::AfterCall => {
                if lifetime.is_late(now) {
                    super::reached!("world: the lease deadline was missed during the system call");
                }
                if !doing.recreated.is_empty() {
                    super::reached!("world: a refresh recreated an expired address (R6 a)");
                }
                let goes = |item: &usize| !lifetime.may_stay(!doing.recreated.contains(item), now);
                doing.gone = items.into_iter().filter(goes).collect();
                for item in doing.gone.clone() {
                    self.remove(index, item);
                }
                self.finish(index, doing);
                return;
            }
        }
        self.hosts[index].doing = Some(doing);
    }

    fn finish(&mut self, index: usize, doing: PendingLifetimeCall) {
        match doing.work {
            LifetimeCallKind::Refresh(call) => {
                let called = doing.items.iter().zip(&call.items);
                let gone = called.filter(|(item, _)| doing.gone.contains(item)).map(|(_, called)| *called);
                let gone = gone.collect();
                self.hosts[index].refreshed.push_back((call.id, gone));
            }
            LifetimeCallKind::Alive(call) => {
                let Some(item) = doing.items.first().copied() else { return };
                let result = if doing.gone.is_empty() {
                    if call.reason != Reason::Adopted {
                        self.announce(index, item);
                    }
                    Ok(())
                } else {
                    Err("the address could not be added in time")
                };
                self.hosts[index].inbox.push_front(QueuedInput::HookDone { item, id: call.id, result });
            }
        }
    }
}
