//! The key ring: at most three keys, one of which seals messages. Every change creates a new
//! version of the whole ring, so two rings can be compared and the newer one replaces the older.

use std::fmt;

use bincode::{Decode, Encode};

use crate::base::hash::finalize_u64;
use crate::base::limits::MAX_RING_KEYS;
use crate::config::ClusterKey;

/// The keys that open messages, including the one that seals them.
#[derive(Clone, PartialEq, Eq)]
pub struct KeyRing {
    version: u32,
    /// In the order in which they were added.
    keys: Vec<ClusterKey>,
    /// The ids of the keys. They are cached, like the stamp, because every datagram needs them and
    /// they are hashes.
    ids: Vec<u8>,
    /// Id of the key that seals messages.
    active: u8,
    stamp: RingStamp,
}

/// Version and hash of a ring. Rings with equal stamps are equal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct RingStamp {
    /// The version. It grows with every change, and is zero for a ring that has only the config's
    /// key.
    pub version: u32,
    /// Hash of the content. It decides between two changes that were made at the same time.
    pub hash: u32,
}

/// The reason why a change of a ring was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RingError {
    /// The ring is full.
    Full,
    /// The ring has this key already.
    Present(u8),
    /// Another key has the same id, which happens by chance to one key in 256.
    SameId(u8),
    /// The ring has no key with this id.
    Unknown(u8),
    /// The key seals messages, so it cannot be removed.
    InUse(u8),
}

impl fmt::Display for RingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full => write!(f, "too many keys (maximum {MAX_RING_KEYS}); run `flip key remove` first"),
            Self::Present(id) => write!(f, "key {id:02x} already exists"),
            Self::SameId(id) => {
                write!(f, "key id {id:02x} collides with an existing key; generate a new key")
            }
            Self::Unknown(id) => {
                write!(f, "key {id:02x} does not exist; run `flip key list` to see the keys")
            }
            Self::InUse(id) => write!(f, "key {id:02x} is in use; switch to another key first"),
        }
    }
}

impl std::error::Error for RingError {}

/// Returns the id of a key. It is a byte in each header, so that a receiver need not try several
/// keys.
#[must_use]
pub fn key_id(key: &ClusterKey) -> u8 {
    blake3::hash(&key.0).as_bytes()[0]
}

impl KeyRing {
    /// Returns the ring of a node that has only the key of its config.
    #[must_use]
    pub fn new(key: ClusterKey) -> Self {
        let active = key_id(&key);
        Self::build(0, vec![key], active)
    }

    fn build(version: u32, keys: Vec<ClusterKey>, active: u8) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("flip key ring v1");
        hasher.update(&[active]);
        for key in &keys {
            hasher.update(&key.0);
        }

