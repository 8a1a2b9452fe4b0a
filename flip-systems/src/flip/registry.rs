//! The registry of handlers. A system in the config names a handler under `alive` and `down`, such
//! as `memory_up` and `memory_down`. The registry maps these names to their implementation: built
//! in, registered by the embedding program, or a Lua script.

use std::collections::BTreeMap;

use std::sync::Arc;

use flip_core::config::{HANDLERS, RUN_HANDLERS, System as Spec};

use crate::lua::{Engine, LuaPost, LuaSystem};
use crate::run::RunSystem;
use crate::system::bus::Bus;
use crate::system::memory::Memory;
use crate::system::post::{Post, SystemPostHook};
use crate::system::program_hooks::ProgramSystem;
use crate::system::tasks::{self, Task};
use crate::system::trial::TrialSystem;
use crate::system::via::ViaSystem;
use crate::system::{Drift, Handler, OpenError, OpenedSystems, System, SystemAssignment};

/// The handlers that a config may name.
pub struct Registry {
    pub(super) handlers: Vec<Box<dyn Handler>>,
    /// Its scripts are handlers as well, unless another one has the name.
    lua: Option<Arc<Engine>>,
    posts: BTreeMap<String, Arc<dyn Post>>,
}

impl Default for Registry {
    /// Returns a registry with the handlers that flip has ([`HANDLERS`]).
    fn default() -> Self {
        let handlers: Vec<Box<dyn Handler>> = vec![
            #[cfg(feature = "ip")]
            Box::new(crate::ip::Ip),
            Box::new(Memory::default()),
        ];
        let mut registry = Self { handlers, lua: None, posts: BTreeMap::new() };
        registry.register_with(RUN_HANDLERS.0, RUN_HANDLERS.1, |_| RunSystem::default());
        registry
    }
}

impl Registry {
    /// Adds a handler. It replaces one with the same name under `alive`.
    pub fn register(&mut self, handler: impl Handler + 'static) {
        self.handlers.retain(|h| h.alive() != handler.alive());
        self.handlers.push(Box::new(handler));
    }

    /// Adds a handler that creates each system with a function. It is for systems that share
    /// nothing, leave nothing behind across a restart, and cannot fail to open. It replaces one
    /// with the same name under `alive`.
    pub fn register_with<S: System + 'static>(
        &mut self,
        alive: &str,
        down: &str,
        make: impl Fn(&SystemAssignment<'_>) -> S + Send + Sync + 'static,
    ) {
        let factory = move |assigned: &SystemAssignment<'_>, _: &Arc<Drift>| make(assigned);
        self.register(FnHandler { alive: alive.to_owned(), down: down.to_owned(), factory });
    }

