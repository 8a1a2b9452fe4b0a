//! The interface by which a node calls the program that embeds it.
//!
//! Most methods store a part of the node's state, which the program hands to the `Builder` at its
//! next start. The generation must grow with each start, and a server that restarts must outwait
//! the leases that it has granted.
//!
//! | purpose | methods |
//! | --- | --- |
//! | storing state | `store_*`, `commands_run`, `remembers_leases` |
//! | following events | `event`, `record`, `told` (the program's own events) |
//! | answering requests | `asked` (from another program), `picture` (for a status) |
//! | sharing the loop | `turn`, `due` (time of the next turn), `left` (shutdown) |

use std::pin::Pin;
use std::time::Duration;

use flip_core::config::Config;
use flip_core::event::Event;
use flip_core::internal::stored::{StoredFlags, StoredKeys};
use flip_core::record::Record;
use flip_core::status::Status;
use flip_core::{HookCall, Node, Time};

use crate::system::HookFuture;

#[cfg(doc)]
use super::{Builder, Flip, Handle};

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

    /// Stores this generation: the next start must use a larger one ([`Builder::generation`]). A
    /// program that stores nothing relies on the clock; see
    /// [`generation`](flip_runtime::clock::generation).
    fn store_generation(&mut self, generation: u64) {}

    /// Stores the longest lease duration in use: the next start must get it
    /// ([`Builder::longest_lease`]). A program that stores nothing must not be restarted with a
    /// shorter `lease` before the longer one has expired.
    fn store_lease(&mut self, lease: Duration) {}

    /// Notes that this node runs commands (`flip run`) under a lease from now on. Such commands may
    /// outlive a crash of this process, so the next start must know of them
    /// ([`Builder::commands_left`]), unless the machine has rebooted meanwhile. A program that
    /// stores nothing must not be restarted within the length of a lease.
    fn commands_run(&mut self) {}

    /// Returns whether the servers of this node are the sites of a federation, a cluster of
    /// clusters. The advice in its status then names the commands for a federation.
    fn is_global(&self) -> bool {
        false
    }

    /// Returns whether the next start will know the value of [`Program::store_lease`]. Otherwise
    /// this node grants no leases, and only the other voters decide who may hold an item with
    /// `"isolated": "drop"`.
    fn remembers_leases(&self) -> bool {
        true
    }

    /// Stores these keys: the next start must get them ([`Builder::keys`]). A program that stores
    /// nothing must not change the keys of a running cluster without changing its config as well.
    fn store_keys(&mut self, keys: &StoredKeys) {}

    /// Stores which servers are drained and which items are unclean: the next start must get this
    /// ([`Builder::marks`]). If no program stores it, it is lost when all nodes are restarted at
    /// once.
    fn store_marks(&mut self, marks: &StoredFlags) {}

    /// Stores a part of the catalog ([`Builder::catalog`]): if `whole` is true it replaces
    /// everything stored before, else it is appended. Call `done` when the data would survive a
    /// power cut. It may be called from any thread, and the loop continues meanwhile. A program
    /// that stores nothing calls it at once; then an acknowledged edit lasts only while a majority
    /// of these processes keeps running.
    fn store_catalog(&mut self, bytes: Vec<u8>, whole: bool, done: StoreCallback) {
        done(Ok(()));
    }

    /// Replaces this server's state as a voter in one step: the next start must get it
    /// ([`Builder::voter_state`]). Call `done` as in [`Program::store_catalog`].
    fn store_voter_state(&mut self, bytes: Vec<u8>, done: StoreCallback) {
        done(Ok(()));
    }

    /// Receives a request from a holder of the cluster's key
    /// ([`ask_program`](crate::net::join::ask_program)). Answer it with [`Handle::answer`], within
    /// a minute. The default leaves it without an answer.
    fn asked(&mut self, request: ProgramRequest) {}

    /// Called when the positions of items may have changed.
    #[doc(hidden)]
    fn config_applied(&mut self) {}

    /// Returns the future that runs in the place of a system's hook.
    #[doc(hidden)]
    fn wrap_hook(&mut self, node: &Node, call: &HookCall, hook: HookFuture) -> HookFuture {
        let needs_watchdog = node.config().systems[call.item.system].items[call.item.item].needs_watchdog;
        if needs_watchdog && call.action == flip_core::HookAction::Alive {
            return Box::pin(async { Err("`fence` needs the daemon, which arms the watchdog".to_owned()) });
        }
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

/// A request to the program that runs a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramRequest {
    pub(super) id: u64,
    /// The request, in a format that the two programs agree on.
    pub text: String,
}

/// Called with the result of a write; `Err` carries one line for the operator.
pub type StoreCallback = Box<dyn FnOnce(Result<(), String>) + Send>;
