//! The services of a seed, and the operator's edits of them.

use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};

use super::{SECOND, ServicesRun};
use crate::config::ItemMode;
use crate::interface::ItemAction;
use crate::io::Command;
use crate::sim::fleet::{Fleet, resources_of, unit_of};

pub(super) const SYSTEM: &str = "services";
/// The unit that edits move between the services.
const DISK: &str = "disk";

/// An item as the config of one machine has it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) group: Vec<Value>,
    mode: ItemMode,
}

impl Service {
    /// Returns the items of a machine's config.
    pub(super) fn all_on(fleet: &Fleet, at: usize) -> Vec<Self> {
        let systems = fleet.machines[at].node.iter().flat_map(|node| node.config().systems.iter());
        let items = systems.flat_map(|system| system.items.iter()).filter(|item| !item.retired);
        items
            .filter_map(|it| {
                Some(Self { name: it.name.clone(), group: resources_of(it)?.clone(), mode: it.mode })
            })
            .collect()
    }

    /// Returns the command that ends a stop or a pause of it.
    pub(super) const fn resuming_action(&self) -> Option<ItemAction> {
        match self.mode {
            ItemMode::Running => None,
            ItemMode::Stopped => Some(ItemAction::Start),
            ItemMode::Paused => Some(ItemAction::Resume),
        }
    }

    fn has_disk(&self) -> bool {
        self.group.iter().any(|resource| unit_of(resource) == DISK)
    }

    fn change(&self) -> Value {
        json!({"change_item": {"system": SYSTEM, "item": self.name, "change": {"group": self.group}}})
    }
}

impl ServicesRun {
    /// Draws a database with a disk, and mostly an application, whose start may wait for it.
    pub(super) fn draw_items(&mut self) -> Vec<Value> {
        let mut groups = vec![("db", json!([{"unit": DISK}, {"unit": "postgres"}]))];
        match self.fleet.rng.random_range(0..5) {
            0 => {}
            1 | 2 => groups.push(("app", json!([{"unit": "web"}]))),
            _ => groups.push(("app", json!([{"unit": "web", "needs": "postgres"}]))),
        }

        self.names.extend(groups.iter().map(|(name, _)| (*name).to_owned()));
        groups.into_iter().map(|(name, group)| json!({"name": name, "group": group})).collect()
    }

    pub(super) fn draw_stop_timeout(&mut self) -> &'static str {
        ["1s", "3s", "10s", "30s"].choose(&mut self.fleet.rng).expect("not empty")
    }

    pub(super) fn draw_fence(&mut self) -> &'static str {
        let is_fenced = self.fleet.rng.random_bool(0.6);
        self.was_unfenced |= !is_fenced;
        if is_fenced { "watchdog" } else { "none" }
    }

    pub(super) fn services(&self, at: usize) -> Vec<Service> {
        Service::all_on(&self.fleet, at)
    }

    pub(super) fn draw_service(&mut self, at: usize) -> Option<Service> {
        self.services(at).choose(&mut self.fleet.rng).cloned()
    }

    pub(super) fn edit_stop_timeout(&mut self, at: usize) {
        let change = json!({"stop_timeout": self.draw_stop_timeout()});
        self.edit(at, vec![json!({"change_system": {"name": SYSTEM, "change": change}})]);
    }

    pub(super) fn edit_fence(&mut self, at: usize) {
        let change = json!({"fence": self.draw_fence()});
        self.judge.on_fence_edit(&self.fleet);
        self.edit(at, vec![json!({"change_system": {"name": SYSTEM, "change": change}})]);
    }

    /// Changes an option of one resource of each service, as one reload may.
    pub(super) fn edit_all(&mut self, at: usize) {
        let mut services = self.services(at);
        for service in &mut services {
            let resource = self.fleet.rng.random_range(0..service.group.len());
            service.group[resource]["option"] = self.last_request.into();
        }
        self.edit(at, services.iter().map(Service::change).collect());
    }

    /// Gives the disk to another service, as its first or its last resource.
    pub(super) fn move_disk(&mut self, at: usize) {
        let (mut with, mut without): (Vec<_>, Vec<_>) =
            self.services(at).into_iter().partition(Service::has_disk);
        let (Some(from), Some(to)) = (with.first_mut(), without.first_mut()) else { return };

        from.group.retain(|resource| unit_of(resource) != DISK);
        let position = if self.fleet.rng.random() { 0 } else { to.group.len() };
        to.group.insert(position, json!({"unit": DISK}));
        let edits = vec![from.change(), to.change()];
        self.edit(at, edits);
    }

    /// Adds a service that is one unit.
    pub(super) fn add_service(&mut self, at: usize, unit: &str) {
        self.names.push(unit.to_owned());
        let value = json!({"name": unit, "group": [{"unit": unit}]});
        self.edit(at, vec![json!({"set_item": {"system": SYSTEM, "value": value, "new": true}})]);
    }

    pub(super) fn rename(&mut self, at: usize) {
        let Some(Service { name: former, group, .. }) = self.draw_service(at) else { return };
        let name = format!("new{}", self.names.len());
        self.names.push(name.clone());
        self.judge.removed.insert(former.clone());

        let removal = json!({"remove_item": {"system": SYSTEM, "item": former}});
        let addition = json!({"set_item": {"system": SYSTEM, "value": {"name": name, "group": group}}});
        self.edit(at, vec![removal, addition]);
    }

    fn edit(&mut self, at: usize, edits: Vec<Value>) {
        if !edits.is_empty() {
            let edits = serde_json::from_value(edits.into()).expect("valid edits");
            self.type_command(at, Command::Edit { edits, local: false, force: false, timeout: 3 * SECOND });
        }
    }
}
