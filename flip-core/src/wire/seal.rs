//! The authenticated encryption ("seal") of a datagram or frame, wire version 1: 48 bytes of
//! overhead.
//!
//! ```text
//!  0  u8   version = 0xF1
//!  1  u8   key id                first byte of blake3(cluster key), which selects the key
//!  2  u16  sender                short id of the sending server
//!  4  [4]  header MAC            keyed hash of the rest of the header and the destination
//!  8  u64  session               random at process start
//! 16  u64  counter               +1 per packet of this session
//! 24  u64  random                keeps the nonce unique if a machine's snapshot is run twice
//! 32  ...  ciphertext
//!  +16     Poly1305 tag          associated data = bytes 0..32 and the destination: 16 bytes
//!                                (IPv4 as ::ffff:a.b.c.d, RFC 4291 section 2.5.5.2) and the port
//! ```
//!
//! The cipher is XChaCha20-Poly1305 with nonce = bytes 8..32 and one key per sender. So a packet
//! cannot pass for another member's, nor for one of a cluster with another id.
//!
//! A packet also opens only at the address that it was sealed for. Without that, an attacker could
//! copy a packet that grants a lease to server A, and send it to server B. B has never seen that
//! counter, so its check for replays would pass, and B would take the grant for its own.
//!
//! A datagram gets the cheapest checks first, so that a flood costs a comparison or a short hash
//! each. [`PacketSealer::header`] checks length, version, header MAC and sender, and allocates
//! nothing. Before [`PacketSealer::open`], the caller checks the replay window, and a rate limit
//! on decryption for each sender. An attacker who copies headers from the network and changes their
//! counters cannot compute the header MAC, and so uses up nobody's rate limit.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

#[cfg(not(any(test, feature = "sweeps")))]
use chacha20poly1305::XChaCha20Poly1305;
#[cfg(not(any(test, feature = "sweeps")))]
use chacha20poly1305::aead::{AeadInOut, KeyInit};
use chacha20poly1305::{Tag, XNonce};

use super::filter::{HeaderFilter, HeaderKey};
use super::ring::{KeyRing, key_id};
use crate::base::event::Refusal;
use crate::config::ClusterKey;
use crate::config::Config;
use crate::config::index_map::IndexMap;
#[cfg(any(test, feature = "sweeps"))]
use crate::sim::cipher::SimCipher as XChaCha20Poly1305;

/// The wire version that this release supports.
pub const WIRE_VERSION: u8 = 1;
/// The next wire version. It exists in tests only: its version byte and key derivation differ.
#[cfg(any(test, feature = "sim"))]
pub const NEXT_WIRE_VERSION: u8 = 2;
/// The first byte of every packet is this plus the wire version.
pub(super) const VERSION_BASE: u8 = 0xF0;
/// Length of the header, in bytes. The ciphertext follows it.
pub const HEADER_LEN: usize = 32;
/// Number of bytes that a seal adds to the plain text.
pub const OVERHEAD: usize = HEADER_LEN + TAG_LEN;
pub(super) const TAG_LEN: usize = 16;
/// The position of the MAC in a header.
pub(super) const HEADER_MAC_RANGE: std::ops::Range<usize> = 4..8;
/// Length of a header and the destination address, in bytes.
pub(super) const AAD_LEN: usize = HEADER_LEN + 18;

/// Seals the packets of this process, and opens those of others.
pub struct PacketSealer {
    config: Arc<Config>,
    /// The cluster's keys: several during a key rotation. All of them open packets, and the
    /// *active* one is the default for sealing.
    ring: KeyRing,
    /// One more key that opens packets: the setting `also_accept` at the start. It is a setting of
    /// this process alone, so it is not in the ring, which all members share.
    accepted_key: Option<ClusterKey>,
    /// One entry for each of these keys and each wire version in use. Keys that have left the ring
    /// stay here until `retire`.
    keys: Vec<KeyMaterial>,
    /// The filter for headers. It is replaced when the keys or the config change.
    filter: Arc<HeaderFilter>,
    /// The newest wire version that this node supports.
    newest_version: u8,
    session: u64,
    counter: u64,
    /// The address at which this process listens, even if a later config has another one.
    local_addr: SocketAddr,
}

/// The secrets that are derived from one cluster key for one wire version.
struct KeyMaterial {
    wire: u8,
    /// The id of the key.
    id: u8,
    mac: HeaderMac,
    key: ClusterKey,
    /// The ciphers by server, created on first use.
    ciphers: BTreeMap<usize, Cipher>,
}

