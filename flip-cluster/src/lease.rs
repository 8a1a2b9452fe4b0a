//! Leases and their fencing tokens, as a program's handler sees them. A `Lease` is a view of a
//! `Grant`, which flip's own thread extends and revokes.

mod grant;

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub(crate) use self::grant::{Grant, HandlerEvent, HandlerReport, LoadPermit, SharedLeaseState};

/// A fencing token: a number that grows from each holder of an item to the next.
///
/// Send it with every write, and let the receiver refuse a token below the highest that it has
/// seen. `Token::from` makes one of a stored number, and for serde it is that number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Token(u64);

impl Token {
    /// Returns the number. It is below 2<sup>63</sup>, so it fits an SQL `bigint`.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl From<u64> for Token {
    fn from(number: u64) -> Self {
        Self(number)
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
    /// [grace period](crate::SystemBuilder::grace) of 10 seconds by default. It also completes
    /// when the lease is lost, so ask [`has_time_to_finish`](Self::has_time_to_finish) before you
    /// begin a write that must not be torn. Cancel safe.
    pub async fn revoked(&self) {
        self.grant.revoked().await;
    }

    /// Tells a planned move from a lost lease, once the lease is [revoked](Self::revoked). If it
    /// is true, the handler has its grace period. If it is false, as after a cut, the handler is
    /// dropped within a moment. Before a revocation it is the same as [`is_held`](Self::is_held).
    pub fn has_time_to_finish(&self) -> bool {
        self.grant.has_time_to_finish()
    }

    /// Ends the handler's [warm-up](crate::SystemBuilder::warm_up), so that this member becomes the
    /// item's owner. Without a warm-up, it does nothing.
    pub fn ready(&self) {
        self.grant.mark_ready();
    }

    /// Asks for a planned move of the item: the lease is [revoked](Self::revoked), and the item
    /// stays away for 30 s at least. If no other member can take it, it returns after a second.
    pub fn resign(&self) {
        self.grant.resign();
    }
}

impl<T: fmt::Debug> fmt::Debug for Lease<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease").field("item", &self.item).field("token", &self.grant.token).finish()
    }
}
