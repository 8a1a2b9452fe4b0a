//! The bridge: a table of nftables by which the new holder of an address passes the packets of
//! older connections on to the former one.
//!
//! ```text
//!  young   connections that began here, or were here before
//!  former  the hardware address of the former holder, by address
//!
//!  frame for an address in former ─┬─ it begins a connection ──► into young, stays here
//!                                  ├─ its connection is young ─► stays here
//!                                  ├─ passed on twice ─────────► stays here
//!                                  ├─ proves a way to here ────► stays here
//!                                  └─ any other TCP packet ────► to the former holder
//! ```
//!
//! So no list of connections has to cross the wire, and none can begin unseen while the address
//! moves. The rules see a frame before connection tracking and the firewall, and need neither. They
//! are fixed; a move only changes elements of the sets. All elements have timeouts, so nothing is
//! passed on any more some time after this daemon was killed.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use flip_core::config::bounds;
use rustix::io::Errno;

use super::path_probe::{PROBE_SOURCE_V4, PROBE_SOURCE_V6};
use crate::linux::mac::Mac;
use crate::linux::nftables::{IpVersion, NftExpression, NftFamily, NftTransaction, Nftables, SetKeyType};
use crate::linux::sockdiag::TcpConnection;

/// How many connections can be young at a time. Later ones go to the former holder, so its service
/// takes longer to end. The kernel needs about 140 bytes for each that is there.
const MAX_LOCAL_CONNECTIONS: u32 = 262_144;

/// How many elements one transaction adds.
const ELEMENTS_PER_TRANSACTION: usize = 2000;

/// The hops that a frame has left after it was passed on once, or twice. The second server passes
/// it on to its own former holder, and the third one keeps it. So no frame can go round in circles.
const HOP_LIMIT_FORWARDED_ONCE: u8 = 254;
const HOP_LIMIT_FORWARDED_TWICE: u8 = 253;

const FAMILY: NftFamily = NftFamily::Netdev;

/// The sets for one version of IP.
struct SetNames {
    version: IpVersion,
    /// The addresses in `former`. The program `nft` does not look for a key in a map.
    moved: &'static str,
    former: &'static str,
    /// The servers that pass frames on to this one.
    senders: &'static str,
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

const fn sets_of(address: IpAddr) -> &'static SetNames {
    &SETS[address.is_ipv6() as usize]
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// Returns the key of a sender in a set.
fn sender_key(address: IpAddr, Mac(mac): Mac) -> Vec<u8> {
    [&octets(address)[..], &mac, &[0; 2]].concat()
}

/// Returns the key of a connection in a set.
fn connection_key(found: &TcpConnection) -> Vec<u8> {
    let end = |(ip, port): (IpAddr, u16)| [&octets(ip)[..], &port.to_be_bytes(), &[0; 2]].concat();
    [end(found.remote), end(found.local)].concat()
}

/// The way from this server to the former holder of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ForwardingPath {
    pub(super) address: IpAddr,
    pub(super) device: EthernetDevice,
    pub(super) to: Mac,
}

/// The device on which an address is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EthernetDevice {
    pub(super) index: u32,
    pub(super) name: String,
    pub(super) mac: Mac,
}

/// The table of one daemon.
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

    /// Notes from now on which connections to an address begin here, for at most `lasts`. Nothing
    /// is passed on yet.
    ///
    /// # Errors
    /// The kernel's.
    pub(super) fn start_tracking(&mut self, way: &ForwardingPath, lasts: Duration) -> io::Result<()> {
        self.commit(|table, change| define_table(change, table, &way.device))?;
        // An earlier way may still be there.
        self.stop_forwarding(way.address)?;
        self.add_sender(way.address, way.to, lasts)?;
        let (sets, key) = (sets_of(way.address), octets(way.address));
        self.commit(|table, change| {
            change.add_elements((FAMILY, table, sets.moved), std::iter::once(&key[..]), Some(lasts));
        })
    }

    /// Passes all connections on that did not begin here, and are not among `young`: those that
    /// this server had before.
    ///
    /// # Errors
    /// The kernel's.
    pub(super) fn start_forwarding(
        &mut self,
        way: &ForwardingPath,
        young: &[TcpConnection],
        lasts: Duration,
    ) -> io::Result<()> {
        self.add_local_connections(young)?;
        let former = sets_of(way.address).former;
        self.commit(|table, change| {
            change.add_map_element(FAMILY, table, former, &octets(way.address), way.to.0, lasts);
        })
    }

    /// Passes on to another server from now on, without a moment in which nothing is passed on.
    ///
    /// # Errors
    /// The kernel's.
    pub(super) fn redirect(&mut self, way: &ForwardingPath, lasts: Duration) -> io::Result<()> {
        self.add_sender(way.address, way.to, lasts)?;
        let (former, key) = (sets_of(way.address).former, octets(way.address));
        self.commit(|table, change| {
            change.delete_elements((FAMILY, table, former), std::iter::once(&key[..]));
            change.add_map_element(FAMILY, table, former, &key, way.to.0, lasts);
        })
    }

    /// Keeps these connections here.
    fn add_local_connections(&mut self, young: &[TcpConnection]) -> io::Result<()> {
        for some in young.chunks(ELEMENTS_PER_TRANSACTION) {
            self.commit(|table, change| {
                for sets in &SETS {
                    let own = some.iter().filter(|one| sets_of(one.local.0).version == sets.version);
                    let keys: Vec<_> = own.map(connection_key).collect();
                    change.add_elements((FAMILY, table, sets.young), keys.iter().map(Vec::as_slice), None);
                }
            })?;
        }
        Ok(())
    }

    /// Takes frames from a server that passes them on to this one.
    pub(super) fn add_sender(&mut self, address: IpAddr, mac: Mac, lasts: Duration) -> io::Result<()> {
        let key = sender_key(address, mac);
        self.commit(|table, change| {
            let set = (FAMILY, table, sets_of(address).senders);
            change.add_elements(set, std::iter::once(&key[..]), Some(lasts));
        })
    }

    /// Passes nothing on any more for this address. Succeeds if there is no way for it.
    pub(super) fn stop_forwarding(&mut self, address: IpAddr) -> io::Result<()> {
        let (sets, key) = (sets_of(address), octets(address));
        // In this order: what is in `former` alone is passed on by no rule.
        for set in [sets.moved, sets.former] {
            self.commit(|table, change| {
                change.delete_elements((FAMILY, table, set), std::iter::once(&key[..]))
            })
            .or_else(ignore_not_found)?;
        }
        Ok(())
    }

    /// Returns whether the table exists.
    pub(super) fn table_exists(&mut self) -> bool {
        // Opens the socket if there is none.
        self.commit(|_, _| {}).is_ok()
            && self.nftables.as_mut().is_some_and(|it| it.has_table(FAMILY, &self.table).unwrap_or(false))
    }

    /// Returns whether these notifications report that another program deleted from the table.
    pub(super) fn is_damaged(&self, notifications: &[u8]) -> bool {
        self.nftables
            .as_ref()
            .is_some_and(|nftables| nftables.sees_foreign_deletion(notifications, &self.table))
    }

    /// Deletes the table. Returns whether it is gone, which includes that there was none.
    pub(super) fn delete_table(&mut self) -> bool {
        let deleted =
            self.commit(|table, change| change.delete_table(FAMILY, table)).or_else(ignore_not_found);
        deleted.inspect_err(|error| tracing::debug!(%error, "cannot delete the nftables table")).is_ok()
    }
}

