//! Routes and rules that exist only together with their address.
//!
//! The config may give an address routes and policy rules. They are added after the address,
//! deleted with it, and restored if another program deletes them.
//!
//! Each route and rule carries the daemon's *mark* as its protocol number
//! (`ip route show proto 102`). So flip never deletes those of other programs, and a restarted
//! daemon finds what its previous run left behind.
//!
//! `item` is an index into `AddressState::items`, and `part` is the index of one of the item's
//! addresses in `AddressState::addresses`.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use flip_core::config::{IpRoute, IpRule};
use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rustix::io::Errno;

use super::AddressOwner;
use crate::ip::AddressState;
use crate::ip::arp::announcer::is_link_local;
use crate::ip::tcp::drain::hidden_address;
use crate::linux::clock;
use crate::linux::interfaces::has_subnet;
use crate::linux::netlink::Netlink;

const RT_TABLE_MAIN: u32 = 254;
/// In place of the index of a link: the kernel chooses the link by the gateway.
const ANY_LINK: u32 = 0;

pub(crate) fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

/// Returns the message that adds or deletes a route of the daemon with this mark over a link.
pub(crate) fn route_message(route: &IpRoute, index: u32, mark: u8) -> RouteMessage {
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
    message.attributes.push(RouteAttribute::Oif(index));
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

/// Returns the link by which to identify a route of an address on the link `index`. A route with a
/// gateway may have been added on another link, so it gets `ANY_LINK`. A link-local gateway is the
/// exception, because it is valid on one link only.
fn search_link(via: Option<IpAddr>, index: u32) -> u32 {
    if via.is_some_and(|via| !is_link_local(via)) { ANY_LINK } else { index }
}

/// Returns the message that adds or deletes a rule of the daemon with this mark. `of` determines
/// the family if the rule names no network.
pub(crate) fn rule_message(rule: &IpRule, of: IpNet, mark: u8) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family(of.addr());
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

/// The properties that identify a route.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RouteKey {
    to: IpNet,
    table: u32,
    /// See [`search_link`].
    link: u32,
}

fn route_key(message: &RouteMessage) -> Option<RouteKey> {
    let mut to = None;
    let mut via = None;
    let mut table = u32::from(message.header.table);
    let mut index = ANY_LINK;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(v4)) => to = Some(IpAddr::from(*v4)),
            RouteAttribute::Destination(RouteAddress::Inet6(v6)) => to = Some(IpAddr::from(*v6)),
            RouteAttribute::Gateway(RouteAddress::Inet(v4)) => via = Some(IpAddr::from(*v4)),
            RouteAttribute::Gateway(RouteAddress::Inet6(v6)) => via = Some(IpAddr::from(*v6)),
            RouteAttribute::Table(number) => table = *number,
            RouteAttribute::Oif(oif) => index = *oif,
            _ => {}
        }
    }

    // A default route has no destination attribute.
    let everything = match message.header.address_family {
        AddressFamily::Inet => IpAddr::from([0; 4]),
        AddressFamily::Inet6 => IpAddr::from([0; 16]),
        _ => return None,
    };
    let net = IpNet::new(to.unwrap_or(everything), message.header.destination_prefix_length).ok()?;
    Some(RouteKey { to: net, table, link: search_link(via, index) })
}

/// The properties that identify a rule.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RuleKey {
    family: AddressFamily,
    from: Option<IpNet>,
    to: Option<IpNet>,
    table: u32,
}

