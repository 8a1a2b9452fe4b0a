//! nftables over netlink, as far as the fence and connection draining need it.
//!
//! An [`NftTransaction`] collects changes to tables, sets, chains and rules, and [`Nftables`] sends it.
//! A rule is a list of [`NftExpression`]s. The `put_*` and `load_*` functions encode netlink attributes.
//!
//! A transaction is one datagram, and is applied completely or not at all (nfnetlink_rcv_batch in
//! net/netfilter/nfnetlink.c).

use std::io;
use std::ops::ControlFlow;
use std::time::Duration;

use libc::{
    NFNL_SUBSYS_NFTABLES, NFT_PAYLOAD_LL_HEADER, NFT_PAYLOAD_NETWORK_HEADER, NFT_PAYLOAD_TRANSPORT_HEADER,
    NFT_REG_1, c_int,
};
use netlink_packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REQUEST};
use netlink_sys::protocols::NETLINK_NETFILTER;

use crate::linux::bpf::{accept, jump_if_equal, load_word, reject};
use crate::linux::netfilter_attributes::*;
use crate::linux::netlink_socket::{
    RequestSocket, Subscription, attributes, put_attribute, put_message, raw_messages,
};

/// The packets that a table sees: the kernel's NFPROTO numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum NftFamily {
    /// IPv4 and IPv6.
    Inet = 1,
    Arp = 3,
    /// All frames that a device receives, before anything else in the kernel sees them.
    Netdev = 5,
}

/// Identifies a set or a chain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NftId<'a> {
    pub(crate) family: NftFamily,
    pub(crate) table: &'a str,
    pub(crate) name: &'a str,
}

/// The netfilter hook of a base chain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChainHook {
    /// The kernel's number of the hook, which depends on the family.
    pub(crate) number: u32,
    /// Chains with a lower priority see a packet first.
    pub(crate) priority: i32,
}

/// The type of one field in the keys of a set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NftType {
    /// The number by which the program `nft` knows the type (its datatype.h). The kernel only stores it.
    number: u32,
    /// In bytes.
    length: u32,
}

