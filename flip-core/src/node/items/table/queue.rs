//! The work queue: items that need a step, and those that wait until another hook of their system
//! has ended.
//!
//! The item loop (`steps`) takes items from it at the end of each input, which is called a *turn*
//! here. An item gets a step in one of three ways:
//!
//! - It was scheduled singly, because something about it has changed.
//! - A *sweep*, or round over the items, is under way. It leaves out those whose step would do
//!   nothing (`steps/sweeps.rs`). With many items, a sweep takes several turns, and the next sweep
//!   begins only after a pause.
//! - It has waited for a *slot*, and one is free now. A system runs only `parallel` hooks at once,
//!   and a limited number of announcements. Many waiting items may turn out to need no hook, so
//!   they are spread over several turns too.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::scale::{Scale, pause_for};
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::io::HookAction;

/// The items that a sweep is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Sweep {
    /// Those that may be waiting for something.
    Unsettled,
    /// Also those that are at rest here.
    All,
}

/// The items that need a step. If there are many, each turn takes only some of them.
#[derive(Debug, Default)]
pub(crate) struct StepQueue {
    /// Many items need a step, for a reason that is not the change of a single one.
    requested_sweep: Option<Sweep>,
    /// Single items that need a step.
    due: BTreeSet<ItemRef>,
    /// The rest of a sweep.
    sweep_remaining: VecDeque<ItemRef>,
    /// The next batch of a large sweep may run.
    is_next_batch_allowed: bool,
    /// Number of items that have had their step in this turn because a slot was free. Once it has
    /// reached the limit, only the next batch resets it.
    dequeued: usize,
    /// Since when each turn has left steps to the next.
    behind_since: Option<Time>,
    /// The time of the present turn.
    now: Time,
    /// The earliest time for the next sweep.
    next_sweep: Time,
    systems: Vec<SystemHookQueue>,
    scale: Scale,
}

/// The hooks of one system.
#[derive(Clone, Debug, Default)]
struct SystemHookQueue {
    /// Number of running hooks, without announcements.
    running: usize,
    /// The items that wait for a slot, in the order in which they get one.
    waiting: BTreeSet<(HookPriority, ItemRef)>,
    /// Number of running `announce` hooks.
    announcing: usize,
    /// The items that wait for a running announcement to end.
    waiting_to_announce: BTreeSet<ItemRef>,
}

/// The order of steps: items that may come up go first, so that a takeover loses no time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HookPriority {
    MayComeUp,
    MayGoDown,
}

impl HookPriority {
    pub(crate) const fn of(state: ItemState) -> Self {
        match state {
            ItemState::Standby | ItemState::Acquiring | ItemState::Failing => Self::MayComeUp,
            ItemState::Active | ItemState::Releasing | ItemState::Unclean => Self::MayGoDown,
        }
    }
}

impl StepQueue {
    pub(crate) fn new(systems: usize, scale: Scale) -> Self {
        Self {
            requested_sweep: Some(Sweep::All),
            systems: vec![SystemHookQueue::default(); systems],
            scale,
            ..Self::default()
        }
    }

    /// Remaps positions after a config change.
    pub(crate) fn reindex(&mut self, to: &IndexMap) {
        let Self {
            requested_sweep: _,
            due,
            sweep_remaining,
            is_next_batch_allowed: _,
            dequeued: _,
            behind_since: _,
            now: _,
            next_sweep,
            systems,
            scale: _,
        } = self;

        let mut before = std::mem::take(systems);
        for (origin, _) in to.origins() {
            systems.push(origin.map(|origin| std::mem::take(&mut before[origin])).unwrap_or_default());
        }
        *next_sweep = Time::ZERO;
        if to.keeps_items() {
            return;
        }

        to.set_of_items(due);
        *sweep_remaining = sweep_remaining.iter().filter_map(|at| to.item(*at)).collect();
        for SystemHookQueue { running: _, waiting, announcing: _, waiting_to_announce } in systems {
            *waiting = waiting.iter().filter_map(|(priority, at)| Some((*priority, to.item(*at)?))).collect();
            to.set_of_items(waiting_to_announce);
        }
    }

