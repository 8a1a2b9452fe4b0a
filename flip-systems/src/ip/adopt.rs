//! Adds and removes items while others stay. The world's lists grow, and vacated places are used
//! again. Items that are not mentioned are not touched.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, MutexGuard, PoisonError};

use flip_core::config::{Interface, IpPart, Item, Notify};
use flip_core::id::ItemRef;
use ipnet::{IpNet, Ipv4Net};

use super::arp::conflicts::Rules;
use super::arp::listen::ConflictListener;
use super::item::{HeldItem, Holdings, Part, Voices, servers};
use super::monitor::Monitor;
use super::state::AddressState;
use super::system::peers;
use super::tcp::connections::{self, Connections};
use super::{World, WorldTasks};
use crate::system::{Assigned, OpenError};

/// The systems that use one world.
#[derive(Default)]
pub(crate) struct Users {
    ids: BTreeSet<u64>,
    next: u64,
    /// How each wants connections to be handled.
    wanted: BTreeMap<u64, connections::WantedHandling>,
    /// The announcement settings of each.
    settings: BTreeMap<u64, Notify>,
}

impl World {
    fn users(&self) -> MutexGuard<'_, Users> {
        self.users.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tasks(&self) -> MutexGuard<'_, WorldTasks> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers another user of this world, and returns its number.
    pub(crate) fn join(&self) -> u64 {
        let mut users = self.users();
        users.next += 1;
        let id = users.next;
        users.ids.insert(id);
        id
    }

    /// Removes a user.
    pub(crate) fn leave(&self, id: u64) {
        let mut users = self.users();
        users.ids.remove(&id);
        users.wanted.remove(&id);
        users.settings.remove(&id);
    }

    /// Sets the announcement settings of one user. All users share one pace.
    pub(crate) fn tune(&self, id: u64, settings: Notify) {
        let together = {
            let mut users = self.users();
            users.settings.insert(id, settings);
            let all = users.settings.values().cloned();
            all.reduce(|all, one| all.together(&one)).unwrap_or_default()
        };
        self.lock().voice.configure(together);
    }

    /// Returns whether this is the first user of this world.
    pub(crate) fn is_first(&self, id: u64) -> bool {
        self.users().ids.first() == Some(&id)
    }

    /// Sets how one user wants connections to be handled.
    pub(crate) fn want(self: &Arc<Self>, id: u64, wanted: connections::WantedHandling) {
        let all = {
            let mut users = self.users();
            users.wanted.insert(id, wanted);
            connections::WantedHandling::together(users.wanted.values())
        };
        match self.connections.get() {
            Some(connections) => connections.want(all),
            None => {
                let Some(bus) = self.outside.bus.clone() else { return };
                let opened = Connections::open(all, bus);
                // An earlier life may have lost addresses without ending their connections.
                opened
                    .left(self.lock().parts.iter().filter(|part| !part.present).map(|part| part.net.addr()));
                // No other code sets it.
                drop(self.connections.set(opened));
            }
        }
        self.share_connections();
    }

    /// Starts to report connections to other servers, once a system asks for that.
    fn share_connections(self: &Arc<Self>) {
        let Some(connections) = self.connections.get().filter(|connections| connections.shares()) else {
            return;
        };
        let mut tasks = self.tasks();
        if std::mem::replace(&mut tasks.shares, true) {
            return;
        }
        let mut life = [0; 4];
        if let Err(error) = crate::linux::entropy::entropy(&mut life) {
            tracing::warn!(%error, "cannot get random bytes: others are not told of connections");
            return;
        }
        let weak = Arc::downgrade(self);
        let here = move || weak.upgrade().map(|world| world.shared());
        let share = connections.clone().share(u32::from_ne_bytes(life), here);
        tasks.all.push(tokio::spawn(share).abort_handle());
    }