/// The header of a packet. It is unproven until the seal is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PacketHeader {
    /// Wire version.
    pub wire: u8,
    /// Id of the key.
    pub key: u8,
    /// Position of the sender in the config.
    pub server: usize,
    /// Random number of the sender's process.
    pub session: u64,
    /// Number of the packet in its session.
    pub counter: u64,
}

impl PacketSealer {
    /// Creates the sealer of this node. `session` must be random and never used before.
    #[must_use]
    pub fn new(config: Arc<Config>, ring: KeyRing, session: u64) -> Self {
        let local_addr = config.my().addr;
        let filter = Arc::new(HeaderFilter::new(Arc::clone(&config), local_addr, Vec::new(), WIRE_VERSION));
        let mut sealer = Self {
            accepted_key: config.accepted_key.clone(),
            config,
            ring: ring.clone(),
            keys: Vec::new(),
            filter,
            newest_version: WIRE_VERSION,
            session,
            counter: 0,
            local_addr,
        };
        sealer.set_ring(ring);
        sealer
    }

    /// Seals `body` for the server that listens at `to`. If this node has no key with the id `key`,
    /// its active key is used. If it does not support version `wire`, the active key and
    /// `WIRE_VERSION` are used. `random` must be fresh for every call.
    pub fn seal(&mut self, to: SocketAddr, wire: u8, key: u8, body: &[u8], random: u64) -> Vec<u8> {
        self.counter += 1;
        let me = self.config.my().short;
        let position = self.key_index(wire, key);
        let material = &self.keys[position];

        let mut out = Vec::with_capacity(body.len() + OVERHEAD);
        out.extend_from_slice(&[VERSION_BASE + material.wire, material.id]);
        out.extend_from_slice(&me.0.to_be_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.session.to_be_bytes());
        out.extend_from_slice(&self.counter.to_be_bytes());
        out.extend_from_slice(&random.to_be_bytes());

        let mac = material.mac.compute(&associated_data(&out, to));
        out[HEADER_MAC_RANGE].copy_from_slice(&mac);

        out.extend_from_slice(body);

        let cipher = self.cipher(position, self.config.me);
        let (header, text) = out.split_at_mut(HEADER_LEN);
        let tag = cipher.seal(&associated_data(header, to), &nonce(header), text);
        out.extend_from_slice(&tag);
        out
    }

    /// Performs the checks that cost nothing: length (`shortest` to `longest` bytes), version, key,
    /// header MAC and sender.
    ///
    /// # Errors
    /// The reason for the refusal.
    pub fn header(&self, data: &[u8], shortest: usize, longest: usize) -> Result<PacketHeader, Refusal> {
        if data.len() < shortest.max(OVERHEAD) || data.len() > longest {
            return Err(Refusal::Length);
        }
        self.filter.packet(data.first_chunk().ok_or(Refusal::Length)?)
    }

    /// Opens a packet into `body`, which must be empty. `header` is the result of
    /// [`PacketSealer::header`] for this packet.
    ///
    /// # Errors
    /// If the packet was forged or damaged, or is for another server. The content of `body` must
    /// not be used then.
    pub fn open(&mut self, header: &PacketHeader, data: &[u8], body: &mut Vec<u8>) -> Result<(), Refusal> {
        let (head, rest) = data.split_at_checked(HEADER_LEN).ok_or(Refusal::Length)?;
        let (text, tag) = rest.split_at_checked(rest.len().wrapping_sub(TAG_LEN)).ok_or(Refusal::Length)?;
        let tag = tag.try_into().map_err(|_| Refusal::Length)?;

        body.extend_from_slice(text);
        let aad = associated_data(head, self.local_addr);
        let cipher = self.cipher(self.key_index(header.wire, header.key), header.server);
        cipher.open(&aad, &nonce(head), body, tag).map_err(|_| Refusal::Seal)
    }

    /// Replaces the ring. Keys that are not in the new one still open packets until
    /// [`PacketSealer::retire`].
    pub fn set_ring(&mut self, ring: KeyRing) {
        let old = std::mem::take(&mut self.keys);
        self.ring = ring;
        for wire in WIRE_VERSION..=self.newest_version {
            for key in Vec::from_iter(self.opening_keys().cloned()) {
                let mac = HeaderMac::new(wire, &key, &self.config.cluster_id);
                self.keys.push(KeyMaterial { wire, id: key_id(&key), mac, key, ciphers: BTreeMap::new() });
            }
        }

        let ids: Vec<_> = self.opening_keys().map(key_id).collect();
        self.keys.extend(old.into_iter().filter(|material| !ids.contains(&material.id)));
        self.rebuild_filter();
    }

