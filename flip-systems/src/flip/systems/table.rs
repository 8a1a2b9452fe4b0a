//! Maps items to the objects that serve them, across changes of the config.
//!
//! An *instance* is one object that implements [`System`] for a fixed list of items. A system of
//! the config is served by a first instance, and by another one each time that items are added. An
//! item stays with its instance as long as the settings that hooks see are unchanged, so adding or
//! removing other items does not disturb it.
//!
//! So an item has two names. The node uses the *positions* of the system and the item in the
//! current config. An instance uses its own *number* and the item's *index* in its list, which
//! never change. `find` translates the first into the second for a hook, and `locate` translates
//! back for a report. If a system starts with the items a and b, and then loses a and gains c:
//!
//! ```text
//! item   position   instance   index
//! b      0          first      1
//! c      1          second     0
//! ```
//!
//! In a system of the embedding program, c gets the index 2 instead (`guest_items.rs`).

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;

use flip_core::config::{Config, Item, System as Spec};
use flip_core::id::{ItemId, ItemRef};
use flip_core::{Lifetime, RefreshCall};

use crate::system::{Context, HookFuture, ObserveFuture, System};

/// All systems that are served.
#[derive(Default)]
pub(super) struct SystemTable {
    /// By position in the config.
    systems: BTreeMap<usize, ServedSystem>,
    instances_by_number: BTreeMap<usize, InstanceLocation>,
    /// The number of the next instance. Those of the first config have their system's position.
    next_number: usize,
    /// A number for each server id that was ever in the config. Instances address servers by these
    /// numbers on the bus. Unlike a position, a number never changes.
    server_numbers: BTreeMap<String, usize>,
}

/// A system of the config.
struct ServedSystem {
    /// Its config as of the last change. Of an item, only what its hooks see is up to date.
    spec: Spec,
    instances: Vec<SystemInstance>,
    /// By the position of the item in the config; `None` until an instance is opened for it.
    item_locations: Vec<Option<ItemLocation>>,
    /// The numbers of the instances that could not be opened. The next config tries again.
    unopened: Vec<usize>,
}

pub(super) struct SystemInstance {
    pub(super) system: Arc<dyn System>,
    pub(super) number: usize,
    /// The position of each of its items in the config; `None` for those that are no longer served.
    item_positions: Vec<Option<usize>>,
}

#[derive(Clone, Copy)]
struct InstanceLocation {
    /// The position of the system in the config.
    system: usize,
    /// The index among the instances of that system.
    instance: usize,
}

/// The place at which an item is served.
#[derive(Clone, Copy)]
struct ItemLocation {
    /// The index among the instances of the item's system.
    instance: usize,
    /// The index among the items of that instance.
    index: usize,
}

/// Stands in for an instance that could not be opened, with the reason. Its `alive` fails and its
/// `down` succeeds, so that its items can move on to another server.
struct UnopenedSystem(String);

impl System for UnopenedSystem {
    fn alive(&self, _: usize, _: &Context) -> HookFuture {
        Box::pin(ready(Err(self.0.clone())))
    }

