//! Merges the addresses of an item across hosts: the result is the union of all their lists.
//!
//! An address gets an `interface` key unless it is on the default interface of every host. If the
//! hosts use different interfaces for it, the key is `auto`.

use std::collections::HashMap;
use std::net::IpAddr;

use serde_json::{Map, Value, json};

use super::address::VirtualAddress;
use super::host::KeepalivedHost;
use super::unit::{HostUnit, ItemDraft};
use crate::import::ImportMessages;

/// An address of an item, for all servers.
pub struct MergedAddress {
    /// The address without its prefix.
    pub ip: String,
    /// `None` for the default interface.
    pub interface: Option<String>,
    /// The entry in flip's config.
    pub value: Value,
}

/// An address as one host has it.
#[derive(Clone, Copy)]
struct HostAddress<'a> {
    /// The index in the list of hosts.
    host: usize,
    address: &'a VirtualAddress,
}

/// One address in the version of each host that has it. It is never empty.
type AddressVersions<'a> = Vec<HostAddress<'a>>;

/// Returns the addresses of an item. `draft` has the item as each host describes it, and `defaults`
/// the default interface of each host.
pub fn merge_addresses(
    draft: &ItemDraft,
    hosts: &[KeepalivedHost],
    defaults: &[String],
    comments: &mut Vec<String>,
    report: &mut ImportMessages,
) -> Vec<MergedAddress> {
    let mut values = Vec::new();
    for versions in group_addresses(draft) {
        report_differences(&versions, draft, hosts, comments, report);
        let interface = choose_interface(&versions, hosts, defaults, comments, report);

        let address = versions[0].address;
        let mut keys = Map::from_iter([("ip".to_owned(), json!(address.text))]);
        if let Some(interface) = &interface {
            keys.insert("interface".to_owned(), json!(interface));
        }
        keys.extend(address.keys.clone());

        let value = if keys.len() == 1 { json!(address.text) } else { Value::Object(keys) };
        values.push(MergedAddress { ip: address.without_prefix(), interface, value });
    }
    values
}

/// Puts together the hosts' versions of each address. An address that one host has on two
/// interfaces counts as two.
fn group_addresses(draft: &ItemDraft) -> Vec<AddressVersions<'_>> {
    let mut groups: Vec<AddressVersions> = Vec::new();
    let mut indexes_by_ip: HashMap<String, Vec<usize>> = HashMap::new();
    for HostUnit { host, unit } in draft {
        for address in &unit.addresses {
            let indexes = indexes_by_ip.entry(address.without_prefix()).or_default();
            let has_host = |at: usize| groups[at].iter().any(|version| version.host == *host);
            // Find a group of this address that lacks this host, or that is on the same interface.
            // If the group has this host already, the host lists the address twice.
            let same = indexes
                .iter()
                .copied()
                .find(|at| !has_host(*at) || groups[*at][0].address.interface == address.interface);

            match same {
                Some(at) if has_host(at) => {}
                Some(at) => groups[at].push(HostAddress { host: *host, address }),
                None => {
                    indexes.push(groups.len());
                    groups.push(vec![HostAddress { host: *host, address }]);
                }
            }
        }
    }
    groups
}

/// Reports the hosts that write an address differently from the first one, or lack it.
fn report_differences(
    versions: &AddressVersions,
    draft: &ItemDraft,
    hosts: &[KeepalivedHost],
    comments: &mut Vec<String>,
    report: &mut ImportMessages,
) {
    let HostAddress { host: first_host, address } = versions[0];
    let text = &address.text;
    for HostAddress { host, address: other } in versions {
        let id = &hosts[*host].id;
        if other.text != *text {
            comments.push(format!("{id} writes {text} as {}", other.text));
        }
        if other.keys.is_empty() && !address.keys.is_empty() {
            report
                .note(format!("{id} has no routes or options for {text}, and now gets those of the others"));
            comments.push(format!("On {id}, {text} had no routes or options."));
        } else if other.keys != address.keys {
            report.note(format!("{id} has other routes or options for {text}, which are not imported"));
            comments.push(format!("Not imported: on {id}, {text} has {}", json!(other.keys)));
        }
    }

    let name = &draft[0].unit.name;
    for HostUnit { host, .. } in draft {
        if versions.iter().any(|version| version.host == *host) {
            continue;
        }

        let first = hosts[first_host].display_name(hosts);
        let other = hosts[*host].display_name(hosts);
        report.note(format!(
            "{text} of {name} is defined in {first} but not in {other}; importing it for all servers"
        ));
        comments.push(format!("{text} is not in {other}."));
    }
}

/// Returns the `interface` key of an address; `None` if it needs none.
fn choose_interface(
    versions: &AddressVersions,
    hosts: &[KeepalivedHost],
    defaults: &[String],
    comments: &mut Vec<String>,
    report: &mut ImportMessages,
) -> Option<String> {
    let address = versions[0].address;
    let text = &address.text;

    let is_link_local = matches!(address.ip, Some(IpAddr::V6(ip)) if ip.is_unicast_link_local());
    if is_link_local {
        // Every interface has the network of such an address, so `auto` cannot choose.
        if address.interface.as_deref() == Some("auto") {
            report.note(format!("specify the interface for the link-local address {text}"));
            return Some("FILL IN".to_owned());
        }
        return address.interface.clone();
    }

    let is_on_defaults = versions.iter().all(|HostAddress { host, address }| {
        address.interface.as_ref().is_none_or(|name| *name == defaults[*host])
    });
    if is_on_defaults {
        return None;
    }
    if versions.iter().all(|version| version.address.interface == address.interface) {
        return address.interface.clone();
    }

    let places: Vec<_> = versions
        .iter()
        .filter_map(|HostAddress { host, address }| {
            Some(format!("{} on {}", address.interface.as_ref()?, hosts[*host].id))
        })
        .collect();
    comments.push(format!("{text}: {}. `auto` selects the interface by subnet.", places.join(", ")));
    Some("auto".to_owned())
}
