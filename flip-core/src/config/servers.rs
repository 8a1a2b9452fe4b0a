//! The list of servers of a config, with indexes for fast lookups. `Servers` dereferences to a
//! `Vec<Server>`. Each index is a sorted vector that is built on first use, and discarded when the
//! list changes.
//!
//! A server can be looked up by its address, or by one of three identifiers:
//!
//! - Its *id* is its name in the config.
//! - Its *hash* is a 64-bit hash of the id, which is the same in every config.
//! - Its *short id* has 16 bits and is used in messages. Each id yields a sequence of candidates,
//!   and a server gets the first candidate that no earlier server in the list has. So after a
//!   collision, a server's short id may differ between two configs.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

use super::Server;
use crate::base::id::{ServerHash, ShortId};

/// How many of a server's candidates for a short id `with_alternative_short_id` recognizes. A
/// server needs a later candidate only if other servers have taken all four.
const RECOGNIZED_SHORT_IDS: usize = 4;

/// The servers of a cluster, in listed order.
///
/// Clones share one list until one of them changes, because a simulation of 10,000 nodes has as
/// many configs.
#[derive(Clone, Debug, Default)]
pub struct Servers(Arc<IndexedServers>);

#[derive(Debug, Default)]
struct IndexedServers {
    servers: Vec<Server>,
    /// Positions by short id and by address, computed on first use.
    by_short: OnceLock<Vec<(ShortId, u32)>>,
    by_addr: OnceLock<Vec<(SocketAddr, u32)>>,
    /// Positions in the order of the ids.
    by_id: OnceLock<Vec<u32>>,
    /// The hash of each server, and the positions by hash.
    hashes: OnceLock<Vec<ServerHash>>,
    by_hash: OnceLock<Vec<(ServerHash, u32)>>,
    /// Positions by the short ids that the servers may have in other configs.
    by_other_short: OnceLock<Vec<(ShortId, u32)>>,
}

impl Clone for IndexedServers {
    fn clone(&self) -> Self {
        Self { servers: self.servers.clone(), ..Self::default() }
    }
}

impl Servers {
    /// Returns the position of the server with this short id.
    #[must_use]
    pub fn with_short(&self, short: ShortId) -> Option<usize> {
        look_up(self.0.by_short.get_or_init(|| build_index(&self.0.servers, |server| server.short)), short)
    }

    /// Returns the positions of the servers that may have this short id in another config, but do
    /// not have it in this config. The sender of a message may run such another config.
    pub(crate) fn with_alternative_short_id(&self, short: ShortId) -> impl Iterator<Item = usize> {
        let sorted = self.0.by_other_short.get_or_init(|| {
            let mut all = Vec::new();
            for (server, at) in self.0.servers.iter().zip(0..) {
                let candidates = ShortId::candidates(&server.id).take(RECOGNIZED_SHORT_IDS);
                all.extend(candidates.filter(|other| *other != server.short).map(|other| (other, at)));
            }
            all.sort_unstable();
            all
        });

        let first = sorted.partition_point(|(other, _)| *other < short);
        sorted[first..].iter().take_while(move |(other, _)| *other == short).map(|(_, at)| *at as usize)
    }

    /// Returns whether the server at a position shares its first candidate for a short id with
    /// another server.
    pub(crate) fn has_collision(&self, at: usize) -> bool {
        let short = self.hash_at(at).first_short_id();
        let sorted = self.by_hash();
        // Hashes with the same first candidate are adjacent. The server itself is among them, so
        // there is a collision if that run has a second entry.
        let first = sorted.partition_point(|(hash, _)| hash.first_short_id() < short);
        sorted.get(first + 1).is_some_and(|(hash, _)| hash.first_short_id() == short)
    }

    /// Returns a short id for a server that is appended.
    pub(crate) fn free_short_id(&self, id: &str) -> ShortId {
        ShortId::first_free(id, |short| self.with_short(short).is_some())
    }

    pub(crate) fn hash_at(&self, at: usize) -> ServerHash {
        self.hashes()[at]
    }

    pub(crate) fn with_hash(&self, hash: ServerHash) -> Option<usize> {
        look_up(self.by_hash(), hash)
    }

    /// Returns the position of the server with this id.
    #[must_use]
    pub fn with_id(&self, id: &str) -> Option<usize> {
        let servers = &self.0.servers;
        let by_id = self.0.by_id.get_or_init(|| {
            let mut all: Vec<u32> = servers.iter().zip(0..).map(|(_, at)| at).collect();
            all.sort_by_key(|at| &servers[*at as usize].id);
            all
        });

        let first = by_id.partition_point(|at| servers[*at as usize].id.as_str() < id);
        by_id.get(first).map(|at| *at as usize).filter(|at| servers[*at].id == id)
    }