    /// Adds a system whose items are tasks: each is a future that runs on the server where its item
    /// is placed, and is dropped when the item leaves. `name` is the system's name in the config;
    /// `<name>_up` and `<name>_down` are its handlers.
    ///
    /// `down` completes when the future is dropped. A task that ends by itself, or panics, is
    /// started again after a pause ([`tasks::RESTART_DELAY`](crate::system::tasks::RESTART_DELAY)).
    /// All run on the runtime of the node, so they must not block.
    pub fn register_tasks<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        name: &str,
        make: impl Fn(Task) -> F + Send + Sync + 'static,
    ) {
        let factory = tasks::system_factory(make);
        self.register(FnHandler { alive: format!("{name}_up"), down: format!("{name}_down"), factory });
    }

    /// Uses the scripts of this engine for names that no handler has.
    pub fn scripts(&mut self, engine: Arc<Engine>) {
        self.lua = Some(engine);
    }

    /// Returns the implementation of a name under `post`.
    fn find_post(&self, name: &str) -> Option<Arc<dyn Post>> {
        let script = || Some(Arc::new(LuaPost::new(self.lua.as_ref()?, name)?) as Arc<dyn Post>);
        self.posts.get(name).cloned().or_else(script)
    }

    /// Returns the scripts of a system, or an error for the one under `key` if it is missing.
    fn lua_system(
        &self,
        assigned: &SystemAssignment<'_>,
        drift: &Arc<Drift>,
        key: &'static str,
    ) -> Result<Arc<dyn System>, OpenError> {
        let SystemAssignment { system, config, .. } = *assigned;
        let timeout = system.hooks.timeout.unwrap_or(config.timing.hook_timeout);
        let engine = self.lua.clone().ok_or_else(|| system.hooks.via.clone().unwrap_or_default());
        let opened = engine.and_then(|engine| LuaSystem::new(engine, system, timeout));
        let opened = opened.map_err(|name| OpenError::UnknownHandler {
            system: system.name.clone(),
            key,
            name,
            known: vec!["any script in the scripts directory".to_owned()],
        })?;
        Ok(Arc::new(opened.reporting_to(drift, assigned)))
    }

    /// Returns the system whose hooks are scripts or programs; none if a registered handler has it.
    pub(super) fn external_system(
        &self,
        assigned: &SystemAssignment<'_>,
        drift: &Arc<Drift>,
    ) -> Option<Result<Arc<dyn System>, OpenError>> {
        let system = assigned.system;
        if let Some(programs) = &system.hooks.programs {
            return Some(Ok(Arc::new(ProgramSystem::new(
                programs.clone(),
                &assigned.config.my().id,
                system,
            ))));
        }
        self.lua.as_ref()?.script(&system.alive)?;
        // A script may be named `run_up` too. The native handler applies only to systems of `flip
        // run`.
        let shadows_run_handler = system.alive == RUN_HANDLERS.0 && !system.is_run();
        let is_native = !shadows_run_handler && self.handlers.iter().any(|h| h.alive() == system.alive);
        (!is_native).then(|| self.lua_system(assigned, drift, "down"))
    }

    /// Adds what the config puts around a system: the script under `via`, and a trial.
    pub(super) fn wrap(
        &self,
        mut opened: Arc<dyn System>,
        assigned: &SystemAssignment<'_>,
        drift: &Arc<Drift>,
    ) -> Result<Arc<dyn System>, OpenError> {
        if assigned.system.hooks.via.is_some() {
            let script = self.lua_system(assigned, drift, "via")?;
            let removes_leftovers = assigned.system.hooks.remove_on_start && !assigned.system.trial;
            let drift = removes_leftovers.then(|| (Arc::clone(drift), assigned.position));
            opened = Arc::new(ViaSystem { addresses: opened, script, drift });
        }
        Ok(if assigned.system.trial { Arc::new(TrialSystem(opened)) } else { opened })
    }

    /// Returns the `post` hook of a system, if it has one.
    pub(super) fn post_hook_for(&self, system: &Spec) -> Result<Option<SystemPostHook>, OpenError> {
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

    /// Adds the implementation of a name under `post`.
    pub fn register_post(&mut self, name: &str, post: impl Post + 'static) {
        self.posts.insert(name.to_owned(), Arc::new(post));
    }

    /// Returns the names that may stand under `alive` and `down`, in pairs.
    pub fn names(&self) -> impl Iterator<Item = (&str, &str)> {
        self.handlers.iter().map(|h| (h.alive(), h.down()))
    }

    /// Returns all names that a config may use because this program registered them. It excludes
    /// scripts, and flip's own handlers, which the validation of a config already knows.
    pub fn known(&self) -> impl Iterator<Item = &str> {
        let own = self.names().filter(|pair| !HANDLERS.contains(pair));
        own.flat_map(|(alive, down)| [alive, down]).chain(self.posts.keys().map(String::as_str))
    }

    /// Returns the position of a system's handler.
    pub(super) fn handler_index(&self, system: &Spec) -> Result<usize, OpenError> {
        let unknown = |key, name: &str| {
            let known = self.names().map(|(a, d)| if key == "alive" { a } else { d });
            OpenError::UnknownHandler {
                system: system.name.clone(),
                key,
                name: name.to_owned(),
                known: known.map(str::to_owned).collect(),
            }
        };
        let position = self.handlers.iter().position(|h| h.alive() == system.alive);
        let position = position.ok_or_else(|| unknown("alive", &system.alive))?;
        if self.handlers[position].down() == system.down {
            return Ok(position);
        }
        if self.handlers.iter().all(|h| h.down() != system.down) {
            return Err(unknown("down", &system.down));
        }
        Err(OpenError::Mismatch {
            system: system.name.clone(),
            alive: system.alive.clone(),
            down: system.down.clone(),
            expected: self.handlers[position].down().to_owned(),
        })
    }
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
        let open = |assigned| Arc::new((self.factory)(assigned, drift)) as Arc<dyn System>;
        Ok(OpenedSystems { systems: systems.iter().map(open).collect(), leftovers: Vec::new() })
    }
}
