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
//! Each server has two states for an address, one for each role. After two moves in a row (A to B
//! to C), B has both roles: C forwards to B, which drains its own connections and forwards those of
//! A. A is then B's *next hop*.
//!
//! ```text
//!  As new holder:
//!
//!  idle ── ForwardRequest, Report(n) ──► probing ── ProbeAck ──► requested
//!   ▲ ▲                                     │ no ProbeAck:           │ the address is
//!   │ └─────────────────────────────────────┘ ForwardRefused         ▼ taken, or is here
//!   └────────── Report(0), or no report in time ─────────────── forwarding
//!               (if that server was forwarding too, its target becomes ours instead)
//!
//!  As former holder:
//!
//!  holding ── ForwardConfirmed ──► confirmed ── the address leaves ──► draining
//!     │ ForwardRefused, or no answer                                     │ no connection is left,
//!     ▼                                                                  │ deadline, Terminate,
//!   idle ◄──────────────────────── sends Report(0) ──────────────────────┘ or ForwardRefused
//! ```
//!
//! Messages may be lost, late or duplicated. `HolderQuery` and `ForwardRequest` are retried, and
//! `Report(n)` is periodic; a lost `Report(0)` is made up for by a timeout. Messages carry no
//! sequence number, so one that is delayed until the next move of its address counts for that move.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use flip_core::Time;
use flip_core::internal::limits::HANDOVER_TIMEOUT;

