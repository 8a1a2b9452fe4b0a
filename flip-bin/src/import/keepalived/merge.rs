//! Merges the keepalived hosts into one cluster of flip, the last step of their import.
//!
//! Each host describes its own side of a VRRP instance or sync group, as a *unit*. The matching
//! units of all hosts are grouped into a *draft*, and each draft becomes one item.

use std::collections::HashSet;

use super::drafts::group_units;
use super::host::KeepalivedHost;
use super::items::{self, BuiltSystems};
use super::unit::HostUnit;
use super::{routing, servers};
use crate::import::ImportMessages;
use crate::import::model::{ConfigSetting, ImportedCluster, hoist_common_settings};
use crate::import::write::comment_ignored_settings;

/// Returns the cluster of these hosts.
pub fn merge(mut hosts: Vec<KeepalivedHost>, report: &mut ImportMessages) -> ImportedCluster {
    let servers = servers::build_servers(&hosts, report);
    let mut drafts = group_units(&mut hosts);
    for HostUnit { unit, .. } in drafts.iter_mut().flatten() {
        routing::attach_routes_and_rules(unit, report);
    }

    let mut cluster = ImportedCluster { servers, ..ImportedCluster::default() };
    comment_on_servers(&hosts, &mut cluster, report);
    if let Some(delay) = hosts.iter().filter_map(|host| host.start_delay).max() {
        cluster.settings.push(ConfigSetting::new("start_delay", delay));
    }

    let units = drafts.iter().flatten().map(|entry| &entry.unit);
    let ignored: Vec<_> = units.flat_map(|unit| unit.ignored_settings.iter().cloned()).collect();
    let BuiltSystems { addresses: mut system, script_only } =
        items::build_systems(drafts, &hosts, &mut cluster.servers, report);
    if let Some(announce) = hosts.iter().find_map(|host| host.announce_keys.get("announce")) {
        system.config.push(ConfigSetting::new("announce", announce.clone()));
    }
    hoist_common_settings(&mut system);

    // An empty system of addresses is written only if there is no other system.
    if !system.items.is_empty() || script_only.is_empty() {
        cluster.systems.push(system);
    }
    cluster.systems.extend(script_only);
    if let Some(first) = cluster.systems.first_mut() {
        comment_ignored_settings(&mut first.comments, &ignored);
    }
    cluster
}

/// Adds the comments above `servers`: advice on missing servers and ids, and those of the hosts.
fn comment_on_servers(hosts: &[KeepalivedHost], cluster: &mut ImportedCluster, report: &mut ImportMessages) {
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
}

/// Merges the comments of several hosts. A comment that only some hosts have is prefixed with their
/// ids.
pub fn merge_comments(hosts: &[(&str, &Vec<String>)], comments: &mut Vec<String>) {
    let sets: Vec<(&str, HashSet<_>)> =
        hosts.iter().map(|(id, comments_of_host)| (*id, comments_of_host.iter().collect())).collect();
    let mut seen = HashSet::new();
    for comment in hosts.iter().flat_map(|(_, comments_of_host)| *comments_of_host) {
        if !seen.insert(comment) {
            continue;
        }

        let with = sets.iter().filter(|(_, comments_of_host)| comments_of_host.contains(comment));
        let ids: Vec<_> = with.map(|(id, _)| *id).collect();
        let all = ids.len() == hosts.len();
        comments.push(if all { comment.clone() } else { format!("{}: {comment}", ids.join(", ")) });
    }
}
