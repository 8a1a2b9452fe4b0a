//! Maps items to the objects that serve them, across changes of the config.
//!
//! ```text
//!  config position ──▶ system ──▶ item ──▶ instance, position in it ──▶ dyn System
//!        ▲                                          │ its number, position in it
//!        └──────────────── locate ◀─────────────────┘   (unsolicited reports of systems)
//! ```
//!
//! An *instance* is one object that implements [`System`] for a fixed list of items. It identifies
//! them by their index in that list, whereas the node uses their position in the current config.
//! This table translates in both directions.
//!
//! A system of the config is served by one or more instances of `dyn System`: the first one, and
//! another each time that items are added. An item stays with its instance as long as the settings
//! that hooks see are unchanged, so adding or removing other items does not disturb it.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;

use flip_core::config::{Config, Item, System as Spec};
use flip_core::id::{ItemId, ItemRef};
use flip_core::{Lifetime, RefreshCall};

use super::Systems;
use crate::flip::registry::Registry;
use crate::system::{
    Context, HookFuture, Leftover, ObserveFuture, OpenError, System, SystemAssignment, SystemReport,
};

/// All systems that are served.
#[derive(Default)]
pub(super) struct SystemTable {
    /// By position in the config.
    systems: BTreeMap<usize, ServedSystem>,
    /// For each instance number: the position of the system, and the instance's position in it.
    instances_by_number: BTreeMap<usize, (usize, usize)>,
    /// The number of the next instance.
    next_number: usize,
    /// The numbers of all servers that were ever in the config.
    server_numbers: BTreeMap<String, usize>,
}

/// A system of the config.
struct ServedSystem {
    /// Its config as of the last change.
    spec: Spec,
    instances: Vec<SystemInstance>,
    /// By position of the item: its instance and its position there; `None` until an instance is
    /// opened for it.
    item_locations: Vec<Option<(usize, usize)>>,
    /// The numbers of the instances that could not be opened. The next config tries again.
    unopened: Vec<usize>,
}

struct SystemInstance {
    system: Arc<dyn System>,
    number: usize,
    /// The position of each of its items in the config; `None` for those that are no longer served.
    items: Vec<Option<usize>>,
}

/// Stands in for an instance that could not be opened, with the reason. It never has an item, so
/// each one can leave for another server.
struct UnopenedSystem(String);

impl System for UnopenedSystem {
    fn alive(&self, _: usize, _: &Context) -> HookFuture {
        Box::pin(ready(Err(self.0.clone())))
    }

    fn refresh(&self, items: &[usize], _: Lifetime) -> Vec<usize> {
        items.to_vec()
    }

    fn down(&self, _: usize, _: &Context) -> HookFuture {
        Box::pin(ready(Ok(())))
    }

    fn observe(&self) -> ObserveFuture {
        Box::pin(ready(Ok(Default::default())))
    }
}

/// An instance to be opened. `system` lists only the instance's items.
pub(super) struct InstanceSpec {
    pub(crate) position: usize,
    pub(crate) number: usize,
    pub(crate) system: Spec,
}

impl ServedSystem {
    fn new(spec: &Spec) -> Self {
        let locations = vec![None; spec.items.len()];
        Self { spec: spec.clone(), instances: Vec::new(), item_locations: locations, unopened: Vec::new() }
    }
}

impl SystemTable {
    pub(crate) fn new(config: &Config) -> Self {
        let servers = config.servers.iter().enumerate().map(|(at, server)| (server.id.clone(), at));
        Self { next_number: config.systems.len(), server_numbers: servers.collect(), ..Self::default() }
    }

    /// Returns the object that serves an item, and the item's position there.
    pub(crate) fn find(&self, at: ItemRef) -> Option<(Arc<dyn System>, usize)> {
        let served = self.systems.get(&at.system)?;
        let (instance, item) = (*served.item_locations.get(at.item)?)?;
        Some((Arc::clone(&served.instances[instance].system), item))
    }