    /// Switches to another config of the same cluster.
    pub fn reindex(&mut self, to: &IndexMap, config: Arc<Config>) {
        for KeyMaterial { wire: _, id: _, mac: _, key: _, ciphers } in &mut self.keys {
            to.by_server(ciphers);
        }
        self.config = config;
        self.rebuild_filter();
    }

    /// Drops all keys that are not in the ring.
    pub fn retire(&mut self) {
        let ids: Vec<_> = self.opening_keys().map(key_id).collect();
        self.keys.retain(|material| ids.contains(&material.id));
        self.rebuild_filter();
    }

    fn rebuild_filter(&mut self) {
        let known = self.keys.iter().map(|material| HeaderKey {
            wire: material.wire,
            key: material.id,
            mac: material.mac.clone(),
            join_tag: cluster_tag(&material.key, &self.config.cluster_id),
        });
        let config = Arc::clone(&self.config);
        self.filter =
            Arc::new(HeaderFilter::new(config, self.local_addr, known.collect(), self.newest_version));
    }

    /// Returns the filter for headers.
    #[must_use]
    pub const fn filter(&self) -> &Arc<HeaderFilter> {
        &self.filter
    }

    /// Enables every wire version up to this one.
    #[cfg(any(test, feature = "sim"))]
    pub fn speak(&mut self, newest: u8) {
        self.newest_version = newest;
        self.set_ring(self.ring.clone());
    }

    /// Returns the newest wire version that this node supports.
    #[must_use]
    pub const fn newest(&self) -> u8 {
        self.newest_version
    }

    /// Returns the ring.
    #[must_use]
    pub const fn ring(&self) -> &KeyRing {
        &self.ring
    }

    /// Returns the keys that open messages.
    pub(crate) fn opening_keys(&self) -> impl Iterator<Item = &ClusterKey> {
        let accepted = self.accepted_key.iter().filter(|key| self.ring.ids().all(|id| id != key_id(key)));
        self.ring.keys().iter().chain(accepted)
    }

    /// Returns whether the ring has a key that this process was not started with.
    pub(crate) fn has_foreign_key(&self) -> bool {
        self.ring.keys().iter().any(|key| *key != self.config.key && Some(key) != self.accepted_key.as_ref())
    }

    /// Returns the random number of this process.
    #[must_use]
    pub const fn session(&self) -> u64 {
        self.session
    }

    /// Starts a new session. Its number must be random and never used before.
    pub fn begin(&mut self, session: u64) {
        self.session = session;
        self.counter = 0;
    }

    /// Resets the counter, as on a machine that continues from an old snapshot.
    #[cfg(test)]
    pub(crate) fn rewind(&mut self) {
        self.counter = 0;
    }

    /// Returns the position of the key with this id in this version. If there is none, the active
    /// key is used, in the oldest version if necessary.
    fn key_index(&self, wire: u8, key: u8) -> usize {
        let find =
            |wire, key| self.keys.iter().position(|material| material.wire == wire && material.id == key);
        let active = self.ring.active();
        debug_assert!(find(WIRE_VERSION, active).is_some(), "key material for the active key must exist");
        find(wire, key).or_else(|| find(wire, active)).or_else(|| find(WIRE_VERSION, active)).unwrap_or(0)
    }

    /// Returns the cipher for the packets that a server seals with a key, and derives it on first
    /// use.
    fn cipher(&mut self, key_index: usize, server: usize) -> &Cipher {
        let config = &self.config;
        let KeyMaterial { wire, key, ciphers, .. } = &mut self.keys[key_index];
        ciphers
            .entry(server)
            .or_insert_with(|| derive_cipher(*wire, key, &config.cluster_id, &config.servers[server].id))
    }
}

fn derive_cipher(wire: u8, key: &ClusterKey, cluster_id: &str, sender: &str) -> Cipher {
    let context = if wire == WIRE_VERSION { "flip packet v1" } else { "flip packet v2, of tests alone" };
    Cipher::new(context, key, cluster_id, sender)
}

/// XChaCha20-Poly1305 under a key for one use and sender.
pub(super) struct Cipher(XChaCha20Poly1305);

