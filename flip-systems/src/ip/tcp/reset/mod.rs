//! Handles the TCP connections to an address that moves. The holder that gives up the address kills
//! its own connections. If the holder has died, the new holder resets its clients. There are three
//! mechanisms, two of which the config has to switch on.
//!
//! **The sweep** always runs: it destroys the sockets that an address leaves behind, a moment after
//! the address has gone. Otherwise a client on this host would wait for a quarter of an hour. And a
//! remote client that reconnects from the same port, as NFS does, would hang once the address is
//! back here, because the old socket would still answer.
//!
//! **`kill_connections`**: before the address is removed, every connection to it is destroyed in
//! the kernel (sock_diag(7), like `ss -K`). The kernel sends each client a reset while the address
//! is still here, so the client reconnects at once, and the service's sockets are freed. When a
//! lease ends, nothing may delay the release, so the sockets are left to the sweep.
//!
//! **`tickle`**: the holder publishes its connected clients to the other servers ([`publisher`],
//! [`page`], [`table`]). The server that takes the address sends each client a "tickle ACK", as
//! CTDB does: an out-of-window acknowledgement ([`packet`]), whose answer makes the new holder's
//! kernel send a reset. So a client that is idle, or waits for a reply, learns of a dead holder at
//! once.
//!
//! All of this is best effort: a failure is logged once, and the address moves anyway.
//!
//! Each client is tickled three times in three seconds; a client behind a NAT is reached only while
//! the NAT knows the connection. The lists hold 1,024 clients of one address and 131,072 in all,
//! and cost at most 40 datagrams a second for each server.

pub(crate) mod packet;
mod page;
mod publisher;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant};

use flip_core::config::{
    IP_FINISH, IP_KILL_CONNECTIONS, IP_TICKLE, IsolationPolicy, Item, System, read_finish,
};
use rustix::io::Errno;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::sync::Semaphore;

use self::page::{ClientPage, TcpClient};
use self::publisher::{ClientPublisher, SCAN_INTERVAL, SEND_INTERVAL};
use self::table::PeerClientTable;
use crate::ip::BackgroundTask;
use crate::linux::nftables::Nftables;
use crate::linux::sockdiag::{self, SockDiag, SocketEnd, TcpConnection};
use crate::linux::{clock, conntrack, interfaces};
use crate::system::bus::{Bus, topic};
use crate::system::capability_missing;
use flip_runtime::os::lock;

/// The delay and the sequence number of each tickle ACK to a client. The client's receive window is
/// unknown, but it cannot contain both 0 and 2^31, so at least one round is out of the window. The
/// first round is repeated, because it may be sent before the neighbours know the new holder.
const TICKLE_ROUNDS: [(Duration, u32); 3] =
    [(Duration::ZERO, 0), (Duration::from_secs(1), 1 << 31), (Duration::from_secs(3), 0)];
/// How many tickle ACKs are sent at once.
const TICKLE_BURST_LEN: usize = 20;
/// The pause after each burst. That allows 2,000 a second, for all addresses together.
const TICKLE_BURST_INTERVAL: Duration = Duration::from_millis(10);
/// How often connections are listed again, to find those that were opened meanwhile.
const KILL_ROUNDS: usize = 3;
/// How long an address may be away before its connections are killed. After a change of its
/// definition it is back at once, and they survive.
const SWEEP_DELAY: Duration = Duration::from_millis(500);
/// How long killing them may take.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(2);

/// The addresses whose connections need handling.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConnectionPolicy {
    /// Those with `kill_connections`.
    pub(crate) kill: BTreeSet<IpAddr>,
    /// Those with `tickle`.
    pub(crate) tickle: BTreeSet<IpAddr>,
    /// Those with `finish`, and how long their connections may drain.
    pub(crate) finish: BTreeMap<IpAddr, Duration>,
}

/// Returns the addresses of these items, according to the settings of their system.
pub(crate) fn connection_policy(system: &System, items: &[&Item]) -> ConnectionPolicy {
    let kills = is_enabled(system, IP_KILL_CONNECTIONS);
    let tickles = is_enabled(system, IP_TICKLE);
    let finish = system.config.get(IP_FINISH).and_then(read_finish).filter(|finish| !finish.is_zero());

    let mut policy = ConnectionPolicy::default();
    for item in items {
        let Some(ip) = &item.ip else { continue };
        // Draining lets two servers serve an address at once, so it is off for an item that must
        // never be on two servers.
        let may_drain = item.policy.isolated != IsolationPolicy::Drop;

        for address in ip.parts.iter().map(|part| part.net.addr()) {
            if kills {
                policy.kill.insert(address);
            }
            if tickles {
                policy.tickle.insert(address);
            }
            if may_drain && let Some(finish) = finish {
                policy.finish.insert(address, finish);
            }
        }
    }
    policy
}

