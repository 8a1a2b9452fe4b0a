//! The in-memory system: it remembers which items are up and touches nothing.
//!
//! It serves `flip demo` without root, and tests that inspect the calls.

use std::collections::{BTreeSet, VecDeque};
use std::future::ready;
use std::sync::{Arc, Mutex};

use flip_core::HookAction;
use flip_core::id::ItemRef;
use flip_runtime::os::lock;

use crate::system::{
    Bus, Context, Drift, Handler, HookFuture, ObserveFuture, OpenError, OpenedSystems, System,
    SystemAssignment,
};

/// How many calls are remembered; older ones are forgotten.
pub const MAX_RECORDED_CALLS: usize = 4096;

/// The handler of `memory_up` and `memory_down`. Clones share their memory.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    state: Arc<Mutex<MemoryState>>,
}

#[derive(Debug, Default)]
struct MemoryState {
    up: BTreeSet<ItemRef>,
    calls: VecDeque<(ItemRef, HookAction)>,
}

impl Memory {
    /// Returns the items that are up.
    #[must_use]
    pub fn up(&self) -> BTreeSet<ItemRef> {
        lock(&self.state).up.clone()
    }

    /// Returns the last [`MAX_RECORDED_CALLS`] hooks in the order in which they ran.
    #[must_use]
    pub fn calls(&self) -> Vec<(ItemRef, HookAction)> {
        lock(&self.state).calls.iter().copied().collect()
    }
}

impl Handler for Memory {
    fn alive(&self) -> &str {
        "memory_up"
    }

    fn down(&self) -> &str {
        "memory_down"
    }

    fn open(
        &self,
        systems: &[SystemAssignment<'_>],
        _: &Arc<Drift>,
        _: &Arc<Bus>,
    ) -> Result<OpenedSystems, OpenError> {
        let mut opened: Vec<Arc<dyn System>> = Vec::new();
        for assigned in systems {
            opened.push(Arc::new(MemorySystem { memory: self.clone(), system: assigned.position }));
        }
        Ok(OpenedSystems { systems: opened, leftovers: Vec::new() })
    }
}

struct MemorySystem {
    memory: Memory,
    system: usize,
}

impl MemorySystem {
    fn record(&self, item: usize, action: HookAction) -> HookFuture {
        let item = ItemRef { system: self.system, item };
        let memory = self.memory.clone();
        Box::pin(async move {
            let mut state = lock(&memory.state);
            match action {
                HookAction::Alive => {
                    state.up.insert(item);
                }
                HookAction::Down => {
                    state.up.remove(&item);
                }
                HookAction::Announce => {}
            }

            if state.calls.len() == MAX_RECORDED_CALLS {
                state.calls.pop_front();
            }
            state.calls.push_back((item, action));
            Ok(())
        })
    }
}

impl System for MemorySystem {
    fn alive(&self, item: usize, _: &Context) -> HookFuture {
        self.record(item, HookAction::Alive)
    }

    fn down(&self, item: usize, _: &Context) -> HookFuture {
        self.record(item, HookAction::Down)
    }

    fn announce(&self, item: usize, _: &Context) -> HookFuture {
        self.record(item, HookAction::Announce)
    }

    fn observe(&self) -> ObserveFuture {
        let own = self.memory.up().into_iter().filter(|at| at.system == self.system);
        Box::pin(ready(Ok(own.map(|at| at.item).collect())))
    }
}
