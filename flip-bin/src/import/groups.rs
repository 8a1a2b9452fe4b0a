//! Items of tools that list groups of addresses: vippy and wackamole.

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
    pub prefer: Vec<String>,
    pub addresses: Vec<GroupAddress>,
}

/// Returns the name that comes up most; of several, the first one.
pub fn most_frequent<'n>(names: impl Iterator<Item = &'n str>) -> Option<&'n str> {
    let mut counts: Vec<(&str, usize)> = Vec::new();
    for name in names {
        match counts.iter_mut().find(|(known, _)| *known == name) {
            Some((_, count)) => *count += 1,
            None => counts.push((name, 1)),
        }
    }
    // Of equal ones, this returns the first.
    counts.into_iter().min_by_key(|(_, count)| Reverse(*count)).map(|(name, _)| name)
}

/// Returns the system of these groups. The most frequent interface becomes the default.
pub fn build_system(groups: Vec<AddressGroup>, report: &mut ImportMessages) -> ImportedSystem {
    let mut system = ImportedSystem::new("ip");
    let addresses = groups.iter().flat_map(|group| &group.addresses);
    let default_interface = most_frequent(addresses.filter_map(|address| address.interface.as_deref()));
    let default_interface = default_interface.unwrap_or("auto").to_owned();
    system.config.push(ConfigSetting::new("interface", default_interface.clone()));
    let mut seen: Vec<(String, Option<String>)> = Vec::new();
    for AddressGroup { mut comments, prefer, addresses } in groups {
        let mut values = Vec::new();
        for GroupAddress { ip, interface, location } in addresses {
            let interface = interface.filter(|interface| *interface != default_interface);
            let bare = ip.split('/').next().unwrap_or_default().to_owned();
            if seen.contains(&(bare.clone(), interface.clone())) {
                report.note(format!("{location}: {ip} is listed twice; only the first one counts"));
                comments.push_unique(format!("{ip} is in an item above, and can be in one only."));
                continue;
            }
            seen.push((bare, interface.clone()));
            let mut keys = Map::from_iter([("ip".to_owned(), json!(ip))]);
            keys.extend(interface.map(|interface| ("interface".to_owned(), json!(interface))));
            values.push(keys);
        }
        if values.len() > MAX_GROUP_ADDRESSES {
            report.note(format!(
                "a group has {} addresses; an item has at most {MAX_GROUP_ADDRESSES}, so it is several items",
                values.len()
            ));
            comments.push_unique(format!(
                "An item has at most {MAX_GROUP_ADDRESSES} addresses. These may be on different servers."
            ));
        }
        if values.is_empty() && !comments.is_empty() {
            system.items.push(ImportedItem { comments: std::mem::take(&mut comments), value: Value::Null });
        }
        for part in values.chunks(MAX_GROUP_ADDRESSES) {
            let short =
                |keys: &Map<String, Value>| if keys.len() == 1 { keys["ip"].clone() } else { json!(keys) };
            if let ([only], []) = (part, &prefer[..])
                && only.len() == 1
            {
                let value = only["ip"].clone();
                system.items.push(ImportedItem { comments: std::mem::take(&mut comments), value });
                continue;
            }
            let mut keys = match part {
                [only] => only.clone(),
                several => Map::from_iter([("ip".to_owned(), several.iter().map(short).collect())]),
            };
            match &prefer[..] {
                [] => {}
                [one] => drop(keys.insert("prefer".into(), json!(one))),
                several => drop(keys.insert("prefer".into(), json!(several))),
            }
            system.items.push(ImportedItem { comments: std::mem::take(&mut comments), value: keys.into() });
        }
    }
    system
}
