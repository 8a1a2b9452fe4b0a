//! Starts the hooks of an item and handles their results. The driver runs the hooks: `alive`,
//! `down`, and `announce`, which repeats the item's announcement. A failed hook is retried with
//! backoff; after `fall` (a setting) failures of `alive` in a row, the item is given up.
//!
//! A step (`steps`) starts a hook through `Items::start_transition`, and the driver reports the
//! result to `Items::on_hook_done`:
//!
//! ```text
//!  hook       succeeds                             fails
//!  alive      Active                               retry; after `fall` failures, `down` runs
//!  down       Standby, or Failing if given up      retry; an item with a lease may become Unclean
//!  announce   no change                            retry
//! ```
//!
//! An item that is given up is `Failing` here for a while, so that another server takes it. An
//! `Unclean` item may still be on this host, so no other server may take it.

pub(super) mod down_limit;
mod last_server;
mod observed;
mod post;
mod restart;
mod retry;
mod watchdog;

use std::time::Duration;

use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::SystemKind;
use crate::interface::Output;
use crate::io::{HookAction, HookCall, Lifetime};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::local_item::{LocalItem, Restart};
use crate::node::items::table::watchdog::ItemWatchdog;
use crate::node::leases::releases::NO_CLAIM;

/// A hook that has ended, with the state that applied only to this run.
#[derive(Clone, Copy)]
struct FinishedHook {
    at: ItemRef,
    action: HookAction,
    /// The item was marked to be given up here, so it becomes `Failing` after its `down` hook.
    giving_up: bool,
    /// The time after which the script has asked for its next call.
    requested_delay: Option<Duration>,
}

impl Items {
    /// Starts the `alive` or `down` hook of an item, and changes its state accordingly.
    pub(crate) fn start_transition(
        &mut self,
        base: &mut LowerLayers,
        at: ItemRef,
        action: HookAction,
        reason: Reason,
    ) {
        let state = match action {
            HookAction::Alive => ItemState::Acquiring,
            HookAction::Down => ItemState::Releasing,
            HookAction::Announce => return,
        };

        let item = self.table.item_mut(at);
        if item.state == ItemState::Standby {
            let needs_watchdog = base.cx.config.item_at(at).needs_watchdog;
            item.watchdog = ItemWatchdog::new(needs_watchdog && action == HookAction::Alive);
        }
        // A hook that is tried again keeps its first reason.
        if reason != Reason::HookFailed || item.state != state {
            item.reason = reason;
        }

        if action == HookAction::Down && reason == Reason::HealthCheck {
            self.ban_if_own_check_fails(base, at);
        }

        self.set_state(base, at, state, reason);
        if action == HookAction::Down && self.table.item(at).hooks.giving_up {
            self.fitness.on_giving_up(base, &mut self.table, at);
        }
        self.call_hook(base, at, action, reason);
    }

    /// Calls a hook of an item, without a change of its state.
    pub(crate) fn call_hook(&mut self, base: &mut LowerLayers, at: ItemRef, action: HookAction, why: Reason) {
        debug_assert!(
            action != HookAction::Alive
                || why == Reason::Removed
                || !(base.leases.claims_ended_definition(&base.cx, at)
                    || base.leases.awaits_clearance(&base.cx, at)),
            "R16: only a definition that the voters have cleared is started"
        );

        let is_start = action == HookAction::Alive && why != Reason::Removed;
        if is_start && base.cx.config.systems[at.system].probes_before_start() {
            self.copies.on_started(base.cx.item_id(at));
        }

        // The lifetime is the time after which the kernel removes the item's address by itself.
        let lifetime = match action {
            HookAction::Alive => base.leases.hook_lifetime(&base.cx, &base.members, at, base.cx.now),
            HookAction::Down | HookAction::Announce => None,
        };
        let lifetime = lifetime.unwrap_or(Lifetime::ENDLESS);
        let has_lifetime =
            base.cx.has_kernel_lifetime(at) && !base.cx.config.systems[at.system].is_embedded();
        if action == HookAction::Alive && has_lifetime {
            base.leases.record_hook_lifetime(&mut base.cx, at, lifetime);
        }

        let (timeout, why) = match (action, Self::stop_time_left(base, at)) {
            (HookAction::Down, Some(left)) => (left, Reason::LeaseLost),
            (HookAction::Down, None) => (self.limit_new_down_hook(base, at), why),
            (HookAction::Alive | HookAction::Announce, _) => (base.cx.config.hook_timeout(at.system), why),
        };
        let id = self.table.hooks.start(at, action);
        self.table.queue.hook_started(at.system, action);
        let item = self.table.item_mut(at);
        item.begin_hook(id, action, base.cx.now);
        item.watchdog.on_hook_started(action, why, base.cx.config.item_at(at).needs_watchdog, base.cx.now);

        let call = HookCall { id, item: at, action, reason: why, timeout, lifetime };
        base.cx.emit(Output::Hook(call));
    }

