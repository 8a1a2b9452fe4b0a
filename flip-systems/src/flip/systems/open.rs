//! Opens the systems of a config: all at the start, and the new ones when the config changes.
//!
//! To *open* a system is to create the object that serves its items.
//!
//! Such an object is an *instance*, and serves a fixed list of items. Items that are added later
//! get a new instance, so that the running items are not disturbed. Each instance has a *number*
//! that never changes, whereas the *position* of its system in the config may.
//!
//! Instances send their own reports to the node through the queue `drift`, and messages to other
//! servers through the `bus`.

use std::collections::BTreeMap;
use std::sync::Arc;

use flip_core::config::{Config, System as Spec};
use flip_core::id::ItemRef;

use super::Systems;
use super::guest_items::GuestItems;
use super::table::{InstanceChanges, InstanceSpec, SystemTable};
use crate::flip::registry::Registry;
use crate::system::Bus;
use crate::system::{Leftover, OpenError, System, SystemAssignment, SystemReport};

impl Systems {
    /// Creates the systems that `config` assigns to this server, and looks for items left by an
    /// earlier run: it keeps those that are still configured and removes the others. Must be called
    /// within a tokio runtime with its clock and its reactor enabled.
    ///
    /// A missing interface is not an error here, because it may appear later. The hook reports it.
    ///
    /// # Errors
    /// When a handler is unknown, an item or a setting is invalid, or a capability is missing. In
    /// this case nothing was changed, except that leftovers may have been removed.
    pub fn open(config: &Config) -> Result<Self, OpenError> {
        Self::open_with(&Registry::default(), config)
    }

    /// Like [`Systems::open`], with other handlers.
    ///
    /// # Errors
    /// As [`Systems::open`].
    pub fn open_with(registry: &Registry, config: &Config) -> Result<Self, OpenError> {
        registry.set_contexts(config);
        let mut systems = Self {
            table: SystemTable::new(config),
            posts: BTreeMap::new(),
            drift: Arc::default(),
            bus: Arc::new(Bus::with_mark(registry.mark.as_ref().map(Arc::downgrade).unwrap_or_default())),
            leftovers: Vec::new(),
            guest_items: GuestItems::of(&registry.file_systems),
            siblings: config.position_on_host(),
            me: config.me,
        };

        let mut specs = Vec::new();
        for &position in &config.my().systems {
            let system = &config.systems[position];
            // A system whose script is missing here stays closed. The node gives this server none
            // of its items until `flip reload` has read the script.
            if config.missing_script(position).is_some() {
                continue;
            }
            if let Some(post) = registry.post_hook_for(system)? {
                systems.posts.insert(position, post);
            }
            // flip-cluster runs its handlers by itself.
            if system.is_embedded() {
                continue;
            }
            // At the start each system has one instance, whose number is the system's position.
            specs.push(InstanceSpec {
                position,
                number: position,
                system: systems.guest_items.list_for(registry, system),
            });
        }

        systems.leftovers = systems.open_all(registry, config, &specs)?;
        Ok(systems)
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
        // The bus names servers by numbers that survive a change of the config, so it needs the
        // number for each new position.
        let numbers = self.table.number_servers(config);
        self.bus.set_numbers(numbers);
        self.me = config.me;
        registry.set_contexts(config);

        let failed_before = self.table.failed_systems();
        let InstanceChanges { to_open, obsolete } = self.table.apply_config(config);
        for (position, instance) in self.table.instances_with_position() {
            let spec = &config.systems[position];
            let items = instance.served_items(spec);
            instance.system.configure(&self.assignment(instance.number, spec, config), &items);
        }

        // The instances are opened one by one, so that a failure does not affect the others.
        let mut errors = Vec::new();
        for mut pending in to_open {
            pending.system = self.guest_items.list_for(registry, &pending.system);

            // The items were reported as unusable when the last attempt failed. That report is
            // withdrawn here, and made again below if this attempt fails too.
            if failed_before.contains(&pending.system.name) {
                self.report_usable(config, &pending, None);
            }
            if let Err(error) = self.open_all(registry, config, std::slice::from_ref(&pending)) {
                self.report_usable(config, &pending, Some(error.to_string()));
                self.table.insert_unopened(&pending, error.to_string(), &config.systems[pending.position]);
                errors.push((pending.system.name, error));
            }
        }

        // Obsolete instances are dropped only after the new ones are opened, because they may
        // share resources of their handler.
        drop(obsolete);

        errors.extend(self.replace_post_hooks(registry, config));
        errors
    }

