//! The lifetime of addresses in the kernel: the record of an installed address, and the helpers
//! that the modules `install` and `refresh` share.
//!
//! An address may have a lifetime, after which the kernel removes it by itself, at most 1.25 s late
//! (`check_lifetime` in net/ipv4/devinet.c, `addrconf_verify_rtnl` in net/ipv6/addrconf.c). So a
//! daemon that is killed, stopped or stuck loses the addresses that it does not refresh.
//!
//! The core passes the permitted time as a [`Lifetime`]. An item that must never be on two servers
//! also has a lease, which the fence enforces.

use std::time::Duration;

use flip_core::{Lifetime, Time};
use ipnet::IpNet;
use netlink_packet_route::address::AddressMessage;

use super::{AddressOptions, AddressOwner, InterfaceAddress};
use crate::ip::{AddressState, address};
use crate::linux::clock;
use crate::linux::interfaces::has_subnet;

/// How often an operation is retried while another program keeps undoing it.
pub(super) const MAX_RETRY_ROUNDS: usize = 5;

/// An address that is installed on a link, and that the core knows about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InstalledAddress {
    /// With its actual prefix.
    pub(crate) net: IpNet,
    pub(crate) ifindex: u32,
    /// When the kernel created it. An address that was removed and added again has another stamp.
    pub(crate) cstamp: u32,
    /// When its lifetime ends, if it does. The kernel removes it then, or a little later.
    pub(crate) expires_at: Option<Time>,
    /// True if another daemon on this host has taken it over: we must not refresh it, but it is not
    /// gone.
    pub(crate) taken_by_sibling: bool,
}

impl InstalledAddress {
    /// Returns whether this is the same address as in the kernel's list, and not a later one.
    pub(crate) fn is_same_as(&self, kernel_entry: &InterfaceAddress) -> bool {
        (self.net, self.ifindex, self.cstamp) == (kernel_entry.net, kernel_entry.ifindex, kernel_entry.cstamp)
    }

    /// Returns the whole seconds that are left of its lifetime, or [`Lifetime::FOREVER`].
    pub(crate) fn seconds_left(&self) -> u32 {
        let Some(expiry) = self.expires_at else { return Lifetime::FOREVER };
        u32::try_from(expiry.since(clock::now()).as_secs()).unwrap_or(Lifetime::FOREVER)
    }

    pub(crate) fn is_expired(&self) -> bool {
        self.expires_at.is_some_and(|expiry| expiry <= clock::now())
    }
}

impl From<&InterfaceAddress> for InstalledAddress {
    fn from(kernel_entry: &InterfaceAddress) -> Self {
        let InterfaceAddress { net, ifindex, cstamp, .. } = *kernel_entry;
        Self { net, ifindex, cstamp, expires_at: None, taken_by_sibling: false }
    }
}

/// One of the configured addresses, in the form in which it is or will be on a link.
#[derive(Clone, Copy)]
pub(super) struct AddressOnLink {
    /// The index into `AddressState::addresses`.
    pub(super) address_index: usize,
    pub(super) net: IpNet,
    pub(super) ifindex: u32,
}

/// Returns when a lifetime that starts now expires.
pub(super) fn expiry_of(lifetime: Lifetime, now: Time) -> Option<Time> {
    let seconds = lifetime.kernel_seconds();
    (seconds != Lifetime::FOREVER).then(|| now + Duration::from_secs(seconds.into()))
}

impl AddressState {
    /// Makes the fence block the addresses of these items when their lease expires. If the lifetime
    /// has no lease, takes the items out of the fence instead.
    pub(super) fn update_fence(&mut self, items: &[usize], lifetime: Lifetime) {
        let Some(expiry) = lifetime.deadline() else {
            self.fence.unprotect(items);
            return;
        };
        let covered = items.iter().map(|item| (*item, self.link_addresses_of(*item))).collect();
        self.fence.protect(covered, expiry);
    }

    /// Prepares addresses for a limited lifetime. A permanent IPv6 address with a prefix shares the
    /// route of its network with the host's own address, and the kernel would expire that route
    /// together with the address (`modify_prefix_route` in net/ipv6/addrconf.c). So this function
    /// first updates the address with `noprefixroute`, which detaches it from the route. The
    /// caller's next request sets the address without that flag again.
    pub(super) fn detach_prefix_routes(&mut self, targets: &[AddressOnLink], lifetime: Lifetime) {
        if lifetime.seconds == Lifetime::FOREVER {
            return;
        }

        let mut requests = Vec::new();
        for &AddressOnLink { address_index, net, ifindex } in targets {
            let address = &self.addresses[address_index];
            let shares_route = net.addr().is_ipv6() && has_subnet(net) && !address.options.noprefixroute;
            let is_permanent =
                address.present && address.installed.is_none_or(|installed| installed.expires_at.is_none());
            // `effective_options` adds `noprefixroute` if the route would divert this host's
            // traffic to other servers. The caller's own request then has the flag already.
            if shares_route && is_permanent && !self.effective_options(address_index).noprefixroute {
                let options = AddressOptions { noprefixroute: true, ..address.options.clone() };
                let seconds = lifetime.kernel_seconds();
                requests.push(address::add_request(net, ifindex, "", self.mark, seconds, options));
            }
        }

        if !requests.is_empty() {
            // If this fails, the next request fails as well.
            let _ = self.netlink.set_addresses(requests);
        }
    }

    pub(super) fn add_request(&self, target: AddressOnLink, lifetime: Lifetime) -> AddressMessage {
        let name = self.links.get(&target.ifindex).map_or("", |link| link.name.as_str());
        let seconds = lifetime.kernel_seconds();
        let options = self.effective_options(target.address_index);
        address::add_request(target.net, target.ifindex, name, self.mark, seconds, options)
    }

    /// Notes that another flip daemon on this host has taken over one of our addresses, if the
    /// kernel's entry shows that.
    pub(crate) fn note_sibling_takeover(&mut self, kernel_entry: &InterfaceAddress) {
        if kernel_entry.owner != AddressOwner::SiblingDaemon {
            return;
        }
        for address_index in self.conflicts.address_indexes_of(kernel_entry.net.addr()) {
            if let Some(installed) = &mut self.addresses[address_index].installed {
                installed.taken_by_sibling |= installed.is_same_as(kernel_entry);
            }
        }
    }
}