fn rule_key(message: &RuleMessage) -> RuleKey {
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

/// The rules that carry one mark, which are read from the kernel when they are first needed.
enum OwnRules {
    Unread,
    Read(Vec<RuleKey>),
    Unavailable,
}

impl OwnRules {
    /// Returns whether the kernel lacks a rule; false also if it cannot list them.
    fn lacks(&mut self, rule: &RuleMessage, netlink: &mut Netlink, mark: u8) -> bool {
        if matches!(self, Self::Unread) {
            *self = match netlink.rules() {
                Ok(rules) => Self::Read(
                    rules.iter().filter(|rule| is_marked(rule, &(mark..=mark))).map(rule_key).collect(),
                ),
                Err(_) => Self::Unavailable,
            };
        }

        match self {
            Self::Read(keys) => !keys.contains(&rule_key(rule)),
            Self::Unread | Self::Unavailable => false,
        }
    }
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

/// Returns whether the kernel refused a route because its gateway is unreachable.
fn is_unreachable(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NETUNREACH | Errno::HOSTUNREACH))
}

/// Explains to the operator why a route was not added.
fn explain_add_error(wanted: &IpRoute, error: &io::Error) -> String {
    let why = match (Errno::from_io_error(error), wanted.via) {
        (Some(Errno::EXIST), _) => "a route not managed by flip already exists".to_owned(),
        (_, Some(via)) if is_unreachable(error) => {
            format!("gateway {via} is unreachable: {error}")
        }
        _ => error.to_string(),
    };
    format!("cannot add the route to {} in table {}: {why}", wanted.to, wanted.table.unwrap_or(RT_TABLE_MAIN))
}

/// The minimum time between two log lines about routes that other programs delete.
const ROUTE_LOSS_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A route that the address `part` needs, with the link of that address.
struct PendingRoute {
    part: usize,
    route: IpRoute,
    ifindex: u32,
}

impl AddressState {
    /// Restores a route with our mark that another program has deleted. Returns the items that had
    /// lost it, for the caller to report to the core.
    pub(crate) fn on_route_deleted(&mut self, deleted: &RouteMessage) -> BTreeSet<usize> {
        let key = route_key(deleted);
        self.restore_matching_routes(|route| key.is_some() && route_key(route) == key, |_| false)
    }

    /// Like [`Self::on_route_deleted`], for a rule with any mark.
    pub(crate) fn on_rule_deleted(&mut self, deleted: &RuleMessage) -> BTreeSet<usize> {
        let key = rule_key(deleted);
        self.restore_matching_routes(|_| false, |rule| rule_key(rule) == key)
    }

    /// Restores all missing routes and rules, after notifications were lost. Returns the items that
    /// had lost any.
    pub(crate) fn restore_all_routes(&mut self) -> BTreeSet<usize> {
        self.restore_matching_routes(|_| true, |_| true)
    }