    fn refresh(&self, items: &[usize], _: Lifetime) -> Vec<usize> {
        // The result lists the items that could not be extended, and none of them is here.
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

/// The work that is left after the table has switched to another config.
pub(super) struct InstanceChanges {
    pub(super) to_open: Vec<InstanceSpec>,
    /// The instances that serve no item any more.
    pub(super) obsolete: Vec<SystemInstance>,
}

impl SystemTable {
    pub(crate) fn new(config: &Config) -> Self {
        let servers = config.servers.iter().enumerate().map(|(at, server)| (server.id.clone(), at));
        Self { next_number: config.systems.len(), server_numbers: servers.collect(), ..Self::default() }
    }

    /// Returns the object that serves an item, and the item's index in that object.
    pub(crate) fn find(&self, at: ItemRef) -> Option<(Arc<dyn System>, usize)> {
        let served = self.systems.get(&at.system)?;
        let location = served.location_of(at.item)?;
        Some((Arc::clone(&served.instances[location.instance].system), location.index))
    }

    /// Returns the place in the config of an item that an instance reports. In `reported`, `system`
    /// is the instance's number, and `item` is the index in that instance.
    pub(crate) fn locate(&self, reported: ItemRef) -> Option<ItemRef> {
        let location = self.instances_by_number.get(&reported.system)?;
        let instance = self.systems.get(&location.system)?.instances.get(location.instance)?;
        Some(ItemRef { system: location.system, item: instance.position_of(reported.item)? })
    }

    pub(crate) fn instances(&self) -> impl Iterator<Item = &Arc<dyn System>> {
        self.instances_with_position().map(|(_, instance)| &instance.system)
    }

    /// Returns each instance with the position of its system in the config.
    pub(super) fn instances_with_position(&self) -> impl Iterator<Item = (usize, &SystemInstance)> {
        self.systems
            .iter()
            .flat_map(|(&position, served)| served.instances.iter().map(move |instance| (position, instance)))
    }

    /// Returns the names of the systems of which an instance could not be opened.
    pub(super) fn failed_systems(&self) -> Vec<String> {
        let failed = self.systems.values().filter(|served| !served.unopened.is_empty());
        failed.map(|served| served.spec.name.clone()).collect()
    }

    /// Extends the lifetime of items. Returns those that are gone, or are not served here.
    pub(crate) fn refresh(&self, call: &RefreshCall) -> Vec<usize> {
        let Some(served) = self.systems.get(&call.system) else { return call.items.clone() };
        let mut gone: Vec<_> =
            call.items.iter().copied().filter(|item| served.location_of(*item).is_none()).collect();

        for (at, instance) in served.instances.iter().enumerate() {
            let indices: Vec<_> = call
                .items
                .iter()
                .filter_map(|item| served.location_of(*item))
                .filter(|location| location.instance == at)
                .map(|location| location.index)
                .collect();
            if indices.is_empty() {
                continue;
            }

            let lost = instance.system.refresh(&indices, call.lifetime);
            gone.extend(lost.into_iter().filter_map(|index| instance.position_of(index)));
        }
        gone
    }

    /// Returns each item that is served, and whether its instance finds it here.
    pub(crate) async fn observe(&self) -> Result<Vec<(ItemRef, bool)>, String> {
        let mut all = BTreeMap::new();
        for (&system, served) in &self.systems {
            for instance in &served.instances {
                let here = instance.system.observe().await?;
                for (index, position) in instance.item_positions.iter().enumerate() {
                    if let Some(item) = *position {
                        all.insert(ItemRef { system, item }, here.contains(&index));
                    }
                }
            }
        }
        Ok(all.into_iter().collect())
    }

    /// Adds an instance that was opened. `spec` is its whole system.
    pub(super) fn insert(&mut self, pending: &InstanceSpec, object: Arc<dyn System>, spec: &Spec) {
        let served = self.systems.entry(pending.position).or_insert_with(|| ServedSystem::of(spec.clone()));
        let instance = served.instances.len();
        let unserved = spec.items.iter().enumerate().filter(|(at, _)| served.item_locations[*at].is_none());
        let positions: BTreeMap<ItemId, usize> =
            unserved.map(|(position, item)| (item.id, position)).collect();

        let mut items = Vec::with_capacity(pending.system.items.len());
        for (index, item) in pending.system.items.iter().enumerate() {
            let position = positions.get(&item.id).copied();
            if let Some(position) = position {
                served.item_locations[position] = Some(ItemLocation { instance, index });
            }
            items.push(position);
        }

        self.instances_by_number
            .insert(pending.number, InstanceLocation { system: pending.position, instance });
        served.instances.push(SystemInstance {
            system: object,
            number: pending.number,
            item_positions: items,
        });
    }

    /// Adds a stand-in for an instance that could not be opened. Its `alive` hooks fail with `why`.
    pub(super) fn insert_unopened(&mut self, pending: &InstanceSpec, why: String, spec: &Spec) {
        self.insert(pending, Arc::new(UnopenedSystem(why)), spec);
        if let Some(served) = self.systems.get_mut(&pending.position) {
            served.unopened.push(pending.number);
        }
    }

    /// Switches to another config: unchanged items keep their instance, and the others are
    /// forgotten.
    pub(super) fn apply_config(&mut self, config: &Config) -> InstanceChanges {
        let systems = std::mem::take(&mut self.systems).into_values();
        let mut previous: BTreeMap<_, _> = systems.map(|served| (served.spec.name.clone(), served)).collect();
        self.instances_by_number.clear();

        let mut to_open = Vec::new();
        let mut obsolete = Vec::new();
        for (position, spec) in config.systems.iter().enumerate() {
            if spec.is_embedded() {
                continue;
            }
            let known = match previous.remove(&spec.name) {
                // A system stays open after this server has left it, because its items may still be
                // here.
                Some(known) => known,
                None if config.my().systems.contains(&position) => ServedSystem::of(spec.clone()),
                None => continue,
            };
            let served = known.apply_config(spec, &mut obsolete);

            let items = served.unserved_items(spec);
            if !items.is_empty() || served.instances.is_empty() {
                let system = spec.with_items(items.into_iter().cloned().collect());
                to_open.push(InstanceSpec { position, number: self.next_number, system });
                self.next_number += 1;
            }

            for (instance, opened) in served.instances.iter().enumerate() {
                self.instances_by_number
                    .insert(opened.number, InstanceLocation { system: position, instance });
            }
            self.systems.insert(position, served);
        }

        // The systems that are left are not in the new config.
        for instance in previous.into_values().flat_map(|served| served.instances) {
            instance.forget_all();
            obsolete.push(instance);
        }
        InstanceChanges { to_open, obsolete }
    }

    /// Returns the bus numbers of the servers of a config, and assigns numbers to new ones.
    pub(super) fn number_servers(&mut self, config: &Config) -> Vec<usize> {
        let mut numbers = Vec::with_capacity(config.servers.len());
        for server in &config.servers {
            let next = self.server_numbers.len();
            numbers.push(*self.server_numbers.entry(server.id.clone()).or_insert(next));
        }
        numbers
    }
}

impl ServedSystem {
    fn of(spec: Spec) -> Self {
        let locations = vec![None; spec.items.len()];
        Self { spec, instances: Vec::new(), item_locations: locations, unopened: Vec::new() }
    }

    fn location_of(&self, position: usize) -> Option<ItemLocation> {
        self.item_locations.get(position).copied().flatten()
    }

    /// Returns the items that no instance serves.
    fn unserved_items<'s>(&self, spec: &'s Spec) -> Vec<&'s Item> {
        let located = spec.items.iter().zip(&self.item_locations);
        located.filter(|(_, location)| location.is_none()).map(|(item, _)| item).collect()
    }

