//! The protocol of connection draining: after a planned move, the former holder of an address keeps
//! serving its open TCP connections, and the new holder forwards their packets. The former
//! holder *hides* the address: its kernel still accepts those packets, but no longer answers ARP or
//! NDP for the address. The setting `finish` switches draining on, and gives its time limit.
//!
//! This is pure logic, with the time as an argument. Each method takes an input and queues
//! [`DrainAction`]s, which the module `driver` carries out.
//!
//! A planned move:
//!
//! ```text
//!  new holder                                         former holder
//!  ──────────                                         ─────────────
//!                          ──── HolderQuery ───────►  (other servers answer NotHolder)
//!  probes the path         ◄─── ForwardRequest ─────  names its MAC address
//!                          ──── TCP segment ───────►  (see `path_probe`)
//!  starts forwarding       ◄─── ProbeAck ───────────
//!  takes the address       ──── ForwardConfirmed ──►  hides the address instead of deleting it
//!  forwards older packets  ◄─── Report(n) ──────────  counts its connections every second
//!  stops forwarding        ◄─── Report(0) ──────────  none is left, or the deadline has passed
//! ```
//!
//! Each server has two states for an address, one for each role: the modules `new_holder` and
//! `former_holder` have their state machines. This file has the shared data, repeats requests, and
//! dispatches the received messages. After two moves in a row (A to B to C), B has both roles: C
//! forwards to B, which drains its own connections and forwards those of A. A is then B's *next
//! hop*.
//!
//! Messages may be lost, late or duplicated. `HolderQuery` and `ForwardRequest` are retried, and
//! `Report(n)` is periodic; a lost `Report(0)` is made up for by a timeout. Messages carry no
//! sequence number, so one that is delayed until the next move of its address counts for that move.

mod former_holder;
mod new_holder;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use flip_core::Time;

use super::forwarder::{EthernetDevice, ForwardingPath};
use super::hidden_address::HiddenAddress;
use super::message::{DrainMessage, DrainMessageBody};
use super::path_probe::{ForwardRequest, PathProbes};
use crate::linux::mac::Mac;

/// How long a server waits for the former holder before it takes an address, unless all peers have
/// answered earlier.
pub(super) const HOLDER_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a former holder waits for `ForwardConfirmed` before it releases the address, which the
/// new holder already has.
pub(super) const FORWARD_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a request is sent within its timeout.
const REQUEST_ATTEMPTS: u32 = 4;
/// How long a former holder may be silent before its connections count as gone. A daemon that
/// crashed is back within this time.
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the kernel keeps hidden addresses and forwarding entries past the deadline of the
/// connections, so that a daemon can still reset these.
pub(super) const KERNEL_EXPIRY_MARGIN: Duration = Duration::from_secs(15);

/// The protocol's view of the local server.
pub(super) trait DrainHost {
    /// Returns how long the connections of an address may drain; `None` without `finish`.
    fn drain_timeout(&self, address: IpAddr) -> Option<Duration>;
    /// Returns the device that an address is on, or would be on.
    fn device_for(&self, address: IpAddr) -> Option<EthernetDevice>;
    /// Returns the device of an address that this server holds.
    fn device_holding(&self, address: IpAddr) -> Option<EthernetDevice>;
    fn has_mac(&self, mac: Mac) -> bool;
}

/// An action for the driver, which performs them in order.
pub(super) enum DrainAction {
    /// Send to one server, or to all.
    Send { to: Option<usize>, messages: Vec<DrainMessage> },
    /// Send the TCP segment that tests this path.
    ProbePath(ForwardingPath),
    /// Set up forwarding for an address that is here already. On success, call
    /// [`DrainProtocol::on_forwarding_started`] and [`DrainProtocol::confirm_forwarding`].
    StartForwarding(ForwardingSession),
    /// Forward to another server. On failure, call [`DrainProtocol::on_forwarding_failed`].
    Redirect { path: ForwardingPath, ttl: Duration },
    /// Treat frames from this MAC address as already forwarded. On failure, call
    /// [`DrainProtocol::on_forwarding_failed`].
    AddSender { address: IpAddr, mac: Mac, ttl: Duration },
    /// Take an address out of the nftables table.
    StopForwarding(IpAddr),
    /// Delete the nftables table. On success, call [`DrainProtocol::set_table_may_exist`].
    DeleteTable,
    /// Remove a hidden address; with the last one of its family, also the rules that they share.
    RemoveHiddenAddress { address: IpAddr, is_last: bool },
    /// Repair the routes and rules of all hidden addresses.
    RestoreRouting,
}

