//! The older connections that a server knows of: its own ones, those of others, and the ways
//! between them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use flip_core::Time;

use super::Kept;
use super::bridge::{Bridge, Device, FormerWay};
use super::detour::Detours;
use super::message::{OlderMessage, OlderReport, OlderWord};
use super::unseen::{self, Unseen};
use crate::ip::AddressState;
use crate::linux::clock;
use crate::linux::mac::Mac;
use crate::linux::netlink::Netlink;
use crate::linux::sockdiag::FoundConnection;

/// How long a former holder may be silent before its connections count as gone. A daemon that
/// crashed is back within this time.
pub(super) const SILENCE: Duration = Duration::from_secs(10);
/// The same for a daemon that was stopped in order, for instance for an upgrade.
pub(super) const STOPPED: Duration = Duration::from_secs(60);
/// How much longer than the connections the kernels keep what these need, so that a daemon can end
/// them in order.
pub(super) const LONGER: Duration = Duration::from_secs(15);

/// How many questions the host of a former holder may leave without an answer once it is down.
const DOUBTS: u32 = 4;

pub(super) struct Books {
    pub(super) mark: u8,
    pub(super) bridge: Bridge,
    /// The holders that want their connections after a move, where, and when they said so.
    pub(super) wants: BTreeMap<IpAddr, (usize, Mac, Time)>,
    /// The servers that answered that they do not have an address, since this one asked.
    pub(super) lacks: BTreeMap<IpAddr, BTreeSet<usize>>,
    /// The ways to former holders.
    pub(super) detours: Detours,
    /// Until when this server listens for proofs, for IPv4 and for IPv6.
    pub(super) listens: [Option<Time>; 2],
    /// The addresses whose new holder cannot pass connections on to this one.
    pub(super) refused: BTreeSet<IpAddr>,
    /// The servers that pass older connections on to this one.
    pub(super) passes: BTreeMap<IpAddr, (usize, Mac)>,
    /// The former holders to which this server passes older connections on.
    pub(super) bridged: BTreeMap<IpAddr, Bridged>,
    /// The addresses that are kept here, with their end.
    pub(super) served: BTreeMap<IpAddr, ServedAddress>,
    /// The connections that other servers serve.
    pub(super) reports: BTreeMap<(IpAddr, usize), Reported>,
    /// True if this daemon is about to end.
    pub(super) stops: bool,
    /// True if the table may exist.
    pub(super) stands: bool,
    /// When this life looked for what the last one left.
    pub(super) found: Time,
    /// True while the task runs that counts connections.
    pub(super) tends: bool,
    /// True while the task runs that watches the table.
    pub(super) watches: bool,
}

/// The way to a former holder.
pub(super) struct Bridged {
    pub(super) from: usize,
    pub(super) way: FormerWay,
    /// When nothing is passed on any more.
    pub(super) until: Time,
    /// When the former holder counts as gone if it says no more.
    pub(super) valid: Time,
    /// The hardware address of the former holder's own one; `None` until it has said that.
    pub(super) next: Option<Mac>,
    /// How many questions its host has left without an answer since it is down.
    pub(super) asked: u32,
}

/// An address whose older connections are served here.
pub(super) struct ServedAddress {
    pub(super) unseen: Unseen,
    pub(super) until: Time,
    pub(super) connections: u32,
}

/// The consequence of a former holder's report.
pub(super) enum Reaction {
    None,
    /// This server took the address from another one that died, and goes on in its place.
    Bridge,
    /// The address has moved on, and a holder has one former holder at a time.
    End,
}

/// The last report of another server.
pub(super) struct Reported {
    pub(super) connections: u32,
    pub(super) until: Time,
    /// The hardware address at which it wants their packets.
    pub(super) at: Mac,
    /// When the server counts as gone if it says no more.
    pub(super) valid: Time,
}

impl Bridged {
    /// Returns the way to a former holder whose connections may take as long as `lasts`.
    pub(super) fn new(from: usize, way: FormerWay, lasts: Duration, now: Time) -> Self {
        Self { from, way, until: now + lasts + LONGER, valid: now + SILENCE, next: None, asked: 0 }
    }
}