    pub(crate) fn schedule_sweep(&mut self, sweep: Sweep) {
        self.requested_sweep = self.requested_sweep.max(Some(sweep));
    }

    pub(crate) fn schedule(&mut self, at: ItemRef) {
        self.due.insert(at);
    }

    #[cfg(any(test, feature = "sweeps"))]
    pub(crate) fn has_full_sweep_ahead(&self) -> bool {
        self.requested_sweep == Some(Sweep::All)
    }

    #[cfg(any(test, feature = "sweeps"))]
    pub(crate) fn is_scheduled(&self, at: ItemRef) -> bool {
        self.due.contains(&at) || self.sweep_remaining.contains(&at)
    }

    #[cfg(any(test, feature = "sweeps"))]
    pub(crate) fn running_hooks(&self) -> usize {
        self.systems.iter().map(|queue| queue.running + queue.announcing).sum()
    }

    pub(crate) const fn begin_turn(&mut self, now: Time) {
        self.now = now;
        if self.may_dequeue() {
            self.dequeued = 0;
        }
    }

    fn is_sweep_due(&self) -> bool {
        self.requested_sweep.is_some() && self.now >= self.next_sweep
    }

    /// Returns when the sweep begins that waits for the end of a pause.
    pub(crate) fn postponed_sweep_start(&self) -> Option<Time> {
        (self.requested_sweep.is_some() && self.now < self.next_sweep).then_some(self.next_sweep)
    }

    /// Allows the next batch of a large sweep, and of the waiting items.
    pub(crate) const fn allow_next_batch(&mut self) {
        self.is_next_batch_allowed = true;
        self.dequeued = 0;
    }

    /// Returns the number of steps that are needed if there are this many items.
    pub(crate) fn pending_step_count(&self, items: usize) -> usize {
        self.due.len() + self.sweep_remaining.len() + if self.is_sweep_due() { items } else { 0 }
    }

    /// Returns whether steps are due in this turn. If there are too many for one turn, they run
    /// only when the timer `ContinueSteps` has allowed the next batch.
    pub(crate) fn is_due(&self, items: usize) -> bool {
        let steps = self.pending_step_count(items);
        let per_turn = self.scale.items_per_turn;
        let at_once = if items > per_turn { self.scale.steps_per_input() } else { per_turn };
        (self.is_sweep_due() || steps > 0) && (steps <= at_once || self.is_next_batch_allowed)
    }

    /// Returns whether the last turn has left steps to the next.
    pub(crate) const fn is_behind(&self) -> bool {
        self.behind_since.is_some()
    }

    /// Notes that this turn leaves steps to the next. Returns since when each turn has done so.
    pub(crate) fn fall_behind(&mut self, now: Time) -> Time {
        *self.behind_since.get_or_insert(now)
    }

    pub(crate) const fn catch_up(&mut self) {
        self.behind_since = None;
    }

    /// Returns whether the last sweep has ended.
    pub(crate) fn is_sweep_done(&self) -> bool {
        self.sweep_remaining.is_empty() && self.postponed_sweep_start().is_none()
    }

    /// Returns the sweep that is to begin now.
    pub(crate) fn due_sweep(&self) -> Option<Sweep> {
        self.requested_sweep.filter(|_| self.is_sweep_due() && self.sweep_remaining.is_empty())
    }

    /// Begins a sweep over these items, which are in ascending order. `overload_factor` lengthens
    /// the pause between sweeps in an overloaded cluster, and is otherwise 1.
    pub(crate) fn begin_sweep(&mut self, items: Vec<ItemRef>, overload_factor: u32) {
        self.requested_sweep = None;
        self.next_sweep = self.now + sweep_interval(items.len()) * overload_factor;

        // A sweep that fits into this turn covers those of its items that are scheduled or waiting.
        // In a longer sweep they stay queued, so that they need not wait for its end.
        if items.len() <= self.scale.items_per_turn {
            self.due.retain(|at| items.binary_search(at).is_err());
            for queue in &mut self.systems {
                queue.waiting.retain(|(_, at)| items.binary_search(at).is_err());
            }
        }
        self.sweep_remaining = items.into();
    }

