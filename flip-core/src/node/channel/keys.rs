//! Chooses the key with which each message is *sealed* (encrypted and authenticated), and tracks
//! which keys the other servers have.
//!
//! The *ring* is the cluster's set of up to three keys. All of them open messages, and the *active*
//! key seals them. The ring's version grows with each change, and 0 means that it was never
//! changed. `gossip::keys` runs the `flip key` commands that change it:
//!
//! ```text
//!  add:           ring + key ───────────────▶ sent to all live servers ─▶ all have it: done
//!  use, remove:   all live servers have the current ring? ──▶ the changed ring, sent as above
//! ```
//!
//! A node piggybacks its key ids on everything it sends to a member that is not known to have the
//! same ring. Whichever of the two has the newer ring responds with it. So a server that was away
//! learns about changes from any member with which it shares a key.
//!
//! Until a server has announced that it has the active key, messages to it are sealed with the key
//! that it used last. For a server that never sent anything, the key varies: if each side of a
//! split cluster has changed to a new key, only an older key is known to both.

use crate::base::event::Event;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::interface::StateWrite;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::report::status::KeyStatus;
use crate::wire::message::{KeyIds, Message, NewRing};
use crate::wire::ring::{KeyRing, RingStamp, key_id};
use crate::wire::seal::WIRE_VERSION;
use crate::wire::stored::StoredKeys;

/// The keys that other servers have, and the change of the ring that is in progress.
#[derive(Debug, Default)]
pub(crate) struct KeyDistribution {
    /// The keys that each server announced.
    pub(crate) peer_keys: SortedMap<usize, KeyIds>,
    pub(crate) change: Option<RingChange>,
    /// True once the state dir has the ring.
    pub(crate) is_stored: bool,
}

impl KeyDistribution {
    pub(crate) fn reindex(&mut self, to: &IndexMap) {
        let Self { peer_keys, change: _, is_stored: _ } = self;
        to.map_of_servers(peer_keys);
    }
}

/// A change of the ring that was requested on this node.
#[derive(Debug)]
pub(crate) struct RingChange {
    /// The id of the command that waits for the result.
    pub(crate) requester: u64,
    /// The change in a few words, for the operator.
    pub(crate) description: String,
    /// The ring to adopt once all servers have the current one; none if it has been adopted.
    pub(crate) next: Option<KeyRing>,
    pub(crate) since: Time,
}

impl Ctx {
    /// Seals a body for `to`, with a key and in a wire version that it knows.
    pub(crate) fn seal(&mut self, to: usize, body: &[u8]) -> Vec<u8> {
        let random = self.random_number();
        let wire = self.wire_version_for(to);
        let key = self.key_for(to, random);
        self.channel.seals.seal(self.addr_of(to), wire, key, body, random)
    }

    /// Returns the id of the key for messages to a server: the active one if it is known to have
    /// that, otherwise the one that it used last.
    pub(crate) fn key_for(&self, to: usize, random: u64) -> u8 {
        let ring = self.channel.seals.ring();
        let active = ring.active();
        if self.channel.keys.peer_keys.get(&to).is_some_and(|keys| keys.ids.contains(&active)) {
            return active;
        }

        if let Some(used) = self.channel.sessions.key(to)
            && ring.ids().any(|id| id == used)
        {
            return used;
        }

        // Nothing is known of the server, so this guesses. Each other key gets one of four turns,
        // and the active key gets the rest: a server that was away for a while has that key in its
        // config file.
        let turn = usize::try_from(random % 4).unwrap_or_default();
        ring.ids().filter(|id| *id != active).nth(turn).unwrap_or(active)
    }

    /// Returns the wire version for messages to a server: the newest one if the server and all
    /// voters support it.
    pub(crate) fn wire_version_for(&self, to: usize) -> u8 {
        let newest = self.channel.seals.newest();
        let supports = |server: usize| {
            server == self.config.me || self.channel.sessions.wire_version(server) >= Some(newest)
        };
        if newest > WIRE_VERSION && supports(to) && self.config.voters.iter().all(|voter| supports(*voter)) {
            newest
        } else {
            WIRE_VERSION
        }
    }

    pub(crate) fn ring_stamp(&self) -> RingStamp {
        self.channel.seals.ring().stamp()
    }

    /// Returns the message that announces this node's keys. It asks for no answer.
    pub(crate) fn own_key_ids(&self) -> KeyIds {
        let ring = self.channel.seals.ring();
        KeyIds { stamp: ring.stamp(), ids: ring.ids().collect(), active: ring.active(), want: false }
    }

    pub(crate) fn has_current_ring(&self, server: usize) -> bool {
        self.channel.keys.peer_keys.get(&server).is_some_and(|keys| keys.stamp == self.ring_stamp())
    }

    /// Returns the keys that go along with a datagram to a member; none if it is known to have the
    /// same ring. A ring that was never changed is not announced.
    pub(crate) fn piggybacked_keys(&self, to: usize) -> Option<Message> {
        let has_changed = self.ring_stamp().version > 0;
        if !has_changed || !self.channel.sessions.is_live(to) || self.has_current_ring(to) {
            return None;
        }
        Some(Message::Keys(KeyIds { want: true, ..self.own_key_ids() }))
    }

    /// Sends the whole ring to a server.
    pub(crate) fn send_ring(&mut self, to: usize) {
        let ring = self.channel.seals.ring();
        let keys = ring.keys().iter().map(|key| key.0).collect();
        let new = NewRing { version: ring.stamp().version, active: ring.active(), keys };
        self.send(to, &Message::Ring(new));
    }

    /// Replaces the ring. The new one is on the disk before any other server learns about it.
    pub(crate) fn adopt_ring(&mut self, ring: KeyRing) {
        self.store_ring(ring.clone());
        self.event(Event::KeysChanged { ids: ring.ids().collect(), active: ring.active() });
        self.channel.seals.set_ring(ring);
        // A server that has not learned about the change may still use a removed key.
        self.timers.set(NodeTimer::RetireKeys, self.now + limits::KEY_GRACE_PERIOD);
    }

    /// Stores the ring when another server first proves that it has one of its keys. A later start
    /// needs that key even if the config has another one by then. Before, the key of the config may
    /// be a mistake, which would outrank the cluster's key once the file is corrected.
    pub(crate) fn note_shared_ring(&mut self) {
        if !self.channel.keys.is_stored {
            self.store_ring(self.channel.seals.ring().clone());
        }
    }

    pub(crate) fn store_ring(&mut self, ring: KeyRing) {
        self.channel.keys.is_stored = true;
        self.emit(StateWrite::Keys(StoredKeys::new(&self.config.key, ring)));
    }

    /// Returns the keys, and which servers are known to have each of them.
    pub(crate) fn key_status(&self) -> Vec<KeyStatus> {
        let ring = self.channel.seals.ring();
        ring.ids()
            .map(|id| KeyStatus {
                id: format!("{id:02x}"),
                in_use: id == ring.active(),
                in_config: id == key_id(&self.config.key),
                servers: self.servers_with_key(id),
            })
            .collect()
    }

    /// Returns the names of the servers that are known to have a key.
    fn servers_with_key(&self, id: u8) -> Vec<String> {
        let with_key = (0..self.config.servers.len()).filter(|&server| {
            server == self.config.me
                || self.channel.keys.peer_keys.get(&server).is_some_and(|keys| keys.ids.contains(&id))
                || self.channel.sessions.key(server) == Some(id)
        });
        with_key.map(|server| self.server_name(server)).collect()
    }
}
