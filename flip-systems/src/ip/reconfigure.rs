//! Adds and removes items while others stay. The world's lists grow, and vacated places are used
//! again. Items that are not mentioned are not touched.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard, PoisonError};

use flip_core::config::{Interface, IpItemAddress, Item, NotifySettings};
use flip_core::id::ItemRef;
use ipnet::{IpNet, Ipv4Net};

use super::IpManager;
use super::arp::conflicts::ConflictSettings;
use super::arp::listener::FrameListener;
use super::item::{AnnounceSettings, AssignedItems, ItemAddress, ManagedItem, peer_ips};
use super::monitor::RtnetlinkMonitor;
use super::state::AddressState;
use super::system::peers;
use super::tcp::reset::{self, ConnectionResetter};
use crate::system::{OpenError, SystemAssignment};

/// The systems that use one world.
#[derive(Default)]
pub(crate) struct RegisteredSystems {
    ids: BTreeSet<u64>,
    last_id: u64,
    /// How each wants connections to be handled.
    connection_handling: BTreeMap<u64, reset::ConnectionPolicy>,
    /// The announcement settings of each.
    notify_settings: BTreeMap<u64, NotifySettings>,
}

impl IpManager {
    fn lock_systems(&self) -> MutexGuard<'_, RegisteredSystems> {
        self.systems.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers another user of this world, and returns its number.
    pub(crate) fn register_system(&self) -> u64 {
        let mut users = self.lock_systems();
        users.last_id += 1;
        let id = users.last_id;
        users.ids.insert(id);
        id
    }

    /// Removes a user.
    pub(crate) fn unregister_system(&self, id: u64) {
        let mut users = self.lock_systems();
        users.ids.remove(&id);
        users.connection_handling.remove(&id);
        users.notify_settings.remove(&id);
    }

    /// Sets the announcement settings of one user. All users share one pace.
    pub(crate) fn set_notify_settings(&self, id: u64, settings: NotifySettings) {
        let together = {
            let mut users = self.lock_systems();
            users.notify_settings.insert(id, settings);
            let all = users.notify_settings.values().cloned();
            all.reduce(|all, one| all.together(&one)).unwrap_or_default()
        };
        self.lock().announcer.configure(together);
    }

    /// Returns whether this is the first user of this world.
    pub(crate) fn is_first_system(&self, id: u64) -> bool {
        self.lock_systems().ids.first() == Some(&id)
    }

    /// Sets how one user wants connections to be handled.
    pub(crate) fn set_connection_handling(self: &Arc<Self>, id: u64, wanted: reset::ConnectionPolicy) {
        let all = {
            let mut users = self.lock_systems();
            users.connection_handling.insert(id, wanted);
            reset::ConnectionPolicy::union(users.connection_handling.values())
        };
        match self.connections.get() {
            Some(connections) => connections.set_policy(all),
            None => {
                let Some(bus) = self.announcer_handle.bus.clone() else { return };
                let opened = ConnectionResetter::open(all, bus);
                // An earlier life may have lost addresses without ending their connections.
                opened.schedule_sweep(
                    self.lock().addresses.iter().filter(|part| !part.present).map(|part| part.net.addr()),
                );
                // No other code sets it.
                drop(self.connections.set(opened));
            }
        }
        self.start_sharing_connections();
    }

    /// Starts to report connections to other servers, once a system asks for that.
    fn start_sharing_connections(self: &Arc<Self>) {
        let Some(connections) = self.connections.get().filter(|connections| connections.shares_clients())
        else {
            return;
        };
        let mut tasks = self.lock_tasks();
        if std::mem::replace(&mut tasks.shares_connections, true) {
            return;
        }
        let mut life = [0; 4];
        if let Err(error) = crate::linux::entropy::entropy(&mut life) {
            tracing::warn!(%error, "cannot get random bytes: others are not told of connections");
            return;
        }
        let weak = Arc::downgrade(self);
        let here = move || weak.upgrade().map(|world| world.addresses_with_shared_connections());
        let share = connections.clone().publish_clients(u32::from_ne_bytes(life), here);
        tasks.background.push(tokio::spawn(share).abort_handle());
    }

