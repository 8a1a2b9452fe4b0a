//! Transactions of nftables over netlink, as far as the fence and the bridge of older connections
//! need them.
//!
//! A transaction is one datagram, and is applied completely or not at all (nfnetlink_rcv_batch in
//! net/netfilter/nfnetlink.c). The kernel answers within the system call, as for routes (see
//! `netlink`).

use std::io;
use std::time::Duration;

use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_NETFILTER;

use crate::linux::netlink::{MAX_DATAGRAM_LEN, connect};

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

/// The place where a chain is attached.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChainHook {
    /// The kernel's number of the hook, which depends on the family.
    pub(crate) number: u32,
    /// Chains with a lower priority see a packet first.
    pub(crate) priority: i32,
}

/// The type of the keys of a set.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SetKeyType {
    Ipv4,
    Ipv6,
    /// The number of a packet's protocol family. Each element expires after its timeout.
    FamilyWithTimeout,
    /// The operation of an ARP packet. Each element expires after its timeout.
    OperationWithTimeout,
    Ipv4WithTimeout,
    Ipv6WithTimeout,
    /// An IP address and the hardware address of a sender. Each element expires after its timeout.
    SenderWithTimeout(IpVersion),
    /// The client's address and port, and the own ones, of a TCP connection. Rules add elements,
    /// and each expires after its timeout.
    ConnectionWithTimeout(IpVersion),
}

/// The version of IP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IpVersion {
    V4,
    V6,
}

impl SetKeyType {
    /// Returns the number by which the program `nft` knows the type, and the length of a key in
    /// bytes.
    const fn type_and_len(self) -> (u32, u32) {
        match self {
            Self::Ipv4 => (7, 4),
            Self::Ipv6 => (8, 16),
            Self::FamilyWithTimeout => (2, 1),
            Self::OperationWithTimeout => (11, 2),
            Self::Ipv4WithTimeout => (7, 4),
            Self::Ipv6WithTimeout => (8, 16),
            // Each field fills whole words.
            Self::SenderWithTimeout(IpVersion::V4) => (concat_type(&[7, TYPE_ETHERADDR]), 12),
            Self::SenderWithTimeout(IpVersion::V6) => (concat_type(&[8, TYPE_ETHERADDR]), 24),
            Self::ConnectionWithTimeout(IpVersion::V4) => (concat_type(&[7, 13, 7, 13]), 16),
            Self::ConnectionWithTimeout(IpVersion::V6) => (concat_type(&[8, 13, 8, 13]), 40),
        }
    }

    /// Returns the flags of a set with these keys.
    const fn flags(self) -> u32 {
        const NFT_SET_TIMEOUT: u32 = 0x10;
        const NFT_SET_EVAL: u32 = 0x20;
        match self {
            Self::Ipv4 | Self::Ipv6 => 0,
            Self::ConnectionWithTimeout(_) => NFT_SET_TIMEOUT | NFT_SET_EVAL,
            Self::FamilyWithTimeout
            | Self::OperationWithTimeout
            | Self::Ipv4WithTimeout
            | Self::Ipv6WithTimeout
            | Self::SenderWithTimeout(_) => NFT_SET_TIMEOUT,
        }
    }
}

/// The number by which the program `nft` knows hardware addresses.
const TYPE_ETHERADDR: u32 = 9;

/// Returns the number by which the program `nft` knows a key of several fields.
const fn concat_type(mut fields: &[u32]) -> u32 {
    let mut kind = 0;
    while let [first, rest @ ..] = fields {
        kind = kind << 6 | *first;
        fields = rest;
    }
    kind
}

