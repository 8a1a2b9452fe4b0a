//! The channel to the other servers: sessions, keys, datagrams and streams. Every part of a node
//! sends, so the channel is a field of the context ([`Ctx`](ctx::Ctx)).
//!
//! A message takes this way, in methods of `Ctx` that are spread over the files of this module:
//!
//! ```text
//!  out:  outbox (collect) ─► keys (encrypt) ─► addresses, paths (route) ─► driver
//!  in:   driver ─► admission (check, decrypt) ─► sessions, handshake (no replay?) ─► the node
//! ```
//!
//! To *seal* is to encrypt and authenticate. A *stream* is one TCP exchange.

pub(crate) mod addresses;
pub(crate) mod admission;
mod changes;
pub(crate) mod config_hashes;
pub(crate) mod ctx;
pub(crate) mod fragmentation;
pub(crate) mod handshake;
pub(crate) mod history;
pub(crate) mod keys;
mod library_secrets;
pub(crate) mod nat;
pub(crate) mod outbox;
pub(crate) mod paths;
mod rate_limit;
pub(crate) mod refusals;
pub(crate) mod relay;
pub(crate) mod sessions;
mod timer;
pub(crate) mod transports;
pub(crate) mod voting;

use std::sync::Arc;

use crate::base::sorted_map::SortedMap;
use crate::config::Config;
use crate::config::index_map::IndexMap;
use crate::node::channel::addresses::PeerAddresses;
use crate::node::channel::fragmentation::LongMessages;
use crate::node::channel::keys::KeyDistribution;
use crate::node::channel::nat::NatDetector;
use crate::node::channel::outbox::Outbox;
use crate::node::channel::paths::PathTable;
use crate::node::channel::refusals::RefusedDatagrams;
use crate::node::channel::sessions::Sessions;
use crate::node::channel::transports::TransportState;
use crate::wire::seal::PacketSealer;

/// The state of the channel.
pub(crate) struct Channel {
    pub(crate) seals: PacketSealer,
    pub(crate) sessions: Sessions,
    pub(crate) keys: KeyDistribution,
    pub(crate) outbox: Outbox,
    pub(crate) refused: RefusedDatagrams,
    pub(crate) nat: NatDetector,
    pub(crate) long_messages: LongMessages,
    /// Only for the servers to which a transport may be blocked.
    pub(crate) transports: SortedMap<usize, TransportState>,
    pub(crate) addresses: PeerAddresses,
    pub(crate) paths: PathTable,
    /// Number of datagrams sent, and their total length in bytes.
    pub(crate) sent: (u64, u64),
}

impl Channel {
    pub(crate) fn new(seals: PacketSealer, config: &Config) -> Self {
        Self {
            seals,
            sessions: Sessions::default(),
            keys: KeyDistribution::default(),
            outbox: Outbox::default(),
            refused: RefusedDatagrams::default(),
            nat: NatDetector::default(),
            long_messages: LongMessages::default(),
            transports: SortedMap::new(),
            addresses: PeerAddresses::default(),
            paths: PathTable::new(config, PathTable::default()),
            sent: (0, 0),
        }
    }

    /// Switches to another config, in which the servers may have other positions. Long messages in
    /// transit are dropped. A server that `is_heard` keeps its current address.
    pub(crate) fn reindex(
        &mut self,
        to: &IndexMap,
        old: &Config,
        config: &Arc<Config>,
        is_heard: impl Fn(usize) -> bool,
    ) {
        let Self {
            seals,
            sessions,
            keys,
            outbox,
            refused,
            nat,
            long_messages,
            transports,
            addresses,
            paths,
            sent: _,
        } = self;
        debug_assert!(outbox.is_empty(), "the outbox must be flushed before positions change");

        addresses.reindex(to, old, config, is_heard);
        *paths = PathTable::new(config, std::mem::take(paths));
        seals.reindex(to, Arc::clone(config));
        sessions.reindex(to);
        keys.reindex(to);
        refused.reindex(to);
        nat.reindex(to);
        // Open requests are made again.
        *long_messages = LongMessages::default();
        to.map_of_servers(transports);
    }
}
