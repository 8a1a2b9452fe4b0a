//! Monitors the items of scripts: their holder calls the script's `observe` hook at intervals,
//! because no kernel reports that a service has crashed or that a cloud provider routes an address
//! elsewhere. Each step of an item calls `Items::observe_if_due`, and the driver reports the result
//! to `Items::on_observe_result`.
//!
//! Only the sole holder with a quorum calls `observe`, so that two servers do not take an item from
//! each other in turns.
//!
//! A service may crash right after its start, so there are *early calls* 2 s and 10 s after each
//! `alive` hook. But `alive` may return long before its item answers, unless the script runs
//! services. So an early call of another script starts no repair until the item has been found
//! once.
//!
//! The driver watches the units of `services`, and the call comes at once if one crashes. That
//! saves the wait for the interval, but does not move the service any sooner: it is repaired for as
//! much longer as its repairs have come early.
//!
//! An item that was missing counts as not served until `observe` finds it again. An error of
//! `observe` stops nothing, but `fall` errors in a row are a fault that the status reports.
//! `flip item pause` and `flip freeze --checks` pause the calls, and with them the repairs.
//!
//! An item is *contested* while another server may have asked the cloud provider to route it there.
//! That request may still take effect after the other server has gone. So when a contest ends, the
//! holder calls `observe` at once, and then after 1, 2, 4, ... seconds, for as long as the other
//! server's `alive` hook may take.

use std::time::Duration;

use crate::base::event::{ItemState, Reason};
use crate::base::fitness::FaultKind;
use crate::base::id::{ItemId, ItemRef};
use crate::base::limits;
use crate::base::time::Time;
use crate::config::SystemKind;
use crate::interface::ServiceSight;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::ItemTable;

impl Items {
    /// Asks the driver to call `observe` if that is due, or sets the timer for it.
    pub(crate) fn observe_if_due(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let system = &base.cx.config.systems[at.system];
        if !system.has_script() {
            return;
        }
        self.track_contest(base, at);

        let monitor = &self.table.item(at).monitor;
        // The config's interval comes first, then the script's, then the default. Without any of
        // them, the item is not monitored.
        let interval = system.hooks.observe_interval.or(monitor.script_interval());
        let Some(interval) = interval.or(system.hooks.default_observe_interval) else { return };
        // A running call needs no timer, because its result schedules another step of the item.
        if monitor.is_call_running() || base.cx.config.is_paused(at) || !self.is_sole_holder(base, at) {
            return;
        }

        let id = base.cx.item_id(at);
        let interval = spread_interval(interval, id);
        let timeout = base.cx.config.hook_timeout(at.system);

        let item = self.table.item_mut(at);
        match item.monitor.begin_call_if_due(item.since, interval, timeout, base.cx.now) {
            Ok(()) => self.table.due_observations.push_back(id),
            Err(due) => base.cx.timers.set_earlier(NodeTimer::Item(at), due),
        }
    }

    /// Handles a look at the units of a service.
    pub(crate) fn on_service_seen(&mut self, base: &LowerLayers, id: ItemId, sight: ServiceSight) {
        let Some(at) = base.cx.find_item(id).filter(|at| self.table.local_state(*at) == ItemState::Active)
        else {
            return;
        };

        // Otherwise a crash loop that systemd keeps going would never fail a check.
        let has_worked = !self.fitness.checks.awaits_first_pass(&self.table, at);
        let monitor = &mut self.table.item_mut(at).monitor;
        match sight {
            ServiceSight::Pending => monitor.restarted_at = base.cx.now,
            ServiceSight::Restarting if has_worked => monitor.restarted_at = base.cx.now,
            ServiceSight::Restarting | ServiceSight::Settled => {}
            ServiceSight::Crashed => {
                monitor.has_crashed = true;
                self.table.schedule(at);
            }
        }
    }

    /// Records whether another server may have asked the provider for an item. That is so if
    /// another server is acquiring the item, or if the item is active here but assigned elsewhere.
    /// The mark is dropped if the item has ended up on another server instead of here.
    fn track_contest(&mut self, base: &LowerLayers, at: ItemRef) {
        let is_active = self.table.item(at).state == ItemState::Active;
        if is_reported_elsewhere(base, at, ItemState::Acquiring)
            || (is_active && !self.assignment.is_assigned_here(base, at))
        {
            self.table.item_mut(at).monitor.is_contested = true;
        } else if !is_active && is_reported_elsewhere(base, at, ItemState::Active) {
            self.table.item_mut(at).monitor.is_contested = false;
        }
    }

