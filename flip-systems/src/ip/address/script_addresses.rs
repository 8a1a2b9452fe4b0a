//! Addresses that Lua scripts put on interfaces, with `ip.add`, `ip.del` and `ip.announce`.
//!
//! They are not in the config, but reuse the code of the ip system: a separate `IpManager` treats
//! each of them as an item with one address. They carry the daemon's mark (the protocol number with
//! which flip tags its addresses), so they can be recognised as flip's. They have no lifetime in
//! the kernel, because nothing would renew it.

use std::sync::Arc;

use flip_core::Lifetime;
use flip_core::config::{Interface, IpItemAddress, NotifySettings};
use flip_core::event::Reason;
use flip_core::id::ItemRef;
use ipnet::IpNet;

use super::ipv6_ready::LOCAL_ROUTE_TIMEOUT;
use crate::ip::arp::announcer::AnnouncerState;
use crate::ip::item::{AssignedItems, ItemAddress, ManagedItem};
use crate::ip::tcp::drain::ConnectionsByAddress;
use crate::ip::{AddressState, IpManager, address, open_packet_socket};
use crate::linux::netlink::Netlink;

/// How many addresses the scripts of one daemon may use.
const MAX_SCRIPT_ADDRESSES: usize = 10_000;

/// The addresses of scripts.
pub(crate) struct ScriptAddresses {
    manager: Arc<IpManager>,
    /// These addresses are announced only by broadcast.
    broadcast_only: Arc<NotifySettings>,
}

impl ScriptAddresses {
    /// Opens the sockets. `siblings` is the number of servers before this one in the config that
    /// share its host, which gives each daemon on a host a mark of its own.
    pub(crate) fn open(siblings: usize) -> Result<Self, String> {
        let packet_socket = open_packet_socket().map_err(|error| error.to_string())?;
        let netlink = Netlink::open().map_err(|error| format!("cannot open a netlink socket: {error}"))?;

        // With `known`, each known neighbour would also get an announcement by unicast.
        let broadcast_only = NotifySettings { known: false, ..NotifySettings::default() };
        let announcer = AnnouncerState::new(broadcast_only.clone());
        let mark = address::mark(siblings);
        let mut state = AddressState::new(netlink, mark, AssignedItems::default(), announcer, Arc::default());
        state.load_links().map_err(|error| format!("cannot list the interfaces: {error}"))?;

        let manager = Arc::new(IpManager::new(state, Arc::default(), packet_socket, None));
        Ok(Self { manager, broadcast_only: Arc::new(broadcast_only) })
    }

    /// Adds the address to the interface, and announces it as soon as it works. Needs a runtime.
    pub(crate) fn add(&self, net: IpNet, interface: &str) -> Result<(), String> {
        let item = self.find_or_insert(net, interface)?;
        if let Some(deferred) = self.manager.bring_up(item, Lifetime::ENDLESS, Reason::Home)? {
            let manager = Arc::clone(&self.manager);
            tokio::spawn(async move {
                if let Err(error) = manager.announce_when_ready(deferred, LOCAL_ROUTE_TIMEOUT).await {
                    tracing::debug!("not announced: {error}");
                }
            });
        }
        Ok(())
    }

    /// Removes the address.
    pub(crate) fn remove(&self, net: IpNet, interface: &str) -> Result<(), String> {
        self.manager.take_down(self.find_or_insert(net, interface)?, ConnectionsByAddress::new())
    }

    /// Returns whether flip has added the address, in this run of the daemon or an earlier one.
    pub(crate) fn has(&self, net: IpNet, interface: &str) -> Result<bool, String> {
        Ok(self.manager.observe(&[self.find_or_insert(net, interface)?])? == [true])
    }

    /// Returns why clients could not reach the address on this host; none if they could.
    pub(crate) fn link_problem(&self, net: IpNet, interface: &str) -> Result<Option<String>, String> {
        let item = self.find_or_insert(net, interface)?;
        let state = self.manager.lock();
        Ok(state.watched_links.problem(
            &state.addresses[item].wanted(),
            &state.links,
            &state.kernel_addresses,
        ))
    }

    /// Announces the address again; it must be there. Needs a runtime.
    pub(crate) fn announce(&self, net: IpNet, interface: &str) -> Result<(), String> {
        let item = self.find_or_insert(net, interface)?;
        // A previous run of the daemon may have added the address, so its state is read from the
        // kernel.
        self.manager.observe(&[item])?;
        self.manager.announce(item)
    }

    /// Returns the position of an address in the list, which grows with each new one.
    fn find_or_insert(&self, net: IpNet, interface: &str) -> Result<usize, String> {
        let mut state = self.manager.lock();
        // This manager receives no notifications, so links and addresses may have changed.
        state.reload()?;

        let interface = Interface::of(interface);
        let known = state
            .addresses
            .iter()
            .position(|address| address.net.addr() == net.addr() && address.interface == interface);
        // Each item here has one address, so items and addresses have the same positions.
        if let Some(item) = known {
            // The script may now give another prefix, which applies unless the address is
            // installed.
            if state.addresses[item].installed.is_none() {
                state.addresses[item].net = net;
            }
            return Ok(item);
        }

        if state.items.len() >= MAX_SCRIPT_ADDRESSES {
            return Err(format!("scripts have reached the limit of {MAX_SCRIPT_ADDRESSES} addresses"));
        }
        let item = state.items.len();
        state.items.push(ManagedItem {
            item_ref: ItemRef { system: 0, item },
            name: net.addr().to_string(),
            addresses: item..item + 1,
            notify: Arc::clone(&self.broadcast_only),
            ..ManagedItem::default()
        });
        state.addresses.push(ItemAddress::new(&IpItemAddress::new(net, interface)));
        Ok(item)
    }
}