    pub(crate) fn locate(&self, item: ItemRef) -> Option<ItemRef> {
        let (system, instance) = *self.instances_by_number.get(&item.system)?;
        let at = (*self.systems.get(&system)?.instances.get(instance)?.items.get(item.item)?)?;
        Some(ItemRef { system, item: at })
    }

    pub(crate) fn instances(&self) -> impl Iterator<Item = &Arc<dyn System>> {
        self.systems.values().flat_map(|served| &served.instances).map(|instance| &instance.system)
    }

    pub(crate) fn refresh(&self, call: &RefreshCall) -> Vec<usize> {
        let Some(served) = self.systems.get(&call.system) else { return call.items.clone() };
        let location = |item: &usize| served.item_locations.get(*item).copied().flatten();
        let mut gone: Vec<_> = call.items.iter().copied().filter(|item| location(item).is_none()).collect();
        for (at, instance) in served.instances.iter().enumerate() {
            let items = call.items.iter().filter_map(location).filter(|(instance, _)| *instance == at);
            let items: Vec<_> = items.map(|(_, item)| item).collect();
            if !items.is_empty() {
                let lost = instance.system.refresh(&items, call.lifetime);
                gone.extend(lost.into_iter().filter_map(|item| instance.items.get(item).copied().flatten()));
            }
        }
        gone
    }

    pub(crate) async fn observe(&self) -> Result<Vec<(ItemRef, bool)>, String> {
        let mut all = BTreeMap::new();
        for (&system, served) in &self.systems {
            for instance in &served.instances {
                let here = instance.system.observe().await?;
                for (at, item) in instance.items.iter().enumerate() {
                    all.extend(item.map(|item| (ItemRef { system, item }, here.contains(&at))));
                }
            }
        }
        Ok(all.into_iter().collect())
    }

    /// Adds an instance that was opened.
    fn insert(&mut self, pending: &InstanceSpec, object: Arc<dyn System>, spec: &Spec) {
        let served = self.systems.entry(pending.position).or_insert_with(|| ServedSystem::new(spec));
        let by_id: BTreeMap<ItemId, usize> =
            spec.items.iter().enumerate().map(|(at, item)| (item.id, at)).collect();
        let instance = served.instances.len();
        let mut items = Vec::with_capacity(pending.system.items.len());
        for (at, item) in pending.system.items.iter().enumerate() {
            let location = by_id.get(&item.id).copied();
            if let Some(location) = location {
                served.item_locations[location] = Some((instance, at));
            }
            items.push(location);
        }
        self.instances_by_number.insert(pending.number, (pending.position, instance));
        served.instances.push(SystemInstance { system: object, number: pending.number, items });
    }

    /// Switches to another config: unchanged items keep their instance, and the others are
    /// forgotten. Returns the instances to open, and those that are finished.
    fn apply_config(&mut self, config: &Config) -> (Vec<InstanceSpec>, Vec<SystemInstance>) {
        let known = std::mem::take(&mut self.systems).into_values();
        let mut known: BTreeMap<_, _> = known.map(|served| (served.spec.name.clone(), served)).collect();
        self.instances_by_number.clear();
        let (mut to_open, mut finished) = (Vec::new(), Vec::new());
        for (position, spec) in config.systems.iter().enumerate() {
            // A system stays open after this server has left it, because its items may still be
            // here.
            let served = known.remove(&spec.name);
            if served.is_none() && !config.my().systems.contains(&position) {
                continue;
            }
            let (served, unserved) =
                served.unwrap_or_else(|| ServedSystem::new(spec)).apply_config(spec, &mut finished);
            if !unserved.is_empty() || served.instances.is_empty() {
                let items = unserved.into_iter().map(|at| spec.items[at].clone()).collect();
                let system = Spec { items, ..spec.clone() };
                to_open.push(InstanceSpec { position, number: self.next_number, system });
                self.next_number += 1;
            }
            for (instance, opened) in served.instances.iter().enumerate() {
                self.instances_by_number.insert(opened.number, (position, instance));
            }
            self.systems.insert(position, served);
        }
        for instance in known.into_values().flat_map(|served| served.instances) {
            instance.forget_all();
            finished.push(instance);
        }
        (to_open, finished)
    }

