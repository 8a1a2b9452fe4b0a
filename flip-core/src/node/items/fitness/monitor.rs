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
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::ItemTable;

/// The shortest time between two calls after a competing server has gone.
const MIN_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// When `observe` is called after a start, unless its interval is shorter.
const EARLY_CALL_DELAYS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(10)];

/// The calls of `observe` for one item.
#[derive(Debug, Default, Hash)]
pub(crate) struct MonitorState {
    /// The interval that the script asks for.
    script_interval: Option<Duration>,
    /// When the running call began.
    started_at: Option<Time>,
    /// True if that call has begun before its interval was over.
    is_early: bool,
    /// When the last call ended.
    ended_at: Option<Time>,
    /// When the last call ended, except for early calls while the item may still be starting.
    interval_from: Option<Time>,
    since_start: Sighting,
    /// True if another server may have asked the provider for the item. Other files of `items` set
    /// this too, to have `observe` called as soon as this server is the sole holder.
    pub(crate) is_contested: bool,
    /// When the last contest ended.
    contested_until: Option<Time>,
    /// The calls that have failed in a row.
    failures: u32,
    /// True if the last call that has not failed did not find the item.
    was_missing: bool,
}

/// The results of `observe` for an item since its last `alive` hook.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Sighting {
    #[default]
    Nothing,
    /// Only early calls have missed it, so it may still be starting.
    MissedEarly,
    Found,
}

impl MonitorState {
    /// Handles a successful `alive` hook, which may ask for an interval.
    pub(crate) const fn on_started(&mut self, script_interval: Option<Duration>) {
        self.script_interval = script_interval;
        self.failures = 0;
        self.since_start = Sighting::Nothing;
    }

    /// Returns when the interval is over, for an item that has been active since `active_since`.
    /// For `hook_timeout` after a contest, each pause is as long as the time since the contest.
    fn next_regular_call(&self, active_since: Time, interval: Duration, hook_timeout: Duration) -> Time {
        let last = self.interval_from.map_or(active_since, |ended| ended.max(active_since));
        let pause = match self.contested_until.map(|until| last.since(until)) {
            Some(age) if age < hook_timeout => interval.min(age.max(MIN_RECHECK_INTERVAL)),
            _ => interval,
        };
        last + pause
    }

    fn next_early_call(&self, active_since: Time) -> Option<Time> {
        EARLY_CALL_DELAYS.into_iter().map(|delay| active_since + delay).find(|at| Some(*at) > self.ended_at)
    }

    /// Records the result of a call. Returns whether the item is missing although it has had its
    /// time to start.
    fn record(&mut self, present: Option<bool>, runs_services: bool, now: Time) -> bool {
        self.ended_at = Some(now);
        self.failures = if present.is_some() { 0 } else { self.failures.saturating_add(1) };
        self.was_missing = present.map_or(self.was_missing, |is_present| !is_present);
        if present == Some(true) {
            self.since_start = Sighting::Found;
        }

        let is_missing = present == Some(false);
        let may_be_starting = self.is_early && !runs_services && self.since_start != Sighting::Found;
        if !may_be_starting {
            self.interval_from = Some(now);
        } else if is_missing {
            self.since_start = Sighting::MissedEarly;
        }
        is_missing && !may_be_starting
    }
}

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
        let interval = system.hooks.observe_interval.or(monitor.script_interval);
        let Some(interval) = interval.or(system.hooks.default_observe_interval) else { return };
        // A running call needs no timer, because its result schedules another step of the item.
        if monitor.started_at.is_some() || base.cx.config.is_paused(at) || !self.is_sole_holder(base, at) {
            return;
        }

        let id = base.cx.item_id(at);
        let interval = spread_interval(interval, id);
        let timeout = base.cx.config.hook_timeout(at.system);

        let now = base.cx.now;
        let item = self.table.item_mut(at);
        if item.monitor.is_contested {
            // This server is the sole holder again, so the contest has just ended.
            item.monitor.is_contested = false;
            item.monitor.contested_until = Some(now);
            item.monitor.is_early = false;
        } else {
            let regular = item.monitor.next_regular_call(item.since, interval, timeout);
            let due = item.monitor.next_early_call(item.since).map_or(regular, |early| early.min(regular));
            if due > now {
                base.cx.timers.set_earlier(NodeTimer::Item(at), due);
                return;
            }
            item.monitor.is_early = regular > now;
        }

        item.monitor.started_at = Some(now);
        self.table.due_observations.push_back(id);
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
        base: &LowerLayers,
        at: ItemRef,
        present: Option<bool>,
        now: Time,
    ) {
        let is_sole_holder = self.is_sole_holder(base, at);
        let fault_before = self.table.monitor_fault(base, at);
        self.table.schedule(at);

        let item = self.table.item_mut(at);
        let Some(started_at) = item.monitor.started_at.take() else { return };
        let runs_services = base.cx.config.systems[at.system].hooks.runs_services;
        let needs_repair = item.monitor.record(present, runs_services, now);
        // The other servers learn of that from this node's facts.
        self.table.facts_dirty |= self.table.monitor_fault(base, at) != fault_before;

        // If an `alive` hook began after this call of `observe`, the hook may have repaired the
        // item.
        let item = self.table.item_mut(at);
        let is_outdated = item.hooks.alive_started_at.is_some_and(|alive| alive > started_at);
        if !needs_repair || !is_sole_holder || is_outdated || base.cx.config.is_paused(at) {
            return;
        }

        // A holder that has just been cut off still sees a quorum, while a peer may have taken the
        // item already. So it looks again in a moment, when the cases have shown who is cut off.
        let doubt = base.cx.config.timing.ping_timeout * 2;
        if base.members.cases.values().any(|case| now.since(case.opened) < doubt) {
            item.monitor.contested_until = Some(now);
            return;
        }

        // `drift` counts how often something other than flip has changed the item. The changes are
        // "in a row" while less than `DRIFT_WINDOW` lies between them. The item's next step acts on
        // the flags that are set here.
        let repairs = item.drift.count;
        let fall = base.cx.config.systems[at.system].hooks.fall;
        if repairs >= fall && now.since(item.drift.last_at) < limits::DRIFT_WINDOW {
            item.hooks.error =
                Some(format!("`observe` does not find it, although it was started {repairs} more times"));
            item.hooks.giving_up = true;
            item.drift.count = 0;
        } else {
            item.holding.missing = true;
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
        if item.state == ItemState::Releasing && item.hooks.giving_up && item.monitor.was_missing {
            return Some(FaultKind::Missing);
        }
        if item.state != ItemState::Active {
            return None;
        }

        let fall = base.cx.config.systems[at.system].hooks.fall;
        if item.monitor.failures >= fall.max(1) {
            return Some(FaultKind::Observe);
        }

        // During a freeze, no call could show that the item has come up.
        let is_starting = item.reason == Reason::Drift || item.monitor.since_start == Sighting::MissedEarly;
        (is_starting && item.monitor.was_missing && !base.cx.config.is_paused(at))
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
