//! `AddressState`: everything that the ip system knows about this host, behind the one lock of
//! `IpManager`.
//!
//! It has the items that this server may hold, a cache of the kernel's links and addresses, and the
//! state of the announcer, of conflict detection and of the fence. This file has the basic queries
//! and the reloads from the kernel. Other modules add further methods.
//!
//! A *leftover* is an address that a previous run of this daemon left in the kernel. A *sibling* is
//! another flip daemon on the same host. Only items that must never be on two servers
//! (`is_exclusive`) have a lease.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use flip_core::Time;
use flip_core::config::Interface;
use ipnet::IpNet;
use tokio::task::JoinHandle;

use super::address::link_state::WatchedLinks;
use super::address::macvlan_sysctls::SysctlRestoreLimiter;
use super::address::plan::{self, AddressMatch, LinkTable, WantedAddress};
use super::address::{self, AddressOwner, InterfaceAddress};
use super::arp::announcer::AnnouncerState;
use super::arp::conflicts::ConflictDetector;
use super::fence::{Fence, LinkAddress};
use super::item::{AssignedItems, ItemAddress, ManagedItem};
use crate::linux::clock;
use crate::linux::interfaces::KernelLink;
use crate::linux::netlink::Netlink;

/// The state behind the lock of [`super::IpManager`]. `item` is an index into `items`, and
/// `address_index` an index into `addresses`.
pub(crate) struct AddressState {
    pub(crate) netlink: Netlink,
    /// The IFA_PROTO of the addresses that this daemon adds.
    pub(crate) mark: u8,
    pub(crate) links: LinkTable,
    pub(crate) watched_links: WatchedLinks,
    /// The state of conflict detection. It also has the lookup from an IP address to its indexes in
    /// `addresses` (`address_indexes_of`), which all modules use.
    pub(crate) conflicts: ConflictDetector,
    pub(crate) items: Vec<ManagedItem>,
    /// The addresses of all items, grouped by item.
    pub(crate) addresses: Vec<ItemAddress>,
    /// The addresses at which this server reaches the others. The route to the network of an item's
    /// address is left out if it would divert that traffic.
    pub(crate) peer_ips: Vec<IpAddr>,
    /// The other servers that can check by ARP or NDP, after a takeover, which host answers for an
    /// address. They are in order of preference, each with its number and its own addresses.
    pub(crate) peers: Vec<(usize, Vec<IpAddr>)>,
    /// All addresses of this host, from the last reading.
    pub(crate) kernel_addresses: Vec<InterfaceAddress>,
    /// The addresses of this host that flip did not add.
    pub(crate) host_addresses: Vec<IpNet>,
    /// The schedule of the gratuitous ARP and NDP messages that tell neighbours of an address.
    pub(crate) announcer: AnnouncerState,
    pub(crate) fence: Fence,
    /// When a failed refresh was last logged.
    pub(crate) refresh_warned_at: Option<Time>,
    pub(crate) sysctl_restores: SysctlRestoreLimiter,
    /// When a route that another program deleted was last logged.
    pub(crate) route_loss_warned_at: Option<Time>,
    /// Items whose macvlans are being deleted, each with the task that does so.
    pub(crate) macvlan_deletions: BTreeMap<usize, JoinHandle<()>>,
}

/// The change of an address that a notification reports.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AddressChange {
    Added,
    Deleted,
}

impl AddressState {
    pub(crate) fn new(
        netlink: Netlink,
        mark: u8,
        assigned_items: AssignedItems,
        announcer: AnnouncerState,
        is_fenced: Arc<AtomicBool>,
    ) -> Self {
        let AssignedItems { items, addresses, peer_ips } = assigned_items;
        let mut conflicts = ConflictDetector::new(clock::now());
        conflicts.insert_addresses(0..addresses.len(), &addresses);
        Self {
            netlink,
            mark,
            links: LinkTable::new(),
            watched_links: WatchedLinks::default(),
            conflicts,
            items,
            addresses,
            peer_ips,
            peers: Vec::new(),
            kernel_addresses: Vec::new(),
            host_addresses: Vec::new(),
            announcer,
            fence: Fence::new(mark, is_fenced),
            refresh_warned_at: None,
            sysctl_restores: SysctlRestoreLimiter::default(),
            route_loss_warned_at: None,
            macvlan_deletions: BTreeMap::new(),
        }
    }

