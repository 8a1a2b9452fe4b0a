//! Leases and their fencing tokens, as a program's handler sees them. A `Lease` is a view of a
//! `Grant`, which flip's own thread extends and revokes.

mod grant;

use std::fmt;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(crate) use self::grant::{
    Grant, HandlerEvent, HandlerReport, ItemSettings, LoadPermit, SharedLeaseState,
};
use crate::error::Error;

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
/// A [replicated](crate::SystemBuilder::replicated) item, and one whose config says
/// `"isolated": "keep"`, may be on other members too. Its lease holds until it is revoked.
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

    /// Returns the fencing token. It stays the same while the lease is renewed. It is 0 for an item
    /// that may be on other members too.
    pub fn token(&self) -> Token {
        Token(self.grant.token)
    }

    /// Returns the item's settings: `config` of the cluster, of the system and of this server, and
    /// the item's own keys. A later one wins. If they change, the handler starts again.
    ///
    /// # Errors
    /// If they do not fit the type.
    pub fn config<C: DeserializeOwned>(&self) -> Result<C, Error> {
        let settings = &*self.grant.settings;
        C::deserialize(settings).map_err(|error| {
            let mut why = error.to_string();
            settings.iter().for_each(|(key, value)| hide_texts(&mut why, key, value));
            Error::invalid(format!("the item's settings do not fit {}: {why}", std::any::type_name::<C>()))
        })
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

/// Replaces each text of a setting in a message of serde by its key, because it may be a secret.
fn hide_texts(message: &mut String, key: &str, value: &Value) {
    match value {
        Value::String(text) => {
            for quoted in [format!("{text:?}"), format!("`{text}`")] {
                *message = message.replace(&quoted, &format!("in `{key}`"));
            }
        }
        Value::Array(values) => values.iter().for_each(|value| hide_texts(message, key, value)),
        Value::Object(values) => values.values().for_each(|value| hide_texts(message, key, value)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

impl<T: fmt::Debug> fmt::Debug for Lease<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease").field("item", &self.item).field("token", &self.grant.token).finish()
    }
}
