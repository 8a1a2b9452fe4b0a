//! Works out the owner of each item, for readers that never wait for the node.
//!
//! Each member reports to all others which items are active on it. The `OwnerTable` looks up the
//! owner only of the items that enter or leave a report, or the config. So the cost of an update
//! grows only with the changes. After each update, the agent publishes an immutable `OwnerSnapshot`
//! for each system.
//!
//! Servers and items are known by their *position* in the config, which a new config may change.

mod column;
mod snapshot;

use std::sync::Arc;

use flip_core::Node;
use flip_core::config::{Config, ItemList};
use flip_core::id::ItemId;
use flip_core::internal::item_owner;

use self::snapshot::SystemOwners;
pub(crate) use self::snapshot::{MembersByPosition, OwnerSnapshot};
use crate::member::Member;

/// The owners of all items, as of the last update.
#[derive(Default)]
pub(super) struct OwnerTable {
    /// The config that the positions refer to.
    config: Option<Arc<Config>>,
    systems: Vec<SystemOwners>,
    /// By server, the generation whose report counts; none unless it is a member that is up.
    reporters: Vec<Option<u64>>,
    /// The node's `item_report_count`.
    report_count: u64,
    has_quorum: bool,
}

impl OwnerTable {
    /// Brings the owners up to date with the node. `members` has an entry for each server, which is
    /// `None` unless that is a member that is up.
    pub(super) fn update(&mut self, node: &Node, members: &[Option<Member>]) {
        let look_up = |item| item_owner(node, item, |server| members[server].is_some());
        if self.config.as_ref().is_none_or(|known| !Arc::ptr_eq(known, node.config())) {
            self.switch_config(node.config(), look_up);
        }

        let changed_reporters = self.update_reporters(node, members);
        let known_count = std::mem::replace(&mut self.report_count, node.item_report_count());
        // Without a quorum nobody is declared dead, so the reports of others may be of any age, and
        // do not count. So all owners are looked up when the quorum comes or goes.
        let had_quorum = std::mem::replace(&mut self.has_quorum, node.has_quorum());
        let Some(reported) = node.items_reported_since(known_count).filter(|_| had_quorum == self.has_quorum)
        else {
            return self.systems.iter_mut().for_each(|system| system.look_up_where(|_| true, look_up));
        };

        let gone: Vec<_> =
            changed_reporters.iter().filter(|(_, counted)| *counted).map(|(it, _)| *it).collect();
        if !gone.is_empty() {
            for system in &mut self.systems {
                system.look_up_where(|owner| owner.is_some_and(|owner| gone.contains(&owner)), look_up);
            }
        }

        let of_new_reporters = changed_reporters.iter().flat_map(|(server, _)| node.active_item_ids(*server));
        for item in reported.chain(of_new_reporters.map(|(item, _)| item)) {
            if let Some(at) = node.item_ref(item) {
                self.systems[at.system].owners.set(at.item, look_up(item));
            }
        }
    }

    /// Returns the servers whose report has begun or ceased to count, or is that of a new
    /// generation, each with whether an earlier report has counted.
    fn update_reporters(&mut self, node: &Node, members: &[Option<Member>]) -> Vec<(usize, bool)> {
        let mut changed = Vec::new();
        for (server, known) in self.reporters.iter_mut().enumerate() {
            let version = members[server].as_ref().and_then(|_| node.facts_version(server));
            let generation = version.map(|(generation, _)| generation);
            if generation != *known {
                changed.push((server, known.is_some()));
                *known = generation;
            }
        }
        changed
    }

    pub(super) fn snapshot(&self, system: usize, members: &MembersByPosition) -> OwnerSnapshot {
        OwnerSnapshot { system: self.systems[system].clone(), members: Arc::clone(members) }
    }

    /// Switches to a new config. Only the owners of new items, and those that have left the config,
    /// are looked up.
    fn switch_config(&mut self, config: &Arc<Config>, look_up: impl Fn(ItemId) -> Option<usize> + Copy) {
        let previous = self.config.replace(Arc::clone(config));
        let moved_to =
            previous.map_or_else(Vec::new, |previous| previous.servers.positions_in(&config.servers));
        let keeps_servers = moved_to.iter().enumerate().all(|(before, after)| *after == Some(before));

        let reporters = std::mem::replace(&mut self.reporters, vec![None; config.servers.len()]);
        for (generation, position) in reporters.into_iter().zip(&moved_to) {
            if let Some(position) = position {
                self.reporters[*position] = generation;
            }
        }

        let mut known = std::mem::take(&mut self.systems);
        for system in &config.systems {
            let position = known.iter().position(|known| *known.name == system.name);
            let mut owners =
                position.map_or_else(|| SystemOwners::new(&system.name), |at| known.swap_remove(at));
            if !keeps_servers {
                owners.follow_servers(&moved_to, look_up);
            }
            owners.switch_items(&system.items, look_up);
            self.systems.push(owners);
        }
    }
}

impl SystemOwners {
    /// Looks up the owners of the items whose present owner `is_outdated`.
    fn look_up_where(
        &mut self,
        is_outdated: impl Fn(Option<usize>) -> bool,
        look_up: impl Fn(ItemId) -> Option<usize>,
    ) {
        for item in 0..self.items.len() {
            if is_outdated(self.owners.get(item)) {
                self.owners.set(item, look_up(self.items[item].id));
            }
        }
    }

    /// Gives each owner its new position. If it has none, the item may have another owner.
    fn follow_servers(&mut self, moved_to: &[Option<usize>], look_up: impl Fn(ItemId) -> Option<usize>) {
        for item in 0..self.items.len() {
            if let Some(owner) = self.owners.get(item) {
                self.owners.set(item, moved_to[owner].or_else(|| look_up(self.items[item].id)));
            }
        }
    }

    fn switch_items(&mut self, items: &ItemList, look_up: impl Fn(ItemId) -> Option<usize>) {
        let changes = self.items.changes_to(items);
        if changes.keeps_positions() {
            for item in changes.added() {
                self.owners.set(*item, look_up(items[*item].id));
            }
        } else {
            let mut owners = (0..self.items.len()).map(|item| self.owners.get(item)).collect();
            changes.apply_to(&mut owners, |item| look_up(items[item].id));
            self.owners = owners.into_iter().collect();
            self.numbered_len = 0;
        }

        let is_numbered = |at: &usize| items[*at].name == at.to_string();
        self.numbered_len += (self.numbered_len..items.len()).take_while(is_numbered).count();
        self.items = items.clone();
    }
}
