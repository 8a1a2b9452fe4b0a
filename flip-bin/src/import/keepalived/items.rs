//! Builds flip's items from drafts. A *unit* is a VRRP instance or a sync group in the config of
//! one host, and a *draft* lists the matching units of all hosts. A draft becomes one item, or
//! several if it has too many addresses for one.
//!
//! Items with addresses go into the system `ip`. An instance that has only notify scripts gets a
//! system of its own, whose hooks are those scripts.

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use super::host::KeepalivedHost;
use super::notify;
use super::settings::{add_item_settings, ensure_unique_mac};
use super::union::{MergedAddress, merge_addresses};
use super::unit::{HostUnit, ItemDraft};
use crate::import::groups::{MAX_GROUP_ADDRESSES, most_frequent, report_split};
use crate::import::model::{ConfigSetting, ImportedItem, ImportedServer, ImportedSystem};
use crate::import::source::sanitize_id;
use crate::import::{ImportMessages, PushUnique};

pub struct BuiltSystems {
    /// The system `ip`.
    pub addresses: ImportedSystem,
    /// One system for each instance that has only scripts.
    pub script_only: Vec<ImportedSystem>,
}

/// Builds the items of all drafts. A server whose default interface differs from the first server's
/// gets that interface as a setting of its own.
pub fn build_systems(
    drafts: Vec<ItemDraft>,
    hosts: &[KeepalivedHost],
    servers: &mut [ImportedServer],
    report: &mut ImportMessages,
) -> BuiltSystems {
    let default_interfaces: Vec<String> =
        (0..hosts.len()).map(|host| most_used_interface(&drafts, host, hosts)).collect();
    let shared_interface = default_interfaces.first().cloned().unwrap_or_else(|| "eth0".to_owned());
    for (server, interface) in servers.iter_mut().zip(&default_interfaces) {
        if *interface != shared_interface {
            server.interface = Some(interface.clone());
        }
    }

    let mut addresses = ImportedSystem::new("ip");
    addresses.config.push(ConfigSetting::new("interface", shared_interface));

    let mut builder = SystemsBuilder {
        hosts,
        servers,
        default_interfaces,
        report,
        systems: BuiltSystems { addresses, script_only: Vec::new() },
        used_addresses: HashSet::new(),
        used_item_names: HashSet::new(),
        used_system_names: HashSet::from(["ip".to_owned()]),
        used_macs: Vec::new(),
        has_notify_item: false,
    };
    for draft in drafts {
        builder.add_draft(draft);
    }
    builder.systems
}

struct SystemsBuilder<'a> {
    hosts: &'a [KeepalivedHost],
    servers: &'a [ImportedServer],
    /// By the index of the host.
    default_interfaces: Vec<String>,
    report: &'a mut ImportMessages,
    systems: BuiltSystems,
    /// Each address that an earlier item has, with its interface unless that is the default.
    used_addresses: HashSet<(String, Option<String>)>,
    used_item_names: HashSet<String>,
    used_system_names: HashSet<String>,
    used_macs: Vec<Value>,
    /// True once an item with addresses has got a `notify` program.
    has_notify_item: bool,
}

/// An item that is being built.
struct PendingItem {
    name: String,
    /// Its settings other than the name and the addresses.
    keys: Map<String, Value>,
    comments: Vec<String>,
}

