//! Publishes each changed status to the watchers, which are API clients that stream it.
//!
//! The event loop only takes a snapshot of the node. The `Publisher` turns the latest one into a
//! status on another thread, and sends that if more than ages and counters has changed.

mod throttle;

use std::sync::{Arc, Mutex};

use flip_core::Time;
use flip_core::hint::OperatorHint;
use flip_core::internal::StatusSnapshot;
use flip_core::status::{FederationStatus, HealthLevel, PrivilegeStatus, Status};
use flip_systems::internal::clock;
use tokio::sync::{mpsc, watch};

use self::throttle::StatusThrottle;
use super::api::PublishedStatus;
use super::pool::PoolHint;
use crate::shared::lock;

type StatusSender = watch::Sender<Option<Arc<PublishedStatus>>>;

/// The parts of a status that only the daemon knows.
pub struct DaemonDetails {
    pub privileges: PrivilegeStatus,
    /// The id of the key in the config file, if a reload has read it.
    pub config_key_id: Option<String>,
    pub hints: Vec<OperatorHint>,
    pub federation: Option<FederationStatus>,
}

impl DaemonDetails {
    pub fn add_to(self, status: &mut Status) {
        status.privileges = Some(self.privileges);
        if let Some(id) = self.config_key_id {
            for key in &mut status.keys {
                key.in_config = key.id == id;
            }
        }

        for hint in &self.hints {
            status.add_hint(hint);
        }
        status.federation = self.federation;
    }
}

/// The event loop's side: decides when to take a snapshot, and passes it on.
pub struct StatusWatchers {
    updates: StatusSender,
    /// The snapshot that the publisher has not taken yet. A newer one replaces it.
    latest: Arc<Mutex<Option<Offer>>>,
    wake_publisher: mpsc::Sender<()>,
    /// The number of receivers of statuses in the last turn.
    receiver_count: usize,
    /// How often a watcher has come.
    arrivals: u64,
    throttle: StatusThrottle,
}

/// A snapshot, with all else that a watcher gets.
struct Offer {
    snapshot: StatusSnapshot,
    details: DaemonDetails,
    pool_hints: Vec<PoolHint>,
    taken_at: Time,
    arrivals: u64,
}

impl StatusWatchers {
    /// Starts the task that publishes to `updates`. It ends when the result is dropped.
    pub fn start(updates: StatusSender) -> Self {
        let latest = Arc::default();
        let (wake_publisher, wakeups) = mpsc::channel(1);
        tokio::spawn(Publisher { updates: updates.clone(), last: None }.run(Arc::clone(&latest), wakeups));
        Self {
            updates,
            latest,
            wake_publisher,
            receiver_count: 0,
            arrivals: 0,
            throttle: StatusThrottle::default(),
        }
    }

    /// Returns whether somebody watches, and the throttle allows a snapshot at the end of this
    /// turn.
    pub fn wants_snapshot(&mut self) -> bool {
        let receiver_count = self.updates.receiver_count();
        self.arrivals += u64::from(receiver_count > self.receiver_count);
        self.receiver_count = receiver_count;

        // The API itself keeps one receiver, so a count of 1 means that nobody watches.
        if receiver_count <= 1 {
            self.throttle = StatusThrottle::default();
            return false;
        }
        self.throttle.try_acquire(clock::now())
    }

    /// Passes a snapshot to the publisher. The work on it has begun at `taken_at`.
    pub fn offer(
        &mut self,
        snapshot: StatusSnapshot,
        details: DaemonDetails,
        pool_hints: Vec<PoolHint>,
        taken_at: Time,
    ) {
        *lock(&self.latest) =
            Some(Offer { snapshot, details, pool_hints, taken_at, arrivals: self.arrivals });
        // If the channel is full, the publisher wakes anyway.
        let _ = self.wake_publisher.try_send(());
        self.throttle.record_cost(taken_at, clock::now());
    }

    /// Returns when the snapshot is due that the throttle has held back.
    pub fn next_deadline(&self) -> Option<Time> {
        self.throttle.next_deadline()
    }
}

/// The other side, which works beside the event loop.
struct Publisher {
    updates: StatusSender,
    last: Option<StableStatus>,
}

/// The part of a status whose changes are sent to watchers.
#[derive(PartialEq)]
struct StableStatus {
    /// As [`without_volatile_fields`] leaves it.
    status: Status,
    /// The level also depends on a counter: how often a check was inconclusive.
    level: HealthLevel,
    pool_hints: Vec<PoolHint>,
    /// A new watcher starts from a status of its own, so the last published one does not tell what
    /// is a change for it.
    arrivals: u64,
}

impl Publisher {
    async fn run(mut self, latest: Arc<Mutex<Option<Offer>>>, mut wakeups: mpsc::Receiver<()>) {
        while wakeups.recv().await.is_some() {
            let Some(offer) = lock(&latest).take() else { continue };
            let work = tokio::task::spawn_blocking(move || {
                let began = clock::now();
                self.publish(offer);
                (self, clock::now().since(began))
            });
            let Ok((publisher, took)) = work.await else { return };

            self = publisher;
            tokio::time::sleep(throttle::pause_after(took)).await;
        }
    }

    fn publish(&mut self, offer: Offer) {
        let Offer { snapshot, details, pool_hints, taken_at, arrivals } = offer;
        let stopping = snapshot.stopping.clone();
        let mut status = snapshot.into_status();
        details.add_to(&mut status);

        let stable = StableStatus {
            status: without_volatile_fields(status.clone()),
            level: status.level(),
            pool_hints: pool_hints.clone(),
            arrivals,
        };
        if self.last.as_ref() != Some(&stable) {
            self.last = Some(stable);
            self.updates.send_replace(Some(PublishedStatus::new(
                Arc::new(status),
                pool_hints,
                stopping,
                taken_at,
            )));
        }
    }
}

/// Clears the parts of a status that change all the time: ages, counters and estimates.
fn without_volatile_fields(mut status: Status) -> Status {
    // The summary may contain a countdown.
    status.summary.clear();
    status.refused.clear();
    status.sent_datagrams = 0;
    status.sent_bytes = 0;
    status.grants_in_ms = status.grants_in_ms.map(|_| 0);

    for member in &mut status.members {
        member.since_ms = 0;
        member.loss = 0.0;
        member.rtt_us = None;
        member.immature_ms = member.immature_ms.map(|_| 0);
        if let Some(case) = &mut member.case {
            case.since_ms = 0;
        }
    }

    for site in status.federation.iter_mut().flat_map(|federation| &mut federation.sites) {
        site.since_ms = 0;
    }
    for hint in &mut status.hint_details {
        hint.ends_ms = hint.ends_ms.map(|_| 0);
    }

    for item in &mut status.items {
        item.lease_ms = item.lease_ms.map(|_| 0);
        for draining in &mut item.older {
            draining.left_ms = 0;
        }
        for check in &mut item.checks {
            check.since_ms = 0;
            check.failures = 0;
            check.error_ms = None;
        }
        if let Some(failure) = &mut item.failure {
            failure.retry_ms = failure.retry_ms.map(|_| 0);
        }
        if let Some(unusable) = &mut item.unusable {
            unusable.since_ms = 0;
            unusable.returns_in_ms = unusable.returns_in_ms.map(|_| 0);
        }
        if let Some(announced) = &mut item.announced {
            announced.since_ms = None;
        }
        for holder in &mut item.holders {
            holder.since_ms = 0;
        }
    }
    status
}
