//! The netlink messages for flip's routes and policy rules: builds them from the config, compares
//! them with those of the kernel, and describes them for the operator.
//!
//! Each route and rule carries the daemon's *mark* as its protocol number
//! (`ip route show proto 102`), which tells it from those of other programs.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use flip_core::config::{IpRoute, IpRule};
use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use crate::linux::interfaces::is_link_local;

pub(super) const RT_TABLE_MAIN: u32 = 254;
/// In place of the index of a link: the kernel chooses the link by the gateway.
pub(super) const ANY_LINK: u32 = 0;

/// Returns the message that adds or deletes a route of the daemon with this mark over a link.
pub(crate) fn route_message(route: &IpRoute, ifindex: u32, mark: u8) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = family(route.to.addr());
    message.header.destination_prefix_length = route.to.prefix_len();
    message.header.protocol = RouteProtocol::Other(mark);
    message.header.kind = RouteType::Unicast;
    message.header.table = RouteHeader::RT_TABLE_UNSPEC;
    message.header.scope = match (route.to, route.via) {
        (IpNet::V4(_), None) => RouteScope::Link,
        (IpNet::V4(_), Some(_)) | (IpNet::V6(_), _) => RouteScope::Universe,
    };

    if route.to.prefix_len() > 0 {
        message.attributes.push(RouteAttribute::Destination(route.to.network().into()));
    }
    message.attributes.push(RouteAttribute::Oif(ifindex));
    message.attributes.push(RouteAttribute::Table(route.table.unwrap_or(RT_TABLE_MAIN)));
    if let Some(via) = route.via {
        message.attributes.push(RouteAttribute::Gateway(via.into()));
    }
    if let Some(src) = route.src {
        message.attributes.push(RouteAttribute::PrefSource(src.into()));
    }
    if let Some(metric) = route.metric {
        message.attributes.push(RouteAttribute::Priority(metric));
    }
    message
}

/// Returns the link by which to identify a route of an address on the link `ifindex`. A route with
/// a gateway may have been added on another link, so it gets `ANY_LINK`. A link-local gateway is
/// the exception, because it is valid on one link only.
pub(super) fn lookup_ifindex(via: Option<IpAddr>, ifindex: u32) -> u32 {
    if via.is_some_and(|via| !is_link_local(via)) { ANY_LINK } else { ifindex }
}

/// Returns the message that adds or deletes a rule of the daemon with this mark. `address`
/// determines the family if the rule names no network.
pub(crate) fn rule_message(rule: &IpRule, address: IpNet, mark: u8) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family(address.addr());
    message.header.action = RuleAction::ToTable;
    message.header.src_len = rule.from.map_or(0, |net| net.prefix_len());
    message.header.dst_len = rule.to.map_or(0, |net| net.prefix_len());

    if let Some(from) = rule.from
        && from.prefix_len() > 0
    {
        message.attributes.push(RuleAttribute::Source(from.network()));
    }
    if let Some(to) = rule.to
        && to.prefix_len() > 0
    {
        message.attributes.push(RuleAttribute::Destination(to.network()));
    }
    message.attributes.push(RuleAttribute::Table(rule.table));
    if let Some(priority) = rule.priority {
        message.attributes.push(RuleAttribute::Priority(priority));
    }
    message.attributes.push(RuleAttribute::Protocol(RouteProtocol::Other(mark)));
    message
}

pub(crate) fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

/// The properties that identify a route.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RouteKey {
    pub(super) to: IpNet,
    table: u32,
    /// See [`lookup_ifindex`].
    link: u32,
}

pub(super) fn route_key(message: &RouteMessage) -> Option<RouteKey> {
    let mut to = None;
    let mut via = None;
    let mut table = u32::from(message.header.table);
    let mut ifindex = ANY_LINK;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(v4)) => to = Some(IpAddr::from(*v4)),
            RouteAttribute::Destination(RouteAddress::Inet6(v6)) => to = Some(IpAddr::from(*v6)),
            RouteAttribute::Gateway(RouteAddress::Inet(v4)) => via = Some(IpAddr::from(*v4)),
            RouteAttribute::Gateway(RouteAddress::Inet6(v6)) => via = Some(IpAddr::from(*v6)),
            RouteAttribute::Table(number) => table = *number,
            RouteAttribute::Oif(oif) => ifindex = *oif,
            _ => {}
        }
    }

    // A default route has no destination attribute.
    let unspecified = match message.header.address_family {
        AddressFamily::Inet => IpAddr::from([0; 4]),
        AddressFamily::Inet6 => IpAddr::from([0; 16]),
        _ => return None,
    };
    let net = IpNet::new(to.unwrap_or(unspecified), message.header.destination_prefix_length).ok()?;
    Some(RouteKey { to: net, table, link: lookup_ifindex(via, ifindex) })
}

/// The properties that identify a rule.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RuleKey {
    family: AddressFamily,
    from: Option<IpNet>,
    to: Option<IpNet>,
    table: u32,
}

pub(super) fn rule_key(message: &RuleMessage) -> RuleKey {
    let header = &message.header;
    let mut key = RuleKey { family: header.family, from: None, to: None, table: header.table.into() };
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Source(address) => key.from = IpNet::new(*address, header.src_len).ok(),
            RuleAttribute::Destination(address) => key.to = IpNet::new(*address, header.dst_len).ok(),
            RuleAttribute::Table(number) => key.table = *number,
            _ => {}
        }
    }
    key
}

/// Returns whether a rule carries one of these marks.
pub(crate) fn is_marked(rule: &RuleMessage, marks: &RangeInclusive<u8>) -> bool {
    rule.attributes.iter().any(|attribute| match attribute {
        RuleAttribute::Protocol(protocol) => marks.contains(&u8::from(*protocol)),
        _ => false,
    })
}

/// Describes a route for the operator.
pub(crate) fn describe_route(message: &RouteMessage) -> String {
    match route_key(message) {
        Some(RouteKey { to, table, .. }) => format!("the route to {to} in table {table}"),
        None => "the route".to_owned(),
    }
}

/// Describes a rule for the operator.
pub(crate) fn describe_rule(message: &RuleMessage) -> String {
    let key = rule_key(message);
    let from = key.from.map(|net| format!(" from {net}")).unwrap_or_default();
    let to = key.to.map(|net| format!(" to {net}")).unwrap_or_default();
    format!("the rule{from}{to} for table {}", key.table)
}
