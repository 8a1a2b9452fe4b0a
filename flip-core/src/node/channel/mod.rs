//! The channel to the other servers: sessions, keys, datagrams and streams. Every part of a node
//! sends, so the channel is a field of the context ([`Ctx`](ctx::Ctx)).

pub(crate) mod admission;
pub(crate) mod ctx;
pub(crate) mod history;
pub(crate) mod keys;
pub(crate) mod long;
pub(crate) mod nat;
pub(crate) mod outbox;
pub(crate) mod paths;
pub(crate) mod places;
pub(crate) mod relay;
pub(crate) mod sessions;
pub(crate) mod ways;

use std::sync::Arc;

use crate::config::Config;
use crate::config::translation::Translation;
use crate::node::channel::admission::Refused;
use crate::node::channel::keys::KeyRing;
use crate::node::channel::long::LongMessages;
use crate::node::channel::nat::Nat;
use crate::node::channel::outbox::Outbox;
use crate::node::channel::paths::Paths;
use crate::node::channel::places::ServerPlaces;
use crate::node::channel::sessions::Sessions;
use crate::node::channel::ways::ServerWays;
use crate::wire::seal::Seals;

/// The state of the channel.
pub(crate) struct Channel {
    pub(crate) seals: Seals,
    pub(crate) sessions: Sessions,
    pub(crate) keys: KeyRing,
    pub(crate) outbox: Outbox,
    pub(crate) refused: Refused,
    pub(crate) nat: Nat,
    pub(crate) long: LongMessages,
    pub(crate) paths: Paths,
    pub(crate) places: ServerPlaces,
    pub(crate) ways: ServerWays,
    /// Number of datagrams sent, and their total length in bytes.
    pub(crate) sent: (u64, u64),
}

impl Channel {
    /// Creates the channel of a node that has not heard any server yet.
    pub(crate) fn new(seals: Seals, config: &Config) -> Self {
        Self {
            seals,
            sessions: Sessions::default(),
            keys: KeyRing::default(),
            outbox: Outbox::default(),
            refused: Refused::new(),
            nat: Nat::default(),
            long: LongMessages::default(),
            paths: Paths::default(),
            places: ServerPlaces::default(),
            ways: ServerWays::new(config, ServerWays::default()),
            sent: (0, 0),
        }
    }

    /// Continues with another config. Long messages are asked for again. A server that `is_heard`
    /// stays where it is.
    pub(crate) fn translate(
        &mut self,
        to: &Translation,
        (old, config): (&Config, &Arc<Config>),
        is_heard: impl Fn(usize) -> bool,
    ) {
        // The outbox was emptied before.
        let Self { seals, sessions, keys, outbox: _, refused, nat, long, paths, places, ways, sent: _ } =
            self;
        places.translate(to, (old, config), is_heard);
        *ways = ServerWays::new(config, std::mem::take(ways));
        seals.translate(to, Arc::clone(config));
        sessions.translate(to);
        keys.translate(to);
        refused.translate(to);
        nat.translate(to);
        long.forget();
        paths.translate(to);
    }
}
