//! The changes that each system's `post` hook still has to report.

use std::collections::BTreeSet;

use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::sorted_map::SortedMap;
use crate::config::index_map::IndexMap;
use crate::io::Change;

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

    /// Keeps the number of a system's items that are coming or going, when one changes its state.
    pub(crate) fn count_moving(&mut self, system: usize, from: ItemState, to: ItemState) {
        let count = &mut self.systems[system].moving_count;
        *count = *count + usize::from(is_in_transition(to)) - usize::from(is_in_transition(from));
    }

    /// Records a change of an item's state, if the item has come or gone by it.
    pub(crate) fn record_change(&mut self, at: ItemRef, from: ItemState, to: ItemState, reason: Reason) {
        let state = &mut self.systems[at.system];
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

    /// Returns whether a system has changes to report, no moving item, and no running `post` hook.
    pub(crate) fn is_due(&self, system: usize) -> bool {
        let state = &self.systems[system];
        !state.changed.is_empty() && state.moving_count == 0 && state.running.is_none()
    }

    /// Records the start of a system's `post` hook, and returns the changes that it reports.
    pub(crate) fn start(&mut self, system: usize, hook: u64) -> Vec<Change> {
        let state = &mut self.systems[system];
        state.running = Some(hook);

        let changed = std::mem::take(&mut state.changed).into_iter();
        changed.map(|(item, ItemChange { is_here, reason })| Change { item, here: is_here, reason }).collect()
    }

    /// Records the end of a hook, and returns its system; none if it is no `post` hook.
    pub(crate) fn finish(&mut self, hook: u64) -> Option<usize> {
        let system = self.systems.iter().position(|state| state.running == Some(hook))?;
        self.systems[system].running = None;
        Some(system)
    }
}

const fn is_in_transition(state: ItemState) -> bool {
    matches!(state, ItemState::Acquiring | ItemState::Releasing)
}
