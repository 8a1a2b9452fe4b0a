//! The limits for the placement of an item: the keys `prefer`, `servers` and `apart`.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use jsonc_parser::ast::Value;

use super::nearest::nearest;
use super::problem::Problems;
use super::raw::{Fields, Node, clip, list};
use super::source::Spanned;
use super::written::{Written, WrittenItem, WrittenSystem};
use super::{Item, SystemKind, bounds, handlers, ip, parse_vip};
use crate::base::id::ItemId;

/// The limits for the placement of an item, beside its home.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placing {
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
        let servers = self.placing.as_ref().and_then(|placing| placing.servers.as_ref());
        servers.is_none_or(|servers| servers.binary_search(&server).is_ok())
    }

    /// Returns these servers without those that may not hold the item. The position of a server is
    /// its place in the row.
    pub(crate) fn among(&self, servers: &[bool]) -> Vec<bool> {
        servers.iter().enumerate().map(|(server, is_in)| *is_in && self.may_be_on(server)).collect()
    }
}

/// The keys as written.
#[derive(Debug, Default)]
pub(super) struct WrittenPlacing {
    /// Ids of servers. The first one is the home.
    pub(in crate::config) prefer: Vec<Spanned<String>>,
    pub(in crate::config) servers: Option<Vec<Spanned<String>>>,
    pub(in crate::config) apart: Vec<Spanned<String>>,
}

/// Reads the keys of an item with addresses.
pub(super) fn read(fields: &Fields, problems: &mut Problems) -> WrittenPlacing {
    let apart = fields.get("apart").map(|node| names(node, "the name of an item", problems));
    WrittenPlacing {
        prefer: prefer(fields, problems),
        servers: fields.get("servers").map(|node| names(node, "the id of a server", problems)),
        apart: apart.unwrap_or_default(),
    }
}

/// Reads the keys of an item without addresses. Earlier releases passed `servers` and `apart` to
/// its hooks, with any value.
pub(super) fn read_named(fields: &Fields, problems: &mut Problems) -> WrittenPlacing {
    let is_text = |value: &Value| matches!(value, Value::StringLit(_));
    let is_list = |node: &&Node| match node.value {
        Value::Array(array) => !array.elements.is_empty() && array.elements.iter().all(is_text),
        value => is_text(value),
    };
    let mut texts = |key| Some(names(fields.get(key).filter(is_list)?, "a text", problems));
    let (servers, apart) = (texts("servers"), texts("apart").unwrap_or_default());
    WrittenPlacing { prefer: prefer(fields, problems), servers, apart }
}

fn prefer(fields: &Fields, problems: &mut Problems) -> Vec<Spanned<String>> {
    fields.get("prefer").map(|node| names(node, "the id of a server", problems)).unwrap_or_default()
}

/// Reads one name, or an array of them.
pub(super) fn names(node: &Node, what: &str, problems: &mut Problems) -> Vec<Spanned<String>> {
    let elements = match node.value {
        Value::Array(_) => node.elements(what, problems).unwrap_or_default(),
        _ => vec![node.clone()],
    };
    if elements.len() > bounds::NAMES {
        let message = format!("found {} names, expected at most {}", elements.len(), bounds::NAMES);
        problems.error(&node.at, message);
        return Vec::new();
    }
    elements.iter().filter_map(|element| element.text(what, problems)).collect()
}

/// Finds the servers and items that the items of one system name.
pub(super) struct Resolver<'w> {
    written: &'w Written,
    system: &'w WrittenSystem,
    /// For each server, whether it takes part in the system.
    members: &'w [bool],
    /// The limits that the system sets for items without limits of their own.
    of_system: Option<Arc<Placing>>,
    /// The names of the items, by name and address.
    items: OnceCell<BTreeMap<String, &'w str>>,
}

impl<'w> Resolver<'w> {
    pub(super) fn new(
        written: &'w Written,
        system: &'w WrittenSystem,
        members: &'w [bool],
        problems: &mut Problems,
    ) -> Self {
        let mut resolver = Self { written, system, members, of_system: None, items: OnceCell::new() };
        let servers = system.servers.as_ref().map(|ids| resolver.servers(ids, problems));
        resolver.of_system =
            servers.map(|servers| Arc::new(Placing { servers: Some(servers), ..Placing::default() }));
        resolver
    }

