//! The state behind a `Lease`. The *agent*, on flip's own thread, extends and revokes a `Grant`.
//! The *handler*, the program's task for the item, reads it through atomics, so `is_held` never
//! waits.
//!
//! Each grant has an expiry of its own. Most grants also use one *shared* expiry, so that a single
//! store renews thousands of leases. Such a lease holds until the later of the two.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use flip_core::Time;
use flip_core::id::ItemId;
use flip_runtime::environment::Environment;
use serde_json::{Map, Value};
use tokio::sync::{mpsc, oneshot, watch};

use crate::error::HandlerError;

/// The settings of an item, for `Lease::config`.
pub(crate) type ItemSettings = Arc<Map<String, Value>>;

static NEXT_SERIAL: AtomicU64 = AtomicU64::new(0);

/// The state of a lease, which the node's thread shares with the handler.
pub(crate) struct Grant {
    item: ItemId,
    /// Tells this grant from all others of the process, also without a token.
    serial: u64,
    /// The fencing token, which is different for each lease of the item; or `NO_TOKEN`.
    pub(super) token: u64,
    pub(super) settings: ItemSettings,
    /// The expiry, in nanoseconds on the clock of `env`.
    until: AtomicU64,
    shared: Arc<SharedLeaseState>,
    /// True if the shared expiry counts for this lease.
    is_shared: AtomicBool,
    is_revoked: watch::Sender<bool>,
    /// True if it was revoked without a grace period, so that the handler is about to be dropped.
    is_lost: AtomicBool,
    /// True if the handler has to call `Lease::ready` before it serves requests.
    has_warm_up: bool,
    is_ready: AtomicBool,
    has_resigned: AtomicBool,
    env: Arc<dyn Environment>,
}

impl Grant {
    /// The token of an item that needs no lease: a replicated one, or one that is `keep`.
    pub(crate) const NO_TOKEN: u64 = 0;
    /// The expiry of such a grant.
    pub(crate) const NEVER: Time = Time::from_nanos(u64::MAX);

    pub(crate) fn new(
        item: ItemId,
        token: u64,
        settings: ItemSettings,
        until: Time,
        shared: Arc<SharedLeaseState>,
        env: Arc<dyn Environment>,
    ) -> Self {
        Self {
            item,
            serial: NEXT_SERIAL.fetch_add(1, Ordering::Relaxed),
            token,
            settings,
            until: until.as_nanos().into(),
            shared,
            is_shared: AtomicBool::new(false),
            is_revoked: watch::Sender::new(false),
            is_lost: AtomicBool::new(false),
            has_warm_up: false,
            is_ready: AtomicBool::new(true),
            has_resigned: AtomicBool::new(false),
            env,
        }
    }

    pub(crate) fn require_warm_up(&mut self) {
        self.has_warm_up = true;
        self.restart_warm_up();
    }

    /// Keeps requests away from a handler that has to warm up again.
    pub(crate) fn restart_warm_up(&self) {
        self.is_ready.store(!self.has_warm_up, Ordering::Release);
    }

    /// Ends the warm-up, and tells the agent unless the handler was ready already.
    pub(super) fn mark_ready(&self) {
        let was_ready = self.is_ready.swap(true, Ordering::AcqRel);
        if !was_ready {
            self.report(HandlerEvent::Ready);
        }
    }

    /// Tells the agent, once, that the handler wants to give the item up.
    pub(super) fn resign(&self) {
        let had_resigned = self.has_resigned.swap(true, Ordering::AcqRel);
        if !had_resigned {
            self.report(HandlerEvent::Resigned);
        }
    }

    /// Waits until the handler may load its item. Returns none if the lease is over.
    pub(crate) async fn load_permit(&self) -> Option<LoadPermit> {
        let (reply, permit) = oneshot::channel();
        self.report(HandlerEvent::WantsToLoad(reply));
        permit.await.ok()
    }

    /// Sets the lease's own expiry, and whether the shared one counts for it too.
    pub(crate) fn renew(&self, until: Time, is_shared: bool) {
        self.until.store(until.as_nanos(), Ordering::Release);
        self.is_shared.store(is_shared, Ordering::Release);
    }

    pub(crate) fn is_held(&self) -> bool {
        // The agent clears `is_shared` before it extends the shared expiry, and these loads are in
        // the reverse order. So whoever sees the extension also sees the cleared flag, and a lease
        // that has ceased to share the expiry is never extended by it.
        let shared_until = self.shared.until.load(Ordering::Acquire);
        let is_shared = self.is_shared.load(Ordering::Acquire);
        let own_until = self.until.load(Ordering::Acquire);

        let until = if is_shared { own_until.max(shared_until) } else { own_until };
        until > self.env.now().as_nanos()
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Acquire)
    }

    pub(crate) fn has_resigned(&self) -> bool {
        self.has_resigned.load(Ordering::Acquire)
    }

    /// Returns whether new requests may use the item.
    pub(crate) fn is_serving(&self) -> bool {
        self.is_ready() && !self.is_revoked() && self.is_held()
    }

    /// Returns whether the voters have to renew it.
    pub(crate) const fn is_leased(&self) -> bool {
        self.token != Self::NO_TOKEN
    }

    /// Returns whether this is the grant with that serial, and has not been revoked.
    pub(crate) fn is_current(&self, serial: u64) -> bool {
        self.serial == serial && !self.is_revoked()
    }

    /// Wakes the handler, which has its grace period to finish.
    pub(crate) fn revoke(&self) {
        self.is_revoked.send_replace(true);
    }

    /// Wakes the handler, which is about to be dropped.
    pub(crate) fn revoke_without_grace(&self) {
        // The handler asks for this as soon as it is woken.
        self.is_lost.store(true, Ordering::Release);
        self.revoke();
    }

    pub(super) fn has_time_to_finish(&self) -> bool {
        !self.is_lost.load(Ordering::Acquire) && self.is_held()
    }

    pub(crate) fn is_revoked(&self) -> bool {
        *self.is_revoked.borrow()
    }

    pub(crate) async fn revoked(&self) {
        // The sender is in `self`, so this cannot fail.
        let _ = self.is_revoked.subscribe().wait_for(|is_revoked| *is_revoked).await;
    }

    pub(crate) fn report(&self, event: HandlerEvent) {
        // The node may have stopped.
        let _ = self.shared.reports.send(HandlerReport { item: self.item, serial: self.serial, event });
    }
}

/// The state that all leases of a node share.
pub(crate) struct SharedLeaseState {
    /// The shared expiry, in nanoseconds. It covers the leases whose grants are steady.
    pub(crate) until: AtomicU64,
    pub(crate) reports: mpsc::UnboundedSender<HandlerReport>,
}

/// A load counts as running for as long as it keeps this.
#[derive(Clone, Default)]
pub(crate) struct LoadPermit(Arc<()>);

impl LoadPermit {
    pub(crate) fn clones(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

/// The news of a handler, for the agent.
pub(crate) enum HandlerEvent {
    WantsToLoad(oneshot::Sender<LoadPermit>),
    Ready,
    Resigned,
    Failed(HandlerError),
}

/// An event of the handler of `item`. The serial shows whether it is from the current lease.
pub(crate) struct HandlerReport {
    pub(crate) item: ItemId,
    pub(crate) serial: u64,
    pub(crate) event: HandlerEvent,
}
