//! Saves what another process needs to take an item down. That process cannot rely on the config
//! file and the scripts on disk, which may have been edited since the daemon has read them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flip_core::Lifetime;
use flip_core::config::{Config, Executable, HookContext, System};
use flip_core::event::Reason;
use flip_core::id::{ItemId, ItemRef};
use flip_runtime::os::lock;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::call::EntryPoint;
use super::handler::{hook_result, main_arguments};
use super::library::Source;
use super::{
    Engine, EngineSetup, Script, ScriptCall, ScriptHook, ScriptLimits, ScriptOutcome, Scripts, reason,
};
use crate::linux::mark::HostMark;
use crate::process::external;
use crate::process::launcher::Launcher;
use crate::system::Context;
use crate::system::program_hooks::{ProgramSubject, merged_settings};
use crate::system::token::with_token;

/// The scripts and settings of an engine.
#[derive(Serialize, Deserialize)]
pub struct SavedEngine {
    node: String,
    siblings: usize,
    memory: usize,
    steps: u64,
    unsafe_lua: bool,
    config_dir: Option<PathBuf>,
    /// The scripts and modules that are not built in, by name.
    files: BTreeMap<String, Source>,
}

impl SavedEngine {
    /// Saves the current scripts of an engine.
    #[must_use]
    pub fn of(engine: &Engine) -> Self {
        let scripts = engine.scripts();
        let ScriptLimits { memory, steps, unsafe_lua } = engine.shared.limits;
        Self {
            node: engine.shared.node.clone(),
            siblings: engine.shared.siblings,
            memory,
            steps,
            unsafe_lua,
            config_dir: scripts.config_dir().map(PathBuf::from),
            files: scripts.each().flat_map(|script| script.files.clone()).collect(),
        }
    }

    /// Starts an engine for these items. Its scripts have no cluster, and no values of earlier calls.
    ///
    /// # Errors
    /// When threads cannot be started.
    pub fn restore<'a>(
        &self,
        server_dir: &Path,
        items: impl Iterator<Item = &'a SavedItem>,
    ) -> std::io::Result<Engine> {
        let mut scripts = self.config_dir.as_deref().map(Scripts::for_config_in).unwrap_or_default();
        for (name, source) in &self.files {
            match Script::compile_with(name, source.clone(), &|module| Ok(self.files.get(module).cloned())) {
                Ok(script) => scripts.add(script),
                Err(error) => tracing::error!(error, "cannot compile a saved script"),
            }
        }

        let limits = ScriptLimits { memory: self.memory, steps: self.steps, unsafe_lua: self.unsafe_lua };
        let siblings = HostMark::stored(server_dir).unwrap_or(self.siblings);
        let setup = EngineSetup { siblings, scripts, limits, ..EngineSetup::new(&self.node) };
        let engine = Engine::new(setup)?;

        for item in items {
            if item.context == HookContext::Host {
                lock(&engine.shared.host_systems).insert(item.system.clone());
            }
            engine.groups().with(item.id(), |group| group.restore_notes(&item.notes));
        }
        Ok(engine)
    }
}

/// An item with its hooks and their settings.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct SavedItem {
    /// The name of its system.
    pub system: String,
    /// Its name.
    pub name: String,
    /// The `timeout` of its system.
    pub timeout: Duration,
    context: HookContext,
    token: Option<u64>,
    config: Map<String, Value>,
    /// The argument `item` of each call.
    arguments: Vec<Option<Map<String, Value>>>,
    hooks: SavedHooks,
    /// What the script of a group of resources has noted, such as the resources that it has
    /// started.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    notes: Map<String, Value>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum SavedHooks {
    Program { path: String, args: Vec<String> },
    Scripts { observe: Option<String>, down: String, nil_means_no: bool },
}

impl SavedHooks {
    /// Returns none unless a script or a program takes the system's items down.
    fn of(system: &System, engine: &Engine) -> Option<Self> {
        let hooks = &system.hooks;
        if system.trial || !system.has_script() {
            return None;
        }
        if let Some(programs) = &hooks.programs {
            let Executable { path, args } = programs.down.clone();
            return Some(Self::Program { path, args });
        }

        let script_with = |hook, name| {
            let script = engine.script(hooks.via.as_ref().filter(|_| !hooks.runs_groups).unwrap_or(name))?;
            script.has(hook).then(|| script.name.clone())
        };
        Some(Self::Scripts {
            observe: script_with(ScriptHook::Observe, &system.alive),
            down: script_with(ScriptHook::Down, &system.down)?,
            nil_means_no: hooks.nil_means_no,
        })
    }
}

