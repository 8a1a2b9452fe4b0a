//! The nftables table on the new holder of an address during connection draining. It forwards the
//! packets of TCP connections that were opened before the move to the former holder, which still
//! serves them.
//!
//! The drain driver calls `start_tracking` and then `start_forwarding` for an address, and
//! `stop_forwarding` when the former holder has finished. In the diagram, a *path probe* is a test
//! segment that another server sends before it forwards to this server. The table has these sets:
//!
//! ```text
//!  moved    the addresses that are forwarded
//!  former   the MAC address of the former holder, by address
//!  senders  the servers whose frames were forwarded already
//!  young    the local connections: opened here, or open here before the move
//!
//!  frame for an address in moved ─┬─ a path probe ────────────► delivered locally
//!                                 ├─ a SYN ───────────────────► added to young, delivered locally
//!                                 ├─ its connection is young ─► delivered locally
//!                                 ├─ forwarded twice already ─► delivered locally
//!                                 └─ any other TCP segment ───► forwarded to the former holder
//! ```
//!
//! So no list of connections has to cross the wire, and none is missed while the address moves. The
//! rules see a frame before connection tracking and the firewall, and need neither. They are fixed;
//! a move only changes elements of the sets. All elements have timeouts, so forwarding stops by
//! itself if this daemon is killed.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use flip_core::config::bounds;

use super::path_probe::{PROBE_SOURCE_V4, PROBE_SOURCE_V6};
use crate::linux::interfaces::octets;
use crate::linux::mac::Mac;
use crate::linux::netlink_socket::ignore_errors;
use crate::linux::nftables::{
    ChainHook, IpVersion, NftExpression, NftFamily, NftId, NftTransaction, NftType, Nftables,
};
use crate::linux::sockdiag::TcpConnection;

/// The capacity of the set `young`. Further connections go to the former holder, which then takes
/// longer to drain. The kernel needs about 140 bytes for each element.
const MAX_LOCAL_CONNECTIONS: u32 = 262_144;

/// How many elements one transaction adds.
const ELEMENTS_PER_TRANSACTION: usize = 2000;

/// The TTL or hop limit that marks a frame as forwarded once, or twice. After two moves in a row (A
/// to B to C), C forwards a frame to B, and B may forward it to A. A never forwards it again, so
/// frames cannot loop.
const HOP_LIMIT_FORWARDED_ONCE: u8 = 254;
const HOP_LIMIT_FORWARDED_TWICE: u8 = 253;

const FAMILY: NftFamily = NftFamily::Netdev;

/// The sets for one version of IP.
struct SetNames {
    version: IpVersion,
    /// The keys of `former` again, because the syntax of `nft` cannot test for a key in a map.
    moved: &'static str,
    /// The map from an address to the MAC address of its former holder.
    former: &'static str,
    /// The servers whose frames were forwarded already.
    senders: &'static str,
    /// The connections that this server serves itself.
    young: &'static str,
}

const SETS: [SetNames; 2] = [
    SetNames {
        version: IpVersion::V4,
        moved: "moved4",
        former: "former4",
        senders: "senders4",
        young: "young4",
    },
    SetNames {
        version: IpVersion::V6,
        moved: "moved6",
        former: "former6",
        senders: "senders6",
        young: "young6",
    },
];

/// The path from this server to the former holder of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ForwardingPath {
    pub(super) address: IpAddr,
    pub(super) device: EthernetDevice,
    /// The MAC address of the former holder.
    pub(super) to: Mac,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EthernetDevice {
    pub(super) index: u32,
    pub(super) name: String,
    pub(super) mac: Mac,
}

/// The table of one daemon.
#[derive(Default)]
pub(super) struct Forwarder {
    table: String,
    nftables: Option<Nftables>,
}

impl Forwarder {
    /// `nth` differs between the daemons of one host.
    pub(super) fn new(nth: u8) -> Self {
        let table = if nth == 0 { "flip-older".to_owned() } else { format!("flip-older-{nth}") };
        Self { table, nftables: None }
    }

    fn commit(&mut self, fill: impl FnOnce(&str, &mut NftTransaction)) -> io::Result<()> {
        if self.nftables.is_none() {
            self.nftables = Some(Nftables::open()?);
        }

        let mut transaction = NftTransaction::new();
        fill(&self.table, &mut transaction);
        self.nftables.as_mut().map_or(Ok(()), |nftables| nftables.commit(transaction))
    }

