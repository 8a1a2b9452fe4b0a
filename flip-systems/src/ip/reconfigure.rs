//! Adds and removes items at run time, without touching the others. The manager's lists only grow,
//! and vacant slots are reused.
//!
//! A *slot* is an index into `AddressState::items`, and stays the same for as long as its item is
//! configured. This module also combines the settings of all systems that share the manager.

use std::collections::BTreeMap;
use std::sync::Arc;

use flip_core::config::{Interface, IpItemAddress, Item, NotifySettings, System};
use flip_core::id::ItemRef;
use ipnet::{IpNet, Ipv4Net};

use super::arp::conflicts::ConflictSettings;
use super::arp::listener::FrameListener;
use super::item::{AssignedItems, ItemAddress, ManagedItem, peer_ips};
use super::monitor::RtnetlinkMonitor;
use super::state::AddressState;
use super::system::peers;
use super::tcp::reset::{ConnectionPolicy, ConnectionResetter, connection_policy};
use super::{BackgroundTask, IpManager, kernel_error};
use crate::system::{OpenError, SystemAssignment};
use flip_runtime::os::lock;

/// The systems that share one manager.
#[derive(Default)]
pub(crate) struct RegisteredSystems {
    last_id: u64,
    /// The settings of each system, by its id.
    settings: BTreeMap<u64, SystemSettings>,
}

/// The settings of a system that apply to the whole manager.
struct SystemSettings {
    connections: ConnectionPolicy,
    notify: NotifySettings,
}

impl IpManager {
    /// Returns the id for a new system.
    pub(crate) fn next_system_id(&self) -> u64 {
        let mut systems = lock(&self.systems);
        systems.last_id += 1;
        systems.last_id
    }

    pub(crate) fn unregister_system(&self, id: u64) {
        lock(&self.systems).settings.remove(&id);
    }

    /// Registers or updates the settings of one system, and applies the combined settings of all.
    pub(crate) fn configure_system(self: &Arc<Self>, id: u64, system: &System, items: &[&Item]) {
        let mut systems = lock(&self.systems);
        let settings = SystemSettings {
            connections: connection_policy(system, items),
            notify: NotifySettings::read(&system.config),
        };
        systems.settings.insert(id, settings);

        let policy = ConnectionPolicy::union(systems.settings.values().map(|settings| &settings.connections));
        let notify = systems.settings.values().map(|settings| settings.notify.clone());
        let notify = notify.reduce(|all, one| all.together(&one)).unwrap_or_default();
        drop(systems);

        self.set_connection_policy(policy);
        self.lock().announcer.configure(notify);
    }

    /// Returns whether this system has the lowest id. All systems receive each message from another
    /// server, and only the first system handles it.
    pub(crate) fn is_first_system(&self, id: u64) -> bool {
        lock(&self.systems).settings.keys().next() == Some(&id)
    }

    fn set_connection_policy(self: &Arc<Self>, policy: ConnectionPolicy) {
        if let Some(connections) = self.connections.get() {
            connections.set_policy(policy);
        } else {
            // Only the manager for the addresses of scripts has no bus. That manager resets no
            // connections.
            let Some(bus) = self.bus.clone() else { return };
            let opened = ConnectionResetter::open(policy, bus);
            // The previous run may have lost addresses without killing their connections.
            opened.schedule_sweep(
                self.lock()
                    .addresses
                    .iter()
                    .filter(|address| !address.present)
                    .map(|address| address.net.addr()),
            );
            // No other code sets it.
            let _ = self.connections.set(opened);
        }

        self.start_sharing_connections();
    }

    /// Starts to report connections to other servers, once a system asks for that.
    fn start_sharing_connections(self: &Arc<Self>) {
        let Some(connections) = self.connections.get() else { return };
        if !connections.shares_clients() {
            return;
        }
        let mut tasks = lock(&self.tasks);
        if tasks.shares_connections {
            return;
        }
        tasks.shares_connections = true;

        // A random number tells the client lists of this run from those of earlier runs, whose
        // version numbers are not comparable.
        let mut generation = [0; 4];
        if let Err(error) = flip_runtime::os::entropy(&mut generation) {
            tracing::warn!(%error, "cannot get random bytes: the list of connected clients will not be \
                 shared with other servers");
            return;
        }

        let manager = Arc::downgrade(self);
        let publisher = connections.clone().publish_clients(u32::from_ne_bytes(generation), move || {
            manager.upgrade().map(|manager| manager.addresses_with_shared_connections())
        });
        tasks.background.push(BackgroundTask::spawn(publisher));
    }

