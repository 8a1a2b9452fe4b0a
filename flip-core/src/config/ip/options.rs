//! The options of a floating IP: its scope, and the routes and policy routing rules that a server
//! adds and removes together with the address. `item.rs` calls these readers once it has parsed the
//! address.
//!
//! Networks and next hops must be in the same family (IPv4 or IPv6) as that address, which the rows
//! of `settings!` (see `rows.rs`) do not know. So their rows have the form `ReadLater`, and
//! `read_route` and `read_rule` fill those fields in afterwards.

use std::net::IpAddr;

use ipnet::IpNet;

use super::Ipv4Scope;
use crate::config::bounds;
use crate::config::forms::{Optional, ReadLater, WholeNumber};
use crate::config::problem::Problems;
use crate::config::raw::{Fields, JsonNode, read_valid};
use crate::config::rows::{Settings, settings};
use crate::config::source::LocatedValue;

const NETWORK: ReadLater<&str> = ReadLater("a network, an address or `\"default\"`");
const ROUTE_NUMBER: WholeNumber = WholeNumber("a whole number", bounds::ROUTE_NUMBER);

settings! {
    /// A route that exists while its address does. The default route is to `0.0.0.0/0` or `::/0`.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct IpRoute {
        /// The destination.
        to: IpNet = "to", NETWORK, r#""10.1.0.0/16""#, required "the destination of the route",
            help r#"for example: {"to": "default", "via": "10.0.0.254", "table": 100}"#;
        /// The next hop.
        via: Option<IpAddr> = "via", ReadLater("an IP address"), r#""10.0.0.254""#,
            default_text "the link itself";
        /// The source address of the host's own connections that take it.
        src: Option<IpAddr> = "src", ReadLater("an IP address"), r#""10.0.0.100""#,
            default_text "the kernel's choice";
        /// Its routing table.
        table: Option<u32> = "table", Optional(ROUTE_NUMBER), "100", default_text "the main table";
        /// Of routes to the same destination, the one with the lowest number counts.
        metric: Option<u32> = "metric", Optional(ROUTE_NUMBER), "50", default_text "the kernel's choice";
    }
}

/// A policy routing rule that exists while its address does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IpRule {
    /// The source of the packets to which it applies; none for any.
    pub from: Option<IpNet>,
    /// The destination of the packets to which it applies; none for any.
    pub to: Option<IpNet>,
    /// The routing table to use.
    pub table: u32,
    /// The priority. Lower rules come first; none lets the kernel choose.
    pub priority: Option<u32>,
}

settings! {
    /// An entry of `rules`.
    pub(in crate::config) struct RuleKeys {
        /// The routing table to look in.
        table: u32 = "table", ROUTE_NUMBER, "100", required "a routing table number",
            help r#"for example, {"table": 100} routes packets from this address via table 100"#;
        /// The source of the packets.
        from: Option<IpNet> = "from", NETWORK, r#""10.0.0.0/24""#,
            default_text "the item's address, unless `to` is set";
        /// The destination of the packets.
        to: Option<IpNet> = "to", NETWORK, r#""10.1.0.0/16""#, default_text "anywhere";
        /// The rule with the lowest number is evaluated first.
        priority: Option<u32> = "priority", Optional(ROUTE_NUMBER), "1000",
            default_text "the kernel's choice";
    }
}

/// Rejects routes and rules in the object of a group.
pub(super) fn reject_in_group(fields: &Fields, problems: &mut Problems) {
    for key in ["routes", "rules"] {
        if let Some(node) = fields.get(key) {
            let message = format!("`{key}` must be set on a single address, not on a group");
            let help = format!("move the key to one of the group's addresses: {{\"ip\": …, \"{key}\": …}}");
            problems.error(&node.at, message, help);
        }
    }
}

pub(super) fn check_scope(scope: &LocatedValue<Ipv4Scope>, net: IpNet, problems: &mut Problems) {
    if scope.value == Ipv4Scope::Global {
        return;
    }

    match net {
        IpNet::V6(_) => {
            let message = format!("`scope` is not supported for IPv6 address {net}");
            let help = "remove `scope`: floating IPv6 addresses are never selected as a source address";
            problems.error(&scope.at, message, help);
        }
        IpNet::V4(v4) if v4.prefix_len() < 32 => {
            let message = format!(
                "{net} has both a prefix length and a scope: the kernel rejects addresses with different \
                 scopes in the same subnet"
            );
            problems.warning(&scope.at, message, "remove either the prefix length or `scope`");
        }
        IpNet::V4(_) => {}
    }
}

