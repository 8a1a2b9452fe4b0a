//! An immutable copy of the owners of one system's items. The agent (flip's side of a program that
//! embeds it) publishes a new copy after each change, and the program reads it without waiting, for
//! example to route each request.
//!
//! A snapshot is cheap to make: it shares the items with the node's config, and the members and
//! most owners with earlier snapshots.

use std::collections::VecDeque;
use std::sync::Arc;

use flip_core::config::ItemList;
use flip_core::id::ItemId;

use super::column::OwnerColumn;
use crate::member::Member;

/// The members that are up, by their position in the config.
pub(crate) type MembersByPosition = Arc<[Option<Member>]>;

/// The items of one system, with their owners.
#[derive(Clone, Default)]
pub(super) struct SystemOwners {
    pub(super) name: Arc<str>,
    pub(super) items: ItemList,
    /// So many items at the beginning have their position as their name, as shards usually do.
    pub(super) numbered_len: usize,
    pub(super) owners: OwnerColumn,
}

impl SystemOwners {
    pub(super) fn new(name: &str) -> Self {
        Self { name: name.into(), ..Self::default() }
    }
}

/// A snapshot of the owners of one system's items.
#[derive(Default)]
pub(crate) struct OwnerSnapshot {
    pub(super) system: SystemOwners,
    pub(super) members: MembersByPosition,
}

impl OwnerSnapshot {
    pub(crate) fn of_name(&self, name: &str) -> Option<Member> {
        let id = ItemId::of(&self.system.name, name);
        self.owner_at(self.system.items.position_of(id)?).cloned()
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        let items = &self.system.items;
        items.position_of(ItemId::of(&self.system.name, name)).is_some_and(|at| at < items.named_len())
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.system.items.iter().take(self.system.items.named_len()).map(|item| item.name.as_str())
    }

    /// Returns the owner of the item whose name is this number.
    pub(crate) fn of_number(&self, number: u32) -> Option<Member> {
        if (number as usize) < self.system.numbered_len {
            self.owner_at(number as usize).cloned()
        } else {
            self.of_name(&number.to_string())
        }
    }

    /// Returns the items whose owners are not those of `known`, in the order of the system.
    pub(crate) fn changes_since(&self, known: &Self) -> VecDeque<(Box<str>, Option<Member>)> {
        let (old_items, items) = (&known.system.items, &self.system.items);
        let item_changes = old_items.changes_to(items);

        let mut changes = Vec::new();
        for before in 0..old_items.len() {
            // An item that was removed has lost its owner too.
            let after = item_changes.new_position(before);
            let owner = after.and_then(|after| self.owner_at(after));
            if owner != known.owner_at(before) {
                changes.push((after.unwrap_or(before), &old_items[before].name, owner));
            }
        }
        for &added in item_changes.added() {
            changes.extend(self.owner_at(added).map(|owner| (added, &items[added].name, Some(owner))));
        }

        changes.sort_unstable_by_key(|(position, name, _)| (*position, *name));
        changes.into_iter().map(|(_, name, owner)| (name.as_str().into(), owner.cloned())).collect()
    }

    fn owner_at(&self, item: usize) -> Option<&Member> {
        self.members[self.system.owners.get(item)?].as_ref()
    }
}
