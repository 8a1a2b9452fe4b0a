//! The items that the config assigns to this server, and the addresses that make up each of them.

use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use flip_core::config::{
    Announce, Config, Interface, IpPart, IpRoute, IpRule, Item, Notify, System, SystemKind,
};
use flip_core::id::ItemRef;
use ipnet::IpNet;

use super::address::Manner;
use super::address::lifetime::Installed;
use super::address::macvlan::OwnLink;
use super::address::network;
use super::address::plan::WantedAddress;
use super::arp::conflicts::Rules;
use crate::system::{Assigned, OpenError};

/// The items that the config assigns to this server, with their addresses.
#[derive(Default)]
pub(crate) struct Holdings {
    pub(crate) items: Vec<HeldItem>,
    pub(crate) parts: Vec<Part>,
    /// By item.
    pub(crate) rules: Vec<Rules>,
    /// The addresses at which this server reaches the others.
    pub(crate) servers: Vec<IpAddr>,
}

/// Returns the addresses at which this server reaches the others.
pub(crate) fn servers(config: &Config) -> Vec<IpAddr> {
    let others = config.servers.iter().enumerate().filter(|(at, _)| *at != config.me);
    others.filter(|(_, server)| server.is_found()).flat_map(|(_, server)| server.ips()).collect()
}

impl Holdings {
    /// Adds an item. Returns false if it has no addresses.
    pub(crate) fn push(
        &mut self,
        at: ItemRef,
        item: &Item,
        mark: u8,
        voice: (Announce, Arc<Notify>, bool),
    ) -> bool {
        let Some(ip) = &item.ip else { return false };
        let first = self.parts.len();
        for part in &ip.parts {
            // All addresses of the item on one interface share a link.
            let nth = ip.parts.iter().position(|other| other.interface == part.interface).unwrap_or(0);
            let own = part.mac.map(|mac| OwnLink::new(item.id, nth, mark, mac));
            self.parts.push(Part { own, ..Part::new(part) });
        }
        self.items.push(HeldItem::new(at, &item.name, first..self.parts.len(), voice));
        true
    }

    /// Adds all items of a system.
    pub(crate) fn push_system(&mut self, assigned: &Assigned<'_>, mark: u8) -> Result<(), OpenError> {
        self.servers = servers(assigned.config);
        let manner = Voices::read(assigned.system);
        for (item, configured) in assigned.system.items.iter().enumerate() {
            self.rules.push(Rules::read(assigned.system, configured)?);
            let at = ItemRef { system: assigned.position, item };
            if !self.push(at, configured, mark, manner.of(configured)) {
                return Err(OpenError::Item {
                    system: assigned.system.name.clone(),
                    item: configured.name.clone(),
                    what: "addresses (`Item::ip`)",
                });
            }
            if let Some(held) = self.items.last_mut() {
                (held.trial, held.both) = (assigned.system.trial, assigned.system.both);
            }
        }
        Ok(())
    }

    /// Returns whether an address comes with routes or rules.
    pub(crate) fn has_routes(&self) -> bool {
        let has = |part: &Part| !part.routes.is_empty() || !part.rules.is_empty() || part.network.is_some();
        self.parts.iter().any(has)
    }
}

/// The announcement settings of a system's items.
pub(crate) struct Voices {
    schedule: Announce,
    notify: Arc<Notify>,
    proven: bool,
}

impl Voices {
    pub(crate) fn read(system: &System) -> Self {
        Self {
            schedule: Announce::read(&system.config, &Announce::default()),
            notify: Arc::new(Notify::read(&system.config)),
            proven: system.kind == SystemKind::Shard,
        }
    }

    pub(crate) fn of(&self, item: &Item) -> (Announce, Arc<Notify>, bool) {
        let schedule = match &item.own {
            Some(own) => Announce::read(own, &self.schedule),
            None => self.schedule.clone(),
        };
        (schedule, Arc::clone(&self.notify), self.proven)
    }
}

/// An item.
pub(crate) struct HeldItem {
    pub(crate) at: ItemRef,
    pub(crate) name: String,
    /// The position of its addresses in the list of parts.
    pub(crate) parts: Range<usize>,
    /// True if the kernel has all of it, as far as is known.
    pub(crate) present: bool,
    /// The last reported reason why it cannot be reached here.
    pub(crate) trouble: Option<String>,
    /// The last reported interface on which nothing can be announced.
    pub(crate) quiet: Option<String>,
    /// The last reported address that the host has of it outside of flip.
    pub(crate) of_host: Option<String>,
    /// True if the core may believe something else, because another system served the item before.
    pub(crate) is_taken_over: bool,
    /// The schedule of its announcements.
    pub(crate) announce: Announce,
    /// The neighbours to which it is announced individually.
    pub(crate) notify: Arc<Notify>,
    /// True if only this server has it, so that another one can confirm it.
    pub(crate) proven: bool,
    /// True if it is no longer served, and its place can be used again.
    pub(crate) vacant: bool,
    /// True if another tool has it (`trial`).
    pub(crate) trial: bool,
    /// True while another tool and flip have it (`"trial": "both"`).
    pub(crate) both: bool,
    /// True while flip gives it to that tool.
    pub(crate) is_given: bool,
}

impl HeldItem {
    pub(crate) fn new(
        at: ItemRef,
        name: &str,
        parts: Range<usize>,
        (announce, notify, proven): (Announce, Arc<Notify>, bool),
    ) -> Self {
        let name = name.to_owned();
        Self {
            at,
            name,
            parts,
            present: false,
            trouble: None,
            quiet: None,
            of_host: None,
            is_taken_over: false,
            announce,
            notify,
            proven,
            vacant: false,
            trial: false,
            both: false,
            is_given: false,
        }
    }
}

/// One address of an item.
pub(crate) struct Part {
    pub(crate) net: IpNet,
    pub(crate) interface: Interface,
    pub(crate) manner: Manner,
    /// The link that is created for it.
    pub(crate) own: Option<OwnLink>,
    pub(crate) routes: Vec<IpRoute>,
    pub(crate) rules: Vec<IpRule>,
    /// True if the kernel has it, as far as is known.
    pub(crate) present: bool,
    /// The address that `alive` added or `observe` found, which a refresh may extend.
    pub(crate) installed: Option<Installed>,
    /// The route to its network, if the host has no address of its own there.
    pub(crate) network: Option<IpRoute>,
    /// True if that route exists.
    pub(crate) routed: bool,
}

impl Part {
    pub(crate) fn new(part: &IpPart) -> Self {
        Self {
            net: part.net,
            interface: part.interface.clone(),
            manner: Manner { scope: part.scope, noprefixroute: part.noprefixroute },
            own: None,
            routes: part.routes.clone(),
            rules: part.rules.clone(),
            present: false,
            installed: None,
            network: network::route(part),
            routed: false,
        }
    }

    pub(crate) fn wanted(&self) -> WantedAddress<'_> {
        let at = self.installed.map(|installed| installed.index());
        let known = self.installed.map(|installed| (installed.net(), installed.born()));
        WantedAddress { net: self.net, interface: &self.interface, at, known, own: self.own.as_ref() }
    }

    /// Returns whether its lifetime has ended.
    pub(crate) fn is_over(&self) -> bool {
        self.installed.is_some_and(|installed| installed.is_over())
    }
}
