//! Builds the Ethernet frames of ARP and neighbour discovery (NDP): announcements and requests.
//!
//! Neighbours keep the old holder's MAC address in their caches for up to minutes. IPv4 hosts
//! correct it when they see an ARP packet from the floating address (RFC 826, "Packet Reception";
//! RFC 5227 §3), IPv6 hosts when they see an unsolicited neighbour advertisement with the override
//! flag (RFC 4861 §7.2.6). IPv6 routers create an entry even for an address that they did not know
//! (RFC 9131 §4.1). Announcements are not acknowledged, so the announcer repeats them.
//!
//! Some hosts and switches ignore gratuitous ARP, or never see a broadcast. They get unicast frames
//! ([`unicast_announcement`]), with packets that no host can ignore: an ARP request for the
//! receiver's own address, and an ARP reply.
//!
//! In the functions here, `mac` is the sender's MAC address, and `to_mac` is the receiver's.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::frame_parser;
use crate::linux::interfaces::Mac;
use crate::net::checksum::internet_checksum;

/// Returns the frames of one announcement of `address` by `mac`.
///
/// IPv4 is announced in both forms, because hosts and switches differ in the one from which they
/// learn: as a request (RFC 5227 §3) and as a reply (RFC 5944 §4.6). `is_router` is the router flag
/// of IPv6: neighbours drop a host that sends 0 from their lists of default routers (RFC 4861
/// §7.2.5).
#[must_use]
pub fn announcement(address: IpAddr, mac: Mac, is_router: bool) -> Vec<Vec<u8>> {
    match address {
        IpAddr::V4(ip) => vec![gratuitous_arp(ARPOP_REQUEST, ip, mac), gratuitous_arp(ARPOP_REPLY, ip, mac)],
        IpAddr::V6(ip) => vec![advertisement(ip, mac, is_router, ALL_NODES, ALL_NODES_MAC)],
    }
}

/// Returns the frames that announce `address` to a single neighbour, which has the IP address `to`
/// and the MAC address `to_mac`.
///
/// IPv4: a request for the neighbour's own address, which it must answer and therefore learns from
/// (RFC 826, "Packet Reception": the sender is merged, and added as the packet is for this host;
/// sent to one host as in RFC 1122 §2.3.2.1), and a reply. IPv6: an advertisement with the override
/// flag (RFC 4861 §7.2.6).
///
/// Returns no frames if the addresses are of different families.
#[must_use]
pub fn unicast_announcement(
    address: IpAddr,
    mac: Mac,
    is_router: bool,
    to: IpAddr,
    to_mac: Mac,
) -> Vec<Vec<u8>> {
    match (address, to) {
        (IpAddr::V4(ip), IpAddr::V4(to)) => {
            let reply = ArpPacket { operation: ARPOP_REPLY, sender: (mac, ip), target: (to_mac, to) };
            vec![arp_request(to, ip, mac, to_mac), reply.encode(to_mac)]
        }
        (IpAddr::V6(ip), IpAddr::V6(to)) => vec![advertisement(ip, mac, is_router, to, to_mac)],
        _ => Vec::new(),
    }
}

/// Returns an ARP request or a neighbour solicitation for `target` from `source`. The host that has
/// `target` replies, and learns the MAC address of `source` (RFC 826; RFC 4861 §7.2.2 and §7.2.3).
///
/// `None` if the addresses are of different families.
#[must_use]
pub fn resolve_request(target: IpAddr, source: IpAddr, mac: Mac) -> Option<Vec<u8>> {
    match (target, source) {
        (IpAddr::V4(target), IpAddr::V4(source)) => Some(arp_request(target, source, mac, BROADCAST_MAC)),
        (IpAddr::V6(target), IpAddr::V6(source)) => Some(solicitation(target, source, mac)),
        _ => None,
    }
}

/// Returns an ARP request for `target` in a frame to the MAC address `to_mac`.
pub(super) fn arp_request(target: Ipv4Addr, sender: Ipv4Addr, mac: Mac, to_mac: Mac) -> Vec<u8> {
    ArpPacket { operation: ARPOP_REQUEST, sender: (mac, sender), target: (Mac([0; 6]), target) }
        .encode(to_mac)
}