fn is_enabled(system: &System, key: &str) -> bool {
    system.config.get(key).and_then(serde_json::Value::as_bool) == Some(true)
}

impl ConnectionPolicy {
    /// Returns the union of several.
    pub(crate) fn union<'a>(all: impl Iterator<Item = &'a Self>) -> Self {
        let mut union = Self::default();
        for policy in all {
            union.kill.extend(&policy.kill);
            union.tickle.extend(&policy.tickle);
            union.finish.extend(&policy.finish);
        }
        union
    }
}

/// The connections of all addresses of one daemon.
#[derive(Clone)]
pub(crate) struct ConnectionResetter(Arc<ResetterState>);

struct ResetterState {
    policy: RwLock<ConnectionPolicy>,
    bus: Arc<Bus>,
    diag: Mutex<Option<SockDiag>>,
    peer_clients: Mutex<PeerClientTable>,
    /// The sockets for IPv4 and IPv6.
    raw_sockets: [OnceLock<Socket>; 2],
    tickle_tasks: Mutex<BTreeMap<IpAddr, BackgroundTask>>,
    /// Addresses that have left, and whose connections are still there.
    pending_sweep: Mutex<BTreeSet<IpAddr>>,
    /// Held by the task that is sending tickle ACKs.
    send_permit: Semaphore,
    /// For each `ResetOperation`, whether a failure was already logged.
    logged: [AtomicBool; 3],
}

#[derive(Clone, Copy)]
enum ResetOperation {
    List,
    Kill,
    Send,
}

impl Drop for ResetterState {
    fn drop(&mut self) {
        lock(&self.tickle_tasks).clear();
        self.sweep();
    }
}

impl ConnectionResetter {
    /// Opens the necessary sockets in the network namespace of the calling thread.
    pub(crate) fn open(policy: ConnectionPolicy, bus: Arc<Bus>) -> Self {
        let mut inner = ResetterState {
            policy: RwLock::default(),
            bus,
            diag: Mutex::new(None),
            peer_clients: Mutex::default(),
            raw_sockets: [OnceLock::new(), OnceLock::new()],
            tickle_tasks: Mutex::default(),
            pending_sweep: Mutex::default(),
            send_permit: Semaphore::new(1),
            logged: Default::default(),
        };
        match SockDiag::open() {
            Ok(diag) => inner.diag = Mutex::new(Some(diag)),
            Err(error) => inner.warn_once(ResetOperation::List, &error),
        }

        let this = Self(Arc::new(inner));
        this.set_policy(policy);
        this
    }

