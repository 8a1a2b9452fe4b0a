//! `post` hooks, for work that is needed once after a batch of moves (Wackamole's `post up` and
//! `post down`).
//!
//! Each change of an item's state is recorded here. When no item of a system is coming or going any
//! more, the system's `post` hook runs once, and gets all the changes. A failure is reported and
//! not retried: the hook is called again after the next moves.

use std::collections::BTreeSet;

use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::sorted_map::SortedMap;
use crate::config::index_map::IndexMap;
use crate::interface::Effect;
use crate::io::{Change, PostCall};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::local_item::LocalItem;

/// The changes that `post` hooks have to report, by system.
#[derive(Debug, Default)]
pub(crate) struct PendingPostHooks {
    systems: Vec<SystemPostState>,
}

#[derive(Clone, Debug, Default)]
struct SystemPostState {
    /// Number of items that are coming or going.
    moving_count: usize,
    /// Items that are here.
    here: BTreeSet<usize>,
    /// Items that have changed since the last call.
    changed: SortedMap<usize, ItemChange>,
    /// The id of the `post` hook that runs, if any.
    running: Option<u64>,
}

/// An item has come here or has gone.
#[derive(Clone, Copy, Debug)]
struct ItemChange {
    is_here: bool,
    reason: Reason,
}

impl PendingPostHooks {
    pub(crate) fn new(systems: usize) -> Self {
        Self { systems: vec![SystemPostState::default(); systems] }
    }

    /// Remaps positions after a config change. If a system is gone, the result of its hook is
    /// ignored.
    pub(crate) fn reindex(&mut self, to: &IndexMap, systems: usize) {
        let Self { systems: before } = std::mem::replace(self, Self::new(systems));
        for (system, state) in before.into_iter().enumerate() {
            let Some(after) = to.system(system) else { continue };
            let new_position = |item| to.item(ItemRef { system, item }).map(|at| at.item);
            let changed = state.changed.into_iter();
            self.systems[after] = SystemPostState {
                moving_count: state.moving_count,
                here: state.here.into_iter().filter_map(new_position).collect(),
                changed: changed.filter_map(|(item, change)| Some((new_position(item)?, change))).collect(),
                running: state.running,
            };
        }
    }

    /// Returns whether a change of an item still has to be reported.
    pub(crate) fn has_pending_change(&self, at: ItemRef) -> bool {
        self.systems[at.system].changed.contains_key(&at.item)
    }

    /// Returns whether no `post` hook runs. Changes that still have to be reported then wait for
    /// items that are coming or going.
    pub(crate) fn is_idle(&self) -> bool {
        self.systems.iter().all(|state| state.running.is_none())
    }
}

impl Items {
    /// Records for the `post` hook that an item has just changed from the state `from` to its
    /// current one.
    pub(crate) fn note_change_for_post(&mut self, base: &LowerLayers, at: ItemRef, from: ItemState) {
        let &LocalItem { state: to, reason, .. } = self.table.item(at);
        let state = &mut self.table.post_hooks.systems[at.system];
        state.moving_count =
            state.moving_count + usize::from(is_in_transition(to)) - usize::from(is_in_transition(from));
        if base.cx.config.systems[at.system].hooks.post.is_none() {
            return;
        }

        let is_here = to == ItemState::Active;
        // `Failing` means that this server has given the item up. `Unclean` means that its release
        // has not finished in time, so the item may still be here.
        let is_change = match to {
            ItemState::Active => state.here.insert(at.item),
            ItemState::Standby | ItemState::Failing => state.here.remove(&at.item),
            ItemState::Acquiring | ItemState::Releasing | ItemState::Unclean => false,
        };
        // An item goes straight from `Standby` to `Active` only if it was found on the host at the
        // start, which is not a move.
        if !is_change || from == ItemState::Standby {
            return;
        }

        // An item that came and went again has not changed.
        if state.changed.get(&at.item).is_some_and(|earlier| earlier.is_here != is_here) {
            state.changed.remove(&at.item);
        } else {
            state.changed.insert(at.item, ItemChange { is_here, reason });
        }
    }

    /// Calls the `post` hooks of systems in which no item is coming or going.
    pub(crate) fn call_post_hooks(&mut self, base: &mut LowerLayers) {
        for system in 0..self.table.post_hooks.systems.len() {
            let has_pending_hooks = self.table.queue.is_busy(system);
            let state = &mut self.table.post_hooks.systems[system];
            if state.changed.is_empty()
                || state.moving_count > 0
                || state.running.is_some()
                || has_pending_hooks
            {
                continue;
            }

            let changed = std::mem::take(&mut state.changed);
            let changes = changed
                .into_iter()
                .map(|(item, ItemChange { is_here, reason })| Change { item, here: is_here, reason })
                .collect();

            let id = self.table.hooks.allocate_id();
            self.table.post_hooks.systems[system].running = Some(id);

            let system_timeout = base.cx.config.systems[system].hooks.timeout;
            let timeout = system_timeout.unwrap_or(base.cx.config.timing.hook_timeout);
            base.cx.emit(Effect::Post(PostCall { id, system, changes, timeout }));
        }
    }

    /// Handles the result of a `post` hook.
    pub(crate) fn on_post_done(&mut self, base: &mut LowerLayers, hook: u64, result: Result<(), String>) {
        let states = &mut self.table.post_hooks.systems;
        let Some(system) = states.iter().position(|state| state.running == Some(hook)) else { return };
        states[system].running = None;
        if let Err(error) = result {
            base.cx.event(Event::PostFailed { system, error });
        }
    }
}

const fn is_in_transition(state: ItemState) -> bool {
    matches!(state, ItemState::Acquiring | ItemState::Releasing)
}
