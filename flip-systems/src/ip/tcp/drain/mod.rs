//! Connection draining (the setting `finish`): after a planned move, the former holder of an
//! address serves its open TCP connections until they close.
//!
//! The kernels carry the traffic. The new holder forwards the packets of older connections with
//! nftables ([`forwarder`]), and the former holder accepts them on an address that nobody else can
//! see ([`hidden_address`]). So a daemon can restart without breaking a connection: it finds what
//! its previous run left in the kernel, and learns the rest from the reports of its peers. If
//! either daemon is gone for good, kernel timeouts clean up.
//!
//! [`protocol`] decides, and [`driver`] carries out its actions. [`hooks`] has the steps of a move.
//! This file has the shared state, and the entry points for a restart, a shutdown, and the messages
//! of other servers.
//!
//! If a request to drain gets no answer, the address moves as if `finish` were not set.
//! There is also no draining after a failed health check or the death of the
//! holder, because the holder then cannot serve its connections anyway.
//!
//! An operator sees the `netdev` table `flip-older` on the new holder, and a rule for the routing
//! table 1718380912 ("flip" in ASCII) on the former holder. Both are restored if a firewall or
//! systemd-networkd deletes them.
//!
//! The new holder forwards every connection that did not begin on the new holder. The alternative,
//! a list of connections from the former holder, would have to be sent before the address moves,
//! and would miss the connections that begin meanwhile.
//!
//! A *mark* is the protocol number on a daemon's addresses, routes and rules. The daemons of one
//! host count their marks up from `PROTOCOL`.

mod driver;
mod forwarder;
pub(crate) mod hidden_address;
mod hooks;
mod message;
pub(crate) mod path_probe;
mod protocol;
#[cfg(test)]
mod tests;

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use flip_core::Time;
use flip_core::id::ItemRef;
use flip_runtime::os::lock;
use ipnet::IpNet;
use tokio::sync::Notify;

use self::forwarder::{EthernetDevice, Forwarder};
use self::hidden_address::{HiddenAddress, SharedRules};
use self::protocol::{DrainHost, DrainProtocol, DrainingAddress, KERNEL_EXPIRY_MARGIN};
use crate::ip::address::PROTOCOL;
use crate::ip::{AddressState, BackgroundTask, IpManager, RemovalResult};
use crate::linux::clock;
use crate::linux::mac::Mac;
use crate::linux::netlink::Netlink;
use crate::linux::sockdiag::TcpConnection;

/// Addresses with their open connections.
pub(crate) type ConnectionsByAddress = Vec<(IpAddr, Vec<TcpConnection>)>;

/// The connection draining of one daemon.
pub(crate) struct ConnectionDrain {
    /// Lock order: the [`AddressState`] first, then this.
    driver: Mutex<DrainDriver>,
    /// Wakes the steps of a move that wait for an answer of another server.
    message_received: Notify,
}

/// The protocol and its kernel state. They share a lock, so that the kernel sees actions in order.
#[derive(Default)]
struct DrainDriver {
    protocol: DrainProtocol,
    forwarder: Forwarder,
    /// The protocol number on this daemon's addresses, routes and rules.
    mark: u8,
    /// Until when this server listens for path probes, for IPv4 and for IPv6. A path probe is a
    /// test segment by which the new holder checks that forwarded packets arrive here.
    listen_until: [Option<Time>; 2],
    /// The task that counts the draining connections, while there is work for it.
    poll_task: Option<BackgroundTask>,
    /// The task that restores the nftables table.
    watch_task: Option<BackgroundTask>,
}

impl ConnectionDrain {
    pub(crate) fn new(mark: u8) -> Self {
        let driver =
            DrainDriver { forwarder: Forwarder::new(mark - PROTOCOL), mark, ..DrainDriver::default() };
        Self { driver: Mutex::new(driver), message_received: Notify::new() }
    }

    /// Returns whether the older connections of an address are forwarded to its former holder.
    pub(crate) fn is_forwarding(&self, address: IpAddr) -> bool {
        self.lock().protocol.forwardings.contains_key(&address)
    }

    fn lock(&self) -> MutexGuard<'_, DrainDriver> {
        // Nothing panics between two changes that belong together.
        lock(&self.driver)
    }
}

impl DrainDriver {
    /// Changes the forwarding of an address, or gives it up if the kernel refuses. Returns whether
    /// the change was made.
    fn change_forwarding(
        &mut self,
        address: IpAddr,
        change: impl FnOnce(&mut Forwarder) -> io::Result<()>,
    ) -> bool {
        let Err(error) = change(&mut self.forwarder) else { return true };

        tracing::warn!(%address, %error, "nftables forwarding failed; open connections will be dropped");
        self.protocol.on_forwarding_failed(address);
        let _ = self.forwarder.stop_forwarding(address);
        false
    }

