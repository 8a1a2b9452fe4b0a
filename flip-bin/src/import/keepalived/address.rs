//! Parses the `virtual_ipaddress`, `virtual_routes` and `virtual_rules` blocks of a keepalived.conf
//! into the keys of flip's config. Unsupported options become comments.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Map, Value, json};

use super::blocks::ConfigBlock;
use crate::import::ImportMessages;
use crate::import::address::{format_address, parse};

/// A virtual address of one host.
#[derive(Clone, Debug)]
pub struct VirtualAddress {
    /// In flip's notation, such as `10.0.0.9/24`. An invalid address is kept as written, and `flip
    /// check` rejects it.
    pub text: String,
    pub ip: Option<IpAddr>,
    pub interface: Option<String>,
    /// Its other keys.
    pub keys: Map<String, Value>,
}

impl VirtualAddress {
    /// Returns it without its prefix.
    pub fn bare(&self) -> String {
        self.ip.map_or_else(|| self.text.clone(), |ip| ip.to_string())
    }
}

/// Reads the addresses of a `virtual_ipaddress` block.
pub fn read(
    block: &ConfigBlock,
    comments: &mut Vec<String>,
    report: &mut ImportMessages,
) -> Vec<VirtualAddress> {
    let mut found: Vec<VirtualAddress> = Vec::new();
    for line in &block.children {
        // Usually the placeholder of a template, such as `{{ vip }}`.
        if line.has_braces {
            report.invalid_address("{ ... }", &line.location.to_string(), "10.0.0.9/24", comments);
        }

        let mut words = line.words.iter().map(String::as_str);
        while let Some(word) = words.next() {
            let mut next = || words.next().unwrap_or_default().to_owned();
            // The first word of a line is an address; the others are mostly options of the last
            // address.
            let last = match found.last_mut() {
                Some(last) if word != line.keyword() => last,
                _ => {
                    found.push(parse_virtual_address(word, line, comments, report));
                    continue;
                }
            };

            match word {
                "dev" => last.interface = Some(next()),
                "scope" => {
                    let scope = next();
                    let is_ipv4 = last.ip.is_some_and(|ip| ip.is_ipv4());
                    if is_ipv4 && ["site", "link", "host"].contains(&scope.as_str()) {
                        last.keys.insert("scope".into(), scope.into());
                    } else if scope != "global" {
                        comments.push(format!("{}: scope {scope} is not supported", last.text));
                    }
                }
                "noprefixroute" => {
                    last.keys.insert("noprefixroute".into(), true.into());
                }
                "peer" => {
                    let problem = format!("{}: peer {} is not supported", last.text, next());
                    report.note(format!("{}: {problem}", line.location));
                    comments.push(problem);
                }
                "label" | "brd" | "broadcast" | "preferred_lft" | "track_group" => {
                    comments.push(format!("{word} {}: {}", next(), why_option_is_ignored(word)));
                }
                "home" | "-nodad" | "nodad" | "mngtmpaddr" | "autojoin" | "no_track" | "use_vmac" => {
                    let why = "not supported for individual addresses";
                    comments.push(format!("option {word} on {}: {why}", last.text));
                }
                _ if parse(word).is_some() => {
                    comments.push(format!("{word}: imported, though keepalived reads one address per line"));
                    found.push(parse_virtual_address(word, line, comments, report))
                }
                _ => comments.push(format!("{word} of {}: not recognized by `flip import`", last.text)),
            }
        }
    }
    found
}

fn why_option_is_ignored(option: &str) -> &'static str {
    match option {
        "label" => "labels are not supported; `ip -d address` shows flip's addresses with proto 0x66",
        "preferred_lft" => "flip adds IPv6 addresses as deprecated, so they are not used as source addresses",
        _ => "not needed with flip",
    }
}

fn parse_virtual_address(
    word: &str,
    line: &ConfigBlock,
    comments: &mut Vec<String>,
    report: &mut ImportMessages,
) -> VirtualAddress {
    if word.split_once('/').is_some_and(|(_, mask)| mask.contains('.')) {
        comments.push(format!("{word}: imported with this netmask, though keepalived reads it as /32"));
    }

    let found = parse(word);
    if found.is_none() {
        report.invalid_address(word, &line.location.to_string(), "10.0.0.9/24", comments);
    }

    let text = found.map_or_else(|| word.to_owned(), format_address);
    let ip = found.map(|(ip, _)| ip);
    VirtualAddress { text, ip, interface: None, keys: Map::new() }
}

/// The keys of a route or a rule, or the reason why it cannot be imported.
type RouteOrRule = Result<Map<String, Value>, String>;

/// Reads a line of `virtual_routes`. Returns the route, and the interface that its `dev` names.
pub fn parse_route(line: &ConfigBlock) -> (RouteOrRule, Option<String>) {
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
                None => return (Err("the table must be given as a number".into()), interface),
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
            _ => return (Err(format!("`{word}` is not supported in routes")), interface),
        };
        keys.insert(key.into(), value);
    }

    keys.retain(|_, value| !value.is_null());
    // keepalived takes `0.0.0.0` for a single host, not for the default route.
    let is_valid =
        keys.get("to").is_some_and(|to| to != "0.0.0.0") && is_same_family(&keys, &["to", "via", "src"]);
    (if is_valid { Ok(keys) } else { Err("this route is not supported".into()) }, interface)
}

fn is_destination(word: &str) -> bool {
    normalize_network(word) == "default" || parse_ip_or_net(word).is_some()
}

/// Reads a line of `virtual_rules`.
pub fn parse_rule(line: &ConfigBlock) -> RouteOrRule {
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
    if is_valid { Ok(keys) } else { Err("this rule is not supported".into()) }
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