/// Ignores the error for something that does not exist.
fn ignore_not_found(error: io::Error) -> io::Result<()> {
    if Errno::from_io_error(&error) == Some(Errno::NOENT) { Ok(()) } else { Err(error) }
}

/// Creates the table with the rules for a device, or keeps what is there.
fn define_table(change: &mut NftTransaction, table: &str, device: &EthernetDevice) {
    use NftExpression::{
        Accept, AddConnection, ConnectionIn, Forward, HasHopLimit, HasSource, HasSyn, IsIcmpType,
        IsIpVersion, IsTransport, NetworkNotIn, SenderIn, SetHopLimit,
    };
    const IPPROTO_TCP: u8 = 6;
    // The longest `finish`: an entry may be needed for as long as its address has a former holder.
    let longest = Duration::from_millis(*bounds::FINISH.end());
    change.add_table(FAMILY, table);
    for SetNames { version, moved, former, senders, young } in &SETS {
        let address = match version {
            IpVersion::V4 => SetKeyType::Ipv4WithTimeout,
            IpVersion::V6 => SetKeyType::Ipv6WithTimeout,
        };
        change.add_set(FAMILY, table, moved, address);
        change.add_mac_map(FAMILY, table, former, address);
        change.add_set(FAMILY, table, senders, SetKeyType::SenderWithTimeout(*version));
        change.add_dynamic_set(
            FAMILY,
            table,
            young,
            SetKeyType::ConnectionWithTimeout(*version),
            MAX_LOCAL_CONNECTIONS,
            longest,
        );
    }
    let chain = format!("in{}", device.index);
    change.add_ingress_chain(table, &chain, &device.name);
    change.flush_chain(FAMILY, table, &chain);
    let mut rule = |steps: &[NftExpression<'_>]| change.add_rule(FAMILY, table, &chain, steps);
    for SetNames { version, moved, .. } in &SETS {
        let (offset, length) = version.destination();
        rule(&[IsIpVersion(*version), NetworkNotIn(offset, length, moved), Accept]);
    }
    for &SetNames { version, former, senders, young, .. } in &SETS {
        let (icmp, about_a_packet, nobody): (_, _, IpAddr) = match version {
            // Destination unreachable, and packet too big: the sender has to know a smaller limit.
            IpVersion::V4 => (1, 3, PROBE_SOURCE_V4.into()),
            IpVersion::V6 => (58, 2, PROBE_SOURCE_V6.into()),
        };
        let pass_on = |copy| Forward { version, map: former, own: device.mac.0, device: device.index, copy };
        rule(&[IsIpVersion(version), HasSource(version, &octets(nobody)), Accept]);
        rule(&[
            IsTransport(IPPROTO_TCP),
            HasSyn,
            IsIpVersion(version),
            AddConnection(version, young),
            Accept,
        ]);
        rule(&[IsIpVersion(version), IsTransport(IPPROTO_TCP), ConnectionIn(version, young), Accept]);
        rule(&[
            SenderIn(version, senders),
            IsTransport(IPPROTO_TCP),
            HasHopLimit(version, HOP_LIMIT_FORWARDED_ONCE),
            SetHopLimit(version, HOP_LIMIT_FORWARDED_TWICE),
            pass_on(false),
        ]);
        rule(&[SenderIn(version, senders), Accept]);
        rule(&[
            IsIpVersion(version),
            IsTransport(IPPROTO_TCP),
            SetHopLimit(version, HOP_LIMIT_FORWARDED_ONCE),
            pass_on(false),
        ]);
        rule(&[IsIpVersion(version), IsTransport(icmp), IsIcmpType(about_a_packet), pass_on(true)]);
    }
}
