//! Addresses that scripts put on interfaces. They are not in the config, but are handled by the
//! code of the ip system.
//!
//! They carry the same marks, so that they can be recognised as flip's, but have no lifetime,
//! because nothing renews it.

use std::sync::{Arc, PoisonError};

use flip_core::Lifetime;
use flip_core::config::{Announce, Interface, IpPart, Notify};
use flip_core::event::Reason;
use flip_core::id::ItemRef;
use ipnet::IpNet;

use super::ipv6_ready::LIMIT;
use crate::ip::arp::announcer::{AnnounceQueue, Outside};
use crate::ip::item::{HeldItem, Holdings, Part};
use crate::ip::tcp::older::Kept;
use crate::ip::{AddressState, World, address, raw_socket};
use crate::linux::netlink::Netlink;
use crate::system::Drift;

/// How many addresses the scripts of one daemon may use.
const ADDRESSES: usize = 10_000;

/// The addresses of scripts.
pub(crate) struct Loose {
    world: Arc<World>,
    /// Settings without individual notifications: these addresses are only announced to all.
    nobody: Arc<Notify>,
}

impl Loose {
    /// Opens the sockets. `siblings` is the same as in `system::Assigned`.
    pub(crate) fn open(siblings: usize) -> Result<Self, String> {
        let raw = raw_socket().map_err(|error| error.to_string())?;
        let netlink = Netlink::open().map_err(|error| format!("cannot open a netlink socket: {error}"))?;
        let nobody = Notify { known: false, ..Notify::default() };
        let voice = AnnounceQueue::new(nobody.clone());
        let outside = Outside::new(None, Vec::new());
        let mut state =
            AddressState::new(netlink, address::mark(siblings), Holdings::default(), voice, &outside);
        state.load_links().map_err(|error| format!("cannot list the interfaces: {error}"))?;
        let drift = Arc::new(Drift::default());
        Ok(Self { nobody: Arc::new(nobody), world: Arc::new(World::of(state, drift, raw, outside)) })
    }

    /// Adds the address to the interface, and announces it as soon as it works. Needs a runtime.
    pub(crate) fn add(&self, net: IpNet, interface: &str) -> Result<(), String> {
        if let Some(arrival) =
            self.world.bring(self.place(net, interface)?, Lifetime::ENDLESS, Reason::Home)?
        {
            let world = Arc::clone(&self.world);
            tokio::spawn(async move {
                if let Err(error) = world.arrive(arrival, LIMIT).await {
                    tracing::debug!("not announced: {error}");
                }
            });
        }
        Ok(())
    }

    /// Removes the address.
    pub(crate) fn del(&self, net: IpNet, interface: &str) -> Result<(), String> {
        self.world.down(self.place(net, interface)?, Kept::new())
    }

    /// Announces the address again; it must be there. Needs a runtime.
    pub(crate) fn announce(&self, net: IpNet, interface: &str) -> Result<(), String> {
        let at = self.place(net, interface)?;
        // An earlier life may have added it.
        self.world.observe(&[at])?;
        self.world.announce(at)
    }

    /// Returns the position of an address in the list, which grows with each new one.
    fn place(&self, net: IpNet, interface: &str) -> Result<usize, String> {
        let mut state = self.world.state.lock().unwrap_or_else(PoisonError::into_inner);
        // This world receives no notices, so links and addresses may have changed.
        state.load_links().map_err(|error| format!("cannot list the interfaces: {error}"))?;
        state.bound().map_err(|error| format!("cannot list the addresses: {error}"))?;
        let interface = Interface::of(interface);
        let same = |part: &Part| part.net.addr() == net.addr() && part.interface == interface;
        // Each item here has one address, so items and addresses have the same positions.
        if let Some(at) = state.parts.iter().position(same) {
            if state.parts[at].installed.is_none() {
                state.parts[at].net = net;
            }
            return Ok(at);
        }
        if state.items.len() >= ADDRESSES {
            return Err(format!("scripts have named {ADDRESSES} addresses, expected fewer"));
        }
        let at = state.items.len();
        let item = ItemRef { system: 0, item: at };
        let voice = (Announce::default(), Arc::clone(&self.nobody), false);
        state.items.push(HeldItem::new(item, &net.addr().to_string(), at..at + 1, voice));
        state.parts.push(Part::new(&IpPart::new(net, interface)));
        Ok(at)
    }
}
