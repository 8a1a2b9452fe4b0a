//! The nftables ruleset of the fence. The parent module decides when to build the tables and when
//! to renew the token.
//!
//! There are two tables of the same name, one for IP and one for ARP. Their rules drop each packet
//! to or from an address in the sets `held4` and `held6`, unless the set `live` has the *token*:
//! elements whose timeout ends with the lease. An empty set with a unique name (`generation_set`)
//! identifies the tables of this run of the daemon.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use flip_core::Time;
use rustix::io::Errno;

use super::{FAMILIES, Fence, TOKEN_EXPIRY_MARGIN};
use crate::linux::clock;
use crate::linux::nftables::{
    ChainHook, HeaderField, IpVersion, NftExpression, NftFamily, NftId, NftTransaction, NftType,
};

/// The sets of both tables.
const HELD4_SET: &str = "held4";
const HELD6_SET: &str = "held6";
const TOKEN_SET: &str = "live";
const NFPROTO_IPV4: u8 = 2;
const NFPROTO_IPV6: u8 = 10;
/// How many addresses one transaction adds. The kernel refuses a datagram that is longer than the
/// socket's buffer, which holds some 6,000.
const MAX_ADDRESSES_PER_TRANSACTION: usize = 2000;
/// The elements that make up the token in each table.
///
/// A rule cannot ask whether a set is empty. So it looks up a field of the packet, and the token
/// contains all values of that field: both IP families in the IP table, and the operations request
/// and reply in the ARP table. The lookup then fails exactly when the token has expired.
const TOKEN_KEYS: [(NftFamily, &[&[u8]]); 2] =
    [(NftFamily::Inet, &[&[NFPROTO_IPV4], &[NFPROTO_IPV6]]), (NftFamily::Arp, &[&[0, 1], &[0, 2]])];

impl Fence {
    /// Builds the table. What the previous run left behind is removed in the same transaction.
    pub(super) fn create_table(&mut self, expiry: Time) -> io::Result<()> {
        let mut result = self.commit(|fence, transaction| fence.define_table(transaction, expiry));

        // A kernel without the `fib` expression gets rules that do not use it.
        let errno = result.as_ref().err().and_then(Errno::from_io_error);
        if self.has_fib_expression && matches!(errno, Some(Errno::NOENT | Errno::OPNOTSUPP)) {
            self.has_fib_expression = false;
            result = self.commit(|fence, transaction| fence.define_table(transaction, expiry));
        }

        result?;
        let held: BTreeSet<IpAddr> = self.addresses().map(|(net, _)| net.addr()).collect();
        self.add_addresses(&held.into_iter().collect::<Vec<_>>())
    }

    fn define_table(&self, transaction: &mut NftTransaction, expiry: Time) {
        self.delete_table(transaction);
        self.define_sets(transaction);
        self.define_chains(transaction);
        self.define_ip_rules(transaction);
        self.define_arp_rules(transaction);

        for (family, keys) in TOKEN_KEYS {
            self.add_token(transaction, family, keys, expiry);
        }
    }

    pub(super) fn delete_table(&self, transaction: &mut NftTransaction) {
        for family in FAMILIES {
            // Created first, so that deleting it cannot fail.
            transaction.add_table(family, &self.table);
            transaction.delete_table(family, &self.table);
        }
    }

    /// Creates both tables with their sets.
    fn define_sets(&self, transaction: &mut NftTransaction) {
        let token_types = [NftType::FAMILY, NftType::ARP_OPERATION];
        for (family, token_type) in FAMILIES.into_iter().zip(token_types) {
            transaction.add_table(family, &self.table);
            transaction.add_set(self.object_id(family, HELD4_SET), NftType::IPV4);
            transaction.add_expiring_set(self.object_id(family, TOKEN_SET), &[token_type]);
            transaction.add_set(self.object_id(family, &self.generation_set), NftType::IPV4);
        }
        transaction.add_set(self.object_id(NftFamily::Inet, HELD6_SET), NftType::IPV6);
    }

    fn define_chains(&self, transaction: &mut NftTransaction) {
        // Before DNAT and after SNAT.
        const FIRST_PRIORITY: i32 = -300;
        const LAST_PRIORITY: i32 = 300;
        const NF_INET_PRE_ROUTING: u32 = 0;
        const NF_INET_POST_ROUTING: u32 = 4;
        const NF_ARP_IN: u32 = 0;
        const NF_ARP_OUT: u32 = 1;

        let chains = [
            (NftFamily::Inet, "in", ChainHook { number: NF_INET_PRE_ROUTING, priority: FIRST_PRIORITY }),
            (NftFamily::Inet, "out", ChainHook { number: NF_INET_POST_ROUTING, priority: LAST_PRIORITY }),
            (NftFamily::Arp, "in", ChainHook { number: NF_ARP_IN, priority: FIRST_PRIORITY }),
            (NftFamily::Arp, "out", ChainHook { number: NF_ARP_OUT, priority: LAST_PRIORITY }),
        ];
        for (family, name, hook) in chains {
            transaction.add_chain(self.object_id(family, name), hook, None);
        }
    }