impl NftType {
    /// The number of a packet's protocol family.
    pub(crate) const FAMILY: Self = Self { number: 2, length: 1 };
    pub(crate) const IPV4: Self = Self { number: 7, length: 4 };
    pub(crate) const IPV6: Self = Self { number: 8, length: 16 };
    pub(crate) const MAC: Self = Self { number: 9, length: 6 };
    pub(crate) const ARP_OPERATION: Self = Self { number: 11, length: 2 };
    pub(crate) const PORT: Self = Self { number: 13, length: 2 };
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IpVersion {
    V4,
    V6,
}

/// One match or statement of a rule. If a match fails, the packet continues with the next rule.
///
/// The kernel accepts more than the syntax of `nft` can express. Such a rule would break the host's
/// firewall when somebody saves and reloads it, so each variant has an equivalent in that syntax.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NftExpression<'a> {
    /// The packet's protocol family is this one (NFPROTO).
    IsFamily(u8),
    /// The bytes at this offset of the network header, with this length, are in a set.
    NetworkIn(u32, u32, &'a str),
    /// The same are not in a set.
    NetworkNotIn(u32, u32, &'a str),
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
        own: [u8; 6],
        /// True to forward a copy, and also deliver the frame locally.
        copy: bool,
    },
}

/// Requests that the kernel applies together.
pub(crate) struct NftTransaction {
    bytes: Vec<u8>,
    /// The number of messages so far.
    count: u32,
    /// The offset of the last one.
    last_start: usize,
}

/// The length of the header that follows the netlink header (`nfgenmsg`).
const NFGENMSG_LEN: usize = 4;

/// Returns the netlink type of a message of a netfilter subsystem (`NFNL_SUBSYS_*`).
pub(super) const fn message_type(subsystem: c_int, kind: c_int) -> u16 {
    (subsystem << 8 | kind) as u16
}

/// Appends a request with its `nfgenmsg`. `fill` appends the attributes.
fn put_request(bytes: &mut Vec<u8>, kind: u16, flags: u16, family: u8, fill: impl FnOnce(&mut Vec<u8>)) {
    put_message(bytes, kind, NLM_F_REQUEST | flags, |payload| {
        payload.extend([family, 0, 0, 0]);
        fill(payload);
    });
}

/// Appends NFNL_MSG_BATCH_BEGIN or NFNL_MSG_BATCH_END, whose `res_id` is the subsystem.
fn put_batch_marker(bytes: &mut Vec<u8>, kind: c_int) {
    put_message(bytes, kind as u16, NLM_F_REQUEST, |payload| {
        payload.extend([0, 0, 0, NFNL_SUBSYS_NFTABLES as u8])
    });
}

fn put_str(bytes: &mut Vec<u8>, kind: u16, value: &str) {
    put_attribute(bytes, kind, &[value.as_bytes(), &[0]].concat());
}

fn put_u32(bytes: &mut Vec<u8>, kind: u16, value: u32) {
    put_attribute(bytes, kind, &value.to_be_bytes());
}

/// The same for the constants of libc.
fn put_int(bytes: &mut Vec<u8>, kind: u16, value: c_int) {
    put_attribute(bytes, kind, &value.to_be_bytes());
}

fn put_nested(bytes: &mut Vec<u8>, kind: u16, fill: impl FnOnce(&mut Vec<u8>)) {
    let mut inner = Vec::new();
    fill(&mut inner);
    put_attribute(bytes, kind | libc::NLA_F_NESTED as u16, &inner);
}

/// Appends a constant (`nft_data`).
fn put_data(bytes: &mut Vec<u8>, kind: u16, value: &[u8]) {
    put_nested(bytes, kind, |data| put_attribute(data, NFTA_DATA_VALUE, value));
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
    /// Returns the offsets of the source and destination address in the header, and their length.
    const fn address_layout(self) -> (u32, u32, u32) {
        match self {
            Self::V4 => (12, 16, 4),
            Self::V6 => (8, 24, 16),
        }
    }

    /// Returns the offset of the destination address in the header, and its length.
    pub(crate) const fn destination(self) -> (u32, u32) {
        let (_, to, length) = self.address_layout();
        (to, length)
    }

    const fn hop_limit_offset(self) -> u32 {
        match self {
            Self::V4 => 8,
            Self::V6 => 7,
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
    let checksum = checksum_offset.map_or(libc::NFT_PAYLOAD_CSUM_NONE, |_| libc::NFT_PAYLOAD_CSUM_INET);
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

fn load_connection(bytes: &mut Vec<u8>, version: IpVersion) {
    let (from, to, length) = version.address_layout();
    let [client, client_port, own, own_port] = connection_registers(version);
    load_payload(bytes, NFT_PAYLOAD_NETWORK_HEADER, from, length, client);
    load_payload(bytes, NFT_PAYLOAD_TRANSPORT_HEADER, 0, 2, client_port);
    load_payload(bytes, NFT_PAYLOAD_NETWORK_HEADER, to, length, own);
    load_payload(bytes, NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2, own_port);
}

impl NftExpression<'_> {
    fn encode(self, bytes: &mut Vec<u8>) {
        let meta = |bytes: &mut Vec<u8>, key: c_int| {
            put_expression(bytes, "meta", |data| {
                put_int(data, NFTA_META_DREG, NFT_REG_1);
                put_int(data, NFTA_META_KEY, key);
            });
        };
        let equals = |bytes: &mut Vec<u8>, value: &[u8]| {
            put_expression(bytes, "cmp", |data| {
                put_int(data, NFTA_CMP_SREG, NFT_REG_1);
                put_int(data, NFTA_CMP_OP, libc::NFT_CMP_EQ);
                put_data(data, NFTA_CMP_DATA, value);
            });
        };
        let payload = |bytes: &mut Vec<u8>, offset: u32, length: u32| {
            load_payload(bytes, NFT_PAYLOAD_NETWORK_HEADER, offset, length, NFT_REG_1);
        };
        let lookup = |bytes: &mut Vec<u8>, set: &str, inverted: bool| {
            put_expression(bytes, "lookup", |data| {
                put_str(data, NFTA_LOOKUP_SET, set);
                put_int(data, NFTA_LOOKUP_SREG, NFT_REG_1);
                if inverted {
                    put_int(data, NFTA_LOOKUP_FLAGS, libc::NFT_LOOKUP_F_INV);
                }
            });
        };
        let meta_equals = |bytes: &mut Vec<u8>, key: c_int, value: &[u8]| {
            meta(bytes, key);
            equals(bytes, value);
        };
        let ethernet = libc::ARPHRD_ETHER.to_ne_bytes();
        match self {
            Self::IsFamily(family) => meta_equals(bytes, libc::NFT_META_NFPROTO, &[family]),
            Self::NetworkIn(offset, length, set) | Self::NetworkNotIn(offset, length, set) => {
                payload(bytes, offset, length);
                lookup(bytes, set, matches!(self, Self::NetworkNotIn(..)));
            }
            Self::HasLocalDestination => {
                const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
                const NFTA_FIB_F_DADDR: u32 = 2;
                put_expression(bytes, "fib", |data| {
                    put_int(data, NFTA_FIB_DREG, NFT_REG_1);
                    put_u32(data, NFTA_FIB_RESULT, NFT_FIB_RESULT_ADDRTYPE);
                    put_u32(data, NFTA_FIB_FLAGS, NFTA_FIB_F_DADDR);
                });
                equals(bytes, &u32::from(libc::RTN_LOCAL).to_ne_bytes());
            }
            Self::FamilyNotIn(set) => {
                meta(bytes, libc::NFT_META_NFPROTO);
                lookup(bytes, set, true);
            }
            Self::Drop => put_verdict(bytes, libc::NF_DROP),
            Self::Accept => put_verdict(bytes, libc::NF_ACCEPT),
            Self::IsIpVersion(version) => meta_equals(bytes, libc::NFT_META_PROTOCOL, &version.ether_type()),
            Self::IsTransport(protocol) => meta_equals(bytes, libc::NFT_META_L4PROTO, &[protocol]),
            Self::IsIcmpType(kind) => {
                load_payload(bytes, NFT_PAYLOAD_TRANSPORT_HEADER, 0, 1, NFT_REG_1);
                equals(bytes, &[kind]);
            }
            Self::HasSource(version, address) => {
                let (from, _, length) = version.address_layout();
                payload(bytes, from, length);
                equals(bytes, address);
            }
            Self::HasHopLimit(version, hops) => {
                payload(bytes, version.hop_limit_offset(), 1);
                equals(bytes, &[hops]);
            }
            Self::SetHopLimit(version, hops) => {
                const IPV4_CHECKSUM_OFFSET: u32 = 10;
                load_immediate(bytes, &[hops]);
                let checksum = matches!(version, IpVersion::V4).then_some(IPV4_CHECKSUM_OFFSET);
                write_payload(bytes, NFT_PAYLOAD_NETWORK_HEADER, version.hop_limit_offset(), 1, checksum);
            }
            Self::HasSyn => {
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
                equals(bytes, &[TCP_FLAG_SYN]);
            }
            Self::ConnectionIn(version, set) => {
                load_connection(bytes, version);
                lookup(bytes, set, false);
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
                let (to, length) = version.destination();
                let [first, second, ..] = connection_registers(version);
                Self::IsIpVersion(version).encode(bytes);
                meta_equals(bytes, libc::NFT_META_IIFTYPE, &ethernet);
                load_payload(bytes, NFT_PAYLOAD_NETWORK_HEADER, to, length, first);
                load_payload(bytes, NFT_PAYLOAD_LL_HEADER, ETHER_SOURCE_OFFSET, 6, second);
                lookup(bytes, set, false);
            }
            Self::Forward { version, map, own, copy } => {
                meta_equals(bytes, libc::NFT_META_IIFTYPE, &ethernet);
                load_payload(bytes, NFT_PAYLOAD_LL_HEADER, ETHER_TYPE_OFFSET, 2, NFT_REG_1);
                equals(bytes, &version.ether_type());
                let (to, length) = version.destination();
                payload(bytes, to, length);
                put_expression(bytes, "lookup", |data| {
                    put_str(data, NFTA_LOOKUP_SET, map);
                    put_int(data, NFTA_LOOKUP_SREG, NFT_REG_1);
                    put_int(data, NFTA_LOOKUP_DREG, NFT_REG_1);
                });
                write_payload(bytes, NFT_PAYLOAD_LL_HEADER, ETHER_DESTINATION_OFFSET, 6, None);
                load_immediate(bytes, &own);
                write_payload(bytes, NFT_PAYLOAD_LL_HEADER, ETHER_SOURCE_OFFSET, 6, None);
                // A saved ruleset that names a device does not load before that device exists.
                meta(bytes, libc::NFT_META_IIF);
                let (name, attribute) =
                    if copy { ("dup", NFTA_DUP_SREG_DEV) } else { ("fwd", NFTA_FWD_SREG_DEV) };
                put_expression(bytes, name, |data| put_int(data, attribute, NFT_REG_1));
            }
        }
    }
}

impl NftTransaction {
    pub(crate) fn new() -> Self {
        let mut bytes = Vec::with_capacity(1024);
        put_batch_marker(&mut bytes, libc::NFNL_MSG_BATCH_BEGIN);
        Self { bytes, count: 1, last_start: 0 }
    }

    fn request(&mut self, kind: c_int, flags: u16, family: NftFamily, fill: impl FnOnce(&mut Vec<u8>)) {
        self.count += 1;
        self.last_start = self.bytes.len();
        let kind = message_type(NFNL_SUBSYS_NFTABLES, kind);
        put_request(&mut self.bytes, kind, flags, family as u8, fill);
    }

    /// Creates a table, or keeps the existing one.
    pub(crate) fn add_table(&mut self, family: NftFamily, name: &str) {
        self.request(libc::NFT_MSG_NEWTABLE, NLM_F_CREATE, family, |data| {
            put_str(data, NFTA_TABLE_NAME, name)
        });
    }

    /// Deletes a table with everything in it.
    pub(crate) fn delete_table(&mut self, family: NftFamily, name: &str) {
        self.request(libc::NFT_MSG_DELTABLE, 0, family, |data| put_str(data, NFTA_TABLE_NAME, name));
    }

    pub(crate) fn add_set(&mut self, set: NftId<'_>, key: NftType) {
        self.new_set(set, &[key], 0, |_| {});
    }

    /// Creates a set whose elements each expire after their timeout. `key` lists the fields of a key.
    pub(crate) fn add_expiring_set(&mut self, set: NftId<'_>, key: &[NftType]) {
        self.new_set(set, key, libc::NFT_SET_TIMEOUT, |_| {});
    }

    /// Creates a set to which rules add elements: at most `size`, each for `ttl`.
    pub(crate) fn add_dynamic_set(&mut self, set: NftId<'_>, key: &[NftType], size: u32, ttl: Duration) {
        self.new_set(set, key, libc::NFT_SET_TIMEOUT | libc::NFT_SET_EVAL, |data| {
            put_nested(data, NFTA_SET_DESC, |description| put_u32(description, NFTA_SET_DESC_SIZE, size));
            put_attribute(data, NFTA_SET_TIMEOUT, &millis(ttl));
        });
    }

    /// Creates a map to MAC addresses, whose entries each expire after their timeout.
    pub(crate) fn add_mac_map(&mut self, map: NftId<'_>, key: NftType) {
        self.new_set(map, &[key], libc::NFT_SET_TIMEOUT | libc::NFT_SET_MAP, |data| {
            put_u32(data, NFTA_SET_DATA_TYPE, NftType::MAC.number);
            put_u32(data, NFTA_SET_DATA_LEN, NftType::MAC.length);
        });
    }

    fn new_set(&mut self, set: NftId<'_>, key: &[NftType], flags: c_int, more: impl FnOnce(&mut Vec<u8>)) {
        // The number by which the program `nft` knows a key of several fields.
        let kind = key.iter().fold(0_u32, |kind, field| kind << 6 | field.number);
        let length: u32 = match key {
            [field] => field.length,
            // Each field is padded to a multiple of four bytes.
            fields => fields.iter().map(|field| field.length.next_multiple_of(4)).sum(),
        };
        let id = self.count;
        self.request(libc::NFT_MSG_NEWSET, NLM_F_CREATE, set.family, |data| {
            put_str(data, NFTA_SET_TABLE, set.table);
            put_str(data, NFTA_SET_NAME, set.name);
            put_int(data, NFTA_SET_FLAGS, flags);
            put_u32(data, NFTA_SET_KEY_TYPE, kind);
            put_u32(data, NFTA_SET_KEY_LEN, length);
            more(data);
            put_u32(data, NFTA_SET_ID, id);
        });
    }

    /// Deletes a set. The whole transaction fails if it is missing.
    pub(crate) fn delete_set(&mut self, family: NftFamily, table: &str, name: &str) {
        self.request(libc::NFT_MSG_DELSET, 0, family, |data| {
            put_str(data, NFTA_SET_TABLE, table);
            put_str(data, NFTA_SET_NAME, name);
        });
    }

    /// Creates a base chain. One of the family `Netdev` needs the name of a `device`.
    pub(crate) fn add_chain(&mut self, chain: NftId<'_>, hook: ChainHook, device: Option<&str>) {
        self.request(libc::NFT_MSG_NEWCHAIN, NLM_F_CREATE, chain.family, |data| {
            put_str(data, NFTA_CHAIN_TABLE, chain.table);
            put_str(data, NFTA_CHAIN_NAME, chain.name);
            put_nested(data, NFTA_CHAIN_HOOK, |nested| {
                put_u32(nested, NFTA_HOOK_HOOKNUM, hook.number);
                put_int(nested, NFTA_HOOK_PRIORITY, hook.priority);
                if let Some(device) = device {
                    put_str(nested, NFTA_HOOK_DEV, device);
                }
            });
            put_str(data, NFTA_CHAIN_TYPE, "filter");
        });
    }

    /// Deletes all rules of a chain.
    pub(crate) fn flush_chain(&mut self, chain: NftId<'_>) {
        self.request(libc::NFT_MSG_DELRULE, 0, chain.family, |data| {
            put_str(data, NFTA_RULE_TABLE, chain.table);
            put_str(data, NFTA_RULE_CHAIN, chain.name);
        });
    }

    pub(crate) fn add_rule(&mut self, chain: NftId<'_>, expressions: &[NftExpression<'_>]) {
        self.request(libc::NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, chain.family, |data| {
            put_str(data, NFTA_RULE_TABLE, chain.table);
            put_str(data, NFTA_RULE_CHAIN, chain.name);
            put_nested(data, NFTA_RULE_EXPRESSIONS, |list| {
                for expression in expressions {
                    expression.encode(list);
                }
            });
        });
    }

    /// Returns the whole datagram. The kernel acknowledges the last request, and reports errors
    /// before that.
    pub(crate) fn finish(mut self) -> Vec<u8> {
        const NLMSG_FLAGS_OFFSET: usize = 6;
        self.bytes[self.last_start + NLMSG_FLAGS_OFFSET] |= NLM_F_ACK as u8;
        put_batch_marker(&mut self.bytes, libc::NFNL_MSG_BATCH_END);
        self.bytes
    }

    /// Adds elements to a set. Each stays for `ttl`, or forever.
    pub(crate) fn add_elements(&mut self, set: NftId<'_>, keys: &[impl AsRef<[u8]>], ttl: Option<Duration>) {
        self.elements(libc::NFT_MSG_NEWSETELEM, set, keys, |element| {
            if let Some(ttl) = ttl {
                put_attribute(element, NFTA_SET_ELEM_TIMEOUT, &millis(ttl));
            }
        });
    }

    /// Adds an entry to a map of MAC addresses, for `ttl`.
    pub(crate) fn add_map_element(&mut self, map: NftId<'_>, key: &[u8], mac: [u8; 6], ttl: Duration) {
        self.elements(libc::NFT_MSG_NEWSETELEM, map, &[key], |element| {
            put_data(element, NFTA_SET_ELEM_DATA, &mac);
            put_attribute(element, NFTA_SET_ELEM_TIMEOUT, &millis(ttl));
        });
    }

    /// Removes elements from a set. The whole transaction fails if one is missing.
    pub(crate) fn delete_elements(&mut self, set: NftId<'_>, keys: &[impl AsRef<[u8]>]) {
        self.elements(libc::NFT_MSG_DELSETELEM, set, keys, |_| {});
    }

    /// Adds or deletes elements. `more` appends the attributes that follow each key.
    fn elements(
        &mut self,
        kind: c_int,
        set: NftId<'_>,
        keys: &[impl AsRef<[u8]>],
        more: impl Fn(&mut Vec<u8>),
    ) {
        // An attribute holds at most 64 KiB.
        const MAX_ELEMENTS_PER_MESSAGE: usize = 1024;
        let flags = if kind == libc::NFT_MSG_NEWSETELEM { NLM_F_CREATE } else { 0 };
        for keys in keys.chunks(MAX_ELEMENTS_PER_MESSAGE) {
            self.request(kind, flags, set.family, |data| {
                put_str(data, NFTA_SET_ELEM_LIST_TABLE, set.table);
                put_str(data, NFTA_SET_ELEM_LIST_SET, set.name);
                put_nested(data, NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                    for key in keys {
                        put_nested(list, NFTA_LIST_ELEM, |element| {
                            put_data(element, NFTA_SET_ELEM_KEY, key.as_ref());
                            more(element);
                        });
                    }
                });
            });
        }
    }
}

fn millis(timeout: Duration) -> [u8; 8] {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).to_be_bytes()
}

