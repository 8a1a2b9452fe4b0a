//! Lets open TCP connections stay with the former holder of an address after a planned move
//! (`finish`), until they end.
//!
//! ```text
//!  new holder                                        former holder
//!  ──────────                                        ─────────────
//!  asks who has the address ──────────── Asks ─────► has it, and open connections
//!  proves the way there     ◄─────────── Wants ────  names its hardware address
//!  opens the bridge to it
//!  takes the address        ──────────── Passes ───► keeps the address unseen instead of deleting it
//!  passes older packets on  ◄─────────── Serves ───  counts them every second
//!  closes the bridge        ◄─────────── Serves 0 ─  none is left, or their time is up
//! ```
//!
//! The kernels do the work: nftables on the new holder (`bridge`), a routing table on the former
//! one (`unseen`). So a daemon that restarts breaks nothing. It finds what its last life left, and
//! hears the rest from the others. If either daemon is gone for good, timeouts of the kernels end
//! all of it.
//!
//! A server that does not know these messages never answers, and the address moves as without
//! `finish`. So it does after a failed check or the death of its holder, because there the former
//! holder does not serve any more, or is not asked.

mod forwarder;
pub(crate) mod hidden_address;
mod message;
pub(crate) mod path_probe;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use flip_core::Time;
use flip_core::event::Reason;
use flip_core::id::ItemRef;
use flip_core::limits::HANDOVER_TIMEOUT;
use ipnet::IpNet;
use netlink_sys::AsyncSocketExt;
use tokio::sync::Notify;

use self::forwarder::{EthernetDevice, Forwarder, ForwardingPath};
use self::hidden_address::HiddenAddress;
use self::message::{DrainMessage, DrainMessageBody, DrainReport};
use self::path_probe::{ForwardRequest, PathProbes};
use self::state::{DrainState, DrainingAddress, Forwarding, KERNEL_EXPIRY_MARGIN, ReportAction};
use crate::ip::address::PROTOCOL;
use crate::ip::arp::frames;
use crate::ip::arp::listener::FrameListener;
use crate::ip::{AddressState, IpManager, RemovalResult, fence};
use crate::linux::clock;
use crate::linux::mac::Mac;
use crate::linux::netlink::{MAX_DATAGRAM_LEN, Netlink};
use crate::linux::sockdiag::TcpConnection;
use crate::linux::sys;
use crate::system::bus::topic;

/// How long a server waits for the former holder before it takes an address. It waits no longer
/// when all others have answered.
const HOLDER_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a former holder waits for the new one before it releases the address, which the new one
/// already has.
const FORWARD_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a question is asked within that time.
const REQUEST_ATTEMPTS: u32 = 4;
/// The interval between two counts of the connections.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same while a former holder is down, and its host may live.
const HOST_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// How long until the first count. Many connections end soon after the move.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(50);
/// How long a former holder listens after it has named a way.
const PROBE_LISTEN_WINDOW: Duration = Duration::from_secs(10);
/// How long ending the last connections may take.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(2);

/// The older connections that this server knows of.
pub(crate) struct ConnectionDrain {
    state: Mutex<DrainState>,
    /// Notified when another server has answered.
    answered: Notify,
}

impl ConnectionDrain {
    pub(crate) fn new(mark: u8) -> Self {
        let books = DrainState {
            mark,
            forwarder: Forwarder::new(mark - PROTOCOL),
            forward_requests: BTreeMap::new(),
            non_holders: BTreeMap::new(),
            path_probes: PathProbes::default(),
            listen_until: [None; 2],
            refused: BTreeSet::new(),
            forwarded_by: BTreeMap::new(),
            forwardings: BTreeMap::new(),
            draining: BTreeMap::new(),
            reports: BTreeMap::new(),
            shutting_down: false,
            table_may_exist: false,
            recovered_at: Time::ZERO,
            poll_task_running: false,
            watch_task_running: false,
        };
        Self { state: Mutex::new(books), answered: Notify::new() }
    }

    /// Returns whether the older connections of an address are passed on to its former holder.
    pub(crate) fn is_forwarding(&self, address: IpAddr) -> bool {
        self.state().forwardings.contains_key(&address)
    }