    /// Returns for each of these servers its position in another list, by its id.
    #[doc(hidden)]
    #[must_use]
    pub fn positions_in(&self, other: &Self) -> Vec<Option<usize>> {
        self.iter().enumerate().map(|(at, server)| other.with_id_near(&server.id, at)).collect()
    }

    /// Like [`Self::with_id`], for a server that is probably at this position.
    pub(crate) fn with_id_near(&self, id: &str, at: usize) -> Option<usize> {
        if self.get(at).is_some_and(|server| server.id == id) { Some(at) } else { self.with_id(id) }
    }

    /// Returns whether this list is an unchanged clone of another.
    pub(crate) fn is_shared_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns the position of the server with this address.
    #[must_use]
    pub fn with_addr(&self, addr: SocketAddr) -> Option<usize> {
        look_up(self.by_addr(), addr)
    }

    /// Returns the position of the server that sends from this address: the server with exactly
    /// this address, or else the only server with this IP address, because NAT may change the port.
    #[must_use]
    pub fn position_of_sender(&self, addr: SocketAddr) -> Option<usize> {
        if let Some(at) = self.with_addr(addr) {
            return Some(at);
        }

        let sorted = self.by_addr();
        let first = sorted.partition_point(|(other, _)| *other < SocketAddr::new(addr.ip(), 0));
        let mut with_same_ip = sorted[first..].iter().take_while(|(other, _)| other.ip() == addr.ip());
        let (_, at) = with_same_ip.next()?;
        with_same_ip.next().is_none().then_some(*at as usize)
    }

    /// Returns the positions of the servers whose host names have never been resolved.
    pub(crate) fn unresolved(&self) -> impl Iterator<Item = usize> {
        // An unresolved server has the address 0.0.0.0, which sorts before all others.
        let first = self.by_addr().iter().take_while(|(addr, _)| addr.ip().is_unspecified());
        first.map(|(_, at)| *at as usize)
    }

    pub(crate) fn hashes(&self) -> &[ServerHash] {
        self.0.hashes.get_or_init(|| self.iter().map(|server| ServerHash::of(&server.id)).collect())
    }

    fn by_hash(&self) -> &[(ServerHash, u32)] {
        self.0.by_hash.get_or_init(|| {
            let mut sorted: Vec<_> = self.hashes().iter().copied().zip(0..).collect();
            sorted.sort_unstable();
            sorted
        })
    }

    fn by_addr(&self) -> &[(SocketAddr, u32)] {
        self.0.by_addr.get_or_init(|| build_index(&self.0.servers, |server| server.addr))
    }
}

/// Returns the key and the position of each server, sorted by key.
fn build_index<K: Ord>(servers: &[Server], key: impl Fn(&Server) -> K) -> Vec<(K, u32)> {
    let mut sorted: Vec<_> = servers.iter().zip(0..).map(|(server, at)| (key(server), at)).collect();
    sorted.sort_unstable();
    sorted
}

/// Returns the position of the server with this key; the first in listed order if several have it.
fn look_up<K: Ord + Copy>(sorted: &[(K, u32)], key: K) -> Option<usize> {
    let at = sorted.partition_point(|(other, _)| *other < key);
    sorted.get(at).filter(|(found, _)| *found == key).map(|(_, at)| *at as usize)
}

impl From<Vec<Server>> for Servers {
    fn from(servers: Vec<Server>) -> Self {
        Self(Arc::new(IndexedServers { servers, ..IndexedServers::default() }))
    }
}

impl Deref for Servers {
    type Target = Vec<Server>;
    fn deref(&self) -> &Vec<Server> {
        &self.0.servers
    }
}

impl DerefMut for Servers {
    fn deref_mut(&mut self) -> &mut Vec<Server> {
        // The caller may change any server, so the indexes are discarded.
        let indexed = Arc::make_mut(&mut self.0);
        let servers = std::mem::take(&mut indexed.servers);
        *indexed = IndexedServers { servers, ..IndexedServers::default() };
        &mut indexed.servers
    }
}

impl<'a> IntoIterator for &'a Servers {
    type Item = &'a Server;
    type IntoIter = std::slice::Iter<'a, Server>;
    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use crate::testing;

    #[test]
    fn found_also_after_a_change_which_clones_do_not_see() {
        let first = testing::config("abc", "a").servers;
        let mut second = first.clone();
        for (at, server) in first.iter().enumerate() {
            assert_eq!(first.with_short(server.short), Some(at));
            assert_eq!(second.with_addr(server.addr), Some(at));
            assert_eq!(second.with_id(&server.id), Some(at));
        }
        second.swap(0, 2);
        assert_eq!(second.with_short(first[0].short), Some(2));
        assert_eq!(second.with_addr(first[2].addr), Some(0));
        assert_eq!(second.with_id(&first[2].id), Some(0));
        assert_eq!(first.with_short(first[0].short), Some(0));
        second.remove(2);
        assert_eq!(second.with_short(first[0].short), None);
    }
}
