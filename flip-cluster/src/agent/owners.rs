//! Works out the owner of each item, for readers that never wait for the node.
//!
//! Each member reports to all others which items are active on it. The `OwnerTable` keeps the last
//! report of each, and recomputes the owner only for the items that enter or leave a report. So the
//! cost of an update grows only with the changes. After each update, the agent publishes an
//! immutable `OwnerSnapshot` for each system.
//!
//! Servers and items are known by their *position* in the config, which a new config may change.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use flip_core::config::{Config, System};
use flip_core::id::ItemId;
use flip_core::internal::item_owner;
use flip_core::{Node, Time};

use crate::member::Member;

/// The members that are up, by their position in the config.
pub(super) type MembersByPosition = Arc<[Option<Member>]>;

/// A snapshot of the owners of one system's items.
#[derive(Default)]
pub(crate) struct OwnerSnapshot {
    names: Arc<ItemNames>,
    /// For each item, the position of its owner.
    servers: Vec<Option<u32>>,
    members: MembersByPosition,
}

impl OwnerSnapshot {
    pub(crate) fn of_name(&self, name: &str) -> Option<Member> {
        self.at(*self.names.by_name.get(name)?)
    }

    /// Returns the owner of the item whose name is this number.
    pub(crate) fn of_number(&self, number: u32) -> Option<Member> {
        let position = (*self.names.by_number.get(number as usize)?)?;
        self.at(position)
    }

    /// Returns the items whose owners are not those of `known`, in the order of the system.
    pub(crate) fn changes_since(&self, known: &Self) -> VecDeque<(Box<str>, Option<Member>)> {
        let mut changes = Vec::new();
        for (name, position) in &self.names.by_name {
            let owner = self.at(*position);
            if owner != known.of_name(name) {
                changes.push((*position, name.clone(), owner));
            }
        }

        // An item that was removed has lost its owner too.
        if !Arc::ptr_eq(&self.names, &known.names) {
            for (name, position) in &known.names.by_name {
                if !self.names.by_name.contains_key(name) && known.at(*position).is_some() {
                    changes.push((*position, name.clone(), None));
                }
            }
        }

        changes.sort_unstable_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
        changes.into_iter().map(|(_, name, owner)| (name, owner)).collect()
    }

    fn at(&self, item: u32) -> Option<Member> {
        let server = self.servers[item as usize]?;
        self.members[server as usize].clone()
    }
}

/// The positions of a system's items. Snapshots share them.
#[derive(Default)]
struct ItemNames {
    ids: Vec<ItemId>,
    by_name: HashMap<Box<str>, u32>,
    /// The positions of the items whose name is a number below the count of items, as for shards.
    by_number: Vec<Option<u32>>,
}

impl ItemNames {
    fn new(system: &System) -> Self {
        let mut names = Self { by_number: vec![None; system.items.len()], ..Self::default() };
        for (position, item) in (0..).zip(&system.items) {
            names.ids.push(item.id);
            names.by_name.insert(item.name.as_str().into(), position);

            if let Ok(number) = item.name.parse::<usize>()
                && let Some(slot) = names.by_number.get_mut(number)
            {
                *slot = Some(position);
            }
        }
        names
    }

    fn matches(&self, system: &System) -> bool {
        self.ids.iter().eq(system.items.iter().map(|item| &item.id))
    }
}

/// The owners of all items, as of the last update.
#[derive(Default)]
pub(super) struct OwnerTable {
    /// The config that the positions refer to.
    config: Option<Arc<Config>>,
    systems: Vec<SystemOwners>,
    /// By the position of the server.
    reports: Vec<ServerReport>,
    has_quorum: bool,
}

struct SystemOwners {
    names: Arc<ItemNames>,
    servers: Vec<Option<u32>>,
}

impl SystemOwners {
    fn new(system: &System) -> Self {
        Self { names: Arc::new(ItemNames::new(system)), servers: Vec::new() }
    }
}

/// The items that a server has reported as active.
#[derive(Default)]
struct ServerReport {
    /// The server's generation (the number of its run) and the sequence number of its report. None
    /// unless the server is a member that is up.
    version: Option<(u64, u32)>,
    /// Each item with the time at which it became active there, sorted.
    items: Vec<(ItemId, Time)>,
}

impl ServerReport {
    /// Returns the items of this report that `other` lacks, or has with another time.
    fn difference(&self, other: &Self) -> impl Iterator<Item = ItemId> {
        self.items.iter().filter(|item| other.items.binary_search(item).is_err()).map(|(id, _)| *id)
    }
}

impl OwnerTable {
    /// Brings the owners up to date with the node, which runs `config`. `members` has an entry for
    /// each position, which is `None` unless that server is a member that is up.
    pub(super) fn update(&mut self, node: &Node, config: &Arc<Config>, members: &[Option<Member>]) {
        if self.config.as_ref().is_none_or(|known| !Arc::ptr_eq(known, config)) {
            self.follow_config(config);
        }

        // Without a quorum nobody is declared dead, so the reports of others may be of any age, and
        // do not count. So all owners are computed anew when the quorum comes or goes.
        let has_quorum = node.has_quorum();
        if has_quorum != self.has_quorum {
            self.has_quorum = has_quorum;
            self.forget_owners();
        }
        self.reports.resize_with(config.servers.len(), ServerReport::default);

        let is_member = |server: usize| members[server].is_some();
        for (server, report) in self.reports.iter_mut().enumerate() {
            let version = if is_member(server) { node.facts_version(server) } else { None };
            if version == report.version {
                continue;
            }

            let items = if version.is_some() { node.active_item_ids(server).collect() } else { Vec::new() };
            let previous = std::mem::replace(report, ServerReport { version, items });

            // Only an item that has entered or left this report can have another owner.
            for item in previous.difference(report).chain(report.difference(&previous)) {
                let Some(at) = node.item_ref(item) else { continue };
                let owner = item_owner(node, item, is_member);
                self.systems[at.system].servers[at.item] = owner.map(|server| server as u32);
            }
        }
    }

    pub(super) fn snapshot(&self, system: usize, members: &MembersByPosition) -> OwnerSnapshot {
        let SystemOwners { names, servers } = &self.systems[system];
        OwnerSnapshot { names: Arc::clone(names), servers: servers.clone(), members: Arc::clone(members) }
    }

    /// Switches to a new config. The owners stay valid only if it has the same items, and all known
    /// servers keep their positions.
    fn follow_config(&mut self, config: &Arc<Config>) {
        let has_same_items = self.systems.len() == config.systems.len()
            && self.systems.iter().zip(&config.systems).all(|(known, system)| known.names.matches(system));
        let keeps_servers =
            self.config.as_ref().is_some_and(|previous| keeps_server_positions(previous, config));
        self.config = Some(Arc::clone(config));

        if !has_same_items {
            self.systems = config.systems.iter().map(SystemOwners::new).collect();
        }
        if !has_same_items || !keeps_servers {
            self.forget_owners();
        }
    }

    /// Clears the owners and the reports, so that `update` reads every report as new.
    fn forget_owners(&mut self) {
        self.reports.clear();
        for system in &mut self.systems {
            system.servers = vec![None; system.names.ids.len()];
        }
    }
}

/// Returns whether each server of `previous` has the same position in `config`.
fn keeps_server_positions(previous: &Config, config: &Config) -> bool {
    let previous_ids = previous.servers.iter().map(|server| &server.id);
    let ids = config.servers.iter().map(|server| &server.id);
    ids.take(previous.servers.len()).eq(previous_ids)
}
