//! Retries of failed hooks, after a pause or at an operator's request.
//!
//! There are two kinds of pauses, and both are stored in `hooks.not_before`:
//!
//! - The *backoff* follows each failure of a hook, and doubles with each one.
//! - The *cool-down* begins when an item is given up (`exhausted`), for example after `fall`
//!   failures in a row. The item is `Failing` here meanwhile, so that another server takes it.
//!
//! A *handler* is the task that a program which embeds flip runs for an item.

use std::time::Duration;

use rand::RngExt;

use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::{Time, millis};
use crate::config::RUN_HANDLERS;
use crate::io::HookAction;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::next::ItemDemand;
use crate::report::status::FailureStatus;

/// The most times that the cool-down doubles for an item whose handler keeps failing here.
const MAX_COOL_DOWN_DOUBLINGS: u32 = 4;

impl super::ItemTable {
    /// Returns what failed on an item here, for the operator.
    pub(crate) fn failure(&self, at: ItemRef, now: Time) -> Option<FailureStatus> {
        let item = self.at(at);
        let retry = [item.hooks.not_before, item.announcement.not_before].into_iter().flatten().max();
        Some(FailureStatus {
            error: item.hooks.error.clone()?,
            failures: item.hooks.failures.max(item.announcement.failures),
            retry_ms: retry.or(item.hooks.deferred_since).map(|at| millis(at.since(now))),
        })
    }
}

impl Items {
    /// Returns the pause after this many failures in a row. It doubles with each one, up to a
    /// limit, and varies by a quarter, so that servers that failed together do not try again
    /// together.
    pub(crate) fn retry_backoff(&mut self, base: &mut LowerLayers, failures: u32) -> Duration {
        let pause = limits::INITIAL_HOOK_BACKOFF * 2u32.pow(failures.saturating_sub(1).min(12));
        pause.min(limits::MAX_HOOK_BACKOFF).mul_f64(base.cx.rng.random_range(0.75..1.25))
    }

    /// Makes an item `Failing` that was given up here, once its `down` hook has succeeded. The item
    /// goes elsewhere for a while.
    pub(crate) fn enter_failing(&mut self, base: &mut LowerLayers, at: ItemRef) {
        self.set_state(base, at, ItemState::Failing, Reason::HookFailed);
        let item = self.table.at_mut(at);
        item.hooks.give_up_count = item.hooks.give_up_count.saturating_add(1);

        // Only a handler's cool-down grows. The only way to test a handler is to give it the item,
        // so each attempt interrupts the service.
        let system = &base.cx.config.systems[at.system];
        let doublings = if system.is_embedded() { item.hooks.give_up_count - 1 } else { 0 };
        let pause = system.hooks.cool_down * 2u32.pow(doublings.min(MAX_COOL_DOWN_DOUBLINGS));
        self.delay_next_hook(base, at, pause);
    }

    /// Gives up an item at its handler's wish. That is no failure, so the cool-down is the shortest
    /// one.
    pub(crate) fn on_resigned(&mut self, at: ItemRef) {
        let item = self.table.at_mut(at);
        // A handler can also resign while its item is `Acquiring`: in the pause after a failure
        // during its warm-up.
        if !matches!(item.state, ItemState::Acquiring | ItemState::Active) {
            return;
        }

        item.hooks.error = Some("the handler has resigned".into());
        item.hooks.exhausted = true;
        item.hooks.give_up_count = 0;
        self.table.schedule(at);
    }

    /// Schedules the next call of an `alive` hook that has asked for one (`flip.later`). `since` is
    /// when it first did. Returns false if its `timeout` is over, so that it counts as failed.
    pub(crate) fn defer_alive(
        &mut self,
        base: &mut LowerLayers,
        at: ItemRef,
        delay: Duration,
        since: Option<Time>,
    ) -> bool {
        let timeout = self.hook_timeout(base, at, HookAction::Alive);
        let item = self.table.at_mut(at);
        let since = since.or(item.hooks.alive_started_at).unwrap_or(base.cx.now);
        if base.cx.now.since(since) >= timeout {
            return false;
        }

        item.hooks.deferred_since = Some(since);
        // The step of an active item calls `alive` again only if this flag is set.
        item.drift.adopted |= item.state == ItemState::Active;
        let pause = delay.min(timeout).mul_f64(base.cx.rng.random_range(1.0..1.25));
        self.delay_next_hook(base, at, pause);
        true
    }

