//! Runs the program's handler for one item under its lease, as a task on the program's runtime.
//!
//! 1. The agent spawns the task when the node has acquired the item.
//! 2. If the handler returns, fails or panics while it has the lease, it starts again after 1 s.
//! 3. When the item has to leave, the agent *revokes* the lease. The lease is still renewed, and
//!    the handler has a *grace period* to return.
//! 4. The item is released once the handler has returned, or has been dropped at the end of that
//!    period.
//!
//! If the lease runs out at any point, the handler's future is dropped without being polled again.
//! A `Grant` is the state of the lease that the agent and the handler share.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use flip_core::Time;
use flip_runtime::environment::BoxFuture;
use flip_runtime::internal::catch_async_panic;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::timeout;

use super::SystemView;
use crate::error::{HandlerError, ReturnedError};
use crate::lease::{Grant, HandlerEvent};
use crate::test::PauseSwitch;

/// The pause before a handler that has ended by itself is started again.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// How long the caller's runtime gets to drop a handler's future.
const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Calls a system's handler for the item of this name; `None` if the name does not parse.
pub(crate) type Handler =
    Arc<dyn Fn(&str, Arc<Grant>) -> Option<BoxFuture<'static, Result<(), ReturnedError>>> + Send + Sync>;

/// The task of one item. Dropping it ends the lease and the task.
pub(crate) struct HandlerTask {
    view: Arc<SystemView>,
    item: String,
    grant: Arc<Grant>,
    abort: AbortHandle,
    /// None once `revoke` has taken the handle to wait for the task.
    task: Option<JoinHandle<Result<(), HandlerError>>>,
}

impl HandlerTask {
    pub(crate) fn spawn(
        runtime: &tokio::runtime::Handle,
        pause: &PauseSwitch,
        handler: Handler,
        view: &Arc<SystemView>,
        item: String,
        grant: Grant,
    ) -> Self {
        let grant = Arc::new(grant);
        view.insert_grant(&item, Arc::clone(&grant));

        let task = runtime.spawn(pause.control(run_until_revoked(handler, item.clone(), Arc::clone(&grant))));
        Self { view: Arc::clone(view), item, grant, abort: task.abort_handle(), task: Some(task) }
    }

    pub(crate) fn grant(&self) -> &Grant {
        &self.grant
    }

    /// Sets the lease's own expiry, and drops a revoked handler whose lease has run out. With
    /// `is_shared`, the expiry that many leases of this process have in common counts too.
    pub(crate) fn renew(&self, until: Time, is_shared: bool) {
        self.grant.renew(until, is_shared);
        if self.grant.is_revoked() && !self.grant.is_held() {
            self.abort.abort();
        }
    }

    /// Revokes the lease. The returned future completes when the handler has ended. The handler is
    /// dropped after `grace`, or at once if that is `None`.
    pub(crate) fn revoke(
        &mut self,
        grace: Option<Duration>,
    ) -> impl Future<Output = Result<(), HandlerError>> + use<> {
        if grace.is_some_and(|grace| !grace.is_zero()) {
            self.grant.revoke();
        } else {
            self.grant.revoke_without_grace();
        }
        let task = self.task.take();

        async move {
            let Some(mut task) = task else { return Ok(()) };
            if let Ok(ended) = timeout(grace.unwrap_or_default(), &mut task).await {
                // A task is aborted when its lease runs out.
                return ended.unwrap_or(Err(HandlerError::LeaseExpired));
            }

            task.abort();
            // A handler that blocks its thread cannot be dropped, so the wait is limited. Such a
            // handler is like a paused process: when it goes on, `is_held` is false.
            let _ = timeout(ABORT_TIMEOUT, task).await;
            Err(grace.map_or(HandlerError::LeaseExpired, HandlerError::GraceExceeded))
        }
    }
}

impl Drop for HandlerTask {
    fn drop(&mut self) {
        self.grant.revoke_without_grace();
        // An expiry in the past ends the lease for all its clones, and aborts the task.
        let is_shared = false;
        self.renew(Time::ZERO, is_shared);
        self.view.remove_grant(&self.item);
    }
}

/// Runs a handler, again and again, until its lease is revoked. Returns the result of the run that
/// was under way at that moment.
async fn run_until_revoked(handler: Handler, item: String, grant: Arc<Grant>) -> Result<(), HandlerError> {
    while !grant.is_revoked() {
        let result = run_once(&handler, &item, &grant).await;
        if grant.is_revoked() {
            return result;
        }

        // A handler with a warm-up must report again that it is ready before it gets requests.
        grant.restart_warm_up();
        let has_returned = result.is_ok();
        match result {
            // Neither is a failure to report. The node notices an expired lease by itself, and
            // revokes it.
            Ok(()) | Err(HandlerError::LeaseExpired) => {}
            Err(error) => grant.report(HandlerEvent::Failed(error)),
        }

        let is_revoked = timeout(RESTART_DELAY, grant.revoked()).await.is_ok();
        if has_returned && !is_revoked {
            tracing::warn!(item, "the handler has returned; starting it again");
        }
    }
    Ok(())
}

async fn run_once(handler: &Handler, item: &str, grant: &Arc<Grant>) -> Result<(), HandlerError> {
    // The call is part of the future, because it may panic too.
    let mut run = pin!(catch_async_panic(async {
        let future = handler(item, Arc::clone(grant)).ok_or(HandlerError::InvalidItem)?;
        future.await.map_err(HandlerError::Returned)
    }));

    poll_fn(move |cx| {
        // The lease is tested before each poll. After the process was paused, this task may run
        // before the node's thread has noticed that the lease is over.
        if !grant.is_held() {
            return Poll::Ready(Err(HandlerError::LeaseExpired));
        }
        run.as_mut().poll(cx).map(|result| result.map_err(HandlerError::Panicked)?)
    })
    .await
}
