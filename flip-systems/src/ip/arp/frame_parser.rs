//! Parses received ARP and neighbour discovery (NDP) frames.
//!
//! [`parse_reply`] serves the checks that resolve an address. [`parse_address_use`] serves conflict
//! detection, which also needs to see probes. Both return `None` for invalid frames.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::frames::{
    ARPOP_REPLY, ARPOP_REQUEST, ETH_P_ARP, ETH_P_IPV6, IPPROTO_ICMPV6, ND_HOP_LIMIT, ND_NEIGHBOR_ADVERT,
    ND_NEIGHBOR_SOLICIT, ND_OPT_SOURCE_LINKADDR, ND_OPT_TARGET_LINKADDR, icmpv6_checksum,
};
use crate::linux::interfaces::Mac;

/// A host's use of an address, as seen in one frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ObservedAddressUse {
    pub(crate) address: IpAddr,
    /// The MAC address of the sender.
    pub(crate) mac: Mac,
    pub(crate) kind: AddressUse,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddressUse {
    /// The sender uses it.
    Claim,
    /// The sender is about to use it, and checks whether another host does.
    Probe,
}

/// A frame in which the host with `mac` states that it has `ip`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NeighbourReply {
    pub(crate) ip: IpAddr,
    pub(crate) mac: Mac,
    /// The destination of the Ethernet frame.
    pub(crate) to_mac: Mac,
    /// The IP address to which the reply is sent. `None` if the frame is an ARP request, which
    /// counts here because it also reveals the addresses of its sender.
    pub(crate) to_ip: Option<IpAddr>,
}

/// Parses an ARP packet that has a sender address, or a neighbour advertisement that names a MAC
/// address.
pub(crate) fn parse_reply(frame: &[u8]) -> Option<NeighbourReply> {
    let to_mac = Mac(*frame.first_chunk()?);
    match parse(frame)? {
        NeighbourMessage::Arp { is_request, sender: (mac, ip), target } if !ip.is_unspecified() => {
            let to_ip = if is_request { None } else { Some(target.into()) };
            Some(NeighbourReply { ip: ip.into(), mac, to_mac, to_ip })
        }
        NeighbourMessage::Ndp { is_advertisement: true, to, target, option_mac, .. } => {
            Some(NeighbourReply { ip: target.into(), mac: option_mac?, to_mac, to_ip: Some(to.into()) })
        }
        NeighbourMessage::Arp { .. } | NeighbourMessage::Ndp { .. } => None,
    }
}

/// Returns which host uses an address according to a frame; `None` if the frame does not show that.
///
/// RFC 5227 §1.1: any ARP packet with a sender address is a claim to it, in requests and in
/// replies. RFC 4862 §5.4.3 and §5.4.4 define the same for IPv6.
pub(crate) fn parse_address_use(frame: &[u8]) -> Option<ObservedAddressUse> {
    let (address, mac, kind): (IpAddr, _, _) = match parse(frame)? {
        NeighbourMessage::Arp { sender: (mac, ip), .. } if !ip.is_unspecified() => {
            (ip.into(), mac, AddressUse::Claim)
        }
        NeighbourMessage::Arp { is_request: true, sender: (mac, _), target } => {
            (target.into(), mac, AddressUse::Probe)
        }
        NeighbourMessage::Arp { .. } => return None,
        NeighbourMessage::Ndp { is_advertisement, from, target, frame_source, option_mac, .. } => {
            // An advertisement claims its target. A solicitation from the unspecified address is a
            // probe for its target. Any other solicitation shows that the sender uses its source
            // address.
            let (address, kind) = if is_advertisement {
                (target, AddressUse::Claim)
            } else if from.is_unspecified() {
                (target, AddressUse::Probe)
            } else {
                (from, AddressUse::Claim)
            };
            (address.into(), option_mac.unwrap_or(frame_source), kind)
        }
    };
    (!address.is_unspecified()).then_some(ObservedAddressUse { address, mac, kind })
}

/// The content of an ARP or neighbour discovery frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NeighbourMessage {
    /// An ARP packet, with its sender and its target address.
    Arp { is_request: bool, sender: (Mac, Ipv4Addr), target: Ipv4Addr },
    /// A solicitation or an advertisement for `target`.
    Ndp {
        is_advertisement: bool,
        from: Ipv6Addr,
        to: Ipv6Addr,
        target: Ipv6Addr,
        /// The source of the Ethernet frame.
        frame_source: Mac,
        /// The MAC address in the link-layer address option.
        option_mac: Option<Mac>,
    },
}

/// Parses a frame; `None` if it is truncated, of another protocol, or invalid. The module `frames`
/// has diagrams of both layouts, with the offsets that are used here.
fn parse(frame: &[u8]) -> Option<NeighbourMessage> {
    match frame.get(12..14)?.try_into().ok()? {
        ETH_P_ARP => parse_arp(frame.get(14..42)?),
        ETH_P_IPV6 => parse_ndp(frame),
        _ => None,
    }
}