    /// Looks up the `post` hooks of a new config, which run once after items were acquired or
    /// released. Returns each system whose hook is unknown.
    fn replace_post_hooks(&mut self, registry: &Registry, config: &Config) -> Vec<(String, OpenError)> {
        self.posts.clear();

        let mut errors = Vec::new();
        for (position, spec) in config.systems.iter().enumerate() {
            if !config.my().systems.contains(&position) {
                continue;
            }
            match registry.post_hook_for(spec) {
                Ok(Some(post)) => {
                    self.posts.insert(position, post);
                }
                Ok(None) => {}
                Err(error) => errors.push((spec.name.clone(), error)),
            }
        }
        errors
    }

    /// Opens instances; those of the same handler are opened together. Returns the items that an
    /// earlier run of the daemon has left on this host.
    fn open_all(
        &mut self,
        registry: &Registry,
        config: &Config,
        to_open: &[InstanceSpec],
    ) -> Result<Vec<Leftover>, OpenError> {
        // A system whose hooks are scripts or programs needs no registered handler, and is opened
        // at once.
        let mut by_handler: BTreeMap<usize, Vec<&InstanceSpec>> = BTreeMap::new();
        let mut opened: Vec<(&InstanceSpec, Arc<dyn System>)> = Vec::new();
        for pending in to_open {
            let assigned = self.assignment(pending.number, &pending.system, config);
            match registry.open_external_system(&assigned, &self.drift) {
                Some(result) => opened.push((pending, result?)),
                None => by_handler.entry(registry.handler_index(&pending.system)?).or_default().push(pending),
            }
        }

        let mut leftovers = Vec::new();
        for (handler, group) in by_handler {
            let assigned: Vec<_> = group
                .iter()
                .map(|pending| self.assignment(pending.number, &pending.system, config))
                .collect();
            let result = registry.open(handler, &assigned, &self.drift, &self.bus)?;
            leftovers.extend(result.leftovers);
            opened.extend(group.into_iter().zip(result.systems));
        }

        for (pending, object) in opened {
            let assigned = self.assignment(pending.number, &pending.system, config);
            // The wrappers implement the config keys `via` (run a script after each hook) and
            // `trial` (do nothing).
            let wrapped = registry.apply_wrappers(object, &assigned, &self.drift)?;
            self.table.insert(pending, wrapped, &config.systems[pending.position]);
        }
        Ok(leftovers)
    }

    /// Reports to the node that the items of an instance cannot be held here because of `problem`,
    /// or that they can if there is none.
    fn report_usable(&self, config: &Config, pending: &InstanceSpec, problem: Option<String>) {
        // No report is needed for a missing script, because the node then takes none of the
        // system's items anyway.
        if config.missing_script(pending.position).is_some() {
            return;
        }

        for index in 0..pending.system.items.len() {
            let item = ItemRef { system: pending.number, item: index };
            self.drift.report(item, SystemReport::Usable(problem.clone()));
        }
    }

    fn assignment<'a>(&self, number: usize, system: &'a Spec, config: &'a Config) -> SystemAssignment<'a> {
        // Despite its name, the field `position` is the number that the instance puts into its
        // reports.
        SystemAssignment { position: number, system, siblings: self.siblings, config }
    }
}
