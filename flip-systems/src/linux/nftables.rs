//! nftables over netlink, as far as flip needs it: for the fence, and for forwarding draining
//! connections.
//!
//! An [`NftTransaction`] collects changes to tables, sets, chains and rules, and [`Nftables`] sends
//! it. A rule is a list of [`NftExpression`]s. The `put_*` functions encode netlink attributes.
//!
//! A transaction is one datagram, and is applied completely or not at all (nfnetlink_rcv_batch in
//! net/netfilter/nfnetlink.c).

mod expression;

use std::io;
use std::ops::ControlFlow;
use std::time::Duration;

use libc::{NFNL_SUBSYS_NFTABLES, c_int};
use netlink_packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REQUEST};
use netlink_sys::protocols::NETLINK_NETFILTER;

pub(crate) use self::expression::{HeaderField, IpVersion, NftExpression};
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
    /// The number by which the program `nft` knows the type (its datatype.h). The kernel only
    /// stores it.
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
        // Message 0 is the marker that begins the batch, so `last` is 0 for an empty transaction.
        let last = transaction.count as usize - 1;
        if last == 0 {
            return Ok(());
        }

        let mut first_error = None;
        self.0.exchange(&mut transaction.finish(), |index, reply| {
            let Some(status) = reply.status() else { return ControlFlow::Continue(()) };
            if first_error.is_none() {
                first_error = status.err();
            }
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
            Ok(_) => Ok(true),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            Err(error) => Err(error),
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
    pub(crate) fn is_deletion_by_other_socket(&self, notifications: &[u8], table: &str) -> bool {
        raw_messages(notifications).any(|message| {
            message.port != self.0.port() && is_deletion_in_table(message.kind, message.payload(), table)
        })
    }
}

/// Subscribes to the changes of nftables. Changes made through the socket `ignored` are filtered
/// out, so that the caller's own changes do not wake it.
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

/// Requests that the kernel applies together.
pub(crate) struct NftTransaction {
    bytes: Vec<u8>,
    /// The number of messages so far, including the marker that begins the batch.
    count: u32,
    /// The offset of the last request, on which `finish` sets the flag that asks for an
    /// acknowledgement.
    last_start: usize,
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
        self.put_new_set(set, &[key], 0, |_| {});
    }

    /// Creates a set whose elements each expire after their timeout. `key` lists the fields of a
    /// key.
    pub(crate) fn add_expiring_set(&mut self, set: NftId<'_>, key: &[NftType]) {
        self.put_new_set(set, key, libc::NFT_SET_TIMEOUT, |_| {});
    }

    /// Creates a set to which rules add elements: at most `size`, each for `ttl`.
    pub(crate) fn add_dynamic_set(&mut self, set: NftId<'_>, key: &[NftType], size: u32, ttl: Duration) {
        self.put_new_set(set, key, libc::NFT_SET_TIMEOUT | libc::NFT_SET_EVAL, |data| {
            put_nested(data, NFTA_SET_DESC, |description| put_u32(description, NFTA_SET_DESC_SIZE, size));
            put_attribute(data, NFTA_SET_TIMEOUT, &millis(ttl));
        });
    }

    /// Creates a map to MAC addresses, whose entries each expire after their timeout.
    pub(crate) fn add_mac_map(&mut self, map: NftId<'_>, key: NftType) {
        self.put_new_set(map, &[key], libc::NFT_SET_TIMEOUT | libc::NFT_SET_MAP, |data| {
            put_u32(data, NFTA_SET_DATA_TYPE, NftType::MAC.number);
            put_u32(data, NFTA_SET_DATA_LEN, NftType::MAC.length);
        });
    }

    fn put_new_set(
        &mut self,
        set: NftId<'_>,
        key: &[NftType],
        flags: c_int,
        put_more_attributes: impl FnOnce(&mut Vec<u8>),
    ) {
        // The number by which the program `nft` knows a key of several fields: six bits for each
        // field.
        let key_type = key.iter().fold(0_u32, |key_type, field| key_type << 6 | field.number);
        let length: u32 = match key {
            [field] => field.length,
            // Each field is padded to a multiple of four bytes.
            fields => fields.iter().map(|field| field.length.next_multiple_of(4)).sum(),
        };

        // The kernel requires an id for a new set. The number of messages so far is unique within
        // the transaction.
        let id = self.count;
        self.request(libc::NFT_MSG_NEWSET, NLM_F_CREATE, set.family, |data| {
            put_str(data, NFTA_SET_TABLE, set.table);
            put_str(data, NFTA_SET_NAME, set.name);
            put_int(data, NFTA_SET_FLAGS, flags);
            put_u32(data, NFTA_SET_KEY_TYPE, key_type);
            put_u32(data, NFTA_SET_KEY_LEN, length);
            put_more_attributes(data);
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

        let flags = &mut self.bytes[self.last_start + NLMSG_FLAGS_OFFSET..];
        for (byte, ack) in flags.iter_mut().zip(NLM_F_ACK.to_ne_bytes()) {
            *byte |= ack;
        }

        put_batch_marker(&mut self.bytes, libc::NFNL_MSG_BATCH_END);
        self.bytes
    }

    /// Adds elements to a set. Each stays for `ttl`, or forever.
    pub(crate) fn add_elements(&mut self, set: NftId<'_>, keys: &[impl AsRef<[u8]>], ttl: Option<Duration>) {
        self.put_elements(libc::NFT_MSG_NEWSETELEM, set, keys, |element| {
            if let Some(ttl) = ttl {
                put_attribute(element, NFTA_SET_ELEM_TIMEOUT, &millis(ttl));
            }
        });
    }

    /// Adds an entry to a map of MAC addresses, for `ttl`.
    pub(crate) fn add_map_element(&mut self, map: NftId<'_>, key: &[u8], mac: [u8; 6], ttl: Duration) {
        self.put_elements(libc::NFT_MSG_NEWSETELEM, map, &[key], |element| {
            put_data(element, NFTA_SET_ELEM_DATA, &mac);
            put_attribute(element, NFTA_SET_ELEM_TIMEOUT, &millis(ttl));
        });
    }

    /// Removes elements from a set. The whole transaction fails if one is missing.
    pub(crate) fn delete_elements(&mut self, set: NftId<'_>, keys: &[impl AsRef<[u8]>]) {
        self.put_elements(libc::NFT_MSG_DELSETELEM, set, keys, |_| {});
    }

    /// Adds or deletes elements. `put_more_attributes` appends the attributes that follow each key.
    fn put_elements(
        &mut self,
        kind: c_int,
        set: NftId<'_>,
        keys: &[impl AsRef<[u8]>],
        put_more_attributes: impl Fn(&mut Vec<u8>),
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
                            put_more_attributes(element);
                        });
                    }
                });
            });
        }
    }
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

fn millis(timeout: Duration) -> [u8; 8] {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).to_be_bytes()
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
