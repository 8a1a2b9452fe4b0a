//! Ends the TCP connections to an address that moves, so that its clients reconnect at once.
//!
//! - The module `kill` destroys the sockets on the server that gives the address up.
//! - The module `tickle` makes the clients of a dead holder notice, from the server that takes
//!   over.
//! - The module `policy` reads from the config which addresses get which treatment.
//!
//! This file has the state that they share, and lists the connections of an address. Connection
//! draining (the setting `finish`), which lets connections end by themselves, uses these lists too.
//!
//! All of this is best effort: a failure is logged once, and the address moves anyway.

mod kill;
pub(crate) mod packet;
mod page;
mod policy;
mod publisher;
mod table;
mod tickle;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use flip_runtime::os::lock;
use rustix::io::Errno;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::sync::Semaphore;

pub(crate) use self::policy::{ConnectionPolicy, connection_policy};
use self::table::PeerClientTable;
use crate::ip::BackgroundTask;
use crate::linux::conntrack;
use crate::linux::nftables::Nftables;
use crate::linux::sockdiag::{self, SockDiag, SocketEnd, TcpConnection};
use crate::system::bus::Bus;
use crate::system::capability_missing;

/// The connections of all addresses of one daemon.
#[derive(Clone)]
pub(crate) struct ConnectionResetter(Arc<ResetterState>);

struct ResetterState {
    policy: RwLock<ConnectionPolicy>,
    bus: Arc<Bus>,
    sock_diag: Mutex<Option<SockDiag>>,
    /// The clients that other servers have reported for their addresses.
    peer_clients: Mutex<PeerClientTable>,
    /// The sockets that send tickle ACKs, for IPv4 and IPv6. A *tickle ACK* provokes an answer from
    /// a client, to which the new holder's kernel replies with a reset.
    raw_sockets: [OnceLock<Socket>; 2],
    tickle_tasks: Mutex<BTreeMap<IpAddr, BackgroundTask>>,
    /// Addresses that have left this server, and whose connections `sweep` still has to destroy.
    pending_sweep: Mutex<BTreeSet<IpAddr>>,
    /// Held by the task that is sending tickle ACKs.
    send_permit: Semaphore,
    /// For each `ResetOperation`, whether a failure was already logged.
    has_warned: [AtomicBool; 3],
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
        let mut state = ResetterState {
            policy: RwLock::default(),
            bus,
            sock_diag: Mutex::new(None),
            peer_clients: Mutex::default(),
            raw_sockets: [OnceLock::new(), OnceLock::new()],
            tickle_tasks: Mutex::default(),
            pending_sweep: Mutex::default(),
            send_permit: Semaphore::new(1),
            has_warned: Default::default(),
        };
        match SockDiag::open() {
            Ok(sock_diag) => state.sock_diag = Mutex::new(Some(sock_diag)),
            Err(error) => state.warn_once(ResetOperation::List, &error),
        }

        let this = Self(Arc::new(state));
        this.set_policy(policy);
        this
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
        let mut sock_diag = lock(&self.0.sock_diag);
        let Some(sock_diag) = sock_diag.as_mut() else {
            return addresses.iter().map(|address| (*address, Vec::new())).collect();
        };

        let translated = dnat_connections(addresses);
        let mut lists = Vec::new();
        for &address in addresses {
            let found =
                self.0.list_connections(sock_diag, &[address], SocketEnd::Local, sockdiag::OPEN_STATES);
            let mut open = found.unwrap_or_default();
            open.extend(translated.iter().filter(|connection| connection.local.0 == address));
            lists.push((address, open));
        }
        lists
    }

    /// Returns whether the clients of this address are shared with other servers.
    pub(crate) fn shares_clients_of(&self, address: IpAddr) -> bool {
        self.policy().tickle.contains(&address)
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
    fn list_connections(
        &self,
        sock_diag: &mut SockDiag,
        ips: &[IpAddr],
        end: SocketEnd,
        states: u32,
    ) -> Option<Vec<TcpConnection>> {
        let mut found = Vec::new();
        for chunk in ips.chunks(sockdiag::MAX_FILTER_ADDRESSES) {
            match sock_diag.connections(chunk, end, states) {
                Ok(connections) => found.extend(connections),
                Err(error) => {
                    self.warn_once(ResetOperation::List, &error);
                    return None;
                }
            }
        }
        Some(found)
    }

    /// Logs a failure once.
    fn warn_once(&self, operation: ResetOperation, error: &io::Error) {
        if self.has_warned[operation as usize].swap(true, Ordering::Relaxed) {
            return;
        }

        let (action, missing_kernel_feature, effect) = match operation {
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
            Some(Errno::OPNOTSUPP | Errno::NOENT | Errno::PROTONOSUPPORT) => {
                missing_kernel_feature.to_owned()
            }
            Some(Errno::PERM) if matches!(operation, ResetOperation::Send) => {
                capability_missing("CAP_NET_RAW")
            }
            Some(Errno::PERM) => capability_missing("CAP_NET_ADMIN"),
            Some(_) | None => error.to_string(),
        };
        tracing::warn!("cannot {action}: {why}; {effect}");
    }
}

/// Opens a socket that sends whole packets, and receives none (raw(7), IPPROTO_RAW).
fn raw_socket(v6: bool) -> io::Result<Socket> {
    let domain = if v6 { Domain::IPV6 } else { Domain::IPV4 };
    Socket::new(domain, Type::RAW.nonblocking().cloexec(), Some(Protocol::from(libc::IPPROTO_RAW)))
}
