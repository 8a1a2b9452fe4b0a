//! Queues for the requests of read-only clients, so that no number of them can overload the event
//! loop or fill its inbox. Admin requests bypass the queues.
//!
//! Each queue is a mutex, and runs one request at a time. After a costly request that took the time
//! `t`, the queue pauses for `2 * t`, so that it takes at most about a third of the time.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

use super::error::ApiError;

/// The pause after a request, as a multiple of the time that it took.
const BACKOFF_FACTOR: u32 = 2;
/// The longest pause. A request also seems slow if the process was suspended meanwhile.
const MAX_QUEUE_BACKOFF: Duration = Duration::from_secs(1);

/// The load that a request puts on the daemon. Each cost has its own queue, so that a load
/// balancer's probe never waits behind a plan, nor a status behind an unreachable peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestCost {
    /// Does not involve the event loop.
    Free,
    /// One empty turn of the event loop.
    Liveness,
    /// One status, for a readiness probe.
    Readiness,
    /// Event loop time that grows with the number of items.
    Loop,
    /// Connections to other servers, which accept only a few from each address.
    Peers,
}

/// For each cost, the time at which its next request may begin.
#[derive(Default)]
pub struct ReaderQueues([Arc<Mutex<Option<Instant>>>; RequestCost::Peers as usize + 1]);

impl ReaderQueues {
    /// Runs a request after all earlier ones of its cost.
    pub async fn run<T: Send + 'static>(
        &self,
        cost: RequestCost,
        request: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, ApiError> {
        let backoff_factor = match cost {
            RequestCost::Free => return Ok(request.await),
            RequestCost::Liveness | RequestCost::Peers => 0,
            RequestCost::Readiness | RequestCost::Loop => BACKOFF_FACTOR,
        };

        let mut not_before = Arc::clone(&self.0[cost as usize]).lock_owned().await;
        if let Some(time) = not_before.filter(|time| *time > Instant::now()) {
            sleep_until(time).await;
        }

        // The event loop does the work even if the client disconnects. So a spawned task holds the
        // lock, and a client cannot skip the pause by disconnecting.
        let task = tokio::spawn(async move {
            let began = Instant::now();
            let response = request.await;
            *not_before = Some(Instant::now() + (began.elapsed() * backoff_factor).min(MAX_QUEUE_BACKOFF));
            response
        });
        task.await.map_err(|_| ApiError::shutting_down())
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_keeps_its_turn_after_its_client_hung_up_and_delays_no_other_cost() {
        let queues = ReaderQueues::default();
        let short = Duration::from_millis(20);
        let began = Instant::now();
        let (finish, finished) = oneshot::channel::<()>();
        assert!(timeout(short, queues.run(RequestCost::Loop, finished)).await.is_err());
        assert!(timeout(short, queues.run(RequestCost::Loop, async {})).await.is_err(), "it overtook");
        queues.run(RequestCost::Liveness, async {}).await.unwrap();
        assert_eq!(began.elapsed(), 2 * short, "another cost does not wait");
        finish.send(()).unwrap();
        queues.run(RequestCost::Loop, async {}).await.unwrap();
        assert_eq!(began.elapsed(), 2 * short * (1 + BACKOFF_FACTOR), "the first request, then its pause");
    }
}
