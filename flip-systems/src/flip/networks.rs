//! The further networks between the servers: a socket for each of this server's other addresses.
//! [`flip_core`] decides by which one a datagram goes.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flip_core::config::Config;
use tokio::sync::mpsc;

use crate::net::udp::BUFFER;
use crate::net::udp::Received;
use crate::net::udp::UdpPort;

/// How many datagrams may wait for the loop. Later ones are lost, as any may be.
const WAITING: usize = 256;

/// How long a task waits before it checks whether its socket is still needed.
const LOOK: Duration = Duration::from_secs(10);

/// A message from a socket.
#[derive(Debug)]
pub(super) enum Arrival {
    Datagram { from: SocketAddr, data: Vec<u8> },
    Unreachable { addr: SocketAddr },
}

/// The sockets, by the networks in which other servers are.
pub(super) struct Networks {
    ports: HashMap<SocketAddr, Arc<UdpPort>>,
    /// The socket for each address of another server.
    by_address: HashMap<SocketAddr, Arc<UdpPort>>,
    arrivals: (mpsc::Sender<Arrival>, mpsc::Receiver<Arrival>),
}

impl Networks {
    pub(super) fn new(config: &Config) -> Self {
        let mut networks =
            Self { ports: HashMap::new(), by_address: HashMap::new(), arrivals: mpsc::channel(WAITING) };
        networks.configure(config);
        networks
    }

    /// Opens what a config needs, and closes the rest. Call it within a tokio runtime.
    pub(super) fn configure(&mut self, config: &Config) {
        let own = &config.my().more;
        self.ports.retain(|address, _| own.contains(address));
        self.by_address.clear();
        for (network, address) in own.iter().enumerate() {
            let Some(port) = self.port(*address) else { continue };
            let others = config.servers.iter().enumerate().filter(|(at, _)| *at != config.me);
            for there in others.filter_map(|(_, server)| server.more.get(network)) {
                self.by_address.insert(*there, Arc::clone(&port));
            }
        }
    }

    fn port(&mut self, address: SocketAddr) -> Option<Arc<UdpPort>> {
        if let Some(port) = self.ports.get(&address) {
            return Some(Arc::clone(port));
        }
        // The interface may come later: a second network must not keep the first one waiting.
        let port = match UdpPort::bind_ahead(address) {
            Ok(port) => Arc::new(port),
            Err(error) => {
                tracing::error!("{error}: goes on without this network");
                return None;
            }
        };
        let (weak, arrivals) = (Arc::downgrade(&port), self.arrivals.0.clone());
        tokio::spawn(async move {
            let mut buffer = [0; BUFFER];
            while let Some(port) = weak.upgrade() {
                let received = tokio::time::timeout(LOOK, port.recv(&mut buffer)).await;
                let arrival = match received {
                    Ok(Ok(Received::Datagram { from, len })) => {
                        Arrival::Datagram { from, data: buffer[..len].to_vec() }
                    }
                    Ok(Ok(Received::Unreachable { addr })) => Arrival::Unreachable { addr },
                    Ok(Err(_)) => return,
                    Err(_) => continue,
                };
                // The loop may have ended.
                let _ = arrivals.try_send(arrival);
            }
        });
        self.ports.insert(address, Arc::clone(&port));
        Some(port)
    }

    /// Returns the socket for an address of another server, if it is in one of these networks.
    pub(super) fn to(&self, address: SocketAddr) -> Option<&UdpPort> {
        self.by_address.get(&address).map(AsRef::as_ref)
    }

    /// Waits for the next datagram. May be aborted at any time.
    pub(super) async fn next(&mut self) -> Option<Arrival> {
        self.arrivals.1.recv().await
    }
}
