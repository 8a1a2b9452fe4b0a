//! Checks of the first bytes of a packet or frame. They need no cipher, and reject noise before it
//! costs anything.
//!
//! The node uses its [`HeaderFilter`] for datagrams. The driver has the same one, and checks the
//! header of a frame before it reads the rest.
//!
//! `seal` has the layout of the header. A *packet* is a member's encrypted datagram, and a *frame*
//! is sent over TCP. The header's MAC covers the destination address, so a packet is *sealed for*
//! one receiver.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::join::{self, JOIN_MAGIC, JoinDirection};
use super::seal::{
    HEADER_LEN, HEADER_MAC_RANGE, HeaderMac, OVERHEAD, PacketHeader, VERSION_BASE, WIRE_VERSION,
    associated_data,
};
use crate::base::event::Refusal;
use crate::base::id::ShortId;
use crate::base::limits;
use crate::config::Config;

/// Compares headers with the keys and servers that a node knows. It never changes: the node
/// replaces it.
pub struct HeaderFilter {
    config: Arc<Config>,
    /// The address at which this node listens.
    local_addr: SocketAddr,
    keys: Vec<HeaderKey>,
    /// The newest wire version that the node understands.
    newest_version: u8,
}

/// The secrets that check the headers for one key in one wire version.
pub(super) struct HeaderKey {
    pub(super) wire: u8,
    /// Id of the key.
    pub(super) key: u8,
    pub(super) mac: HeaderMac,
    /// The tag in frames of servers that want to join.
    pub(super) join_tag: [u8; 4],
}

impl HeaderFilter {
    pub(super) const fn new(
        config: Arc<Config>,
        local_addr: SocketAddr,
        keys: Vec<HeaderKey>,
        newest_version: u8,
    ) -> Self {
        Self { config, local_addr, keys, newest_version }
    }

    /// Checks version, key, header MAC and sender of a packet.
    ///
    /// # Errors
    /// The reason for the refusal.
    pub fn packet(&self, head: &[u8; HEADER_LEN]) -> Result<PacketHeader, Refusal> {
        let wire = head[0].wrapping_sub(VERSION_BASE);
        if !(WIRE_VERSION..=self.newest_version).contains(&wire) {
            return Err(Refusal::Version);
        }
        if !self.is_sealed_for(head, self.local_addr) {
            return Err(Refusal::Cluster);
        }

        let server = self.possible_senders(head).next().ok_or(Refusal::Sender)?;
        Ok(PacketHeader { wire, key: head[1], server, session: u64_at(head, 8), counter: u64_at(head, 16) })
    }

    /// Returns the servers that may have sent a packet, the most likely one first. The header has
    /// only a 16-bit short id, and a sender whose config lists other servers may have another short
    /// id there than here. Each sender has its own key, so decryption shows which server it is.
    pub(crate) fn possible_senders(&self, head: &[u8; HEADER_LEN]) -> impl Iterator<Item = usize> + use<'_> {
        let servers = &self.config.servers;
        let short = sender_of(head);
        // The other servers are looked up lazily. That takes an index, which most configs never
        // need.
        let others = std::iter::once_with(move || servers.with_alternative_short_id(short)).flatten();
        servers.with_short(short).into_iter().chain(others)
    }

    /// Checks the length and the header of a frame that starts an exchange, either from a member or
    /// from a server that joins.
    ///
    /// # Errors
    /// The reason for the refusal.
    pub fn frame(&self, head: &[u8; HEADER_LEN], len: usize) -> Result<(), Refusal> {
        if head[0] == JOIN_MAGIC {
            return self.join_frame(head, len);
        }

        if !(limits::MIN_DATAGRAM_LEN..=limits::MAX_FRAME_LEN).contains(&len) {
            return Err(Refusal::Length);
        }
        self.packet(head)?;
        Ok(())
    }

    /// Checks the length and the header of a request in the format of [`join`].
    fn join_frame(&self, head: &[u8; HEADER_LEN], len: usize) -> Result<(), Refusal> {
        if !(OVERHEAD..=limits::MAX_JOIN_REQUEST_LEN).contains(&len) {
            return Err(Refusal::Length);
        }

        let has_known_key = self.keys.iter().any(|known| {
            known.wire == WIRE_VERSION
                && join::header_matches(head, JoinDirection::Question, known.key, known.join_tag)
        });
        if has_known_key { Ok(()) } else { Err(Refusal::Cluster) }
    }

    /// Returns the address at which this node listens.
    pub(crate) const fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Returns whether a header names a key that this node has.
    pub(crate) fn has_key_of(&self, head: &[u8; HEADER_LEN]) -> bool {
        self.key_of(head).is_some()
    }

    /// Returns whether a header has the header MAC of a packet that was sealed for `addr`.
    pub(crate) fn is_sealed_for(&self, head: &[u8; HEADER_LEN], addr: SocketAddr) -> bool {
        self.key_of(head)
            .is_some_and(|known| known.mac.compute(&associated_data(head, addr)) == head[HEADER_MAC_RANGE])
    }

    fn key_of(&self, head: &[u8; HEADER_LEN]) -> Option<&HeaderKey> {
        let wire = head[0].wrapping_sub(VERSION_BASE);
        self.keys.iter().find(|known| known.wire == wire && known.key == head[1])
    }

    /// Returns the number of servers in the config with this IP address, on any port.
    #[must_use]
    pub fn servers_at(&self, ip: IpAddr) -> usize {
        self.config.servers.iter().filter(|server| server.ips().any(|own| own == ip)).count()
    }
}

