//! The options of an address: its scope, its prefix route, and the routes and rules that come with
//! it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use super::super::bounds;
use super::super::problem::Problems;
use super::super::raw::{Fields, JsonNode, abbreviate};
use super::super::source::LocatedValue;
use super::Ipv4Scope;

/// A route that exists while its address does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IpRoute {
    /// The destination; `0.0.0.0/0` or `::/0` for everything.
    pub to: IpNet,
    /// The next hop; none if the destination is on the link itself.
    pub via: Option<IpAddr>,
    /// The source address of connections that use this route.
    pub src: Option<IpAddr>,
    /// The routing table; none for the main one.
    pub table: Option<u32>,
    /// The metric. Among routes to one destination, the lowest wins.
    pub metric: Option<u32>,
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

/// The options in the file; `None` for those that are not there.
#[derive(Clone, Debug, Default)]
pub(in crate::config) struct ParsedAddressOptions {
    pub scope: Option<LocatedValue<Ipv4Scope>>,
    pub noprefixroute: Option<LocatedValue<bool>>,
    pub routes: Vec<IpRoute>,
    pub rules: Vec<IpRule>,
}

/// Reads the options of a group, which apply to all its addresses.
pub(super) fn read_group_options(fields: &Fields, problems: &mut Problems) -> ParsedAddressOptions {
    for key in ["routes", "rules"] {
        if let Some(node) = fields.get(key) {
            let message = format!("`{key}` concerns one address, and here is a group");
            let help = format!("write {{\"ip\": …, \"{key}\": …}} within the group");
            problems.error_with_help(&node.at, message, help);
        }
    }
    ParsedAddressOptions {
        scope: fields.get("scope").and_then(|node| node.one_of(&Ipv4Scope::NAMES, problems)),
        noprefixroute: fields.get("noprefixroute").and_then(|node| node.boolean(problems)),
        ..ParsedAddressOptions::default()
    }
}

impl ParsedAddressOptions {
    /// Adds the options of the group where the address has none of its own.
    pub(super) fn or(self, group: &Self) -> Self {
        Self {
            scope: self.scope.or_else(|| group.scope.clone()),
            noprefixroute: self.noprefixroute.or_else(|| group.noprefixroute.clone()),
            ..self
        }
    }
}

/// Reads the options of an address.
pub(super) fn read(fields: &Fields, net: IpNet, problems: &mut Problems) -> ParsedAddressOptions {
    let scope = fields.get("scope").and_then(|node| node.one_of(&Ipv4Scope::NAMES, problems));
    if let Some(scope) = &scope {
        check_scope(scope, net, problems);
    }
    ParsedAddressOptions {
        scope,
        noprefixroute: fields.get("noprefixroute").and_then(|node| node.boolean(problems)),
        routes: read_array(fields.get("routes"), "an array of routes", problems, |node, problems| {
            read_route(node, net, problems)
        }),
        rules: read_array(fields.get("rules"), "an array of rules", problems, |node, problems| {
            read_rule(node, net, problems)
        }),
    }
}

fn check_scope(scope: &LocatedValue<Ipv4Scope>, net: IpNet, problems: &mut Problems) {
    if scope.value == Ipv4Scope::Global {
        return;
    }
    match net {
        IpNet::V6(_) => {
            let message = format!("found a scope for {net}, expected one for IPv4 addresses only");
            let help =
                "remove it: an IPv6 address says its scope itself, and flip's are never a source address";
            problems.error_with_help(&scope.at, message, help);
        }
        IpNet::V4(v4) if v4.prefix_len() < 32 => {
            let message = format!(
                "{net} has a prefix and a scope: the kernel refuses it, or the host's own address, where both are \
                 of one network"
            );
            problems.warning(&scope.at, message, "remove the prefix, or the scope");
        }
        IpNet::V4(_) => {}
    }
}