impl Cipher {
    /// Derives the key for `context` from the cluster's key and id and the sender's id.
    pub(super) fn new(context: &str, key: &ClusterKey, cluster_id: &str, sender: &str) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(context);
        hasher.update(&key.0).update(&(cluster_id.len() as u64).to_be_bytes());
        hasher.update(cluster_id.as_bytes()).update(sender.as_bytes());
        let key: [u8; 32] = hasher.finalize().into();
        Self(XChaCha20Poly1305::new(&key.into()))
    }

    /// Encrypts `text` in place, authenticates it together with `header`, and returns the tag.
    pub(super) fn seal(&self, header: &[u8], nonce: &[u8; 24], text: &mut [u8]) -> [u8; TAG_LEN] {
        let nonce = XNonce::from(*nonce);
        let tag = self.0.encrypt_inout_detached(&nonce, header, text.into());
        tag.expect("a frame must not exceed the cipher's limit of 256 GiB").into()
    }

    /// Decrypts `text` in place. Its content must not be used after a failure.
    pub(super) fn open(
        &self,
        header: &[u8],
        nonce: &[u8; 24],
        text: &mut [u8],
        tag: [u8; TAG_LEN],
    ) -> Result<(), DecryptError> {
        let nonce = XNonce::from(*nonce);
        let tag = Tag::from(tag);
        self.0.decrypt_inout_detached(&nonce, header, text.into(), &tag).map_err(|_| DecryptError)
    }
}

/// Authentication failed: the packet is forged or damaged.
pub(super) struct DecryptError;

/// Returns the tag for frames of servers that want to join. It can be constant, because there is no
/// session yet that a flood could imitate.
pub(super) fn cluster_tag(key: &ClusterKey, cluster_id: &str) -> [u8; 4] {
    let mut hasher = blake3::Hasher::new_derive_key("flip cluster tag v1");
    let hash = hasher.update(&key.0).update(cluster_id.as_bytes()).finalize();
    std::array::from_fn(|at| hash.as_bytes()[at])
}

/// Computes the header MACs.
#[derive(Clone)]
pub(super) struct HeaderMac([u8; 32]);

impl HeaderMac {
    fn new(wire: u8, key: &ClusterKey, cluster_id: &str) -> Self {
        let context = if wire == WIRE_VERSION { "flip header v1" } else { "flip header v2, of tests alone" };
        let mut hasher = blake3::Hasher::new_derive_key(context);
        Self(hasher.update(&key.0).update(cluster_id.as_bytes()).finalize().into())
    }

    /// Returns the MAC of a header and its destination address. The bytes of the header MAC itself
    /// are ignored.
    pub(super) fn compute(&self, aad: &[u8; AAD_LEN]) -> [u8; 4] {
        let mut rest = *aad;
        rest[HEADER_MAC_RANGE].fill(0);
        // A simulation may replace the hash with a cheaper checksum.
        #[cfg(any(test, feature = "sweeps"))]
        if let Some(mac) = crate::sim::cipher::mark(&self.0, &rest) {
            return mac;
        }
        let hash = blake3::keyed_hash(&self.0, &rest);
        std::array::from_fn(|at| hash.as_bytes()[at])
    }
}

fn nonce(header: &[u8]) -> [u8; 24] {
    std::array::from_fn(|at| header[8 + at])
}

