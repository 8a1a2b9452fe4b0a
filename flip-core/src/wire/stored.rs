//! The formats of the state files: generation, key ring and flags. The driver reads and writes the
//! files, so their content is untrusted.
//!
//! The *key ring* holds the cluster's encryption keys.

use super::voters::{VoterSource, VoterState};
use std::fmt;

pub use crate::base::codec::CorruptFile;
use crate::config::{ClusterKey, Config};
use crate::wire::message::Flag;
use crate::wire::ring::KeyRing;

/// Largest size of a stored file, in bytes. A longer one is damaged.
pub const MAX_FILE_LEN: usize = 1024;
/// Largest size of the flags file, in bytes. There may be a flag for each item.
pub const MAX_FLAGS_FILE_LEN: usize = 64 << 20;

/// The content of the file in which a server keeps its state in the agreement on the voters. The
/// bytes are not decoded here.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StoredVoterState {
    /// Nothing: it is new, has lost its disk, or has none.
    Empty,
    /// Nothing, because it last ran 0.1.0, whose voters are those that the config lists.
    Listed,
    /// The bytes that were written last.
    Written(Vec<u8>),
}

impl StoredVoterState {
    /// Returns whether the cluster has yet to agree on its first voters, for which it needs all
    /// members.
    #[must_use]
    pub fn is_migrating(&self) -> bool {
        match self {
            Self::Empty => false,
            Self::Listed => true,
            Self::Written(bytes) => VoterState::decode(bytes)
                .is_some_and(|state| matches!(state.source, VoterSource::Migrating { .. })),
        }
    }
}

/// Reads a generation from its file, which has one line with a number.
///
/// # Errors
/// If the file has no number, or one so large that it leaves no room to grow. This code never
/// writes such a number.
pub fn generation(bytes: &[u8]) -> Result<u64, CorruptFile> {
    let text = std::str::from_utf8(bytes).map_err(|_| CorruptFile)?;
    let number = text.trim_end().parse::<u64>().map_err(|_| CorruptFile)?;
    if (1..u64::MAX / 2).contains(&number) { Ok(number) } else { Err(CorruptFile) }
}

/// A key ring in its stored form: text with a checksum. Other users must not be able to read it.
#[derive(Clone, PartialEq, Eq)]
pub struct StoredKeys {
    /// Hash of the key that the config had when the ring was stored.
    config_key_fingerprint: [u8; 32],
    ring: KeyRing,
}

impl fmt::Debug for StoredKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ring.fmt(f)
    }
}

const KEYS_HEADER: &str = "flip keys 1";

impl StoredKeys {
    /// Returns the stored form of a node's ring. `config` is the key in its config.
    #[must_use]
    pub fn new(config: &ClusterKey, ring: KeyRing) -> Self {
        Self { config_key_fingerprint: fingerprint(config), ring }
    }

    /// Returns the ring to start with: the stored one, plus the config's key if that is new. The
    /// stored active key stays in use until an operator changes that, so the servers of a cluster
    /// may get a new key file one after the other. If the new key cannot be added, it replaces the
    /// ring.
    #[must_use]
    pub fn ring_for(stored: Option<Self>, config: &ClusterKey) -> KeyRing {
        let Some(stored) = stored else { return KeyRing::new(config.clone()) };
        if stored.has(config) {
            return stored.ring;
        }
        stored.ring.with(config.clone()).unwrap_or_else(|_| KeyRing::new(config.clone()))
    }

    /// Returns the keys with which a program that embeds flip starts; none if it needs only its
    /// configured secrets: the key, and the optional second key `also_accept` (`accepted_key`).
    ///
    /// Each change of a ring raises its version. A ring that was ever changed is kept as it is.
    ///
    /// Otherwise, if the configured secret differs from the stored one, and there is no
    /// `also_accept`, this member cannot tell which secret the others use. So it gets a ring with
    /// both. That ring has version 0 and is never sent to others, because the stored secret may
    /// have leaked.
    pub(crate) fn for_library(self, config: &Config) -> Option<Self> {
        if self.ring.stamp().version > 0 {
            return Some(self);
        }
        if config.accepted_key.is_some() {
            return None;
        }

        let mut keys = vec![self.ring.active_key().0, config.key.0];
        keys.dedup();
        Some(Self::new(&config.key, KeyRing::from_parts(0, self.ring.active(), keys)?))
    }

