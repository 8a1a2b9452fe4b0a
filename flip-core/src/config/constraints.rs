//! The keys that restrict on which servers an item is placed:
//!
//! - `prefer`: servers in order of preference. The first is the item's home.
//! - `servers`: the only servers that may hold the item. An item without this key inherits it from
//!   its system.
//! - `apart`: items that must not share a server with this item (anti-affinity).
//!
//! While the config is loaded, `resolve` creates one [`ConstraintResolver`] for each system. It
//! turns the names in these keys into positions in `Config::servers` and into item ids. A name that
//! refers to nothing, such as that of a removed server, is usually only a warning
//! (`warn_dangling`).

use std::cell::OnceCell;
use std::sync::Arc;

use super::forms::{Custom, Optional, ValueForm};
use super::key_path::PathStep;
use super::nearest::suggest;
use super::parsed::{ParsedConfig, ParsedItem, ParsedSystem};
use super::problem::Problems;
use super::raw::{JsonNode, read_texts};
use super::reference::Values;
use super::rows::settings;
use super::source::LocatedValue;
use super::{Item, SystemKind, bounds, handlers, ip, parse_vip};
use crate::base::id::ItemId;
use crate::base::sorted_map::SortedMap;

/// The constraints on the placement of an item, other than its home.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementConstraints {
    /// Positions of the servers that may hold it (`servers`), ascending; none for all servers of
    /// its system.
    pub servers: Option<Vec<usize>>,
    /// Positions of the servers that get it when its home may not have it, in this order: all but
    /// the first of `prefer`.
    pub next: Vec<usize>,
    /// Items of its system that are never on one server with it (`apart`).
    pub apart: Vec<ItemId>,
}

impl Item {
    /// Returns whether the config lets a server of the item's system hold it.
    #[must_use]
    pub fn may_be_on(&self, server: usize) -> bool {
        allows(self.placing.as_deref(), server)
    }
}

/// Returns whether the constraints of an item, if it has any, allow a server.
pub(super) fn allows(placing: Option<&PlacementConstraints>, server: usize) -> bool {
    let servers = placing.and_then(|placing| placing.servers.as_ref());
    servers.is_none_or(|servers| servers.binary_search(&server).is_ok())
}

settings! {
    /// The keys of an item that constrain its placement.
    pub(super) struct ParsedConstraints {
        /// The item's home. Further entries of an array are fallbacks, in order.
        prefer: Vec<LocatedValue<String>> = "prefer", ServerIds, r#"["web2", "web1"]"#,
            default_text "assigned in config file order";
        /// The servers that may hold it. In a system with scripts it is a setting for them, unless
        /// the system has `servers` too.
        servers: Option<Vec<LocatedValue<String>>> = "servers", Optional(ServerIds), r#"["web1", "web2"]"#,
            default_text "as its system";
        /// Items that never share a server with it, even if it then stays unassigned. They may overlap
        /// briefly in a planned move.
        apart: Vec<LocatedValue<String>> = "apart",
            Custom(format_args!("the name of an item in the same system, or an array of up to {} names",
                bounds::NAMES_PER_KEY), read_item_names),
            r#"["10.0.0.101"]"#, default_json [];
    }
}

/// The id of one server, or an array of them.
pub(super) struct ServerIds;

impl ValueForm<Vec<LocatedValue<String>>> for ServerIds {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<Vec<LocatedValue<String>>> {
        read_names(node, "the id of a server", problems)
    }

    fn values(&self) -> Values {
        Values::Text(format!("a server id, or an array of up to {} ids", bounds::NAMES_PER_KEY).into())
    }
}

fn read_item_names(node: &JsonNode, problems: &mut Problems) -> Option<Vec<LocatedValue<String>>> {
    read_names(node, "the name of an item", problems)
}

/// Reads one name, or an array of them.
pub(super) fn read_names(
    node: &JsonNode,
    what: &str,
    problems: &mut Problems,
) -> Option<Vec<LocatedValue<String>>> {
    let elements = node.one_or_many(problems);
    node.require_at_most(elements.len(), bounds::NAMES_PER_KEY, "names", problems)?;
    Some(read_texts(&elements, what, problems))
}

/// The keys `prefer`, `servers` and `apart` of one item, with positions and ids instead of names.
pub(super) struct ResolvedConstraints {
    /// The first valid server in `prefer`.
    pub preferred_home: Option<usize>,
    pub constraints: Option<Arc<PlacementConstraints>>,
}

