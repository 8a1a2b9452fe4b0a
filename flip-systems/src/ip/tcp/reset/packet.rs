//! The tickle ACK: an out-of-window TCP acknowledgement that makes a client check its connection.
//!
//! A client whose connection is synchronized answers an unacceptable segment with an
//! acknowledgement of its own (RFC 9293 §3.10.7.4, first check; RFC 5961 §5), whatever it was
//! doing. This answer reaches the new holder of the address, which does not know the connection. So
//! its kernel replies with a reset that has exactly the number that the client expects (RFC 9293
//! §3.5.2, group 1), and the client's connection ends at once instead of after minutes of
//! retransmissions. A working connection is not harmed: its client also just answers.

use std::net::IpAddr;

use crate::linux::interfaces::octets;
use crate::net::checksum::internet_checksum;

/// The length of a TCP header without options.
const TCP_HEADER_LEN: usize = 20;
const IPV4_HEADER_LEN: usize = 20;
const IPPROTO_TCP: u8 = 6;
const HOP_LIMIT: u8 = 64;
/// Only ACK.
const TCP_FLAG_ACK: u8 = 0x10;
/// Any value will do, since no data is expected.
const WINDOW_SIZE: u16 = 1024;

/// One end of a connection.
pub(crate) type TcpEndpoint = (IpAddr, u16);

/// Returns an acknowledgement from `holder` to `client`, as a whole IP packet; `None` if the two
/// are of different families. The client's receive window is unknown, so `tickle.rs` tries two
/// values of `sequence` that cannot both be inside it.
pub(crate) fn tickle(holder: TcpEndpoint, client: TcpEndpoint, sequence: u32) -> Option<Vec<u8>> {
    let mut segment = segment(holder, client, sequence);
    let addresses = [octets(holder.0), octets(client.0)].concat();
    // The pseudo-headers of both families have the same sum (RFC 9293 §3.1, RFC 8200 §8.1).
    let sum = internet_checksum(&[&addresses, &[0, IPPROTO_TCP, 0, TCP_HEADER_LEN as u8], &segment]);
    segment[16..18].copy_from_slice(&sum.to_be_bytes());

    let header = match (holder.0, client.0) {
        (IpAddr::V4(_), IpAddr::V4(_)) => ipv4_header(&addresses),
        // RFC 8200 §3.
        (IpAddr::V6(_), IpAddr::V6(_)) => {
            vec![0x60, 0, 0, 0, 0, TCP_HEADER_LEN as u8, IPPROTO_TCP, HOP_LIMIT]
        }
        _ => return None,
    };
    Some([&header[..], &addresses, &segment].concat())
}

/// Builds the TCP header (RFC 9293 §3.1).
fn segment(holder: TcpEndpoint, client: TcpEndpoint, sequence: u32) -> [u8; TCP_HEADER_LEN] {
    let mut segment = [0; TCP_HEADER_LEN];
    segment[0..2].copy_from_slice(&holder.1.to_be_bytes());
    segment[2..4].copy_from_slice(&client.1.to_be_bytes());
    segment[4..8].copy_from_slice(&sequence.to_be_bytes());
    // The acknowledgement number does not matter, so it repeats the sequence number.
    segment[8..12].copy_from_slice(&sequence.to_be_bytes());
    segment[12] = (TCP_HEADER_LEN as u8 / 4) << 4;
    segment[13] = TCP_FLAG_ACK;
    segment[14..16].copy_from_slice(&WINDOW_SIZE.to_be_bytes());
    segment
}

/// Builds the part of the IPv4 header (RFC 791 §3.1) that precedes the source and destination
/// address.
fn ipv4_header(addresses: &[u8]) -> Vec<u8> {
    let length = (IPV4_HEADER_LEN + TCP_HEADER_LEN) as u8;
    let mut header = vec![0x45, 0, 0, length, 0, 0, 0, 0, HOP_LIMIT, IPPROTO_TCP];
    header.extend(internet_checksum(&[&header, addresses]).to_be_bytes());
    header
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    fn at(ip: &str, port: u16) -> TcpEndpoint {
        (ip.parse().unwrap(), port)
    }

    #[test]
    fn ipv4_byte_by_byte() {
        let packet = tickle(at("192.0.2.1", 80), at("198.51.100.7", 49_152), 0).unwrap();
        #[rustfmt::skip]
        let expected = [
            // Version and length, service, total length, identification, fragment, hops, TCP,
            // checksum.
            0x45, 0, 0, 40, 0, 0, 0, 0, 64, 6, 0x8e, 0x94,
            192, 0, 2, 1, 198, 51, 100, 7,
            // Ports, sequence, acknowledgement.
            0, 80, 0xc0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
            // Length of the header, ACK, window, checksum, urgent pointer.
            0x50, 0x10, 0x04, 0, 0xff, 0x47, 0, 0,
        ];
        assert_eq!(packet, expected);
        // The sum over data with its checksum is all ones (RFC 1071 §1).
        assert_eq!(internet_checksum(&[&packet[..20]]), 0);
        let pseudo = [192, 0, 2, 1, 198, 51, 100, 7, 0, 6, 0, 20];
        assert_eq!(internet_checksum(&[&pseudo, &packet[20..]]), 0);
    }

    #[test]
    fn ipv6_byte_by_byte() {
        let packet = tickle(at("2001:db8::1", 443), at("2001:db8::7", 50_000), 0x8000_0000).unwrap();
        assert_eq!(packet[..8], [0x60, 0, 0, 0, 0, 20, 6, 64]);
        assert_eq!(packet[8..24], "2001:db8::1".parse::<Ipv6Addr>().unwrap().octets());
        assert_eq!(packet[24..40], "2001:db8::7".parse::<Ipv6Addr>().unwrap().octets());
        let mut pseudo = packet[8..40].to_vec();
        pseudo.extend([0, 0, 0, 20, 0, 0, 0, 6]);
        assert_eq!(internet_checksum(&[&pseudo, &packet[40..]]), 0);
        assert_eq!(packet[40..44], [0x01, 0xbb, 0xc3, 0x50]);
        assert_eq!(packet[44..52], [0x80, 0, 0, 0, 0x80, 0, 0, 0]);
        assert_eq!((packet[52], packet[53], packet.len()), (0x50, 0x10, 60));
    }

    #[test]
    fn families_are_not_mixed() {
        assert_eq!(tickle(at("192.0.2.1", 80), at("2001:db8::7", 1), 0), None);
        assert_eq!(tickle(at("2001:db8::7", 80), at("192.0.2.1", 1), 0), None);
    }
}