    /// Returns whether the key in the config is the one with which the ring was stored, or in it.
    #[must_use]
    pub fn has(&self, config: &ClusterKey) -> bool {
        self.config_key_fingerprint == fingerprint(config) || self.ring.keys().contains(config)
    }

    /// Returns the content of the file.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let config = hex(&self.config_key_fingerprint);
        let version = self.ring.stamp().version;
        let active = self.ring.active();

        let mut text = format!("{KEYS_HEADER}\nconfig {config}\nversion {version}\nuse {active:02x}\n");
        for key in self.ring.keys() {
            text.push_str(&format!("key {}\n", hex(&key.0)));
        }
        with_checksum(text)
    }

    /// Reads the content of a file.
    ///
    /// # Errors
    /// If [`StoredKeys::to_bytes`] cannot have written it.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, CorruptFile> {
        if bytes.len() > MAX_FILE_LEN {
            return Err(CorruptFile);
        }

        let mut lines = strip_checksum(bytes)?.lines();
        if lines.next() != Some(KEYS_HEADER) {
            return Err(CorruptFile);
        }
        Self::parse(lines).ok_or(CorruptFile)
    }

    /// Parses the lines between the header and the checksum.
    fn parse(mut lines: std::str::Lines<'_>) -> Option<Self> {
        let config_key_fingerprint = unhex(lines.next()?.strip_prefix("config ")?)?;
        let version = lines.next()?.strip_prefix("version ")?.parse().ok()?;
        let active = u8::from_str_radix(lines.next()?.strip_prefix("use ")?, 16).ok()?;

        let mut keys = Vec::new();
        for line in lines {
            keys.push(unhex(line.strip_prefix("key ")?)?);
        }

        let ring = KeyRing::from_parts(version, active, keys)?;
        Some(Self { config_key_fingerprint, ring })
    }
}

/// Flags of servers and items in their stored form: text with a checksum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredFlags(pub(crate) Vec<Flag>);

const FLAGS_HEADER: &str = "flip marks 1";

impl StoredFlags {
    /// Returns the content of the file. It has a line for each flag: the server, the item that is
    /// unclean there (`-` if the server is drained), the version, and whether the flag is set.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut text = format!("{FLAGS_HEADER}\n");
        for Flag { server, item, version, set } in &self.0 {
            let item = item.map_or_else(|| "-".to_owned(), |item| format!("{item:016x}"));
            text.push_str(&format!("{server:04x} {item} {version} {set}\n"));
        }
        with_checksum(text)
    }

    /// Reads the content of a file.
    ///
    /// # Errors
    /// If [`StoredFlags::to_bytes`] cannot have written it.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, CorruptFile> {
        let mut lines = strip_checksum(bytes)?.lines();
        if lines.next() != Some(FLAGS_HEADER) {
            return Err(CorruptFile);
        }

        let flags: Option<Vec<Flag>> = lines.map(parse_flag).collect();
        flags.map(Self).ok_or(CorruptFile)
    }
}

/// Parses one line of the flags file.
fn parse_flag(line: &str) -> Option<Flag> {
    let mut words = line.split(' ');
    let server = u16::from_str_radix(words.next()?, 16).ok()?;
    let item = match words.next()? {
        "-" => None,
        item => Some(u64::from_str_radix(item, 16).ok()?),
    };
    let version = words.next()?.parse().ok()?;
    let set = words.next()?.parse().ok()?;
    Some(Flag { server, item, version, set })
}