    /// Kills the connections of these addresses after `SWEEP_DELAY`, except for addresses that are
    /// back on this host by then. Needs a runtime. If the resetter is dropped earlier, the
    /// connections are killed at once.
    pub(crate) fn schedule_sweep(&self, addresses: impl Iterator<Item = IpAddr>) {
        let mut departed = lock(&self.0.pending_sweep);
        let is_scheduled = !departed.is_empty();
        departed.extend(addresses);
        if is_scheduled || departed.is_empty() {
            return;
        }

        let inner = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            tokio::time::sleep(SWEEP_DELAY).await;
            if let Some(inner) = inner.upgrade() {
                // An error means that the runtime has shut down.
                let _ = tokio::task::spawn_blocking(move || inner.sweep()).await;
            }
        });
    }

    /// Changes the addresses to handle.
    pub(crate) fn set_policy(&self, policy: ConnectionPolicy) {
        for (v6, slot) in [false, true].into_iter().zip(&self.0.raw_sockets) {
            let is_needed =
                slot.get().is_none() && policy.tickle.iter().any(|address| address.is_ipv6() == v6);
            if !is_needed {
                continue;
            }
            match raw_socket(v6) {
                Ok(socket) => {
                    // No other code sets it.
                    let _ = slot.set(socket);
                }
                Err(error) => self.0.warn_once(ResetOperation::Send, &error),
            }
        }

        *self.0.policy.write().unwrap_or_else(PoisonError::into_inner) = policy;
    }

    fn policy(&self) -> RwLockReadGuard<'_, ConnectionPolicy> {
        self.0.policy.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the clients of any address are shared with other servers.
    pub(crate) fn shares_clients(&self) -> bool {
        !self.policy().tickle.is_empty()
    }

    /// Returns whether any address has `finish`.
    pub(crate) fn drains_any(&self) -> bool {
        !self.policy().finish.is_empty()
    }

    /// Returns how long the connections of an address may drain; `None` without `finish`.
    pub(crate) fn drain_timeout(&self, address: IpAddr) -> Option<Duration> {
        self.policy().finish.get(&address).copied()
    }

    /// Returns the open connections of each address. Blocks for as long as the kernel needs to list
    /// them.
    pub(crate) fn list_open(&self, addresses: &[IpAddr]) -> Vec<(IpAddr, Vec<TcpConnection>)> {
        let mut diag = lock(&self.0.diag);
        let Some(diag) = diag.as_mut() else {
            return addresses.iter().map(|address| (*address, Vec::new())).collect();
        };

        let translated = dnat_connections(addresses);
        let mut lists = Vec::new();
        for &address in addresses {
            let found = self.0.list(diag, &[address], SocketEnd::Local, sockdiag::OPEN_STATES);
            let mut open = found.unwrap_or_default();
            open.extend(translated.iter().filter(|connection| connection.local.0 == address));
            lists.push((address, open));
        }
        lists
    }

    /// Kills the connections of a draining address. Blocks for `limit` at most.
    pub(crate) fn kill_draining(&self, address: IpAddr, limit: Duration) {
        let killed = self.0.kill(&[address], SocketEnd::Local, Instant::now() + limit);
        if killed > 0 {
            tracing::info!(%address, connections = killed, "drain timeout reached: the remaining \
                 connections were reset");
        }
    }

    /// Returns whether the clients of this address are shared with other servers.
    pub(crate) fn is_shared(&self, address: IpAddr) -> bool {
        self.policy().tickle.contains(&address)
    }

    /// Publishes the clients of the addresses that `held` returns to the other servers, until it
    /// returns `None`.
    pub(crate) async fn publish_clients(
        self,
        generation: u32,
        held: impl Fn() -> Option<Vec<IpAddr>> + Send,
    ) {
        let mut publisher = ClientPublisher::new(generation);
        loop {
            let next_scan = tokio::time::Instant::now() + SCAN_INTERVAL;
            let Some(addresses) = held() else { return };

            // If the connections cannot be listed, nothing is published: an empty list would make
            // the other servers forget the clients.
            if let Some(lists) = self.list_clients(addresses).await {
                for address in publisher.update(lists, clock::now()) {
                    tracing::warn!(
                        %address,
                        "more than {} clients are connected: clients beyond this limit will not be reset \
                         after a takeover",
                        page::MAX_REPORTED_CLIENTS
                    );
                }
            }

            while publisher.has_queued() {
                for page in publisher.next_batch() {
                    // If too many messages are waiting, the next version repeats this one.
                    let _ = self.0.bus.send(None, topic::CONNECTIONS, page);
                }
                tokio::time::sleep(SEND_INTERVAL).await;
            }
            tokio::time::sleep_until(next_scan).await;
        }
    }

    /// Returns the clients of each of these addresses; `None` if they cannot be listed.
    async fn list_clients(&self, addresses: Vec<IpAddr>) -> Option<BTreeMap<IpAddr, Vec<TcpClient>>> {
        if addresses.is_empty() {
            return Some(BTreeMap::new());
        }

        // Listing many connections takes longer than the loop may wait.
        let inner = Arc::clone(&self.0);
        tokio::task::spawn_blocking(move || inner.clients(addresses)).await.ok()?
    }

    /// Handles another server's message about [`topic::CONNECTIONS`].
    pub(crate) fn handle_message(&self, from: usize, data: &[u8]) {
        let Some(page) = ClientPage::decode(data).filter(|page| self.is_shared(page.address)) else { return };
        tracing::debug!(address = %page.address, clients = page.clients.len(), from, "received a list of connected clients");
        lock(&self.0.peer_clients).receive(from, page, clock::now());
    }

    /// Sends tickle ACKs to the clients of the former holder of an address, which is now here on
    /// the interface with this index. Must be called within a runtime.
    pub(crate) fn start_tickling(&self, address: IpAddr, index: u32) {
        if !self.is_shared(address) {
            return;
        }
        let clients = lock(&self.0.peer_clients).take(address, clock::now());
        if clients.is_empty() {
            return;
        }

        tracing::info!(%address, clients = clients.len(), "resetting client connections to the former holder");
        let task = BackgroundTask::spawn(Arc::clone(&self.0).tickle_rounds(address, index, clients));
        lock(&self.0.tickle_tasks).insert(address, task);
    }

    /// Stops sending tickle ACKs, because the address is about to leave.
    pub(crate) fn stop_tickling(&self, address: IpAddr) {
        lock(&self.0.tickle_tasks).remove(&address);
    }

    /// Returns those of these addresses whose connections have to be killed.
    pub(crate) fn to_kill(&self, addresses: impl Iterator<Item = IpAddr>) -> Vec<IpAddr> {
        let policy = self.policy();
        addresses.filter(|address| policy.kill.contains(address)).collect()
    }

    /// Kills all connections to these addresses, within `limit`.
    pub(crate) async fn kill(&self, addresses: Vec<IpAddr>, limit: Duration) {
        if addresses.is_empty() {
            return;
        }

        let inner = Arc::clone(&self.0);
        let deadline = Instant::now() + limit;
        let shown = addresses.clone();
        let task = tokio::task::spawn_blocking(move || inner.kill(&addresses, SocketEnd::Any, deadline));
        // An error means that the runtime has shut down.
        if let Ok(killed @ 1..) = task.await {
            tracing::info!(addresses = ?shown, connections = killed, "connections ended");
        }
    }
}

