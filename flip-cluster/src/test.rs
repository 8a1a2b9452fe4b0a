//! Test your own handlers without sockets, under tokio's paused clock.
//!
//! Members on a [`Network`] run the same code as in production, as tasks of the test's runtime. A
//! minute of cluster time takes a fraction of a second, and the same seed gives the same run.
//!
//! ```
//! use std::time::Duration;
//!
//! use flip::test::Network;
//! use flip::{Cluster, Lease, Shard};
//! use tokio::time::sleep;
//!
//! async fn serve(lease: Lease<Shard>) {
//!     lease.revoked().await;
//! }
//!
//! // In a test: #[tokio::test(start_paused = true)], with tokio's feature `test-util`.
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> Result<(), flip::Error> {
//! let net = Network::new(7);
//! let seeds = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
//! let start = async |addr| {
//!     let cluster = Cluster::builder("shop", "secret").bind(addr).seeds(seeds).network(&net).join().await?;
//!     cluster.shards("carts", 16, serve).await
//! };
//! let (a, b, _c) = tokio::try_join!(start(seeds[0]), start(seeds[1]), start(seeds[2]))?;
//! sleep(Duration::from_secs(10)).await;
//!
//! let owner = a.owner_of("alice").unwrap();
//! net.isolate(owner.addr());
//! sleep(Duration::from_secs(10)).await;
//!
//! let others = if owner.addr().ip().to_string() == seeds[0] { b } else { a };
//! assert_ne!(others.owner_of("alice").unwrap(), owner);
//! # Ok(()) }
//! ```
//!
//! To crash a member, drop its [`Cluster`](crate::Cluster) and its systems.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::panic::RefUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fmt, io};

use flip_core::io::StreamFault;
use flip_core::{Node, Time};
use flip_runtime::environment::{BoxFuture, Endpoint, Environment, FilterWatch, Sockets};
use flip_runtime::net::stream::{EXCHANGE_TIMEOUT, StreamEvent};
use flip_runtime::net::udp::UdpEvent;
use flip_runtime::os::lock;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use crate::error::{Error, ErrorKind};

/// The time that a datagram or a frame takes: one tick of tokio's timers.
const TRANSIT_DELAY: Duration = Duration::from_millis(1);
/// The members' clock when the network is created.
const BOOT_TIME: Time = Time::from_millis(1_000);
/// The wall clock at that moment, in milliseconds since 1970.
const WALL_CLOCK_MS: u64 = 1_700_000_000_000;

/// A virtual network. Pass it to [`Builder::network`](crate::Builder::network). Cheap to clone.
///
/// Addresses are arbitrary, and only the names given to [`Network::dns`] resolve. `0.0.0.0`
/// or port 0 gets an unused address.
#[derive(Clone)]
pub struct Network {
    epoch: Instant,
    state: Arc<Mutex<NetworkState>>,
    pub(crate) instrumentation: Option<Arc<dyn Instrumentation>>,
}

/// The task that runs a member.
#[doc(hidden)]
pub type MemberTask = BoxFuture<'static, Result<(), Error>>;

/// The hooks by which flip's own benchmark measures each member. They may change in any release.
#[doc(hidden)]
pub trait Instrumentation: Send + Sync + RefUnwindSafe {
    fn wrap_task(&self, task: MemberTask) -> MemberTask;
    /// This and the next one are called within the member's task.
    fn wrap_endpoint(&self, endpoint: Endpoint) -> Endpoint;
    fn on_turn_end(&self, node: &Node);
}

struct NetworkState {
    random: blake3::OutputReader,
    ports: BTreeMap<SocketAddr, Port>,
    /// The partition of each address that is not in the main one.
    partitions: BTreeMap<SocketAddr, u64>,
    loss: f64,
    dns: BTreeMap<String, Vec<IpAddr>>,
    /// The source of unique numbers for partitions, addresses and generations.
    counter: u64,
}

#[derive(Default)]
struct Port {
    inbox: VecDeque<Packet>,
    arrival: Arc<Notify>,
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

impl Network {
    /// Creates a network without cuts or loss. `seed` decides all random choices, also those of its
    /// members.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let random = blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof();
        let state = NetworkState {
            random,
            ports: [].into(),
            partitions: [].into(),
            loss: 0.0,
            dns: [].into(),
            counter: 0,
        };
        Self { epoch: Instant::now(), state: Arc::new(Mutex::new(state)), instrumentation: None }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn instrumented(self, instrumentation: Arc<dyn Instrumentation>) -> Self {
        Self { instrumentation: Some(instrumentation), ..self }
    }

    pub(crate) fn wrap_task(&self, task: MemberTask) -> MemberTask {
        match &self.instrumentation {
            Some(instrumentation) => instrumentation.wrap_task(task),
            None => task,
        }
    }

    /// Cuts one member off from all others.
    pub fn isolate(&self, member: SocketAddr) {
        self.split([member]);
    }

    /// Cuts these members off from all others. They still reach each other.
    pub fn split(&self, members: impl IntoIterator<Item = SocketAddr>) {
        let state = &mut *lock(&self.state);
        state.counter += 1;
        state.partitions.extend(members.into_iter().map(|member| (member, state.counter)));
    }

    /// Ends all cuts. The loss stays.
    pub fn heal(&self) {
        lock(&self.state).partitions.clear();
    }

    /// Sets the share of datagrams that are lost.
    ///
    /// # Panics
    /// Unless it is from 0 to 1.
    pub fn loss(&self, share: f64) {
        assert!((0.0..=1.0).contains(&share), "the loss must be from 0 to 1, not {share}");
        lock(&self.state).loss = share;
    }

    /// Makes a name resolve to these addresses from now on, for all members. Without addresses, the
    /// name does not exist, like that of a headless Service without pods.
    pub fn dns(&self, name: &str, addresses: impl IntoIterator<Item = IpAddr>) {
        let addresses = addresses.into_iter().collect();
        lock(&self.state).dns.insert(name.to_ascii_lowercase(), addresses);
    }

    pub(crate) fn bind(&self, mut addr: SocketAddr) -> Result<Endpoint, Error> {
        let mut state = lock(&self.state);
        if addr.ip().is_unspecified() || addr.port() == 0 {
            state.counter += 1;
            let unused = Ipv4Addr::from_bits(Ipv4Addr::new(10, 128, 0, 0).to_bits() + state.counter as u32);
            addr = SocketAddr::new(unused.into(), flip_core::config::DEFAULT_PORT);
        }

        if state.ports.contains_key(&addr) {
            return Err(Error::new(ErrorKind::Io, format!("cannot listen on {addr}: another member has it")));
        }
        let arrival = Arc::clone(&state.ports.entry(addr).or_default().arrival);
        drop(state);

        let host = VirtualHost { network: self.clone(), addr };
        let env = Arc::new(host.clone());
        let endpoint = Endpoint { env, sockets: Box::new(VirtualSockets { host, arrival }), addr };
        Ok(match &self.instrumentation {
            Some(instrumentation) => instrumentation.wrap_endpoint(endpoint),
            None => endpoint,
        })
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Network").finish_non_exhaustive()
    }
}

impl NetworkState {
    fn is_cut(&self, from: SocketAddr, to: SocketAddr) -> bool {
        self.partitions.get(&from) != self.partitions.get(&to)
    }

    fn loses_datagram(&mut self) -> bool {
        // Without loss, no random bytes are drawn.
        if self.loss == 0.0 {
            return false;
        }

        let mut bytes = [0; 4];
        self.random.fill(&mut bytes);
        f64::from(u32::from_le_bytes(bytes)) <= self.loss * f64::from(u32::MAX)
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