    fn state(&self) -> MutexGuard<'_, DrainState> {
        // Nothing panics between two changes that belong together.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether an item comes or leaves for this reason because somebody planned it, and its
/// former holder is well.
const fn is_planned(reason: Reason) -> bool {
    match reason {
        Reason::Home | Reason::Leave | Reason::Failback | Reason::Drain | Reason::Shutdown => true,
        Reason::Failover
        | Reason::Adopted
        | Reason::Drift
        | Reason::Isolated
        | Reason::LeaseLost
        | Reason::Confirmed
        | Reason::HealthCheck
        | Reason::Inactive
        | Reason::Unusable
        | Reason::Conflict
        | Reason::OtherConfig
        | Reason::Removed
        | Reason::Redefined
        | Reason::HookFailed
        | Reason::HookDone => false,
    }
}

impl AddressState {
    /// Returns the device of an address whose connections can stay with a former holder: it has
    /// neighbours, and no routes, rules or link that leave with the address.
    fn drain_device_of(&self, part: usize) -> Option<EthernetDevice> {
        let part = &self.addresses[part];
        let is_plain = part.macvlan.is_none()
            && part.routes.is_empty()
            && part.rules.is_empty()
            && !part.has_prefix_route;
        let link = self.link_of(part).filter(|link| is_plain && link.has_arp())?;
        Some(EthernetDevice { index: link.index, name: link.name.clone(), mac: link.mac? })
    }

    /// Returns how an address is kept for its open connections.
    fn hidden_address(&self, part: usize, open: &[TcpConnection]) -> Option<HiddenAddress> {
        let address = self.addresses[part].net.addr();
        let near = |net: &&IpNet| net.contains(&address) && net.addr() != address;
        Some(HiddenAddress {
            address,
            device: self.drain_device_of(part)?,
            host_address: self.host_addresses.iter().find(near).map(IpNet::addr),
            has_local_clients: open.iter().any(|one| one.remote.0 == address),
        })
    }

    /// Returns the device of an address that is here.
    fn device_holding(&self, address: IpAddr) -> Option<EthernetDevice> {
        self.conflicts
            .indexes_of(address)
            .find(|part| self.addresses[*part].present)
            .and_then(|at| self.drain_device_of(at))
    }
}

/// Addresses with their open connections.
pub(crate) type ConnectionsByAddress = Vec<(IpAddr, Vec<TcpConnection>)>;

impl IpManager {
    /// Returns how long connections of an address may stay with its former holder; `None` if they
    /// end with the move.
    fn drain_timeout(&self, address: IpAddr) -> Option<Duration> {
        self.connections.get()?.drain_timeout(address)
    }

    /// Returns the addresses of an item that have `finish`, if it moves as planned.
    fn drainable_addresses(&self, item: usize, reason: Reason) -> Vec<IpAddr> {
        if !is_planned(reason) || self.connections.get().is_none_or(|all| !all.drains_any()) {
            return Vec::new();
        }
        let state = self.lock();
        let parts = state.items[item].addresses.clone();
        let plain = parts.filter(|part| state.drain_device_of(*part).is_some());
        let addresses = plain.map(|part| state.addresses[part].net.addr());
        addresses.filter(|address| self.drain_timeout(*address).is_some()).collect()
    }

    fn send_drain_messages(self: &Arc<Self>, to: Option<usize>, messages: &[DrainMessage]) {
        let Some(bus) = &self.announcer_handle.bus else { return };
        for v6 in [false, true] {
            let names_a_way =
                |message: &DrainMessage| message.address.is_ipv6() == v6 && message.body.invites_path_probe();
            if messages.iter().any(names_a_way) {
                self.listen_for_path_probes(v6);
            }
        }
        for datagram in message::pack(messages) {
            // A lost message is repeated, or the address moves as without `finish`.
            let _ = bus.send(to, topic::DRAINING, datagram);
        }
    }

