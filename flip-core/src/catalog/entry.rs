//! The parts of a catalog: keys and stamped records, with the rule which of two records wins.

use std::fmt;
use std::sync::Arc;

use bincode::{Decode, Encode};

use crate::base::hash::finalize_u64;

/// The key of a catalog entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum CatalogKey {
    /// All settings of the whole cluster.
    Cluster,
    /// One server.
    Server(String),
    /// One system, without its items.
    System(String),
    /// One item: its system's name and its own.
    Item(String, String),
    /// The id of the server that is an item's home, if placement would choose another one.
    Home(String, String),
}

/// The end of an item's name in [`CatalogKey::stay`]. No real item has such a name.
const STAY_SUFFIX: char = '\u{1}';
/// The end of an item's name in [`CatalogKey::chosen`].
const CHOSEN_SUFFIX: char = '\u{2}';
/// The item's name in [`CatalogKey::frozen`].
const FROZEN_NAME: &str = "\u{3}";
/// The beginning of an item's name in [`CatalogKey::note`].
const NOTE_PREFIX: char = '\u{4}';

impl CatalogKey {
    /// Returns the key for the server where an item stays away from its home (`failback`). Servers
    /// of older releases take it for the home of an unknown item, so they store it and pass it on.
    #[must_use]
    pub fn stay(system: &str, item: &str) -> Self {
        Self::Home(system.to_owned(), format!("{item}{STAY_SUFFIX}"))
    }

    /// Returns the key for the server that an operator chose as an item's home (`flip move`). While
    /// it is the home, no server that joins takes the item. Older releases keep this key too, as
    /// they do with [`CatalogKey::stay`].
    #[must_use]
    pub fn chosen(system: &str, item: &str) -> Self {
        Self::Home(system.to_owned(), format!("{item}{CHOSEN_SUFFIX}"))
    }

    /// Returns the key for a freeze of the whole cluster. Older releases keep it too, as they do
    /// with [`CatalogKey::stay`].
    #[must_use]
    pub fn frozen() -> Self {
        Self::Home(String::new(), FROZEN_NAME.to_owned())
    }

    /// Returns the key for a note that the program of a server left for those of all others. Older
    /// releases keep it too, as they do with [`CatalogKey::stay`].
    #[must_use]
    pub fn note(name: &str) -> Self {
        Self::Home(String::new(), format!("{NOTE_PREFIX}{name}"))
    }

    /// Returns whether [`CatalogKey::note`] made this key. The config does not depend on notes.
    #[must_use]
    pub fn is_note(&self) -> bool {
        matches!(self, Self::Home(system, item) if system.is_empty() && item.starts_with(NOTE_PREFIX))
    }

    /// Returns the item's name, if [`CatalogKey::stay`] or [`CatalogKey::chosen`] made this key.
    #[must_use]
    pub fn beside_home(&self) -> Option<&str> {
        match self {
            Self::Home(_, item) => item.strip_suffix([STAY_SUFFIX, CHOSEN_SUFFIX]),
            Self::Cluster | Self::Server(_) | Self::System(_) | Self::Item(..) => None,
        }
    }

    /// Returns the hash that stands for this key when servers compare catalogs. It is the same on
    /// every server.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let mut hasher = blake3::Hasher::new_derive_key("flip catalog key v1");
        let (kind, first, second): (u8, &str, &str) = match self {
            Self::Cluster => (0, "", ""),
            Self::Server(id) => (1, id, ""),
            Self::System(name) => (2, name, ""),
            Self::Item(system, item) => (3, system, item),
            Self::Home(system, item) => (4, system, item),
        };
        hasher.update(&[kind]);
        hasher.update(&(first.len() as u64).to_be_bytes());
        hasher.update(first.as_bytes());
        hasher.update(second.as_bytes());
        finalize_u64(&hasher)
    }

    /// Returns the length of its names in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Self::Cluster => 0,
            Self::Server(name) | Self::System(name) => name.len(),
            Self::Item(system, item) | Self::Home(system, item) => system.len() + item.len(),
        }
    }

    /// Returns whether it has no names, as the key of the cluster's settings.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The key as in messages: `item ip/10.0.0.9`.
impl fmt::Display for CatalogKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::Server(id) => write!(f, "server {id}"),
            Self::System(name) => write!(f, "system {name}"),
            Self::Item(system, item) => write!(f, "item {system}/{item}"),
            Self::Home(_, item) if item == FROZEN_NAME => f.write_str("freeze of the cluster"),
            Self::Home(_, item) if item.starts_with(NOTE_PREFIX) => write!(f, "note {}", &item[1..]),
            Self::Home(system, item) => match self.beside_home() {
                Some(name) if item.ends_with(STAY_SUFFIX) => write!(f, "place of {system}/{name}"),
                Some(name) => write!(f, "chosen home of {system}/{name}"),
                None => write!(f, "home of {system}/{item}"),
            },
        }
    }
}

/// The time and the author of a record. The counter is larger than all counters that the author had
/// seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct LamportStamp {
    /// The counter (Lamport 1978).
    pub count: u64,
    /// Short id of the server that wrote it.
    pub writer: u16,
}

/// The largest counter that is accepted. It leaves room for more changes.
pub const COUNT_MAX: u64 = 1 << 62;

/// The value of a key. If there are two records for a key, the one with the later stamp wins. Equal
/// stamps are possible only if a server lost its state; then the larger hash wins.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CatalogRecord {
    /// The value as JSON; none if the key was removed.
    pub value: Option<Arc<str>>,
    /// The time and author of the change.
    pub stamp: LamportStamp,
    /// The stamp with which the key was added. It determines the order of the list.
    pub born: LamportStamp,
    /// The version of the config file whose entry this record replaces or hides; none if no file
    /// has the key. The record expires when a higher version takes effect.
    pub bound: Option<u64>,
}

impl CatalogRecord {
    /// Returns the hash that stands for this record when servers compare catalogs.
    #[must_use]
    pub fn hash(&self, key: u64) -> u64 {
        let mut hasher = blake3::Hasher::new_derive_key("flip catalog record v1");
        hasher.update(&key.to_be_bytes());
        for stamp in [self.stamp, self.born] {
            hasher.update(&stamp.count.to_be_bytes());
            hasher.update(&stamp.writer.to_be_bytes());
        }
        hasher.update(&[u8::from(self.bound.is_some())]);
        hasher.update(&self.bound.unwrap_or_default().to_be_bytes());
        hasher.update(&[u8::from(self.value.is_some())]);
        hasher.update(self.value.as_deref().unwrap_or_default().as_bytes());
        finalize_u64(&hasher)
    }

    /// Returns true if this record wins over `other`, which has the same key.
    #[must_use]
    pub fn beats(&self, other: &Self, key: u64) -> bool {
        (self.stamp, self.hash(key)) > (other.stamp, other.hash(key))
    }
}

/// A key and its record, as they are stored and sent.
pub type CatalogEntry = (CatalogKey, CatalogRecord);
