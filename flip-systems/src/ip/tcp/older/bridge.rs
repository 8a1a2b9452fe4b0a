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

use super::detour::{NOBODY4, NOBODY6};
use crate::linux::mac::Mac;
use crate::linux::nftables::{
    Expression, Family, Keys, Nftables, Transaction, Version, deletes_from, frames,
};
use crate::linux::sockdiag::FoundConnection;

/// How many connections can be young at a time. Later ones go to the former holder, so its service
/// takes longer to end. The kernel needs about 140 bytes for each that is there.
const YOUNG: u32 = 262_144;

/// How many elements one transaction adds.
const AT_ONCE: usize = 2000;

/// The hops that a frame has left after it was passed on once, or twice. The second server passes
/// it on to its own former holder, and the third one keeps it. So no frame can go round in circles.
const ONCE: u8 = 254;
const TWICE: u8 = 253;

const FAMILY: Family = Family::Netdev;

/// The sets for one version of IP.
struct Sets {
    version: Version,
    /// The addresses in `former`. The program `nft` does not look for a key in a map.
    moved: &'static str,
    former: &'static str,
    /// The servers that pass frames on to this one.
    senders: &'static str,
    young: &'static str,
}

const SETS: [Sets; 2] = [
    Sets { version: Version::V4, moved: "moved4", former: "former4", senders: "senders4", young: "young4" },
    Sets { version: Version::V6, moved: "moved6", former: "former6", senders: "senders6", young: "young6" },
];

const fn sets_of(address: IpAddr) -> &'static Sets {
    &SETS[address.is_ipv6() as usize]
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// Returns the key of a sender in a set.
fn sender(address: IpAddr, Mac(mac): Mac) -> Vec<u8> {
    [&octets(address)[..], &mac, &[0; 2]].concat()
}

/// Returns the key of a connection in a set.
fn connection(found: &FoundConnection) -> Vec<u8> {
    let end = |(ip, port): (IpAddr, u16)| [&octets(ip)[..], &port.to_be_bytes(), &[0; 2]].concat();
    [end(found.remote), end(found.local)].concat()
}

/// The way from this server to the former holder of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FormerWay {
    pub(super) address: IpAddr,
    pub(super) device: Device,
    pub(super) to: Mac,
}

/// The device on which an address is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Device {
    pub(super) index: u32,
    pub(super) name: String,
    pub(super) mac: Mac,
}

/// The table of one daemon.
pub(super) struct Bridge {
    table: String,
    nftables: Option<Nftables>,
}

impl Bridge {
    /// `nth` differs between the daemons of one host.
    pub(super) fn new(nth: u8) -> Self {
        let table = if nth == 0 { "flip-older".to_owned() } else { format!("flip-older-{nth}") };
        Self { table, nftables: None }
    }

    fn commit(&mut self, fill: impl FnOnce(&str, &mut Transaction)) -> io::Result<()> {
        if self.nftables.is_none() {
            self.nftables = Some(Nftables::open()?);
        }
        let mut transaction = Transaction::new();
        fill(&self.table, &mut transaction);
        self.nftables.as_mut().map_or(Ok(()), |nftables| nftables.commit(transaction))
    }

    /// Notes from now on which connections to an address begin here, for at most `lasts`. Nothing
    /// is passed on yet.
    ///
    /// # Errors
    /// The kernel's.
    pub(super) fn begin(&mut self, way: &FormerWay, lasts: Duration) -> io::Result<()> {
        self.commit(|table, change| define(change, table, &way.device))?;
        // An earlier way may still be there.
        self.close(way.address)?;
        self.add_sender(way.address, way.to, lasts)?;
        let (sets, key) = (sets_of(way.address), octets(way.address));
        self.commit(|table, change| {
            change.add((FAMILY, table, sets.moved), std::iter::once(&key[..]), Some(lasts));
        })
    }

    /// Passes all connections on that did not begin here, and are not among `young`: those that
    /// this server had before.
    ///
    /// # Errors
    /// The kernel's.
    pub(super) fn pass_on(
        &mut self,
        way: &FormerWay,
        young: &[FoundConnection],
        lasts: Duration,
    ) -> io::Result<()> {
        self.note_young(young)?;
        let former = sets_of(way.address).former;
        self.commit(|table, change| {
            change.map((FAMILY, table, former), &octets(way.address), way.to.0, lasts);
        })
    }

    /// Passes on to another server from now on, without a moment in which nothing is passed on.
    ///
    /// # Errors
    /// The kernel's.
    pub(super) fn turn(&mut self, way: &FormerWay, lasts: Duration) -> io::Result<()> {
        self.add_sender(way.address, way.to, lasts)?;
        let (former, key) = (sets_of(way.address).former, octets(way.address));
        self.commit(|table, change| {
            change.remove((FAMILY, table, former), std::iter::once(&key[..]));
            change.map((FAMILY, table, former), &key, way.to.0, lasts);
        })
    }

