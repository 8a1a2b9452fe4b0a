//! The older connections that a server knows of: its own ones, those of others, and the ways
//! between them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use flip_core::Time;

use super::ConnectionsByAddress;
use super::forwarder::{EthernetDevice, Forwarder, ForwardingPath};
use super::hidden_address::{self, HiddenAddress};
use super::message::{DrainMessage, DrainMessageBody, DrainReport};
use super::path_probe::PathProbes;
use crate::ip::AddressState;
use crate::linux::clock;
use crate::linux::mac::Mac;
use crate::linux::netlink::Netlink;
use crate::linux::sockdiag::TcpConnection;

/// How long a former holder may be silent before its connections count as gone. A daemon that
/// crashed is back within this time.
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a daemon that was stopped in order, for instance for an upgrade.
pub(super) const REPORT_AFTER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// How much longer than the connections the kernels keep what these need, so that a daemon can end
/// them in order.
pub(super) const KERNEL_EXPIRY_MARGIN: Duration = Duration::from_secs(15);

/// How many questions the host of a former holder may leave without an answer once it is down.
const MAX_UNANSWERED_PROBES: u32 = 4;

pub(super) struct DrainState {
    pub(super) mark: u8,
    pub(super) forwarder: Forwarder,
    /// The holders that want their connections after a move, where, and when they said so.
    pub(super) forward_requests: BTreeMap<IpAddr, (usize, Mac, Time)>,
    /// The servers that answered that they do not have an address, since this one asked.
    pub(super) non_holders: BTreeMap<IpAddr, BTreeSet<usize>>,
    /// The ways to former holders.
    pub(super) path_probes: PathProbes,
    /// Until when this server listens for proofs, for IPv4 and for IPv6.
    pub(super) listen_until: [Option<Time>; 2],
    /// The addresses whose new holder cannot pass connections on to this one.
    pub(super) refused: BTreeSet<IpAddr>,
    /// The servers that pass older connections on to this one.
    pub(super) forwarded_by: BTreeMap<IpAddr, (usize, Mac)>,
    /// The former holders to which this server passes older connections on.
    pub(super) forwardings: BTreeMap<IpAddr, Forwarding>,
    /// The addresses that are kept here, with their end.
    pub(super) draining: BTreeMap<IpAddr, DrainingAddress>,
    /// The connections that other servers serve.
    pub(super) reports: BTreeMap<(IpAddr, usize), PeerDrainReport>,
    /// True if this daemon is about to end.
    pub(super) shutting_down: bool,
    /// True if the table may exist.
    pub(super) table_may_exist: bool,
    /// When this life looked for what the last one left.
    pub(super) recovered_at: Time,
    /// True while the task runs that counts connections.
    pub(super) poll_task_running: bool,
    /// True while the task runs that watches the table.
    pub(super) watch_task_running: bool,
}

/// The way to a former holder.
pub(super) struct Forwarding {
    pub(super) former_holder: usize,
    pub(super) path: ForwardingPath,
    /// When nothing is passed on any more.
    pub(super) until: Time,
    /// When the former holder counts as gone if it says no more.
    pub(super) report_deadline: Time,
    /// The hardware address of the former holder's own one; `None` until it has said that.
    pub(super) next_hop: Option<Mac>,
    /// How many questions its host has left without an answer since it is down.
    pub(super) unanswered_probes: u32,
}

/// An address whose older connections are served here.
pub(super) struct DrainingAddress {
    pub(super) hidden: HiddenAddress,
    pub(super) until: Time,
    pub(super) connections: u32,
}

/// The consequence of a former holder's report.
pub(super) enum ReportAction {
    None,
    /// This server took the address from another one that died, and goes on in its place.
    Forward,
    /// The address has moved on, and a holder has one former holder at a time.
    Terminate,
}

/// The last report of another server.
pub(super) struct PeerDrainReport {
    pub(super) connections: u32,
    pub(super) until: Time,
    /// The hardware address at which it wants their packets.
    pub(super) mac: Mac,
    /// When the server counts as gone if it says no more.
    pub(super) report_deadline: Time,
}

impl Forwarding {
    /// Returns the way to a former holder whose connections may take as long as `lasts`.
    pub(super) fn new(from: usize, way: ForwardingPath, lasts: Duration, now: Time) -> Self {
        Self {
            former_holder: from,
            path: way,
            until: now + lasts + KERNEL_EXPIRY_MARGIN,
            report_deadline: now + REPORT_TIMEOUT,
            next_hop: None,
            unanswered_probes: 0,
        }
    }
}