    /// Returns the bus numbers of the servers of a config, and assigns numbers to new ones.
    fn number_servers(&mut self, config: &Config) -> Vec<usize> {
        let mut numbers = Vec::with_capacity(config.servers.len());
        for server in &config.servers {
            let next = self.server_numbers.len();
            numbers.push(*self.server_numbers.entry(server.id.clone()).or_insert(next));
        }
        numbers
    }
}

impl ServedSystem {
    /// Like [`SystemTable::apply_config`], but returns the positions of items that no instance
    /// serves.
    fn apply_config(self, spec: &Spec, finished: &mut Vec<SystemInstance>) -> (Self, Vec<usize>) {
        let is_unchanged = self.spec.looks_like(spec);
        let is_open =
            |&(instance, _): &(usize, usize)| !self.unopened.contains(&self.instances[instance].number);
        let located = self.spec.items.iter().zip(&self.item_locations);
        let before: BTreeMap<ItemId, (&Item, (usize, usize))> = located
            .filter_map(|(item, location)| Some((item.id, (item, location.filter(is_open)?))))
            .collect();
        let mut unserved = Vec::new();
        let mut locations = Vec::with_capacity(spec.items.len());
        for (at, item) in spec.items.iter().enumerate() {
            let location =
                before.get(&item.id).filter(|(was, _)| is_unchanged && spec.sees_as_one(was, item));
            if location.is_none() {
                unserved.push(at);
            }
            locations.push(location.map(|(_, location)| *location));
        }
        let mut kept = vec![BTreeMap::new(); self.instances.len()];
        for (at, location) in locations.iter().enumerate() {
            if let Some((instance, item)) = location {
                kept[*instance].insert(*item, at);
            }
        }
        let mut new_positions = vec![None; self.instances.len()];
        let mut remaining = Vec::new();
        for (at, mut instance) in self.instances.into_iter().enumerate() {
            for (item, location) in instance.items.iter_mut().enumerate() {
                let now = kept[at].get(&item).copied();
                if location.is_some() && now.is_none() {
                    instance.system.forget(item);
                }
                *location = now;
            }
            // An instance without items is dropped. The last one stays if its system is unchanged
            // and has no items.
            let is_last_of_empty_system =
                is_unchanged && spec.items.is_empty() && remaining.is_empty() && self.unopened.is_empty();
            if !kept[at].is_empty() || is_last_of_empty_system {
                new_positions[at] = Some(remaining.len());
                remaining.push(instance);
            } else {
                finished.push(instance);
            }
        }
        for location in &mut locations {
            *location = location.and_then(|(instance, item)| Some((new_positions[instance]?, item)));
        }
        (Self { instances: remaining, item_locations: locations, ..Self::new(spec) }, unserved)
    }
}

impl SystemInstance {
    fn forget_all(&self) {
        for (item, location) in self.items.iter().enumerate() {
            if location.is_some() {
                self.system.forget(item);
            }
        }
    }
}