    /// Repeats a question about addresses until all are answered, or the time is over.
    async fn request_until_answered(
        self: &Arc<Self>,
        question: impl Fn(IpAddr) -> Option<DrainMessage>,
        (addresses, limit): (&[IpAddr], Duration),
        answers: impl Fn(&DrainState, IpAddr) -> bool,
    ) {
        if self.announcer_handle.bus.as_ref().is_none_or(|bus| bus.members().is_empty()) {
            return;
        }
        for _ in 0..REQUEST_ATTEMPTS {
            let until = tokio::time::Instant::now() + limit / REQUEST_ATTEMPTS;
            let mut open = addresses.to_vec();
            open.retain(|address| !answers(&self.draining.state(), *address));
            self.send_drain_messages(None, &open.into_iter().filter_map(&question).collect::<Vec<_>>());
            loop {
                let answered = self.draining.answered.notified();
                let mut answered = std::pin::pin!(answered);
                answered.as_mut().enable();
                if addresses.iter().all(|address| answers(&self.draining.state(), *address)) {
                    return;
                }
                if tokio::time::timeout_at(until, answered).await.is_err() {
                    break;
                }
            }
        }
    }

    /// Asks who has the addresses of an item, before this server takes it in a planned move.
    pub(crate) async fn query_former_holder(self: &Arc<Self>, item: usize, reason: Reason) {
        let addresses = self.drainable_addresses(item, reason);
        if addresses.is_empty() {
            return;
        }
        self.draining.state().start_holder_query(&addresses);
        let up = self.announcer_handle.bus.as_ref().map_or_else(Vec::new, |bus| bus.members());
        let peers: Vec<_> =
            self.announcer_handle.peer_numbers().into_iter().filter(|peer| up.contains(peer)).collect();
        let question = |address| Some(DrainMessage { address, body: DrainMessageBody::HolderQuery });
        let answers = |books: &DrainState, address| books.is_answered(address, &peers);
        self.request_until_answered(question, (&addresses, HOLDER_QUERY_TIMEOUT), answers).await;
    }

    /// Opens the bridge to the former holders that want their connections, right before an item
    /// comes. Without a bridge, these end with the move.
    pub(crate) async fn start_item_forwarding(self: &Arc<Self>, item: usize, reason: Reason) {
        // The items of a server that stops in order come by a failover. It has told where it wants
        // its connections, and a dead one has not.
        if !is_planned(reason) && reason != Reason::Failover {
            return;
        }
        let parts = self.lock().items[item].addresses.clone();
        for part in parts {
            let (address, device) = {
                let state = self.lock();
                (state.addresses[part].net.addr(), state.drain_device_of(part))
            };
            self.wait_for_path_probe(address).await;
            if self.draining.state().path_probes.has_failed(address, clock::now()) {
                tracing::info!(
                    %address,
                    "packets of clients do not get from here to the former holder, because the network drops \
                     senders that it does not know: open connections end with the move"
                );
            }
            let wants = self.draining.state().forward_requests.remove(&address);
            let wants = wants.filter(|(_, _, since)| clock::now().since(*since) < HANDOVER_TIMEOUT);
            let Some((from, to, _)) = wants else { continue };
            let (Some(device), Some(finish)) = (device, self.drain_timeout(address)) else { continue };
            let way = ForwardingPath { address, device, to };
            self.start_forwarding(Forwarding::new(from, way, finish, clock::now())).await;
        }
        self.ensure_drain_polling();
    }

    /// Waits for the proof of the way to a former holder, if there is one that wants its
    /// connections.
    async fn wait_for_path_probe(&self, address: IpAddr) {
        loop {
            let mut answered = std::pin::pin!(self.draining.answered.notified());
            answered.as_mut().enable();
            let left = self.draining.state().path_probes.time_left(address, clock::now());
            if left.is_zero() {
                return;
            }
            // Without an answer, the proof has failed.
            let _ = tokio::time::timeout(left, answered).await;
        }
    }

    /// Opens one bridge. Returns whether it is open.
    async fn start_forwarding(self: &Arc<Self>, bridged: Forwarding) -> bool {
        let (address, now) = (bridged.path.address, clock::now());
        if !self.draining.state().prepare_forwarding(&bridged, now) {
            return false;
        }
        // Those that begin during this list are known to the table.
        let own = self.open_connections(address).await;
        let is_open = self.draining.state().start_forwarding(bridged, &own, now);
        self.watch_forwarder();
        is_open
    }

