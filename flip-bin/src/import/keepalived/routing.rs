//! Imports the `virtual_routes` and `virtual_rules` of a keepalived.conf.
//!
//! In keepalived they belong to a VRRP instance, but in flip to a single address. So each line is
//! parsed and then attached to the address that fits it best. This happens only after the instances
//! of a sync group were merged into one `VrrpUnit`, because the address may be in another of them.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Map, Value, json};

use super::address::VirtualAddress;
use super::blocks::ConfigBlock;
use super::unit::VrrpUnit;
use crate::import::{ImportMessages, PushUnique};

/// flip's limit for the routes of one address, and for its rules.
const MAX_ENTRIES_PER_ADDRESS: usize = 16;

/// A `virtual_routes` or `virtual_rules` block.
#[derive(Clone, Debug)]
pub struct RoutingBlock {
    pub block: ConfigBlock,
    /// The interface of the instance that contains the block.
    pub instance_interface: String,
}

/// One line of such a block.
struct RouteOrRule {
    /// The entry in flip's notation.
    keys: Map<String, Value>,
    /// The interface that the `dev` of a route names.
    interface: Option<String>,
}

/// Attaches the routes and rules of a unit to its addresses, and reports those that fit none.
pub fn attach_routes_and_rules(unit: &mut VrrpUnit, report: &mut ImportMessages) {
    let VrrpUnit { addresses, comments, name, routing, .. } = unit;
    for RoutingBlock { block, instance_interface } in routing.iter() {
        let is_route = block.keyword() == "virtual_routes";
        let (kind, list_key) = if is_route { ("route", "routes") } else { ("rule", "rules") };

        for line in &block.children {
            let parsed = if is_route { parse_route(line) } else { parse_rule(line) };
            let attached =
                parsed.and_then(|entry| attach(addresses, list_key, line, entry, instance_interface));

            let location = &line.location;
            let text = line.text();
            match attached {
                Ok(()) if is_route => report.note(format!(
                    "{location}: `{text}`: unlike keepalived, flip fails to take over if the host has a route \
                     with the same destination, table and metric; give that one a higher metric"
                )),
                Ok(()) => {}
                Err(why) => {
                    report.note(format!("{location}: the {kind} `{text}` of {name} is not imported: {why}"));
                    comments.push(format!("The {kind} `{text}` is omitted: {why}."));
                }
            }
        }
    }
}

/// Adds a route or rule to the list `list_key` of the address that fits it best.
fn attach(
    addresses: &mut [VirtualAddress],
    list_key: &str,
    line: &ConfigBlock,
    RouteOrRule { keys, interface }: RouteOrRule,
    instance_interface: &str,
) -> Result<(), String> {
    let is_ipv6 = line.words.iter().any(|word| word == "inet6" || word.contains(':'));
    let gateway = keys.get("via").and_then(|via| via.as_str()?.parse::<IpAddr>().ok());

    let candidates = addresses.iter_mut().filter(|address| {
        let entries = address.keys.get(list_key).and_then(Value::as_array).map_or(0, Vec::len);
        address.ip.is_some_and(|ip| ip.is_ipv6() == is_ipv6)
            && (interface.is_none() || address.interface == interface)
            && entries < MAX_ENTRIES_PER_ADDRESS
    });

    // The first choice is an address in the gateway's network, and the second an address on the
    // interface of the instance. `false` sorts first.
    let best = candidates.min_by_key(|address| {
        let reaches_gateway =
            address.text.parse::<IpNet>().is_ok_and(|net| gateway.is_some_and(|ip| net.contains(&ip)));
        let is_on_instance_interface = address.interface.as_deref() == Some(instance_interface);
        (!reaches_gateway, !is_on_instance_interface)
    });

    let best = best.ok_or("the item has no address on the same interface")?;
    if let Some(list) = best.keys.entry(list_key).or_insert_with(|| json!([])).as_array_mut() {
        list.push_unique(Value::from(keys));
    }
    Ok(())
}

