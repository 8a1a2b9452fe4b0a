//! Builds flip's items from the drafts of `merge.rs`. A draft lists how each host describes one
//! VRRP instance or sync group. It becomes one item, or several if it has too many addresses for
//! one.
//!
//! Items with addresses go into the system `ip`. An instance that has only notify scripts gets a
//! system of its own, whose hooks are those scripts.

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use super::host::KeepalivedHost;
use super::merge::ItemDraft;
use super::notify;
use super::settings::{add_item_settings, ensure_unique_mac};
use super::union::merge_addresses;
use crate::import::groups::{MAX_GROUP_ADDRESSES, most_frequent, report_split};
use crate::import::model::{ConfigSetting, ImportedItem, ImportedServer, ImportedSystem};
use crate::import::source::sanitize_id;
use crate::import::{ImportMessages, PushUnique};

/// Returns the system of the addresses, and one for each instance that has only scripts.
pub fn build_systems(
    drafts: Vec<ItemDraft>,
    hosts: &[KeepalivedHost],
    servers: &mut [ImportedServer],
    report: &mut ImportMessages,
) -> (ImportedSystem, Vec<ImportedSystem>) {
    let default_interfaces: Vec<String> =
        (0..hosts.len()).map(|host| most_used_interface(&drafts, host, hosts)).collect();
    let main = default_interfaces.first().cloned().unwrap_or_else(|| "eth0".to_owned());
    for (server, interface) in servers.iter_mut().zip(&default_interfaces) {
        if *interface != main {
            server.interface = Some(interface.clone());
        }
    }

    let mut addresses = ImportedSystem::new("ip");
    addresses.config.push(ConfigSetting::new("interface", main));

    let mut others = Vec::new();
    // Each address, with its interface, that an earlier item has.
    let mut seen: HashSet<(String, Option<String>)> = HashSet::new();
    let mut names: HashSet<String> = HashSet::new();
    let mut system_names = HashSet::from(["ip".to_owned()]);
    let mut macs: Vec<Value> = Vec::new();
    // The comment on where scripts may write is added only once.
    let mut write_hint_added = false;
    for mut draft in drafts {
        // Put the host with the highest priority first, because the first host's settings win.
        // Hosts of equal priority stay in the order of the files.
        draft.sort_by_key(|(_, unit)| std::cmp::Reverse((unit.priority, unit.is_master)));

        let mut comments = Vec::new();
        let mut keys = Map::new();
        let Some((_, first)) = draft.first() else { continue };
        let name = unique_name(&mut names, &first.name);

        let found = merge_addresses(&draft, hosts, &default_interfaces, &mut comments, report);
        let mut new = Vec::new();
        for (ip, interface, value) in found {
            if seen.insert((ip.clone(), interface)) {
                new.push(value);
            } else {
                report.note(format!("ignoring {ip} in {name}: already listed in an earlier item"));
                comments.push(format!("{ip} is omitted: it already belongs to an item above."));
            }
        }

        add_item_settings(&draft, hosts, servers, &mut comments, &mut keys, report);
        let scripts: Vec<_> =
            draft.iter().map(|(host, unit)| (hosts[*host].id.as_str(), &unit.notify)).collect();
        let notify = notify::notify_value(&scripts);

        if new.is_empty() {
            if notify.is_none() {
                report.note(format!("{name} has neither addresses nor scripts, and is not imported"));
                let comments = vec![format!("{name} has no address.")];
                addresses.items.push(ImportedItem { comments, value: Value::Null });
            } else {
                let system_name = unique_name(&mut system_names, &sanitize_id(&name));
                others.push(script_only_system(system_name, &name, &scripts, comments, keys));
            }
            continue;
        }

        if let Some(notify) = notify {
            if !write_hint_added {
                write_hint_added = true;
                let note = "notify: flip's systemd unit allows scripts to write only to /var/lib/flip. To log \
                            to /var/log, add `ReadWritePaths=/var/log` with `systemctl edit flip`.";
                comments.push_unique(note.to_owned());
                addresses.settings.push(notify::timeout_setting());
            }
            keys.insert("notify".to_owned(), notify);
        }

        report_split(&name, new.len(), &mut comments, report);
        for (number, part) in new.chunks(MAX_GROUP_ADDRESSES).enumerate() {
            let name = if number == 0 { name.clone() } else { unique_name(&mut names, &name) };
            let mut all = name_and_addresses(&name, part);
            all.extend(keys.clone());

            // Of a split item, only the first part gets `notify`, so that the scripts run once.
            keys.shift_remove("notify");
            ensure_unique_mac(&mut all, &mut macs, &mut comments, report);
            addresses.items.push(ImportedItem { comments: std::mem::take(&mut comments), value: all.into() });
        }
    }
    (addresses, others)
}

/// Returns the first keys of an item. The keys of a single address become those of the item.
fn name_and_addresses(name: &str, addresses: &[Value]) -> Map<String, Value> {
    let mut keys = Map::from_iter([("name".to_owned(), json!(name))]);
    match addresses {
        [Value::Object(only)] => keys.extend(only.clone()),
        [only] => {
            keys.insert("ip".into(), only.clone());
        }
        several => {
            keys.insert("ip".into(), several.into());
        }
    }
    keys
}

/// Returns the interface that most addresses of a host are on.
fn most_used_interface(drafts: &[ItemDraft], host: usize, hosts: &[KeepalivedHost]) -> String {
    let units = drafts.iter().flatten().filter(|(of, _)| *of == host);
    let addresses = units.flat_map(|(_, unit)| &unit.addresses);
    let usual = most_frequent(addresses.filter_map(|address| address.interface.as_deref()));
    usual.unwrap_or(&hosts[host].interface).to_owned()
}

/// Returns a system for an instance without addresses: its scripts bring the item up and down.
fn script_only_system(
    system_name: String,
    name: &str,
    scripts: &notify::ScriptsByHost,
    mut comments: Vec<String>,
    mut keys: Map<String, Value>,
) -> ImportedSystem {
    let mut found = ImportedSystem::new(&system_name);
    let what =
        format!("{name} has no address. Its notify_master and notify_backup scripts are used as hooks.");
    comments.insert(0, what);
    found.comments = comments;
    found.settings =
        notify::hook_keys(scripts).into_iter().map(|(key, value)| ConfigSetting::new(key, value)).collect();
    found.settings.push(notify::timeout_setting());
    keys.shift_insert(0, "name".into(), name.into());
    found.items.push(ImportedItem { comments: Vec::new(), value: keys.into() });
    found
}

/// Returns `name`, or else the first of `name-2`, `name-3` and so on that is not in `names`, and
/// adds the result to `names`.
fn unique_name(names: &mut HashSet<String>, name: &str) -> String {
    let mut free = name.to_owned();
    let mut number = 2;
    while !names.insert(free.clone()) {
        free = format!("{name}-{number}");
        number += 1;
    }
    free
}
