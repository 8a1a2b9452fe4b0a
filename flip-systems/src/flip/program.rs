//! The interface by which a node calls the daemon, or another part of flip that runs it.
//!
//! | purpose | methods |
//! | --- | --- |
//! | storing state, in a federation | `store` |
//! | following events | `event`, `record`, `told` (the program's own events) |
//! | answering requests | `asked` (from another program), `picture` (for a status) |
//! | sharing the loop | `turn`, `due` (time of the next turn), `left` (shutdown) |

use std::pin::Pin;

use flip_core::config::Config;
use flip_core::event::Event;
use flip_core::internal::StateWrite;
use flip_core::record::Record;
use flip_core::status::Status;
use flip_core::{HookCall, Node, Time};
use flip_runtime::log::EventLogger;
use flip_runtime::state::StoreCallback;

use crate::system::HookFuture;

#[cfg(doc)]
use super::{Flip, Handle};

/// The services that the embedding program provides to a node. All of them are optional: `()` does
/// nothing.
///
/// The loop calls these methods between two inputs, and everything else waits meanwhile. They must
/// not block.
#[expect(unused_variables, reason = "the defaults do nothing, and the names document the parameters")]
pub trait Program: Send {
    /// Receives each event.
    fn event(&mut self, event: &Event, config: &Config, now: Time) {}

    /// Receives the same event as a record, in the form that [`Handle::history`] returns.
    fn record(&mut self, event: &Event, record: &Record, now: Time) {}

    /// Receives an event that the program itself reported ([`Handle::report`]), with its number.
    fn told(&mut self, record: &Record, now: Time) {}

    /// Stores the state of a node that has no state dir, and calls `done` when that would survive a
    /// power cut. By default, the state lasts as long as the process.
    fn store(&mut self, write: StateWrite, done: StoreCallback) {
        done(Ok(()));
    }

    /// Returns whether it has all that `daemon_only` lists.
    fn is_daemon(&self) -> bool {
        false
    }

    /// Receives a request from a holder of the cluster's key
    /// ([`ask_program`](crate::net::join::ask_program)). Answer it with [`Handle::answer`], within
    /// a minute. The default leaves it without an answer.
    fn asked(&mut self, request: ProgramRequest) {}

    /// Called when the positions of items may have changed.
    fn config_applied(&mut self) {}

    /// Returns the future that runs in the place of a system's hook.
    fn wrap_hook(&mut self, node: &Node, call: &HookCall, hook: HookFuture) -> HookFuture {
        hook
    }

    /// Called at the end of each turn of the event loop, just before it waits.
    fn turn(&mut self, node: &Node, now: Time) {}

    /// Returns the time at which the program wants a turn, even if the node has nothing to do;
    /// `None` if it does not need one.
    fn due(&self) -> Option<Time> {
        None
    }

    /// Adds details to a status that only the program knows.
    fn picture(&self, status: &mut Status) {}

    /// Called when the node has left; [`Flip::run`] returns after this.
    fn left(&mut self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(std::future::ready(()))
    }
}

impl Program for () {}

/// The program of a user's node, which only logs the events.
impl Program for EventLogger {
    fn record(&mut self, _: &Event, record: &Record, now: Time) {
        Self::record(self, record, now);
    }

    fn turn(&mut self, _: &Node, now: Time) {
        self.report_suppressed(now);
    }

    fn due(&self) -> Option<Time> {
        self.next_deadline()
    }
}

/// A request to the program that runs a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramRequest {
    pub(super) id: u64,
    /// The request, in a format that the two programs agree on.
    pub text: String,
}