/// Returns the sender that the header of a packet names.
pub(crate) const fn sender_of(head: &[u8; HEADER_LEN]) -> ShortId {
    ShortId(u16::from_be_bytes([head[2], head[3]]))
}

/// Returns the big-endian number at this offset of a header.
fn u64_at(head: &[u8; HEADER_LEN], offset: usize) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|at| head[offset + at]))
}

#[cfg(test)]
mod tests {
    use super::super::join::{JoinRequest, JoinRequestFrame, seal};
    use super::super::ring::KeyRing;
    use super::super::seal::PacketSealer;
    use super::*;
    use crate::config::ClusterKey;
    use crate::testing;

    fn head(frame: &[u8]) -> [u8; HEADER_LEN] {
        *frame.first_chunk().expect("a whole header")
    }

    fn question(key: &ClusterKey, direction: JoinDirection) -> [u8; HEADER_LEN] {
        let question =
            JoinRequestFrame { attempt: [1; 16], challenge: [2; 16], wish: JoinRequest::Page(None) };
        head(&seal(key, "test", direction, &question, [3; 24]))
    }

    #[test]
    fn frames_are_refused_by_their_header_and_length() {
        let config = Arc::new(testing::config("abc", "b"));
        let key = config.key.clone();
        let seals = PacketSealer::new(Arc::clone(&config), KeyRing::new(key.clone()), 7);
        let (filter, to) = (seals.filter(), config.my().addr);
        let of = |ids, key: &ClusterKey| {
            let mut seals =
                PacketSealer::new(Arc::new(testing::config(ids, "d")), KeyRing::new(key.clone()), 7);
            head(&seals.seal(to, WIRE_VERSION, 0, b"", 1))
        };
        let mut a = PacketSealer::new(Arc::new(testing::config("abc", "a")), KeyRing::new(key.clone()), 7);
        let member = head(&a.seal(to, WIRE_VERSION, 0, b"", 1));
        let (other, joins) = (ClusterKey([8; 32]), question(&key, JoinDirection::Question));
        let mut later = joins;
        later[0] += 1;
        let some = limits::MIN_DATAGRAM_LEN;
        for (what, head, len, expected) in [
            ("a member", member, some, Ok(())),
            ("a member's longest", member, limits::MAX_FRAME_LEN, Ok(())),
            ("too long", member, limits::MAX_FRAME_LEN + 1, Err(Refusal::Length)),
            ("too short", member, some - 1, Err(Refusal::Length)),
            ("no server of the config", of("abcd", &key), some, Err(Refusal::Sender)),
            ("another key", of("abcd", &other), some, Err(Refusal::Cluster)),
            ("another protocol", *b"GET / HTTP/1.1\r\nHost: example.or", some, Err(Refusal::Version)),
            ("who joins", joins, OVERHEAD, Ok(())),
            ("who joins with a story", joins, limits::MAX_JOIN_REQUEST_LEN + 1, Err(Refusal::Length)),
            (
                "who joins with another key",
                question(&other, JoinDirection::Question),
                some,
                Err(Refusal::Cluster),
            ),
            ("an answer to who joins", question(&key, JoinDirection::Answer), some, Err(Refusal::Cluster)),
            ("who joins in a later version", later, some, Err(Refusal::Version)),
        ] {
            assert_eq!(filter.frame(&head, len), expected, "{what}");
        }
    }
}