/// Returns the address that a received frame is about, and the MAC address that it claims for it.
/// `None` if the frame is neither ARP nor an advertisement, or invalid (RFC 4861 §7.1.2).
///
/// ARP requests and replies both claim their sender address, except for a probe, which has none
/// (RFC 5227 §1.1).
#[must_use]
pub fn parse_claim(frame: &[u8]) -> Option<(IpAddr, Mac)> {
    frame_parser::parse_reply(frame).map(|reply| (reply.ip, reply.mac))
}

const BROADCAST_MAC: Mac = Mac([0xff; 6]);
pub(super) const ETH_P_ARP: [u8; 2] = [0x08, 0x06];
pub(super) const ETH_P_IPV6: [u8; 2] = [0x86, 0xdd];
pub(super) const ARPOP_REQUEST: u8 = 1;
pub(super) const ARPOP_REPLY: u8 = 2;

struct ArpPacket {
    operation: u8,
    sender: (Mac, Ipv4Addr),
    target: (Mac, Ipv4Addr),
}

impl ArpPacket {
    /// ```text
    /// 0        6        12   14   16   18  19 20  22         28     32         38     42
    /// | to     | sender | 806 | 1  |800 | 6 | 4 |op | sender | ip   | target | ip   |
    /// |  Ethernet header     |htype|ptype|hln|pln|   |  mac   |      |  mac   |      |
    /// ```
    fn encode(&self, to_mac: Mac) -> Vec<u8> {
        let header = [0, 1, 0x08, 0x00, 6, 4, 0, self.operation];
        let mut frame = [&to_mac.0[..], &self.sender.0.0, &ETH_P_ARP, &header].concat();
        for (mac, ip) in [self.sender, self.target] {
            frame.extend(mac.0);
            frame.extend(ip.octets());
        }
        frame
    }
}

/// Returns a broadcast that announces the address (RFC 5227 §3). As a request it has no target MAC
/// address.
fn gratuitous_arp(operation: u8, ip: Ipv4Addr, mac: Mac) -> Vec<u8> {
    let target = if operation == ARPOP_REQUEST { Mac([0; 6]) } else { mac };
    ArpPacket { operation, sender: (mac, ip), target: (target, ip) }.encode(BROADCAST_MAC)
}

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_NODES_MAC: Mac = Mac([0x33, 0x33, 0, 0, 0, 1]);
pub(super) const IPPROTO_ICMPV6: u8 = 58;
/// Receivers drop packets with any other value (RFC 4861 §7.1.1 and §7.1.2).
pub(super) const ND_HOP_LIMIT: u8 = 255;
pub(super) const ND_NEIGHBOR_SOLICIT: u8 = 135;
pub(super) const ND_NEIGHBOR_ADVERT: u8 = 136;
const ND_NA_FLAG_ROUTER: u8 = 0x80;
const ND_NA_FLAG_OVERRIDE: u8 = 0x20;
/// The source and target link-layer address options (RFC 4861 §4.6.1).
pub(super) const ND_OPT_SOURCE_LINKADDR: u8 = 1;
pub(super) const ND_OPT_TARGET_LINKADDR: u8 = 2;

fn advertisement(ip: Ipv6Addr, mac: Mac, is_router: bool, to: Ipv6Addr, to_mac: Mac) -> Vec<u8> {
    let flags = ND_NA_FLAG_OVERRIDE | if is_router { ND_NA_FLAG_ROUTER } else { 0 };
    let option_type = Some(ND_OPT_TARGET_LINKADDR);
    NdpPacket { icmp_type: ND_NEIGHBOR_ADVERT, flags, target: ip, option_type, mac }.encode(ip, to, to_mac)
}

/// Returns a neighbour solicitation to the solicited-node group of `target` (RFC 4291 §2.7.1; its
/// MAC address: RFC 2464 §7). One from the unspecified address has no source link-layer address
/// option (RFC 4861 §4.3).
pub(super) fn solicitation(target: Ipv6Addr, source: Ipv6Addr, mac: Mac) -> Vec<u8> {
    let [.., x, y, z] = target.octets();
    let option = (!source.is_unspecified()).then_some(ND_OPT_SOURCE_LINKADDR);
    let packet = NdpPacket { icmp_type: ND_NEIGHBOR_SOLICIT, flags: 0, target, option_type: option, mac };
    packet.encode(source, solicited_node(target), Mac([0x33, 0x33, 0xff, x, y, z]))
}

