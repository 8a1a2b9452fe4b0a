//! The keys of an item other than its addresses: `servers`, `prefer`, `checks`, `failback` and
//! `mac`.
//!
//! flip has one config for all servers, so where the hosts' files differ, the host with the highest
//! VRRP priority wins, and a comment records the difference.
//!
//! The input is an `ItemDraft`: the item as each host describes it, sorted by falling priority.

use serde_json::{Map, Value, json};

use super::checks::{ItemChecks, item_checks};
use super::host::KeepalivedHost;
use super::merge::merge_comments;
use super::unit::{HostUnit, ItemDraft};
use crate::import::model::ImportedServer;
use crate::import::{ImportMessages, PushUnique};

/// The number of MAC addresses in VRRP's range.
const MAX_VIRTUAL_MACS: usize = 255;

/// Adds the keys of an item, and reports where the hosts differ. The first host of the draft takes
/// precedence.
pub fn add_item_settings(
    draft: &ItemDraft,
    hosts: &[KeepalivedHost],
    servers: &[ImportedServer],
    comments: &mut Vec<String>,
    keys: &mut Map<String, Value>,
    report: &mut ImportMessages,
) {
    add_placement(draft, hosts, servers, comments, keys);

    let preferred = &draft[0].unit;
    keys.extend(preferred.keys.clone());

    let ItemChecks { checks, keeps_when_all_fail } = item_checks(draft, hosts, comments, report);
    if !checks.is_empty() {
        keys.insert("checks".into(), checks.into());
        keys.insert("when_all_fail".into(), if keeps_when_all_fail { "keep" } else { "release" }.into());
    }

    let host_comments: Vec<_> =
        draft.iter().map(|HostUnit { host, unit }| (hosts[*host].id.as_str(), &unit.comments)).collect();
    merge_comments(&host_comments, comments);
    report_differences(draft, hosts, comments, report);
}

/// Adds `servers`, which limits the servers that may hold the item, and `prefer`, which ranks them.
fn add_placement(
    draft: &ItemDraft,
    hosts: &[KeepalivedHost],
    servers: &[ImportedServer],
    comments: &mut Vec<String>,
    keys: &mut Map<String, Value>,
) {
    // A server may hold the item if its own file has the item, or if some file names its address as
    // a VRRP peer.
    let ids: Vec<_> = draft.iter().map(|HostUnit { host, .. }| &hosts[*host].id).collect();
    let mut allowed = Vec::new();
    for server in servers {
        let is_peer =
            draft.iter().any(|HostUnit { unit, .. }| unit.peers.iter().any(|peer| server.ip == Some(*peer)));
        if is_peer || ids.contains(&&server.id) {
            allowed.push(&server.id);
        }
    }
    if allowed.len() < servers.len() && hosts.len() > 1 {
        keys.insert("servers".into(), json!(allowed));
    }

    let preferred = &draft[0].unit;
    let priority = preferred.priority;
    // `ids` are in the order of priority, which is the order that `prefer` needs.
    let priorities_differ = draft
        .iter()
        .any(|HostUnit { unit, .. }| (unit.priority, unit.is_master) != (priority, preferred.is_master));
    if priorities_differ {
        keys.insert("prefer".into(), json!(ids));
    } else if draft.len() > 1 {
        let comment = format!("All servers have priority {priority}, so flip distributes items round-robin.");
        comments.push_unique(comment);
    } else if preferred.is_master {
        keys.insert("prefer".into(), json!(ids[0]));
    } else {
        comments.push_unique(format!(
            "Only a BACKUP instance (priority {priority}) was imported: set `prefer` to the MASTER server."
        ));
    }
}

/// Reports the keys in which other hosts differ from the first one.
fn report_differences(
    draft: &ItemDraft,
    hosts: &[KeepalivedHost],
    comments: &mut Vec<String>,
    report: &mut ImportMessages,
) {
    let HostUnit { host: first, unit: preferred } = &draft[0];
    for HostUnit { host, unit } in draft.iter().filter(|HostUnit { host, .. }| host != first) {
        let id = &hosts[*host].id;
        let mut all_keys: Vec<&String> = preferred.keys.keys().chain(unit.keys.keys()).collect();
        all_keys.sort();
        all_keys.dedup();

        for key in all_keys.into_iter().filter(|key| preferred.keys.get(*key) != unit.keys.get(*key)) {
            if key == "failback" {
                // Preemption only matters on the server with the highest priority, which is the
                // first.
                let setting =
                    if unit.keys.contains_key(key) { "nopreempt or preempt_delay" } else { "no nopreempt" };
                let used = &hosts[*first].id;
                comments.push_unique(format!(
                    "Server {id} has {setting}; using the preemption setting of server {used} instead."
                ));
                continue;
            }

            let theirs = unit.keys.get(key).map_or_else(|| "nothing".to_owned(), Value::to_string);
            comments.push_unique(format!("{id} has a different `{key}`: {theirs}"));
            let one = hosts[*first].display_name(hosts);
            let other = hosts[*host].display_name(hosts);
            report.note(format!(
                "{one} and {other} have different `{key}` values for {}; using the value from {one}",
                preferred.name
            ));
        }
    }
}

/// Gives an item another virtual MAC address if an earlier item has the same one. `macs` has those
/// of the earlier items. The address derives from the virtual router id, which instances of IPv4
/// and IPv6, and those of different networks, may share.
pub fn ensure_unique_mac(
    keys: &mut Map<String, Value>,
    macs: &mut Vec<Value>,
    comments: &mut Vec<String>,
    report: &mut ImportMessages,
) {
    let Some(mac) = keys.get_mut("mac") else { return };
    if macs.len() >= MAX_VIRTUAL_MACS {
        keys.shift_remove("mac");
        report.note(format!("only the first {MAX_VIRTUAL_MACS} items get a virtual MAC address"));
        let why = format!("all {MAX_VIRTUAL_MACS} virtual MAC addresses are in use");
        comments.push_unique(format!("`mac` is omitted: {why}."));
        return;
    }

    if macs.contains(mac) {
        let text = mac.as_str().unwrap_or_default();
        comments.push_unique(format!("{text} is already in use; using the next free MAC address."));
        // The value "virtual" lets flip choose the address.
        *mac = "virtual".into();
    }
    macs.push(mac.clone());
}
