//! The timers of a node: deadlines by key. Each key has at most one deadline, and the earliest is
//! always known.
//!
//! `by_key` has the valid deadlines, and a heap orders them. A heap cannot remove an element from
//! its middle, so a deadline that was moved or cancelled stays there until it reaches the front, or
//! the heap is rebuilt.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use crate::base::time::Time;
use crate::config::index_map::rekey;

/// A set of deadlines.
#[derive(Debug)]
pub struct Timers<K> {
    /// All deadlines, and some that have been moved or cancelled. The first one is always valid.
    by_time: BinaryHeap<Reverse<(Time, K)>>,
    by_key: BTreeMap<K, Time>,
    /// No deadline is earlier than this.
    now: Time,
}

impl<K: Ord> Default for Timers<K> {
    fn default() -> Self {
        Self { by_time: BinaryHeap::new(), by_key: BTreeMap::new(), now: Time::ZERO }
    }
}

impl<K: Ord + Copy> Timers<K> {
    /// Sets the current time, which is the lower bound for new deadlines.
    pub const fn begin(&mut self, now: Time) {
        self.now = now;
    }

    /// Sets or moves the deadline of `key`. A time in the past is clamped to now: otherwise the
    /// node would look late, and mistake that for a stall of its own.
    pub fn set(&mut self, key: K, at: Time) {
        let at = at.max(self.now);
        let old = self.by_key.insert(key, at);
        if old == Some(at) {
            return;
        }

        self.by_time.push(Reverse((at, key)));
        if old.is_some() {
            self.prune_stale();
        }
    }

    /// Sets the deadline of `key` unless it has an earlier one.
    pub fn set_earlier(&mut self, key: K, at: Time) {
        if self.by_key.get(&key).is_none_or(|old| *old > at) {
            self.set(key, at);
        }
    }

    /// Removes the deadline of `key`.
    pub fn cancel(&mut self, key: K) {
        if self.by_key.remove(&key).is_some() {
            self.prune_stale();
        }
    }

    /// Sets a timer, or cancels it if there is no time.
    pub(crate) fn set_or_cancel(&mut self, key: K, at: Option<Time>) {
        match at {
            Some(at) => self.set(key, at),
            None => self.cancel(key),
        }
    }

    /// Returns the earliest deadline.
    #[must_use]
    pub fn next(&self) -> Option<Time> {
        self.by_time.peek().map(|Reverse((at, _))| *at)
    }

    /// Removes the earliest deadline if it is due, and returns it with its key.
    pub fn pop_due(&mut self, now: Time) -> Option<(K, Time)> {
        let Reverse((at, key)) = *self.by_time.peek()?;
        if at > now {
            return None;
        }
        self.cancel(key);
        Some((key, at))
    }

    /// Replaces all keys. Those without a new key are removed.
    pub fn rename(&mut self, name: impl Fn(K) -> Option<K>) {
        rekey(&mut self.by_key, name);
        self.rebuild_heap();
    }

    /// Returns whether `key` has a deadline.
    #[must_use]
    pub fn has(&self, key: &K) -> bool {
        self.by_key.contains_key(key)
    }

    /// Drops outdated deadlines: at the front at once, others when there are too many.
    fn prune_stale(&mut self) {
        let by_key = &self.by_key;
        while self.by_time.peek().is_some_and(|Reverse((at, key))| by_key.get(key) != Some(at)) {
            self.by_time.pop();
        }

        if self.by_time.len() > 64 + 4 * self.by_key.len() {
            self.rebuild_heap();
        }
    }

    fn rebuild_heap(&mut self) {
        self.by_time = self.by_key.iter().map(|(key, at)| Reverse((*at, *key))).collect();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_past_deadline_is_clamped_to_now() {
        let mut timers = Timers::default();
        let now = Time::from_millis(50);
        timers.begin(now);
        timers.set('a', Time::ZERO);
        assert_eq!(timers.next(), Some(now));
        assert_eq!(timers.pop_due(now), Some(('a', now)));
    }

    /// Compares the timers with a simple model.
    #[test]
    fn always_the_earliest() {
        let (mut timers, mut model) = (Timers::default(), BTreeSet::<(Time, u8)>::new());
        let mut random = 1u64;
        for step in 0..20_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let (key, at) = ((random >> 33) as u8 % 9, Time::from_millis(random >> 50));
            match (random >> 45) % 8 {
                0..4 => {
                    timers.set(key, at);
                    model.retain(|(_, other)| *other != key);
                    model.insert((at, key));
                }
                4 => {
                    timers.set_earlier(key, at);
                    if !model.iter().any(|(old, other)| *other == key && *old <= at) {
                        model.retain(|(_, other)| *other != key);
                        model.insert((at, key));
                    }
                }
                5 => {
                    timers.cancel(key);
                    model.retain(|(_, other)| *other != key);
                }
                _ => {
                    let due = model.first().copied().filter(|(due, _)| *due <= at);
                    assert_eq!(timers.pop_due(at), due.map(|(at, key)| (key, at)), "step {step}");
                    if due.is_some() {
                        model.pop_first();
                    }
                }
            }
            assert_eq!(timers.next(), model.first().map(|(at, _)| *at), "step {step}");
            assert!(timers.by_time.len() <= 65 + 4 * timers.by_key.len());
        }
    }
}
