//! Connection draining, as the new holder of an address: this server forwards the packets of older
//! TCP connections to the former holder, which still serves them. Pure logic: each method takes an
//! input and queues `DrainAction`s. The parent module shows the messages of a move.
//!
//! ```text
//!  idle ── ForwardRequest, Report(n) ──► probing ── ProbeAck ──► requested
//!   ▲ ▲                                     │ no ProbeAck:           │ the address is
//!   │ └─────────────────────────────────────┘ ForwardRefused         ▼ taken, or is here
//!   └────────── Report(0), or no report in time ─────────────── forwarding
//!               (if that server was forwarding too, its target becomes ours instead)
//! ```
//!
//! The former holder sends `ForwardRequest` to ask for the forwarding. A *path probe* is a test
//! segment that shows whether forwarded packets reach the former holder, which answers it with
//! `ProbeAck`. `Report(n)` says that the former holder still has n connections. After two moves in
//! a row, the former holder itself forwards to an earlier holder, its *next hop*.
//!
//! The kernel does the forwarding, by an nftables *table* that outlives a restart of the daemon.
//! Each forwarded address has a *session* in `forwardings`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use flip_core::Time;
use flip_core::internal::limits::HANDOVER_TIMEOUT;

use super::{
    DrainAction, DrainHost, DrainProtocol, ForwardingSession, PeerDrainReport, PendingRequest,
    REPORT_TIMEOUT, RequestKind,
};
use crate::ip::tcp::drain::forwarder::EthernetDevice;
use crate::ip::tcp::drain::message::{DrainMessage, DrainMessageBody, DrainReport};
use crate::ip::tcp::drain::path_probe::ForwardRequest;
use crate::linux::mac::Mac;

/// How many ARP or NDP probes the host of a former holder that is down may leave unanswered.
const MAX_UNANSWERED_PROBES: u32 = 4;

impl DrainProtocol {
    /// Begins a planned move to this server, and forgets the requests and answers of earlier moves.
    /// Returns the query that asks `peers`, the other servers that are up, who holds the addresses.
    pub(in crate::ip::tcp::drain) fn query_holder(
        &mut self,
        addresses: Vec<IpAddr>,
        peers: Vec<usize>,
    ) -> PendingRequest {
        for address in &addresses {
            self.forward_requests.remove(address);
            self.path_probes.forget(*address);
            self.non_holders.insert(*address, BTreeSet::new());
        }
        let kind = RequestKind::HolderQuery { peers };
        PendingRequest { kind, addresses, attempts: 0, retry_at: Time::ZERO }
    }

    /// Returns when the path probe for an address times out; `None` if none is under way.
    pub(in crate::ip::tcp::drain) fn path_probe_deadline(&self, address: IpAddr, now: Time) -> Option<Time> {
        let left = self.path_probes.time_left(address, now);
        (!left.is_zero()).then(|| now + left)
    }

    /// Returns the forwarding to set up right before an address is put on `device`, if its former
    /// holder has asked for that.
    pub(in crate::ip::tcp::drain) fn take_forward_request(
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

    /// Handles a request to forward, and probes its path unless that was verified recently. Returns
    /// the reply, if there is one yet. The former holder repeats its request, so a failed probe is
    /// noticed on a later call.
    pub(super) fn on_forward_request(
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

        let is_path_verified = self.path_probes.verify_or_enqueue(request, now);
        if is_path_verified {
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
    pub(super) fn accept_forward_request(
        &mut self,
        request: ForwardRequest,
        host: &dyn DrainHost,
        now: Time,
    ) {
        if let Some(device) = host.device_holding(request.address) {
            let session = ForwardingSession::new(request, device, now);
            self.actions.push_back(DrainAction::StartForwarding(session));
        } else {
            self.forward_requests.insert(request.address, (request, now));
        }
    }

    /// Records whether the nftables table may exist, and so has to be deleted once it is unused.
    pub(in crate::ip::tcp::drain) const fn set_table_may_exist(&mut self, may_exist: bool) {
        self.table_may_exist = may_exist;
    }

    /// Records whether the daemon's previous run left its table behind.
    pub(in crate::ip::tcp::drain) const fn on_recovered(&mut self, table_exists: bool, now: Time) {
        self.table_may_exist = table_exists;
        self.recovered_at = now;
    }

    pub(in crate::ip::tcp::drain) fn on_forwarding_started(&mut self, session: ForwardingSession) {
        self.forwardings.insert(session.path.address, session);
    }

    pub(in crate::ip::tcp::drain) fn on_forwarding_failed(&mut self, address: IpAddr) {
        self.forwardings.remove(&address);
    }

    /// Returns all sessions, to be set up again after their table was damaged.
    pub(in crate::ip::tcp::drain) fn take_forwardings(&mut self) -> Vec<ForwardingSession> {
        std::mem::take(&mut self.forwardings).into_values().collect()
    }

    /// Records that this server holds an address, on a device with this MAC address. If it was
    /// still draining the address, those connections are ordinary ones again.
    pub(in crate::ip::tcp::drain) fn on_address_taken(&mut self, address: IpAddr, mac: Mac) {
        self.stop_draining(address);
        self.confirm_forwarding(address, mac);
    }

    /// Sends `ForwardConfirmed` to the former holder, if packets are forwarded to one.
    pub(in crate::ip::tcp::drain) fn confirm_forwarding(&mut self, address: IpAddr, mac: Mac) {
        if let Some(session) = self.forwardings.get(&address) {
            let body = DrainMessageBody::ForwardConfirmed(mac);
            self.send(Some(session.former_holder), vec![DrainMessage { address, body }]);
        }
    }

    pub(in crate::ip::tcp::drain) fn stop_forwarding(&mut self, address: IpAddr) {
        if self.forwardings.remove(&address).is_some() {
            self.actions.push_back(DrainAction::StopForwarding(address));
        }
    }

    /// Handles the report of a server that drains `address`. Returns the reply, if one is needed.
    ///
    /// Reports of all servers are stored, because `bypass_former_holder` may later need that of the
    /// next hop.
    pub(super) fn on_report(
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
    pub(in crate::ip::tcp::drain) fn down_former_holders(
        &self,
        up: &[usize],
    ) -> BTreeMap<usize, EthernetDevice> {
        let down = self.forwardings.values().filter(|session| !up.contains(&session.former_holder));
        down.map(|session| (session.former_holder, session.path.device.clone())).collect()
    }

    /// Records an ARP or NDP probe to the host of a server. After several without a reply, the
    /// server counts as gone.
    pub(in crate::ip::tcp::drain) fn on_host_probe_sent(&mut self, server: usize, now: Time) {
        for session in self.forwardings.values_mut().filter(|session| session.former_holder == server) {
            session.unanswered_probes += 1;
            if session.unanswered_probes > MAX_UNANSWERED_PROBES {
                session.report_deadline = session.report_deadline.min(now);
            }
        }
    }

    /// Records that the host with this MAC address is alive. Its daemon may be restarting.
    pub(in crate::ip::tcp::drain) fn on_host_reply(&mut self, mac: Mac) {
        for session in self.forwardings.values_mut().filter(|session| session.path.to == mac) {
            session.unanswered_probes = 0;
        }
    }

    /// Stops forwarding to former holders whose report is overdue, and returns these addresses.
    /// Also deletes the table once it is unused.
    pub(in crate::ip::tcp::drain) fn expire_silent_holders(&mut self, now: Time) -> Vec<IpAddr> {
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
