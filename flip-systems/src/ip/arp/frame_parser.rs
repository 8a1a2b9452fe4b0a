//! Parses frames that show which host has an address, and builds the frames that ask for it.
//!
//! For IPv4 the question is an ARP probe (RFC 5227 §2.1.1), a request without a sender address. For
//! IPv6 it is a neighbour solicitation from the unspecified address (RFC 4862 §5.4.2). The host
//! that has the address answers both, and neither changes a neighbour's cache.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::frames::{arp_probe, icmpv6_checksum, solicitation};
use crate::linux::interfaces::Mac;

/// The information in one frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ObservedAddressUse {
    /// The address that it is about.
    pub(crate) address: IpAddr,
    /// The hardware address of the sender.
    pub(crate) mac: Mac,
    pub(crate) kind: AddressUse,
}

/// The use of an address that a frame shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddressUse {
    /// The sender uses it.
    Claim,
    /// The sender is about to use it, and asks whether another host does.
    Probe,
}

const ETH_P_ARP: [u8; 2] = [0x08, 0x06];
const ETH_P_IPV6: [u8; 2] = [0x86, 0xdd];
const IPPROTO_ICMPV6: u8 = 58;
const ND_NEIGHBOR_SOLICIT: u8 = 135;
const ND_NEIGHBOR_ADVERT: u8 = 136;
/// The options of both message types (RFC 4861 §4.6.1).
const ND_OPT_SOURCE_LINKADDR: u8 = 1;
const ND_OPT_TARGET_LINKADDR: u8 = 2;

/// The content of an ARP or neighbour discovery frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NeighbourMessage {
    /// An ARP packet, with its sender and the address that it is about.
    Arp { request: bool, sender: (Mac, Ipv4Addr), target: Ipv4Addr },
    /// A solicitation or an advertisement about `target`, sent `by` a hardware address; `option` is
    /// the one that the message names.
    Ndp { advertises: bool, from: Ipv6Addr, to: Ipv6Addr, target: Ipv6Addr, by: Mac, option: Option<Mac> },
}

/// Parses a frame; `None` if it is truncated, of another protocol, or must be ignored.
pub(crate) fn parse(frame: &[u8]) -> Option<NeighbourMessage> {
    match frame.get(12..14)?.try_into().ok()? {
        ETH_P_ARP => parse_arp(frame.get(14..42)?),
        ETH_P_IPV6 => parse_ndp(frame),
        _ => None,
    }
}

/// Returns which host uses an address according to a frame; `None` if the frame does not show that.
///
/// RFC 5227 §1.1: any ARP packet with a sender address is a claim to it, in requests and in
/// replies. RFC 4862 §5.4.3 and §5.4.4 define the same for IPv6.
pub(crate) fn parse_address_use(frame: &[u8]) -> Option<ObservedAddressUse> {
    let (address, mac, what): (IpAddr, _, _) = match parse(frame)? {
        NeighbourMessage::Arp { sender: (mac, ip), .. } if !ip.is_unspecified() => {
            (ip.into(), mac, AddressUse::Claim)
        }
        NeighbourMessage::Arp { request: true, sender: (mac, _), target } => {
            (target.into(), mac, AddressUse::Probe)
        }
        NeighbourMessage::Arp { .. } => return None,
        NeighbourMessage::Ndp { advertises, from, target, by, option, .. } => {
            let (address, what) = match (advertises, from.is_unspecified()) {
                (true, _) => (target, AddressUse::Claim),
                (false, true) => (target, AddressUse::Probe),
                (false, false) => (from, AddressUse::Claim),
            };
            (address.into(), option.unwrap_or(by), what)
        }
    };
    (!address.is_unspecified()).then_some(ObservedAddressUse { address, mac, kind: what })
}

fn parse_arp(packet: &[u8]) -> Option<NeighbourMessage> {
    // The packet must be for Ethernet and IPv4, with addresses of 6 and 4 bytes.
    if packet[..6] != [0, 1, 8, 0, 6, 4] || packet[6] != 0 || !matches!(packet[7], 1 | 2) {
        return None;
    }
    let ip = |at: usize| packet.get(at..at + 4).and_then(|b| <[u8; 4]>::try_from(b).ok()).map(Ipv4Addr::from);
    let mac = Mac(packet[8..14].try_into().ok()?);
    Some(NeighbourMessage::Arp { request: packet[7] == 1, sender: (mac, ip(14)?), target: ip(24)? })
}

/// Parses a neighbour discovery message. RFC 4861 §7.1 defines the invalid ones.
fn parse_ndp(frame: &[u8]) -> Option<NeighbourMessage> {
    let (packet, by) = (frame.get(14..)?, Mac(frame.get(6..12)?.try_into().ok()?));
    let length = usize::from(u16::from_be_bytes([*packet.get(4)?, *packet.get(5)?]));
    let message = packet.get(40..40 + length)?;
    let ip = |bytes: &[u8]| <[u8; 16]>::try_from(bytes).ok().map(Ipv6Addr::from);
    let (from, to) = (ip(&packet[8..24])?, ip(&packet[24..40])?);
    let whole = packet[0] >> 4 == 6 && packet[6] == IPPROTO_ICMPV6 && packet[7] == 255 && message.len() >= 24;
    if !whole || message[1] != 0 || message.len() % 8 != 0 || icmpv6_checksum(from, to, message) != [0; 2] {
        return None;
    }
    let target = ip(&message[8..24])?;
    let (advertises, option) = match message[0] {
        ND_NEIGHBOR_ADVERT => (true, ND_OPT_TARGET_LINKADDR),
        ND_NEIGHBOR_SOLICIT => (false, ND_OPT_SOURCE_LINKADDR),
        _ => return None,
    };
    if target.is_multicast() {
        return None;
    }
    let option =
        find_link_layer_option(&message[24..], option).and_then(|mac| Some(Mac(mac.try_into().ok()?)));
    Some(NeighbourMessage::Ndp { advertises, from, to, target, by, option })
}

