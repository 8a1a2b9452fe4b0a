//! The ip system: puts floating addresses on interfaces, and announces them to the neighbours.
//!
//! The core decides which server holds an item. It then calls the hooks in the module `system` to
//! bring the item up or take it down. The hooks call `IpManager`, which this file defines and the
//! submodules extend:
//!
//! - `address` adds, refreshes and removes addresses. Each has a lifetime in the kernel, so it
//!   disappears even if this process is dead.
//! - `arp` announces them, and detects other hosts that use them.
//! - `fence` blocks an address as soon as its lease has expired.
//! - `tcp` resets or drains the connections of an address that moves.
//! - `monitor` and `notifications` find drift.
//!
//! Every address that flip adds carries a *mark* (IFA_PROTO [`PROTOCOL`]), by which the daemon
//! recognises it after a restart. Servers of one config that share an IP address are assumed to be
//! on one host, and use consecutive marks.
//!
//! A takeover is one exchange with the kernel and one or two frames, on open sockets. It is
//! synchronous, because the kernel answers within the system call.
//!
//! *Here* means on this host, and `item` is an index into `AddressState::items`.

mod address;
pub(crate) mod arp;
mod fence;
mod item;
mod leftovers;
mod monitor;
mod notifications;
mod reconfigure;
mod state;
mod system;
mod tcp;
mod wire;

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use flip_core::Lifetime;
use flip_core::event::Reason;
use flip_core::internal::lease;
use rustix::thread::CapabilitySet;
use socket2::{Domain, Socket, Type};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

pub use self::address::PROTOCOL;
pub use self::address::host_items::{HostItem, host_items};
pub(crate) use self::address::inspection::HostNetwork;
use self::address::lifetime::InstalledAddress;
pub use self::address::release::{RemovalResult, release, release_items};
pub(crate) use self::address::script_addresses::ScriptAddresses;
use self::arp::announcer::AnnouncerState;
use self::arp::conflicts;
use self::arp::listener::FrameListener;
pub(crate) use self::arp::new_addresses::find_addresses_in_use;
pub use self::fence::can_fence;
use self::item::{AssignedItems, ItemAddress};
use self::monitor::RtnetlinkMonitor;
use self::reconfigure::RegisteredSystems;
use self::state::AddressState;
pub use self::system::Ip;
use self::tcp::drain::{ConnectionDrain, ConnectionsByAddress};
use self::tcp::reset::ConnectionResetter;
use crate::linux::clock;
use crate::linux::netlink::Netlink;
use crate::system::bus::Bus;
use crate::system::{Drift, Leftover, OpenError};
use flip_runtime::os::lock;

/// The state and the sockets that the ip systems of this server share.
pub(crate) struct IpManager {
    state: Mutex<AddressState>,
    /// The queue of reports to the core: items that came or went without a hook, and problems.
    core_reports: Arc<Drift>,
    /// Sends frames; receives nothing, because its protocol is 0 (packet(7)).
    packet_socket: Socket,
    /// Resets the TCP connections of addresses that move. Unset in the manager for the addresses of
    /// scripts, which belong to no system.
    connections: OnceLock<ConnectionResetter>,
    /// The connections that are being drained on a former holder.
    draining: ConnectionDrain,
    tasks: Mutex<IpManagerTasks>,
    /// Carries messages to and from the ip systems of other servers. `None` in the manager for the
    /// addresses of scripts, which involve no other server.
    bus: Option<Arc<Bus>>,
    /// Wakes the announcer when there is something to do before the end of its sleep.
    announcer_wakeup: Arc<Notify>,
    announcer_task: OnceLock<BackgroundTask>,
    /// Notified when the host gains or loses an item's address outside of flip.
    host_items_changed: Notify,
    systems: Mutex<RegisteredSystems>,
}

/// A task that is aborted when this handle is dropped.
struct BackgroundTask(AbortHandle);

impl BackgroundTask {
    fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(task).abort_handle())
    }
}

impl Drop for BackgroundTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The background tasks, which are aborted when the manager is dropped.
#[derive(Default)]
struct IpManagerTasks {
    background: Vec<BackgroundTask>,
    /// The task that reads the kernel's notifications.
    monitor: Option<BackgroundTask>,
    /// True if these notifications include routes and rules.
    monitors_routes: bool,
    /// The tasks that listen for conflicts about the current addresses.
    listeners: Vec<BackgroundTask>,
    /// True if connections are reported to other servers.
    shares_connections: bool,
}

/// Returns the conversion of a system call's error, for `map_err`. `doing` is read after "cannot".
fn kernel_error(doing: &'static str) -> impl FnOnce(io::Error) -> OpenError {
    move |source| OpenError::Kernel { doing, source }
}

