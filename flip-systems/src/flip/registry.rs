//! The registry of handlers. A system in the config names a handler under `alive` and `down`, such
//! as `memory_up` and `memory_down`. The registry maps these names to their implementation: built
//! in, registered by the embedding program, or a Lua script.
//!
//! `Systems` asks the registry whenever it opens a system. Programs named by a path come first,
//! then a registered handler, then a script of that name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flip_core::config::{Config, HANDLERS, RUN_HANDLERS, System as SystemSpec};
use flip_runtime::internal::catch_panic;

use crate::linux::mark::HostMark;
use crate::lua::{Engine, LuaPost, LuaSystem, ServiceSystem};
use crate::run::RunSystem;
use crate::system::bus::Bus;
use crate::system::guest::{GuestPost, GuestSystem};
use crate::system::memory::Memory;
use crate::system::post::{Post, SystemPostHook};
use crate::system::program_hooks::ProgramSystem;
use crate::system::tasks::{self, Task};
use crate::system::trial::TrialSystem;
use crate::system::via::ViaSystem;
use crate::system::{Drift, Handler, OpenError, OpenedSystems, Reporter, System, SystemAssignment};

/// The handlers that a config may name.
pub struct Registry {
    handlers: Vec<Box<dyn Handler>>,
    /// The names under `alive` of the handlers that the program has registered.
    guests: BTreeSet<String>,
    /// The runtime for their hooks; none for the one that opens the systems.
    pub(super) guest_runtime: Option<tokio::runtime::Handle>,
    /// The systems of the config's file, whose items keep the positions that they have there.
    pub(super) file_systems: Vec<SystemSpec>,
    /// Its scripts are handlers as well, unless another one has the name.
    lua: Option<Arc<Engine>>,
    posts: BTreeMap<String, Arc<dyn Post>>,
    /// The only owner of a node's mark. So that is free when the node ends, and not only when its
    /// last task does.
    pub(super) mark: Option<Arc<HostMark>>,
}

impl Default for Registry {
    /// Returns a registry with the handlers that flip has.
    fn default() -> Self {
        let (alive, down) = (RUN_HANDLERS.0.to_owned(), RUN_HANDLERS.1.to_owned());
        let factory = |_: &SystemAssignment<'_>, _: &Arc<Drift>| RunSystem::default();
        let handlers: Vec<Box<dyn Handler>> = vec![
            #[cfg(feature = "ip")]
            Box::new(crate::ip::Ip),
            Box::new(Memory::default()),
            Box::new(FnHandler { alive, down, factory }),
        ];

        Self {
            handlers,
            guests: BTreeSet::new(),
            guest_runtime: None,
            file_systems: Vec::new(),
            lua: None,
            posts: BTreeMap::new(),
            mark: None,
        }
    }
}

impl Registry {
    /// Adds a handler. It replaces one with the same name under `alive`.
    #[doc(hidden)]
    pub fn register(&mut self, handler: impl Handler + 'static) {
        self.handlers.retain(|known| known.alive() != handler.alive());
        self.guests.insert(handler.alive().to_owned());
        self.handlers.push(Box::new(handler));
    }

    /// Adds a handler for the names `alive` and `down`. It replaces one with the same name under
    /// `alive`.
    ///
    /// `make` creates a system at the start, and another instance whenever items are added. The
    /// node waits for it, so it must not block. If it panics, the start fails, or the new items go
    /// to other servers.
    pub fn register_with<S: System + 'static>(
        &mut self,
        alive: &str,
        down: &str,
        make: impl Fn(&SystemAssignment<'_>) -> S + Send + Sync + 'static,
    ) {
        self.register(FnHandler {
            alive: alive.to_owned(),
            down: down.to_owned(),
            factory: move |assigned: &SystemAssignment<'_>, _: &Arc<Drift>| make(assigned),
        });
    }

