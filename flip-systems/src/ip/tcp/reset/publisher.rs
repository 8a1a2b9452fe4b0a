//! Schedules the client lists that the holder of an address sends to the other servers, so that the
//! next holder can reset those clients. A list is sent when it changes. Unless it is empty, it is
//! repeated for servers that missed it. Lists are split into pages, which are queued and sent at a
//! limited rate.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use flip_core::Time;

use super::page::{self, MAX_REPORTED_CLIENTS, TcpClient};

/// The interval between two scans of the connections. The longest is half of the time for which the
/// other servers keep a list.
const SCAN_INTERVAL: RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_secs(300);
/// Within those bounds, the scans get one part in this many of a processor.
const SCAN_BUDGET_DIVISOR: u32 = 300;
/// How long until an unchanged list is repeated.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(30);
/// How often waiting pages are sent.
pub(super) const SEND_INTERVAL: Duration = Duration::from_millis(100);
/// How many pages are sent at a time: 40 a second, of the 200 that others accept.
const PAGES_PER_BATCH: usize = 4;
/// How many pages may wait. A list that does not fit is reported after a later scan.
const MAX_QUEUED_PAGES: usize = 256;

/// Returns the interval after a scan that has taken this much processor time. A scan reads all
/// connections of the host, so its cost follows the traffic.
pub(super) fn scan_interval(cost: Duration) -> Duration {
    (cost * SCAN_BUDGET_DIVISOR).clamp(*SCAN_INTERVAL.start(), *SCAN_INTERVAL.end())
}

/// The lists of the addresses that are here.
pub(super) struct ClientPublisher {
    generation: u32,
    published: BTreeMap<IpAddr, PublishedClients>,
    queue: VecDeque<Vec<u8>>,
    /// Addresses with more connections than are reported, for which this was already logged.
    truncated: BTreeSet<IpAddr>,
}

struct PublishedClients {
    version: u32,
    clients: Vec<TcpClient>,
    published_at: Time,
}

impl ClientPublisher {
    /// `generation` differs between runs of this server's daemon.
    pub(super) const fn new(generation: u32) -> Self {
        Self { generation, published: BTreeMap::new(), queue: VecDeque::new(), truncated: BTreeSet::new() }
    }

    /// Takes the current connections of all addresses that are here. Returns those addresses that
    /// have more than are reported, each only once.
    pub(super) fn update(&mut self, held: BTreeMap<IpAddr, Vec<TcpClient>>, now: Time) -> Vec<IpAddr> {
        self.published.retain(|address, _| held.contains_key(address));

        let mut newly_truncated = Vec::new();
        for (address, mut clients) in held {
            clients.sort_unstable();
            clients.dedup();
            if clients.len() > MAX_REPORTED_CLIENTS && self.truncated.insert(address) {
                newly_truncated.push(address);
            }
            clients.truncate(MAX_REPORTED_CLIENTS);

            let last = self.published.get(&address);
            let is_current = last.is_some_and(|last| {
                last.clients == clients
                    && (clients.is_empty() || now.since(last.published_at) < REPUBLISH_INTERVAL)
            });
            if is_current {
                continue;
            }

            let version = last.map_or(1, |last| last.version.wrapping_add(1));
            let pages = page::encode_pages(address, self.generation, version, &clients);
            if self.queue.len() + pages.len() <= MAX_QUEUED_PAGES {
                self.queue.extend(pages);
                self.published.insert(address, PublishedClients { version, clients, published_at: now });
            }
        }
        newly_truncated
    }

    /// Returns the pages to send now.
    pub(super) fn next_batch(&mut self) -> Vec<Vec<u8>> {
        let count = self.queue.len().min(PAGES_PER_BATCH);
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

    fn held(lists: &[(u8, usize)]) -> BTreeMap<IpAddr, Vec<TcpClient>> {
        lists.iter().map(|(n, count)| (address(*n), clients(*count))).collect()
    }

    fn address(n: u8) -> IpAddr {
        [192, 0, 2, n].into()
    }

    fn sent(publisher: &mut ClientPublisher) -> Vec<(IpAddr, u32, usize)> {
        let mut sent = Vec::new();
        while publisher.has_queued() {
            let pages = publisher.next_batch();
            assert!((1..=PAGES_PER_BATCH).contains(&pages.len()));
            for page in pages {
                let page = ClientPage::decode(&page).unwrap();
                assert_eq!(page.generation, 7);
                sent.push((page.address, page.version, page.clients.len()));
            }
        }
        sent
    }

    #[test]
    fn lists_are_published_when_they_change_and_again_after_a_while() {
        let mut publisher = ClientPublisher::new(7);
        let at = |seconds: u64| Time::from_millis(seconds * 1000);
        assert!(publisher.update(held(&[(1, 2), (2, 0)]), at(0)).is_empty());
        assert_eq!(sent(&mut publisher), [(address(1), 1, 2), (address(2), 1, 0)]);
        publisher.update(held(&[(1, 2), (2, 0)]), at(2));
        assert_eq!(sent(&mut publisher), []);
        publisher.update(held(&[(1, 3), (2, 0)]), at(4));
        assert_eq!(sent(&mut publisher), [(address(1), 2, 3)]);
        publisher.update(held(&[(1, 3), (2, 0)]), at(34));
        assert_eq!(sent(&mut publisher), [(address(1), 3, 3)], "an empty list is not repeated");
        // The list of an address that has left is forgotten. If the address comes back, its list is
        // sent from the start.
        publisher.update(held(&[(2, 0)]), at(35));
        publisher.update(held(&[(1, 3), (2, 0)]), at(36));
        assert_eq!(sent(&mut publisher), [(address(1), 1, 3)]);
    }

    #[test]
    fn a_long_list_is_truncated_with_one_warning() {
        let mut publisher = ClientPublisher::new(7);
        let many = held(&[(1, MAX_REPORTED_CLIENTS + 1), (2, MAX_REPORTED_CLIENTS)]);
        assert_eq!(publisher.update(many.clone(), Time::ZERO), [address(1)]);
        let count: usize = sent(&mut publisher).iter().map(|(.., count)| count).sum();
        assert_eq!(count, MAX_REPORTED_CLIENTS * 2);
        assert!(publisher.update(many, Time::from_millis(60_000)).is_empty());
    }

    #[test]
    fn what_does_not_fit_is_published_later() {
        let mut publisher = ClientPublisher::new(7);
        let many: Vec<_> = (1..=100).map(|n| (n, MAX_REPORTED_CLIENTS)).collect();
        let mut received = std::collections::BTreeSet::new();
        for scan in 0..10 {
            publisher.update(held(&many), Time::from_millis(scan * 2000));
            assert!(publisher.queue.len() <= MAX_QUEUED_PAGES);
            received.extend(sent(&mut publisher).into_iter().map(|(address, ..)| address));
        }
        assert_eq!(received.len(), 100);
    }
}