fn parse_arp(packet: &[u8]) -> Option<NeighbourMessage> {
    // The packet must be for Ethernet and IPv4, with addresses of 6 and 4 bytes.
    if packet[..7] != [0, 1, 8, 0, 6, 4, 0] || !matches!(packet[7], ARPOP_REQUEST | ARPOP_REPLY) {
        return None;
    }

    let is_request = packet[7] == ARPOP_REQUEST;
    let mac = Mac(bytes_at(packet, 8)?);
    let sender = Ipv4Addr::from(bytes_at::<4>(packet, 14)?);
    let target = Ipv4Addr::from(bytes_at::<4>(packet, 24)?);
    Some(NeighbourMessage::Arp { is_request, sender: (mac, sender), target })
}

/// Parses a neighbour discovery message. RFC 4861 §7.1 defines the invalid ones.
fn parse_ndp(frame: &[u8]) -> Option<NeighbourMessage> {
    let frame_source = Mac(bytes_at(frame, 6)?);
    let packet = frame.get(14..)?;
    let length = usize::from(u16::from_be_bytes(bytes_at(packet, 4)?));
    let message = packet.get(40..40 + length)?;
    let from = Ipv6Addr::from(bytes_at::<16>(packet, 8)?);
    let to = Ipv6Addr::from(bytes_at::<16>(packet, 24)?);

    let is_valid_header = packet[0] >> 4 == 6 && packet[6] == IPPROTO_ICMPV6 && packet[7] == ND_HOP_LIMIT;
    // A message has 24 bytes before its options, options come in units of 8 bytes, and the ICMP
    // code must be 0.
    let is_valid_message = message.len() >= 24 && message.len() % 8 == 0 && message[1] == 0;
    if !is_valid_header || !is_valid_message || icmpv6_checksum(from, to, message) != [0; 2] {
        return None;
    }

    let target = Ipv6Addr::from(bytes_at::<16>(message, 8)?);
    if target.is_multicast() {
        return None;
    }
    let (is_advertisement, option_type) = match message[0] {
        ND_NEIGHBOR_ADVERT => (true, ND_OPT_TARGET_LINKADDR),
        ND_NEIGHBOR_SOLICIT => (false, ND_OPT_SOURCE_LINKADDR),
        _ => return None,
    };
    let option_mac = find_link_layer_option(&message[24..], option_type);
    Some(NeighbourMessage::Ndp { is_advertisement, from, to, target, frame_source, option_mac })
}

fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Returns the MAC address in an option, if there is one.
fn find_link_layer_option(mut options: &[u8], kind: u8) -> Option<Mac> {
    while let [found, units, ..] = *options {
        // The length is in units of eight bytes (RFC 4861 §4.6).
        let length = usize::from(units) * 8;
        if length == 0 {
            return None;
        }
        if found == kind {
            return options.get(2..8)?.try_into().ok().map(Mac);
        }
        options = options.get(length..)?;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::super::frames::{announcement, solicitation, solicited_node, unicast_announcement};
    use super::super::probe::NeighbourRequest;
    use super::*;

    const MAC: Mac = Mac([0x02, 0x00, 0x5e, 0x0a, 0x0b, 0x0c]);

    fn conflict_probe(address: IpAddr, mac: Mac) -> Vec<u8> {
        NeighbourRequest::conflict_probe(3, mac, address).frame().unwrap()
    }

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
    fn claims_and_probes_are_recognised() {
        let (v4, v6): (IpAddr, IpAddr) = ("192.0.2.7".parse().unwrap(), "2001:db8::5".parse().unwrap());
        let parsed = |frame: &[u8]| parse_address_use(frame).map(|s| (s.address, s.mac, s.kind));
        for frame in announcement(v4, MAC, false).iter().chain(&announcement(v6, MAC, true)) {
            let address = if frame.len() == 42 { v4 } else { v6 };
            assert_eq!(parsed(frame), Some((address, MAC, AddressUse::Claim)));
            // A truncated frame shows nothing, wherever it was cut.
            for end in 0..frame.len() {
                assert_eq!(parsed(&frame[..end]), None, "{end} bytes");
            }
        }
        for address in [v4, v6] {
            assert_eq!(parsed(&conflict_probe(address, MAC)), Some((address, MAC, AddressUse::Probe)));
        }
        // A host that asks for another address claims its own.
        let request =
            "ffffffffffff 02005e0a0b0c 0806 0001080006040001 02005e0a0b0c c0000209 000000000000 c0000207";
        let own: IpAddr = "192.0.2.9".parse().unwrap();
        assert_eq!(parsed(&unhex(request)), Some((own, MAC, AddressUse::Claim)));
    }

    #[test]
    fn a_reply_names_its_sender_and_its_receiver() {
        let to_mac = Mac([2, 0, 0, 0, 0, 9]);
        for (ip, to) in [("192.0.2.7", "192.0.2.9"), ("2001:db8::5", "2001:db8::9")] {
            let (ip, to): (IpAddr, IpAddr) = (ip.parse().unwrap(), to.parse().unwrap());
            let mut frames = unicast_announcement(ip, MAC, false, to, to_mac);
            let reply = NeighbourReply { ip, mac: MAC, to_mac, to_ip: Some(to) };
            assert_eq!(parse_reply(&frames.pop().unwrap()), Some(reply));
            for arp_request in frames {
                assert_eq!(parse_reply(&arp_request), Some(NeighbourReply { to_ip: None, ..reply }));
            }
            assert_eq!(parse_reply(&conflict_probe(ip, MAC)), None);
        }
    }

    #[test]
    fn a_solicitation_claims_its_source_address() {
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
    fn damaged_frames_are_ignored() {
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