    /// Adds a system whose items are tasks: each is a future that runs on the server where its item
    /// is placed, and is dropped when the item leaves. `name` is the system's name in the config;
    /// `<name>_up` and `<name>_down` are its handlers.
    ///
    /// `down` completes when the future is dropped. A task that ends by itself, or panics, is
    /// started again after a second. After three panics, or the system's `fall`, another server
    /// gets the item.
    pub fn register_tasks<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        name: &str,
        make: impl Fn(Task) -> F + Send + Sync + 'static,
    ) {
        let factory = tasks::system_factory(make);
        self.register(FnHandler { alive: format!("{name}_up"), down: format!("{name}_down"), factory });
    }

    /// Uses the scripts of this engine for names that no handler has.
    #[doc(hidden)]
    pub fn scripts(&mut self, engine: Arc<Engine>) {
        self.lua = Some(engine);
    }

    /// Adds the implementation of a name under `post`.
    #[doc(hidden)]
    pub fn register_post(&mut self, name: &str, post: impl Post + 'static) {
        self.posts.insert(name.to_owned(), Arc::new(post));
    }

    /// Returns the names that may stand under `alive` and `down`, in pairs.
    #[doc(hidden)]
    pub fn names(&self) -> impl Iterator<Item = (&str, &str)> {
        self.handlers.iter().map(|handler| (handler.alive(), handler.down()))
    }

    /// Returns all names that a config may use because this program registered them. It excludes
    /// scripts, and flip's own handlers, which the validation of a config already knows.
    #[doc(hidden)]
    pub fn known(&self) -> impl Iterator<Item = &str> {
        let custom = self.names().filter(|pair| !HANDLERS.contains(pair));
        custom.flat_map(|(alive, down)| [alive, down]).chain(self.posts.keys().map(String::as_str))
    }

    pub(super) fn engine(&self) -> Option<Arc<Engine>> {
        self.lua.clone()
    }

    /// Tells the scripts' engine where the programs of each system run.
    pub(super) fn set_contexts(&self, config: &Config) {
        if let Some(engine) = &self.lua {
            engine.set_contexts(config);
        }
    }

    /// Returns the system whose hooks are scripts or programs; none if a registered handler has it.
    pub(super) fn open_external_system(
        &self,
        assigned: &SystemAssignment<'_>,
        drift: &Arc<Drift>,
    ) -> Option<Result<Arc<dyn System>, OpenError>> {
        let system = assigned.system;
        if let Some(programs) = &system.hooks.programs {
            let opened = ProgramSystem::new(programs.clone(), &assigned.config.my().id, system);
            return Some(Ok(Arc::new(opened)));
        }

        let has_script = self.lua.as_ref().is_some_and(|engine| engine.script(&system.alive).is_some());
        // Services with addresses are opened as a system of addresses, which their script then
        // wraps.
        if !has_script || wraps_addresses(system) {
            return None;
        }

        // A registered handler wins over a script of the same name, with one exception. A user's
        // script may be named `run_up`, like the handler of `flip run`. That handler applies only
        // to the systems that the config has recognised as those of `flip run`.
        let (run_up, _) = RUN_HANDLERS;
        let shadows_run_handler = system.alive == run_up && !system.is_run();
        let has_handler = self.handlers.iter().any(|handler| handler.alive() == system.alive);
        if has_handler && !shadows_run_handler {
            return None;
        }
        // The script under `alive` exists, so only the one under `down` can be missing.
        Some(self.open_lua_system(assigned, drift, "down"))
    }

    /// Opens the scripts of a system. If one is missing, the error names the config key `key`.
    fn open_lua_system(
        &self,
        assigned: &SystemAssignment<'_>,
        drift: &Arc<Drift>,
        key: &'static str,
    ) -> Result<Arc<dyn System>, OpenError> {
        let SystemAssignment { system, config, .. } = *assigned;
        let timeout = system.hook_timeout(&config.timing);
        let opened = match &self.lua {
            Some(engine) => LuaSystem::new(Arc::clone(engine), system, timeout),
            // Without an engine, only a system with `via` gets here.
            None => Err(system.hooks.via.clone().unwrap_or_default()),
        };

        let opened = opened.map_err(|name| unknown_script(system, key, name))?;
        Ok(Arc::new(opened.reporting_to(drift, assigned)))
    }

    /// Returns whether the program has registered the handler of a system.
    pub(super) fn is_guest(&self, system: &SystemSpec) -> bool {
        self.guests.contains(&system.alive)
    }

    fn guest_runtime(&self) -> tokio::runtime::Handle {
        self.guest_runtime.clone().unwrap_or_else(tokio::runtime::Handle::current)
    }

    /// Opens systems by the handler at this position.
    pub(super) fn open(
        &self,
        handler: usize,
        systems: &[SystemAssignment<'_>],
        drift: &Arc<Drift>,
        bus: &Arc<Bus>,
    ) -> Result<OpenedSystems, OpenError> {
        let open = || self.handlers[handler].open(systems, drift, bus);
        let Some(first) = systems.first().filter(|first| self.is_guest(first.system)) else { return open() };

        let runtime = self.guest_runtime();
        let _runtime = runtime.enter();
        let system = first.system.name.clone();
        let mut opened = catch_panic(open).map_err(|message| OpenError::Panicked { system, message })??;

        for system in &mut opened.systems {
            *system = Arc::new(GuestSystem::new(Arc::clone(system), runtime.clone()));
        }
        Ok(opened)
    }

    /// Returns the position of a system's handler.
    pub(super) fn handler_index(&self, system: &SystemSpec) -> Result<usize, OpenError> {
        let (alive, down) =
            if wraps_addresses(system) { HANDLERS[0] } else { (&*system.alive, &*system.down) };
        let Some(position) = self.handlers.iter().position(|handler| handler.alive() == alive) else {
            return Err(OpenError::UnknownHandler {
                system: system.name.clone(),
                key: "alive",
                name: system.alive.clone(),
                known: self.names().map(|(alive, _)| alive.to_owned()).collect(),
            });
        };
        if self.handlers[position].down() == down {
            return Ok(position);
        }

        // `down` is wrong. It is either unknown, or belongs to another handler.
        if self.handlers.iter().all(|handler| handler.down() != system.down) {
            return Err(OpenError::UnknownHandler {
                system: system.name.clone(),
                key: "down",
                name: system.down.clone(),
                known: self.names().map(|(_, down)| down.to_owned()).collect(),
            });
        }
        Err(OpenError::Mismatch {
            system: system.name.clone(),
            alive: system.alive.clone(),
            down: system.down.clone(),
            expected: self.handlers[position].down().to_owned(),
        })
    }

    /// Wraps a system as its config asks. With `via`, a script runs after each hook, to tell a
    /// provider. With `trial`, the hooks do nothing; that wrapper is the outer one, so it silences
    /// the script too.
    pub(super) fn apply_wrappers(
        &self,
        mut opened: Arc<dyn System>,
        assigned: &SystemAssignment<'_>,
        drift: &Arc<Drift>,
    ) -> Result<Arc<dyn System>, OpenError> {
        if let Some(engine) = self.lua.as_ref().filter(|_| wraps_addresses(assigned.system)) {
            let services = ServiceSystem::open(engine, opened, assigned, drift);
            opened = services.map_err(|name| unknown_script(assigned.system, "via", name))?;
        } else if assigned.system.hooks.via.is_some() && !assigned.system.hooks.runs_groups {
            let script = self.open_lua_system(assigned, drift, "via")?;
            let removes_leftovers = assigned.system.hooks.remove_on_start && !assigned.system.trial;
            let leftover_reporter = removes_leftovers.then(|| Reporter::new(drift, assigned));
            opened = Arc::new(ViaSystem { addresses: opened, script, leftover_reporter });
        }

        if assigned.system.trial {
            opened = Arc::new(TrialSystem(opened));
        }
        Ok(opened)
    }

    /// Returns the `post` hook of a system, if it has one.
    pub(super) fn post_hook_for(&self, system: &SystemSpec) -> Result<Option<SystemPostHook>, OpenError> {
        let Some(name) = &system.hooks.post else { return Ok(None) };
        if system.trial {
            return Ok(None);
        }

        let post = self.find_post(name).ok_or_else(|| OpenError::UnknownHandler {
            system: system.name.clone(),
            key: "post",
            name: name.clone(),
            known: self.posts.keys().cloned().collect(),
        })?;
        Ok(Some(SystemPostHook { system: system.clone(), post }))
    }

    /// Returns the implementation of a name under `post`.
    fn find_post(&self, name: &str) -> Option<Arc<dyn Post>> {
        if let Some(registered) = self.posts.get(name) {
            return Some(Arc::new(GuestPost { post: Arc::clone(registered), runtime: self.guest_runtime() }));
        }

        let script = LuaPost::new(self.lua.as_ref()?, name)?;
        Some(Arc::new(script))
    }
}