/// Reads the `routes` of the address `net`.
pub(super) fn read_routes(fields: &Fields, net: IpNet, problems: &mut Problems) -> Option<Vec<IpRoute>> {
    let node = fields.get("routes")?;
    let elements = node.elements("an array of routes", problems)?;
    node.require_at_most(elements.len(), bounds::ROUTES, "routes", problems)?;
    Some(read_valid(&elements, problems, |element, problems| read_route(element, net, problems)))
}

/// Reads the `rules` of the address `net`.
pub(super) fn read_rules(fields: &Fields, net: IpNet, problems: &mut Problems) -> Option<Vec<IpRule>> {
    let node = fields.get("rules")?;
    let elements = node.elements("an array of rules", problems)?;
    node.require_at_most(elements.len(), bounds::ROUTES, "rules", problems)?;
    Some(read_valid(&elements, problems, |element, problems| read_rule(element, net, problems)))
}

fn read_route(node: &JsonNode, net: IpNet, problems: &mut Problems) -> Option<IpRoute> {
    let fields = node.fields("a route: an object with the key `to`", &["routes"], problems)?;
    let (mut route, _) = IpRoute::parse(&fields, problems);
    route.to = read_network(fields.get("to")?, net, problems)?;
    route.via = fields.get("via").and_then(|node| read_ip(node, net, problems));
    route.src = fields.get("src").and_then(|node| read_ip(node, net, problems));
    Some(route)
}

fn read_rule(node: &JsonNode, net: IpNet, problems: &mut Problems) -> Option<IpRule> {
    let fields = node.fields("a rule: an object with the key `table`", &["rules"], problems)?;
    let (mut keys, given) = RuleKeys::parse(&fields, problems);

    keys.to = fields.get("to").and_then(|node| read_network(node, net, problems));
    keys.from = match fields.get("from") {
        Some(node) => read_network(node, net, problems),
        // A rule with neither `from` nor `to` applies to packets from the floating IP itself.
        None if keys.to.is_none() => Some(IpNet::from(net.addr())),
        None => None,
    };

    let RuleKeys { table, from, to, priority } = keys;
    given.all_valid().then_some(IpRule { from, to, table, priority })
}

/// Reads a destination or a source, which must be in the family of `floating_ip`.
fn read_network(node: &JsonNode, floating_ip: IpNet, problems: &mut Problems) -> Option<IpNet> {
    let expected = "a network such as 10.1.0.0/16, or \"default\"";
    let text = node.text(expected, problems)?;
    if text.value == "default" {
        return IpNet::new(floating_ip.addr(), 0).ok().map(|net| net.trunc());
    }

    let parsed = text.value.parse::<IpNet>().or_else(|_| text.value.parse::<IpAddr>().map(IpNet::from));
    let Ok(net) = parsed else { return node.invalid(expected, problems) };
    check_same_family(node, net.addr(), floating_ip, problems).then(|| net.trunc())
}

fn read_ip(node: &JsonNode, floating_ip: IpNet, problems: &mut Problems) -> Option<IpAddr> {
    let expected = "an IP address such as 10.0.0.254";
    let text = node.text(expected, problems)?;
    let Ok(address) = text.value.parse::<IpAddr>() else { return node.invalid(expected, problems) };
    check_same_family(node, address, floating_ip, problems).then_some(address)
}

fn check_same_family(node: &JsonNode, address: IpAddr, floating_ip: IpNet, problems: &mut Problems) -> bool {
    let same = address.is_ipv4() == floating_ip.addr().is_ipv4();
    if !same {
        let family = if floating_ip.addr().is_ipv4() { "an IPv4" } else { "an IPv6" };
        let message =
            format!("address family mismatch: {address} must be {family} address to match {floating_ip}");
        problems.error_without_help(&node.at, message);
    }
    same
}
