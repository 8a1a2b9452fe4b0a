//! Carries out the actions of the draining protocol, and runs the background tasks that count the
//! draining connections and restore the forwarding table.
//!
//! The new holder forwards the packets of draining connections with an nftables table. The module
//! `protocol` decides without any I/O, and queues `DrainAction`s. `run_protocol` gives the protocol
//! an input, and then performs the queued actions.
//!
//! A *path probe* is a test segment from the new holder, which shows whether the network lets
//! forwarded packets through. A *host probe* is an ARP or NDP request, which shows whether the host
//! of a former holder is still alive while its daemon is down.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flip_core::Time;

use super::forwarder::ForwardingPath;
use super::hidden_address::SharedRules;
use super::message::{self, DrainMessage};
use super::protocol::{DrainAction, DrainProtocol, ForwardingSession, PendingRequest};
use super::{DrainDriver, HostView, hidden_address, path_probe};
use crate::ip::arp::frames;
use crate::ip::arp::listener::FrameListener;
use crate::ip::{BackgroundTask, IpManager};
use crate::linux::netlink::Netlink;
use crate::linux::{clock, nftables, sys};
use crate::system::bus::topic;

/// The interval between two counts of the connections.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same while a former holder is down, and its host is probed.
const HOST_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The delay of the first count. Many connections close soon after the move.
pub(super) const FIRST_POLL_DELAY: Duration = Duration::from_millis(50);
/// How long a former holder listens for path probes after it has sent its MAC address.
const PROBE_LISTEN_WINDOW: Duration = Duration::from_secs(10);
/// How long resetting the remaining connections may take.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(2);

