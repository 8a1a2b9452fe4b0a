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

use crate::linux::netlink::{DATAGRAM, connect};

/// The packets that a table sees: the kernel's NFPROTO numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Family {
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
pub(crate) enum Keys {
    Ipv4,
    Ipv6,
    /// The number of a packet's protocol family. Each element expires after its timeout.
    FamilyWithTimeout,
    /// The operation of an ARP packet. Each element expires after its timeout.
    OperationWithTimeout,
    Ipv4WithTimeout,
    Ipv6WithTimeout,
    /// An IP address and the hardware address of a sender. Each element expires after its timeout.
    SenderWithTimeout(Version),
    /// The client's address and port, and the own ones, of a TCP connection. Rules add elements,
    /// and each expires after its timeout.
    ConnectionWithTimeout(Version),
}

/// The version of IP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    V4,
    V6,
}

impl Keys {
    /// Returns the number by which the program `nft` knows the type, and the length of a key in
    /// bytes.
    const fn kind(self) -> (u32, u32) {
        match self {
            Self::Ipv4 => (7, 4),
            Self::Ipv6 => (8, 16),
            Self::FamilyWithTimeout => (2, 1),
            Self::OperationWithTimeout => (11, 2),
            Self::Ipv4WithTimeout => (7, 4),
            Self::Ipv6WithTimeout => (8, 16),
            // Each field fills whole words.
            Self::SenderWithTimeout(Version::V4) => (concatenated(&[7, MAC]), 12),
            Self::SenderWithTimeout(Version::V6) => (concatenated(&[8, MAC]), 24),
            Self::ConnectionWithTimeout(Version::V4) => (concatenated(&[7, 13, 7, 13]), 16),
            Self::ConnectionWithTimeout(Version::V6) => (concatenated(&[8, 13, 8, 13]), 40),
        }
    }

    /// Returns the flags of a set with these keys.
    const fn flags(self) -> u32 {
        const TIMEOUT: u32 = 0x10;
        const DYNAMIC: u32 = 0x20;
        match self {
            Self::Ipv4 | Self::Ipv6 => 0,
            Self::ConnectionWithTimeout(_) => TIMEOUT | DYNAMIC,
            Self::FamilyWithTimeout
            | Self::OperationWithTimeout
            | Self::Ipv4WithTimeout
            | Self::Ipv6WithTimeout
            | Self::SenderWithTimeout(_) => TIMEOUT,
        }
    }
}

/// The number by which the program `nft` knows hardware addresses.
const MAC: u32 = 9;

