//! Builds items for vippy and wackamole. Both list groups of addresses that move together; each
//! group becomes one item of the system `ip`.

use std::cmp::Reverse;

use serde_json::{Map, Value, json};

use super::model::{ConfigSetting, ImportedItem, ImportedSystem};
use super::{ImportMessages, PushUnique};

/// The maximum number of addresses in one item.
pub const MAX_GROUP_ADDRESSES: usize = 64;

/// An address with its interface, and its file and line.
#[derive(Clone, Debug)]
pub struct GroupAddress {
    /// In flip's notation. An invalid address is kept as written, and `flip check` rejects it.
    pub ip: String,
    pub interface: Option<String>,
    pub location: String,
}

/// Addresses that move together.
#[derive(Clone, Debug, Default)]
pub struct AddressGroup {
    pub comments: Vec<String>,
    /// The ids of the servers that should hold the group when they are up.
    pub prefer: Vec<String>,
    pub addresses: Vec<GroupAddress>,
}

/// Returns the system of these groups. The most frequent interface becomes the default.
pub fn build_system(groups: Vec<AddressGroup>, report: &mut ImportMessages) -> ImportedSystem {
    let mut system = ImportedSystem::new("ip");
    let addresses = groups.iter().flat_map(|group| &group.addresses);
    let default_interface = most_frequent(addresses.filter_map(|address| address.interface.as_deref()));
    let default_interface = default_interface.unwrap_or("auto").to_owned();
    system.config.push(ConfigSetting::new("interface", default_interface.clone()));

    // Each address without its prefix, with its interface unless that is the default.
    let mut seen: Vec<(String, Option<String>)> = Vec::new();
    for AddressGroup { mut comments, prefer, addresses } in groups {
        let mut values = Vec::new();
        for GroupAddress { ip, interface, location } in addresses {
            let interface = interface.filter(|interface| *interface != default_interface);
            let bare = ip.split('/').next().unwrap_or_default().to_owned();

            if seen.contains(&(bare.clone(), interface.clone())) {
                report.note(format!("{location}: {ip} is listed twice; ignoring the duplicate"));
                comments.push_unique(format!("{ip} is omitted: it already belongs to an item above."));
                continue;
            }

            seen.push((bare, interface.clone()));
            let mut keys = Map::from_iter([("ip".to_owned(), json!(ip))]);
            if let Some(interface) = interface {
                keys.insert("interface".to_owned(), json!(interface));
            }
            values.push(keys);
        }

        report_split("a group", values.len(), &mut comments, report);
        // All addresses were omitted. An item with the value `Null` writes only its comments.
        if values.is_empty() && !comments.is_empty() {
            system.items.push(ImportedItem { comments: std::mem::take(&mut comments), value: Value::Null });
        }

        for part in values.chunks(MAX_GROUP_ADDRESSES) {
            let value = item_value(part, &prefer);
            system.items.push(ImportedItem { comments: std::mem::take(&mut comments), value });
        }
    }
    system
}

/// Returns the most frequent name; on a tie, the first.
pub fn most_frequent<'n>(names: impl Iterator<Item = &'n str>) -> Option<&'n str> {
    let mut counts: Vec<(&str, usize)> = Vec::new();
    for name in names {
        match counts.iter_mut().find(|(known, _)| *known == name) {
            Some((_, count)) => *count += 1,
            None => counts.push((name, 1)),
        }
    }
    // Unlike `max_by_key`, this returns the first on a tie.
    counts.into_iter().min_by_key(|(_, count)| Reverse(*count)).map(|(name, _)| name)
}

/// Returns the config of an item with these addresses and preferred servers.
fn item_value(addresses: &[Map<String, Value>], prefer: &[String]) -> Value {
    let mut keys = match addresses {
        [only] => only.clone(),
        several => Map::from_iter([("ip".to_owned(), several.iter().map(shortest_form).collect())]),
    };
    if !prefer.is_empty() {
        let prefer = if let [one] = prefer { json!(one) } else { json!(prefer) };
        keys.insert("prefer".into(), prefer);
    }

    if addresses.len() == 1 { shortest_form(&keys) } else { keys.into() }
}

/// Writes an address without other keys as a plain string.
fn shortest_form(keys: &Map<String, Value>) -> Value {
    if keys.len() == 1 { keys["ip"].clone() } else { json!(keys) }
}

/// Reports that `name` is split into several items, if it has too many addresses for one.
pub(super) fn report_split(
    name: &str,
    count: usize,
    comments: &mut Vec<String>,
    report: &mut ImportMessages,
) {
    if count > MAX_GROUP_ADDRESSES {
        let limit = format!("item has at most {MAX_GROUP_ADDRESSES} addresses");
        report.note(format!("{name} has {count} addresses and is split into several items: an {limit}"));
        comments.push_unique(format!(
            "An {limit}, so the group was split. The resulting items may be placed on different servers."
        ));
    }
}
