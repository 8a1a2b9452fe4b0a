//! An immutable copy of the owners of one system's items. The agent (flip's side of a program that
//! embeds it) publishes a new copy after each change, and the program reads it without waiting, for
//! example to route each request.
//!
//! Members and items are known by their *position* in the config, so a snapshot is cheap to make:
//! it copies one number for each item, and shares the names and the members with earlier snapshots.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use flip_core::config::System;
use flip_core::id::ItemId;

use crate::member::Member;

/// The members that are up, by their position in the config.
pub(crate) type MembersByPosition = Arc<[Option<Member>]>;

/// A snapshot of the owners of one system's items.
#[derive(Default)]
pub(crate) struct OwnerSnapshot {
    pub(super) names: Arc<ItemNames>,
    /// For each item, the position of its owner.
    pub(super) owner_positions: Vec<Option<u32>>,
    pub(super) members: MembersByPosition,
}

impl OwnerSnapshot {
    pub(crate) fn of_name(&self, name: &str) -> Option<Member> {
        self.owner_at(*self.names.by_name.get(name)?)
    }

    /// Returns the owner of the item whose name is this number.
    pub(crate) fn of_number(&self, number: u32) -> Option<Member> {
        let position = (*self.names.by_number.get(number as usize)?)?;
        self.owner_at(position)
    }

    /// Returns the items whose owners are not those of `known`, in the order of the system.
    pub(crate) fn changes_since(&self, known: &Self) -> VecDeque<(Box<str>, Option<Member>)> {
        let mut changes = Vec::new();
        for (name, position) in &self.names.by_name {
            let owner = self.owner_at(*position);
            if owner != known.of_name(name) {
                changes.push((*position, name.clone(), owner));
            }
        }

        // An item that was removed has lost its owner too.
        if !Arc::ptr_eq(&self.names, &known.names) {
            for (name, position) in &known.names.by_name {
                if !self.names.by_name.contains_key(name) && known.owner_at(*position).is_some() {
                    changes.push((*position, name.clone(), None));
                }
            }
        }

        changes.sort_unstable_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
        changes.into_iter().map(|(_, name, owner)| (name, owner)).collect()
    }

    fn owner_at(&self, item: u32) -> Option<Member> {
        let server = self.owner_positions[item as usize]?;
        self.members[server as usize].clone()
    }
}

/// The positions of a system's items. Snapshots share them.
#[derive(Default)]
pub(super) struct ItemNames {
    pub(super) ids: Vec<ItemId>,
    by_name: HashMap<Box<str>, u32>,
    /// The positions of the items whose name is a number below the count of items, as for shards.
    by_number: Vec<Option<u32>>,
}

impl ItemNames {
    pub(super) fn new(system: &System) -> Self {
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

    pub(super) fn matches(&self, system: &System) -> bool {
        self.ids.iter().eq(system.items.iter().map(|item| &item.id))
    }
}