    /// Handles the result of `observe`. `present` is none if the call failed. An item that is
    /// missing is brought up again. After as many such repairs in a row as the system's setting
    /// `fall` allows, this server gives the item up, so that another one can take it.
    pub(crate) fn on_observe_result(
        &mut self,
        base: &mut LowerLayers,
        at: ItemRef,
        present: Option<bool>,
        now: Time,
    ) {
        let is_sole_holder = self.is_sole_holder(base, at);
        let fault_before = self.table.monitor_fault(base, at);
        self.table.schedule(at);

        let item = self.table.item_mut(at);
        let Some(started_at) = item.monitor.end_call() else { return };
        let is_up_after_alive = base.cx.config.systems[at.system].is_up_after_alive();
        let needs_repair = item.monitor.record(present, is_up_after_alive, now);
        // The other servers learn of that from this node's facts.
        self.table.facts_dirty |= self.table.monitor_fault(base, at) != fault_before;

        // If an `alive` hook began after this call of `observe`, the hook may have repaired the
        // item.
        let item = self.table.item_mut(at);
        let is_outdated = item.hooks.alive_started_at.is_some_and(|alive| alive > started_at);
        let awaits_repair = item.holding.missing && item.hooks.not_before.is_some();
        if !needs_repair || awaits_repair || is_outdated || base.cx.config.is_paused(at) {
            return;
        }

        // A holder that has just been cut off still sees a quorum, while a peer may have taken the
        // item already. So it looks again in a moment, when the cases have shown who is cut off.
        // So does one that has lost its quorum during the call: a crash is reported only once.
        let doubt = base.cx.config.timing.ping_timeout * 2;
        if !is_sole_holder || base.members.cases.values().any(|case| now.since(case.opened) < doubt) {
            item.monitor.recheck_from(now);
            return;
        }

        self.repair_or_give_up(base, at, now);
    }

    /// Decides on an item that `observe` has missed. Its next step acts on the flags that are set
    /// here.
    fn repair_or_give_up(&mut self, base: &mut LowerLayers, at: ItemRef, now: Time) {
        // `drift` counts how often something other than flip has changed the item. The changes are
        // "in a row" while less than `DRIFT_WINDOW` lies between them.
        let item = self.table.item_mut(at);
        let repairs = if now.since(item.drift.last_at) < limits::DRIFT_WINDOW { item.drift.count } else { 0 };
        let fall = base.cx.config.systems[at.system].hooks.fall;
        if item.monitor.may_repair(repairs, fall, now) {
            item.holding.missing = true;
        } else if self.is_last_server(base, at) {
            self.table.item_mut(at).holding.missing = true;
            // A longer pause would end the row.
            let pause = self.retry_backoff(base, repairs).min(limits::DRIFT_WINDOW / 2);
            self.stay_as_last_server(base, at, pause);
        } else {
            let item = self.table.item_mut(at);
            item.hooks.error =
                Some(format!("`observe` does not find it, although it was started {repairs} more times"));
            item.hooks.giving_up = true;
            item.drift.count = 0;
        }
    }

    /// Returns whether an item is at rest here, and no other server has it or wants it.
    fn is_sole_holder(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let item = self.table.item(at);
        let has_hook =
            item.hooks.running.is_some() || item.hooks.restart.is_some() || item.drift.must_rerun_alive;
        let is_at_rest = item.state == ItemState::Active && !has_hook;
        is_at_rest
            && base.members.has_quorum
            && self.assignment.is_assigned_here(base, at)
            && !is_reported_elsewhere(base, at, ItemState::Acquiring)
            && !is_reported_elsewhere(base, at, ItemState::Active)
    }
}

impl ItemTable {
    /// Returns what `observe` has shown against an item that is here.
    pub(crate) fn monitor_fault(&self, base: &LowerLayers, at: ItemRef) -> Option<FaultKind> {
        let item = self.item(at);
        // A successor may start before the `down` hook has ended, and must know why.
        if item.state == ItemState::Releasing && item.hooks.giving_up && item.monitor.was_missing() {
            return Some(FaultKind::Missing);
        }
        if item.state != ItemState::Active {
            return self.is_started_in_part(base, at).then_some(FaultKind::Missing);
        }

        let fall = base.cx.config.systems[at.system].hooks.fall;
        if item.monitor.failures() >= fall.max(1) {
            return Some(FaultKind::Observe);
        }

        // During a freeze, no call could show that the item has come up.
        let is_starting = item.reason == Reason::Drift || item.monitor.was_only_missed_early();
        (is_starting && item.monitor.was_missing() && !base.cx.config.is_paused(at))
            .then_some(FaultKind::Missing)
    }
}

/// Shortens an interval by up to a quarter, by one byte of an item's id. That spreads the calls of
/// items that arrived together.
fn spread_interval(interval: Duration, id: ItemId) -> Duration {
    interval - interval * u32::from(id.0.to_le_bytes()[0]) / 1024
}

/// Returns whether another live server reports this state for an item that has one holder.
fn is_reported_elsewhere(base: &LowerLayers, at: ItemRef, state: ItemState) -> bool {
    base.cx.config.systems[at.system].kind == SystemKind::Shard
        && base.other_reporters(at).any(|server| {
            base.members.view.is_live(server) && base.published_state(server, at) == Some(state)
        })
}

#[cfg(test)]
mod tests;
