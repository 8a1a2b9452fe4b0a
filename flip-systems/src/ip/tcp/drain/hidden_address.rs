//! Hides an address on its former holder: open connections keep working, but nobody else finds the
//! address on this host.
//!
//! This is the former holder's half of connection draining: after a planned move, the new holder
//! forwards the packets of old TCP connections to this host. A hidden address consists of these
//! parts in the kernel, each shown with its purpose:
//!
//! ```text
//!  address on lo, with a lifetime      lets the sockets send
//!  local route in a table of its own   accepts the packets that the new holder forwards
//!  rule: TCP from the link ──► table   ARP is not TCP, so the host does not answer for the address
//!  no route in the table `local`       programs of this host reach the new holder
//! ```
//!
//! The kernel removes the address when its lifetime expires, whether this daemon runs or not. The
//! routes and rules carry the daemon's mark (their protocol number), by which it finds them after a
//! restart, and so does `flip release`.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use flip_core::config::{IpRoute, IpRule};
use ipnet::IpNet;
use netlink_packet_route::IpProtocol;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteScope, RouteType};
use netlink_packet_route::rule::{RuleAttribute, RuleMessage};

use super::forwarder::EthernetDevice;
use crate::ip::address;
use crate::ip::address::plan::LOOPBACK_IFINDEX;
use crate::ip::address::route_message::{self, family};
use crate::linux::interfaces::address_of;
use crate::linux::netlink::Netlink;
use crate::linux::netlink_socket::ignore_errors;

/// The number of the routing table: "flip" in ASCII.
pub(crate) const DRAIN_TABLE: u32 = 0x666c_6970;

const RT_TABLE_LOCAL: u32 = libc::RT_TABLE_LOCAL as u32;
const RT_TABLE_MAIN: u32 = libc::RT_TABLE_MAIN as u32;

/// The metric of routes to new holders, by which they are recognised. Any other route to the
/// address takes precedence.
const HOLDER_ROUTE_METRIC: u32 = 103_000_000;

/// The priorities of the rules: before those that a host usually has.
const INCOMING_TCP_RULE_PRIORITY: u32 = 10;
const LOCAL_CLIENTS_RULE_PRIORITY: u32 = 11;

/// An address that only serves its remaining connections.
#[derive(Clone, Debug)]
pub(super) struct HiddenAddress {
    pub(super) address: IpAddr,
    /// The interface over which its clients reach this host.
    pub(super) device: EthernetDevice,
    /// The address of this host in the same network, from which its programs reach the new holder.
    pub(super) host_address: Option<IpAddr>,
    /// True if programs of this host are connected to the address.
    pub(super) has_local_clients: bool,
}

impl HiddenAddress {
    /// Hides an address for at most `ttl`. It may still be on its interface, from which the caller
    /// then removes it.
    ///
    /// # Errors
    /// The kernel's. In this case nothing is left.
    pub(super) fn install(&self, netlink: &mut Netlink, mark: u8, ttl: Duration) -> io::Result<()> {
        let installed = self.try_install(netlink, mark, ttl);
        if installed.is_err() {
            // The reason for the failure matters more than an error of the rollback.
            let _ = remove(netlink, mark, self.address, SharedRules::Keep);
        }
        installed
    }

    fn try_install(&self, netlink: &mut Netlink, mark: u8, ttl: Duration) -> io::Result<()> {
        let request =
            address::hidden_request(self.address, LOOPBACK_IFINDEX, "lo", mark, lifetime_seconds(ttl));
        self.add_routing(netlink, mark, ttl)?;
        for answer in netlink.set_addresses(vec![request])? {
            answer?;
        }
        delete_local_route(netlink, self.address)
    }

    /// Adds those routes and rules of a hidden address that are missing. Other programs may delete
    /// them: systemd-networkd does that with all rules that it does not know.
    pub(super) fn add_routing(&self, netlink: &mut Netlink, mark: u8, ttl: Duration) -> io::Result<()> {
        let Self { address, device, host_address, has_local_clients } = self;
        let ignore_exists = &ignore_errors(&[libc::EEXIST]);

        netlink.add_route(local_route(*address, DRAIN_TABLE, mark)).or_else(ignore_exists)?;
        netlink.add_rule(incoming_tcp_rule(*address, &device.name, mark)).or_else(ignore_exists)?;
        if *has_local_clients {
            netlink.add_rule(local_clients_rule(*address, mark)).or_else(ignore_exists)?;
        }

        if let (IpAddr::V6(_), Some(source)) = (address, host_address) {
            // Without it, programs of this host would take the address itself as their source.
            let route = route_to_holder(*address, device.index, *source, lifetime_seconds(ttl), mark);
            netlink.add_route(route).or_else(ignore_exists)?;
        }
        Ok(())
    }
}

/// Converts a lifetime for the kernel, which refuses 0 and takes `u32::MAX` for "forever".
fn lifetime_seconds(ttl: Duration) -> u32 {
    u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX).clamp(1, u32::MAX - 1)
}

/// Deletes the route that the kernel adds to the table `local` for an address. With that route,
/// programs of this host would connect to the hidden address instead of the new holder. For IPv6
/// the kernel adds the route some time after the address, so the deletion has to be repeated.
pub(super) fn delete_local_route(netlink: &mut Netlink, address: IpAddr) -> io::Result<()> {
    netlink.delete_route(local_route(address, RT_TABLE_LOCAL, 0))
}

/// The fate of the rules that all hidden addresses of one family share.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SharedRules {
    Keep,
    Remove,
}