impl DrainState {
    pub(super) fn is_idle(&self) -> bool {
        self.draining.is_empty()
            && self.forwardings.is_empty()
            && self.reports.is_empty()
            && !self.table_may_exist
    }

    /// Takes over what the last life left in the kernel.
    pub(super) fn recover(&mut self, state: &AddressState, now: Time) -> io::Result<()> {
        let mut netlink = Netlink::open()?;
        for (address, left) in hidden_address::list_installed(&mut netlink, self.mark)? {
            let part = state.conflicts.indexes_of(address).next();
            let Some(unseen) = part.and_then(|part| state.hidden_address(part, &[])) else {
                hidden_address::remove(&mut netlink, self.mark, address, false)?;
                continue;
            };
            tracing::info!(%address, "older connections of an earlier life go on");
            let until = now + left.saturating_sub(KERNEL_EXPIRY_MARGIN);
            self.draining.insert(address, DrainingAddress { hidden: unseen, until, connections: 1 });
        }
        hidden_address::remove_stale(
            &mut netlink,
            self.mark,
            &self.draining.keys().copied().collect::<Vec<_>>(),
        )?;
        self.table_may_exist = self.forwarder.table_exists();
        self.recovered_at = now;
        Ok(())
    }

    /// Prepares the table for a bridge. Returns false if the kernel refuses that.
    pub(super) fn prepare_forwarding(&mut self, bridged: &Forwarding, now: Time) -> bool {
        self.table_may_exist = true;
        let begun = self.forwarder.start_tracking(&bridged.path, bridged.until.since(now));
        self.handle_forwarder_result(begun, bridged.path.address)
    }

    /// Begins to pass older connections on. `own` are those that this server has itself. Returns
    /// false if the kernel refuses that.
    pub(super) fn start_forwarding(&mut self, bridged: Forwarding, own: &[TcpConnection], now: Time) -> bool {
        let address = bridged.path.address;
        let passes = self.forwarder.start_forwarding(&bridged.path, own, bridged.until.since(now));
        self.forwardings.insert(address, bridged);
        self.handle_forwarder_result(passes, address)
    }

    pub(super) fn handle_forwarder_result(&mut self, result: io::Result<()>, address: IpAddr) -> bool {
        if let Err(error) = &result {
            tracing::warn!(
                %address, %error,
                "cannot pass older connections on by nftables: they end with the move"
            );
            self.forwardings.remove(&address);
            drop(self.forwarder.stop_forwarding(address));
        }
        result.is_ok()
    }

    /// Deletes the table, and returns all bridges that it had.
    pub(super) fn take_forwardings(&mut self) -> Vec<Forwarding> {
        if let Err(error) = self.forwarder.delete_table() {
            tracing::debug!(%error, "cannot delete the table of nftables");
        }
        std::mem::take(&mut self.forwardings).into_values().collect()
    }

    pub(super) fn is_forwarding_to(&self, address: IpAddr, server: usize) -> bool {
        self.forwardings.get(&address).is_some_and(|bridged| bridged.former_holder == server)
    }

    /// Forgets what other servers said of these addresses.
    pub(super) fn start_holder_query(&mut self, addresses: &[IpAddr]) {
        for address in addresses {
            self.forward_requests.remove(address);
            self.path_probes.forget(*address);
            self.non_holders.insert(*address, BTreeSet::new());
        }
    }

    /// Returns whether a former holder has answered, or all of these servers have.
    pub(super) fn is_answered(&self, address: IpAddr, peers: &[usize]) -> bool {
        let lacks = self.non_holders.get(&address);
        self.forward_requests.contains_key(&address)
            || self.path_probes.has_failed(address, clock::now())
            || peers.iter().all(|peer| lacks.is_some_and(|lacks| lacks.contains(peer)))
    }

    /// Notes that an address is here again: the older connections that this server still served are
    /// ordinary ones from now on.
    pub(super) fn on_address_returned(&mut self, address: IpAddr) {
        self.forwarded_by.remove(&address);
        self.stop_draining(address);
    }

    /// Removes an address that was kept unseen, if it was.
    pub(super) fn stop_draining(&mut self, address: IpAddr) {
        if self.draining.remove(&address).is_none() {
            return;
        }
        let last = self.draining.keys().all(|other| other.is_ipv4() != address.is_ipv4());
        let removed = Netlink::open()
            .and_then(|mut netlink| hidden_address::remove(&mut netlink, self.mark, address, last));
        if let Err(error) = removed {
            tracing::warn!(%address, %error, "cannot remove what older connections needed");
        }
    }

