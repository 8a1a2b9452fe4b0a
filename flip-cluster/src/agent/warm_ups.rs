//! The handlers that have started, and are not ready yet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flip_core::Time;
use flip_core::id::ItemId;

use crate::error::HandlerError;

pub(super) struct WarmUp {
    limit: Duration,
    deadline: Time,
    /// The node's `alive` hook. None while the node pauses after a failure.
    hook: Option<u64>,
}

impl WarmUp {
    pub(super) fn new(limit: Duration, now: Time) -> Self {
        Self { limit, deadline: now + limit, hook: None }
    }
}

#[derive(Default)]
pub(super) struct WarmUps {
    by_item: BTreeMap<ItemId, WarmUp>,
    /// The deadlines of the warm-ups that have not expired.
    deadlines: BTreeSet<(Time, ItemId)>,
    by_hook: BTreeMap<u64, ItemId>,
}

impl WarmUps {
    pub(super) fn insert(&mut self, item: ItemId, warm_up: WarmUp) {
        self.deadlines.insert((warm_up.deadline, item));
        self.by_item.insert(item, warm_up);
    }

    pub(super) fn len(&self) -> usize {
        self.by_item.len()
    }

    pub(super) fn items(&self) -> Vec<ItemId> {
        self.by_item.keys().copied().collect()
    }

    /// Makes an `alive` hook wait for the item's handler. Returns its result instead if that is
    /// known.
    pub(super) fn attach_hook(&mut self, item: ItemId, hook: u64) -> Option<Result<(), String>> {
        let Some(warm_up) = self.by_item.get_mut(&item) else { return Some(Ok(())) };

        // The limit covers all attempts under one lease.
        let has_expired = !self.deadlines.contains(&(warm_up.deadline, item));
        if has_expired {
            return Some(Err(format!("the handler {}", HandlerError::WarmUpExceeded(warm_up.limit))));
        }

        warm_up.hook = Some(hook);
        self.by_hook.insert(hook, item);
        None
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
        let warm_up = self.by_item.remove(&item)?;
        self.deadlines.remove(&(warm_up.deadline, item));
        hook
    }

    /// Ends the warm-up for which this hook waits. Returns false if there is none.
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
