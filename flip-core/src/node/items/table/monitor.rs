//! The calls of `observe` for one item. `fitness/monitor.rs` has the rules.

use std::time::Duration;

use crate::base::time::Time;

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
    /// True if the driver has seen a unit crash since the last call began.
    pub(crate) has_crashed: bool,
    /// When the driver last saw a start of a unit that flip had not asked for.
    pub(crate) restarted_at: Time,
    /// How much earlier than its interval the last call has begun, because of a crash.
    lead: Duration,
    /// The sum of that for the repairs in a row.
    total_lead: Duration,
    /// When those repairs would have used up `fall` without their lead; none until they have.
    repairs_end: Option<Time>,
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
        self.has_crashed = false;
    }

    pub(crate) const fn script_interval(&self) -> Option<Duration> {
        self.script_interval
    }

    pub(crate) const fn is_call_running(&self) -> bool {
        self.started_at.is_some()
    }

    pub(crate) const fn failures(&self) -> u32 {
        self.failures
    }

    pub(crate) const fn was_missing(&self) -> bool {
        self.was_missing
    }

    pub(crate) fn was_only_missed_early(&self) -> bool {
        self.since_start == Sighting::MissedEarly
    }

    /// Begins a call on the sole holder, or else returns when the next one is due.
    pub(crate) fn begin_call_if_due(
        &mut self,
        active_since: Time,
        interval: Duration,
        hook_timeout: Duration,
        now: Time,
    ) -> Result<(), Time> {
        if self.is_contested {
            // This server is the sole holder again, so the contest has just ended.
            self.is_contested = false;
            self.contested_until = Some(now);
            self.is_early = false;
        } else {
            let regular = self.next_regular_call(active_since, interval, hook_timeout);
            let due = self.next_early_call(active_since).map_or(regular, |early| early.min(regular));
            // A unit that crashes right after its start is not restarted in a tight loop.
            let first = if self.has_crashed { due.min(active_since + EARLY_CALL_DELAYS[0]) } else { due };
            if first > now {
                return Err(first);
            }
            self.is_early = regular > now;
            self.lead = due.since(now);
        }

        self.started_at = Some(now);
        self.has_crashed = false;
        Ok(())
    }

    /// Counts a call that has missed the item, after this many repairs in a row. Returns whether
    /// `fall` allows another one.
    pub(crate) fn may_repair(&mut self, repairs: u32, fall: u32, now: Time) -> bool {
        if repairs == 0 {
            self.total_lead = Duration::ZERO;
            self.repairs_end = None;
        }
        self.total_lead += std::mem::take(&mut self.lead);

        repairs < fall.max(1) || now < *self.repairs_end.get_or_insert(now + self.total_lead)
    }

    /// Makes the next calls come as often as after a contest.
    pub(crate) const fn recheck_from(&mut self, now: Time) {
        self.contested_until = Some(now);
    }

    /// Ends the running call, and returns when it began; none if no call runs.
    pub(crate) const fn end_call(&mut self) -> Option<Time> {
        self.started_at.take()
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
    pub(crate) fn record(&mut self, present: Option<bool>, is_up_after_alive: bool, now: Time) -> bool {
        self.ended_at = Some(now);
        self.failures = if present.is_some() { 0 } else { self.failures.saturating_add(1) };
        self.was_missing = present.map_or(self.was_missing, |is_present| !is_present);
        if present == Some(true) {
            self.since_start = Sighting::Found;
        }

        let is_missing = present == Some(false);
        let may_be_starting = self.is_early && !is_up_after_alive && self.since_start != Sighting::Found;
        if !may_be_starting {
            self.interval_from = Some(now);
        } else if is_missing {
            self.since_start = Sighting::MissedEarly;
        }
        is_missing && !may_be_starting
    }
}