impl Books {
    pub(super) fn is_idle(&self) -> bool {
        self.served.is_empty() && self.bridged.is_empty() && self.reports.is_empty() && !self.stands
    }

    /// Takes over what the last life left in the kernel.
    pub(super) fn find(&mut self, state: &AddressState, now: Time) -> io::Result<()> {
        let mut netlink = Netlink::open()?;
        for (address, left) in unseen::kept(&mut netlink, self.mark)? {
            let part = state.others.parts_of(address).next();
            let Some(unseen) = part.and_then(|part| state.unseen(part, &[])) else {
                unseen::remove(&mut netlink, self.mark, address, false)?;
                continue;
            };
            tracing::info!(%address, "older connections of an earlier life go on");
            let until = now + left.saturating_sub(LONGER);
            self.served.insert(address, ServedAddress { unseen, until, connections: 1 });
        }
        unseen::clean(&mut netlink, self.mark, &self.served.keys().copied().collect::<Vec<_>>())?;
        self.stands = self.bridge.stands();
        self.found = now;
        Ok(())
    }

    /// Prepares the table for a bridge. Returns false if the kernel refuses that.
    pub(super) fn begin(&mut self, bridged: &Bridged, now: Time) -> bool {
        self.stands = true;
        let begun = self.bridge.begin(&bridged.way, bridged.until.since(now));
        self.is_bridged_after(begun, bridged.way.address)
    }

    /// Begins to pass older connections on. `own` are those that this server has itself. Returns
    /// false if the kernel refuses that.
    pub(super) fn pass_on(&mut self, bridged: Bridged, own: &[FoundConnection], now: Time) -> bool {
        let address = bridged.way.address;
        let passes = self.bridge.pass_on(&bridged.way, own, bridged.until.since(now));
        self.bridged.insert(address, bridged);
        self.is_bridged_after(passes, address)
    }

    pub(super) fn is_bridged_after(&mut self, result: io::Result<()>, address: IpAddr) -> bool {
        if let Err(error) = &result {
            tracing::warn!(
                %address, %error,
                "cannot pass older connections on by nftables: they end with the move"
            );
            self.bridged.remove(&address);
            drop(self.bridge.close(address));
        }
        result.is_ok()
    }

    /// Deletes the table, and returns all bridges that it had.
    pub(super) fn take_bridges(&mut self) -> Vec<Bridged> {
        if let Err(error) = self.bridge.remove() {
            tracing::debug!(%error, "cannot delete the table of nftables");
        }
        std::mem::take(&mut self.bridged).into_values().collect()
    }

    pub(super) fn is_bridged_to(&self, address: IpAddr, server: usize) -> bool {
        self.bridged.get(&address).is_some_and(|bridged| bridged.from == server)
    }

    /// Forgets what other servers said of these addresses.
    pub(super) fn begin_to_ask(&mut self, addresses: &[IpAddr]) {
        for address in addresses {
            self.wants.remove(address);
            self.detours.forget(*address);
            self.lacks.insert(*address, BTreeSet::new());
        }
    }

    /// Returns whether a former holder has answered, or all of these servers have.
    pub(super) fn is_answered(&self, address: IpAddr, peers: &[usize]) -> bool {
        let lacks = self.lacks.get(&address);
        self.wants.contains_key(&address)
            || self.detours.has_failed(address, clock::now())
            || peers.iter().all(|peer| lacks.is_some_and(|lacks| lacks.contains(peer)))
    }

    /// Notes that an address is here again: the older connections that this server still served are
    /// ordinary ones from now on.
    pub(super) fn is_back(&mut self, address: IpAddr) {
        self.passes.remove(&address);
        self.forget(address);
    }

    /// Removes an address that was kept unseen, if it was.
    pub(super) fn forget(&mut self, address: IpAddr) {
        if self.served.remove(&address).is_none() {
            return;
        }
        let last = self.served.keys().all(|other| other.is_ipv4() != address.is_ipv4());
        let removed =
            Netlink::open().and_then(|mut netlink| unseen::remove(&mut netlink, self.mark, address, last));
        if let Err(error) = removed {
            tracing::warn!(%address, %error, "cannot remove what older connections needed");
        }
    }