    /// Opens the bridge to a former holder that was not heard before the address came.
    fn start_forwarding_late(self: &Arc<Self>, from: usize, way: ForwardingPath, finish: Duration) {
        let (world, now) = (Arc::clone(self), clock::now());
        tokio::spawn(async move {
            let (address, mac) = (way.address, way.device.mac);
            if world.start_forwarding(Forwarding::new(from, way, finish, now)).await {
                world.send_drain_messages(
                    Some(from),
                    &[DrainMessage { address, body: DrainMessageBody::ForwardConfirmed(mac) }],
                );
                world.ensure_drain_polling();
            }
        });
    }

    /// Returns the open connections of an address that this host has.
    async fn open_connections(&self, address: IpAddr) -> Vec<TcpConnection> {
        let Some(connections) = self.connections.get().cloned() else { return Vec::new() };
        // The runtime may end meanwhile.
        let open =
            tokio::task::spawn_blocking(move || connections.list_open(&[address])).await.unwrap_or_default();
        open.into_iter().flat_map(|(_, open)| open).collect()
    }

    /// Starts to watch the table, if there is a bridge.
    fn watch_forwarder(self: &Arc<Self>) {
        let mut books = self.draining.state();
        if books.forwardings.is_empty() || std::mem::replace(&mut books.watch_task_running, true) {
            return;
        }
        let task = tokio::spawn(watch_forwarder_table(Arc::downgrade(self))).abort_handle();
        drop(books);
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).background.push(task);
    }

    /// Opens all bridges again after another program deleted a part of the table.
    async fn restore_forwarding(self: &Arc<Self>) {
        let bridged = self.draining.state().take_forwardings();
        let any = !bridged.is_empty();
        for bridged in bridged {
            self.start_forwarding(bridged).await;
        }
        if any {
            tracing::info!(
                "somebody else changed the bridge of older connections in nftables: it is put back"
            );
        }
    }

    /// Tells the former holders of an item that it is here, and that their connections may go on.
    pub(crate) fn confirm_forwarding(self: &Arc<Self>, item: usize) {
        let state = self.lock();
        let parts = state.items[item].addresses.clone();
        let here = parts
            .filter_map(|part| Some((state.addresses[part].net.addr(), state.drain_device_of(part)?.mac)));
        let here: Vec<_> = here.collect();
        drop(state);
        let mut books = self.draining.state();
        let mut messages = Vec::new();
        for (address, mac) in here {
            books.on_address_returned(address);
            if let Some(bridged) = books.forwardings.get(&address) {
                messages.push((
                    bridged.former_holder,
                    DrainMessage { address, body: DrainMessageBody::ForwardConfirmed(mac) },
                ));
            }
        }
        drop(books);
        messages.into_iter().for_each(|(to, message)| self.send_drain_messages(Some(to), &[message]));
    }

    /// Closes the bridge for an item that did not come.
    pub(crate) fn cancel_forwarding(&self, item: usize) {
        let addresses: Vec<_> = self.lock().ips_of(item).collect();
        let mut books = self.draining.state();
        addresses.into_iter().for_each(|address| books.stop_forwarding(address));
    }

    /// Returns the open connections of an item that may go on when it leaves this server, because
    /// the new holder passes them on.
    pub(crate) async fn request_forwarding(
        self: &Arc<Self>,
        item: usize,
        reason: Reason,
    ) -> ConnectionsByAddress {
        let mut kept = Vec::new();
        let addresses = self.drainable_addresses(item, reason);
        if addresses.is_empty() {
            return kept;
        }
        let Some(connections) = self.connections.get().cloned() else { return kept };
        let all = tokio::task::spawn_blocking(move || connections.list_open(&addresses));
        // The runtime may end meanwhile.
        kept = all.await.unwrap_or_default();
        kept.retain(|(_, open)| !open.is_empty());
        let addresses: Vec<_> = kept.iter().map(|(address, _)| *address).collect();
        let question = |address| {
            let device = self.lock().device_holding(address)?;
            Some(DrainMessage { address, body: DrainMessageBody::ForwardRequest(device.mac) })
        };
        self.draining.state().refused.clear();
        let answers =
            |books: &DrainState, at| books.forwarded_by.contains_key(&at) || books.refused.contains(&at);
        self.request_until_answered(question, (&addresses, FORWARD_REQUEST_TIMEOUT), answers).await;
        let books = self.draining.state();
        kept.retain(|(address, _)| books.forwarded_by.contains_key(address));
        kept
    }