impl IpManager {
    /// Opens the sockets, deals with the addresses that the previous run left in the kernel, and
    /// starts the background tasks. Returns the manager, and the leftover addresses that it adopted
    /// or removed.
    fn open(
        assigned_items: AssignedItems,
        mark: u8,
        announcer: AnnouncerState,
        remove_leftovers: bool,
        drift: Arc<Drift>,
        bus: &Arc<Bus>,
        peers: Vec<(usize, Vec<IpAddr>)>,
    ) -> Result<(Arc<Self>, Vec<Leftover>), OpenError> {
        let packet_socket = open_packet_socket()?;
        // Opened before the first list is read, so that no change in between is missed.
        let watch_routes = assigned_items.has_routes();
        let monitor = RtnetlinkMonitor::open(mark, watch_routes)
            .map_err(kernel_error("subscribe to address changes"))?;
        let netlink = Netlink::open().map_err(kernel_error("open a netlink socket"))?;

        let mut state = AddressState::new(netlink, mark, assigned_items, announcer, Arc::clone(&bus.fenced));
        state.set_peers(peers);
        state.load_links().map_err(kernel_error("list the interfaces"))?;
        let leftovers =
            state.reconcile_leftovers(remove_leftovers).map_err(kernel_error("list the addresses"))?;
        state.start_fence();
        state.enable_nonlocal_bind();
        // The macvlans of an earlier run were not watched since it ended.
        state.restore_sysctls();

        let listeners = FrameListener::for_conflicts(state.conflicts.addresses())
            .map_err(kernel_error("listen for conflicts"))?;
        let manager = Arc::new(Self::new(state, drift, packet_socket, Some(Arc::clone(bus))));
        manager.check_links(&mut manager.lock());
        manager.check_addresses(&mut manager.lock());

        *lock(&manager.tasks) = IpManagerTasks {
            background: vec![BackgroundTask::spawn(conflicts::run_mac_exchange(Arc::downgrade(&manager)))],
            monitor: Some(BackgroundTask::spawn(monitor.run(Arc::downgrade(&manager)))),
            monitors_routes: watch_routes,
            listeners: manager.spawn_conflict_listeners(listeners),
            shares_connections: false,
        };

        manager.start_announcer();
        manager.recover_draining();
        Ok((manager, leftovers))
    }