    /// Puts back the routes and rules of hidden addresses that other programs deleted. Also deletes
    /// the local routes that the kernel added, with which programs of this host would connect to
    /// the hidden address instead of the new holder.
    fn restore_routing(&self) {
        let Ok(mut netlink) = Netlink::open() else { return };
        for (address, draining) in &self.protocol.draining {
            let ttl = draining.until.since(clock::now()) + KERNEL_EXPIRY_MARGIN;
            let added = draining.hidden.add_routing(&mut netlink, self.mark, ttl);
            let deleted = hidden_address::delete_local_route(&mut netlink, *address);
            if let Err(error) = added.and(deleted) {
                tracing::warn!(%address, %error, "cannot restore a route or routing rule used for connection \
                    draining");
            }
        }
    }

    /// Takes over what the daemon's previous run left in the kernel.
    fn recover(&mut self, state: &AddressState, now: Time) -> io::Result<()> {
        let mut netlink = Netlink::open()?;
        for (address, lifetime) in hidden_address::list_installed(&mut netlink, self.mark)? {
            let address_index = state.conflicts.address_indexes_of(address).next();
            // An address that is no longer configured, or cannot be drained any more, is removed.
            let Some(hidden) =
                address_index.and_then(|address_index| state.hidden_address(address_index, &[]))
            else {
                hidden_address::remove(&mut netlink, self.mark, address, SharedRules::Keep)?;
                continue;
            };

            tracing::info!(%address, "still draining connections from before the restart");
            // The kernel's lifetime exceeds the deadline of the connections by this margin, so that
            // the daemon can still reset them.
            let until = now + lifetime.saturating_sub(KERNEL_EXPIRY_MARGIN);
            // The real number is unknown until the next count. Zero would tell the other servers
            // that draining has finished.
            self.protocol.on_address_hidden(DrainingAddress { hidden, until, connections: 1 });
        }

        let in_use: Vec<_> = self.protocol.draining.keys().copied().collect();
        hidden_address::remove_stale(&mut netlink, self.mark, &in_use)?;
        self.protocol.on_recovered(self.forwarder.table_exists(), now);
        Ok(())
    }
}

impl AddressState {
    /// Returns the device of an address that can be drained: it is on Ethernet, and has no routes,
    /// rules or macvlan that would leave with it.
    fn drain_device_of(&self, address_index: usize) -> Option<EthernetDevice> {
        let address = &self.addresses[address_index];
        if !address.has_no_macvlan_or_routing() || address.has_prefix_route {
            return None;
        }

        let link = self.link_of(address).filter(|link| link.has_arp())?;
        Some(EthernetDevice { index: link.index, name: link.name.clone(), mac: link.mac? })
    }

    /// Returns those of these addresses that can be drained, each with its device's MAC address.
    fn drain_macs(&self, address_indexes: impl Iterator<Item = usize>) -> Vec<(IpAddr, Mac)> {
        address_indexes
            .filter_map(|address_index| {
                Some((self.addresses[address_index].net.addr(), self.drain_device_of(address_index)?.mac))
            })
            .collect()
    }

    /// Describes the hidden form of an address whose connections are `open`; `None` if it cannot be
    /// drained.
    fn hidden_address(&self, address_index: usize, open: &[TcpConnection]) -> Option<HiddenAddress> {
        let address = self.addresses[address_index].net.addr();
        let same_network =
            self.host_addresses.iter().find(|net| net.contains(&address) && net.addr() != address);
        Some(HiddenAddress {
            address,
            device: self.drain_device_of(address_index)?,
            host_address: same_network.map(IpNet::addr),
            has_local_clients: open.iter().any(|connection| connection.remote.0 == address),
        })
    }
}

/// The locked address state, as the protocol sees it.
struct HostView<'a> {
    manager: &'a IpManager,
    state: MutexGuard<'a, AddressState>,
}

impl DrainHost for HostView<'_> {
    fn drain_timeout(&self, address: IpAddr) -> Option<Duration> {
        self.manager.drain_timeout(address)
    }

    fn device_for(&self, address: IpAddr) -> Option<EthernetDevice> {
        self.state
            .conflicts
            .address_indexes_of(address)
            .find_map(|address_index| self.state.drain_device_of(address_index))
    }

    fn device_holding(&self, address: IpAddr) -> Option<EthernetDevice> {
        self.state.drain_device_of(self.state.present_index_of(address)?)
    }

    fn has_mac(&self, mac: Mac) -> bool {
        self.state.links.values().any(|link| link.mac == Some(mac))
    }
}