/// Returns the associated data: a header and the destination address. The zone of an IPv6 address
/// is left out, because it differs from machine to machine.
pub(super) fn associated_data(header: &[u8], to: SocketAddr) -> [u8; AAD_LEN] {
    let mut data = [0; AAD_LEN];
    data[..HEADER_LEN].copy_from_slice(&header[..HEADER_LEN]);
    let ip = match to.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    data[HEADER_LEN..HEADER_LEN + 16].copy_from_slice(&ip.octets());
    data[HEADER_LEN + 16..].copy_from_slice(&to.port().to_be_bytes());
    data
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::limits;
    use crate::testing;

    fn seals(ids: &str, me: &str) -> PacketSealer {
        let config = Arc::new(testing::config(ids, me));
        let ring = KeyRing::new(config.key.clone());
        PacketSealer::new(config, ring, 7)
    }

    fn open(seals: &mut PacketSealer, data: &[u8]) -> Result<(PacketHeader, Vec<u8>), Refusal> {
        let header = seals.header(data, OVERHEAD, limits::MAX_DATAGRAM_LEN)?;
        let mut body = Vec::new();
        seals.open(&header, data, &mut body).map(|()| (header, body))
    }

    /// Seals a packet from one server to b.
    fn packet(from: &mut PacketSealer, body: &[u8]) -> Vec<u8> {
        let (key, to) = (from.ring.active(), from.config.servers[1].addr);
        from.seal(to, WIRE_VERSION, key, body, 1)
    }

    #[test]
    fn what_a_sealed_is_opened_by_b() {
        let (mut a, mut b) = (seals("abc", "a"), seals("abc", "b"));
        let data = packet(&mut a, b"hello");
        assert_eq!(data.len(), 5 + OVERHEAD);
        let (header, body) = open(&mut b, &data).expect("opens");
        assert_eq!((header.server, header.session, header.counter, &body[..]), (0, 7, 1, &b"hello"[..]));
        assert_eq!(open(&mut b, &packet(&mut a, b"")).expect("opens").0.counter, 2);
    }

    #[test]
    fn every_changed_byte_is_refused() {
        let (mut a, mut b) = (seals("abc", "a"), seals("abc", "b"));
        let data = packet(&mut a, b"hello");
        for at in 0..data.len() {
            for bit in 0..8 {
                let mut forged = data.clone();
                forged[at] ^= 1 << bit;
                assert!(open(&mut b, &forged).is_err(), "byte {at} bit {bit}");
            }
        }
        for len in 0..data.len() {
            assert!(open(&mut b, &data[..len]).is_err(), "{len} bytes");
        }
    }

    /// This also holds if a server has two addresses, or has not followed a config that gives it
    /// another one.
    #[test]
    fn nobody_but_its_receiver_opens_a_packet() {
        let mut a = seals("abc", "a");
        let data = packet(&mut a, b"a promise to b");
        assert_eq!(open(&mut seals("abc", "c"), &data).err(), Some(Refusal::Cluster));
        let mut moved = testing::config("abc", "b");
        moved.servers[1].addr.set_port(9);
        let ring = KeyRing::new(moved.key.clone());
        assert!(open(&mut PacketSealer::new(Arc::new(moved.clone()), ring, 7), &data).is_err());
        let mut b = seals("abc", "b");
        b.reindex(&IndexMap::new(&b.config, &moved), Arc::new(moved));
        assert!(open(&mut b, &data).is_ok(), "it listens where it did");
    }

    #[test]
    fn strangers_are_refused_before_the_cipher() {
        let data = packet(&mut seals("abc", "a"), b"hello");
        let mut other = testing::config("abc", "b");
        other.cluster_id = "other".into();
        let ring = KeyRing::new(other.key.clone());
        let mut other = PacketSealer::new(Arc::new(other), ring, 7);
        assert_eq!(open(&mut other, &data).err(), Some(Refusal::Cluster));
        // This server has the address of b, but does not know a.
        let mut stranger = seals("xbc", "b");
        assert_eq!(open(&mut stranger, &data).err(), Some(Refusal::Sender));
        assert_eq!(stranger.header(&data, OVERHEAD, 40).err(), Some(Refusal::Length));
        assert_eq!(stranger.header(&data, 60, 100).err(), Some(Refusal::Length));
        let mut old = data;
        old[0] = 0xF0;
        assert_eq!(open(&mut stranger, &old).err(), Some(Refusal::Version));
        old[0] = 0xF2;
        assert_eq!(open(&mut stranger, &old).err(), Some(Refusal::Version));
    }

    #[test]
    fn any_key_of_the_ring_opens() {
        let (mut a, mut b) = (seals("abc", "a"), seals("abc", "b"));
        let second = ClusterKey([9; 32]);
        let ring = a.ring.with(second.clone()).expect("room").using(key_id(&second)).expect("there");
        let old = packet(&mut a, b"old");
        a.set_ring(ring.clone());
        let new = packet(&mut a, b"new");
        assert_eq!(open(&mut b, &new).err(), Some(Refusal::Cluster));
        b.set_ring(ring.clone());
        assert_eq!(open(&mut b, &new).expect("opens").1, b"new");
        assert_eq!(open(&mut b, &old).expect("opens").1, b"old");
        b.set_ring(ring.without(ring.ids().next().expect("two")).expect("not in use"));
        assert_eq!(open(&mut b, &old).expect("still").1, b"old");
        b.retire();
        assert_eq!(open(&mut b, &old).err(), Some(Refusal::Cluster), "a removed key is dead");
    }

    #[test]
    fn the_next_version_opens_where_it_is_enabled() {
        let (mut a, mut b) = (seals("abc", "a"), seals("abc", "b"));
        a.speak(NEXT_WIRE_VERSION);
        let key = a.ring.active();
        let data = a.seal(a.config.servers[1].addr, NEXT_WIRE_VERSION, key, b"new", 1);
        assert_eq!(data[0], 0xF2);
        assert_eq!(open(&mut b, &data).err(), Some(Refusal::Version));
        b.speak(NEXT_WIRE_VERSION);
        assert_eq!(open(&mut b, &data).expect("opens").1, b"new");
        assert_eq!(open(&mut b, &packet(&mut a, b"old")).expect("opens").1, b"old");
        let mut disguised = data;
        disguised[0] = 0xF1;
        assert!(open(&mut b, &disguised).is_err());
    }
}