/// Finds the servers and items that the items of one system name.
pub(super) struct ConstraintResolver<'p> {
    parsed: &'p ParsedConfig,
    system: &'p ParsedSystem,
    /// For each server, whether it takes part in the system.
    members: &'p [bool],
    /// The system's constraints, for items without their own.
    system_constraints: Option<Arc<PlacementConstraints>>,
    /// The names of the items, by name and address.
    item_names: OnceCell<SortedMap<String, &'p str>>,
}

impl<'p> ConstraintResolver<'p> {
    pub(super) fn new(
        parsed: &'p ParsedConfig,
        system: &'p ParsedSystem,
        members: &'p [bool],
        problems: &mut Problems,
    ) -> Self {
        let mut resolver =
            Self { parsed, system, members, system_constraints: None, item_names: OnceCell::new() };
        if let Some(ids) = &system.servers {
            let servers = Some(resolver.resolve_servers(ids, problems));
            let constraints = PlacementConstraints { servers, ..PlacementConstraints::default() };
            resolver.system_constraints = Some(Arc::new(constraints));
        }
        resolver
    }

    /// Returns the home that an item names, and its constraints.
    pub(super) fn resolve(&self, item: &ParsedItem, problems: &mut Problems) -> ResolvedConstraints {
        let own_ids = self.own_server_ids(item, problems);
        let servers = match own_ids {
            Some(ids) => Some(self.resolve_servers(ids, problems)),
            None => self.system_constraints.as_ref().and_then(|placing| placing.servers.clone()),
        };

        let mut next = self.resolve_preferred(&item.constraints.prefer, servers.as_deref(), problems);
        let preferred_home = if next.is_empty() { None } else { Some(next.remove(0)) };
        let apart = self.resolve_anti_affinity(item, problems);

        // Items that add nothing to the constraints of their system share one allocation.
        let adds_no_constraints = own_ids.is_none() && next.is_empty() && apart.is_empty();
        let constraints = if adds_no_constraints {
            self.system_constraints.clone()
        } else {
            Some(Arc::new(PlacementConstraints { servers, next, apart }))
        };
        ResolvedConstraints { preferred_home, constraints }
    }