/// Returns the multicast group on which the holder of `ip` listens (RFC 4291 §2.7.1).
pub(crate) fn solicited_node(ip: Ipv6Addr) -> Ipv6Addr {
    let [.., x, y, z] = ip.octets();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(x), u16::from_be_bytes([y, z]))
}

struct NdpPacket {
    icmp_type: u8,
    flags: u8,
    target: Ipv6Addr,
    /// The type of the link-layer address option, if there is one.
    option_type: Option<u8>,
    mac: Mac,
}

impl NdpPacket {
    /// ```text
    /// 0       6        12   14            54     56      58    62       78      80   86
    /// | to    | sender | 86dd| IPv6, hop  | 136 0| check | RSO | target | 2 1   | mac |
    /// |       |        |     | limit 255  |      |       |     |        | option      |
    /// ```
    fn encode(&self, from: Ipv6Addr, to: Ipv6Addr, to_mac: Mac) -> Vec<u8> {
        let mut message = vec![self.icmp_type, 0, 0, 0, self.flags, 0, 0, 0];
        message.extend(self.target.octets());
        if let Some(option) = self.option_type {
            message.extend([option, 1]);
            message.extend(self.mac.0);
        }

        let sum = icmpv6_checksum(from, to, &message);
        message[2..4].copy_from_slice(&sum);

        // Version 6, and the length of the payload.
        let header = [0x60, 0, 0, 0, 0, message.len() as u8, IPPROTO_ICMPV6, ND_HOP_LIMIT];
        [&to_mac.0[..], &self.mac.0, &ETH_P_IPV6, &header, &from.octets(), &to.octets(), &message].concat()
    }
}

