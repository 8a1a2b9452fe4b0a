//! The queue of future events, ordered by time, and then by the order in which they were planned.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::base::time::Time;

/// The queue of the world. Only keys move in the heap; the values stay in their slots.
#[derive(Debug)]
pub(super) struct WorldQueue<T> {
    /// Time, order of planning, and slot.
    heap: BinaryHeap<Reverse<(Time, u64, u32)>>,
    slots: Vec<Option<T>>,
    free: Vec<u32>,
    sequence: u64,
}

impl<T> Default for WorldQueue<T> {
    fn default() -> Self {
        Self { heap: BinaryHeap::with_capacity(256), slots: Vec::new(), free: Vec::new(), sequence: 0 }
    }
}

impl<T> WorldQueue<T> {
    pub(super) fn push(&mut self, at: Time, what: T) {
        self.sequence += 1;
        self.insert(at, self.sequence, what);
    }

    /// Plans an event for after those of the same time that [`Self::push`] plans, even later.
    pub(super) fn push_last(&mut self, at: Time, what: T) {
        self.sequence += 1;
        self.insert(at, self.sequence | 1 << 63, what);
    }

    fn insert(&mut self, at: Time, order: u64, what: T) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            u32::try_from(self.slots.len() - 1).expect("fewer than four billion happenings wait")
        });
        self.slots[slot as usize] = Some(what);
        self.heap.push(Reverse((at, order, slot)));
    }

    /// Removes the next event, if it is due at `until` or before.
    pub(super) fn pop(&mut self, until: Time) -> Option<(Time, T)> {
        if self.heap.peek()?.0.0 > until {
            return None;
        }
        let Reverse((at, _, slot)) = self.heap.pop()?;
        self.free.push(slot);
        self.slots[slot as usize].take().map(|what| (at, what))
    }

    pub(super) fn len(&self) -> usize {
        self.heap.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn by_time_then_by_order() {
        let mut queue = WorldQueue::default();
        for (at, what) in [(3, 'a'), (1, 'b'), (3, 'c'), (2, 'd'), (1, 'e')] {
            queue.push(Time::from_millis(at), what);
        }
        let mut order = String::new();
        while let Some((_, what)) = queue.pop(Time::from_millis(2)) {
            order.push(what);
        }
        assert_eq!((order.as_str(), queue.len()), ("bed", 2));
        order.clear();
        while let Some((_, what)) = queue.pop(Time::from_millis(9)) {
            order.push(what);
        }
        assert_eq!(order, "ac");
    }
}