impl IpManager {
    /// Handles another server's message about [`crate::system::bus::topic::DRAINING`].
    pub(crate) fn handle_drain_message(self: &Arc<Self>, from: usize, data: &[u8]) {
        self.run_protocol(|protocol, host, now| protocol.receive(from, &message::unpack(data), host, now));
        self.draining.message_received.notify_waiters();
        self.ensure_table_watch();
        self.ensure_drain_polling();
    }

    /// Handles an ARP or NDP reply, which may come from a former holder whose daemon is down.
    pub(crate) fn on_former_holder_reply(&self, mac: Mac) {
        self.draining.lock().protocol.on_host_reply(mac);
    }

    /// Resumes the draining and forwarding that the daemon's previous run left in the kernel.
    pub(crate) fn recover_draining(self: &Arc<Self>) {
        let state = self.lock();
        let recovered = self.draining.lock().recover(&state, clock::now());
        drop(state);

        if let Err(error) = recovered {
            tracing::warn!(%error, "cannot resume connection draining after the restart");
        }
        self.ensure_drain_polling();
    }

    /// Notifies the other servers that this daemon is about to stop, and that its host keeps
    /// serving the open connections.
    pub(crate) fn notify_drain_shutdown(self: &Arc<Self>) {
        self.run_protocol(|protocol, host, now| {
            let addresses = &host.state.addresses;
            let mut held = host
                .state
                .drain_macs((0..addresses.len()).filter(|address_index| addresses[*address_index].present));
            held.retain(|(address, _)| self.drain_timeout(*address).is_some());
            protocol.on_shutdown(&held, now);
        });
    }

    /// Resets the connections that the server with this number is draining; `None` is this server.
    pub(crate) fn terminate_draining(self: &Arc<Self>, server: Option<usize>) {
        self.run_protocol(|protocol, _, now| protocol.terminate(server, now));
    }

    /// Returns all known draining connections: their item, the number of the server that serves
    /// them (`None` for this one), their count and their deadline.
    pub(crate) fn draining_connections(&self) -> Vec<(ItemRef, Option<usize>, u32, Time)> {
        let state = self.lock();
        let driver = self.draining.lock();

        let own = driver
            .protocol
            .draining
            .iter()
            .map(|(&address, draining)| (address, None, draining.connections, draining.until));
        let reported =
            driver.protocol.reports.iter().map(|(&(address, server), report)| {
                (address, Some(server), report.connections, report.until)
            });

        let mut all = Vec::new();
        for (address, server, connections, until) in own.chain(reported) {
            if let Some(address_index) = state.conflicts.address_indexes_of(address).next() {
                all.push((state.items[state.item_of(address_index)].item_ref, server, connections, until));
            }
        }
        all
    }

    /// Returns how long the connections of an address may drain; `None` without `finish`.
    fn drain_timeout(&self, address: IpAddr) -> Option<Duration> {
        self.connections.get()?.drain_timeout(address)
    }

    pub(crate) fn members_up(&self) -> Vec<usize> {
        self.bus.as_ref().map_or_else(Vec::new, |bus| bus.members())
    }

    async fn open_connections(&self, addresses: Vec<IpAddr>) -> ConnectionsByAddress {
        let Some(connections) = self.connections.get().cloned() else { return Vec::new() };
        // The runtime may shut down meanwhile.
        tokio::task::spawn_blocking(move || connections.list_open(&addresses)).await.unwrap_or_default()
    }
}

/// Removes the hidden addresses and forwarding tables of the daemons with these marks, none of
/// which may be running.
///
/// # Errors
/// When the kernel cannot list its addresses, routes or rules.
pub(crate) fn release(marks: impl Iterator<Item = u8>) -> io::Result<Vec<RemovalResult>> {
    let mut netlink = Netlink::open()?;
    let mut removed = Vec::new();
    for mark in marks {
        for (address, _) in hidden_address::list_installed(&mut netlink, mark)? {
            let error = hidden_address::remove(&mut netlink, mark, address, SharedRules::Keep).err();
            removed.push(RemovalResult { what: format!("the draining address {address}"), error });
        }
        hidden_address::remove_stale(&mut netlink, mark, &[])?;
        Forwarder::new(mark - PROTOCOL).delete_table();
    }
    Ok(removed)
}