    pub(super) fn expire_now(&mut self, address: IpAddr) {
        if let Some(served) = self.draining.get_mut(&address) {
            served.until = clock::now();
        }
    }

    /// Notes that a server passes older connections on to this one.
    pub(super) fn on_forwarding_confirmed(&mut self, address: IpAddr, by: (usize, Mac), lasts: Duration) {
        self.refused.remove(&address);
        self.forwarded_by.insert(address, by);
        // These have been passed on before.
        if self.forwardings.contains_key(&address)
            && let Err(error) = self.forwarder.add_sender(address, by.1, lasts)
        {
            tracing::warn!(%address, %error, "cannot change the table of nftables: closes the bridge");
            self.stop_forwarding(address);
        }
    }

    /// Takes the report of a server that still serves connections of an address, which this server
    /// has on `device`.
    pub(super) fn on_report(
        &mut self,
        address: IpAddr,
        from: usize,
        report: DrainReport,
        device: Option<EthernetDevice>,
    ) -> ReportAction {
        let now = clock::now();
        let DrainReport { connections, time_left: left, report_timeout: silence, mac: to, next_hop: next } =
            report;
        let (until, valid) = (now + left, now + silence);
        let is_bridged = self.is_forwarding_to(address, from);
        if let Some(bridged) = self.forwardings.get_mut(&address).filter(|_| is_bridged) {
            (bridged.report_deadline, bridged.next_hop) = (valid, Some(next));
        }
        if connections == 0 {
            self.reports.remove(&(address, from));
            if is_bridged {
                tracing::info!(%address, "the former holder serves no older connections any more");
                self.bypass_former_holder(address);
            }
            return ReportAction::None;
        }
        self.reports
            .insert((address, from), PeerDrainReport { connections, until, mac: to, report_deadline: valid });
        let Some(device) = device else { return ReportAction::None };
        let way = ForwardingPath { address, device, to };
        match self.forwardings.get(&address) {
            Some(_) if is_bridged => {}
            // The former holder passes packets on to this one, or it may yet say so.
            Some(bridged) if bridged.next_hop.is_none_or(|next| next == to) => {}
            Some(_) => return ReportAction::Terminate,
            // The table of the last life is there, and this report tells where it leads.
            None if self.table_may_exist && now.since(self.recovered_at) < REPORT_TIMEOUT => {
                self.forwardings.insert(
                    address,
                    Forwarding {
                        former_holder: from,
                        path: way,
                        until: until + KERNEL_EXPIRY_MARGIN,
                        report_deadline: valid,
                        next_hop: Some(next),
                        unanswered_probes: 0,
                    },
                );
            }
            None => return ReportAction::Forward,
        }
        ReportAction::None
    }

    /// Takes the present connections of each address that is served here, and returns what the
    /// others have to know.
    pub(super) fn update_counts(&mut self, counted: &ConnectionsByAddress, now: Time) -> Vec<DrainMessage> {
        let mut messages = Vec::new();
        for (address, open) in counted {
            let (address, next) = (*address, self.next_hop(*address));
            // The address may have come back meanwhile.
            let Some(served) = self.draining.get_mut(&address) else { continue };
            served.connections = u32::try_from(open.len()).unwrap_or(u32::MAX);
            // One may have begun before the address was hidden from programs of this host.
            served.hidden.has_local_clients |= open.iter().any(|one| one.remote.0 == address);
            if open.is_empty() || served.until <= now {
                self.stop_draining(address);
                self.forwarded_by.remove(&address);
                tracing::info!(%address, "the older connections have ended");
                messages.push(DrainMessage {
                    address,
                    body: DrainMessageBody::Report(DrainReport { next_hop: next, ..DrainReport::NONE }),
                });
            }
        }
        self.restore_routing(now);
        messages.extend(self.own_reports(now));
        messages
    }

    /// Puts back routes and rules that other programs deleted, and deletes the ones that the kernel
    /// added.
    pub(super) fn restore_routing(&self, now: Time) {
        let Some(mut netlink) = Netlink::open().ok().filter(|_| !self.draining.is_empty()) else { return };
        for (address, served) in &self.draining {
            let lasts = served.until.since(now) + KERNEL_EXPIRY_MARGIN;
            let there = hidden_address::add_routing(&mut netlink, self.mark, &served.hidden, lasts)
                .and(hidden_address::delete_local_route(&mut netlink, *address));
            if let Err(error) = there {
                tracing::warn!(%address, %error, "cannot put back a route or rule of older connections");
            }
        }
    }

