//! The interface of the ip system to the rest of flip: its handler and its hooks.

use std::future::ready;
use std::net::IpAddr;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use flip_core::Lifetime;
use flip_core::config::{Config, HANDLERS, Item, NotifySettings};
use flip_core::event::Reason;

use super::address::ipv6_ready::LOCAL_ROUTE_TIMEOUT;
use super::arp::announcer::{AnnouncerHandle, AnnouncerState};
use super::item::AssignedItems;
use super::tcp::reset;
use super::{IpManager, address};
use crate::system::bus::topic;
use crate::system::{
    Bus, Context, Drift, Handler, HookFuture, ObserveFuture, OpenError, OpenedSystems, System,
    SystemAssignment,
};

/// How long ending connections may delay the removal of an address.
const CONNECTION_KILL_TIMEOUT: Duration = Duration::from_secs(1);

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
        let mut holdings = AssignedItems::default();
        let mut settings = None;
        let mark = address::mark(systems.first().map_or(0, |assigned| assigned.siblings));
        for assigned in systems {
            holdings.push_system(assigned, mark)?;
            let notify = NotifySettings::read(&assigned.system.config);
            settings = Some(settings.map_or(notify.clone(), |all: NotifySettings| all.together(&notify)));
        }
        let (world, leftovers, places) = match IpManager::on_bus(bus) {
            // The node is running, and these items were added to its config.
            Some(world) => {
                let places = world.add_items(holdings)?;
                (world, Vec::new(), places)
            }
            None => {
                // Leftovers that are not in the config belong to no system, so one system with this
                // setting is enough.
                let remove = systems.iter().any(|assigned| assigned.system.hooks.remove_on_start);
                let peers = systems.first().map_or_else(Vec::new, |one| peers(one.config, bus));
                let outside = AnnouncerHandle::new(Some(Arc::clone(bus)), peers);
                let voice = AnnouncerState::new(settings.unwrap_or_default());
                let places = 0..holdings.items.len();
                let (world, leftovers) =
                    IpManager::open(holdings, mark, voice, remove, Arc::clone(drift), outside)?;
                world.attach_to(bus);
                (world, leftovers, places.collect())
            }
        };
        let mut places = places.into_iter();
        let mut opened: Vec<Arc<dyn System>> = Vec::new();
        for assigned in systems {
            let items = places.by_ref().take(assigned.system.items.len()).collect();
            opened.push(Arc::new(IpSystem::new(Arc::clone(&world), items, assigned)));
        }
        Ok(OpenedSystems { systems: opened, leftovers })
    }
}

/// Returns the other servers that share an ip system with this one: the number and the addresses of
/// each. The list starts after this server's own place, so that not all servers ask the same one.
pub(super) fn peers(config: &Config, bus: &Bus) -> Vec<(usize, Vec<IpAddr>)> {
    let shared = |system: &usize| {
        let is_ip = config.systems.get(*system).is_some_and(|spec| spec.alive == HANDLERS[0].0);
        is_ip && config.my().systems.contains(system)
    };
    let others = (config.me + 1..config.servers.len()).chain(0..config.me.min(config.servers.len()));
    let own = |server: &usize| config.servers[*server].systems.iter().any(shared);
    others.filter(own).map(|server| (bus.number(server), config.servers[server].ips().collect())).collect()
}

struct IpSystem {
    manager: Arc<IpManager>,
    /// The positions of its items in the world's list.
    items: Vec<usize>,
    /// Its number, which is unique among all users of this world.
    id: u64,
}

impl IpSystem {
    fn new(world: Arc<IpManager>, items: Vec<usize>, assigned: &SystemAssignment<'_>) -> Self {
        let id = world.register_system();
        let all: Vec<_> = assigned.system.items.iter().collect();
        world.set_connection_handling(id, reset::connection_policy(assigned.system, &all));
        world.set_notify_settings(id, NotifySettings::read(&assigned.system.config));
        Self { manager: world, items, id }
    }

    /// Returns the position of an item in the world's list.
    fn find(&self, item: usize) -> Option<(Arc<IpManager>, usize)> {
        Some((Arc::clone(&self.manager), *self.items.get(item)?))
    }
}

impl Drop for IpSystem {
    fn drop(&mut self) {
        self.manager.unregister_system(self.id);
    }
}

fn no_item(item: usize) -> HookFuture {
    Box::pin(ready(Err(format!("no item {item}"))))
}

