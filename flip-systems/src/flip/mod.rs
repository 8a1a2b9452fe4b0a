//! A node in your own program: a [`Builder`] starts it, [`Flip`] runs it, and [`Handle`] queries
//! and controls it.
//!
//! The node decides which items belong on this server. It has a thread of its own, so a program
//! that blocks its runtime or its log keeps its leases. It logs through `tracing`, handles no
//! signals, and writes no file unless it has a [state dir](Builder::state_dir).

mod builder;
pub(crate) mod constructors;
mod daemon_only;
mod error;
pub(crate) mod event_loop;
#[doc(hidden)]
pub mod files;
mod handle;
mod history;
mod inspection;
pub(crate) mod lifecycle;
mod metrics;
pub(crate) mod notify;
mod program;
pub(crate) mod registry;
#[cfg(feature = "lua")]
mod script_host;
#[doc(hidden)]
pub mod state_paths;
pub(crate) mod systems;
#[cfg(test)]
mod tests;
#[doc(hidden)]
pub mod trusted;

pub use flip_runtime::driver::CommandError;
use flip_runtime::driver::Driver;
use flip_runtime::environment::{BoxFuture, HostSockets};
use flip_runtime::internal::{RestoredNode, spawn_node_thread};
use tokio::sync::{oneshot, watch};

pub use self::builder::Builder;
pub use self::error::Error;
use self::event_loop::{EventLoop, wait_error};
#[doc(hidden)]
pub use self::handle::EVENT_QUEUE_CAPACITY;
pub use self::handle::{Handle, NodeEvent};
#[doc(hidden)]
pub use self::history::{HistoryEntry, HistoryReader, MAX_HISTORY_BYTES, MAX_HISTORY_RECORDS};
#[doc(hidden)]
pub use self::metrics::CONTENT_TYPE;
#[doc(hidden)]
pub use self::program::{Program, ProgramRequest};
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
    /// Lets the node's thread go on.
    start: oneshot::Sender<()>,
    exit: oneshot::Receiver<Result<NodeExit, Error>>,
    abort: AbortOnDrop,
}

struct AbortOnDrop(Handle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Flip {
    /// Assembles the node on a thread of its own, where it then waits for `run`.
    async fn start(builder: Builder) -> Result<Self, Error> {
        let (ready, is_ready) = oneshot::channel();
        let flip = Self::spawn_thread(builder, ready)?;
        match is_ready.await {
            Ok(()) => Ok(flip),
            Err(_) => Err(flip.run().await.err().unwrap_or_else(thread_lost)),
        }
    }

    fn spawn_thread(builder: Builder, mut ready: oneshot::Sender<()>) -> Result<Self, Error> {
        let (start, is_started) = oneshot::channel();
        let (exit_sender, exit) = oneshot::channel();
        let (handle, ended) = (builder.handle(), builder.ended.clone());

        let node = async move {
            let node = tokio::select! {
                assembled = builder.assemble() => assembled?,
                () = ready.closed() => return Ok(NodeExit::Aborted),
            };
            if ready.send(()).is_err() || is_started.await.is_err() {
                return Ok(NodeExit::Aborted);
            }
            node.run().await
        };
        // The program may be gone.
        let report = move |result| drop((exit_sender.send(result), ended));

        spawn_node_thread(node, report)
            .map_err(|source| Error::Kernel { doing: "start a thread", source })?;
        Ok(Self { start, exit, abort: AbortOnDrop(handle) })
    }

    /// Returns a handle to query and control the node.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.abort.0.clone()
    }

    /// Runs the node until it has left or was aborted.
    ///
    /// # Errors
    /// When the kernel does not let it continue, another node has its id, or it could not release
    /// all items after it was asked to leave.
    pub async fn run(self) -> Result<NodeExit, Error> {
        let Self { start, exit, abort: _abort } = self;
        // A thread that has ended has left its result.
        let _ = start.send(());
        exit.await.unwrap_or_else(|_| Err(thread_lost()))
    }
}

fn thread_lost() -> Error {
    Error::Kernel { doing: "run the node", source: std::io::Error::other("its thread has panicked") }
}

/// A node whose ports are bound and whose systems are open, on the runtime that has assembled it.
#[doc(hidden)]
pub struct AssembledNode {
    event_loop: EventLoop,
    restored: RestoredNode,
    sockets: HostSockets,
    ended: watch::Sender<()>,
}

impl AssembledNode {
    /// Creates the node and its driver, for a caller that drives them by itself.
    pub fn into_parts(self) -> BoxFuture<'static, Result<(EventLoop, Driver), Error>> {
        let Self { mut event_loop, restored, sockets, .. } = self;
        Box::pin(async {
            let driver = event_loop.restore(restored, sockets).await?;
            Ok((event_loop, driver))
        })
    }

    /// Like [`Flip::run`].
    pub fn run(self) -> BoxFuture<'static, Result<NodeExit, Error>> {
        Box::pin(async {
            let _ended = self.ended.clone();
            let (mut event_loop, mut driver) = self.into_parts().await?;
            let exit = driver.drive(&mut event_loop).await.map_err(wait_error)?;
            event_loop.finish(exit).await
        })
    }
}
