//! Checks of the first bytes of a packet or frame. They need no cipher, and reject noise before it
//! costs anything.
//!
//! The node uses its [`Filter`] for datagrams. The driver has the same one, and checks the header
//! of a frame before it reads the rest.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::join::{self, JOIN, Way};
use super::seal::{HEADER, Header, MARK, Marker, OVERHEAD, VERSION_BASE, WIRE, bound};
use crate::base::event::Refusal;
use crate::base::id::ShortId;
use crate::base::limits;
use crate::config::Config;

/// Compares headers with the keys and servers that a node knows. It never changes: the node
/// replaces it.
pub struct Filter {
    config: Arc<Config>,
    /// The address at which this node listens.
    here: SocketAddr,
    known: Vec<KnownHeader>,
    /// The newest wire version that the node understands.
    newest: u8,
}

/// The header fields that a key has in one wire version.
pub(super) struct KnownHeader {
    pub(super) wire: u8,
    /// Id of the key.
    pub(super) key: u8,
    pub(super) marker: Marker,
    /// The tag in frames of servers that want to join.
    pub(super) joins: [u8; 4],
}

impl Filter {
    pub(super) const fn new(
        config: Arc<Config>,
        here: SocketAddr,
        known: Vec<KnownHeader>,
        newest: u8,
    ) -> Self {
        Self { config, here, known, newest }
    }

    /// Checks version, key, mark and sender of a packet.
    ///
    /// # Errors
    /// The reason for the refusal.
    pub fn packet(&self, head: &[u8; HEADER]) -> Result<Header, Refusal> {
        let wire = head[0].wrapping_sub(VERSION_BASE);
        if !(WIRE..=self.newest).contains(&wire) {
            return Err(Refusal::Version);
        }
        let mark = self.key_of(head).ok_or(Refusal::Cluster)?.marker.mark(&bound(head, self.here));
        if mark != head[MARK] {
            return Err(Refusal::Cluster);
        }
        let sender = ShortId(u16::from_be_bytes([head[2], head[3]]));
        let server = self.config.server_index(sender).ok_or(Refusal::Sender)?;
        Ok(Header { wire, key: head[1], server, session: be64(&head[8..16]), counter: be64(&head[16..24]) })
    }

    /// Checks the length and the header of a frame that starts an exchange, either from a member or
    /// from a server that joins.
    ///
    /// # Errors
    /// The reason for the refusal.
    pub fn frame(&self, head: &[u8; HEADER], len: usize) -> Result<(), Refusal> {
        let joins = head[0] == JOIN;
        let lengths = if joins { OVERHEAD..=limits::JOIN_QUESTION } else { limits::SHORTEST..=limits::FRAME };
        if !lengths.contains(&len) {
            return Err(Refusal::Length);
        }
        if !joins {
            return self.packet(head).map(drop);
        }
        let known = |known: &KnownHeader| {
            known.wire == WIRE && join::is_marked(head, Way::Question, known.key, known.joins)
        };
        if self.known.iter().any(known) { Ok(()) } else { Err(Refusal::Cluster) }
    }

    /// Returns the address at which this node listens.
    pub(crate) const fn here(&self) -> SocketAddr {
        self.here
    }

    /// Returns whether a header names a key that this node has.
    pub(crate) fn has_key_of(&self, head: &[u8; HEADER]) -> bool {
        self.key_of(head).is_some()
    }

    /// Returns whether a header has the mark of a packet that was sealed for `addr`.
    pub(crate) fn is_sealed_for(&self, head: &[u8; HEADER], addr: SocketAddr) -> bool {
        self.key_of(head).is_some_and(|known| known.marker.mark(&bound(head, addr)) == head[MARK])
    }

    fn key_of(&self, head: &[u8; HEADER]) -> Option<&KnownHeader> {
        let wire = head[0].wrapping_sub(VERSION_BASE);
        self.known.iter().find(|known| known.wire == wire && known.key == head[1])
    }

    /// Returns the number of servers in the config with this IP address, on any port.
    #[must_use]
    pub fn servers_at(&self, ip: IpAddr) -> usize {
        self.config.servers.iter().filter(|server| server.ips().any(|own| own == ip)).count()
    }
}

fn be64(bytes: &[u8]) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(bytes);
    u64::from_be_bytes(word)
}

#[cfg(test)]
mod tests {
    use super::super::join::{Question, Wish, seal};
    use super::super::ring::Ring;
    use super::super::seal::Seals;
    use super::*;
    use crate::config::ClusterKey;
    use crate::testing;

    fn head(frame: &[u8]) -> [u8; HEADER] {
        *frame.first_chunk().expect("a whole header")
    }

    fn question(key: &ClusterKey, way: Way) -> [u8; HEADER] {
        let question = Question { attempt: [1; 16], challenge: [2; 16], wish: Wish::Page(None) };
        head(&seal(key, "test", way, &question, [3; 24]))
    }

    #[test]
    fn frames_are_refused_by_their_header_and_length() {
        let config = Arc::new(testing::config("abc", "b"));
        let key = config.key.clone();
        let seals = Seals::new(Arc::clone(&config), Ring::new(key.clone()), 7);
        let (filter, to) = (seals.filter(), config.my().addr);
        let of = |ids, key: &ClusterKey| {
            let mut seals = Seals::new(Arc::new(testing::config(ids, "d")), Ring::new(key.clone()), 7);
            head(&seals.seal(to, WIRE, 0, b"", 1))
        };
        let mut a = Seals::new(Arc::new(testing::config("abc", "a")), Ring::new(key.clone()), 7);
        let member = head(&a.seal(to, WIRE, 0, b"", 1));
        let (other, joins) = (ClusterKey([8; 32]), question(&key, Way::Question));
        let mut later = joins;
        later[0] += 1;
        let some = limits::SHORTEST;
        for (what, head, len, expected) in [
            ("a member", member, some, Ok(())),
            ("a member's longest", member, limits::FRAME, Ok(())),
            ("too long", member, limits::FRAME + 1, Err(Refusal::Length)),
            ("too short", member, some - 1, Err(Refusal::Length)),
            ("no server of the config", of("abcd", &key), some, Err(Refusal::Sender)),
            ("another key", of("abcd", &other), some, Err(Refusal::Cluster)),
            ("another protocol", *b"GET / HTTP/1.1\r\nHost: example.or", some, Err(Refusal::Version)),
            ("who joins", joins, OVERHEAD, Ok(())),
            ("who joins with a story", joins, limits::JOIN_QUESTION + 1, Err(Refusal::Length)),
            ("who joins with another key", question(&other, Way::Question), some, Err(Refusal::Cluster)),
            ("an answer to who joins", question(&key, Way::Answer), some, Err(Refusal::Cluster)),
            ("who joins in a later version", later, some, Err(Refusal::Version)),
        ] {
            assert_eq!(filter.frame(&head, len), expected, "{what}");
        }
    }
}