    /// Keeps addresses unseen that are about to leave with open connections.
    pub(crate) fn start_draining(&self, state: &mut AddressState, item: usize, kept: ConnectionsByAddress) {
        for (address, open) in kept {
            let part =
                state.items[item].addresses.clone().find(|part| state.addresses[*part].net.addr() == address);
            let unseen = part.and_then(|part| state.hidden_address(part, &open));
            let (Some(unseen), Some(finish)) = (unseen, self.drain_timeout(address)) else { continue };
            match hidden_address::install(
                &mut state.netlink,
                state.mark,
                &unseen,
                finish + KERNEL_EXPIRY_MARGIN,
            ) {
                Ok(()) => {
                    let connections = u32::try_from(open.len()).unwrap_or(u32::MAX);
                    tracing::info!(%address, connections, "open connections stay here until they end");
                    let served =
                        DrainingAddress { hidden: unseen, until: clock::now() + finish, connections };
                    self.draining.state().draining.insert(address, served);
                }
                Err(error) => {
                    tracing::warn!(%address, %error, "cannot keep open connections: they end with the move");
                }
            }
        }
    }

    /// Tells the other servers which connections this one still serves, after an item has left.
    pub(crate) fn report_draining(self: &Arc<Self>, item: usize) {
        let mut addresses: Vec<_> = self.lock().ips_of(item).collect();
        addresses.retain(|address| self.drain_timeout(*address).is_some());
        if addresses.is_empty() {
            return;
        }
        let mut books = self.draining.state();
        let mut messages = books.own_reports(clock::now());
        addresses.retain(|address| !books.draining.contains_key(address));
        for address in addresses {
            // A bridge to this server, also one of an earlier move, would lead to nobody.
            books.forwarded_by.remove(&address);
            let next = books.next_hop(address);
            messages.push(DrainMessage {
                address,
                body: DrainMessageBody::Report(DrainReport { next_hop: next, ..DrainReport::NONE }),
            });
        }
        drop(books);
        self.send_drain_messages(None, &messages);
        self.ensure_drain_polling();
    }

    /// Handles another server's message about [`topic::DRAINING`].
    pub(crate) fn handle_drain_message(self: &Arc<Self>, from: usize, data: &[u8]) {
        let mut replies = Vec::new();
        for DrainMessage { address, body: word } in message::unpack(data) {
            let Some(finish) = self.drain_timeout(address) else { continue };
            let device = self.lock().device_holding(address);
            let mut books = self.draining.state();
            match word {
                DrainMessageBody::HolderQuery => {
                    let word = device.map_or(DrainMessageBody::NotHolder, |device| {
                        DrainMessageBody::ForwardRequest(device.mac)
                    });
                    replies.push(DrainMessage { address, body: word });
                }
                DrainMessageBody::ForwardRequest(to) => {
                    drop(books);
                    let answer = self.handle_forward_request(ForwardRequest {
                        from,
                        address,
                        to,
                        drain_timeout: finish,
                    });
                    replies.extend(answer.map(|word| DrainMessage { address, body: word }));
                }
                DrainMessageBody::ProbeAck(at) => {
                    drop(books);
                    self.handle_path_probe_ack(from, address.is_ipv6(), at);
                }
                DrainMessageBody::ForwardRefused => {
                    books.refused.insert(address);
                    books.expire_now(address);
                }
                DrainMessageBody::NotHolder => {
                    if let Some(lacks) = books.non_holders.get_mut(&address) {
                        lacks.insert(from);
                    }
                }
                DrainMessageBody::ForwardConfirmed(mac) => {
                    books.on_forwarding_confirmed(address, (from, mac), finish + KERNEL_EXPIRY_MARGIN)
                }
                DrainMessageBody::Report(report) => match books.on_report(address, from, report, device) {
                    ReportAction::None => {}
                    ReportAction::Forward => {
                        drop(books);
                        let want =
                            ForwardRequest { from, address, to: report.mac, drain_timeout: report.time_left };
                        let answer = self.handle_forward_request(want);
                        replies.extend(answer.map(|word| DrainMessage { address, body: word }));
                    }
                    ReportAction::Terminate => {
                        replies.push(DrainMessage { address, body: DrainMessageBody::Terminate })
                    }
                },
                DrainMessageBody::Terminate => books.expire_now(address),
            }
        }
        self.draining.answered.notify_waiters();
        self.send_drain_messages(Some(from), &replies);
        self.watch_forwarder();
        self.ensure_drain_polling();
    }
}