    /// Returns the home that an item names, and its limits.
    pub(super) fn resolve(
        &self,
        item: &WrittenItem,
        problems: &mut Problems,
    ) -> (Option<usize>, Option<Arc<Placing>>) {
        let given = &item.placing;
        let own = given.servers.as_ref().filter(|_| self.is_limited(item));
        if let (Some(ids), None) = (&given.servers, own)
            && ids.iter().all(|id| self.is_server(id))
        {
            let message =
                "`servers` is a setting for the item's script here, and does not limit its placement";
            let help = "to limit that, add `servers` to the system as well";
            problems.warning(&ids[0].at, message, help);
        }
        let servers = match own {
            Some(ids) => Some(self.servers(ids, problems)),
            None => self.of_system.as_ref().and_then(|placing| placing.servers.clone()),
        };
        let allowed = |server: &usize| servers.as_ref().is_none_or(|servers| servers.contains(server));
        let mut prefer = Vec::new();
        for id in &given.prefer {
            let Some(server) = self.member(id, "that is its home", problems) else { continue };
            if !allowed(&server) {
                let message = format!("server `{}` is preferred, and is not in `servers`", clip(&id.value));
                problems.stray(&id.at, message, "add it there, or prefer another one");
            } else if !prefer.contains(&server) {
                prefer.push(server);
            }
        }
        if let Some(first) = given.prefer.first().filter(|_| self.system.kind == SystemKind::Replicate) {
            let name = clip(&self.system.name.value);
            let message = format!("a home has no effect in system `{name}`: every server holds every item");
            problems.warning(&first.at, message, "remove it, or set `type` to \"shard\"");
        }
        let home = prefer.first().copied();
        let next = prefer.split_off(prefer.len().min(1));
        let apart = self.apart(item, problems);
        let limits = match (&own, next.is_empty() && apart.is_empty()) {
            (None, true) => self.of_system.clone(),
            (..) => Some(Arc::new(Placing { servers, next, apart })),
        };
        (home, limits)
    }

    /// Returns whether the key `servers` of an item says where it may be. Scripts had settings of that
    /// name before flip had the key, so there it counts only if their system has the key too.
    pub(super) fn is_limited(&self, item: &WrittenItem) -> bool {
        let Some(ids) = &item.placing.servers else { return false };
        let is_asked_for =
            self.system.servers.is_some() || !handlers::is_of_users(&handlers::alive_name(self.system));
        ip::is_ip(self.system) || is_asked_for && ids.iter().all(|id| self.is_server(id))
    }

    fn is_server(&self, id: &Spanned<String>) -> bool {
        self.written.servers.iter().any(|server| server.id.value == id.value)
    }

    fn servers(&self, ids: &[Spanned<String>], problems: &mut Problems) -> Vec<usize> {
        let mut servers: Vec<_> =
            ids.iter().filter_map(|id| self.member(id, "that may hold it", problems)).collect();
        servers.sort_unstable();
        servers.dedup();
        servers
    }

    /// Returns the position of a server that takes part in the system.
    fn member(&self, id: &Spanned<String>, role: &str, problems: &mut Problems) -> Option<usize> {
        let known = || self.written.servers.iter().map(|server| server.id.value.as_str());
        let Some(index) = known().position(|known| known == id.value) else {
            let in_list = ip::is_ip(self.system)
                && id.at.path.ends_with(']')
                && id.at.path.contains(".data[")
                && !id.at.path.contains(".prefer")
                && !id.at.path.contains(".servers");
            let what = if in_list { "an address, or the id of the server" } else { "the id of the server" };
            let help = match nearest(&id.value, known()) {
                Some(near) => format!("did you mean \"{near}\"?"),
                None => format!("the servers are {}", list(known())),
            };
            let message = format!("found \"{}\", expected {what} {role}", clip(&id.value));
            if in_list {
                // It may be an address with a slip.
                problems.error_help(&id.at, message, help);
            } else {
                problems.stray(&id.at, message, help);
            }
            return None;
        };
        if !self.members.get(index).is_some_and(|member| *member) {
            let name = clip(&self.system.name.value);
            let verb = if role.ends_with("home") { "is preferred" } else { "is in `servers`" };
            let message =
                format!("server `{}` {verb}, and takes no part in system `{name}`", clip(&id.value));
            let help = format!("add \"{name}\" to its `systems`, or name a server that has it");
            problems.stray(&id.at, message, help);
            return None;
        }
        Some(index)
    }

    fn apart(&self, item: &WrittenItem, problems: &mut Problems) -> Vec<ItemId> {
        let mut apart = Vec::with_capacity(item.placing.apart.len());
        for name in &item.placing.apart {
            let items = self.items.get_or_init(|| by_name(self.system));
            let known = items.get(&name.value).or_else(|| {
                let address = parse_vip(&name.value).ok()?.addr();
                items.get(&address.to_string())
            });
            if known.is_none() {
                let message = format!(
                    "system `{}` has no item \"{}\", so nothing is kept apart from it",
                    clip(&self.system.name.value),
                    clip(&name.value)
                );
                problems.warning(&name.at, message, "name an item of the same system as in `flip status`");
            } else if known.is_some_and(|known| *known == item.name.value) {
                let message = "the item is to be apart from itself; expected another item";
                problems.stray(&name.at, message, "remove it");
                continue;
            }
            if known.is_none() && handlers::is_of_users(&handlers::alive_name(self.system)) {
                continue;
            }
            let known = known.map_or(name.value.as_str(), |known| known);
            apart.push(ItemId::of(&self.system.name.value, known));
        }
        apart
    }
}

/// Returns the name of each item, by its name and by its addresses.
fn by_name(system: &WrittenSystem) -> BTreeMap<String, &str> {
    let mut all = BTreeMap::new();
    for item in &system.items {
        let name = item.name.value.as_str();
        all.extend(item.parts.iter().map(|part| (part.net.addr().to_string(), name)));
        all.insert(name.to_owned(), name);
    }
    all
}