impl IpManager {
    /// Gives the protocol an input, and carries out the resulting actions.
    pub(super) fn run_protocol<T>(
        self: &Arc<Self>,
        input: impl FnOnce(&mut DrainProtocol, &HostView<'_>, Time) -> T,
    ) -> T {
        let host = HostView { manager: self, state: self.lock() };
        let mut driver = self.draining.lock();
        let result = input(&mut driver.protocol, &host, clock::now());
        // `host` holds the lock of the address state, which the actions do not need.
        drop(host);

        while let Some(action) = driver.protocol.next_action() {
            self.perform_drain_action(&mut driver, action);
        }
        result
    }

    /// Calls `input` repeatedly until it returns `None`. `input` returns the time of its next call,
    /// and is called earlier if a message arrives from another server.
    pub(super) async fn run_protocol_until_done(
        self: &Arc<Self>,
        mut input: impl FnMut(&mut DrainProtocol, &HostView<'_>, Time) -> Option<Time>,
    ) {
        loop {
            let mut received = std::pin::pin!(self.draining.message_received.notified());
            received.as_mut().enable();
            let Some(wake_at) = self.run_protocol(&mut input) else { return };
            let _ = tokio::time::timeout(wake_at.since(clock::now()), received).await;
        }
    }

    pub(super) async fn run_drain_request(self: &Arc<Self>, mut request: PendingRequest) {
        if !self.members_up().is_empty() {
            self.run_protocol_until_done(|protocol, host, now| {
                protocol.poll_request(&mut request, host, now)
            })
            .await;
        }
    }

    fn perform_drain_action(self: &Arc<Self>, driver: &mut DrainDriver, action: DrainAction) {
        match action {
            DrainAction::Send { to, messages } => self.send_drain_messages(driver, to, &messages),
            DrainAction::ProbePath(path) => self.send_path_probe(&path),
            DrainAction::StartForwarding(session) => {
                tokio::spawn(Arc::clone(self).start_and_confirm_forwarding(session));
            }
            DrainAction::Redirect { path, ttl } => {
                driver.change_forwarding(path.address, |forwarder| forwarder.redirect(&path, ttl));
            }
            DrainAction::AddSender { address, mac, ttl } => {
                driver.change_forwarding(address, |forwarder| forwarder.add_sender(address, mac, ttl));
            }
            DrainAction::StopForwarding(address) => {
                if let Err(error) = driver.forwarder.stop_forwarding(address) {
                    tracing::warn!(%address, %error, "cannot update the nftables table");
                }
            }
            DrainAction::DeleteTable => {
                if driver.forwarder.delete_table() {
                    driver.protocol.set_table_may_exist(false);
                }
            }
            // A former holder keeps a draining address *hidden*: its sockets work, but it answers
            // no ARP or NDP. Some routing rules serve all hidden addresses, and go with the last
            // one.
            DrainAction::RemoveHiddenAddress { address, is_last } => {
                let shared_rules = if is_last { SharedRules::Remove } else { SharedRules::Keep };
                let removed = Netlink::open().and_then(|mut netlink| {
                    hidden_address::remove(&mut netlink, driver.mark, address, shared_rules)
                });
                if let Err(error) = removed {
                    tracing::warn!(%address, %error, "cannot clean up after draining connections");
                }
            }
            DrainAction::RestoreRouting => driver.restore_routing(),
        }
    }

    fn send_path_probe(&self, path: &ForwardingPath) {
        let address = path.address;
        let Some(frame) = path_probe::probe_frame(address, path.to, path.device.mac) else { return };
        if let Err(error) = sys::send_frame(&self.packet_socket, path.device.index, &frame) {
            tracing::debug!(%address, %error, "cannot probe the network path to the previous holder \
                of the address");
        }
    }

    /// Sets up forwarding for an address that is here already, and tells its former holder.
    async fn start_and_confirm_forwarding(self: Arc<Self>, session: ForwardingSession) {
        let path = session.path.clone();
        if self.start_forwarding(session).await {
            self.run_protocol(|protocol, _, _| protocol.confirm_forwarding(path.address, path.device.mac));
            self.ensure_drain_polling();
        }
    }

    fn send_drain_messages(
        self: &Arc<Self>,
        driver: &mut DrainDriver,
        to: Option<usize>,
        messages: &[DrainMessage],
    ) {
        let Some(bus) = &self.bus else { return };
        for v6 in [false, true] {
            let mut of_family = messages.iter().filter(|message| message.address.is_ipv6() == v6);
            if of_family.any(|message| message.body.invites_path_probe()) {
                self.listen_for_path_probes(driver, v6);
            }
        }

        for datagram in message::pack(messages) {
            // A lost message is repeated. If all attempts are lost, the address moves without
            // draining.
            let _ = bus.send(to, topic::DRAINING, datagram);
        }
    }

    /// Listens for [`PROBE_LISTEN_WINDOW`] from now on.
    fn listen_for_path_probes(self: &Arc<Self>, driver: &mut DrainDriver, v6: bool) {
        let until = &mut driver.listen_until[usize::from(v6)];
        let is_listening = until.is_some();
        *until = Some(clock::now() + PROBE_LISTEN_WINDOW);
        if is_listening {
            return;
        }

        match FrameListener::for_path_probes(v6) {
            Ok(listener) => {
                tokio::spawn(listener.run_while(
                    "path probes",
                    Arc::downgrade(self),
                    |manager, _, frame| manager.handle_path_probe(frame),
                    move |manager| manager.keep_path_probe_listener(v6),
                ));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot listen for path probes: connection draining is unavailable");
                *until = None;
            }
        }
    }

    fn handle_path_probe(self: &Arc<Self>, frame: &[u8]) {
        if let Some((address, prober)) = path_probe::parse_probe(frame) {
            self.run_protocol(|protocol, _, _| protocol.on_path_probe(address, prober));
        }
    }

    /// Returns whether path probes of this family are still expected. If not, marks the listener as
    /// stopped.
    fn keep_path_probe_listener(&self, v6: bool) -> bool {
        let mut driver = self.draining.lock();
        let until = &mut driver.listen_until[usize::from(v6)];
        if until.is_some_and(|until| until <= clock::now()) {
            *until = None;
        }
        until.is_some()
    }

    /// Sets up forwarding in the kernel. Returns whether that succeeded.
    pub(super) async fn start_forwarding(self: &Arc<Self>, session: ForwardingSession) -> bool {
        let path = session.path.clone();
        let ttl = session.until.since(clock::now());
        {
            let mut driver = self.draining.lock();
            driver.protocol.set_table_may_exist(true);
            if !driver.change_forwarding(path.address, |forwarder| forwarder.start_tracking(&path, ttl)) {
                return false;
            }
        }

        // Connections that are open on this server must not be forwarded. Tracking has already
        // started, so a connection that opens while this list is read is not missed.
        let listed = self.open_connections(vec![path.address]).await;
        let local: Vec<_> = listed.into_iter().flat_map(|(_, open)| open).collect();
        let started = {
            let mut driver = self.draining.lock();
            driver.protocol.on_forwarding_started(session);
            driver.change_forwarding(path.address, |forwarder| forwarder.start_forwarding(&path, &local, ttl))
        };
        self.ensure_table_watch();
        started
    }

    /// Starts the task that watches the table, once something is forwarded.
    pub(super) fn ensure_table_watch(self: &Arc<Self>) {
        let mut driver = self.draining.lock();
        if !driver.protocol.forwardings.is_empty() && driver.watch_task.is_none() {
            driver.watch_task = Some(BackgroundTask::spawn(watch_forwarder_table(Arc::downgrade(self))));
        }
    }

    /// Rebuilds the table after another program deleted a part of it.
    async fn restore_forwarding(self: &Arc<Self>) {
        let sessions = {
            let mut driver = self.draining.lock();
            driver.forwarder.delete_table();
            driver.protocol.take_forwardings()
        };
        if sessions.is_empty() {
            return;
        }

        for session in sessions {
            self.start_forwarding(session).await;
        }
        tracing::info!("another program changed the nftables forwarding table: restored it");
    }

    /// Marks the status as changed, and starts the polling task if there is work for it.
    pub(super) fn ensure_drain_polling(self: &Arc<Self>) {
        self.notify_drain_changed();
        let mut driver = self.draining.lock();
        if !driver.protocol.is_idle() && driver.poll_task.is_none() {
            driver.poll_task = Some(BackgroundTask::spawn(run_poll_loop(Arc::downgrade(self))));
        }
    }

    fn notify_drain_changed(&self) {
        if let Some(bus) = &self.bus {
            bus.draining_changed.store(true, Ordering::Relaxed);
        }
    }

    /// Resets the draining connections whose deadline has passed, counts the rest, and checks on
    /// the former holders. Returns the delay until the next call; `None` if the protocol is idle.
    async fn poll_draining(self: &Arc<Self>) -> Option<Duration> {
        self.count_draining_connections().await;

        let is_any_former_holder_down = self.probe_down_former_holders();
        let delay = if is_any_former_holder_down { HOST_PROBE_INTERVAL } else { POLL_INTERVAL };
        // The connections of a former holder that has fallen silent are lost, so their clients are
        // reset as after a failover.
        for address in self.run_protocol(|protocol, _, now| protocol.expire_silent_holders(now)) {
            let state = self.lock();
            for address_index in state
                .conflicts
                .address_indexes_of(address)
                .filter(|address_index| state.addresses[*address_index].present)
            {
                self.start_client_resets(&state, address_index);
            }
        }

        self.notify_drain_changed();
        let mut driver = self.draining.lock();
        if driver.protocol.is_idle() {
            // Dropping the handle aborts the task that is running this function. That is harmless,
            // because the task returns before its next await.
            driver.poll_task = None;
        }
        driver.poll_task.is_some().then_some(delay)
    }

    /// Resets the connections whose deadline has passed, and reports the rest to the protocol.
    async fn count_draining_connections(self: &Arc<Self>) {
        let deadlines: Vec<_> = self
            .draining
            .lock()
            .protocol
            .draining
            .iter()
            .map(|(address, draining)| (*address, draining.until))
            .collect();
        if deadlines.is_empty() {
            return;
        }
        let Some(connections) = self.connections.get().cloned() else { return };

        let counted = tokio::task::spawn_blocking(move || {
            let mut addresses = Vec::new();
            for (address, until) in deadlines {
                if until <= clock::now() {
                    connections.kill_draining(address, TERMINATE_TIMEOUT);
                }
                addresses.push(address);
            }
            connections.list_open(&addresses)
        });

        // The runtime may shut down meanwhile.
        let counted = counted.await.unwrap_or_default();
        self.run_protocol(|protocol, _, now| protocol.on_connections_counted(&counted, now));
    }

    /// Sends an ARP or NDP probe to the host of each former holder that is down. Returns whether
    /// any is down.
    fn probe_down_former_holders(self: &Arc<Self>) -> bool {
        let up = self.members_up();
        let down = self.draining.lock().protocol.down_former_holders(&up);
        let mut state = self.lock();
        for (server, device) in &down {
            let addresses = state.peer_addresses(*server).to_vec();
            let networks = state.connected_networks();

            let on_link = addresses.into_iter().find_map(|address| {
                let (_, own) =
                    networks.iter().find(|(index, net)| *index == device.index && net.contains(&address))?;
                Some((address, own.addr()))
            });
            // A host that cannot be probed is given up only when its report is overdue.
            let Some((address, own)) = on_link else { continue };
            let Some(frame) = frames::resolve_request(address, own, device.mac) else { continue };

            if !self.ensure_reply_listener(&mut state, address.is_ipv6()) {
                continue;
            }

            self.draining.lock().protocol.on_host_probe_sent(*server, clock::now());
            if let Err(error) = sys::send_frame(&self.packet_socket, device.index, &frame) {
                tracing::debug!(%error, "cannot probe the server that previously held the address");
            }
        }
        !down.is_empty()
    }
}

async fn run_poll_loop(manager: Weak<IpManager>) {
    let mut delay = FIRST_POLL_DELAY;
    loop {
        tokio::time::sleep(delay).await;
        let Some(manager) = manager.upgrade() else { return };
        let Some(next) = manager.poll_draining().await else { return };
        delay = next;
    }
}

/// Restores the table whenever another program deletes a part of it, until the manager is dropped.
/// May be aborted at any time.
async fn watch_forwarder_table(manager: Weak<IpManager>) {
    let mut needs_restore = false;
    loop {
        let mut subscription = match nftables::subscribe(None) {
            Ok(subscription) => subscription,
            Err(error) => {
                tracing::warn!(%error, "cannot watch for nftables changes");
                return;
            }
        };

        if needs_restore {
            let Some(manager) = manager.upgrade() else { return };
            manager.restore_forwarding().await;
        }

        while let Ok(notifications) = subscription.receive().await {
            let Some(manager) = manager.upgrade() else { return };
            if manager.draining.lock().forwarder.is_damaged(notifications) {
                break;
            }
        }

        // One flush causes many notifications, and a new subscription drops the rest of them. After
        // an overflow, those that were lost may have been deletions.
        needs_restore = true;
    }
}
