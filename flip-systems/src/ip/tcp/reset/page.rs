//! The format in which the holder of an address sends the list of its TCP clients to the other
//! servers, so that the next holder can reset those clients after a failover. A list is split
//! into *pages*, each of which fits into one message between servers.
//!
//! ```text
//!  0        1        2      3       4                8         12
//! ┌────────┬────────┬──────┬───────┬────────────────┬─────────┬─────────┬─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─
//! │ format │ family │ page │ pages │ generation     │ version │ address │ client, its port, ours …
//! └────────┴────────┴──────┴───────┴────────────────┴─────────┴─────────┴─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─ ─
//! ```
//!
//! Numbers are big-endian. Addresses have 4 or 16 bytes, depending on the family (4 or 6).

use std::net::IpAddr;

use flip_core::internal::limits;

use crate::ip::wire::{take, take_ip};
use crate::linux::interfaces::octets;

/// The only format so far. Pages in another one are ignored.
const FORMAT_VERSION: u8 = 1;
const HEADER_LEN: usize = 12;

/// How many connections of one address are reported.
pub(crate) const MAX_REPORTED_CLIENTS: usize = 1024;

/// A client of an address, with the server port to which it is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TcpClient {
    /// Its address, which has the same family as the address to which it is connected.
    pub(crate) ip: IpAddr,
    pub(crate) port: u16,
    pub(crate) server_port: u16,
}

/// One page of a holder's list for one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientPage {
    pub(crate) address: IpAddr,
    /// Differs between runs of the holder's daemon, whose versions are not comparable.
    pub(crate) generation: u32,
    /// Grows with each new list.
    pub(crate) version: u32,
    /// The number of this page, from zero.
    pub(crate) page: u8,
    /// The number of all pages, at least one.
    pub(crate) pages: u8,
    pub(crate) clients: Vec<TcpClient>,
}

/// Returns how many clients of an address of this family fit into one page.
fn clients_per_page(address: IpAddr) -> usize {
    let width = address_len(address);
    (limits::MAX_USER_MESSAGE_LEN - HEADER_LEN - width) / (width + 4)
}

const fn address_len(address: IpAddr) -> usize {
    if address.is_ipv4() { 4 } else { 16 }
}

/// Divides a list into pages. Clients of the other family, and those beyond
/// [`MAX_REPORTED_CLIENTS`], are left out.
pub(crate) fn encode_pages(
    address: IpAddr,
    generation: u32,
    version: u32,
    clients: &[TcpClient],
) -> Vec<Vec<u8>> {
    let clients: Vec<_> = clients
        .iter()
        .filter(|client| client.ip.is_ipv4() == address.is_ipv4())
        .take(MAX_REPORTED_CLIENTS)
        .collect();
    let mut chunks: Vec<_> = clients.chunks(clients_per_page(address)).collect();
    if chunks.is_empty() {
        // An empty list is sent too, because it replaces the previous one.
        chunks.push(&[]);
    }

    let count = u8::try_from(chunks.len()).unwrap_or(u8::MAX);
    let mut pages = Vec::new();
    for (number, chunk) in chunks.into_iter().enumerate() {
        let mut bytes = vec![FORMAT_VERSION, if address.is_ipv4() { 4 } else { 6 }];
        bytes.extend([u8::try_from(number).unwrap_or(u8::MAX), count]);
        bytes.extend(generation.to_be_bytes());
        bytes.extend(version.to_be_bytes());
        bytes.extend(octets(address));
        for client in chunk {
            bytes.extend(octets(client.ip));
            bytes.extend(client.port.to_be_bytes());
            bytes.extend(client.server_port.to_be_bytes());
        }
        pages.push(bytes);
    }
    pages
}

impl ClientPage {
    /// Parses a page; `None` if it is not valid.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        let [FORMAT_VERSION, family, page, pages] = take(&mut rest)? else { return None };
        let generation = u32::from_be_bytes(take(&mut rest)?);
        let version = u32::from_be_bytes(take(&mut rest)?);
        let address = take_ip(&mut rest, family)?;

