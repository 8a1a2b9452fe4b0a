//! `flip run`: runs a command only on the server that holds its item.
//!
//! ```text
//!  loop ──► CommandRegistry ──► CommandHandle ──► API stream ──► flip run
//!            ▲    whether each command may run                    └─ kill timer, init, command
//!  down ─────┘    waits until they have stopped
//! ```
//!
//! Any item can have commands. Items of the handler `run_up` have nothing else. A command is killed
//! when the lease of its item expires, even if neither the daemon nor `flip run` gets to act: see
//! [`supervisor`].

pub(crate) mod commands;
#[expect(unsafe_code, reason = "bpf(2) has no safe wrapper")]
pub mod egress_fence;
pub mod first;
#[expect(unsafe_code, reason = "processes, namespaces and timers have no safe wrappers")]
pub mod supervisor;

use std::collections::BTreeSet;
use std::future::ready;
use std::sync::{Arc, Mutex};

pub use commands::{CommandHandle, CommandRegistration, PrerequisiteProgress};

pub use crate::aliases::run::*;
use crate::system::{Context, HookFuture, ObserveFuture, System};
use flip_runtime::os::lock;

/// A system whose items only determine where commands run. The loop stops the commands of every
/// item before its `down` hook, so nothing is left to do here.
#[derive(Debug, Default)]
pub(crate) struct RunSystem {
    here: Arc<Mutex<BTreeSet<usize>>>,
}

impl RunSystem {
    fn set(&self, item: usize, present: bool) -> HookFuture {
        let here = Arc::clone(&self.here);
        Box::pin(async move {
            let mut here = lock(&here);
            if present {
                here.insert(item);
            } else {
                here.remove(&item);
            }
            Ok(())
        })
    }
}

impl System for RunSystem {
    fn alive(&self, item: usize, _: &Context) -> HookFuture {
        self.set(item, true)
    }

    fn down(&self, item: usize, _: &Context) -> HookFuture {
        self.set(item, false)
    }

    fn observe(&self) -> ObserveFuture {
        let here = lock(&self.here);
        Box::pin(ready(Ok(here.iter().copied().collect())))
    }
}