/// Returns the connections to these addresses that this host forwards by DNAT, as to a container.
/// They have no socket here.
fn dnat_connections(addresses: &[IpAddr]) -> Vec<TcpConnection> {
    let mut found = Vec::new();
    for v6 in [false, true] {
        if !addresses.iter().any(|address| address.is_ipv6() == v6) {
            continue;
        }

        let listed =
            Nftables::open().and_then(|mut netfilter| conntrack::dnat_connections(&mut netfilter, v6));
        // The kernel may have no connection tracking, and then there is no DNAT.
        let Ok(connections) = listed else { continue };
        found.extend(connections.into_iter().filter(|connection| addresses.contains(&connection.local.0)));
    }
    found
}

impl ResetterState {
    /// Lists the connections of any number of addresses. Logs a failure, and returns `None` then.
    fn list(
        &self,
        diag: &mut SockDiag,
        ips: &[IpAddr],
        end: SocketEnd,
        states: u32,
    ) -> Option<Vec<TcpConnection>> {
        let mut found = Vec::new();
        for chunk in ips.chunks(sockdiag::MAX_FILTER_ADDRESSES) {
            match diag.connections(chunk, end, states) {
                Ok(connections) => found.extend(connections),
                Err(error) => {
                    self.warn_once(ResetOperation::List, &error);
                    return None;
                }
            }
        }
        Some(found)
    }

    /// Returns the clients that are connected to each of these addresses; `None` if the kernel does
    /// not list them.
    fn clients(&self, addresses: Vec<IpAddr>) -> Option<BTreeMap<IpAddr, Vec<TcpClient>>> {
        let mut lists: BTreeMap<_, Vec<_>> = addresses.iter().map(|address| (*address, Vec::new())).collect();

        let mut diag = lock(&self.diag);
        let found = self.list(diag.as_mut()?, &addresses, SocketEnd::Local, sockdiag::ESTABLISHED_STATES)?;

        for connection in found.into_iter().chain(dnat_connections(&addresses)) {
            let (address, server_port) = connection.local;
            let (ip, port) = connection.remote;
            // A connection from the address to itself dies with this host.
            if ip != address {
                lists.entry(address).or_default().push(TcpClient { ip, port, server_port });
            }
        }
        Some(lists)
    }

    async fn tickle_rounds(self: Arc<Self>, address: IpAddr, index: u32, clients: Vec<TcpClient>) {
        let start = tokio::time::Instant::now();
        for (after, sequence) in TICKLE_ROUNDS {
            tokio::time::sleep_until(start + after).await;
            for chunk in clients.chunks(TICKLE_BURST_LEN) {
                // Bursts for several addresses take turns. The semaphore is never closed.
                let _turn = self.send_permit.acquire().await;
                for client in chunk {
                    self.tickle(address, index, *client, sequence);
                }
                tokio::time::sleep(TICKLE_BURST_INTERVAL).await;
            }
        }
    }