impl Systems {
    /// Opens instances; those of the same handler are opened together.
    pub(super) fn open_all(
        &mut self,
        registry: &Registry,
        config: &Config,
        to_open: &[InstanceSpec],
    ) -> Result<Vec<Leftover>, OpenError> {
        let mut by_handler: BTreeMap<usize, Vec<&InstanceSpec>> = BTreeMap::new();
        let mut opened: Vec<(&InstanceSpec, Arc<dyn System>)> = Vec::new();
        for pending in to_open {
            match registry
                .external_system(&self.assignment(pending.number, &pending.system, config), &self.drift)
            {
                Some(result) => opened.push((pending, result?)),
                None => by_handler.entry(registry.handler_index(&pending.system)?).or_default().push(pending),
            }
        }
        let mut leftovers = Vec::new();
        for (handler, to_open) in by_handler {
            let assigned = to_open.iter().map(|spec| self.assignment(spec.number, &spec.system, config));
            let assigned: Vec<_> = assigned.collect();
            let result = registry.handlers[handler].open(&assigned, &self.drift, &self.bus)?;
            leftovers.extend(result.leftovers);
            opened.extend(to_open.into_iter().zip(result.systems));
        }
        for (pending, object) in opened {
            let object = registry.wrap(
                object,
                &self.assignment(pending.number, &pending.system, config),
                &self.drift,
            )?;
            self.table.insert(pending, object, &config.systems[pending.position]);
        }
        Ok(leftovers)
    }

    /// Reports whether the items of an instance can be held here. The core knows of missing
    /// scripts.
    fn report_usable(&self, config: &Config, pending: &InstanceSpec, problem: Option<String>) {
        if config.missing_script(pending.position).is_some() {
            return;
        }
        for item in 0..pending.system.items.len() {
            self.drift
                .report(ItemRef { system: pending.number, item }, SystemReport::Usable(problem.clone()));
        }
    }

    fn assignment<'a>(&self, position: usize, system: &'a Spec, config: &'a Config) -> SystemAssignment<'a> {
        SystemAssignment { position, system, siblings: self.siblings, config }
    }

    /// Switches to another config, the one of `Output::Config`, within this call. Items in both are
    /// not touched: the same objects serve them, and continue to announce and hold them. New items
    /// are opened. Removed ones, which have been taken down before, are forgotten.
    ///
    /// From here on, all positions in calls and reports refer to `config`.
    ///
    /// # Errors
    /// Each system that could not be opened, with the reason. Its new items are reported as not
    /// usable here, and their `alive` hooks fail. Everything else is unaffected.
    pub fn adopt(&mut self, registry: &Registry, config: &Config) -> Vec<(String, OpenError)> {
        let numbers = self.table.number_servers(config);
        self.bus.set_numbers(numbers);
        self.me = config.me;
        // Finished instances are dropped only after the new ones are opened, because they may
        // share resources of their handler.
        let failed = self.table.systems.values().filter(|served| !served.unopened.is_empty());
        let failed: Vec<_> = failed.map(|served| served.spec.name.clone()).collect();
        let (to_open, finished) = self.table.apply_config(config);
        let mut errors = Vec::new();
        for (position, served) in &self.table.systems {
            let spec = &config.systems[*position];
            for instance in &served.instances {
                let items = instance.items.iter().enumerate();
                let items: Vec<_> =
                    items.filter_map(|(at, item)| Some((at, &spec.items[(*item)?]))).collect();
                instance.system.configure(&self.assignment(instance.number, spec, config), &items);
            }
        }
        // Opened one by one, so that a failure does not affect the others.
        for pending in to_open {
            if failed.contains(&pending.system.name) {
                self.report_usable(config, &pending, None);
            }
            let Err(error) = self.open_all(registry, config, std::slice::from_ref(&pending)) else {
                continue;
            };
            self.report_usable(config, &pending, Some(error.to_string()));
            let unopened = Arc::new(UnopenedSystem(error.to_string()));
            self.table.insert(&pending, unopened, &config.systems[pending.position]);
            if let Some(served) = self.table.systems.get_mut(&pending.position) {
                served.unopened.push(pending.number);
            }
            errors.push((pending.system.name, error));
        }
        drop(finished);
        self.posts.clear();
        for (position, spec) in config.systems.iter().enumerate() {
            if !config.my().systems.contains(&position) {
                continue;
            }
            match registry.post_hook_for(spec) {
                Ok(post) => self.posts.extend(post.map(|post| (position, post))),
                Err(error) => errors.push((spec.name.clone(), error)),
            }
        }
        errors
    }
}
