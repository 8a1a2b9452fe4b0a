//! The hooks that this node has started, and whose results it awaits.

use crate::base::id::ItemRef;
use crate::base::sorted_map::SortedMap;
use crate::config::index_map::IndexMap;
use crate::io::HookAction;

/// The running hooks of items, by id. Ids begin at 1, and `post` hooks use them too.
#[derive(Debug, Default)]
pub(crate) struct RunningHooks {
    by_id: SortedMap<u64, (ItemRef, HookAction)>,
    last_id: u64,
}

impl RunningHooks {
    /// Remaps positions after a config change.
    pub(crate) fn reindex(&mut self, to: &IndexMap) {
        debug_assert!(
            self.items().all(|at| to.item(at).is_some()),
            "an item with a running hook must stay in the config"
        );
        let running = std::mem::take(&mut self.by_id).into_iter();
        self.by_id = running.filter_map(|(id, (at, action))| Some((id, (to.item(at)?, action)))).collect();
    }

    pub(crate) const fn next_id(&self) -> u64 {
        self.last_id + 1
    }

    pub(crate) const fn allocate_id(&mut self) -> u64 {
        self.last_id = self.next_id();
        self.last_id
    }

    /// Records the start of a hook, and returns its id.
    pub(crate) fn start(&mut self, at: ItemRef, action: HookAction) -> u64 {
        let id = self.allocate_id();
        self.by_id.insert(id, (at, action));
        id
    }

    /// Records the end of a hook. Returns none if it is no hook of an item.
    pub(crate) fn finish(&mut self, id: u64) -> Option<(ItemRef, HookAction)> {
        self.by_id.remove(&id)
    }

    pub(crate) fn get(&self, id: u64) -> Option<(ItemRef, HookAction)> {
        self.by_id.get(&id).copied()
    }

    pub(crate) fn items(&self) -> impl Iterator<Item = ItemRef> {
        self.by_id.values().map(|(at, _)| *at)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }
}
