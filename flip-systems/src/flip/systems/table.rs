//! Maps items to the objects that serve them, across changes of the config.
//!
//! ```text
//!  config position ──▶ system ──▶ item ──▶ share, position in it ──▶ dyn System
//!        ▲                                          │ its number, position in it
//!        └──────────────── locate ◀─────────────────┘   (unsolicited reports of systems)
//! ```
//!
//! A system of the config is served in shares: the first one, and a further one each time that
//! items were added. An item stays with its share for as long as hooks see no difference in it, so
//! its system touches nothing when other items come or go.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;

use flip_core::config::{Config, Item, System as Spec};
use flip_core::id::{ItemId, ItemRef};
use flip_core::{Lifetime, RefreshCall};

use super::Systems;
use crate::flip::registry::Registry;
use crate::system::trial::TrialSystem;
use crate::system::{
    Context, HookFuture, Leftover, ObserveFuture, OpenError, System, SystemAssignment, SystemReport,
};

/// All systems that are served.
pub(super) struct SystemTable {
    /// By position in the config.
    systems: BTreeMap<usize, ServedSystem>,
    /// The place of each share, by its number: the system, and the share's position in it.
    instances_by_number: BTreeMap<usize, (usize, usize)>,
    /// The number of the next share.
    next_number: usize,
    /// The numbers of all servers that were ever in the config.
    server_numbers: BTreeMap<String, usize>,
}

/// A system of the config.
struct ServedSystem {
    /// As it was when its items were last compared.
    spec: Spec,
    instances: Vec<SystemInstance>,
    /// By position of the item: its share and its position there; `None` until a share is
    /// opened for it.
    item_locations: Vec<Option<(usize, usize)>>,
    /// The numbers of the shares that could not be opened. The next config tries again.
    unopened: Vec<usize>,
}

struct SystemInstance {
    system: Arc<dyn System>,
    number: usize,
    /// The position of each of its items in the config; `None` for those that are no longer served.
    items: Vec<Option<usize>>,
}

/// Stands in for a share that could not be opened, with the reason. It never has an item, so each
/// one can leave for another server.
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

/// A share to be opened. `system` lists only the share's items.
pub(super) struct InstanceSpec {
    pub(crate) position: usize,
    pub(crate) number: usize,
    pub(crate) system: Spec,
}

impl ServedSystem {
    fn new(spec: &Spec) -> Self {
        let places = vec![None; spec.items.len()];
        Self { spec: spec.clone(), instances: Vec::new(), item_locations: places, unopened: Vec::new() }
    }
}

impl SystemTable {
    pub(crate) fn new(config: &Config) -> Self {
        let servers = config.servers.iter().enumerate().map(|(at, server)| (server.id.clone(), at));
        Self {
            systems: BTreeMap::new(),
            instances_by_number: BTreeMap::new(),
            next_number: config.systems.len(),
            server_numbers: servers.collect(),
        }
    }

    /// Returns the object that serves an item, and the item's position there.
    pub(crate) fn find(&self, at: ItemRef) -> Option<(Arc<dyn System>, usize)> {
        let one = self.systems.get(&at.system)?;
        let (share, item) = (*one.item_locations.get(at.item)?)?;
        Some((Arc::clone(&one.instances[share].system), item))
    }

    pub(crate) fn locate(&self, item: ItemRef) -> Option<ItemRef> {
        let (system, share) = *self.instances_by_number.get(&item.system)?;
        let at = (*self.systems.get(&system)?.instances.get(share)?.items.get(item.item)?)?;
        Some(ItemRef { system, item: at })
    }

    pub(crate) fn instances(&self) -> impl Iterator<Item = &Arc<dyn System>> {
        self.systems.values().flat_map(|one| &one.instances).map(|share| &share.system)
    }

    pub(crate) fn refresh(&self, call: &RefreshCall) -> Vec<usize> {
        let Some(one) = self.systems.get(&call.system) else { return call.items.clone() };
        let place = |item: &usize| one.item_locations.get(*item).copied().flatten();
        let mut gone: Vec<_> = call.items.iter().copied().filter(|item| place(item).is_none()).collect();
        for (at, share) in one.instances.iter().enumerate() {
            let mine = call.items.iter().filter_map(place).filter(|(share, _)| *share == at);
            let mine: Vec<_> = mine.map(|(_, item)| item).collect();
            if !mine.is_empty() {
                let lost = share.system.refresh(&mine, call.lifetime);
                gone.extend(lost.into_iter().filter_map(|item| share.items.get(item).copied().flatten()));
            }
        }
        gone
    }