    pub(crate) fn addresses_of(&self, item: usize) -> &[ItemAddress] {
        &self.addresses[self.items[item].addresses.clone()]
    }

    /// Returns the item to which an address belongs.
    pub(crate) fn item_of(&self, address_index: usize) -> usize {
        // The ranges are in ascending order, also after a slot was reused.
        self.items.partition_point(|managed| managed.addresses.end <= address_index)
    }

    pub(crate) fn ips_of(&self, item: usize) -> impl Iterator<Item = IpAddr> {
        self.addresses_of(item).iter().map(|address| address.net.addr())
    }

    pub(crate) fn set_peers(&mut self, peers: Vec<(usize, Vec<IpAddr>)>) {
        self.conflicts.member_macs.set_members(peers.iter().map(|(number, _)| *number));
        self.peers = peers;
    }

    /// Returns the own addresses of the server with this number.
    pub(crate) fn peer_addresses(&self, number: usize) -> &[IpAddr] {
        let peer = self.peers.iter().find(|(known, _)| *known == number);
        peer.map(|(_, own)| own.as_slice()).unwrap_or_default()
    }

    /// Returns the addresses of an item in the form that they have on their links.
    pub(crate) fn link_addresses_of(&self, item: usize) -> Vec<LinkAddress> {
        let addresses = self.addresses_of(item).iter().map(|address| {
            let ifindex = self.link_of(address).map_or(0, |link| link.index);
            (address::installed_form(address.net), ifindex)
        });
        addresses.collect()
    }

    fn needs_fence(&self) -> bool {
        self.items.iter().any(|managed| managed.conflict.is_exclusive)
    }

    /// Checks whether the kernel supports the fence, if any item needs a lease. Called after items
    /// were added.
    pub(crate) fn check_fence_support(&self) {
        if self.needs_fence() {
            self.fence.check_support(self.mark);
        }
    }

    /// Fences leftover addresses that need a lease, until the core has decided on them.
    pub(crate) fn start_fence(&mut self) {
        let mut leftovers = Vec::new();
        for (item, managed) in self.items.iter().enumerate() {
            if managed.present && managed.conflict.is_exclusive {
                leftovers.push((item, self.link_addresses_of(item)));
            }
        }
        self.fence.start(leftovers, self.needs_fence(), self.mark);
    }

    /// Removes from the fence every item whose addresses are all gone.
    ///
    /// No `down` hook runs for a leftover that the kernel has removed by itself, so nothing else
    /// would remove that item from the fence. The fence blocks all its addresses once the earliest
    /// lease has expired, so the item would block all other addresses for good.
    pub(crate) fn unfence_absent_items(&mut self) {
        let protected = self.fence.protected_items();
        let absent: Vec<_> = protected
            .filter(|item| self.addresses_of(*item).iter().all(|address| !address.present))
            .collect();
        self.fence.unprotect(&absent);
    }

    /// Returns the index of an address that is on this host.
    pub(crate) fn present_index_of(&self, ip: IpAddr) -> Option<usize> {
        self.conflicts.address_indexes_of(ip).find(|address_index| self.addresses[*address_index].present)
    }

    pub(crate) fn is_announcing(&self, item: usize) -> bool {
        self.items[item].addresses.clone().any(|address_index| self.announcer.is_announcing(address_index))
    }

    pub(crate) fn stop_announcing(&mut self, item: usize) {
        for address_index in self.items[item].addresses.clone() {
            self.announcer.stop(address_index);
        }
    }

    pub(crate) fn load_links(&mut self) -> io::Result<()> {
        self.links = self.netlink.links()?.into_iter().map(|link| (link.index, link)).collect();
        Ok(())
    }

    /// Reads the links and the addresses of this host again, and returns the addresses.
    pub(crate) fn reload(&mut self) -> Result<Vec<InterfaceAddress>, String> {
        self.load_links().map_err(|error| format!("cannot list the interfaces: {error}"))?;
        self.load_addresses().map_err(|error| format!("cannot list the addresses: {error}"))
    }