/// Returns whether these are services of which some have addresses.
fn wraps_addresses(system: &SystemSpec) -> bool {
    system.hooks.runs_groups && system.items.iter().any(|item| item.ip.is_some())
}

fn unknown_script(system: &SystemSpec, key: &'static str, name: String) -> OpenError {
    let known = vec!["any script in the scripts directory".to_owned()];
    OpenError::UnknownHandler { system: system.name.clone(), key, name, known }
}

/// A handler that creates each of its systems with a function.
struct FnHandler<F> {
    alive: String,
    down: String,
    factory: F,
}

impl<S: System + 'static, F: Fn(&SystemAssignment<'_>, &Arc<Drift>) -> S + Send + Sync> Handler
    for FnHandler<F>
{
    fn alive(&self) -> &str {
        &self.alive
    }

    fn down(&self) -> &str {
        &self.down
    }

    fn open(
        &self,
        systems: &[SystemAssignment<'_>],
        drift: &Arc<Drift>,
        _: &Arc<Bus>,
    ) -> Result<OpenedSystems, OpenError> {
        let mut opened: Vec<Arc<dyn System>> = Vec::new();
        for assigned in systems {
            opened.push(Arc::new((self.factory)(assigned, drift)));
        }
        Ok(OpenedSystems { systems: opened, leftovers: Vec::new() })
    }
}
