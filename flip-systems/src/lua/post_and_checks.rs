//! Runs scripts as the `post` hook of a system, and as health checks. The node calls `post` once
//! after a batch of moves, with all changes that the batch has made on this server.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use flip_core::CheckFault;
use flip_core::PostCall;
use flip_core::config::Config;
use flip_core::id::CheckRef;
use serde_json::{Map, Value, json};

use super::ScriptOutcome;
use super::call::EntryPoint;
use super::call::NO_ANSWER;
use super::engine::{Engine, ScriptCall, ScriptHook};
use super::handler::hook_result;
use crate::check::{ScriptRun, Scripts};
use crate::system::HookFuture;
use crate::system::post::Post;
use crate::system::program_hooks::reason;

/// A script under `post`. In the place of an item, it gets a table with the `system` and its
/// `changes`; each change has the `item`, a boolean `here`, and the `reason`.
pub struct LuaPost {
    engine: Arc<Engine>,
    name: String,
}

impl LuaPost {
    /// Returns `None` if the engine has no such script.
    #[must_use]
    pub fn new(engine: &Arc<Engine>, name: &str) -> Option<Self> {
        engine.script(name)?;
        Some(Self { engine: Arc::clone(engine), name: name.to_owned() })
    }
}

impl Post for LuaPost {
    fn run(&self, system: &flip_core::config::System, call: &PostCall) -> HookFuture {
        let Some(script) = self.engine.script(&self.name) else {
            return Box::pin(std::future::ready(Err(format!("script {} does not exist", self.name))));
        };

        let changes: Vec<Value> = call
            .changes
            .iter()
            .map(|change| {
                let item = &system.items[change.item];
                json!({ "item": item.name, "here": change.here, "reason": reason(change.reason) })
            })
            .collect();
        let argument = [("system".into(), json!(system.name)), ("changes".into(), json!(changes))];
        let script_call = ScriptCall {
            // The script gets this table in the place of an item.
            own: Some(Map::from_iter(argument)),
            config: Arc::new(system.config.clone()),
            reason: "post".to_owned(),
            timeout: call.timeout,
            ..ScriptCall::new(&script, ScriptHook::Post, &system.name, &system.name)
        };

        let engine = Arc::clone(&self.engine);
        Box::pin(async move { hook_result(engine.call(script_call).await) })
    }
}

/// Runs health checks that are scripts. In a check of a whole system, the item is the system's
/// name.
pub struct LuaChecks {
    engine: Arc<Engine>,
    config: RwLock<Arc<Config>>,
}

impl LuaChecks {
    /// Creates the checks of a config, which are run by the scripts of an engine.
    #[must_use]
    pub const fn new(engine: Arc<Engine>, config: Arc<Config>) -> Self {
        Self { engine, config: RwLock::new(config) }
    }
}

impl Scripts for LuaChecks {
    fn adopt(&self, config: &Arc<Config>) {
        *self.config.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(config);
    }

    fn check(&self, script: &str, at: CheckRef, timeout: Duration) -> ScriptRun {
        let config = Arc::clone(&self.config.read().unwrap_or_else(PoisonError::into_inner));
        let run = self.try_out(&config, script, at, timeout);
        run.unwrap_or_else(|| {
            Box::pin(std::future::ready(Err(format!("script {script} does not exist").into())))
        })
    }

    fn try_out(&self, config: &Config, script: &str, at: CheckRef, timeout: Duration) -> Option<ScriptRun> {
        let system = &config.systems[at.system];
        let item = at.item.map(|item| &system.items[item]);
        let compiled = self.engine.script(script)?;

        let name = item.map_or(&system.name, |item| &item.name);
        let call = ScriptCall {
            own: item.and_then(|item| item.own.clone()),
            config: Arc::new(system.config.clone()),
            reason: "check".to_owned(),
            timeout,
            ..ScriptCall::new(&compiled, ScriptHook::Check, &system.name, name)
        };

        let engine = Arc::clone(&self.engine);
        let entry = EntryPoint::for_queries_of(system);
        Some(Box::pin(async move {
            let may_be_silent = matches!(entry, EntryPoint::SilentHook);
            let report = engine.call_entry_point(call, entry).await;
            if may_be_silent && report.result == Ok(ScriptOutcome::Absent) {
                return Err(CheckFault::NotAsked(NO_ANSWER.to_owned()));
            }
            Ok(hook_result(report)?)
        }))
    }
}