        let max_pages = MAX_REPORTED_CLIENTS.div_ceil(clients_per_page(address));
        if page >= pages || usize::from(pages) > max_pages || bytes.len() > limits::MAX_USER_MESSAGE_LEN {
            return None;
        }

        let mut clients = Vec::with_capacity(rest.len() / (address_len(address) + 4));
        while !rest.is_empty() {
            let ip = take_ip(&mut rest, family)?;
            let port = u16::from_be_bytes(take(&mut rest)?);
            let server_port = u16::from_be_bytes(take(&mut rest)?);
            clients.push(TcpClient { ip, port, server_port });
        }
        Some(Self { address, generation, version, page, pages, clients })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clients(prefix: &str, count: usize) -> Vec<TcpClient> {
        let ip = prefix.parse().unwrap();
        (0..count).map(|n| TcpClient { ip, port: u16::try_from(n + 1).unwrap(), server_port: 443 }).collect()
    }

    #[test]
    fn a_page_byte_by_byte() {
        let address = "192.0.2.1".parse().unwrap();
        let one = [TcpClient { ip: "198.51.100.7".parse().unwrap(), port: 49_152, server_port: 80 }];
        let bytes = encode_pages(address, 0x0102_0304, 9, &one);
        #[rustfmt::skip]
        let expected = vec![
            1, 4, 0, 1, 1, 2, 3, 4, 0, 0, 0, 9, 192, 0, 2, 1,
            198, 51, 100, 7, 0xc0, 0, 0, 80,
        ];
        assert_eq!(bytes, [expected]);
    }

    #[test]
    fn lists_of_any_length_come_back_in_pages_that_fit() {
        for (address, client) in [("192.0.2.1", "198.51.100.7"), ("2001:db8::1", "2001:db8::7")] {
            let address = address.parse().unwrap();
            for count in [0, 1, 48, 49, 123, 124, MAX_REPORTED_CLIENTS, MAX_REPORTED_CLIENTS + 5] {
                let all = clients(client, count);
                let encoded = encode_pages(address, 1, 2, &all);
                assert!(
                    encoded.iter().all(|bytes| bytes.len() <= limits::MAX_USER_MESSAGE_LEN),
                    "{address} {count}"
                );
                let read: Vec<_> = encoded.iter().map(|bytes| ClientPage::decode(bytes).unwrap()).collect();
                assert!(read.iter().all(|page| page.address == address && page.pages as usize == read.len()));
                let back: Vec<_> = read.into_iter().flat_map(|page| page.clients).collect();
                assert_eq!(back, all[..count.min(MAX_REPORTED_CLIENTS)], "{address} {count}");
            }
            // Clients of the other family are left out.
            let other = if client.contains(':') { "198.51.100.7" } else { "2001:db8::7" };
            let encoded = encode_pages(address, 1, 2, &clients(other, 3));
            assert_eq!(ClientPage::decode(&encoded[0]).unwrap().clients, []);
        }
    }

    #[test]
    fn invalid_pages_are_rejected() {
        let good = encode_pages("192.0.2.1".parse().unwrap(), 1, 2, &clients("198.51.100.7", 2)).remove(0);
        assert!(ClientPage::decode(&good).is_some());
        // Skips lengths that end exactly after an entry.
        for length in (0..good.len()).filter(|length| *length < 16 || length % 8 != 0) {
            assert_eq!(ClientPage::decode(&good[..length]), None, "{length}");
        }
        for (at, value) in [(0, 2), (0, 0), (1, 5), (1, 0), (2, 1), (3, 0), (3, 200)] {
            let mut bad = good.clone();
            bad[at] = value;
            assert_eq!(ClientPage::decode(&bad), None, "{at} {value}");
        }
        let mut long = good;
        long.extend([0; limits::MAX_USER_MESSAGE_LEN]);
        assert_eq!(ClientPage::decode(&long), None);
    }
}