/// Removes a hidden address with its own routes and rules. Succeeds if none of this exists. The
/// same address on another interface stays.
pub(super) fn remove(
    netlink: &mut Netlink,
    mark: u8,
    address: IpAddr,
    shared_rules: SharedRules,
) -> io::Result<()> {
    let deleted = netlink.delete_address(address::delete_request(IpNet::from(address), LOOPBACK_IFINDEX));
    deleted.or_else(ignore_errors(&[libc::EADDRNOTAVAIL]))?;

    // The link and the source of this route are not known here, so the request names neither.
    let mut to_holder = route_to_holder(address, 0, address, 0, mark);
    to_holder.attributes.retain(|attribute| {
        matches!(
            attribute,
            RouteAttribute::Destination(_) | RouteAttribute::Table(_) | RouteAttribute::Priority(_)
        )
    });
    for route in [local_route(address, DRAIN_TABLE, mark), to_holder] {
        netlink.delete_route(route)?;
    }

    netlink.delete_rule(local_clients_rule(address, mark))?;
    if shared_rules == SharedRules::Remove {
        for rule in netlink.rules()? {
            if is_drain_rule(&rule, mark) && rule.header.family == family(address) {
                netlink.delete_rule(rule)?;
            }
        }
    }
    Ok(())
}

/// Removes the routes and rules of hidden addresses other than those `in_use`. Their lifetime may
/// have expired while no daemon ran.
pub(super) fn remove_stale(netlink: &mut Netlink, mark: u8, in_use: &[IpAddr]) -> io::Result<()> {
    let rules: Vec<_> = netlink.rules()?.into_iter().filter(|rule| is_drain_rule(rule, mark)).collect();
    // Without a rule, the routes are not searched, because the list of all routes is long on a
    // router.
    if rules.is_empty() {
        return Ok(());
    }

    for route in netlink.routes()?.into_iter().filter(|route| is_drain_route(route, mark)) {
        let is_in_use =
            in_use.iter().any(|ip| route.attributes.contains(&RouteAttribute::Destination((*ip).into())));
        if !is_in_use {
            netlink.delete_route(route)?;
        }
    }

    for rule in rules {
        if in_use.iter().all(|address| family(*address) != rule.header.family) {
            netlink.delete_rule(rule)?;
        }
    }
    Ok(())
}

/// Returns the hidden addresses of the daemon with this mark, with their remaining lifetime.
pub(super) fn list_installed(netlink: &mut Netlink, mark: u8) -> io::Result<Vec<(IpAddr, Duration)>> {
    let mut own = netlink.addresses()?;
    own.retain(|message| message.header.index == LOOPBACK_IFINDEX && address::is_hidden(message, mark));
    Ok(own
        .iter()
        .filter_map(|message| Some((address_of(message)?.addr(), valid_lifetime(message))))
        .collect())
}

fn valid_lifetime(message: &AddressMessage) -> Duration {
    let seconds = message.attributes.iter().find_map(|attribute| match attribute {
        AddressAttribute::CacheInfo(info) => Some(info.ifa_valid),
        _ => None,
    });
    Duration::from_secs(seconds.unwrap_or(0).into())
}

/// Returns whether a route of the daemon with this mark belongs to a hidden address.
pub(crate) fn is_drain_route(route: &RouteMessage, mark: u8) -> bool {
    let markers = [RouteAttribute::Table(DRAIN_TABLE), RouteAttribute::Priority(HOLDER_ROUTE_METRIC)];
    u8::from(route.header.protocol) == mark && markers.iter().any(|marker| route.attributes.contains(marker))
}

/// Returns whether a rule of the daemon with this mark belongs to hidden addresses.
pub(crate) fn is_drain_rule(rule: &RuleMessage, mark: u8) -> bool {
    rule.attributes.contains(&RuleAttribute::Table(DRAIN_TABLE))
        && route_message::is_marked(rule, &(mark..=mark))
}

fn local_route(address: IpAddr, table: u32, mark: u8) -> RouteMessage {
    let route = IpRoute { to: address.into(), via: None, src: None, table: Some(table), metric: None };
    let mut message = route_message::route_message(&route, LOOPBACK_IFINDEX, mark);
    message.header.kind = RouteType::Local;
    message.header.scope = if address.is_ipv4() { RouteScope::Host } else { RouteScope::Universe };
    message
}

/// Returns the route by which programs of this host reach the new holder of an IPv6 address.
fn route_to_holder(address: IpAddr, ifindex: u32, own: IpAddr, seconds: u32, mark: u8) -> RouteMessage {
    let mut message = local_route(address, RT_TABLE_MAIN, mark);
    message.header.kind = RouteType::Unicast;
    message.attributes.retain(|attribute| !matches!(attribute, RouteAttribute::Oif(_)));
    message.attributes.extend([
        RouteAttribute::Oif(ifindex),
        RouteAttribute::PrefSource(own.into()),
        RouteAttribute::Priority(HOLDER_ROUTE_METRIC),
        RouteAttribute::Expires(seconds),
    ]);
    message
}

/// Returns the rule for TCP packets from an interface. It serves all addresses of a family.
fn incoming_tcp_rule(address: IpAddr, name: &str, mark: u8) -> RuleMessage {
    let rule =
        IpRule { from: None, to: None, table: DRAIN_TABLE, priority: Some(INCOMING_TCP_RULE_PRIORITY) };
    let mut message = route_message::rule_message(&rule, address.into(), mark);
    message.attributes.push(RuleAttribute::Iifname(name.to_owned()));
    message.attributes.push(RuleAttribute::IpProtocol(IpProtocol::Tcp));
    message
}

/// Returns the rule for connections between an address and itself.
fn local_clients_rule(address: IpAddr, mark: u8) -> RuleMessage {
    let net = Some(IpNet::from(address));
    let rule = IpRule { from: net, to: net, table: DRAIN_TABLE, priority: Some(LOCAL_CLIENTS_RULE_PRIORITY) };
    route_message::rule_message(&rule, address.into(), mark)
}
