//! Ids of servers and items on the wire: short numbers that all servers derive from the names in
//! the config.

use std::collections::BTreeSet;
use std::fmt;

use crate::base::hash::{HashContext, finalize_u64};

/// The short form of a server's id: 16 bits of a hash of the id.
///
/// If two servers have the same hash, the later one in the list gets another ([`ShortId::of_all`]).
/// So a short id may change with the list, and stands for a server only within one config.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShortId(pub u16);

impl ShortId {
    /// Returns the short id that a server has if no earlier server in the list has the same hash.
    #[must_use]
    pub fn of(id: &str) -> Self {
        ServerHash::of(id).first_short_id()
    }

    /// Returns the short ids that a server may have, in the order in which it tries them.
    pub(crate) fn candidates(id: &str) -> impl Iterator<Item = Self> {
        static CONTEXT: HashContext = HashContext::new("flip server id v1, where the first is taken");

        // Each further candidate hashes the id once more. Most servers need none, so the hasher is
        // created lazily.
        let mut hasher = None;
        let further = std::iter::repeat_with(move || {
            let hasher = hasher.get_or_insert_with(|| CONTEXT.hasher());
            hasher.update(id.as_bytes());
            let hash = hasher.finalize();
            Self(u16::from_be_bytes([hash.as_bytes()[0], hash.as_bytes()[1]]))
        });
        std::iter::once(Self::of(id)).chain(further)
    }

    /// Returns the first candidate of a server that no other one has taken.
    pub(crate) fn first_free(id: &str, is_taken: impl Fn(Self) -> bool) -> Self {
        // A list has far fewer servers than there are numbers, so the limit is never reached.
        let mut candidates = Self::candidates(id).take(usize::from(u16::MAX));
        candidates.find(|short| !is_taken(*short)).unwrap_or_else(|| Self::of(id))
    }

    /// Returns the short ids of servers in listed order, all different. Every server with the same
    /// list gets the same result. Appending a server changes none of the other ids.
    #[must_use]
    pub fn of_all<'i>(ids: impl IntoIterator<Item = &'i str>) -> Vec<Self> {
        let mut taken = BTreeSet::new();
        let mut all = Vec::new();
        for id in ids {
            let short = Self::first_free(id, |short| taken.contains(&short));
            taken.insert(short);
            all.push(short);
        }
        all
    }
}

impl fmt::Debug for ShortId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04x}", self.0)
    }
}

/// A hash of a server's id that no other server shares. State that outlasts a config knows servers
/// by it, because positions and short ids may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ServerHash(pub(crate) u64);

impl ServerHash {
    pub(crate) fn of(id: &str) -> Self {
        static CONTEXT: HashContext = HashContext::new("flip server id v1");

        Self(finalize_u64(CONTEXT.hasher().update(id.as_bytes())))
    }

    /// Returns the short id that the server has unless another one has taken it.
    pub(crate) const fn first_short_id(self) -> ShortId {
        ShortId((self.0 >> 48) as u16)
    }
}

/// The id of an item: a hash of its system's name and its own. It is the same on every node,
/// whatever the order of the config.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ItemId(pub u64);

impl ItemId {
    /// Returns the id of `item` in `system`.
    #[must_use]
    pub fn of(system: &str, item: &str) -> Self {
        static CONTEXT: HashContext = HashContext::new("flip item id v1");

        let mut hasher = CONTEXT.hasher();
        hasher.update(&(system.len() as u64).to_be_bytes()).update(system.as_bytes());
        Self(finalize_u64(hasher.update(item.as_bytes())))
    }
}

impl fmt::Debug for ItemId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A member: a server in one generation, which usually is one run of its daemon.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Peer {
    /// The server.
    pub id: ShortId,
    /// The generation. Zero means "never seen alive".
    pub generation: u64,
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}@{}", self.id, self.generation)
    }
}

/// The position of a check in the config.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CheckRef {
    /// Index into `Config::systems`.
    pub system: usize,
    /// Index into `System::items`; none for a check of the whole system.
    pub item: Option<usize>,
    /// Index into the `checks` of the item or the system.
    pub check: usize,
}

/// The position of an item in the config.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ItemRef {
    /// Index into `Config::systems`.
    pub system: usize,
    /// Index into `System::items`.
    pub item: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_servers_with_one_hash_get_two_numbers() {
        let (one, other) = ("web326", "web866");
        assert_eq!(ShortId::of(one), ShortId::of(other));
        let shorts = ShortId::of_all([one, "a", other]);
        assert_eq!(shorts[..2], [ShortId::of(one), ShortId::of("a")]);
        assert!(!shorts[..2].contains(&shorts[2]));
        assert_eq!(ShortId::of_all([one, "a", other, "b"])[..3], shorts, "one more changes none");
        let ids: Vec<_> = (0..4096).map(|n| format!("server{n}")).collect();
        let all: BTreeSet<_> = ShortId::of_all(ids.iter().map(String::as_str)).into_iter().collect();
        assert_eq!(all.len(), 4096);
    }
}
