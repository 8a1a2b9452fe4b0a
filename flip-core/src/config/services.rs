//! Items that are groups: ordered lists of *resources*, such as units, agents and addresses.
//!
//! The built-in scripts `systemd` and `ocf` run such items, and so does `services_up`, the default
//! handler of a system named `services`. The scripts read and validate the resources. The loader
//! reads only the addresses of `services`, which take the same path as those of an `ip` system.

use serde_json::{Map, Value};

use super::ip::item::{self as ip_item, UnknownKeys};
use super::parsed::{ParsedConfig, ParsedItem, ParsedSystem};
use super::problem::Problems;
use super::raw::JsonNode;
use super::scripts::{NamedScript, RUNS_GROUPS, has_function};
use super::{Config, Failback, HookContext, Item, System, SystemKind, handlers, reference};
use crate::base::hash::{HashContext, finalize_u64};
use crate::base::id::ItemRef;

/// The sections of the reference with the keys that flip reads from an item with addresses.
const ADDRESS_SECTIONS: &[&str] = &["ip-items", "addresses"];

/// Keys of a resource that take effect without a restart.
pub const PASSIVE_KEYS: [&str; 2] = ["name", "timeouts"];

type Resource = Map<String, Value>;

/// The means by which a resource is started and stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResourceKind {
    /// A Lua script.
    Script,
    /// An OCF resource agent.
    Agent,
    /// A systemd unit.
    Unit,
    /// Commands that start and stop it.
    Command,
    /// flip itself, which adds and removes an address.
    Address,
}

impl ResourceKind {
    /// Returns the kind of a resource with these keys. A script comes first, because its settings
    /// may have any name.
    pub fn of(has_key: impl Fn(&str) -> bool) -> Option<Self> {
        let by_precedence = [Self::Script, Self::Agent, Self::Unit, Self::Command, Self::Address];
        by_precedence.into_iter().find(|kind| has_key(kind.key()))
    }

    pub(crate) fn of_resource(resource: &Resource) -> Option<Self> {
        Self::of(|key| resource.contains_key(key))
    }

    /// Returns the key that selects it.
    #[must_use]
    pub const fn key(self) -> &'static str {
        match self {
            Self::Script => "script",
            Self::Agent => "agent",
            Self::Unit => "unit",
            Self::Command => "start",
            Self::Address => "ip",
        }
    }
}

/// Sets the defaults of each `services` system, and reads its addresses.
pub(super) fn apply(
    root: &JsonNode,
    parsed: &mut ParsedConfig,
    scripts: &[NamedScript],
    problems: &mut Problems,
) {
    for system in &mut parsed.cluster.systems {
        // A config may have a script of its own under the same name.
        system.is_services = has_function(&handlers::alive_name(system), RUNS_GROUPS, scripts);
        if !system.is_services {
            continue;
        }

        if let Some(at) = system
            .given_keys
            .location_of("context")
            .filter(|_| system.hooks.context == Some(HookContext::Daemon))
        {
            let message = "the agents and commands of services always run outside the sandbox";
            problems.warning(at, message, "remove this key");
        }
        if system.kind == SystemKind::Shard {
            apply_defaults(system);
        }

        for_each_entry(root, system, |entry, item| {
            if item.addresses.is_empty() {
                read_addresses(entry, item, problems);
            }
        });
    }
}

/// Returns the entries of a system's `data`.
pub(super) fn entries<'a>(root: &JsonNode<'a>, system: &str) -> impl Iterator<Item = JsonNode<'a>> + use<'a> {
    elements(["system", "systems"].iter().find_map(|key| root.descendant(&["cluster", key, system, "data"])))
}

/// Calls `read` for each item of a system that the config writes as an object.
pub(super) fn for_each_entry(
    root: &JsonNode,
    system: &mut ParsedSystem,
    mut read: impl FnMut(&JsonNode, &mut ParsedItem),
) {
    for entry in entries(root, &system.name.value) {
        let name = entry.child("name").and_then(|name| name.value.as_string_lit().map(|it| it.value.clone()));
        if let Some(item) =
            system.items.iter_mut().find(|item| Some(item.name.value.as_str()) == name.as_deref())
        {
            read(&entry, item);
        }
    }
}

/// A service must not run twice, and each move restarts it.
fn apply_defaults(system: &mut ParsedSystem) {
    if !system.given_keys.has("isolated") {
        handlers::imply_drop(system);
    }

    if !system.given_keys.has("failback") {
        system.given_keys.add_implied("failback", system.name.at.clone());
        for item in system.items.iter_mut().filter(|item| !item.given_keys.has("failback")) {
            item.policy.failback = Failback::Never;
        }
    }
}

