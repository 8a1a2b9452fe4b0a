//! The interface of the ip system to the rest of flip: its handler and its hooks.
//!
//! The handler [`Ip`] opens one `IpSystem` for each system of addresses, and all of them share one
//! [`IpManager`], which does the work. The node calls these hooks:
//!
//! - `alive` adds an item's addresses, and `down` removes them.
//! - `refresh` extends their lifetime in the kernel.
//! - `announce` restarts their ARP or NDP announcements, and `hush` stops the announcements.
//! - `look` probes whether another host still answers for them.
//! - `observe` returns the items that are on this host.
//! - `heard` delivers a bus message from the ip system of another server.
//! - `configure` applies a new config, and `forget` drops an item that is no longer served.
//!
//! An item with a virtual MAC address has a macvlan link of its own while it is here. In a planned
//! move, TCP connections may be drained, and the new holder then *forwards* their packets to the
//! former one.
//!
//! The node names an item by its position in its system, whereas the manager numbers the items of
//! all systems together. `IpSystem::items` translates from the first to the second.

use std::future::ready;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use flip_core::Lifetime;
use flip_core::config::{Config, Item, NotifySettings};
use flip_core::event::Reason;

use super::address::ipv6_ready::LOCAL_ROUTE_TIMEOUT;
use super::arp::announcer::AnnouncerState;
use super::item::AssignedItems;
use super::tcp::reset::ConnectionResetter;
use super::{IpManager, address};
use crate::system::bus::topic;
use crate::system::{
    Bus, Context, Drift, Handler, HookFuture, Leftover, ObserveFuture, OpenError, OpenedSystems, System,
    SystemAssignment,
};
use flip_runtime::os::lock;

/// How long killing connections may delay the removal of an address.
const CONNECTION_KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long an item waits for another tool's link with its MAC address. keepalived deletes it a
/// second after the address.
const FOREIGN_MACVLAN_TIMEOUT: Duration = Duration::from_secs(2);

/// The handler of `ip_up` and `ip_down`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ip;

impl Handler for Ip {
    fn alive(&self) -> &str {
        "ip_up"
    }

    fn down(&self) -> &str {
        "ip_down"
    }

