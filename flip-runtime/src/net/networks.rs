//! Additional networks between the servers: one UDP socket for each of this server's further
//! addresses (`Server::more`). The n-th such address of each server is in the same network.
//!
//! [`flip_core`] chooses the network for each datagram, by the address to which it sends.
//! `HostSockets` then uses the local socket of that network. A task per socket queues what arrives.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flip_core::config::Config;
use tokio::sync::mpsc;

use crate::net::udp::{RECV_BUFFER_SIZE, UdpEvent, UdpPort};

/// How many datagrams may wait for the loop. Further ones are dropped, which the protocol
/// tolerates.
const RECEIVE_QUEUE_CAPACITY: usize = 256;

/// How long a task waits before it checks whether its socket is still needed.
const SOCKET_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A [`UdpEvent`], and the bytes of its datagram.
type QueuedEvent = (UdpEvent, Vec<u8>);

/// The sockets of the additional networks.
pub(crate) struct ExtraNetworks {
    /// The sockets by their local address.
    ports: HashMap<SocketAddr, Arc<UdpPort>>,
    /// For each additional address of another server, the local socket in the same network.
    port_by_peer: HashMap<SocketAddr, Arc<UdpPort>>,
    event_sender: mpsc::Sender<QueuedEvent>,
    events: mpsc::Receiver<QueuedEvent>,
}

impl ExtraNetworks {
    pub(crate) fn new() -> Self {
        let (event_sender, events) = mpsc::channel(RECEIVE_QUEUE_CAPACITY);
        Self { ports: HashMap::new(), port_by_peer: HashMap::new(), event_sender, events }
    }

    /// Opens what a config needs, and closes the rest. Call it within a tokio runtime.
    pub(crate) fn configure(&mut self, config: &Config) {
        let own = &config.my().more;
        self.ports.retain(|address, _| own.contains(address));
        self.port_by_peer.clear();

        for (network, address) in own.iter().enumerate() {
            let Some(port) = self.get_or_bind(*address) else { continue };
            let others = config.servers.iter().enumerate().filter(|(at, _)| *at != config.me);
            for peer_address in others.filter_map(|(_, server)| server.more.get(network)) {
                self.port_by_peer.insert(*peer_address, Arc::clone(&port));
            }
        }
    }

    fn get_or_bind(&mut self, address: SocketAddr) -> Option<Arc<UdpPort>> {
        if let Some(port) = self.ports.get(&address) {
            return Some(Arc::clone(port));
        }

        // The interface may not be up yet, and that must not delay the start.
        let port = match UdpPort::bind_freebind(address) {
            Ok(port) => Arc::new(port),
            Err(error) => {
                tracing::error!("{error}: continuing without this network");
                return None;
            }
        };

        tokio::spawn(forward_events(Arc::downgrade(&port), self.event_sender.clone()));
        self.ports.insert(address, Arc::clone(&port));
        Some(port)
    }

    /// Returns the socket for an address of another server, if it is in one of these networks.
    pub(crate) fn port_for(&self, address: SocketAddr) -> Option<&UdpPort> {
        self.port_by_peer.get(&address).map(AsRef::as_ref)
    }

    /// Waits for the next datagram. Cancel safe.
    pub(crate) async fn recv(&mut self) -> Option<QueuedEvent> {
        self.events.recv().await
    }
}

/// Passes the events of a socket to the loop, until the socket is no longer needed.
async fn forward_events(port: Weak<UdpPort>, events: mpsc::Sender<QueuedEvent>) {
    let mut buffer = [0; RECV_BUFFER_SIZE];
    while let Some(port) = port.upgrade() {
        // The wait keeps the socket alive. The timeout lets go of it now and then, so that a socket
        // which the config has dropped is closed.
        let Ok(received) = tokio::time::timeout(SOCKET_CHECK_INTERVAL, port.recv(&mut buffer)).await else {
            continue;
        };
        // It fails only when the runtime shuts down.
        let Ok(event) = received else { return };

        let data = match event {
            UdpEvent::Datagram { len, .. } => buffer[..len].to_vec(),
            UdpEvent::Unreachable { .. } => Vec::new(),
        };
        // The queue may be full, or the loop may have ended.
        let _ = events.try_send((event, data));
    }
}
