//! A node in your own program: [`Flip`] drives it on the existing runtime, and [`Handle`] queries
//! and controls it.
//!
//! The node decides which items belong on this server. This module connects it to the world:
//!
//! 1. A `Builder` takes the config, binds the ports, and opens the systems.
//! 2. `Flip::run` runs the event loop. It gives the node one input at a time: a datagram, a TCP
//!    request, a timer, the request of a handle, or a report of a system.
//! 3. The loop carries out what the node asks for. Each hook, health check and TCP exchange is a
//!    task, whose result becomes a later input. Events and state that must be stored go to the
//!    embedding `Program`.
//!
//! This module creates no runtime, handles no signals and writes no files. Its tasks may be dropped
//! at any point: the core repeats exchanges, and hooks are safe to repeat. When the loop ends, for
//! whatever reason, its tasks end with it.

mod builder;
mod constructors;
mod error;
mod event_loop;
pub mod files;
mod handle;
mod history;
mod inspection;
mod metrics;
pub(crate) mod notify;
mod program;
mod program_state;
pub(crate) mod registry;
#[cfg(feature = "lua")]
mod script_host;
pub(crate) mod systems;
#[cfg(test)]
mod tests;

pub use flip_runtime::driver::CommandError;
use flip_runtime::environment::HostSockets;
use flip_runtime::internal::RestoredNode;

pub use self::builder::Builder;
pub use self::error::Error;
use self::event_loop::EventLoop;
pub use self::handle::{EVENT_QUEUE_CAPACITY, Handle, NodeEvent};
pub use self::history::{HistoryEntry, HistoryReader, MAX_HISTORY_BYTES, MAX_HISTORY_RECORDS};
pub use self::metrics::CONTENT_TYPE;
pub use self::program::{Program, ProgramRequest, StoreCallback};
// For the command line's client.
#[cfg(feature = "http")]
#[doc(hidden)]
pub use crate::net::http::exchange as http_exchange;

/// How a node ended without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeExit {
    /// It handed over its items, released them and sent its leave message.
    Left,
    /// [`Handle::abort`]: it released nothing.
    Aborted,
}

/// A node that is ready to run: its ports are bound and its systems are open.
///
/// [`Flip::run`] is an ordinary future: spawn it, or await it together with others. Dropping it
/// ends the node as [`Handle::abort`] does.
pub struct Flip {
    event_loop: EventLoop,
    node: RestoredNode,
    sockets: HostSockets,
    handle: Handle,
}

impl Flip {
    /// Returns a handle to query and control the node.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Runs the node until it has left or was aborted.
    ///
    /// # Errors
    /// When the kernel does not let it continue, another node has its id, or it could not release
    /// all items after it was asked to leave.
    pub async fn run(self) -> Result<NodeExit, Error> {
        self.event_loop.run(self.node, self.sockets).await
    }
}