    /// Adds items, and returns their places.
    ///
    /// # Errors
    /// When the kernel does not let it listen for conflicts, or for its own notices. In this case
    /// nothing was changed.
    pub(crate) fn extend(self: &Arc<Self>, holdings: Holdings) -> Result<Vec<usize>, OpenError> {
        let mut state = self.lock();
        let hears = self.tasks().monitor.as_ref().is_some_and(|(_, routes)| *routes);
        let monitor = (holdings.has_routes() && !hears)
            .then(|| Monitor::open(state.mark, true))
            .transpose()
            .map_err(|source| OpenError::Kernel { doing: "subscribe to changes of routes", source })?;
        let listening: Vec<_> = state.others.addresses().collect();
        let more = holdings.parts.iter().map(|part| part.net.addr());
        let ears = ConflictListener::open(listening.into_iter().chain(more))
            .map_err(|source| OpenError::Kernel { doing: "listen for conflicts", source })?;
        let places = state.extend(holdings);
        state.try_out_fence();
        state.allow_binding();
        self.look_at_ground(&mut state);
        self.look(&mut state);
        drop(state);
        let mut tasks = self.tasks();
        if let Some(monitor) = monitor {
            let task = tokio::spawn(monitor.run(Arc::downgrade(self))).abort_handle();
            // The new monitor is already listening.
            if let Some((before, _)) = tasks.monitor.replace((task, true)) {
                before.abort();
            }
        }
        let ears = ears.into_iter().map(|ear| tokio::spawn(ear.run(Arc::downgrade(self))).abort_handle());
        // The new listeners already work.
        std::mem::replace(&mut tasks.ears, ears.collect()).iter().for_each(tokio::task::AbortHandle::abort);
        Ok(places)
    }

    /// Forgets an item that is no longer served.
    pub(crate) fn vacate(&self, item: usize) {
        let mut state = self.lock();
        self.drift.forget(state.items[item].at);
        self.leaves(&state, item);
        state.vacate(item);
    }

    /// Reads the settings of items again whose addresses stay the same.
    pub(crate) fn configure<'a>(
        &self,
        assigned: &Assigned<'_>,
        items: impl Iterator<Item = (usize, &'a Item)>,
    ) {
        if let Some(bus) = &self.outside.bus {
            let peers = peers(assigned.config, bus);
            self.lock().others.set_peers(&peers);
            self.outside.set_peers(peers);
        }
        let voices = Voices::read(assigned.system);
        let servers = servers(assigned.config);
        let mut state = self.lock();
        if state.servers != servers {
            state.servers = servers;
            state.compare_networks();
        }
        for (place, item) in items {
            let held = &mut state.items[place];
            (held.announce, held.notify, held.proven) = voices.of(item);
            held.both = assigned.system.both;
            // Errors were reported when the config was read.
            if let Ok(rules) = Rules::read(assigned.system, item) {
                state.others.set_rules(place, rules);
            }
            state.settle(place);
        }
    }
}

impl AddressState {
    fn extend(&mut self, holdings: Holdings) -> Vec<usize> {
        let Holdings { items, parts, rules, servers } = holdings;
        self.servers = servers;
        let mut parts = parts.into_iter();
        let mut places = Vec::with_capacity(items.len());
        for (held, rules) in items.into_iter().zip(rules) {
            let len = held.parts.len();
            let vacant = self.items.iter().position(|known| known.vacant && known.parts.len() == len);
            let place = vacant.unwrap_or(self.items.len());
            let range = match vacant {
                Some(place) => self.items[place].parts.clone(),
                None => self.parts.len()..self.parts.len() + len,
            };
            for at in range.clone() {
                let Some(part) = parts.next() else { break };
                if at < self.parts.len() {
                    self.parts[at] = part;
                } else {
                    self.parts.push(part);
                }
            }
            let addresses: Vec<_> = range.clone().map(|at| (at, self.parts[at].net.addr())).collect();
            let held = HeldItem { parts: range, is_taken_over: true, ..held };
            if place < self.items.len() {
                self.items[place] = held;
            } else {
                self.items.push(held);
            }
            self.others.put(place, rules, addresses.into_iter());
            places.push(place);
        }
        places
    }

    /// Clears everything that is known of this item. It has nothing left in the kernel.
    fn vacate(&mut self, item: usize) {
        self.stop_announcing(item);
        let addresses: Vec<_> = self.addresses_of(item).collect();
        self.others.forget(item, &addresses);
        self.unlinking.remove(&item);
        let Range { start, end } = self.items[item].parts;
        for part in start..end {
            self.parts[part] = Part::nothing();
        }
        let held = &mut self.items[item];
        held.at = ItemRef { system: usize::MAX, item };
        (held.present, held.trouble, held.quiet, held.vacant) = (false, None, None, true);
    }
}

impl Part {
    /// Returns an address that no host has, on an interface that cannot exist.
    fn nothing() -> Self {
        Self::new(&IpPart::new(IpNet::V4(Ipv4Net::default()), Interface::Name(String::new())))
    }
}