    /// Cancels such a call if the item no longer belongs here.
    pub(crate) fn cancel_deferred_alive(&mut self, base: &LowerLayers, at: ItemRef) {
        if self.table.at(at).hooks.deferred_since.is_some() && self.demand(base, at) != ItemDemand::Here {
            let item = self.table.at_mut(at);
            item.hooks.deferred_since = None;
            item.hooks.not_before = None;
            item.hooks.error = None;
            item.monitor.is_contested |= std::mem::take(&mut item.drift.adopted);
        }
    }

    /// Counts a command of `flip run` that has failed right after its start. After `fall` such
    /// failures, a job is given up like an item whose hooks fail. An address stays, because its
    /// clients do not depend on the command.
    pub(crate) fn on_command_failed(&mut self, base: &LowerLayers, at: ItemRef, why: String, now: Time) {
        let system = &base.cx.config.systems[at.system];
        let item = self.table.at_mut(at);
        let recent =
            item.hooks.command_failures.take().filter(|(_, last)| now.since(*last) < limits::DRIFT_WINDOW);
        if recent.is_none() && now.since(item.since) >= limits::DRIFT_WINDOW {
            // It has worked here for a while.
            item.hooks.give_up_count = 0;
        }

        let failures = recent.map_or(0, |(failures, _)| failures) + 1;
        if failures < system.hooks.fall {
            item.hooks.command_failures = Some((failures, now));
        } else if system.alive == RUN_HANDLERS.0 && item.state == ItemState::Active {
            item.hooks.error = Some(why);
            item.hooks.exhausted = true;
            self.table.schedule(at);
        }
    }

    /// Shortens the cool-down of a `Failing` item if placement finds no other server for it. The
    /// cool-down is meant to leave the item to another server. Without one, this server tries again
    /// soon, and each time a little later.
    pub(crate) fn shorten_cool_down(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let item = self.table.at(at);
        // After a conflict, the foreign host may still have the address.
        if item.state != ItemState::Failing || item.reason == Reason::Conflict {
            return;
        }

        let Some(not_before) = item.hooks.not_before else { return };
        let pause =
            limits::SOLE_CANDIDATE_BACKOFF * 2u32.pow(item.hooks.give_up_count.saturating_sub(1).min(12));
        let until = item.since + pause.min(base.cx.config.systems[at.system].hooks.cool_down);

        let may_take = self.may_be_taken(base, at);
        if until >= not_before || !may_take || !self.assigned_holders(base, at).is_empty() {
            return;
        }

        self.table.at_mut(at).hooks.not_before = Some(until);
        base.cx.timers.set_earlier(NodeTimer::Item(at), until);
    }

    /// Lets an item wait before its next hook.
    pub(crate) fn delay_next_hook(&mut self, base: &mut LowerLayers, at: ItemRef, pause: Duration) {
        self.table.at_mut(at).hooks.not_before = Some(base.cx.now + pause);
        base.cx.timers.set_earlier(NodeTimer::Item(at), base.cx.now + pause);
    }

    /// Ends the pauses of an item that are over, and schedules a step of it.
    pub(crate) fn on_item_timer(&mut self, at: ItemRef, now: Time) {
        let item = self.table.at_mut(at);
        for pause in [&mut item.hooks.not_before, &mut item.announcement.not_before] {
            pause.take_if(|end| *end <= now);
        }
        self.table.schedule(at);
    }

    /// Runs the failed hooks of an item again at once, because an operator has fixed the cause.
    pub(crate) fn retry(&mut self, base: &mut LowerLayers, name: &str) -> Result<String, String> {
        let found = base.cx.items_called(name)?;
        let waiting: Vec<_> = found.iter().copied().filter(|at| self.awaits_retry(*at)).collect();
        if waiting.is_empty() {
            return Err(self.nothing_to_retry_error(base, name, &found));
        }

        for at in waiting {
            let item = self.table.at_mut(at);
            item.hooks.failures = 0;
            item.hooks.not_before = None;
            item.announcement.not_before = None;
            self.table.schedule(at);
        }
        Ok(format!("retrying {name} on {} now", base.cx.config.my().id))
    }

    fn awaits_retry(&self, at: ItemRef) -> bool {
        let item = self.table.at(at);
        item.hooks.running.is_none()
            && (item.hooks.not_before.is_some() || item.announcement.not_before.is_some())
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
