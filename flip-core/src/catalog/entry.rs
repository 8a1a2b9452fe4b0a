//! The entries of a catalog. An entry is a key (a server, a system, an item, …) and a record: the
//! key's value with a Lamport stamp. If two servers write the same key, the record with the later
//! stamp wins.
//!
//! Most keys stand for a part of a config file. The variant `CatalogKey::Home` has the rest: six
//! kinds of runtime state, which `HomeKey` tells apart. The variant is named after the first kind,
//! an item's home.

use std::fmt;
use std::sync::Arc;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::forgotten::AUTOMATIC_WRITER;
use crate::base::hash::{HashContext, finalize_u64};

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
    /// [`CatalogKey::stay`], [`CatalogKey::chosen`], [`CatalogKey::frozen`] and
    /// [`CatalogKey::note`] make keys of this variant too.
    Home(String, String),
}

/// What a [`CatalogKey::Home`] stands for.
///
/// Five other kinds of entries are stored as homes, of items whose names contain a control
/// character. No real item has such a name, so a release that does not know a kind takes it for the
/// home of an unknown item: it stores and replicates the entry, and otherwise ignores it. Only
/// [`HomeKey::encode`] and [`HomeKey::decode`] use these characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HomeKey<'k> {
    /// The home of an item.
    Home { system: &'k str, item: &'k str },
    /// The server on which an item stays instead of failing back to its home.
    Stay { system: &'k str, item: &'k str },
    /// The server that an operator chose as an item's home.
    Chosen { system: &'k str, item: &'k str },
    /// The mode of an item that is stopped or paused.
    Mode { system: &'k str, item: &'k str },
    /// The freeze of the whole cluster.
    Freeze,
    /// A note with this name, such as a promised vote.
    Note(&'k str),
}

impl<'k> HomeKey<'k> {
    const STAY_SUFFIX: char = '\u{1}';
    const CHOSEN_SUFFIX: char = '\u{2}';
    const FREEZE_NAME: &'static str = "\u{3}";
    const NOTE_PREFIX: char = '\u{4}';
    const MODE_SUFFIX: char = '\u{5}';

    pub(crate) fn encode(self) -> CatalogKey {
        let (system, name) = match self {
            Self::Home { system, item } => (system, item.to_owned()),
            Self::Stay { system, item } => (system, format!("{item}{}", Self::STAY_SUFFIX)),
            Self::Chosen { system, item } => (system, format!("{item}{}", Self::CHOSEN_SUFFIX)),
            Self::Mode { system, item } => (system, format!("{item}{}", Self::MODE_SUFFIX)),
            Self::Freeze => ("", Self::FREEZE_NAME.to_owned()),
            Self::Note(name) => ("", format!("{}{name}", Self::NOTE_PREFIX)),
        };
        CatalogKey::Home(system.to_owned(), name)
    }

    /// Returns the names of the system and the item; none if the key is not about an item's place.
    pub(super) const fn item(self) -> Option<(&'k str, &'k str)> {
        match self {
            Self::Home { system, item } | Self::Stay { system, item } | Self::Chosen { system, item } => {
                Some((system, item))
            }
            Self::Mode { .. } | Self::Freeze | Self::Note(_) => None,
        }
    }

    /// Accepts any names, because they may come from the network or the disk.
    fn decode(system: &'k str, name: &'k str) -> Self {
        if system.is_empty() && name == Self::FREEZE_NAME {
            Self::Freeze
        } else if system.is_empty()
            && let Some(note) = name.strip_prefix(Self::NOTE_PREFIX)
        {
            Self::Note(note)
        } else if let Some(item) = name.strip_suffix(Self::STAY_SUFFIX) {
            Self::Stay { system, item }
        } else if let Some(item) = name.strip_suffix(Self::CHOSEN_SUFFIX) {
            Self::Chosen { system, item }
        } else if let Some(item) = name.strip_suffix(Self::MODE_SUFFIX) {
            Self::Mode { system, item }
        } else {
            Self::Home { system, item: name }
        }
    }
}

impl CatalogKey {
    /// Returns the key for the server where an item stays away from its home (`failback`).
    #[must_use]
    pub fn stay(system: &str, item: &str) -> Self {
        HomeKey::Stay { system, item }.encode()
    }

