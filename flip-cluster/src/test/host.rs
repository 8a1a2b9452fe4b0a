//! One member's clock and sockets on the virtual `Network` of a test. They take the place of the
//! operating system, by the two traits through which the event loop does all its I/O.
//!
//! A datagram is put into the receiver's `Port`, with the time at which it arrives. A TCP request
//! (a *frame*) goes to the channel that the receiver has registered as its listener.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use flip_core::Time;
use flip_core::io::StreamFault;
use flip_runtime::environment::{BoxFuture, Endpoint, Environment, FilterWatch, Sockets};
use flip_runtime::net::stream::{EXCHANGE_TIMEOUT, StreamEvent};
use flip_runtime::net::udp::UdpEvent;
use flip_runtime::os::lock;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use super::Network;

/// The time that a datagram or a frame takes: one tick of tokio's timers.
const TRANSIT_DELAY: Duration = Duration::from_millis(1);
/// The members' clock when the network is created.
const BOOT_TIME: Time = Time::from_millis(1_000);

/// The wall clock at that moment, in milliseconds since 1970.
const WALL_CLOCK_MS: u64 = 1_700_000_000_000;

/// Returns the clock and the sockets of the member at `addr`. `arrival` is that of its `Port`.
pub(super) fn endpoint(network: Network, addr: SocketAddr, arrival: Arc<Notify>) -> Endpoint {
    let host = VirtualHost { network, addr };
    let env = Arc::new(host.clone());
    Endpoint { env, sockets: Box::new(VirtualSockets { host, arrival }), addr }
}

/// The receiving side of one address.
#[derive(Default)]
pub(super) struct Port {
    inbox: VecDeque<Packet>,
    /// Wakes the member when a packet is put into `inbox`.
    pub(super) arrival: Arc<Notify>,
    listener: Option<mpsc::Sender<StreamEvent>>,
}

/// A datagram or an ICMP error on its way to a port.
struct Packet {
    arrives_at: Instant,
    event: UdpEvent,
    data: Vec<u8>,
}

impl Port {
    fn push(&mut self, event: UdpEvent, data: Vec<u8>) {
        self.inbox.push_back(Packet { arrives_at: Instant::now() + TRANSIT_DELAY, event, data });
        self.arrival.notify_one();
    }

    fn next_arrival(&self) -> Option<Instant> {
        self.inbox.front().map(|packet| packet.arrives_at)
    }

    fn pop_arrived(&mut self) -> Option<Packet> {
        if self.next_arrival()? > Instant::now() {
            return None;
        }
        self.inbox.pop_front()
    }
}

#[derive(Clone)]
struct VirtualHost {
    network: Network,
    addr: SocketAddr,
}

impl VirtualHost {
    /// Takes as long as a frame does. Across a cut it times out.
    async fn transmit(&self, peer: SocketAddr) -> io::Result<()> {
        let is_cut = lock(&self.network.state).is_cut(self.addr, peer);
        if is_cut {
            sleep(EXCHANGE_TIMEOUT).await;
            return Err(io::ErrorKind::TimedOut.into());
        }

        sleep(TRANSIT_DELAY).await;
        Ok(())
    }
}

impl Environment for VirtualHost {
    fn now(&self) -> Time {
        BOOT_TIME + self.network.epoch.elapsed()
    }

    fn generation(&self) -> u64 {
        let mut state = lock(&self.network.state);
        state.counter += 1;
        WALL_CLOCK_MS + self.network.epoch.elapsed().as_millis() as u64 + state.counter
    }

    fn has_virtual_clock(&self) -> bool {
        true
    }

    fn random(&self, buffer: &mut [u8]) -> io::Result<()> {
        lock(&self.network.state).random.fill(buffer);
        Ok(())
    }

    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<IpAddr>, String>> {
        Box::pin(async move {
            sleep(TRANSIT_DELAY).await;
            let addresses = lock(&self.network.state).dns.get(&name.to_ascii_lowercase()).cloned();
            match addresses {
                Some(addresses) if !addresses.is_empty() => Ok(addresses),
                _ => Err("no such name; see `Network::dns`".to_owned()),
            }
        })
    }

    fn exchange(&self, to: SocketAddr, data: Vec<u8>) -> BoxFuture<'static, io::Result<Vec<u8>>> {
        let host = self.clone();
        Box::pin(async move {
            host.transmit(to).await?;
            let listener = lock(&host.network.state).ports.get(&to).and_then(|port| port.listener.clone());
            let listener = listener.ok_or(io::ErrorKind::ConnectionRefused)?;

            let (reply, response) = oneshot::channel();
            listener
                .send(StreamEvent::Request { data, reply })
                .await
                .map_err(|_| io::ErrorKind::ConnectionRefused)?;
            let response = response.await;

            host.transmit(to).await?;
            response.map_err(|_| io::ErrorKind::UnexpectedEof.into())
        })
    }
}

struct VirtualSockets {
    host: VirtualHost,
    arrival: Arc<Notify>,
}

impl VirtualSockets {
    fn with_port<T>(&self, access: impl FnOnce(&mut Port) -> T) -> T {
        access(lock(&self.host.network.state).ports.entry(self.host.addr).or_default())
    }
}

impl Sockets for VirtualSockets {
    fn serve(&self, _: FilterWatch, frames: mpsc::Sender<StreamEvent>) -> BoxFuture<'static, ()> {
        self.with_port(|port| port.listener = Some(frames));
        Box::pin(std::future::pending())
    }

    fn ask(
        &self,
        to: SocketAddr,
        data: Vec<u8>,
        frames: mpsc::Sender<StreamEvent>,
    ) -> BoxFuture<'static, ()> {
        let exchange = self.host.exchange(to, data);
        Box::pin(async move {
            let event = match exchange.await {
                Ok(response) => StreamEvent::Reply(response),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    StreamEvent::Failed { to, fault: StreamFault::Closed }
                }
                Err(error) => StreamEvent::Failed { to, fault: StreamFault::Unreachable(error.to_string()) },
            };
            // The member may have stopped meanwhile.
            let _ = frames.send(event).await;
        })
    }

    fn send_to(&self, data: &[u8], to: SocketAddr) {
        let from = self.host.addr;
        let mut state = lock(&self.host.network.state);
        if state.is_cut(from, to) || state.loses_datagram() {
            return;
        }

        if let Some(port) = state.ports.get_mut(&to) {
            port.push(UdpEvent::Datagram { from, len: data.len() }, data.to_vec());
        } else {
            // A host answers a datagram to a closed port with an ICMP error.
            state.ports.entry(from).or_default().push(UdpEvent::Unreachable { addr: to }, Vec::new());
        }
    }

    fn try_recv(&mut self, buffer: &mut [u8]) -> Option<UdpEvent> {
        let Packet { event, data, .. } = self.with_port(Port::pop_arrived)?;
        buffer[..data.len()].copy_from_slice(&data);
        Some(event)
    }

    fn wait(&mut self, deadline: Option<Time>) -> BoxFuture<'_, io::Result<()>> {
        let deadline = deadline.map(|at| self.host.network.epoch + at.since(BOOT_TIME));
        Box::pin(async move {
            loop {
                let next_arrival = self.with_port(|port| port.next_arrival());
                let wake_at = [next_arrival, deadline].into_iter().flatten().min();
                tokio::select! {
                    biased;
                    () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => return Ok(()),
                    () = self.arrival.notified(), if next_arrival.is_none() => {}
                }
            }
        })
    }
}

impl Drop for VirtualSockets {
    fn drop(&mut self) {
        lock(&self.host.network.state).ports.remove(&self.host.addr);
    }
}
