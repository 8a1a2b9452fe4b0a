//! Merges the files of several hosts into one cluster.
//!
//! Each host describes its own side of a VRRP instance or sync group, as a [`VrrpUnit`]. Units that
//! share an address, or an instance name and router id, are grouped into an [`ItemDraft`], which
//! becomes one item.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use super::host::KeepalivedHost;
use super::instance::{self, VrrpUnit};
use super::items;
use super::servers;
use crate::import::ImportMessages;
use crate::import::model::{ConfigSetting, ImportedCluster, hoist_common_settings};
use crate::import::write::comment_ignored_settings;

/// One item as each host describes it, with the index of that host.
pub type ItemDraft = Vec<(usize, VrrpUnit)>;

/// Returns the cluster of these hosts.
pub fn merge(mut hosts: Vec<KeepalivedHost>, report: &mut ImportMessages) -> ImportedCluster {
    let servers = servers::build_servers(&hosts, report);
    let mut drafts = group_units(&mut hosts);
    for (_, unit) in drafts.iter_mut().flatten() {
        instance::attach_routes_and_rules(unit, report);
    }

    let mut cluster = ImportedCluster { servers, ..ImportedCluster::default() };
    if hosts.len() == 1 && cluster.servers.len() == 1 {
        let file = &hosts[0].file;
        report.note(format!(
            "{file} describes one server only: import the files of all servers together, or add the others \
             to `servers`"
        ));
        cluster.server_comments.push(format!(
            "{file} does not list the other servers. Import the files of all servers together, \
            or add the missing servers here."
        ));
    }

    if hosts.iter().any(|host| host.router_id.as_ref() == Some(&host.id)) {
        let comment = "These server ids come from router_id. Replace each id with the server's host name \
                       throughout this file.";
        cluster.server_comments.push(comment.into());
    }
    let host_comments: Vec<_> = hosts.iter().map(|host| (host.id.as_str(), &host.comments)).collect();
    merge_comments(&host_comments, &mut cluster.server_comments);

    if let Some(delay) = hosts.iter().filter_map(|host| host.start_delay).max() {
        cluster.settings.push(ConfigSetting::new("start_delay", delay));
    }

    let units = drafts.iter().flatten().map(|(_, unit)| unit);
    let ignored: Vec<_> = units.flat_map(|unit| unit.ignored_settings.iter().cloned()).collect();
    let (mut system, others) = items::build_systems(drafts, &hosts, &mut cluster.servers, report);
    if let Some(announce) = hosts.iter().find_map(|host| host.announce_keys.get("announce")) {
        system.config.push(ConfigSetting::new("announce", announce.clone()));
    }
    hoist_common_settings(&mut system);

    if !system.items.is_empty() || others.is_empty() {
        cluster.systems.push(system);
    }
    cluster.systems.extend(others);
    if let Some(first) = cluster.systems.first_mut() {
        comment_ignored_settings(&mut first.comments, &ignored);
    }
    cluster
}

/// Units of different hosts that share one of these are the same item.
#[derive(PartialEq, Eq, Hash)]
enum UnitIdentity {
    Address(IpAddr),
    /// The name of an instance and its virtual router id.
    Instance(String, String),
}

fn identities(unit: &VrrpUnit) -> Vec<UnitIdentity> {
    let instances = unit.instances.iter().map(|(name, id)| UnitIdentity::Instance(name.clone(), id.clone()));
    let addresses = unit.addresses.iter().filter_map(|address| address.ip.map(UnitIdentity::Address));
    addresses.chain(instances).collect()
}

/// Groups the units of all hosts into drafts, one for each item. A unit may connect several drafts:
/// if one host has two instances in a sync group, they become one item for all hosts.
fn group_units(hosts: &mut [KeepalivedHost]) -> Vec<ItemDraft> {
    // A draft that was merged into another one leaves `None`, so that the indexes stay valid.
    let mut drafts: Vec<Option<ItemDraft>> = Vec::new();
    let mut draft_indexes: HashMap<UnitIdentity, usize> = HashMap::new();
    for (at, host) in hosts.iter_mut().enumerate() {
        for unit in std::mem::take(&mut host.units) {
            let known = identities(&unit).into_iter().filter_map(|id| draft_indexes.get(&id).copied());
            let mut same: Vec<usize> = known.collect();
            same.sort_unstable();
            same.dedup();
            // Ignore drafts that have only this host's units: two units of one host stay separate,
            // unless a unit of another host connects them.
            same.retain(|&index| drafts[index].iter().flatten().any(|(of, _)| *of != at));

            // Merge the unit and all drafts that it connects into the first of them.
            let index = same.first().copied().unwrap_or(drafts.len());
            let mut before = Vec::new();
            for &index in &same {
                before.extend(drafts[index].take().unwrap_or_default());
            }

            let mut draft: ItemDraft = Vec::new();
            for (of, other) in before.into_iter().chain([(at, unit)]) {
                draft_indexes.extend(identities(&other).into_iter().map(|identity| (identity, index)));
                match draft.iter_mut().find(|(known, _)| *known == of) {
                    Some((_, known)) => known.merge(other),
                    None => draft.push((of, other)),
                }
            }

            if index == drafts.len() {
                drafts.push(None);
            }
            drafts[index] = Some(draft);
        }
    }
    drafts.into_iter().flatten().collect()
}

/// Merges the comments of several hosts. A comment that only some hosts have is prefixed with their
/// ids.
pub fn merge_comments(hosts: &[(&str, &Vec<String>)], comments: &mut Vec<String>) {
    let sets: Vec<(&str, HashSet<_>)> = hosts.iter().map(|(id, own)| (*id, own.iter().collect())).collect();
    let mut seen = HashSet::new();
    for comment in hosts.iter().flat_map(|(_, own)| *own) {
        if !seen.insert(comment) {
            continue;
        }

        let with = sets.iter().filter(|(_, own)| own.contains(comment));
        let ids: Vec<_> = with.map(|(id, _)| *id).collect();
        let all = ids.len() == hosts.len();
        comments.push(if all { comment.clone() } else { format!("{}: {comment}", ids.join(", ")) });
    }
}
