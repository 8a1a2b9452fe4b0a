//! The steps of connection draining that run while an item moves. The new holder forwards the
//! packets of draining connections to the former holder.
//!
//! The hooks of the ip system call these steps in the following order:
//!
//! ```text
//!  new holder (`alive` hook)                    former holder (`down` hook)
//!  ─────────────────────────                    ───────────────────────────
//!  query_former_holder                          request_forwarding
//!  start_item_forwarding                        start_draining
//!  (the address is added)                       (the address is removed)
//!  confirm_forwarding, or cancel_forwarding     report_draining
//! ```
//!
//! `run_protocol` gives the state machine (the module `protocol`) an input, and carries out its
//! actions. A *hidden* address accepts packets, but does not answer ARP or NDP.
//!
//! `item` is an index into `AddressState::items`.

use std::net::IpAddr;
use std::sync::Arc;

use flip_core::event::Reason;

use super::ConnectionsByAddress;
use super::protocol::{DrainingAddress, KERNEL_EXPIRY_MARGIN};
use crate::ip::{AddressState, IpManager};
use crate::linux::clock;

impl IpManager {
    /// Asks who holds the addresses of an item, before this server takes it in a planned move.
    pub(crate) async fn query_former_holder(self: &Arc<Self>, item: usize, reason: Reason) {
        let addresses = self.drainable_addresses(item, reason);
        if addresses.is_empty() {
            return;
        }

        let peers = self.peers_up(&self.lock());
        let request = self.draining.lock().protocol.query_holder(addresses, peers);
        self.run_drain_request(request).await;
    }

    /// Starts forwarding to the former holders that asked for it, right before an item comes up.
    pub(crate) async fn start_item_forwarding(self: &Arc<Self>, item: usize, reason: Reason) {
        if !is_planned(reason) {
            return;
        }

        let address_indexes = self.lock().items[item].addresses.clone();
        for address_index in address_indexes {
            let (address, device) = {
                let state = self.lock();
                (state.addresses[address_index].net.addr(), state.drain_device_of(address_index))
            };

            self.run_protocol_until_done(|protocol, _, now| protocol.path_probe_deadline(address, now)).await;
            let session = self.run_protocol(|protocol, host, now| {
                protocol.take_forward_request(address, device, host, now)
            });
            if let Some(session) = session {
                self.start_forwarding(session).await;
            }
        }
        self.ensure_drain_polling();
    }

    /// Confirms to the former holders of an item that it is here, and that they can drain.
    pub(crate) fn confirm_forwarding(self: &Arc<Self>, item: usize) {
        self.run_protocol(|protocol, host, _| {
            for (address, mac) in host.state.drain_macs(host.state.items[item].addresses.clone()) {
                protocol.on_address_taken(address, mac);
            }
        });
    }

    /// Stops forwarding for an item that failed to come up.
    pub(crate) fn cancel_forwarding(self: &Arc<Self>, item: usize) {
        self.run_protocol(|protocol, host, _| {
            for address in host.state.ips_of(item) {
                protocol.stop_forwarding(address);
            }
        });
    }

    /// Asks the new holder to forward the open connections of an item that is about to leave.
    /// Returns the addresses for which the new holder has confirmed the forwarding, each with its
    /// open connections.
    pub(crate) async fn request_forwarding(
        self: &Arc<Self>,
        item: usize,
        reason: Reason,
    ) -> ConnectionsByAddress {
        let addresses = self.drainable_addresses(item, reason);
        if addresses.is_empty() {
            return Vec::new();
        }

        let mut to_drain = self.open_connections(addresses).await;
        to_drain.retain(|(_, open)| !open.is_empty());

        let addresses = to_drain.iter().map(|(address, _)| *address).collect();
        let request = self.draining.lock().protocol.request_forwarding(addresses);
        self.run_drain_request(request).await;

        let driver = self.draining.lock();
        to_drain.retain(|(address, _)| driver.protocol.is_confirmed(*address));
        to_drain
    }

    /// Hides the addresses of an item that is about to leave, for the connections in `to_drain`.
    pub(crate) fn start_draining(
        &self,
        state: &mut AddressState,
        item: usize,
        to_drain: ConnectionsByAddress,
    ) {
        for (address, open) in to_drain {
            let address_index = state.items[item]
                .addresses
                .clone()
                .find(|address_index| state.addresses[*address_index].net.addr() == address);
            let Some(hidden) =
                address_index.and_then(|address_index| state.hidden_address(address_index, &open))
            else {
                continue;
            };
            let Some(timeout) = self.drain_timeout(address) else { continue };

            let ttl = timeout + KERNEL_EXPIRY_MARGIN;
            if let Err(error) = hidden.install(&mut state.netlink, state.mark, ttl) {
                tracing::warn!(%address, %error, "cannot start draining; open connections will be dropped");
                continue;
            }

            let connections = u32::try_from(open.len()).unwrap_or(u32::MAX);
            tracing::info!(%address, connections, "draining open connections");
            let draining = DrainingAddress { hidden, until: clock::now() + timeout, connections };
            self.draining.lock().protocol.on_address_hidden(draining);
        }
    }

    /// Reports to the other servers which connections this one still serves after an item has left.
    pub(crate) fn report_draining(self: &Arc<Self>, item: usize) {
        let mut addresses: Vec<_> = self.lock().ips_of(item).collect();
        addresses.retain(|address| self.drain_timeout(*address).is_some());
        if !addresses.is_empty() {
            self.run_protocol(|protocol, _, now| protocol.on_addresses_released(&addresses, now));
            self.ensure_drain_polling();
        }
    }

    /// Returns the addresses of an item that are drained when it moves for this reason.
    fn drainable_addresses(&self, item: usize, reason: Reason) -> Vec<IpAddr> {
        if !is_planned(reason) || self.connections.get().is_none_or(|connections| !connections.drains_any()) {
            return Vec::new();
        }
        let state = self.lock();
        let addresses = state.drain_macs(state.items[item].addresses.clone()).into_iter();
        addresses.map(|(ip, _)| ip).filter(|ip| self.drain_timeout(*ip).is_some()).collect()
    }
}

/// Returns whether a move for this reason is planned, so that the former holder is healthy.
const fn is_planned(reason: Reason) -> bool {
    matches!(reason, Reason::Home | Reason::Leave | Reason::Failback | Reason::Drain | Reason::Shutdown)
}