impl SavedItem {
    /// Saves an item with its fencing token; none unless a script or a program takes it down.
    #[must_use]
    pub fn of(config: &Config, at: ItemRef, engine: &Engine, token: Option<u64>) -> Option<Self> {
        let system = &config.systems[at.system];
        let item = &system.items[at.item];
        Some(Self {
            hooks: SavedHooks::of(system, engine)?,
            system: system.name.clone(),
            name: item.name.clone(),
            timeout: system.hook_timeout(&config.timing),
            context: system.hooks.context,
            token,
            config: system.config.clone(),
            arguments: main_arguments(system, item),
            notes: engine.groups().notes(item.id),
        })
    }

    /// Follows a hook of its script, which may have noted something.
    pub fn update_notes(&mut self, engine: &Engine) {
        self.notes = engine.groups().notes(self.id());
    }

    fn id(&self) -> ItemId {
        ItemId::of(&self.system, &self.name)
    }

    /// Returns whether it has the hook `observe`.
    #[must_use]
    pub const fn has_observe(&self) -> bool {
        matches!(self.hooks, SavedHooks::Scripts { observe: Some(_), .. })
    }

    /// Asks `observe`, as a starting daemon does. Returns the item with those of its addresses that
    /// are here; none if it is not here.
    ///
    /// # Errors
    /// When `observe` fails.
    pub async fn present_part(&self, engine: &Engine, timeout: Duration) -> Result<Option<Self>, String> {
        let SavedHooks::Scripts { observe: Some(script), nil_means_no, .. } = &self.hooks else {
            return Ok(Some(self.clone()));
        };
        let entry = if *nil_means_no { EntryPoint::StrictHook } else { EntryPoint::Hook };
        let context = Context { reason: Reason::Adopted, timeout, lifetime: Lifetime::ENDLESS };

        let mut arguments = Vec::new();
        for call in self.calls(engine, script, ScriptHook::Observe, &context)? {
            let argument = call.own.clone();
            let attempt = engine.call_once(call, entry.clone()).await;
            match attempt.report.result? {
                ScriptOutcome::No(why) if attempt.retry_after.is_some() => return Err(why),
                ScriptOutcome::No(_) => {}
                ScriptOutcome::Yes | ScriptOutcome::Absent => arguments.push(argument),
            }
        }
        Ok((!arguments.is_empty()).then(|| Self { arguments, ..self.clone() }))
    }

    /// Runs `down`, as for a lost lease.
    ///
    /// # Errors
    /// One line for the operator.
    pub async fn down(&self, engine: &Engine, timeout: Duration) -> Result<(), String> {
        let context = Context { reason: Reason::LeaseLost, timeout, lifetime: Lifetime::ENDLESS };
        let down = with_token(self.token, self.run_down(engine, &context));
        external::with_timeout(timeout, &format!("down timed out after {timeout:.1?}"), down).await?
    }

    async fn run_down(&self, engine: &Engine, context: &Context) -> Result<(), String> {
        match self.hooks.clone() {
            SavedHooks::Program { path, args } => {
                let settings = merged_settings(&self.config, self.arguments.iter().flatten().next());
                let subject = ProgramSubject {
                    node: &engine.shared.node,
                    system: &self.system,
                    item: &self.name,
                    settings,
                };
                let hook = subject.run_hook("down", &Executable { path, args }, context);
                Launcher::new(&self.system, self.context).scope(hook).await
            }
            SavedHooks::Scripts { down, .. } => {
                for call in self.calls(engine, &down, ScriptHook::Down, context)? {
                    hook_result(engine.call(call).await)?;
                }
                Ok(())
            }
        }
    }

    fn calls(
        &self,
        engine: &Engine,
        script: &str,
        hook: ScriptHook,
        context: &Context,
    ) -> Result<Vec<ScriptCall>, String> {
        let script = engine.script(script).ok_or_else(|| format!("script {script} does not exist"))?;
        let call = ScriptCall {
            config: Arc::new(self.config.clone()),
            reason: reason(context.reason).to_owned(),
            timeout: context.timeout,
            ..ScriptCall::new(&script, hook, &self.system, &self.name)
        };
        Ok(self.arguments.iter().map(|own| ScriptCall { own: own.clone(), ..call.clone() }).collect())
    }
}
