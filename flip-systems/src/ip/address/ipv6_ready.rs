//! Delays the announcement of an IPv6 address until the kernel accepts packets for it.
//!
//! An IPv4 address works as soon as the kernel has acknowledged it. An IPv6 address is completed
//! later by a work item of the kernel, even without duplicate address detection. The work item
//! joins the address's solicited-node group and creates the local route; until then, packets to the
//! address are dropped (addrconf_dad_start, addrconf_dad_work and __ipv6_ifa_notify in
//! net/ipv6/addrconf.c). This takes microseconds, or as long as a busy machine delays that work. In
//! a planned move the former holder still answers meanwhile, so an announcement that is too early
//! would send its clients to a host that drops their packets. In a failover, an early announcement
//! would gain nothing either.
//!
//! The `alive` hook calls `bring_up`, which subscribes to new local routes and adds the addresses.
//! If a local route is still missing, the hook then waits in `announce_when_ready`. `item` is an
//! index into `AddressState::items`.

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use flip_core::Lifetime;
use flip_core::event::Reason;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType};
use netlink_sys::protocols::NETLINK_ROUTE;
use socket2::SockFilter;
use tokio::time::timeout;

use crate::ip::{AddressState, IpManager};
use crate::linux::bpf;
use crate::linux::netlink::messages;
use crate::linux::netlink_socket::Subscription;

/// How long to wait for the kernel's notification. If none comes, the address is announced anyway.
pub(crate) const LOCAL_ROUTE_TIMEOUT: Duration = Duration::from_secs(1);

/// An IPv6 address that the kernel has, with the index of its link.
type UnreadyAddress = (Ipv6Addr, u32);

/// An item that was brought up and is not announced yet.
pub(crate) struct DeferredAnnouncement {
    item: usize,
    unready: Vec<UnreadyAddress>,
    route_monitor: LocalRouteMonitor,
}

impl IpManager {
    /// Brings an item up and announces it. If the kernel does not accept packets for it yet, the
    /// item is returned for [`Self::announce_when_ready`] instead of being announced.
    pub(crate) fn bring_up(
        self: &Arc<Self>,
        item: usize,
        lifetime: Lifetime,
        reason: Reason,
    ) -> Result<Option<DeferredAnnouncement>, String> {
        // Opened before the addresses are added, so that no notification is missed.
        let route_monitor = self.monitor_local_routes(item);
        let unready = self.install_and_announce(item, lifetime, reason)?;
        if unready.is_empty() {
            return Ok(None);
        }

        let Some(route_monitor) = route_monitor else {
            // Without notifications there is nothing to wait for.
            self.start_serving_if_present(item)?;
            return Ok(None);
        };
        Ok(Some(DeferredAnnouncement { item, unready, route_monitor }))
    }

    /// Subscribes to the local routes of an item's IPv6 addresses; `None` if it has none, or the
    /// kernel refuses.
    fn monitor_local_routes(&self, item: usize) -> Option<LocalRouteMonitor> {
        let mut ipv6 = Vec::new();
        for ip in self.lock().ips_of(item) {
            if let IpAddr::V6(ip) = ip {
                ipv6.push(ip);
            }
        }
        if ipv6.is_empty() {
            return None;
        }

        match LocalRouteMonitor::open(&ipv6) {
            Ok(monitor) => Some(monitor),
            Err(error) => {
                tracing::debug!(%error, "cannot subscribe to local route notifications");
                None
            }
        }
    }

    /// Announces an item as soon as the kernel accepts packets for it, but after `limit` at the
    /// latest.
    pub(crate) async fn announce_when_ready(
        self: &Arc<Self>,
        deferred: DeferredAnnouncement,
        limit: Duration,
    ) -> Result<(), String> {
        let DeferredAnnouncement { item, unready, route_monitor } = deferred;
        if timeout(limit, self.wait_for_local_routes(unready, route_monitor)).await.is_err() {
            let name = self.lock().items[item].name.clone();
            tracing::warn!(
                item = name,
                "timed out after {limit:?} waiting for the local route; announcing the address anyway"
            );
        }
        self.start_serving_if_present(item)
    }

