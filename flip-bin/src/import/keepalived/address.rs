//! Parses the `virtual_ipaddress` block of a keepalived.conf, whose lines look like
//! `10.0.0.9/24 dev eth0 scope link`. Unsupported options become `comments` for the generated
//! config, and `report` collects the messages for standard error.

use std::net::IpAddr;

use flip_core::config::bounds;
use serde_json::{Map, Value};

use super::blocks::ConfigBlock;
use crate::import::ImportMessages;
use crate::import::address::{format_address, parse_address};

/// A virtual address of one host.
#[derive(Clone, Debug)]
pub struct VirtualAddress {
    /// In flip's notation, such as `10.0.0.9/24`. An invalid address is kept as written, and `flip
    /// check` rejects it.
    pub text: String,
    pub ip: Option<IpAddr>,
    pub interface: Option<String>,
    /// Its other settings in flip's notation, such as `scope` and `routes`.
    pub keys: Map<String, Value>,
}

impl VirtualAddress {
    pub fn without_prefix(&self) -> String {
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
            let mut option_value = || words.next().unwrap_or_default().to_owned();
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
                "dev" => last.interface = Some(option_value()),
                "scope" => {
                    let scope = option_value();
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
                "label" => {
                    let label = option_value();
                    let is_ipv4 = last.ip.is_some_and(|ip| ip.is_ipv4());
                    if is_ipv4 && (1..=bounds::INTERFACE).contains(&label.len()) {
                        last.keys.insert("label".into(), label.into());
                    } else {
                        let why =
                            format!("only an IPv4 address has one, of up to {} bytes", bounds::INTERFACE);
                        comments.push(format!("{}: label {label} is omitted: {why}", last.text));
                    }
                }
                "peer" => {
                    let problem = format!("{}: peer {} is not supported", last.text, option_value());
                    report.note(format!("{}: {problem}", line.location));
                    comments.push(problem);
                }
                "brd" | "broadcast" | "preferred_lft" | "track_group" => {
                    comments.push(format!("{word} {}: {}", option_value(), why_option_is_ignored(word)));
                }
                "home" | "-nodad" | "nodad" | "mngtmpaddr" | "autojoin" | "no_track" | "use_vmac" => {
                    let why = "not supported for individual addresses";
                    comments.push(format!("option {word} on {}: {why}", last.text));
                }
                _ if parse_address(word).is_some() => {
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

    let found = parse_address(word);
    if found.is_none() {
        report.invalid_address(word, &line.location.to_string(), "10.0.0.9/24", comments);
    }

    let text = found.map_or_else(|| word.to_owned(), format_address);
    let ip = found.map(|(ip, _)| ip);
    VirtualAddress { text, ip, interface: None, keys: Map::new() }
}