    /// Adds the rules that drop packets to and from a held address while there is no token.
    fn define_ip_rules(&self, transaction: &mut NftTransaction) {
        use NftExpression::{Drop, FamilyNotIn, HasLocalDestination, IsFamily, NetworkFieldIn};

        let to4 = [IsFamily(NFPROTO_IPV4), NetworkFieldIn(IpVersion::V4.destination(), HELD4_SET)];
        let to6 = [IsFamily(NFPROTO_IPV6), NetworkFieldIn(IpVersion::V6.destination(), HELD6_SET)];
        let from4 = [IsFamily(NFPROTO_IPV4), NetworkFieldIn(IpVersion::V4.source(), HELD4_SET)];
        let from6 = [IsFamily(NFPROTO_IPV6), NetworkFieldIn(IpVersion::V6.source(), HELD6_SET)];
        let drop_if_expired = [FamilyNotIn(TOKEN_SET), Drop];

        // Incoming packets are dropped only while the address is local. If this host is a router,
        // it may have to forward packets to the next holder of the address.
        let is_local: &[NftExpression<'_>] =
            if self.has_fib_expression { &[HasLocalDestination] } else { &[] };
        for to_held in [to4, to6] {
            let rule = [&to_held[..], is_local, &drop_if_expired].concat();
            transaction.add_rule(self.object_id(NftFamily::Inet, "in"), &rule);
        }
        for from_held in [from4, from6] {
            let rule = [from_held, drop_if_expired].concat();
            transaction.add_rule(self.object_id(NftFamily::Inet, "out"), &rule);
        }
    }

    /// Adds the rules that drop ARP packets for and from a held address while there is no token.
    fn define_arp_rules(&self, transaction: &mut NftTransaction) {
        use NftExpression::{Drop, NetworkFieldIn, NetworkFieldNotIn};
        // The fields of ARP for IPv4 over Ethernet (RFC 826).
        const OPERATION: HeaderField = HeaderField { offset: 6, length: 2 };
        const SENDER_IP: HeaderField = HeaderField { offset: 14, length: 4 };
        const TARGET_IP: HeaderField = HeaderField { offset: 24, length: 4 };

        for (chain, ip_field) in [("in", TARGET_IP), ("out", SENDER_IP)] {
            let rule = [NetworkFieldIn(ip_field, HELD4_SET), NetworkFieldNotIn(OPERATION, TOKEN_SET), Drop];
            transaction.add_rule(self.object_id(NftFamily::Arp, chain), &rule);
        }
    }

    /// Replaces the token by one that lasts until `expiry`, and adds new addresses. `has_token` is
    /// true if the previous token has not expired. Only then is it deleted first, because deleting
    /// an expired token fails the whole transaction.
    pub(super) fn renew_token(&mut self, added: &[IpAddr], expiry: Time, has_token: bool) -> io::Result<()> {
        self.add_addresses(added)?;
        self.commit(|fence, transaction| {
            for (family, keys) in TOKEN_KEYS {
                if has_token {
                    transaction.delete_elements(fence.object_id(family, TOKEN_SET), keys);
                }
                fence.add_token(transaction, family, keys, expiry);
            }
        })
    }

    fn add_addresses(&mut self, addresses: &[IpAddr]) -> io::Result<()> {
        for addresses in addresses.chunks(MAX_ADDRESSES_PER_TRANSACTION) {
            let mut v4 = Vec::new();
            let mut v6 = Vec::new();
            for address in addresses {
                match address {
                    IpAddr::V4(ip) => v4.push(ip.octets()),
                    IpAddr::V6(ip) => v6.push(ip.octets()),
                }
            }

            self.commit(|fence, transaction| {
                for family in FAMILIES {
                    transaction.add_elements(fence.object_id(family, HELD4_SET), &v4, None);
                }
                transaction.add_elements(fence.object_id(NftFamily::Inet, HELD6_SET), &v6, None);
            })?;
        }
        Ok(())
    }

    /// Adds a token that expires with the lease, or none if the lease has expired.
    fn add_token(&self, transaction: &mut NftTransaction, family: NftFamily, keys: &[&[u8]], expiry: Time) {
        let left = expiry.since(clock::now()).saturating_sub(TOKEN_EXPIRY_MARGIN);
        if left >= Duration::from_millis(1) {
            transaction.add_elements(self.object_id(family, TOKEN_SET), keys, Some(left));
        }
    }

    /// Returns the transactions that delete the table of this run, and no other one.
    pub(super) fn own_table_deletions(&self) -> Vec<Vec<u8>> {
        let mut transactions = Vec::new();
        for family in FAMILIES {
            let mut transaction = NftTransaction::new();
            // The table of another run lacks this set, so the transaction fails there.
            transaction.delete_set(family, &self.table, &self.generation_set);
            transaction.delete_table(family, &self.table);
            transactions.push(transaction.finish());
        }
        transactions
    }

    fn object_id<'a>(&'a self, family: NftFamily, name: &'a str) -> NftId<'a> {
        NftId { family, table: &self.table, name }
    }
}
