//! The matches and statements of nftables rules, and their encoding.
//!
//! The kernel runs a rule as a program with registers. A `load_*` function appends an instruction
//! that fills a register, and a `match_*` function appends instructions that end the rule unless
//! the packet matches.

use libc::{
    NFT_PAYLOAD_LL_HEADER, NFT_PAYLOAD_NETWORK_HEADER, NFT_PAYLOAD_TRANSPORT_HEADER, NFT_REG_1, c_int,
};

use super::{put_data, put_int, put_nested, put_str, put_u32};
use crate::linux::netfilter_attributes::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IpVersion {
    V4,
    V6,
}

/// One match or statement of a rule. If a match fails, the packet continues with the next rule.
///
/// The kernel accepts more than the syntax of `nft` can express. A rule that `nft` cannot express
/// would break the host's firewall when somebody saves and reloads the ruleset, so each variant has
/// an equivalent in the syntax of `nft`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NftExpression<'a> {
    /// The packet's protocol family is this one (NFPROTO).
    IsFamily(u8),
    /// This field of the network header is in the set with this name.
    NetworkFieldIn(HeaderField, &'a str),
    /// This field of the network header is not in the set with this name.
    NetworkFieldNotIn(HeaderField, &'a str),
    /// The destination is an address of this host.
    HasLocalDestination,
    /// The packet's protocol family is not in a set.
    FamilyNotIn(&'a str),
    Drop,
    /// The frame carries this version of IP.
    IsIpVersion(IpVersion),
    /// The transport protocol is this one (`IPPROTO_*`).
    IsTransport(u8),
    /// The ICMP or ICMPv6 message has this type.
    IsIcmpType(u8),
    /// The source address is this one, 4 or 16 bytes long.
    HasSource(IpVersion, &'a [u8]),
    /// The TTL or hop limit is this one.
    HasHopLimit(IpVersion, u8),
    /// Sets the TTL or hop limit.
    SetHopLimit(IpVersion, u8),
    /// The TCP segment is a SYN or SYN-ACK.
    HasSyn,
    /// The TCP connection is in a set.
    ConnectionIn(IpVersion, &'a str),
    /// Adds the TCP connection to a set. If the set is full, the rule ends.
    AddConnection(IpVersion, &'a str),
    /// The destination IP address and the source MAC address are in a set.
    SenderIn(IpVersion, &'a str),
    Accept,
    /// Forwards the frame, or a copy of it, to the MAC address that a map has for its destination.
    Forward {
        version: IpVersion,
        map: &'a str,
        /// The MAC address of the device.
        own_mac: [u8; 6],
        /// True to forward a copy, and also deliver the frame locally.
        copy: bool,
    },
}

/// The place of a field in a header, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeaderField {
    pub(crate) offset: u32,
    pub(crate) length: u32,
}

impl NftExpression<'_> {
    pub(super) fn encode(self, bytes: &mut Vec<u8>) {
        match self {
            Self::IsFamily(family) => match_meta(bytes, libc::NFT_META_NFPROTO, &[family]),
            Self::NetworkFieldIn(field, set) => {
                load_network(bytes, field);
                match_in_set(bytes, set);
            }
            Self::NetworkFieldNotIn(field, set) => {
                load_network(bytes, field);
                match_not_in_set(bytes, set);
            }
            Self::HasLocalDestination => match_local_destination(bytes),
            Self::FamilyNotIn(set) => {
                load_meta(bytes, libc::NFT_META_NFPROTO);
                match_not_in_set(bytes, set);
            }
            Self::Drop => put_verdict(bytes, libc::NF_DROP),
            Self::Accept => put_verdict(bytes, libc::NF_ACCEPT),
            Self::IsIpVersion(version) => match_meta(bytes, libc::NFT_META_PROTOCOL, &version.ether_type()),
            Self::IsTransport(protocol) => match_meta(bytes, libc::NFT_META_L4PROTO, &[protocol]),
            Self::IsIcmpType(kind) => {
                load_payload(bytes, NFT_PAYLOAD_TRANSPORT_HEADER, 0, 1, NFT_REG_1);
                match_equal(bytes, &[kind]);
            }
            Self::HasSource(version, address) => {
                load_network(bytes, version.source());
                match_equal(bytes, address);
            }
            Self::HasHopLimit(version, hops) => {
                load_network(bytes, version.hop_limit());
                match_equal(bytes, &[hops]);
            }
            Self::SetHopLimit(version, hops) => {
                const IPV4_CHECKSUM_OFFSET: u32 = 10;
                load_immediate(bytes, &[hops]);
                let checksum = matches!(version, IpVersion::V4).then_some(IPV4_CHECKSUM_OFFSET);
                let HeaderField { offset, length } = version.hop_limit();
                write_payload(bytes, NFT_PAYLOAD_NETWORK_HEADER, offset, length, checksum);
            }
            Self::HasSyn => match_syn(bytes),
            Self::ConnectionIn(version, set) => {
                load_connection(bytes, version);
                match_in_set(bytes, set);
            }
            Self::AddConnection(version, set) => {
                load_connection(bytes, version);
                put_expression(bytes, "dynset", |data| {
                    put_str(data, NFTA_DYNSET_SET_NAME, set);
                    put_int(data, NFTA_DYNSET_OP, libc::NFT_DYNSET_OP_ADD);
                    put_int(data, NFTA_DYNSET_SREG_KEY, NFT_REG_1);
                });
            }
            Self::SenderIn(version, set) => {
                let HeaderField { offset, length } = version.destination();
                let [first, second, ..] = connection_registers(version);
                Self::IsIpVersion(version).encode(bytes);
                match_ethernet(bytes);
                load_payload(bytes, NFT_PAYLOAD_NETWORK_HEADER, offset, length, first);
                load_payload(bytes, NFT_PAYLOAD_LL_HEADER, ETHER_SOURCE_OFFSET, 6, second);
                match_in_set(bytes, set);
            }
            Self::Forward { version, map, own_mac, copy } => put_forward(bytes, version, map, own_mac, copy),
        }
    }
}

/// Appends an expression of a rule: its name and its attributes.
fn put_expression(bytes: &mut Vec<u8>, name: &str, fill: impl FnOnce(&mut Vec<u8>)) {
    put_nested(bytes, NFTA_LIST_ELEM, |element| {
        put_str(element, NFTA_EXPR_NAME, name);
        put_nested(element, NFTA_EXPR_DATA, fill);
    });
}

/// Returns the consecutive registers for the fields of a connection, as `nft` chooses them.
const fn connection_registers(version: IpVersion) -> [c_int; 4] {
    match version {
        IpVersion::V4 => [NFT_REG_1, libc::NFT_REG32_01, libc::NFT_REG32_02, libc::NFT_REG32_03],
        IpVersion::V6 => [NFT_REG_1, libc::NFT_REG_2, libc::NFT_REG32_05, libc::NFT_REG32_09],
    }
}

/// Offsets in the Ethernet header.
const ETHER_DESTINATION_OFFSET: u32 = 0;
const ETHER_SOURCE_OFFSET: u32 = 6;
const ETHER_TYPE_OFFSET: u32 = 12;

impl IpVersion {
    /// Returns the field of the source address.
    pub(crate) const fn source(self) -> HeaderField {
        match self {
            Self::V4 => HeaderField { offset: 12, length: 4 },
            Self::V6 => HeaderField { offset: 8, length: 16 },
        }
    }

    /// Returns the field of the destination address.
    pub(crate) const fn destination(self) -> HeaderField {
        match self {
            Self::V4 => HeaderField { offset: 16, length: 4 },
            Self::V6 => HeaderField { offset: 24, length: 16 },
        }
    }

    const fn hop_limit(self) -> HeaderField {
        match self {
            Self::V4 => HeaderField { offset: 8, length: 1 },
            Self::V6 => HeaderField { offset: 7, length: 1 },
        }
    }

    const fn ether_type(self) -> [u8; 2] {
        match self {
            Self::V4 => [0x08, 0x00],
            Self::V6 => [0x86, 0xdd],
        }
    }
}

/// Loads a part of a header into a register.
fn load_payload(bytes: &mut Vec<u8>, header: c_int, offset: u32, length: u32, register: c_int) {
    put_expression(bytes, "payload", |data| {
        put_int(data, NFTA_PAYLOAD_DREG, register);
        put_int(data, NFTA_PAYLOAD_BASE, header);
        put_u32(data, NFTA_PAYLOAD_OFFSET, offset);
        put_u32(data, NFTA_PAYLOAD_LEN, length);
    });
}

/// Writes `length` bytes of NFT_REG_1 into a header, and updates its checksum if it has one.
fn write_payload(bytes: &mut Vec<u8>, header: c_int, offset: u32, length: u32, checksum_offset: Option<u32>) {
    let checksum =
        if checksum_offset.is_some() { libc::NFT_PAYLOAD_CSUM_INET } else { libc::NFT_PAYLOAD_CSUM_NONE };
    put_expression(bytes, "payload", |data| {
        put_int(data, NFTA_PAYLOAD_SREG, NFT_REG_1);
        put_int(data, NFTA_PAYLOAD_BASE, header);
        put_u32(data, NFTA_PAYLOAD_OFFSET, offset);
        put_u32(data, NFTA_PAYLOAD_LEN, length);
        put_int(data, NFTA_PAYLOAD_CSUM_TYPE, checksum);
        put_u32(data, NFTA_PAYLOAD_CSUM_OFFSET, checksum_offset.unwrap_or(0));
        put_u32(data, NFTA_PAYLOAD_CSUM_FLAGS, 0);
    });
}

/// Loads a value into NFT_REG_1.
fn load_immediate(bytes: &mut Vec<u8>, value: &[u8]) {
    put_expression(bytes, "immediate", |data| {
        put_int(data, NFTA_IMMEDIATE_DREG, NFT_REG_1);
        put_data(data, NFTA_IMMEDIATE_DATA, value);
    });
}

/// Ends a rule with a verdict (NF_DROP, NF_ACCEPT).
fn put_verdict(bytes: &mut Vec<u8>, code: c_int) {
    put_expression(bytes, "immediate", |data| {
        put_int(data, NFTA_IMMEDIATE_DREG, libc::NFT_REG_VERDICT);
        put_nested(data, NFTA_IMMEDIATE_DATA, |value| {
            put_nested(value, NFTA_DATA_VERDICT, |verdict| put_int(verdict, NFTA_VERDICT_CODE, code))
        });
    });
}

/// Loads the key of a TCP connection: the source address and port, then the destination's.
fn load_connection(bytes: &mut Vec<u8>, version: IpVersion) {
    let (source, destination) = (version.source(), version.destination());
    let [client, client_port, own, own_port] = connection_registers(version);
    load_payload(bytes, NFT_PAYLOAD_NETWORK_HEADER, source.offset, source.length, client);
    load_payload(bytes, NFT_PAYLOAD_TRANSPORT_HEADER, 0, 2, client_port);
    load_payload(bytes, NFT_PAYLOAD_NETWORK_HEADER, destination.offset, destination.length, own);
    load_payload(bytes, NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2, own_port);
}

/// Loads a part of the network header into NFT_REG_1.
fn load_network(bytes: &mut Vec<u8>, field: HeaderField) {
    load_payload(bytes, NFT_PAYLOAD_NETWORK_HEADER, field.offset, field.length, NFT_REG_1);
}

/// Loads metadata of the packet (`NFT_META_*`) into NFT_REG_1.
fn load_meta(bytes: &mut Vec<u8>, key: c_int) {
    put_expression(bytes, "meta", |data| {
        put_int(data, NFTA_META_DREG, NFT_REG_1);
        put_int(data, NFTA_META_KEY, key);
    });
}

/// Matches if NFT_REG_1 has this value.
fn match_equal(bytes: &mut Vec<u8>, value: &[u8]) {
    put_expression(bytes, "cmp", |data| {
        put_int(data, NFTA_CMP_SREG, NFT_REG_1);
        put_int(data, NFTA_CMP_OP, libc::NFT_CMP_EQ);
        put_data(data, NFTA_CMP_DATA, value);
    });
}

fn match_meta(bytes: &mut Vec<u8>, key: c_int, value: &[u8]) {
    load_meta(bytes, key);
    match_equal(bytes, value);
}

/// Matches if the frame came from an Ethernet device.
fn match_ethernet(bytes: &mut Vec<u8>) {
    match_meta(bytes, libc::NFT_META_IIFTYPE, &libc::ARPHRD_ETHER.to_ne_bytes());
}

/// Matches if the key that begins in NFT_REG_1 is in a set.
fn match_in_set(bytes: &mut Vec<u8>, set: &str) {
    put_expression(bytes, "lookup", |data| {
        put_str(data, NFTA_LOOKUP_SET, set);
        put_int(data, NFTA_LOOKUP_SREG, NFT_REG_1);
    });
}

fn match_not_in_set(bytes: &mut Vec<u8>, set: &str) {
    put_expression(bytes, "lookup", |data| {
        put_str(data, NFTA_LOOKUP_SET, set);
        put_int(data, NFTA_LOOKUP_SREG, NFT_REG_1);
        put_int(data, NFTA_LOOKUP_FLAGS, libc::NFT_LOOKUP_F_INV);
    });
}

fn match_local_destination(bytes: &mut Vec<u8>) {
    const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
    const NFTA_FIB_F_DADDR: u32 = 2;

    put_expression(bytes, "fib", |data| {
        put_int(data, NFTA_FIB_DREG, NFT_REG_1);
        put_u32(data, NFTA_FIB_RESULT, NFT_FIB_RESULT_ADDRTYPE);
        put_u32(data, NFTA_FIB_FLAGS, NFTA_FIB_F_DADDR);
    });
    match_equal(bytes, &u32::from(libc::RTN_LOCAL).to_ne_bytes());
}

fn match_syn(bytes: &mut Vec<u8>) {
    const TCP_FLAGS_OFFSET: u32 = 13;
    const TCP_FLAG_SYN: u8 = 2;

    load_payload(bytes, NFT_PAYLOAD_TRANSPORT_HEADER, TCP_FLAGS_OFFSET, 1, NFT_REG_1);
    put_expression(bytes, "bitwise", |data| {
        put_int(data, NFTA_BITWISE_SREG, NFT_REG_1);
        put_int(data, NFTA_BITWISE_DREG, NFT_REG_1);
        put_u32(data, NFTA_BITWISE_LEN, 1);
        put_data(data, NFTA_BITWISE_MASK, &[TCP_FLAG_SYN]);
        put_data(data, NFTA_BITWISE_XOR, &[0]);
    });
    match_equal(bytes, &[TCP_FLAG_SYN]);
}

/// Encodes [`NftExpression::Forward`].
fn put_forward(bytes: &mut Vec<u8>, version: IpVersion, map: &str, own_mac: [u8; 6], copy: bool) {
    match_ethernet(bytes);
    load_payload(bytes, NFT_PAYLOAD_LL_HEADER, ETHER_TYPE_OFFSET, 2, NFT_REG_1);
    match_equal(bytes, &version.ether_type());

    // The map replaces the destination IP address in the register with a MAC address.
    load_network(bytes, version.destination());
    put_expression(bytes, "lookup", |data| {
        put_str(data, NFTA_LOOKUP_SET, map);
        put_int(data, NFTA_LOOKUP_SREG, NFT_REG_1);
        put_int(data, NFTA_LOOKUP_DREG, NFT_REG_1);
    });
    write_payload(bytes, NFT_PAYLOAD_LL_HEADER, ETHER_DESTINATION_OFFSET, 6, None);

    load_immediate(bytes, &own_mac);
    write_payload(bytes, NFT_PAYLOAD_LL_HEADER, ETHER_SOURCE_OFFSET, 6, None);

    // The frame leaves by the device on which it arrived. The rule does not name that device,
    // because a saved ruleset that names one does not load before it exists.
    load_meta(bytes, libc::NFT_META_IIF);
    let (name, attribute) = if copy { ("dup", NFTA_DUP_SREG_DEV) } else { ("fwd", NFTA_FWD_SREG_DEV) };
    put_expression(bytes, name, |data| put_int(data, attribute, NFT_REG_1));
}