/// A socket for requests to netfilter.
pub(crate) struct Nftables(RequestSocket);

impl Nftables {
    /// Opens a socket in the network namespace of the calling thread.
    ///
    /// # Errors
    /// Those of socket(2): EPROTONOSUPPORT if the kernel has no netfilter.
    pub(crate) fn open() -> io::Result<Self> {
        RequestSocket::open(NETLINK_NETFILTER).map(Self)
    }

    /// Applies a transaction completely, or not at all.
    ///
    /// # Errors
    /// The kernel's reason for refusing the first request that failed: ENOENT if something does not
    /// exist, EOPNOTSUPP if the kernel lacks a part of nftables.
    pub(crate) fn commit(&mut self, transaction: NftTransaction) -> io::Result<()> {
        let last = transaction.count as usize - 1;
        if last == 0 {
            return Ok(());
        }
        let mut first_error = None;
        self.0.exchange(&mut transaction.finish(), |index, reply| {
            let Some(status) = reply.status() else { return ControlFlow::Continue(()) };
            first_error = first_error.take().or(status.err());
            // An error of the whole batch is reported for its first message.
            if index == last || index == 0 { ControlFlow::Break(Ok(())) } else { ControlFlow::Continue(()) }
        })?;
        first_error.map_or(Ok(()), Err)
    }

