//! Connection draining, as the former holder of an address: this server keeps serving its open TCP
//! connections, while the new holder forwards their packets. Pure logic: each method takes an input
//! and queues `DrainAction`s. The parent module shows the messages of a move.
//!
//! ```text
//!  holding ── ForwardConfirmed ──► confirmed ── the address leaves ──► draining
//!     │ ForwardRefused, or no answer                                     │ no connection is left,
//!     ▼                                                                  │ deadline, Terminate,
//!   idle ◄──────────────────────── sends Report(0) ──────────────────────┘ or ForwardRefused
//! ```
//!
//! While it drains, the address is *hidden*: the kernel accepts its packets, but no longer answers
//! ARP or NDP for it. `Report(n)` tells the other servers that n connections are left. All messages
//! of this file go to all servers, which is the meaning of `send(None, ..)`.

use std::net::IpAddr;
use std::time::Duration;

use flip_core::Time;

use super::{DrainAction, DrainProtocol, DrainingAddress, PendingRequest, REPORT_TIMEOUT, RequestKind};
use crate::ip::tcp::drain::ConnectionsByAddress;
use crate::ip::tcp::drain::message::{DrainMessage, DrainMessageBody, DrainReport};
use crate::linux::mac::Mac;

/// How long this server may be silent after a graceful stop, for instance for an upgrade, before
/// the other servers count its connections as gone.
const REPORT_AFTER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);

impl DrainProtocol {
    /// Begins a planned move of addresses with open connections away from this server.
    pub(in crate::ip::tcp::drain) fn request_forwarding(&mut self, addresses: Vec<IpAddr>) -> PendingRequest {
        // A refusal from an earlier move must not count as the answer to this request.
        self.refused.clear();
        PendingRequest { kind: RequestKind::ForwardRequest, addresses, attempts: 0, retry_at: Time::ZERO }
    }

    /// Returns whether the new holder of an address forwards to this server.
    pub(in crate::ip::tcp::drain) fn is_confirmed(&self, address: IpAddr) -> bool {
        self.confirmed.contains(&address)
    }

    /// Acknowledges a *path probe* that came from the MAC address `prober`. The new holder sends
    /// this TCP segment before it starts to forward, to test that forwarded packets arrive here.
    pub(in crate::ip::tcp::drain) fn on_path_probe(&mut self, address: IpAddr, prober: Mac) {
        self.send(None, vec![DrainMessage { address, body: DrainMessageBody::ProbeAck(prober) }]);
    }

    /// Records that an address is hidden in the kernel.
    pub(in crate::ip::tcp::drain) fn on_address_hidden(&mut self, draining: DrainingAddress) {
        self.draining.insert(draining.hidden.address, draining);
    }

    /// Reports to all servers after these addresses have left, whether they are draining or not.
    pub(in crate::ip::tcp::drain) fn on_addresses_released(&mut self, addresses: &[IpAddr], now: Time) {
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
    pub(in crate::ip::tcp::drain) fn on_connections_counted(
        &mut self,
        counted: &ConnectionsByAddress,
        now: Time,
    ) {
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

        // Other programs may have deleted the routes and rules that hidden addresses need, so these
        // are repaired after each count.
        if !self.draining.is_empty() {
            self.actions.push_back(DrainAction::RestoreRouting);
        }
        messages.extend(self.own_reports(now));
        self.send(None, messages);
    }

    /// Prepares for a graceful stop: requests forwarding for the addresses that are `held` here,
    /// and reports with a timeout that is long enough for a restart.
    pub(in crate::ip::tcp::drain) fn on_shutdown(&mut self, held: &[(IpAddr, Mac)], now: Time) {
        self.shutting_down = true;

        let mut messages = Vec::new();
        for &(address, mac) in held {
            messages.push(DrainMessage { address, body: DrainMessageBody::ForwardRequest(mac) });
        }
        messages.extend(self.own_reports(now));
        self.send(None, messages);
    }

    /// Moves the deadline of an address to now, so that the next `on_connections_counted` ends its
    /// draining.
    pub(super) fn end_draining_at_next_count(&mut self, address: IpAddr, now: Time) {
        if let Some(draining) = self.draining.get_mut(&address) {
            draining.until = now;
        }
    }

    pub(super) fn stop_draining(&mut self, address: IpAddr) {
        self.confirmed.remove(&address);
        if self.draining.remove(&address).is_some() {
            // The hidden addresses of one IP family share routing rules, which go with the last
            // one.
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

    /// Returns the MAC address to which this server forwards an address; zero if it does not. After
    /// two moves in a row (A to B to C), B drains its own connections and still forwards those of
    /// A. The next hop in B's report tells C that A's packets are taken care of.
    fn next_hop(&self, address: IpAddr) -> Mac {
        self.forwardings.get(&address).map_or(Mac([0; 6]), |session| session.path.to)
    }
}
