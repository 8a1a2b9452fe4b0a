//! The connections that other servers reported. They are kept until this server takes an address
//! and resets its clients.
//!
//! Each server sends the list of an address's clients in pages (the module `page`). A list has a
//! *version*, which grows with each change, and a *generation*, which differs after a daemon's
//! restart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use flip_core::Time;

use super::page::{ClientPage, MAX_REPORTED_CLIENTS, TcpClient};

/// How long a list is valid. Its holder repeats it every half minute, or after its next scan.
const CLIENT_LIST_TTL: Duration = Duration::from_secs(600);
/// How many clients are kept in total. Beyond that, the lists that were received least recently are
/// dropped.
const MAX_STORED_CLIENTS: usize = 131_072;

/// The lists of others, by address.
#[derive(Default)]
pub(super) struct PeerClientTable {
    lists: BTreeMap<IpAddr, ClientList>,
}

struct ClientList {
    /// The server that sent the list.
    from: usize,
    generation: u32,
    version: u32,
    page_count: u8,
    pages: BTreeMap<u8, Vec<TcpClient>>,
    /// The clients of the previous version, until this one is complete.
    previous_clients: Vec<TcpClient>,
    received_at: Time,
}

impl ClientList {
    fn new(from: usize, page: ClientPage, previous_clients: Vec<TcpClient>, received_at: Time) -> Self {
        let ClientPage { generation, version, pages: page_count, page, clients, .. } = page;
        let pages = BTreeMap::from([(page, clients)]);
        Self { from, generation, version, page_count, pages, previous_clients, received_at }
    }

    /// Takes a further page from the same run of the same server.
    fn update(&mut self, page: ClientPage, now: Time) {
        // Versions wrap around, so half of all numbers count as newer.
        let ahead = page.version.wrapping_sub(self.version);
        let is_newer = (1..1 << 31).contains(&ahead);

        if ahead == 0 && page.pages == self.page_count {
            self.pages.insert(page.page, page.clients);
            if self.is_complete() {
                self.previous_clients = Vec::new();
            }
            self.received_at = now;
        } else if is_newer {
            // Until all pages of the new version have arrived, the old clients are kept too, so
            // that a failover in between misses none. A version with one page is complete at once.
            let previous_clients = if page.pages == 1 {
                Vec::new()
            } else {
                self.clients().into_iter().take(MAX_REPORTED_CLIENTS).collect()
            };
            *self = Self::new(self.from, page, previous_clients, now);
        }
    }

    fn is_complete(&self) -> bool {
        self.pages.len() == usize::from(self.page_count)
    }

    fn clients(&self) -> BTreeSet<TcpClient> {
        let previous_clients: &[TcpClient] = if self.is_complete() { &[] } else { &self.previous_clients };
        self.pages.values().flatten().chain(previous_clients).copied().collect()
    }

    fn len(&self) -> usize {
        self.previous_clients.len() + self.pages.values().map(Vec::len).sum::<usize>()
    }
}

impl PeerClientTable {
    /// Takes a part of a server's list for one address. Pages may arrive in any order, twice, or
    /// not at all.
    pub(super) fn receive(&mut self, from: usize, page: ClientPage, now: Time) {
        let address = page.address;
        match self.lists.get_mut(&address) {
            Some(list) if list.from == from && list.generation == page.generation => list.update(page, now),
            // A list from another server or another run of the daemon replaces the stored list,
            // because their versions are not comparable.
            _ => {
                self.lists.insert(address, ClientList::new(from, page, Vec::new(), now));
            }
        }

        self.evict_oldest(address);
    }

    /// Drops lists until at most [`MAX_STORED_CLIENTS`] are stored, but never that of `kept`.
    fn evict_oldest(&mut self, kept: IpAddr) {
        while self.lists.values().map(ClientList::len).sum::<usize>() > MAX_STORED_CLIENTS {
            let others = self.lists.iter().filter(|(address, _)| **address != kept);
            let Some((&oldest, _)) = others.min_by_key(|(_, list)| list.received_at) else { return };
            self.lists.remove(&oldest);
        }
    }