    /// Returns the items that have their step in this turn.
    pub(crate) fn next_batch(&mut self) -> Vec<ItemRef> {
        self.is_next_batch_allowed = false;

        let mut next = Vec::new();
        while next.len() < self.scale.items_per_turn
            && let Some(at) = self.due.pop_first()
        {
            next.push(at);
        }
        let swept = self.sweep_remaining.len().min(self.scale.items_per_turn);
        next.extend(self.sweep_remaining.drain(..swept));
        next
    }

    pub(crate) fn wait_for_slot(&mut self, at: ItemRef, priority: HookPriority) {
        self.systems[at.system].waiting.insert((priority, at));
    }

    pub(crate) const fn may_dequeue(&self) -> bool {
        self.dequeued < self.scale.items_per_turn
    }

    /// Returns the next item that waits for a slot of its system, unless this turn has had enough.
    pub(crate) fn dequeue_for_hook(&mut self, system: usize) -> Option<ItemRef> {
        if !self.may_dequeue() {
            return None;
        }

        let (_, at) = self.systems[system].waiting.pop_first()?;
        self.dequeued += 1;
        Some(at)
    }

    /// Returns the next item that waits to be announced, unless this turn has had enough.
    pub(crate) fn dequeue_for_announcement(&mut self, system: usize) -> Option<ItemRef> {
        if !self.may_dequeue() {
            return None;
        }

        let at = self.systems[system].waiting_to_announce.pop_first()?;
        self.dequeued += 1;
        Some(at)
    }

    /// Returns the number of a system's running hooks, without announcements.
    pub(crate) fn running_in(&self, system: usize) -> usize {
        self.systems[system].running
    }

    pub(crate) fn has_waiting_hooks(&self, system: usize) -> bool {
        !self.systems[system].waiting.is_empty()
    }

    pub(crate) fn has_waiting_announcements(&self, system: usize) -> bool {
        !self.systems[system].waiting_to_announce.is_empty()
    }

    /// Returns whether hooks of a system run, or items wait for them.
    pub(crate) fn is_busy(&self, system: usize) -> bool {
        self.running_in(system) > 0 || self.has_waiting_hooks(system)
    }

    /// Returns whether an item in standby waits for a hook of its system to end.
    pub(crate) fn waits_to_start(&self, at: ItemRef) -> bool {
        self.systems[at.system].waiting.contains(&(HookPriority::of(ItemState::Standby), at))
    }

    /// Returns the number of running hooks of an item's system, if the item waits for one of them
    /// to end.
    pub(crate) fn blocking_hooks(&self, at: ItemRef) -> Option<usize> {
        let queue = &self.systems[at.system];
        queue.waiting.iter().any(|(_, waiting)| *waiting == at).then_some(queue.running)
    }

    /// Returns the number of items that wait for a hook to end.
    pub(crate) fn waiting_count(&self) -> usize {
        self.systems.iter().map(|queue| queue.waiting.len() + queue.waiting_to_announce.len()).sum()
    }

    pub(crate) fn hook_started(&mut self, system: usize, action: HookAction) {
        *self.running_count_mut(system, action) += 1;
    }

    pub(crate) fn hook_finished(&mut self, system: usize, action: HookAction) {
        let count = self.running_count_mut(system, action);
        debug_assert!(*count > 0, "a hook that finishes must have been counted as running");
        *count = count.saturating_sub(1);
    }

    fn running_count_mut(&mut self, system: usize, action: HookAction) -> &mut usize {
        let queue = &mut self.systems[system];
        if action == HookAction::Announce { &mut queue.announcing } else { &mut queue.running }
    }

