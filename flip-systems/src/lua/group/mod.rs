//! What the daemon keeps for items that are groups of resources, beside their script
//! (`library/resource_group.lua`), which reaches it through `flip.group`.

mod addresses;
mod watch;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use flip_core::config::{Config, SystemKind};
use flip_core::id::ItemId;
use flip_runtime::os::lock;
use serde_json::{Map, Value};

pub(super) use self::addresses::ItemAddresses;
pub(crate) use self::addresses::ServiceSystem;

/// One resource of an item on one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceReport {
    /// Its name.
    pub name: String,
    /// `running`, `starting`, `stopping`, `stopped`, `pending` or `failed`.
    pub state: String,
    /// How often it has failed since the daemon's start, or since `flip retry`.
    pub failures: u32,
    /// The reason of the last failure.
    pub reason: Option<String>,
}

/// The groups of all systems.
#[derive(Default)]
pub struct Groups(Mutex<BTreeMap<ItemId, Group>>);

#[derive(Default)]
pub(super) struct Group {
    /// What the script remembers from its `alive` until its `down`.
    pub(super) notes: Map<String, Value>,
    pub(super) resources: Vec<ResourceReport>,
    /// None unless a node runs the item, and flip itself adds its addresses.
    pub(super) addresses: Option<Arc<ItemAddresses>>,
    /// The number of servers that run it; none unless it is replicated.
    pub(super) clone_count: Option<usize>,
    /// The script's last answer to each question of the daemon.
    pub(super) answers: Map<String, Value>,
    pub(super) watches: watch::UnitWatches,
}

/// The note with the name of the resource from which the next `alive` restarts the group.
const RESTART_NOTE: &str = "restart";
/// The note that the others come from the guard's file, which may lack the last start.
const SAVED_COPY_NOTE: &str = "is_saved_copy";

impl Groups {
    pub(super) fn with<T>(&self, item: ItemId, change: impl FnOnce(&mut Group) -> T) -> T {
        change(lock(&self.0).entry(item).or_default())
    }

    /// Forgets the items that a config does not have.
    pub(super) fn configure(&self, config: &Config) {
        let mut groups = lock(&self.0);
        let mut former = std::mem::take(&mut *groups);
        for (at, system) in config.systems.iter().enumerate().filter(|(_, it)| it.hooks.runs_groups) {
            let servers = config.servers.iter().filter(|server| server.systems.contains(&at));
            let clone_count = (system.kind == SystemKind::Replicate).then(|| servers.count());
            for item in &system.items {
                groups.insert(item.id, Group { clone_count, ..former.remove(&item.id).unwrap_or_default() });
            }
        }
    }

    pub(super) fn notes(&self, item: ItemId) -> Map<String, Value> {
        lock(&self.0).get(&item).map(|group| group.notes.clone()).unwrap_or_default()
    }

    /// Returns the note with this key of each item that has one.
    pub(super) fn notes_called(&self, key: &str) -> Vec<Value> {
        let groups = lock(&self.0);
        groups.values().filter_map(|group| group.notes.get(key)).filter(|it| !it.is_null()).cloned().collect()
    }

    /// Returns the resources of an item, in the order of their start.
    #[must_use]
    pub fn resources(&self, item: ItemId) -> Vec<ResourceReport> {
        lock(&self.0).get(&item).map(|group| group.resources.clone()).unwrap_or_default()
    }

    /// Resets the failures of an item's resources. Returns whether there were any.
    pub fn clear_failures(&self, item: ItemId) -> bool {
        let mut had_failures = false;
        for resource in lock(&self.0).get_mut(&item).into_iter().flat_map(|group| &mut group.resources) {
            had_failures |= std::mem::take(&mut resource.failures) > 0;
            resource.reason = None;
        }
        had_failures
    }

    /// Makes the next `alive` of an item restart this resource and those after it; none undoes
    /// that.
    pub fn set_restart(&self, item: ItemId, resource: Option<&str>) {
        self.with(item, |group| group.notes.insert(RESTART_NOTE.to_owned(), resource.into()));
    }
}

impl Group {
    pub(super) fn restore_notes(&mut self, saved: &Map<String, Value>) {
        self.notes.clone_from(saved);
        self.notes.insert(SAVED_COPY_NOTE.to_owned(), true.into());
    }

    /// Sets the list of resources. Those that stay keep their state and their failures.
    pub(super) fn set_resources(&mut self, names: Vec<String>) {
        let former = std::mem::take(&mut self.resources);
        for name in names {
            let known = former.iter().find(|resource| resource.name == name).cloned();
            let new = || ResourceReport { name, state: "stopped".to_owned(), failures: 0, reason: None };
            self.resources.push(known.unwrap_or_else(new));
        }
    }

    /// Sets the state of a resource. A `reason` counts as a failure.
    pub(super) fn report(&mut self, name: &str, state: String, reason: Option<String>) {
        let Some(resource) = self.resources.iter_mut().find(|resource| resource.name == name) else { return };
        resource.state = state;
        if reason.is_some() {
            resource.failures = resource.failures.saturating_add(1);
            resource.reason = reason;
        }
    }
}