fn fingerprint(key: &ClusterKey) -> [u8; 32] {
    blake3::derive_key("flip config key fingerprint v1", &key.0)
}

/// Appends a last line with the checksum of the text.
#[must_use]
pub fn with_checksum(mut text: String) -> Vec<u8> {
    text.push_str(&format!("sum {}\n", text_checksum(&text)));
    text.into_bytes()
}

/// Returns the text without its last line, if the checksum there is right.
fn strip_checksum(bytes: &[u8]) -> Result<&str, CorruptFile> {
    let text = std::str::from_utf8(bytes).map_err(|_| CorruptFile)?;
    let (content, last) = text.split_at(text.rfind("sum ").ok_or(CorruptFile)?);
    let stored = last.strip_prefix("sum ").and_then(|sum| sum.strip_suffix('\n'));
    if stored == Some(&text_checksum(content)) { Ok(content) } else { Err(CorruptFile) }
}

fn text_checksum(text: &str) -> String {
    hex(&blake3::hash(text.as_bytes()).as_bytes()[..16])
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Option<[u8; 32]> {
    blake3::Hash::from_hex(text).ok().map(Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> ClusterKey {
        ClusterKey([byte; 32])
    }

    fn stored() -> StoredKeys {
        StoredKeys::new(&key(1), KeyRing::new(key(1)).with(key(2)).expect("room"))
    }

    #[test]
    fn flags_round_trip() {
        let flag = |item, set| Flag { server: 0xBEEF, item, version: u32::MAX, set };
        let flags = StoredFlags(vec![flag(None, true), flag(Some(7), false), flag(Some(u64::MAX), true)]);
        let bytes = flags.to_bytes();
        assert_eq!(StoredFlags::from_bytes(&bytes), Ok(flags));
        assert_eq!(StoredFlags::from_bytes(&StoredFlags::default().to_bytes()), Ok(StoredFlags::default()));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(StoredFlags::from_bytes(&damaged), Err(CorruptFile), "byte {at}");
            assert_eq!(StoredFlags::from_bytes(&bytes[..at]), Err(CorruptFile));
        }
    }

    #[test]
    fn what_is_stored_is_read() {
        let bytes = stored().to_bytes();
        assert_eq!(StoredKeys::from_bytes(&bytes), Ok(stored()));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(StoredKeys::from_bytes(&damaged), Err(CorruptFile), "byte {at}");
            assert_eq!(StoredKeys::from_bytes(&bytes[..at]), Err(CorruptFile), "{at} bytes");
        }
        assert_eq!(StoredKeys::from_bytes(&[bytes.clone(), bytes].concat()), Err(CorruptFile));
    }

    #[test]
    fn the_stored_ring_wins_and_gets_the_key_of_the_config() {
        let (one, two) = (key(1), key(2));
        let ring = KeyRing::new(one.clone()).with(two.clone()).and_then(|ring| ring.using(ring.active()));
        let ring = ring.expect("a ring");
        let rotated = ring.using(ring.ids().nth(1).expect("two")).expect("there");
        let rotated = rotated.without(ring.active()).expect("not in use");
        let stored = Some(StoredKeys::new(&one, rotated.clone()));
        assert_eq!(StoredKeys::ring_for(stored.clone(), &one), rotated, "the removed key stays removed");
        assert_eq!(StoredKeys::ring_for(stored.clone(), &two), rotated, "the config follows the ring");
        let both = StoredKeys::ring_for(stored, &key(3));
        assert_eq!(
            (both.active_key(), both.keys()),
            (&two, &[two.clone(), key(3)][..]),
            "it is known from now on"
        );
        assert_eq!(StoredKeys::ring_for(None, &one), KeyRing::new(one));
    }

    #[test]
    fn generations() {
        assert_eq!(generation(b"12\n"), Ok(12));
        for damage in ["", "0", "12x", "-1", "18446744073709551615", "\u{0}"] {
            assert_eq!(generation(damage.as_bytes()), Err(CorruptFile), "{damage:?}");
        }
    }
}
