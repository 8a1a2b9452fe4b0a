//! Decides what a holder reports of its connections, and when: each list that has changed, and all
//! lists from time to time for servers that missed them, at a limited rate.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use flip_core::Time;

use super::page::{self, MAX_REPORTED_CLIENTS, TcpClient};

/// The interval between two looks at the connections.
pub(super) const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// How long until an unchanged list is repeated.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(30);
/// How often waiting pages are sent, and how many at a time: 40 a second, of the 200 that others
/// accept.
pub(super) const SEND_RATE: (Duration, usize) = (Duration::from_millis(100), 4);
/// How many pages may wait. A list that does not fit is reported after a later look.
const MAX_QUEUED_PAGES: usize = 256;

/// The lists of the addresses that are here.
pub(super) struct ClientPublisher {
    generation: u32,
    published: BTreeMap<IpAddr, PublishedClients>,
    queue: VecDeque<Vec<u8>>,
    /// Addresses with more connections than are reported, for which this was already logged.
    truncated: Vec<IpAddr>,
}

struct PublishedClients {
    version: u32,
    clients: Vec<TcpClient>,
    published_at: Time,
}

impl ClientPublisher {
    /// `life` differs between lives of this server's daemon.
    pub(super) const fn new(life: u32) -> Self {
        Self { generation: life, published: BTreeMap::new(), queue: VecDeque::new(), truncated: Vec::new() }
    }

    /// Takes the current connections of all addresses that are here. Returns those addresses that
    /// have more than are reported, each only once.
    pub(super) fn update(&mut self, here: BTreeMap<IpAddr, Vec<TcpClient>>, now: Time) -> Vec<IpAddr> {
        self.published.retain(|address, _| here.contains_key(address));
        let mut crowded = Vec::new();
        for (address, mut clients) in here {
            clients.sort_unstable();
            clients.dedup();
            if clients.len() > MAX_REPORTED_CLIENTS {
                clients.truncate(MAX_REPORTED_CLIENTS);
                if !self.truncated.contains(&address) {
                    self.truncated.push(address);
                    crowded.push(address);
                }
            }
            let told = self.published.get(&address);
            let news = told.is_none_or(|told| {
                told.clients != clients || now.since(told.published_at) >= REPUBLISH_INTERVAL
            });
            let edition = told.map_or(1, |told| told.version.wrapping_add(1));
            let pages = if news {
                page::encode_pages(address, self.generation, edition, &clients)
            } else {
                Vec::new()
            };
            if news && self.queue.len() + pages.len() <= MAX_QUEUED_PAGES {
                self.queue.extend(pages);
                self.published
                    .insert(address, PublishedClients { version: edition, clients, published_at: now });
            }
        }
        crowded
    }

    /// Returns the pages to send now.
    pub(super) fn next_batch(&mut self) -> Vec<Vec<u8>> {
        let count = self.queue.len().min(SEND_RATE.1);
        self.queue.drain(..count).collect()
    }

    /// Returns whether pages are waiting.
    pub(super) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::super::page::ClientPage;
    use super::*;

    fn clients(count: usize) -> Vec<TcpClient> {
        let ip = "198.51.100.7".parse().unwrap();
        (0..count).map(|n| TcpClient { ip, port: u16::try_from(n + 1).unwrap(), server_port: 443 }).collect()
    }

    fn here(lists: &[(u8, usize)]) -> BTreeMap<IpAddr, Vec<TcpClient>> {
        lists.iter().map(|(n, count)| (address(*n), clients(*count))).collect()
    }

    fn address(n: u8) -> IpAddr {
        [192, 0, 2, n].into()
    }

    fn said(shares: &mut ClientPublisher) -> Vec<(IpAddr, u32, usize)> {
        let mut said = Vec::new();
        while shares.has_queued() {
            let pages = shares.next_batch();
            assert!((1..=SEND_RATE.1).contains(&pages.len()));
            for page in pages {
                let page = ClientPage::decode(&page).unwrap();
                assert_eq!(page.generation, 7);
                said.push((page.address, page.version, page.clients.len()));
            }
        }
        said
    }

    #[test]
    fn lists_are_told_when_they_differ_and_again_after_a_while() {
        let mut shares = ClientPublisher::new(7);
        let at = |seconds: u64| Time::from_millis(seconds * 1000);
        assert!(shares.update(here(&[(1, 2), (2, 0)]), at(0)).is_empty());
        assert_eq!(said(&mut shares), [(address(1), 1, 2), (address(2), 1, 0)]);
        shares.update(here(&[(1, 2), (2, 0)]), at(2));
        assert_eq!(said(&mut shares), []);
        shares.update(here(&[(1, 3), (2, 0)]), at(4));
        assert_eq!(said(&mut shares), [(address(1), 2, 3)]);
        shares.update(here(&[(1, 3), (2, 0)]), at(30));
        assert_eq!(said(&mut shares), [(address(2), 2, 0)], "thirty seconds after it was told");
        // The list of an address that has left is forgotten. If the address comes back, its list is
        // sent from the start.
        shares.update(here(&[(2, 0)]), at(31));
        shares.update(here(&[(1, 3), (2, 0)]), at(32));
        assert_eq!(said(&mut shares), [(address(1), 1, 3)]);
    }

    #[test]
    fn so_many_connections_are_told_of_and_the_rest_is_named_once() {
        let mut shares = ClientPublisher::new(7);
        let many = here(&[(1, MAX_REPORTED_CLIENTS + 1), (2, MAX_REPORTED_CLIENTS)]);
        assert_eq!(shares.update(many.clone(), Time::ZERO), [address(1)]);
        let told: usize = said(&mut shares).iter().map(|(.., count)| count).sum();
        assert_eq!(told, MAX_REPORTED_CLIENTS * 2);
        assert!(shares.update(many, Time::from_millis(60_000)).is_empty());
    }

    #[test]
    fn what_does_not_fit_is_told_later() {
        let mut shares = ClientPublisher::new(7);
        let many: Vec<_> = (1..=100).map(|n| (n, MAX_REPORTED_CLIENTS)).collect();
        let mut heard = std::collections::BTreeSet::new();
        for look in 0..10 {
            shares.update(here(&many), Time::from_millis(look * 2000));
            assert!(shares.queue.len() <= MAX_QUEUED_PAGES);
            heard.extend(said(&mut shares).into_iter().map(|(address, ..)| address));
        }
        assert_eq!(heard.len(), 100);
    }
}