impl System for IpSystem {
    fn alive(&self, item: usize, context: &Context) -> HookFuture {
        let &Context { lifetime, reason, timeout, .. } = context;
        let Some((world, item)) = self.find(item) else { return no_item(item) };
        Box::pin(async move {
            // The item may be coming back while its link is still being deleted.
            world.wait_for_macvlan_deletion(item).await;
            let (probed, ()) = tokio::join!(
                world.probe_before_taking(item, reason),
                world.query_former_holder(item, reason)
            );
            probed?;
            world.start_item_forwarding(item, reason).await;
            let result = match world.bring_up(item, lifetime, reason) {
                Ok(Some(arrival)) => {
                    world.announce_when_ready(arrival, LOCAL_ROUTE_TIMEOUT.min(timeout / 2)).await
                }
                brought => brought.map(drop),
            };
            if result.is_err() {
                world.cancel_forwarding(item);
                world.wait_for_macvlan_deletion(item).await;
            } else {
                world.confirm_forwarding(item);
                world.probe_after_failover(item, reason);
            }
            result
        })
    }

    fn refresh(&self, items: &[usize], lifetime: Lifetime) -> Vec<usize> {
        let places: Vec<_> = items.iter().filter_map(|item| self.items.get(*item).copied()).collect();
        let gone = self.manager.refresh(&places, lifetime);
        let is_gone = |item: &usize| self.items.get(*item).is_none_or(|at| gone.contains(at));
        items.iter().copied().filter(is_gone).collect()
    }

    fn down(&self, item: usize, context: &Context) -> HookFuture {
        let Some((world, item)) = self.find(item) else { return no_item(item) };
        let kill = world.connections.get().cloned().map(|connections| {
            let addresses = connections.to_kill(world.lock().ips_of(item));
            (connections, addresses)
        });
        // When a lease ends, nothing may delay the release.
        let before =
            (context.reason != Reason::LeaseLost).then(|| CONNECTION_KILL_TIMEOUT.min(context.timeout / 2));
        let reason = context.reason;
        Box::pin(async move {
            if reason == Reason::Redefined {
                world.hand_back(item).await;
            }
            let kept = world.request_forwarding(item, reason).await;
            if let (Some((connections, mut addresses)), Some(limit)) = (kill, before) {
                addresses.retain(|address| kept.iter().all(|(one, _)| one != address));
                connections.kill(addresses, limit).await;
            }
            let result = world.take_down(item, kept);
            world.report_draining(item);
            world.wait_for_macvlan_deletion(item).await;
            if result.is_ok()
                && let Some(connections) = world.connections.get()
            {
                let addresses: Vec<_> = world.lock().ips_of(item).collect();
                connections.schedule_sweep(addresses.into_iter());
            }
            result
        })
    }

    fn announce(&self, item: usize, _: &Context) -> HookFuture {
        let Some((world, item)) = self.find(item) else { return no_item(item) };
        Box::pin(async move { world.announce(item) })
    }

    fn hush(&self, item: usize) {
        if let Some((world, item)) = self.find(item) {
            let mut state = world.lock();
            state.stop_announcing(item);
            world.stop_client_resets(&state, item);
        }
    }

    fn look(&self, item: usize) {
        if let Some((world, item)) = self.find(item) {
            tokio::spawn(async move { world.probe_for_holder(item).await });
        }
    }

    fn forget(&self, item: usize) {
        if let Some((world, item)) = self.find(item) {
            world.forget_item(item);
        }
    }

    fn configure(&self, assigned: &SystemAssignment<'_>, items: &[(usize, &Item)]) {
        let configured: Vec<_> = items.iter().map(|(_, item)| *item).collect();
        self.manager.set_connection_handling(self.id, reset::connection_policy(assigned.system, &configured));
        self.manager.set_notify_settings(self.id, NotifySettings::read(&assigned.system.config));
        let places = items.iter().filter_map(|(at, item)| Some((*self.items.get(*at)?, *item)));
        self.manager.reconfigure_items(assigned, places);
    }

    fn heard(&self, from: usize, topic: u8, data: &[u8]) {
        // All systems receive each message, but share their state, so only the first one handles
        // it.
        if !self.manager.is_first_system(self.id) {
            return;
        }
        match topic {
            topic::MACS => self.manager.handle_mac_report(from, data),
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
        let world = Arc::clone(&self.manager);
        let items = self.items.clone();
        Box::pin(async move {
            let present = world.observe(&items)?;
            Ok((0..items.len()).filter(|item| present[*item]).collect())
        })
    }
}

impl IpManager {
    /// Returns the state of the ip systems on a bus, if one of them is open.
    pub(crate) fn on_bus(bus: &Bus) -> Option<Arc<Self>> {
        let state = bus.ip_state.lock().unwrap_or_else(PoisonError::into_inner).as_ref()?.upgrade()?;
        state.downcast().ok()
    }

    fn attach_to(self: &Arc<Self>, bus: &Bus) {
        let state = Arc::downgrade(self);
        *bus.ip_state.lock().unwrap_or_else(PoisonError::into_inner) = Some(state);
    }
}