/// The draining state of one server. Other servers are identified by their number on the bus.
///
/// An address is in a state if the collection for that state contains it. As the new holder, a
/// server is "probing" until `ProbeAck`, "requested" until it has the address, and then
/// "forwarding". As the former holder, it is "confirmed" from `ForwardConfirmed` until the address
/// leaves, and then "draining".
#[derive(Default)]
pub(super) struct DrainProtocol {
    actions: VecDeque<DrainAction>,

    // As new holder.
    /// The servers that answered `NotHolder` to the latest `HolderQuery`.
    non_holders: BTreeMap<IpAddr, BTreeSet<usize>>,
    /// State "probing".
    path_probes: PathProbes,
    /// State "requested", and since when.
    forward_requests: BTreeMap<IpAddr, (ForwardRequest, Time)>,
    /// State "forwarding".
    pub(super) forwardings: BTreeMap<IpAddr, ForwardingSession>,
    /// True if the nftables table that forwards packets may exist, and so has to be deleted once it
    /// is unused.
    table_may_exist: bool,
    /// When this daemon started, and took over what its previous run left in the kernel.
    /// `new_holder` keeps a table of that run for one `REPORT_TIMEOUT`, until the reports have
    /// shown what it forwards.
    recovered_at: Time,

    // As former holder.
    /// State "confirmed".
    confirmed: BTreeSet<IpAddr>,
    /// The addresses for which `ForwardRefused` has arrived.
    refused: BTreeSet<IpAddr>,
    /// State "draining".
    pub(super) draining: BTreeMap<IpAddr, DrainingAddress>,
    /// True during a graceful stop. This server's reports then ask for a timeout that is long
    /// enough for a restart.
    shutting_down: bool,

    /// The latest report of each server that drains an address.
    pub(super) reports: BTreeMap<(IpAddr, usize), PeerDrainReport>,
}

/// The forwarding of one address to its former holder.
pub(super) struct ForwardingSession {
    former_holder: usize,
    pub(super) path: ForwardingPath,
    /// When the kernel stops forwarding by itself.
    pub(super) until: Time,
    /// When the former holder counts as gone, unless it reports again.
    report_deadline: Time,
    /// Where the former holder forwards to in turn; `None` before its first report.
    next_hop: Option<Mac>,
    /// How many ARP or NDP probes in a row the former holder's host has not answered. `new_holder`
    /// counts them while that server is down, and gives the server up after too many.
    unanswered_probes: u32,
}

/// An address that has moved away, and whose remaining connections are served here.
pub(super) struct DrainingAddress {
    pub(super) hidden: HiddenAddress,
    /// The deadline for the remaining connections.
    pub(super) until: Time,
    pub(super) connections: u32,
}

pub(super) struct PeerDrainReport {
    pub(super) connections: u32,
    /// The deadline for these connections.
    pub(super) until: Time,
    /// Where their packets have to go.
    mac: Mac,
    /// When the server counts as gone, unless it reports again.
    report_deadline: Time,
}

/// A request to all peers, which [`DrainProtocol::poll_request`] sends until it is answered.
pub(super) struct PendingRequest {
    kind: RequestKind,
    addresses: Vec<IpAddr>,
    attempts: u32,
    retry_at: Time,
}

enum RequestKind {
    HolderQuery { peers: Vec<usize> },
    ForwardRequest,
}

impl ForwardingSession {
    fn new(request: ForwardRequest, device: EthernetDevice, now: Time) -> Self {
        Self {
            former_holder: request.from,
            path: request.path(device),
            until: now + request.drain_timeout + KERNEL_EXPIRY_MARGIN,
            report_deadline: now + REPORT_TIMEOUT,
            next_hop: None,
            unanswered_probes: 0,
        }
    }
}

impl DrainProtocol {
    pub(super) fn next_action(&mut self) -> Option<DrainAction> {
        self.actions.pop_front()
    }

    /// Returns whether nothing is left to count, to time out or to clean up.
    pub(super) fn is_idle(&self) -> bool {
        self.draining.is_empty()
            && self.forwardings.is_empty()
            && self.reports.is_empty()
            && !self.table_may_exist
    }

    fn send(&mut self, to: Option<usize>, messages: Vec<DrainMessage>) {
        if !messages.is_empty() {
            self.actions.push_back(DrainAction::Send { to, messages });
        }
    }