impl IpManager {
    /// Takes what a former holder wants, once the way there is proven. Returns the answer, if there
    /// is one yet.
    fn handle_forward_request(self: &Arc<Self>, want: ForwardRequest) -> Option<DrainMessageBody> {
        let ForwardRequest { from, address, to, .. } = want;
        let state = self.lock();
        let device = state.conflicts.indexes_of(address).find_map(|part| state.drain_device_of(part))?;
        let is_here = state.device_holding(address).is_some();
        drop(state);
        let now = clock::now();
        let mut books = self.draining.state();
        if is_here && books.is_forwarding_to(address, from) {
            return Some(DrainMessageBody::ForwardConfirmed(device.mac));
        }
        if books.path_probes.verify_or_enqueue(want, now) {
            drop(books);
            self.accept_forward_request(want);
            return None;
        }
        let has_failed = books.path_probes.has_failed(address, now);
        drop(books);
        if let Some(frame) = path_probe::probe_frame(address, to, device.mac)
            && let Err(error) = sys::send_frame(&self.packet_socket, device.index, &frame)
        {
            tracing::debug!(%address, %error, "cannot prove the way to the former holder");
        }
        (is_here && has_failed).then_some(DrainMessageBody::ForwardRefused)
    }

    /// Takes what a former holder wants. The way there is proven.
    fn accept_forward_request(
        self: &Arc<Self>,
        ForwardRequest { from, address, to, drain_timeout: lasts }: ForwardRequest,
    ) {
        let device = self.lock().device_holding(address);
        match device {
            Some(device) => self.start_forwarding_late(from, ForwardingPath { address, device, to }, lasts),
            None => drop(self.draining.state().forward_requests.insert(address, (from, to, clock::now()))),
        }
    }

    /// Handles the answer to a proof, which may be another server's.
    fn handle_path_probe_ack(self: &Arc<Self>, from: usize, v6: bool, at: Mac) {
        if self.lock().links.values().any(|link| link.mac == Some(at)) {
            let wants = self.draining.state().path_probes.on_acknowledged(from, v6, clock::now());
            wants.into_iter().for_each(|want| self.accept_forward_request(want));
        }
    }

    /// Makes sure that this server hears proofs for some time.
    fn listen_for_path_probes(self: &Arc<Self>, v6: bool) {
        let listens =
            self.draining.state().listen_until[usize::from(v6)].replace(clock::now() + PROBE_LISTEN_WINDOW);
        if listens.is_some() {
            return;
        }
        match FrameListener::for_path_probes(v6) {
            Ok(ear) => {
                let heard = |world: &Arc<Self>, _, frame: &[u8]| {
                    if let Some((address, by)) = path_probe::parse_probe(frame) {
                        let word = DrainMessageBody::ProbeAck(by);
                        world.send_drain_messages(None, &[DrainMessage { address, body: word }]);
                    }
                };
                let goes_on = move |world: &Self| world.awaits_path_probes(v6);
                let listen =
                    ear.run_while("packets of older connections", Arc::downgrade(self), heard, goes_on);
                tokio::spawn(listen);
            }
            Err(error) => {
                tracing::warn!(%error, "cannot listen for packets of older connections: they end with a move");
                self.draining.state().listen_until[usize::from(v6)] = None;
            }
        }
    }

    /// Returns whether proofs are still awaited. If not, the listener ends.
    fn awaits_path_probes(&self, v6: bool) -> bool {
        let until = &mut self.draining.state().listen_until[usize::from(v6)];
        *until = until.filter(|until| *until > clock::now());
        until.is_some()
    }

    /// Finds the addresses that the last life of this daemon kept, and the bridges that it had.
    pub(crate) fn recover_draining(self: &Arc<Self>) {
        let state = self.lock();
        let found = self.draining.state().recover(&state, clock::now());
        drop(state);
        if let Err(error) = found {
            tracing::warn!(%error, "cannot look for older connections of an earlier life");
        }
        self.ensure_drain_polling();
    }