    /// Starts to track the connections to an address that are opened here, for at most `ttl`.
    /// Nothing is forwarded yet.
    ///
    /// # Errors
    /// The kernel's.
    pub(super) fn start_tracking(&mut self, path: &ForwardingPath, ttl: Duration) -> io::Result<()> {
        self.commit(|table, transaction| define_table(transaction, table, &path.device))?;

        // The entries of an earlier move may still be there.
        self.stop_forwarding(path.address)?;
        self.add_sender(path.address, path.to, ttl)?;

        let sets = sets_of(path.address);
        let key = octets(path.address);
        self.commit(|table, transaction| {
            transaction.add_elements(object_id(table, sets.moved), &[key], Some(ttl))
        })
    }

    /// Forwards all connections except the tracked ones and the `local` ones, which this server had
    /// before.
    ///
    /// # Errors
    /// The kernel's.
    pub(super) fn start_forwarding(
        &mut self,
        path: &ForwardingPath,
        local: &[TcpConnection],
        ttl: Duration,
    ) -> io::Result<()> {
        self.add_local_connections(local)?;
        let former = sets_of(path.address).former;
        self.commit(|table, transaction| {
            transaction.add_map_element(object_id(table, former), &octets(path.address), path.to.0, ttl);
        })
    }

    /// Switches forwarding to another server, atomically.
    ///
    /// # Errors
    /// The kernel's.
    pub(super) fn redirect(&mut self, path: &ForwardingPath, ttl: Duration) -> io::Result<()> {
        self.add_sender(path.address, path.to, ttl)?;

        let former = sets_of(path.address).former;
        let key = octets(path.address);
        self.commit(|table, transaction| {
            transaction.delete_elements(object_id(table, former), &[&key]);
            transaction.add_map_element(object_id(table, former), &key, path.to.0, ttl);
        })
    }

    /// Excludes these connections from forwarding.
    fn add_local_connections(&mut self, local: &[TcpConnection]) -> io::Result<()> {
        for chunk in local.chunks(ELEMENTS_PER_TRANSACTION) {
            self.commit(|table, transaction| {
                for sets in &SETS {
                    let own =
                        chunk.iter().filter(|connection| sets_of(connection.local.0).version == sets.version);
                    let keys: Vec<_> = own.map(connection_key).collect();
                    transaction.add_elements(object_id(table, sets.young), &keys, None);
                }
            })?;
        }
        Ok(())
    }

    /// Treats frames from this MAC address as already forwarded.
    pub(super) fn add_sender(&mut self, address: IpAddr, mac: Mac, ttl: Duration) -> io::Result<()> {
        let key = sender_key(address, mac);
        self.commit(|table, transaction| {
            transaction.add_elements(object_id(table, sets_of(address).senders), &[key], Some(ttl))
        })
    }

    /// Succeeds also if the address is not forwarded.
    pub(super) fn stop_forwarding(&mut self, address: IpAddr) -> io::Result<()> {
        let sets = sets_of(address);
        let key = octets(address);
        // `moved` goes first, which stops the forwarding at once: no rule forwards an address that
        // is only in `former`. Each set has its own transaction, because a missing element fails
        // the whole transaction.
        for set in [sets.moved, sets.former] {
            self.commit(|table, transaction| transaction.delete_elements(object_id(table, set), &[&key]))
                .or_else(ignore_errors(&[libc::ENOENT]))?;
        }
        Ok(())
    }

    pub(super) fn table_exists(&mut self) -> bool {
        // An empty transaction sends nothing, but opens the socket if there is none.
        if self.commit(|_, _| {}).is_err() {
            return false;
        }
        self.nftables
            .as_mut()
            .is_some_and(|nftables| nftables.has_table(FAMILY, &self.table).unwrap_or(false))
    }

    /// Returns whether these notifications report that another program deleted from the table.
    pub(super) fn is_damaged(&self, notifications: &[u8]) -> bool {
        self.nftables.as_ref().is_some_and(|own| own.is_deletion_by_other_socket(notifications, &self.table))
    }

    /// Deletes the table. Returns whether it is gone, which includes that there was none.
    pub(super) fn delete_table(&mut self) -> bool {
        let deleted = self.commit(|table, transaction| transaction.delete_table(FAMILY, table));
        if let Err(error) = deleted.or_else(ignore_errors(&[libc::ENOENT])) {
            tracing::debug!(%error, "cannot delete the nftables table");
            return false;
        }
        true
    }
}

const fn object_id<'a>(table: &'a str, name: &'a str) -> NftId<'a> {
    NftId { family: FAMILY, table, name }
}

const fn sets_of(address: IpAddr) -> &'static SetNames {
    &SETS[address.is_ipv6() as usize]
}

/// Returns the key of a sender in a set.
fn sender_key(address: IpAddr, Mac(mac): Mac) -> Vec<u8> {
    [&octets(address)[..], &mac, &[0; 2]].concat()
}

/// Returns the key of a connection in a set.
fn connection_key(connection: &TcpConnection) -> Vec<u8> {
    [endpoint_key(connection.remote), endpoint_key(connection.local)].concat()
}