    /// Frees the slot of an `alive` hook that only waits, so that many addresses move as fast as
    /// their probes may be sent. A hook that goes on to run a script keeps it.
    pub(crate) fn on_probing(&mut self, base: &LowerLayers, at: ItemRef) {
        let is_plain_address = base.cx.config.has_item(at) && !base.cx.config.systems[at.system].has_script();
        if is_plain_address
            && matches!(self.table.running_hook(at), Some((_, HookAction::Alive)))
            && std::mem::take(&mut self.table.item_mut(at).hooks.has_slot)
        {
            self.table.queue.hook_finished(at.system, HookAction::Alive);
        }
    }

    /// Handles the result of a hook: changes the state of its item, or schedules a retry.
    pub(crate) fn on_hook_done(&mut self, base: &mut LowerLayers, hook: u64, result: Result<(), String>) {
        let Some((at, action)) = self.table.hooks.finish(hook) else {
            // A `post` hook belongs to no item, but has its id from the same counter.
            return self.on_post_done(base, hook, result);
        };
        if std::mem::take(&mut self.table.item_mut(at).hooks.has_slot) {
            self.table.queue.hook_finished(at.system, action);
        }
        self.table.schedule(at);

        let hooks = &mut self.table.item_mut(at).hooks;
        debug_assert_eq!(hooks.running, Some(hook), "an item must know its running hook");
        hooks.running = None;
        hooks.down_limit = None;
        let giving_up = std::mem::take(&mut hooks.giving_up);
        let requested_delay = hooks.requested_delay.take();
        let deferred_since = hooks.deferred_since.take();
        let finished = FinishedHook { at, action, giving_up, requested_delay };

        if std::mem::take(&mut hooks.is_stopping_obsolete) {
            if result.is_ok() {
                return self.on_obsolete_resources_stopped(base, at);
            }
            self.schedule_restart(at, Restart::StopObsolete);
        }

        let Err(error) = result else { return self.on_hook_succeeded(base, finished) };
        // A script that calls `flip.later` returns an error with a delay, which means "not
        // finished, call again". That counts as a failure only when the hook's timeout is over.
        if let Some(delay) = requested_delay
            && self.defer_alive(base, at, delay, deferred_since)
        {
            self.table.item_mut(at).hooks.error = Some(error);
        } else {
            self.on_hook_failed(base, finished, error);
        }
    }