    fn tickle(&self, address: IpAddr, index: u32, client: TcpClient, sequence: u32) {
        let packet = packet::tickle((address, client.server_port), (client.ip, client.port), sequence);
        let Some(packet) = packet else { return };
        let Some(socket) = self.raw_sockets[usize::from(address.is_ipv6())].get() else { return };

        let to: SocketAddr = match client.ip {
            IpAddr::V4(v4) => (v4, 0).into(),
            IpAddr::V6(v6) => {
                let scope = if v6.is_unicast_link_local() { index } else { 0 };
                SocketAddrV6::new(v6, 0, 0, scope).into()
            }
        };

        match socket.send_to(&packet, &to.into()) {
            Ok(_) => {}
            // The queue is full; the next round repeats this.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => self.warn_once(ResetOperation::Send, &error),
        }
    }

    /// Kills the connections of addresses that have left and are not back. Only the local end is
    /// matched, so connections from this host to the new holder stay.
    fn sweep(&self) {
        let departed = std::mem::take(&mut *lock(&self.pending_sweep));
        if departed.is_empty() {
            return;
        }

        let Ok(present) = interfaces::addresses() else { return };
        let absent: Vec<_> = departed.difference(&present).copied().collect();
        let killed = self.kill(&absent, SocketEnd::Local, Instant::now() + SWEEP_TIMEOUT);
        if killed > 0 {
            tracing::info!(connections = killed, "closed connections to released addresses");
        }
    }

    /// Kills all connections that have one of these addresses at that `end`. Returns their number.
    fn kill(&self, addresses: &[IpAddr], end: SocketEnd, deadline: Instant) -> usize {
        let mut killed = 0;
        let mut diag = lock(&self.diag);
        let Some(diag) = diag.as_mut() else { return 0 };

        for _ in 0..KILL_ROUNDS {
            let found = self.list(diag, addresses, end, sockdiag::OPEN_STATES).unwrap_or_default();
            if found.is_empty() {
                return killed;
            }

            for connection in found {
                if Instant::now() >= deadline {
                    let first = addresses.first();
                    tracing::warn!(?first, killed, "timed out closing connections");
                    return killed;
                }
                if let Err(error) = diag.destroy(&connection) {
                    self.warn_once(ResetOperation::Kill, &error);
                    return killed;
                }
                killed += 1;
            }
        }
        killed
    }

    /// Logs a failure once.
    fn warn_once(&self, operation: ResetOperation, error: &io::Error) {
        if self.logged[operation as usize].swap(true, Ordering::Relaxed) {
            return;
        }

        let (cannot, missing, effect) = match operation {
            ResetOperation::List => (
                "list TCP connections",
                "the kernel was built without CONFIG_INET_DIAG, or the inet_diag and tcp_diag modules \
                 are missing",
                "connections will not be closed when an address moves",
            ),
            ResetOperation::Kill => (
                "close TCP connections",
                "the kernel was built without CONFIG_INET_DIAG_DESTROY",
                "clients will not detect a moved address until they send data or time out",
            ),
            ResetOperation::Send => (
                "reset clients after a takeover",
                "the kernel does not support raw sockets",
                "idle clients will not detect a failover until they time out",
            ),
        };

        let why = match Errno::from_io_error(error) {
            Some(Errno::OPNOTSUPP | Errno::NOENT | Errno::PROTONOSUPPORT) => missing.to_owned(),
            Some(Errno::PERM) if matches!(operation, ResetOperation::Send) => {
                capability_missing("CAP_NET_RAW")
            }
            Some(Errno::PERM) => capability_missing("CAP_NET_ADMIN"),
            Some(_) | None => error.to_string(),
        };
        tracing::warn!("cannot {cannot}: {why}; {effect}");
    }
}

/// Opens a socket that sends whole packets, and receives none (raw(7), IPPROTO_RAW).
fn raw_socket(v6: bool) -> io::Result<Socket> {
    let domain = if v6 { Domain::IPV6 } else { Domain::IPV4 };
    Socket::new(domain, Type::RAW.nonblocking().cloexec(), Some(Protocol::from(libc::IPPROTO_RAW)))
}