    /// Adds items, and returns their indexes.
    ///
    /// # Errors
    /// If a socket for conflict detection or for notifications cannot be opened. Nothing is changed
    /// then.
    pub(crate) fn add_items(self: &Arc<Self>, assigned: AssignedItems) -> Result<Vec<usize>, OpenError> {
        let mut state = self.lock();
        let monitors_routes = lock(&self.tasks).monitors_routes;
        let monitor = if assigned.has_routes() && !monitors_routes {
            let includes_routes = true;
            Some(
                RtnetlinkMonitor::open(state.mark, includes_routes)
                    .map_err(kernel_error("subscribe to route changes"))?,
            )
        } else {
            None
        };
        let added = assigned.addresses.iter().map(|address| address.net.addr());
        let listeners = FrameListener::for_conflicts(state.conflicts.addresses().chain(added))
            .map_err(kernel_error("listen for conflicts"))?;

        let slots = state.add_items(assigned);
        state.check_fence_support();
        state.enable_nonlocal_bind();
        self.check_links(&mut state);
        self.check_addresses(&mut state);
        drop(state);

        let mut tasks = lock(&self.tasks);
        if let Some(monitor) = monitor {
            // This replaces the monitor that ignored routes.
            tasks.monitor = Some(BackgroundTask::spawn(monitor.resync_and_run(Arc::downgrade(self))));
            tasks.monitors_routes = true;
        }
        // The new sockets are already receiving, so no frame is missed.
        tasks.listeners = self.spawn_conflict_listeners(listeners);
        Ok(slots)
    }

    /// Forgets an item that is no longer served.
    pub(crate) fn forget_item(&self, item: usize) {
        let mut state = self.lock();
        self.core_reports.forget(state.items[item].item_ref);
        self.stop_client_resets(&state, item);
        state.forget_item(item);
    }

    /// Reloads the settings of items whose addresses are unchanged.
    pub(crate) fn reconfigure_items<'a>(
        &self,
        assigned: &SystemAssignment<'_>,
        items: impl Iterator<Item = (usize, &'a Item)>,
    ) {
        if let Some(bus) = &self.bus {
            self.lock().set_peers(peers(assigned.config, bus));
        }

        let notify = Arc::new(NotifySettings::read(&assigned.system.config));
        let servers = peer_ips(assigned.config);
        let mut state = self.lock();
        if state.peer_ips != servers {
            state.peer_ips = servers;
            state.recheck_prefix_routes();
        }

        for (slot, item) in items {
            state.items[slot].configure(assigned.system, item, &notify);
            // Errors were reported when the config was read.
            if let Ok(settings) = ConflictSettings::read(assigned.system, item) {
                state.items[slot].conflict = settings;
            }
            state.sync_loopback_copy(slot);
        }
    }
}

impl AddressState {
    fn add_items(&mut self, assigned: AssignedItems) -> Vec<usize> {
        let AssignedItems { items, addresses: new_addresses, peer_ips } = assigned;
        self.peer_ips = peer_ips;
        let mut new_addresses = new_addresses.into_iter();
        let mut slots = Vec::with_capacity(items.len());
        for managed in items {
            let len = managed.addresses.len();
            // An item's addresses are one contiguous range, so a vacant slot fits only an item with
            // the same number of addresses.
            let vacant = self.items.iter().position(|known| known.vacant && known.addresses.len() == len);
            let slot = vacant.unwrap_or(self.items.len());
            let range = match vacant {
                Some(slot) => self.items[slot].addresses.clone(),
                None => self.addresses.len()..self.addresses.len() + len,
            };

            // Replaces the placeholders of a vacant slot, or appends.
            let replaced = range.start..range.end.min(self.addresses.len());
            self.addresses.splice(replaced, new_addresses.by_ref().take(len));
            self.conflicts.insert_addresses(range.clone(), &self.addresses);

            // Another system may have served the item before, so the core's knowledge may be stale.
            // It is therefore told afresh whether the host has the address outside of flip.
            let managed = ManagedItem { addresses: range, needs_host_copy_report: true, ..managed };
            if slot < self.items.len() {
                self.items[slot] = managed;
            } else {
                self.items.push(managed);
            }
            slots.push(slot);
        }
        slots
    }

    /// Vacates the slot of an item, which must have nothing left in the kernel.
    fn forget_item(&mut self, item: usize) {
        self.stop_announcing(item);
        self.conflicts.remove_item(item, self.items[item].addresses.clone(), &self.addresses);
        self.macvlan_deletions.remove(&item);
        for address_index in self.items[item].addresses.clone() {
            self.addresses[address_index] = ItemAddress::placeholder();
        }

        let managed = &mut self.items[item];
        // No system has this position, so a late report about the slot cannot refer to a real item.
        managed.item_ref = ItemRef { system: usize::MAX, item };
        managed.present = false;
        managed.link_problem = None;
        managed.no_arp_interface = None;
        managed.vacant = true;
    }
}

impl ItemAddress {
    /// Returns an address that no host has, on an interface that cannot exist.
    fn placeholder() -> Self {
        Self::new(&IpItemAddress::new(IpNet::V4(Ipv4Net::default()), Interface::Name(String::new())))
    }
}