/// Returns the Internet checksum over pseudo-header and message (RFC 8200 §8.1). It is zero for a
/// message that contains its checksum.
pub(super) fn icmpv6_checksum(from: Ipv6Addr, to: Ipv6Addr, message: &[u8]) -> [u8; 2] {
    let length = (message.len() as u32).to_be_bytes();
    internet_checksum(&[&from.octets(), &to.octets(), &length, &[0, IPPROTO_ICMPV6], message]).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: Mac = Mac([0x02, 0x00, 0x5e, 0x0a, 0x0b, 0x0c]);

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    #[test]
    fn arp_bytes() {
        let frames = announcement("192.0.2.7".parse().unwrap(), MAC, true);
        let golden = [
            "ffffffffffff02005e0a0b0c0806\
             0001080006040001\
             02005e0a0b0cc0000207\
             000000000000c0000207",
            "ffffffffffff02005e0a0b0c0806\
             0001080006040002\
             02005e0a0b0cc0000207\
             02005e0a0b0cc0000207",
        ];
        assert_eq!(frames.iter().map(|f| hex(f)).collect::<Vec<_>>(), golden);
        assert!(frames.iter().all(|f| f.len() == 42));
    }

    #[test]
    fn neighbour_advertisement_bytes() {
        // The checksums were computed by another program.
        let golden = [(false, "20000000", "900d"), (true, "a0000000", "100d")];
        for (router, flags, sum) in golden {
            let frames = announcement("2001:db8::5".parse().unwrap(), MAC, router);
            let expected = format!(
                "33330000000102005e0a0b0c86dd\
                 6000000000203aff\
                 20010db8000000000000000000000005\
                 ff020000000000000000000000000001\
                 8800{sum}{flags}\
                 20010db8000000000000000000000005\
                 020102005e0a0b0c"
            );
            assert_eq!(frames.iter().map(|f| hex(f)).collect::<Vec<_>>(), [expected]);
            assert_eq!(frames[0].len(), 86);
        }
    }

    #[test]
    fn unicast_arp_bytes() {
        let frames = unicast_announcement(
            "192.0.2.7".parse().unwrap(),
            MAC,
            true,
            "192.0.2.99".parse().unwrap(),
            Mac([0x02, 1, 2, 3, 4, 5]),
        );
        let golden = [
            // "Who has 192.0.2.99? Tell 192.0.2.7", to that host alone.
            "02010203040502005e0a0b0c0806\
             0001080006040001\
             02005e0a0b0cc0000207\
             000000000000c0000263",
            // "192.0.2.7 is at 02:00:5e:0a:0b:0c", to that host alone.
            "02010203040502005e0a0b0c0806\
             0001080006040002\
             02005e0a0b0cc0000207\
             020102030405c0000263",
        ];
        assert_eq!(frames.iter().map(|f| hex(f)).collect::<Vec<_>>(), golden);
    }

    #[test]
    fn unicast_advertisement_bytes() {
        let to: IpAddr = "2001:db8::99".parse().unwrap();
        let frames =
            unicast_announcement("2001:db8::5".parse().unwrap(), MAC, false, to, Mac([0x02, 1, 2, 3, 4, 5]));
        // The checksum was computed by another program.
        let golden = "02010203040502005e0a0b0c86dd\
             6000000000203aff\
             20010db8000000000000000000000005\
             20010db8000000000000000000000099\
             880060bf20000000\
             20010db8000000000000000000000005\
             020102005e0a0b0c";
        assert_eq!(frames.iter().map(|f| hex(f)).collect::<Vec<_>>(), [golden]);
        assert!(unicast_announcement("192.0.2.7".parse().unwrap(), MAC, false, to, MAC).is_empty());
    }

    #[test]
    fn resolve_request_bytes() {
        let arp = resolve_request("192.0.2.99".parse().unwrap(), "192.0.2.7".parse().unwrap(), MAC).unwrap();
        let golden = "ffffffffffff02005e0a0b0c0806\
             0001080006040001\
             02005e0a0b0cc0000207\
             000000000000c0000263";
        assert_eq!(hex(&arp), golden);
        let solicitation =
            resolve_request("2001:db8::12:3456".parse().unwrap(), "2001:db8::5".parse().unwrap(), MAC)
                .unwrap();
        // The checksum was computed by another program.
        let golden = "3333ff12345602005e0a0b0c86dd\
             6000000000203aff\
             20010db8000000000000000000000005\
             ff0200000000000000000001ff123456\
             87004a4100000000\
             20010db8000000000000000000123456\
             010102005e0a0b0c";
        assert_eq!(hex(&solicitation), golden);
        assert_eq!(resolve_request("192.0.2.7".parse().unwrap(), "2001:db8::5".parse().unwrap(), MAC), None);
    }

    #[test]
    fn claims_are_parsed() {
        let at = |frame: &[u8]| parse_claim(frame).map(|(ip, mac)| (ip.to_string(), mac));
        for address in ["192.0.2.7", "2001:db8::5"] {
            let ip: IpAddr = address.parse().unwrap();
            for frame in announcement(ip, MAC, true) {
                assert_eq!(at(&frame), Some((address.to_owned(), MAC)));
                // Ethernet frames are padded to 60 bytes.
                let mut padded = frame.clone();
                padded.resize(frame.len().max(60), 0);
                assert_eq!(at(&padded), Some((address.to_owned(), MAC)));
                for end in 0..frame.len() {
                    assert_eq!(at(&frame[..end]), None, "cut to {end} bytes");
                }
            }
        }
        // An ARP request is about its sender, whatever its target; a solicitation is not an
        // advertisement.
        let (target, source) = ("192.0.2.99".parse().unwrap(), "192.0.2.7".parse().unwrap());
        assert_eq!(at(&resolve_request(target, source, MAC).unwrap()), Some(("192.0.2.7".to_owned(), MAC)));
        let (target, source) = ("2001:db8::9".parse().unwrap(), "2001:db8::5".parse().unwrap());
        assert_eq!(at(&resolve_request(target, source, MAC).unwrap()), None);
        // A probe (RFC 5227 §1.1) has no sender.
        let probe = resolve_request("192.0.2.7".parse().unwrap(), "0.0.0.0".parse().unwrap(), MAC).unwrap();
        assert_eq!(at(&probe), None);
        // A wrong checksum, a hop limit that a router has counted down, another protocol.
        let good = announcement("2001:db8::5".parse().unwrap(), MAC, true).remove(0);
        for (place, value) in [(57, 1), (21, 254), (20, 17), (12, 0x88)] {
            let mut bad = good.clone();
            assert_ne!(bad[place], value);
            bad[place] = value;
            assert_eq!(at(&bad), None, "byte {place}");
        }
    }

    #[test]
    fn damaged_frames_never_panic() {
        let mut all = announcement("192.0.2.7".parse().unwrap(), MAC, true);
        all.extend(announcement("2001:db8::5".parse().unwrap(), MAC, true));
        for frame in all {
            for at in 0..frame.len() {
                for value in [0, 1, 2, 0x7f, 0x80, 0xff] {
                    let mut damaged = frame.clone();
                    damaged[at] = value;
                    let _ = parse_claim(&damaged);
                }
            }
        }
    }
}
