//! Turns the parsed entries of each system's `data` into `Item`s. The entry is `resolve_items`.
//!
//! This step drops duplicates, replaces the names of servers by their positions, fills in the
//! settings that an item inherits, and assigns virtual MAC addresses.

use std::sync::Arc;

use serde_json::Map;

use crate::base::id::ItemId;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::config::ItemSpec;
use crate::config::constraints::{ConstraintResolver, ResolvedConstraints};
use crate::config::ip::assignments::AddressAssignments;
use crate::config::parsed::{ParsedConfig, ParsedItem, ParsedSystem};
use crate::config::problem::Problems;
use crate::config::source::{LocatedValue, SourceLocation};
use crate::config::{IpItem, Item, ItemMode, ItemPolicy, failback, ip, named_item};

/// Returns the items of each system as server `me` has them. An item that is listed twice counts
/// once, because otherwise two servers would hold it. `memberships` has, for each server, the
/// positions of its systems.
pub(super) fn resolve_items(
    parsed: &ParsedConfig,
    me: Option<usize>,
    memberships: &[Vec<usize>],
    problems: &mut Problems,
) -> Vec<Vec<Item>> {
    let mut assignments = AddressAssignments::default();
    let mut all = Vec::with_capacity(parsed.cluster.systems.len());
    let mut macs = Vec::new();
    for (index, system) in parsed.cluster.systems.iter().enumerate() {
        let members: Vec<_> = memberships.iter().map(|systems| systems.contains(&index)).collect();
        let resolved = resolve_system_items(system, me, &members, parsed, &mut assignments, problems);
        let (items, item_macs): (Vec<_>, Vec<_>) = resolved.into_iter().unzip();
        all.push(items);
        macs.push(item_macs);
    }
    ip::mac::assign(&mut all, &macs, problems);

    let total: usize = all.iter().map(Vec::len).sum();
    // One server may have to hold all items, and can report only this many to the others.
    if total > limits::MAX_FACTS_PER_MEMBER {
        let message =
            format!("found {total} items in all systems, expected at most {}", limits::MAX_FACTS_PER_MEMBER);
        problems.error(&parsed.at, message, "split the cluster into smaller clusters");
    }
    assignments.check_count(&parsed.at, problems);
    all
}

/// Returns the items of one system, each with the value of its key `mac`. `members` says for each
/// server whether it takes part in the system.
fn resolve_system_items<'p>(
    system: &'p ParsedSystem,
    me: Option<usize>,
    members: &[bool],
    parsed: &ParsedConfig,
    assignments: &mut AddressAssignments<'p>,
    problems: &mut Problems,
) -> Vec<(Item, Option<LocatedValue<ip::mac::ParsedMac>>)> {
    let mut names: SortedMap<&str, &SourceLocation> = SortedMap::new();
    let mut items = Vec::new();
    let resolver = ConstraintResolver::new(parsed, system, members, problems);

    for item in &system.items {
        let mut addresses = None;
        if !item.addresses.is_empty() {
            addresses = assignments.resolve(item, system, me, parsed, problems);
            // One of the item's addresses belongs to another item. `resolve` has reported that.
            if addresses.is_none() {
                continue;
            }
        }

        let name = &item.name;
        if let Some(first) = names.get(name.value.as_str()) {
            report_duplicate_name(system, name, first, problems);
            continue;
        }
        names.insert(&name.value, &name.at);

        let resolved = resolve_item(item, system, addresses, &resolver, problems);
        items.push((resolved, item.ip_keys.mac.clone()));
    }
    items
}

fn report_duplicate_name(
    system: &ParsedSystem,
    name: &LocatedValue<String>,
    first: &SourceLocation,
    problems: &mut Problems,
) {
    let first = problems.describe_location(first);
    // Two `ip` items with one name have different addresses or interfaces, so ignoring the second
    // item would lose an address.
    if ip::is_ip(system) {
        let message = format!("item name \"{name}\" is already used by {first}");
        problems.error(&name.at, message, "give each item a unique `name`");
    } else {
        let message = format!("ignoring duplicate item \"{name}\" (first defined at {first})");
        problems.warning(&name.at, message, "remove the duplicate");
    }
}

fn resolve_item(
    item: &ParsedItem,
    system: &ParsedSystem,
    addresses: Option<IpItem>,
    resolver: &ConstraintResolver,
    problems: &mut Problems,
) -> Item {
    let ResolvedConstraints { preferred_home, constraints } = resolver.resolve(item, problems);
    let spec = ItemSpec {
        prefer: preferred_home,
        placing: constraints,
        policy: ItemPolicy { failback: failback::for_item(item, system), ..item.policy },
        mode: ItemMode::Running,
        stop_timeout: item.stop_timeout,
        needs_watchdog: item.needs_watchdog,
        checks: item.checks.clone(),
        notify: item.ip_keys.notify.clone().or_else(|| system.hooks.notify.clone()),
        of_pool: item.ip_keys.from_pool,
        global: item.ip_keys.global,
        own: hook_settings(item, resolver),
        first: item.ip_keys.first.as_ref().map(|first| Arc::clone(&first.value)).unwrap_or_default(),
        ip: addresses,
    };
    Item {
        name: item.name.value.clone(),
        id: ItemId::of(&system.name.value, &item.name.value),
        // These and `mode` never come from a file. The catalog fills them in later.
        home: None,
        stay: None,
        retired: false,
        spec: Arc::new(spec),
    }
}

/// Returns the object that an item's hooks get as settings. If the key `servers` constrains the
/// item's placement, that key is for flip, and is removed.
fn hook_settings(item: &ParsedItem, resolver: &ConstraintResolver) -> Option<Map<String, serde_json::Value>> {
    let mut settings = item.hook_settings.clone()?;
    if !resolver.is_servers_key_a_constraint(item) {
        return Some(settings);
    }

    let had_servers = settings.shift_remove("servers").is_some();
    // If `servers` was the only setting for the hooks, they get no object at all.
    if had_servers && !settings.keys().any(|key| named_item::is_hook_setting(key)) {
        return None;
    }
    Some(settings)
}