    /// Sends a request when it is due. Returns when to call this again, which is also needed after
    /// each received message; `None` once all addresses are answered or the request has timed out.
    pub(super) fn poll_request(
        &mut self,
        request: &mut PendingRequest,
        host: &dyn DrainHost,
        now: Time,
    ) -> Option<Time> {
        let mut unanswered = request.addresses.clone();
        unanswered.retain(|address| !self.is_answered(&request.kind, *address, now));
        if unanswered.is_empty() {
            return None;
        }
        if now < request.retry_at {
            return Some(request.retry_at);
        }
        if request.attempts == REQUEST_ATTEMPTS {
            return None;
        }

        let messages = unanswered.into_iter().filter_map(|address| {
            let body = match request.kind {
                RequestKind::HolderQuery { .. } => DrainMessageBody::HolderQuery,
                RequestKind::ForwardRequest => {
                    DrainMessageBody::ForwardRequest(host.device_holding(address)?.mac)
                }
            };
            Some(DrainMessage { address, body })
        });
        self.send(None, messages.collect());

        let timeout = match request.kind {
            RequestKind::HolderQuery { .. } => HOLDER_QUERY_TIMEOUT,
            RequestKind::ForwardRequest => FORWARD_REQUEST_TIMEOUT,
        };
        request.attempts += 1;
        request.retry_at = now + timeout / REQUEST_ATTEMPTS;
        Some(request.retry_at)
    }

    fn is_answered(&self, kind: &RequestKind, address: IpAddr, now: Time) -> bool {
        match kind {
            RequestKind::HolderQuery { peers } => {
                let non_holders = self.non_holders.get(&address);
                // The wait ends if no peer holds the address, or if the holder has answered and the
                // probe of the path to it has either succeeded or timed out.
                let has_no_holder =
                    peers.iter().all(|peer| non_holders.is_some_and(|answered| answered.contains(peer)));
                has_no_holder
                    || self.forward_requests.contains_key(&address)
                    || self.path_probes.has_failed(address, now)
            }
            RequestKind::ForwardRequest => self.is_confirmed(address) || self.refused.contains(&address),
        }
    }

    /// Handles the messages of one datagram, and replies to its sender.
    pub(super) fn receive(
        &mut self,
        from: usize,
        messages: &[DrainMessage],
        host: &dyn DrainHost,
        now: Time,
    ) {
        let mut replies = Vec::new();
        for &message in messages {
            if let Some(body) = self.handle_message(from, message, host, now) {
                replies.push(DrainMessage { address: message.address, body });
            }
        }
        self.send(Some(from), replies);
    }

    /// Returns the reply, if the message needs one.
    fn handle_message(
        &mut self,
        from: usize,
        message: DrainMessage,
        host: &dyn DrainHost,
        now: Time,
    ) -> Option<DrainMessageBody> {
        let DrainMessage { address, body } = message;
        // Messages about an address without `finish` are ignored.
        let drain_timeout = host.drain_timeout(address)?;

        match body {
            DrainMessageBody::HolderQuery => match host.device_holding(address) {
                Some(device) => Some(DrainMessageBody::ForwardRequest(device.mac)),
                None => Some(DrainMessageBody::NotHolder),
            },
            DrainMessageBody::NotHolder => {
                if let Some(non_holders) = self.non_holders.get_mut(&address) {
                    non_holders.insert(from);
                }
                None
            }
            DrainMessageBody::ForwardRequest(to) => {
                let request = ForwardRequest { from, address, to, drain_timeout };
                self.on_forward_request(request, host, now)
            }
            DrainMessageBody::ProbeAck(prober) => {
                // `ProbeAck` is broadcast, so it may be for another server's probe.
                if host.has_mac(prober) {
                    for request in self.path_probes.on_acknowledged(from, address.is_ipv6(), now) {
                        self.accept_forward_request(request, host, now);
                    }
                }
                None
            }
            DrainMessageBody::ForwardConfirmed(mac) => {
                self.refused.remove(&address);
                self.confirmed.insert(address);
                // This server still forwards to an earlier holder. Frames from the new holder have
                // been forwarded once already, and must be counted as such, so that they cannot
                // loop.
                if self.forwardings.contains_key(&address) {
                    let ttl = drain_timeout + KERNEL_EXPIRY_MARGIN;
                    self.actions.push_back(DrainAction::AddSender { address, mac, ttl });
                }
                None
            }
            DrainMessageBody::ForwardRefused => {
                self.refused.insert(address);
                self.end_draining_at_next_count(address, now);
                None
            }
            DrainMessageBody::Report(report) => self.on_report(address, from, report, host, now),
            DrainMessageBody::Terminate => {
                self.end_draining_at_next_count(address, now);
                None
            }
        }
    }

    /// Terminates the connections that a server is draining; `None` is this server.
    pub(super) fn terminate(&mut self, server: Option<usize>, now: Time) {
        let Some(server) = server else {
            for draining in self.draining.values_mut() {
                draining.until = now;
            }
            return;
        };

        let reported = self.reports.keys().filter(|(_, from)| *from == server);
        let messages =
            reported.map(|&(address, _)| DrainMessage { address, body: DrainMessageBody::Terminate });
        self.send(Some(server), messages.collect());
    }
}