    fn on_hook_succeeded(&mut self, base: &mut LowerLayers, hook: FinishedHook) {
        let FinishedHook { at, action, giving_up, requested_delay } = hook;
        let item = self.table.item_mut(at);
        item.announcement.failures = 0;
        // The error explains why the item is `Failing`, so it stays until the item is here again.
        if !giving_up {
            item.hooks.error = None;
        }
        if action != HookAction::Announce {
            item.hooks.failures = 0;
            item.acquisition.holder_probe = None;
        }

        match action {
            HookAction::Alive => {
                // In a program that embeds flip, `alive` only starts the program's handler, which
                // may have asked to give the item up already.
                item.hooks.giving_up = giving_up && base.cx.config.systems[at.system].is_embedded();
                // After a success, the requested delay is the interval at which the script wants to
                // check that the item is still there.
                item.monitor.on_started(requested_delay);
                item.watchdog.on_alive_succeeded();
                // The item is here now, so no probe has to look for it on other hosts any more.
                self.host.clear_probe_requirement(base, at);
                self.table.bans.lift(&mut base.cx, at);
                self.set_state(base, at, ItemState::Active, Reason::HookDone);
            }
            HookAction::Down => self.on_down_hook_succeeded(base, at, giving_up),
            HookAction::Announce => item.announcement.last_sent = Some(base.cx.now),
        }
    }

    /// Completes the release of an item whose `down` hook has succeeded.
    pub(crate) fn on_down_hook_succeeded(&mut self, base: &mut LowerLayers, at: ItemRef, giving_up: bool) {
        if giving_up {
            self.enter_failing(base, at);
        } else {
            self.set_state(base, at, ItemState::Standby, Reason::HookDone);
        }

        let id = base.cx.item_id(at);
        let me = base.cx.config.me;
        if base.gossip.unclean_on(&base.cx, id) == Some(me) {
            // Clear the flag that has kept the other servers from taking the item.
            base.gossip.set_flag(&mut base.cx, &base.members, me, Some(id), false);
            self.apply_pending_changes(base);
        }

        // Both flags are reasons for an active item to leave, and this item has left.
        let holding = &mut self.table.item_mut(at).holding;
        holding.missing = false;
        holding.had_external_copy = false;

        base.leases.release_lease(&mut base.cx, at);
        if !base.needs_lease(at) && base.cx.config.systems[at.system].kind == SystemKind::Shard {
            // The item had no lease, but the release message also makes the next holder announce
            // the item again.
            base.leases.queue_release(&mut base.cx, id, NO_CLAIM);
        }
    }

    /// Counts and reports the failure of a hook. The hook is retried, or its item is given up.
    fn on_hook_failed(&mut self, base: &mut LowerLayers, hook: FinishedHook, error: String) {
        let FinishedHook { at, action, giving_up, .. } = hook;
        let item = self.table.item_mut(at);
        item.hooks.error = Some(self.fitness.describe_hook_error(at, &error));

        // An item that cannot be announced is still here, so this is no reason to give it up.
        let count = if action == HookAction::Announce {
            &mut item.announcement.failures
        } else {
            &mut item.hooks.failures
        };
        *count += 1;
        let failures = *count;

        // A stop that races with the next server cannot afford a longer pause.
        let is_urgent = action == HookAction::Down && Self::stop_time_left(base, at).is_some();
        let retry_in = self.retry_backoff(base, if is_urgent { 1 } else { failures });
        base.cx.event(Event::HookFailed { item: at, action, error, failures, retry_in });

        let fall = self.fitness.max_failures(base, at);
        match action {
            HookAction::Announce => {
                let item = self.table.item_mut(at);
                item.announcement.due = true;
                item.announcement.not_before = Some(base.cx.now + retry_in);
                base.cx.timers.set_earlier(NodeTimer::Item(at), base.cx.now + retry_in);
            }
            HookAction::Down if self.leaves_item_unclean(base, at, failures, base.cx.now) => {
                self.enter_unclean(base, at);
                self.table.item_mut(at).hooks.giving_up = giving_up;
                self.delay_next_hook(base, at, retry_in);
            }
            HookAction::Alive if failures >= fall && self.is_last_server(base, at) => {
                self.stay_as_last_server(base, at, retry_in);
            }
            HookAction::Alive if failures >= fall && base.members.leaving.is_none() => {
                // The `down` hook undoes what the `alive` hook left half done.
                self.table.item_mut(at).hooks.giving_up = true;
                self.start_transition(base, at, HookAction::Down, Reason::HookFailed);
            }
            HookAction::Alive | HookAction::Down => {
                let item = self.table.item_mut(at);
                item.hooks.giving_up = giving_up;
                // `alive` also runs on an item that is `Active` already, such as one that was found
                // on the host. Only this flag makes the next step call the hook again.
                item.drift.must_rerun_alive |= item.state == ItemState::Active;
                self.delay_next_hook(base, at, retry_in);
            }
        }
    }