impl SystemsBuilder<'_> {
    fn add_draft(&mut self, mut draft: ItemDraft) {
        // Put the host with the highest priority first, because the first host's settings win.
        // Hosts of equal priority stay in the order of the files.
        draft.sort_by_key(|HostUnit { unit, .. }| std::cmp::Reverse((unit.priority, unit.is_master)));
        let Some(first) = draft.first() else { return };
        let name = unique_name(&mut self.used_item_names, &first.unit.name);
        let mut item = PendingItem { name, keys: Map::new(), comments: Vec::new() };

        let hosts = self.hosts;
        let addresses = self.claim_addresses(&draft, &mut item);
        add_item_settings(&draft, hosts, self.servers, &mut item.comments, &mut item.keys, self.report);
        let scripts: Vec<_> =
            draft.iter().map(|HostUnit { host, unit }| (hosts[*host].id.as_str(), &unit.notify)).collect();
        let notify = notify::notify_value(&scripts);

        if !addresses.is_empty() {
            if let Some(notify) = notify {
                self.set_notify(&mut item, notify);
            }
            self.add_address_items(item, &addresses);
        } else if notify.is_some() {
            let system_name = unique_name(&mut self.used_system_names, &sanitize_id(&item.name));
            self.systems.script_only.push(script_only_system(&system_name, item, &scripts));
        } else {
            self.skip_empty_item(&item.name);
        }
    }

    /// Returns the addresses of a draft in flip's notation, without those of earlier items.
    fn claim_addresses(&mut self, draft: &ItemDraft, item: &mut PendingItem) -> Vec<Value> {
        let merged =
            merge_addresses(draft, self.hosts, &self.default_interfaces, &mut item.comments, self.report);

        let mut addresses = Vec::new();
        for MergedAddress { ip, interface, value } in merged {
            if self.used_addresses.insert((ip.clone(), interface)) {
                addresses.push(value);
            } else {
                self.report
                    .note(format!("ignoring {ip} in {}: already listed in an earlier item", item.name));
                item.comments.push(format!("{ip} is omitted: it already belongs to an item above."));
            }
        }
        addresses
    }

    /// Gives an item its `notify` program. The first such item also brings a hint, and the timeout
    /// of the system.
    fn set_notify(&mut self, item: &mut PendingItem, notify: Value) {
        if !self.has_notify_item {
            self.has_notify_item = true;
            let hint = "notify: flip's systemd unit allows scripts to write only to /var/lib/flip. To log \
                        to /var/log, add `ReadWritePaths=/var/log` with `systemctl edit flip`.";
            item.comments.push_unique(hint.to_owned());
            self.systems.addresses.settings.push(notify::timeout_setting());
        }
        item.keys.insert("notify".to_owned(), notify);
    }

    /// Adds an item to the system `ip`, in several parts if it has too many addresses for one.
    fn add_address_items(&mut self, item: PendingItem, addresses: &[Value]) {
        let PendingItem { name, mut keys, mut comments } = item;
        report_split(&name, addresses.len(), &mut comments, self.report);

        for (index, part) in addresses.chunks(MAX_GROUP_ADDRESSES).enumerate() {
            let part_name =
                if index == 0 { name.clone() } else { unique_name(&mut self.used_item_names, &name) };
            let mut entry = name_and_addresses(&part_name, part);
            entry.extend(keys.clone());
            // Only the first part gets `notify`, so that the scripts run once.
            keys.shift_remove("notify");

            ensure_unique_mac(&mut entry, &mut self.used_macs, &mut comments, self.report);
            let comments = std::mem::take(&mut comments);
            self.systems.addresses.items.push(ImportedItem { comments, value: entry.into() });
        }
    }

    /// Leaves only a comment in the place of an item that has neither addresses nor scripts.
    fn skip_empty_item(&mut self, name: &str) {
        self.report.note(format!("{name} has neither addresses nor scripts, and is not imported"));
        let comments = vec![format!("{name} has no address.")];
        self.systems.addresses.items.push(ImportedItem { comments, value: Value::Null });
    }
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
    let units = drafts.iter().flatten().filter(|entry| entry.host == host);
    let addresses = units.flat_map(|entry| &entry.unit.addresses);
    let usual = most_frequent(addresses.filter_map(|address| address.interface.as_deref()));
    usual.unwrap_or(&hosts[host].interface).to_owned()
}

/// Returns a system for an instance without addresses: its scripts bring the item up and down.
fn script_only_system(
    system_name: &str,
    item: PendingItem,
    scripts: &notify::ScriptsByHost,
) -> ImportedSystem {
    let PendingItem { name, mut keys, mut comments } = item;
    let mut system = ImportedSystem::new(system_name);
    let explanation =
        format!("{name} has no address. Its notify_master and notify_backup scripts are used as hooks.");
    comments.insert(0, explanation);
    system.comments = comments;
    system.settings =
        notify::hook_keys(scripts).into_iter().map(|(key, value)| ConfigSetting::new(key, value)).collect();
    system.settings.push(notify::timeout_setting());
    keys.shift_insert(0, "name".into(), name.into());
    system.items.push(ImportedItem { comments: Vec::new(), value: keys.into() });
    system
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