use super::ConnectionsByAddress;
use super::forwarder::{EthernetDevice, ForwardingPath};
use super::hidden_address::HiddenAddress;
use super::message::{DrainMessage, DrainMessageBody, DrainReport};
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
/// The same for a daemon that was stopped gracefully, for instance for an upgrade.
const REPORT_AFTER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the kernel keeps hidden addresses and forwarding entries past the deadline of the
/// connections, so that a daemon can still reset these.
pub(super) const KERNEL_EXPIRY_MARGIN: Duration = Duration::from_secs(15);
/// How many ARP or NDP probes the host of a former holder that is down may leave unanswered.
const MAX_UNANSWERED_PROBES: u32 = 4;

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
    table_may_exist: bool,
    /// When this daemon started, and took over what its previous run left in the kernel.
    recovered_at: Time,

    // As former holder.
    /// State "confirmed".
    confirmed: BTreeSet<IpAddr>,
    /// The addresses for which `ForwardRefused` has arrived.
    refused: BTreeSet<IpAddr>,
    /// State "draining".
    pub(super) draining: BTreeMap<IpAddr, DrainingAddress>,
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
                self.expire_now(address, now);
                None
            }
            DrainMessageBody::Report(report) => self.on_report(address, from, report, host, now),
            DrainMessageBody::Terminate => {
                self.expire_now(address, now);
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

/// The role of the new holder.
impl DrainProtocol {
    /// Begins a planned move to this server. `peers` are the other servers that are up.
    pub(super) fn query_holder(&mut self, addresses: Vec<IpAddr>, peers: Vec<usize>) -> PendingRequest {
        for address in &addresses {
            self.forward_requests.remove(address);
            self.path_probes.forget(*address);
            self.non_holders.insert(*address, BTreeSet::new());
        }
        let kind = RequestKind::HolderQuery { peers };
        PendingRequest { kind, addresses, attempts: 0, retry_at: Time::ZERO }
    }

    /// Returns when the path probe for an address times out; `None` if none is under way.
    pub(super) fn path_probe_deadline(&self, address: IpAddr, now: Time) -> Option<Time> {
        let left = self.path_probes.time_left(address, now);
        (!left.is_zero()).then(|| now + left)
    }

    /// Returns the forwarding to set up right before an address is put on `device`, if its former
    /// holder has asked for that.
    pub(super) fn take_forward_request(
        &mut self,
        address: IpAddr,
        device: Option<EthernetDevice>,
        host: &dyn DrainHost,
        now: Time,
    ) -> Option<ForwardingSession> {
        if self.path_probes.has_failed(address, now) {
            tracing::info!(
                %address,
                "cannot forward to the former holder, so open connections will be dropped: the network \
                 filters source addresses"
            );
        }

        let (mut request, accepted_at) = self.forward_requests.remove(&address)?;
        // A request of this age belongs to an earlier move.
        if now.since(accepted_at) >= HANDOVER_TIMEOUT {
            return None;
        }
        request.drain_timeout = host.drain_timeout(address)?;
        Some(ForwardingSession::new(request, device?, now))
    }

    /// Returns the reply, if there is one yet.
    fn on_forward_request(
        &mut self,
        request: ForwardRequest,
        host: &dyn DrainHost,
        now: Time,
    ) -> Option<DrainMessageBody> {
        let address = request.address;
        let device = host.device_for(address)?;
        let is_here = host.device_holding(address).is_some();
        let former_holder = self.forwardings.get(&address).map(|session| session.former_holder);
        // This is a repeated request, and forwarding is already set up.
        if is_here && former_holder == Some(request.from) {
            return Some(DrainMessageBody::ForwardConfirmed(device.mac));
        }

        if self.path_probes.verify_or_enqueue(request, now) {
            self.accept_forward_request(request, host, now);
            return None;
        }

        self.actions.push_back(DrainAction::ProbePath(request.path(device)));
        // Only a server that holds the address may refuse. A request goes to all servers, and a
        // refusal would end the draining although the real new holder can forward.
        let has_failed = is_here && self.path_probes.has_failed(address, now);
        has_failed.then_some(DrainMessageBody::ForwardRefused)
    }

    /// Acts on a request whose path is verified. If the address is here already, forwarding starts
    /// now. Otherwise the request is stored for `take_forward_request`.
    fn accept_forward_request(&mut self, request: ForwardRequest, host: &dyn DrainHost, now: Time) {
        if let Some(device) = host.device_holding(request.address) {
            let session = ForwardingSession::new(request, device, now);
            self.actions.push_back(DrainAction::StartForwarding(session));
        } else {
            self.forward_requests.insert(request.address, (request, now));
        }
    }

    /// Records whether the nftables table may exist, and so has to be deleted once it is unused.
    pub(super) const fn set_table_may_exist(&mut self, may_exist: bool) {
        self.table_may_exist = may_exist;
    }

    /// Records whether the daemon's previous run left its table behind.
    pub(super) const fn on_recovered(&mut self, table_exists: bool, now: Time) {
        self.table_may_exist = table_exists;
        self.recovered_at = now;
    }

    pub(super) fn on_forwarding_started(&mut self, session: ForwardingSession) {
        self.forwardings.insert(session.path.address, session);
    }

    pub(super) fn on_forwarding_failed(&mut self, address: IpAddr) {
        self.forwardings.remove(&address);
    }

    /// Returns all sessions, to be set up again after their table was damaged.
    pub(super) fn take_forwardings(&mut self) -> Vec<ForwardingSession> {
        std::mem::take(&mut self.forwardings).into_values().collect()
    }

    /// Records that this server holds an address, on a device with this MAC address. If it was
    /// still draining the address, those connections are ordinary ones again.
    pub(super) fn on_address_taken(&mut self, address: IpAddr, mac: Mac) {
        self.stop_draining(address);
        self.confirm_forwarding(address, mac);
    }

    /// Sends `ForwardConfirmed` to the former holder, if packets are forwarded to one.
    pub(super) fn confirm_forwarding(&mut self, address: IpAddr, mac: Mac) {
        if let Some(session) = self.forwardings.get(&address) {
            let body = DrainMessageBody::ForwardConfirmed(mac);
            self.send(Some(session.former_holder), vec![DrainMessage { address, body }]);
        }
    }

    pub(super) fn stop_forwarding(&mut self, address: IpAddr) {
        if self.forwardings.remove(&address).is_some() {
            self.actions.push_back(DrainAction::StopForwarding(address));
        }
    }

    /// Returns the reply, if one is needed.
    fn on_report(
        &mut self,
        address: IpAddr,
        from: usize,
        report: DrainReport,
        host: &dyn DrainHost,
        now: Time,
    ) -> Option<DrainMessageBody> {
        let DrainReport { connections, time_left, report_timeout, mac, next_hop } = report;
        let report_deadline = now + report_timeout;

        if connections == 0 {
            self.reports.remove(&(address, from));
        } else {
            let stored = PeerDrainReport { connections, until: now + time_left, mac, report_deadline };
            self.reports.insert((address, from), stored);
        }

        if let Some(session) = self.forwardings.get_mut(&address)
            && session.former_holder == from
        {
            session.report_deadline = report_deadline;
            session.next_hop = Some(next_hop);
            if connections == 0 {
                tracing::info!(%address, "the previous holder of the address has finished draining \
                    connections");
                self.bypass_former_holder(address, now);
            }
            return None;
        }
        if connections == 0 {
            return None;
        }

        // The sender is draining, and this server does not forward to it directly.
        let device = host.device_holding(address)?;
        let request = ForwardRequest { from, address, to: mac, drain_timeout: time_left };
        match self.forwardings.get(&address) {
            // Our former holder forwards to the sender, or may still report that it does.
            Some(session) if session.next_hop.is_none_or(|next_hop| next_hop == mac) => None,
            // The sender is more than two hops away. Frames are forwarded at most twice, so its
            // connections cannot be reached and have to be reset.
            Some(_) => Some(DrainMessageBody::Terminate),
            // The table from before the restart still forwards, and this report shows where to.
            None if self.table_may_exist && now.since(self.recovered_at) < REPORT_TIMEOUT => {
                let session = ForwardingSession::new(request, device, now);
                let session = ForwardingSession { report_deadline, next_hop: Some(next_hop), ..session };
                self.on_forwarding_started(session);
                None
            }
            // The server that forwarded to the sender has died, and this server has taken the
            // address from it. The report is treated as a request to forward.
            None => self.on_forward_request(request, host, now),
        }
    }

    /// Stops forwarding to a former holder that has no connections left, or has fallen silent. If
    /// that former holder was itself forwarding to a server that still drains, this server now
    /// forwards to that server directly.
    fn bypass_former_holder(&mut self, address: IpAddr, now: Time) {
        let Some(session) = self.forwardings.get_mut(&address) else { return };
        let mut reports = self.reports.iter();
        let next = reports.find(|((of, _), report)| *of == address && Some(report.mac) == session.next_hop);
        let Some((&(_, server), report)) = next else {
            self.stop_forwarding(address);
            return;
        };

        session.former_holder = server;
        session.path.to = report.mac;
        session.report_deadline = report.report_deadline;
        session.next_hop = None;
        session.unanswered_probes = 0;

        let ttl = session.until.since(now);
        self.actions.push_back(DrainAction::Redirect { path: session.path.clone(), ttl });
    }

    /// Returns the former holders that are not among the members that are `up`, each with the local
    /// device towards it. Their kernels may still serve the connections.
    pub(super) fn down_former_holders(&self, up: &[usize]) -> BTreeMap<usize, EthernetDevice> {
        let down = self.forwardings.values().filter(|session| !up.contains(&session.former_holder));
        down.map(|session| (session.former_holder, session.path.device.clone())).collect()
    }

    /// Records an ARP or NDP probe to the host of a server. After several without a reply, the
    /// server counts as gone.
    pub(super) fn on_host_probe_sent(&mut self, server: usize, now: Time) {
        for session in self.forwardings.values_mut().filter(|session| session.former_holder == server) {
            session.unanswered_probes += 1;
            if session.unanswered_probes > MAX_UNANSWERED_PROBES {
                session.report_deadline = session.report_deadline.min(now);
            }
        }
    }

    /// Records that the host with this MAC address is alive. Its daemon may be restarting.
    pub(super) fn on_host_reply(&mut self, mac: Mac) {
        for session in self.forwardings.values_mut().filter(|session| session.path.to == mac) {
            session.unanswered_probes = 0;
        }
    }

    /// Stops forwarding to former holders whose report is overdue, and returns these addresses.
    pub(super) fn expire_silent_holders(&mut self, now: Time) -> Vec<IpAddr> {
        self.reports.retain(|_, report| report.report_deadline > now);
        let silent = self.forwardings.iter().filter(|(_, session)| session.report_deadline <= now);
        let silent: Vec<_> = silent.map(|(address, _)| *address).collect();

        for address in &silent {
            tracing::info!(%address, "the former holder stopped sending drain reports: its connections are \
                lost");
            self.bypass_former_holder(*address, now);
        }

        // After a restart, the table from the previous run still forwards, while `forwardings` is
        // empty until the first reports arrive. So the table is kept for one report timeout.
        let is_unused = self.forwardings.is_empty() && now.since(self.recovered_at) >= REPORT_TIMEOUT;
        if self.table_may_exist && is_unused {
            self.actions.push_back(DrainAction::DeleteTable);
        }
        silent
    }
}

/// The role of the former holder.
impl DrainProtocol {
    /// Begins a planned move of addresses with open connections away from this server.
    pub(super) fn request_forwarding(&mut self, addresses: Vec<IpAddr>) -> PendingRequest {
        self.refused.clear();
        PendingRequest { kind: RequestKind::ForwardRequest, addresses, attempts: 0, retry_at: Time::ZERO }
    }

    /// Returns whether the new holder of an address forwards to this server.
    pub(super) fn is_confirmed(&self, address: IpAddr) -> bool {
        self.confirmed.contains(&address)
    }

    /// Acknowledges a path probe that came from the MAC address `prober`.
    pub(super) fn on_path_probe(&mut self, address: IpAddr, prober: Mac) {
        self.send(None, vec![DrainMessage { address, body: DrainMessageBody::ProbeAck(prober) }]);
    }

    /// Records that an address is hidden in the kernel.
    pub(super) fn on_address_hidden(&mut self, draining: DrainingAddress) {
        self.draining.insert(draining.hidden.address, draining);
    }

    /// Reports to all servers after these addresses have left, whether they are draining or not.
    pub(super) fn on_addresses_released(&mut self, addresses: &[IpAddr], now: Time) {
        let mut messages = self.own_reports(now);
        for &address in addresses {
            if !self.draining.contains_key(&address) {
                // Another server may be forwarding to this one, even since an earlier move.
                self.confirmed.remove(&address);
                messages.push(self.final_report(address));
            }
        }
        self.send(None, messages);
    }

    /// Takes the open connections of the draining addresses, and reports to all servers.
    pub(super) fn on_connections_counted(&mut self, counted: &ConnectionsByAddress, now: Time) {
        let mut messages = Vec::new();
        for &(address, ref open) in counted {
            // The address may have come back meanwhile.
            let Some(draining) = self.draining.get_mut(&address) else { continue };
            draining.connections = u32::try_from(open.len()).unwrap_or(u32::MAX);
            // A local program may have connected just before the address was hidden.
            draining.hidden.has_local_clients |= open.iter().any(|connection| connection.remote.0 == address);
            if open.is_empty() || draining.until <= now {
                self.stop_draining(address);
                tracing::info!(%address, "finished draining connections");
                messages.push(self.final_report(address));
            }
        }

        if !self.draining.is_empty() {
            self.actions.push_back(DrainAction::RestoreRouting);
        }
        messages.extend(self.own_reports(now));
        self.send(None, messages);
    }

    /// Prepares for a graceful stop: requests forwarding for the addresses that are `held` here,
    /// and reports with a timeout that is long enough for a restart.
    pub(super) fn on_shutdown(&mut self, held: &[(IpAddr, Mac)], now: Time) {
        self.shutting_down = true;

        let mut messages = Vec::new();
        for &(address, mac) in held {
            messages.push(DrainMessage { address, body: DrainMessageBody::ForwardRequest(mac) });
        }
        messages.extend(self.own_reports(now));
        self.send(None, messages);
    }

    fn expire_now(&mut self, address: IpAddr, now: Time) {
        if let Some(draining) = self.draining.get_mut(&address) {
            draining.until = now;
        }
    }

    fn stop_draining(&mut self, address: IpAddr) {
        self.confirmed.remove(&address);
        if self.draining.remove(&address).is_some() {
            let is_last = self.draining.keys().all(|other| other.is_ipv4() != address.is_ipv4());
            self.actions.push_back(DrainAction::RemoveHiddenAddress { address, is_last });
        }
    }

    fn own_reports(&self, now: Time) -> Vec<DrainMessage> {
        let report_timeout = if self.shutting_down { REPORT_AFTER_SHUTDOWN_TIMEOUT } else { REPORT_TIMEOUT };
        let reports = self.draining.iter().map(|(&address, draining)| {
            let report = DrainReport {
                connections: draining.connections,
                time_left: draining.until.since(now),
                report_timeout,
                mac: draining.hidden.device.mac,
                next_hop: self.next_hop(address),
            };
            DrainMessage { address, body: DrainMessageBody::Report(report) }
        });
        reports.collect()
    }

    /// Returns `Report(0)`.
    fn final_report(&self, address: IpAddr) -> DrainMessage {
        let report = DrainReport { next_hop: self.next_hop(address), ..DrainReport::NONE };
        DrainMessage { address, body: DrainMessageBody::Report(report) }
    }

    /// Returns the MAC address to which this server forwards an address; zero if it does not.
    fn next_hop(&self, address: IpAddr) -> Mac {
        self.forwardings.get(&address).map_or(Mac([0; 6]), |session| session.path.to)
    }
}