    fn new(state: AddressState, drift: Arc<Drift>, packet_socket: Socket, bus: Option<Arc<Bus>>) -> Self {
        Self {
            draining: ConnectionDrain::new(state.mark),
            state: Mutex::new(state),
            core_reports: drift,
            packet_socket,
            connections: OnceLock::new(),
            tasks: Mutex::default(),
            bus,
            announcer_wakeup: Arc::default(),
            announcer_task: OnceLock::new(),
            host_items_changed: Notify::new(),
            systems: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, AddressState> {
        // Nothing panics between two changes that belong together.
        lock(&self.state)
    }

    fn spawn_conflict_listeners(self: &Arc<Self>, listeners: Vec<FrameListener>) -> Vec<BackgroundTask> {
        let tasks =
            listeners.into_iter().map(|listener| listener.run_conflict_detection(Arc::downgrade(self)));
        tasks.map(BackgroundTask::spawn).collect()
    }

    /// Installs an item's addresses and announces them. Returns the IPv6 addresses for which the
    /// kernel does not accept packets yet; if there are any, the caller has to announce the item
    /// later with [`Self::start_serving_if_present`].
    fn install_and_announce(
        self: &Arc<Self>,
        item: usize,
        lifetime: Lifetime,
        reason: Reason,
    ) -> Result<Vec<(Ipv6Addr, u32)>, String> {
        let mut state = self.lock();
        // This hook changes the item, so a drift report that is still queued is out of date.
        self.core_reports.forget(state.items[item].item_ref);
        // An address that has failed duplicate address detection cannot be repaired, only added
        // again.
        state.remove_dad_failed(item)?;
        // The hook has spent part of the lease waiting for probes and for other tasks.
        state.install(item, lease::adjust_for_delay(lifetime, clock::now()))?;

        // The fence's background task starts only once, when the fence first has an nftables table.
        if state.fence.claim_watch_task() {
            lock(&self.tasks).background.push(BackgroundTask::spawn(fence::watch(Arc::downgrade(self))));
        }

        // Two kinds of items are not announced here. An item that was adopted from the previous run
        // is announced later, when the node asks for it. An item whose address another tool also
        // has on this host (`host_copy`) is announced by that tool.
        if reason == Reason::Adopted || state.items[item].host_copy.is_some() {
            return Ok(Vec::new());
        }

        let unready = state.unready_addresses(item);
        if unready.is_empty() {
            self.start_serving(&mut state, item);
        }
        Ok(unready)
    }

    /// Describes, for the operator, the mechanism that removes the addresses of a daemon that does
    /// not run; `None` if no lease is needed.
    pub(crate) fn describe_fence(&self) -> Option<String> {
        self.lock().fence.describe()
    }

    /// Announces an item that was brought up a moment ago, if it is still here.
    fn start_serving_if_present(self: &Arc<Self>, item: usize) -> Result<(), String> {
        let mut state = self.lock();
        state.ensure_present(item)?;
        self.start_serving(&mut state, item);
        Ok(())
    }

    /// Announces an item, and resets the connections that clients had with its former holder.
    fn start_serving(self: &Arc<Self>, state: &mut AddressState, item: usize) {
        // If this process was stopped for a while, its overdue announcements must not go out with
        // this one: another server may have taken their addresses.
        state.announcer.skip_if_stalled(clock::now());
        self.start_announcing(state, item);
        // The resets come after the announcement, so that the clients' replies arrive here. An
        // address whose old connections are forwarded to the former holder is skipped, because
        // those connections still work.
        for address_index in state.items[item].addresses.clone() {
            if !self.draining.is_forwarding(state.addresses[address_index].net.addr()) {
                self.start_client_resets(state, address_index);
            }
        }
    }

    /// Starts to reset the connections that clients had with the former holder of an address, by
    /// sending them *tickle* ACKs. A client answers with an ACK, to which this host replies with a
    /// reset.
    fn start_client_resets(&self, state: &AddressState, address_index: usize) {
        if let Some(connections) = self.connections.get() {
            let address = &state.addresses[address_index];
            connections
                .start_tickling(address.net.addr(), state.link_of(address).map_or(0, |link| link.index));
        }
    }

    /// Stops resetting the client connections of an item that is about to leave.
    fn stop_client_resets(&self, state: &AddressState, item: usize) {
        if let Some(connections) = self.connections.get() {
            for address in state.ips_of(item) {
                connections.stop_tickling(address);
            }
        }
    }

    /// Returns the addresses that are here and whose connections are shared with other servers.
    fn addresses_with_shared_connections(&self) -> Vec<IpAddr> {
        let Some(connections) = self.connections.get() else { return Vec::new() };
        let state = self.lock();
        let here = state.addresses.iter().filter(|address| address.present).map(|address| address.net.addr());
        here.filter(|address| connections.shares_clients_of(*address)).collect()
    }

    /// Removes an item's addresses. The connections in `to_drain` are not dropped: this host keeps
    /// serving them on a hidden copy of their address (the module `tcp::drain`).
    fn take_down(self: &Arc<Self>, item: usize, to_drain: ConnectionsByAddress) -> Result<(), String> {
        let mut state = self.lock();
        self.core_reports.forget(state.items[item].item_ref);
        self.stop_client_resets(&state, item);
        self.start_draining(&mut state, item, to_drain);
        // Routers need a moment to learn that a routed address is gone, so a short-lived copy
        // stays.
        state.linger_for_route_withdrawal(item);
        state.remove_item(item)
    }

    /// Waits until the macvlans of an item are deleted, which takes a little longer than removing
    /// its addresses.
    async fn wait_for_macvlan_deletion(&self, item: usize) {
        let deletion = self.lock().macvlan_deletions.remove(&item);
        if let Some(deletion) = deletion {
            // An error means that the task which deletes them is gone.
            let _ = deletion.await;
        }
    }

    /// Extends the lifetime of these items, and returns those that are gone. The core learns of
    /// them through the result, so their queued drift reports are discarded.
    fn refresh(self: &Arc<Self>, items: &[usize], lifetime: Lifetime) -> Vec<usize> {
        let mut state = self.lock();
        let gone = state.refresh(items, lifetime);
        for item in &gone {
            self.core_reports.forget(state.items[*item].item_ref);
        }
        gone
    }

    fn announce(self: &Arc<Self>, item: usize) -> Result<(), String> {
        let mut state = self.lock();
        state.ensure_present(item)?;
        state.announcer.skip_if_stalled(clock::now());
        self.start_announcing(&mut state, item);
        Ok(())
    }

    /// Returns for each of these items whether it is here.
    fn observe(&self, items: &[usize]) -> Result<Vec<bool>, String> {
        let mut state = self.lock();
        let kernel_entries =
            state.load_addresses().map_err(|error| format!("cannot list the addresses: {error}"))?;
        let found = state.match_addresses(&kernel_entries);

        for item in items.iter().copied() {
            for address_index in state.items[item].addresses.clone() {
                // No drift is reported for a change found here, because the result tells the core.
                let address = &mut state.addresses[address_index];
                address.present = found[address_index].ours.is_some();
                address.installed = match (address.installed, found[address_index].ours) {
                    // The known entry is kept, because only it has `expires_at`.
                    (Some(known), Some(entry)) if known.is_same_as(&entry) => Some(known),
                    (_, Some(entry)) => Some(InstalledAddress::from(&entry)),
                    (_, None) => None,
                };
            }
            state.update_present(item);
            state.sync_loopback_copy(item);
        }

        state.unfence_absent_items();
        state.restore_address_order();
        Ok(items.iter().map(|item| state.items[*item].present).collect())
    }
}

/// Opens the packet socket, after checking that this process has the capabilities that it needs.
fn open_packet_socket() -> Result<Socket, OpenError> {
    let allowed = rustix::thread::capabilities(None)
        .map_err(io::Error::from)
        .map_err(kernel_error("read the capabilities of this process"))?;
    if !allowed.effective.contains(CapabilitySet::NET_ADMIN) {
        return Err(OpenError::Capability { missing: "CAP_NET_ADMIN" });
    }

    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking().cloexec(), None);
    socket.map_err(|source| match source.kind() {
        io::ErrorKind::PermissionDenied => OpenError::Capability { missing: "CAP_NET_RAW" },
        _ => OpenError::Kernel { doing: "open a packet socket", source },
    })
}