    /// Returns the key for the server that an operator chose as an item's home (`flip move`). While
    /// it is the home, no server that joins takes the item.
    #[must_use]
    pub fn chosen(system: &str, item: &str) -> Self {
        HomeKey::Chosen { system, item }.encode()
    }

    /// Returns the key for a freeze of the whole cluster.
    #[must_use]
    pub fn frozen() -> Self {
        HomeKey::Freeze.encode()
    }

    /// Returns the key for a note that the program of a server left for those of all others. Older
    /// releases keep it too, as they do with [`CatalogKey::stay`].
    #[must_use]
    pub fn note(name: &str) -> Self {
        HomeKey::Note(name).encode()
    }

    /// Returns what this key stands for, if it is stored as a home.
    pub(crate) fn as_home(&self) -> Option<HomeKey<'_>> {
        let Self::Home(system, name) = self else { return None };
        Some(HomeKey::decode(system, name))
    }

    pub(crate) const fn is_item_or_system(&self) -> bool {
        matches!(self, Self::Item(..) | Self::System(_))
    }

    /// Returns whether [`CatalogKey::note`] made this key. The config does not depend on notes.
    #[must_use]
    pub fn is_note(&self) -> bool {
        matches!(self.as_home(), Some(HomeKey::Note(_)))
    }

    /// Returns the item's name, if [`CatalogKey::stay`] or [`CatalogKey::chosen`] made this key.
    /// These two entries are stored beside the item's home.
    #[must_use]
    pub fn beside_home(&self) -> Option<&str> {
        match self.as_home()? {
            HomeKey::Stay { item, .. } | HomeKey::Chosen { item, .. } => Some(item),
            HomeKey::Home { .. } | HomeKey::Mode { .. } | HomeKey::Freeze | HomeKey::Note(_) => None,
        }
    }

    /// Returns the hash that stands for this key when servers compare catalogs. It is the same on
    /// every server.
    #[must_use]
    pub fn hash(&self) -> u64 {
        static CONTEXT: HashContext = HashContext::new("flip catalog key v1");

        let mut hasher = CONTEXT.hasher();
        let (kind, first, second): (u8, &str, &str) = match self {
            Self::Cluster => (0, "", ""),
            Self::Server(id) => (1, id, ""),
            Self::System(name) => (2, name, ""),
            Self::Item(system, item) => (3, system, item),
            Self::Home(system, item) => (4, system, item),
        };
        hasher.update(&[kind]).update(&(first.len() as u64).to_be_bytes());
        finalize_u64(hasher.update(first.as_bytes()).update(second.as_bytes()))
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
            Self::Home(system, name) => match HomeKey::decode(system, name) {
                HomeKey::Home { system, item } => write!(f, "home of {system}/{item}"),
                HomeKey::Stay { system, item } => write!(f, "place of {system}/{item}"),
                HomeKey::Chosen { system, item } => write!(f, "chosen home of {system}/{item}"),
                HomeKey::Mode { system, item } => write!(f, "mode of {system}/{item}"),
                HomeKey::Freeze => f.write_str("cluster freeze"),
                HomeKey::Note(name) => write!(f, "note {name}"),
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
    /// The stamp with which the key was added. Added entries, such as the items of a system, are
    /// listed in the order of these stamps.
    pub born: LamportStamp,
    /// The version of the config file whose entry this record replaces or hides; none if no file
    /// has the key. The record expires when a higher version takes effect.
    pub bound: Option<u64>,
}

impl CatalogRecord {
    /// Returns the counter of the edit that this record stands for. For items and systems, that is
    /// at least the writer's wall clock in microseconds. A record that flip has written again by
    /// itself has a new stamp, and keeps the earlier counter in `born`.
    pub(crate) const fn edit_time(&self) -> u64 {
        if self.stamp.writer == AUTOMATIC_WRITER { self.born.count } else { self.stamp.count }
    }

    /// Returns the hash that stands for this record when servers compare catalogs.
    #[must_use]
    pub fn hash(&self, key: u64) -> u64 {
        static CONTEXT: HashContext = HashContext::new("flip catalog record v1");

        let mut hasher = CONTEXT.hasher();
        hasher.update(&key.to_be_bytes());
        for stamp in [self.stamp, self.born] {
            hasher.update(&stamp.count.to_be_bytes()).update(&stamp.writer.to_be_bytes());
        }
        hasher
            .update(&[u8::from(self.bound.is_some())])
            .update(&self.bound.unwrap_or_default().to_be_bytes());
        hasher
            .update(&[u8::from(self.value.is_some())])
            .update(self.value.as_deref().unwrap_or_default().as_bytes());
        finalize_u64(&hasher)
    }

    /// Returns true if this record wins over `other`. Both belong to one key, and `key` is the hash
    /// of that key.
    #[must_use]
    pub fn beats(&self, other: &Self, key: u64) -> bool {
        if self.stamp != other.stamp {
            return self.stamp > other.stamp;
        }
        self != other && self.hash(key) > other.hash(key)
    }
}

/// A key and its record, as they are stored and sent.
pub type CatalogEntry = (CatalogKey, CatalogRecord);

/// A [`CatalogKey`] in the form in which the text of a note refers to it:
///
/// ```text
/// [null, null]     the cluster's settings
/// [null, id]       a server
/// [system, null]   a system
/// [system, item]   an item
/// ```
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct JsonKey(Option<String>, Option<String>);

impl JsonKey {
    pub(super) fn of(key: &CatalogKey) -> Self {
        match key.clone() {
            CatalogKey::Server(id) => Self(None, Some(id)),
            CatalogKey::System(name) => Self(Some(name), None),
            CatalogKey::Item(system, item) => Self(Some(system), Some(item)),
            CatalogKey::Cluster | CatalogKey::Home(..) => Self(None, None),
        }
    }
}

impl From<JsonKey> for CatalogKey {
    fn from(name: JsonKey) -> Self {
        match name {
            JsonKey(Some(system), Some(item)) => Self::Item(system, item),
            JsonKey(Some(system), None) => Self::System(system),
            JsonKey(None, Some(id)) => Self::Server(id),
            JsonKey(None, None) => Self::Cluster,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec;

    /// Released servers have these bytes on their disks, and send them.
    #[test]
    fn each_kind_of_home_keeps_its_bytes() {
        let (system, item) = ("ip", "x");
        let cases: [(CatalogKey, HomeKey<'_>, &[u8], &str); 5] = [
            (
                CatalogKey::Home("ip".into(), "x".into()),
                HomeKey::Home { system, item },
                b"\x04\x02ip\x01x",
                "home of ip/x",
            ),
            (
                CatalogKey::stay("ip", "x"),
                HomeKey::Stay { system, item },
                b"\x04\x02ip\x02x\x01",
                "place of ip/x",
            ),
            (
                CatalogKey::chosen("ip", "x"),
                HomeKey::Chosen { system, item },
                b"\x04\x02ip\x02x\x02",
                "chosen home of ip/x",
            ),
            (CatalogKey::frozen(), HomeKey::Freeze, b"\x04\x00\x01\x03", "cluster freeze"),
            (CatalogKey::note("n"), HomeKey::Note("n"), b"\x04\x00\x02\x04n", "note n"),
        ];
        for (key, kind, bytes, text) in cases {
            let mut encoded = Vec::new();
            codec::encode(&key, &mut encoded);
            assert_eq!(encoded, bytes, "{text}");
            assert_eq!(codec::decode(bytes), Ok(kind.encode()), "{text}");
            assert_eq!(key.as_home(), Some(kind));
            assert_eq!(key.to_string(), text);
        }
    }

    #[test]
    fn any_names_decode_without_loss() {
        let parts = ["", "é", "\u{1}", "\u{2}", "\u{3}", "\u{4}"];
        for name in parts.iter().flat_map(|first| parts.map(|second| format!("{first}{second}"))) {
            for system in ["", "ip"] {
                let key = CatalogKey::Home(system.into(), name.clone());
                assert_eq!(key.as_home().map(HomeKey::encode), Some(key.clone()));
            }
            assert_eq!(CatalogKey::note(&name).as_home(), Some(HomeKey::Note(&name)));
        }
    }
}