    /// Switches to another version of the system. The instances that keep no item go to `obsolete`.
    fn apply_config(self, spec: &Spec, obsolete: &mut Vec<SystemInstance>) -> Self {
        // If the settings of the system that its hooks see differ, no item keeps its instance.
        let has_same_hook_settings = self.spec.is_same_for_hooks(spec);
        // Most changes leave the beginning of the list as it is.
        let pairs = self.spec.items.iter().zip(&spec.items);
        let unchanged =
            pairs.take_while(|(old, new)| old.id == new.id && spec.keeps_instance(old, new)).count();
        let new_positions = if has_same_hook_settings {
            self.new_positions(spec, unchanged)
        } else {
            vec![None; self.spec.items.len()]
        };
        // An instance without items is obsolete, but an unchanged system without items keeps one.
        let keeps_empty_instance =
            has_same_hook_settings && spec.items.is_empty() && self.unopened.is_empty();

        let mut next = Self::of(spec.clone());

        for mut instance in self.instances {
            // A stand-in keeps no item, so that the next config tries again to open an instance.
            let is_open = !self.unopened.contains(&instance.number);
            instance.move_items(|position| new_positions[position].filter(|_| is_open));

            let has_items = instance.item_positions.iter().any(Option::is_some);
            let stays = has_items || (keeps_empty_instance && next.instances.is_empty());
            if !stays {
                obsolete.push(instance);
                continue;
            }

            for (index, position) in instance.item_positions.iter().enumerate() {
                let Some(position) = *position else { continue };
                next.item_locations[position] = Some(ItemLocation { instance: next.instances.len(), index });
            }
            next.instances.push(instance);
        }
        next
    }

    /// Returns for each item its position in `spec`; none if it is gone, or if its hooks would see
    /// a difference. The first `unchanged` items are known to stay.
    fn new_positions(&self, spec: &Spec, unchanged: usize) -> Vec<Option<usize>> {
        let positions: BTreeMap<ItemId, usize> = spec
            .items
            .iter()
            .enumerate()
            .skip(unchanged)
            .map(|(position, item)| (item.id, position))
            .collect();
        let others = self.spec.items.iter().skip(unchanged).map(|item| {
            let position = positions.get(&item.id).copied();
            position.filter(|position| spec.keeps_instance(item, &spec.items[*position]))
        });
        (0..unchanged).map(Some).chain(others).collect()
    }
}

impl SystemInstance {
    /// Returns the position in the config of the item with this index.
    fn position_of(&self, index: usize) -> Option<usize> {
        self.item_positions.get(index).copied().flatten()
    }

    /// Returns the items that it still serves: the index of each, and its entry in `spec`.
    pub(super) fn served_items<'a>(&self, spec: &'a Spec) -> Vec<(usize, &'a Item)> {
        let positions = self.item_positions.iter().enumerate();
        positions.filter_map(|(index, position)| Some((index, &spec.items[(*position)?]))).collect()
    }

    /// Gives the items their new positions, and makes the system forget those that get none.
    fn move_items(&mut self, new_position_of: impl Fn(usize) -> Option<usize>) {
        for (index, position) in self.item_positions.iter_mut().enumerate() {
            let new_position = position.and_then(&new_position_of);
            if position.is_some() && new_position.is_none() {
                self.system.forget(index);
            }
            *position = new_position;
        }
    }

    fn forget_all(&self) {
        for (index, position) in self.item_positions.iter().enumerate() {
            if position.is_some() {
                self.system.forget(index);
            }
        }
    }
}