    /// Adds items, and returns their places.
    ///
    /// # Errors
    /// When the kernel does not let it listen for conflicts, or for its own notices. In this case
    /// nothing was changed.
    pub(crate) fn add_items(self: &Arc<Self>, holdings: AssignedItems) -> Result<Vec<usize>, OpenError> {
        let mut state = self.lock();
        let hears = self.lock_tasks().monitor.as_ref().is_some_and(|(_, routes)| *routes);
        let monitor = (holdings.has_routes() && !hears)
            .then(|| RtnetlinkMonitor::open(state.mark, true))
            .transpose()
            .map_err(|source| OpenError::Kernel { doing: "subscribe to changes of routes", source })?;
        let listening: Vec<_> = state.conflicts.addresses().collect();
        let more = holdings.addresses.iter().map(|part| part.net.addr());
        let ears = FrameListener::for_conflicts(listening.into_iter().chain(more))
            .map_err(|source| OpenError::Kernel { doing: "listen for conflicts", source })?;
        let places = state.add_items(holdings);
        state.check_fence_support();
        state.enable_nonlocal_bind();
        self.check_links(&mut state);
        self.check_addresses(&mut state);
        drop(state);
        let mut tasks = self.lock_tasks();
        if let Some(monitor) = monitor {
            let task = tokio::spawn(monitor.run(Arc::downgrade(self))).abort_handle();
            // The new monitor is already listening.
            if let Some((before, _)) = tasks.monitor.replace((task, true)) {
                before.abort();
            }
        }
        // The new sockets are already receiving, so no frame is missed.
        for task in std::mem::replace(&mut tasks.listeners, self.spawn_conflict_listeners(ears)) {
            task.abort();
        }
        Ok(places)
    }

    /// Forgets an item that is no longer served.
    pub(crate) fn forget_item(&self, item: usize) {
        let mut state = self.lock();
        self.drift.forget(state.items[item].item_ref);
        self.stop_client_resets(&state, item);
        state.forget_item(item);
    }

    /// Reads the settings of items again whose addresses stay the same.
    pub(crate) fn reconfigure_items<'a>(
        &self,
        assigned: &SystemAssignment<'_>,
        items: impl Iterator<Item = (usize, &'a Item)>,
    ) {
        if let Some(bus) = &self.announcer_handle.bus {
            let peers = peers(assigned.config, bus);
            self.lock().conflicts.set_peers(&peers);
            self.announcer_handle.set_peers(peers);
        }
        let voices = AnnounceSettings::read(assigned.system);
        let servers = peer_ips(assigned.config);
        let mut state = self.lock();
        if state.peer_ips != servers {
            state.peer_ips = servers;
            state.recheck_prefix_routes();
        }
        for (place, item) in items {
            let held = &mut state.items[place];
            held.announce = voices.schedule_for(item);
            held.notify = Arc::clone(&voices.notify);
            held.single_holder = voices.single_holder;
            held.shared_with_tool = assigned.system.both;
            // Errors were reported when the config was read.
            if let Ok(rules) = ConflictSettings::read(assigned.system, item) {
                state.conflicts.set_settings(place, rules);
            }
            state.sync_loopback_copy(place);
        }
    }
}

impl AddressState {
    fn add_items(&mut self, holdings: AssignedItems) -> Vec<usize> {
        let AssignedItems { items, addresses: parts, conflict_settings: rules, peer_ips: servers } = holdings;
        self.peer_ips = servers;
        let mut parts = parts.into_iter();
        let mut places = Vec::with_capacity(items.len());
        for (held, rules) in items.into_iter().zip(rules) {
            let len = held.addresses.len();
            let vacant = self.items.iter().position(|known| known.vacant && known.addresses.len() == len);
            let place = vacant.unwrap_or(self.items.len());
            let range = match vacant {
                Some(place) => self.items[place].addresses.clone(),
                None => self.addresses.len()..self.addresses.len() + len,
            };
            for at in range.clone() {
                let Some(part) = parts.next() else { break };
                if at < self.addresses.len() {
                    self.addresses[at] = part;
                } else {
                    self.addresses.push(part);
                }
            }
            let addresses: Vec<_> = range.clone().map(|at| (at, self.addresses[at].net.addr())).collect();
            let held = ManagedItem { addresses: range, needs_host_copy_report: true, ..held };
            if place < self.items.len() {
                self.items[place] = held;
            } else {
                self.items.push(held);
            }
            self.conflicts.insert_item(place, rules, addresses.into_iter());
            places.push(place);
        }
        places
    }

    /// Clears everything that is known of this item. It has nothing left in the kernel.
    fn forget_item(&mut self, item: usize) {
        self.stop_announcing(item);
        let addresses: Vec<_> = self.ips_of(item).collect();
        self.conflicts.remove_item(item, &addresses);
        self.macvlan_deletions.remove(&item);
        for part in self.items[item].addresses.clone() {
            self.addresses[part] = ItemAddress::placeholder();
        }
        let held = &mut self.items[item];
        held.item_ref = ItemRef { system: usize::MAX, item };
        held.present = false;
        held.link_problem = None;
        held.no_arp_interface = None;
        held.vacant = true;
    }
}

impl ItemAddress {
    /// Returns an address that no host has, on an interface that cannot exist.
    fn placeholder() -> Self {
        Self::new(&IpItemAddress::new(IpNet::V4(Ipv4Net::default()), Interface::Name(String::new())))
    }
}