    pub(super) fn end_soon(&mut self, address: IpAddr) {
        if let Some(served) = self.served.get_mut(&address) {
            served.until = clock::now();
        }
    }

    /// Notes that a server passes older connections on to this one.
    pub(super) fn hear_passes(&mut self, address: IpAddr, by: (usize, Mac), lasts: Duration) {
        self.refused.remove(&address);
        self.passes.insert(address, by);
        // These have been passed on before.
        if self.bridged.contains_key(&address)
            && let Err(error) = self.bridge.add_sender(address, by.1, lasts)
        {
            tracing::warn!(%address, %error, "cannot change the table of nftables: closes the bridge");
            self.close(address);
        }
    }

    /// Takes the report of a server that still serves connections of an address, which this server
    /// has on `device`.
    pub(super) fn hear_report(
        &mut self,
        address: IpAddr,
        from: usize,
        report: OlderReport,
        device: Option<Device>,
    ) -> Reaction {
        let now = clock::now();
        let OlderReport { connections, left, silence, at: to, next } = report;
        let (until, valid) = (now + left, now + silence);
        let is_bridged = self.is_bridged_to(address, from);
        if let Some(bridged) = self.bridged.get_mut(&address).filter(|_| is_bridged) {
            (bridged.valid, bridged.next) = (valid, Some(next));
        }
        if connections == 0 {
            self.reports.remove(&(address, from));
            if is_bridged {
                tracing::info!(%address, "the former holder serves no older connections any more");
                self.skip(address);
            }
            return Reaction::None;
        }
        self.reports.insert((address, from), Reported { connections, until, at: to, valid });
        let Some(device) = device else { return Reaction::None };
        let way = FormerWay { address, device, to };
        match self.bridged.get(&address) {
            Some(_) if is_bridged => {}
            // The former holder passes packets on to this one, or it may yet say so.
            Some(bridged) if bridged.next.is_none_or(|next| next == to) => {}
            Some(_) => return Reaction::End,
            // The table of the last life is there, and this report tells where it leads.
            None if self.stands && now.since(self.found) < SILENCE => {
                self.bridged.insert(
                    address,
                    Bridged { from, way, until: until + LONGER, valid, next: Some(next), asked: 0 },
                );
            }
            None => return Reaction::Bridge,
        }
        Reaction::None
    }

    /// Takes the present connections of each address that is served here, and returns what the
    /// others have to know.
    pub(super) fn counted(&mut self, counted: &Kept, now: Time) -> Vec<OlderMessage> {
        let mut messages = Vec::new();
        for (address, open) in counted {
            let (address, next) = (*address, self.next_of(*address));
            // The address may have come back meanwhile.
            let Some(served) = self.served.get_mut(&address) else { continue };
            served.connections = u32::try_from(open.len()).unwrap_or(u32::MAX);
            // One may have begun before the address was hidden from programs of this host.
            served.unseen.has_own_clients |= open.iter().any(|one| one.remote.0 == address);
            if open.is_empty() || served.until <= now {
                self.forget(address);
                self.passes.remove(&address);
                tracing::info!(%address, "the older connections have ended");
                messages.push(OlderMessage {
                    address,
                    word: OlderWord::Serves(OlderReport { next, ..OlderReport::NONE }),
                });
            }
        }
        self.keep_ways(now);
        messages.extend(self.reports_of_served(now));
        messages
    }

    /// Puts back routes and rules that other programs deleted, and deletes the ones that the kernel
    /// added.
    pub(super) fn keep_ways(&self, now: Time) {
        let Some(mut netlink) = Netlink::open().ok().filter(|_| !self.served.is_empty()) else { return };
        for (address, served) in &self.served {
            let lasts = served.until.since(now) + LONGER;
            let there = unseen::add_ways(&mut netlink, self.mark, &served.unseen, lasts)
                .and(unseen::hide(&mut netlink, *address));
            if let Err(error) = there {
                tracing::warn!(%address, %error, "cannot put back a route or rule of older connections");
            }
        }
    }

