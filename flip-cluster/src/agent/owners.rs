//! Works out the owner of each item, for readers that never wait for the node.
//!
//! Each member reports to all others which items are active on it. The `OwnerTable` keeps the last
//! report of each, and recomputes the owner only for the items that enter or leave a report. So the
//! cost of an update grows only with the changes. After each update, the agent publishes an
//! immutable `OwnerSnapshot` for each system.
//!
//! Servers and items are known by their *position* in the config, which a new config may change.

mod snapshot;

use std::collections::BTreeMap;
use std::sync::Arc;

use flip_core::config::Config;
use flip_core::id::ItemId;
use flip_core::internal::item_owner;
use flip_core::{Node, Time};

use self::snapshot::ItemNames;
pub(crate) use self::snapshot::{MembersByPosition, OwnerSnapshot};
use crate::member::Member;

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
    /// For each item, the position of its owner.
    owner_positions: Vec<Option<u32>>,
}

/// The items that a server has reported as active.
#[derive(Default)]
struct ServerReport {
    /// The server's generation and the sequence number of its report. None unless the server is a
    /// member that is up.
    version: Option<(u64, u32)>,
    /// Each item with the time at which it became active there, sorted.
    items: Vec<(ItemId, Time)>,
}

impl ServerReport {
    /// Returns the items that only one of two reports has, or that they have with different times.
    fn differences(&self, other: &Self) -> Vec<ItemId> {
        let (mut ours, mut theirs) = (&self.items[..], &other.items[..]);
        let mut differences = Vec::new();
        while let ([our, our_rest @ ..], [their, their_rest @ ..]) = (ours, theirs) {
            if our != their {
                differences.push(our.min(their).0);
            }
            ours = if our <= their { our_rest } else { ours };
            theirs = if their <= our { their_rest } else { theirs };
        }

        differences.extend(ours.iter().chain(theirs).map(|(item, _)| *item));
        differences
    }
}

impl OwnerTable {
    /// Brings the owners up to date with the node, which runs `config`. `members` has an entry for
    /// each position, which is `None` unless that server is a member that is up.
    pub(super) fn update(&mut self, node: &Node, config: &Arc<Config>, members: &[Option<Member>]) {
        if self.config.as_ref().is_none_or(|known| !Arc::ptr_eq(known, config)) {
            self.switch_config(node, config, members);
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
            for item in previous.differences(report) {
                let Some(at) = node.item_ref(item) else { continue };
                let owner = item_owner(node, item, is_member);
                self.systems[at.system].owner_positions[at.item] = owner.map(|server| server as u32);
            }
        }
    }

    pub(super) fn snapshot(&self, system: usize, members: &MembersByPosition) -> OwnerSnapshot {
        let SystemOwners { names, owner_positions } = &self.systems[system];
        OwnerSnapshot {
            names: Arc::clone(names),
            owner_positions: owner_positions.clone(),
            members: Arc::clone(members),
        }
    }

    /// Switches to a new config. Only the owners of systems with other items, and those that have
    /// left the config, are looked up again.
    fn switch_config(&mut self, node: &Node, config: &Arc<Config>, members: &[Option<Member>]) {
        let previous = self.config.replace(Arc::clone(config));
        let previous_servers = previous.iter().flat_map(|previous| &previous.servers);
        let positions: BTreeMap<_, _> = config.servers.iter().map(|server| &server.id).zip(0..).collect();
        let moved_to: Vec<Option<u32>> =
            previous_servers.map(|server| positions.get(&server.id).copied()).collect();

        let reports = std::mem::take(&mut self.reports);
        self.reports.resize_with(config.servers.len(), ServerReport::default);
        for (report, position) in reports.into_iter().zip(&moved_to) {
            if let Some(position) = position {
                self.reports[*position as usize] = report;
            }
        }

        let look_up =
            |item| item_owner(node, item, |server| members[server].is_some()).map(|server| server as u32);
        let mut known = std::mem::take(&mut self.systems);
        for system in &config.systems {
            let owners = match known.iter().position(|known| known.names.matches(system)) {
                Some(position) => {
                    let mut owners = known.swap_remove(position);
                    for (owner, item) in owners.owner_positions.iter_mut().zip(&owners.names.ids) {
                        *owner =
                            owner.and_then(|server| moved_to[server as usize].or_else(|| look_up(*item)));
                    }
                    owners
                }
                None => SystemOwners {
                    names: Arc::new(ItemNames::new(system)),
                    owner_positions: system.items.iter().map(|item| look_up(item.id)).collect(),
                },
            };
            self.systems.push(owners);
        }
    }

    /// Clears the owners and the reports, so that `update` reads every report as new.
    fn forget_owners(&mut self) {
        self.reports.clear();
        for system in &mut self.systems {
            system.owner_positions = vec![None; system.names.ids.len()];
        }
    }
}