/// One step of a rule. If a condition does not match, the rule ends and the packet goes on.
///
/// The kernel takes more than the language of `nft` can say. A rule that this language lacks breaks
/// the host's firewall when somebody saves and loads it, so there is no such step.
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
    /// The packet has this protocol within IP (`IPPROTO_*`).
    IsTransport(u8),
    /// The first byte of the header after the one of IP is this one: the type of an ICMP message.
    IsIcmpType(u8),
    /// The sender has this address, 4 or 16 bytes long.
    HasSource(IpVersion, &'a [u8]),
    /// The packet may cross this many routers (TTL, hop limit).
    HasHopLimit(IpVersion, u8),
    /// Lets the packet cross this many routers.
    SetHopLimit(IpVersion, u8),
    /// The TCP packet begins a connection, or agrees to one.
    HasSyn,
    /// The TCP connection is in a set.
    ConnectionIn(IpVersion, &'a str),
    /// Adds the TCP connection to a set. If the set is full, the rule ends.
    AddConnection(IpVersion, &'a str),
    /// The destination and the hardware address of the sender are in a set.
    SenderIn(IpVersion, &'a str),
    Accept,
    /// Sends the frame on, or a copy of it, if a map has a hardware address for its destination.
    Forward {
        /// Of the frame.
        version: IpVersion,
        /// The map.
        map: &'a str,
        /// The hardware address of the device.
        own: [u8; 6],
        /// The index of the device.
        device: u32,
        /// True if the frame itself stays here.
        copy: bool,
    },
}

/// Requests that the kernel applies together.
pub(crate) struct NftTransaction {
    bytes: Vec<u8>,
    sequence: u32,
}

/// The message types of nftables (include/uapi/linux/netfilter/nf_tables.h).
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFT_MSG_NEWTABLE: u16 = 0;
const NFT_MSG_GETTABLE: u16 = 1;
pub(crate) const NFT_MSG_DELTABLE: u16 = 2;
const NFT_MSG_NEWCHAIN: u16 = 3;
pub(crate) const NFT_MSG_DELCHAIN: u16 = 5;
const NFT_MSG_NEWRULE: u16 = 6;
pub(crate) const NFT_MSG_DELRULE: u16 = 8;
const NFT_MSG_NEWSET: u16 = 9;
pub(crate) const NFT_MSG_DELSET: u16 = 11;
const NFT_MSG_NEWSETELEM: u16 = 12;
pub(crate) const NFT_MSG_DELSETELEM: u16 = 14;
const NFNL_MSG_BATCH_BEGIN: u16 = 0x10;
const NFNL_MSG_BATCH_END: u16 = 0x11;

const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const NLM_F_CREATE: u16 = 0x400;
const NLM_F_APPEND: u16 = 0x800;

const NLA_F_NESTED: u16 = 0x8000;
/// The length of a netlink header with the subsystem's own.
const HEADERS_LEN: usize = 20;

/// Appends an attribute. Its length includes the four bytes of its header, but not the padding.
fn put_attribute(bytes: &mut Vec<u8>, kind: u16, value: &[u8]) {
    let length = u16::try_from(value.len() + 4).unwrap_or(u16::MAX);
    bytes.extend_from_slice(&length.to_ne_bytes());
    bytes.extend_from_slice(&kind.to_ne_bytes());
    bytes.extend_from_slice(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
}

fn put_str(bytes: &mut Vec<u8>, kind: u16, value: &str) {
    let mut value = value.as_bytes().to_vec();
    value.push(0);
    put_attribute(bytes, kind, &value);
}

fn put_u32(bytes: &mut Vec<u8>, kind: u16, value: u32) {
    put_attribute(bytes, kind, &value.to_be_bytes());
}

fn put_nested(bytes: &mut Vec<u8>, kind: u16, fill: impl FnOnce(&mut Vec<u8>)) {
    let mut inner = Vec::new();
    fill(&mut inner);
    put_attribute(bytes, kind | NLA_F_NESTED, &inner);
}

/// Appends an expression of a rule: its name and its attributes.
fn put_expression(bytes: &mut Vec<u8>, name: &str, fill: impl FnOnce(&mut Vec<u8>)) {
    put_nested(bytes, 1, |one| {
        put_str(one, 1, name);
        put_nested(one, 2, fill);
    });
}

/// The register that most steps of our rules use.
const NFT_REG_1: u32 = 1;

/// The registers that hold the fields of a connection one after the other, as `nft` uses them.
const fn connection_registers(version: IpVersion) -> [u32; 4] {
    match version {
        IpVersion::V4 => [NFT_REG_1, 9, 10, 11],
        IpVersion::V6 => [NFT_REG_1, 2, 13, 17],
    }
}

/// The headers of a frame, as the kernel numbers them.
const NFT_PAYLOAD_LL_HEADER: u32 = 0;
const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;

impl IpVersion {
    /// Returns the offsets of the sender's and the receiver's address in the header, and their
    /// length.
    const fn address_layout(self) -> (u32, u32, u32) {
        match self {
            Self::V4 => (12, 16, 4),
            Self::V6 => (8, 24, 16),
        }
    }

    /// Returns the offset of the receiver's address in the header, and its length.
    pub(crate) const fn destination(self) -> (u32, u32) {
        let (_, to, length) = self.address_layout();
        (to, length)
    }

    /// Returns the offset of the number of routers that a packet may cross.
    const fn hop_limit_offset(self) -> u32 {
        match self {
            Self::V4 => 8,
            Self::V6 => 7,
        }
    }

    /// Returns the type of frames that carry it.
    const fn ether_type(self) -> [u8; 2] {
        match self {
            Self::V4 => [0x08, 0x00],
            Self::V6 => [0x86, 0xdd],
        }
    }
}

/// Loads a part of a header into a register.
fn load_payload(bytes: &mut Vec<u8>, header: u32, offset: u32, length: u32, register: u32) {
    put_expression(bytes, "payload", |data| {
        put_u32(data, 1, register);
        put_u32(data, 2, header);
        put_u32(data, 3, offset);
        put_u32(data, 4, length);
    });
}

/// Writes a hardware address from the register into the link header.
fn write_mac(bytes: &mut Vec<u8>, offset: u32) {
    write_payload(bytes, NFT_PAYLOAD_LL_HEADER, (offset, 6), None);
}

/// Writes the start of the register into a header: `length` bytes at `offset`. `sum` is the offset
/// of the header's checksum.
fn write_payload(bytes: &mut Vec<u8>, header: u32, (offset, length): (u32, u32), sum: Option<u32>) {
    put_expression(bytes, "payload", |data| {
        put_u32(data, 5, NFT_REG_1);
        put_u32(data, 2, header);
        put_u32(data, 3, offset);
        put_u32(data, 4, length);
        put_u32(data, 6, u32::from(sum.is_some()));
        put_u32(data, 7, sum.unwrap_or(0));
        put_u32(data, 8, 0);
    });
}

/// Loads a value into the register.
fn load_immediate(bytes: &mut Vec<u8>, value: &[u8]) {
    put_expression(bytes, "immediate", |data| {
        put_u32(data, 1, NFT_REG_1);
        put_nested(data, 2, |inner| put_attribute(inner, 1, value));
    });
}

/// Ends a rule with a verdict (NF_DROP, NF_ACCEPT).
fn put_verdict(bytes: &mut Vec<u8>, code: u32) {
    put_expression(bytes, "immediate", |data| {
        put_u32(data, 1, 0);
        put_nested(data, 2, |value| put_nested(value, 2, |verdict| put_u32(verdict, 1, code)));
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
        let meta = |bytes: &mut Vec<u8>, key: u32| {
            put_expression(bytes, "meta", |data| {
                put_u32(data, 1, NFT_REG_1);
                put_u32(data, 2, key);
            });
        };
        let equals = |bytes: &mut Vec<u8>, value: &[u8]| {
            put_expression(bytes, "cmp", |data| {
                put_u32(data, 1, NFT_REG_1);
                put_u32(data, 2, 0);
                put_nested(data, 3, |inner| put_attribute(inner, 1, value));
            });
        };
        let payload = |bytes: &mut Vec<u8>, offset: u32, length: u32| {
            load_payload(bytes, NFT_PAYLOAD_NETWORK_HEADER, offset, length, NFT_REG_1);
        };
        let lookup = |bytes: &mut Vec<u8>, set: &str, inverted: bool| {
            put_expression(bytes, "lookup", |data| {
                put_str(data, 1, set);
                put_u32(data, 2, NFT_REG_1);
                if inverted {
                    put_u32(data, 5, 1);
                }
            });
        };
        const NFT_META_PROTOCOL: u32 = 1;
        const NFT_META_IIFTYPE: u32 = 8;
        const NFT_META_NFPROTO: u32 = 15;
        const NFT_META_L4PROTO: u32 = 16;
        let is_ethernet = |bytes: &mut Vec<u8>| {
            meta(bytes, NFT_META_IIFTYPE);
            equals(bytes, &libc::ARPHRD_ETHER.to_ne_bytes());
        };
        match self {
            Self::IsFamily(family) => {
                meta(bytes, NFT_META_NFPROTO);
                equals(bytes, &[family]);
            }
            Self::NetworkIn(offset, length, set) => {
                payload(bytes, offset, length);
                lookup(bytes, set, false);
            }
            Self::NetworkNotIn(offset, length, set) => {
                payload(bytes, offset, length);
                lookup(bytes, set, true);
            }
            Self::HasLocalDestination => {
                put_expression(bytes, "fib", |data| {
                    put_u32(data, 1, NFT_REG_1);
                    // The type (NFT_FIB_RESULT_ADDRTYPE) of the destination address.
                    put_u32(data, 2, 3);
                    put_u32(data, 3, 2);
                });
                equals(bytes, &2_u32.to_ne_bytes());
            }
            Self::FamilyNotIn(set) => {
                meta(bytes, NFT_META_NFPROTO);
                lookup(bytes, set, true);
            }
            Self::Drop => put_verdict(bytes, 0),
            Self::Accept => put_verdict(bytes, 1),
            Self::IsIpVersion(version) => {
                meta(bytes, NFT_META_PROTOCOL);
                equals(bytes, &version.ether_type());
            }
            Self::IsTransport(protocol) => {
                meta(bytes, NFT_META_L4PROTO);
                equals(bytes, &[protocol]);
            }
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
                let sum = matches!(version, IpVersion::V4).then_some(IPV4_CHECKSUM_OFFSET);
                write_payload(bytes, NFT_PAYLOAD_NETWORK_HEADER, (version.hop_limit_offset(), 1), sum);
            }
            Self::HasSyn => {
                const TCP_FLAG_SYN: u8 = 2;
                load_payload(bytes, NFT_PAYLOAD_TRANSPORT_HEADER, 13, 1, NFT_REG_1);
                put_expression(bytes, "bitwise", |data| {
                    put_u32(data, 1, NFT_REG_1);
                    put_u32(data, 2, NFT_REG_1);
                    put_u32(data, 3, 1);
                    put_nested(data, 4, |mask| put_attribute(mask, 1, &[TCP_FLAG_SYN]));
                    put_nested(data, 5, |xor| put_attribute(xor, 1, &[0]));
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
                    put_str(data, 1, set);
                    put_u32(data, 3, 0);
                    put_u32(data, 4, NFT_REG_1);
                });
            }
            Self::SenderIn(version, set) => {
                let (to, length) = version.destination();
                let [first, second, ..] = connection_registers(version);
                meta(bytes, NFT_META_PROTOCOL);
                equals(bytes, &version.ether_type());
                is_ethernet(bytes);
                load_payload(bytes, NFT_PAYLOAD_NETWORK_HEADER, to, length, first);
                load_payload(bytes, NFT_PAYLOAD_LL_HEADER, 6, 6, second);
                lookup(bytes, set, false);
            }
            Self::Forward { version, map, own, device, copy } => {
                is_ethernet(bytes);
                load_payload(bytes, NFT_PAYLOAD_LL_HEADER, 12, 2, NFT_REG_1);
                equals(bytes, &version.ether_type());
                let (to, length) = version.destination();
                payload(bytes, to, length);
                put_expression(bytes, "lookup", |data| {
                    put_str(data, 1, map);
                    put_u32(data, 2, NFT_REG_1);
                    put_u32(data, 3, NFT_REG_1);
                });
                write_mac(bytes, 0);
                load_immediate(bytes, &own);
                write_mac(bytes, 6);
                load_immediate(bytes, &device.to_ne_bytes());
                let (name, attribute) = if copy { ("dup", 2) } else { ("fwd", 1) };
                put_expression(bytes, name, |data| put_u32(data, attribute, NFT_REG_1));
            }
        }
    }
}

impl NftTransaction {
    pub(crate) fn new() -> Self {
        let mut transaction = Self { bytes: Vec::with_capacity(1024), sequence: 0 };
        transaction.push_message(NFNL_MSG_BATCH_BEGIN, NLM_F_REQUEST, 0, NFNL_SUBSYS_NFTABLES, |_| {});
        transaction
    }

    fn push_message(
        &mut self,
        kind: u16,
        flags: u16,
        family: u8,
        resource: u16,
        fill: impl FnOnce(&mut Vec<u8>),
    ) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&[0; 4]);
        self.bytes.extend_from_slice(&kind.to_ne_bytes());
        self.bytes.extend_from_slice(&flags.to_ne_bytes());
        self.bytes.extend_from_slice(&self.sequence.to_ne_bytes());
        self.bytes.extend_from_slice(&[0; 4]);
        self.bytes.extend_from_slice(&[family, 0]);
        self.bytes.extend_from_slice(&resource.to_be_bytes());
        fill(&mut self.bytes);
        let length = u32::try_from(self.bytes.len() - start).unwrap_or(u32::MAX);
        self.bytes[start..start + 4].copy_from_slice(&length.to_ne_bytes());
        self.sequence += 1;
    }

    fn request(&mut self, kind: u16, flags: u16, family: NftFamily, fill: impl FnOnce(&mut Vec<u8>)) {
        self.push_message(NFNL_SUBSYS_NFTABLES << 8 | kind, NLM_F_REQUEST | flags, family as u8, 0, fill);
    }

    /// Creates a table, or keeps the existing one.
    pub(crate) fn add_table(&mut self, family: NftFamily, name: &str) {
        self.request(NFT_MSG_NEWTABLE, NLM_F_CREATE, family, |data| put_str(data, 1, name));
    }

    /// Deletes a table with everything in it.
    pub(crate) fn delete_table(&mut self, family: NftFamily, name: &str) {
        self.request(NFT_MSG_DELTABLE, 0, family, |data| put_str(data, 1, name));
    }

    pub(crate) fn add_set(&mut self, family: NftFamily, table: &str, name: &str, keys: SetKeyType) {
        self.new_set(family, table, name, keys, 0, |_| {});
    }

    /// Creates a set to which rules add elements: at most `size`, each for `timeout`.
    pub(crate) fn add_dynamic_set(
        &mut self,
        (family, table, name): (NftFamily, &str, &str),
        keys: SetKeyType,
        size: u32,
        timeout: Duration,
    ) {
        self.new_set(family, table, name, keys, 0, |data| {
            put_nested(data, 9, |description| put_u32(description, 1, size));
            put_attribute(data, 11, &millis(timeout));
        });
    }

    /// Creates a map from these keys to hardware addresses.
    pub(crate) fn add_mac_map(&mut self, family: NftFamily, table: &str, name: &str, keys: SetKeyType) {
        const NFT_SET_MAP: u32 = 0x8;
        self.new_set(family, table, name, keys, NFT_SET_MAP, |data| {
            put_u32(data, 6, TYPE_ETHERADDR);
            put_u32(data, 7, 6);
        });
    }

    fn new_set(
        &mut self,
        family: NftFamily,
        table: &str,
        name: &str,
        keys: SetKeyType,
        flags: u32,
        more: impl FnOnce(&mut Vec<u8>),
    ) {
        let (kind, length) = keys.type_and_len();
        let id = self.sequence;
        self.request(NFT_MSG_NEWSET, NLM_F_CREATE, family, |data| {
            put_str(data, 1, table);
            put_str(data, 2, name);
            put_u32(data, 3, keys.flags() | flags);
            put_u32(data, 4, kind);
            put_u32(data, 5, length);
            more(data);
            put_u32(data, 10, id);
        });
    }

    /// Deletes a set. The whole transaction fails if it is missing.
    pub(crate) fn delete_set(&mut self, family: NftFamily, table: &str, name: &str) {
        self.request(NFT_MSG_DELSET, 0, family, |data| {
            put_str(data, 1, table);
            put_str(data, 2, name);
        });
    }

    pub(crate) fn add_chain(&mut self, family: NftFamily, table: &str, name: &str, hook: ChainHook) {
        self.request(NFT_MSG_NEWCHAIN, NLM_F_CREATE, family, |data| {
            put_str(data, 1, table);
            put_str(data, 3, name);
            put_nested(data, 4, |place| {
                put_u32(place, 1, hook.number);
                put_u32(place, 2, hook.priority as u32);
            });
            put_str(data, 7, "filter");
        });
    }

    /// Attaches a chain to a device: it sees each frame that arrives there first.
    pub(crate) fn add_ingress_chain(&mut self, table: &str, name: &str, device: &str) {
        self.request(NFT_MSG_NEWCHAIN, NLM_F_CREATE, NftFamily::Netdev, |data| {
            put_str(data, 1, table);
            put_str(data, 3, name);
            put_nested(data, 4, |place| {
                put_u32(place, 1, 0);
                put_u32(place, 2, 0);
                put_str(place, 3, device);
            });
            put_str(data, 7, "filter");
        });
    }

    /// Deletes all rules of a chain.
    pub(crate) fn flush_chain(&mut self, family: NftFamily, table: &str, chain: &str) {
        self.request(NFT_MSG_DELRULE, 0, family, |data| {
            put_str(data, 1, table);
            put_str(data, 2, chain);
        });
    }

    pub(crate) fn add_rule(
        &mut self,
        family: NftFamily,
        table: &str,
        chain: &str,
        steps: &[NftExpression<'_>],
    ) {
        self.request(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, family, |data| {
            put_str(data, 1, table);
            put_str(data, 2, chain);
            put_nested(data, 4, |list| steps.iter().for_each(|step| step.encode(list)));
        });
    }

    /// Returns the whole datagram. The kernel acknowledges the last request, and reports errors
    /// before that.
    pub(crate) fn finish(mut self) -> Vec<u8> {
        const NLMSG_FLAGS_OFFSET: usize = 6;
        let start = last_message_offset(&self.bytes);
        self.bytes[start + NLMSG_FLAGS_OFFSET] |= NLM_F_ACK as u8;
        self.push_message(NFNL_MSG_BATCH_END, NLM_F_REQUEST, 0, NFNL_SUBSYS_NFTABLES, |_| {});
        self.bytes
    }

    /// Adds elements to a set. Each stays for `timeout`, or forever.
    pub(crate) fn add_elements<'k>(
        &mut self,
        (family, table, set): (NftFamily, &str, &str),
        keys: impl Iterator<Item = &'k [u8]>,
        timeout: Option<Duration>,
    ) {
        self.elements(NFT_MSG_NEWSETELEM, NLM_F_CREATE, (family, table, set), keys, timeout);
    }

    /// Adds an entry to a map to hardware addresses, for `timeout`.
    pub(crate) fn add_map_element(
        &mut self,
        (family, table, map): (NftFamily, &str, &str),
        key: &[u8],
        mac: [u8; 6],
        timeout: Duration,
    ) {
        self.request(NFT_MSG_NEWSETELEM, NLM_F_CREATE, family, |data| {
            put_str(data, 1, table);
            put_str(data, 2, map);
            put_nested(data, 3, |list| {
                put_nested(list, 1, |element| {
                    put_nested(element, 1, |value| put_attribute(value, 1, key));
                    put_nested(element, 2, |value| put_attribute(value, 1, &mac));
                    put_attribute(element, 4, &millis(timeout));
                });
            });
        });
    }

    /// Removes elements from a set. The whole transaction fails if one is missing.
    pub(crate) fn delete_elements<'k>(
        &mut self,
        (family, table, set): (NftFamily, &str, &str),
        keys: impl Iterator<Item = &'k [u8]>,
    ) {
        self.elements(NFT_MSG_DELSETELEM, 0, (family, table, set), keys, None);
    }

    fn elements<'k>(
        &mut self,
        kind: u16,
        flags: u16,
        (family, table, set): (NftFamily, &str, &str),
        keys: impl Iterator<Item = &'k [u8]>,
        timeout: Option<Duration>,
    ) {
        // An attribute holds at most 64 KiB.
        const MAX_ELEMENTS_PER_MESSAGE: usize = 1024;
        let keys: Vec<_> = keys.collect();
        for keys in keys.chunks(MAX_ELEMENTS_PER_MESSAGE) {
            self.request(kind, flags, family, |data| {
                put_str(data, 1, table);
                put_str(data, 2, set);
                put_nested(data, 3, |list| {
                    for key in keys {
                        put_nested(list, 1, |element| {
                            put_nested(element, 1, |value| put_attribute(value, 1, key));
                            if let Some(timeout) = timeout {
                                put_attribute(element, 4, &millis(timeout));
                            }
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

/// A socket for transactions.
pub(crate) struct Nftables {
    socket: Socket,
    buffer: Vec<u8>,
    /// The netlink address that appears in the kernel's notices about changes by this socket.
    port: u32,
}

impl Nftables {
    /// Opens a socket in the network namespace of the calling thread.
    ///
    /// # Errors
    /// Those of socket(2): EPROTONOSUPPORT if the kernel has no netfilter.
    pub(crate) fn open() -> io::Result<Self> {
        let socket = connect(NETLINK_NETFILTER)?;
        let mut address = netlink_sys::SocketAddr::new(0, 0);
        socket.get_address(&mut address)?;
        Ok(Self { socket, buffer: Vec::with_capacity(MAX_DATAGRAM_LEN), port: address.port_number() })
    }

    pub(crate) const fn port(&self) -> u32 {
        self.port
    }

    /// Applies a transaction completely, or not at all.
    ///
    /// # Errors
    /// The kernel's reason for refusing the first request that failed: ENOENT if something does not
    /// exist, EOPNOTSUPP if the kernel lacks a part of nftables.
    pub(crate) fn commit(&mut self, transaction: NftTransaction) -> io::Result<()> {
        let last = transaction.sequence - 1;
        if last == 0 {
            return Ok(());
        }
        self.socket.send(&transaction.finish(), 0)?;
        self.wait_for_ack(last)
    }

    /// Returns whether a table exists.
    ///
    /// # Errors
    /// As [`Nftables::commit`].
    pub(crate) fn has_table(&mut self, family: NftFamily, name: &str) -> io::Result<bool> {
        let mut question = NftTransaction { bytes: Vec::new(), sequence: 1 };
        question.request(NFT_MSG_GETTABLE, NLM_F_ACK, family, |data| put_str(data, 1, name));
        self.socket.send(&question.bytes, 0)?;
        match self.wait_for_ack(1) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Lists objects of one kind (`NFT_MSG_GET*`), or the elements of a set, which is named by the
    /// protocol family, the table and its own name. Calls `each` with the family and the
    /// attributes.
    ///
    /// # Errors
    /// As [`Nftables::commit`].
    pub(crate) fn dump(
        &mut self,
        kind: u16,
        set: Option<(u8, &[u8], &[u8])>,
        each: impl FnMut(u8, &[u8]),
    ) -> io::Result<()> {
        let (family, table, name) = set.unwrap_or_default();
        let fill = |data: &mut Vec<u8>| {
            if set.is_some() {
                put_attribute(data, 1, table);
                put_attribute(data, 2, name);
            }
        };
        self.dump_subsystem(NFNL_SUBSYS_NFTABLES << 8 | kind, family, fill, each)
    }

    /// Lists what any part of netfilter knows: `kind` includes the number of the part.
    ///
    /// # Errors
    /// As [`Nftables::commit`].
    pub(crate) fn dump_subsystem(
        &mut self,
        kind: u16,
        family: u8,
        fill: impl FnOnce(&mut Vec<u8>),
        mut each: impl FnMut(u8, &[u8]),
    ) -> io::Result<()> {
        const NLM_F_DUMP: u16 = 0x300;
        const NLMSG_DONE: u16 = 3;
        let mut question = NftTransaction { bytes: Vec::new(), sequence: 1 };
        question.push_message(kind, NLM_F_REQUEST | NLM_F_DUMP, family, 0, fill);
        self.socket.send(&question.bytes, 0)?;
        loop {
            self.receive()?;
            if let Some((_, code)) = acknowledgements(&self.buffer).find(|(_, code)| *code != 0) {
                return Err(io::Error::from_raw_os_error(-code));
            }
            for (kind, _, _, message) in split_messages(&self.buffer) {
                match message.split_first_chunk::<4>() {
                    _ if kind == NLMSG_DONE => return Ok(()),
                    Some(([family, ..], attributes)) => each(*family, attributes),
                    None => {}
                }
            }
        }
    }

    /// Waits for the acknowledgement of the request with this number.
    fn wait_for_ack(&mut self, last: u32) -> io::Result<()> {
        let mut refused = None;
        loop {
            self.receive()?;
            for (sequence, code) in acknowledgements(&self.buffer) {
                if code != 0 {
                    refused = refused.or(Some(io::Error::from_raw_os_error(-code)));
                }
                // If the kernel refuses the beginning of a batch, it ignores the rest.
                if sequence == last || sequence == 0 {
                    return refused.map_or(Ok(()), Err);
                }
            }
        }
    }

    fn receive(&mut self) -> io::Result<()> {
        loop {
            self.buffer.clear();
            match self.socket.recv(&mut self.buffer, 0) {
                Ok(_) => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// Returns the offset of the last message in a sequence.
fn last_message_offset(bytes: &[u8]) -> usize {
    let (mut at, mut last) = (0, 0);
    while let Some(length) = bytes.get(at..).and_then(|rest| rest.first_chunk()) {
        last = at;
        at += (u32::from_ne_bytes(*length) as usize).max(HEADERS_LEN).next_multiple_of(4);
    }
    last
}

/// Returns the messages of a datagram: kind, sequence number, sender's address and the bytes after
/// the netlink header.
pub(crate) fn split_messages(datagram: &[u8]) -> impl Iterator<Item = (u16, u32, u32, &[u8])> {
    const NLMSG_HDRLEN: usize = 16;
    let mut rest = datagram;
    std::iter::from_fn(move || {
        let (head, _) = rest.split_first_chunk::<NLMSG_HDRLEN>()?;
        let word = |at: usize| u32::from_ne_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        let length = word(0) as usize;
        let message = rest.get(NLMSG_HDRLEN..length)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((u16::from_ne_bytes([head[4], head[5]]), word(8), word(12), message))
    })
}

/// Returns the attributes in these bytes: kind and value.
pub(crate) fn attributes(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let (head, _) = rest.split_first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([head[0], head[1]]));
        let value = rest.get(4..length)?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((u16::from_ne_bytes([head[2], head[3]]) & !NLA_F_NESTED, value))
    })
}

/// Returns the acknowledgements and errors of a datagram: the number of the request, and a negative
/// errno or zero.
fn acknowledgements(datagram: &[u8]) -> impl Iterator<Item = (u32, i32)> {
    const NLMSG_ERROR: u16 = 2;
    split_messages(datagram)
        .filter(|(kind, ..)| *kind == NLMSG_ERROR)
        .filter_map(|(_, sequence, _, rest)| Some((sequence, i32::from_ne_bytes(*rest.first_chunk()?))))
}

/// Returns whether a notice of nftables reports a deletion in the table of this name, or of the
/// table itself.
pub(crate) fn is_deletion_in_table(kind: u16, message: &[u8], table: &str) -> bool {
    const DELETIONS: [u16; 5] =
        [NFT_MSG_DELTABLE, NFT_MSG_DELCHAIN, NFT_MSG_DELRULE, NFT_MSG_DELSET, NFT_MSG_DELSETELEM];
    if kind >> 8 != NFNL_SUBSYS_NFTABLES || !DELETIONS.contains(&(kind & 0xff)) {
        return false;
    }
    // The table's name is the first attribute of all these notices.
    let name = message.get(4..).and_then(|attributes| {
        let (head, rest) = attributes.split_first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([head[0], head[1]]));
        rest.get(..length.checked_sub(5)?)
    });
    name == Some(table.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_padded_and_say_their_length() {
        let mut bytes = Vec::new();
        put_str(&mut bytes, 1, "flip");
        assert_eq!(bytes, [9, 0, 1, 0, b'f', b'l', b'i', b'p', 0, 0, 0, 0]);
    }

    #[test]
    fn a_transaction_is_a_row_of_messages() {
        let mut transaction = NftTransaction::new();
        transaction.add_table(NftFamily::Arp, "flip");
        transaction.delete_table(NftFamily::Arp, "flip");
        let last = last_message_offset(&transaction.bytes);
        let kinds: Vec<_> =
            split_messages(&transaction.bytes).map(|(kind, sequence, ..)| (kind, sequence)).collect();
        assert_eq!(kinds, [(NFNL_MSG_BATCH_BEGIN, 0), (0xa00, 1), (0xa02, 2)]);
        assert_eq!(split_messages(&transaction.bytes[last..]).next().map(|frame| frame.0), Some(0xa02));
    }

    #[test]
    fn a_notice_names_its_table() {
        let mut transaction = NftTransaction::new();
        transaction.delete_table(NftFamily::Inet, "flip");
        transaction.add_table(NftFamily::Inet, "flip");
        let told: Vec<_> = split_messages(&transaction.bytes)
            .map(|(kind, _, _, rest)| {
                (is_deletion_in_table(kind, rest, "flip"), is_deletion_in_table(kind, rest, "fli"))
            })
            .collect();
        assert_eq!(told, [(false, false), (true, false), (false, false)]);
        assert!(split_messages(&[1, 2, 3]).next().is_none() && split_messages(&[255; 40]).next().is_none());
    }
}
