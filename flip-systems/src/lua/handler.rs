//! [`LuaSystem`]: a system whose `alive` and `down` name Lua scripts. It turns each hook into a
//! [`ScriptCall`] on the engine.

use std::sync::Arc;
use std::time::Duration;

use flip_core::Lifetime;
use flip_core::config::System as SystemSpec;
use flip_core::event::Reason;
use serde_json::Map;

use super::engine::{CallReport, Engine, ScriptCall, ScriptHook, ScriptOutcome};
use super::script::Script;
use crate::system::program_hooks::reason;
use crate::system::{Context, HookFuture, ObserveFuture, System};

/// A system whose hooks are scripts.
pub struct LuaSystem {
    engine: Arc<Engine>,
    /// Names of scripts: each call uses the script that has the name at that time.
    alive: String,
    down: String,
    system: String,
    config: Arc<Map<String, serde_json::Value>>,
    items: Vec<flip_core::config::Item>,
    /// The time limit of `observe`.
    timeout: Duration,
}

impl LuaSystem {
    /// Creates the system of a config, with the scripts that it names.
    ///
    /// # Errors
    /// The name for which the engine has no script.
    pub fn new(engine: Arc<Engine>, system: &SystemSpec, timeout: Duration) -> Result<Self, String> {
        for name in [&system.alive, &system.down] {
            engine.script(name).ok_or_else(|| name.clone())?;
        }
        Ok(Self {
            alive: system.alive.clone(),
            down: system.down.clone(),
            system: system.name.clone(),
            config: Arc::new(system.config.clone()),
            items: system.items.clone(),
            timeout,
            engine,
        })
    }

    /// Creates the call of `hook` for an item; `None` if there is no such item.
    #[must_use]
    pub fn call(&self, hook: ScriptHook, item: usize, context: &Context) -> Option<ScriptCall> {
        let spec = self.items.get(item)?;
        Some(ScriptCall {
            own: spec.own.clone(),
            config: Arc::clone(&self.config),
            reason: reason(context.reason).to_owned(),
            timeout: context.timeout,
            ..ScriptCall::new(&self.script(hook)?, hook, &self.system, &spec.name)
        })
    }

    fn script(&self, hook: ScriptHook) -> Option<Arc<Script>> {
        self.engine.script(if hook == ScriptHook::Down { &self.down } else { &self.alive })
    }

    fn has(&self, hook: ScriptHook) -> bool {
        self.script(hook).is_some_and(|script| script.has(hook))
    }

    fn run_hook(&self, hook: ScriptHook, item: usize, context: &Context) -> HookFuture {
        if hook == ScriptHook::Announce && !self.has(hook) {
            return Box::pin(std::future::ready(Ok(())));
        }
        let Some(call) = self.call(hook, item, context) else {
            return Box::pin(std::future::ready(Err(format!("no item {item}"))));
        };
        let engine = Arc::clone(&self.engine);
        Box::pin(async move { hook_result(engine.call(call).await) })
    }
}

/// Converts a report into the result of a hook.
pub(super) fn hook_result(report: CallReport) -> Result<(), String> {
    match report.result {
        Ok(ScriptOutcome::Yes | ScriptOutcome::Absent) => Ok(()),
        Ok(ScriptOutcome::No(why)) | Err(why) => Err(why),
    }
}

impl System for LuaSystem {
    fn alive(&self, item: usize, context: &Context) -> HookFuture {
        self.run_hook(ScriptHook::Alive, item, context)
    }

    fn down(&self, item: usize, context: &Context) -> HookFuture {
        self.run_hook(ScriptHook::Down, item, context)
    }

    fn announce(&self, item: usize, context: &Context) -> HookFuture {
        self.run_hook(ScriptHook::Announce, item, context)
    }

    /// Calls the script's `observe` for each item, if it has one. If it fails, the item counts as
    /// not here, and a warning is logged.
    fn observe(&self) -> ObserveFuture {
        if !self.has(ScriptHook::Observe) {
            return Box::pin(std::future::ready(Ok(Vec::new())));
        }
        let context = Context { reason: Reason::Adopted, timeout: self.timeout, lifetime: Lifetime::ENDLESS };
        let calls: Vec<_> =
            (0..self.items.len()).filter_map(|item| self.call(ScriptHook::Observe, item, &context)).collect();
        let engine = Arc::clone(&self.engine);
        Box::pin(async move {
            let mut here = Vec::new();
            for (item, call) in calls.into_iter().enumerate() {
                let name = call.item.clone();
                match engine.call(call).await.result {
                    Ok(ScriptOutcome::Yes) => here.push(item),
                    Ok(ScriptOutcome::No(_) | ScriptOutcome::Absent) => {}
                    Err(error) => {
                        let consequence = "assuming that the item is not on this server";
                        tracing::warn!(item = name, error, "`observe` failed: {consequence}");
                    }
                }
            }
            Ok(here)
        })
    }
}
