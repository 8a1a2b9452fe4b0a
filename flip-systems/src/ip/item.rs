//! The items that the config assigns to this server, and the addresses that make up each of them.
//!
//! [`ManagedItem`] and [`ItemAddress`] combine the config of an item and of one address with their
//! last known state in the kernel. [`AssignedItems`] collects them while the config is read.
//!
//! Fields that say "last reported" store what the core was told last, so that only changes are
//! reported.

use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use flip_core::config::{
    AnnounceSchedule, Config, Interface, IpItemAddress, IpRoute, IpRule, Item, NotifySettings, System,
    SystemKind,
};
use flip_core::id::ItemRef;
use ipnet::IpNet;

use super::address::AddressOptions;
use super::address::lifetime::InstalledAddress;
use super::address::macvlan::MacvlanLink;
use super::address::plan::WantedAddress;
use super::address::prefix_route;
use super::arp::conflicts::{AcdState, ConflictSettings};
use crate::system::{OpenError, SystemAssignment};

/// The items that the config assigns to this server, with their addresses.
#[derive(Default)]
pub(crate) struct AssignedItems {
    pub(crate) items: Vec<ManagedItem>,
    pub(crate) addresses: Vec<ItemAddress>,
    /// The addresses at which this server reaches the others.
    pub(crate) peer_ips: Vec<IpAddr>,
}

/// Returns the addresses at which this server reaches the others.
pub(crate) fn peer_ips(config: &Config) -> Vec<IpAddr> {
    let others = config.servers.iter().enumerate().filter(|(at, _)| *at != config.me);
    others.filter(|(_, server)| server.is_resolved()).flat_map(|(_, server)| server.ips()).collect()
}

impl AssignedItems {
    /// Adds all items of a system. `mark` tells this daemon from others on the same host, and goes
    /// into the names of its macvlans.
    pub(crate) fn push_system(&mut self, assigned: &SystemAssignment<'_>, mark: u8) -> Result<(), OpenError> {
        self.peer_ips = peer_ips(assigned.config);
        let system = assigned.system;
        let notify = Arc::new(NotifySettings::read(&system.config));

        for (position, item) in system.items.iter().enumerate() {
            let conflict = ConflictSettings::read(system, item)?;
            let Some(ip) = &item.ip else {
                // A service need not have an address.
                if system.hooks.runs_groups {
                    continue;
                }
                let what = "addresses (`Item::ip`)";
                return Err(OpenError::Item { system: system.name.clone(), item: item.name.clone(), what });
            };

            let first = self.addresses.len();
            for configured in &ip.parts {
                // All addresses of the item on one interface share a macvlan.
                let nth =
                    ip.parts.iter().position(|other| other.interface == configured.interface).unwrap_or(0);
                let macvlan = configured.mac.map(|mac| MacvlanLink::new(item.id, nth, mark, mac));
                self.addresses.push(ItemAddress { macvlan, ..ItemAddress::new(configured) });
            }

            let mut managed = ManagedItem {
                item_ref: ItemRef { system: assigned.position, item: position },
                name: item.name.clone(),
                addresses: first..self.addresses.len(),
                conflict,
                trial: system.trial,
                ..ManagedItem::default()
            };
            managed.configure(system, item, &notify);
            self.items.push(managed);
        }
        Ok(())
    }

    /// Returns whether an address comes with routes or rules.
    pub(crate) fn has_routes(&self) -> bool {
        self.addresses.iter().any(|address| {
            !address.routes.is_empty() || !address.rules.is_empty() || address.prefix_route.is_some()
        })
    }
}

