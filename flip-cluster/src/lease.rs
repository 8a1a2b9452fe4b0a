//! Leases, and the tasks that run handlers under them.
//!
//! ```text
//!  acquired ─► the handler runs ─► revoked ─► it has returned, or its time is up ─► released
//!                │  ▲ after 1 s       │
//!                ▼  │                 ▼
//!         it ends or panics      the lease runs out: the future is dropped
//! ```

use std::fmt;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use flip_core::Time;
use flip_runtime::environment::{BoxFuture, Environment};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::timeout;

use crate::agent::SystemView;

/// The pause before a handler that has ended by itself is started again.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// How long the caller's runtime gets to drop a handler's future.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A fencing token: a number that grows from each holder of an item to the next.
///
/// Send it with every write, and let the receiver refuse a token below the highest that it has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(u64);

impl Token {
    /// Returns the number. It is below 2<sup>63</sup>, so it fits an SQL `bigint`.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The right to an item, for as long as [`is_held`](Self::is_held) is true. No other member has it
/// meanwhile.
///
/// A process can be paused between that check and its next write. Only the [`token`](Self::token) closes
/// this gap, and only if the receiver of the write checks it.
///
/// A clone is the same lease, for example for the tasks that serve requests.
#[derive(Clone)]
pub struct Lease<T> {
    pub(crate) item: T,
    pub(crate) grant: Arc<Grant>,
}

impl<T> Lease<T> {
    /// Returns the item.
    pub const fn item(&self) -> &T {
        &self.item
    }

    /// Returns the fencing token. It stays the same while the lease is renewed.
    pub fn token(&self) -> Token {
        Token(self.grant.token)
    }

    /// Returns whether the lease still holds. It reads the clock, so it is right also in the first
    /// instruction after a pause. It stays true while a revoked handler finishes.
    pub fn is_held(&self) -> bool {
        self.grant.is_held()
    }

    /// Completes when the item has to leave this process. Finish and return then: the next holder starts
    /// when the handler has returned, or has been dropped after 10 seconds. Cancel safe.
    pub async fn revoked(&self) {
        self.grant.revoked().await;
    }
}

impl<T: fmt::Debug> fmt::Debug for Lease<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease").field("item", &self.item).field("token", &self.grant.token).finish()
    }
}

/// The state of a lease, which the node's thread shares with the handler.
pub(crate) struct Grant {
    token: u64,
    /// The expiry, in nanoseconds on the clock of `env`.
    until: AtomicU64,
    /// The expiry of all leases of this member that are settled, and whether this is one of them.
    shared_until: Arc<AtomicU64>,
    is_shared: AtomicBool,
    is_revoked: watch::Sender<bool>,
    env: Arc<dyn Environment>,
}

impl Grant {
    pub(crate) fn new(
        token: u64,
        until: Time,
        shared_until: Arc<AtomicU64>,
        env: Arc<dyn Environment>,
    ) -> Self {
        Self {
            token,
            until: until.as_nanos().into(),
            shared_until,
            is_shared: AtomicBool::new(false),
            is_revoked: watch::Sender::new(false),
            env,
        }
    }

    fn is_held(&self) -> bool {
        // In the reverse order of the node's stores, so that no later extension counts for a lease that has
        // ceased to share it.
        let shared_until = self.shared_until.load(Ordering::Acquire);
        let is_shared = self.is_shared.load(Ordering::Acquire);
        let own_until = self.until.load(Ordering::Acquire);

        let until = if is_shared { own_until.max(shared_until) } else { own_until };
        until > self.env.now().as_nanos()
    }

    /// Returns whether new requests may use the item.
    pub(crate) fn is_serving(&self) -> bool {
        !*self.is_revoked.borrow() && self.is_held()
    }

    async fn revoked(&self) {
        // The sender is in `self`, so this cannot fail.
        let _ = self.is_revoked.subscribe().wait_for(|is_revoked| *is_revoked).await;
    }
}

/// Calls a system's handler for the item of this name; `None` if the name does not parse.
pub(crate) type Handler = Arc<dyn Fn(&str, Arc<Grant>) -> Option<BoxFuture<'static, ()>> + Send + Sync>;

/// The task of one item. Dropping it ends the lease and the task.
pub(crate) struct HandlerTask {
    view: Arc<SystemView>,
    item: String,
    grant: Arc<Grant>,
    abort: AbortHandle,
    task: Option<JoinHandle<()>>,
}

impl HandlerTask {
    pub(crate) fn spawn(
        runtime: &tokio::runtime::Handle,
        handler: Handler,
        view: &Arc<SystemView>,
        item: String,
        grant: Grant,
    ) -> Self {
        let grant = Arc::new(grant);
        view.insert_grant(&item, Arc::clone(&grant));
        let task = runtime.spawn(supervise(handler, item.clone(), Arc::clone(&grant)));
        Self { view: Arc::clone(view), item, grant, abort: task.abort_handle(), task: Some(task) }
    }

    /// Sets the expiry, and drops a revoked handler whose lease has run out.
    pub(crate) fn renew(&self, until: Time, is_shared: bool) {
        self.grant.until.store(until.as_nanos(), Ordering::Release);
        self.grant.is_shared.store(is_shared, Ordering::Release);
        if *self.grant.is_revoked.borrow() && !self.grant.is_held() {
            self.abort.abort();
        }
    }

    /// Revokes the lease. The future completes when the handler has ended, which it must within `grace`.
    pub(crate) fn revoke(&mut self, grace: Duration) -> impl Future<Output = ()> + use<> {
        self.grant.is_revoked.send_replace(true);
        let task = self.task.take();
        async move {
            let Some(mut task) = task else { return };
            if timeout(grace, &mut task).await.is_err() {
                task.abort();
                // A handler that blocks its thread is like a paused process: `is_held` turns false.
                let _ = timeout(ABORT_TIMEOUT, task).await;
            }
        }
    }
}

impl Drop for HandlerTask {
    fn drop(&mut self) {
        self.grant.is_revoked.send_replace(true);
        self.renew(Time::ZERO, false);
        self.view.remove_grant(&self.item);
    }
}

/// Runs a handler, again and again, until its lease is revoked.
async fn supervise(handler: Handler, item: String, grant: Arc<Grant>) {
    while !*grant.is_revoked.borrow() {
        let mut run = Box::pin(async {
            handler(&item, Arc::clone(&grant))?.await;
            Some(())
        });
        let grant = &grant;
        let outcome = poll_fn(move |cx| {
            // After a pause, this task may run before the node's thread does.
            if !grant.is_held() {
                return Poll::Ready("was dropped, because its lease ran out");
            }
            match catch_unwind(AssertUnwindSafe(|| run.as_mut().poll(cx))) {
                Ok(poll) => poll.map(|ran| ran.map_or("cannot parse this item", |()| "has returned")),
                Err(_) => Poll::Ready("has panicked"),
            }
        });
        let outcome = outcome.await;
        if timeout(RESTART_DELAY, grant.revoked()).await.is_err() {
            tracing::warn!(item, "the handler {outcome}; starting it again");
        }
    }
}