    /// Returns whether a failed `down` hook makes the item `Unclean`. That concerns only an item
    /// that must never have two holders (it needs a lease), and that keeps running until its hook
    /// succeeds. Such an item is unclean after `fall` failures, or as soon as this node may no
    /// longer hold it.
    pub(crate) fn leaves_item_unclean(
        &self,
        base: &LowerLayers,
        at: ItemRef,
        failures: u32,
        now: Time,
    ) -> bool {
        base.needs_lease(at)
            && !base.cx.released_by_kernel(at)
            && (failures >= base.cx.config.systems[at.system].hooks.fall || !base.may_hold(at, now))
    }

    /// Makes an item `Unclean`, and sets the flag that keeps the other servers from taking it. With
    /// an armed watchdog, its lease does that.
    fn enter_unclean(&mut self, base: &mut LowerLayers, at: ItemRef) {
        self.set_state(base, at, ItemState::Unclean, Reason::HookFailed);

        let id = base.cx.item_id(at);
        let me = base.cx.config.me;
        if base.gossip.unclean_on(&base.cx, id).is_none() && !self.table.item(at).watchdog.is_armed() {
            base.gossip.set_flag(&mut base.cx, &base.members, me, Some(id), true);
            self.apply_pending_changes(base);
        }
    }

    /// Takes an active item down at once. If a hook runs or the item is in another state, only its
    /// next step is scheduled.
    pub(crate) fn release_now(&mut self, base: &mut LowerLayers, at: ItemRef, reason: Reason) {
        let item = self.table.item(at);
        if item.hooks.running.is_none() && item.state == ItemState::Active {
            self.start_transition(base, at, HookAction::Down, reason);
        } else {
            // Its next step takes it down, after the hook that runs.
            self.table.schedule(at);
        }
    }
}

impl LocalItem {
    /// Records that a hook has started, and resets the waits and reports that it makes obsolete.
    fn begin_hook(&mut self, id: u64, action: HookAction, now: Time) {
        debug_assert!(self.hooks.running.is_none(), "hooks of one item must not overlap");
        debug_assert!(
            match action {
                HookAction::Alive => matches!(self.state, ItemState::Acquiring | ItemState::Active),
                HookAction::Down => matches!(self.state, ItemState::Releasing | ItemState::Unclean),
                HookAction::Announce => self.state == ItemState::Active,
            },
            "no {action:?} hook may start in state {:?}",
            self.state
        );

        self.hooks.running = Some(id);
        self.hooks.has_slot = true;
        self.hooks.not_before = None;
        // Either hook does what a pending restart was to do.
        self.hooks.restart.take_if(|_| action != HookAction::Announce);
        match action {
            HookAction::Alive => {
                self.hooks.alive_started_at = Some(now);
                self.hooks.has_resigned = false;
            }
            HookAction::Down => {
                self.acquisition.holder_probe = None;
                self.announcement.next_defense = None;
            }
            HookAction::Announce => {}
        }
        // The node acts on the item now, so it no longer waits for another holder to release the
        // item, and no longer has to react to finding it here unexpectedly (`stray`).
        self.acquisition.wanted_since = None;
        self.drift.stray = false;

        // Announcing starts afresh: earlier pauses end, and the reports about who answers for the
        // address describe the time before this hook.
        self.announcement.not_before = None;
        self.announcement.stopped = false;
        self.announcement.last_report = None;
        self.announcement.mac_conflict = None;
    }
}