/// Returns the number by which the program `nft` knows a key of several fields.
const fn concatenated(mut fields: &[u32]) -> u32 {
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
pub(crate) enum Expression<'a> {
    /// The packet's protocol family is this one (NFPROTO).
    IsFamily(u8),
    /// The bytes at this offset of the network header, with this length, are in a set.
    NetworkIn(u32, u32, &'a str),
    /// The same are not in a set.
    NetworkNotIn(u32, u32, &'a str),
    /// The destination is an address of this host.
    ToThisHost,
    /// The packet's protocol family is not in a set.
    FamilyNotIn(&'a str),
    Drop,
    /// The frame carries this version of IP.
    Carries(Version),
    /// The packet has this protocol within IP (`IPPROTO_*`).
    IsTransport(u8),
    /// The first byte of the header after the one of IP is this one: the type of an ICMP message.
    IsType(u8),
    /// The sender has this address, 4 or 16 bytes long.
    IsFrom(Version, &'a [u8]),
    /// The packet may cross this many routers (TTL, hop limit).
    HasHops(Version, u8),
    /// Lets the packet cross this many routers.
    SetHops(Version, u8),
    /// The TCP packet begins a connection, or agrees to one.
    HasSyn,
    /// The TCP connection is in a set.
    ConnectionIn(Version, &'a str),
    /// Adds the TCP connection to a set. If the set is full, the rule ends.
    AddConnection(Version, &'a str),
    /// The destination and the hardware address of the sender are in a set.
    SenderIn(Version, &'a str),
    Accept,
    /// Sends the frame on, or a copy of it, if a map has a hardware address for its destination.
    PassOn {
        /// Of the frame.
        version: Version,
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
pub(crate) struct Transaction {
    bytes: Vec<u8>,
    sequence: u32,
}

/// The message types of nftables (include/uapi/linux/netfilter/nf_tables.h).
const SUBSYSTEM: u16 = 10;
const NEW_TABLE: u16 = 0;
const GET_TABLE: u16 = 1;
pub(crate) const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
pub(crate) const DELETE_CHAIN: u16 = 5;
const NEW_RULE: u16 = 6;
pub(crate) const DELETE_RULE: u16 = 8;
const NEW_SET: u16 = 9;
pub(crate) const DELETE_SET: u16 = 11;
const NEW_ELEMENT: u16 = 12;
pub(crate) const DELETE_ELEMENT: u16 = 14;
const BEGIN: u16 = 0x10;
const END: u16 = 0x11;

const REQUEST: u16 = 1;
const ACKNOWLEDGE: u16 = 4;
const CREATE: u16 = 0x400;
const APPEND: u16 = 0x800;

const NESTED: u16 = 0x8000;
/// The length of a netlink header with the subsystem's own.
const HEADERS: usize = 20;

/// Appends an attribute. Its length includes the four bytes of its header, but not the padding.
fn attribute(bytes: &mut Vec<u8>, kind: u16, value: &[u8]) {
    let length = u16::try_from(value.len() + 4).unwrap_or(u16::MAX);
    bytes.extend_from_slice(&length.to_ne_bytes());
    bytes.extend_from_slice(&kind.to_ne_bytes());
    bytes.extend_from_slice(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
}

fn text(bytes: &mut Vec<u8>, kind: u16, value: &str) {
    let mut value = value.as_bytes().to_vec();
    value.push(0);
    attribute(bytes, kind, &value);
}

fn number(bytes: &mut Vec<u8>, kind: u16, value: u32) {
    attribute(bytes, kind, &value.to_be_bytes());
}

fn nested(bytes: &mut Vec<u8>, kind: u16, fill: impl FnOnce(&mut Vec<u8>)) {
    let mut inner = Vec::new();
    fill(&mut inner);
    attribute(bytes, kind | NESTED, &inner);
}

/// Appends an expression of a rule: its name and its attributes.
fn expression(bytes: &mut Vec<u8>, name: &str, fill: impl FnOnce(&mut Vec<u8>)) {
    nested(bytes, 1, |one| {
        text(one, 1, name);
        nested(one, 2, fill);
    });
}

/// The register that most steps of our rules use.
const REGISTER: u32 = 1;

/// The registers that hold the fields of a connection one after the other, as `nft` uses them.
const fn connection_registers(version: Version) -> [u32; 4] {
    match version {
        Version::V4 => [REGISTER, 9, 10, 11],
        Version::V6 => [REGISTER, 2, 13, 17],
    }
}

/// The headers of a frame, as the kernel numbers them.
const LINK: u32 = 0;
const NETWORK: u32 = 1;
const TRANSPORT: u32 = 2;

impl Version {
    /// Returns the offsets of the sender's and the receiver's address in the header, and their
    /// length.
    const fn addresses(self) -> (u32, u32, u32) {
        match self {
            Self::V4 => (12, 16, 4),
            Self::V6 => (8, 24, 16),
        }
    }

    /// Returns the offset of the receiver's address in the header, and its length.
    pub(crate) const fn destination(self) -> (u32, u32) {
        let (_, to, length) = self.addresses();
        (to, length)
    }

    /// Returns the offset of the number of routers that a packet may cross.
    const fn hops(self) -> u32 {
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
fn load(bytes: &mut Vec<u8>, header: u32, offset: u32, length: u32, register: u32) {
    expression(bytes, "payload", |data| {
        number(data, 1, register);
        number(data, 2, header);
        number(data, 3, offset);
        number(data, 4, length);
    });
}

/// Writes a hardware address from the register into the link header.
fn write_mac(bytes: &mut Vec<u8>, offset: u32) {
    write(bytes, LINK, (offset, 6), None);
}

/// Writes the start of the register into a header: `length` bytes at `offset`. `sum` is the offset
/// of the header's checksum.
fn write(bytes: &mut Vec<u8>, header: u32, (offset, length): (u32, u32), sum: Option<u32>) {
    expression(bytes, "payload", |data| {
        number(data, 5, REGISTER);
        number(data, 2, header);
        number(data, 3, offset);
        number(data, 4, length);
        number(data, 6, u32::from(sum.is_some()));
        number(data, 7, sum.unwrap_or(0));
        number(data, 8, 0);
    });
}

/// Loads a value into the register.
fn value(bytes: &mut Vec<u8>, value: &[u8]) {
    expression(bytes, "immediate", |data| {
        number(data, 1, REGISTER);
        nested(data, 2, |inner| attribute(inner, 1, value));
    });
}

/// Ends a rule with a verdict (NF_DROP, NF_ACCEPT).
fn verdict(bytes: &mut Vec<u8>, code: u32) {
    expression(bytes, "immediate", |data| {
        number(data, 1, 0);
        nested(data, 2, |value| nested(value, 2, |verdict| number(verdict, 1, code)));
    });
}

fn load_connection(bytes: &mut Vec<u8>, version: Version) {
    let (from, to, length) = version.addresses();
    let [client, client_port, own, own_port] = connection_registers(version);
    load(bytes, NETWORK, from, length, client);
    load(bytes, TRANSPORT, 0, 2, client_port);
    load(bytes, NETWORK, to, length, own);
    load(bytes, TRANSPORT, 2, 2, own_port);
}

impl Expression<'_> {
    fn encode(self, bytes: &mut Vec<u8>) {
        let meta = |bytes: &mut Vec<u8>, key: u32| {
            expression(bytes, "meta", |data| {
                number(data, 1, REGISTER);
                number(data, 2, key);
            });
        };
        let equals = |bytes: &mut Vec<u8>, value: &[u8]| {
            expression(bytes, "cmp", |data| {
                number(data, 1, REGISTER);
                number(data, 2, 0);
                nested(data, 3, |inner| attribute(inner, 1, value));
            });
        };
        let payload = |bytes: &mut Vec<u8>, offset: u32, length: u32| {
            load(bytes, NETWORK, offset, length, REGISTER);
        };
        let lookup = |bytes: &mut Vec<u8>, set: &str, inverted: bool| {
            expression(bytes, "lookup", |data| {
                text(data, 1, set);
                number(data, 2, REGISTER);
                if inverted {
                    number(data, 5, 1);
                }
            });
        };
        const META_PROTOCOL: u32 = 1;
        const META_LINK_TYPE: u32 = 8;
        const META_FAMILY: u32 = 15;
        const META_TRANSPORT: u32 = 16;
        let is_ethernet = |bytes: &mut Vec<u8>| {
            meta(bytes, META_LINK_TYPE);
            equals(bytes, &libc::ARPHRD_ETHER.to_ne_bytes());
        };
        match self {
            Self::IsFamily(family) => {
                meta(bytes, META_FAMILY);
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
            Self::ToThisHost => {
                expression(bytes, "fib", |data| {
                    number(data, 1, REGISTER);
                    // The type (NFT_FIB_RESULT_ADDRTYPE) of the destination address.
                    number(data, 2, 3);
                    number(data, 3, 2);
                });
                equals(bytes, &2_u32.to_ne_bytes());
            }
            Self::FamilyNotIn(set) => {
                meta(bytes, META_FAMILY);
                lookup(bytes, set, true);
            }
            Self::Drop => verdict(bytes, 0),
            Self::Accept => verdict(bytes, 1),
            Self::Carries(version) => {
                meta(bytes, META_PROTOCOL);
                equals(bytes, &version.ether_type());
            }
            Self::IsTransport(protocol) => {
                meta(bytes, META_TRANSPORT);
                equals(bytes, &[protocol]);
            }
            Self::IsType(kind) => {
                load(bytes, TRANSPORT, 0, 1, REGISTER);
                equals(bytes, &[kind]);
            }
            Self::IsFrom(version, address) => {
                let (from, _, length) = version.addresses();
                payload(bytes, from, length);
                equals(bytes, address);
            }
            Self::HasHops(version, hops) => {
                payload(bytes, version.hops(), 1);
                equals(bytes, &[hops]);
            }
            Self::SetHops(version, hops) => {
                const SUM: u32 = 10;
                value(bytes, &[hops]);
                let sum = matches!(version, Version::V4).then_some(SUM);
                write(bytes, NETWORK, (version.hops(), 1), sum);
            }
            Self::HasSyn => {
                const SYN: u8 = 2;
                load(bytes, TRANSPORT, 13, 1, REGISTER);
                expression(bytes, "bitwise", |data| {
                    number(data, 1, REGISTER);
                    number(data, 2, REGISTER);
                    number(data, 3, 1);
                    nested(data, 4, |mask| attribute(mask, 1, &[SYN]));
                    nested(data, 5, |xor| attribute(xor, 1, &[0]));
                });
                equals(bytes, &[SYN]);
            }
            Self::ConnectionIn(version, set) => {
                load_connection(bytes, version);
                lookup(bytes, set, false);
            }
            Self::AddConnection(version, set) => {
                load_connection(bytes, version);
                expression(bytes, "dynset", |data| {
                    text(data, 1, set);
                    number(data, 3, 0);
                    number(data, 4, REGISTER);
                });
            }
            Self::SenderIn(version, set) => {
                let (to, length) = version.destination();
                let [first, second, ..] = connection_registers(version);
                meta(bytes, META_PROTOCOL);
                equals(bytes, &version.ether_type());
                is_ethernet(bytes);
                load(bytes, NETWORK, to, length, first);
                load(bytes, LINK, 6, 6, second);
                lookup(bytes, set, false);
            }
            Self::PassOn { version, map, own, device, copy } => {
                is_ethernet(bytes);
                load(bytes, LINK, 12, 2, REGISTER);
                equals(bytes, &version.ether_type());
                let (to, length) = version.destination();
                payload(bytes, to, length);
                expression(bytes, "lookup", |data| {
                    text(data, 1, map);
                    number(data, 2, REGISTER);
                    number(data, 3, REGISTER);
                });
                write_mac(bytes, 0);
                value(bytes, &own);
                write_mac(bytes, 6);
                value(bytes, &device.to_ne_bytes());
                let (name, attribute) = if copy { ("dup", 2) } else { ("fwd", 1) };
                expression(bytes, name, |data| number(data, attribute, REGISTER));
            }
        }
    }
}

impl Transaction {
    pub(crate) fn new() -> Self {
        let mut transaction = Self { bytes: Vec::with_capacity(1024), sequence: 0 };
        transaction.frame(BEGIN, REQUEST, 0, SUBSYSTEM, |_| {});
        transaction
    }

    fn frame(&mut self, kind: u16, flags: u16, family: u8, resource: u16, fill: impl FnOnce(&mut Vec<u8>)) {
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

    fn request(&mut self, kind: u16, flags: u16, family: Family, fill: impl FnOnce(&mut Vec<u8>)) {
        self.frame(SUBSYSTEM << 8 | kind, REQUEST | flags, family as u8, 0, fill);
    }

    /// Creates a table, or keeps the existing one.
    pub(crate) fn table(&mut self, family: Family, name: &str) {
        self.request(NEW_TABLE, CREATE, family, |data| text(data, 1, name));
    }

    /// Deletes a table with everything in it.
    pub(crate) fn delete_table(&mut self, family: Family, name: &str) {
        self.request(DELETE_TABLE, 0, family, |data| text(data, 1, name));
    }

    pub(crate) fn set(&mut self, family: Family, table: &str, name: &str, keys: Keys) {
        self.new_set(family, table, name, keys, 0, |_| {});
    }

    /// Creates a set to which rules add elements: at most `size`, each for `timeout`.
    pub(crate) fn filled_set(
        &mut self,
        (family, table, name): (Family, &str, &str),
        keys: Keys,
        size: u32,
        timeout: Duration,
    ) {
        self.new_set(family, table, name, keys, 0, |data| {
            nested(data, 9, |description| number(description, 1, size));
            attribute(data, 11, &millis(timeout));
        });
    }

    /// Creates a map from these keys to hardware addresses.
    pub(crate) fn map_to_mac(&mut self, family: Family, table: &str, name: &str, keys: Keys) {
        const MAP: u32 = 0x8;
        self.new_set(family, table, name, keys, MAP, |data| {
            number(data, 6, MAC);
            number(data, 7, 6);
        });
    }

    fn new_set(
        &mut self,
        family: Family,
        table: &str,
        name: &str,
        keys: Keys,
        flags: u32,
        more: impl FnOnce(&mut Vec<u8>),
    ) {
        let (kind, length) = keys.kind();
        let id = self.sequence;
        self.request(NEW_SET, CREATE, family, |data| {
            text(data, 1, table);
            text(data, 2, name);
            number(data, 3, keys.flags() | flags);
            number(data, 4, kind);
            number(data, 5, length);
            more(data);
            number(data, 10, id);
        });
    }

    /// Deletes a set. The whole transaction fails if it is missing.
    pub(crate) fn delete_set(&mut self, family: Family, table: &str, name: &str) {
        self.request(DELETE_SET, 0, family, |data| {
            text(data, 1, table);
            text(data, 2, name);
        });
    }

    pub(crate) fn chain(&mut self, family: Family, table: &str, name: &str, hook: ChainHook) {
        self.request(NEW_CHAIN, CREATE, family, |data| {
            text(data, 1, table);
            text(data, 3, name);
            nested(data, 4, |place| {
                number(place, 1, hook.number);
                number(place, 2, hook.priority as u32);
            });
            text(data, 7, "filter");
        });
    }

    /// Attaches a chain to a device: it sees each frame that arrives there first.
    pub(crate) fn chain_on(&mut self, table: &str, name: &str, device: &str) {
        self.request(NEW_CHAIN, CREATE, Family::Netdev, |data| {
            text(data, 1, table);
            text(data, 3, name);
            nested(data, 4, |place| {
                number(place, 1, 0);
                number(place, 2, 0);
                text(place, 3, device);
            });
            text(data, 7, "filter");
        });
    }

    /// Deletes all rules of a chain.
    pub(crate) fn clear_chain(&mut self, family: Family, table: &str, chain: &str) {
        self.request(DELETE_RULE, 0, family, |data| {
            text(data, 1, table);
            text(data, 2, chain);
        });
    }

    pub(crate) fn rule(&mut self, family: Family, table: &str, chain: &str, steps: &[Expression<'_>]) {
        self.request(NEW_RULE, CREATE | APPEND, family, |data| {
            text(data, 1, table);
            text(data, 2, chain);
            nested(data, 4, |list| steps.iter().for_each(|step| step.encode(list)));
        });
    }

    /// Returns the whole datagram. The kernel acknowledges the last request, and reports errors
    /// before that.
    pub(crate) fn finish(mut self) -> Vec<u8> {
        const FLAGS: usize = 6;
        let start = last_frame(&self.bytes);
        self.bytes[start + FLAGS] |= ACKNOWLEDGE as u8;
        self.frame(END, REQUEST, 0, SUBSYSTEM, |_| {});
        self.bytes
    }

    /// Adds elements to a set. Each stays for `timeout`, or forever.
    pub(crate) fn add<'k>(
        &mut self,
        (family, table, set): (Family, &str, &str),
        keys: impl Iterator<Item = &'k [u8]>,
        timeout: Option<Duration>,
    ) {
        self.elements(NEW_ELEMENT, CREATE, (family, table, set), keys, timeout);
    }

    /// Adds an entry to a map to hardware addresses, for `timeout`.
    pub(crate) fn map(
        &mut self,
        (family, table, map): (Family, &str, &str),
        key: &[u8],
        mac: [u8; 6],
        timeout: Duration,
    ) {
        self.request(NEW_ELEMENT, CREATE, family, |data| {
            text(data, 1, table);
            text(data, 2, map);
            nested(data, 3, |list| {
                nested(list, 1, |element| {
                    nested(element, 1, |value| attribute(value, 1, key));
                    nested(element, 2, |value| attribute(value, 1, &mac));
                    attribute(element, 4, &millis(timeout));
                });
            });
        });
    }

    /// Removes elements from a set. The whole transaction fails if one is missing.
    pub(crate) fn remove<'k>(
        &mut self,
        (family, table, set): (Family, &str, &str),
        keys: impl Iterator<Item = &'k [u8]>,
    ) {
        self.elements(DELETE_ELEMENT, 0, (family, table, set), keys, None);
    }

    fn elements<'k>(
        &mut self,
        kind: u16,
        flags: u16,
        (family, table, set): (Family, &str, &str),
        keys: impl Iterator<Item = &'k [u8]>,
        timeout: Option<Duration>,
    ) {
        // An attribute holds at most 64 KiB.
        const MOST: usize = 1024;
        let keys: Vec<_> = keys.collect();
        for keys in keys.chunks(MOST) {
            self.request(kind, flags, family, |data| {
                text(data, 1, table);
                text(data, 2, set);
                nested(data, 3, |list| {
                    for key in keys {
                        nested(list, 1, |element| {
                            nested(element, 1, |value| attribute(value, 1, key));
                            if let Some(timeout) = timeout {
                                attribute(element, 4, &millis(timeout));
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
        Ok(Self { socket, buffer: Vec::with_capacity(DATAGRAM), port: address.port_number() })
    }

    pub(crate) const fn port(&self) -> u32 {
        self.port
    }

    /// Applies a transaction completely, or not at all.
    ///
    /// # Errors
    /// The kernel's reason for refusing the first request that failed: ENOENT if something does not
    /// exist, EOPNOTSUPP if the kernel lacks a part of nftables.
    pub(crate) fn commit(&mut self, transaction: Transaction) -> io::Result<()> {
        let last = transaction.sequence - 1;
        if last == 0 {
            return Ok(());
        }
        self.socket.send(&transaction.finish(), 0)?;
        self.result(last)
    }

    /// Returns whether a table exists.
    ///
    /// # Errors
    /// As [`Nftables::commit`].
    pub(crate) fn has_table(&mut self, family: Family, name: &str) -> io::Result<bool> {
        let mut question = Transaction { bytes: Vec::new(), sequence: 1 };
        question.request(GET_TABLE, ACKNOWLEDGE, family, |data| text(data, 1, name));
        self.socket.send(&question.bytes, 0)?;
        match self.result(1) {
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
                attribute(data, 1, table);
                attribute(data, 2, name);
            }
        };
        self.list(SUBSYSTEM << 8 | kind, family, fill, each)
    }

    /// Lists what any part of netfilter knows: `kind` includes the number of the part.
    ///
    /// # Errors
    /// As [`Nftables::commit`].
    pub(crate) fn list(
        &mut self,
        kind: u16,
        family: u8,
        fill: impl FnOnce(&mut Vec<u8>),
        mut each: impl FnMut(u8, &[u8]),
    ) -> io::Result<()> {
        const DUMP: u16 = 0x300;
        const DONE: u16 = 3;
        let mut question = Transaction { bytes: Vec::new(), sequence: 1 };
        question.frame(kind, REQUEST | DUMP, family, 0, fill);
        self.socket.send(&question.bytes, 0)?;
        loop {
            self.receive()?;
            if let Some((_, code)) = results(&self.buffer).find(|(_, code)| *code != 0) {
                return Err(io::Error::from_raw_os_error(-code));
            }
            for (kind, _, _, message) in frames(&self.buffer) {
                match message.split_first_chunk::<4>() {
                    _ if kind == DONE => return Ok(()),
                    Some(([family, ..], attributes)) => each(*family, attributes),
                    None => {}
                }
            }
        }
    }

    /// Waits for the acknowledgement of the request with this number.
    fn result(&mut self, last: u32) -> io::Result<()> {
        let mut refused = None;
        loop {
            self.receive()?;
            for (sequence, code) in results(&self.buffer) {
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
fn last_frame(bytes: &[u8]) -> usize {
    let (mut at, mut last) = (0, 0);
    while let Some(length) = bytes.get(at..).and_then(|rest| rest.first_chunk()) {
        last = at;
        at += (u32::from_ne_bytes(*length) as usize).max(HEADERS).next_multiple_of(4);
    }
    last
}

/// Returns the messages of a datagram: kind, sequence number, sender's address and the bytes after
/// the netlink header.
pub(crate) fn frames(datagram: &[u8]) -> impl Iterator<Item = (u16, u32, u32, &[u8])> {
    const HEADER: usize = 16;
    let mut rest = datagram;
    std::iter::from_fn(move || {
        let (head, _) = rest.split_first_chunk::<HEADER>()?;
        let word = |at: usize| u32::from_ne_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        let length = word(0) as usize;
        let message = rest.get(HEADER..length)?;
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
        Some((u16::from_ne_bytes([head[2], head[3]]) & !NESTED, value))
    })
}

/// Returns the acknowledgements and errors of a datagram: the number of the request, and a negative
/// errno or zero.
fn results(datagram: &[u8]) -> impl Iterator<Item = (u32, i32)> {
    const ERROR: u16 = 2;
    frames(datagram)
        .filter(|(kind, ..)| *kind == ERROR)
        .filter_map(|(_, sequence, _, rest)| Some((sequence, i32::from_ne_bytes(*rest.first_chunk()?))))
}

/// Returns whether a notice of nftables reports a deletion in the table of this name, or of the
/// table itself.
pub(crate) fn deletes_from(kind: u16, message: &[u8], table: &str) -> bool {
    const DELETIONS: [u16; 5] = [DELETE_TABLE, DELETE_CHAIN, DELETE_RULE, DELETE_SET, DELETE_ELEMENT];
    if kind >> 8 != SUBSYSTEM || !DELETIONS.contains(&(kind & 0xff)) {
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
        text(&mut bytes, 1, "flip");
        assert_eq!(bytes, [9, 0, 1, 0, b'f', b'l', b'i', b'p', 0, 0, 0, 0]);
    }

    #[test]
    fn a_transaction_is_a_row_of_messages() {
        let mut transaction = Transaction::new();
        transaction.table(Family::Arp, "flip");
        transaction.delete_table(Family::Arp, "flip");
        let last = last_frame(&transaction.bytes);
        let kinds: Vec<_> = frames(&transaction.bytes).map(|(kind, sequence, ..)| (kind, sequence)).collect();
        assert_eq!(kinds, [(BEGIN, 0), (0xa00, 1), (0xa02, 2)]);
        assert_eq!(frames(&transaction.bytes[last..]).next().map(|frame| frame.0), Some(0xa02));
    }

    #[test]
    fn a_notice_names_its_table() {
        let mut transaction = Transaction::new();
        transaction.delete_table(Family::Inet, "flip");
        transaction.table(Family::Inet, "flip");
        let told: Vec<_> = frames(&transaction.bytes)
            .map(|(kind, _, _, rest)| (deletes_from(kind, rest, "flip"), deletes_from(kind, rest, "fli")))
            .collect();
        assert_eq!(told, [(false, false), (true, false), (false, false)]);
        assert!(frames(&[1, 2, 3]).next().is_none() && frames(&[255; 40]).next().is_none());
    }
}
