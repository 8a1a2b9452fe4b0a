//! `flip run ITEM -- COMMAND`: runs a command only on the server that holds an item, such as an
//! address or a job.
//!
//! The daemon and `flip run` are separate processes, which work together like this:
//!
//! 1. `flip run` connects to the daemon's API. The daemon adds the connection to its registry of
//!    commands (the module `commands`).
//! 2. The daemon's event loop sends each connection whether the command may run, and until when.
//!    That deadline is the end of the item's lease.
//! 3. `flip run` starts and stops the command accordingly ([`supervisor`]). It also sets a kernel
//!    timer, so the command is killed when the lease expires even if neither the daemon nor
//!    `flip run` gets to act.
//! 4. When the item leaves this server, the daemon waits until the item's commands have stopped,
//!    and only then runs the `down` hook.
//!
//! The module `commands` runs in the daemon. The other modules run in `flip run`: `supervisor`,
//! and `egress_fence`, which blocks the command's traffic after the lease.
//!
//! Any item can have commands. An item of the handler `run_up` exists only for its commands: it has
//! no address or other resource to bring up. `RunSystem` in this file serves such items.

pub(crate) mod commands;
#[expect(unsafe_code, reason = "bpf(2) has no safe wrapper")]
pub mod egress_fence;
#[expect(unsafe_code, reason = "processes, namespaces and timers have no safe wrappers")]
pub mod supervisor;

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::{Arc, Mutex};

pub use commands::{CommandHandle, CommandRegistration};

use crate::system::{Context, HookFuture, ObserveFuture, System};
use flip_runtime::os::lock;

/// The system behind the handler `run_up`, whose items only determine where commands run. The event
/// loop stops the commands of every item before the `down` hook, so the hooks here only record
/// which items this server holds.
#[derive(Debug, Default)]
pub(crate) struct RunSystem {
    held_items: Arc<Mutex<BTreeSet<usize>>>,
}

impl RunSystem {
    /// Returns a hook that applies `change` to the set of items that this server holds.
    fn hook(&self, change: impl FnOnce(&mut BTreeSet<usize>) -> bool + Send + 'static) -> HookFuture {
        let held_items = Arc::clone(&self.held_items);
        Box::pin(async move {
            change(&mut lock(&held_items));
            Ok(())
        })
    }
}

impl System for RunSystem {
    fn alive(&self, item: usize, _: &Context) -> HookFuture {
        self.hook(move |held| held.insert(item))
    }

    fn down(&self, item: usize, _: &Context) -> HookFuture {
        self.hook(move |held| held.remove(&item))
    }

    fn observe(&self) -> ObserveFuture {
        let held_items = lock(&self.held_items);
        Box::pin(ready(Ok(held_items.iter().copied().collect())))
    }
}
