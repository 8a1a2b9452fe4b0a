//! The tickle ACK: an out-of-window TCP acknowledgement that makes a client check its connection.
//!
//! A client whose connection is synchronized answers an unacceptable segment with an
//! acknowledgement of its own (RFC 9293 §3.10.7.4, first check; RFC 5961 §5), whatever it was
//! doing. This answer reaches the new holder of the address, which does not know the connection. So
//! its kernel replies with a reset that has exactly the number that the client expects (RFC 9293
//! §3.5.2, group 1), and the client's connection ends at once instead of after minutes of
//! retransmissions. A working connection is not harmed: its client also just answers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::net::checksum::internet_checksum;

/// The length of a TCP header without options.
const TCP_HEADER_LEN: usize = 20;
const IPV4_HEADER_LEN: usize = 20;
const IPV6_HEADER_LEN: usize = 40;
const IPPROTO_TCP: u8 = 6;
const HOP_LIMIT: u8 = 64;
/// Only ACK.
const TCP_FLAG_ACK: u8 = 0x10;
/// Any value will do, since no data is expected.
const WINDOW_SIZE: u16 = 1024;

/// One end of a connection.
pub(crate) type TcpEndpoint = (IpAddr, u16);

/// Returns an acknowledgement from `holder` to `client` with these numbers, as a whole IP packet;
/// `None` if the two are of different families.
pub(crate) fn tickle(holder: TcpEndpoint, client: TcpEndpoint, sequence: u32) -> Option<Vec<u8>> {
    let segment = segment(holder, client, sequence);
    match (holder.0, client.0) {
        (IpAddr::V4(from), IpAddr::V4(to)) => Some(packet4(from, to, segment)),
        (IpAddr::V6(from), IpAddr::V6(to)) => Some(packet6(from, to, segment)),
        _ => None,
    }
}

/// Builds the TCP header (RFC 9293 §3.1).
fn segment(holder: TcpEndpoint, client: TcpEndpoint, sequence: u32) -> [u8; TCP_HEADER_LEN] {
    let mut segment = [0; TCP_HEADER_LEN];
    segment[0..2].copy_from_slice(&holder.1.to_be_bytes());
    segment[2..4].copy_from_slice(&client.1.to_be_bytes());
    segment[4..8].copy_from_slice(&sequence.to_be_bytes());
    // The acknowledgement number is arbitrary too.
    segment[8..12].copy_from_slice(&sequence.to_be_bytes());
    segment[12] = (TCP_HEADER_LEN as u8 / 4) << 4;
    segment[13] = TCP_FLAG_ACK;
    segment[14..16].copy_from_slice(&WINDOW_SIZE.to_be_bytes());
    segment
}

/// Builds an IPv4 packet (RFC 791 §3.1).
fn packet4(from: Ipv4Addr, to: Ipv4Addr, mut segment: [u8; TCP_HEADER_LEN]) -> Vec<u8> {
    let mut pseudo = [from.octets(), to.octets()].concat();
    pseudo.extend([0, IPPROTO_TCP, 0, TCP_HEADER_LEN as u8]);
    set_tcp_checksum(&mut segment, &pseudo);
    let mut header = [0; IPV4_HEADER_LEN];
    header[0] = 0x45;
    header[3] = (IPV4_HEADER_LEN + TCP_HEADER_LEN) as u8;
    header[8] = HOP_LIMIT;
    header[9] = IPPROTO_TCP;
    header[12..16].copy_from_slice(&from.octets());
    header[16..20].copy_from_slice(&to.octets());
    let sum = internet_checksum(&[&header]);
    header[10..12].copy_from_slice(&sum.to_be_bytes());
    [&header[..], &segment].concat()
}

/// Builds an IPv6 packet (RFC 8200 §3 and §8.1).
fn packet6(from: Ipv6Addr, to: Ipv6Addr, mut segment: [u8; TCP_HEADER_LEN]) -> Vec<u8> {
    let mut pseudo = [from.octets(), to.octets()].concat();
    pseudo.extend([0, 0, 0, TCP_HEADER_LEN as u8, 0, 0, 0, IPPROTO_TCP]);
    set_tcp_checksum(&mut segment, &pseudo);
    let mut header = [0; IPV6_HEADER_LEN];
    header[0] = 0x60;
    header[5] = TCP_HEADER_LEN as u8;
    header[6] = IPPROTO_TCP;
    header[7] = HOP_LIMIT;
    header[8..24].copy_from_slice(&from.octets());
    header[24..40].copy_from_slice(&to.octets());
    [&header[..], &segment].concat()
}

fn set_tcp_checksum(segment: &mut [u8; TCP_HEADER_LEN], pseudo: &[u8]) {
    let sum = internet_checksum(&[pseudo, segment]);
    segment[16..18].copy_from_slice(&sum.to_be_bytes());
}

#[cfg(test)]
mod tests {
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