        let stamp = RingStamp { version, hash: (finalize_u64(&hasher) >> 32) as u32 };
        let ids: Vec<_> = keys.iter().map(key_id).collect();
        debug_assert!(ids.contains(&active), "a ring must contain its active key");
        debug_assert!(keys.len() <= MAX_RING_KEYS, "a ring of {} keys", keys.len());
        Self { version, keys, ids, active, stamp }
    }

    /// Creates a ring from parts that come from the disk or the network. Returns none if they are
    /// invalid: no keys, too many, two with one id, or none for sealing.
    #[must_use]
    pub fn from_parts(version: u32, active: u8, keys: Vec<[u8; 32]>) -> Option<Self> {
        let keys: Vec<_> = keys.into_iter().map(ClusterKey).collect();
        let mut ids: Vec<_> = keys.iter().map(key_id).collect();
        if !(1..=MAX_RING_KEYS).contains(&keys.len()) || !ids.contains(&active) {
            return None;
        }

        ids.sort_unstable();
        ids.dedup();
        let has_unique_ids = ids.len() == keys.len();
        has_unique_ids.then(|| Self::build(version, keys, active))
    }

    /// Returns the keys.
    #[must_use]
    pub fn keys(&self) -> &[ClusterKey] {
        &self.keys
    }

    /// Returns the ids of the keys, in the order in which they were added.
    pub fn ids(&self) -> impl Iterator<Item = u8> {
        self.ids.iter().copied()
    }

    /// Returns the id of the key that seals messages.
    #[must_use]
    pub const fn active(&self) -> u8 {
        self.active
    }

    /// Returns the key that seals messages.
    #[must_use]
    pub fn active_key(&self) -> &ClusterKey {
        &self.keys[self.position(self.active).unwrap_or(0)]
    }

    /// Returns version and hash of the ring.
    #[must_use]
    pub const fn stamp(&self) -> RingStamp {
        self.stamp
    }

    fn position(&self, id: u8) -> Option<usize> {
        self.ids().position(|key| key == id)
    }

    /// Returns the ring with another key.
    ///
    /// # Errors
    /// If the ring is full, or has this key or one with the same id.
    pub fn with(&self, key: ClusterKey) -> Result<Self, RingError> {
        let id = key_id(&key);
        if let Some(at) = self.position(id) {
            return Err(if self.keys[at] == key { RingError::Present(id) } else { RingError::SameId(id) });
        }
        if self.keys.len() >= MAX_RING_KEYS {
            return Err(RingError::Full);
        }

        let mut keys = self.keys.clone();
        keys.push(key);
        Ok(self.next(keys, self.active))
    }

    /// Returns the ring with another key for sealing.
    ///
    /// # Errors
    /// If the ring has no such key.
    pub fn using(&self, id: u8) -> Result<Self, RingError> {
        if self.position(id).is_none() {
            return Err(RingError::Unknown(id));
        }
        Ok(self.next(self.keys.clone(), id))
    }

    /// Returns the ring without a key.
    ///
    /// # Errors
    /// If the ring has no such key, or seals with it.
    pub fn without(&self, id: u8) -> Result<Self, RingError> {
        let at = self.position(id).ok_or(RingError::Unknown(id))?;
        if id == self.active {
            return Err(RingError::InUse(id));
        }

        let mut keys = self.keys.clone();
        keys.remove(at);
        Ok(self.next(keys, self.active))
    }

    fn next(&self, keys: Vec<ClusterKey>, active: u8) -> Self {
        Self::build(self.version.saturating_add(1), keys, active)
    }
}

impl fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ring v{} {:02x?}, {:02x} seals", self.version, self.ids().collect::<Vec<_>>(), self.active)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> ClusterKey {
        ClusterKey([byte; 32])
    }

    #[test]
    fn add_use_remove() {
        let first = KeyRing::new(key(1));
        let (a, b) = (key_id(&key(1)), key_id(&key(2)));
        let added = first.with(key(2)).expect("room");
        assert!(added.stamp() > first.stamp());
        assert_eq!(added.active(), a, "a new key seals nothing yet");
        assert_eq!(added.with(key(2)), Err(RingError::Present(b)));
        assert_eq!(added.without(a), Err(RingError::InUse(a)));
        assert_eq!(first.using(b), Err(RingError::Unknown(b)));
        let full = added.with(key(3)).expect("room");
        assert_eq!(full.with(key(4)), Err(RingError::Full));
        let used = added.using(b).expect("there");
        let last = used.without(a).expect("not in use");
        assert_eq!(last.ids().collect::<Vec<_>>(), [b]);
        assert_eq!(last.stamp().version, 3);
        assert_eq!(last.without(a), Err(RingError::Unknown(a)));
    }

    #[test]
    fn invalid_rings_are_refused() {
        let active = key_id(&key(1));
        assert!(KeyRing::from_parts(1, active, vec![[1; 32]]).is_some());
        assert!(KeyRing::from_parts(1, active, Vec::new()).is_none());
        assert!(KeyRing::from_parts(1, active, vec![[1; 32]; 2]).is_none());
        assert!(KeyRing::from_parts(1, active, vec![[2; 32]]).is_none());
        assert!(KeyRing::from_parts(1, active, (1..5).map(|n| [n; 32]).collect()).is_none());
    }
}
