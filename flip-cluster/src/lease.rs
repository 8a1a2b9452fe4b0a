//! Leases and their fencing tokens.
//!
//! A handler gets a `Lease`, which is a view of a `Grant`. The agent, on flip's own thread, extends
//! and revokes the grant. The handler reads it through atomics, so `is_held` never waits. Most
//! grants use one *shared* expiry, so that a single store renews thousands of leases.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use flip_core::Time;
use flip_core::id::ItemId;
use flip_runtime::environment::Environment;
use tokio::sync::{mpsc, watch};

use crate::error::HandlerError;

/// A fencing token: a number that grows from each holder of an item to the next.
///
/// Send it with every write, and let the receiver refuse a token below the highest that it has
/// seen.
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
/// A process can be paused between that check and its next write. Only the [`token`](Self::token)
/// closes this gap, and only if the receiver of the write checks it.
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

    /// Completes when the item has to leave this process. Finish and return then: the next holder
    /// starts when the handler has returned, or has been dropped after its
    /// [grace period](crate::SystemBuilder::grace) of 10 seconds by default. Cancel safe.
    pub async fn revoked(&self) {
        self.grant.revoked().await;
    }

    /// Ends the handler's [warm-up](crate::SystemBuilder::warm_up), so that this member becomes the
    /// item's owner. Without a warm-up, it does nothing.
    pub fn ready(&self) {
        let was_ready = self.grant.is_ready.swap(true, Ordering::AcqRel);
        if !was_ready {
            self.grant.report(HandlerEvent::Ready);
        }
    }

    /// Asks for a planned move of the item: the lease is [revoked](Self::revoked), and the item
    /// stays away for 30 s at least. If no other member can take it, it returns after a second.
    pub fn resign(&self) {
        let had_resigned = self.grant.has_resigned.swap(true, Ordering::AcqRel);
        if !had_resigned {
            self.grant.report(HandlerEvent::Resigned);
        }
    }
}

impl<T: fmt::Debug> fmt::Debug for Lease<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease").field("item", &self.item).field("token", &self.grant.token).finish()
    }
}

/// The news of a handler, for the agent.
pub(crate) enum HandlerEvent {
    Ready,
    Resigned,
    Failed(HandlerError),
}

/// An event of the handler of `item`. The token shows whether it is from the current lease.
pub(crate) struct HandlerReport {
    pub(crate) item: ItemId,
    pub(crate) token: u64,
    pub(crate) event: HandlerEvent,
}

/// The state that all leases of a node share.
pub(crate) struct SharedLeaseState {
    /// The shared expiry, in nanoseconds. It covers the leases that every voter has renewed.
    pub(crate) until: AtomicU64,
    pub(crate) reports: mpsc::UnboundedSender<HandlerReport>,
}

/// The state of a lease, which the node's thread shares with the handler.
pub(crate) struct Grant {
    item: ItemId,
    token: u64,
    /// The expiry, in nanoseconds on the clock of `env`.
    until: AtomicU64,
    shared: Arc<SharedLeaseState>,
    /// True if the shared expiry counts for this lease.
    is_shared: AtomicBool,
    is_revoked: watch::Sender<bool>,
    has_warm_up: bool,
    is_ready: AtomicBool,
    has_resigned: AtomicBool,
    env: Arc<dyn Environment>,
}

impl Grant {
    pub(crate) fn new(
        item: ItemId,
        token: u64,
        until: Time,
        shared: Arc<SharedLeaseState>,
        env: Arc<dyn Environment>,
    ) -> Self {
        Self {
            item,
            token,
            until: until.as_nanos().into(),
            shared,
            is_shared: AtomicBool::new(false),
            is_revoked: watch::Sender::new(false),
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

    /// Returns whether new requests may use the item.
    pub(crate) fn is_serving(&self) -> bool {
        self.is_ready.load(Ordering::Acquire) && !self.is_revoked() && self.is_held()
    }

    /// Returns whether this is the lease with that token, and has not been revoked.
    pub(crate) fn is_current(&self, token: u64) -> bool {
        self.token == token && !self.is_revoked()
    }

    pub(crate) fn revoke(&self) {
        self.is_revoked.send_replace(true);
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
        let _ = self.shared.reports.send(HandlerReport { item: self.item, token: self.token, event });
    }
}
