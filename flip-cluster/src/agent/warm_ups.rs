//! Keeps the *warm-ups*: the handlers (the program's tasks, one for each item) that have started,
//! and have not called `Lease::ready` yet.
//!
//! The node brings an item up by calling the hook `alive`, and waits for its result. That hook
//! stays open, *attached* to the warm-up, until the handler is ready. If the handler fails
//! meanwhile, the hook is detached and fails, and the node later attaches a new one. The warm-up
//! and its deadline go on through all such attempts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flip_core::Time;
use flip_core::id::ItemId;

use super::hooks::HookProgress;
use crate::error::HandlerError;

struct WarmUp {
    limit: Duration,
    /// None while its first load waits for its turn.
    deadline: Option<Time>,
    /// The node's `alive` hook. None while the node pauses after a failure.
    hook: Option<u64>,
}

#[derive(Default)]
pub(super) struct WarmUps {
    by_item: BTreeMap<ItemId, WarmUp>,
    /// The deadlines that have not passed. An expired warm-up leaves this set, but stays in
    /// `by_item` until its handler is ready or revoked.
    deadlines: BTreeSet<(Time, ItemId)>,
    /// The items by the ids of their attached hooks.
    by_hook: BTreeMap<u64, ItemId>,
}

impl WarmUps {
    pub(super) fn insert(&mut self, item: ItemId, limit: Duration) {
        self.by_item.insert(item, WarmUp { limit, deadline: None, hook: None });
    }

    /// Lets the limit count from now, unless it counts already.
    pub(super) fn start_clock(&mut self, item: ItemId, now: Time) {
        if let Some(warm_up) = self.by_item.get_mut(&item).filter(|warm_up| warm_up.deadline.is_none()) {
            warm_up.deadline = Some(now + warm_up.limit);
            self.deadlines.insert((now + warm_up.limit, item));
        }
    }

    pub(super) fn len(&self) -> usize {
        self.by_item.len()
    }

    pub(super) fn items(&self) -> Vec<ItemId> {
        self.by_item.keys().copied().collect()
    }

    /// Makes an `alive` hook wait for the item's handler. The hook succeeds at once if there is no
    /// warm-up, and fails at once if the warm-up has expired.
    pub(super) fn attach_hook(&mut self, item: ItemId, hook: u64) -> HookProgress {
        let Some(warm_up) = self.by_item.get_mut(&item) else { return HookProgress::Done(Ok(())) };

        // The limit covers all attempts under one lease.
        let has_expired = warm_up.deadline.is_some_and(|at| !self.deadlines.contains(&(at, item)));
        if has_expired {
            return HookProgress::Done(Err(format!(
                "the handler {}",
                HandlerError::WarmUpExceeded(warm_up.limit)
            )));
        }

        warm_up.hook = Some(hook);
        self.by_hook.insert(hook, item);
        HookProgress::Pending
    }

    /// Returns the hook that waits for an item, which the caller ends. The warm-up goes on.
    pub(super) fn detach_hook(&mut self, item: ItemId) -> Option<u64> {
        let hook = self.by_item.get_mut(&item)?.hook.take()?;
        self.by_hook.remove(&hook);
        Some(hook)
    }

    /// Ends the warm-up of an item. Returns the hook that waits for it.
    pub(super) fn finish(&mut self, item: ItemId) -> Option<u64> {
        let hook = self.detach_hook(item);
        if let Some(deadline) = self.by_item.remove(&item)?.deadline {
            self.deadlines.remove(&(deadline, item));
        }
        hook
    }

    /// Ends the warm-up for which this hook waits. Returns false if the hook waits for none.
    pub(super) fn cancel(&mut self, hook: u64) -> bool {
        let Some(&item) = self.by_hook.get(&hook) else { return false };
        self.finish(item).is_some()
    }

    /// Returns the items whose time has run out since the last call, each with its limit.
    pub(super) fn take_expired(&mut self, now: Time) -> Vec<(ItemId, Duration)> {
        let mut expired = Vec::new();
        while let Some(&(deadline, item)) = self.deadlines.first()
            && deadline <= now
        {
            self.deadlines.pop_first();
            expired.push((item, self.by_item[&item].limit));
        }
        expired
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }
}