    pub(crate) async fn observe(&self) -> Result<Vec<(ItemRef, bool)>, String> {
        let mut all = BTreeMap::new();
        for (&system, one) in &self.systems {
            for share in &one.instances {
                let here = share.system.observe().await?;
                for (at, item) in share.items.iter().enumerate() {
                    all.extend(item.map(|item| (ItemRef { system, item }, here.contains(&at))));
                }
            }
        }
        Ok(all.into_iter().collect())
    }

    /// Adds a share that was opened.
    fn insert(&mut self, job: &InstanceSpec, object: Arc<dyn System>, spec: &Spec) {
        let one = self.systems.entry(job.position).or_insert_with(|| ServedSystem::new(spec));
        let by_id: BTreeMap<ItemId, usize> =
            spec.items.iter().enumerate().map(|(at, item)| (item.id, at)).collect();
        let share = one.instances.len();
        let mut items = Vec::with_capacity(job.system.items.len());
        for (at, item) in job.system.items.iter().enumerate() {
            let place = by_id.get(&item.id).copied();
            if let Some(place) = place {
                one.item_locations[place] = Some((share, at));
            }
            items.push(place);
        }
        self.instances_by_number.insert(job.number, (job.position, share));
        one.instances.push(SystemInstance { system: object, number: job.number, items });
    }

    /// Switches to another config: items that continue keep their place, and the others are
    /// forgotten. Returns the shares to open, and those that are finished.
    fn apply_config(&mut self, config: &Config) -> (Vec<InstanceSpec>, Vec<SystemInstance>) {
        let mut known: BTreeMap<String, ServedSystem> =
            std::mem::take(&mut self.systems).into_values().map(|one| (one.spec.name.clone(), one)).collect();
        self.instances_by_number.clear();
        let (mut jobs, mut done) = (Vec::new(), Vec::new());
        for (position, spec) in config.systems.iter().enumerate() {
            // A system stays open after this server has left it, because its items may still be
            // here.
            let one = known.remove(&spec.name);
            if one.is_none() && !config.my().systems.contains(&position) {
                continue;
            }
            let (one, fresh) = one.unwrap_or_else(|| ServedSystem::new(spec)).apply_config(spec, &mut done);
            if !fresh.is_empty() || one.instances.is_empty() {
                let items = fresh.into_iter().map(|at| spec.items[at].clone()).collect();
                jobs.push(InstanceSpec {
                    position,
                    number: self.next_number,
                    system: Spec { items, ..spec.clone() },
                });
                self.next_number += 1;
            }
            for (share, opened) in one.instances.iter().enumerate() {
                self.instances_by_number.insert(opened.number, (position, share));
            }
            self.systems.insert(position, one);
        }
        for share in known.into_values().flat_map(|one| one.instances) {
            share.forget_all();
            done.push(share);
        }
        (jobs, done)
    }

    /// Returns the numbers of the servers of a config.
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
    /// Like [`SystemTable::apply_config`], but returns the positions of items that no share serves.
    fn apply_config(self, spec: &Spec, done: &mut Vec<SystemInstance>) -> (Self, Vec<usize>) {
        let same = self.spec.looks_like(spec);
        let before: BTreeMap<ItemId, (&Item, (usize, usize))> = self
            .spec
            .items
            .iter()
            .zip(&self.item_locations)
            .filter_map(|(item, place)| Some((item.id, (item, (*place)?))))
            .filter(|(_, (_, (share, _)))| !self.unopened.contains(&self.instances[*share].number))
            .collect();
        let mut fresh = Vec::new();
        let mut places = Vec::with_capacity(spec.items.len());
        for (at, item) in spec.items.iter().enumerate() {
            let place = before.get(&item.id).filter(|(was, _)| same && spec.sees_as_one(was, item));
            if place.is_none() {
                fresh.push(at);
            }
            places.push(place.map(|(_, place)| *place));
        }
        let mut shares = self.instances;
        let mut kept = vec![BTreeMap::new(); shares.len()];
        for (at, place) in places.iter().enumerate() {
            if let Some((share, item)) = place {
                kept[*share].insert(*item, at);
            }
        }
        let mut moved = vec![None; shares.len()];
        let mut left = Vec::new();
        for (at, mut share) in shares.drain(..).enumerate() {
            for (item, place) in share.items.iter_mut().enumerate() {
                let now = kept[at].get(&item).copied();
                if place.is_some() && now.is_none() {
                    share.system.forget(item);
                }
                *place = now;
            }
            // A share without items ends. The last one stays if its system is unchanged and has no
            // items.
            if !kept[at].is_empty()
                || same && spec.items.is_empty() && left.is_empty() && self.unopened.is_empty()
            {
                moved[at] = Some(left.len());
                left.push(share);
            } else {
                done.push(share);
            }
        }
        for place in &mut places {
            *place = place.and_then(|(share, item)| Some((moved[share]?, item)));
        }
        (Self { spec: spec.clone(), instances: left, item_locations: places, unopened: Vec::new() }, fresh)
    }
}