    /// Restores the matching routes and rules that are missing, and returns their items. A route is
    /// checked by adding it, because a dump of all routes is long on a router. Rules are dumped:
    /// they are few, and one without a priority would be added twice.
    fn restore_matching_routes(
        &mut self,
        is_route: impl Fn(&RouteMessage) -> bool,
        is_rule: impl Fn(&RuleMessage) -> bool,
    ) -> BTreeSet<usize> {
        let mut items = BTreeSet::new();
        let mut own_rules = OwnRules::Unread;
        for item in 0..self.items.len() {
            if !self.items[item].present {
                continue;
            }

            for part in self.items[item].addresses.clone() {
                let Some(index) = self.link_at(part).map(|link| link.index) else { continue };
                let mark = self.mark;
                let known = &self.addresses[part];
                let routes: Vec<_> = known
                    .all_routes()
                    .filter(|wanted| is_route(&route_message(wanted, index, mark)))
                    .cloned()
                    .collect();
                let rules: Vec<_> = known
                    .rules
                    .iter()
                    .map(|wanted| rule_message(wanted, known.net, mark))
                    .filter(&is_rule)
                    .collect();

                for wanted in routes {
                    let what = describe_route(&route_message(&wanted, index, mark));
                    // EEXIST proves that the route was not lost. After any other result the core
                    // repairs the item, and that repair reports a lasting error.
                    let added = self.add_route_of(part, &wanted, index);
                    let existed =
                        added.is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::EXIST));
                    if !existed {
                        self.record_lost_route(item, &what, &mut items);
                    }
                }

                for message in rules {
                    if !own_rules.lacks(&message, &mut self.netlink, mark) {
                        continue;
                    }
                    let what = describe_rule(&message);
                    // If this fails, the repair of the item reports the reason.
                    let _ = self.netlink.add_rule(message);
                    self.record_lost_route(item, &what, &mut items);
                }
            }
        }
        items
    }

    fn record_lost_route(&mut self, item: usize, what: &str, items: &mut BTreeSet<usize>) {
        items.insert(item);

        let now = clock::now();
        let is_due = self.route_loss_warned_at.is_none_or(|at| now.since(at) >= ROUTE_LOSS_WARNING_INTERVAL);
        if is_due {
            self.route_loss_warned_at = Some(now);
            tracing::warn!(item = self.items[item].name, "another program deleted {what}: restoring it");
        }
    }

    /// Adds a route of an address. If the kernel finds no way to the gateway on the address's link,
    /// there is one more attempt: with the flag `onlink` if the gateway has to be on that link, and
    /// otherwise on whichever link reaches the gateway.
    fn add_route_of(&mut self, part: usize, wanted: &IpRoute, index: u32) -> io::Result<()> {
        let mut message = route_message(wanted, index, self.mark);
        match self.netlink.add_route(message.clone()) {
            Err(error) if is_unreachable(&error) && self.is_gateway_on_link(part, wanted.via, index) => {
                message.header.flags |= RouteFlags::Onlink;
                self.netlink.add_route(message)
            }
            Err(error) if is_unreachable(&error) => {
                self.netlink.add_route(route_message(wanted, search_link(wanted.via, index), self.mark))
            }
            added => added,
        }
    }

    /// Returns whether a gateway must be on the link itself: it is in the network of the address,
    /// or the host has no network there in which it could be.
    fn is_gateway_on_link(&mut self, part: usize, via: Option<IpAddr>, index: u32) -> bool {
        let Some(via) = via else { return false };
        if self.addresses[part].net.contains(&via) {
            return true;
        }

        let Ok(actual) = self.load_addresses() else { return false };
        let host_has_network = actual.iter().any(|entry| {
            entry.ifindex == index
                && entry.owner == AddressOwner::Host
                && entry.net.addr().is_ipv4() == via.is_ipv4()
                && has_subnet(entry.net)
                && !is_link_local(entry.net.addr())
        });
        !host_has_network
    }

    /// Adds the routes and rules of an item that is here. Its existing ones are replaced.
    pub(crate) fn add_routes(&mut self, item: usize) -> Result<(), String> {
        let parts = self.items[item].addresses.clone();
        let mut routes = Vec::new();
        for part in parts.clone() {
            // The kernel may have dropped the prefix route, as it does when a link goes down.
            // Clearing the flag makes `sync_prefix_routes` add the route again.
            self.addresses[part].has_prefix_route = false;
            let Some(index) = self.link_at(part).map(|link| link.index) else { continue };
            for route in &self.addresses[part].routes {
                routes.push(PendingRoute { part, route: route.clone(), ifindex: index });
            }
        }

        for PendingRoute { route, ifindex, .. } in &routes {
            let message = route_message(route, search_link(route.via, *ifindex), self.mark);
            self.netlink.delete_route(message).map_err(|error| explain_add_error(route, &error))?;
        }

        // A gateway may be reachable only through a prefix route.
        self.sync_prefix_routes(parts.clone());
        self.add_pending_routes(routes)?;

        for part in parts {
            self.replace_rules(part)?;
        }
        Ok(())
    }

    /// Adds routes, in as many rounds as they need: one route may make the gateway of another
    /// reachable.
    fn add_pending_routes(&mut self, mut routes: Vec<PendingRoute>) -> Result<(), String> {
        while !routes.is_empty() {
            let before = routes.len();
            let mut unreachable = None;
            for pending in std::mem::take(&mut routes) {
                match self.add_route_of(pending.part, &pending.route, pending.ifindex) {
                    Ok(()) => {}
                    Err(error) if is_unreachable(&error) => {
                        unreachable.get_or_insert(explain_add_error(&pending.route, &error));
                        routes.push(pending);
                    }
                    Err(error) => return Err(explain_add_error(&pending.route, &error)),
                }
            }

            if routes.len() == before
                && let Some(error) = unreachable
            {
                return Err(error);
            }
        }
        Ok(())
    }

    fn replace_rules(&mut self, part: usize) -> Result<(), String> {
        let net = self.addresses[part].net;
        for rule in &self.addresses[part].rules {
            let message = rule_message(rule, net, self.mark);
            // The rule is deleted first, because the kernel would add a rule without a priority
            // twice.
            let deleted = self.netlink.delete_rule(message.clone());
            deleted.and_then(|()| self.netlink.add_rule(message)).map_err(|error| {
                format!("cannot add the routing rule for {} to table {}: {error}", net.addr(), rule.table)
            })?;
        }
        Ok(())
    }

    /// Deletes the routes and rules of an item. The address itself is already gone, and with it the
    /// routes that had it as their source.
    pub(crate) fn delete_routes(&mut self, item: usize) {
        for at in self.items[item].addresses.clone() {
            let index = self.link_at(at).map(|link| link.index);
            let part = &self.addresses[at];
            for rule in &part.rules {
                if let Err(error) = self.netlink.delete_rule(rule_message(rule, part.net, self.mark)) {
                    tracing::warn!(%error, "cannot delete a routing rule for {}", part.net.addr());
                }
            }

            for route in part.all_routes() {
                let index = match index {
                    Some(index) => search_link(route.via, index),
                    // A route over another link outlasts the link of the address.
                    None if route.via.is_some() => ANY_LINK,
                    None => continue,
                };
                if let Err(error) = self.netlink.delete_route(route_message(route, index, self.mark)) {
                    tracing::warn!(%error, "cannot delete a route for {}", part.net.addr());
                }
            }
            self.addresses[at].has_prefix_route = false;
        }
    }

    /// Deletes the routes and rules of a previous run, unless they belong to items whose addresses
    /// were kept.
    pub(crate) fn remove_leftover_routes(&mut self) -> io::Result<()> {
        let mut routes: Vec<RouteKey> = Vec::new();
        let mut rules: Vec<RuleKey> = Vec::new();
        for managed in self.items.iter().filter(|managed| managed.present) {
            for part in &self.addresses[managed.addresses.clone()] {
                let Some(index) = self.link_of(part).map(|link| link.index) else { continue };
                let wanted = part.routes.iter().chain(&part.prefix_route);
                routes.extend(wanted.filter_map(|route| route_key(&route_message(route, index, self.mark))));
                rules
                    .extend(part.rules.iter().map(|rule| rule_key(&rule_message(rule, part.net, self.mark))));
            }
        }

        let mut removed = 0;
        for message in self.netlink.routes()? {
            let ours = u8::from(message.header.protocol) == self.mark
                && !hidden_address::is_drain_route(&message, self.mark);
            if ours && route_key(&message).is_none_or(|key| !routes.contains(&key)) {
                self.netlink.delete_route(message)?;
                removed += 1;
            }
        }

        for message in self.netlink.rules()? {
            let ours = is_marked(&message, &(self.mark..=self.mark))
                && !hidden_address::is_drain_rule(&message, self.mark);
            if ours && !rules.contains(&rule_key(&message)) {
                self.netlink.delete_rule(message)?;
                removed += 1;
            }
        }

        if removed > 0 {
            tracing::info!("removed {removed} routes and rules left by a previous run");
        }
        Ok(())
    }
}