    /// Notes that the books have changed, and starts to count connections if there are any.
    fn ensure_drain_polling(self: &Arc<Self>) {
        self.notify_drain_changed();
        let mut books = self.draining.state();
        if books.is_idle() || std::mem::replace(&mut books.poll_task_running, true) {
            return;
        }
        let task = tokio::spawn(run_poll_loop(Arc::downgrade(self))).abort_handle();
        drop(books);
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).draining = Some(task);
    }

    fn notify_drain_changed(&self) {
        if let Some(bus) = &self.announcer_handle.bus {
            bus.draining_changed.store(true, Ordering::Relaxed);
        }
    }

    /// Asks the hosts of former holders that are down whether they live. Returns whether there are
    /// any.
    fn probe_down_former_holders(self: &Arc<Self>) -> bool {
        let up = self.announcer_handle.bus.as_ref().map_or_else(Vec::new, |bus| bus.members());
        let doubted = self.draining.state().down_former_holders(&up);
        let mut state = self.lock();
        for (server, device) in &doubted {
            let networks = state.connected_networks();
            let on_link = self.announcer_handle.peer_addresses(*server).into_iter().find_map(|address| {
                let own = networks.iter().find(|(at, net)| *at == device.index && net.contains(&address));
                Some((address, own?.1.addr()))
            });
            // Without a way to ask, only the silence of its daemon counts.
            let Some((address, own)) = on_link else { continue };
            let question = frames::resolve_request(address, own, device.mac);
            let Some(frame) = question.filter(|_| self.ensure_reply_listener(&mut state, address.is_ipv6()))
            else {
                continue;
            };
            self.draining.state().on_host_probe_sent(*server, clock::now());
            if let Err(error) = sys::send_frame(&self.packet_socket, device.index, &frame) {
                tracing::debug!(%error, "cannot ask whether a former holder lives");
            }
        }
        !doubted.is_empty()
    }

    /// Notes that a host answers, which may be a former holder whose daemon is down.
    pub(crate) fn on_former_holder_reply(&self, mac: Mac) {
        self.draining.state().on_host_reply(mac);
    }

    /// Counts the connections that are served here, ends those whose time is up, and tells the
    /// other servers. Closes the bridges to servers that are silent. Returns when to call this
    /// again, if anything is left to do.
    async fn poll_draining(self: &Arc<Self>) -> Option<Duration> {
        let served: Vec<_> =
            self.draining.state().draining.iter().map(|(at, served)| (*at, served.until)).collect();
        if let Some(connections) = self.connections.get().cloned().filter(|_| !served.is_empty()) {
            let counted = tokio::task::spawn_blocking(move || {
                let over = served.iter().filter(|(_, until)| *until <= clock::now());
                over.for_each(|(address, _)| connections.kill_draining(*address, TERMINATE_TIMEOUT));
                connections.list_open(&served.iter().map(|(address, _)| *address).collect::<Vec<_>>())
            });
            // The runtime may end meanwhile.
            let counted = counted.await.unwrap_or_default();
            let mut books = self.draining.state();
            let messages = books.update_counts(&counted, clock::now());
            drop(books);
            self.send_drain_messages(None, &messages);
        }
        let pause = if self.probe_down_former_holders() { HOST_PROBE_INTERVAL } else { POLL_INTERVAL };
        let silent = self.draining.state().expire_silent_holders(clock::now());
        if !silent.is_empty() {
            let state = self.lock();
            let parts = silent.into_iter().flat_map(|address| state.conflicts.indexes_of(address));
            let here = parts.filter(|part| state.addresses[*part].present);
            here.for_each(|part| self.start_client_resets(&state, part));
        }
        self.notify_drain_changed();
        let mut books = self.draining.state();
        books.poll_task_running = !books.is_idle();
        books.poll_task_running.then_some(pause)
    }

    /// Returns the older connections that this server knows of: their item, the number of the
    /// server that serves them (`None` for this one), how many they are, and when the rest is
    /// ended.
    pub(crate) fn draining_connections(&self) -> Vec<(ItemRef, Option<usize>, u32, Time)> {
        let books = self.draining.state();
        let here = books.draining.iter().map(|(address, one)| (*address, None, one.connections, one.until));
        let elsewhere = books.reports.iter();
        let elsewhere = elsewhere.map(|((at, server), it)| (*at, Some(*server), it.connections, it.until));
        let all: Vec<_> = here.chain(elsewhere).collect();
        drop(books);
        let state = self.lock();
        let item_of = |address| {
            let part = state.conflicts.indexes_of(address).next()?;
            Some(state.items[state.item_of(part)].item_ref)
        };
        all.into_iter()
            .filter_map(|(address, server, many, until)| Some((item_of(address)?, server, many, until)))
            .collect()
    }

    /// Tells the other servers that this one is about to stop, and that all of its connections go
    /// on.
    pub(crate) fn notify_drain_shutdown(self: &Arc<Self>) {
        let state = self.lock();
        let here = (0..state.addresses.len()).filter(|part| state.addresses[*part].present);
        let here = here
            .filter_map(|part| Some((state.addresses[part].net.addr(), state.drain_device_of(part)?.mac)));
        let here = here.filter(|(address, _)| self.drain_timeout(*address).is_some());
        let mut messages: Vec<_> = here
            .map(|(address, mac)| DrainMessage { address, body: DrainMessageBody::ForwardRequest(mac) })
            .collect();
        drop(state);
        let mut books = self.draining.state();
        books.shutting_down = true;
        messages.extend(books.own_reports(clock::now()));
        drop(books);
        self.send_drain_messages(None, &messages);
    }

    /// Ends the older connections that a server with this number serves; `None` for this one.
    pub(crate) fn terminate_draining(self: &Arc<Self>, server: Option<usize>) {
        let mut books = self.draining.state();
        let Some(server) = server else {
            let all: Vec<_> = books.draining.keys().copied().collect();
            return all.into_iter().for_each(|address| books.expire_now(address));
        };
        let there = books.reports.keys().filter(|(_, by)| *by == server);
        let messages: Vec<_> = there
            .map(|(address, _)| DrainMessage { address: *address, body: DrainMessageBody::Terminate })
            .collect();
        drop(books);
        self.send_drain_messages(Some(server), &messages);
    }
}

