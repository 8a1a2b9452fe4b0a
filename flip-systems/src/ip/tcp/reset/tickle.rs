//! Resets the clients of a holder that has died (the setting `tickle`), so that an idle client does
//! not wait for a timeout.
//!
//! 1. The holder of an address keeps sending the list of its TCP clients to the other servers
//!    (`publish_clients`), which store it (`handle_message`).
//! 2. The server that takes the address sends each client a *tickle ACK*, as CTDB does
//!    (`start_tickling`). That is an out-of-window acknowledgement. The client answers it, and the
//!    new holder's kernel, which does not know the connection, replies with a reset.
//!
//! Each client is tickled three times in three seconds; a client behind a NAT is reached only while
//! the NAT knows the connection. The lists hold 1,024 clients of one address and 131,072 in all,
//! and cost at most 40 datagrams a second for each server.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::sync::Arc;
use std::time::Duration;

use flip_runtime::os::lock;

use super::page::{self, ClientPage, TcpClient};
use super::publisher::{ClientPublisher, SEND_INTERVAL, scan_interval};
use super::{ConnectionResetter, ResetOperation, ResetterState, dnat_connections, packet};
use crate::ip::BackgroundTask;
use crate::linux::clock;
use crate::linux::sockdiag::{self, SocketEnd};
use crate::system::bus::topic;

/// The delay and the sequence number of each tickle ACK to a client. The client's receive window is
/// unknown, but it cannot contain both 0 and 2^31, so at least one round is out of the window. The
/// first round is repeated, because it may be sent before the neighbours know the new holder.
const TICKLE_ROUNDS: [(Duration, u32); 3] =
    [(Duration::ZERO, 0), (Duration::from_secs(1), 1 << 31), (Duration::from_secs(3), 0)];
/// How many tickle ACKs are sent at once.
const TICKLE_BURST_LEN: usize = 20;
/// The pause after each burst. That allows 2,000 a second, for all addresses together.
const TICKLE_BURST_INTERVAL: Duration = Duration::from_millis(10);

type ClientLists = BTreeMap<IpAddr, Vec<TcpClient>>;

impl ConnectionResetter {
    /// Publishes the clients of the addresses that `held` returns to the other servers, until it
    /// returns `None`. `generation` is a random number that tells this run of the daemon from
    /// earlier ones, whose lists have unrelated version numbers.
    pub(crate) async fn publish_clients(
        self,
        generation: u32,
        held: impl Fn() -> Option<Vec<IpAddr>> + Send,
    ) {
        let mut publisher = ClientPublisher::new(generation);
        loop {
            let began = tokio::time::Instant::now();
            let Some(addresses) = held() else { return };

            // If the connections cannot be listed, nothing is published: an empty list would make
            // the other servers forget the clients.
            let (lists, cost) = self.list_clients(addresses).await;
            if let Some(lists) = lists {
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
            tokio::time::sleep_until(began + scan_interval(cost)).await;
        }
    }

    /// Returns the clients of each of these addresses, unless they cannot be listed, and the
    /// processor time that it took.
    async fn list_clients(&self, addresses: Vec<IpAddr>) -> (Option<ClientLists>, Duration) {
        if addresses.is_empty() {
            return (Some(BTreeMap::new()), Duration::ZERO);
        }

        // Listing many connections takes longer than the loop may wait.
        let state = Arc::clone(&self.0);
        let scan = tokio::task::spawn_blocking(move || {
            let before = clock::thread_cpu_time();
            (state.clients_by_address(addresses), clock::thread_cpu_time() - before)
        });
        scan.await.unwrap_or_default()
    }

    /// Handles another server's message about [`topic::CONNECTIONS`].
    pub(crate) fn handle_message(&self, from: usize, data: &[u8]) {
        let Some(page) = ClientPage::decode(data).filter(|page| self.shares_clients_of(page.address)) else {
            return;
        };
        tracing::debug!(address = %page.address, clients = page.clients.len(), from, "received a list of connected clients");
        lock(&self.0.peer_clients).receive(from, page, clock::now());
    }

    /// Sends tickle ACKs to the clients of the former holder of an address, which is now here on
    /// the interface with this index. Must be called within a runtime.
    pub(crate) fn start_tickling(&self, address: IpAddr, ifindex: u32) {
        if !self.shares_clients_of(address) {
            return;
        }
        let clients = lock(&self.0.peer_clients).take(address, clock::now());
        if clients.is_empty() {
            return;
        }

        tracing::info!(%address, clients = clients.len(), "resetting client connections to the former holder");
        let task = BackgroundTask::spawn(Arc::clone(&self.0).run_tickle_rounds(address, ifindex, clients));
        lock(&self.0.tickle_tasks).insert(address, task);
    }

    /// Stops sending tickle ACKs, because the address is about to leave.
    pub(crate) fn stop_tickling(&self, address: IpAddr) {
        lock(&self.0.tickle_tasks).remove(&address);
    }
}

impl ResetterState {
    /// Returns the clients that are connected to each of these addresses; `None` if the kernel does
    /// not list them.
    fn clients_by_address(&self, addresses: Vec<IpAddr>) -> Option<ClientLists> {
        let mut lists: BTreeMap<_, Vec<_>> = addresses.iter().map(|address| (*address, Vec::new())).collect();

        let mut sock_diag = lock(&self.sock_diag);
        let found = self.list_connections(
            sock_diag.as_mut()?,
            &addresses,
            SocketEnd::Local,
            sockdiag::ESTABLISHED_STATES,
        )?;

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

    async fn run_tickle_rounds(self: Arc<Self>, address: IpAddr, ifindex: u32, clients: Vec<TcpClient>) {
        let start = tokio::time::Instant::now();
        for (after, sequence) in TICKLE_ROUNDS {
            tokio::time::sleep_until(start + after).await;
            for chunk in clients.chunks(TICKLE_BURST_LEN) {
                // Bursts for several addresses take turns. The semaphore is never closed.
                let _turn = self.send_permit.acquire().await;
                for client in chunk {
                    self.send_tickle_ack(address, ifindex, *client, sequence);
                }
                tokio::time::sleep(TICKLE_BURST_INTERVAL).await;
            }
        }
    }

    fn send_tickle_ack(&self, address: IpAddr, ifindex: u32, client: TcpClient, sequence: u32) {
        let packet = packet::tickle((address, client.server_port), (client.ip, client.port), sequence);
        let Some(packet) = packet else { return };
        let Some(socket) = self.raw_sockets[usize::from(address.is_ipv6())].get() else { return };

        let to: SocketAddr = match client.ip {
            IpAddr::V4(v4) => (v4, 0).into(),
            IpAddr::V6(v6) => {
                let scope = if v6.is_unicast_link_local() { ifindex } else { 0 };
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
}