    fn open(
        &self,
        systems: &[SystemAssignment<'_>],
        drift: &Arc<Drift>,
        bus: &Arc<Bus>,
    ) -> Result<OpenedSystems, OpenError> {
        let mut assigned_items = AssignedItems::default();
        // The mark (`IFA_PROTO`) identifies this daemon's addresses in the kernel. It differs from
        // the marks of the *siblings*, the other flip daemons on this host.
        let claimed = bus.mark.upgrade().map(|mark| mark.claim()).transpose();
        let claimed = claimed.map_err(|source| OpenError::Kernel { doing: "mark the addresses", source })?;
        let mark = address::mark(claimed.or(systems.first().map(|assigned| assigned.siblings)).unwrap_or(0));
        for assigned in systems {
            assigned_items.push_system(assigned, mark)?;
        }

        let (manager, leftovers, indexes) = match IpManager::on_bus(bus) {
            // The node is running, and these items were added to its config.
            Some(manager) => {
                let indexes = manager.add_items(assigned_items)?;
                (manager, Vec::new(), indexes)
            }
            None => {
                let indexes = (0..assigned_items.items.len()).collect();
                let (manager, leftovers) = open_manager(systems, assigned_items, mark, drift, bus)?;
                (manager, leftovers, indexes)
            }
        };

        let mut indexes = indexes.into_iter();
        let mut opened: Vec<Arc<dyn System>> = Vec::new();
        for assigned in systems {
            let items = indexes
                .by_ref()
                .take(assigned.system.items.iter().filter(|item| item.ip.is_some()).count())
                .collect();
            opened.push(Arc::new(IpSystem::new(Arc::clone(&manager), items, assigned)));
        }
        Ok(OpenedSystems { systems: opened, leftovers })
    }
}

/// Opens the manager that all ip systems on a bus share, with the combined settings of `systems`.
fn open_manager(
    systems: &[SystemAssignment<'_>],
    assigned_items: AssignedItems,
    mark: u8,
    drift: &Arc<Drift>,
    bus: &Arc<Bus>,
) -> Result<(Arc<IpManager>, Vec<Leftover>), OpenError> {
    // Leftovers are addresses that an earlier run of the daemon left in the kernel. Those that are
    // not in the config belong to no system, so they are removed if any system has
    // `remove_on_start`.
    let remove = systems.iter().any(|assigned| assigned.system.hooks.remove_on_start);
    let peers = systems.first().map_or_else(Vec::new, |assigned| peers(assigned.config, bus));
    let settings = systems.iter().map(|assigned| NotifySettings::read(&assigned.system.config));
    let notify = settings.reduce(|all, one| all.together(&one));
    let announcer = AnnouncerState::new(notify.unwrap_or_default());

    let (manager, leftovers) =
        IpManager::open(assigned_items, mark, announcer, remove, Arc::clone(drift), bus, peers)?;
    // Later calls of `open` find the manager here, through `on_bus`.
    *lock(&bus.ip_state) = Some(Arc::<IpManager>::downgrade(&manager));
    Ok((manager, leftovers))
}

/// Returns the other servers that share an ip system with this one: each server's number on the
/// bus, and its addresses. The list starts after this server's own position, so that requests are
/// spread over all servers.
pub(super) fn peers(config: &Config, bus: &Bus) -> Vec<(usize, Vec<IpAddr>)> {
    let later = config.me + 1..config.servers.len();
    let earlier = 0..config.me.min(config.servers.len());

    let mut peers = Vec::new();
    for at in later.chain(earlier) {
        let server = &config.servers[at];
        if server.systems.iter().any(|system| is_own_ip_system(config, *system)) {
            peers.push((bus.number(at), server.ips().collect()));
        }
    }
    peers
}

/// Returns whether this is an ip system in which this server takes part.
fn is_own_ip_system(config: &Config, system: usize) -> bool {
    let is_ip = config.systems.get(system).is_some_and(|spec| spec.has_addresses());
    is_ip && config.my().systems.contains(&system)
}

struct IpSystem {
    manager: Arc<IpManager>,
    /// The indexes of its items in `AddressState::items`.
    items: Vec<usize>,
    /// Unique among the systems that share the manager.
    id: u64,
}

impl IpSystem {
    fn new(manager: Arc<IpManager>, items: Vec<usize>, assigned: &SystemAssignment<'_>) -> Self {
        let id = manager.next_system_id();
        let all: Vec<_> = assigned.system.items.iter().collect();
        manager.configure_system(id, assigned.system, &all);
        Self { manager, items, id }
    }

    /// Returns the manager, and the index that an item has there.
    fn manager_and_index(&self, item: usize) -> Option<(Arc<IpManager>, usize)> {
        Some((Arc::clone(&self.manager), *self.items.get(item)?))
    }
}

impl Drop for IpSystem {
    fn drop(&mut self) {
        self.manager.unregister_system(self.id);
    }
}

fn unknown_item(item: usize) -> HookFuture {
    Box::pin(ready(Err(format!("no item {item}"))))
}

impl System for IpSystem {
    fn alive(&self, item: usize, context: &Context) -> HookFuture {
        let &Context { lifetime, reason, timeout, .. } = context;
        let Some((manager, item)) = self.manager_and_index(item) else { return unknown_item(item) };
        Box::pin(async move { manager.run_alive_hook(item, lifetime, reason, timeout).await })
    }

    fn refresh(&self, items: &[usize], lifetime: Lifetime) -> Vec<usize> {
        let indexes: Vec<_> = items.iter().filter_map(|item| self.items.get(*item).copied()).collect();
        let gone = self.manager.refresh(&indexes, lifetime);

        // An item that this system does not have counts as gone.
        items
            .iter()
            .copied()
            .filter(|item| self.items.get(*item).is_none_or(|at| gone.contains(at)))
            .collect()
    }

    fn down(&self, item: usize, context: &Context) -> HookFuture {
        let Some((manager, item)) = self.manager_and_index(item) else { return unknown_item(item) };
        let reason = context.reason;
        let addresses_to_kill = manager.connections.get().map(|connections| {
            let addresses = connections.addresses_to_kill(manager.lock().ips_of(item));
            (connections.clone(), addresses)
        });
        let kill_timeout = CONNECTION_KILL_TIMEOUT.min(context.timeout / 2);

        Box::pin(async move { manager.run_down_hook(item, reason, addresses_to_kill, kill_timeout).await })
    }

    fn announce(&self, item: usize, _: &Context) -> HookFuture {
        let Some((manager, item)) = self.manager_and_index(item) else { return unknown_item(item) };
        Box::pin(async move { manager.announce(item) })
    }

    fn hush(&self, item: usize) {
        if let Some((manager, item)) = self.manager_and_index(item) {
            let mut state = manager.lock();
            state.stop_announcing(item);
            manager.stop_client_resets(&state, item);
        }
    }

    fn look(&self, item: usize) {
        if let Some((manager, item)) = self.manager_and_index(item) {
            tokio::spawn(async move { manager.probe_for_holder(item).await });
        }
    }

    fn forget(&self, item: usize) {
        if let Some((manager, item)) = self.manager_and_index(item) {
            manager.forget_item(item);
        }
    }

    fn configure(&self, assigned: &SystemAssignment<'_>, items: &[(usize, &Item)]) {
        let configured: Vec<_> = items.iter().map(|(_, item)| *item).collect();
        self.manager.configure_system(self.id, assigned.system, &configured);
        let indexes = items.iter().filter_map(|(at, item)| Some((*self.items.get(*at)?, *item)));
        self.manager.reconfigure_items(assigned, indexes);
    }

    fn heard(&self, from: usize, topic: u8, data: &[u8]) {
        // All systems receive each message, but share their state, so only the first one handles
        // it.
        if !self.manager.is_first_system(self.id) {
            return;
        }
        match topic {
            topic::MACS => self.manager.handle_mac_report(from, data),
            topic::RESOLVE => self.manager.handle_resolve_request(from, data),
            topic::DRAINING => self.manager.handle_drain_message(from, data),
            topic::CONNECTIONS => {
                if let Some(connections) = self.manager.connections.get() {
                    connections.handle_message(from, data);
                }
            }
            _ => self.manager.handle_announcer_message(from, topic, data),
        }
    }

    fn observe(&self) -> ObserveFuture {
        let manager = Arc::clone(&self.manager);
        let items = self.items.clone();
        Box::pin(async move {
            let present = manager.observe(&items)?;
            Ok((0..items.len()).filter(|item| present[*item]).collect())
        })
    }
}

impl IpManager {
    /// Takes an item: checks that its addresses are free, adds them, and announces them. `timeout`
    /// is the time limit of the whole hook.
    async fn run_alive_hook(
        self: &Arc<Self>,
        item: usize,
        lifetime: Lifetime,
        reason: Reason,
        timeout: Duration,
    ) -> Result<(), String> {
        // The item may be coming back while its macvlan is still being deleted.
        self.wait_for_macvlan_deletion(item).await;
        self.wait_for_free_mac(item, FOREIGN_MACVLAN_TIMEOUT.min(timeout / 2)).await;

        // Two questions go out at the same time: whether a host outside of the cluster uses the
        // address, and whether the current holder has connections to drain.
        let probe = self.probe_before_taking(item, reason);
        let (probed, ()) = tokio::join!(probe, self.query_former_holder(item, reason));
        probed?;

        // Forwarding is set up before the address is added. Otherwise this host would answer
        // the packets of the former holder's connections with resets.
        self.start_item_forwarding(item, reason).await;
        let result = match self.bring_up(item, lifetime, reason) {
            // The addresses are added, but the kernel does not accept packets for them yet.
            Ok(Some(deferred)) => {
                self.announce_when_ready(deferred, LOCAL_ROUTE_TIMEOUT.min(timeout / 2)).await
            }
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };

        if result.is_err() {
            self.cancel_forwarding(item);
            self.wait_for_macvlan_deletion(item).await;
        } else {
            self.confirm_forwarding(item);
            // A failover has no time for the probe above, so it looks for a conflict only now.
            self.probe_after_failover(item, reason);
        }
        result
    }

    /// Releases an item: drains or kills its TCP connections, and removes its addresses.
    /// `addresses_to_kill` has the addresses with the setting `kill_connections`.
    async fn run_down_hook(
        self: &Arc<Self>,
        item: usize,
        reason: Reason,
        addresses_to_kill: Option<(ConnectionResetter, Vec<IpAddr>)>,
        kill_timeout: Duration,
    ) -> Result<(), String> {
        // The config has changed, and may give the item back to another failover tool. If the item
        // is shared with such a tool, `hand_back` waits a while for that tool to bring the item up
        // here.
        if reason == Reason::Redefined {
            self.hand_back(item).await;
        }

        // The new holder forwards the packets of these connections to this host, so their addresses
        // are exempt from the kill below.
        let to_drain = self.request_forwarding(item, reason).await;
        // When a lease has expired, nothing may delay the release.
        if reason != Reason::LeaseLost
            && let Some((connections, mut addresses)) = addresses_to_kill
        {
            addresses.retain(|address| to_drain.iter().all(|(drained, _)| drained != address));
            connections.kill(addresses, kill_timeout).await;
        }

        let result = self.take_down(item, to_drain);
        self.report_draining(item);
        self.wait_for_macvlan_deletion(item).await;

        // The sweep destroys the sockets that the removed addresses leave behind, after a
        // delay.
        if result.is_ok()
            && let Some(connections) = self.connections.get()
        {
            let addresses: Vec<_> = self.lock().ips_of(item).collect();
            connections.schedule_sweep(addresses.into_iter());
        }
        result
    }

    /// Waits until no link of another tool has the virtual MAC address of an item on the same
    /// interface.
    async fn wait_for_free_mac(&self, item: usize, timeout: Duration) {
        let deadline = tokio::time::Instant::now() + timeout;
        while self.is_mac_taken(item) && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    fn is_mac_taken(&self, item: usize) -> bool {
        let state = self.lock();
        state.addresses_of(item).iter().any(|address| {
            let Some(own) = &address.macvlan else { return false };
            let Some(parent) = state.arp_link_of(address) else { return false };

            let mut on_parent = state.links.values().filter(|link| link.parent == Some(parent.index));
            on_parent.any(|link| link.up && link.mac == Some(own.mac) && link.name != own.name)
        })
    }

    /// Returns the state of the ip systems on a bus, if one of them is open.
    pub(crate) fn on_bus(bus: &Bus) -> Option<Arc<Self>> {
        lock(&bus.ip_state).as_ref()?.upgrade()?.downcast().ok()
    }
}
