//! Merges the addresses of an item across hosts: the result is the union of all their lists.
//!
//! An address gets an `interface` key unless it is on the default interface of every host. If the hosts use
//! different interfaces for it, the key is `auto`.

use std::net::IpAddr;

use serde_json::{Map, Value, json};

use super::address::VirtualAddress;
use super::host::KeepalivedHost;
use super::merge::ItemDraft;
use crate::import::{ImportMessages, PushUnique};

/// Returns, for each address: its IP, its explicit interface, and its value in the config. `defaults` has
/// the default interface of each host.
pub fn merge_addresses(
    draft: &ItemDraft,
    hosts: &[KeepalivedHost],
    defaults: &[String],
    comments: &mut Vec<String>,
    report: &mut ImportMessages,
) -> Vec<(String, Option<String>, Value)> {
    // Each distinct address, with the indexes of the hosts that list it.
    let mut found: Vec<(&VirtualAddress, Vec<usize>)> = Vec::new();
    for (host, unit) in draft {
        for address in &unit.addresses {
            let same = |(other, of): &&mut (&VirtualAddress, Vec<usize>)| {
                let equal =
                    if address.ip.is_some() { other.ip == address.ip } else { other.text == address.text };
                equal && (!of.contains(host) || other.interface == address.interface)
            };
            match found.iter_mut().find(same) {
                None => found.push((address, vec![*host])),
                Some((_, of)) if of.contains(host) => {}
                Some((other, of)) => {
                    of.push(*host);
                    if other.text != address.text {
                        let id = &hosts[*host].id;
                        comments.push_unique(format!("{id} writes {} as {}", other.text, address.text));
                    }
                }
            }
        }
    }
    let mut values = Vec::new();
    for (address, of) in found {
        let (text, name) = (&address.text, &draft[0].1.name);
        let lacking = draft.iter().filter(|(host, _)| !of.contains(host)).map(|(host, _)| *host);
        for host in lacking {
            let (other, first) = (hosts[host].display_name(hosts), hosts[of[0]].display_name(hosts));
            report.note(format!(
                "{text} of {name} is defined in {first} but not in {other}; importing it for all servers"
            ));
            comments.push_unique(format!("{} is not in {other}.", address.text));
        }
        let on = |host: usize| {
            let units = draft.iter().filter(|(of, _)| *of == host).flat_map(|(_, unit)| &unit.addresses);
            units.filter(|other| other.ip == address.ip).find_map(|other| other.interface.as_ref())
        };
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
            comments.push_unique(format!("{text}: {places}. `auto` selects the interface by subnet."));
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
        let ip = address.ip.map_or_else(|| address.text.clone(), |ip| ip.to_string());
        values.push((ip, interface, value));
    }
    values
}
