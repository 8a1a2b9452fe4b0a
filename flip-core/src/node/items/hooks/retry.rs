//! Schedules the next attempt of a hook that has not succeeded. The item waits until
//! `hooks.not_before`, for one of two reasons:
//!
//! - The hook has failed. The *backoff* doubles with each failure in a row, and an operator can end
//!   it (`Items::retry`).
//! - The script of an `alive` hook has not finished its work, and has asked to be called again
//!   (`flip.later`). Such a hook is *deferred*.
//!
//! An announcement has its own `not_before` and count of failures.

use std::time::Duration;

use rand::RngExt;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::{Time, millis};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::demand::ItemDemand;
use crate::node::items::table::ItemTable;
use crate::report::status::FailureStatus;

impl Items {
    /// Returns the pause after this many failures in a row. It doubles with each one, up to a
    /// limit, and varies by a quarter, so that servers that failed together do not try again
    /// together.
    pub(crate) fn retry_backoff(&mut self, base: &mut LowerLayers, failures: u32) -> Duration {
        // The exponent is capped so that the power cannot overflow.
        let pause = limits::INITIAL_HOOK_BACKOFF * 2u32.pow(failures.saturating_sub(1).min(12));
        pause.min(limits::MAX_HOOK_BACKOFF).mul_f64(base.cx.rng.random_range(0.75..1.25))
    }

    /// Lets an item wait before its next hook.
    pub(crate) fn delay_next_hook(&mut self, base: &mut LowerLayers, at: ItemRef, pause: Duration) {
        self.table.item_mut(at).hooks.not_before = Some(base.cx.now + pause);
        base.cx.timers.set_earlier(NodeTimer::Item(at), base.cx.now + pause);
    }

    /// Ends the pauses of an item that are over, and schedules a step of it.
    pub(crate) fn on_item_timer(&mut self, at: ItemRef, now: Time) {
        let item = self.table.item_mut(at);
        for pause in [&mut item.hooks.not_before, &mut item.announcement.not_before] {
            pause.take_if(|end| *end <= now);
        }
        self.table.schedule(at);
    }

    /// Schedules the next call of an `alive` hook that has asked for one (`flip.later`). `since` is
    /// the start of the first call in this series, or `None` if that is the call that has just
    /// ended. The hook's timeout applies to the whole series. Returns false if the timeout is over,
    /// so that the hook counts as failed.
    pub(crate) fn defer_alive(
        &mut self,
        base: &mut LowerLayers,
        at: ItemRef,
        delay: Duration,
        since: Option<Time>,
    ) -> bool {
        let timeout = base.cx.config.hook_timeout(at.system);
        let item = self.table.item_mut(at);
        let since = since.or(item.hooks.alive_started_at).unwrap_or(base.cx.now);
        if base.cx.now.since(since) >= timeout {
            return false;
        }

        item.hooks.deferred_since = Some(since);
        // The step of an active item calls `alive` again only if this flag is set.
        item.drift.must_rerun_alive |= item.state == ItemState::Active;
        let pause = delay.min(timeout).mul_f64(base.cx.rng.random_range(1.0..1.25));
        self.delay_next_hook(base, at, pause);
        true
    }

    /// Cancels the next call of a deferred `alive` hook if the item no longer belongs here.
    pub(crate) fn cancel_deferred_alive(&mut self, base: &LowerLayers, at: ItemRef) {
        if self.table.item(at).hooks.deferred_since.is_some() && self.demand(base, at) != ItemDemand::Here {
            let item = self.table.item_mut(at);
            item.hooks.deferred_since = None;
            item.hooks.not_before = None;
            item.hooks.error = None;
            // The unfinished hook may have changed something. For an active item, `is_contested`
            // makes the `observe` hook check it as soon as this server is its sole holder again.
            item.monitor.is_contested |= std::mem::take(&mut item.drift.must_rerun_alive);
        }
    }

    /// Runs the failed hooks of an item again at once, because an operator has fixed the cause.
    pub(crate) fn retry(&mut self, base: &mut LowerLayers, name: &str) -> Result<String, String> {
        let found = base.cx.items_called(name)?;
        // The repairs of an item that works again would count against its next failure.
        for at in &found {
            if let Some(item) = self.table.item_mut_if_allocated(*at) {
                item.drift.count = 0;
            }
        }

        let waiting: Vec<_> = found.iter().copied().filter(|at| self.awaits_retry(base, *at)).collect();
        if waiting.is_empty() {
            return Err(self.nothing_to_retry_error(base, name, &found));
        }

        for at in waiting {
            self.table.bans.lift(&mut base.cx, at);
            let item = self.table.item_mut(at);
            item.hooks.failures = 0;
            item.hooks.give_up_count = 0;
            item.hooks.not_before = None;
            item.announcement.not_before = None;
            self.table.schedule(at);
        }
        Ok(format!("retrying {name} on {} now", base.cx.config.my().id))
    }

    fn awaits_retry(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let item = self.table.item(at);
        let is_waiting = item.hooks.not_before.is_some() || item.announcement.not_before.is_some();
        (item.hooks.running.is_none() && is_waiting) || self.table.bans.error(base.cx.item_id(at)).is_some()
    }

    /// Returns the error for an item that waits for no retry here, with the servers where it does.
    pub(crate) fn nothing_to_retry_error(&self, base: &LowerLayers, name: &str, found: &[ItemRef]) -> String {
        let me = &base.cx.config.my().id;
        let elsewhere: Vec<_> = base
            .cx
            .others()
            .filter(|server| {
                found.iter().any(|at| base.published_state(*server, *at) == Some(ItemState::Failing))
            })
            .collect();

        if elsewhere.is_empty() {
            format!("no hook of {name} has failed on {me}, so there is nothing to retry")
        } else {
            let list = base.cx.ids(&elsewhere).join(" and ");
            format!("no hook of {name} has failed on {me}: run this command on {list}")
        }
    }
}

impl ItemTable {
    /// Returns what failed on an item here, for the operator.
    pub(crate) fn failure(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<FailureStatus> {
        let item = self.item(at);
        let id = base.cx.item_id(at);
        if item.state == ItemState::Failing && self.bans.applies(id) {
            let error = self.bans.error(id)?.to_owned();
            return Some(FailureStatus { error, failures: item.hooks.give_up_count.max(1), retry_ms: None });
        }

        let retry = [item.hooks.not_before, item.announcement.not_before].into_iter().flatten().max();
        Some(FailureStatus {
            error: item.hooks.error.clone()?,
            failures: item.hooks.failures.max(item.announcement.failures),
            // A deferred hook whose pause is over is due now: `deferred_since` is in the past,
            // which gives 0.
            retry_ms: retry.or(item.hooks.deferred_since).map(|at| millis(at.since(now))),
        })
    }
}