    /// Returns the clients to reset, in order, when this server has taken an address. The list is
    /// removed.
    pub(super) fn take(&mut self, address: IpAddr, now: Time) -> Vec<TcpClient> {
        let Some(list) = self.lists.remove(&address) else { return Vec::new() };
        if now.since(list.received_at) > CLIENT_LIST_TTL {
            return Vec::new();
        }
        list.clients().into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::page::{MAX_REPORTED_CLIENTS, encode_pages};
    use super::*;

    fn address(n: u16) -> IpAddr {
        let [high, low] = n.to_be_bytes();
        [10, 1, high, low].into()
    }

    fn clients(range: std::ops::Range<usize>) -> Vec<TcpClient> {
        let ip = "198.51.100.7".parse().unwrap();
        range.map(|n| TcpClient { ip, port: u16::try_from(n + 1).unwrap(), server_port: 443 }).collect()
    }

    /// Returns the pages of a list as they are received.
    fn pages_of(generation: u32, version: u32, clients: &[TcpClient]) -> Vec<ClientPage> {
        encode_pages(address(1), generation, version, clients)
            .iter()
            .map(|bytes| ClientPage::decode(bytes).unwrap())
            .collect()
    }

    fn receive_all(table: &mut PeerClientTable, from: usize, pages: Vec<ClientPage>) {
        pages.into_iter().for_each(|page| table.receive(from, page, Time::ZERO));
    }

    fn take(table: &mut PeerClientTable) -> Vec<TcpClient> {
        table.take(address(1), Time::ZERO)
    }

    #[test]
    fn the_newest_list_counts_and_is_taken_once() {
        let mut table = PeerClientTable::default();
        receive_all(&mut table, 1, pages_of(5, 1, &clients(0..300)));
        receive_all(&mut table, 1, pages_of(5, 2, &clients(100..200)));
        // An older version that arrives late.
        receive_all(&mut table, 1, pages_of(5, 1, &clients(0..300)));
        assert_eq!(take(&mut table), clients(100..200));
        assert_eq!(take(&mut table), []);
        // Numbers wrap around after the largest one.
        receive_all(&mut table, 1, pages_of(5, u32::MAX, &clients(0..1)));
        receive_all(&mut table, 1, pages_of(5, 0, &clients(1..2)));
        assert_eq!(take(&mut table), clients(1..2));
        // Nothing is left when all clients have disconnected.
        receive_all(&mut table, 1, pages_of(5, 7, &clients(0..10)));
        receive_all(&mut table, 1, pages_of(5, 8, &[]));
        assert_eq!(take(&mut table), []);
    }

    #[test]
    fn pages_come_in_any_order_and_a_lost_one_loses_little() {
        let mut table = PeerClientTable::default();
        let mut old = pages_of(5, 1, &clients(0..300));
        assert_eq!(old.len(), 3);
        old.reverse();
        receive_all(&mut table, 1, old.clone());
        receive_all(&mut table, 1, old);
        let mut new = pages_of(5, 2, &clients(200..500));
        let lost = new.remove(1);
        receive_all(&mut table, 1, new.clone());
        // The old list is kept as long as the new one has a gap.
        let mut all: BTreeSet<_> = clients(0..300).into_iter().collect();
        all.extend(new.into_iter().flat_map(|page| page.clients));
        assert_eq!(table.lists[&address(1)].clients(), all);
        receive_all(&mut table, 1, vec![lost]);
        assert_eq!(take(&mut table), clients(200..500));
    }

    #[test]
    fn another_holder_or_generation_replaces_the_list() {
        let mut table = PeerClientTable::default();
        receive_all(&mut table, 1, pages_of(5, 9, &clients(0..10)));
        receive_all(&mut table, 2, pages_of(5, 1, &clients(10..20)));
        assert_eq!(take(&mut table), clients(10..20));
        receive_all(&mut table, 1, pages_of(5, 9, &clients(0..10)));
        receive_all(&mut table, 1, pages_of(6, 1, &clients(20..30)));
        assert_eq!(take(&mut table), clients(20..30));
    }

    #[test]
    fn lists_expire_and_the_oldest_are_evicted_first() {
        let mut table = PeerClientTable::default();
        receive_all(&mut table, 1, pages_of(5, 1, &clients(0..10)));
        assert_eq!(table.take(address(1), Time::ZERO + CLIENT_LIST_TTL + Duration::from_secs(1)), []);
        let most = u16::try_from(MAX_STORED_CLIENTS / MAX_REPORTED_CLIENTS).unwrap();
        for n in 0..most + 10 {
            let now = Time::from_millis(u64::from(n));
            for bytes in encode_pages(address(n), 5, 1, &clients(0..MAX_REPORTED_CLIENTS)) {
                table.receive(1, ClientPage::decode(&bytes).unwrap(), now);
            }
        }
        assert!(table.lists.values().map(ClientList::len).sum::<usize>() <= MAX_STORED_CLIENTS);
        assert_eq!(table.take(address(0), Time::ZERO), []);
        assert_eq!(table.take(address(most + 9), Time::ZERO).len(), MAX_REPORTED_CLIENTS);
    }
}
