//! The parts that flip-cluster and flip-systems share to embed a node: a thread for the node, a log
//! of its start, and calls of the program's code that survive a panic.

use std::any::Any;
use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Mutex;
use std::task::Poll;
use std::time::Duration;

use flip_core::internal::WaitReason;

use crate::log::queue::LogQueue;
use crate::os::lock;

/// A healthy start waits a moment for the other seeds. Only a longer wait is worth a warning.
const SLOW_START_DELAY: Duration = Duration::from_secs(5);

/// Runs a node on a thread of its own, so that a program that blocks its runtime or its log keeps
/// its leases. `report` gets the result when the ports are free, and the log is written.
///
/// # Errors
/// If the kernel refuses a thread, or what a runtime needs.
pub fn spawn_node_thread<T>(
    node: impl Future<Output = T> + Send + 'static,
    report: impl FnOnce(T) + Send + 'static,
) -> io::Result<()> {
    let log = LogQueue::start()?;
    let thread_log = log.clone();
    let (runtime_sender, runtime_receiver) = std::sync::mpsc::sync_channel(1);

    std::thread::Builder::new().name("flip".into()).spawn(move || {
        // A runtime must not be dropped within another one, as it would be if this thread failed to
        // start. So it is built here.
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().on_thread_start(move || thread_log.attach_thread());
        let runtime = match builder.build() {
            Ok(runtime) => runtime,
            Err(error) => return drop(runtime_sender.send(error)),
        };
        drop(runtime_sender);

        log.attach_thread();
        let result = runtime.block_on(node);
        // Its tasks have the ports. A blocking task, such as a read from a hung disk, has none.
        runtime.shutdown_background();
        log.flush();
        report(result);
    })?;

    runtime_receiver.recv().map_or(Ok(()), Err)
}

/// Logs why a server is not in its cluster yet.
#[derive(Default)]
pub struct WaitLog(Mutex<WaitState>);

#[derive(Default)]
struct WaitState {
    last_reason: Option<WaitReason>,
    is_slow: bool,
}

impl WaitLog {
    /// Logs a reason; as a warning once the start is slow.
    pub fn report(&self, reason: &WaitReason) {
        let mut state = lock(&self.0);
        if state.is_slow {
            tracing::warn!("{reason}");
        } else {
            tracing::info!("{reason}");
            state.last_reason = Some(reason.clone());
        }
    }

    /// Runs the start, and repeats the last reason as a warning when that becomes slow.
    pub async fn watch<T>(&self, start: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            result = start => result,
            never = self.warn_if_slow() => match never {},
        }
    }

    async fn warn_if_slow(&self) -> Infallible {
        tokio::time::sleep(SLOW_START_DELAY).await;
        let slow = WaitState { last_reason: None, is_slow: true };
        if let Some(reason) = std::mem::replace(&mut *lock(&self.0), slow).last_reason {
            tracing::warn!("{reason}");
        }
        pending().await
    }
}

/// Calls the program's code.
///
/// # Errors
/// The message of its panic.
pub fn catch_panic<T>(call: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|payload| panic_message(&*payload))
}

/// Like [`catch_panic`], for a future.
///
/// # Errors
/// The message of its panic.
pub async fn catch_async_panic<T>(work: impl Future<Output = T>) -> Result<T, String> {
    let mut work = pin!(work);
    poll_fn(|cx| match catch_panic(|| work.as_mut().poll(cx)) {
        Ok(polled) => polled.map(Ok),
        Err(message) => Poll::Ready(Err(message)),
    })
    .await
}

fn panic_message(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<&str>().copied();
    text.or_else(|| payload.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message").to_owned()
}