    /// Returns whether all addresses of an item are here, as far as is known.
    pub(crate) fn has_all_addresses(&self, item: usize) -> bool {
        self.addresses_of(item).iter().all(|address| address.present)
    }

    /// Fails with the reason if an item cannot be announced: one of its addresses is not here, or
    /// its lifetime has ended.
    pub(crate) fn ensure_present(&self, item: usize) -> Result<(), String> {
        for address_index in self.items[item].addresses.clone() {
            let address = &self.addresses[address_index];
            if !address.present || address.is_expired() {
                return Err(format!("{} is not on {}", address.net, self.interface_name_of(address_index)));
            }
        }
        Ok(())
    }

    /// Derives whether an item is present from its addresses, and stops announcing it if it is not.
    pub(crate) fn update_present(&mut self, item: usize) {
        self.items[item].present = self.has_all_addresses(item);
        if !self.items[item].present {
            self.stop_announcing(item);
        }
    }

    /// Returns the link on which an address is, or the one that the config names for it.
    pub(crate) fn link_of(&self, address: &ItemAddress) -> Option<&KernelLink> {
        self.links.get(&address.wanted().current_ifindex(&self.links, &[])?)
    }

    /// The same for an index into `addresses`.
    pub(crate) fn link_at(&self, address_index: usize) -> Option<&KernelLink> {
        self.link_of(&self.addresses[address_index])
    }

    /// Returns the link over which neighbours are reached for an address: its own, or the interface
    /// on which it will be put.
    pub(crate) fn arp_link_of(&self, address: &ItemAddress) -> Option<&KernelLink> {
        self.link_of(address).or_else(|| {
            let on_parent = WantedAddress { macvlan: None, ifindex: None, ..address.wanted() };
            self.links.get(&on_parent.current_ifindex(&self.links, &self.kernel_addresses)?)
        })
    }

    /// Returns the name of a link for messages.
    pub(crate) fn link_name(&self, ifindex: u32) -> &str {
        self.links.get(&ifindex).map_or("?", |link| link.name.as_str())
    }

    /// Returns the name of an address's interface for messages.
    pub(crate) fn interface_name_of(&self, address_index: usize) -> String {
        let address = &self.addresses[address_index];
        self.arp_link_of(address).map_or_else(|| address.interface.to_string(), |link| link.name.clone())
    }

    /// Returns whether any address has `"interface": "auto"`.
    pub(crate) fn has_auto_interface(&self) -> bool {
        self.addresses.iter().any(|address| address.interface == Interface::Auto)
    }

    pub(crate) fn load_addresses(&mut self) -> io::Result<Vec<InterfaceAddress>> {
        let addresses = self.netlink.addresses()?;
        let kernel_entries =
            addresses.iter().filter_map(|message| InterfaceAddress::from_message(message, self.mark));
        self.kernel_addresses = kernel_entries.collect();

        let of_host = self.kernel_addresses.iter().filter(|entry| entry.owner == AddressOwner::Host);
        self.host_addresses = of_host.map(|entry| entry.net).collect();
        Ok(self.kernel_addresses.clone())
    }

    /// Returns the kernel's entries for each address.
    pub(crate) fn match_addresses(&self, kernel_entries: &[InterfaceAddress]) -> Vec<AddressMatch> {
        plan::match_addresses(self.addresses.iter().map(ItemAddress::wanted), &self.links, kernel_entries)
    }

    /// Returns whether the notification that `kernel_entry` was added or deleted contradicts the
    /// known state, so that the kernel's list has to be read again.
    ///
    /// A sibling's address matters only if the sibling took it over from this daemon and it is now
    /// deleted. An item's address that was configured outside of flip always matters, because such
    /// copies are reported to the core.
    pub(crate) fn is_unexpected_change(
        &self,
        kernel_entry: &InterfaceAddress,
        change: AddressChange,
    ) -> bool {
        let is_added = change == AddressChange::Added;
        self.conflicts.address_indexes_of(kernel_entry.net.addr()).any(|address_index| {
            match kernel_entry.owner {
                AddressOwner::ThisDaemon => self.addresses[address_index].present != is_added,
                AddressOwner::SiblingDaemon => self.addresses[address_index].present && !is_added,
                AddressOwner::Host => true,
            }
        })
    }
}