    /// Keeps these connections here.
    fn note_young(&mut self, young: &[FoundConnection]) -> io::Result<()> {
        for some in young.chunks(AT_ONCE) {
            self.commit(|table, change| {
                for sets in &SETS {
                    let own = some.iter().filter(|one| sets_of(one.local.0).version == sets.version);
                    let keys: Vec<_> = own.map(connection).collect();
                    change.add((FAMILY, table, sets.young), keys.iter().map(Vec::as_slice), None);
                }
            })?;
        }
        Ok(())
    }

    /// Takes frames from a server that passes them on to this one.
    pub(super) fn add_sender(&mut self, address: IpAddr, mac: Mac, lasts: Duration) -> io::Result<()> {
        let key = sender(address, mac);
        self.commit(|table, change| {
            let set = (FAMILY, table, sets_of(address).senders);
            change.add(set, std::iter::once(&key[..]), Some(lasts));
        })
    }

    /// Passes nothing on any more for this address. Succeeds if there is no way for it.
    pub(super) fn close(&mut self, address: IpAddr) -> io::Result<()> {
        let (sets, key) = (sets_of(address), octets(address));
        // In this order: what is in `former` alone is passed on by no rule.
        for set in [sets.moved, sets.former] {
            self.commit(|table, change| change.remove((FAMILY, table, set), std::iter::once(&key[..])))
                .or_else(gone)?;
        }
        Ok(())
    }

    /// Returns whether the table exists.
    pub(super) fn stands(&mut self) -> bool {
        // Opens the socket if there is none.
        self.commit(|_, _| {}).is_ok()
            && self.nftables.as_mut().is_some_and(|it| it.has_table(FAMILY, &self.table).unwrap_or(false))
    }

    /// Returns whether notices of nftables say that another program deleted something in the table.
    pub(super) fn is_damaged(&self, notices: &[u8]) -> bool {
        let own = self.nftables.as_ref().map(Nftables::port);
        frames(notices)
            .any(|(kind, _, from, message)| Some(from) != own && deletes_from(kind, message, &self.table))
    }

    /// Deletes the table. Succeeds if there is none.
    pub(super) fn remove(&mut self) -> io::Result<()> {
        self.commit(|table, change| change.delete_table(FAMILY, table)).or_else(gone)
    }
}

/// Ignores the error for something that does not exist.
fn gone(error: io::Error) -> io::Result<()> {
    if Errno::from_io_error(&error) == Some(Errno::NOENT) { Ok(()) } else { Err(error) }
}

/// Creates the table with the rules for a device, or keeps what is there.
fn define(change: &mut Transaction, table: &str, device: &Device) {
    use Expression::{
        Accept, AddConnection, Carries, ConnectionIn, HasHops, HasSyn, IsFrom, IsTransport, IsType,
        NetworkNotIn, PassOn, SenderIn, SetHops,
    };
    const TCP: u8 = 6;
    // The longest `finish`: an entry may be needed for as long as its address has a former holder.
    let longest = Duration::from_millis(*bounds::FINISH.end());
    change.table(FAMILY, table);
    for Sets { version, moved, former, senders, young } in &SETS {
        let address = match version {
            Version::V4 => Keys::Ipv4WithTimeout,
            Version::V6 => Keys::Ipv6WithTimeout,
        };
        change.set(FAMILY, table, moved, address);
        change.map_to_mac(FAMILY, table, former, address);
        change.set(FAMILY, table, senders, Keys::SenderWithTimeout(*version));
        change.filled_set((FAMILY, table, young), Keys::ConnectionWithTimeout(*version), YOUNG, longest);
    }
    let chain = format!("in{}", device.index);
    change.chain_on(table, &chain, &device.name);
    change.clear_chain(FAMILY, table, &chain);
    let mut rule = |steps: &[Expression<'_>]| change.rule(FAMILY, table, &chain, steps);
    for Sets { version, moved, .. } in &SETS {
        let (offset, length) = version.destination();
        rule(&[Carries(*version), NetworkNotIn(offset, length, moved), Accept]);
    }
    for &Sets { version, former, senders, young, .. } in &SETS {
        let (icmp, about_a_packet, nobody): (_, _, IpAddr) = match version {
            // Destination unreachable, and packet too big: the sender has to know a smaller limit.
            Version::V4 => (1, 3, NOBODY4.into()),
            Version::V6 => (58, 2, NOBODY6.into()),
        };
        let pass_on = |copy| PassOn { version, map: former, own: device.mac.0, device: device.index, copy };
        rule(&[Carries(version), IsFrom(version, &octets(nobody)), Accept]);
        rule(&[IsTransport(TCP), HasSyn, Carries(version), AddConnection(version, young), Accept]);
        rule(&[Carries(version), IsTransport(TCP), ConnectionIn(version, young), Accept]);
        rule(&[
            SenderIn(version, senders),
            IsTransport(TCP),
            HasHops(version, ONCE),
            SetHops(version, TWICE),
            pass_on(false),
        ]);
        rule(&[SenderIn(version, senders), Accept]);
        rule(&[Carries(version), IsTransport(TCP), SetHops(version, ONCE), pass_on(false)]);
        rule(&[Carries(version), IsTransport(icmp), IsType(about_a_packet), pass_on(true)]);
    }
}