    /// Returns whether a table exists.
    ///
    /// # Errors
    /// As [`Nftables::commit`].
    pub(crate) fn has_table(&mut self, family: NftFamily, name: &str) -> io::Result<bool> {
        let mut request = Vec::new();
        let kind = message_type(NFNL_SUBSYS_NFTABLES, libc::NFT_MSG_GETTABLE);
        put_request(&mut request, kind, NLM_F_ACK, family as u8, |data| put_str(data, NFTA_TABLE_NAME, name));
        match self.0.request(request, |_| Some(())) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Lists the objects of one [`message_type`] and protocol family (0 for all), which `fill` may
    /// narrow down with attributes. `parse` gets the family and the attributes of each object.
    ///
    /// # Errors
    /// As [`RequestSocket::request`].
    pub(super) fn dump<T>(
        &mut self,
        kind: u16,
        family: u8,
        fill: impl FnOnce(&mut Vec<u8>),
        mut parse: impl FnMut(u8, &[u8]) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let mut request = Vec::new();
        put_request(&mut request, kind, NLM_F_DUMP, family, fill);
        self.0.request(request, |reply| {
            let (&[family, ..], attributes) = reply.payload().split_first_chunk::<NFGENMSG_LEN>()?;
            parse(family, attributes)
        })
    }

    /// Returns whether these notifications report that another socket deleted a table of this name,
    /// or something in it.
    pub(crate) fn sees_foreign_deletion(&self, notifications: &[u8], table: &str) -> bool {
        raw_messages(notifications).any(|message| {
            message.port != self.0.port() && is_deletion_in_table(message.kind, message.payload(), table)
        })
    }
}

/// Subscribes to the changes of nftables. Those that `ignored` makes do not wake this process.
///
/// # Errors
/// As [`Subscription::open`].
pub(crate) fn subscribe(ignored: Option<&Nftables>) -> io::Result<Subscription> {
    const NLMSG_PID_OFFSET: u32 = 12;

    // All messages of a datagram belong to one transaction. BPF loads words in network byte order.
    let filter = ignored.map_or_else(Vec::new, |socket| {
        let port = socket.0.port().to_be();
        vec![load_word(NLMSG_PID_OFFSET), jump_if_equal(port, 0, 1), reject(), accept()]
    });
    Subscription::open(NETLINK_NETFILTER, &[libc::NFNLGRP_NFTABLES as u32], &filter)
}

/// Returns whether a notification reports the deletion of this table, or of something in it.
fn is_deletion_in_table(kind: u16, payload: &[u8], table: &str) -> bool {
    use libc::{NFT_MSG_DELCHAIN, NFT_MSG_DELRULE, NFT_MSG_DELSET, NFT_MSG_DELSETELEM, NFT_MSG_DELTABLE};
    let deletions = [NFT_MSG_DELTABLE, NFT_MSG_DELCHAIN, NFT_MSG_DELRULE, NFT_MSG_DELSET, NFT_MSG_DELSETELEM];
    let is_deletion = deletions.iter().any(|deletion| kind == message_type(NFNL_SUBSYS_NFTABLES, *deletion));
    // The table's name is the first attribute of all these notifications.
    let name = payload.get(NFGENMSG_LEN..).and_then(|rest| attributes(rest).next()?.1.strip_suffix(&[0]));
    is_deletion && name == Some(table.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_padded_and_carry_their_length() {
        let mut bytes = Vec::new();
        put_str(&mut bytes, 1, "flip");
        assert_eq!(bytes, [9, 0, 1, 0, b'f', b'l', b'i', b'p', 0, 0, 0, 0]);
    }

    #[test]
    fn a_transaction_is_a_batch_whose_last_request_is_acknowledged() {
        let mut transaction = NftTransaction::new();
        transaction.add_table(NftFamily::Arp, "flip");
        transaction.delete_table(NftFamily::Arp, "flip");
        let bytes = transaction.finish();
        let messages: Vec<_> = raw_messages(&bytes).map(|message| (message.kind, message.bytes[6])).collect();
        assert_eq!(messages, [(0x10, 1), (0xa00, 1), (0xa02, 5), (0x11, 1)]);
        assert_eq!(bytes[16..20], [0, 0, 0, 10]);
    }

    #[test]
    fn a_notification_names_its_table() {
        let mut transaction = NftTransaction::new();
        transaction.delete_table(NftFamily::Inet, "flip");
        transaction.add_table(NftFamily::Inet, "flip");
        let deletions = |table| -> Vec<_> {
            let messages = raw_messages(&transaction.bytes);
            messages.map(|message| is_deletion_in_table(message.kind, message.payload(), table)).collect()
        };
        assert_eq!(deletions("flip"), [false, true, false]);
        assert_eq!(deletions("fli"), [false; 3]);
    }
}