    pub(crate) fn has_free_announcement_slot(&self, system: usize) -> bool {
        self.systems[system].announcing < self.scale.parallel_announcements()
    }

    /// Gives an item another step when an announcement of its system has ended.
    pub(crate) fn wait_for_announcement_slot(&mut self, at: ItemRef) {
        self.systems[at.system].waiting_to_announce.insert(at);
    }
}

/// Returns the shortest pause between two sweeps over so many items.
pub(crate) fn sweep_interval(items: usize) -> Duration {
    pause_for(items, limits::PER_ITEM_SWEEP_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::event::Event;
    use crate::config::SystemKind;
    use crate::testing;
    use crate::testing::cluster::{MS, TestCluster};

    /// Returns the next batch of a queue whose sweeps are over so many items.
    fn next_batch(queue: &mut StepQueue, items: usize) -> Vec<ItemRef> {
        if queue.due_sweep().is_some() {
            queue.begin_sweep((0..items).map(|item| ItemRef { system: 0, item }).collect(), 1);
        }
        queue.next_batch()
    }

    #[test]
    #[ignore = "sim"]
    fn none_of_many_items_is_passed_over() {
        let many = limits::MAX_ITEMS_PER_TURN + 1;
        let mut cluster = TestCluster::new("abc", |config| {
            config.systems[0].kind = SystemKind::Replicate;
            config.systems[0].items = testing::items(many);
        });
        cluster.run(MS(5_000));
        let here = |cluster: &TestCluster| {
            let states = cluster.nodes().flat_map(|node| node.parts.items.table.states());
            states.filter(|state| *state == ItemState::Active).count()
        };
        assert_eq!(here(&cluster), 3 * many);
        cluster.events.clear();
        cluster.freeze(0);
        cluster.run(MS(500));
        cluster.thaw(0);
        cluster.run(MS(5_000));
        assert_eq!(here(&cluster), 3 * many);
        let announced = cluster.events.iter().filter_map(|event| match event {
            (0, Event::Reannounced { item }) => Some(*item),
            _ => None,
        });
        assert_eq!(announced.collect::<BTreeSet<_>>().len(), many);
    }

    #[test]
    fn many_items_are_stepped_in_batches() {
        let many = 2 * limits::MAX_ITEMS_PER_TURN + 1;
        let all = || (0..many).map(|item| ItemRef { system: 0, item });
        let mut queue = StepQueue::new(1, Scale::default());
        assert!(!queue.is_due(many), "others have their turn first");
        queue.allow_next_batch();
        assert!(queue.is_due(many));
        let mut stepped = next_batch(&mut queue, many);
        assert!(stepped.len() == limits::MAX_ITEMS_PER_TURN && !queue.is_sweep_done() && !queue.is_due(many));
        // An item that changes meanwhile does not wait for the others. A new round over all items
        // begins after this one.
        queue.schedule(stepped[0]);
        queue.schedule_sweep(Sweep::All);
        queue.allow_next_batch();
        let next = next_batch(&mut queue, many);
        assert_eq!(next[0], stepped[0]);
        stepped.extend(&next[1..]);
        queue.allow_next_batch();
        stepped.extend(next_batch(&mut queue, many));
        assert!(stepped.into_iter().eq(all()) && !queue.is_due(many));
        assert_eq!(queue.postponed_sweep_start(), Some(Time::ZERO + sweep_interval(many)));
        queue.begin_turn(Time::ZERO + sweep_interval(many));
        let last = ItemRef { system: 0, item: many - 1 };
        queue.schedule(last);
        queue.allow_next_batch();
        let next = next_batch(&mut queue, many);
        assert!(next[0] == last && next.len() == 1 + limits::MAX_ITEMS_PER_TURN);
    }

    #[test]
    fn few_items_are_stepped_at_once() {
        let mut queue = StepQueue::new(1, Scale::default());
        assert!(queue.is_due(0), "even if there are none");
        assert_eq!(next_batch(&mut queue, 0), []);
        assert!(queue.is_sweep_done() && !queue.is_due(0));
    }
}
