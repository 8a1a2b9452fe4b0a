//! A node's clock, random bytes and network, as a parameter: those of the [`Host`], or virtual ones
//! in a test.
//!
//! The event loop and the code that joins a cluster do their network I/O through two traits.
//! `Environment` has what works without a bound port, and `Sockets` has the node's UDP and TCP
//! ports. `Host` and `HostSockets` implement them with the operating system.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use flip_core::Time;
use flip_core::config::Config;
use tokio::net::TcpListener;

use crate::clock::{self, SuspendDetector, alarm::Alarm};
use crate::net::networks::ExtraNetworks;
pub use crate::net::stream::FilterWatch;
use crate::net::stream::{self, FrameSender};
use crate::net::udp::{UdpEvent, UdpPort};

/// A future whose type is erased.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The clock, random bytes, DNS and outgoing connections. They need no bound port.
pub trait Environment: Send + Sync {
    /// As [`clock::now`].
    fn now(&self) -> Time;
    /// Returns a number that tells this run of a node from earlier ones ([`clock::generation`]).
    fn generation(&self) -> u64;
    /// As [`entropy`](crate::os::entropy).
    fn random(&self, buffer: &mut [u8]) -> io::Result<()>;
    /// As [`resolve_host`](crate::net::lookup::resolve_host).
    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<IpAddr>, String>>;
    /// Sends one request by TCP, and returns the response ([`stream::exchange`]).
    fn exchange(&self, to: SocketAddr, data: Vec<u8>) -> BoxFuture<'static, io::Result<Vec<u8>>>;
    /// Returns whether the clock jumps ahead whenever all tasks wait, as tokio's paused one does.
    #[doc(hidden)]
    fn has_virtual_clock(&self) -> bool {
        false
    }
}

/// The ports of one node, and the timer on which it waits with them.
pub trait Sockets: Send + Sync {
    /// Accepts TCP connections, and passes the requests that `filter` admits to `frames`
    /// ([`stream::serve`]).
    fn serve(&self, filter: FilterWatch, frames: FrameSender) -> BoxFuture<'static, ()>;
    /// Sends one request by TCP, and passes the response or the failure to `frames`
    /// ([`stream::ask`]).
    fn ask(&self, to: SocketAddr, data: Vec<u8>, frames: FrameSender) -> BoxFuture<'static, ()>;
    /// As [`UdpPort::send_to`].
    fn send_to(&self, data: &[u8], to: SocketAddr);
    /// As [`UdpPort::try_recv`].
    fn try_recv(&mut self, buffer: &mut [u8]) -> Option<UdpEvent>;
    /// Waits until `try_recv` may return something, or until `deadline`. Cancel safe.
    fn wait(&mut self, deadline: Option<Time>) -> BoxFuture<'_, io::Result<()>>;
    /// Opens the sockets for the additional networks of a config.
    fn configure(&mut self, _config: &Config) {}

    /// Returns how long the machine was suspended since the last call, if it was
    /// ([`SuspendDetector::noticed`]).
    fn suspended(&mut self) -> Option<Duration> {
        None
    }
}

/// The bound ports of a node, in their environment.
pub struct Endpoint {
    /// The environment.
    pub env: Arc<dyn Environment>,
    /// The ports.
    pub sockets: Box<dyn Sockets>,
    /// The address that the other nodes use.
    pub addr: SocketAddr,
}

/// The operating system.
#[derive(Clone, Copy, Debug, Default)]
pub struct Host {
    /// The source address of connections; none lets the kernel choose.
    pub source: Option<IpAddr>,
}

impl Environment for Host {
    fn now(&self) -> Time {
        clock::now()
    }

    fn generation(&self) -> u64 {
        clock::generation()
    }

    fn random(&self, buffer: &mut [u8]) -> io::Result<()> {
        crate::os::entropy(buffer)
    }

    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<IpAddr>, String>> {
        Box::pin(crate::net::lookup::resolve_host(name))
    }

    fn exchange(&self, to: SocketAddr, data: Vec<u8>) -> BoxFuture<'static, io::Result<Vec<u8>>> {
        let source = self.source;
        Box::pin(async move { stream::exchange(source, to, &data).await })
    }
}

/// The sockets of the operating system.
pub struct HostSockets {
    port: UdpPort,
    listener: Arc<TcpListener>,
    /// The address from which the node sends, for as long as it runs.
    own_ip: IpAddr,
    /// The UDP sockets of this server's further addresses, if the servers share several networks.
    extra_networks: ExtraNetworks,
    /// The event that `wait` has taken from an additional network, until `try_recv` returns it.
    received: Option<(UdpEvent, Vec<u8>)>,
    alarm: Alarm,
    suspend_detector: SuspendDetector,
}

impl HostSockets {
    /// Must be called within the tokio runtime of the two sockets.
    ///
    /// # Errors
    /// When the kernel has no timer to spare.
    pub fn new(port: UdpPort, listener: TcpListener) -> io::Result<Self> {
        Ok(Self {
            own_ip: port.local_addr()?.ip(),
            port,
            listener: Arc::new(listener),
            extra_networks: ExtraNetworks::new(),
            received: None,
            alarm: Alarm::new()?,
            suspend_detector: SuspendDetector::default(),
        })
    }
}

impl Sockets for HostSockets {
    fn serve(&self, filter: FilterWatch, frames: FrameSender) -> BoxFuture<'static, ()> {
        Box::pin(stream::serve_shared(Arc::clone(&self.listener), filter, frames))
    }

    fn ask(&self, to: SocketAddr, data: Vec<u8>, frames: FrameSender) -> BoxFuture<'static, ()> {
        Box::pin(stream::ask(self.own_ip, to, data, frames))
    }

    fn send_to(&self, data: &[u8], to: SocketAddr) {
        self.extra_networks.port_for(to).unwrap_or(&self.port).send_to(data, to);
    }

    fn try_recv(&mut self, buffer: &mut [u8]) -> Option<UdpEvent> {
        let Some((event, data)) = self.received.take() else { return self.port.try_recv(buffer) };
        buffer[..data.len()].copy_from_slice(&data);
        Some(event)
    }

    fn wait(&mut self, deadline: Option<Time>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            tokio::select! {
                biased;
                result = self.alarm.wait(deadline) => result,
                received = self.extra_networks.recv() => {
                    self.received = received;
                    Ok(())
                }
                result = self.port.readable() => result,
            }
        })
    }

    fn configure(&mut self, config: &Config) {
        self.extra_networks.configure(config);
    }

    fn suspended(&mut self) -> Option<Duration> {
        self.suspend_detector.noticed()
    }
}