    /// Returns the item's own `servers`, if that key constrains its placement. Warns if it only
    /// seems to.
    fn own_server_ids<'i>(
        &self,
        item: &'i ParsedItem,
        problems: &mut Problems,
    ) -> Option<&'i [LocatedValue<String>]> {
        let ids = item.constraints.servers.as_ref()?;
        if self.is_servers_key_a_constraint(item) {
            return Some(ids);
        }

        // Here `servers` is a setting for the item's script. If it lists only ids of servers, the
        // author probably meant it as a constraint.
        if ids.iter().all(|id| self.is_known_server_id(id)) {
            let message = "`servers` is passed to the item's script and does not restrict placement";
            let help = "to restrict placement, add `servers` to the system as well";
            problems.warning(&ids[0].at, message, help);
        }
        None
    }

    /// Returns the positions of the servers in `prefer`, in order and each once. Those that are not
    /// `allowed` are left out.
    fn resolve_preferred(
        &self,
        ids: &[LocatedValue<String>],
        allowed: Option<&[usize]>,
        problems: &mut Problems,
    ) -> Vec<usize> {
        let mut preferred = Vec::new();
        for id in ids {
            let Some(server) = self.find_server_in_system(id, "prefer", problems) else { continue };
            if allowed.is_some_and(|allowed| !allowed.contains(&server)) {
                let message = format!("`prefer` names `{id}`, which is not listed in `servers`");
                problems.warn_dangling(&id.at, message, "add the server to `servers`, or change `prefer`");
            } else if !preferred.contains(&server) {
                preferred.push(server);
            }
        }

        if let Some(first) = ids.first()
            && self.system.kind == SystemKind::Replicate
        {
            let name = &self.system.name;
            let message = format!("`prefer` has no effect in replicated system `{name}`");
            problems.warning(&first.at, message, "remove this key, or set `type` to \"shard\"");
        }
        preferred
    }

    /// Returns whether the key `servers` of an item constrains its placement. A script may
    /// have a setting of that name, so with scripts it counts only if the system has the key too.
    pub(super) fn is_servers_key_a_constraint(&self, item: &ParsedItem) -> bool {
        let Some(ids) = &item.constraints.servers else { return false };
        let can_be_constraint = self.system.servers.is_some() || !self.has_user_handler();
        // In an `ip` system the key is always a constraint. In other systems, a list with any name
        // that is no server id is left to the hooks as a setting.
        ip::is_ip(self.system) || (can_be_constraint && ids.iter().all(|id| self.is_known_server_id(id)))
    }

    fn has_user_handler(&self) -> bool {
        !self.system.is_services && handlers::is_user_defined(&handlers::alive_name(self.system))
    }

    fn is_known_server_id(&self, id: &LocatedValue<String>) -> bool {
        self.parsed.server_ids().any(|known| known == id.value)
    }

    fn resolve_servers(&self, ids: &[LocatedValue<String>], problems: &mut Problems) -> Vec<usize> {
        let mut servers = Vec::new();
        for id in ids {
            if let Some(server) = self.find_server_in_system(id, "servers", problems) {
                servers.push(server);
            }
        }

        servers.sort_unstable();
        servers.dedup();
        servers
    }

    /// Returns the position of a server that is a member of the system. `key` is the key that lists
    /// it.
    fn find_server_in_system(
        &self,
        id: &LocatedValue<String>,
        key: &str,
        problems: &mut Problems,
    ) -> Option<usize> {
        let Some(index) = self.parsed.server_position(&id.value) else {
            self.report_unknown_server(id, key, problems);
            return None;
        };

        if !self.members.get(index).is_some_and(|member| *member) {
            let name = &self.system.name;
            let message = format!("server `{id}` in `{key}` does not take part in system `{name}`");
            let help = format!("add \"{name}\" to the server's `systems`, or choose a different server");
            problems.warn_dangling(&id.at, message, help);
            return None;
        }
        Some(index)
    }

    fn report_unknown_server(&self, id: &LocatedValue<String>, key: &str, problems: &mut Problems) {
        let help = suggest(&id.value, "servers", self.parsed.server_ids());

        // An item in array form may begin with its home, as in ["node2", "10.0.0.1"]. An unknown
        // name in that place may be a mistyped address, so it is an error. The parser has stored
        // that name as `prefer`, so the form is recognized by the key path, such as
        // `cluster.system.ip.data[3][0]`.
        let is_array_form = matches!(id.at.path.steps()[..], [.., PathStep::Index(_), PathStep::Index(_)]);
        if is_array_form {
            problems.error(&id.at, format!("found \"{id}\", expected an IP address or a server id"), help);
        } else {
            problems.warn_dangling(&id.at, format!("found \"{id}\", expected a server id in `{key}`"), help);
        }
    }

    fn resolve_anti_affinity(&self, item: &ParsedItem, problems: &mut Problems) -> Vec<ItemId> {
        let system = &self.system.name;
        let mut apart = Vec::with_capacity(item.constraints.apart.len());
        for name in &item.constraints.apart {
            match self.find_item(&name.value) {
                Some(other) if other == item.name.value => {
                    let message = "an item cannot list itself in `apart`";
                    problems.warn_dangling(&name.at, message, "remove this entry");
                }
                Some(other) => apart.push(ItemId::of(&system.value, other)),
                None => {
                    let message = format!("`apart` has no effect: system `{system}` has no item \"{name}\"");
                    problems.warning(&name.at, message, "run `flip status` to list the system's items");
                    // With a built-in handler the name is kept, although no item has it now. With a
                    // script it is dropped, because it may be a setting for the script rather than
                    // an item's name.
                    if !self.has_user_handler() {
                        apart.push(ItemId::of(&system.value, &name.value));
                    }
                }
            }
        }
        apart
    }

    /// Returns the name of the item that has this name or address.
    fn find_item(&self, text: &str) -> Option<&'p str> {
        let names = self.item_names.get_or_init(|| index_item_names(self.system));
        if let Some(name) = names.get(text) {
            return Some(name);
        }

        let address = parse_vip(text).ok()?.addr();
        names.get(&address.to_string()).copied()
    }
}

/// Returns the name of each item, by its name and by its addresses.
fn index_item_names(system: &ParsedSystem) -> SortedMap<String, &str> {
    let mut all = SortedMap::new();
    for item in &system.items {
        let name = item.name.value.as_str();
        all.extend(item.addresses.iter().map(|part| (part.net.addr().to_string(), name)));
        all.insert(name.to_owned(), name);
    }
    all
}
