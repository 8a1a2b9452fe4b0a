//! Merges the addresses of an item across hosts: the result is the union of all their lists.
//!
//! An address gets an `interface` key unless it is on the default interface of every host. If the hosts use
//! different interfaces for it, the key is `auto`.

use std::collections::HashMap;
use std::net::IpAddr;

use serde_json::{Map, Value, json};

use super::address::VirtualAddress;
use super::host::KeepalivedHost;
use super::merge::ItemDraft;
use crate::import::ImportMessages;

/// Returns, for each address: its IP, its explicit interface, and its value in the config. `defaults` has
/// the default interface of each host.
pub fn merge_addresses(
    draft: &ItemDraft,
    hosts: &[KeepalivedHost],
    defaults: &[String],
    comments: &mut Vec<String>,
    report: &mut ImportMessages,
) -> Vec<(String, Option<String>, Value)> {
    // Each distinct address: the indexes of the hosts that list it, each with its own version.
    let mut found: Vec<Vec<(usize, &VirtualAddress)>> = Vec::new();
    let mut indexes: HashMap<String, Vec<usize>> = HashMap::new();
    for (host, unit) in draft {
        for address in &unit.addresses {
            let indexes = indexes.entry(address.bare()).or_default();
            let is_listed = |at: usize| found[at].iter().any(|(of, _)| of == host);
            let is_same = |at: &usize| !is_listed(*at) || found[*at][0].1.interface == address.interface;
            match indexes.iter().copied().find(is_same) {
                Some(at) if is_listed(at) => {}
                Some(at) => found[at].push((*host, address)),
                None => {
                    indexes.push(found.len());
                    found.push(vec![(*host, address)]);
                }
            }
        }
    }
    let mut values = Vec::new();
    for versions in found {
        let (of, address): (Vec<_>, _) = (versions.iter().map(|(host, _)| *host).collect(), versions[0].1);
        let (text, name) = (&address.text, &draft[0].1.name);
        for (host, other) in &versions {
            let id = &hosts[*host].id;
            if other.text != *text {
                comments.push(format!("{id} writes {text} as {}", other.text));
            }
            if other.keys != address.keys {
                report.note(format!("{id} has other routes or options for {text}, which are not imported"));
                comments.push(format!("Not imported: on {id}, {text} has {}", json!(other.keys)));
            }
        }
        let lacking = draft.iter().filter(|(host, _)| !of.contains(host)).map(|(host, _)| *host);
        for host in lacking {
            let (other, first) = (hosts[host].display_name(hosts), hosts[of[0]].display_name(hosts));
            report.note(format!(
                "{text} of {name} is defined in {first} but not in {other}; importing it for all servers"
            ));
            comments.push(format!("{} is not in {other}.", address.text));
        }
        let on = |host: usize| versions.iter().find(|(of, _)| *of == host)?.1.interface.as_ref();
        let on_default = of.iter().all(|&host| on(host).is_none_or(|interface| *interface == defaults[host]));
        let link_local = matches!(address.ip, Some(IpAddr::V6(ip)) if ip.is_unicast_link_local());
        let interface = address.interface.clone();
        let interface = if on_default && !link_local {
            None
        } else if link_local || of.iter().all(|&host| on(host) == interface.as_ref()) {
            interface
        } else {
            let places: Vec<_> =
                of.iter().filter_map(|&host| Some(format!("{} on {}", on(host)?, hosts[host].id))).collect();
            let places = places.join(", ");
            comments.push(format!("{text}: {places}. `auto` selects the interface by subnet."));
            Some("auto".to_owned())
        };
        // Every interface has the network of such an address, so `auto` cannot choose.
        let unknown = link_local && interface.as_deref() == Some("auto");
        if unknown {
            report.note(format!("specify the interface for the link-local address {}", address.text));
        }
        let interface = if unknown { Some("FILL IN".to_owned()) } else { interface };
        let mut keys = Map::from_iter([("ip".to_owned(), json!(address.text))]);
        keys.extend(interface.clone().map(|interface| ("interface".to_owned(), interface.into())));
        keys.extend(address.keys.clone());
        let value = if keys.len() == 1 { json!(address.text) } else { Value::Object(keys) };
        values.push((address.bare(), interface, value));
    }
    values
}
