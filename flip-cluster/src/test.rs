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
//! To crash a member, drop its [`Cluster`](crate::Cluster) and its systems. A handler that
//! needs one of them must have a [weak](crate::Cluster::weak) one. [`TestLease`] tests a handler
//! without any cluster.

mod host;
mod lease;
mod pause;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::panic::RefUnwindSafe;
use std::sync::{Arc, Mutex};

use flip_core::Node;
use flip_runtime::environment::{BoxFuture, Endpoint};
use flip_runtime::os::lock;
use tokio::time::Instant;

use self::host::Port;
pub use self::lease::TestLease;
pub(crate) use self::pause::PauseSwitch;
use crate::error::{Error, ErrorKind};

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
    /// The pairs of members that are cut off from each other, the lower address first.
    cut_links: BTreeSet<(SocketAddr, SocketAddr)>,
    /// Of the last member that was started with each address.
    pause_switches: BTreeMap<SocketAddr, PauseSwitch>,
    loss: f64,
    dns: BTreeMap<String, Vec<IpAddr>>,
    /// The source of unique numbers for partitions, addresses and generations.
    counter: u64,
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
            cut_links: [].into(),
            pause_switches: [].into(),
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

    /// Cuts the link between two members, in both directions. They still reach all others.
    pub fn cut(&self, one: SocketAddr, other: SocketAddr) {
        lock(&self.state).cut_links.insert((one.min(other), one.max(other)));
    }

    /// Ends all cuts. The loss and the pauses stay.
    pub fn heal(&self) {
        let mut state = lock(&self.state);
        state.partitions.clear();
        state.cut_links.clear();
    }

    /// Pauses a member and its handlers, as SIGSTOP does. Its clock goes on, and its datagrams
    /// wait. Tasks that your program has spawned go on too.
    ///
    /// # Panics
    /// If no member has had this address.
    pub fn pause(&self, member: SocketAddr) {
        self.pause_switch(member).set(true);
    }

    /// Ends the pause of a member.
    ///
    /// # Panics
    /// If no member has had this address.
    pub fn resume(&self, member: SocketAddr) {
        self.pause_switch(member).set(false);
    }

    pub(crate) fn pause_switch(&self, member: SocketAddr) -> PauseSwitch {
        let switch = lock(&self.state).pause_switches.get(&member).cloned();
        switch.unwrap_or_else(|| panic!("no member has the address {member}"))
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
        state.pause_switches.insert(addr, PauseSwitch::new());
        drop(state);

        let endpoint = host::endpoint(self.clone(), addr, arrival);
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
            || self.cut_links.contains(&(from.min(to), from.max(to)))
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
