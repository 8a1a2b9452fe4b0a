//! One loaded plugin: it runs its handlers and timers in its own Lua state, one after the other.
//!
//! `plugin.rs` runs one task for each plugin, which calls `Plugin::load` and then `Plugin::run`.
//! The *chunk* is the script's top-level code. The *meter* stops a function at its time or step
//! limit, and is reset for each call.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mlua::{Function, Lua, Value};
use tokio::time::Instant;

use super::{HookPhase, PluginEvent, PluginInbox, PluginRegistry};
use crate::lua::api::{ApiContext, cluster};
use crate::lua::engine::EngineContext;
use crate::lua::errors::{describe_error, stop_message};
use crate::lua::host::{ScriptLogLevel, ScriptLogLine};
use crate::lua::meter::{Meter, MeteredCall};
use crate::lua::sandbox::Sandbox;
use crate::lua::script::Script;

pub(super) struct Plugin {
    sandbox: Sandbox,
    registry: Arc<PluginRegistry>,
    context: Arc<ApiContext>,
    timeout: Duration,
}

impl Plugin {
    /// Creates the state of a plugin and runs its chunk, which registers its functions.
    pub(super) async fn load(
        shared: Arc<EngineContext>,
        script: &Script,
        timeout: Duration,
    ) -> Result<Self, String> {
        let registry = Arc::new(PluginRegistry::default());
        let meter = Arc::new(Meter::new(shared.limits.steps));
        let context = Arc::new(ApiContext {
            plugin: Some(Arc::clone(&registry)),
            ..ApiContext::new(&shared, meter, script)
        });

        let (sandbox, chunk) =
            prepare_state(script, &context).map_err(|error| describe_error(&error, &context))?;
        let plugin = Self { sandbox, registry, context, timeout };
        plugin.call(&chunk, Value::Nil).await?;
        Ok(plugin)
    }

    /// Handles events and timers until the plugin is asked to stop, or its channels close.
    pub(super) async fn run(self, inbox: PluginInbox) {
        let PluginInbox { mut events, mut stop_request } = inbox;
        loop {
            let next_timer = self.registry.next_deadline();
            tokio::select! {
                biased;
                reply = &mut stop_request => {
                    // Queued events are handled before the plugin stops.
                    while let Ok(event) = events.try_recv() {
                        self.handle_event(&event).await;
                    }
                    self.call_handlers("stop", |_| Ok(Value::Nil)).await;

                    if let Ok(reply) = reply {
                        // The daemon may no longer wait.
                        let _ = reply.send(());
                    }
                    return;
                }
                event = events.recv() => match event {
                    Some(event) => self.handle_event(&event).await,
                    None => return,
                },
                () = sleep_until(next_timer) => self.run_due_timers().await,
            }
        }
    }

    /// Calls one function, and stops it at its deadline.
    async fn call(&self, function: &Function, argument: Value) -> Result<(), String> {
        let ApiContext { shared, meter, file, .. } = &*self.context;
        // The end of the previous call has lifted the memory limit.
        self.sandbox.lua.set_memory_limit(shared.limits.memory).map_err(|error| error.to_string())?;
        meter.start(self.timeout);
        self.context.logged_lines.store(0, Ordering::Relaxed);

        let call = self.sandbox.enter.call_async::<Value>((function, argument));
        let metered = MeteredCall { call, meter: Arc::clone(meter), lua: self.sandbox.lua.clone() };
        let result = match tokio::time::timeout_at(meter.deadline().into(), metered).await {
            // A function that the meter has stopped counts as failed, even if it has returned.
            Ok(Ok(_)) => stop_message(&self.context).map_or(Ok(()), Err),
            Ok(Err(error)) => Err(describe_error(&error, &self.context)),
            Err(_) => Err(format!("{file}: took longer than {:?} and was stopped", self.timeout)),
        };

        meter.finish();
        // A call that was stopped inside `flip.cached` still has the lock of that name.
        self.context.cache_locks.release_all();
        result
    }

    async fn handle_event(&self, event: &PluginEvent) {
        match event {
            PluginEvent::Item { phase, system, item, reason, error, .. } => {
                self.call_handlers(event.name(), |lua| {
                    let table = lua.create_table()?;
                    table.raw_set("phase", if *phase == HookPhase::Will { "will" } else { "did" })?;
                    table.raw_set("system", system.as_str())?;
                    table.raw_set("item", item.as_str())?;
                    table.raw_set("reason", reason.as_str())?;
                    table.raw_set("error", error.as_deref())?;
                    Ok(Value::Table(table))
                })
                .await;
            }
            PluginEvent::View => self.handle_view().await,
        }
    }

    async fn handle_view(&self) {
        // The status is fetched only if a handler needs it.
        if self.registry.handlers_of("view").is_empty() {
            return;
        }

        match self.context.shared.host.status().await {
            Ok(status) => {
                self.call_handlers("view", |lua| cluster::members(lua, &status).map(Value::Table)).await
            }
            Err(error) => self.log_error(&error),
        }
    }

    /// Calls all handlers of an event, in the order of their registration.
    async fn call_handlers(&self, name: &str, make_argument: impl Fn(&Lua) -> mlua::Result<Value>) {
        for handler in self.registry.handlers_of(name) {
            let result = match make_argument(&self.sandbox.lua) {
                Ok(argument) => self.call(&handler, argument).await,
                Err(error) => Err(error.to_string()),
            };
            if let Err(error) = result {
                self.log_error(&error);
            }
        }
    }

    async fn run_due_timers(&self) {
        for function in self.registry.take_due_timers(Instant::now()) {
            if let Err(error) = self.call(&function, Value::Nil).await {
                self.log_error(&error);
            }
        }
    }

    fn log_error(&self, error: &str) {
        let ApiContext { shared, file, .. } = &*self.context;
        let level = ScriptLogLevel::Error;
        shared.log.line(&ScriptLogLine { level, script: file, system: "", item: "", text: error });
    }
}

/// Returns a new state that has the values of `flip`, and the script's chunk in it.
fn prepare_state(script: &Script, context: &Arc<ApiContext>) -> mlua::Result<(Sandbox, Function)> {
    let sandbox = context.shared.sandbox(script.libraries, context)?;
    let chunk = sandbox.load(script)?;

    let globals = sandbox.lua.create_table()?;
    globals.raw_set("node", context.shared.node.as_str())?;
    sandbox.set_globals.call::<()>(globals)?;
    Ok((sandbox, chunk))
}

/// Waits until a deadline; forever without one.
async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