async fn run_poll_loop(world: Weak<IpManager>) {
    let mut pause = FIRST_POLL_DELAY;
    loop {
        tokio::time::sleep(pause).await;
        let Some(world) = world.upgrade() else { return };
        let Some(next) = world.poll_draining().await else { return };
        pause = next;
    }
}

/// Restores the table whenever another program deletes it, until the world is gone. May be aborted
/// at any time.
async fn watch_forwarder_table(world: Weak<IpManager>) {
    let mut buffer = Vec::with_capacity(MAX_DATAGRAM_LEN);
    loop {
        let socket = match fence::subscribe_to_nftables() {
            Ok(socket) => socket,
            Err(error) => return tracing::warn!(%error, "cannot watch changes of nftables"),
        };
        loop {
            buffer.clear();
            // More notices arrived than the socket holds, and their content is lost.
            let lost = socket.recv(&mut buffer).await.is_err();
            let Some(world) = world.upgrade() else { return };
            let is_damaged = lost || world.draining.state().forwarder.is_damaged(&buffer);
            if is_damaged {
                world.restore_forwarding().await;
            }
            if lost {
                break;
            }
        }
    }
}

/// Ends the older connections of the daemons with these marks, none of which may run, and removes
/// what they needed.
///
/// # Errors
/// When the kernel cannot list it.
pub(crate) fn release(marks: impl Iterator<Item = u8>) -> io::Result<Vec<RemovalResult>> {
    let mut netlink = Netlink::open()?;
    let mut removed = Vec::new();
    for mark in marks {
        for (address, _) in hidden_address::list_installed(&mut netlink, mark)? {
            let error = hidden_address::remove(&mut netlink, mark, address, false).err();
            removed.push(RemovalResult { what: format!("{address}, which served older connections"), error });
        }
        hidden_address::remove_stale(&mut netlink, mark, &[])?;
        if let Err(error) = Forwarder::new(mark - PROTOCOL).delete_table() {
            tracing::debug!(%error, "no table of nftables to delete");
        }
    }
    Ok(removed)
}