    /// Waits until the kernel accepts packets for these addresses.
    async fn wait_for_local_routes(&self, mut unready: Vec<UnreadyAddress>, mut monitor: LocalRouteMonitor) {
        while !unready.is_empty() {
            match monitor.receive().await {
                Ok(ready) => unready.retain(|(ip, _)| !ready.contains(ip)),
                // Notifications were dropped, so query the routes.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {
                    let mut state = self.lock();
                    unready.retain(|(ip, ifindex)| !state.has_local_route(*ip, *ifindex));
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot receive local route notifications");
                    return;
                }
            }
        }
    }
}

impl AddressState {
    /// Returns the IPv6 addresses of an item for which the kernel does not accept packets yet.
    /// Addresses on links that are down or have no neighbours are left out, because no announcement
    /// has to wait for them.
    pub(crate) fn unready_addresses(&mut self, item: usize) -> Vec<UnreadyAddress> {
        let mut unready = Vec::new();
        for address in self.addresses_of(item) {
            let IpAddr::V6(ip) = address.net.addr() else { continue };
            if let Some(link) = self.link_of(address)
                && link.has_arp()
                && link.is_operational()
            {
                unready.push((ip, link.index));
            }
        }

        unready.retain(|(ip, ifindex)| !self.has_local_route(*ip, *ifindex));
        unready
    }

    /// Returns whether the kernel would accept a packet for this address on this link; false also
    /// if the query fails.
    fn has_local_route(&mut self, ip: Ipv6Addr, ifindex: u32) -> bool {
        self.netlink
            .route_to(ip.into(), Some(ifindex))
            .is_ok_and(|routes| routes.first().is_some_and(is_local))
    }
}

fn is_local(route: &RouteMessage) -> bool {
    route.header.kind == RouteType::Local
}

/// A subscription to new local routes for some addresses.
struct LocalRouteMonitor(Subscription);

impl LocalRouteMonitor {
    /// Subscribes, in the network namespace of the calling thread and within a tokio runtime. Use
    /// it only while an address is being added: the routes of a router may change thousands of
    /// times a second.
    fn open(to: &[Ipv6Addr]) -> io::Result<Self> {
        Subscription::open(NETLINK_ROUTE, &[libc::RTNLGRP_IPV6_ROUTE], &local_route_filter(to)).map(Self)
    }

    /// Waits for the next notification, and returns the addresses in it.
    async fn receive(&mut self) -> io::Result<Vec<Ipv6Addr>> {
        let addresses = messages(self.0.receive().await?).filter_map(|message| match message {
            RouteNetlinkMessage::NewRoute(route) if is_local(&route) => {
                route.attributes.iter().find_map(|attribute| match attribute {
                    RouteAttribute::Destination(RouteAddress::Inet6(ip)) => Some(*ip),
                    _ => None,
                })
            }
            _ => None,
        });
        Ok(addresses.collect())
    }
}

/// Returns a filter that accepts only new local routes to addresses with the same last bytes as
/// these. Many routes may be added at a time, and must not all wake the waiting task.
fn local_route_filter(to: &[Ipv6Addr]) -> Vec<SockFilter> {
    // The offsets of a route's rtm_type and first attribute (after nlmsghdr and rtmsg), and of the
    // last four bytes of an attribute's value (after nlattr).
    const RTM_TYPE_OFFSET: u32 = 23;
    const ATTRIBUTES_OFFSET: u32 = 28;
    const ADDRESS_TAIL_OFFSET: u32 = 4 + 12;

    let mut filter = Vec::new();
    filter.extend(require(bpf::load_message_type(), libc::RTM_NEWROUTE.to_be().into()));
    filter.extend(require(bpf::load_byte(RTM_TYPE_OFFSET), libc::RTN_LOCAL.into()));

    // The offset of the destination attribute goes into the index register, for the load after it.
    filter.extend(bpf::find_attribute(libc::RTA_DST.into(), ATTRIBUTES_OFFSET));
    filter.push(bpf::instruction(libc::BPF_MISC | libc::BPF_TAX, 0, 0, 0));
    filter.push(bpf::instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_IND, 0, 0, ADDRESS_TAIL_OFFSET));

    for ip in to {
        let [.., a, b, c, d] = ip.octets();
        filter.extend([bpf::jump_if_equal(u32::from_be_bytes([a, b, c, d]), 0, 1), bpf::accept()]);
    }
    filter.push(bpf::reject());
    filter
}

/// Returns the instructions that reject a message unless `load` yields this value.
fn require(load: SockFilter, value: u32) -> [SockFilter; 3] {
    [load, bpf::jump_if_equal(value, 1, 0), bpf::reject()]
}
