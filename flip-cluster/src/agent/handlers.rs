//! The handlers that run, and the expiry of their leases. Leases that are settled share one expiry,
//! so a single atomic store renews all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flip_core::id::ItemId;
use flip_core::internal::lease::LeaseStatus;
use flip_core::{Node, Time};
use flip_runtime::environment::Environment;
use tokio::sync::mpsc;

use super::task::HandlerTask;
use crate::lease::{Grant, HandlerReport, SharedLeaseState};

/// Handlers learn of renewals this much later for each lease that has its own expiry, up to a
/// limit. An older expiry is always safe.
const PER_LEASE_RENEWAL_DELAY: Duration = Duration::from_millis(1);
const MAX_RENEWAL_DELAY: Duration = Duration::from_millis(50);

/// Dropping it ends all leases and tasks.
pub(super) struct RunningHandlers {
    tasks: BTreeMap<ItemId, HandlerTask>,
    /// The items whose leases do not use the shared expiry.
    unshared: BTreeSet<ItemId>,
    shared: Arc<SharedLeaseState>,
    reports: mpsc::UnboundedReceiver<HandlerReport>,
    next_renewal: Time,
}

impl Default for RunningHandlers {
    fn default() -> Self {
        let (sender, reports) = mpsc::unbounded_channel();
        Self {
            tasks: BTreeMap::new(),
            unshared: BTreeSet::new(),
            shared: Arc::new(SharedLeaseState { until: AtomicU64::new(0), reports: sender }),
            reports,
            next_renewal: Time::ZERO,
        }
    }
}

impl RunningHandlers {
    pub(super) fn get_mut(&mut self, item: ItemId) -> Option<&mut HandlerTask> {
        self.tasks.get_mut(&item)
    }

    /// Returns the lease for a new handler.
    pub(super) fn grant(&self, node: &Node, item: ItemId, token: u64, env: Arc<dyn Environment>) -> Grant {
        Grant::new(item, token, lease_expiry(node, item), Arc::clone(&self.shared), env)
    }

    /// Cancel safe.
    pub(super) async fn next_report(&mut self) -> Option<HandlerReport> {
        self.reports.recv().await
    }

    pub(super) fn try_next_report(&mut self) -> Option<HandlerReport> {
        self.reports.try_recv().ok()
    }

    pub(super) fn insert(&mut self, item: ItemId, task: HandlerTask) {
        self.tasks.insert(item, task);
        self.unshared.insert(item);
    }

    pub(super) fn remove(&mut self, item: ItemId) {
        self.tasks.remove(&item);
        self.unshared.remove(&item);
    }

    /// Makes the next renewal look at each lease, because a new config may have ended any claim.
    pub(super) fn unshare_all(&mut self) {
        self.unshared.extend(self.tasks.keys());
    }

    /// Gives the leases the node's deadlines. If it is too early, returns when to call again.
    pub(super) fn renew(&mut self, node: &Node, now: Time) -> Option<Time> {
        if now < self.next_renewal {
            return Some(self.next_renewal);
        }

        let claims: Vec<_> = node.unshared_claims().collect();
        self.unshared.extend(claims.iter().filter(|item| self.tasks.contains_key(item)));

        let count = claims.len().max(self.unshared.len());
        self.next_renewal = now + (PER_LEASE_RENEWAL_DELAY * count as u32).min(MAX_RENEWAL_DELAY);

        for item in std::mem::take(&mut self.unshared) {
            let is_shared = node.shares_deadline(item);
            self.tasks[&item].renew(lease_expiry(node, item), is_shared);
            if !is_shared {
                self.unshared.insert(item);
            }
        }

        // This comes last, when the leases that the shared expiry does not cover have stopped
        // using it.
        self.shared.until.store(node.shared_deadline().as_nanos(), Ordering::Release);
        None
    }
}

/// Returns when this node's lease on an item ends; a time in the past if it has none.
fn lease_expiry(node: &Node, item: ItemId) -> Time {
    let until = match node.lease_status(item) {
        LeaseStatus::Coming(lease) | LeaseStatus::Here(lease) | LeaseStatus::Leaving(lease) => lease.until,
        LeaseStatus::Away | LeaseStatus::Unknown => None,
    };
    until.unwrap_or(Time::ZERO)
}