/// Returns the hardware address in an option, if there is one.
fn find_link_layer_option(mut options: &[u8], kind: u8) -> Option<&[u8]> {
    while let [found, length, ..] = *options {
        let length = usize::from(length) * 8;
        if length == 0 {
            return None;
        }
        if found == kind {
            return options.get(2..8);
        }
        options = options.get(length..)?;
    }
    None
}

/// Returns the frame that asks whether any host has `address`.
pub(crate) fn conflict_probe(address: IpAddr, mac: Mac) -> Vec<u8> {
    match address {
        IpAddr::V4(ip) => arp_probe(ip, mac),
        IpAddr::V6(ip) => solicitation(ip, Ipv6Addr::UNSPECIFIED, mac),
    }
}

#[cfg(test)]
mod tests {
    use super::super::frames::{announcement, solicited_node};
    use super::*;

    const MAC: Mac = Mac([0x02, 0x00, 0x5e, 0x0a, 0x0b, 0x0c]);

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    fn unhex(text: &str) -> Vec<u8> {
        let digits: Vec<_> = text.chars().filter(|c| c.is_ascii_hexdigit()).collect();
        let pair = |pair: &[char]| u8::from_str_radix(&pair.iter().collect::<String>(), 16).unwrap();
        digits.chunks(2).map(pair).collect()
    }

    #[test]
    fn arp_probe_bytes() {
        let frame = conflict_probe("192.0.2.7".parse().unwrap(), MAC);
        let golden = "ffffffffffff02005e0a0b0c0806\
                      0001080006040001\
                      02005e0a0b0c00000000\
                      000000000000c0000207";
        assert_eq!(hex(&frame), golden);
    }

    #[test]
    fn solicitation_bytes() {
        let frame = conflict_probe("2001:db8::1:fffe:abcd".parse().unwrap(), MAC);
        // The checksum was computed by another program.
        let golden = "3333fffeabcd02005e0a0b0c86dd\
                      6000000000183aff\
                      00000000000000000000000000000000\
                      ff0200000000000000000001fffeabcd\
                      8700f45500000000\
                      20010db80000000000000001fffeabcd";
        assert_eq!(hex(&frame), golden);
        assert_eq!(frame.len(), 78);
    }

    #[test]
    fn what_frames_say() {
        let (v4, v6): (IpAddr, IpAddr) = ("192.0.2.7".parse().unwrap(), "2001:db8::5".parse().unwrap());
        let said = |frame: &[u8]| parse_address_use(frame).map(|s| (s.address, s.mac, s.kind));
        for frame in announcement(v4, MAC, false).iter().chain(&announcement(v6, MAC, true)) {
            let address = if frame.len() == 42 { v4 } else { v6 };
            assert_eq!(said(frame), Some((address, MAC, AddressUse::Claim)));
            // A truncated frame shows nothing, wherever it was cut.
            for end in 0..frame.len() {
                assert_eq!(said(&frame[..end]), None, "{end} bytes");
            }
        }
        for address in [v4, v6] {
            assert_eq!(said(&conflict_probe(address, MAC)), Some((address, MAC, AddressUse::Probe)));
        }
        // A host that asks for another address claims its own.
        let request =
            "ffffffffffff 02005e0a0b0c 0806 0001080006040001 02005e0a0b0c c0000209 000000000000 c0000207";
        let own: IpAddr = "192.0.2.9".parse().unwrap();
        assert_eq!(said(&unhex(request)), Some((own, MAC, AddressUse::Claim)));
    }

    #[test]
    fn who_asks_by_ipv6_says_its_own_address() {
        let (from, target): (Ipv6Addr, Ipv6Addr) =
            ("2001:db8::9".parse().unwrap(), "2001:db8::5".parse().unwrap());
        let mut frame = solicitation(target, Ipv6Addr::UNSPECIFIED, MAC);
        frame[22..38].copy_from_slice(&from.octets());
        frame[56..58].copy_from_slice(&[0, 0]);
        let sum = icmpv6_checksum(from, solicited_node(target), &frame[54..]);
        frame[56..58].copy_from_slice(&sum);
        assert_eq!(
            parse_address_use(&frame),
            Some(ObservedAddressUse { address: from.into(), mac: MAC, kind: AddressUse::Claim })
        );
    }

    #[test]
    fn the_option_names_the_host_behind_a_relay() {
        let mut frame = announcement("2001:db8::5".parse().unwrap(), MAC, false).remove(0);
        frame[6..12].copy_from_slice(&[2, 0, 0, 0, 0, 99]);
        assert_eq!(parse_address_use(&frame).unwrap().mac, MAC);
    }

    #[test]
    fn what_is_damaged_says_nothing() {
        let v6 = announcement("2001:db8::5".parse().unwrap(), MAC, false).remove(0);
        // Covers each byte of the packet that its checksum or a rule protects; the flow label is
        // not protected.
        for at in (14..v6.len()).filter(|at| !(15..18).contains(at)) {
            let mut frame = v6.clone();
            frame[at] ^= 0x80;
            assert_eq!(parse_address_use(&frame), None, "byte {at}");
        }
        let v4 = announcement("192.0.2.7".parse().unwrap(), MAC, false).remove(0);
        for at in 12..22 {
            let mut frame = v4.clone();
            frame[at] ^= 0x80;
            assert_eq!(parse_address_use(&frame), None, "byte {at}");
        }
    }
}