/// Returns an address and a port as fields of a key, each padded to a multiple of four bytes.
fn endpoint_key((ip, port): (IpAddr, u16)) -> Vec<u8> {
    [&octets(ip)[..], &port.to_be_bytes(), &[0; 2]].concat()
}

/// Creates the table with the rules for a device, or keeps what is there.
fn define_table(transaction: &mut NftTransaction, table: &str, device: &EthernetDevice) {
    transaction.add_table(FAMILY, table);
    for sets in &SETS {
        define_sets(transaction, table, sets);
    }

    let name = format!("in{}", device.index);
    let chain = object_id(table, &name);
    let ingress = ChainHook { number: libc::NF_NETDEV_INGRESS as u32, priority: 0 };
    transaction.add_chain(chain, ingress, Some(&device.name));
    transaction.flush_chain(chain);

    // Frames for all other addresses leave the chain first.
    for sets in &SETS {
        let is_not_moved = NftExpression::NetworkFieldNotIn(sets.version.destination(), sets.moved);
        transaction.add_rule(
            chain,
            &[NftExpression::IsIpVersion(sets.version), is_not_moved, NftExpression::Accept],
        );
    }
    for sets in &SETS {
        define_forwarding_rules(transaction, chain, sets, device.mac);
    }
}

fn define_sets(transaction: &mut NftTransaction, table: &str, sets: &SetNames) {
    let address = match sets.version {
        IpVersion::V4 => NftType::IPV4,
        IpVersion::V6 => NftType::IPV6,
    };
    transaction.add_expiring_set(object_id(table, sets.moved), &[address]);
    transaction.add_mac_map(object_id(table, sets.former), address);
    // The destination IP address and the source MAC address.
    transaction.add_expiring_set(object_id(table, sets.senders), &[address, NftType::MAC]);

    // The source, then the destination.
    let connection = [address, NftType::PORT, address, NftType::PORT];
    // The longest `finish`: an entry may be needed for as long as its address has a former holder.
    let longest = Duration::from_millis(*bounds::FINISH.end());
    transaction.add_dynamic_set(object_id(table, sets.young), &connection, MAX_LOCAL_CONNECTIONS, longest);
}

/// Adds the rules for the moved addresses of one version of IP. `own_mac` is the device's MAC
/// address.
fn define_forwarding_rules(
    transaction: &mut NftTransaction,
    chain: NftId<'_>,
    sets: &SetNames,
    own_mac: Mac,
) {
    use NftExpression::{
        Accept, AddConnection, ConnectionIn, Forward, HasHopLimit, HasSource, HasSyn, IsIcmpType,
        IsIpVersion, IsTransport, SenderIn, SetHopLimit,
    };
    const IS_TCP: NftExpression<'_> = IsTransport(libc::IPPROTO_TCP as u8);

    let &SetNames { version, former, senders, young, .. } = sets;
    let forward = Forward { version, map: former, own_mac: own_mac.0, copy: false };
    let probe_source = match version {
        IpVersion::V4 => octets(PROBE_SOURCE_V4.into()),
        IpVersion::V6 => octets(PROBE_SOURCE_V6.into()),
    };

    // Path probes, new connections and the known local ones are delivered here.
    transaction.add_rule(chain, &[IsIpVersion(version), HasSource(version, &probe_source), Accept]);
    transaction
        .add_rule(chain, &[IS_TCP, HasSyn, IsIpVersion(version), AddConnection(version, young), Accept]);
    transaction.add_rule(chain, &[IsIpVersion(version), IS_TCP, ConnectionIn(version, young), Accept]);

    // A segment that another server has forwarded is forwarded once more at most.
    transaction.add_rule(
        chain,
        &[
            SenderIn(version, senders),
            IS_TCP,
            HasHopLimit(version, HOP_LIMIT_FORWARDED_ONCE),
            SetHopLimit(version, HOP_LIMIT_FORWARDED_TWICE),
            forward,
        ],
    );
    transaction.add_rule(chain, &[SenderIn(version, senders), Accept]);

    transaction.add_rule(
        chain,
        &[IsIpVersion(version), IS_TCP, SetHopLimit(version, HOP_LIMIT_FORWARDED_ONCE), forward],
    );

    // "Destination unreachable" and "packet too big": both holders need them for path MTU
    // discovery.
    let (icmp, icmp_type) = match version {
        IpVersion::V4 => (1, 3),
        IpVersion::V6 => (58, 2),
    };
    let forward_copy = Forward { version, map: former, own_mac: own_mac.0, copy: true };
    transaction
        .add_rule(chain, &[IsIpVersion(version), IsTransport(icmp), IsIcmpType(icmp_type), forward_copy]);
}