    pub(super) fn reports_of_served(&self, now: Time) -> Vec<OlderMessage> {
        let silence = if self.stops { STOPPED } else { SILENCE };
        let report = |(address, served): (&IpAddr, &ServedAddress)| {
            let (connections, left, at) =
                (served.connections, served.until.since(now), served.unseen.device.mac);
            let next = self.next_of(*address);
            OlderMessage {
                address: *address,
                word: OlderWord::Serves(OlderReport { connections, left, silence, at, next }),
            }
        };
        self.served.iter().map(report).collect()
    }

    /// Returns the hardware address to which this server passes packets for an address on; zero if
    /// it does not.
    pub(super) fn next_of(&self, address: IpAddr) -> Mac {
        self.bridged.get(&address).map_or(Mac([0; 6]), |bridged| bridged.way.to)
    }

    /// Stops passing connections of an address on.
    pub(super) fn close(&mut self, address: IpAddr) {
        if self.bridged.remove(&address).is_none() {
            return;
        }
        if let Err(error) = self.bridge.close(address) {
            tracing::warn!(%address, %error, "cannot change the table of nftables");
        }
    }

    /// Notes that a former holder serves no connections any more. Its own former holder may still
    /// have some, and gets them from here now.
    fn skip(&mut self, address: IpAddr) {
        let next = self.bridged.get(&address).and_then(|bridged| bridged.next);
        let mut reports = self.reports.iter().filter(|((of, _), _)| *of == address);
        let next = reports.find(|(_, reported)| Some(reported.at) == next).map(|((_, from), it)| (*from, it));
        let (Some((from, reported)), Some(bridged)) = (next, self.bridged.get_mut(&address)) else {
            return self.close(address);
        };
        (bridged.from, bridged.way.to, bridged.valid) = (from, reported.at, reported.valid);
        (bridged.next, bridged.asked) = (None, 0);
        let turned = self.bridge.turn(&bridged.way, bridged.until.since(clock::now()));
        self.is_bridged_after(turned, address);
    }

    /// Returns the servers to which bridges lead though they are down, each with this host's
    /// device. Their kernels may live.
    pub(super) fn doubted(&self, up: &[usize]) -> BTreeMap<usize, Device> {
        let down = self.bridged.values().filter(|bridged| !up.contains(&bridged.from));
        down.map(|bridged| (bridged.from, bridged.way.device.clone())).collect()
    }

    /// Notes that the host of a server is asked whether it lives. It counts as gone if it has not
    /// answered several times.
    pub(super) fn ask_host(&mut self, server: usize, now: Time) {
        for bridged in self.bridged.values_mut().filter(|bridged| bridged.from == server) {
            bridged.asked += 1;
            if bridged.asked > DOUBTS {
                bridged.valid = bridged.valid.min(now);
            }
        }
    }

    /// Notes that the host with a hardware address lives. Its daemon may be starting again.
    pub(super) fn hear_host(&mut self, mac: Mac) {
        for bridged in self.bridged.values_mut().filter(|bridged| bridged.way.to == mac) {
            bridged.asked = 0;
        }
    }

    /// Closes the bridges to former holders that are silent, and returns their addresses.
    pub(super) fn close_silent(&mut self, now: Time) -> Vec<IpAddr> {
        self.reports.retain(|_, reported| reported.valid > now);
        let silent = self.bridged.iter().filter(|(_, bridged)| bridged.valid <= now);
        let silent: Vec<_> = silent.map(|(address, _)| *address).collect();
        for address in &silent {
            tracing::info!(%address, "the former holder is silent: its older connections are gone");
            self.skip(*address);
        }
        // After a start, the former holders need a moment to be heard.
        if self.stands && self.bridged.is_empty() && now.since(self.found) >= SILENCE {
            match self.bridge.remove() {
                Ok(()) => self.stands = false,
                Err(error) => tracing::debug!(%error, "cannot delete the table of nftables"),
            }
        }
        silent
    }
}