    pub(super) fn own_reports(&self, now: Time) -> Vec<DrainMessage> {
        let silence = if self.shutting_down { REPORT_AFTER_SHUTDOWN_TIMEOUT } else { REPORT_TIMEOUT };
        let report = |(address, served): (&IpAddr, &DrainingAddress)| {
            let (connections, left, at) =
                (served.connections, served.until.since(now), served.hidden.device.mac);
            let next = self.next_hop(*address);
            DrainMessage {
                address: *address,
                body: DrainMessageBody::Report(DrainReport {
                    connections,
                    time_left: left,
                    report_timeout: silence,
                    mac: at,
                    next_hop: next,
                }),
            }
        };
        self.draining.iter().map(report).collect()
    }

    /// Returns the hardware address to which this server passes packets for an address on; zero if
    /// it does not.
    pub(super) fn next_hop(&self, address: IpAddr) -> Mac {
        self.forwardings.get(&address).map_or(Mac([0; 6]), |bridged| bridged.path.to)
    }

    /// Stops passing connections of an address on.
    pub(super) fn stop_forwarding(&mut self, address: IpAddr) {
        if self.forwardings.remove(&address).is_none() {
            return;
        }
        if let Err(error) = self.forwarder.stop_forwarding(address) {
            tracing::warn!(%address, %error, "cannot change the table of nftables");
        }
    }

    /// Notes that a former holder serves no connections any more. Its own former holder may still
    /// have some, and gets them from here now.
    fn bypass_former_holder(&mut self, address: IpAddr) {
        let next = self.forwardings.get(&address).and_then(|bridged| bridged.next_hop);
        let mut reports = self.reports.iter().filter(|((of, _), _)| *of == address);
        let next =
            reports.find(|(_, reported)| Some(reported.mac) == next).map(|((_, from), it)| (*from, it));
        let (Some((from, reported)), Some(bridged)) = (next, self.forwardings.get_mut(&address)) else {
            return self.stop_forwarding(address);
        };
        (bridged.former_holder, bridged.path.to, bridged.report_deadline) =
            (from, reported.mac, reported.report_deadline);
        (bridged.next_hop, bridged.unanswered_probes) = (None, 0);
        let turned = self.forwarder.redirect(&bridged.path, bridged.until.since(clock::now()));
        self.handle_forwarder_result(turned, address);
    }

    /// Returns the servers to which bridges lead though they are down, each with this host's
    /// device. Their kernels may live.
    pub(super) fn down_former_holders(&self, up: &[usize]) -> BTreeMap<usize, EthernetDevice> {
        let down = self.forwardings.values().filter(|bridged| !up.contains(&bridged.former_holder));
        down.map(|bridged| (bridged.former_holder, bridged.path.device.clone())).collect()
    }

    /// Notes that the host of a server is asked whether it lives. It counts as gone if it has not
    /// answered several times.
    pub(super) fn on_host_probe_sent(&mut self, server: usize, now: Time) {
        for bridged in self.forwardings.values_mut().filter(|bridged| bridged.former_holder == server) {
            bridged.unanswered_probes += 1;
            if bridged.unanswered_probes > MAX_UNANSWERED_PROBES {
                bridged.report_deadline = bridged.report_deadline.min(now);
            }
        }
    }

    /// Notes that the host with a hardware address lives. Its daemon may be starting again.
    pub(super) fn on_host_reply(&mut self, mac: Mac) {
        for bridged in self.forwardings.values_mut().filter(|bridged| bridged.path.to == mac) {
            bridged.unanswered_probes = 0;
        }
    }

    /// Closes the bridges to former holders that are silent, and returns their addresses.
    pub(super) fn expire_silent_holders(&mut self, now: Time) -> Vec<IpAddr> {
        self.reports.retain(|_, reported| reported.report_deadline > now);
        let silent = self.forwardings.iter().filter(|(_, bridged)| bridged.report_deadline <= now);
        let silent: Vec<_> = silent.map(|(address, _)| *address).collect();
        for address in &silent {
            tracing::info!(%address, "the former holder is silent: its older connections are gone");
            self.bypass_former_holder(*address);
        }
        // After a start, the former holders need a moment to be heard.
        if self.table_may_exist
            && self.forwardings.is_empty()
            && now.since(self.recovered_at) >= REPORT_TIMEOUT
        {
            match self.forwarder.delete_table() {
                Ok(()) => self.table_may_exist = false,
                Err(error) => tracing::debug!(%error, "cannot delete the table of nftables"),
            }
        }
        silent
    }
}