impl SystemInstance {
    fn forget_all(&self) {
        for (item, place) in self.items.iter().enumerate() {
            if place.is_some() {
                self.system.forget(item);
            }
        }
    }
}

impl Systems {
    /// Opens shares; those of the same handler are opened together.
    pub(super) fn open_all(
        &mut self,
        registry: &Registry,
        config: &Config,
        jobs: &[InstanceSpec],
    ) -> Result<Vec<Leftover>, OpenError> {
        let mut by_handler: BTreeMap<usize, Vec<&InstanceSpec>> = BTreeMap::new();
        let mut opened: Vec<(&InstanceSpec, Arc<dyn System>)> = Vec::new();
        for job in jobs {
            match registry.external_system(config, &job.system) {
                Some(made) => opened.push((job, made?)),
                None => by_handler.entry(registry.handler_index(&job.system)?).or_default().push(job),
            }
        }
        let mut leftovers = Vec::new();
        for (handler, jobs) in by_handler {
            let assigned: Vec<_> = jobs.iter().map(|job| self.assignment(job, config)).collect();
            let made = registry.handlers[handler].open(&assigned, &self.drift, &self.bus)?;
            leftovers.extend(made.leftovers);
            opened.extend(jobs.into_iter().zip(made.systems));
        }
        for (job, object) in opened {
            let object: Arc<dyn System> =
                if job.system.trial { Arc::new(TrialSystem(object)) } else { object };
            self.table.insert(job, object, &config.systems[job.position]);
        }
        Ok(leftovers)
    }

    /// Reports whether the items of a share can be held here. The core knows of missing scripts.
    fn report_usable(&self, config: &Config, job: &InstanceSpec, trouble: Option<String>) {
        if config.missing_script(job.position).is_some() {
            return;
        }
        for item in 0..job.system.items.len() {
            self.drift.report(ItemRef { system: job.number, item }, SystemReport::Usable(trouble.clone()));
        }
    }

    fn assignment<'a>(&self, job: &'a InstanceSpec, config: &'a Config) -> SystemAssignment<'a> {
        SystemAssignment { position: job.number, system: &job.system, siblings: self.siblings, config }
    }

    /// Switches to another config, the one of `Output::Config`, within this call. Items in both are
    /// not touched: the same objects serve them, and continue to announce and hold them. New items
    /// are opened. Removed ones, which have been taken down before, are forgotten.
    ///
    /// From here on, all positions in calls and reports refer to `config`.
    ///
    /// # Errors
    /// Each system that could not be opened, with the reason. Its new items are reported as not
    /// usable here, and their `alive` hooks fail. Everything else continues.
    pub fn adopt(&mut self, registry: &Registry, config: &Config) -> Vec<(String, OpenError)> {
        let numbers = self.table.number_servers(config);
        self.bus.set_numbers(numbers);
        self.me = config.me;
        // Finished shares are dropped only after the new ones are opened, because they may share
        // resources of their handler.
        let failed = self.table.systems.values().filter(|one| !one.unopened.is_empty());
        let failed: Vec<_> = failed.map(|one| one.spec.name.clone()).collect();
        let (jobs, done) = self.table.apply_config(config);
        let mut errors = Vec::new();
        for (position, one) in &self.table.systems {
            let spec = &config.systems[*position];
            for share in &one.instances {
                let items = share.items.iter().enumerate();
                let items: Vec<_> =
                    items.filter_map(|(at, item)| Some((at, &spec.items[(*item)?]))).collect();
                let assigned = SystemAssignment {
                    position: share.number,
                    system: spec,
                    siblings: self.siblings,
                    config,
                };
                share.system.configure(&assigned, &items);
            }
        }
        // Opened one by one, so that a failure does not affect the others.
        for job in jobs {
            if failed.contains(&job.system.name) {
                self.report_usable(config, &job, None);
            }
            let Err(error) = self.open_all(registry, config, std::slice::from_ref(&job)) else { continue };
            self.report_usable(config, &job, Some(error.to_string()));
            self.table.insert(
                &job,
                Arc::new(UnopenedSystem(error.to_string())),
                &config.systems[job.position],
            );
            if let Some(one) = self.table.systems.get_mut(&job.position) {
                one.unopened.push(job.number);
            }
            errors.push((job.system.name, error));
        }
        drop(done);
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