fn elements(array: Option<JsonNode<'_>>) -> impl Iterator<Item = JsonNode<'_>> {
    (0_usize..).map_while(move |at| array.as_ref()?.child(&at.to_string()))
}

/// Reads the entries of `group` that have `ip`, and the item's own `ip`, which comes last.
fn read_addresses(entry: &JsonNode, item: &mut ParsedItem, problems: &mut Problems) {
    let resources = elements(entry.child("group")).map(|node| {
        let kind = ResourceKind::of(|key| node.child(key).is_some());
        (kind == Some(ResourceKind::Address)).then_some((node, UnknownKeys::Rejected))
    });
    let resources = resources.chain([Some((entry.clone(), UnknownKeys::PassedToScript))]);

    let mut next_position = None;
    for (position, resource) in resources.enumerate() {
        let Some((node, unknown_keys)) = resource else { continue };
        let Some(ip) = node.child("ip") else { continue };
        if next_position.replace(position + 1).is_some_and(|expected| expected != position) {
            let message = format!("the addresses of item `{}` do not follow each other", item.name);
            let help = "they are added together, so list them in one place: \"ip\": [ADDRESS, ADDRESS]";
            problems.error(&ip.at, message, help);
        }

        reject_keys_of_ip_systems(&node, problems);
        let Some(read) = ip_item::read(&node, item.policy, unknown_keys, problems) else { continue };
        item.addresses.extend(read.addresses);
        item.ip_keys.mac = read.ip_keys.mac.or(item.ip_keys.mac.take());
        item.ip_keys.notify = read.ip_keys.notify.or(item.ip_keys.notify.take());
    }
}

fn reject_keys_of_ip_systems(node: &JsonNode, problems: &mut Problems) {
    for key in ["first", "global", "pool"] {
        if let Some(value) = node.child(key) {
            problems.error(&value.at, format!("`{key}` is supported only in ip systems"), "remove this key");
        }
    }
}

impl System {
    /// Returns whether its items may have addresses that flip itself adds.
    #[doc(hidden)]
    #[must_use]
    pub fn has_addresses(&self) -> bool {
        self.alive == super::IP_UP || self.hooks.runs_groups
    }

    /// Returns the resources of an item with these settings, as far as a change of them needs a
    /// restart. An address is only a placeholder if flip itself adds it.
    pub(crate) fn resources(&self, name: &str, own: Option<&Resource>) -> Vec<Resource> {
        let mut settings = self.config.clone();
        settings.extend(own.cloned().unwrap_or_default());
        let trailing_address = settings.remove("ip").map(|ip| Map::from_iter([("ip".to_owned(), ip)]));
        let interface = settings.remove("interface");

        let mut resources: Vec<Resource> = match settings.remove("group") {
            Some(Value::Array(group)) => group.iter().filter_map(Value::as_object).cloned().collect(),
            _ => {
                // An item without a `group` is a unit or an agent, whatever else it has.
                settings.retain(|key, _| !self.is_key_of_flip(key) && key != ResourceKind::Script.key());
                if !settings.contains_key("agent") {
                    settings.entry("unit").or_insert_with(|| name.into());
                }
                vec![settings]
            }
        };
        resources.extend(trailing_address);

        for resource in &mut resources {
            resource.retain(|key, _| !PASSIVE_KEYS.contains(&key.as_str()));
            let is_address = ResourceKind::of_resource(resource) == Some(ResourceKind::Address);
            if is_address && self.hooks.runs_groups {
                *resource = Map::from_iter([("ip".to_owned(), Value::Null)]);
            } else if is_address {
                resource.extend(interface.clone().map(|name| ("interface".to_owned(), name)));
            }
        }
        resources
    }

    /// Returns whether flip reads this key of an item or of `config`, and the system's script does
    /// not.
    pub(super) fn is_key_of_flip(&self, key: &str) -> bool {
        let is_in = |sections: &[&str]| reference::keys_at(sections).contains(&key);
        (self.hooks.declares_settings && is_in(&["items"]))
            || (self.hooks.runs_groups
                && (super::stop_timeout::KEYS.contains(&key)
                    || is_in(ADDRESS_SECTIONS)
                    || is_in(&["settings"])))
    }

    /// Returns whether an item runs programs outside the sandbox.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_host(&self, item: &Item) -> bool {
        if self.hooks.context == HookContext::Host || !self.hooks.runs_groups {
            return self.hooks.context == HookContext::Host;
        }
        let resources = self.resources(&item.name, item.own.as_ref());
        resources.iter().filter_map(ResourceKind::of_resource).any(|kind| match kind {
            ResourceKind::Agent | ResourceKind::Command => true,
            ResourceKind::Script | ResourceKind::Unit | ResourceKind::Address => false,
        })
    }

    /// Returns the units of systemd among an item's resources.
    #[doc(hidden)]
    #[must_use]
    pub fn units_of(&self, item: &Item) -> Vec<String> {
        if !self.hooks.runs_groups {
            return Vec::new();
        }
        let resources = self.resources(&item.name, item.own.as_ref());
        let units = resources.iter().filter(|it| ResourceKind::of_resource(it) == Some(ResourceKind::Unit));
        units.filter_map(|unit| Some(unit["unit"].as_str()?.to_owned())).collect()
    }
}

impl Config {
    /// Returns a hash that changes with the settings of an item.
    pub(crate) fn definition_hash(&self, at: ItemRef) -> u64 {
        static CONTEXT: HashContext = HashContext::new("flip item definition v1");

        let settings = (&self.systems[at.system].config, &self.item_at(at).own);
        // Serializing JSON values cannot fail.
        finalize_u64(CONTEXT.hasher().update(&serde_json::to_vec(&settings).unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing;

    #[test]
    fn the_first_selecting_key_decides_what_a_resource_needs() {
        let mut config = testing::config("a", "a");
        let system = &mut config.systems[0];
        system.hooks.runs_groups = true;

        let keys = ["script", "agent", "unit", "start", "ip"];
        for (at, first) in keys.into_iter().enumerate() {
            for second in &keys[at..] {
                let own = json!({"group": [{*second: "x", first: "x"}]}).as_object().cloned();
                let mut item = Item::plain("services", "db");
                item.own = own;

                let resource = &system.resources("db", item.own.as_ref())[0];
                assert_eq!(ResourceKind::of_resource(resource).map(ResourceKind::key), Some(first));
                assert_eq!(system.units_of(&item).len(), usize::from(first == "unit"), "{first} {second}");
                assert_eq!(system.needs_host(&item), ["agent", "start"].contains(&first), "{first} {second}");
            }
        }
    }
}