/// The state of an item on this server.
#[derive(Default)]
pub(crate) struct ManagedItem {
    pub(crate) item_ref: ItemRef,
    pub(crate) name: String,
    /// The indexes of its addresses in `AddressState::addresses`.
    pub(crate) addresses: Range<usize>,
    /// True if the kernel has all of it, as far as is known.
    pub(crate) present: bool,
    /// The last reported reason why it cannot be reached here.
    pub(crate) link_problem: Option<String>,
    /// The last reported interface that has no ARP, so that nothing can be announced on it.
    pub(crate) no_arp_interface: Option<String>,
    /// The last reported copy of one of its addresses that was configured outside of flip.
    pub(crate) host_copy: Option<String>,
    /// True if `host_copy` must be reported even if unchanged: another system served the item
    /// before, so the core's view may be stale.
    pub(crate) needs_host_copy_report: bool,
    /// The schedule of its announcements.
    pub(crate) announce: AnnounceSchedule,
    pub(crate) conflict: ConflictSettings,
    /// Which neighbours get unicast announcements.
    pub(crate) notify: Arc<NotifySettings>,
    /// True if the item is meant to be on one server at a time, and no provider script (`via`)
    /// routes it. Only then can another server check by ARP or NDP that this server alone answers.
    pub(crate) single_holder: bool,
    /// True if this server no longer serves the item, so that its index can be reused for another
    /// item.
    pub(crate) vacant: bool,
    /// True in trial mode, in which another tool such as keepalived manages it.
    pub(crate) trial: bool,
    /// True during a migration from or to another tool, in which both that tool and flip may have
    /// the item's addresses (`"trial": "both"`).
    pub(crate) shared_with_other_tool: bool,
    /// True while flip hands it back to that tool.
    pub(crate) is_handing_back: bool,
}

impl ManagedItem {
    /// Applies the settings that can change while the item is up. Its own announcement schedule
    /// takes precedence over that of its system. All items of a system share `notify`.
    pub(crate) fn configure(&mut self, system: &System, item: &Item, notify: &Arc<NotifySettings>) {
        let of_system = AnnounceSchedule::read(&system.config, &AnnounceSchedule::default());
        self.announce = match &item.own {
            Some(own) => AnnounceSchedule::read(own, &of_system),
            None => of_system,
        };

        self.notify = Arc::clone(notify);
        self.single_holder = system.kind == SystemKind::Shard && system.hooks.via.is_none();
        self.shared_with_other_tool = system.both;
    }
}

/// One address of an item.
pub(crate) struct ItemAddress {
    pub(crate) net: IpNet,
    pub(crate) interface: Interface,
    pub(crate) options: AddressOptions,
    /// The macvlan that is created for it, if it has a virtual MAC.
    pub(crate) macvlan: Option<MacvlanLink>,
    pub(crate) routes: Vec<IpRoute>,
    pub(crate) rules: Vec<IpRule>,
    /// True if the kernel has it, as far as is known.
    pub(crate) present: bool,
    /// The kernel's entry that the `alive` hook added or `observe` found. A refresh extends only
    /// this entry.
    pub(crate) installed: Option<InstalledAddress>,
    /// The route to its network, if the host has no address of its own there.
    pub(crate) prefix_route: Option<IpRoute>,
    /// True if that route exists.
    pub(crate) has_prefix_route: bool,
    /// The state of address conflict detection (RFC 5227).
    pub(crate) acd: AcdState,
}

impl ItemAddress {
    pub(crate) fn new(configured: &IpItemAddress) -> Self {
        Self {
            net: configured.net,
            interface: configured.interface.clone(),
            options: AddressOptions {
                scope: configured.scope,
                noprefixroute: configured.noprefixroute,
                label: configured.label.clone(),
            },
            macvlan: None,
            routes: configured.routes.clone(),
            rules: configured.rules.clone(),
            present: false,
            installed: None,
            prefix_route: prefix_route::route_for(configured),
            has_prefix_route: false,
            acd: AcdState::Idle,
        }
    }

    /// Returns the address in the form that the planning functions of `address::plan` take.
    pub(crate) fn wanted(&self) -> WantedAddress<'_> {
        WantedAddress {
            net: self.net,
            interface: &self.interface,
            ifindex: self.installed.map(|installed| installed.ifindex),
            installed: self.installed.map(|installed| (installed.net, installed.cstamp)),
            macvlan: self.macvlan.as_ref(),
        }
    }

    /// Returns whether it comes without a macvlan, routes and rules.
    pub(crate) fn has_no_macvlan_or_routing(&self) -> bool {
        self.macvlan.is_none() && self.routes.is_empty() && self.rules.is_empty()
    }

    pub(crate) fn is_expired(&self) -> bool {
        self.installed.is_some_and(|installed| installed.is_expired())
    }
}
