//! Gives each item of a program's system a position that no other item of that system ever has.
//!
//! A hook gets only a position, and a program may share its state between the instances of a
//! system. So each new instance gets the list of all items that this node has known, with the new
//! ones at its end. It serves only those that no earlier instance does.

use std::collections::BTreeMap;

use flip_core::config::{ItemList, System as Spec};

use crate::flip::registry::Registry;

/// The items that each system has had, by the name of the system.
pub(super) struct GuestItems(BTreeMap<String, ItemList>);

impl GuestItems {
    /// Begins with the systems of the file. A position then also stays the same across a restart
    /// after an earlier item was removed.
    pub(super) fn of(file_systems: &[Spec]) -> Self {
        Self(file_systems.iter().map(|system| (system.name.clone(), system.items.clone())).collect())
    }

    /// Returns the system as an instance gets it that is to serve the items of `unserved`.
    pub(super) fn list_for(&mut self, registry: &Registry, unserved: &Spec) -> Spec {
        if !registry.is_guest(unserved) {
            return unserved.clone();
        }

        let known = self.0.entry(unserved.name.clone()).or_default();
        for item in unserved.items.iter() {
            match known.position_of(item.id) {
                Some(position) => *known.edit(position) = item.clone(),
                None => known.push(item.clone()),
            }
        }
        unserved.with_items(known.clone())
    }
}