/// Reads a line of `virtual_routes`. The error says why it cannot be imported.
fn parse_route(line: &ConfigBlock) -> Result<RouteOrRule, String> {
    let mut keys = Map::new();
    let mut interface = None;
    let mut words = line.words.iter().map(String::as_str);
    while let Some(word) = words.next() {
        let mut next = || words.next().unwrap_or_default();
        let (key, value): (&str, Value) = match word {
            "src" => ("src", next().into()),
            "to" => ("to", normalize_network(next()).into()),
            "via" | "gw" => ("via", next().into()),
            "table" => match parse_table(next()) {
                Some(table) => ("table", table.into()),
                None => return Err("the table must be given as a number".into()),
            },
            "metric" | "priority" | "preference" => ("metric", parse_positive(next())),
            "dev" => {
                interface = Some(next().to_owned());
                continue;
            }
            // These are skipped together with their value.
            "scope" | "proto" | "protocol" => {
                next();
                continue;
            }
            "no_track" | "add" | "prepend" | "append" | "inet6" | "unicast" => continue,
            _ if !keys.contains_key("to") && is_destination(word) => ("to", normalize_network(word).into()),
            _ => return Err(format!("`{word}` is not supported in routes")),
        };
        keys.insert(key.into(), value);
    }

    keys.retain(|_, value| !value.is_null());
    // keepalived takes `0.0.0.0` for a single host, not for the default route.
    let is_valid =
        keys.get("to").is_some_and(|to| to != "0.0.0.0") && is_same_family(&keys, &["to", "via", "src"]);
    if is_valid { Ok(RouteOrRule { keys, interface }) } else { Err("this route is not supported".into()) }
}

fn is_destination(word: &str) -> bool {
    normalize_network(word) == "default" || parse_ip_or_net(word).is_some()
}

/// Reads a line of `virtual_rules`.
fn parse_rule(line: &ConfigBlock) -> Result<RouteOrRule, String> {
    let mut keys = Map::new();
    let mut words = line.words.iter().map(String::as_str);
    while let Some(word) = words.next() {
        let mut next = || words.next().unwrap_or_default();
        let (key, value): (&str, Value) = match word {
            "from" | "to" => (word, normalize_network(next()).into()),
            "table" | "lookup" => ("table", json!(parse_table(next()))),
            "preference" | "priority" | "pref" | "order" => ("priority", parse_positive(next())),
            "no_track" | "inet6" => continue,
            _ => return Err(format!("`{word}` is not supported in rules")),
        };
        keys.insert(key.into(), value);
    }

    keys.retain(|_, value| !value.is_null());
    if !keys.contains_key("to") {
        // Without `from` and `to`, keepalived's rule matches all traffic. flip would match only the
        // item's address, so say `default` (any address) explicitly.
        keys.entry("from").or_insert("default".into());
    }
    let is_valid = keys.get("table").is_some_and(Value::is_number) && is_same_family(&keys, &["from", "to"]);
    if is_valid {
        Ok(RouteOrRule { keys, interface: None })
    } else {
        Err("this rule is not supported".into())
    }
}

/// Returns whether the networks and addresses under these keys are of one address family.
fn is_same_family(keys: &Map<String, Value>, named: &[&str]) -> bool {
    let mut families = Vec::new();
    for key in named {
        match keys.get(*key).and_then(Value::as_str) {
            None | Some("default") => {}
            Some(text) => match parse_ip_or_net(text) {
                Some(ip) => families.push(ip.is_ipv4()),
                None => return false,
            },
        }
    }
    families.windows(2).all(|pair| pair[0] == pair[1])
}

fn parse_ip_or_net(text: &str) -> Option<IpAddr> {
    text.parse().ok().or_else(|| text.parse::<IpNet>().ok().map(|net| net.addr()))
}

/// Returns a destination as flip writes it.
fn normalize_network(word: &str) -> String {
    match word {
        "0.0.0.0/0" | "any" | "all" => "default".into(),
        _ => word.parse::<IpNet>().map_or_else(|_| word.to_owned(), |net| net.trunc().to_string()),
    }
}

fn parse_table(word: &str) -> Option<u32> {
    match word {
        "main" => Some(254),
        "local" => Some(255),
        "default" => Some(253),
        number => number.parse().ok().filter(|&table| table > 0),
    }
}

fn parse_positive(word: &str) -> Value {
    word.parse::<u32>().ok().filter(|&number| number > 0).map_or(Value::Null, Value::from)
}