fn read_array<T>(
    node: Option<&JsonNode>,
    expected: &str,
    problems: &mut Problems,
    read: impl Fn(&JsonNode, &mut Problems) -> Option<T>,
) -> Vec<T> {
    let Some(node) = node else { return Vec::new() };
    let elements = node.elements(expected, problems).unwrap_or_default();
    if elements.len() > bounds::ROUTES {
        let message = format!("found {}, expected at most {}", elements.len(), bounds::ROUTES);
        problems.error(&node.at, message);
        return Vec::new();
    }
    elements.iter().filter_map(|element| read(element, problems)).collect()
}

fn read_route(node: &JsonNode, net: IpNet, problems: &mut Problems) -> Option<IpRoute> {
    const EXAMPLE: &str = "write for instance {\"to\": \"default\", \"via\": \"10.0.0.254\", \"table\": 100}";
    let fields = node.fields("a route: an object with the key `to`", &["routes"], problems)?;
    let Some(to) = fields.get("to") else {
        problems.error_with_help(&node.at, "found no `to`, expected where the route leads", EXAMPLE);
        return None;
    };
    Some(IpRoute {
        to: read_network(to, net, problems)?,
        via: fields.get("via").and_then(|node| read_ip(node, net, problems)),
        src: fields.get("src").and_then(|node| read_ip(node, net, problems)),
        table: read_number(&fields, "table", problems),
        metric: read_number(&fields, "metric", problems),
    })
}

fn read_rule(node: &JsonNode, net: IpNet, problems: &mut Problems) -> Option<IpRule> {
    const EXAMPLE: &str = "write for instance {\"table\": 100}: packets from the address itself";
    let fields = node.fields("a rule: an object with the key `table`", &["rules"], problems)?;
    if fields.get("table").is_none() {
        problems.error_with_help(
            &node.at,
            "found no `table`, expected the number of a routing table",
            EXAMPLE,
        );
    }
    let of =
        |key, problems: &mut Problems| fields.get(key).and_then(|node| read_network(node, net, problems));
    let (from, to) = (of("from", problems), of("to", problems));
    let itself = fields.get("from").is_none() && fields.get("to").is_none();
    Some(IpRule {
        from: if itself { Some(IpNet::from(net.addr())) } else { from },
        to,
        table: read_number(&fields, "table", problems)?,
        priority: read_number(&fields, "priority", problems),
    })
}

/// Reads a destination or a source, of the address's family.
fn read_network(node: &JsonNode, of: IpNet, problems: &mut Problems) -> Option<IpNet> {
    let expected = "a network such as 10.1.0.0/16, or \"default\"";
    let text = node.text(expected, problems)?;
    let unspecified: IpAddr = match of {
        IpNet::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpNet::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    if text.value == "default" {
        return IpNet::new(unspecified, 0).ok();
    }
    let parsed = text.value.parse::<IpNet>().or_else(|_| text.value.parse::<IpAddr>().map(IpNet::from));
    let Ok(net) = parsed else {
        node.reject(expected, problems);
        return None;
    };
    check_same_family(node, net.addr(), of, problems).then(|| net.trunc())
}

fn read_ip(node: &JsonNode, of: IpNet, problems: &mut Problems) -> Option<IpAddr> {
    let expected = "an IP address such as 10.0.0.254";
    let text = node.text(expected, problems)?;
    let Ok(address) = text.value.parse::<IpAddr>() else {
        node.reject(expected, problems);
        return None;
    };
    check_same_family(node, address, of, problems).then_some(address)
}

fn check_same_family(node: &JsonNode, address: IpAddr, of: IpNet, problems: &mut Problems) -> bool {
    let same = address.is_ipv4() == of.addr().is_ipv4();
    if !same {
        let family = if of.addr().is_ipv4() { "an IPv4" } else { "an IPv6" };
        let message = format!(
            "found {address} beside {}, expected {family} address like that one",
            abbreviate(&of.to_string())
        );
        problems.error(&node.at, message);
    }
    same
}

fn read_number(fields: &Fields, key: &str, problems: &mut Problems) -> Option<u32> {
    let number = fields.get(key)?.integer("a whole number", bounds::ROUTE_NUMBER, problems)?;
    u32::try_from(number.value).ok()
}
