//! Keeps the running handlers, and copies the expiry of their leases from the node to them.
//!
//! A *handler* is the program's task for one item. It tests its lease by comparing an expiry with
//! the clock, without asking the node. So the agent calls `renew` after each turn of the event
//! loop.
//!
//! To make that cheap for thousands of items, most leases use
//! one *shared* expiry, and a single atomic store renews all such leases. The others, such as new
//! leases, are *unshared*, and are updated one by one.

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
use crate::lease::{Grant, HandlerReport, ItemSettings, SharedLeaseState};

/// The pause between two renewals is this long for each unshared lease, up to `MAX_RENEWAL_DELAY`.
/// A delay is safe: a handler that sees an older expiry only stops earlier.
const PER_LEASE_RENEWAL_DELAY: Duration = Duration::from_millis(1);
const MAX_RENEWAL_DELAY: Duration = Duration::from_millis(50);

/// The handlers of this member, by item. Dropping it ends all leases and tasks.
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
    pub(super) fn new_grant(
        &self,
        node: &Node,
        item: ItemId,
        token: u64,
        settings: ItemSettings,
        env: Arc<dyn Environment>,
    ) -> Grant {
        let until = if token == Grant::NO_TOKEN { Grant::NEVER } else { lease_expiry(node, item) };
        Grant::new(item, token, settings, until, Arc::clone(&self.shared), env)
    }

    /// Waits until a handler is ready, fails or resigns. Cancel safe.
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

    /// Makes the next renewal look at a lease that has ended, and that the node may no longer list.
    pub(super) fn unshare(&mut self, item: ItemId) {
        if self.tasks.contains_key(&item) {
            self.unshared.insert(item);
        }
    }

    /// Gives the leases the node's deadlines. If it is too early, returns when to call again.
    pub(super) fn renew(&mut self, node: &Node, now: Time) -> Option<Time> {
        if now < self.next_renewal {
            return Some(self.next_renewal);
        }

        // These are the items whose lease the node has requested or holds, and which its shared
        // expiry does not cover. Some of them may have no handler.
        let claims: Vec<_> = node.unshared_claims().collect();
        self.unshared.extend(claims.iter().filter(|item| self.tasks.contains_key(item)));

        let count = claims.len().max(self.unshared.len());
        self.next_renewal = now + (PER_LEASE_RENEWAL_DELAY * count as u32).min(MAX_RENEWAL_DELAY);

        for item in std::mem::take(&mut self.unshared) {
            if !self.tasks[&item].grant().is_leased() {
                continue;
            }

            let is_shared = node.shares_deadline(item);
            self.tasks[&item].renew(lease_expiry(node, item), is_shared);
            if !is_shared {
                self.unshared.insert(item);
            }
        }

        // The shared expiry is extended last. By now, each lease that it no longer covers has
        // stopped using it, and so cannot be extended by mistake.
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
